//! Tracks the node's lifecycle, from joining to leaving, and holds its view of the cluster
//! membership.
//!
//! `Lifecycle` sends no requests to peers.
//!
//! Invariant: a node that has started to leave never rejoins.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::MembershipError;
use super::admission::Progress;
use super::join::ANNOUNCE_INTERVAL;
use super::quorum::SharedQuorum;
use crate::gossip::{Gossip, Members};
use crate::replication::views::Cause;
use crate::types::NodeId;

/// The reason a node requests a shutdown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The node received a request to leave the cluster.
    Leave,
    /// The node hit a fatal error. Holds the error message.
    Fatal(String),
    /// The node must drop its data, and become a new one.
    StartOver(Cause),
}

/// The node's membership and lifecycle state.
pub struct Lifecycle {
    pub(super) gossip: Gossip,
    /// The membership view published by gossip.
    pub(super) members: watch::Receiver<Arc<Members>>,
    pub(super) admission: Progress,
    pub(super) quorum: SharedQuorum,
    leaving: AtomicBool,
    /// Set when shutdown starts. The node keeps serving requests until it leaves the cluster.
    pub(super) stopping: AtomicBool,
    /// The reason for the shutdown, or `None` if no shutdown has been requested.
    pub(super) stop: watch::Sender<Option<Stop>>,
}

impl Lifecycle {
    pub(super) fn new(gossip: Gossip, quorum: usize) -> Lifecycle {
        Lifecycle {
            members: gossip.view(),
            gossip,
            admission: Progress::default(),
            quorum: SharedQuorum::new(quorum),
            leaving: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            stop: watch::channel(None).0,
        }
    }

    pub(super) fn mark_leaving(&self) {
        self.announce_stop();
        self.leaving.store(true, Ordering::Release);
    }

    /// Whether the node is leaving the cluster.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Acquire)
    }

    /// Requests a graceful shutdown, during which this node leaves the cluster.
    pub fn request_leave(&self) {
        self.stop.send_replace(Some(Stop::Leave));
    }

    /// Stops the node at once, with an error message.
    pub(crate) fn fail(&self, reason: String) {
        self.stop.send_replace(Some(Stop::Fatal(reason)));
    }

    /// Stops the node at once, so that a new one can take its place.
    pub(crate) fn start_over(&self, cause: Cause) {
        self.stop.send_replace(Some(Stop::StartOver(cause)));
    }

    /// Whether the node leaves at an operator's request, so that it is not expected back.
    pub(crate) fn is_decommissioned(&self) -> bool {
        *self.stop.borrow() == Some(Stop::Leave)
    }

    /// Waits until this node is asked to leave the cluster or hits a fatal error. Returns the
    /// reason for the shutdown.
    pub async fn stop_requested(&self) -> Stop {
        let mut stop = self.stop.subscribe();
        // `wait_for` fails only if the node has been dropped.
        let requested = stop.wait_for(Option::is_some).await;
        requested
            .ok()
            .and_then(|stop| stop.clone())
            .unwrap_or(Stop::Leave)
    }

    /// Announces this node to the peer at `address`, and waits until the peer appears in the member
    /// list as `node_id`.
    ///
    /// # Errors
    /// [`MembershipError::NodeNotFound`] if the peer is no member by `deadline`.
    pub async fn meet(
        &self,
        node_id: &NodeId,
        address: SocketAddr,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        let mut view = self.members.clone();
        let joined = timeout_at(deadline, async {
            while !view.borrow_and_update().has_live(node_id, address) {
                self.gossip.announce(vec![address]).await;
                let _ = timeout(ANNOUNCE_INTERVAL, view.changed()).await;
            }
        });
        joined.await.map_err(|_| {
            MembershipError::NodeNotFound(format!(
                "{node_id} at {address} did not become a member in time"
            ))
        })
    }
}
