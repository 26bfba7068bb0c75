//! Schedules that are written by hand, each for a fault that once broke a promise.
//!
//! Each runs with one seed. `ROUNDS=20 make simulate` runs it with twenty.

use std::collections::BTreeSet;
use std::iter::repeat_n;
use std::ops::Range;
use std::sync::OnceLock;

use futures_util::future::{LocalBoxFuture, join_all};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::client::{Client, redis};
use crate::operation::{Action, Operation, Outcome};
use crate::run::{FORM_MS, LOAD_MS, Verdict, run_schedule};
use crate::schedule::{Event, Fault, LEAVE_MS, Schedule, Traffic, Way};
use crate::world::{Access, Cuts, World};

const HOUR_MS: i64 = 3_600_000;
const KEYS: Range<usize> = 0..24;
/// The values of these keys take more memory than a small node has.
const FILLERS: Range<usize> = 100..220;

#[test]
fn a_write_counts_after_all_clocks_were_set_back_and_nodes_restarted_and_evicted() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 2);
        cluster.set_clocks(HOUR_MS);
        cluster.start(0..2);
        cluster.put(1, KEYS, "old");
        cluster.set_clocks(0);
        cluster.restart(0);
        cluster.world.shrink();
        cluster.restart(1);
        // Evictions leave tombstones for a minute after a ring change.
        cluster.wait(65_000);
        cluster.put(1, FILLERS, "filler");
        cluster.put(1, KEYS, "new");
        cluster.expect(0..2, Some("new"));
    }
}

#[test]
fn halves_that_lose_tcp_serve_apart() {
    serve_in_halves(Traffic::Tcp);
}

#[test]
fn halves_that_lose_udp_stay_one() {
    // The checker excuses nothing if only datagrams are lost.
    serve_in_halves(Traffic::Udp);
}

fn serve_in_halves(drops: Traffic) {
    for (seed, nodes) in seeds().flat_map(|seed| [(seed, 4), (seed, 5)]) {
        let halves = Fault::Halves { left: BTreeSet::from([0, 1]), drops };
        let Verdict { history, failures, .. } = under_load(seed, nodes, [(halves, 1_000..16_000)]);
        assert!(failures.is_empty(), "seed {seed}, {nodes} nodes: {}", failures[0]);
        let meanwhile = history.operations.iter().filter(|one| (6_000..14_000).contains(&one.start.ms));
        let failed = meanwhile.clone().filter(|one| matches!(one.outcome(), Some(Outcome::Unknown(_))));
        let failed: Vec<String> = failed.map(ToString::to_string).collect();
        assert!(meanwhile.count() > 500 && failed.is_empty(), "seed {seed}, {nodes} nodes: {failed:#?}");
    }
}

#[test]
fn with_a_quorum_an_isolated_node_breaks_no_lock_and_no_counter() {
    for seed in seeds() {
        let isolation = Event { fault: Fault::OneAgainstAll { node: 0 }, start_ms: 2_000, end_ms: 6_000 };
        let schedule =
            Schedule { nodes: 3, copies: 2, quorum: 2, events: vec![isolation], ..Schedule::default() };
        let Verdict { history, failures, .. } = run_schedule(seed, schedule);
        assert!(failures.is_empty(), "seed {seed}: {}", failures[0]);
        let isolated = |one: &&Operation| one.node == 0 && (4_500..5_900).contains(&one.start.ms);
        let isolated: Vec<_> =
            history.operations.iter().filter(isolated).filter(|one| one.action != Action::Delete).collect();
        assert!(isolated.len() > 10, "seed {seed}: {} operations", isolated.len());
        for one in isolated {
            let is_error = matches!(one.outcome(), Some(Outcome::Unknown(_)));
            assert!(
                if one.action.is_conditional() { one.lacks_quorum() } else { !is_error },
                "seed {seed}: {one}"
            );
        }
    }
}

#[test]
fn a_key_that_was_deleted_while_a_node_slept_for_eleven_minutes_stays_deleted() {
    let mut cluster = Cluster::new(1, 3);
    cluster.start(0..3);
    cluster.put(0, KEYS, "old");
    cluster.world.pause(2, true);
    cluster.wait(4_000);
    for key in KEYS {
        assert_eq!(cluster.perform(0, key, Action::Delete), Outcome::Deleted);
    }
    cluster.wait(660_000);
    cluster.world.pause(2, false);
    cluster.wait(14_000);
    cluster.expect(0..3, None);
}

