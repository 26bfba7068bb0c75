//! A single simulation run: forms a cluster, runs the workload while injecting faults, waits for
//! recovery, and checks the result.

mod convergence;
mod counters;
mod full_cache;
mod jobs;
mod ledger;
mod load;
pub(crate) mod local_caches;
mod locks;
mod messages;
mod rmw;
pub(crate) mod transfers;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::time::{ClockId, clock_gettime};
use shoal::runtime::DatagramFaults;
use tokio::time::{Duration, sleep};

use crate::client::{Client, redis_pipeline};
use crate::history::{History, Violation};
use crate::logs;
use crate::operation::{Action, Outcome};
use crate::schedule::{AnomalyCounts, Event, Fault, Load, RECOVERY_MS, Schedule, Traffic, Verdict};
use crate::world::{Access, NetworkFaults, World};

/// The time for the cluster to form, in simulated milliseconds.
pub(crate) const FORM_MS: u64 = 4_000;
/// The longest duration of the workload.
pub(crate) const WORKLOAD_MS: u64 = 22_000;
/// The time after the workload in which its requests end and its TTLs elapse.
const QUIET_MS: u64 = 4_000;
/// CPU time limit for one run. A run normally takes a few seconds. CPU time is used because, unlike
/// wall time, it is unaffected by other load on the machine.
const CPU_SECONDS_MAX: i64 = 60;
const CLIENTS: usize = 6;
/// The number of regular clients in a full-cache run. It is lower than `CLIENTS` to leave CPU time
/// for the full-cache workload.
const CLIENTS_FULL_CACHE: usize = 3;
/// Number of keys. Half of all operations use the first [`HOT_KEYS`] keys, to create contention.
/// The other keys are written only every few seconds, so that reads can detect a lost or stale
/// value before it is overwritten.
const KEYS: usize = 40;
/// Number of keys in schedules with a short `--drain-timeout`. With this many keys, each one is
/// rarely overwritten, so a stale replica lasts long enough for a read to find it.
const KEYS_SHORT_DRAIN: usize = 400;
const HOT_KEYS: usize = 4;
/// A client's think time between two operations.
const THINK_MS: std::ops::Range<u64> = 5..60;
/// A client's think time in schedules that inject a fault while a write is in flight.
const SHORT_THINK_MS: std::ops::Range<u64> = 3..25;
/// Fraction of PUTs that are conditional.
const CONDITIONAL: f64 = 0.3;
/// The fraction of operations that use the schedule's target key, if it has one.
/// `CONDITIONAL_TARGETED` is the fraction of PUTs to that key that are conditional.
const TARGETED: f64 = 0.6;
const CONDITIONAL_TARGETED: f64 = 0.8;
/// Fraction of unconditional PUTs that have a TTL.
const WITH_TTL: f64 = 0.2;

/// The result of one simulation run.
pub(crate) struct RunResult {
    pub(crate) schedule: Schedule,
    pub(crate) history: History,
    /// All failures, most important first. Empty if the run passed.
    pub(crate) failures: Vec<String>,
    pub(crate) anomalies: AnomalyCounts,
}

pub(crate) fn run(seed: u64) -> RunResult {
    run_schedule(seed, Schedule::generate(seed, WORKLOAD_MS))
}

