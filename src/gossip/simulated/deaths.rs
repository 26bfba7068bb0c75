//! Tests for crashes, pauses and graceful leaves, and for how quickly the cluster detects them.

use super::*;

#[test]
fn timely_refutation_prevents_down_notification() {
    let mut suspected = 0;
    for seed in 0..20 {
        let mut world = World::formed(3, seed * 100);

        // Pause node 2 until its peers suspect it. Resume it before they declare it dead.
        world.pause(2);
        world.run(Duration::from_millis(700));
        world.resume(2);
        world.run(Duration::from_secs(5));

        let changes = world.changes_at(1, 2);
        if changes.contains(&Change::Suspected) {
            suspected += 1;
        }
        assert!(!changes.contains(&Change::Down), "seed {seed}: {changes:?}");
        assert_eq!(
            world.count(2, renewed),
            0,
            "seed {seed}: unnecessary identity renewal"
        );
    }

    assert!(
        suspected >= 10,
        "too few runs led to a suspicion: {suspected} of 20"
    );
}

#[test]
fn paused_node_declares_no_member_dead() {
    for seed in 0..10 {
        let mut world = World::formed(5, seed * 100);
        world.pause(2);
        world.run(Duration::from_secs(10));
        assert_eq!(world.status_at(1, 2), Some(Status::Unhealthy));

        world.resume(2);
        world.run(Duration::from_secs(3));

        for other in [1, 3, 4, 5] {
            assert!(
                !world.changes_at(2, other).contains(&Change::Down),
                "seed {seed}: node {other} was wrongly declared dead"
            );
            assert_eq!(
                world.status_at(other, 2),
                Some(Status::Healthy),
                "seed {seed}: the paused node did not rejoin"
            );
        }

        assert_eq!(
            world.count(2, |event| matches!(event, GossipEvent::Stalled(_))),
            1
        );
        assert!(world.count(2, renewed) >= 1);
    }
}

#[test]
fn resumed_node_detects_deaths_during_its_pause() {
    for seed in 0..10 {
        let mut world = World::formed(5, seed * 100);
        world.pause(1);
        world.run(Duration::from_secs(2));
        world.kill(2);
        world.run(Duration::from_secs(10));
        assert_eq!(world.status_at(3, 2), Some(Status::Unhealthy));
        world.resume(1);
        world.run(Duration::from_secs(3));
        assert_eq!(
            world.status_at(1, 2),
            Some(Status::Unhealthy),
            "seed {seed}"
        );
    }
}

#[test]
fn simultaneous_pause_causes_no_suspicions() {
    let mut world = World::formed(4, 1);
    for step in 0..420 {
        // Wait 0.5 ms longer in each iteration, so that the pause starts at different points in the
        // probe period.
        world.run(Duration::from_micros(500 * step));
        for port in 1..=4 {
            world.pause(port);
        }
        world.run(Duration::from_secs(3));
        for port in 1..=4 {
            world.resume(port);
        }
    }
    world.run(Duration::from_secs(2));
    for (port, other) in (1..=4).flat_map(|port| (1..=4).map(move |other| (port, other))) {
        let suspected = world.changes_at(port, other).contains(&Change::Suspected);
        assert!(!suspected, "node {port} suspected node {other}");
    }
}

#[test]
fn applied_list_shows_all_members_immediately() {
    let mut world = World::formed(50, 1);
    world.start_node(51, 0);
    let list = world.hosts[&1].machine.list();
    world.with(51, |machine, now| machine.apply(&list, now));
    assert_eq!(world.healthy_at(51), 51);
}

#[test]
fn graceful_leave_is_not_reported_as_death() {
    for seed in 0..10 {
        let mut world = World::formed(5, seed * 100);
        for _ in 0..3 {
            world.with(2, Machine::leave);
            world.run(Duration::from_millis(20));
        }
        world.run(Duration::from_millis(500));
        world.kill(2);
        world.run(Duration::from_secs(3));
        for other in [1, 3, 4, 5] {
            assert_eq!(
                world.changes_at(other, 2).last(),
                Some(&Change::Left),
                "seed {seed}, at {other}"
            );
            assert_eq!(world.status_at(other, 2), None);
        }
    }
}

