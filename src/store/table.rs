//! A set of items in LRU order, kept in several LRU lists that each have their own hash table.
//!
//! A key's slot and hash determine its [`Position`], and each list covers a range of positions. A
//! list is split when it grows too long. Short lists keep scans, sorts and table resizes fast, and
//! make it possible to scan a few slots without visiting the others.
//!
//! Items are ordered by last-use time. An item copied from another node may belong in the middle of
//! a list, but a list only supports insertion at its ends. Such an item is inserted at the front,
//! and the list is sorted before its next eviction. A transfer inserts hundreds of items in a row
//! into one list, so eviction prefers a sorted list whose items are about as old.
//!
//! There is no index of expiration times. Instead, each list tracks its earliest few expiration
//! times and uses them to decide when a scan for expired items is worthwhile.
//!
//! This module does not enforce a budget. Invariant: any two adjacent lists together
//! [weigh](List::weight) more than [`MERGED_MAX`].

use std::cell::Cell;
use std::collections::BinaryHeap;
use std::num::NonZeroUsize;

use lru::LruCache;
use shoal_types::{Key, Moment, Position, UptimeMs, prefetch};
use smallvec::SmallVec;

use super::budget::AGE_SHARE;
use super::cost::{self, buckets_for, capacity};
use super::hasher::Seeded;
use super::item::Item;
use super::lru_internals::{self, Hint, peek};

/// The weight at which an LRU list is split, equal to the capacity of a 2048-bucket hash table.
/// Sorting a list of this length takes under half a millisecond. If a split fails, it is retried at
/// the next multiple of this weight.
const SPLIT_AT: usize = capacity(2048);
/// Adjacent LRU lists are merged when their combined weight is at most this value.
const MERGED_MAX: usize = SPLIT_AT / 8;
/// Keys of this total length weigh as much as one item. Work on a whole list hashes or copies its
/// keys, so a list has fewer long ones.
const KEY_BYTES_PER_WEIGHT: usize = 1024;
/// Eviction checks every list to find the one with the oldest item. To amortize that search, it
/// then evicts a batch of items from that list: up to `1 / EVICTED_SHARE` of the list's length.
const EVICTED_SHARE: usize = 64;
/// A list still counts as sorted if its last-use times are out of order by at most this many
/// milliseconds.
const JITTER_MS: u64 = 20;
/// Each list tracks only its earliest expiration times, up to this many.
const TRACKED_EXPIRIES: usize = 64;
/// `Sweep::Dense` scans a list only if at least one in this many items appears to have expired.
const VISITS_PER_EXPIRY: usize = 2 * SPLIT_AT / TRACKED_EXPIRIES;

pub(super) struct Table {
    /// The LRU lists, sorted by start position. Each covers one range of key positions. There is
    /// always at least one list.
    lists: Vec<List>,
    /// The first position of each list. Stored apart from `lists`, so that the binary search in
    /// `list_at` reads few cache lines.
    starts: Vec<Position>,
    /// The last result of `list_at`, which one write needs several times.
    last_list: Cell<usize>,
    hash_seed: u64,
    /// The eviction cursor: the index of the current list, and the number of items still to evict
    /// from it.
    evicting: (usize, usize),
    /// The cutoff for the current batch of evictions: items used after this time are not evicted. A
    /// batch comes from a single list, so without a cutoff it could run out of cold keys and evict
    /// hot ones.
    evicting_until: Moment,
    len: usize,
    /// The size of the items and the hash tables in bytes.
    bytes: usize,
}

/// Selects which LRU lists to scan for expired entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sweep {
    /// Scans only the lists with enough expired entries to make a scan worthwhile.
    Dense,
    /// Scans every list that has an expired entry.
    All,
}

/// An LRU list and its hash table, covering one range of key positions.
struct List {
    lru: LruCache<Item, (), Seeded>,
    /// The number of buckets in the hash table. It is tracked here because the `lru` crate does not
    /// expose it.
    buckets: usize,
    /// The total length of the keys.
    key_bytes: usize,
    /// The earliest last-use time among the items. If the list is not sorted, this is only a lower
    /// bound.
    oldest: Option<Moment>,
    /// The last-use time of the item that was last moved to the front. Reading the item would miss
    /// the CPU cache.
    newest: Moment,
    is_sorted: bool,
    /// The earliest expiration times in the list. Removing an item leaves its time here until the
    /// next scan.
    expiries: BinaryHeap<UptimeMs>,
    first_expiry: UptimeMs,
}

