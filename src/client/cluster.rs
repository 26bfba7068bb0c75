//! The cluster client, which executes calls and retries them when it is safe to do so.
//!
//! `Router` chooses the node for each attempt. Invariant: a call that may already have been
//! executed is retried only if it is idempotent.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::Event;
use hyper::Method;
use serde::Deserialize;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::Instrument;

use super::access::env_var;
use super::call::{Call, JSON, OCTETS};
use super::load::Loads;
use super::response::RawResponse;
use super::ring::Ring;
use super::router::{Router, jittered, no_address, watch_ring};
use super::{Access, ClientConfig, Cluster, Delete, EventStream, Hit, HotKey, Put, Result};

/// The minimum and maximum delays for exponential backoff. A call backs off only after it has
/// failed on every node.
const BACKOFF: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(500)];

/// A client for a shoal cluster. Clones share the connection pool and the cached ring.
///
/// Dropping a call's future cancels the call, but the cluster may still execute the request.
#[derive(Clone)]
pub struct Client(Arc<Inner>);

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client")
            .field(&self.0.router.config)
            .finish()
    }
}

struct Inner {
    router: Arc<Router>,
    /// The background task that keeps the cached ring up to date. The task starts on the first call
    /// and is aborted when the last `Client` clone is dropped.
    ring_watcher: OnceLock<JoinSet<()>>,
    loads: Loads,
}

impl Client {
    /// Creates a client from the `host:port` addresses of one or more nodes. Connects on first use.
    #[must_use]
    pub fn new<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> Client {
        let addresses = addresses.into_iter().map(Into::into).collect();
        Client::with_config(ClientConfig {
            addresses,
            ..ClientConfig::default()
        })
    }

    /// Creates a client from the environment variables that the `shoal` CLI uses. `SHOAL_NODE` is a
    /// comma-separated list of node addresses, and defaults to the node on localhost. See
    /// [`Access::from_env`] for the other variables.
    ///
    /// ```no_run
    /// # use shoal_client::{Client, ClientError};
    /// // SHOAL_NODE=10.0.0.1:8001,10.0.0.2:8001 SHOAL_KEY_FILE=/run/secrets/api-key
    /// let cache = Client::from_env()?;
    /// # Ok::<(), ClientError>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ClientError::Invalid`](super::ClientError::Invalid) if a file is unreadable or
    /// invalid.
    pub fn from_env() -> Result<Client> {
        let mut config = ClientConfig {
            access: Access::from_env()?,
            ..ClientConfig::default()
        };
        if let Some(addresses) = env_var("SHOAL_NODE") {
            config.addresses = addresses
                .split(',')
                .map(str::trim)
                .filter(|address| !address.is_empty())
                .map(Into::into)
                .collect();
        }
        Ok(Client::with_config(config))
    }

    /// Creates a client with a custom configuration.
    #[must_use]
    pub fn with_config(config: ClientConfig) -> Client {
        let router = Arc::new(Router::new(config));
        Client(Arc::new(Inner {
            router,
            ring_watcher: OnceLock::new(),
            loads: Loads::default(),
        }))
    }

    /// Returns the client's configuration.
    #[must_use]
    pub fn config(&self) -> &ClientConfig {
        &self.0.router.config
    }

    /// Reads a key. Returns `None` if it does not exist.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// cache.put("logo", "<svg/>").content_type("image/svg+xml").await?;
    /// if let Some(hit) = cache.get("logo").await? {
    ///     assert_eq!(hit.content_type.as_deref(), Some("image/svg+xml"));
    ///     assert_eq!(hit.ttl, None, "no TTL was set");
    /// }
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn get(&self, key: &str) -> Result<Option<Hit>> {
        self.call(&Call::get(key)).await?.hit()
    }

    /// Reads the page of a collection that starts at `cursor`; see [`Hit::next_cursor`]. As with
    /// `SSCAN`, the pages have every member that is present from the first to the last.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError). The node refuses the cursor of a list whose items
    /// have moved.
    pub async fn get_page(&self, key: &str, cursor: u64) -> Result<Option<Hit>> {
        self.call(&Call::get_page(key, cursor)).await?.hit()
    }

    /// Stores a value. The request is sent when the returned [`Put`] is awaited; use its methods to
    /// set options.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// cache.put("session", "alice").ttl(Duration::from_secs(60)).await?;
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    pub fn put<'a>(&'a self, key: &'a str, value: impl Into<bytes::Bytes>) -> Put<'a> {
        Put::new(self, key, Ok(value.into()))
    }

    /// Deletes a key and returns whether it existed. The request is sent when the returned
    /// [`Delete`] is awaited; use its methods to set options.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// let version = cache.put("session", "alice").await?;
    /// assert!(cache.delete("session").if_version(&version).await?);
    /// assert!(!cache.delete("session").await?, "already deleted");
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    pub fn delete<'a>(&'a self, key: &'a str) -> Delete<'a> {
        Delete::new(self, key)
    }

    /// Returns one node's view of the cluster. Requires an API key with the `operate` right, or a
    /// localhost connection if API keys are not configured.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// let cluster = cache.cluster().await?.cluster_status;
    /// assert_eq!((cluster.healthy_nodes, cluster.nodes[0].slots), (1, 16384));
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn cluster(&self) -> Result<Cluster> {
        self.call(&Call::new(Method::GET, "/admin/cluster", JSON))
            .await?
            .json()
    }