pub(crate) fn run_schedule(seed: u64, schedule: Schedule) -> RunResult {
    logs::init();
    logs::take_losses();

    let mut world = World::new(seed, schedule.total_nodes(), schedule.copies);
    if schedule.zones > 0 {
        world.set_zones((0..schedule.total_nodes()).map(|node| schedule.zone_of(node)));
    }
    if schedule.has_short_drain {
        world.shorten_drain();
    }
    if schedule.is_full_cache() {
        world.shrink_memory();
    }
    if schedule.load == Load::SlowTransfers {
        world.slow_down_transfers();
    }

    // Half of the runs of each kind use a cluster secret. Runs with clock skew never do, because a
    // node rejects encrypted messages whose timestamp is too far from its own clock.
    let access = Access::new(seed, seed / 16 % 2 == 1 && !schedule.has_skew());
    world.set_secret(&access);

    let healed_ms = schedule
        .events
        .iter()
        .map(|event| event.end_ms)
        .max()
        .unwrap_or(0)
        + RECOVERY_MS;
    // After a partition, errors are allowed until the cluster has recovered.
    let until_ms = if schedule.has_partition() {
        WORKLOAD_MS
    } else {
        healed_ms.min(WORKLOAD_MS)
    };
    let workload = Rc::new(Workload {
        until_ms,
        recovered_ms: (until_ms + QUIET_MS).max(healed_ms + 1_000),
        nodes: RefCell::new(world.addresses()),
        access,
        log: rmw::Log::of(seed),
        injected: RefCell::new(schedule.clone()),
        schedule,
        history: RefCell::default(),
        failures: RefCell::default(),
        anomalies: RefCell::default(),
    });

    world.run_clients(workload.clone().run(seed));
    let result = drive(&mut world, &workload);
    drop(world);

    let schedule = workload.injected.take();
    let (history, mut anomalies) = (workload.history.take(), workload.anomalies.take());
    let mut failures: Vec<String> = result.err().into_iter().collect();
    for Violation { key, message } in history.check(&schedule, &mut anomalies) {
        failures.push(format!(
            "{message}\nHistory of k{key}:\n{}",
            history.format_key(key)
        ));
    }
    failures.extend(workload.failures.take());
    failures.extend(
        schedule
            .check_reports(&anomalies, &logs::take_losses())
            .err(),
    );
    RunResult {
        schedule,
        history,
        failures,
        anomalies,
    }
}

/// Steps the simulation, injecting and healing faults on schedule, until the clients finish.
fn drive(world: &mut World, workload: &Workload) -> Result<(), String> {
    let Schedule { nodes, events, .. } = &workload.schedule;
    for node in 0..*nodes {
        world.start(node, *nodes);
    }

    let cpu_seconds = || clock_gettime(ClockId::ThreadCPUTime).tv_sec;
    let (mut applied, started) = (vec![false; events.len()], cpu_seconds());
    loop {
        if world.now_ms().is_multiple_of(100) && cpu_seconds() - started > CPU_SECONDS_MAX {
            return Err(format!(
                "CPU time limit exceeded: simulated {} s so far",
                world.now_ms() / 1000
            ));
        }

        let (now_ms, mut schedule) = (
            world.now_ms().checked_sub(FORM_MS),
            workload.injected.borrow_mut(),
        );
        if let (Some(now_ms), Some(key)) = (now_ms, schedule.target_key) {
            schedule.delay_pauses_until_write(now_ms, |nodes| {
                workload.history.borrow().is_forwarded(key, nodes, now_ms)
            });
        }

        for (number, event) in schedule.events.iter().enumerate() {
            let is_active = now_ms.is_some_and(|now| (event.start_ms..event.end_ms).contains(&now));
            if is_active != applied[number] {
                applied[number] = is_active;
                apply_fault(world, &schedule, event, is_active);
                workload.nodes.replace(world.addresses());
                let active = schedule
                    .events
                    .iter()
                    .zip(&applied)
                    .filter(|(_, applied)| **applied);
                set_network(world, &schedule, active.map(|(event, _)| &event.fault));
            }
        }
        drop(schedule);
        if world.step()? {
            return Ok(());
        }
    }
}

