//! Readiness: whether clients should be routed to this node.
//!
//! Invariant: the health checks of all protocols are derived from [`Lifecycle::readiness`], so they
//! never disagree.

use std::sync::atomic::Ordering;

use super::Membership;
use super::admission::waiting_for_quorum;
use super::lifecycle::Lifecycle;
use super::message::Readiness;
use crate::link::Message;

impl Lifecycle {
    /// Whether clients should be routed to this node.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        if self.stopping.load(Ordering::Acquire) {
            Readiness::Stopping
        } else if self.is_admitted() && self.quorum.reached.initialized() {
            Readiness::Serving
        } else {
            Readiness::Joining
        }
    }

    /// Waits until the node has finished joining.
    pub async fn joined(&self) {
        self.admission.admitted.wait().await;
        self.quorum.reached.wait().await;
    }

    /// Sets the node's readiness to [`Readiness::Stopping`]. The node keeps serving requests until
    /// it leaves.
    pub fn announce_stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }
}

impl<M: Message> Membership<M> {
    /// Returns the reason why this node is still joining, or `None` if it has joined.
    #[must_use]
    pub fn why_joining(&self) -> Option<String> {
        self.lifecycle.why_not_admitted().or_else(|| {
            let is_waiting = !self.lifecycle.quorum.reached.initialized();
            is_waiting.then(|| {
                waiting_for_quorum(
                    self.view().ring.members().len(),
                    self.lifecycle.quorum.size(),
                )
            })
        })
    }
}
