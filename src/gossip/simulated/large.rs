//! Large-cluster tests that measure gossip and heartbeat traffic. A node's [`Heartbeat`] decides
//! which members it polls.
//!
//! Heartbeats are counted but not sent. The tests assume that a running member responds immediately
//! if both nodes have the same hash ring. Data transfers between replicas are not counted, because
//! they depend on the stored data.
//!
//! A node that misses a gossip update ends up with a different ring from its peers. Like a real
//! node, it then catches up by fetching a peer's member list.

use std::num::NonZeroU8;

use shoal_ring::{Heartbeat, Ring};

use super::*;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
const HEARTBEATS_PER_SECOND: u64 = 5;

#[test]
fn hundred_nodes_agree_on_deaths_within_three_seconds() {
    agree_on_deaths(100, 700);
}

#[test]
#[ignore = "takes minutes; run with `make soak PART=simulation`"]
fn thousand_nodes_agree_on_deaths_with_bounded_traffic() {
    agree_on_deaths(300, 700);
    agree_on_deaths(1000, 250);
}

/// Starts `count` nodes, kills one, and then kills 10% of the nodes simultaneously. Checks that the
/// average node sends at most `messages_max` messages per second, both before and after each
/// failure.
fn agree_on_deaths(count: u16, messages_max: u64) {
    let mut cluster = Cluster {
        world: World::formed(count, 1),
        exchanges: BTreeMap::new(),
        frames: 0,
    };
    cluster.expect_ring();
    cluster.run_heartbeat();

    for dead in [vec![5], (10..=count).step_by(10).collect()] {
        let before = cluster.run_one_second();
        for port in &dead {
            cluster.world.kill(*port);
        }
        cluster.expect_ring();
        let (killed_at, sent, datagrams) = (cluster.world.now, cluster.sent(), cluster.world.sent);

        while !cluster.run_heartbeat() {
            assert!(
                cluster.world.now - killed_at < Duration::from_secs(3),
                "{} of {count}",
                dead.len()
            );
        }

        let (took, nodes) = (
            cluster.world.now - killed_at,
            cluster.exchanges.len() as u64,
        );
        let (meanwhile, after) = ((cluster.sent() - sent) / nodes, cluster.run_one_second());
        println!(
            "{} of {count} killed: ring converged after {took:?} and {meanwhile} messages per node; {before} messages/s before, {after} after",
            dead.len()
        );
        assert!(before.max(after) <= messages_max);

        cluster
            .world
            .run(killed_at + Duration::from_secs(5) - cluster.world.now);
        // Check the datagrams per node per second. Allow more when many nodes were killed, because
        // every survivor immediately gossips each death to three peers.
        let datagrams = (cluster.world.sent - datagrams) / u64::from(count) / 5;
        assert!(
            datagrams <= dead.len().max(50) as u64,
            "{datagrams} datagrams per second"
        );
    }
}

struct Cluster {
    world: World,
    exchanges: BTreeMap<u16, Exchange>,
    frames: u64,
}

/// The state that one simulated node keeps to poll the other members.
struct Exchange {
    heartbeat: Heartbeat,
    /// Replaces `heartbeat` as soon as this node's member list matches the running nodes.
    next: Option<Heartbeat>,
    /// Hash of the members in this node's ring.
    ring: u64,
    responded_us: BTreeMap<NodeId, u64>,
    /// The earliest time at which this node may pull another member list, and the current backoff
    /// between pulls.
    pull: (Duration, Duration),
}

impl Cluster {
    /// Builds the hash ring of the running nodes, and prepares each node's `Heartbeat` for that
    /// ring.
    ///
    /// A real node also builds intermediate rings as it learns of each death. A simulated node
    /// skips them, and polls all members until its member list is up to date.
    fn expect_ring(&mut self) {
        let ring = Ring::build(
            self.world.hosts.keys().copied().map(name),
            NonZeroU8::new(2).unwrap(),
        );
        self.exchanges
            .retain(|port, _| self.world.hosts.contains_key(port));
        for port in self.world.hosts.keys() {
            let pull = (Duration::ZERO, HEARTBEAT_INTERVAL / 2);
            let new = || Heartbeat::new(&name(*port), &ring);
            let first = || Exchange {
                heartbeat: new(),
                next: None,
                ring: 0,
                responded_us: BTreeMap::new(),
                pull,
            };
            let exchange = self.exchanges.entry(*port).or_insert_with(first);
            (exchange.next, exchange.pull) = (Some(new()), pull);
        }
    }

    /// Advances the simulation by one heartbeat interval. Returns `true` if the cluster has
    /// converged: on every node, the set of live members equals the set of running nodes.
    fn run_heartbeat(&mut self) -> bool {
        self.world.run(HEARTBEAT_INTERVAL);
        let (hosts, now_us) = (&self.world.hosts, self.world.now.as_micros() as u64);
        let ring_of = |host: &Host| {
            host.machine
                .members()
                .live()
                .fold(0, |sum, member| sum ^ member.node_id.hash64())
        };
        let rings: BTreeMap<u16, u64> = hosts
            .iter()
            .map(|(port, host)| (*port, ring_of(host)))
            .collect();
        let expected = hosts.keys().fold(0, |sum, port| sum ^ name(*port).hash64());

        let mut pulls = BTreeMap::new();
        for (
            port,
            Exchange {
                heartbeat,
                next,
                ring,
                responded_us,
                pull: (pull_at, backoff),
            },
        ) in &mut self.exchanges
        {
            if *ring != rings[port] {
                responded_us.clear();
            }
            if let Some(next) = next.take_if(|_| rings[port] == expected) {
                (*heartbeat, *ring) = (next, expected);
            }

            let view = hosts[port].machine.members();
            let skipped = heartbeat.tick(now_us, |member| {
                view.get(member)
                    .filter(|member| member.status == Status::Healthy)?;
                responded_us.get(member).copied()
            });

            for member in view
                .peers()
                .filter(|member| !skipped.contains(&member.node_id))
            {
                let peer_ring = rings.get(&member.address.port());
                self.frames += 1;
                if peer_ring.is_some() && !heartbeat.is_mutual(&member.node_id) {
                    self.frames += 1;
                }
                if peer_ring == Some(&rings[port]) {
                    responded_us.insert(member.node_id.clone(), now_us);
                } else if peer_ring.is_some() && *pull_at <= self.world.now {
                    *backoff = (*backoff * 2).min(Duration::from_secs(1));
                    *pull_at = self.world.now + *backoff;
                    pulls.insert(*port, hosts[&member.address.port()].machine.list());
                }
            }
        }

        for (port, list) in pulls {
            self.frames += 2;
            self.world
                .with(port, |machine, now| machine.apply(&list, now));
        }
        rings.values().all(|ring| *ring == expected)
    }

    /// Runs for one second. Returns the average number of messages sent per node.
    fn run_one_second(&mut self) -> u64 {
        let before = self.sent();
        assert!(
            (0..HEARTBEATS_PER_SECOND).all(|_| self.run_heartbeat()),
            "the ring changed in steady state"
        );
        (self.sent() - before) / self.exchanges.len() as u64
    }

    fn sent(&self) -> u64 {
        self.frames + self.world.sent
    }
}
