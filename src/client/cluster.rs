//! The client of a whole cluster: makes each call, and makes it again where that is safe.
//!
//! The router chooses the nodes. Invariant: a call that may have been done is made again only if doing it twice comes to the same.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::Method;
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::Instrument;

use super::access::variable;
use super::answer::Received;
use super::call::{Call, JSON, OCTETS};
use super::load::Loads;
use super::ring::Ring;
use super::router::{Router, follow_ring, jittered, no_address};
use super::{Access, ClientConfig, Cluster, Delete, EventStream, Hit, HotKey, Put, Result};

/// Pause after all nodes have failed; it doubles from the first value up to the second.
const PAUSE: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(500)];

/// A client of a whole cluster. Clones share its connections and what it knows of the ring.
///
/// A call that is cancelled, because its future is dropped, may or may not have been done.
#[derive(Clone)]
pub struct Client(Arc<Inner>);

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client").field(&self.0.router.config).finish()
    }
}

struct Inner {
    router: Arc<Router>,
    /// Follows the ring from the first call on, and ends with the last clone.
    follower: OnceLock<JoinSet<()>>,
    loads: Loads,
}

impl Client {
    /// A client of the cluster that these nodes belong to, `host:port`. Connects on first use.
    #[must_use]
    pub fn new<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> Client {
        let addresses = addresses.into_iter().map(Into::into).collect();
        Client::with_config(ClientConfig { addresses, ..ClientConfig::default() })
    }

    /// A client with the settings of the command line: the addresses in `SHOAL_NODE`, with commas between them, and
    /// [`Access::from_env`]. Without addresses it is for the node on this machine.
    ///
    /// ```no_run
    /// # use shoal_client::{Client, ClientError};
    /// // SHOAL_NODE=10.0.0.1:8001,10.0.0.2:8001 SHOAL_KEY_FILE=/run/secrets/api-key
    /// let cache = Client::from_env()?;
    /// # Ok::<(), ClientError>(())
    /// ```
    ///
    /// # Errors
    /// [`ClientError::Invalid`](super::ClientError::Invalid) if a file cannot be read or used.
    pub fn from_env() -> Result<Client> {
        let mut config = ClientConfig { access: Access::from_env()?, ..ClientConfig::default() };
        if let Some(addresses) = variable("SHOAL_NODE") {
            config.addresses =
                addresses.split(',').map(str::trim).filter(|one| !one.is_empty()).map(Into::into).collect();
        }
        Ok(Client::with_config(config))
    }

    /// A client with other settings than the usual ones.
    #[must_use]
    pub fn with_config(config: ClientConfig) -> Client {
        let router = Arc::new(Router::new(config));
        Client(Arc::new(Inner { router, follower: OnceLock::new(), loads: Loads::default() }))
    }

    /// The settings of the client.
    #[must_use]
    pub fn config(&self) -> &ClientConfig {
        &self.0.router.config
    }

    /// Reads a key. `None` if it has no value.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// cache.put("logo", "<svg/>").content_type("image/svg+xml").await?;
    /// if let Some(hit) = cache.get("logo").await? {
    ///     assert_eq!(hit.content_type.as_deref(), Some("image/svg+xml"));
    ///     assert_eq!(hit.ttl, None, "it does not expire");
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

    /// Stores a value, once this is awaited. [`Put`] has the options.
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

    /// Removes a key, once this is awaited, and tells whether it had a value. [`Delete`] has the options.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// let version = cache.put("session", "alice").await?;
    /// assert!(cache.delete("session").if_version(&version).await?);
    /// assert!(!cache.delete("session").await?, "it was gone already");
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    pub fn delete<'a>(&'a self, key: &'a str) -> Delete<'a> {
        Delete::new(self, key)
    }

