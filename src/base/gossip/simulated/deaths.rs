//! Deaths, pauses and leaves, and how soon all members know of them.

use super::*;

#[test]
fn a_suspect_that_refuted_in_time_is_not_told_that_it_was_declared_down() {
    let mut suspected = 0;
    for seed in 0..20 {
        let mut world = World::formed(3, seed * 100);
        // The pause is long enough for a suspicion, and short enough for a refutation before the suspicion's timer
        // fires.
        world.pause(2);
        world.run(Duration::from_millis(700));
        world.resume(2);
        world.run(Duration::from_secs(5));
        let changes = world.changes_at(1, 2);
        suspected += usize::from(changes.contains(&Change::Suspected));
        assert!(!changes.contains(&Change::Down), "seed {seed}: {changes:?}");
        assert_eq!(world.count(2, renewed), 0, "seed {seed}: it renewed needlessly");
    }
    assert!(suspected >= 10, "the scenario hardly ever led to a suspicion: {suspected} of 20");
}

#[test]
fn a_process_that_was_stopped_for_ten_seconds_declares_nobody_dead() {
    for seed in 0..10 {
        let mut world = World::formed(5, seed * 100);
        world.pause(2);
        world.run(Duration::from_secs(10));
        assert_eq!(world.status_at(1, 2), Some(Status::Unhealthy));
        world.resume(2);
        world.run(Duration::from_secs(3));
        for other in [1, 3, 4, 5] {
            assert!(!world.changes_at(2, other).contains(&Change::Down), "seed {seed}: it accused {other}");
            assert_eq!(world.status_at(other, 2), Some(Status::Healthy), "seed {seed}: not taken back");
        }
        assert_eq!(world.count(2, |event| matches!(event, GossipEvent::Stalled(_))), 1);
        assert!(world.count(2, renewed) >= 1);
    }
}

#[test]
fn a_process_that_was_stopped_notices_who_died_meanwhile() {
    for seed in 0..10 {
        let mut world = World::formed(5, seed * 100);
        world.pause(1);
        world.run(Duration::from_secs(2));
        world.kill(2);
        world.run(Duration::from_secs(10));
        assert_eq!(world.status_at(3, 2), Some(Status::Unhealthy));
        world.resume(1);
        world.run(Duration::from_secs(3));
        assert_eq!(world.status_at(1, 2), Some(Status::Unhealthy), "seed {seed}");
    }
}

#[test]
fn nodes_that_froze_together_with_their_machine_accuse_nobody() {
    let mut world = World::formed(4, 1);
    for step in 0..420 {
        // Over all steps the freeze falls once into every half millisecond of a probe's period.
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
        let accused = world.changes_at(port, other).contains(&Change::Suspected);
        assert!(!accused, "{port} accused {other}");
    }
}

#[test]
fn a_pulled_list_shows_everybody_at_once() {
    let mut world = World::formed(50, 1);
    world.boot(51, 0);
    let list = world.hosts[&1].machine.list();
    world.with(51, |machine, now| machine.apply(&list, now));
    assert_eq!(world.healthy_at(51), 51);
}

#[test]
fn a_goodbye_is_not_a_death() {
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
            assert_eq!(world.changes_at(other, 2).last(), Some(&Change::Left), "seed {seed}, at {other}");
            assert_eq!(world.status_at(other, 2), None);
        }
    }
}

#[test]
fn a_forgotten_dead_member_vanishes_everywhere() {
    let mut world = World::formed(4, 1);
    assert!(!world.with(1, |machine, now| machine.forget(&name(4), now)), "it was alive");
    world.kill(4);
    world.run(Duration::from_secs(4));
    assert_eq!(world.status_at(3, 4), Some(Status::Unhealthy));
    assert!(world.with(1, |machine, now| machine.forget(&name(4), now)));
    world.run(Duration::from_secs(2));
    for other in [1, 2, 3] {
        assert_eq!(world.status_at(other, 4), None);
    }
    assert!(!world.with(1, |machine, now| machine.forget(&name(9), now)), "nobody knows it");
}

#[test]
fn a_death_is_known_everywhere_within_two_seconds() {
    let mut times = Vec::new();
    for seed in 0..40 {
        let mut world = World::formed(10, seed * 100);
        let killed_at = world.now;
        world.kill(7);
        while world.hosts.keys().any(|port| world.status_at(*port, 7) != Some(Status::Unhealthy)) {
            world.run(Duration::from_millis(10));
            assert!(world.now - killed_at < Duration::from_secs(10), "seed {seed}: never known");
        }
        times.push(world.now - killed_at);
    }
    times.sort();
    // DESIGN's simulated figures for 10 nodes are 1.05 s and 1.7 s.
    assert!(times[20] <= Duration::from_millis(1300), "median {:?}", times[20]);
    assert!(times[38] <= Duration::from_secs(2), "p97 {:?}", times[38]);
}

#[test]
fn what_one_hears_of_a_member_all_know_at_once() {
    for seed in 0..10 {
        let mut world = World::formed(6, seed * 100);
        world.kill(6);
        world.run(Duration::from_secs(3));
        world.boot(7, 0);
        world.with(7, |machine, now| machine.announce(&[address(1)], now));
        world.run(Duration::from_secs(1));
        for (wanted, of) in [(Change::Down, 6), (Change::Up, 7)] {
            let is_wanted = |event: &GossipEvent| match event {
                GossipEvent::Member(change, member) => (*change, &member.node_id) == (wanted, &name(of)),
                _ => false,
            };
            let known: Vec<_> = (1..=5)
                .flat_map(|port| world.hosts[&port].seen.iter().find(|(_, event)| is_wanted(event)))
                .map(|(at, _)| *at)
                .collect();
            let spread = *known.iter().max().unwrap() - *known.iter().min().unwrap();
            assert_eq!(known.len(), 5, "seed {seed}, {wanted:?}");
            assert!(spread <= 10 * LATENCY, "seed {seed}, {wanted:?}: {spread:?}");
        }
    }
}

#[test]
fn a_profile_with_more_patience_takes_longer_and_a_shorter_pause_for_no_death() {
    let median_death = |detection| {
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
    let [fast, lan, relaxed] = [Detection::Fast, Detection::Lan, Detection::Relaxed].map(median_death);
    assert!(fast < Duration::from_millis(700) && fast < lan && lan < relaxed, "{fast:?} {lan:?} {relaxed:?}");
    // A profile tolerates a pause of at least its suspicion and a probe's period.
    for (detection, pause) in [(Detection::Fast, 300), (Detection::Lan, 600), (Detection::Relaxed, 1000)] {
        let mut world = World::formed_with(detection, 5, 1);
        world.pause(3);
        world.run(Duration::from_millis(pause));
        world.resume(3);
        world.run(Duration::from_secs(5));
        assert!(!world.changes_at(1, 3).contains(&Change::Down), "{detection:?}");
    }
}
