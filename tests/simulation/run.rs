//! One simulation: it forms a cluster, loads it while faults happen, lets it recover, and checks the result.

mod aftermath;
mod edits;
mod locks;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::time::{ClockId, clock_gettime};
use shoal::runtime::DatagramFaults;
use tokio::time::{Duration, sleep};

use crate::client::Client;
use crate::operation::{Action, Outcome};
use crate::record::{History, Violation};
use crate::schedule::{Event, Fault, Schedule, Traffic};
use crate::world::{Access, Cuts, World};

/// How long each phase lasts, in simulated milliseconds.
pub(crate) const FORM_MS: u64 = 4_000;
pub(crate) const LOAD_MS: u64 = 22_000;
const QUIET_MS: u64 = 20_000;
/// Maximum CPU time of one simulation, which takes about a second. Other work on the machine does not count.
const CPU_SECONDS_MAX: i64 = 60;
const CLIENTS: usize = 6;
/// Number of keys. Half of all operations use the first [`HOT_KEYS`], so that they conflict. The other keys are left alone for
/// seconds, so that the effect of a fault is read before it is overwritten.
const KEYS: usize = 40;
/// Number of keys where the nodes have memory for only a few of them.
const KEYS_SMALL: usize = 120;
/// Number of keys where the effect of a short moment shows only seconds later.
const KEYS_HASTY: usize = 400;
const HOT_KEYS: usize = 4;
/// The pause of a client between two operations.
const THINK_MS: std::ops::Range<u64> = 5..60;
/// The pause between two operations where faults aim at the moment of a write.
const HASTY_MS: std::ops::Range<u64> = 3..25;
/// Share of the PUTs that have a condition.
const CONDITIONAL: f64 = 0.3;
/// Where a schedule aims at a key: share of the operations on that key, and share of its PUTs that have a condition.
const AIMED: f64 = 0.6;
const CONDITIONAL_AIMED: f64 = 0.8;
/// Share of the PUTs without a condition that have a time to live.
const LENT: f64 = 0.2;

/// The result of one simulation.
pub(crate) struct Verdict {
    pub(crate) schedule: Schedule,
    pub(crate) history: History,
    /// All failures, the most important first. Empty if the simulation passed.
    pub(crate) failures: Vec<String>,
}

pub(crate) fn run(seed: u64) -> Verdict {
    run_schedule(seed, Schedule::generate(seed, LOAD_MS))
}

pub(crate) fn run_schedule(seed: u64, schedule: Schedule) -> Verdict {
    let mut world = World::new(seed, schedule.nodes_ever(), schedule.copies);
    world.set_quorum(schedule.quorum);
    if schedule.is_hasty {
        world.hurry();
    }
    if schedule.is_small {
        world.shrink();
    }
    // Every other seed has a cluster secret. A node refuses messages sealed at another time, so these seeds have no wrong clocks.
    let mut access = Access::new(seed, seed % 2 == 1 && !schedule.has_skew());
    access.pads = schedule.is_small;
    world.close(&access);
    let load = Rc::new(Load {
        nodes: RefCell::new(world.addresses()),
        access,
        schedule: schedule.clone(),
        history: RefCell::default(),
        failures: RefCell::default(),
    });
    world.run_clients(load.clone().everything(seed));
    let mut schedule = schedule;
    let ended = drive(&mut world, &load, &mut schedule);
    drop(world);
    let history = load.history.take();
    let mut failures: Vec<String> = ended.err().into_iter().collect();
    for Violation { key, what } in history.check(&schedule) {
        failures.push(format!("{what}\nAll of k{key}:\n{}", history.of_key(key)));
    }
    failures.extend(load.failures.take());
    Verdict { schedule, history, failures }
}

