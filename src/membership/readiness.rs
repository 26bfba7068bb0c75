//! Readiness: whether clients should be routed to this node.
//!
//! Invariant: the health checks of all protocols are derived from [`Lifecycle::readiness`], so they
//! never disagree.

use std::sync::atomic::Ordering;

use super::MembershipError;
use super::lifecycle::Lifecycle;
use super::message::Readiness;

impl Lifecycle {
    /// Whether clients should be routed to this node.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        if self.is_stopping() {
            Readiness::Stopping
        } else if !self.is_admitted() {
            Readiness::Joining
        } else if self.has_quorum() {
            Readiness::Serving
        } else {
            Readiness::NoQuorum
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Checks that this node may run a client's request. It still does while it stops.
    ///
    /// # Errors
    /// [`MembershipError::Joining`] or [`MembershipError::NoQuorum`].
    pub fn check_serving(&self) -> Result<(), MembershipError> {
        match self.why_not_admitted() {
            Some(reason) => Err(MembershipError::Joining(reason)),
            None => self.check_quorum(),
        }
    }

    /// Returns why this node refuses its clients, if it does.
    #[must_use]
    pub fn why_not_serving(&self) -> Option<String> {
        let no_quorum = || Some(self.check_quorum().err()?.to_string());
        self.why_not_admitted().or_else(no_quorum)
    }

    /// Waits until the node has joined a cluster that has the quorum.
    pub async fn joined(&self) {
        self.until_admitted().await;
        self.until_quorum(true).await;
    }

    /// Sets the node's readiness to [`Readiness::Stopping`]. The node keeps serving requests until
    /// it leaves.
    pub fn announce_stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }
}
