//! Selects the node to send each request to, based on the ring and on recent failures.
//!
//! A background task keeps the ring up to date. When a node fails, a separate task probes it.
//!
//! Invariant: until a probe succeeds, a failed node is used only as a last resort.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper::header::IF_NONE_MATCH;
use hyper::{Method, StatusCode};
use shoal_types::Slot;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::call::{Call, JSON, PREFER};
use super::connections::ConnectionPool;
use super::response::RawResponse;
use super::ring::{Node, Ring, RingResponse};
use super::{Attempt, ClientConfig, ClientError, Result};

/// The minimum and maximum backoff delay between health probes, and between attempts to fetch the
/// ring.
const PROBE_BACKOFF: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(5)];
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The long-poll duration: how long a node waits for a ring change before it responds with 304.
const RING_WAIT: Duration = Duration::from_secs(20);
/// The slowest upload rate that the client tolerates. Each attempt's timeout is extended by the
/// time needed to upload the request body at this rate.
const BYTES_PER_SECOND_MIN: f64 = 1e6;

/// A client's routing state for one cluster.
pub(super) struct Router {
    pub(super) config: ClientConfig,
    ring: watch::Sender<Arc<Ring>>,
    /// The round-robin counter for calls that can go to any node.
    round_robin: AtomicUsize,
    /// Notified when a node fails. `watch_ring` then restarts its long poll on another node.
    node_failed: Notify,
}

impl Router {
    pub(super) fn new(config: ClientConfig) -> Router {
        let router = Router {
            ring: watch::Sender::default(),
            config,
            round_robin: AtomicUsize::new(0),
            node_failed: Notify::new(),
        };
        router
            .ring
            .send_replace(Arc::new(router.build_ring(&[], String::new(), Vec::new())));
        router
    }

    /// Returns the cached ring.
    pub(super) fn ring(&self) -> Arc<Ring> {
        self.ring.borrow().clone()
    }

    /// Selects the node for the next attempt: first the slot's primary, then the other nodes in
    /// round-robin order, and recently failed nodes last. Returns `None` if all nodes have been
    /// tried.
    pub(super) fn choose(&self, slot: Option<Slot>, tried: &[Arc<Node>]) -> Option<Arc<Node>> {
        let ring = self.ring.borrow();
        let is_untried = |node: &&Arc<Node>| !tried.iter().any(|tried| Arc::ptr_eq(tried, node));
        let primary = slot.and_then(|slot| ring.primary(slot)).filter(is_untried);
        if let Some(primary) = primary.filter(|node| !node.is_failing()) {
            return Some(primary.clone());
        }
        let start = self.round_robin.fetch_add(1, Ordering::Relaxed) % ring.nodes.len().max(1);
        let candidates = ring.nodes[start..]
            .iter()
            .chain(&ring.nodes[..start])
            .filter(is_untried);
        candidates.min_by_key(|node| node.is_failing()).cloned()
    }

    /// Sends one request to one node. Retryable error responses are returned as `Err`, and all
    /// other responses as `Ok`.
    pub(super) async fn attempt(
        &self,
        node: &Arc<Node>,
        call: &Call,
        deadline: Instant,
    ) -> Result<RawResponse> {
        let started = Instant::now();
        let upload_time = Duration::from_secs_f64(call.body.len() as f64 / BYTES_PER_SECOND_MIN);
        let head_deadline =
            deadline.min(started + self.config.attempt_timeout + upload_time + call.wait);

        // A call that waits must not keep the others from the pool's connections.
        let exchanged = if call.wait.is_zero() {
            node.connections
                .exchange(call, head_deadline, deadline)
                .await
        } else {
            node.connections
                .exchange_dedicated(call, head_deadline, deadline)
                .await
        };
        let result = exchanged.and_then(|response| {
            let status = response.head.status;
            if !status.is_server_error() && status != StatusCode::FORBIDDEN {
                return Ok(response);
            }
            let error_response = Some(response.to_error());
            error_response
                .filter(|error| error.is_transient() || self.is_remote_rejection(node, error))
                .map_or(Ok(response), Err)
        });

        if result
            .as_ref()
            .is_err_and(|error| self.is_remote_rejection(node, error))
        {
            // The node serves only local clients, so avoid it from now on. Do not probe it: it will
            // keep rejecting this client until an operator restarts it with different settings.
            node.set_failing(true);
        }
        if result.as_ref().is_err_and(ClientError::is_node_failure) {
            self.avoid(node);
        }

        if let Some(on_attempt) = &self.config.on_attempt {
            on_attempt(&Attempt {
                address: node.connections.address(),
                method: call.method.as_str(),
                duration: started.elapsed(),
                error: result.as_ref().err(),
            });
        }
        result
    }

    /// Returns `true` if `node` rejected the request because it serves only local clients. The
    /// caller should then retry on another node.
    ///
    /// The ring lists such nodes too, so a remote client may send requests to them. Always returns
    /// `false` for a seed node: the application configured that address, so it should see the
    /// error.
    pub(super) fn is_remote_rejection(&self, node: &Node, error: &ClientError) -> bool {
        let is_seed = self
            .config
            .addresses
            .iter()
            .any(|seed| seed == node.connections.address());
        error.is_local_only() && !is_seed
    }

