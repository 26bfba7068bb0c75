//! Deterministic tests that run clusters of [`Machine`]s on a simulated network, without sockets or
//! sleeps.

mod deaths;
mod large;
mod partitions;
mod restarts;

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_types::{NodeId, UnixMs, UptimeMs, splitmix};
use tokio::time::Instant;

use super::codec::{BincodeCodec, decode_list};
use super::envelope::Envelope;
use super::machine::{ClockReading, Machine, STALL_THRESHOLD};
use super::{Detection, GossipConfig, GossipEvent, Identity, LivenessCheck};
use crate::{Change, Status};

const LATENCY: Duration = Duration::from_millis(1);
const START_MS: u64 = 1_000_000;

fn envelope() -> Envelope {
    Envelope::new("sim", None, [0; 32])
}

struct Host {
    machine: Machine,
    paused: bool,
    events: Vec<(Duration, GossipEvent)>,
}

#[derive(Default)]
struct Links {
    running: HashSet<u16>,
    blocked: HashSet<(u16, u16)>,
}

/// A simulated cluster with its network and clock.
struct World {
    start: Instant,
    now: Duration,
    hosts: BTreeMap<u16, Host>,
    in_flight: BTreeMap<(Duration, u64), (u16, Vec<u8>)>,
    sent: u64,
    /// Maximum delay of a datagram, as a multiple of the base latency.
    max_latency_factor: u64,
    /// Blocked `(from, to)` port pairs. Datagrams sent from the first port to the second are
    /// dropped.
    blocked: HashSet<(u16, u16)>,
    /// State of the TCP links between nodes, consulted by the liveness checks.
    links: Arc<Mutex<Links>>,
    seed: u64,
    detection: Detection,
}

fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], port))
}

fn name(port: u16) -> NodeId {
    NodeId::parse(&format!("n{port}")).unwrap()
}

impl World {
    fn new(seed: u64) -> World {
        World {
            start: Instant::now(),
            now: Duration::ZERO,
            hosts: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sent: 0,
            max_latency_factor: 1,
            blocked: HashSet::new(),
            links: Arc::default(),
            seed,
            detection: Detection::Lan,
        }
    }

    /// Creates a converged cluster of `count` nodes.
    fn formed(count: u16, seed: u64) -> World {
        World::formed_with(Detection::Lan, count, seed)
    }

    fn formed_with(detection: Detection, count: u16, seed: u64) -> World {
        let mut world = World {
            detection,
            ..World::new(seed)
        };
        for port in 1..=count {
            world.start_node(port, 0);
            world.with(port, |machine, now| machine.announce(&[address(1)], now));
            // Start the nodes in batches of 100, because the seed node can validate only a limited
            // number of new addresses at a time (`PATHS_MAX`).
            if port % 100 == 0 {
                world.run(Duration::from_millis(100));
            }
        }

        let list = {
            world.run(Duration::from_millis(500));
            world.hosts[&1].machine.list()
        };
        for port in 2..=count {
            world.with(port, |machine, now| machine.apply(&list, now));
        }
        world.run(Duration::from_secs(2));

        for port in 1..=count {
            assert_eq!(
                world.healthy_at(port),
                usize::from(count),
                "seed {seed}: node {port} does not see all members"
            );
        }
        world
    }

    fn clock(&self) -> ClockReading {
        let uptime = self.now.as_millis() as u64;
        ClockReading {
            instant: self.start + self.now,
            uptime: UptimeMs(uptime),
            wall: UnixMs(START_MS + uptime),
        }
    }

    /// Starts a node whose wall clock is `behind_ms` milliseconds behind those of the other nodes.
    fn start_node(&mut self, port: u16, behind_ms: u64) {
        let (now, detection) = (self.clock(), self.detection);
        self.seed += 1;
        let config = GossipConfig {
            cluster: "sim".into(),
            detection,
            seed: self.seed,
        };
        let identity = Identity::new(
            name(port),
            address(port),
            now.wall - behind_ms,
            self.seed as u16,
        );
        let machine = Machine::new(
            &config,
            envelope(),
            identity,
            self.liveness_check(port),
            now,
        );

        self.links.lock().running.insert(port);
        self.hosts.insert(
            port,
            Host {
                machine,
                paused: false,
                events: Vec::new(),
            },
        );
    }

    fn kill(&mut self, port: u16) {
        self.hosts.remove(&port);
        self.links.lock().running.remove(&port);
    }

    fn liveness_check(&self, port: u16) -> LivenessCheck {
        let links = self.links.clone();
        LivenessCheck::new(move |address| {
            let links = links.lock();
            links.running.contains(&address.port())
                && !links.blocked.contains(&(port, address.port()))
        })
    }

    fn partition(&mut self, left: &[u16], right: &[u16]) {
        for (a, b) in left
            .iter()
            .flat_map(|a| right.iter().map(move |b| (*a, *b)))
        {
            self.blocked.extend([(a, b), (b, a)]);
        }
        self.links.lock().blocked.clone_from(&self.blocked);
    }

