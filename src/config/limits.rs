//! Flags that limit the size, duration and number of client requests and connections.

use clap::Args;

use super::units::{Count, Size, Span};
use crate::edge::Limits;
use crate::node::PIPELINE_MAX;

/// A client timeout, from 1 s to 1 h. A shorter timeout would disconnect legitimate clients, and a
/// longer timeout would have no practical effect.
type Timeout = Span<1000, 3_600_000>;
type BodyMemory = Size<{ 1 << 20 }, { 1 << 40 }>;
type LargeCount = Count<1, 1_000_000>;

/// Client limits, shared by HTTP and Redis.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Limits")]
pub struct LimitArgs {
    /// Timeout for receiving the request headers: 1s to 1h
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "10s",
        env = "SHOAL_HEADER_TIMEOUT"
    )]
    pub header_timeout: Timeout,
    /// Timeout for receiving a request body or sending a response: 1s to 1h
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "30s",
        env = "SHOAL_BODY_TIMEOUT"
    )]
    pub body_timeout: Timeout,
    /// Timeout for idle connections: 1s to 1h. Keep this above 60s, because the shoal client keeps
    /// idle connections that long. Does not apply to authenticated Redis connections
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "75s",
        env = "SHOAL_IDLE_TIMEOUT"
    )]
    pub idle_timeout: Timeout,
    /// Memory for all requests and responses in flight: 1MiB to 1TiB. It is also the limit on
    /// one request or transaction. Those that need over a third of it run one at a time [default:
    /// 1/6 of --max-memory, or without that flag 1/9 of the available memory; between 8MiB and
    /// 384MiB]
    #[arg(long, value_name = "SIZE", env = "SHOAL_MAX_BODY_MEMORY")]
    pub max_body_memory: Option<BodyMemory>,
    /// Maximum number of open connections: 1 to 1000000. At the limit, the client with the most
    /// connections loses one to make room for a new connection [default: one per 128KiB of
    /// available memory, up to 8192]
    #[arg(long, value_name = "N", env = "SHOAL_MAX_CONNECTIONS")]
    pub max_connections: Option<LargeCount>,
    /// Maximum number of open connections per IP address or public IPv6 /64 network: 1 to 1000000
    #[arg(
        long,
        value_name = "N",
        default_value = "2048",
        env = "SHOAL_MAX_CONNECTIONS_PER_ADDRESS"
    )]
    pub max_connections_per_address: LargeCount,
    /// Maximum number of operations in flight per API key: 1 to 1000000. Further requests wait for
    /// up to 2s
    #[arg(
        long,
        value_name = "N",
        default_value = "4096",
        env = "SHOAL_MAX_REQUESTS"
    )]
    pub max_requests: LargeCount,
    /// Maximum number of open event streams: 0 to 100000
    #[arg(
        long,
        value_name = "N",
        default_value = "64",
        env = "SHOAL_MAX_EVENT_STREAMS"
    )]
    pub max_event_streams: Count<0, 100_000>,
    /// Redis commands take effect in the order sent while a connection has at most this many in
    /// flight: 1 to 256. Each then costs its own round trips. 256 orders all pipelines
    #[arg(
        long,
        value_name = "N",
        default_value = "4",
        env = "SHOAL_ORDERED_COMMANDS"
    )]
    pub ordered_commands: Count<1, PIPELINE_MAX>,
    /// Commands that take at least this long go to the slow log: 0s to 1h
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "10ms",
        env = "SHOAL_SLOW_LOG_THRESHOLD"
    )]
    pub slow_log_threshold: Span<0, 3_600_000>,
}

impl LimitArgs {
    /// Converts the flags into `Limits`. `body_memory_bytes` is the value of `--max-body-memory`,
    /// and `connections` is the default for `--max-connections`.
    pub(super) fn resolve(&self, body_memory_bytes: usize, connections: usize) -> Limits {
        Limits {
            head_timeout: self.header_timeout.duration(),
            body_timeout: self.body_timeout.duration(),
            idle_timeout: self.idle_timeout.duration(),
            body_memory_bytes,
            connections: self.max_connections.map_or(connections, Count::get),
            connections_per_address: self.max_connections_per_address.get(),
            requests: self.max_requests.get(),
            event_streams: self.max_event_streams.get(),
            ordered_commands: self.ordered_commands.get(),
            slow_log_threshold: self.slow_log_threshold.duration(),
        }
    }
}
