//! Tests for nodes that restart, or that rejoin with a new identity after being declared dead.

use super::*;

#[test]
fn cluster_survives_simultaneous_renewal_of_all_nodes() {
    let mut world = World::formed(4, 1);
    let members: Vec<_> = (1..=4).map(|port| world.identity(port)).collect();
    for port in 1..=4 {
        let [me, other] = [port - 1, port % 4].map(|index| members[usize::from(index)].clone());
        let (mut declared_down, mut datagram) = (Vec::new(), Vec::new());
        let header = foca::Header {
            src: other,
            src_incarnation: 0,
            dst: me,
            message: foca::Message::TurnUndead,
        };
        foca::Codec::encode_header(&mut BincodeCodec::default(), &header, &mut declared_down)
            .unwrap();
        envelope().encode(&declared_down, UnixMs(0), &mut datagram);

        world.with(port, |machine, now| {
            machine.receive(&datagram, now).unwrap();
        });
        assert_eq!(world.count(port, renewed), 1);
    }

    // Every node now has a new identity, but knows only the old identities of its peers.
    world.run(Duration::from_secs(1));
    let identities: Vec<_> = (1..=4).map(|port| world.identity(port)).collect();
    for port in 1..=4 {
        let known = decode_list(&world.hosts[&port].machine.list()).unwrap();
        for identity in &identities {
            assert!(
                known.iter().any(|member| member.id() == identity),
                "node {port}: {identity:?}"
            );
        }
    }

    world.kill(1);
    world.run(Duration::from_secs(3));
    assert_eq!(world.status_at(2, 1), Some(Status::Unhealthy));
}

#[test]
fn restart_on_same_address_is_detected() {
    let mut world = World::formed(3, 1);
    world.start_node(2, 0);
    world.with(2, |machine, now| machine.announce(&[address(1)], now));
    world.run(Duration::from_secs(2));
    assert_eq!(world.changes_at(1, 2).last(), Some(&Change::Restarted));
    assert_eq!(world.changes_at(3, 2).last(), Some(&Change::Restarted));
    assert_eq!(world.healthy_at(2), 3);
}

#[test]
fn restarted_node_without_seeds_rejoins_when_probed() {
    for seed in 0..10 {
        let mut world = World::formed(4, seed * 100);
        world.start_node(1, 0);
        // Wait until the other three nodes have probed the restarted node. A node probes all of its
        // peers within 600 ms.
        world.run(Duration::from_millis(650));
        assert_eq!(world.healthy_at(1), 4, "seed {seed}");
    }
}

#[test]
fn restart_with_earlier_clock_rejoins_after_applying_list() {
    let mut world = World::formed(3, 1);
    world.start_node(2, 60_000);
    let list = world.hosts[&1].machine.list();
    world.with(2, |machine, now| {
        machine.apply(&list, now);
        machine.announce(&[address(1)], now);
    });
    world.run(Duration::from_secs(3));
    assert_eq!(world.status_at(1, 2), Some(Status::Healthy));
    assert!(world.changes_at(1, 2).contains(&Change::Restarted));
    assert_eq!(world.healthy_at(2), 3);
}

#[test]
fn duplicate_node_id_is_reported_on_both_nodes() {
    let mut world = World::formed(2, 1);
    let now = world.clock();
    let config = GossipConfig {
        cluster: "sim".into(),
        detection: Detection::Lan,
        seed: 9,
    };
    let duplicate = Machine::new(
        &config,
        envelope(),
        Identity::new(name(1), address(77), now.wall, 1),
        world.liveness_check(77),
        now,
    );
    world.hosts.insert(
        77,
        Host {
            machine: duplicate,
            paused: false,
            events: Vec::new(),
        },
    );

    world.with(77, |machine, now| machine.announce(&[address(2)], now));
    world.run(Duration::from_secs(2));

    let is_conflict = |event: &GossipEvent| matches!(event, GossipEvent::IdConflict(_));
    assert_eq!(
        (world.count(1, is_conflict), world.count(77, is_conflict)),
        (1, 1)
    );

    let visible_address = world.hosts[&2]
        .machine
        .members()
        .get(&name(1))
        .unwrap()
        .address;
    assert_eq!(visible_address, address(1), "the older process should win");
}
