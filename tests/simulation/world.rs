//! A cluster of real nodes on a simulated network, with functions for injecting faults.
//!
//! Each node is a simulated process on its own host. All clients share one additional host. Network
//! partitions separate nodes from each other, but not from the clients.
//!
//! Invariant: all randomness is derived from the seed.

mod access;
mod network;

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use clap::Parser;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal::config::{Config, NodeArgs};
use shoal::membership::Stop;
use shoal::runtime::{DatagramFaults, NodeClock, Process, SimulatedDisk, Threads, WallClock};
use shoal::security::{OpenTo, SecretSource, Security, SecurityConfig};
use shoal::server;
use shoal::types::{Slot, UnixMs, Zone};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Duration;
use tokio_util::sync::CancellationToken;
use turmoil::Sim;

pub(crate) use self::access::Access;
pub(crate) use self::network::NetworkFaults;

const PORT: u16 = 8001;
/// The number of slots in use. Each slot has its own log, so the cost of a run grows with
/// this number.
pub(crate) const SLOTS: usize = 64;
/// The bytes available for entries on each node after [`World::shrink_memory`]. The rest of the 1
/// MiB limit is reserved for fragmentation.
pub(crate) const SMALL_NODE_BYTES: usize = (1 << 20) / 16 * 15;
/// The rate of transfers after [`World::slow_down_transfers`].
pub(crate) const SLOW_TRANSFER_BYTES_PER_SECOND: usize = 128 << 10;
/// The name of every simulated cluster.
pub(crate) const CLUSTER: &str = "simulated";
/// The start time of every simulation, in Unix milliseconds (2026-01-01).
const EPOCH_MS: u64 = 1_767_225_600_000;
/// The tick of the simulated clock. Message latencies are rounded up to whole ticks.
const TICK: Duration = Duration::from_millis(1);
const LATENCY: [Duration; 2] = [Duration::from_micros(200), Duration::from_millis(3)];
/// Maximum number of segments or datagrams queued at a socket.
const SOCKET_CAPACITY: usize = 4096;

/// The simulated hosts, links and clocks, and the cluster that runs on them.
pub(crate) struct World {
    sim: Sim<'static>,
    seed: u64,
    copies: u8,
    quorum: usize,
    zones: Vec<Zone>,
    security: SecurityConfig,
    hosts: Vec<Host>,
    /// Hosts that are no longer used because their node moved to a new address.
    former_hosts: Vec<Host>,
    clients: IpAddr,
    /// `--max-memory` and `--max-value-size`. Their ratio gives a store two shards.
    memory: [&'static str; 2],
    drain: &'static str,
    /// `--stop-delay` and `--repair-delay`, unless they have their defaults.
    delays: Option<[Duration; 2]>,
    /// The data directory of each node, if the nodes have any.
    disks: Vec<SimulatedDisk>,
    has_slow_transfers: bool,
    network_faults: NetworkFaults,
    datagrams: DatagramFaults,
    /// Fatal errors reported by nodes. Any error fails the run.
    fatal_errors: Rc<RefCell<Vec<String>>>,
}

struct Host {
    address: SocketAddr,
    launches: mpsc::UnboundedSender<Launch>,
    launched: u64,
    skew_ms: Arc<AtomicI64>,
    process: Option<Running>,
    killed_at_ms: Option<u64>,
}

struct Running {
    process: Process,
    leave: CancellationToken,
    exited: CancellationToken,
    starts_over: CancellationToken,
    seeds: usize,
}

/// Returns the wall-clock time on the clients' host, in Unix milliseconds.
pub(crate) fn clock_ms() -> u64 {
    EPOCH_MS + turmoil::sim_elapsed().unwrap_or_default().as_millis() as u64
}

/// The parameters for starting a node on a host.
struct Launch {
    process: Process,
    config: Config,
    security: Arc<Security>,
    wall: WallClock,
    seed: u64,
    disk: Option<SimulatedDisk>,
    leave: CancellationToken,
    exited: CancellationToken,
    starts_over: CancellationToken,
    fatal_errors: Rc<RefCell<Vec<String>>>,
    /// Whether the node is restarting in the same millisecond that it was killed.
    is_immediate_restart: bool,
}

impl World {
    /// Creates the hosts without starting any nodes.
    pub(crate) fn new(seed: u64, nodes: usize, copies: u8) -> World {
        Slot::set_used(SLOTS);
        let mut builder = turmoil::Builder::new();
        builder
            .rng_seed(seed)
            .tick_duration(TICK)
            .simulation_duration(Duration::from_hours(1))
            .min_message_latency(LATENCY[0])
            .max_message_latency(LATENCY[1])
            .tcp_capacity(SOCKET_CAPACITY)
            .udp_capacity(SOCKET_CAPACITY)
            .enable_random_order();
        let mut sim = builder.build();

        let hosts = (1..=nodes)
            .map(|number| Host::new(&mut sim, &format!("node{number}")))
            .collect();
        let clients = sim.lookup("clients");

        World {
            sim,
            seed,
            copies,
            quorum: 0,
            zones: Vec::new(),
            // Allow remote clients, because the simulated clients run on a separate host.
            security: SecurityConfig {
                open_to: OpenTo::Everyone,
                ..SecurityConfig::default()
            },
            hosts,
            former_hosts: Vec::new(),
            clients,
            memory: ["16MiB", "1MiB"],
            drain: "4s",
            delays: None,
            disks: Vec::new(),
            has_slow_transfers: false,
            network_faults: NetworkFaults::default(),
            datagrams: DatagramFaults::default(),
            fatal_errors: Rc::default(),
        }
    }

