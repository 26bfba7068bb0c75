//! One run of a scenario: a cluster, its clients, and the steps that scenarios are written in.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::seq::IteratorRandom;
use shoal_replication::timing::HEARTBEAT_MS;
use shoal_types::Slot;

use crate::clients::{Counter, RAMP_UP_MS};
use crate::cluster::{Cluster, Setup};
use crate::coordinator::{Operation, Outcome};
use crate::monitor::Report;
use crate::store::{Increment, Key};
use crate::{Host, Ms, SETTLING_MS_MAX, host_of};

/// The number of slots that have clients at a time.
const COUNTERS: usize = 12;
/// The hash of the key that every slot gets at the start.
const RESIDENT: u16 = 0;
/// The hash of the keys that have clients.
const COUNTER: u16 = 1;
/// A condition that is still false after this time fails the test.
const DEADLINE_MS: Ms = 40_000;

#[derive(Clone)]
pub(crate) struct Run {
    pub(crate) cluster: Cluster,
    /// The count that each key must have at the end.
    pub(crate) expected: BTreeMap<Key, u64>,
    counters: Vec<Counter>,
}

impl Run {
    pub(crate) fn new(setup: Setup, seed: u64) -> Run {
        Run {
            cluster: Cluster::new(setup, seed),
            expected: BTreeMap::new(),
            counters: Vec::new(),
        }
    }

    pub(crate) fn now(&self) -> Ms {
        self.cluster.world.now
    }

    pub(crate) fn report(&self) -> &Report {
        &self.cluster.world.monitor.report
    }

    /// Forgets the measurements so far.
    pub(crate) fn reset_report(&mut self) {
        self.cluster.world.monitor.report = Report::default();
    }

    pub(crate) fn wait(&mut self, duration: Ms) {
        for _ in 0..duration {
            self.cluster.step();
            for counter in &mut self.counters {
                counter.receive(&mut self.cluster);
                counter.send(&mut self.cluster);
            }
        }
    }

    #[track_caller]
    pub(crate) fn wait_until(&mut self, condition: impl Fn(&Run) -> bool) {
        let deadline = self.now() + DEADLINE_MS;
        while !condition(self) {
            assert!(self.now() < deadline, "deadline exceeded");
            self.wait(1);
        }
    }

    /// Waits until all elections have ended and all tables are equal, and asserts that this was in
    /// time.
    #[track_caller]
    pub(crate) fn settle(&mut self) {
        self.wait_until(|run| run.cluster.is_settled());
        let report = &mut self.cluster.world.monitor.report;
        let settling = report
            .last_election
            .saturating_sub(report.last_fault.max(report.last_transfer));
        assert!(
            settling <= SETTLING_MS_MAX,
            "elections ended {settling} ms after the last fault or transfer"
        );
        report.settling = report.settling.max(settling);
    }

    /// Returns a random host other than the one with the lowest node ID.
    pub(crate) fn pick_host(&mut self) -> Host {
        self.cluster.rng.random_range(1..self.cluster.setup.nodes)
    }

    /// Returns the slots whose ISR, according to the node on `observer`, is on hosts that match.
    pub(crate) fn slots_where(
        &self,
        observer: Host,
        matches: impl Fn(&[Host]) -> bool,
    ) -> Vec<Slot> {
        let routes = &self.cluster.node(observer).routes;
        let isr = |slot| {
            routes
                .row(slot)
                .into_iter()
                .flat_map(|row| row.isr.iter().copied().map(host_of))
        };
        Slot::all()
            .filter(|slot| matches(&isr(*slot).collect::<Vec<_>>()))
            .collect()
    }

    /// Starts clients on the other hosts, for slots that they share with `victims`. Returns at a
    /// random point between two heartbeats, with writes in flight.
    pub(crate) fn load_slots_of(&mut self, victims: &[Host]) {
        let is_victim = |host| victims.contains(&host);
        let is_shared = |isr: &[Host]| isr.iter().any(|host| is_victim(*host) != is_victim(isr[0]));
        self.load(&self.slots_where(victims[0], is_shared), victims);
        let phase = self.cluster.rng.random_range(0..HEARTBEAT_MS);
        self.wait(phase);
    }

    /// Starts clients for some of `slots`, on any host but those of `victims`.
    pub(crate) fn load(&mut self, slots: &[Slot], victims: &[Host]) {
        assert!(self.counters.is_empty() && !slots.is_empty());
        let hosts = self.cluster.hosts_except(victims);
        for slot in slots
            .iter()
            .copied()
            .sample(&mut self.cluster.rng, COUNTERS)
        {
            let key = Key {
                slot,
                hash: COUNTER,
            };
            let count = self.expected.get(&key).copied().unwrap_or(0);
            self.counters
                .push(Counter::new(&mut self.cluster, &hosts, key, count));
        }
        self.wait(RAMP_UP_MS);
        assert!(self.counters.iter().all(Counter::has_write_in_flight));
    }

    pub(crate) fn has_clients(&self, slot: Slot) -> bool {
        self.counters.iter().any(|counter| counter.key.slot == slot)
    }

    /// Lets the requests in flight finish, and removes the clients.
    pub(crate) fn unload(&mut self) {
        for counter in &mut self.counters {
            counter.stop();
        }
        self.wait_until(|run| !run.counters.iter().any(Counter::is_waiting));
        self.expected.extend(
            self.counters
                .drain(..)
                .map(|counter| (counter.key, counter.issued)),
        );
    }

    /// Writes one key in every slot.
    pub(crate) fn fill(&mut self) {
        let writes: Vec<_> = Slot::all()
            .map(|slot| {
                Increment::new(
                    Key {
                        slot,
                        hash: RESIDENT,
                    },
                    1,
                )
            })
            .collect();
        self.write(0, &writes);
    }

    /// Sends writes to distinct keys, and expects the counts that they return from then on.
    pub(crate) fn write(&mut self, host: Host, writes: &[Increment]) {
        let outcomes = self.call(host, writes.iter().copied().map(Operation::Write));
        for (write, outcome) in writes.iter().zip(outcomes) {
            self.expected
                .insert(write.key, outcome.expect("a successful write"));
        }
    }

    /// Sends requests all at once, and waits for their outcomes.
    pub(crate) fn call(
        &mut self,
        host: Host,
        operations: impl IntoIterator<Item = Operation>,
    ) -> Vec<Outcome> {
        let ids: Vec<_> = operations
            .into_iter()
            .map(|operation| self.cluster.submit(host, operation))
            .collect();
        self.wait_until(|run| {
            ids.iter()
                .all(|id| run.cluster.world.outcomes.contains_key(id))
        });
        ids.iter()
            .filter_map(|id| self.cluster.world.outcomes.remove(id))
            .collect()
    }

    /// Asserts that every slot with clients had an election while one of their writes was in
    /// flight.
    #[track_caller]
    pub(crate) fn assert_writes_met_elections(&self) {
        assert!(
            !self.counters.is_empty()
                && self.counters.iter().all(|counter| counter.has_met_election)
        );
    }

    /// Stops the clients, and asserts that none has waited longer than `limit`, nor would have in
    /// any slot.
    #[track_caller]
    pub(crate) fn assert_waits_within(&mut self, limit: Ms) {
        self.unload();
        let Report {
            write_wait,
            read_wait,
            outage,
            ..
        } = *self.report();
        assert!(write_wait <= limit, "a write waited {write_wait} ms");
        assert!(read_wait <= limit, "a read waited {read_wait} ms");
        assert!(outage <= limit, "a slot was unavailable for {outage} ms");
    }
}
