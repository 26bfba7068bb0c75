//! Tracks which slots this node owns and whether it can serve them locally. Also tracks the *out-of-sync*
//! slots, in which another owner may be missing writes that this node holds.
//!
//! `Ownership` performs no I/O. Invariant: the ring and the out-of-sync slots are updated together,
//! atomically. A lease response carries both, and they must be consistent with each other.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::granted::Leases;
use super::placement::{HEARTBEAT_PERIOD, Placement, REPORT_TIMEOUT};
use crate::node::leases::sync_state::SyncState;
use crate::node::leases::synced_at::{LastContact, RingChange};
use crate::ring::{Fingerprint, Ring};
use crate::runtime::StallDetector;
use crate::store::Store;
use crate::types::{Moment, NodeId, Slot, SlotSet, UptimeMs, is_injected};

/// How long the members may need to agree on a ring with a returning node: until another absent member has timed out,
/// and the old leases have expired.
const REJOIN_MS: u64 = REPORT_TIMEOUT.as_millis() as u64 + 2 * Leases::LEASE_MS;

/// A process pause of at least this many milliseconds counts as a stall, which invalidates this node's
/// leases. The first request or heartbeat after the pause detects the stall.
///
/// A shorter pause is harmless, because a lease outlasts it. Other nodes cannot take over this node's slots
/// until this node's leases expire.
const STALLED_MS: u64 = 2 * HEARTBEAT_PERIOD.as_millis() as u64;

/// This node's ring and leases, and the slots in which other members may be missing writes.
pub(crate) struct Ownership {
    me: NodeId,
    /// The current ring and the leases received under it. Replace it only while holding the `sync_state`
    /// lock.
    placement: ArcSwap<Placement>,
    sync_state: Mutex<SyncState>,
    stalls: StallDetector,
    /// Whether this node has no records left to push to other members.
    in_sync: watch::Sender<bool>,
    /// Notified when the ring changes.
    rings: watch::Sender<()>,
    /// Notified when there are records to push to a member.
    pub(crate) sync_needed: Notify,
}

// All times are this node's uptime in milliseconds, unless a name has another unit suffix, such as `_us`.
impl Ownership {
    pub(crate) fn new(me: &NodeId, placement: Placement) -> Ownership {
        Ownership {
            me: me.clone(),
            placement: ArcSwap::from_pointee(placement),
            sync_state: Mutex::default(),
            stalls: StallDetector::new(STALLED_MS),
            in_sync: watch::channel(true).0,
            rings: watch::Sender::new(()),
            sync_needed: Notify::new(),
        }
    }

    /// Borrows the current ring and its leases. Do not hold the guard for long.
    pub(crate) fn placement(&self) -> Guard<Arc<Placement>> {
        self.placement.load()
    }

    /// Returns the current ring and its leases as an `Arc` that can be held across an await point.
    pub(crate) fn placement_full(&self) -> Arc<Placement> {
        self.placement.load_full()
    }

    /// Returns a receiver that is notified when the ring changes.
    pub(crate) fn watch_ring(&self) -> watch::Receiver<()> {
        self.rings.subscribe()
    }

    /// Waits until the current ring satisfies `condition`.
    pub(crate) async fn wait_for_ring(&self, condition: impl Fn(&Ring) -> bool) {
        let mut rings = self.watch_ring();
        // `changed` cannot fail, because `self` keeps the `watch::Sender` alive.
        while !condition(&self.placement_full().ring) && rings.changed().await.is_ok() {}
    }

    /// Installs a new ring, and records which members may have missed writes that this node applied.
    ///
    /// - `is_admitted` is whether this node has joined the cluster. If not, it has applied no writes.
    /// - `last_contact` returns when this node last heard from a member; see [`RingChange`].
    /// - `on_change` runs before this node starts pushing records to their new owners.
    pub(crate) fn change_ring(
        &self,
        store: &Store,
        new: &Arc<Placement>,
        is_admitted: bool,
        last_contact: &dyn Fn(&NodeId) -> Option<LastContact>,
        on_change: impl FnOnce(),
    ) {
        self.update_and_sync(|state, old| {
            let slots = store.slot_states(&SlotSet::full());
            let change = RingChange { old, new: &new.ring, slots: &slots, last_contact, now: new.since };
            let missed = state.synced_at.change_ring(&change, &state.out_of_sync);
            state.out_of_sync.change_ring(&self.me, &old.ring, &new.ring);
            for (member, slots) in missed.iter().filter(|(member, _)| is_admitted && *member != self.me) {
                state.out_of_sync.mark_missed(slots, member);
            }
            self.placement.store(new.clone());
            on_change();
        });
        self.rings.send_replace(());
    }