    /// Makes nodes started after this call use the cluster secret in `access`, if any.
    pub(crate) fn set_secret(&mut self, access: &Access) {
        self.security.secret = access.keyring.clone().map(SecretSource::Environment);
    }

    /// Reduces `--drain-timeout`, the time limit for a leaving node's handoff, to one second.
    /// Applies to nodes started after this call.
    pub(crate) fn shorten_drain(&mut self) {
        self.drain = "1s";
    }

    /// Reduces the memory limit to 1 MiB for nodes started after this call.
    pub(crate) fn shrink_memory(&mut self) {
        self.memory = ["1MiB", "64KiB"];
    }

    /// Makes transfers take time, so that a megabyte stands for the data of a large node.
    /// Applies to nodes started after this call.
    pub(crate) fn slow_down_transfers(&mut self) {
        self.has_slow_transfers = true;
    }

    /// Sets `--quorum` for nodes started after this call.
    pub(crate) fn set_quorum(&mut self, quorum: usize) {
        self.quorum = quorum;
    }

    /// Sets `--stop-delay` and `--repair-delay` for nodes started after this call.
    pub(crate) fn set_delays(&mut self, stop_ms: u64, repair_ms: u64) {
        self.delays = Some([stop_ms, repair_ms].map(Duration::from_millis));
    }

    /// Gives each node a data directory, from its next start on.
    pub(crate) fn add_disks(&mut self) {
        self.disks = self.hosts.iter().map(|_| Default::default()).collect();
    }

    pub(crate) fn disk(&self, node: usize) -> &SimulatedDisk {
        &self.disks[node]
    }

    pub(crate) fn set_disk(&mut self, node: usize, disk: SimulatedDisk) {
        self.disks[node] = disk;
    }

    /// Sets the `--zone` of each node that is started after this call.
    pub(crate) fn set_zones(&mut self, zones: impl Iterator<Item = usize>) {
        self.zones = zones
            .map(|zone| zone.to_string().parse().expect("zone should be valid"))
            .collect();
    }

    /// Adds the clients' host and runs `clients` on it.
    pub(crate) fn run_clients(&mut self, clients: impl Future<Output = turmoil::Result> + 'static) {
        self.sim.client(self.clients, clients);
    }

    /// Advances the simulation by one millisecond. Returns `true` if the clients have finished.
    pub(crate) fn step(&mut self) -> Result<bool, String> {
        self.deliver_unfiltered();
        for node in 0..self.hosts.len() {
            if let Some(running) = &self.hosts[node].process
                && running.starts_over.is_cancelled()
            {
                let seeds = running.seeds;
                self.kill(node);
                self.start(node, seeds);
            }
        }
        let finished = self.sim.step().map_err(|error| error.to_string())?;
        self.fatal_errors
            .borrow_mut()
            .pop()
            .map_or(Ok(finished), Err)
    }

