//! Converts flags and environment variables into each module's configuration.
//!
//! Values are validated once, at startup. Invariant: every error names the flag, the given value
//! and the accepted values.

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

pub use self::addresses::{Advertise, Listen, NodeAddress};
pub use self::limits::LimitArgs;
use self::memory::MaxMemory;
pub use self::memory::{EntryMemory, MemoryFlags, MemoryLimits};
pub use self::redis::{RedisAdvertise, RedisArgs, RedisConfig};
pub(crate) use self::security::SECRET_VARIABLE;
pub use self::security::SecurityArgs;
pub(crate) use self::units::server_name;
pub use self::units::{ClusterName, Count, HostName, HostPort, List, Size, Span, ValueError};
use crate::edge::Limits;
use crate::gossip::{Detection, GossipConfig};
use crate::http::HttpConfig;
use crate::link::BATCH_BYTES_MAX;
use crate::node::{NodeConfig, read_bytes_max, request_bytes_max};
use crate::pubsub::payload_bytes_max;
use crate::runtime::{AvailableMemory, MemoryBudget};
use crate::scripts::heap_bytes_max;
use crate::security::SecurityConfig;
use crate::store::{EvictionPolicy, StoreConfig};
use crate::telemetry::{LogFilter, LogFormat};
use crate::types::{NodeId, Zone, splitmix};

/// The value of `--request-timeout`. The minimum is 1 s, because an unresponsive replica can delay
/// a write by 0.6 s (until the replica's read lease expires). The maximum is 60 s, because clients
/// time out well before then.
type RequestTimeout = Span<1000, 60_000>;
/// The value of `--stop-delay` or `--drain-timeout`. The maximum is an hour, because service
/// managers do not wait longer than that for a process to stop.
type StopTime = Span<0, 3_600_000>;
/// The replication factor. It is capped at 8 because each write waits for its replicas, so more
/// replicas would make writes slow.
type Copies = Count<1, 8>;
/// The value of `--repair-delay`. The maximum is an hour, because slots can lack a replica for that
/// long.
type RepairDelay = Span<0, 3_600_000>;
/// The value of `--quorum`. The maximum is the largest supported cluster size.
type QuorumSize = Count<0, 65_535>;
/// The value of `--join-timeout`. The minimum is 1 s, so that the node has time for one connection
/// attempt.
type JoinTimeout = Span<1000, 3_600_000>;
/// The value of `--max-value-size`. The maximum is 1 GiB, because a node may need several times a
/// value's size in buffer memory.
type ValueSize = Size<1, { 1 << 30 }>;