impl Table {
    pub(super) fn new(hash_seed: u64) -> Table {
        let (lists, starts) = (vec![List::new(hash_seed)], vec![Position::START]);
        Table {
            lists,
            starts,
            last_list: Cell::new(0),
            hash_seed,
            evicting: (0, 0),
            evicting_until: Moment::EARLIEST,
            len: 0,
            bytes: 0,
        }
    }

    /// Returns the size in bytes of the largest item that fits in `budget`, including the item's
    /// overhead. This leaves space for an 8-bucket hash table, which is enough for one item.
    pub(super) fn item_bytes_max(budget: usize) -> usize {
        budget.saturating_sub(cost::table(8))
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the bytes by which the hash tables would grow if an item were inserted at
    /// `position`.
    pub(super) fn growth_at(&self, position: Position) -> usize {
        let list = &self.lists[self.list_at(position)];
        if list.lru.len() < capacity(list.buckets) {
            return 0;
        }
        cost::table(buckets_for(list.lru.len() + 1)) - cost::table(list.buckets)
    }

    /// Returns the index of the list that covers `position`.
    fn list_at(&self, position: Position) -> usize {
        let bounds = self.starts.get(self.last_list.get()..).unwrap_or_default();
        if !matches!(bounds, [start, end, ..] if (*start..*end).contains(&position)) {
            self.last_list.set(
                self.starts
                    .partition_point(|start| *start <= position)
                    .saturating_sub(1),
            );
        }
        self.last_list.get()
    }

    /// Finds an item and records that it was used at `now`.
    pub(super) fn get(&mut self, key: &Key, now: UptimeMs) -> Option<&Item> {
        if self.len == 0 {
            return None;
        }
        let list = self.list_at(key.position());
        self.lists[list].get(key.as_bytes(), now.into())
    }

    /// Reads an item without recording a use.
    pub(super) fn peek<R>(&self, key: &Key, read: impl Fn(&Item) -> R) -> Option<R> {
        if self.len == 0 {
            return None;
        }
        peek(
            &self.lists[self.list_at(key.position())].lru,
            key.as_bytes(),
            read,
        )
    }

    /// Loads the items of `keys` into the CPU's cache.
    pub(super) fn prefetch(&self, keys: &[&Key]) {
        if self.len == 0 {
            return;
        }
        let hasher = Seeded::new(self.hash_seed);
        let mut lookups = SmallVec::<_, 16>::new();
        for key in keys {
            let list = &self.lists[self.list_at(key.position())];
            prefetch(list);
            lookups.push((list, Hint::new(hasher, key.as_bytes())));
        }
        for (list, hint) in &lookups {
            list.lru.contains(hint);
            // A write also reads these.
            if let Some((newest, ())) = list.lru.peek_mru() {
                prefetch(newest);
            }
            if let Some(expiry) = list.expiries.peek() {
                prefetch(expiry);
            }
        }
    }

    /// Iterates over all items.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Item> {
        self.lists.iter().flat_map(List::iter)
    }

    /// Returns the items in the list that covers `position`, in no particular order. Walking from
    /// both ends overlaps their cache misses.
    pub(super) fn iter_at(&self, position: Position) -> impl Iterator<Item = &Item> {
        let mut items = self.lists[self.list_at(position)].iter();
        std::iter::from_fn(move || {
            if items.len().is_multiple_of(2) {
                items.next()
            } else {
                items.next_back()
            }
        })
    }

    /// Finds the list that covers `position`, and returns the start position of the next list.
    pub(super) fn list_after(&self, position: Position) -> Option<Position> {
        self.starts.get(self.list_at(position) + 1).copied()
    }

