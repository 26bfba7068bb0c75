//! The flags that bound what a client can make big, slow or many.

use clap::Args;

use super::units::{Count, Size, Span};
use crate::edge::Limits;
use crate::node::BATCH_OPERATIONS_MAX;

/// Below a second honest clients fail, and above an hour nothing is bounded.
type Timeout = Span<1000, 3_600_000>;
/// The HTTP parser takes no less than 8 KiB. With more than 1 MiB each connection could hold too much.
type HeaderSize = Size<{ 8 << 10 }, { 1 << 20 }>;
type BodyMemory = Size<{ 1 << 20 }, { 1 << 40 }>;
type Many = Count<1, 1_000_000>;

/// Limits of the edge, for HTTP and Redis together.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Limits")]
pub struct LimitArgs {
    /// Maximum length of the request line and all headers together: 8KiB to 1MiB
    #[arg(long, value_name = "SIZE", default_value = "64KiB", env = "SHOAL_MAX_HEADER_SIZE")]
    pub max_header_size: HeaderSize,
    /// Maximum number of headers of a request: 1 to 1000
    #[arg(long, value_name = "N", default_value = "100", env = "SHOAL_MAX_HEADERS")]
    pub max_headers: Count<1, 1000>,
    /// Maximum time for the headers of a request to arrive: 1s to 1h
    #[arg(long, value_name = "DURATION", default_value = "10s", env = "SHOAL_HEADER_TIMEOUT")]
    pub header_timeout: Timeout,
    /// Maximum time for the body of a request to arrive, and for the client to read the answer: 1s to 1h
    #[arg(long, value_name = "DURATION", default_value = "30s", env = "SHOAL_BODY_TIMEOUT")]
    pub body_timeout: Timeout,
    /// Maximum time that a connection stays open without a request: 1s to 1h. Choose more than 60s, after which shoal's own client closes
    /// a connection. Redis clients that are served keep theirs
    #[arg(long, value_name = "DURATION", default_value = "75s", env = "SHOAL_IDLE_TIMEOUT")]
    pub idle_timeout: Timeout,
    /// Maximum memory for the long bodies of all requests, and as much again for answers: 1MiB to 1TiB. A single longer value is
    /// still accepted [default: a twelfth of the memory for entries, from 4MiB to 256MiB]
    #[arg(long, value_name = "SIZE", env = "SHOAL_MAX_BODY_MEMORY")]
    pub max_body_memory: Option<BodyMemory>,
    /// Maximum number of open connections: 1 to 1000000. When all are taken, the clients with the most of them give one up [default:
    /// one for each 256KiB of the available memory, at most 8192]
    #[arg(long, value_name = "N", env = "SHOAL_MAX_CONNECTIONS")]
    pub max_connections: Option<Many>,
    /// Maximum number of open connections from one address, or one public IPv6 /64 network: 1 to 1000000
    #[arg(long, value_name = "N", default_value = "2048", env = "SHOAL_MAX_CONNECTIONS_PER_ADDRESS")]
    pub max_connections_per_address: Many,
    /// Maximum number of requests in progress: 1 to 1000000
    #[arg(long, value_name = "N", default_value = "4096", env = "SHOAL_MAX_REQUESTS")]
    pub max_requests: Many,
    /// Maximum number of open event streams: 0 to 100000
    #[arg(long, value_name = "N", default_value = "64", env = "SHOAL_MAX_EVENT_STREAMS")]
    pub max_event_streams: Count<0, 100_000>,
    /// Maximum number of operations in a batch: 1 to 1000
    #[arg(long, value_name = "N", default_value = "1000", env = "SHOAL_MAX_BATCH_SIZE")]
    pub max_batch_size: Count<1, BATCH_OPERATIONS_MAX>,
}

impl LimitArgs {
    /// `body_memory_bytes` is the bound if `--max-body-memory` is not given, and `connections` if `--max-connections` is not.
    pub(super) fn resolve(&self, body_memory_bytes: usize, connections: usize) -> Limits {
        Limits {
            head_bytes: self.max_header_size.bytes(),
            headers: self.max_headers.get(),
            head_timeout: self.header_timeout.duration(),
            body_timeout: self.body_timeout.duration(),
            idle_timeout: self.idle_timeout.duration(),
            body_memory_bytes: self.max_body_memory.map_or(body_memory_bytes, BodyMemory::bytes),
            connections: self.max_connections.map_or(connections, Count::get),
            connections_per_address: self.max_connections_per_address.get(),
            requests: self.max_requests.get(),
            event_streams: self.max_event_streams.get(),
            batch_operations: self.max_batch_size.get(),
        }
    }
}
