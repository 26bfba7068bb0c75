//! Turns flags and environment variables into the configuration of each module.
//!
//! Validates them once, at the start. Invariant: every error names the flag, the given value, and what is accepted.

mod addresses;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod limits;
mod memory;
mod redis;
mod security;
mod units;

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU8;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{Args, ValueEnum};
use hyper::Uri;
use rand::RngExt;

pub use self::addresses::{Advertise, Listen};
pub use self::limits::LimitArgs;
pub use self::memory::EntryMemory;
use self::memory::MaxMemory;
pub use self::redis::{RedisAdvertise, RedisArgs, RedisConfig};
pub use self::security::SecurityArgs;
pub(crate) use self::security::{SECRET_VARIABLE, check_is_path};
pub(crate) use self::units::server_name;
pub use self::units::{ClusterName, Count, HostName, HostPort, List, Size, Span, ValueError};
use crate::edge::Limits;
use crate::gossip::{Detection, GossipConfig};
use crate::http::HttpConfig;
use crate::model::{NodeId, StoreConfig, splitmix};
use crate::node::NodeConfig;
use crate::runtime::AvailableMemory;
use crate::security::SecurityConfig;
use crate::telemetry::{LogFilter, LogFormat};

/// A write may have to wait until the lease of a silent owner runs out, which takes up to 0.6 s; so the minimum is 1 s. After 60
/// s clients have long given up.
type RequestTimeout = Span<1000, 60_000>;
/// Service managers wait at most an hour for a process to stop.
type StopTime = Span<0, 3_600_000>;
/// With more than 8 copies, each write would wait for a large part of the cluster.
type Copies = Count<1, 8>;
/// A ring has at most this many members.
type QuorumSize = Count<0, 65_535>;
/// A shorter time would not cover one attempt to connect.
type JoinTimeout = Span<1000, 3_600_000>;
/// Each hop holds a value in several buffers, so values over 1 GiB would take too much memory.
type ValueSize = Size<1, { 1 << 30 }>;

/// The flags of `shoal node`.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// Configuration file, TOML. Each of the flags below is a key there; flags and variables take precedence over the file
    #[arg(long, value_name = "FILE", env = "SHOAL_CONFIG")]
    pub config: Option<PathBuf>,
    /// Address to listen on: HTTP and Redis over TCP, gossip over UDP. host:port, a host alone for port 8001, or :port for every address of
    /// this machine
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8001", env = "SHOAL_LISTEN")]
    pub listen: Listen,
    /// Address that this node tells the others: host:port, or an IP address for the port of --listen. auto takes this machine's address on the route to the nodes in --join,
    /// and the port of --listen [default: the listen address; auto if that is every address]
    #[arg(long, value_name = "ADDR", env = "SHOAL_ADVERTISE")]
    pub advertise: Option<Advertise>,
    /// Name of this node, unique in the cluster: 1-64 of letters, digits, '.', '_', '-' [default: host name and port]
    #[arg(long, value_name = "NAME", env = "SHOAL_ID")]
    pub id: Option<NodeId>,
    /// Address of any node of the cluster to join, host:port. All addresses of a host name are tried. Repeatable or
    /// comma-separated [default: none, which starts a new cluster]
    #[arg(long, value_name = "ADDR", env = "SHOAL_JOIN")]
    pub join: Vec<List<HostPort>>,
    /// Time to wait for the nodes in --join before starting a new cluster without them: 1s to 1h. Without --quorum, choose more than
    /// the time for which DNS caches their names
    #[arg(long, value_name = "DURATION", default_value = "5s", env = "SHOAL_JOIN_TIMEOUT")]
    pub join_timeout: JoinTimeout,
    /// Split-brain protection; set it to a majority of the nodes. A node is not ready before it has seen this many members, and
    /// refuses conditional writes, read-modify-writes and flushes while its ring has fewer. 0 turns it off
    #[arg(long, value_name = "N", default_value = "0", env = "SHOAL_QUORUM")]
    pub quorum: QuorumSize,
    /// Name of the cluster. Nodes of a cluster with another name are ignored
    #[arg(long, value_name = "NAME", default_value = "shoal", env = "SHOAL_CLUSTER")]
    pub cluster: ClusterName,
    /// Number of nodes that hold a copy of each entry, 1-8. More copies survive more failures, and take more memory and time to
    /// write
    #[arg(long, value_name = "N", default_value = "2", env = "SHOAL_COPIES")]
    pub copies: Copies,
    /// Maximum memory for entries, for example 512MiB or 2GiB; at least 1MiB [default: 67% of the container's limit; 256MiB
    /// without a limit]
    #[arg(long, value_name = "SIZE", env = "SHOAL_MAX_MEMORY")]
    pub max_memory: Option<MaxMemory>,
    /// Maximum length of a value, 1B to 1GiB
    #[arg(long, value_name = "SIZE", default_value = "8MiB", env = "SHOAL_MAX_VALUE_SIZE")]
    pub max_value_size: ValueSize,
    /// How soon a silent node counts as dead: lan after about 1 s, fast after about half of that, relaxed later, for slow
    /// networks
    #[arg(long, value_name = "PROFILE", default_value = "lan", env = "SHOAL_DETECTION")]
    pub detection: DetectionArg,
    /// Maximum time for a request, including all other nodes that it needs: 1s to 60s
    #[arg(long, value_name = "DURATION", default_value = "2s", env = "SHOAL_REQUEST_TIMEOUT")]
    pub request_timeout: RequestTimeout,
    /// Time that a node serves on after it was told to stop, while its health is 503, so that load balancers notice: 0s to 1h
    #[arg(long, value_name = "DURATION", default_value = "0s", env = "SHOAL_STOP_DELAY")]
    pub stop_delay: StopTime,
    /// Maximum time for a stopping node to hand over its entries after that, 0s to 1h. The rest of a stop may take 3 s more. The
    /// defaults fit the 10 s of docker stop and the 30 s of Kubernetes; raise those together with this flag
    #[arg(long, value_name = "DURATION", default_value = "7s", env = "SHOAL_DRAIN_TIMEOUT")]
    pub drain_timeout: StopTime,
    /// Format of the logs [default: text on a terminal, else json]
    #[arg(long, value_name = "FORMAT", env = "SHOAL_LOG_FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Minimum level to log: off, error, warn, info, debug or trace; and levels of modules, for example
    /// info,shoal::gossip=debug
    #[arg(long, value_name = "FILTER", default_value = "info", env = "SHOAL_LOG")]
    pub log: LogFilter,
    /// Log each request for a key
    #[arg(long, env = "SHOAL_ACCESS_LOG", value_parser = BoolishValueParser::new())]
    pub access_log: bool,
    /// OpenTelemetry collector that gets a trace of each request, for example http://127.0.0.1:4318 [default: none]. The variables
    /// OTEL_TRACES_SAMPLER and OTEL_TRACES_SAMPLER_ARG choose a part of the requests
    #[arg(long, value_name = "URL", env = "SHOAL_OTLP_ENDPOINT", value_parser = units::collector)]
    pub otlp_endpoint: Option<Uri>,
    /// Flags for secrets, certificates and keys.
    #[command(flatten)]
    pub security: SecurityArgs,
    /// Further ports for Redis clients.
    #[command(flatten)]
    pub redis: RedisArgs,
    /// Limits on what clients may use.
    #[command(flatten)]
    pub limits: LimitArgs,
}