    /// Inserts an item. The key must not already be present. Returns [`Table::dense_at`] for its
    /// list.
    pub(super) fn insert(&mut self, position: Position, item: Item) -> UptimeMs {
        self.bytes += item.cost();
        self.len += 1;
        let list = self.list_at(position);
        let weight = self.lists[list].weight();
        // The batch would take younger items in place of this one.
        if list == self.evicting.0 && item.used_at() < self.evicting_until {
            self.evicting.1 = 0;
        }
        self.change(list, |list| list.push(item));
        if self.lists[list].weight() / SPLIT_AT > weight / SPLIT_AT {
            let hash_seed = self.hash_seed;
            if let Some((start, upper)) = self.change(list, |list| list.split(hash_seed)) {
                self.bytes += cost::table(upper.buckets);
                self.lists.insert(list + 1, upper);
                self.starts.insert(list + 1, start);
                self.evicting.1 = 0;
            }
        }
        self.lists[list].dense_at()
    }

    /// Removes and returns an item.
    pub(super) fn take(&mut self, key: &Key) -> Option<Item> {
        if self.len == 0 {
            return None;
        }
        let list = self.list_at(key.position());
        let item = self.lists[list].take(key.as_bytes())?;
        self.account_removal(list, std::slice::from_ref(&item));
        Some(item)
    }

    /// Returns the last-use time of the item that [`Table::take_oldest`] would remove.
    pub(super) fn oldest(&mut self, now: UptimeMs) -> Option<Moment> {
        self.list_to_evict(now)
            .and_then(|list| self.lists[list].oldest)
    }

    /// Removes and returns the least recently used item. The LRU order across lists is approximate.
    pub(super) fn take_oldest(&mut self, now: UptimeMs) -> Option<Item> {
        let list = self.list_to_evict(now)?;
        self.evicting.1 -= 1;
        let (item, ()) = self.lists[list].lru.pop_lru()?;
        self.lists[list].update_oldest(item.used_at());
        self.account_removal(list, std::slice::from_ref(&item));
        Some(item)
    }

    /// Shrinks the hash table of the list that covers `position` to the minimum size.
    pub(super) fn compact(&mut self, position: Position) {
        self.change(self.list_at(position), List::shrink_table);
    }

    /// Moves the items from `start` on to new allocations, up to about `bytes_max` bytes or the end
    /// of their list. Returns the bytes moved and the position at which to continue, if any.
    pub(super) fn reallocate(
        &mut self,
        start: Position,
        bytes_max: usize,
    ) -> (usize, Option<Position>) {
        let (list, hash_seed) = (self.list_at(start), self.hash_seed);
        let (mut moved, mut next) = (0, self.list_after(start));
        self.change(list, |list| {
            let mut items: Vec<Item> = list.drain().collect();
            let placed = items.iter_mut().map(|item| (item.position(), item));
            let mut remaining: Vec<_> = placed.filter(|(position, _)| *position >= start).collect();
            remaining.sort_unstable_by_key(|(position, _)| *position);
            for (position, item) in remaining {
                if moved >= bytes_max && position > start {
                    next = Some(position);
                    break;
                }
                item.reallocate();
                moved += item.cost();
            }
            *list = List::of(items, hash_seed);
        });
        (moved, next)
    }

    /// Returns the time from which [`Sweep::Dense`] scans a list.
    pub(super) fn dense_at(&self) -> UptimeMs {
        self.lists
            .iter()
            .map(List::dense_at)
            .min()
            .unwrap_or(UptimeMs::NEVER)
    }

    fn list_to_evict(&mut self, now: UptimeMs) -> Option<usize> {
        let (last, left) = self.evicting;
        // After a transfer, the list's next item need not be its oldest.
        let next = || self.lists[last].lru.peek_lru();
        if left > 0 && next().is_some_and(|(item, ())| item.used_at() <= self.evicting_until) {
            return Some(last);
        }

        // Start the search just after the previously chosen list, so that ties are broken in
        // round-robin order.
        let (count, lists) = (self.lists.len(), &self.lists);
        let turns = (last + 1..count).chain(0..count.min(last + 1));
        let (list, _) = turns
            .filter_map(|list| Some((list, lists[list].eviction_rank(now)?)))
            .min_by_key(|pair| pair.1)?;

        let hash_seed = self.hash_seed;
        if !self.lists[list].is_sorted {
            self.change(list, |list| {
                *list = List::of(list.drain().collect(), hash_seed);
            });
        }

        self.evicting = (list, self.lists[list].lru.len().div_ceil(EVICTED_SHARE));
        let List { lru, oldest, .. } = &self.lists[list];
        let (oldest, newest) = ((*oldest)?.as_ms(), lru.peek_mru()?.0.used_at().as_ms());
        self.evicting_until =
            Moment::from_ms(oldest + (newest - oldest).max(0) / (EVICTED_SHARE as i64 / 2));
        Some(list)
    }

