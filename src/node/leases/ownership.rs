//! The slots that this node owns, whether it may answer for them alone, and what other owners may lack of them.
//!
//! `Ownership` sends nothing. Invariant: the ring and the notes on what is out of sync under it change together, so that a
//! lease lists the slots that go with its ring.

use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::lease::PERIOD;
use super::placement::Placement;
use crate::model::{Fingerprint, NodeId, Slot, SlotSet, SyncState, UptimeMs, is_planted};
use crate::node::local::Local;
use crate::runtime::StallDetector;

/// A process that did not run for this long has stalled, which the first request or beat after it notices. No other node acts in this
/// one's place sooner: the leases that it has given run longer.
const STALLED_MS: u64 = 2 * PERIOD.as_millis() as u64;

/// The part of a node that owns its ring, its leases, and the notes on what is out of sync.
pub(crate) struct Ownership {
    me: NodeId,
    /// Replaced only under the lock of `sync_state`.
    placement: ArcSwap<Placement>,
    sync_state: Mutex<SyncState>,
    stalls: StallDetector,
    /// Whether nothing is out of sync.
    in_sync: watch::Sender<bool>,
    /// Notified when another ring is in force.
    rings: watch::Sender<()>,
    /// Notified when records have to be pushed to a member.
    pub(crate) sync_wanted: Notify,
}

// Times are this node's uptime in milliseconds, unless their names say otherwise.
impl Ownership {
    pub(crate) fn new(me: &NodeId, placement: Placement) -> Ownership {
        Ownership {
            me: me.clone(),
            placement: ArcSwap::from_pointee(placement),
            sync_state: Mutex::default(),
            stalls: StallDetector::new(STALLED_MS),
            in_sync: watch::channel(true).0,
            rings: watch::Sender::new(()),
            sync_wanted: Notify::new(),
        }
    }

    /// The placement in force, for immediate use.
    pub(crate) fn placement(&self) -> Guard<Arc<Placement>> {
        self.placement.load()
    }

    /// The placement in force, to keep while the caller waits for something.
    pub(crate) fn placement_full(&self) -> Arc<Placement> {
        self.placement.load_full()
    }

    /// Notifies when another ring is in force.
    pub(crate) fn follow_ring(&self) -> watch::Receiver<()> {
        self.rings.subscribe()
    }

    /// Puts a ring in force. `tell` is called before any sync under the new ring begins.
    pub(crate) fn change_ring(&self, local: &Local, new: &Arc<Placement>, tell: impl FnOnce()) {
        self.note(local, |state, old| {
            state.out_of_sync.change_ring(&self.me, &old.ring, &new.ring);
            self.placement.store(new.clone());
            tell();
        });
        self.rings.send_replace(());
    }

    /// Puts the ring in force anew. Other nodes may have acted in this node's place, so the leases and reports that it has do
    /// not count any more.
    pub(crate) fn start_over(&self, local: &Local, now: UptimeMs) -> Arc<Placement> {
        self.update(local, |_, placement| {
            let again = Arc::new(placement.again(now));
            self.placement.store(again.clone());
            again
        })
    }

    /// Reads the sync state.
    pub(crate) fn look<T>(&self, look: impl FnOnce(&SyncState) -> T) -> T {
        look(&self.sync_state.lock())
    }

    /// Changes the sync state. The closure also gets the placement that goes with it.
    pub(crate) fn update<T>(&self, local: &Local, change: impl FnOnce(&mut SyncState, &Placement) -> T) -> T {
        let mut state = self.sync_state.lock();
        let result = change(&mut state, &self.placement.load());
        self.publish(local, &state);
        result
    }

    /// Changes the sync state, then wakes sync: other nodes may lack records.
    pub(crate) fn note(&self, local: &Local, mark: impl FnOnce(&mut SyncState, &Placement)) {
        self.update(local, mark);
        self.sync_wanted.notify_one();
    }

    /// Tells the store and the waiting tasks what is out of sync. The caller still holds the lock of `sync_state`.
    fn publish(&self, local: &Local, state: &SyncState) {
        let now_in_sync = state.out_of_sync.is_empty();
        local.store.watch(state.out_of_sync.may_be_older());
        if self.in_sync.send_if_modified(|in_sync| std::mem::replace(in_sync, now_in_sync) != now_in_sync) {
            self.sync_wanted.notify_one();
        }
    }

    /// Whether nothing is out of sync.
    pub(crate) fn is_in_sync(&self) -> bool {
        *self.in_sync.borrow()
    }

    /// Whether this node does not own the slot, and the owners have all that it holds there.
    pub(crate) fn is_bystander(&self, slot: Slot) -> bool {
        let (state, placement) = (self.sync_state.lock(), self.placement.load());
        let lags = |owner| state.out_of_sync.of(owner).contains(slot);
        !placement.owns(slot) && !placement.ring.owners(slot).any(lags)
    }

    /// Follows whether nothing is out of sync.
    pub(crate) fn follow_in_sync(&self) -> watch::Receiver<bool> {
        self.in_sync.subscribe()
    }

    /// Wakes sync if anything is out of sync.
    pub(crate) fn want_sync(&self) {
        if !self.is_in_sync() {
            self.sync_wanted.notify_one();
        }
    }