    /// Returns the most frequently requested keys in the cluster, up to `limit` (1 to 100).
    /// Requires an API key with the `operate` right, or a localhost connection if API keys are not
    /// configured.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn hot_keys(&self, limit: usize) -> Result<Vec<HotKey>> {
        #[derive(Deserialize)]
        struct Ranking {
            keys: Vec<HotKey>,
        }
        let path = format!("/admin/hot-keys?cluster=true&limit={limit}");
        self.call(&Call::new(Method::GET, path, JSON))
            .await?
            .json::<Ranking>()
            .map(|ranking| ranking.keys)
    }

    /// Returns the metrics of all reachable members, in the Prometheus text format. Requires an API
    /// key with the `metrics` right, or a localhost connection if API keys are not configured.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn metrics(&self) -> Result<String> {
        let response = self
            .call(&Call::new(Method::GET, "/metrics?cluster=true", OCTETS))
            .await?
            .success()?;
        Ok(String::from_utf8_lossy(&response.body).into_owned())
    }

    /// Returns the events of the last ten minutes, oldest first, as the member that has run longest
    /// has seen them. Requires the `operate` right.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn past_events(&self) -> Result<Vec<Event>> {
        #[derive(Deserialize)]
        struct History {
            events: Vec<Value>,
        }
        let call = Call::new(Method::GET, "/admin/history?cluster=true", JSON);
        let events = self.call(&call).await?.json::<History>()?.events;
        Ok(events.into_iter().map(Event::from_past).collect())
    }

    /// Subscribes to cluster events from one node. The first event is a snapshot of the cluster.
    /// Requires an API key with the `operate` right, or a localhost connection if API keys are not
    /// configured.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// let mut events = cache.events().await?;
    /// let event = events.next().await?;
    /// assert_eq!(event.kind, "snapshot");
    /// assert_eq!(event.data["members"][0]["status"], "healthy");
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn events(&self) -> Result<EventStream> {
        self.open_stream("/admin/events").await
    }

    /// Opens an event stream at the first node that accepts it.
    pub(super) async fn open_stream(&self, path: &str) -> Result<EventStream> {
        let mut tried = Vec::new();
        let mut last_error = None;
        while let Some(node) = self.0.router.choose(None, &tried) {
            let head_deadline = Instant::now() + self.0.router.config.attempt_timeout;
            match EventStream::open(&node.connections, path, head_deadline).await {
                Err(error)
                    if error.is_transient() || self.0.router.is_remote_rejection(&node, &error) =>
                {
                    last_error = Some(error);
                }
                result => return result,
            }
            tried.push(node);
        }
        Err(last_error.unwrap_or_else(no_address))
    }

    pub(super) fn loads(&self) -> &Loads {
        &self.0.loads
    }

    /// Returns the cached ring.
    pub(super) fn ring(&self) -> Arc<Ring> {
        self.0.router.ring()
    }

    /// Executes a call, retrying on other nodes until one responds or the call times out.
    pub(super) async fn call(&self, call: &Call) -> Result<RawResponse> {
        let router = &self.0.router;
        self.0.ring_watcher.get_or_init(|| {
            let mut ring_watcher = JoinSet::new();
            ring_watcher.spawn(watch_ring(router.clone()));
            ring_watcher
        });
        let span = tracing::debug_span!("shoal", method = %call.method);
        self.try_nodes(call).instrument(span).await
    }

    async fn try_nodes(&self, call: &Call) -> Result<RawResponse> {
        let router = &self.0.router;
        let deadline = Instant::now() + router.config.call_timeout + call.wait;
        let (mut tried, mut backoff, mut ambiguous_error, mut last_error) =
            (Vec::new(), BACKOFF[0], None, None);
        // The minimum wait before the next pass over the nodes. If every node was overloaded, this
        // is the shortest `Retry-After`. Otherwise, it is zero.
        let mut retry_delay = Duration::MAX;

        loop {
            let Some(node) = router.choose(call.slot, &tried) else {
                if tried.is_empty() {
                    return Err(no_address());
                }

                tried.clear();
                let wait = jittered(backoff).max(retry_delay);
                if let Some(error) = last_error.take()
                    && deadline.saturating_duration_since(Instant::now()) <= wait
                {
                    return Err(ambiguous_error.unwrap_or(error));
                }

                sleep(wait).await;
                retry_delay = Duration::MAX;
                backoff = (backoff * 2).min(BACKOFF[1]);
                continue;
            };

            let error = match router.attempt(&node, call, deadline).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            tracing::debug!(node = node.connections.address(), %error, "request attempt failed");

            let is_last = !error.is_transient() && !router.is_remote_rejection(&node, &error)
                || error.is_ambiguous() && !call.is_idempotent
                || deadline.saturating_duration_since(Instant::now()) <= backoff;
            retry_delay = retry_delay.min(error.retry_delay());
            if error.is_ambiguous() {
                ambiguous_error = Some(error.clone());
            }

            if is_last {
                return Err(ambiguous_error.unwrap_or(error));
            }
            last_error = Some(error);
            tried.push(node);
        }
    }
}
