//! Tests for network partitions and one-way UDP loss.

use super::*;

#[test]
fn two_nodes_reconnect_after_partition() {
    let mut world = World::formed(2, 1);
    world.partition(&[1], &[2]);
    world.run(Duration::from_secs(10));
    assert_eq!((world.healthy_at(1), world.healthy_at(2)), (1, 1));
    world.heal();
    world.run(Duration::from_secs(3));
    assert_eq!((world.healthy_at(1), world.healthy_at(2)), (2, 2));
}

#[test]
fn partitioned_halves_merge_within_five_seconds() {
    for seed in 0..10 {
        let mut world = World::formed(6, seed * 100);
        world.partition(&[1, 2, 3], &[4, 5, 6]);
        world.run(Duration::from_secs(20));
        assert_eq!(world.healthy_at(1), 3);
        world.heal();
        world.run(Duration::from_secs(5));
        for port in 1..=6 {
            assert_eq!(world.healthy_at(port), 6, "seed {seed}, node {port}");
        }
    }
}

#[test]
fn halves_merge_after_two_hour_partition() {
    let mut world = World::formed(4, 1);
    world.partition(&[1, 2], &[3, 4]);
    world.run(Duration::from_hours(2));
    assert_eq!((world.healthy_at(1), world.healthy_at(4)), (2, 2));
    world.heal();
    world.run(Duration::from_secs(35));
    for port in 1..=4 {
        assert_eq!(world.healthy_at(port), 4, "node {port}");
    }
}

#[test]
fn stale_death_reports_from_rejoining_node_are_ignored() {
    for (seed, isolated) in (0..10).flat_map(|seed| [(seed, 1), (seed, 2)]) {
        let mut world = World::formed(6, seed * 100);
        world.max_latency_factor = 20;
        let (left, right) = [1, 2, 3, 4, 5, 6].split_at(isolated);
        world.partition(left, right);
        world.run(Duration::from_secs(5));
        let before = count_suspicions(&world, right);
        world.heal();
        world.run(Duration::from_secs(5));
        assert_eq!(
            count_suspicions(&world, right),
            before,
            "seed {seed}, {isolated} isolated"
        );
        assert!(
            (1..=6).all(|port| world.healthy_at(port) == 6),
            "seed {seed}, {isolated} isolated"
        );
    }
}

#[test]
fn real_death_is_detected_while_partition_heals() {
    for seed in 0..10 {
        let mut world = World::formed(6, seed * 100);
        world.partition(&[1, 2, 3], &[4, 5, 6]);
        world.run(Duration::from_secs(20));
        world.heal();
        world.run(Duration::from_millis(100));
        world.kill(3);
        world.run(Duration::from_secs(3));
        for port in [1, 2, 4, 5, 6] {
            assert_eq!(
                world.status_at(port, 3),
                Some(Status::Unhealthy),
                "seed {seed}, node {port}"
            );
        }
    }
}

/// Counts the suspicions and death declarations among the nodes in `ports`.
fn count_suspicions(world: &World, ports: &[u16]) -> usize {
    let pairs = ports
        .iter()
        .flat_map(|port| ports.iter().map(move |other| (*port, *other)));
    let changes = pairs.flat_map(|(port, other)| world.changes_at(port, other));
    changes
        .filter(|change| matches!(change, Change::Suspected | Change::Down))
        .count()
}

#[test]
fn node_without_inbound_udp_stays_member_and_suspects_no_peer() {
    for seed in 0..10 {
        let mut world = World::formed(4, seed * 100);
        world.drop_inbound(4, 1..=3);
        for _ in 0..30 {
            world.run(Duration::from_secs(1));
            // Simulate a member list that node 4 receives over TCP. The list shows node 4 as a
            // suspect.
            let list = world.hosts[&1].machine.list();
            world.with(4, |machine, now| machine.apply(&list, now));
        }

        for port in 1..=3 {
            assert_eq!(
                world.status_at(port, 4),
                Some(Status::Suspect),
                "seed {seed}, at {port}"
            );
            assert!(
                !world.changes_at(port, 4).contains(&Change::Down),
                "seed {seed}, at {port}"
            );
            assert_eq!(
                world.changes_at(4, port),
                [Change::Up],
                "seed {seed}: node 4 suspected node {port}"
            );
        }

        assert_eq!(
            count_suspicions(&world, &[1, 2, 3]),
            0,
            "seed {seed}: healthy nodes suspected each other"
        );
        assert_eq!(
            world.count(4, |event| matches!(event, GossipEvent::UdpLost)),
            1
        );

        world.heal();
        world.run(Duration::from_secs(5));
        assert!(
            (1..=4).all(|port| world.healthy_at(port) == 4),
            "seed {seed}: the cluster did not recover"
        );
        assert!(
            (1..=4).all(|port| world.count(port, renewed) == 0),
            "seed {seed}: a node was declared dead"
        );
    }
}