    /// Milliseconds since the simulation started.
    pub(crate) fn now_ms(&self) -> u64 {
        self.sim.elapsed().as_millis() as u64
    }

    /// Returns the addresses of all nodes, including nodes that are not running.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.hosts.iter().map(|host| host.address).collect()
    }

    /// Starts a node. It uses the first `seeds` hosts as its seed nodes.
    pub(crate) fn start(&mut self, node: usize, seeds: usize) {
        let join: Vec<String> = self.addresses()[..seeds]
            .iter()
            .map(ToString::to_string)
            .collect();
        let now_ms = self.now_ms();
        let host = &mut self.hosts[node];
        host.launched += 1;

        let mut random =
            StdRng::seed_from_u64(self.seed ^ ((node as u64 + 1) << 48) ^ (host.launched << 32));
        let (process, skew_ms) = (Process::new(random.random()), host.skew_ms.clone());
        let running = Running {
            process: process.clone(),
            leave: CancellationToken::new(),
            exited: CancellationToken::new(),
            starts_over: CancellationToken::new(),
            seeds,
        };

        let mut config = config(
            node,
            host.address,
            &join,
            (self.copies, self.memory, self.drain),
            &mut random,
        );
        config.node.quorum = self.quorum;
        if self.has_slow_transfers {
            config.node.simulated_transfer_rate = Some(SLOW_TRANSFER_BYTES_PER_SECOND);
        }
        config.zone = self.zones.get(node).cloned();
        if let Some([stop_delay, repair_delay]) = self.delays {
            config.stop_delay = stop_delay;
            config.node.repair_delay = repair_delay;
        }

        let launch = Launch {
            process,
            config,
            security: Arc::new(
                Security::load(self.security.clone()).expect("security config should be valid"),
            ),
            wall: WallClock::new(move || {
                UnixMs(clock_ms().saturating_add_signed(skew_ms.load(Ordering::Relaxed)))
            }),
            seed: random.random(),
            disk: self.disks.get(node).cloned(),
            leave: running.leave.clone(),
            exited: running.exited.clone(),
            starts_over: running.starts_over.clone(),
            fatal_errors: self.fatal_errors.clone(),
            is_immediate_restart: host.killed_at_ms == Some(now_ms),
        };

        host.process = Some(running);
        // The send fails only if the host has been dropped, which happens when the simulation ends.
        let _ = host.launches.send(launch);
        self.update_processes();
    }

    /// Kills a node if it is running.
    pub(crate) fn kill(&mut self, node: usize) {
        if let Some(running) = self.hosts[node].process.take() {
            running.process.kill();
            self.hosts[node].killed_at_ms = Some(self.now_ms());
        }
    }

    /// Moves a stopped node to a new host with a different address.
    pub(crate) fn relocate(&mut self, node: usize) {
        let name = format!("node{}.{}", node + 1, self.former_hosts.len() + 1);
        let host = Host::new(&mut self.sim, &name);
        let previous = std::mem::replace(&mut self.hosts[node], host);
        self.hosts[node]
            .skew_ms
            .store(previous.skew_ms.load(Ordering::Relaxed), Ordering::Relaxed);
        self.hosts[node].launched = previous.launched;
        self.former_hosts.push(previous);
        // The old host's network faults do not apply to the new host.
        self.network_faults.clear_node(node);
    }

    /// Pauses or resumes a node, like SIGSTOP and SIGCONT.
    pub(crate) fn pause(&mut self, node: usize, paused: bool) {
        match &self.hosts[node].process {
            Some(running) if paused => running.process.stop(),
            Some(running) => running.process.resume(),
            None => {}
        }
    }

    /// Makes a node leave the cluster gracefully.
    pub(crate) fn leave(&mut self, node: usize) {
        if let Some(running) = &self.hosts[node].process {
            running.leave.cancel();
        }
    }

    /// Returns whether a node's process has ended by itself.
    pub(crate) fn has_exited(&self, node: usize) -> bool {
        let running = self.hosts[node].process.as_ref();
        running.is_some_and(|running| running.exited.is_cancelled())
    }

    /// Sets a node's clock skew, in milliseconds.
    pub(crate) fn set_skew(&mut self, node: usize, ms: i64) {
        self.hosts[node].skew_ms.store(ms, Ordering::Relaxed);
    }

