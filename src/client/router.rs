//! Chooses the node for each attempt, by the ring and by what has failed lately.
//!
//! A task follows the ring, and another one looks at each node that has failed. Invariant: a node that fails gets no calls while
//! others answer, until its health is good again.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper::header::{HeaderName, IF_NONE_MATCH};
use hyper::{Method, StatusCode};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::answer::Received;
use super::call::{Call, JSON};
use super::connections::Connections;
use super::ring::{Node, Ring, RingAnswer};
use super::{Attempt, ClientConfig, ClientError, Result};
use shoal_model::Slot;

/// Pause between looks at a node that has failed, and between questions for the ring that fail. It doubles from the first value up to
/// the second.
const PROBE_PAUSE: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(5)];
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node is asked to wait for a new ring before it says that there is none.
const RING_WAIT: Duration = Duration::from_secs(20);
/// RFC 7240.
const PREFER: HeaderName = HeaderName::from_static("prefer");
/// A value may be sent this fast at least, or an attempt takes too long.
const BYTES_PER_SECOND_LEAST: f64 = 1e6;

/// The nodes of a cluster, as one client knows them.
pub(super) struct Router {
    pub(super) config: ClientConfig,
    ring: watch::Sender<Arc<Ring>>,
    /// Counts the calls that may go to any node, so that they go to each in turn.
    turn: AtomicUsize,
    /// Notified when a node has failed, so that the ring is asked of another one.
    node_failed: Notify,
}

impl Router {
    pub(super) fn new(config: ClientConfig) -> Router {
        let router = Router {
            ring: watch::Sender::default(),
            config,
            turn: AtomicUsize::new(0),
            node_failed: Notify::new(),
        };
        router.ring.send_replace(Arc::new(router.known(&[], String::new(), Vec::new())));
        router
    }

    /// What is known of the ring.
    pub(super) fn ring(&self) -> Arc<Ring> {
        self.ring.borrow().clone()
    }

    /// The node for the next attempt: the primary of the slot, then the others in turn, and last those that have failed lately.
    /// `None` if all were tried.
    pub(super) fn choose(&self, slot: Option<Slot>, tried: &[Arc<Node>]) -> Option<Arc<Node>> {
        let ring = self.ring.borrow();
        let is_open = |node: &&Arc<Node>| !tried.iter().any(|tried| Arc::ptr_eq(tried, node));
        let primary = slot.and_then(|slot| ring.primary(slot)).filter(is_open);
        if let Some(primary) = primary.filter(|node| !node.is_failing()) {
            return Some(primary.clone());
        }
        let start = self.turn.fetch_add(1, Ordering::Relaxed) % ring.nodes.len().max(1);
        let in_turn = ring.nodes[start..].iter().chain(&ring.nodes[..start]).filter(is_open);
        in_turn.min_by_key(|node| node.is_failing()).cloned()
    }