#[test]
fn a_slow_node_costs_the_clients_of_the_others_nothing_after_five_seconds() {
    const SLOW: usize = 3;
    // A call is given up after 100 ms without an answer.
    let late = vec![(Fault::Slow { node: SLOW, ms: 60 }, 1_000..LOAD_MS)];
    let stall = |start_ms| (Fault::Pause { node: SLOW }, start_ms..start_ms + 200);
    let stalling = (1_000..LOAD_MS).step_by(1_000).map(stall).collect();
    for (seed, faults) in seeds().flat_map(|seed| [(seed, &late), (seed, &stalling)]) {
        let Verdict { history, .. } = under_load(seed, 4, faults.clone());
        let others = history.operations.iter().filter(|one| one.node != SLOW && one.start.ms > 6_000);
        let took: Vec<u64> = others.map(Operation::span).map(|(start, end)| end - start).collect();
        let (late, all) = (took.iter().filter(|ms| **ms > 50).count(), took.len());
        assert!(all > 500 && late * 100 <= all, "seed {seed}, {:?}: {late} of {all} over 50 ms", faults[0]);
    }
}

#[test]
fn the_member_that_recovers_last_from_a_general_overload_is_not_accused() {
    const NODES: usize = 5;
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, NODES);
        cluster.start(0..NODES);
        (0..NODES).for_each(|node| cluster.world.set_latency(node, 60));
        cluster.wait(3_000);
        (0..NODES).for_each(|node| cluster.world.set_latency(node, 1));
        cluster.world.set_latency(NODES - 1, 60);
        cluster.wait(1_000);
        cluster.world.set_latency(NODES - 1, 1);
        // An accusation would come within this time, and would not have ended.
        cluster.wait(3_000);
        cluster.expect_no_accusation();
    }
}

#[test]
fn a_member_that_answers_late_after_each_change_of_the_ring_is_not_accused() {
    const BUSY: usize = 3;
    const RESTARTING: usize = 4;
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 5);
        cluster.start(0..RESTARTING);
        let sync = |cluster: &mut Cluster| {
            cluster.wait(300);
            cluster.world.set_latency(BUSY, 60);
            cluster.wait(600);
            cluster.world.set_latency(BUSY, 1);
            cluster.wait(900);
        };
        for _ in 0..2 {
            cluster.world.start(RESTARTING, 2);
            sync(&mut cluster);
            cluster.world.leave(RESTARTING);
            sync(&mut cluster);
            cluster.world.kill(RESTARTING);
        }
        cluster.expect_no_accusation();
    }
}

#[test]
fn while_all_members_answer_late_a_short_silence_adds_no_load() {
    const NODES: usize = 10;
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, NODES);
        cluster.start(0..NODES);
        (0..NODES).for_each(|node| cluster.world.set_latency(node, 60));
        cluster.wait(1_000);
        let before = cluster.metric("shoal_link_relayed_total");
        cluster.world.pause(1, true);
        cluster.wait(700);
        cluster.world.pause(1, false);
        cluster.wait(1_000);
        assert_eq!(cluster.metric("shoal_link_relayed_total"), before, "seed {seed}");
    }
}

#[test]
fn a_node_that_restarted_after_its_clock_was_set_back_counts_as_dead_when_it_is_killed() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.set_clocks(HOUR_MS);
        cluster.start(0..3);
        cluster.set_clocks(0);
        cluster.restart(2);
        assert_eq!(cluster.status()["healthy_nodes"], 3, "seed {seed}");
        cluster.world.kill(2);
        cluster.wait(3_000);
        assert_eq!(cluster.status()["unhealthy_nodes"], 1, "seed {seed}");
    }
}

#[test]
fn a_node_that_was_set_apart_serves_at_once_when_it_starts_at_another_address() {
    const MOVING: usize = 3;
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 4);
        cluster.start(0..4);
        cluster.cut_tcp(MOVING, Way::Both);
        cluster.wait(1_500);
        cluster.world.kill(MOVING);
        cluster.world.set_cuts(Cuts::default());
        cluster.world.relocate(MOVING);
        cluster.world.start(MOVING, 2);
        // The former process is declared dead within this time. From 5 s after the cut on, a stale address would go unnoticed.
        cluster.wait(2_700);
        cluster.put(MOVING, KEYS, "moved");
    }
}

#[test]
fn all_nodes_find_what_a_small_owner_evicts_after_a_ring_change() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..2);
        cluster.put(0, KEYS, "kept");
        cluster.world.shrink();
        cluster.start(2..3);
        // The small node evicts more keys than it has room for tombstones.
        cluster.put(0, 100..400, "x");
        cluster.expect(0..3, Some("kept"));
    }
}