    /// Drops the datagrams sent from `senders` to `port`. TCP and the reverse direction are
    /// unaffected.
    fn drop_inbound(&mut self, port: u16, senders: impl IntoIterator<Item = u16>) {
        self.blocked
            .extend(senders.into_iter().map(|other| (other, port)));
    }

    fn heal(&mut self) {
        self.blocked.clear();
        self.links.lock().blocked.clear();
    }

    fn with<T>(&mut self, port: u16, action: impl FnOnce(&mut Machine, ClockReading) -> T) -> T {
        let now = self.clock();
        let host = self.hosts.get_mut(&port).unwrap();
        let result = action(&mut host.machine, now);
        self.collect_output(port);
        result
    }

    fn pause(&mut self, port: u16) {
        self.hosts.get_mut(&port).unwrap().paused = true;
        self.links.lock().running.remove(&port);
    }

    /// Mimics the driver after a stall: postpones the deadlines, processes pending datagrams, then
    /// runs the timers.
    fn resume(&mut self, port: u16) {
        let now = self.clock();
        let arrived: Vec<_> = self
            .in_flight
            .extract_if(.., |(at, _), (to, _)| *to == port && *at <= self.now)
            .map(|(_, (_, datagram))| datagram)
            .collect();
        self.hosts.get_mut(&port).unwrap().paused = false;
        self.links.lock().running.insert(port);
        self.with(port, |machine, _| {
            let lateness = now
                .instant
                .saturating_duration_since(machine.next_deadline());
            if lateness > STALL_THRESHOLD {
                machine.postpone_deadlines(lateness);
            }
            for datagram in arrived {
                machine.receive(&datagram, now).unwrap();
            }
            machine.run_timers(now);
        });
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(at) = self.next_event().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            self.deliver_due();
            let due = self.start + self.now;
            let late: Vec<u16> = self.running(|host| host.machine.next_deadline() <= due);
            for port in late {
                self.with(port, Machine::run_timers);
            }
        }
        self.now = end;
    }

    fn running(&self, predicate: impl Fn(&Host) -> bool) -> Vec<u16> {
        self.hosts
            .iter()
            .filter(|(_, host)| !host.paused && predicate(host))
            .map(|(port, _)| *port)
            .collect()
    }

    fn next_event(&self) -> Option<Duration> {
        let is_paused = |port: &u16| self.hosts.get(port).is_some_and(|host| host.paused);
        let arrival = self
            .in_flight
            .iter()
            .find(|(_, (to, _))| !is_paused(to))
            .map(|((at, _), _)| *at);
        let timers = self.hosts.values().filter(|host| !host.paused);
        let timer = timers
            .map(|host| {
                host.machine
                    .next_deadline()
                    .saturating_duration_since(self.start)
            })
            .min();
        arrival.into_iter().chain(timer).min()
    }

    fn deliver_due(&mut self) {
        let is_open = |port: &u16| self.hosts.get(port).is_none_or(|host| !host.paused);
        let due: Vec<_> = self
            .in_flight
            .extract_if(.., |(at, _), (to, _)| *at <= self.now && is_open(to))
            .collect();
        for (_, (to, datagram)) in due {
            if self.hosts.contains_key(&to) {
                self.with(to, |machine, now| machine.receive(&datagram, now).unwrap());
            }
        }
    }

    fn collect_output(&mut self, port: u16) {
        let now = self.clock();
        let host = self.hosts.get_mut(&port).unwrap();
        host.machine.refresh(now);
        host.events
            .extend(host.machine.events.drain(..).map(|event| (self.now, event)));
        for (to, datagram) in host.machine.outbox.drain(..) {
            self.sent += 1;
            let factor = 1 + splitmix::mix(self.seed ^ self.sent) % self.max_latency_factor;
            if !self.blocked.contains(&(port, to.port())) {
                let arrives = self.now + LATENCY * factor as u32;
                self.in_flight
                    .insert((arrives, self.sent), (to.port(), datagram));
            }
        }
    }

    fn identity(&self, port: u16) -> Identity {
        decode_list(&self.hosts[&port].machine.list()).unwrap()[0]
            .id()
            .clone()
    }

    fn healthy_at(&self, port: u16) -> usize {
        self.hosts[&port].machine.members().counts().healthy
    }

    fn status_at(&self, port: u16, of: u16) -> Option<Status> {
        self.hosts[&port]
            .machine
            .members()
            .get(&name(of))
            .map(|member| member.status)
    }

    fn count(&self, port: u16, predicate: impl Fn(&GossipEvent) -> bool) -> usize {
        self.hosts[&port]
            .events
            .iter()
            .filter(|(_, event)| predicate(event))
            .count()
    }

    fn changes_at(&self, port: u16, of: u16) -> Vec<Change> {
        let changes = self.hosts[&port]
            .events
            .iter()
            .filter_map(|(_, event)| match event {
                GossipEvent::Member(change, member) if member.node_id == name(of) => Some(*change),
                _ => None,
            });
        changes.collect()
    }
}

fn renewed(event: &GossipEvent) -> bool {
    matches!(event, GossipEvent::Renewed)
}
