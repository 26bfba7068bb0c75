//! Assembles a node out of its parts, starts it, stops it.
//!
//! Builds no runtime or thread of its own, and takes clock and random numbers from outside, so that whole nodes run in one
//! process on a simulated network.

mod example;
mod port;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rand::RngExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::port::SharedPort;
use crate::config::Config;
use crate::edge::{Edge, ReloadResult};
use crate::gossip::{self, Identity, Sealing};
use crate::http::Http;
use crate::link::{LinkConfig, Party, Pool, Protocols};
use crate::model::RingSettings;
use crate::node::{Node, Stop};
use crate::resp::{Port, Resp};
use crate::runtime::{NodeClock, TcpListener, UdpSocket, endless, spawn_critical};
use crate::security::{FileError, RENEWAL_DAYS, Security};
use crate::telemetry::Metrics;

#[doc(hidden)]
pub use self::example::example;

/// Ports that are tried when the system may choose one: TCP and UDP must both be free.
const PORT_ATTEMPTS: usize = 32;
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Sockets that are bound, before anything runs on them.
pub struct Bound {
    tcp: TcpListener,
    udp: UdpSocket,
    address: SocketAddr,
    /// The further ports for Redis clients, with their addresses.
    redis: Vec<(Port, TcpListener, SocketAddr)>,
}

impl Bound {
    /// Where the sockets are.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Another process has the port.
    #[error("port {port} is in use ({protocol} {address}); choose another one with --{flag}", port = address.port())]
    PortInUse {
        /// The address that was wanted.
        address: SocketAddr,
        /// TCP or UDP.
        protocol: &'static str,
        /// The flag that names the address.
        flag: &'static str,
    },
    /// The system refused.
    #[error("cannot listen on {address} ({protocol}): {source}")]
    Listen {
        /// The address that was wanted.
        address: SocketAddr,
        /// TCP or UDP.
        protocol: &'static str,
        /// What the system said.
        source: io::Error,
    },
}

/// Binds TCP and UDP to the node's address, and TCP to those for further Redis clients. Port 0 stands for one that is free.
///
/// # Errors
/// When a port is taken, or an address is not this machine's.
pub async fn bind(config: &Config) -> Result<Bound, StartError> {
    let mut attempts = if config.listen.port() == 0 { PORT_ATTEMPTS } else { 1 };
    let mut bound = loop {
        attempts -= 1;
        let (tcp, address) = listen(config.listen, "listen").await?;
        match UdpSocket::bind(address).await {
            Ok(udp) => break Bound { tcp, udp, address, redis: Vec::new() },
            Err(error) if attempts == 0 => return Err(start_error(address, "UDP", "listen", error)),
            Err(_) => {}
        }
    };
    let further = [
        (Port::Sentinel, config.redis.sentinel, "redis-sentinel-listen"),
        (Port::Cluster, config.redis.cluster, "redis-cluster-listen"),
    ];
    for (port, address, flag) in further {
        if let Some(address) = address {
            let (listener, address) = listen(address, flag).await?;
            bound.redis.push((port, listener, address));
        }
    }
    Ok(bound)
}

async fn listen(address: SocketAddr, flag: &'static str) -> Result<(TcpListener, SocketAddr), StartError> {
    let listening =
        TcpListener::bind(address).await.and_then(|tcp| tcp.local_addr().map(|bound| (tcp, bound)));
    listening.map_err(|error| start_error(address, "TCP", flag, error))
}

