//! Limits on the size, number and duration of client requests and connections.
//!
//! This module only defines the values. They are enforced in `tenant`, `connections` and
//! `timeouts`.

use std::time::Duration;

/// The number of file descriptors reserved for everything except client connections: node-to-node
/// links, listening sockets and stdout.
const OTHER_FILES: usize = 512;

/// The limits that apply to clients. Each field corresponds to a `shoal node` flag.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum time from the first byte of a request to the end of its headers.
    pub head_timeout: Duration,
    /// Maximum time from the end of the headers to the end of the body. This is also the timeout
    /// for a blocked write of the response.
    pub body_timeout: Duration,
    /// Maximum time that a connection may stay open without a request.
    pub idle_timeout: Duration,
    /// The memory budget for all requests and responses in flight, in bytes.
    pub body_memory_bytes: usize,
    /// Maximum number of open connections.
    pub connections: usize,
    /// Maximum number of open connections from one address.
    pub connections_per_address: usize,
    /// Maximum number of operations in flight for one tenant.
    pub requests: usize,
    /// Maximum number of open event streams.
    pub event_streams: usize,
    /// Up to this many commands of a Redis connection run in turn.
    pub ordered_commands: usize,
    /// The time from which a command goes to the slow log, until a reload changes it.
    pub slow_log_threshold: Duration,
}

impl Limits {
    #[cfg(test)]
    pub(super) const FOR_TESTS: Limits = Limits {
        head_timeout: Duration::ZERO,
        body_timeout: Duration::ZERO,
        idle_timeout: Duration::ZERO,
        body_memory_bytes: 0,
        connections: 0,
        connections_per_address: 0,
        requests: 0,
        event_streams: 0,
        ordered_commands: 0,
        slow_log_threshold: Duration::ZERO,
    };

    /// Returns the total number of file descriptors that the node may need: the connection limit
    /// plus a fixed reserve.
    #[must_use]
    pub fn open_files(&self) -> usize {
        self.connections + OTHER_FILES
    }
}
