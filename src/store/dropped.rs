//! The entries that a shard has dropped by itself. The caller replicates them as deletes.
//!
//! One large value can displace 100,000 small entries, and their deletes would take several times
//! the memory that they free. Most of such a burst is therefore *deferred*: packed until the caller
//! has room for it, or looks for the key. To the other replicas, that is the same as a later
//! eviction.
//!
//! Invariant: a key is not reported if it has been put since it was dropped.

use std::collections::{BTreeMap, HashMap};

use bytes::{Buf, BufMut};
use serde::{Deserialize, Serialize};
use shoal_types::{Key, Position, Slot, Version, is_injected};

/// The capacity that an empty queue keeps, so that steady eviction does not allocate.
const KEPT_CAPACITY: usize = 64;
/// While the queue is this long, further reports are deferred.
const QUEUED_MAX: usize = 256;
/// Likewise for the total length of its keys, each of which is copied into a frame.
const QUEUED_BYTES_MAX: usize = 64 << 10;
/// A page of deferred reports is split at this size. Each miss searches one page.
const PAGE_BYTES: usize = 4 << 10;
/// The size of a packed report before its key.
const HEADER_BYTES: usize = 23;

/// An entry that the store has evicted, freed after its expiration, or not been able to keep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dropped {
    /// The entry's key.
    pub key: Key,
    /// The entry's version.
    pub version: Version,
    /// Why it was dropped.
    pub reason: DropReason,
}

/// Why a store has dropped an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DropReason {
    /// It was evicted after it had been unused for that many milliseconds.
    Evicted(u64),
    /// It had expired.
    Expired,
    /// The store has no room for an entry of its size.
    TooLarge,
}

#[derive(Default)]
pub(super) struct DroppedQueue {
    queue: Vec<Dropped>,
    /// For each canceled key, the index in `queue` from which its reports count.
    canceled: HashMap<Key, usize>,
    /// Each page has the reports from its position up to that of the next page, in no order.
    deferred: BTreeMap<Position, Vec<u8>>,
}

impl Dropped {
    fn pack(&self, out: &mut Vec<u8>) {
        out.put_u64(self.version.time());
        out.put_u32(self.version.tiebreaker());
        let (tag, idle_ms) = match self.reason {
            DropReason::Evicted(idle_ms) => (0, idle_ms),
            DropReason::Expired => (1, 0),
            DropReason::TooLarge => (2, 0),
        };
        out.put_u8(tag);
        out.put_u64(idle_ms);
        out.put_u16(self.key.as_bytes().len() as u16);
        out.put_slice(self.key.as_bytes());
    }

    fn unpack(mut packed: &[u8]) -> Dropped {
        let version = Version::new(packed.get_u64(), packed.get_u32());
        let reason = match (packed.get_u8(), packed.get_u64()) {
            (0, idle_ms) => DropReason::Evicted(idle_ms),
            (1, _) => DropReason::Expired,
            _ => DropReason::TooLarge,
        };
        let key =
            Key::from_bytes(&packed[size_of::<u16>()..]).expect("a stored key should be valid");
        Dropped {
            key,
            version,
            reason,
        }
    }
}

impl DroppedQueue {
    pub(super) fn push(&mut self, key: Key, version: Version, reason: DropReason) {
        let queued_max = QUEUED_MAX.min(QUEUED_BYTES_MAX / key.as_bytes().len());
        let dropped = Dropped {
            key,
            version,
            reason,
        };
        if self.queue.len() < queued_max && !is_injected("late-evictions") {
            return self.queue.push(dropped);
        }
        let page = self
            .deferred
            .entry(self.page_of(dropped.key.position()))
            .or_default();
        dropped.pack(page);
        if page.len() >= PAGE_BYTES {
            let upper = split(page);
            self.deferred.extend(upper);
        }
    }

    #[inline]
    pub(super) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Queues one page of deferred reports.
    pub(super) fn recall_some(&mut self) {
        if let Some((_, page)) = self.deferred.pop_first() {
            self.queue.extend(reports(&page).map(Dropped::unpack));
        }
    }

    /// Queues the pages that may have deferred reports of a slot.
    pub(super) fn recall_slot(&mut self, slot: Slot) {
        let first = self.page_of(
            Position::first_of(slot.index()).expect("a slot should have a first position"),
        );
        while let Some((&start, page)) = self.deferred.range(first..).next()
            && start.slot() <= slot.index()
        {
            self.queue.extend(reports(page).map(Dropped::unpack));
            self.deferred.remove(&start);
        }
    }

    /// Queues the deferred report of `key`, if there is one.
    pub(super) fn recall_key(&mut self, key: &Key) {
        let report = self.take_deferred(key);
        self.queue.extend(report);
    }

    pub(super) fn take_deferred(&mut self, key: &Key) -> Option<Dropped> {
        let (_, page) = self.deferred.range_mut(..=key.position()).next_back()?;
        let mut end = 0;
        let report = reports(page).find(|report| {
            end += report.len();
            report[HEADER_BYTES..] == *key.as_bytes()
        })?;
        let start = end - report.len();
        Some(Dropped::unpack(page.drain(start..end).as_slice()))
    }

    /// Withdraws any report of `key`.
    pub(super) fn cancel(&mut self, key: &Key) {
        self.take_deferred(key);
        if !self.queue.is_empty() {
            self.canceled.insert(key.clone(), self.queue.len());
        }
    }

    #[inline]
    pub(super) fn drain_into(&mut self, out: &mut Vec<Dropped>) {
        if self.queue.is_empty() {
            return;
        }
        for (index, dropped) in self.queue.drain(..).enumerate() {
            if self
                .canceled
                .get(&dropped.key)
                .is_none_or(|first| *first <= index)
            {
                out.push(dropped);
            }
        }
        self.queue.shrink_to(KEPT_CAPACITY);
        self.canceled.clear();
        self.canceled.shrink_to(KEPT_CAPACITY);
    }

    fn page_of(&self, position: Position) -> Position {
        self.deferred
            .range(..=position)
            .next_back()
            .map_or(Position::START, |(start, _)| *start)
    }
}

/// Iterates over the packed reports of a page.
fn reports(mut page: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let key_bytes = u16::from_be_bytes(*page.get(..HEADER_BYTES)?.last_chunk()?);
        page.split_off(..HEADER_BYTES + usize::from(key_bytes))
    })
}

/// Moves the upper half of a page to a new one, unless that would split a position.
fn split(page: &mut Vec<u8>) -> Option<(Position, Vec<u8>)> {
    let mut sorted = Vec::from_iter(
        reports(page).map(|report| (Dropped::unpack(report).key.position(), report)),
    );
    sorted.sort_unstable();
    let (positions, sorted): (Vec<_>, Vec<_>) = sorted.into_iter().unzip();
    let middle =
        (sorted.len().div_ceil(2)..sorted.len()).find(|at| positions[at - 1] < positions[*at])?;
    let upper = sorted[middle..].concat();
    *page = sorted[..middle].concat();
    Some((positions[middle], upper))
}
