//! The ring in force, the addresses of its members, and the leases and reports that they have given this node under it.
//!
//! A node answers for a slot alone while three things hold: every member has reported what the node lacks (see
//! [`SyncState`](crate::model::SyncState)), no report names the slot, and the leases of the slot's other owners run. The only
//! owner of a slot needs the leases of all members instead, because one of them would act in its place. The node does not wait
//! for a member that stays out of reach. Invariant: a new ring starts without any lease. So does the current ring after this
//! process has stalled, or was declared dead: other nodes may have acted in its place.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::model::{Leases, NodeId, Ring, Slot, SlotSet, UptimeMs};
use crate::node::replicas::read_repair::Involved;

/// How long a new ring waits for the report of a member from which nothing at all is heard: as long as it takes to set such a member
/// apart. Conditional writes wait until the ring is complete, so a longer time would let them miss their deadline.
pub(crate) const EXCUSED_AFTER: Duration = Duration::from_millis(1300);

/// A ring, with the leases and reports under it.
#[derive(Debug)]
pub(crate) struct Placement {
    pub(crate) ring: Arc<Ring>,
    /// The addresses of the members, this node included, and of nodes that have left and still hand over records.
    pub(crate) addresses: Addresses,
    me: NodeId,
    /// This node's place among the members; none if the ring does not have it.
    my_place: Option<u16>,
    /// When the placement was put in force. In this module `_ms` counts milliseconds since the process started.
    pub(crate) since: UptimeMs,
    /// When the lease of each member ends, by the member's place in the ring.
    leases: Box<[AtomicU64]>,
    /// Until when the leases of all other members run.
    all_leases: AtomicU64,
    /// One bit for each slot. It is set while another member may hold something newer in the slot.
    out_of_sync: Box<[AtomicU64]>,
    /// Whether every member has reported, or was excused.
    complete: AtomicBool,
    reports: Mutex<Reports>,
    pub(crate) involved: Involved,
}

/// Nodes with their addresses.
pub(crate) type Addresses = BTreeMap<NodeId, SocketAddr>;

/// The members that have to report, and the last report of each.
type Reports = BTreeMap<NodeId, Option<Report>>;

/// The slots that are out of sync for this node according to a member, and when this node asked for the report.
#[derive(Debug)]
struct Report {
    out_of_sync: SlotSet,
    asked_us: u64,
}

impl Placement {
    /// Builds the ring of `members`. The `departed` nodes have left it and may still hold records.
    pub(crate) fn new(
        me: &NodeId,
        members: &Addresses,
        departed: &Addresses,
        copies: NonZeroU8,
        now: UptimeMs,
    ) -> Placement {
        let ring = Arc::new(Ring::build(members.keys().cloned(), copies));
        let mut addresses = departed.clone();
        addresses.extend(members.iter().map(|(member, address)| (member.clone(), *address)));
        let expected = addresses.keys().filter(|member| *member != me).cloned().collect();
        Placement::begin(me, ring, addresses, expected, now)
    }

    /// The same ring, without any lease or report.
    pub(crate) fn again(&self, now: UptimeMs) -> Placement {
        let expected = self.reports.lock().keys().cloned().collect();
        // What was asked for in this very millisecond may have been asked before.
        Placement::begin(&self.me, self.ring.clone(), self.addresses.clone(), expected, now + 1)
    }

    fn begin(
        me: &NodeId,
        ring: Arc<Ring>,
        addresses: Addresses,
        expected: Vec<NodeId>,
        now: UptimeMs,
    ) -> Placement {
        Placement {
            leases: ring.members().iter().map(|_| AtomicU64::new(0)).collect(),
            out_of_sync: SlotSet::full().words().map(AtomicU64::new).collect(),
            complete: AtomicBool::new(false),
            all_leases: AtomicU64::new(if ring.members().len() == 1 { u64::MAX } else { 0 }),
            reports: Mutex::new(expected.into_iter().map(|member| (member, None)).collect()),
            involved: Involved::default(),
            my_place: ring.members().binary_search(me).ok().map(|place| place as u16),
            ring,
            addresses,
            me: me.clone(),
            since: now,
        }
    }