#[test]
fn a_condition_is_decided_long_before_its_deadline_when_an_owner_loses_tcp() {
    // The fault begins at several moments between two beats.
    for (way, after_ms) in [Way::In, Way::Out, Way::Both].into_iter().flat_map(|way| [(way, 10), (way, 150)])
    {
        let mut cluster = Cluster::new(1, 4);
        cluster.start(0..4);
        cluster.wait(after_ms);
        let owners = Schedule { nodes: 4, copies: 2, ..Schedule::default() }.owners(0);
        cluster.cut_tcp(owners[1], way);
        let began_ms = cluster.world.now_ms();
        let outcome = cluster.perform(owners[0], 0, Action::Create("lock".into()));
        let took_ms = cluster.world.now_ms() - began_ms;
        let is_in_time = matches!(outcome, Outcome::Stored { .. }) && took_ms <= 1_700;
        assert!(is_in_time, "{way:?}, {after_ms} ms after a beat: {outcome:?} after {took_ms} ms");
    }
}

#[test]
fn no_create_fails_while_a_node_joins_or_leaves() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 4);
        cluster.start(0..3);
        cluster.world.start(3, 2);
        cluster.create_at_once(0, 0..1_600);
        cluster.wait(FORM_MS);
        cluster.world.leave(2);
        cluster.create_at_once(0, 1_600..3_200);
    }
}

#[test]
fn a_distant_node_writes_a_key_that_the_clients_of_its_primary_write_all_the_time() {
    for seed in seeds() {
        let (mut cluster, [primary, _, distant]) = (Cluster::new(seed, 3), of_three());
        cluster.start(0..3);
        cluster.world.set_latency(distant, 5);
        let addresses = cluster.world.addresses();
        let put = async move |address, times| {
            let mut client = Client::new(Access::new(seed, false));
            for _ in 0..times {
                let began = Instant::now();
                let outcome = client.perform(address, 0, &Action::Put("hot".into())).await;
                let took_ms = began.elapsed().as_millis();
                let is_in_time = matches!(outcome, Outcome::Stored { .. }) && took_ms <= 100;
                assert!(is_in_time, "seed {seed}, {address}: {outcome:?} after {took_ms} ms");
            }
        };
        let clients = repeat_n((addresses[primary], 100), 8).chain([(addresses[distant], 10)]);
        cluster.run(async move |_| join_all(clients.map(|(address, times)| put(address, times))).await);
    }
}

#[test]
fn a_degraded_write_is_visible_after_its_only_holder_has_left() {
    for seed in seeds() {
        let (mut cluster, [leaving, lagging, heir]) = (Cluster::new(seed, 3), of_three());
        cluster.start(0..3);
        cluster.put(heir, 0..1, "old");
        // The heir is cut off, too, or it would relay. Its cut ends before the lagging owner is set apart.
        let cut = |nodes: &[usize]| Cuts {
            tcp: nodes.iter().flat_map(|node| [(*node, lagging), (lagging, *node)]).collect(),
            ..Cuts::default()
        };
        cluster.world.set_cuts(cut(&[leaving, heir]));
        cluster.put(leaving, 0..1, "new");
        cluster.world.leave(leaving);
        // The handoff to the heir ends within this time.
        cluster.wait(200);
        cluster.world.kill(leaving);
        cluster.world.set_cuts(cut(&[leaving]));
        // An earlier read would fail over, and repair the key.
        cluster.wait(3_000);
        let outcome = cluster.perform(lagging, 0, Action::Get);
        let is_new = matches!(&outcome, Outcome::Found { value, .. } if value == "new");
        assert!(is_new, "seed {seed}: {outcome:?}");
    }
}

#[test]
fn flushed_keys_stay_gone_through_a_split_a_join_a_death_and_a_restart() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 5);
        cluster.start(0..4);
        cluster.put(0, KEYS, "old");
        let pairs = [0, 1].into_iter().flat_map(|left| [(left, 2), (2, left), (left, 3), (3, left)]);
        cluster.world.set_cuts(Cuts { pairs: pairs.collect(), ..Cuts::default() });
        cluster.wait(5_000);
        cluster.flush(0);
        cluster.expect(0..2, None);
        cluster.world.set_cuts(Cuts::default());
        cluster.wait(14_000);
        cluster.expect(0..4, None);
        cluster.start(4..5);
        cluster.world.kill(0);
        cluster.expect(1..5, None);
        cluster.start(0..1);
        cluster.expect(0..5, None);
    }
}