/// Runs the simulation and its faults until the clients have ended.
fn drive(world: &mut World, load: &Load, schedule: &mut Schedule) -> Result<(), String> {
    for node in 0..schedule.nodes {
        world.start(node, schedule.nodes);
    }
    let cpu_seconds = || clock_gettime(ClockId::ThreadCPUTime).tv_sec;
    let (mut felt, started) = (vec![false; schedule.events.len()], cpu_seconds());
    loop {
        if world.now_ms().is_multiple_of(100) && cpu_seconds() - started > CPU_SECONDS_MAX {
            return Err(format!("busy without end: {} s were simulated so far", world.now_ms() / 1000));
        }
        let now_ms = world.now_ms().checked_sub(FORM_MS);
        if let (Some(now_ms), Some(key)) = (now_ms, schedule.aim) {
            schedule.wait_for_aim(now_ms, |nodes| load.history.borrow().is_forwarded(key, nodes, now_ms));
        }
        for (number, event) in schedule.events.iter().enumerate() {
            let is_felt = now_ms.is_some_and(|now| (event.start_ms..event.end_ms).contains(&now));
            if is_felt != felt[number] {
                felt[number] = is_felt;
                strike(world, schedule, event, is_felt);
                load.nodes.replace(world.addresses());
                let active = schedule.events.iter().zip(&felt).filter(|(_, felt)| **felt);
                set_network(world, schedule, active.map(|(event, _)| &event.fault));
            }
        }
        if world.step()? {
            return Ok(());
        }
    }
}

/// Starts or ends the effect of a fault on one node.
fn strike(world: &mut World, schedule: &Schedule, event: &Event, begins: bool) {
    match &event.fault {
        Fault::Crash { node } | Fault::Move { node } | Fault::PowerCut { node } if begins => {
            world.kill(*node);
        }
        Fault::Crash { node } | Fault::PowerCut { node } => world.start(*node, schedule.nodes),
        Fault::Move { node } => {
            world.relocate(*node);
            world.start(*node, schedule.nodes);
        }
        Fault::Pause { node } => world.pause(*node, begins),
        Fault::Slow { node, ms } => world.set_latency(*node, if begins { *ms } else { 1 }),
        Fault::Skew { node, ms } => world.set_skew(*node, if begins { *ms } else { 0 }),
        Fault::Join { node } if begins => world.start(*node, schedule.nodes),
        Fault::Leave { node } if begins => world.leave(*node),
        Fault::Leave { node } => {
            world.kill(*node);
            world.start(*node, schedule.nodes);
        }
        _ => {}
    }
}

/// Sets the network to the sum of all active faults.
fn set_network<'a>(world: &mut World, schedule: &Schedule, active: impl Iterator<Item = &'a Fault>) {
    let (mut cuts, mut datagrams) = (Cuts::default(), DatagramFaults::default());
    for fault in active {
        cuts.pairs.extend(fault.cuts(schedule.nodes_ever()));
        match (fault, fault.filters(schedule.nodes_ever())) {
            (Fault::PowerCut { node }, _) => drop(cuts.silent.insert(*node)),
            (Fault::Unreachable { node }, _) => drop(cuts.unreachable.insert(*node)),
            (Fault::Refuse { node }, _) => drop(cuts.refusing.insert(*node)),
            (_, Some((Traffic::Tcp, ways))) => cuts.tcp.extend(ways),
            (_, Some((Traffic::Udp, ways))) => cuts.udp.extend(ways),
            (Fault::Datagrams { loss, duplication, corruption }, _) => {
                datagrams.loss = datagrams.loss.max(*loss);
                datagrams.duplication = datagrams.duplication.max(*duplication);
                datagrams.corruption = datagrams.corruption.max(*corruption);
            }
            _ => {}
        }
    }
    world.set_cuts(cuts);
    world.set_datagram_faults(datagrams);
}

/// The clients, and what they have found.
struct Load {
    /// The current addresses of the nodes.
    nodes: RefCell<Vec<SocketAddr>>,
    access: Access,
    schedule: Schedule,
    history: RefCell<History>,
    failures: RefCell<Vec<String>>,
}

/// Milliseconds since the load began, on the clients' host.
fn now_ms() -> u64 {
    let elapsed = turmoil::sim_elapsed().unwrap_or_default().as_millis() as u64;
    elapsed.saturating_sub(FORM_MS)
}

