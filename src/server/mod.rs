//! Assembles a node from its components, and starts and stops it.
//!
//! This module creates no runtime or threads, and the caller supplies the clock and the random
//! number generator. This allows tests to run several nodes in one process on a simulated network.

mod example;
mod port;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rand::RngExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::port::SharedPort;
use crate::config::{Config, MemoryLimits};
use crate::edge::{Edge, ReloadResult};
use crate::gossip::{self, GossipEncryption, Identity};
use crate::http::Http;
use crate::link::{FrameMemory, LinkConfig, PeerIdentity, Pool};
use crate::membership::Stop;
use crate::node::{DataDir, Node};
use crate::replication::views::Cause;
use crate::resp::{Port, Resp};
use crate::ring::RingSettings;
use crate::runtime::{
    Directory, DirectoryError, Disk, NodeClock, TcpListener, Threads, UdpSocket, critical_forever,
    set_backlog, spawn_critical,
};
use crate::security::{FileError, RENEWAL_DAYS, Security};
use crate::store::StoreConfig;
use crate::telemetry::Metrics;
use crate::types::Protocols;

#[doc(hidden)]
pub use self::example::example;

/// Number of ephemeral ports to try when the configured port is 0. Several attempts may be needed,
/// because the port must be free for both TCP and UDP.
const PORT_ATTEMPTS: usize = 32;
const DAY: Duration = Duration::from_hours(24);

/// A node's sockets, bound but not yet serving, and its locked data directory.
pub struct BoundSockets {
    tcp: TcpListener,
    udp: UdpSocket,
    address: SocketAddr,
    /// The additional listeners for Redis clients, with their addresses.
    redis: Vec<(Port, TcpListener, SocketAddr)>,
    threads: Threads,
    disk: Option<Box<dyn Disk>>,
}

impl BoundSockets {
    /// Returns the bound address of the main TCP and UDP sockets.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Makes the node save on `disk`, instead of in `--data-dir`.
    pub fn set_disk(&mut self, disk: Box<dyn Disk>) {
        self.disk = Some(disk);
    }
}

/// An error starting a node.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The port is in use by another process.
    #[error("port {port} is in use ({protocol} {address}); choose another one with --{flag}", port = address.port())]
    PortInUse {
        /// The requested address.
        address: SocketAddr,
        /// The protocol of the socket that failed to bind: TCP or UDP.
        protocol: &'static str,
        /// The command-line flag that sets the address.
        flag: &'static str,
    },
    /// Binding failed for a reason other than the port being in use.
    #[error("cannot listen on {address} ({protocol}): {source}")]
    Listen {
        /// The requested address.
        address: SocketAddr,
        /// The protocol of the socket that failed to bind: TCP or UDP.
        protocol: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// The data directory is in use, or cannot be written.
    #[error("--data-dir {path:?}: {source}")]
    DataDir {
        /// The value of the flag.
        path: PathBuf,
        /// What is wrong with it.
        source: DirectoryError,
    },
}

/// Binds TCP and UDP sockets to the node's address, and a TCP listener to each additional Redis
/// port. If a port is 0, a free port is chosen. The node will run on `threads`.
///
/// # Errors
/// Fails if a port is in use, an address is not local to this machine, or `--data-dir` is unusable.
pub async fn bind(config: &Config, threads: Threads) -> Result<BoundSockets, StartError> {
    let disk = config.data_dir.as_deref().map(lock_data_dir).transpose()?;
    let mut attempts = if config.listen.port() == 0 {
        PORT_ATTEMPTS
    } else {
        1
    };
    let mut bound = loop {
        attempts -= 1;
        let (tcp, address) = listen(config, config.listen, "listen").await?;
        match UdpSocket::bind(address).await {
            Ok(udp) => {
                break BoundSockets {
                    tcp,
                    udp,
                    address,
                    redis: Vec::new(),
                    threads,
                    disk,
                };
            }
            Err(error) if attempts == 0 => {
                return Err(start_error(address, "UDP", "listen", error));
            }
            Err(_) => {}
        }
    };
    bound
        .threads
        .move_udp_to_control(&mut bound.udp)
        .map_err(|error| start_error(bound.address, "UDP", "listen", error))?;

    let extra_ports = [
        (
            Port::Sentinel,
            config.redis.sentinel,
            "redis-sentinel-listen",
        ),
        (Port::Cluster, config.redis.cluster, "redis-cluster-listen"),
    ];
    for (port, address, flag) in extra_ports {
        if let Some(address) = address {
            let (listener, address) = listen(config, address, flag).await?;
            bound.redis.push((port, listener, address));
        }
    }
    Ok(bound)
}

fn lock_data_dir(path: &Path) -> Result<Box<dyn Disk>, StartError> {
    match Directory::open(path) {
        Ok(directory) => Ok(Box::new(directory)),
        Err(source) => Err(StartError::DataDir {
            path: path.into(),
            source,
        }),
    }
}