/// The flags of `shoal node`.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// Configuration file in TOML format. Every flag below can also be set in this file. Flags and
    /// environment variables override the file
    #[arg(long, value_name = "FILE", env = "SHOAL_CONFIG")]
    pub config: Option<PathBuf>,
    /// Address to listen on for HTTP and Redis (TCP) and gossip (UDP): host:port, host (port 8001),
    /// or :port (all interfaces)
    #[arg(
        long,
        value_name = "ADDR",
        default_value = "127.0.0.1:8001",
        env = "SHOAL_LISTEN"
    )]
    pub listen: Listen,
    /// Address to advertise to other nodes: host:port, an IP address, or auto (the local IP address
    /// used to reach the --join nodes). If no port is given, the port of --listen is used [default:
    /// the listen address, or auto when listening on all interfaces]
    #[arg(long, value_name = "ADDR", env = "SHOAL_ADVERTISE")]
    pub advertise: Option<Advertise>,
    /// Node ID, unique in the cluster: 1 to 64 characters from letters, digits, '.', '_' and '-'
    /// [default: host name and port]
    #[arg(long, value_name = "NAME", env = "SHOAL_ID")]
    pub id: Option<NodeId>,
    /// Failure domain, such as a rack or an availability zone. The replicas of a key are placed in
    /// different zones. Of several comma-separated names, the first nonempty one is used. A name
    /// has letters, digits and ._-: and is shortened to 64 bytes [default: the advertised IP
    /// address]
    #[arg(long, value_name = "NAME", env = "SHOAL_ZONE", value_parser = units::zone)]
    pub zone: Option<Zone>,
    /// Seed node to join, as host:port or host (port 8001); repeatable or comma-separated. If a host name resolves to
    /// several addresses, all of them are tried [default: none, which starts a new cluster]
    #[arg(long, value_name = "ADDR", env = "SHOAL_JOIN")]
    pub join: Vec<List<NodeAddress>>,
    /// How long a --join node must refuse connections before the others start a cluster without it:
    /// 1s to 1h. If DNS can omit starting nodes, set --quorum, or make this longer than its cache TTL
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "5s",
        env = "SHOAL_JOIN_TIMEOUT"
    )]
    pub join_timeout: JoinTimeout,
    /// Minimum number of members: fewer nodes neither start a cluster nor serve clients. A majority
    /// of the members is required in any case
    #[arg(long, value_name = "N", default_value = "0", env = "SHOAL_QUORUM")]
    pub quorum: QuorumSize,
    /// Cluster name. Nodes with a different cluster name are ignored
    #[arg(
        long,
        value_name = "NAME",
        default_value = "shoal",
        env = "SHOAL_CLUSTER"
    )]
    pub cluster: ClusterName,
    /// Replication factor: the number of nodes that store each entry, 1 to 8. More replicas
    /// tolerate more failures, but use more memory and slow down writes
    #[arg(long, value_name = "N", default_value = "2", env = "SHOAL_COPIES")]
    pub copies: Copies,
    /// Time to wait for a missing node before evicting entries to replace its replicas: 0s to 1h.
    /// Until then, repair uses only free memory, so a restart evicts nothing. The shoal leave
    /// command skips the delay. After this time, slots whose replicas are all silent restart empty
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "60s",
        env = "SHOAL_REPAIR_DELAY"
    )]
    pub repair_delay: RepairDelay,
    /// Directory in which the node saves its entries when it stops, so that a cluster that is stopped
    /// as a whole starts with them again. Each node needs its own, with room for --max-memory. A
    /// crash saves nothing [default: none]
    #[arg(long, value_name = "DIR", env = "SHOAL_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// Maximum memory for entries, for example 512MiB or 2GiB; at least 1MiB [default: 67% of the
    /// container's memory limit, or 256MiB if there is none]
    #[arg(long, value_name = "SIZE", env = "SHOAL_MAX_MEMORY")]
    pub max_memory: Option<MaxMemory>,
    /// Eviction policy when memory is full: allkeys-lru, volatile-lru (only entries with a TTL) or
    /// noeviction. A node that may evict no further entry rejects writes that need memory
    #[arg(
        long,
        value_name = "POLICY",
        default_value = "allkeys-lru",
        env = "SHOAL_EVICTION_POLICY"
    )]
    pub eviction_policy: EvictionPolicy,
    /// Maximum size of a string, and of each argument of a command: 1B to 1GiB
    /// [default: 1/64 of the available memory, between 1MiB and 8MiB]
    #[arg(long, value_name = "SIZE", env = "SHOAL_MAX_VALUE_SIZE")]
    pub max_value_size: Option<ValueSize>,
    /// Failure detection profile. The lan profile declares an unresponsive node dead after about 1
    /// s. The fast profile takes about half as long. The relaxed profile takes longer and is
    /// intended for slow networks
    #[arg(
        long,
        value_name = "PROFILE",
        default_value = "lan",
        env = "SHOAL_DETECTION"
    )]
    pub detection: DetectionArg,
    /// Timeout for a request, including any calls to other nodes: 1s to 60s. With --detection
    /// relaxed, the default is 4s, so that a request outlasts a failover
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "2s",
        env = "SHOAL_REQUEST_TIMEOUT"
    )]
    #[arg(default_value_if("detection", "relaxed", "4s"))]
    pub request_timeout: RequestTimeout,

    /// Number of threads that serve requests: 1 to 1024 [default: the container's CPU limit, or the
    /// number of CPUs]
    #[arg(long, value_name = "N", env = "SHOAL_THREADS")]
    pub threads: Option<Count<1, 1024>>,
    /// Time to keep serving requests after a stop signal: 0s to 1h. Health checks return 503 during
    /// this time, so that load balancers can remove the node
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "0s",
        env = "SHOAL_STOP_DELAY"
    )]
    pub stop_delay: StopTime,
    /// Maximum time for a stopping node to hand off its entries: 0s to 1h. A shutdown takes up to
    /// --stop-delay, plus this timeout, plus 3 s. Keep that total within the grace period of docker
    /// stop (10 s by default) or Kubernetes (30 s by default). After shoal leave, only the time
    /// without progress counts
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "7s",
        env = "SHOAL_DRAIN_TIMEOUT"
    )]
    pub drain_timeout: StopTime,
    /// Log format [default: text on a terminal, otherwise json]
    #[arg(long, value_name = "FORMAT", env = "SHOAL_LOG_FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Log level: off, error, warn, info, debug or trace. Accepts per-module levels, for example
    /// info,shoal::gossip=debug
    #[arg(long, value_name = "FILTER", default_value = "info", env = "SHOAL_LOG")]
    pub log: LogFilter,
    /// Log every command, with its key, client and API key name
    #[arg(long, env = "SHOAL_ACCESS_LOG", value_parser = BoolishValueParser::new())]
    pub access_log: bool,
    /// OpenTelemetry collector to export request traces to, for example http://127.0.0.1:4318
    /// [default: none]. Use OTEL_TRACES_SAMPLER and OTEL_TRACES_SAMPLER_ARG to configure sampling
    #[arg(long, value_name = "URL", env = "SHOAL_OTLP_ENDPOINT", value_parser = units::collector)]
    pub otlp_endpoint: Option<Uri>,
    /// Flags for secrets, certificates and keys.
    #[command(flatten)]
    pub security: SecurityArgs,
    /// Additional ports for Redis clients.
    #[command(flatten)]
    pub redis: RedisArgs,
    /// Limits on client resource usage.
    #[command(flatten)]
    pub limits: LimitArgs,
}