impl Load {
    async fn everything(self: Rc<Load>, seed: u64) -> turmoil::Result {
        sleep(Duration::from_millis(FORM_MS)).await;
        if let Err(reason) = self.check_agreement(self.schedule.nodes).await {
            self.fail(format!("the cluster did not form: {reason}"));
            return Ok(());
        }
        let clients = (0..CLIENTS).map(|client| {
            let random = StdRng::seed_from_u64(seed ^ ((client as u64 + 1) << 40));
            tokio::task::spawn_local(self.clone().client(client, random))
        });
        let mut clients: Vec<_> = clients.collect();
        let mut appending = Vec::new();
        if edits::are_in(seed, &self.schedule) {
            let random = |number: usize| StdRng::seed_from_u64(seed ^ ((number as u64 + 1) << 50));
            clients.push(tokio::task::spawn_local(self.clone().flush_now_and_then(random(0))));
            appending.extend(
                (1..4).map(|number| tokio::task::spawn_local(self.clone().append(number, random(number)))),
            );
        }
        let locks = match self.schedule.is_protected_by_quorum() {
            true => self.contend_for_locks(StdRng::seed_from_u64(!seed)).await,
            false => Vec::new(),
        };
        for client in clients {
            client.await?;
        }
        sleep(Duration::from_millis((LOAD_MS + QUIET_MS).saturating_sub(now_ms()))).await;
        if let Err(reason) = self.check_agreement(self.schedule.nodes_ever()).await {
            self.fail(format!("no agreement after the quiet: {reason}"));
        }
        for client in appending {
            self.check_appended(&client.await?).await;
        }
        self.check_locks(&locks).await;
        let mut client = Client::new(self.access.clone());
        for key in 0..self.keys() {
            if let Err(reason) = self.check_copies(&mut client, key).await {
                let history = self.history.borrow().of_key(key);
                self.fail(format!("{reason}\nAll of k{key}:\n{history}"));
            }
        }
        Ok(())
    }

    fn keys(&self) -> usize {
        match &self.schedule {
            Schedule { is_small: true, .. } => KEYS_SMALL,
            Schedule { is_hasty: true, .. } => KEYS_HASTY,
            _ => KEYS,
        }
    }

    fn fail(&self, what: String) {
        self.failures.borrow_mut().push(what);
    }

    /// Reads and writes until the load ends.
    async fn client(self: Rc<Load>, number: usize, mut random: StdRng) {
        let mut client = Client::new(self.access.clone());
        let mut versions = BTreeMap::new();
        for sequence in 0.. {
            if now_ms() >= LOAD_MS {
                return;
            }
            let node = random.random_range(0..self.schedule.nodes_ever());
            let only_reads = self.schedule.only_reads(now_ms());
            let keys = if random.random() && !only_reads { HOT_KEYS } else { self.keys() };
            let key = random.random_range(0..keys);
            let key = match self.schedule.aim {
                Some(aim) if random.random_bool(AIMED) => aim,
                _ => key,
            };
            let conditional = if self.schedule.aim == Some(key) { CONDITIONAL_AIMED } else { CONDITIONAL };
            let value = format!("{number}-{sequence}");
            let action = match random.random_range(0..100) {
                _ if only_reads => Action::Get,
                0..55 => Action::Get,
                55..82 if random.random_bool(conditional) => match versions.get(&key) {
                    Some(version) if random.random() => Action::Replace(value, String::clone(version)),
                    _ => Action::Create(value),
                },
                55..82 if random.random_bool(LENT) => Action::Lend(value, random.random_range(1..4)),
                55..82 => Action::Put(value),
                _ => Action::Delete,
            };
            // Clients do not ask a node before its first start. Nodes with little memory evict only while clients write, so no client
            // waits for a paused node then.
            let may_ask = match self.schedule.is_small {
                true => self.schedule.was_up(node, now_ms(), now_ms()),
                false => self.is_started(node),
            };
            if may_ask {
                let outcome = self.perform(&mut client, number, node, key, action).await;
                if let Outcome::Found { version, .. } | Outcome::Stored { version } = outcome {
                    versions.insert(key, version);
                }
            }
            let think_ms = if self.schedule.aims_at_writes() { HASTY_MS } else { THINK_MS };
            sleep(Duration::from_millis(random.random_range(think_ms))).await;
        }
    }

    fn address(&self, node: usize) -> SocketAddr {
        self.nodes.borrow()[node]
    }

    fn is_started(&self, node: usize) -> bool {
        let later = |event: &Event| event.fault == Fault::Join { node } && now_ms() < event.start_ms;
        !self.schedule.events.iter().any(later)
    }

    async fn perform(
        &self,
        client: &mut Client,
        number: usize,
        node: usize,
        key: usize,
        action: Action,
    ) -> Outcome {
        let operation = self.history.borrow_mut().begin(now_ms(), number, node, key, action.clone());
        let outcome = client.perform(self.address(node), key, &action).await;
        self.history.borrow_mut().end(operation, now_ms(), outcome.clone());
        outcome
    }
}