    /// Scans one list and removes its expired items. Returns those items and the number of items
    /// visited, or `None` if no list needs a scan. `sweep` determines which lists need one.
    ///
    /// `due_at` returns an item's expiration time, or a later time to keep it, and not scan for it,
    /// until then.
    pub(super) fn take_expired(
        &mut self,
        sweep: Sweep,
        now: UptimeMs,
        due_at: impl Fn(&Item) -> UptimeMs,
    ) -> Option<(Vec<Item>, usize)> {
        let due = self
            .lists
            .iter()
            .enumerate()
            .filter(|(_, list)| list.is_due(sweep, now));
        let (list, _) = due.min_by_key(|(_, list)| list.first_expiry)?;
        let visited = self.lists[list].lru.len();
        let taken = self.lists[list].take_where(|item| due_at(item) <= now, &due_at);
        self.account_removal(list, &taken);
        Some((taken, visited))
    }

    /// Removes and returns the matching items of the list that covers `position`.
    pub(super) fn take_where(
        &mut self,
        position: Position,
        matches: impl Fn(&Item) -> bool,
    ) -> Vec<Item> {
        let list = self.list_at(position);
        let taken = self.lists[list].take_where(matches, Item::expires_at);
        self.account_removal(list, &taken);
        taken
    }

    /// Updates the counters after `items` have been removed from a list, and releases unused
    /// memory.
    fn account_removal(&mut self, list: usize, items: &[Item]) {
        self.bytes -= items.iter().map(Item::cost).sum::<usize>();
        self.len -= items.len();
        self.lists[list].key_bytes -= items.iter().map(|item| item.key().len()).sum::<usize>();
        self.change(list, List::shrink);
        if self.lists[list].weight() <= MERGED_MAX {
            self.merge_around(list);
        }
    }

    fn merge_around(&mut self, list: usize) {
        let are_short = |first: &usize| {
            let both = self.lists.get(*first..first + 2);
            both.is_some_and(|both| both.iter().map(List::weight).sum::<usize>() <= MERGED_MAX)
        };
        let Some(first) = [Some(list), list.checked_sub(1)]
            .into_iter()
            .flatten()
            .find(are_short)
        else {
            return;
        };
        let (mut other, hash_seed) = (self.lists.remove(first + 1), self.hash_seed);
        self.starts.remove(first + 1);
        self.bytes -= cost::table(other.buckets);
        self.change(first, |list| {
            *list = List::of(list.drain().chain(other.drain()).collect(), hash_seed);
        });
        self.evicting = (first, 0);
        self.merge_around(first);
    }

    /// Applies `change` to a list, and updates `bytes` if the list's hash table was resized.
    fn change<R>(&mut self, list: usize, change: impl FnOnce(&mut List) -> R) -> R {
        let list = &mut self.lists[list];
        let before = list.buckets;
        let result = change(list);
        if list.buckets != before {
            self.bytes = self.bytes - cost::table(before) + cost::table(list.buckets);
        }
        result
    }
}

impl List {
    fn new(hash_seed: u64) -> List {
        let lru = LruCache::unbounded_with_hasher(Seeded::new(hash_seed));
        let (expiries, first_expiry) = (BinaryHeap::new(), UptimeMs::NEVER);
        List {
            lru,
            buckets: 0,
            key_bytes: 0,
            oldest: None,
            newest: Moment::EARLIEST,
            is_sorted: true,
            expiries,
            first_expiry,
        }
    }

    /// Builds a sorted list. Items that were used in the same millisecond keep their order.
    fn of(mut items: Vec<Item>, hash_seed: u64) -> List {
        items.sort_by_key(Item::used_at);
        let mut list = List::new(hash_seed);
        for item in items {
            list.push(item);
        }
        list
    }