/// The detection profiles by name.
#[derive(Clone, Copy, Debug, ValueEnum)]
#[expect(missing_docs, reason = "described at gossip::Detection")]
pub enum DetectionArg {
    Lan,
    Fast,
    Relaxed,
}

/// A node's whole configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The address to listen on; port 0 lets the system choose.
    pub listen: SocketAddr,
    /// The address that other nodes are told. `None`: the listen address. Port 0 stands for the listener's real port.
    pub advertise: Option<SocketAddr>,
    /// The node's name. `None`: made from the host's name and the real port.
    pub id: Option<NodeId>,
    /// How long a node serves on after it was told to stop.
    pub stop_delay: Duration,
    /// Maximum time for a leaving node to hand over its entries.
    pub drain_timeout: Duration,
    /// The memory for entries, and where the number comes from. `node` has the number, too.
    pub entry_memory: EntryMemory,
    /// Configuration of the cluster's logic.
    pub node: NodeConfig,
    /// Configuration of membership.
    pub gossip: GossipConfig,
    /// Where secrets, certificates and keys are.
    pub security: SecurityConfig,
    /// Configuration of the HTTP API.
    pub http: HttpConfig,
    /// The further ports for Redis clients.
    pub redis: RedisConfig,
    /// What clients may do at most, in all protocols together.
    pub limits: Limits,
    /// Whether each request about a key is logged.
    pub access_log: bool,
}

/// A flag or a variable has an unusable value.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {reason}")]
pub struct ConfigError {
    what: String,
    reason: String,
}

impl ConfigError {
    /// An error that does not repeat the value, which is or may be a secret.
    fn unrepeated(name: &str, reason: impl Into<String>) -> ConfigError {
        ConfigError { what: name.into(), reason: reason.into() }
    }
}

fn bad(flag: &'static str, given: &str, reason: impl Into<String>) -> ConfigError {
    ConfigError { what: format!("--{flag} {given:?}"), reason: reason.into() }
}

impl TryFrom<&NodeArgs> for Config {
    type Error = ConfigError;