/// Injects or heals a fault that affects a single node.
fn apply_fault(world: &mut World, schedule: &Schedule, event: &Event, inject: bool) {
    match &event.fault {
        Fault::Crash { node } | Fault::Move { node } | Fault::PowerLoss { node } if inject => {
            world.kill(*node);
        }
        Fault::Crash { node } | Fault::PowerLoss { node } => world.start(*node, schedule.nodes),
        Fault::Move { node } => {
            world.relocate(*node);
            world.start(*node, schedule.nodes);
        }
        Fault::Pause { node } => world.pause(*node, inject),
        Fault::Slow { node, ms } => world.set_latency(*node, if inject { *ms } else { 1 }),
        Fault::Skew { node, ms } => world.set_skew(*node, if inject { *ms } else { 0 }),
        Fault::Join { node } if inject => world.start(*node, schedule.nodes),
        Fault::Leave { node } if inject => world.leave(*node),
        Fault::Leave { node } => {
            world.kill(*node);
            world.start(*node, schedule.nodes);
        }
        _ => {}
    }
}

/// Applies the combined effect of all active faults to the network.
fn set_network<'a>(
    world: &mut World,
    schedule: &Schedule,
    active: impl Iterator<Item = &'a Fault>,
) {
    let (mut faults, mut datagrams) = (NetworkFaults::default(), DatagramFaults::default());
    for fault in active {
        faults
            .pairs
            .extend(fault.blocked_links(schedule.total_nodes()));
        match (fault, fault.filtered_links(schedule.total_nodes())) {
            (Fault::PowerLoss { node }, _) => drop(faults.silent.insert(*node)),
            (Fault::Unreachable { node }, _) => drop(faults.unreachable.insert(*node)),
            (Fault::Refuse { node }, _) => drop(faults.refusing.insert(*node)),
            (_, Some((Traffic::Tcp, links))) => faults.tcp.extend(links),
            (_, Some((Traffic::Udp, links))) => faults.udp.extend(links),
            (
                Fault::Datagrams {
                    loss,
                    duplication,
                    corruption,
                },
                _,
            ) => {
                datagrams.loss = datagrams.loss.max(*loss);
                datagrams.duplication = datagrams.duplication.max(*duplication);
                datagrams.corruption = datagrams.corruption.max(*corruption);
            }
            _ => {}
        }
    }

    world.set_network_faults(faults);
    world.set_datagram_faults(datagrams);
}

/// The state shared by the simulated clients, including the history and failures that they record.
struct Workload {
    /// When the clients stop.
    until_ms: u64,
    /// When the final checks start.
    recovered_ms: u64,
    /// The current addresses of the nodes.
    nodes: RefCell<Vec<SocketAddr>>,
    access: Access,
    log: rmw::Log,
    schedule: Schedule,
    /// The schedule with the actual times of its faults. A pause can start later than planned, so
    /// checks use this one.
    injected: RefCell<Schedule>,
    history: RefCell<History>,
    failures: RefCell<Vec<String>>,
    anomalies: RefCell<AnomalyCounts>,
}

/// Returns the milliseconds since the workload started, measured on the clients' host.
fn now_ms() -> u64 {
    let elapsed = turmoil::sim_elapsed().unwrap_or_default().as_millis() as u64;
    elapsed.saturating_sub(FORM_MS)
}