#[test]
fn node_without_inbound_udp_rejoins_through_member_lists() {
    for seed in 0..10 {
        let mut world = World::formed(4, seed * 100);
        world.drop_inbound(4, 1..=3);
        world.run(Duration::from_secs(5));

        // Also block the TCP link between nodes 1 and 4, until node 1 declares node 4 dead.
        world.links.lock().blocked.insert((1, 4));
        world.run(Duration::from_secs(5));
        world.links.lock().blocked.clear();
        assert_eq!(
            world.status_at(2, 4),
            Some(Status::Unhealthy),
            "seed {seed}"
        );

        for (from, to) in [(1, 4), (4, 1)] {
            let list = world.hosts[&from].machine.list();
            world.with(to, |machine, now| machine.apply(&list, now));
        }
        world.run(Duration::from_secs(10));

        for port in 1..=3 {
            let status = world.status_at(port, 4);
            assert!(
                matches!(status, Some(Status::Healthy | Status::Suspect)),
                "seed {seed}: {status:?}"
            );
        }
        assert_eq!(world.count(4, renewed), 1, "seed {seed}");
    }
}

#[test]
fn udp_only_partition_declares_no_member_dead() {
    for seed in 0..10 {
        let mut world = World::formed(5, seed * 100);
        for (node, other) in [(1, 3), (1, 4), (1, 5), (2, 3), (2, 4), (2, 5)] {
            world.drop_inbound(node, [other]);
            world.drop_inbound(other, [node]);
        }

        let mut sent_in = |seconds| {
            let before = world.sent;
            world.run(Duration::from_secs(seconds));
            world.sent - before
        };
        let (initial, later) = (sent_in(10), (sent_in(60), sent_in(10)).1);
        assert!(
            later < initial * 3 / 2,
            "seed {seed}: traffic grew from {initial} to {later} datagrams per 10 s"
        );

        // Add node 6, with UDP blocked to and from nodes 3 to 5. Simulate an exchange of member
        // lists over TCP, so that all nodes still discover each other.
        world.start_node(6, 0);
        for port in 3..=5 {
            world.drop_inbound(port, [6]);
        }
        world.drop_inbound(6, 3..=5);
        world.with(6, |machine, now| machine.announce(&[address(1)], now));
        world.run(Duration::from_secs(1));
        for (from, to) in [(1, 6), (6, 3)] {
            let list = world.hosts[&from].machine.list();
            world.with(to, |machine, now| machine.apply(&list, now));
        }
        world.run(Duration::from_secs(10));

        let is_live = |at, of| {
            matches!(
                world.status_at(at, of),
                Some(Status::Healthy | Status::Suspect)
            )
        };
        let all = || (1..=6).flat_map(|at| (1..=6).map(move |of| (at, of)));
        assert_eq!(
            all().find(|(at, of)| !is_live(*at, *of)),
            None,
            "seed {seed}"
        );

        world.heal();
        world.run(Duration::from_secs(5));
        assert!(
            (1..=6).all(|port| world.healthy_at(port) == 6),
            "seed {seed}: the cluster did not recover"
        );
        assert!(
            (1..=6).all(|port| world.count(port, renewed) == 0),
            "seed {seed}: a node was declared dead"
        );
    }
}

#[test]
fn node_without_inbound_udp_still_detects_deaths() {
    for seed in 0..10 {
        let mut world = World::formed(4, seed * 100);
        world.drop_inbound(4, 1..=3);
        world.run(Duration::from_secs(5));
        world.kill(3);
        world.run(Duration::from_secs(3));
        assert_eq!(
            world.status_at(4, 3),
            Some(Status::Unhealthy),
            "seed {seed}"
        );
        assert_eq!(world.status_at(4, 2), Some(Status::Healthy), "seed {seed}");
    }
}

#[test]
fn node_without_inbound_udp_learns_joins_and_leaves_from_lists() {
    for seed in 0..10 {
        let mut world = World::formed(4, seed * 100);
        world.drop_inbound(4, 1..=3);
        world.run(Duration::from_secs(3));
        world.start_node(5, 0);
        world.drop_inbound(4, [5]);
        world.with(5, |machine, now| machine.announce(&[address(1)], now));
        world.with(3, Machine::leave);
        world.run(Duration::from_secs(1));
        let list = world.hosts[&1].machine.list();
        world.with(4, |machine, now| machine.apply(&list, now));
        // Node 1's member list shows node 3 as down. Node 4 first gives node 3 time to refute this,
        // so wait.
        world.run(Duration::from_secs(1));
        let healthy_at_node_4 =
            [2, 3, 5].map(|port| world.status_at(4, port) == Some(Status::Healthy));
        assert_eq!(healthy_at_node_4, [true, false, true], "seed {seed}");
        assert_eq!(world.count(4, renewed), 0, "seed {seed}");
    }
}

#[test]
fn node_with_one_way_udp_cannot_join() {
    for seed in 0..10 {
        let mut world = World::formed(3, seed * 100);
        world.start_node(4, 0);
        world.drop_inbound(4, 1..=3);
        world.start_node(5, 0);
        for port in 1..=3 {
            world.drop_inbound(port, [5]);
        }

        for _ in 0..10 {
            for port in [4, 5] {
                world.with(port, |machine, now| {
                    machine.announce(&[address(1), address(2)], now);
                });
            }
            for port in 1..=3 {
                world.with(port, |machine, now| {
                    machine.announce(&[address(4), address(5)], now);
                });
            }
            world.run(Duration::from_secs(1));
        }

        for (port, other) in (1..=3).flat_map(|port| [(port, 4), (port, 5), (4, port), (5, port)]) {
            assert_eq!(
                world.changes_at(port, other),
                [],
                "seed {seed}: node {port} admitted node {other}"
            );
        }

        world.heal();
        world.run(Duration::from_secs(2));
        assert!(
            (1..=5).all(|port| world.healthy_at(port) == 5),
            "seed {seed}: the cluster did not converge"
        );
    }
}