    /// The cluster as one of its nodes sees it. Takes an API key with the right `operate`, or a node on this machine.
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
        self.call(&Call::new(Method::GET, "/admin/cluster", JSON)).await?.json()
    }

    /// The keys that clients of the whole cluster ask for most, at most `limit` of them, from 1 to 100. Takes an API key with the right
    /// `operate`, or a node on this machine.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn hot_keys(&self, limit: usize) -> Result<Vec<HotKey>> {
        #[derive(Deserialize)]
        struct Ranking {
            keys: Vec<HotKey>,
        }
        let path = format!("/admin/hot-keys?cluster=true&limit={limit}");
        self.call(&Call::new(Method::GET, path, JSON)).await?.json::<Ranking>().map(|ranking| ranking.keys)
    }

    /// The figures of all members that answer, in Prometheus' text format. Takes an API key with the right `metrics`, or a node on this machine.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn metrics(&self) -> Result<String> {
        let answer = self.call(&Call::new(Method::GET, "/metrics?cluster=true", OCTETS)).await?.success()?;
        Ok(String::from_utf8_lossy(&answer.body).into_owned())
    }

    /// The cluster's events from now on, as one of its nodes tells them, beginning with a snapshot. Takes an API key with the right
    /// `operate`, or a node on this machine.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// let mut events = cache.events().await?;
    /// let event = events.next().await?;
    /// assert_eq!((event.kind.as_str(), event.data["members"][0]["status"].as_str()), ("snapshot", Some("healthy")));
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn events(&self) -> Result<EventStream> {
        let mut tried = Vec::new();
        let mut last = None;
        while let Some(node) = self.0.router.choose(None, &tried) {
            let head_by = Instant::now() + self.0.router.config.attempt_timeout;
            match EventStream::open(&node.connections, head_by).await {
                Err(error) if error.is_passing() || self.0.router.is_elsewhere(&node, &error) => {
                    last = Some(error);
                }
                result => return result,
            }
            tried.push(node);
        }
        Err(last.unwrap_or_else(no_address))
    }

    pub(super) fn loads(&self) -> &Loads {
        &self.0.loads
    }

    /// What is known of the ring.
    pub(super) fn ring(&self) -> Arc<Ring> {
        self.0.router.ring()
    }

    /// Has the call answered by the first node that can, until the time for the call is over.
    pub(super) async fn call(&self, call: &Call) -> Result<Received> {
        let router = &self.0.router;
        self.0.follower.get_or_init(|| {
            let mut follower = JoinSet::new();
            follower.spawn(follow_ring(router.clone()));
            follower
        });
        let span = tracing::debug_span!("shoal", method = %call.method);
        self.try_nodes(call).instrument(span).await
    }

    async fn try_nodes(&self, call: &Call) -> Result<Received> {
        let router = &self.0.router;
        let deadline = Instant::now() + router.config.call_timeout;
        let (mut tried, mut pause, mut doubt, mut last) = (Vec::new(), PAUSE[0], None, None);
        // The shortest time that one of the nodes asks for.
        let mut rest = Duration::MAX;
        loop {
            let Some(node) = router.choose(call.slot, &tried) else {
                if tried.is_empty() {
                    return Err(no_address());
                }
                tried.clear();
                let wait = jittered(pause).max(rest);
                if let Some(error) =
                    last.take().filter(|_| deadline.saturating_duration_since(Instant::now()) <= wait)
                {
                    return Err(doubt.unwrap_or(error));
                }
                sleep(wait).await;
                rest = Duration::MAX;
                pause = (pause * 2).min(PAUSE[1]);
                continue;
            };
            let error = match router.attempt(&node, call, deadline).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            tracing::debug!(node = node.connections.address(), %error, "an attempt has failed");
            let is_last = !error.is_passing() && !router.is_elsewhere(&node, &error)
                || error.may_be_done() && !call.is_repeatable
                || deadline.saturating_duration_since(Instant::now()) <= pause;
            rest = rest.min(error.rest());
            if error.may_be_done() {
                doubt = Some(error.clone());
            }
            if is_last {
                return Err(doubt.unwrap_or(error));
            }
            last = Some(error);
            tried.push(node);
        }
    }
}