    /// The number of items, or more if their keys are long.
    fn weight(&self) -> usize {
        self.lru.len().max(self.key_bytes / KEY_BYTES_PER_WEIGHT)
    }

    /// The last use by which eviction ranks the list. Sorting it takes as long as evicting most of
    /// it would, so that waits until the sorted lists are noticeably younger.
    fn eviction_rank(&self, now: UptimeMs) -> Option<Moment> {
        let oldest = self.oldest?;
        let delay_ms = if self.is_sorted {
            0
        } else {
            oldest.age_ms(now) / AGE_SHARE
        };
        Some(Moment::from_ms(oldest.as_ms() + delay_ms as i64))
    }

    /// Removes all items, least recently used first.
    fn drain(&mut self) -> impl Iterator<Item = Item> {
        std::iter::from_fn(|| self.lru.pop_lru().map(|(item, ())| item))
    }

    /// Iterates over the items from most to least recently used.
    fn iter(&self) -> impl ExactSizeIterator<Item = &Item> + DoubleEndedIterator {
        self.lru.iter().map(|(item, ())| item)
    }

    fn get(&mut self, key: &[u8], now: Moment) -> Option<&Item> {
        let (item, ()) = self.lru.get_key_value(key)?;
        let before = item.used_at();
        self.newest = now.max(before);
        item.set_used_at(self.newest);
        self.update_oldest(before);
        self.lru.peek_mru().map(|(item, ())| item)
    }

    fn take(&mut self, key: &[u8]) -> Option<Item> {
        let (item, ()) = self.lru.pop_entry(key)?;
        self.update_oldest(item.used_at());
        Some(item)
    }

    /// Removes the matching items, and tracks `due_at` as the expiration times of the others.
    fn take_where(
        &mut self,
        matches: impl Fn(&Item) -> bool,
        due_at: impl Fn(&Item) -> UptimeMs,
    ) -> Vec<Item> {
        let mut keys: Vec<Box<[u8]>> = Vec::new();
        let (mut expiries, mut first_expiry) = (BinaryHeap::new(), UptimeMs::NEVER);
        for item in self.iter() {
            if matches(item) {
                keys.push(item.key().into());
            } else {
                track(&mut expiries, &mut first_expiry, due_at(item));
            }
        }
        (self.expiries, self.first_expiry) = (expiries, first_expiry);
        keys.iter().filter_map(|key| self.take(key)).collect()
    }

    /// Updates `oldest` after an item was removed or moved to the front. `moved` is the item's
    /// previous last-use time.
    ///
    /// Reading the list's tail is likely to miss the CPU cache, so the read is skipped if the item
    /// was clearly not the oldest.
    fn update_oldest(&mut self, moved: Moment) {
        if self.is_sorted && Some(moved - JITTER_MS) <= self.oldest || self.lru.is_empty() {
            self.oldest = self.lru.peek_lru().map(|(item, ())| item.used_at());
        }
    }

    fn is_due(&self, sweep: Sweep, now: UptimeMs) -> bool {
        self.first_expiry <= now && (sweep == Sweep::All || self.dense_at() <= now)
    }

    fn dense_at(&self) -> UptimeMs {
        let has_enough = self.expiries.len() * VISITS_PER_EXPIRY >= self.lru.len();
        self.expiries
            .peek()
            .copied()
            .filter(|_| has_enough)
            .unwrap_or(UptimeMs::NEVER)
    }