    /// One request to one node. An answer that another node may not give, or this one a moment later, is an error.
    pub(super) async fn attempt(&self, node: &Arc<Node>, call: &Call, deadline: Instant) -> Result<Received> {
        let started = Instant::now();
        let sending = Duration::from_secs_f64(call.body.len() as f64 / BYTES_PER_SECOND_LEAST);
        let head_by = deadline.min(started + self.config.attempt_timeout + sending);
        let exchanged = node.connections.exchange(call, head_by, deadline).await;
        let result = exchanged.and_then(|answer| {
            let status = answer.head.status;
            if !status.is_server_error() && status != StatusCode::FORBIDDEN {
                return Ok(answer);
            }
            let refusal = Some(answer.refusal());
            refusal
                .filter(|error| error.is_passing() || self.is_elsewhere(node, error))
                .map_or(Ok(answer), Err)
        });
        if result.as_ref().is_err_and(|error| self.is_elsewhere(node, error)) {
            // It will not serve this client as long as it runs.
            node.set_failing(true);
        }
        if result.as_ref().is_err_and(ClientError::is_of_node) {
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

    /// Whether another node may serve a client that this one refuses. A node without API keys serves only its own machine, but the ring
    /// also names nodes on other machines. A refusal is final if it comes from a node whose address the client was given.
    pub(super) fn is_elsewhere(&self, node: &Node, error: &ClientError) -> bool {
        let is_given = self.config.addresses.iter().any(|given| given == node.connections.address());
        error.is_for_its_own_machine() && !is_given
    }

    /// Has calls go to other nodes until this one serves again.
    fn avoid(&self, node: &Arc<Node>) {
        if !node.set_failing(true) {
            self.node_failed.notify_one();
            tokio::spawn(probe(Arc::downgrade(node)));
        }
    }

    /// Waits for a ring of another version than the one that is known. `None` if there is none yet.
    async fn ask_ring(&self) -> Result<Option<Ring>> {
        let known = self.ring.borrow().version.clone();
        let node = self.choose(None, &[]).ok_or_else(no_address)?;
        let mut call = Call::new(Method::GET, "/api/v1/ring", JSON);
        if !known.is_empty() {
            call.add(IF_NONE_MATCH, &known)?;
            call.add(PREFER, &format!("wait={}", RING_WAIT.as_secs()))?;
        }
        let head_by = Instant::now() + RING_WAIT + self.config.attempt_timeout;
        let deadline = head_by + self.config.attempt_timeout;
        let answer = node.connections.exchange_apart(&call, head_by, deadline).await?;
        if answer.head.status == StatusCode::NOT_MODIFIED {
            return Ok(None);
        }
        let version = answer.version()?.to_string();
        let told = answer.json::<RingAnswer>()?;
        let addresses: Vec<String> = told.nodes.iter().map(|node| node.address.clone()).collect();
        Ok(Some(self.known(&addresses, version, told.primaries()?)))
    }

    /// A ring of the nodes at `addresses`, and of those that the client was given. Nodes that are known keep their connections.
    fn known(&self, addresses: &[String], version: String, primaries: Vec<u8>) -> Ring {
        let old = self.ring.borrow().clone();
        let given = self.config.addresses.iter().filter(|given| !addresses.contains(given));
        let node = |address: &String| {
            let known = old.nodes.iter().find(|node| node.connections.address() == address);
            known.cloned().unwrap_or_else(|| {
                let most = self.config.connections_per_node;
                Arc::new(Node::new(Connections::new(address, &self.config.access, most)))
            })
        };
        Ring::new(version, addresses.iter().chain(given).map(node).collect(), primaries)
    }
}

/// Learns each new ring, for as long as the client is there.
pub(super) async fn follow_ring(router: Arc<Router>) {
    let mut pause = PROBE_PAUSE[0];
    loop {
        let asked_at = Instant::now();
        let asked = tokio::select! {
            asked = router.ask_ring() => asked,
            // That node may be the one that was asked. Another one tells as soon as the ring is without it.
            () = router.node_failed.notified() => continue,
        };
        match asked {
            Ok(Some(ring)) => {
                router.ring.send_replace(Arc::new(ring));
                pause = PROBE_PAUSE[0];
                continue;
            }
            Ok(None) => {}
            // Any node also forwards, so calls go on.
            Err(error) => tracing::debug!(%error, "the ring is not known"),
        }
        // A node that stops does not wait for another ring, and a proxy in between may drop the wish to wait.
        if asked_at.elapsed() < RING_WAIT / 2 {
            sleep(jittered(pause)).await;
            pause = (pause * 2).min(PROBE_PAUSE[1]);
        } else {
            pause = PROBE_PAUSE[0];
        }
    }
}

/// Looks at a node that has failed until it serves again, or nobody needs it any more.
async fn probe(node: Weak<Node>) {
    let mut pause = PROBE_PAUSE[0];
    loop {
        sleep(jittered(pause)).await;
        let Some(node) = node.upgrade() else { return };
        let by = Instant::now() + PROBE_TIMEOUT;
        let health = Call::new(Method::GET, "/api/v1/health", JSON);
        let answer = node.connections.exchange_apart(&health, by, by).await;
        if answer.is_ok_and(|answer| answer.head.status.is_success()) {
            node.set_failing(false);
            return;
        }
        pause = (pause * 2).min(PROBE_PAUSE[1]);
    }
}

/// Between half of the pause and all of it, so that clients that failed together do not come back together.
pub(super) fn jittered(pause: Duration) -> Duration {
    pause.mul_f64(rand::random_range(0.5..1.0))
}

pub(super) fn no_address() -> ClientError {
    ClientError::Invalid("the client was given no address of a node".into())
}