impl Workload {
    async fn run(self: Rc<Workload>, seed: u64) -> turmoil::Result {
        sleep(Duration::from_millis(FORM_MS)).await;
        if let Err(reason) = self.check_agreement(self.schedule.nodes).await {
            self.fail(format!("cluster failed to form: {reason}"));
            return Ok(());
        }

        let clients = if self.schedule.is_full_cache() {
            CLIENTS_FULL_CACHE
        } else {
            CLIENTS
        };
        let clients = (0..clients).map(|client| {
            let random = StdRng::seed_from_u64(seed ^ ((client as u64 + 1) << 40));
            tokio::task::spawn_local(self.clone().run_client(client, random))
        });
        let mut clients: Vec<_> = clients.collect();

        let (mut appenders, mut transferrers) = (Vec::new(), Vec::new());
        if rmw::is_enabled(seed, &self.schedule) {
            let random = |number: usize| StdRng::seed_from_u64(seed ^ ((number as u64 + 1) << 50));
            clients.push(tokio::task::spawn_local(
                self.clone().flush_periodically(random(0)),
            ));
            appenders.extend((1..4).map(|number| {
                tokio::task::spawn_local(self.clone().append(number, random(number)))
            }));
            transferrers.extend(
                (4..6)
                    .map(|number| tokio::task::spawn_local(self.clone().transfer(random(number)))),
            );
        }

        if self.schedule.load != Load::Light
            || self.schedule.is_planned() && !self.schedule.is_full_cache()
        {
            let random = StdRng::seed_from_u64(seed ^ (1 << 58));
            clients.push(tokio::task::spawn_local(
                self.clone().increment_counters(random),
            ));
        }

        // In a full cache, a list could be evicted while a paused node holds up its clients.
        let has_ledger = !self.schedule.is_full_cache();
        let mut ledger = Vec::new();
        if has_ledger {
            for client in 0..4 {
                let random = StdRng::seed_from_u64(seed ^ ((client as u64 + 1) << 45));
                ledger.push(tokio::task::spawn_local(
                    self.clone().use_ledger(client, random),
                ));
            }
        }

        let messages = (seed % 3 == 1 || self.schedule.is_planned()).then(|| {
            tokio::task::spawn_local(
                self.clone()
                    .exchange_messages(StdRng::seed_from_u64(seed ^ (1 << 59))),
            )
        });

        // In a full cache, the jobs could be evicted, and the reads would count as uses.
        let mut waiting = Vec::new();
        if !self.schedule.is_full_cache() && (seed % 3 != 1 || self.schedule.is_planned()) {
            let random = |number: usize| StdRng::seed_from_u64(seed ^ ((number as u64 + 1) << 35));
            waiting.push(tokio::task::spawn_local(
                self.clone().work_on_jobs(random(0)),
            ));
            waiting.extend((0..self.schedule.total_nodes()).map(|node| {
                tokio::task::spawn_local(self.clone().cache_locally(node, random(node + 1)))
            }));
        }

        let mut locks = Vec::new();
        if self.schedule.has_partition() && !self.schedule.is_full_cache() {
            locks = self.contend_for_locks(StdRng::seed_from_u64(!seed)).await;
        }
        let mut keys: Vec<usize> = (0..self.keys()).collect();
        if self.schedule.is_full_cache() {
            keys.extend(
                self.use_full_cache(StdRng::seed_from_u64(seed ^ (1 << 60)))
                    .await,
            );
        }
        keys.extend(self.add_load(StdRng::seed_from_u64(seed ^ (1 << 61))).await);

        for client in clients {
            client.await?;
        }

        self.await_recovery().await;
        if let Err(reason) = self.check_agreement(self.schedule.total_nodes()).await {
            self.fail(format!("membership did not converge: {reason}"));
        }
        for client in messages.into_iter().chain(waiting) {
            client.await?;
        }

        let mut appends = Vec::new();
        for client in appenders {
            appends.extend(client.await?);
        }
        self.check_appends(&appends).await;

        let mut transfers = Vec::new();
        for client in transferrers {
            transfers.extend(client.await?);
        }
        self.check_transfers(transfers).await;

        let mut requests = Vec::new();
        for client in ledger {
            requests.extend(client.await?);
        }
        self.check_ledger(requests).await;
        self.check_locks(&locks).await;

        let mut client = Client::new(self.access.clone());
        for key in keys {
            if let Err(reason) = self.check_replicas(&mut client, key).await {
                let history = self.history.borrow().format_key(key);
                self.fail(format!("{reason}\nHistory of k{key}:\n{history}"));
            }
        }
        Ok(())
    }

    fn keys(&self) -> usize {
        if self.schedule.has_short_drain {
            KEYS_SHORT_DRAIN
        } else {
            KEYS
        }
    }

    fn fail(&self, message: String) {
        self.failures.borrow_mut().push(message);
    }