    /// Marks the node as failing, and probes it until it recovers.
    fn avoid(&self, node: &Arc<Node>) {
        if !node.set_failing(true) {
            self.node_failed.notify_one();
            tokio::spawn(probe(Arc::downgrade(node)));
        }
    }

    /// Long-polls for a ring that differs from the cached one. Returns `None` if the ring has not
    /// changed.
    async fn poll_ring(&self) -> Result<Option<Ring>> {
        let known_version = self.ring.borrow().version.clone();
        let node = self.choose(None, &[]).ok_or_else(no_address)?;
        let mut call = Call::new(Method::GET, "/api/v1/ring", JSON);
        if !known_version.is_empty() {
            call.add_header(IF_NONE_MATCH, &known_version)?;
            call.add_header(PREFER, &format!("wait={}", RING_WAIT.as_secs()))?;
        }

        let head_deadline = Instant::now() + RING_WAIT + self.config.attempt_timeout;
        let deadline = head_deadline + self.config.attempt_timeout;
        let response = node
            .connections
            .exchange_dedicated(&call, head_deadline, deadline)
            .await?;
        if response.head.status == StatusCode::NOT_MODIFIED {
            return Ok(None);
        }

        let version = response.version()?.to_string();
        // A caching proxy strips `If-None-Match`, so the node sends the same ring again at once.
        if version == known_version {
            return Ok(None);
        }

        let body = response.json::<RingResponse>()?;
        let addresses: Vec<String> = body.nodes.iter().map(|node| node.address.clone()).collect();
        Ok(Some(self.build_ring(
            &addresses,
            version,
            body.primaries()?,
        )))
    }

    /// Builds a ring from `addresses` and the seed addresses. Reuses the connection pools of nodes
    /// that are in the current ring.
    fn build_ring(&self, addresses: &[String], version: String, primaries: Vec<u8>) -> Ring {
        let old = self.ring.borrow().clone();
        let configured = self
            .config
            .addresses
            .iter()
            .filter(|configured| !addresses.contains(configured));

        let node = |address: &String| {
            let known = old
                .nodes
                .iter()
                .find(|node| node.connections.address() == address);
            known.cloned().unwrap_or_else(|| {
                let max_connections = self.config.connections_per_node;
                Arc::new(Node::new(ConnectionPool::new(
                    address,
                    &self.config.access,
                    max_connections,
                )))
            })
        };

        Ring::new(
            version,
            addresses.iter().chain(configured).map(node).collect(),
            primaries,
        )
    }
}

/// Keeps the cached ring up to date until the client is dropped.
pub(super) async fn watch_ring(router: Arc<Router>) {
    let mut backoff = PROBE_BACKOFF[0];
    loop {
        let polled_at = Instant::now();
        let polled = tokio::select! {
            polled = router.poll_ring() => polled,
            // The failed node may be the one that this task is polling. Restart the poll on a
            // healthy node, so that the new ring arrives promptly.
            () = router.node_failed.notified() => continue,
        };

        match polled {
            Ok(Some(ring)) => {
                router.ring.send_replace(Arc::new(ring));
                backoff = PROBE_BACKOFF[0];
                continue;
            }
            Ok(None) => {}
            // This error is not fatal. Without a ring, the client can still send a request to any
            // node, and that node forwards it to the key's owner.
            Err(error) => tracing::debug!(%error, "failed to fetch the ring"),
        }

        // Back off if the long poll returned early. This happens if the node is shutting down, or
        // if a proxy strips the `Prefer` header.
        if polled_at.elapsed() < RING_WAIT / 2 {
            sleep(jittered(backoff)).await;
            backoff = (backoff * 2).min(PROBE_BACKOFF[1]);
        } else {
            backoff = PROBE_BACKOFF[0];
        }
    }
}

/// Probes a failed node until it is healthy again, or until the `Node` is dropped.
async fn probe(node: Weak<Node>) {
    let mut backoff = PROBE_BACKOFF[0];
    loop {
        sleep(jittered(backoff)).await;
        let Some(node) = node.upgrade() else { return };
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let health = Call::new(Method::GET, "/api/v1/health", JSON);
        let response = node
            .connections
            .exchange_dedicated(&health, deadline, deadline)
            .await;
        if response.is_ok_and(|response| response.head.status.is_success()) {
            node.set_failing(false);
            return;
        }
        backoff = (backoff * 2).min(PROBE_BACKOFF[1]);
    }
}

/// Returns a random duration between `backoff / 2` and `backoff`, so that clients do not retry in
/// lockstep.
pub(super) fn jittered(backoff: Duration) -> Duration {
    backoff.mul_f64(rand::random_range(0.5..1.0))
}

pub(super) fn no_address() -> ClientError {
    ClientError::Invalid("no node addresses configured".into())
}
