//! Flush: deletes all keys in a scope from every member. A flush sets a *flush version*, and any record in
//! the scope with a lower version counts as deleted.
//!
//! A flush has two rounds:
//! 1. Each member adds a barrier that blocks conditional writes and read-modify-writes in the scope. The
//!    member then returns the greatest version that it has stored.
//! 2. The coordinator distributes a flush version that is greater than all of the returned versions.
//!
//! Without the barrier, an increment or a TTL update could rewrite an old value with a version greater than
//! the flush version, and the value would survive the flush.
//!
//! A node that joins later receives the flush with its first lease; see `leases::lease`.
//!
//! Invariant: a flush is acknowledged only after every member has executed both rounds.
//!
//! A node that was just removed from the ring might miss the flush, yet it can serve keys until its leases
//! expire. After a ring change, the coordinator therefore also waits for those leases to expire; see
//! `Placement::is_complete`.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::barrier::BARRIER_MS;
use super::message::FlushRound;
use super::route::Backoff;
use crate::node::message::{Reply, Request};
use crate::node::recent::BaseVersion;
use crate::node::{Node, NodeError};
use crate::ring::Fingerprint;
use crate::types::{Flush, FlushQuota, Flushes, NodeId, Scope, Version, is_injected};

/// How long the coordinator waits for a member's response in each round of a flush.
const ROUND_TIMEOUT: Duration = Duration::from_millis(400);

impl Node {
    /// Deletes all previously written keys in these scopes, on all nodes. The time taken does not depend on
    /// the number of keys.
    ///
    /// # Errors
    /// - [`NodeError::Joining`], [`NodeError::TooLarge`], [`NodeError::TooManyFlushes`] or
    ///   [`NodeError::Undecided`]: nothing was flushed.
    /// - [`NodeError::ForwardFailed`]: some nodes may have applied the flush. If any did, it eventually
    ///   spreads to all nodes.
    pub async fn flush(&self, scopes: Vec<Scope>, quota: &FlushQuota<'_>) -> Result<(), NodeError> {
        let deadline = self.deadline();
        self.check_admitted(deadline).await?;
        self.check_flush_capacity(&scopes, quota)?;
        let (mut backoff, mut may_be_applied) = (Backoff::until(deadline), false);
        loop {
            if !may_be_applied {
                self.lifecycle.quorum.check(&self.ring())?;
            }
            let (started, id) = (self.clock.uptime_ms(), self.next_versions(1));
            let prepare = FlushRound { id, scopes: scopes.clone(), version: None };
            let newest = self.broadcast_round(prepare.clone(), deadline).await;
            // The store can track only a limited number of flushes. Check that limit again, because
            // concurrent flushes may have started since the first check.
            let capacity = self.check_flush_capacity(&scopes, quota);
            if let (Some(newest), Ok(())) = (newest, &capacity) {
                let commit = FlushRound { version: Some(self.next_version_after(newest)), ..prepare };
                may_be_applied = true;
                if self.broadcast_round(commit, deadline).await.is_some()
                    && self.clock.uptime_ms() < started + BARRIER_MS
                {
                    return Ok(());
                }
            } else {
                // Abort this attempt on every node, to unblock conditional writes.
                self.broadcast_round(FlushRound { scopes: Vec::new(), ..prepare }, deadline).await;
            }
            if capacity.is_err() || !backoff.wait().await {
                let undecided =
                    || NodeError::Undecided("not all members responded; nothing was flushed".into());
                return Err(if may_be_applied {
                    NodeError::ForwardFailed(
                        "the flush may have been applied, but not all members confirmed it".into(),
                    )
                } else {
                    capacity.err().unwrap_or_else(undecided)
                });
            }
        }
    }

    /// Checks that the store can track a flush of `scopes` in addition to the flushes already in progress.
    fn check_flush_capacity(&self, scopes: &[Scope], quota: &FlushQuota<'_>) -> Result<(), NodeError> {
        let (bytes, limit) =
            (scopes.iter().map(|scope| scope.prefix().len()).max(), Flushes::PREFIX_BYTES_MAX);
        if let Some(bytes) = bytes.filter(|bytes| *bytes > limit) {
            return Err(NodeError::TooLarge(format!("prefix too long: {bytes} bytes (limit {limit})")));
        }
        let in_progress = self.local.flush_barriers.scopes(self.clock.uptime_ms());
        let has_capacity = self.local.store.flushes().has_capacity_for(scopes, &in_progress, quota);
        has_capacity.then_some(()).ok_or(NodeError::TooManyFlushes)
    }

    /// Sends `round` to every node that may hold records, and returns the greatest version stored on any of
    /// them.
    ///
    /// Returns `None` if the round failed for one of these reasons:
    /// - A member of the ring did not respond, or reported a ring mismatch.
    /// - A ring change is still in progress.
    /// - The ring is smaller than the quorum.
    async fn broadcast_round(&self, round: FlushRound, deadline: Instant) -> Option<Version> {
        let placement = self.ownership.placement_full();
        let (ring, mut greatest) = (placement.ring.fingerprint(), round.id);
        let (request, deadline) =
            (Request::Flush(ring, round.clone()), deadline.min(Instant::now() + ROUND_TIMEOUT));
        let send = async |member: &NodeId| {
            if member == self.id() {
                return Some(self.handle_flush_round(ring, round.clone()));
            }
            self.call(member, &request, deadline).await.ok()
        };
        let members: BTreeSet<&NodeId> = placement.addresses.keys().chain([self.id()]).collect();
        let replies = join_all(members.iter().copied().map(send)).await;
        for (member, reply) in members.into_iter().zip(replies) {
            match reply {
                Some(Reply::Flushed { newest, ring_mismatch })
                    if !ring_mismatch || !placement.is_member(member) =>
                {
                    greatest = greatest.max(newest.unwrap_or(greatest));
                }
                // A node outside the ring does not have to respond. It stops serving keys when its leases
                // expire, and the `is_complete` check below ensures that they have expired.
                _ if !placement.is_member(member) || is_injected("flush-without-all") => {}
                _ => return None,
            }
        }
        (placement.is_complete() && self.lifecycle.quorum.check(&placement.ring).is_ok()).then_some(greatest)
    }

    /// Executes one round of a flush on this node. `theirs` is the fingerprint of the coordinator's ring.
    pub(crate) fn handle_flush_round(&self, theirs: Fingerprint, round: FlushRound) -> Reply {
        let (local, now) = (&self.local, self.clock.uptime_ms());
        if let Some(version) = round.version {
            local.recent.record_write(version, BaseVersion::Unconditional, now);
            let flush = |scope: &Scope| Flush::new(scope.clone(), version, now);
            self.merge_flushes(&round.scopes.iter().map(flush).collect::<Vec<_>>());
        }
        local.flush_barriers.update(round, now);
        // Add the barrier (above) before reading `newest`. A conditional write checks for a barrier while it
        // holds the store's lock for its key. So the write either sees the barrier, or finishes in time to be
        // included in `newest`.
        Reply::Flushed { newest: local.store.newest(), ring_mismatch: self.has_ring_mismatch(theirs) }
    }

    /// Merges `flushes` into the local store and advances the version clock to the newest flush.
    pub(crate) fn merge_flushes(&self, flushes: &[Flush]) {
        let local = &self.local;
        local.store.flush(flushes, self.clock.uptime_ms());
        if let Some(newest) = local.store.flushes().newest() {
            local.observe(newest.time(), self.clock.wall());
        }
    }
}
