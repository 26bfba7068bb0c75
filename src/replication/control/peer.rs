//! What a node knows about one other node: the leases between them (rule 2), and whether it is
//! silent.
//!
//! One lease covers all shared slots, so renewing it takes constant time. Invariant: after a
//! promise in a shared slot, every lease carries that promise until the peer has echoed one of
//! them.

use std::collections::BTreeMap;

use shoal_types::{Slot, UptimeMs};

use super::message::{Lease, NodeState};
use crate::Epoch;
use crate::timing::{
    EXCLUSION_MS, HEARTBEAT_MS, LEASE_MS, MEMBER_WAIT_MS, Multiplier, QUORUM_LEASE_MS, SILENCE_MS,
};

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Peer {
    /// The number of slots in which this node's replica has the peer in its ISR.
    shared_slots: usize,
    /// Since when a message has been due. One always is from a node that shares a slot.
    due_since: Option<UptimeMs>,
    silent_since: Option<UptimeMs>,
    excluded_until: UptimeMs,
    probing_until: UptimeMs,
    /// The latest timestamp from the peer, on its clock, and when it has arrived.
    stamp: Option<UptimeMs>,
    stamped_at: UptimeMs,
    /// The latest timestamp of this node that the peer has echoed.
    echoed: Option<UptimeMs>,
    held_until: UptimeMs,
    /// Until when the peer's leases count toward this node's quorum lease.
    counts_until: UptimeMs,
    /// Until when this node's leases may count toward the peer's.
    vouched_until: UptimeMs,
    /// Since when the peer has shared a slot and been heard, without a lease from it being valid.
    lapsed_since: Option<UptimeMs>,
    /// The promises that the peer may not know, and when each was made.
    revoked: BTreeMap<Slot, (Epoch, UptimeMs)>,
    /// Whether one of them has reported the peer as gone.
    has_given_up: bool,
    state: NodeState,
}

impl Peer {
    /// Counts a shared slot, and returns whether it is the first.
    pub(super) fn share(&mut self) -> bool {
        self.shared_slots += 1;
        self.shared_slots == 1
    }

    pub(super) fn unshare(&mut self) {
        self.shared_slots -= 1;
    }

    pub(super) fn shares_slots(&self) -> bool {
        self.shared_slots > 0
    }

    pub(super) fn expect(&mut self, now: UptimeMs) {
        self.due_since.get_or_insert(now);
    }

    pub(super) fn hear(&mut self, now: UptimeMs) {
        self.due_since = self.shares_slots().then_some(now);
        self.silent_since = None;
    }

    pub(super) fn receive_probe(&mut self, now: UptimeMs, multiplier: Multiplier) {
        self.probing_until = now + multiplier.timeout_ms(SILENCE_MS);
    }

    pub(super) fn is_probing(&self, now: UptimeMs) -> bool {
        now < self.probing_until
    }

    pub(super) fn restart_silence(&mut self, now: UptimeMs) {
        self.due_since = self.due_since.and(Some(now));
        self.lapsed_since = None;
        self.silent_since = None;
    }

    pub(super) fn due_since(&self) -> Option<UptimeMs> {
        self.due_since
    }

    /// Returns when the peer will become silent, unless it is heard first.
    pub(super) fn deadline(&self, multiplier: Multiplier) -> UptimeMs {
        self.due_since
            .filter(|_| !self.is_silent())
            .map_or(UptimeMs::NEVER, |since| {
                since + multiplier.timeout_ms(SILENCE_MS)
            })
    }

    /// Returns whether the peer has just become silent. The time for which this node has not run
    /// does not count.
    pub(super) fn check_silence(
        &mut self,
        now: UptimeMs,
        stalled_ms: u64,
        multiplier: Multiplier,
    ) -> bool {
        self.due_since = self.due_since.map(|since| now.min(since + stalled_ms));
        let is_late = now >= self.deadline(multiplier);
        self.silent_since = self.silent_since.or(is_late.then_some(now));
        is_late
    }

    /// Returns whether the peer's leases have now arrived too late for `lag_ms`, not counting this
    /// node's stalls.
    pub(super) fn check_lag(&mut self, now: UptimeMs, stalled_ms: u64, lag_ms: u64) -> bool {
        let has_lapsed = self.shares_slots() && !self.is_silent() && now >= self.held_until;
        let since = self
            .lapsed_since
            .map_or(now, |since| now.min(since + stalled_ms));
        self.lapsed_since = has_lapsed.then_some(since);
        self.lapsed_since
            .take_if(|since| now >= *since + lag_ms)
            .is_some()
    }