    /// Discards all the leases that this node holds, but keeps the current ring. Call this when other nodes
    /// may have taken over this node's slots, for example after a process stall.
    pub(crate) fn reset_placement(&self, now: UptimeMs) -> Arc<Placement> {
        self.update(|state, placement| {
            state.synced_at.stop(placement, Slot::all(), now);
            let fresh = Arc::new(placement.reset(now));
            self.placement.store(fresh.clone());
            fresh
        })
    }

    /// Records a lease from `member`, along with the slots in which this node may be missing writes; see
    /// [`Placement::renew`].
    pub(crate) fn renew(
        &self,
        placement: &Placement,
        member: &NodeId,
        (out_of_sync, missed): (SlotSet, SlotSet),
        requested_us: u64,
        now: UptimeMs,
    ) -> bool {
        let mut state = self.sync_state.lock();
        let is_replaced = !std::ptr::eq(placement, &**self.placement.load());
        let missed =
            if is_replaced { missed } else { state.synced_at.receive(placement, member, missed, now) };
        placement.renew(member, out_of_sync, missed, requested_us)
    }

    /// Returns how far this node may lag behind the other owners of `slot`, in milliseconds.
    ///
    /// The lag is zero if this node holds the slot's leases and is not known to have missed a write. While
    /// the leases are valid, the other owners replicate each write to this node before replying to the
    /// client.
    pub(crate) fn lag_ms(&self, slot: Slot, now: UptimeMs) -> u64 {
        let placement = self.placement.load();
        let is_current = self.is_current(&placement, now) && placement.is_complete();
        if is_current && placement.has_leases(slot, now) && !placement.has_missed(slot) {
            return 0;
        }
        let state = self.sync_state.lock();
        state.synced_at.get(&self.placement.load(), slot, now).age_ms(now).max(1)
    }

    /// Records that this node's data in `slot` is only known to be up to date as of `current_at`. Keeps the
    /// existing time if that is earlier.
    ///
    /// Call this after copying a missing or evicted key from another node. `current_at` is when the copy was
    /// last known to be up to date. A slot is only as up to date as its stalest record.
    pub(crate) fn adopt(&self, slot: Slot, current_at: Moment) {
        self.sync_state.lock().synced_at.adopt(slot, current_at);
    }

    /// Calls `inspect` with the locked sync state and returns the result.
    pub(crate) fn inspect<T>(&self, inspect: impl FnOnce(&SyncState) -> T) -> T {
        inspect(&self.sync_state.lock())
    }