    /// Answers the process of a member that asked for a lease at `asked_us` of its own clock. Returns the ring in force and,
    /// if the lease is granted, the slots that are out of sync for the member.
    pub(crate) fn grant(
        &self,
        local: &Local,
        member: &NodeId,
        (boot, asked_us): (u64, u64),
        theirs: Fingerprint,
        now: UptimeMs,
    ) -> (Fingerprint, Option<SlotSet>) {
        let mut state = self.sync_state.lock();
        let is_known = state.leases.knows(member, boot);
        let ring = self.placement.load().ring.clone();
        let slots = state.grant(member, (boot, asked_us), theirs, &ring, now);
        if !is_known {
            self.publish(local, &state);
            self.want_sync();
        }
        (ring.fingerprint(), slots)
    }

    /// Whether a lease that this node granted under another ring may still run, and its holder last asked under another ring, too.
    pub(crate) fn is_bound_elsewhere(&self, ring: Fingerprint, now: UptimeMs) -> bool {
        self.look(|state| state.leases.is_bound_elsewhere(ring, now))
    }

    /// Notes that other nodes may have considered this process dead until now.
    pub(crate) fn wake(&self, now: UptimeMs) {
        self.stalls.wake(now);
    }

    /// When this process last resumed after a stall; zero if it has run all the time.
    pub(crate) fn woke_at(&self, now: UptimeMs) -> UptimeMs {
        self.stalls.beat(now)
    }

    /// Whether the leases and reports under this placement still count: this process has not stalled since it was put in
    /// force.
    pub(crate) fn is_current(&self, placement: &Placement, now: UptimeMs) -> bool {
        placement.since >= self.woke_at(now) || is_planted("no-wake")
    }

    /// Whether no other node can decide a condition in the slot, though a former owner may still have to bring records of it.
    pub(crate) fn rules_alone(&self, placement: &Placement, slot: Slot, now: UptimeMs) -> bool {
        self.is_current(placement, now)
            && placement.is_complete()
            && placement.has_leases(slot, now)
            && placement.is_synced_with_owners(slot)
    }

    /// Whether this node may answer for the slot alone: its read leases run, and the slot is in sync.
    pub(crate) fn may_answer(&self, placement: &Placement, slot: Slot, now: UptimeMs) -> bool {
        self.is_current(placement, now) && placement.has_read_leases(slot, now)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::SocketAddr;
    use std::num::NonZeroU8;

    use super::*;
    use crate::model::{StoreConfig, UptimeMs as Ms};
    use crate::telemetry::Metrics;

    fn id(name: &str) -> NodeId {
        NodeId::parse(name).unwrap()
    }

    fn placement(members: &[&str], now: UptimeMs) -> Placement {
        let members = members.iter().map(|name| (id(name), SocketAddr::from(([127, 0, 0, 1], 1)))).collect();
        Placement::new(&id("a"), &members, &BTreeMap::new(), NonZeroU8::new(2).unwrap(), now)
    }

    /// The parts of a node "a" that is alone.
    fn alone() -> (Local, Ownership) {
        let config = StoreConfig { memory_bytes_max: 1 << 20, value_bytes_max: 1 << 10, hash_seed: 1 };
        let ownership = Ownership::new(&id("a"), placement(&["a"], Ms(0)));
        ownership.placement().reconsider(true, |_| false);
        (Local::new(&id("a"), config, Metrics::new(&id("a"))), ownership)
    }

    #[test]
    fn a_new_owner_lacks_all_its_slots_from_the_moment_the_ring_is_in_force() {
        let (local, ownership) = alone();
        assert!(ownership.is_in_sync());
        ownership.change_ring(&local, &Arc::new(placement(&["a", "b"], Ms(10))), || {});
        assert!(!ownership.is_in_sync());
        assert_eq!(ownership.look(|state| state.out_of_sync.of(&id("b")).len()), usize::from(Slot::COUNT));
        let ring = ownership.placement().ring.fingerprint();
        let (under, slots) = ownership.grant(&local, &id("b"), (1, 1), ring, Ms(11));
        assert_eq!((under, slots.map(|slots| slots.len())), (ring, Some(usize::from(Slot::COUNT))));
    }

    #[test]
    fn a_former_owner_is_a_bystander_once_all_owners_have_its_records() {
        let ((local, ownership), slot) = (alone(), Slot::new(7).unwrap());
        assert!(!ownership.is_bystander(slot), "it is the owner");
        ownership.change_ring(&local, &Arc::new(placement(&["b", "c"], Ms(10))), || {});
        for owner in ["b", "c"].map(id) {
            assert!(!ownership.is_bystander(slot), "{owner} lags");
            ownership.update(&local, |state, _| {
                let slots = state.out_of_sync.begin(&owner);
                state.out_of_sync.acknowledge(&owner, &slots);
            });
        }
        assert!(ownership.is_bystander(slot));
    }

    #[test]
    fn a_process_that_slept_answers_for_nothing_until_the_ring_is_in_force_anew() {
        let (local, ownership) = alone();
        let slot = Slot::new(7).unwrap();
        let may_answer = |now| ownership.may_answer(&ownership.placement(), slot, now);
        assert!(may_answer(Ms(STALLED_MS - 1)) && may_answer(Ms(STALLED_MS)));
        assert!(!may_answer(Ms(3 * STALLED_MS)));
        let again = ownership.start_over(&local, Ms(3 * STALLED_MS + 1));
        assert!(!may_answer(Ms(3 * STALLED_MS + 1)), "no member has reported under it");
        again.reconsider(true, |_| false);
        assert!(may_answer(Ms(3 * STALLED_MS + 2)));
    }
}