    fn push(&mut self, item: Item) {
        let used_at = item.used_at();
        // Threads read the clock before taking the shard's lock, so last-use times can arrive
        // slightly out of order. Such small differences do not justify sorting the list.
        self.is_sorted &= self.lru.is_empty() || self.newest - JITTER_MS <= used_at;
        self.newest = used_at;
        self.key_bytes += item.key().len();
        self.oldest = Some(self.oldest.map_or(used_at, |oldest| oldest.min(used_at)));

        track(
            &mut self.expiries,
            &mut self.first_expiry,
            item.expires_at(),
        );

        let rebuilt = lru_internals::put(&mut self.lru, item);
        let len = self.lru.len();
        if self.buckets == 0 {
            self.buckets = buckets_for(len);
        } else if rebuilt && len > capacity(self.buckets) / 2 {
            // hashbrown rehashes in place only if a table is at most half full (see its
            // `reserve_rehash_inner`). This table was more than half full, so the rehash has grown
            // it.
            self.buckets = buckets_for(len.max(capacity(self.buckets) + 1));
            // Removed items leave deletion markers in their buckets, so a table can grow while it
            // still has room. Undo the growth if the items fit in 75% of the old capacity. Above
            // 75%, shrinking is wasted work, because the table would soon have to grow again.
            if len <= capacity(self.buckets / 2) / 4 * 3 {
                self.shrink_table();
            }
        }
    }

    /// Shrinks the hash table if it is less than 1/8 full. The threshold is low so that the table
    /// does not repeatedly shrink and grow.
    fn shrink(&mut self) {
        if self.lru.len() < self.buckets / 8 || self.lru.is_empty() {
            self.shrink_table();
        }
    }

    fn shrink_table(&mut self) {
        // The `lru` crate shrinks its hash table only when `resize` changes the capacity. To force
        // a shrink without evicting anything, alternate between two effectively unlimited
        // capacities.
        let unbounded = NonZeroUsize::MAX;
        let other = NonZeroUsize::MIN.saturating_add(usize::MAX - 2);
        self.lru.resize(if self.lru.cap() == unbounded {
            other
        } else {
            unbounded
        });
        self.buckets = self.buckets.min(buckets_for(self.lru.len()));
    }

    /// Splits the list in two. Returns the upper part and its first position, or `None` if too many
    /// items have the same position.
    ///
    /// The split is uneven (75/25), so that the lists' hash tables grow at different times. A table
    /// is half empty just after it grows, so memory use would spike if all tables grew at once.
    /// Staggering the growth lowers peak table memory from 41 to 30 bytes per item.
    ///
    /// A file or a transfer brings items in ascending order, so the lower part then stays as it is. It
    /// is the larger one, so that those items take no more memory than they did before.
    fn split(&mut self, hash_seed: u64) -> Option<(Position, List)> {
        let mut positions: Vec<Position> = self.iter().map(Item::position).collect();
        let (lower, middle, _) = positions.select_nth_unstable(self.lru.len() * 3 / 4);
        let middle = *middle;
        if lower.iter().all(|position| *position == middle) {
            return None;
        }
        let (lower, upper) = self.drain().partition(|item| item.position() < middle);
        *self = List::of(lower, hash_seed);
        Some((middle, List::of(upper, hash_seed)))
    }
}