async fn listen(
    config: &Config,
    address: SocketAddr,
    flag: &'static str,
) -> Result<(TcpListener, SocketAddr), StartError> {
    let listening = TcpListener::bind(address).await.and_then(|tcp| {
        // When a node dies, all of its clients reconnect at once.
        set_backlog(&tcp, config.limits.open_files())?;
        tcp.local_addr().map(|bound| (tcp, bound))
    });
    listening.map_err(|error| start_error(address, "TCP", flag, error))
}

fn start_error(
    address: SocketAddr,
    protocol: &'static str,
    flag: &'static str,
    source: io::Error,
) -> StartError {
    if source.kind() == io::ErrorKind::AddrInUse {
        StartError::PortInUse {
            address,
            protocol,
            flag,
        }
    } else {
        StartError::Listen {
            address,
            protocol,
            source,
        }
    }
}

/// A running node.
pub struct Server {
    edge: Edge,
    address: SocketAddr,
    security: Arc<Security>,
    serving: tokio::task::JoinHandle<()>,
    tasks: JoinSet<()>,
    stop_delay: Duration,
    drain_timeout: Duration,
}

/// Starts a node on sockets that are already bound.
pub fn start(
    mut config: Config,
    security: Arc<Security>,
    bound: BoundSockets,
    clock: NodeClock,
    random: &mut impl rand::Rng,
) -> Server {
    let (node_id, advertised) = (
        config.node_id(bound.address),
        config.advertised(bound.address),
    );
    let metrics = Metrics::new(&node_id);
    let ring = RingSettings::new(config.node.copies);
    let identity = Identity {
        ring,
        zone: config.zone.take(),
        ..Identity::new(node_id, advertised, clock.wall(), random.random())
    };
    info!(id = %identity.node_id, address = %advertised, zone = %identity.effective_zone(), "starting node");

    let local = PeerIdentity {
        address: advertised,
        node_id: identity.node_id.clone(),
        boot_id: identity.boot_id,
    };

    let mut tasks = JoinSet::new();
    let link = LinkConfig {
        cluster: config.gossip.cluster.clone(),
        ring,
        me: local,
        keyring: security.keyring(),
        nonces: Arc::default(),
        tls: security.tls(),
        protocols: Protocols::supported(),
        value_bytes_max: config.http.value_bytes_max,
        clock: clock.clone(),
        seed: config.gossip.seed,
        threads: bound.threads.clone(),
        frame_memory: FrameMemory::default(),
    };
    let links = Arc::new(Pool::new(link.clone(), Arc::clone(&metrics)));

    let encryption = GossipEncryption {
        keyring: security.keyring(),
        nonce_seed: random.random(),
    };
    let (gossip, gossip_task) = bound.threads.on_control(|| {
        gossip::start(
            bound.udp,
            &config.gossip,
            identity,
            encryption,
            crate::membership::liveness_check(&links),
            clock.clone(),
            metrics.clone(),
        )
    });
    tasks.spawn(critical_forever("gossip", async move {
        // Ignore the join error: if the gossip task panics, the process exits anyway.
        let _ = gossip_task.await;
    }));

    let address_of = |port| {
        bound
            .redis
            .iter()
            .find(|(kind, ..)| *kind == port)
            .map(|(.., address)| *address)
    };
    let endpoints = config.redis.endpoints(
        advertised,
        address_of(Port::Sentinel),
        address_of(Port::Cluster),
    );
    config.node.endpoints = (!bound.redis.is_empty()).then(|| Arc::new(endpoints.clone()));

    let data_dir = bound.disk.map(|disk| DataDir {
        disk,
        cluster: config.gossip.cluster.clone(),
        keyring: security.keyring(),
        salt: random.random(),
    });
    let (admin_sender, admin_receiver) = mpsc::channel(1);
    let node = Node::start(
        (config.node, data_dir),
        gossip,
        links,
        clock,
        metrics,
        admin_sender,
        &mut tasks,
    );
    node.count_frames();
    node.limit_buffers(config.memory_limits.buffers);

    let edge = Edge::new(
        node,
        config.limits,
        config.access_log,
        &security,
        CancellationToken::new(),
    );
    let resp = Resp::new(
        edge.clone(),
        endpoints,
        link.cluster.to_string(),
        config.redis.sentinel_name,
        config.http.value_bytes_max,
    );
    let http = Http::new(edge.clone(), config.http, link, &security);
    tasks.spawn(critical_forever(
        "admin requests",
        http.serve_admin_requests(admin_receiver),
    ));

    tasks.spawn(critical_forever(
        "redirects",
        edge.clone().serve_redirects(),
    ));

    let sampled = edge.clone();
    tasks.spawn(critical_forever("history", async move {
        sampled.history.record(&sampled.node).await;
    }));

    let extra_ports = bound.redis.into_iter().map(|(port, listener, address)| {
        info!(%address, mode = port.mode(), "listening for Redis clients");
        if port == Port::Cluster {
            tasks.spawn(critical_forever("slot table", resp.track_slot_table()));
        }
        edge.clone().serve(listener, resp.for_port(port))
    });
    let extra_ports = join_all(extra_ports);
    let shared = edge.clone().serve(bound.tcp, SharedPort { http, resp });
    let serving = spawn_critical("clients", async { drop(tokio::join!(shared, extra_ports)) });

    if security.tls().is_some() {
        tasks.spawn(critical_forever(
            "certificates",
            warn_on_certificate_expiry(edge.clone()),
        ));
    }

    let (stop_delay, drain_timeout) = (config.stop_delay, config.drain_timeout);
    Server {
        edge,
        address: bound.address,
        security,
        serving,
        tasks,
        stop_delay,
        drain_timeout,
    }
}

