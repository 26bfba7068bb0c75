use super::*;

#[test]
fn same_seed_produces_same_schedule() {
    assert_eq!(Schedule::generate(7, 20_000), Schedule::generate(7, 20_000));
    let all: Vec<_> = (0..200)
        .flat_map(|seed| Schedule::generate(seed, 20_000).events)
        .collect();
    let has = |predicate: &dyn Fn(&Fault) -> bool| all.iter().any(|event| predicate(&event.fault));
    assert!(
        has(&|fault| matches!(fault, Fault::Leave { .. }))
            && has(&|fault| fault.is_network_fault())
    );
    assert!(has(&|fault| matches!(fault, Fault::Move { .. })));
    assert!(
        has(&|fault| matches!(fault, Fault::Pair { .. }))
            && has(&|fault| matches!(fault, Fault::Filter { .. }))
    );
    assert!(has(&|fault| matches!(fault, Fault::Refuse { .. })));
}

#[test]
fn every_fourth_seed_is_a_full_cache() {
    for seed in 0..200 {
        assert_eq!(
            Schedule::generate(seed, 22_000).is_full_cache(),
            seed % 4 == 3,
            "seed {seed}"
        );
    }
}

#[test]
fn two_nodes_get_rolling_restarts_with_and_without_a_full_cache() {
    let is_leave = |event: &&Event| matches!(event.fault, Fault::Leave { .. });
    let restarts_two = |schedule: &Schedule| {
        schedule.nodes == 2 && schedule.events.iter().filter(is_leave).count() == 3
    };
    let all = (0..1_000)
        .map(|seed| Schedule::generate(seed, 22_000))
        .filter(restarts_two);
    assert_eq!(
        all.map(|schedule| schedule.is_full_cache())
            .collect::<BTreeSet<_>>()
            .len(),
        2
    );
}

#[test]
fn filter_drops_traffic_in_the_given_direction() {
    let links = |direction| {
        let filter = Fault::Filter {
            node: 1,
            drops: Traffic::Tcp,
            direction,
        };
        filter
            .filtered_links(3)
            .map(|(_, links)| links)
            .unwrap_or_default()
    };
    assert_eq!(links(Direction::In), [(0, 1), (2, 1)]);
    assert_eq!(links(Direction::Out), [(1, 0), (1, 2)]);
    assert_eq!(links(Direction::Both).len(), 4);

    let pair = |bidirectional| Fault::Pair {
        from: 0,
        to: 2,
        drops: Traffic::All,
        bidirectional,
    };
    assert_eq!(pair(false).blocked_links(3), [(0, 2)]);
    assert_eq!(pair(true).blocked_links(3), [(0, 2), (2, 0)]);
}