    /// Whether the ring has exactly these members, and the placement has the addresses of these members and `departed` nodes.
    pub(crate) fn goes_by(&self, members: &Addresses, departed: &Addresses) -> bool {
        let is_listed = |(member, address)| self.addresses.get(member) == Some(address);
        self.ring.members().iter().eq(members.keys()) && members.iter().chain(departed).all(is_listed)
    }

    /// All other nodes that may hold records: the members, and the nodes that have left.
    pub(crate) fn others(&self) -> impl Iterator<Item = (&NodeId, SocketAddr)> {
        let others = self.addresses.iter().filter(|(member, _)| **member != self.me);
        others.map(|(member, address)| (member, *address))
    }

    /// The members of the ring, with their addresses.
    pub(crate) fn members(&self) -> Vec<(NodeId, SocketAddr)> {
        let members = self.ring.members().iter();
        members.filter_map(|member| Some((member.clone(), *self.addresses.get(member)?))).collect()
    }

    /// Whether the node is a member of the ring. A node that has left is not.
    pub(crate) fn is_member(&self, member: &NodeId) -> bool {
        self.place(member).is_some()
    }

    /// The owners of the slot, in their order, with their addresses.
    pub(crate) fn owners(&self, slot: Slot) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        let owners = self.ring.owners(slot);
        owners.filter_map(|owner| Some((owner.clone(), *self.addresses.get(owner)?)))
    }

    /// Whether this node is an owner of the slot.
    pub(crate) fn owns(&self, slot: Slot) -> bool {
        self.my_place.is_some_and(|place| self.ring.owner_places(slot).contains(&place))
    }

    /// Whether this node, an owner, has all acknowledged writes of the slot according to the last reports. It may not know
    /// what the other owners have done since.
    pub(crate) fn is_synced(&self, slot: Slot) -> bool {
        let (word, bit) = (slot.index() / 64, 1 << (slot.index() % 64));
        self.out_of_sync[word].load(Ordering::Acquire) & bit == 0
    }

    /// Whether no other owner has said that this node lacks writes of the slot. A former owner may still have to bring its own.
    pub(crate) fn is_synced_with_owners(&self, slot: Slot) -> bool {
        self.is_synced(slot) || {
            let reports = self.reports.lock();
            let mut of_owners = self.ring.owners(slot).filter_map(|owner| reports.get(owner)?.as_ref());
            !of_owners.any(|report| report.out_of_sync.contains(slot))
        }
    }

    /// In how many slots another member may hold something newer.
    pub(crate) fn lacking_slots(&self) -> usize {
        self.out_of_sync.iter().map(|word| word.load(Ordering::Acquire).count_ones() as usize).sum()
    }

    /// Whether this node may answer for the slot alone: it has the leases, and the slot is in sync.
    pub(crate) fn has_read_leases(&self, slot: Slot, now: UptimeMs) -> bool {
        self.has_leases(slot, now) && self.is_synced(slot)
    }

    /// Whether this node, an owner, has the leases of all other owners of the slot.
    pub(crate) fn has_leases(&self, slot: Slot, now: UptimeMs) -> bool {
        let mut is_owner = false;
        let places = self.ring.owner_places(slot);
        if places.len() == 1 && self.all_leases.load(Ordering::Acquire) <= now.0 {
            return false;
        }
        let all_stand_by = places.iter().all(|place| {
            let is_me = Some(*place) == self.my_place;
            is_owner |= is_me;
            is_me || self.leases[usize::from(*place)].load(Ordering::Acquire) > now.0
        });
        is_owner && all_stand_by
    }

    /// Whether a lease runs that binds the member to this ring.
    pub(crate) fn has_lease_of(&self, member: &NodeId, now: UptimeMs) -> bool {
        let place = self.my_place.and(self.place(member));
        place.is_some_and(|place| self.leases[place].load(Ordering::Acquire) > now.0)
    }

    /// Whether this node may act on what a coordinator found at the reachable owners. It may not right after a ring change,
    /// nor while a member that can be heard has not reported: other nodes may still go by the former ring.
    pub(crate) fn may_act_in_failover(&self, now: UptimeMs, is_unheard: impl Fn(SocketAddr) -> bool) -> bool {
        self.is_complete()
            || now > self.since + Leases::LEASE_MS && self.have_reported(&self.reports.lock(), is_unheard)
    }

    /// Whether every member has reported, except those that `need_not`.
    fn have_reported(&self, reports: &Reports, need_not: impl Fn(SocketAddr) -> bool) -> bool {
        reports.iter().all(|(member, report)| {
            report.is_some() || self.addresses.get(member).is_some_and(|address| need_not(*address))
        })
    }

    /// Whether every member has reported, or was excused.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Acquire)
    }

    /// The members that have not reported under this ring, and so may go by another one. Empty once the ring is complete.
    pub(crate) fn without_report(&self) -> Vec<NodeId> {
        if self.is_complete() {
            return Vec::new();
        }
        let reports = self.reports.lock();
        reports.iter().filter(|(_, report)| report.is_none()).map(|(member, _)| member.clone()).collect()
    }

    /// When this node asked for the last report of a member, in microseconds since the process started.
    pub(crate) fn asked_us(&self, member: &NodeId) -> Option<u64> {
        Some(self.reports.lock().get(member)?.as_ref()?.asked_us)
    }

    /// Whether the last report of a member lists any slot.
    pub(crate) fn lacks_writes_of(&self, member: &NodeId) -> bool {
        matches!(self.reports.lock().get(member), Some(Some(report)) if !report.out_of_sync.is_empty())
    }

    /// Notes a lease that a member has granted. The lease runs from the question on, and only the slots in `out_of_sync` are out of
    /// sync. An answer to an earlier question than the last answered one comes late, and changes nothing. True if the report
    /// says anything new.
    pub(crate) fn renew(&self, member: &NodeId, out_of_sync: SlotSet, asked_us: u64) -> bool {
        // The lock is held until the lease counts. An equal report that comes at the same time is not merged again: it relies
        // on this merge.
        let mut reports = self.reports.lock();
        let mut is_new = false;
        match reports.get_mut(member) {
            Some(Some(last)) if asked_us <= last.asked_us => return false,
            Some(Some(last)) if last.out_of_sync == out_of_sync => last.asked_us = asked_us,
            Some(last) => {
                *last = Some(Report { out_of_sync, asked_us });
                is_new = true;
            }
            None => {}
        }
        if is_new && self.is_complete() {
            self.merge(&reports);
        }
        if let Some(place) = self.place(member) {
            self.leases[place].store(asked_us / 1000 + Leases::LEASE_MS, Ordering::Release);
            // Only where a slot has one owner does anybody ask for this.
            if self.ring.copies().get() == 1 {
                let mine = self.my_place.map(usize::from);
                let others = self.leases.iter().enumerate().filter(|(place, _)| Some(*place) != mine);
                let until = others.map(|(_, lease)| lease.load(Ordering::Acquire)).min();
                self.all_leases.store(until.unwrap_or(u64::MAX), Ordering::Release);
            }
        }
        is_new
    }

    /// Drops the report of a node that owns nothing, and expects no other from it. False if none was expected.
    pub(crate) fn dismiss(&self, member: &NodeId) -> bool {
        self.reports.lock().remove(member).is_some()
    }

    /// Whether the node has left, and nothing more is expected of it.
    pub(crate) fn is_dismissed(&self, member: &NodeId) -> bool {
        !self.is_member(member) && !self.reports.lock().contains_key(member)
    }

    /// Works out again which slots are out of sync for this node. The ring is complete once every member has reported or
    /// `is_excused`, and no lease that this node granted under another ring still runs (`free`). From then on each report
    /// counts at once.
    pub(crate) fn reconsider(&self, free: bool, is_excused: impl Fn(SocketAddr) -> bool) {
        let reports = self.reports.lock();
        if self.is_complete() || free && self.have_reported(&reports, is_excused) {
            self.merge(&reports);
            self.complete.store(true, Ordering::Release);
        }
    }

    fn merge(&self, reports: &Reports) {
        let mut out_of_sync = SlotSet::empty();
        reports.values().flatten().for_each(|report| out_of_sync.add(&report.out_of_sync));
        for (word, bits) in self.out_of_sync.iter().zip(out_of_sync.words()) {
            word.store(bits, Ordering::Release);
        }
    }

    fn place(&self, member: &NodeId) -> Option<usize> {
        self.ring.members().binary_search(member).ok()
    }
}

#[cfg(test)]
mod tests;