/// Adds the expiration time `at` to `expiries`, keeping only the earliest `TRACKED_EXPIRIES` times.
/// Also lowers `first` to `at` if `at` is earlier.
fn track(expiries: &mut BinaryHeap<UptimeMs>, first: &mut UptimeMs, at: UptimeMs) {
    if at == UptimeMs::NEVER {
        return;
    }
    *first = at.min(*first);
    if expiries.len() < TRACKED_EXPIRIES {
        expiries.push(at);
    } else if let Some(mut latest) = expiries.peek_mut().filter(|latest| at < **latest) {
        *latest = at;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use shoal_types::{Entry, Version};

    fn key(name: &str) -> Key {
        Key::parse(name).unwrap()
    }

    fn insert(table: &mut Table, name: &str, used_ms: i64) {
        let entry = crate::tests::entry(1, 1);
        let item = Item::new(&key(name), &entry, false, Moment::from_ms(used_ms));
        table.insert(key(name).position(), item);
    }

    #[test]
    fn batch_of_evictions_ends_when_a_transfer_has_replaced_the_oldest_items() {
        let (mut table, now) = (Table::new(7), UptimeMs(9000));
        for number in 0..200 {
            insert(&mut table, &number.to_string(), number);
        }
        insert(&mut table, "new", 9000);
        table.take_oldest(now);
        insert(&mut table, "copied", 5000);
        for number in 1..200 {
            table.take(&key(&number.to_string()));
        }
        assert_eq!(table.take_oldest(now).unwrap().to_key(), key("copied"));
    }

    #[test]
    fn batch_of_evictions_ends_when_an_older_item_arrives() {
        let (mut table, now) = (Table::new(7), UptimeMs(9000));
        insert(&mut table, "hot", 8000);
        table.oldest(now);
        insert(&mut table, "cold", 1000);
        assert_eq!(table.take_oldest(now).unwrap().to_key(), key("cold"));
    }

    #[test]
    fn tables_take_little_memory_in_any_order_of_insertion() {
        let table_bytes = |names: &[String]| {
            let mut table = Table::new(7);
            let mut peak = 0;
            for name in names {
                insert(&mut table, name, 0);
                let bytes = table.lists.iter().map(|list| cost::table(list.buckets));
                if table.len() > 20_000 {
                    peak = peak.max(bytes.sum::<usize>() / table.len());
                }
            }
            peak
        };
        let mut names = Vec::from_iter((0..200_000).map(|number| number.to_string()));
        let random = table_bytes(&names);
        names.sort_by_cached_key(|name| key(name).position());
        let ascending = table_bytes(&names);
        assert!(random <= 30 && ascending <= 28, "{random} {ascending}");
    }

    #[test]
    fn list_that_a_transfer_is_filling_is_sorted_only_once_the_others_are_younger() {
        let mut table = Table::new(7);
        for number in 0..4000 {
            insert(&mut table, &number.to_string(), number);
        }
        insert(&mut table, "copied", -1);
        let evict = |_| table.take_oldest(UptimeMs(4000)).unwrap().to_key();

        // A sixteenth of its age is 250 ms, in which the other lists have at most 250 items.
        let place = (0..4000)
            .map(evict)
            .position(|evicted| evicted == key("copied"));
        assert!(
            place.is_some_and(|place| (50..400).contains(&place)),
            "{place:?}"
        );
    }

    #[test]
    fn lists_of_long_keys_are_short_and_merge_when_they_empty() {
        let mut table = Table::new(7);
        for number in 0..1000 {
            insert(&mut table, &format!("{number:016384}"), number);
        }
        assert!(table.lists.iter().all(|list| list.key_bytes < 2 << 20));

        while table.take_oldest(UptimeMs(1000)).is_some() {}
        assert!(matches!(&table.lists[..], [list] if list.key_bytes == 0));
    }

    /// Checks `List::buckets` against the capacity of a standard `HashMap`, which grows by the same
    /// rules. The `HashMap` may report a lower capacity, because it does not count buckets that
    /// hold deletion markers.
    #[test]
    fn tracked_table_size_matches_hash_map() {
        let mut list = List::new(7);
        let mut reference = HashMap::<Box<[u8]>, (), Seeded>::with_hasher(Seeded::new(7));
        let mut grown_by_markers = false;
        let mut step = |list: &mut List, insert: Option<u64>, remove: Option<u64>| {
            if let Some(key) = remove.map(|number| Key::parse(number.to_string()).unwrap()) {
                list.lru.pop_entry(key.as_bytes()).unwrap();
                reference.remove(key.as_bytes()).unwrap();
            }

            if let Some(number) = insert {
                let key = Key::parse(number.to_string()).unwrap();
                let entry = Entry {
                    value: Default::default(),
                    kind: shoal_types::Kind::String,
                    content_type: None,
                    version: Version::new(1, 1),
                    expiry: None,
                };
                list.push(Item::new(&key, &entry, false, Moment::EARLIEST));
                reference.insert(key.as_bytes().into(), ());
            }

            let (tracked, real) = (capacity(list.buckets), reference.capacity());
            assert!(
                (tracked / 2 + 1..=tracked).contains(&real),
                "tracked capacity {tracked}, actual capacity {real}"
            );
            grown_by_markers |= list.buckets > buckets_for(list.lru.len());
        };

        for number in 0..28_000 {
            step(&mut list, Some(number), None);
        }
        for number in 28_000..100_000 {
            step(&mut list, Some(number), Some(number - 28_000));
        }
        assert!(grown_by_markers);

        for number in 72_000..99_000 {
            list.lru.pop_entry(number.to_string().as_bytes()).unwrap();
        }
        list.shrink();
        assert_eq!(list.buckets, buckets_for(1000));
    }
}