#[test]
fn a_node_that_misses_a_flush_answers_with_no_old_value_once_it_is_acknowledged() {
    const LATE: usize = 2;
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        cluster.put(0, KEYS, "old");
        // Only the coordinator is cut off from it, so its other leases go on.
        cluster.world.set_cuts(Cuts { tcp: [(0, LATE), (LATE, 0)].into(), ..Cuts::default() });
        cluster.flush(0);
        cluster.expect(LATE..LATE + 1, None);
    }
}

#[test]
fn no_edit_carries_an_old_value_past_a_flush() {
    for seed in seeds() {
        let (mut cluster, [primary, other, third]) = (Cluster::new(seed, 3), of_three());
        cluster.start(0..3);
        cluster.world.set_latency(third, 5);
        let addresses = cluster.world.addresses();
        // The flush reaches the primary last, while its own clients go on. In the last round it does not reach it at first.
        for (round, coordinator) in [other, third].repeat(3).into_iter().enumerate() {
            let ask = async move |address, command| redis(address, command).await.expect("the node answers");
            let (near, far) = (addresses[primary], addresses[coordinator]);
            assert_eq!(cluster.run(async move |_| ask(near, "SET k0 old").await), "+OK");
            if round == 5 {
                cluster
                    .world
                    .set_cuts(Cuts { tcp: [(third, primary), (primary, third)].into(), ..Cuts::default() });
            }
            let value = cluster.run(async move |_| {
                let flushed = OnceLock::new();
                let append = async |_| {
                    while flushed.get().is_none() {
                        ask(near, "APPEND k0 .").await;
                    }
                };
                tokio::join!(
                    async { flushed.set(ask(far, "FLUSHALL").await).ok() },
                    join_all((0..8).map(append))
                );
                assert_eq!(flushed.get().map(String::as_str), Some("+OK"));
                ask(near, "GET k0").await
            });
            assert!(!value.contains("old"), "seed {seed}, round {round}: {value:.20}");
        }
    }
}

#[test]
fn a_distant_node_increments_a_counter_that_the_clients_of_its_primary_increment_all_the_time() {
    for seed in seeds() {
        let (mut cluster, [primary, _, distant]) = (Cluster::new(seed, 3), of_three());
        cluster.start(0..3);
        cluster.world.set_latency(distant, 5);
        let addresses = cluster.world.addresses();
        let count = async move |address, times| {
            for _ in 0..times {
                let began = Instant::now();
                let (reply, took_ms) = (redis(address, "INCR k0").await, began.elapsed().as_millis());
                let is_in_time = reply.as_ref().is_ok_and(|reply| reply.starts_with(':')) && took_ms <= 60;
                assert!(is_in_time, "seed {seed}, {address}: {reply:?} after {took_ms} ms");
            }
        };
        let clients = repeat_n((addresses[primary], 100), 8).chain([(addresses[distant], 10)]);
        cluster.run(async move |_| join_all(clients.map(|(address, times)| count(address, times))).await);
        assert_eq!(
            cluster.run(async move |_| redis(addresses[distant], "GET k0").await.ok()),
            Some("810".into())
        );
    }
}

/// Three nodes by their roles for the first key: its primary, its other owner, and the third one.
fn of_three() -> [usize; 3] {
    let ranked = Schedule { nodes: 3, copies: 3, ..Schedule::default() }.owners(0);
    ranked.try_into().expect("all nodes are owners")
}

fn seeds() -> Range<u64> {
    1..1 + crate::from_environment("ROUNDS").unwrap_or(1)
}

/// Runs the usual clients through these faults, each with its time in milliseconds.
fn under_load(seed: u64, nodes: usize, faults: impl IntoIterator<Item = (Fault, Range<u64>)>) -> Verdict {
    let events = faults.into_iter().map(|(fault, ms)| Event { fault, start_ms: ms.start, end_ms: ms.end });
    run_schedule(seed, Schedule { nodes, copies: 2, events: events.collect(), ..Schedule::default() })
}

/// A cluster with one client. Time passes only within a call.
struct Cluster {
    world: World,
    seed: u64,
    jobs: mpsc::UnboundedSender<Job>,
}

type Job = Box<dyn FnOnce(&mut Client) -> LocalBoxFuture<'_, ()>>;

impl Cluster {
    fn new(seed: u64, hosts: usize) -> Cluster {
        let (mut world, mut access) = (World::new(seed, hosts, 2), Access::new(seed, false));
        access.pads = true;
        let (jobs, mut waiting) = mpsc::unbounded_channel::<Job>();
        world.run_clients(async move {
            let mut client = Client::new(access);
            while let Some(job) = waiting.recv().await {
                job(&mut client).await;
            }
            Ok(())
        });
        Cluster { world, seed, jobs }
    }