/// The values of `--detection`.
#[derive(Clone, Copy, Debug, ValueEnum)]
#[expect(missing_docs, reason = "documented on gossip::Detection")]
pub enum DetectionArg {
    Lan,
    Fast,
    Relaxed,
}

/// A node's complete configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The address to listen on; port 0 lets the system choose.
    pub listen: SocketAddr,
    /// The address advertised to other nodes, or `None` to use the listen address. Port 0 is
    /// replaced with the actual listen port once the socket is bound.
    pub advertise: Option<SocketAddr>,
    /// The node ID, or `None` to derive it from the host name and the bound port.
    pub id: Option<NodeId>,
    /// The node's zone, or `None` to use its advertised IP address.
    pub zone: Option<Zone>,
    /// How long the node keeps serving after a stop signal.
    pub stop_delay: Duration,
    /// Maximum time for a leaving node to hand off its entries.
    pub drain_timeout: Duration,
    /// Where the node saves its replicas when it stops.
    pub data_dir: Option<PathBuf>,
    /// The memory limit for entries, and how it was derived. The store capacity in `self.node` is
    /// computed from this limit.
    pub entry_memory: EntryMemory,
    /// How the memory limits follow from the available memory.
    pub memory_flags: MemoryFlags,
    /// The memory limits at startup.
    pub memory_limits: MemoryLimits,
    /// Storage, replication and request handling configuration.
    pub node: NodeConfig,
    /// Membership configuration.
    pub gossip: GossipConfig,
    /// The locations of secrets, certificates and keys.
    pub security: SecurityConfig,
    /// HTTP API configuration.
    pub http: HttpConfig,
    /// Additional ports for Redis clients.
    pub redis: RedisConfig,
    /// Client limits, shared by all protocols.
    pub limits: Limits,
    /// Whether to log every command, with its key, client and API key name.
    pub access_log: bool,
}

/// The error returned when a flag or environment variable has an invalid value.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {reason}")]
pub struct ConfigError {
    what: String,
    reason: String,
}

