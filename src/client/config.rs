//! Client configuration.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::{Access, ClientError};

/// The configuration of a [`Client`](super::Client).
///
/// ```
/// # use std::{sync::Arc, time::Duration};
/// # use shoal_client::{Access, Client, ClientConfig, ClientError};
/// # shoal::server::example(async |address| {
/// let cache = Client::with_config(ClientConfig {
///     addresses: vec![address],
///     access: Access { api_key: Some("web.0123456789".into()), ..Access::default() },
///     attempt_timeout: Duration::from_millis(200),
///     on_attempt: Some(Arc::new(|attempt| println!("{} took {:?}", attempt.address, attempt.duration))),
///     ..ClientConfig::default()
/// });
/// # cache.put("key", "value").await?;
/// # Ok::<(), ClientError>(())
/// # });
/// ```
#[derive(Clone)]
pub struct ClientConfig {
    /// Seed node addresses, as `host:port`. One seed is enough to discover the whole cluster. With
    /// several seeds, the client can start even if one of them is down.
    pub addresses: Vec<String>,
    /// The credentials and TLS settings.
    pub access: Access,
    /// The timeout for a call, including all retries.
    pub call_timeout: Duration,
    /// How long to wait for a node's response headers before trying another node. The client adds
    /// one second for each megabyte of request body.
    pub attempt_timeout: Duration,
    /// Maximum number of connections per node, which also limits concurrent calls to that node.
    /// Additional calls wait for a free connection.
    pub connections_per_node: usize,
    /// How long a computation of [`Client::get_or_insert_with`](crate::Client::get_or_insert_with)
    /// may take, up to 300 s. The value of a longer one is returned, but not stored. If a process
    /// dies while it computes, the other callers wait for this long.
    pub fill_lease: Duration,
    /// A callback invoked after each attempt, for example to record metrics. It must not block.
    pub on_attempt: Option<OnAttempt>,
}

impl Default for ClientConfig {
    /// Returns a configuration that connects to `127.0.0.1:8001` without credentials. It has a 5 s
    /// call timeout, a 1 s attempt timeout and at most 32 connections per node.
    fn default() -> ClientConfig {
        ClientConfig {
            addresses: vec!["127.0.0.1:8001".into()],
            access: Access::default(),
            call_timeout: Duration::from_secs(5),
            attempt_timeout: Duration::from_secs(1),
            fill_lease: Duration::from_secs(10),
            connections_per_node: 32,
            on_attempt: None,
        }
    }
}

impl fmt::Debug for ClientConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientConfig")
            .field("addresses", &self.addresses)
            .field("access", &self.access)
            .field("call_timeout", &self.call_timeout)
            .field("attempt_timeout", &self.attempt_timeout)
            .field("fill_lease", &self.fill_lease)
            .field("connections_per_node", &self.connections_per_node)
            .finish_non_exhaustive()
    }
}

/// A callback invoked after each attempt.
pub type OnAttempt = Arc<dyn Fn(&Attempt<'_>) + Send + Sync>;

/// The outcome of one attempt to send a request to a node.
#[derive(Debug)]
#[non_exhaustive]
pub struct Attempt<'a> {
    /// The address of the node.
    pub address: &'a str,
    /// The HTTP method. Batches use `POST`.
    pub method: &'a str,
    /// The time from the start of the attempt until it failed or the full response was read.
    pub duration: Duration,
    /// The reason the attempt failed. `None` if the node responded with a success, or with an error
    /// that the client does not retry.
    pub error: Option<&'a ClientError>,
}
