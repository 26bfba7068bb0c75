//! A map from slots with constant-time lookups, because a tick can look up every slot.
//!
//! It is a sparse set (Briggs and Torczon 1993). Invariant: `places` has the index of each element
//! of `entries`.

use std::hash::{Hash, Hasher};

use shoal_types::Slot;

/// The place of a slot without an entry. It is beyond all entries.
const ABSENT: u16 = u16::MAX;

#[derive(Clone, Debug)]
pub(super) struct SlotMap<V> {
    places: Box<[u16]>,
    entries: Vec<(Slot, V)>,
}

impl<V> SlotMap<V> {
    pub(super) fn new(slots: usize) -> SlotMap<V> {
        SlotMap {
            places: vec![ABSENT; slots].into(),
            entries: Vec::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the slots in ascending order.
    pub(super) fn slots(&self) -> Vec<Slot> {
        let present = self
            .places
            .iter()
            .filter_map(|place| self.entries.get(usize::from(*place)));
        present
            .map(|(slot, _)| *slot)
            .take(self.entries.len())
            .collect()
    }

    pub(super) fn get(&self, slot: Slot) -> Option<&V> {
        self.entries
            .get(usize::from(self.places[slot.index()]))
            .map(|(_, value)| value)
    }

    pub(super) fn get_mut(&mut self, slot: Slot) -> Option<&mut V> {
        self.entries
            .get_mut(usize::from(self.places[slot.index()]))
            .map(|(_, value)| value)
    }

    pub(super) fn get_or_insert_with(&mut self, slot: Slot, new: impl FnOnce() -> V) -> &mut V {
        let place = &mut self.places[slot.index()];
        if *place == ABSENT {
            *place = self.entries.len() as u16;
            self.entries.push((slot, new()));
        }
        &mut self.entries[usize::from(*place)].1
    }

    pub(super) fn remove(&mut self, slot: Slot) -> Option<V> {
        let place = std::mem::replace(&mut self.places[slot.index()], ABSENT);
        if place == ABSENT {
            return None;
        }
        let (_, value) = self.entries.swap_remove(place.into());
        if let Some((moved, _)) = self.entries.get(usize::from(place)) {
            self.places[moved.index()] = place;
        }
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(2 * self.entries.len());
        }
        Some(value)
    }
}

/// The hash does not depend on the order of insertion.
impl<V: Hash> Hash for SlotMap<V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for place in &self.places {
            self.entries.get(usize::from(*place)).hash(state);
        }
    }
}
