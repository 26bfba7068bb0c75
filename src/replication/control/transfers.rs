//! Which slots this node learns, and when (rules 8 and 9).
//!
//! Invariant: at most [`Config::batch_slots`](crate::Config::batch_slots) transfers are incomplete.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use shoal_types::{Slot, UptimeMs};

use super::cluster::Cluster;
use super::message::Memory;
use crate::local::Command;
use crate::{Row, Status, View};

#[derive(Clone, Debug, Hash)]
pub(super) struct Transfers {
    queued: BTreeMap<Slot, Row>,
    running: BTreeSet<Slot>,
    complete: BTreeSet<Slot>,
    /// The slots that this node owns only because the ring has shrunk, and has not copied yet. Their
    /// transfers are *repairs*.
    inherited: BTreeSet<Slot>,
    /// The slots with a key that has not fit. They start after all others.
    postponed: BTreeSet<Slot>,
    pub(super) memory: Memory,
    /// Until then, a node that has gone may be restarting, so it is too early to evict for its
    /// slots.
    pub(super) repair_at: UptimeMs,
}

impl Transfers {
    pub(super) fn new() -> Transfers {
        Transfers {
            queued: BTreeMap::new(),
            running: BTreeSet::new(),
            complete: BTreeSet::new(),
            inherited: BTreeSet::new(),
            postponed: BTreeSet::new(),
            memory: Memory::Free,
            repair_at: UptimeMs::default(),
        }
    }

    pub(super) fn is_learning(&self, slot: Slot) -> bool {
        self.running.contains(&slot) || self.complete.contains(&slot)
    }

    pub(super) fn is_pending(&self, slot: Slot) -> bool {
        self.is_learning(slot) || self.queued.contains_key(&slot)
    }

    /// Notes what changes when `view` replaces that of the `cluster`.
    pub(super) fn follow_view(&mut self, cluster: &Cluster, view: &View) {
        let is_owned = |view: &View, slot: Slot| view.owners(slot).contains(&cluster.me());
        self.inherited.retain(|slot| is_owned(view, *slot));
        self.postponed.retain(|slot| is_owned(view, *slot));

        match view.ring_size().cmp(&cluster.view.ring_size()) {
            Ordering::Less => {
                self.repair_at = cluster.now + cluster.config.repair_delay_ms;
                let slots = view.slots_of(cluster.me());
                self.inherited
                    .extend(slots.filter(|slot| !is_owned(&cluster.view, *slot)));
            }
            Ordering::Greater => self.repair_at = cluster.now,
            Ordering::Equal => {}
        }
    }

    pub(super) fn postpone(&mut self, slot: Slot) {
        self.postponed.insert(slot);
    }

    /// Starts or continues the transfer of a slot that this node should hold, or gives it up for
    /// now.
    pub(super) fn pursue(&mut self, cluster: &mut Cluster, slot: Slot, row: &Row) {
        let is_unreachable = !cluster.may_elect()
            || cluster.is_silent(row.primary())
            || row.isr.iter().any(|node| cluster.is_cut_off(*node));
        if is_unreachable || !(self.complete.contains(&slot) || self.has_room(cluster, slot, row)) {
            return self.stop(cluster, slot);
        }
        if !self.is_pending(slot) {
            self.queued.insert(slot, row.clone());
        }
    }

    pub(super) fn stop(&mut self, cluster: &mut Cluster, slot: Slot) {
        self.queued.remove(&slot);
        if self.running.remove(&slot) || self.complete.remove(&slot) {
            cluster.command(slot, Command::StopLearning);
        }
    }

    pub(super) fn complete(&mut self, cluster: &mut Cluster, slot: Slot) {
        if self.running.remove(&slot) {
            self.complete.insert(slot);
            self.inherited.remove(&slot);
            self.postponed.remove(&slot);
            self.start_queued(cluster);
        }
    }

    pub(super) fn start_queued(&mut self, cluster: &mut Cluster) {
        while self.running.len() < cluster.config.batch_slots
            && let Some((slot, row)) = self.pop_next()
        {
            self.running.insert(slot);
            cluster.command(slot, Command::Learn(row));
        }
    }

    /// Returns whether the slot may be copied now.
    pub(super) fn has_room(&self, cluster: &Cluster, slot: Slot, row: &Row) -> bool {
        let is_due = self.memory == Memory::Free
            || cluster.now >= self.repair_at
            || is_last_chance(cluster, row);
        is_due && self.fits(cluster, self.memory, slot, row)
    }

    /// Returns whether the slot may take that `memory`. A repair leaves room for writes. A node that
    /// starts, or gets its own slots back, does not, so that a full cluster can be upgraded.
    pub(super) fn fits(&self, cluster: &Cluster, memory: Memory, slot: Slot, row: &Row) -> bool {
        match memory {
            Memory::Free | Memory::Evicting => true,
            Memory::Tight => !self.inherited.contains(&slot) || is_last_chance(cluster, row),
            Memory::Exhausted => false,
        }
    }

    fn pop_next(&mut self) -> Option<(Slot, Row)> {
        let mut slots = self.queued.keys();
        let slot = match slots.find(|slot| !self.postponed.contains(slot)) {
            Some(slot) => *slot,
            None if self.running.is_subset(&self.postponed) => *self.queued.keys().next()?,
            None => return None,
        };
        self.queued.remove_entry(&slot)
    }
}

/// Returns whether all replicas of a slot are about to go.
fn is_last_chance(cluster: &Cluster, row: &Row) -> bool {
    row.isr
        .iter()
        .all(|node| cluster.view.status(*node) != Some(Status::Alive))
}
