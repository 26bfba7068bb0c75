//! Whether clients should be sent to this node.
//!
//! Invariant: every health check of every protocol derives its response from [`Node::readiness`], so they never disagree.

use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::admission::waiting_for_quorum;
use crate::node::Node;

/// The state of a node as load balancers and clients see it. It only moves forward.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Readiness {
    /// The node has not been admitted to a cluster yet, or its ring has never had the quorum.
    #[default]
    Joining,
    /// The node serves clients.
    Serving,
    /// The node is shutting down. It still serves requests, but clients should move to other nodes.
    Stopping,
}

impl Node {
    /// Whether clients should be sent to this node.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        if self.0.lifecycle.stopping.load(Ordering::Acquire) {
            Readiness::Stopping
        } else if self.is_admitted() && self.0.lifecycle.quorum.reached.initialized() {
            Readiness::Serving
        } else {
            Readiness::Joining
        }
    }

    /// Why the node has not finished joining; `None` once it has.
    #[must_use]
    pub fn why_joining(&self) -> Option<String> {
        self.why_not_admitted().or_else(|| {
            let is_waiting = !self.0.lifecycle.quorum.reached.initialized();
            is_waiting.then(|| waiting_for_quorum(self.ring().members().len(), self.quorum()))
        })
    }

    /// Waits until the node has finished joining.
    pub async fn joined(&self) {
        self.0.lifecycle.admission.admitted.wait().await;
        self.0.lifecycle.quorum.reached.wait().await;
    }

    /// Makes the node [`Readiness::Stopping`]. It serves requests until it leaves.
    pub fn announce_stop(&self) {
        self.0.lifecycle.stopping.store(true, Ordering::Release);
    }
}
