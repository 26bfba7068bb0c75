//! Rule 2: the results of writes that may still be retried. Source: Lee et al. 2015, "Implementing
//! Linearizability at Large Scale and Low Latency" (RIFL).
//!
//! Invariant: a write in the log of a replica has its result here, or its coordinator has finished
//! it.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};

use shoal_types::Slot;

use super::message::{Completion, Payload, RequestId};
use crate::Instance;

/// The capacity, in results, that an empty window may keep.
const SPARE_RESULTS_MAX: usize = 32;

/// The results of one shard.
#[derive(Clone, Debug, Hash)]
pub(super) struct Results<P: Payload> {
    coordinators: BTreeMap<Instance, Window<P>>,
    bytes: usize,
}

/// The results of one coordinator.
#[derive(Clone, Debug)]
struct Window<P: Payload> {
    watermark: u64,
    /// The number, slot and place of each result, sorted. The requests of large batches arrive far
    /// out of order, and the results themselves are too large to shift.
    index: VecDeque<(u64, Slot, u32)>,
    places: Vec<Option<Completion<P>>>,
    vacant: Vec<u32>,
    bytes: usize,
    /// Whether the last sweep did not know the coordinator, and it has not been heard of since.
    is_orphaned: bool,
}

impl<P: Payload> Results<P> {
    pub(super) fn new() -> Self {
        Results {
            coordinators: BTreeMap::new(),
            bytes: 0,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether a coordinator may add a result. It always gets its share of the bound, even
    /// if one that has crashed holds the rest.
    pub(super) fn has_room(&self, coordinator: Instance, bytes_max: usize) -> bool {
        let is_within_share =
            |window: &Window<P>| window.bytes < bytes_max / self.coordinators.len();
        self.bytes < bytes_max
            || self
                .coordinators
                .get(&coordinator)
                .is_none_or(is_within_share)
    }

    pub(super) fn get(&self, slot: Slot, id: RequestId) -> Option<&Completion<P>> {
        let window = self.coordinators.get(&id.coordinator)?;
        let (.., place) = window.index[window.search(id.number, slot).ok()?];
        window.places[place as usize].as_ref()
    }

    pub(super) fn insert(&mut self, slot: Slot, completion: &Completion<P>) {
        self.update(completion.id.coordinator, |window| {
            window.raise_watermark(completion.watermark);
            window.insert(slot, completion);
        });
    }

    /// Frees the results below a coordinator's watermark, and returns the highest one so far.
    pub(super) fn raise_watermark(&mut self, coordinator: Instance, watermark: u64) -> u64 {
        self.update(coordinator, |window| window.raise_watermark(watermark))
            .watermark
    }

    /// Frees the capacity that a coordinator's burst has left. Doing so after each batch would cost
    /// page faults.
    pub(super) fn shrink(&mut self, coordinator: Instance) {
        self.update(coordinator, |window| {
            if window.places.capacity() > SPARE_RESULTS_MAX + 4 * window.index.len() {
                let old = std::mem::replace(window, Window::at(window.watermark));
                for (slot, completion) in old.iter() {
                    window.insert(slot, completion);
                }
            }
        });
    }

    pub(super) fn of_slot(&self, slot: Slot) -> impl Iterator<Item = &Completion<P>> {
        let all = self.coordinators.values().flat_map(Window::iter);
        all.filter(move |(other, _)| *other == slot)
            .map(|(_, completion)| completion)
    }

    pub(super) fn remove_slot(&mut self, slot: Slot) {
        for window in self.coordinators.values_mut() {
            window.remove_slot(slot);
        }
        self.recount();
    }

    /// Frees the coordinators that two sweeps in a row have not known.
    pub(super) fn sweep(&mut self, known: &[Instance]) {
        self.coordinators.retain(|coordinator, window| {
            let was_orphaned =
                std::mem::replace(&mut window.is_orphaned, !known.contains(coordinator));
            !(was_orphaned && window.is_orphaned)
        });
        self.recount();
    }

    fn update(&mut self, coordinator: Instance, change: impl FnOnce(&mut Window<P>)) -> &Window<P> {
        let window = self
            .coordinators
            .entry(coordinator)
            .or_insert_with(|| Window::at(0));
        self.bytes -= window.bytes;
        change(window);
        self.bytes += window.bytes;
        window
    }

    fn recount(&mut self) {
        self.bytes = self.coordinators.values().map(|window| window.bytes).sum();
    }
}

impl<P: Payload> Window<P> {
    fn at(watermark: u64) -> Self {
        Window {
            watermark,
            index: VecDeque::new(),
            places: Vec::new(),
            vacant: Vec::new(),
            bytes: 0,
            is_orphaned: false,
        }
    }

    fn iter(&self) -> impl Iterator<Item = (Slot, &Completion<P>)> {
        self.index
            .iter()
            .filter_map(|(_, slot, place)| Some((*slot, self.places[*place as usize].as_ref()?)))
    }

    fn search(&self, number: u64, slot: Slot) -> Result<usize, usize> {
        if self
            .index
            .back()
            .is_none_or(|(last, last_slot, _)| (*last, *last_slot) < (number, slot))
        {
            return Err(self.index.len());
        }
        self.index
            .binary_search_by_key(&(number, slot), |(number, slot, _)| (*number, *slot))
    }

    fn insert(&mut self, slot: Slot, completion: &Completion<P>) {
        let number = completion.id.number;
        if number >= self.watermark
            && let Err(rank) = self.search(number, slot)
        {
            let place = self.vacant.pop().unwrap_or_else(|| {
                self.places.push(None);
                self.index.len() as u32
            });
            self.places[place as usize] = Some(completion.clone());
            self.index.insert(rank, (number, slot, place));
            self.bytes += bytes(completion);
        }
    }

    fn raise_watermark(&mut self, watermark: u64) {
        self.is_orphaned = false;
        self.watermark = self.watermark.max(watermark);
        while let Some(&(.., place)) = self
            .index
            .front()
            .filter(|(number, ..)| *number < watermark)
        {
            self.index.pop_front();
            self.free(place);
        }
    }

    fn remove_slot(&mut self, slot: Slot) {
        let mut index = std::mem::take(&mut self.index);
        for (_, other, place) in &index {
            if *other == slot {
                self.free(*place);
            }
        }
        index.retain(|(_, other, _)| *other != slot);
        self.index = index;
    }

    fn free(&mut self, place: u32) {
        self.bytes -= self.places[place as usize].as_ref().map_or(0, bytes);
        self.places[place as usize] = None;
        self.vacant.push(place);
    }
}

/// The places do not matter, so the model checker need not tell them apart.
impl<P: Payload> Hash for Window<P> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.watermark, self.is_orphaned, self.index.len()).hash(hasher);
        for result in self.iter() {
            result.hash(hasher);
        }
    }
}

fn bytes<P: Payload>(completion: &Completion<P>) -> usize {
    size_of::<(Slot, Completion<P>)>() + P::reply_bytes(&completion.reply)
}
