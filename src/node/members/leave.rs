//! Graceful leave: the node announces its departure by gossip, and keeps gossiping until it has handed off
//! its records.
//!
//! After the announcement, all nodes rebuild their rings without the leaving node. The leaving node does the
//! same, so the usual rebalancing after a ring change moves its records to their new owners.
//!
//! Invariant: the process does not exit until the handoff has completed or timed out.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;
use tracing::{info, warn};

use crate::gossip::Status;
use crate::link::LinkError;
use crate::node::Node;
use crate::node::leases::ownership::Ownership;
use crate::types::{NodeId, is_injected};

/// How long a leaving node keeps running after its handoff is complete. The delay lets it handle records from
/// members that do not know yet that it is leaving.
const LINGER: Duration = Duration::from_secs(1);

impl Node {
    /// Reclassifies a connection error, so that [`LinkError::Refused`] is returned only if `member` is down.
    ///
    /// A refused connection alone does not prove that the member is down. A firewall or load balancer can
    /// also refuse connections to a running member.
    pub(crate) fn refused_if_gone(&self, member: &NodeId, error: LinkError) -> LinkError {
        let is_dead = self.members().get(member).is_some_and(|seen| seen.status == Status::Unhealthy);
        let has_left = self.has_left(member);
        match error {
            LinkError::Refused(_) if is_injected("refused-is-gone") => error,
            LinkError::Refused(address) if !is_dead && !has_left => LinkError::Unreachable {
                address,
                reason: "connection refused, but the node may still be running".into(),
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

    /// Returns `true` if gossip reports that `member` has left and exited, but this node has not yet removed
    /// it from its `Placement` (the ring and the member addresses).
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
        // Trigger a ring rebuild. The rebuild task watches `excluded`, so a no-op update wakes it.
        self.health.excluded.send_modify(|_| ());
        let result = timeout(handoff_timeout, wait_for_handoff(&self.ownership, &self.id)).await;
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
}

/// Waits until this node (`me`) has removed itself from its ring and handed off its records. Returns `false`
/// if no member is left to take the records.
async fn wait_for_handoff(ownership: &Ownership, me: &NodeId) -> bool {
    // Wait until this node is out of the ring, because the transfers start only then. On a busy machine, that
    // can take longer than `LINGER`. Without this wait, the handoff could look finished before it starts.
    ownership.wait_for_ring(|ring| !ring.has_member(me)).await;
    tokio::select! {
        biased;
        () = ownership.wait_until_quiet(LINGER) => true,
        () = ownership.wait_for_ring(|ring| ring.members().is_empty()) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::num::NonZeroU8;
    use std::pin::pin;
    use std::sync::Arc;

    use super::*;
    use crate::node::leases::placement::Placement;
    use crate::store::{Store, StoreConfig};
    use crate::types::UptimeMs;

    #[tokio::test(start_paused = true)]
    async fn handoff_is_not_complete_before_a_late_ring_change() {
        let [me, other] = ["a", "b"].map(|name| NodeId::parse(name).unwrap());
        let placement = |member: &NodeId| {
            let members = [(member.clone(), SocketAddr::from(([127, 0, 0, 1], 1)))].into();
            Placement::without_zones(&me, &members, NonZeroU8::MIN, UptimeMs(0))
        };
        let store = Store::new(StoreConfig::for_resident(1 << 20, 1 << 10, 1));
        let ownership = Ownership::new(&me, placement(&me));
        let mut handoff = pin!(wait_for_handoff(&ownership, &me));
        assert!(timeout(2 * LINGER, &mut handoff).await.is_err(), "the ring has not changed yet");

        ownership.change_ring(&store, &Arc::new(placement(&other)), true, &|_| None, || {});
        assert!(timeout(2 * LINGER, &mut handoff).await.is_err(), "the new owner has acknowledged nothing");

        ownership.update(|state, _| {
            let slots = state.out_of_sync.start_push(&other);
            state.out_of_sync.acknowledge(&other, &slots);
        });
        assert_eq!(timeout(2 * LINGER, handoff).await, Ok(true));
    }
}