fn start_error(
    address: SocketAddr,
    protocol: &'static str,
    flag: &'static str,
    source: io::Error,
) -> StartError {
    if source.kind() == io::ErrorKind::AddrInUse {
        StartError::PortInUse { address, protocol, flag }
    } else {
        StartError::Listen { address, protocol, source }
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

/// Starts a node on bound sockets.
pub fn start(
    mut config: Config,
    security: Arc<Security>,
    bound: Bound,
    clock: NodeClock,
    random: &mut impl rand::Rng,
) -> Server {
    let (node_id, advertised) = (config.node_id(bound.address), config.advertised(bound.address));
    let metrics = Metrics::new(&node_id);
    let ring = RingSettings::new(config.node.copies);
    let identity = Identity { ring, ..Identity::new(node_id, advertised, clock.wall(), random.random()) };
    info!(id = %identity.node_id, address = %advertised, "the node starts");
    let me = Party { address: advertised, node_id: identity.node_id.clone(), boot: identity.boot };
    let mut tasks = JoinSet::new();
    let link = LinkConfig {
        cluster: config.gossip.cluster.clone(),
        ring,
        me,
        keyring: security.keyring(),
        nonces: Arc::default(),
        tls: security.tls(),
        protocols: Protocols::OURS,
        value_bytes_max: config.http.value_bytes_max,
        clock: clock.clone(),
        seed: config.gossip.seed,
    };
    let links = Arc::new(Pool::new(link.clone(), Arc::clone(&metrics)));
    let sealing = Sealing { keyring: security.keyring(), nonce_seed: random.random() };
    let (gossip, gossip_task) = gossip::start(
        bound.udp,
        &config.gossip,
        identity,
        sealing,
        Node::voucher(&links),
        clock.clone(),
        metrics.clone(),
    );
    tasks.spawn(endless("gossip", async move {
        // An error would be a panic, which has ended the process.
        let _ = gossip_task.await;
    }));
    let at = |port| bound.redis.iter().find(|(kind, ..)| *kind == port).map(|(.., address)| *address);
    let endpoints = config.redis.endpoints(advertised, at(Port::Sentinel), at(Port::Cluster));
    config.node.endpoints = (!bound.redis.is_empty()).then(|| Arc::new(endpoints.clone()));
    let (wanted_pages, wanted) = mpsc::channel(1);
    let node = Node::start(config.node, gossip, links, clock, metrics, wanted_pages, &mut tasks);
    let edge = Edge::new(node, config.limits, config.access_log, &security, CancellationToken::new());
    let resp = Resp::new(edge.clone(), endpoints, config.redis.sentinel_name, config.http.value_bytes_max);
    let http = Http::new(edge.clone(), config.http, link, &security);
    tasks.spawn(endless("pages", http.answer_pages(wanted)));
    let further = bound.redis.into_iter().map(|(port, listener, address)| {
        info!(%address, mode = port.mode(), "a further port serves Redis clients");
        edge.clone().serve(listener, resp.at(port))
    });
    let further = join_all(further);
    let shared = edge.clone().serve(bound.tcp, SharedPort { http, resp });
    let serving = spawn_critical("clients", async { drop(tokio::join!(shared, further)) });
    if security.tls().is_some() {
        tasks.spawn(endless("certificates", warn_of_expiry(edge.clone())));
    }
    let (stop_delay, drain_timeout) = (config.stop_delay, config.drain_timeout);
    Server { edge, address: bound.address, security, serving, tasks, stop_delay, drain_timeout }
}

/// Warns each day of a certificate that expires soon.
async fn warn_of_expiry(edge: Edge) {
    loop {
        let left_ms = edge.certificate_expiry().map(|at| at.0 as i64 - edge.node.wall().0 as i64);
        if let Some(days) =
            left_ms.map(|ms| ms.div_euclid(DAY.as_millis() as i64)).filter(|days| *days < RENEWAL_DAYS)
        {
            warn!(
                days,
                "the certificate of this node or its authority expires soon: renew it, without a restart"
            );
        }
        tokio::time::sleep(DAY).await;
    }
}

impl Server {
    /// Where it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The node itself.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.edge.node
    }

    /// Takes secrets, certificates and keys from where they are kept once more.
    ///
    /// # Errors
    /// When one of them is unusable; then all are as they were.
    pub fn reload(&self) -> Result<(), FileError> {
        self.security.reload()
    }

    /// The files that secrets, certificates and keys are read from.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        self.security.files()
    }

    /// Waits until a client asks for a reload of settings and files.
    pub async fn reload_wanted(&self) -> ReloadResult {
        self.edge.reload_wanted().await
    }

    /// Logs each request for a key from now on, or does not.
    pub fn set_access_log(&self, is_on: bool) {
        self.edge.set_access_log(is_on);
    }

    /// Waits until the node itself asks to be stopped.
    pub async fn stop_wanted(&self) -> Stop {
        self.edge.node.stop_wanted().await
    }

    /// Waits until load balancers have noticed, leaves the cluster, hands over the entries, finishes open requests, stops.
    pub async fn shutdown(mut self) {
        self.edge.node.announce_stop();
        if !self.stop_delay.is_zero() {
            info!(
                seconds = self.stop_delay.as_secs(),
                "stopping soon: load balancers get the time to notice"
            );
            tokio::time::sleep(self.stop_delay).await;
        }
        info!("leaving the cluster");
        self.edge.node.leave(self.drain_timeout).await;
        self.edge.stopping.cancel();
        // An error would be a panic while serving, which has been reported.
        let _ = self.serving.await;
        self.tasks.shutdown().await;
        info!("stopped");
    }

    /// Ends at once, without leaving. Its tasks log nothing from then on, so that the reason of the end is the last line.
    pub async fn abandon(mut self) {
        self.serving.abort();
        self.tasks.shutdown().await;
    }
}