impl ConfigError {
    /// Creates an error that does not include the flag's value. Use this when the value may be a
    /// secret.
    fn redacted(name: &str, reason: impl Into<String>) -> ConfigError {
        ConfigError {
            what: name.into(),
            reason: reason.into(),
        }
    }
}

fn invalid_flag(flag: &'static str, value: &str, reason: impl Into<String>) -> ConfigError {
    ConfigError {
        what: format!("--{flag} {value:?}"),
        reason: reason.into(),
    }
}

impl TryFrom<&NodeArgs> for Config {
    type Error = ConfigError;

    fn try_from(args: &NodeArgs) -> Result<Config, ConfigError> {
        let listen = args.listen.0.resolve("listen")?[0];
        let security = args.security.resolve(listen)?;
        let seeds: Vec<String> = args
            .join
            .iter()
            .flat_map(|list| &list.0)
            .map(|seed| seed.0.as_str().into())
            .collect();
        let advertise = addresses::advertised(args.advertise.as_ref(), listen, &seeds)?;

        let available = AvailableMemory::read();
        let body_bytes = args.limits.max_body_memory.map(Size::bytes);
        let value_bytes_max = args
            .max_value_size
            .map_or_else(|| memory::value_bytes(available), Size::bytes);
        let memory_flags = MemoryFlags {
            entries: args.max_memory,
            body_bytes,
            value_bytes_max,
        };

        let memory_limits @ MemoryLimits {
            entry_bytes,
            body_bytes,
            ..
        } = memory_flags.resolve(available);
        let limits = args
            .limits
            .resolve(body_bytes, memory::connections(available));
        let entry_memory = memory::process(
            available,
            entry_bytes,
            args.max_memory,
            limits.body_memory_bytes,
            value_bytes_max,
        )?;

        let detection = match args.detection {
            DetectionArg::Lan => Detection::Lan,
            DetectionArg::Fast => Detection::Fast,
            DetectionArg::Relaxed => Detection::Relaxed,
        };
        let mut random = rand::rng();
        let seed = random.random();

        Ok(Config {
            listen,
            advertise,
            id: args.id.clone(),
            zone: args.zone.clone(),
            stop_delay: args.stop_delay.duration(),
            drain_timeout: args.drain_timeout.duration(),
            data_dir: args.data_dir.clone(),
            entry_memory,
            memory_flags,
            memory_limits,
            node: NodeConfig {
                copies: NonZeroU8::new(args.copies.get() as u8)
                    .expect("--copies should be from 1 to 8"),
                store: StoreConfig {
                    policy: args.eviction_policy,
                    ..StoreConfig::for_resident(
                        entry_memory.bytes,
                        value_bytes_max,
                        random.random(),
                    )
                },
                body_bytes,
                request_timeout: args.request_timeout.duration(),
                total_timeout: limits.body_timeout,
                detection_timeout: detection.timeout(),
                random_seed: seed,
                join: seeds,
                join_timeout: args.join_timeout.duration(),
                quorum: args.quorum.get(),
                repair_delay: args.repair_delay.duration(),
                simulated_transfer_rate: None,
                endpoints: None,
            },
            gossip: GossipConfig {
                cluster: args.cluster.as_str().into(),
                detection,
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
    /// Returns the node ID for a node that is listening on `bound`.
    #[must_use]
    pub fn node_id(&self, bound: SocketAddr) -> NodeId {
        self.id.clone().unwrap_or_else(|| default_id(bound.port()))
    }

    /// Returns the advertised address for a node that is listening on `bound`.
    #[must_use]
    pub fn advertised(&self, bound: SocketAddr) -> SocketAddr {
        let mut advertised = self.advertise.unwrap_or(bound);
        if advertised.port() == 0 {
            advertised.set_port(bound.port());
        }
        advertised
    }

    /// Returns the name and effective value of each flag whose default depends on this machine.
    #[must_use]
    pub fn derived(&self) -> [(&'static str, String); 7] {
        let bytes = |bytes| Size::<0, { usize::MAX }>::from_bytes(bytes).to_string();
        [
            ("id", self.node_id(self.listen).to_string()),
            ("advertise", self.advertised(self.listen).to_string()),
            (
                "zone",
                self.zone
                    .clone()
                    .unwrap_or_else(|| self.advertised(self.listen).ip().into())
                    .to_string(),
            ),
            ("max-memory", bytes(self.entry_memory.bytes)),
            ("max-value-size", bytes(self.http.value_bytes_max)),
            ("max-body-memory", bytes(self.limits.body_memory_bytes)),
            ("max-connections", self.limits.connections.to_string()),
        ]
    }

    /// Returns the limits on requests that follow from the settings: each with its subject, its
    /// value, and the flag that raises it.
    #[must_use]
    pub fn derived_limits(&self) -> Vec<(&'static str, String, &'static str)> {
        let NodeConfig {
            store,
            body_bytes,
            request_timeout,
            ..
        } = &self.node;
        let value_bytes = store.value_bytes_max;
        let read_bytes = read_bytes_max(store).max(value_bytes);
        let read_flag = if read_bytes < BATCH_BYTES_MAX {
            "max-memory"
        } else {
            "max-value-size"
        };

        let unread_bytes = MemoryBudget::permit_bytes_within(*body_bytes);

        let body = "max-body-memory";
        let sizes = [
            (
                "Reply, or values written whole in one slot",
                read_bytes,
                read_flag,
            ),
            (
                "Command or transaction",
                request_bytes_max(*body_bytes, value_bytes),
                body,
            ),
            (
                "Script heap",
                heap_bytes_max(store.memory_bytes_max, *body_bytes),
                body,
            ),
            (
                "Unread pipeline; subscriptions; unread messages",
                unread_bytes,
                body,
            ),
            ("Message", payload_bytes_max(unread_bytes), body),
        ];
        let mib = |bytes: usize| format!("{:.1}MiB", bytes as f64 / f64::from(1 << 20));
        let mut limits = Vec::from(sizes.map(|(subject, bytes, flag)| (subject, mib(bytes), flag)));

        let cpu_time = format!("{}ms", request_timeout.as_millis() / 4);
        limits.push(("CPU time of a command", cpu_time, "request-timeout"));
        limits
    }
}

impl NodeArgs {
    /// Returns the host names that clients may use to address this node. They come from `--listen`,
    /// `--advertise`, `--tls-server-name` and `--allow-host`.
    fn hosts(&self) -> Vec<String> {
        let advertised = match &self.advertise {
            Some(Advertise::At(address)) => Some(address.host().to_string()),
            Some(Advertise::Auto | Advertise::Ip(_)) | None => None,
        };
        let own = [self.listen.0.host().to_string()]
            .into_iter()
            .chain(advertised);
        let own = own.chain(
            self.security
                .tls_server_name
                .iter()
                .map(|name| name.to_str().into_owned()),
        );
        let own = own.filter(|name| name.trim_matches(['[', ']']).parse::<IpAddr>().is_err());
        let others = self.security.allow_host.iter().flat_map(|list| &list.0);
        own.chain(others.map(|name| name.as_str().into())).collect()
    }
}

/// The host name of this machine.
fn host_name() -> String {
    // Use `uname` rather than /proc, which may be hidden from a sandboxed service.
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Returns the default node ID, `<host name>-<port>`. The port distinguishes nodes on the same
/// host.
fn default_id(port: u16) -> NodeId {
    id_for_host(&host_name(), port)
}

fn id_for_host(host: &str, port: u16) -> NodeId {
    let sanitized: String = host
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || ".-_".contains(*c))
        .collect();
    let host = if sanitized.is_empty() {
        "node".to_string()
    } else {
        sanitized
    };
    let max_len = NodeId::BYTES_MAX - format!("-{port}").len();
    let host = if host.len() <= max_len {
        host
    } else {
        // Truncate the host name and append a hash of the full name. The hash keeps IDs unique when
        // host names differ only at the end.
        let suffix = format!("-{:08x}", splitmix::hash(0, host.as_bytes()) >> 32);
        format!("{}{suffix}", &host[..max_len - suffix.len()])
    };
    NodeId::parse(&format!("{host}-{port}")).expect("sanitized node ID should be valid")
}

#[cfg(test)]
mod tests;