    /// Locks the `SyncState`, and calls `change` with it and the current `Placement`. No other thread can
    /// replace the `Placement` during the call.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut SyncState, &Placement) -> T) -> T {
        let mut state = self.sync_state.lock();
        let result = change(&mut state, &self.placement.load());
        self.publish(&state);
        result
    }

    /// Calls `mark` with the locked `SyncState`. Then wakes the sync task, which pushes missing records to
    /// other members.
    pub(crate) fn update_and_sync(&self, mark: impl FnOnce(&mut SyncState, &Placement)) {
        self.update(mark);
        self.sync_needed.notify_one();
    }

    /// Sets `in_sync` to whether this node has finished pushing records to other members, and wakes waiting
    /// tasks if the value changed. The caller must hold the `sync_state` lock.
    fn publish(&self, state: &SyncState) {
        let now_in_sync = state.out_of_sync.is_empty();
        if self.in_sync.send_if_modified(|in_sync| std::mem::replace(in_sync, now_in_sync) != now_in_sync) {
            self.sync_needed.notify_one();
        }
    }

    /// Whether this node has no records left to push to other members.
    pub(crate) fn is_in_sync(&self) -> bool {
        *self.in_sync.borrow()
    }

    /// Returns `true` if `slot` belongs to other nodes, and this node has no records left to hand off to them
    /// in that slot.
    pub(crate) fn is_drained(&self, slot: Slot) -> bool {
        let (state, placement) = (self.sync_state.lock(), self.placement.load());
        let is_behind = |owner| state.out_of_sync.of(owner).contains(slot);
        !placement.owns(slot) && !placement.ring.owners(slot).any(is_behind)
    }

    /// Returns a receiver that tracks the value of `is_in_sync`.
    pub(crate) fn watch_in_sync(&self) -> watch::Receiver<bool> {
        self.in_sync.subscribe()
    }

    /// Waits until `is_in_sync` has stayed `true` for the duration `quiet`.
    pub(crate) async fn wait_until_quiet(&self, quiet: Duration) {
        let mut in_sync = self.watch_in_sync();
        // `wait_for` cannot fail, because `self` keeps the `watch::Sender` alive.
        while in_sync.wait_for(|in_sync| *in_sync).await.is_ok() {
            if timeout(quiet, in_sync.wait_for(|in_sync| !in_sync)).await.is_err() {
                return;
            }
        }
    }

    /// Wakes the sync task if there are records to push to a member.
    pub(crate) fn trigger_sync(&self) {
        if !self.is_in_sync() {
            self.sync_needed.notify_one();
        }
    }

    /// Handles a lease request from `member`. `requested_us` is the send time on the member's clock, and
    /// `arrived_at` is the arrival time on this node's.
    ///
    /// Returns the current ring's fingerprint. If the lease was granted, also returns two slot sets:
    /// - The slots in which the member may be missing writes.
    /// - The subset of those in which the member may hold outdated values, and not just lack some keys.
    pub(crate) fn grant(
        &self,
        member: &NodeId,
        (boot_id, requested_us): (u64, u64),
        theirs: Fingerprint,
        arrived_at: UptimeMs,
        now: UptimeMs,
    ) -> (Fingerprint, Option<(SlotSet, SlotSet)>) {
        let mut state = self.sync_state.lock();
        let is_known = state.leases.knows(member, boot_id);
        let ring = self.placement.load().ring.clone();
        let slots = state.grant(member, (boot_id, requested_us), theirs, &ring, arrived_at, now);
        if !is_known {
            self.publish(&state);
            self.trigger_sync();
        }
        (ring.fingerprint(), slots.map(|slots| (slots, state.out_of_sync.missed(member))))
    }

    /// Returns `true` if this node granted a lease for a ring other than `ring`, and that lease may still be
    /// in use.
    pub(crate) fn is_bound_to_other_ring(&self, ring: Fingerprint, now: UptimeMs) -> bool {
        self.inspect(|state| state.leases.has_conflicting_lease(ring, now))
    }

    /// Invalidates the leases that this node holds, as if the process had resumed from a stall at `now`.
    /// Called when this node rejoins after its peers declared it dead.
    pub(crate) fn record_resume(&self, now: UptimeMs, was_stalled: bool) {
        self.stalls.mark_resumed(now);
        self.sync_state.lock().rejoined_at = was_stalled.then_some(now);
    }

    /// Returns whether this node has just rejoined after a stall, and `mark` is from before then. The node applied no
    /// write while it was away, so such a mark is no reason to doubt the records of the members that kept running.
    pub(crate) fn is_from_before_resume(&self, mark: Moment, now: UptimeMs) -> bool {
        let is_recent = |at: UptimeMs| now.since(at) <= REJOIN_MS;
        is_recent(self.resumed_at(now))
            && self.inspect(|state| state.rejoined_at).is_some_and(|at| is_recent(at) && mark < at.into())
    }

    /// Returns the time at which this process last resumed from a stall, or zero if it has never stalled.
    pub(crate) fn resumed_at(&self, now: UptimeMs) -> UptimeMs {
        self.stalls.tick(now)
    }

    /// Returns `true` if this process has not stalled since `placement` took effect. A stall invalidates all
    /// the leases that `placement` holds.
    pub(crate) fn is_current(&self, placement: &Placement, now: UptimeMs) -> bool {
        placement.since >= self.resumed_at(now) || is_injected("no-wake")
    }

    /// Returns `true` if this node holds all the leases required to commit a conditional write in `slot`. The
    /// leases ensure that only one node at a time commits conditional writes in a slot.
    ///
    /// A `true` result does not mean that this node has all of the slot's records: a former owner may still
    /// be handing them off.
    pub(crate) fn holds_all_leases(&self, placement: &Placement, slot: Slot, now: UptimeMs) -> bool {
        self.is_current(placement, now)
            && placement.is_complete()
            && placement.has_leases(slot, now)
            && placement.is_synced_with_owners(slot)
    }

    /// Whether this node can serve the slot locally: it holds valid leases for the slot and is not missing
    /// any writes in the slot.
    pub(crate) fn can_serve_locally(&self, placement: &Placement, slot: Slot, now: UptimeMs) -> bool {
        self.is_current(placement, now) && placement.has_read_leases(slot, now)
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::num::NonZeroU8;

    use super::*;
    use crate::store::StoreConfig;
    use crate::types::UptimeMs as Ms;

    fn id(name: &str) -> NodeId {
        NodeId::parse(name).unwrap()
    }

    fn placement(members: &[&str], now: UptimeMs) -> Placement {
        let members = members.iter().map(|name| (id(name), SocketAddr::from(([127, 0, 0, 1], 1)))).collect();
        Placement::without_zones(&id("a"), &members, NonZeroU8::new(2).unwrap(), now)
    }

    /// Builds the state of a single-node cluster whose node is "a".
    fn single_node() -> (Store, Ownership) {
        let config = StoreConfig::for_resident(1 << 20, 1 << 10, 1);
        let ownership = Ownership::new(&id("a"), placement(&["a"], Ms(0)));
        ownership.placement().refresh(true, |_| false);
        (Store::new(config), ownership)
    }

    #[test]
    fn new_owner_is_out_of_sync_as_soon_as_ring_changes() {
        let (store, ownership) = single_node();
        assert!(ownership.is_in_sync());
        ownership.change_ring(&store, &Arc::new(placement(&["a", "b"], Ms(10))), true, &|_| None, || {});
        assert!(!ownership.is_in_sync());
        assert_eq!(ownership.inspect(|state| state.out_of_sync.of(&id("b")).len()), usize::from(Slot::COUNT));
        let ring = ownership.placement().ring.fingerprint();
        let (granted_ring, slots) = ownership.grant(&id("b"), (1, 1), ring, Ms(11), Ms(11));
        assert_eq!(
            (granted_ring, slots.map(|(slots, _)| slots.len())),
            (ring, Some(usize::from(Slot::COUNT)))
        );
    }

    #[test]
    fn former_owner_is_drained_once_all_owners_have_its_records() {
        let ((store, ownership), slot) = (single_node(), Slot::new(7).unwrap());
        assert!(!ownership.is_drained(slot), "this node is still the owner");
        ownership.change_ring(&store, &Arc::new(placement(&["b", "c"], Ms(10))), true, &|_| None, || {});
        for owner in ["b", "c"].map(id) {
            assert!(!ownership.is_drained(slot), "{owner} is still behind");
            ownership.update(|state, _| {
                let slots = state.out_of_sync.start_push(&owner);
                state.out_of_sync.acknowledge(&owner, &slots);
            });
        }
        assert!(ownership.is_drained(slot));
    }

    #[test]
    fn stalled_process_serves_nothing_until_placement_is_reset() {
        let (_, ownership) = single_node();
        let slot = Slot::new(7).unwrap();
        let can_serve_locally = |now| ownership.can_serve_locally(&ownership.placement(), slot, now);
        assert!(can_serve_locally(Ms(STALLED_MS - 1)) && can_serve_locally(Ms(STALLED_MS)));
        assert!(!can_serve_locally(Ms(3 * STALLED_MS)));
        let fresh = ownership.reset_placement(Ms(3 * STALLED_MS + 1));
        assert!(!can_serve_locally(Ms(3 * STALLED_MS + 1)), "the new placement is not complete yet");
        fresh.refresh(true, |_| false);
        assert!(can_serve_locally(Ms(3 * STALLED_MS + 2)));
    }
}