    /// Sets the faults that apply to all datagrams.
    pub(crate) fn set_datagram_faults(&mut self, faults: DatagramFaults) {
        self.datagrams = faults;
        self.update_processes();
    }
}

impl Host {
    fn new(sim: &mut Sim<'static>, name: &str) -> Host {
        let address = SocketAddr::new(sim.lookup(name), PORT);
        let (launches, inbox) = mpsc::unbounded_channel();
        // The closure can take the receiver because it runs only once: turmoil calls it each time
        // the host starts, and this simulation never restarts a host, only the node process on it.
        let inbox = RefCell::new(Some(inbox));
        sim.host(name, move || supervise(inbox.borrow_mut().take()));
        Host {
            address,
            launches,
            launched: 0,
            skew_ms: Arc::default(),
            process: None,
            killed_at_ms: None,
        }
    }
}

/// Runs the node processes of one host. Starts a new process for each `Launch` received.
async fn supervise(launches: Option<mpsc::UnboundedReceiver<Launch>>) -> turmoil::Result {
    let mut launches = launches.ok_or("host was started twice")?;
    let mut previous: Option<JoinHandle<_>> = None;
    while let Some(launch) = launches.recv().await {
        // A killed process does not release its port until its tasks are polled again, so wait one
        // tick before an immediate restart.
        if launch.is_immediate_restart && previous.is_some_and(|previous| !previous.is_finished()) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let process = launch.process.clone();
        let exited = launch.exited.clone();
        let main = process.run(run(launch));
        previous = Some(tokio::task::spawn_local(async move {
            main.await;
            // An exit ends the other tasks too, and so frees their sockets.
            process.kill();
            exited.cancel();
        }));
    }
    Ok(())
}

async fn run(launch: Launch) {
    let Launch {
        config,
        security,
        wall,
        seed,
        disk,
        leave,
        starts_over,
        fatal_errors,
        ..
    } = launch;
    let report_fatal = |reason: String| fatal_errors.borrow_mut().push(reason);

    let mut bound = match server::bind(&config, Threads::default()).await {
        Ok(bound) => bound,
        Err(error) => return report_fatal(error.to_string()),
    };
    if let Some(disk) = disk {
        bound.set_disk(Box::new(disk));
    }
    let server = server::start(
        config,
        security,
        bound,
        NodeClock::simulated(wall),
        &mut StdRng::seed_from_u64(seed),
    );

    tokio::select! {
        biased;
        () = leave.cancelled() => {}
        stop = server.stop_requested() => match stop {
            Stop::Leave => {}
            Stop::Fatal(reason) => return report_fatal(reason),
            Stop::StartOver(cause) => {
                // Only a fault of the simulated disk makes it fail.
                let _ = server.start_over(cause).await;
                starts_over.cancel();
                return;
            }
        }
    }
    // Only a fault of the simulated disk makes it fail.
    let _ = server.shutdown().await;
}

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    node: NodeArgs,
}

fn config(
    node: usize,
    address: SocketAddr,
    join: &[String],
    (copies, [memory, value_size], drain): (u8, [&str; 2], &str),
    random: &mut StdRng,
) -> Config {
    let (listen, advertise) = (format!("0.0.0.0:{PORT}"), address.to_string());
    let (id, copies) = (format!("node{}", node + 1), copies.to_string());
    let mut flags = vec![
        "node",
        "--insecure",
        "--listen",
        &listen,
        "--advertise",
        &advertise,
        "--id",
        &id,
    ];
    flags.extend([
        "--cluster",
        CLUSTER,
        "--copies",
        &copies,
        "--drain-timeout",
        drain,
    ]);
    flags.extend(["--max-memory", memory, "--max-value-size", value_size]);
    let join = join.join(",");
    if !join.is_empty() {
        flags.extend(["--join", &join]);
    }

    let args = Flags::parse_from(flags).node;
    let mut config = Config::try_from(&args).expect("flags should be valid");
    // By default, the config takes its RNG seeds from the OS. Override them to keep the run
    // deterministic.
    config.node.random_seed = random.random();
    config.node.store.hash_seed = random.random();
    config.gossip.seed = random.random();
    config
}

#[cfg(test)]
mod tests;
