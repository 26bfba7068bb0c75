//! Tracks the current ring, the members' addresses, and the leases that this node holds.
//!
//! Each lease comes with a *sync report*, which lists the slots in which this node may be missing writes (see
//! [`SyncState`](super::sync_state::SyncState)).
//!
//! This node can serve a slot locally while three conditions hold:
//! - Every member has either sent a sync report or timed out.
//! - No sync report lists the slot.
//! - This node holds a valid lease from each of the slot's other owners. A sole owner instead needs a lease
//!   from every other member, because any member could take over the slot.
//!
//! Invariant: every new ring starts with no leases. Leases are also discarded after this node stalls or is
//! declared dead, because other nodes may have taken over its slots.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::node::leases::granted::Leases;
use crate::ring::Ring;
use crate::types::{NodeId, Slot, SlotSet, UptimeMs};

/// The interval between heartbeats.
pub(crate) const HEARTBEAT_PERIOD: Duration = Duration::from_millis(200);
/// A member is considered unresponsive if nothing has been received from it for this long.
///
/// The timeout must exceed two heartbeat periods. A healthy member piggybacks each lease response on its next
/// heartbeat, so two responses can be up to two periods apart.
pub(crate) const SILENT_AFTER: Duration = HEARTBEAT_PERIOD
    .checked_mul(5)
    .expect("duration should not overflow")
    .checked_div(2)
    .expect("divisor should be nonzero");
/// After a ring change, this node waits for a lease from every member. It stops waiting for a member that has
/// been unresponsive for this long.
///
/// The value is roughly the time it takes to remove a failed member from the ring. Conditional writes are
/// blocked while this node waits, so they would time out if the value were larger.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_millis(1300);

/// A ring and the leases received under it. Each lease comes with a sync report, which lists the slots in
/// which this node may be missing writes.
#[derive(Debug)]
pub(crate) struct Placement {
    pub(crate) ring: Arc<Ring>,
    /// The addresses of all members, including this node, and of departed nodes that are still handing off
    /// records.
    pub(crate) addresses: Addresses,
    me: NodeId,
    /// This node's index in the ring's member list, or `None` if it is not in the ring.
    my_index: Option<u16>,
    /// The uptime at which this `Placement` took effect. All times in this module are relative to process
    /// start.
    pub(crate) since: UptimeMs,
    /// When each member's lease expires. The indices match the ring's member list.
    leases: Box<[AtomicU64]>,
    /// The earliest expiry among the leases from all other members.
    all_leases: AtomicU64,
    /// One bit per slot, set while another member may have newer records in the slot.
    out_of_sync: Box<[AtomicU64]>,
    /// Whether this node has finished waiting for the first lease from each member; see `refresh`.
    complete: AtomicBool,
    reports: Mutex<Reports>,
    pub(crate) undrained: UndrainedCache,
}

/// Node addresses by node ID.
pub(crate) type Addresses = BTreeMap<NodeId, SocketAddr>;

/// The latest `Report` from each other node. The value is `None` until the node's first lease arrives.
type Reports = BTreeMap<NodeId, Option<Report>>;

/// A member's sync report, which lists the slots in which this node may be missing writes. `requested_us`
/// is the time at which this node requested the report.
#[derive(Debug)]
struct Report {
    out_of_sync: SlotSet,
    /// The subset of `out_of_sync` in which this node may hold outdated values. In the remaining slots, it
    /// can only be missing keys.
    missed: SlotSet,
    requested_us: u64,
}

impl Placement {
    /// Creates a placement with no leases yet. `addresses` has the members of `ring`, and the nodes that have left
    /// the ring but may still hold records.
    pub(crate) fn new(me: &NodeId, ring: Ring, addresses: Addresses, now: UptimeMs) -> Placement {
        let expected = addresses.keys().filter(|member| *member != me).cloned().collect();
        Placement::with_ring(me, Arc::new(ring), addresses, expected, now)
    }

    /// Like [`Placement::new`], for a ring of all `members`, no two of which share a zone.
    pub(crate) fn without_zones(
        me: &NodeId,
        members: &Addresses,
        copies: NonZeroU8,
        now: UptimeMs,
    ) -> Placement {
        Placement::new(me, Ring::build(members.keys().cloned(), copies), members.clone(), now)
    }