/// Logs a daily warning while a certificate is close to expiry.
async fn warn_on_certificate_expiry(edge: Edge) {
    loop {
        let remaining_ms = edge
            .certificate_expiry()
            .map(|at| at.0 as i64 - edge.node.clock.wall().0 as i64);
        if let Some(days) = remaining_ms
            .map(|ms| ms.div_euclid(DAY.as_millis() as i64))
            .filter(|days| *days < RENEWAL_DAYS)
        {
            warn!(
                days,
                "node or CA certificate expires soon; renew it (no restart required)"
            );
        }
        tokio::time::sleep(DAY).await;
    }
}

impl Server {
    /// Returns the listen address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the underlying node.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.edge.node
    }

    /// Reloads secrets, certificates and API keys.
    ///
    /// # Errors
    /// Fails if any file is invalid. The current credentials then stay in effect.
    pub fn reload(&self) -> Result<(), FileError> {
        self.security.reload()
    }

    /// Returns the paths of the secret, certificate and key files.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        self.security.files()
    }

    /// Waits until a client requests a configuration reload.
    pub async fn reload_requested(&self) -> ReloadResult {
        self.edge.reload_requested().await
    }

    /// Records why the last reload failed, or with `None` that it succeeded.
    pub fn set_reload_error(&self, error: Option<String>) {
        *self.edge.reload_error.lock() = error;
    }

    /// Applies new memory limits.
    pub fn set_memory(
        &self,
        MemoryLimits {
            entry_bytes,
            body_bytes,
            buffers,
        }: MemoryLimits,
    ) {
        let store = self.edge.node.store();
        store.set_bytes_max(StoreConfig::for_resident(entry_bytes, 0, 0).memory_bytes_max);
        self.edge.node.limit_buffers(buffers);
        self.edge.node.limit_requests(body_bytes);
        self.edge.tenants.resize(body_bytes);
    }

    /// Enables or disables the access log.
    pub fn set_access_log(&self, enabled: bool) {
        self.edge.set_access_log(enabled);
    }

    /// Changes `--slow-log-threshold`.
    pub fn set_slow_log_threshold(&self, threshold: Duration) {
        self.edge.set_slow_log_threshold(threshold);
    }

    /// Waits until the node needs to stop, because it was asked to leave the cluster or hit a fatal
    /// error.
    pub async fn stop_requested(&self) -> Stop {
        self.edge.node.lifecycle().stop_requested().await
    }

    /// Shuts down gracefully. The node keeps serving for `--stop-delay`. It then leaves the
    /// cluster, transfers its entries to their new owners, and finishes in-flight requests. Last, it
    /// saves what it still has in `--data-dir`.
    ///
    /// # Errors
    /// Fails if the file cannot be written in full.
    pub async fn shutdown(mut self) -> io::Result<()> {
        let node = &self.edge.node;
        node.lifecycle().announce_stop();
        if !self.stop_delay.is_zero() {
            info!(
                seconds = self.stop_delay.as_secs(),
                "delaying shutdown so that load balancers can remove this node"
            );
            let cluster_stops = node.moves.until_cluster_stops(node.restart.will_save());
            let _ = tokio::time::timeout(self.stop_delay, cluster_stops).await;
        }

        node.restart.finish_start().await;
        info!("leaving the cluster");
        let will_save = node.restart.will_save();
        node.moves.leave(self.drain_timeout, will_save).await;
        node.membership.report_stop(node).await;
        self.edge.stopping.cancel();
        // Ignore the join error: a panic in the serving task has already been reported.
        let _ = self.serving.await;
        self.tasks.shutdown().await;

        node.restart.save().await?;
        info!("stopped");
        Ok(())
    }

    /// Stops a node that must become a new one, and keeps that from loading its file. Returns the
    /// number of entries that it drops.
    ///
    /// # Errors
    /// Fails if the file cannot be renamed.
    pub async fn start_over(self, cause: Cause) -> io::Result<usize> {
        let node = self.edge.node.clone();
        let entries = node.store().len();
        warn!(
            reason = cause.as_str(),
            entries, "starting over as a new node"
        );
        self.abort().await;
        node.restart.give_up_file().await?;
        Ok(entries)
    }

    /// Stops the node immediately, without leaving the cluster. Aborts all of the node's tasks, so
    /// that none of them logs anything after the caller has logged the exit reason.
    pub async fn abort(mut self) {
        self.serving.abort();
        self.tasks.shutdown().await;
    }
}