    fn start(&mut self, nodes: Range<usize>) {
        nodes.for_each(|node| self.world.start(node, 2));
        self.wait(FORM_MS);
    }

    fn restart(&mut self, node: usize) {
        self.world.leave(node);
        self.wait(LEAVE_MS);
        self.world.kill(node);
        self.start(node..node + 1);
    }

    fn cut_tcp(&mut self, node: usize, way: Way) {
        let filter = Fault::Filter { node, drops: Traffic::Tcp, way };
        let (_, ways) = filter.filters(self.world.addresses().len()).expect("it is a filter");
        self.world.set_cuts(Cuts { tcp: ways.into_iter().collect(), ..Cuts::default() });
    }

    fn set_clocks(&mut self, ahead_ms: i64) {
        (0..self.world.addresses().len()).for_each(|node| self.world.set_skew(node, ahead_ms));
    }

    fn put(&mut self, node: usize, keys: Range<usize>, value: &str) {
        for key in keys {
            let outcome = self.perform(node, key, Action::Put(value.into()));
            assert!(matches!(outcome, Outcome::Stored { .. }), "seed {}, k{key}: {outcome:?}", self.seed);
        }
    }

    fn flush(&mut self, node: usize) {
        let address = self.world.addresses()[node];
        assert_eq!(self.run(async move |client| client.flush(address, "k").await), Outcome::Deleted);
    }

    /// Has eight clients create these keys without a pause, so that some creates are under way at any moment.
    fn create_at_once(&mut self, node: usize, keys: Range<usize>) {
        const CLIENTS: usize = 8;
        let (address, seed) = (self.world.addresses()[node], self.seed);
        let create = async move |keys: Range<usize>| {
            let mut client = Client::new(Access::new(seed, false));
            for key in keys.step_by(CLIENTS) {
                let outcome = client.perform(address, key, &Action::Create("lock".into())).await;
                assert!(matches!(outcome, Outcome::Stored { .. }), "seed {seed}, k{key}: {outcome:?}");
            }
        };
        self.run(async move |_| {
            join_all((0..CLIENTS).map(|first| create(keys.start + first..keys.end))).await
        });
    }

    /// Each of these nodes answers with this value for all [`KEYS`].
    fn expect(&mut self, nodes: Range<usize>, wanted: Option<&str>) {
        for (node, key) in nodes.flat_map(|node| KEYS.map(move |key| (node, key))) {
            match (self.perform(node, key, Action::Get), wanted) {
                (Outcome::Found { value, .. }, Some(wanted)) if value == wanted => {}
                (Outcome::Missing, None) => {}
                (other, _) => panic!("seed {}, k{key} at node{}: {other:?}", self.seed, node + 1),
            }
        }
    }

    fn expect_no_accusation(&mut self) {
        for member in self.status()["nodes"].as_array().expect("a list") {
            assert_eq!(member["unreachable_from"], json!([]), "seed {}: {member}", self.seed);
        }
    }

    fn perform(&mut self, node: usize, key: usize, action: Action) -> Outcome {
        let address = self.world.addresses()[node];
        self.run(async move |client| client.perform(address, key, &action).await)
    }

    /// The numbers of members, as the first node sees them.
    fn status(&mut self) -> Value {
        let address = self.world.addresses()[0];
        let page = self.run(async move |client| client.get(address, "/admin/cluster").await);
        let page: Value = serde_json::from_slice(&page.expect("the node answers").body).expect("JSON");
        page["cluster_status"].clone()
    }

    /// The line of a metric at the first node.
    fn metric(&mut self, name: &str) -> String {
        let address = self.world.addresses()[0];
        let page = self.run(async move |client| client.get(address, "/metrics").await);
        let text = String::from_utf8(page.expect("the node answers").body.to_vec()).expect("text");
        text.lines().find(|line| line.starts_with(name)).expect("the metric exists").into()
    }

    fn run<T: 'static>(&mut self, job: impl AsyncFnOnce(&mut Client) -> T + 'static) -> T {
        let (done, mut result) = oneshot::channel();
        let job: Job = Box::new(|client| Box::pin(async { drop(done.send(job(client).await)) }));
        self.jobs.send(job).expect("the client runs");
        loop {
            self.wait(1);
            if let Ok(result) = result.try_recv() {
                return result;
            }
        }
    }

    fn wait(&mut self, ms: u64) {
        for _ in 0..ms {
            self.world.step().expect("no task fails");
        }
    }
}
