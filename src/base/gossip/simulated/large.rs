//! Large clusters: gossip, and beside it the frames of the lease exchange that each node's [`Heartbeat`] asks for.
//!
//! The frames are counted, not sent. A running member grants a lease on the same beat if it has the same ring. The messages of sync are
//! not counted: they depend on the records. Gossip misses a node now and then, so a node pulls the list of a member with another
//! ring, as `node::members::join` does.

use std::num::NonZeroU8;

use super::*;
use shoal_model::{Heartbeat, Ring};

const BEAT: Duration = Duration::from_millis(200);
const BEATS_A_SECOND: u64 = 5;

#[test]
fn a_hundred_nodes_agree_on_deaths_within_three_seconds() {
    agree_on_deaths(100, 700);
}

#[test]
#[ignore = "takes minutes: make simulate-large"]
fn a_thousand_nodes_agree_on_deaths_within_three_seconds_and_send_little() {
    agree_on_deaths(300, 700);
    agree_on_deaths(1000, 250);
}

/// Kills one of `count` nodes, and then a tenth of them at once. Before and after each, a node sends at most `messages_max` a second.
fn agree_on_deaths(count: u16, messages_max: u64) {
    let mut cluster = Cluster { world: World::formed(count, 1), leases: BTreeMap::new(), frames: 0 };
    cluster.expect_ring();
    cluster.beat();
    for dead in [vec![5], (10..=count).step_by(10).collect()] {
        let before = cluster.second();
        dead.iter().for_each(|port| cluster.world.kill(*port));
        cluster.expect_ring();
        let (killed_at, sent, datagrams) = (cluster.world.now, cluster.sent(), cluster.world.sent);
        while !cluster.beat() {
            assert!(cluster.world.now - killed_at < Duration::from_secs(3), "{} of {count}", dead.len());
        }
        let (took, nodes) = (cluster.world.now - killed_at, cluster.leases.len() as u64);
        let (meanwhile, after) = ((cluster.sent() - sent) / nodes, cluster.second());
        println!(
            "{} of {count} die: one ring after {took:?} and {meanwhile} messages of each node; {before} a second before, {after} after",
            dead.len()
        );
        assert!(before.max(after) <= messages_max);
        cluster.world.run(killed_at + Duration::from_secs(5) - cluster.world.now);
        // A node tells three others of each death at once, so a hundred deaths take more than gossip's usual 50 a second.
        let datagrams = (cluster.world.sent - datagrams) / u64::from(count) / 5;
        assert!(datagrams <= dead.len().max(50) as u64, "{datagrams} datagrams a second");
    }
}

struct Cluster {
    world: World,
    leases: BTreeMap<u16, Exchange>,
    frames: u64,
}

/// The lease exchange of one node.
struct Exchange {
    heartbeat: Heartbeat,
    /// The schedule for the ring of all running nodes, until this node has that ring.
    next: Option<Heartbeat>,
    /// A hash of the members of its ring.
    ring: u64,
    answered_us: BTreeMap<NodeId, u64>,
    /// When it may pull the next list, and the pause before that.
    pull: (Duration, Duration),
}

impl Cluster {
    /// Builds the ring of the running nodes. Rings in between are not built: under them, a node asks all members.
    fn expect_ring(&mut self) {
        let ring = Ring::build(self.world.hosts.keys().copied().map(name), NonZeroU8::new(2).unwrap());
        self.leases.retain(|port, _| self.world.hosts.contains_key(port));
        for port in self.world.hosts.keys() {
            let pull = (Duration::ZERO, BEAT / 2);
            let new = || Heartbeat::new(&name(*port), &ring);
            let first =
                || Exchange { heartbeat: new(), next: None, ring: 0, answered_us: BTreeMap::new(), pull };
            let exchange = self.leases.entry(*port).or_insert_with(first);
            (exchange.next, exchange.pull) = (Some(new()), pull);
        }
    }

    /// Runs until the next beat. True if all nodes have the ring of the running ones, and the reports of all members under it.
    fn beat(&mut self) -> bool {
        self.world.run(BEAT);
        let (hosts, now_us) = (&self.world.hosts, self.world.now.as_micros() as u64);
        let ring_of =
            |host: &Host| host.machine.members().live().fold(0, |sum, one| sum ^ one.node_id.hash64());
        let rings: BTreeMap<u16, u64> = hosts.iter().map(|(port, host)| (*port, ring_of(host))).collect();
        let expected = hosts.keys().fold(0, |sum, port| sum ^ name(*port).hash64());
        let mut pulls = BTreeMap::new();
        for (port, Exchange { heartbeat, next, ring, answered_us, pull: (pull_at, pause) }) in
            &mut self.leases
        {
            if *ring != rings[port] {
                answered_us.clear();
            }
            if let Some(next) = next.take_if(|_| rings[port] == expected) {
                (*heartbeat, *ring) = (next, expected);
            }
            let view = hosts[port].machine.members();
            let left_out = heartbeat.beat(now_us, |member| {
                view.get(member).filter(|member| member.status == Status::Healthy)?;
                answered_us.get(member).copied()
            });
            for member in view.peers().filter(|member| !left_out.contains(&member.node_id)) {
                let theirs = rings.get(&member.address.port());
                self.frames += 1 + u64::from(theirs.is_some() && !heartbeat.is_mutual(&member.node_id));
                if theirs == Some(&rings[port]) {
                    answered_us.insert(member.node_id.clone(), now_us);
                } else if theirs.is_some() && *pull_at <= self.world.now {
                    *pause = (*pause * 2).min(Duration::from_secs(1));
                    *pull_at = self.world.now + *pause;
                    pulls.insert(*port, hosts[&member.address.port()].machine.list());
                }
            }
        }
        for (port, list) in pulls {
            self.frames += 2;
            self.world.with(port, |machine, now| machine.apply(&list, now));
        }
        rings.values().all(|ring| *ring == expected)
    }

    /// Runs for a second. Returns how many messages a node has sent on average.
    fn second(&mut self) -> u64 {
        let before = self.sent();
        assert!((0..BEATS_A_SECOND).all(|_| self.beat()), "the ring changed at rest");
        (self.sent() - before) / self.leases.len() as u64
    }

    fn sent(&self) -> u64 {
        self.frames + self.world.sent
    }
}
