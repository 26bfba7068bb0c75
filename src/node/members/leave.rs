//! Graceful leave: the node announces its departure by gossip, and keeps gossiping until it has handed off
//! its records.
//!
//! After the announcement, all nodes rebuild their rings without the leaving node. The leaving node does the
//! same, so the regular sync moves its records to their new owners.
//!
//! Invariant: the process does not exit until all slots are in sync or the handoff has timed out.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;
use tracing::{info, warn};

use crate::gossip::Status;
use crate::link::LinkError;
use crate::node::Node;
use crate::types::{NodeId, is_injected};

/// How long a leaving node keeps responding after its handoff is complete. Members that have not yet received
/// the leave notice may still send it records during this time.
const LINGER: Duration = Duration::from_secs(1);

impl Node {
    /// Reclassifies `error` so that [`LinkError::Refused`] means that the member is known to be down. A
    /// refused connection alone does not prove this, because a firewall or load balancer can refuse
    /// connections while the member is still running.
    pub(crate) fn refused_if_gone(&self, member: &NodeId, error: LinkError) -> LinkError {
        let is_dead = self.members().get(member).is_some_and(|seen| seen.status == Status::Unhealthy);
        let has_left = self.has_left(member);
        match error {
            LinkError::Refused(_) if is_injected("refused-is-gone") => error,
            LinkError::Refused(address) if !is_dead && !has_left => LinkError::Unreachable {
                address,
                reason: "connection refused, but the node is not known to be down".into(),
            },
            // If the member has left the cluster, map any connection failure to `Refused`. Its machine may be
            // powered off, in which case connections time out instead of being refused.
            LinkError::Unreachable { address, .. }
            | LinkError::Broken(address)
            | LinkError::Silent(address)
            | LinkError::DeadlineExceeded(address)
                if has_left =>
            {
                LinkError::Refused(address)
            }
            error => error,
        }
    }

    /// Returns `true` if `member` is still in the current placement, but gossip reports that it has left and
    /// exited.
    pub(crate) fn has_left(&self, member: &NodeId) -> bool {
        let view = self.members();
        view.get(member).is_none()
            && !view.leaving().contains_key(member)
            && self.ownership.placement().addresses.contains_key(member)
    }

    /// Leaves the cluster: announces the departure, then hands off every entry to its new owners. Gives up
    /// after `handoff_timeout`.
    pub async fn leave(&self, handoff_timeout: Duration) {
        self.lifecycle.announce_stop();
        self.lifecycle.leaving.store(true, Ordering::Release);
        let (entries, skipped_before) = (self.local.store.len(), self.metrics.sync_skipped.get());
        self.lifecycle.gossip.withdraw().await;
        // Wake the task that rebuilds the ring. The task watches `excluded`, so send a notification without
        // changing the value.
        self.health.excluded.send_modify(|_| ());
        let handoff = async {
            tokio::select! {
                biased;
                () = self.wait_until_quiet(LINGER) => true,
                () = self.until_alone() => false,
            }
        };
        let result = timeout(handoff_timeout, handoff).await;
        if result.is_err() {
            self.delegate_all().await;
        }
        self.lifecycle.gossip.leave().await;
        let skipped = self.metrics.sync_skipped.get() - skipped_before;
        match result {
            Ok(true) if skipped > 0 => {
                warn!(
                    skipped,
                    "handoff complete, but some entries were skipped because their new owners cannot store them"
                );
            }
            Ok(true) => info!("handoff complete"),
            Ok(false) if entries == 0 => info!("last member is leaving; nothing to hand off"),
            Ok(false) => warn!(entries, "last member is leaving; its entries will be lost"),
            Err(_) => warn!(
                seconds = handoff_timeout.as_secs(),
                slots = self.under_replicated_slots(),
                "handoff timed out; stopping before all entries were transferred"
            ),
        }
    }

    /// Waits until the ring is empty, which means that no member is left to hand off records to.
    async fn until_alone(&self) {
        let mut rings = self.watch_ring();
        // `changed` cannot fail, because this node owns the sender.
        while !self.ring().members().is_empty() && rings.changed().await.is_ok() {}
    }
}