    fn try_from(args: &NodeArgs) -> Result<Config, ConfigError> {
        let listen = args.listen.0.resolve("listen")?[0];
        let security = args.security.resolve(listen)?;
        let seeds: Vec<String> =
            args.join.iter().flat_map(|list| &list.0).map(|seed| seed.as_str().into()).collect();
        let advertise = addresses::advertised(args.advertise.as_ref(), listen, &seeds)?;
        let available = AvailableMemory::read();
        let (entry_bytes, value_bytes_max) =
            (memory::entries(available, args.max_memory), args.max_value_size.bytes());
        let limits = args.limits.resolve(memory::bodies(entry_bytes), memory::connections(available));
        let entry_memory = memory::process(
            available,
            entry_bytes,
            args.max_memory,
            limits.body_memory_bytes,
            value_bytes_max,
        )?;
        let mut random = rand::rng();
        let seed = random.random();
        Ok(Config {
            listen,
            advertise,
            id: args.id.clone(),
            stop_delay: args.stop_delay.duration(),
            drain_timeout: args.drain_timeout.duration(),
            entry_memory,
            node: NodeConfig {
                copies: NonZeroU8::new(args.copies.get() as u8).expect("from 1 to 8"),
                store: StoreConfig::for_resident(entry_memory.bytes, value_bytes_max, random.random()),
                request_timeout: args.request_timeout.duration(),
                random_seed: seed,
                join: seeds,
                join_timeout: args.join_timeout.duration(),
                quorum: args.quorum.get(),
                endpoints: None,
            },
            gossip: GossipConfig {
                cluster: args.cluster.as_str().into(),
                detection: match args.detection {
                    DetectionArg::Lan => Detection::Lan,
                    DetectionArg::Fast => Detection::Fast,
                    DetectionArg::Relaxed => Detection::Relaxed,
                },
                seed,
            },
            http: HttpConfig {
                value_bytes_max,
                hosts: args.hosts(),
                process_bytes_max: entry_memory.process_bytes.min(available.bytes),
            },
            redis: args.redis.resolve()?,
            limits,
            access_log: args.access_log,
            security,
        })
    }
}

impl Config {
    /// The name of the node, if it listens at `bound`.
    #[must_use]
    pub fn node_id(&self, bound: SocketAddr) -> NodeId {
        self.id.clone().unwrap_or_else(|| default_id(bound.port()))
    }

    /// The address that the node tells the others, if it listens at `bound`.
    #[must_use]
    pub fn advertised(&self, bound: SocketAddr) -> SocketAddr {
        let mut advertised = self.advertise.unwrap_or(bound);
        if advertised.port() == 0 {
            advertised.set_port(bound.port());
        }
        advertised
    }

    /// The values of flags that were not given and depend on this machine, by the names of the flags.
    #[must_use]
    pub fn derived(&self) -> [(&'static str, String); 4] {
        let bytes = |bytes| Size::<0, { usize::MAX }>::of(bytes).to_string();
        [
            ("id", self.node_id(self.listen).to_string()),
            ("advertise", self.advertised(self.listen).to_string()),
            ("max-memory", bytes(self.entry_memory.bytes)),
            ("max-body-memory", bytes(self.limits.body_memory_bytes)),
        ]
    }
}

impl NodeArgs {
    /// The names by which clients may call this node: those in its own addresses, and those of `--allow-host`.
    fn hosts(&self) -> Vec<String> {
        let advertised = match &self.advertise {
            Some(Advertise::At(address)) => Some(address.host().to_string()),
            Some(Advertise::Auto | Advertise::Ip(_)) | None => None,
        };
        let own = [self.listen.0.host().to_string()].into_iter().chain(advertised);
        let own = own.chain(self.security.tls_server_name.iter().map(|name| name.to_str().into_owned()));
        let own = own.filter(|name| name.trim_matches(['[', ']']).parse::<IpAddr>().is_err());
        let others = self.security.allow_host.iter().flat_map(|list| &list.0);
        own.chain(others.map(|name| name.as_str().into())).collect()
    }
}

/// The host name of this machine.
fn host_name() -> String {
    // Not from /proc, which may be hidden from a service.
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// The default name of a node: the host's name and the port, which tells nodes on one host apart.
fn default_id(port: u16) -> NodeId {
    id_of(&host_name(), port)
}

fn id_of(host: &str, port: u16) -> NodeId {
    let plain: String = host.chars().filter(|c| c.is_ascii_alphanumeric() || ".-_".contains(*c)).collect();
    let host = if plain.is_empty() { "node".to_string() } else { plain };
    let room = NodeId::BYTES_MAX - format!("-{port}").len();
    let host = if host.len() <= room {
        host
    } else {
        // Long host names often differ only at their ends, so a hash of the whole name replaces the end.
        let end = format!("-{:08x}", splitmix::hash(0, host.as_bytes()) >> 32);
        format!("{}{end}", &host[..room - end.len()])
    };
    NodeId::parse(&format!("{host}-{port}")).expect("made of the accepted characters, at most 64")
}

#[cfg(test)]
mod tests;