    /// Counts the verdict's anomaly, or reports its violation for a `request` of the given kind.
    fn record(&self, request: &str, verdict: Verdict) {
        if let Err(violation) = self.anomalies.borrow_mut().record(verdict) {
            self.fail(format!("{request} with {violation}"));
        }
    }

    /// Issues random reads and writes until the workload ends.
    async fn run_client(self: Rc<Workload>, number: usize, mut random: StdRng) {
        let mut client = Client::new(self.access.clone());
        let mut versions = BTreeMap::new();
        for sequence in 0.. {
            if now_ms() >= self.until_ms {
                return;
            }

            let node = random.random_range(0..self.schedule.total_nodes());
            let keys = if random.random() {
                HOT_KEYS
            } else {
                self.keys()
            };
            let key = random.random_range(0..keys);
            let key = match self.schedule.target_key {
                Some(target) if random.random_bool(TARGETED) => target,
                _ => key,
            };

            let conditional = if self.schedule.target_key == Some(key) {
                CONDITIONAL_TARGETED
            } else {
                CONDITIONAL
            };
            let value = format!("{number}-{sequence}");
            let action = match random.random_range(0..100) {
                0..55 => Action::Get,
                55..82 if random.random_bool(conditional) => match versions.get(&key) {
                    Some(version) if random.random() => {
                        Action::Replace(value, String::clone(version))
                    }
                    _ => Action::Create(value),
                },
                55..82 if random.random_bool(WITH_TTL) => {
                    Action::PutWithTtl(value, random.random_range(1..4))
                }
                55..82 => Action::Put(value),
                _ => Action::Delete,
            };

            if self.is_started(node) {
                let outcome = self.perform(&mut client, number, node, key, action).await;
                if let Outcome::Found { version, .. } | Outcome::Stored { version } = outcome {
                    versions.insert(key, version);
                }
            }

            let think_ms = if self.schedule.targets_writes() {
                SHORT_THINK_MS
            } else {
                THINK_MS
            };
            sleep(Duration::from_millis(random.random_range(think_ms))).await;
        }
    }

    fn address(&self, node: usize) -> SocketAddr {
        self.nodes.borrow()[node]
    }

    fn is_started(&self, node: usize) -> bool {
        let joins_later =
            |event: &Event| event.fault == Fault::Join { node } && now_ms() < event.start_ms;
        !self.schedule.events.iter().any(joins_later)
    }

    async fn perform(
        &self,
        client: &mut Client,
        number: usize,
        node: usize,
        key: usize,
        action: Action,
    ) -> Outcome {
        let operation =
            self.history
                .borrow_mut()
                .begin(now_ms(), number, node, key, action.clone());
        let outcome = client.perform(self.address(node), key, &action).await;
        self.history
            .borrow_mut()
            .end(operation, now_ms(), outcome.clone());
        outcome
    }

    /// Sends commands for keys that are never read, and ignores the replies.
    async fn send_unchecked(&self, commands: &[String], random: &mut StdRng) {
        let _ = redis_pipeline(self.address(self.serving_node(random)), commands).await;
    }

    fn serving_node(&self, random: &mut StdRng) -> usize {
        let serving: Vec<_> = (0..self.schedule.total_nodes())
            .filter(|node| self.is_serving(*node))
            .collect();
        if serving.is_empty() {
            0
        } else {
            serving[random.random_range(0..serving.len())]
        }
    }

    /// Whether `node` is serving requests now and will still be serving shortly. The workload
    /// prefers such nodes, because a client that waits for a paused node generates no load.
    fn is_serving(&self, node: usize) -> bool {
        const LOOKAHEAD_MS: u64 = 30;
        let now_ms = now_ms();
        self.schedule.was_up(node, now_ms, now_ms + LOOKAHEAD_MS)
            && !self.schedule.has_just_started(node, now_ms)
    }
}

async fn sleep_until(ms: u64) {
    sleep(Duration::from_millis(ms.saturating_sub(now_ms()))).await;
}
