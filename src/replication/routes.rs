//! What the request path needs from [`Control`](crate::Control): where each slot is, and whether
//! this node may serve it (rule 4 of [`views`](crate::views)).
//!
//! Invariant: updates take effect in the order of `Control`'s outputs, and before any later output.

use std::collections::BTreeMap;

use shoal_types::{Demand, Room, Slot, UptimeMs, prefetch};

use crate::logs::Refusal;
use crate::{Condition, Config, Instance, Row};

/// A change of the [`Routes`].
#[derive(Clone, Debug, Hash)]
pub enum Update {
    /// A slot has a new row. Its primary serves a round trip later, and does not announce that, so
    /// a coordinator also needs a timer for its retries.
    Row(Slot, Row),
    /// This node starts or stops serving a slot.
    Serving(Slot, bool),
    /// The short lease from another node lasts until the given time.
    Lease(Instance, UptimeMs),
    /// The long lease lasts until the given time.
    LongLease(UptimeMs),
    /// What another node has left for writes.
    Room(Instance, Room),
    /// A node is forgotten.
    Forget(Instance),
}

/// The copy of the slot table and the leases that the threads of the request path share.
#[derive(Clone, Debug, Hash)]
pub struct Routes {
    config: Config,
    /// Each row, and whether this node serves it.
    slots: Vec<(Option<Row>, bool)>,
    leases: BTreeMap<Instance, UptimeMs>,
    long_lease: UptimeMs,
    rooms: BTreeMap<Instance, Room>,
}

impl Routes {
    /// Creates the routes of a node that knows no row.
    pub fn new(config: Config) -> Routes {
        let slots = vec![(None, false); config.slots];
        Routes {
            config,
            slots,
            leases: BTreeMap::new(),
            long_lease: UptimeMs::default(),
            rooms: BTreeMap::new(),
        }
    }

    /// Applies an update from [`Output::Publish`](crate::views::Output::Publish).
    pub fn apply(&mut self, update: Update) {
        match update {
            Update::Row(slot, row) => self.slots[slot.index()].0 = Some(row),
            Update::Serving(slot, is_serving) => self.slots[slot.index()].1 = is_serving,
            Update::Lease(node, until) => _ = self.leases.insert(node, until),
            Update::LongLease(until) => self.long_lease = until,
            Update::Room(node, Room::UNLIMITED) => _ = self.rooms.remove(&node),
            Update::Room(node, room) => _ = self.rooms.insert(node, room),
            Update::Forget(node) => {
                self.leases.remove(&node);
                self.rooms.remove(&node);
            }
        }
    }

    /// Returns a slot's row in the installed view. Writes go to its primary, and reads to
    /// any member.
    pub fn row(&self, slot: Slot) -> Option<&Row> {
        self.slots[slot.index()].0.as_ref()
    }

    /// Starts to load a slot's route into the CPU's cache.
    #[inline]
    pub fn prefetch(&self, slot: Slot) {
        prefetch(&self.slots[slot.index()]);
    }

    /// Returns whether this node is a member of the slot's active epoch, with or without the
    /// leases.
    pub fn is_serving(&self, slot: Slot) -> bool {
        self.slots[slot.index()].1
    }

    /// Returns whether this node's replica has every acknowledged write. To read a key, use
    /// [`Logs::can_read`](crate::Logs::can_read), which also knows about the log and evictions.
    pub fn is_current(&self, now: UptimeMs, slot: Slot) -> bool {
        let (Some(row), true) = &self.slots[slot.index()] else {
            return false;
        };
        let needs_all = self.config.has(Condition::LeaseFromAll) || row.primary() == self.config.me;
        let grantors = if needs_all {
            &row.isr[..]
        } else {
            &row.isr[..1]
        };
        now < self.long_lease && grantors.iter().all(|node| self.has_lease(now, *node))
    }

    /// A write also reads, and a later epoch can return its result without the acknowledgments of
    /// this one.
    pub(crate) fn check_write(&self, now: UptimeMs, slot: Slot) -> Result<(), Refusal> {
        let may_run = if self.config.has(Condition::WriteNeedsLeases) {
            self.is_current(now, slot)
        } else {
            self.is_serving(slot)
        };
        if may_run {
            Ok(())
        } else {
            Err(Refusal::NotPrimary)
        }
    }

    /// Returns whether the slot's other members have room for a write.
    pub(crate) fn admits(&self, slot: Slot, demand: Demand) -> bool {
        let members = self.row(slot).into_iter().flat_map(|row| row.isr.iter());
        members
            .filter_map(|node| self.rooms.get(node))
            .all(|room| room.admits(demand))
    }

    fn has_lease(&self, now: UptimeMs, node: Instance) -> bool {
        node == self.config.me || self.leases.get(&node).is_some_and(|until| now < *until)
    }
}