    pub(super) fn is_silent(&self) -> bool {
        self.silent_since.is_some()
    }

    pub(super) fn silent_since(&self) -> Option<UptimeMs> {
        self.silent_since
    }

    pub(super) fn exclude(&mut self, now: UptimeMs, multiplier: Multiplier) {
        self.excluded_until = now + multiplier.timeout_ms(EXCLUSION_MS);
    }

    pub(super) fn is_excluded(&self, now: UptimeMs) -> bool {
        now < self.excluded_until
    }

    pub(super) fn has_failed(&self, now: UptimeMs) -> bool {
        self.is_silent() || self.is_excluded(now)
    }

    pub(super) fn revoke(&mut self, now: UptimeMs, slot: Slot, promised: Epoch) {
        self.revoked.insert(slot, (promised, now));
    }

    /// Like `revoke`, for a peer that may serve the slot without this node.
    pub(super) fn give_up(&mut self, now: UptimeMs, slot: Slot, promised: Epoch) {
        self.revoke(now, slot, promised);
        self.has_given_up = true;
    }

    /// Returns whether the peer may not know of a promise in `slot` yet.
    pub(super) fn is_revoking(&self, slot: Slot) -> bool {
        self.revoked.contains_key(&slot)
    }

    /// Returns whether the peer's own heartbeats renew its lease in time, so that a reply would be
    /// wasted. If both nodes send at the same moment, a lease has slightly less than one heartbeat
    /// left by then.
    pub(super) fn renews_unasked(&self, now: UptimeMs, multiplier: Multiplier) -> bool {
        let period_ms = multiplier.period_ms(HEARTBEAT_MS);
        // A peer that has removed this node sends no heartbeats, and must be asked before it counts
        // as silent.
        let is_sending = self
            .due_since
            .is_some_and(|heard_at| now.since(heard_at) < period_ms * 3 / 2);
        self.shares_slots() && is_sending && self.held_until > now + period_ms * 9 / 10
    }

    pub(super) fn grant(
        &mut self,
        now: UptimeMs,
        state: NodeState,
        multiplier: Multiplier,
        wants_reply: bool,
    ) -> Lease {
        if wants_reply {
            self.expect(now);
        }

        let revoked = self
            .revoked
            .iter()
            .map(|(slot, (epoch, _))| (*slot, *epoch))
            .collect();
        // The lease of a silent peer has ended, and a longer one would revive it.
        let multiplier = if self.is_silent() {
            Multiplier::default()
        } else {
            multiplier
        };
        if self.stamp.is_some() {
            let until = self.stamped_at + multiplier.timeout_ms(MEMBER_WAIT_MS);
            self.vouched_until = self.vouched_until.max(until);
        }

        Lease {
            sent: now,
            echo: self.stamp,
            multiplier,
            revoked,
            has_given_up: self.has_given_up,
            wants_reply,
            state,
        }
    }

    pub(super) fn accept(&mut self, now: UptimeMs, lease: &Lease) {
        if Some(lease.sent) >= self.stamp {
            self.stamp = Some(lease.sent);
            self.stamped_at = now;
            self.state = lease.state;
        }
        if let Some(echo) = lease.echo {
            self.held_until = self
                .held_until
                .max(echo + lease.multiplier.timeout_ms(LEASE_MS));
            self.counts_until = self
                .counts_until
                .max(echo + lease.multiplier.timeout_ms(QUORUM_LEASE_MS));
            self.lapsed_since.take_if(|_| now < self.held_until);
            self.echoed = self.echoed.max(lease.echo);
            // A lease from the same millisecond may have left before the promise.
            self.revoked
                .retain(|_, (_, promised_at)| *promised_at >= echo);
            self.has_given_up &= !self.revoked.is_empty();
        }
    }

    pub(super) fn has_sent_lease(&self) -> bool {
        self.stamp.is_some()
    }

    pub(super) fn has_echoed(&self, time: UptimeMs) -> bool {
        self.echoed >= Some(time)
    }

    pub(super) fn held_until(&self) -> UptimeMs {
        self.held_until
    }

    pub(super) fn counts_until(&self) -> UptimeMs {
        self.counts_until
    }

    pub(super) fn vouched_until(&self) -> UptimeMs {
        self.vouched_until
    }

    pub(super) fn state(&self) -> NodeState {
        self.state
    }
}
