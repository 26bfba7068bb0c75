//! Which slots this node learns, and when (rules 8 and 9).
//!
//! Invariant: at most [`Config::batch_slots`](crate::Config::batch_slots) transfers are incomplete.

use std::collections::{BTreeMap, BTreeSet};

use shoal_types::{Slot, UptimeMs};

use super::cluster::Cluster;
use super::message::Memory;
use crate::local::Command;
use crate::{Row, Status};

#[derive(Clone, Debug, Hash)]
pub(super) struct Transfers {
    queued: BTreeMap<Slot, Row>,
    running: BTreeSet<Slot>,
    complete: BTreeSet<Slot>,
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

    /// Starts or continues the transfer of a slot that this node should hold, or gives it up for
    /// now.
    pub(super) fn pursue(&mut self, cluster: &mut Cluster, slot: Slot, row: &Row) {
        let is_unreachable = !cluster.may_elect()
            || cluster.is_silent(row.primary())
            || row.isr.iter().any(|node| cluster.is_cut_off(*node));
        if is_unreachable || !(self.complete.contains(&slot) || self.has_room(cluster, row)) {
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
            self.start_queued(cluster);
        }
    }

    pub(super) fn start_queued(&mut self, cluster: &mut Cluster) {
        while self.running.len() < cluster.config.batch_slots
            && let Some((slot, row)) = self.queued.pop_first()
        {
            self.running.insert(slot);
            cluster.command(slot, Command::Learn(row));
        }
    }

    pub(super) fn has_room(&self, cluster: &Cluster, row: &Row) -> bool {
        let is_last_chance = || {
            row.isr
                .iter()
                .all(|node| cluster.view.status(*node) != Some(Status::Alive))
        };
        match self.memory {
            Memory::Free => true,
            Memory::Evicting | Memory::Tight => cluster.now >= self.repair_at || is_last_chance(),
            Memory::Exhausted | Memory::Full => false,
        }
    }
}