    /// Returns a new `Placement` with the same ring and no leases.
    pub(crate) fn reset(&self, now: UptimeMs) -> Placement {
        let expected = self.reports.lock().keys().cloned().collect();
        // The new `Placement` must reject leases that were requested before the reset. Timestamps are in
        // whole milliseconds, so pass `now + 1` to also reject requests sent earlier in this millisecond.
        Placement::with_ring(&self.me, self.ring.clone(), self.addresses.clone(), expected, now + 1)
    }

    fn with_ring(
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
            undrained: UndrainedCache::default(),
            my_index: ring.members().binary_search(me).ok().map(|index| index as u16),
            ring,
            addresses,
            me: me.clone(),
            since: now,
        }
    }

    /// Returns all other nodes that may hold records: the ring's members and the departed nodes.
    pub(crate) fn others(&self) -> impl Iterator<Item = (&NodeId, SocketAddr)> {
        let others = self.addresses.iter().filter(|(member, _)| **member != self.me);
        others.map(|(member, address)| (member, *address))
    }

    /// The members of the ring, with their addresses.
    pub(crate) fn members(&self) -> Vec<(NodeId, SocketAddr)> {
        let members = self.ring.members().iter();
        members.filter_map(|member| Some((member.clone(), *self.addresses.get(member)?))).collect()
    }

    /// Returns `true` if `member` is in the ring. Returns `false` for departed nodes.
    pub(crate) fn is_member(&self, member: &NodeId) -> bool {
        self.index_of(member).is_some()
    }

    /// Returns the slot's owners and their addresses, primary first.
    pub(crate) fn owners(&self, slot: Slot) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        let owners = self.ring.owners(slot);
        owners.filter_map(|owner| Some((owner.clone(), *self.addresses.get(owner)?)))
    }

    /// Whether this node is an owner of the slot.
    pub(crate) fn owns(&self, slot: Slot) -> bool {
        self.my_index.is_some_and(|index| self.ring.owner_indices(slot).contains(&index))
    }

    /// Returns `true` if the members' latest lease responses show that this node has every acknowledged write
    /// in `slot`. Writes made after those responses are not covered. Only meaningful if this node owns the
    /// slot.
    pub(crate) fn is_synced(&self, slot: Slot) -> bool {
        let (word, bit) = (slot.index() / 64, 1 << (slot.index() % 64));
        self.out_of_sync[word].load(Ordering::Acquire) & bit == 0
    }

    /// Returns `true` if no current owner of `slot` reports that this node may be missing writes in it.
    /// Unlike `is_synced`, this ignores former owners that are still handing off records.
    pub(crate) fn is_synced_with_owners(&self, slot: Slot) -> bool {
        self.is_synced(slot) || {
            let reports = self.reports.lock();
            let mut owner_reports = self.ring.owners(slot).filter_map(|owner| reports.get(owner)?.as_ref());
            !owner_reports.any(|report| report.out_of_sync.contains(slot))
        }
    }

    /// The number of slots in which another member may have newer records.
    pub(crate) fn out_of_sync_slots(&self) -> usize {
        self.out_of_sync.iter().map(|word| word.load(Ordering::Acquire).count_ones() as usize).sum()
    }

    /// Returns `true` if this node can serve `slot` locally: it holds valid leases for the slot and is not
    /// missing any writes in the slot.
    pub(crate) fn has_read_leases(&self, slot: Slot, now: UptimeMs) -> bool {
        self.has_leases(slot, now) && self.is_synced(slot)
    }

    /// Whether this node owns the slot and holds a valid lease from each of its other owners.
    pub(crate) fn has_leases(&self, slot: Slot, now: UptimeMs) -> bool {
        let mut is_owner = false;
        let indexes = self.ring.owner_indices(slot);
        if indexes.len() == 1 && self.all_leases.load(Ordering::Acquire) <= now.0 {
            return false;
        }
        let all_granted = indexes.iter().all(|index| {
            let is_me = Some(*index) == self.my_index;
            is_owner |= is_me;
            is_me || self.leases[usize::from(*index)].load(Ordering::Acquire) > now.0
        });
        is_owner && all_granted
    }

    /// Returns the last time that this node was known to be up to date in `slot`, or `None` if unknown.
    ///
    /// A lease from another owner confirms that this node was up to date at the time of the lease request.
    /// The result is the earliest request time among the slot's leases.
    pub(crate) fn confirmed_at(&self, slot: Slot, now: UptimeMs) -> Option<UptimeMs> {
        if !self.is_complete() || !self.owns(slot) || self.has_missed(slot) {
            return None;
        }
        let others = self.ring.owner_indices(slot).iter().filter(|index| Some(**index) != self.my_index);
        let expiries = others.map(|index| self.leases[usize::from(*index)].load(Ordering::Acquire));
        let expiry = expiries.min().unwrap_or_else(|| self.all_leases.load(Ordering::Acquire));
        expiry.checked_sub(Leases::LEASE_MS).map(|requested| now.min(UptimeMs(requested)))
    }

    /// Returns whether this node may hold outdated values in `slot`, according to any member's report.
    pub(crate) fn has_missed(&self, slot: Slot) -> bool {
        !self.is_synced(slot)
            && self.reports.lock().values().flatten().any(|report| report.missed.contains(slot))
    }

    /// Returns the slots in which this node may have missed writes, as reported by `member` with its latest
    /// lease.
    pub(crate) fn missed_from(&self, member: &NodeId) -> SlotSet {
        let reports = self.reports.lock();
        reports.get(member).and_then(Option::as_ref).map(|report| report.missed.clone()).unwrap_or_default()
    }

    /// Returns `true` if this node holds a valid lease from `member`. The lease is the member's promise not
    /// to serve requests under a different ring.
    pub(crate) fn has_lease_from(&self, member: &NodeId, now: UptimeMs) -> bool {
        let index = self.my_index.and(self.index_of(member));
        index.is_some_and(|index| self.leases[index].load(Ordering::Acquire) > now.0)
    }

    /// Returns `true` if this node is allowed to serve a *failover* request, which does not require the
    /// slot's leases. A failover request is a retry: the coordinator sends it after collecting the key's
    /// records from the reachable owners.
    ///
    /// Right after a ring change, other nodes could still be serving the key under the previous ring.
    /// Failover requests are therefore allowed only in these cases:
    /// - [`Placement::is_complete`] is `true`.
    /// - The ring change is more than one lease duration old, and every responsive member has granted a lease
    ///   for this ring. `is_silent` identifies the unresponsive members.
    pub(crate) fn may_act_in_failover(&self, now: UptimeMs, is_silent: impl Fn(SocketAddr) -> bool) -> bool {
        self.is_complete()
            || now > self.since + Leases::LEASE_MS && self.have_reported(&self.reports.lock(), is_silent)
    }

    /// Returns `true` if every other node has granted a lease for this ring. Skips the nodes for which
    /// `is_exempt` returns `true`.
    fn have_reported(&self, reports: &Reports, is_exempt: impl Fn(SocketAddr) -> bool) -> bool {
        reports.iter().all(|(member, report)| {
            report.is_some() || self.addresses.get(member).is_some_and(|address| is_exempt(*address))
        })
    }

    /// Whether this node has finished waiting for the other members to confirm this ring. A member confirms
    /// the ring by granting a lease for it. Unresponsive members time out; see `refresh`.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Acquire)
    }

    /// Returns the nodes that have not yet granted this node a lease for this ring. They may be using another
    /// ring. Returns an empty list once this node has stopped waiting for them (`is_complete`).
    pub(crate) fn without_report(&self) -> Vec<NodeId> {
        if self.is_complete() {
            return Vec::new();
        }
        let reports = self.reports.lock();
        reports.iter().filter(|(_, report)| report.is_none()).map(|(member, _)| member.clone()).collect()
    }

    /// Returns the request time of the latest lease from `member`, in microseconds of this node's uptime.
    pub(crate) fn requested_us(&self, member: &NodeId) -> Option<u64> {
        Some(self.reports.lock().get(member)?.as_ref()?.requested_us)
    }

    /// Whether `member` reported, with its latest lease, that this node may be missing writes.
    pub(crate) fn is_behind(&self, member: &NodeId) -> bool {
        matches!(self.reports.lock().get(member), Some(Some(report)) if !report.out_of_sync.is_empty())
    }

    /// Records a lease granted by `member`, and replaces the member's `Report` with the one that came with
    /// the lease. The lease period starts at `requested_us`. Out-of-order responses are ignored.
    ///
    /// Returns `true` if this is the member's first report, or if `out_of_sync` changed.
    pub(crate) fn renew(
        &self,
        member: &NodeId,
        out_of_sync: SlotSet,
        missed: SlotSet,
        requested_us: u64,
    ) -> bool {
        // Other threads read `leases` and `out_of_sync` without locking, so `out_of_sync` must be updated
        // before the lease is stored. Hold the lock across both steps. Otherwise, a concurrent `renew` with
        // an identical report could store its lease while this call is still updating `out_of_sync`.
        let mut reports = self.reports.lock();
        let mut is_new = false;
        match reports.get_mut(member) {
            Some(Some(last)) if requested_us <= last.requested_us => return false,
            Some(Some(last)) if last.out_of_sync == out_of_sync => {
                (last.missed, last.requested_us) = (missed, requested_us);
            }
            Some(last) => {
                *last = Some(Report { out_of_sync, missed, requested_us });
                is_new = true;
            }
            None => {}
        }
        if is_new && self.is_complete() {
            self.merge(&reports);
        }
        if let Some(index) = self.index_of(member) {
            self.leases[index].store(requested_us / 1000 + Leases::LEASE_MS, Ordering::Release);
            // `all_leases` is only needed with `--copies 1`; see `has_leases`.
            if self.ring.copies().get() == 1 {
                let mine = self.my_index.map(usize::from);
                let others = self.leases.iter().enumerate().filter(|(index, _)| Some(*index) != mine);
                let until = others.map(|(_, lease)| lease.load(Ordering::Acquire)).min();
                self.all_leases.store(until.unwrap_or(u64::MAX), Ordering::Release);
            }
        }
        is_new
    }

    /// Stops waiting for a former member to hand off its records, and discards the member's `Report`. Returns
    /// `false` if this node was not waiting for the member.
    pub(crate) fn remove_departed(&self, member: &NodeId) -> bool {
        self.reports.lock().remove(member).is_some()
    }

    /// Whether `member` has left the ring, and this node has stopped waiting for the member to hand off its
    /// records.
    pub(crate) fn is_removed(&self, member: &NodeId) -> bool {
        !self.is_member(member) && !self.reports.lock().contains_key(member)
    }

    /// Recomputes the slots in which this node may be missing writes, from the members' `Report`s.
    ///
    /// A new `Placement` assumes that writes are missing in every slot. It starts using the reports once both
    /// of these conditions hold:
    /// - Every member has either sent a report or timed out.
    /// - `is_unbound` is `true`, which means that no member still uses this node's leases for other rings.
    ///
    /// From then on, `is_complete` is `true`, and each new report takes effect immediately.
    pub(crate) fn refresh(&self, is_unbound: bool, has_timed_out: impl Fn(SocketAddr) -> bool) {
        let reports = self.reports.lock();
        if self.is_complete() || is_unbound && self.have_reported(&reports, has_timed_out) {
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

    fn index_of(&self, member: &NodeId) -> Option<usize> {
        self.ring.members().binary_search(member).ok()
    }
}

/// For each slot, caches the members that may hold its records: the owners, and any node that has not
/// finished its handoff. A coordinator can then look for a key's newest record without querying the whole
/// cluster.
///
/// The coordinator builds a slot's list by querying all members once. It uses the list for `SILENT_AFTER`,
/// measured from the start of those queries.
#[derive(Debug, Default)]
pub(crate) struct UndrainedCache(Mutex<BTreeMap<Slot, (Vec<NodeId>, UptimeMs)>>);

impl UndrainedCache {
    /// Removes the entries that are older than one lease duration. Returns true if any remain.
    pub(crate) fn expire(&self, now: UptimeMs) -> bool {
        let mut slots = self.0.lock();
        slots.retain(|_, (_, at)| now < *at + Leases::LEASE_MS);
        !slots.is_empty()
    }

    /// Returns the cached list of members that may still hold records in `slot`, and the time at which this
    /// node started building the list.
    pub(crate) fn get(&self, slot: Slot) -> Option<(Vec<NodeId>, UptimeMs)> {
        self.0.lock().get(&slot).cloned()
    }

    pub(crate) fn insert(&self, slot: Slot, members: Vec<NodeId>, started: UptimeMs) {
        self.0.lock().insert(slot, (members, started));
    }
}

#[cfg(test)]
mod tests;