#[test]
fn forgotten_member_is_removed_from_all_views() {
    let mut world = World::formed(4, 1);
    assert!(
        !world.with(1, |machine, now| machine.forget(&name(4), now)),
        "a live member should not be forgotten"
    );
    world.kill(4);
    world.run(Duration::from_secs(4));
    assert_eq!(world.status_at(3, 4), Some(Status::Unhealthy));
    assert!(world.with(1, |machine, now| machine.forget(&name(4), now)));
    world.run(Duration::from_secs(2));
    for other in [1, 2, 3] {
        assert_eq!(world.status_at(other, 4), None);
    }
    assert!(
        !world.with(1, |machine, now| machine.forget(&name(9), now)),
        "forgetting an unknown member should fail"
    );
}

#[test]
fn death_is_detected_everywhere_within_two_seconds() {
    let mut times = Vec::new();
    for seed in 0..40 {
        let mut world = World::formed(10, seed * 100);
        let killed_at = world.now;
        world.kill(7);
        while world
            .hosts
            .keys()
            .any(|port| world.status_at(*port, 7) != Some(Status::Unhealthy))
        {
            world.run(Duration::from_millis(10));
            assert!(
                world.now - killed_at < Duration::from_secs(10),
                "seed {seed}: the failure was not detected by all nodes"
            );
        }
        times.push(world.now - killed_at);
    }

    times.sort();
    assert!(
        times[20] <= Duration::from_millis(1300),
        "median {:?}",
        times[20]
    );
    assert!(times[38] <= Duration::from_secs(2), "p97 {:?}", times[38]);
}

#[test]
fn membership_change_reaches_all_nodes_immediately() {
    for seed in 0..10 {
        let mut world = World::formed(6, seed * 100);
        world.kill(6);
        world.run(Duration::from_secs(3));

        world.start_node(7, 0);
        world.with(7, |machine, now| machine.announce(&[address(1)], now));
        world.run(Duration::from_secs(1));

        for (expected, of) in [(Change::Down, 6), (Change::Up, 7)] {
            let is_expected = |event: &GossipEvent| match event {
                GossipEvent::Member(change, member) => {
                    (*change, &member.node_id) == (expected, &name(of))
                }
                _ => false,
            };
            let known: Vec<_> = (1..=5)
                .flat_map(|port| {
                    world.hosts[&port]
                        .events
                        .iter()
                        .find(|(_, event)| is_expected(event))
                })
                .map(|(at, _)| *at)
                .collect();

            let spread = *known.iter().max().unwrap() - *known.iter().min().unwrap();
            assert_eq!(known.len(), 5, "seed {seed}, {expected:?}");
            assert!(
                spread <= 10 * LATENCY,
                "seed {seed}, {expected:?}: {spread:?}"
            );
        }
    }
}

#[test]
fn slower_profile_detects_later_and_tolerates_longer_pauses() {
    let median_detection_time = |detection| {
        let mut times: Vec<Duration> = (0..11)
            .map(|seed| {
                let mut world = World::formed_with(detection, 5, seed * 100);
                let killed_at = world.now;
                world.kill(3);
                while world.status_at(1, 3) != Some(Status::Unhealthy) {
                    world.run(Duration::from_millis(10));
                }
                world.now - killed_at
            })
            .collect();
        times.sort();
        times[5]
    };

    let [fast, lan, relaxed] =
        [Detection::Fast, Detection::Lan, Detection::Relaxed].map(median_detection_time);
    assert!(
        fast < Duration::from_millis(700) && fast < lan && lan < relaxed,
        "{fast:?} {lan:?} {relaxed:?}"
    );

    // A pause as long as the profile's suspicion timeout must not get a node declared dead, because
    // the timeout starts only after the node misses a probe.
    for (detection, pause) in [
        (Detection::Fast, 300),
        (Detection::Lan, 600),
        (Detection::Relaxed, 1000),
    ] {
        let mut world = World::formed_with(detection, 5, 1);
        world.pause(3);
        world.run(Duration::from_millis(pause));
        world.resume(3);
        world.run(Duration::from_secs(5));
        assert!(
            !world.changes_at(1, 3).contains(&Change::Down),
            "{detection:?}"
        );
    }
}
