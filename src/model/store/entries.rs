//! Owns the entries of one shard, within a budget of bytes: LRU lists with their tables, and an index of the expiries.
//!
//! A list has the keys from one position of a listing to another, and is divided when it has grown, so that nobody waits for long while
//! one is read or its table grows, and so that a few slots are read without the others. A slot is a hash of its keys. So the last items
//! of all lists have been unused for about as long, and each list loses the same part of its items in turn. This is not so for keys
//! that share a tag: if they fill lists of their own, they lose no more than their part, however long they have been unused.
//!
//! It does not compare versions and does not read the time. Invariants: `bytes()` is within the budget after every
//! call, except that [`Entries::take`] leaves the table as it is for the record that takes the item's place. The index
//! of expiries names exactly the items that have one. Two neighbouring lists have more than [`MERGED_MAX`] items, but for those taken.

use std::{collections::BTreeSet, num::NonZeroUsize};

use lru::LruCache;

use super::{
    Evicted,
    cost::{self, buckets_for, capacity},
    hasher::{Count, Seeded},
    item::Item,
    peek::peek,
};
use crate::entry::is_over;
use crate::{Key, Position, Slot, UptimeMs};

/// A list with a multiple of this many items is divided. So many fill a table of 4096 buckets, and take less than half a millisecond to
/// read.
const DIVIDED_AT: usize = capacity(4096);
/// Neighbouring lists that have no more items together become one. With a few items in each, the last ones could be in use.
const MERGED_MAX: usize = DIVIDED_AT / 8;
/// A list loses its length divided by this before another one has its turn.
const TURNS: usize = 64;

pub(super) struct Entries {
    /// At least one, ordered by position.
    lists: Vec<List>,
    hash_seed: u64,
    /// The list that loses the next item, and how many it loses until another one has its turn.
    evicting: (usize, usize),
    len: usize,
    /// The bytes of all tables.
    tables_bytes: usize,
    /// The expiry and the key of each item that has an expiry. Most items have none.
    expiries: BTreeSet<(UptimeMs, Box<[u8]>)>,
    items_bytes: usize,
    budget: usize,
    has_evicted: bool,
}

/// An LRU list with its table.
struct List {
    /// The list has the keys from this position on, up to the next list's.
    first: Position,
    lru: LruCache<Item, (), Seeded>,
    hashed: Count,
    /// The number of buckets in the table. The `lru` crate does not show it, so it is computed here.
    buckets: usize,
}

impl Entries {
    pub(super) fn new(budget: usize, hash_seed: u64) -> Entries {
        Entries {
            lists: vec![List::new(Position::START, hash_seed)],
            hash_seed,
            evicting: (0, 0),
            len: 0,
            tables_bytes: 0,
            expiries: BTreeSet::new(),
            items_bytes: 0,
            budget,
            has_evicted: false,
        }
    }

    /// The cost of the largest item that fits a budget: alone, in the largest table that can remain for a single item.
    pub(super) fn item_bytes_max(budget: usize) -> usize {
        budget.saturating_sub(cost::table(8))
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn bytes(&self) -> usize {
        self.items_bytes + self.tables_bytes
    }

    /// The number of the list that has the keys at this position.
    fn list_at(&self, position: Position) -> usize {
        self.lists.partition_point(|list| list.first <= position).saturating_sub(1)
    }

    /// Whether an item has been evicted since the start.
    pub(super) fn has_evicted(&self) -> bool {
        self.has_evicted
    }

    /// Finds an item and makes it the most recently used.
    pub(super) fn get(&mut self, key: &Key) -> Option<&Item> {
        let list = self.list_at(key.position());
        self.lists[list].lru.get_key_value(key.as_bytes()).map(|(item, ())| item)
    }

    /// Reads an item without making it the most recently used.
    pub(super) fn peek<R>(&self, key: &Key, read: impl Fn(&Item) -> R) -> Option<R> {
        peek(&self.lists[self.list_at(key.position())].lru, key.as_bytes(), read)
    }

    /// All items, list by list, the least recently used of each first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Item> {
        self.lists.iter().flat_map(List::iter)
    }

    /// The items of the list that has this position, and where the next list begins.
    pub(super) fn iter_at(&self, position: Position) -> (impl Iterator<Item = &Item>, Option<Position>) {
        let list = self.list_at(position);
        (self.lists[list].iter(), self.lists.get(list + 1).map(|next| next.first))
    }

    /// Adds an item whose key is not there and which costs no more than [`Entries::item_bytes_max`]. Calls `tell` for
    /// each item that is evicted.
    pub(super) fn insert(&mut self, key: &Key, item: Item, mut tell: impl FnMut(&Item)) -> Evicted {
        let mut evicted = Evicted::default();
        while self.has_no_room_for(key, &item) {
            let list = self.list_at(key.position());
            // If only a greater table has no room, one item less in its list is enough.
            let is_table = self.bytes() + item.cost() <= self.budget && !self.lists[list].lru.is_empty();
            let from = if is_table { Some(list) } else { self.next_to_evict() };
            let Some(from) = from else { break };
            self.evict(from, &mut evicted, &mut tell);
        }
        self.push(key.position(), item);
        // Removed entries leave marks in a table. These can make it grow although its length does not require that.
        while self.bytes() > self.budget
            && let Some(from) = self.next_to_evict()
        {
            self.evict(from, &mut evicted, &mut tell);
        }
        evicted
    }

    /// Removes an item. The table keeps its size until [`Entries::shrink`].
    pub(super) fn take(&mut self, key: &Key) -> Option<Item> {
        let list = self.list_at(key.position());
        let (item, ()) = self.lists[list].lru.pop_entry(key.as_bytes())?;
        self.forget(&item);
        Some(item)
    }

    /// Whether an item has expired and is still here.
    pub(super) fn has_expired(&self, now: UptimeMs) -> bool {
        self.expiries.first().is_some_and(|(at, _)| is_over(Some(*at), now))
    }

    /// Removes the item that expired first, if there is one.
    pub(super) fn take_expired(&mut self, now: UptimeMs) -> Option<Item> {
        let (_, key) = self.expiries.first().filter(|_| self.has_expired(now))?;
        let list = self.list_at(position(key));
        let (item, ()) = self.lists[list].lru.pop_entry(&**key)?;
        self.forget(&item);
        self.shrink_list(list);
        Some(item)
    }

    /// Gives back what the list of a key no longer needs after [`Entries::take`].
    pub(super) fn shrink(&mut self, key: &Key) {
        self.shrink_list(self.list_at(key.position()));
    }

    fn shrink_list(&mut self, list: usize) {
        self.change(list, List::shrink);
        let are_short = |first: &usize| {
            let both = self.lists.get(*first..first + 2);
            both.is_some_and(|both| both.iter().map(|list| list.lru.len()).sum::<usize>() <= MERGED_MAX)
        };
        if let Some(first) = [Some(list), list.checked_sub(1)].into_iter().flatten().find(are_short) {
            let (other, hash_seed) = (self.lists.remove(first + 1), self.hash_seed);
            self.tables_bytes -= cost::table(other.buckets);
            self.change(first, |list| list.merge(other, hash_seed));
        }
    }

    /// Changes a list, and counts the bytes of its table anew.
    fn change(&mut self, list: usize, change: impl FnOnce(&mut List)) {
        let list = &mut self.lists[list];
        let before = list.buckets;
        change(list);
        if list.buckets != before {
            self.tables_bytes = self.tables_bytes - cost::table(before) + cost::table(list.buckets);
        }
    }

    /// Whether items have to go before this one is inserted, so that memory does not overshoot.
    pub(super) fn has_no_room_for(&self, key: &Key, item: &Item) -> bool {
        let list = &self.lists[self.list_at(key.position())];
        let grown = list.buckets.max(buckets_for(list.lru.len() + 1));
        self.bytes() - cost::table(list.buckets) + cost::table(grown) + item.cost() > self.budget
    }

    fn next_to_evict(&mut self) -> Option<usize> {
        while self.len > 0 {
            let (list, left) = self.evicting;
            if left > 0 && self.lists.get(list).is_some_and(|list| !list.lru.is_empty()) {
                self.evicting = (list, left - 1);
                return Some(list);
            }
            let next = (list + 1) % self.lists.len();
            self.evicting = (next, self.lists[next].lru.len().div_ceil(TURNS));
        }
        None
    }

    /// Evicts the least recently used item of a list.
    fn evict(&mut self, list: usize, evicted: &mut Evicted, tell: &mut impl FnMut(&Item)) {
        let Some((item, ())) = self.lists[list].lru.pop_lru() else { return };
        tell(&item);
        self.has_evicted = true;
        evicted.entries += 1;
        evicted.bytes += self.forget(&item);
        self.shrink_list(list);
    }

    fn push(&mut self, position: Position, item: Item) {
        self.items_bytes += item.cost();
        self.len += 1;
        if let Some(expiry) = item.expiry() {
            self.expiries.insert((expiry.at, item.key().into()));
        }
        let list = self.list_at(position);
        self.change(list, |list| list.push(item));
        if self.lists[list].lru.len().is_multiple_of(DIVIDED_AT) {
            let (mut upper, hash_seed) = (None, self.hash_seed);
            self.change(list, |list| upper = list.divide(hash_seed));
            if let Some(upper) = upper {
                self.tables_bytes += cost::table(upper.buckets);
                self.lists.insert(list + 1, upper);
            }
        }
    }

    /// Subtracts an item that has left its list from the bytes and the expiries. Returns its cost.
    fn forget(&mut self, item: &Item) -> usize {
        let cost = item.cost();
        self.items_bytes -= cost;
        self.len -= 1;
        if let Some(expiry) = item.expiry() {
            self.expiries.remove(&(expiry.at, item.key().into()));
        }
        cost
    }
}

impl List {
    fn new(first: Position, hash_seed: u64) -> List {
        let hashed = Count::default();
        let lru = LruCache::unbounded_with_hasher(Seeded::new(hash_seed, hashed.clone()));
        List { first, lru, hashed, buckets: 0 }
    }

    /// All items, the least recently used first.
    fn iter(&self) -> impl Iterator<Item = &Item> {
        self.lru.iter().rev().map(|(item, ())| item)
    }

    fn push(&mut self, item: Item) {
        let hashed = self.hashed.get();
        self.lru.put(item, ());
        // One hash looks for the key and one inserts it. More hashes mean that the table was rebuilt.
        let rebuilt = self.hashed.get().wrapping_sub(hashed) > 2;
        let len = self.lru.len();
        if self.buckets == 0 {
            self.buckets = buckets_for(len);
        } else if rebuilt && len > capacity(self.buckets) / 2 {
            // A table that is at most half full keeps its size and only clears the marks of removed entries. Source:
            // `reserve_rehash_inner` of hashbrown.
            self.buckets = buckets_for(len.max(capacity(self.buckets) + 1));
            // Only marks have made it grow. It gets its size back, unless it would soon be full of marks again.
            if len <= capacity(self.buckets / 2) / 4 * 3 {
                self.shrink_table();
            }
        }
    }

    /// Shrinks the table if it is less than an eighth full. The limit is so low that as many removals pay for growing again.
    fn shrink(&mut self) {
        if self.lru.len() < self.buckets / 8 {
            self.shrink_table();
        }
    }

    fn shrink_table(&mut self) {
        // Only `resize` shrinks the table, and only if the capacity differs from the last one. Neither of these two
        // capacities is ever reached.
        let unbounded = NonZeroUsize::MAX;
        let other = NonZeroUsize::MIN.saturating_add(usize::MAX - 2);
        self.lru.resize(if self.lru.cap() == unbounded { other } else { unbounded });
        self.buckets = self.buckets.min(buckets_for(self.lru.len()));
    }

    /// Keeps the half of the items with the lower positions, and returns a list of the others. Returns none if too many have one position.
    fn divide(&mut self, hash_seed: u64) -> Option<List> {
        let positions: Vec<Position> = self.iter().map(|item| position(item.key())).collect();
        let mut ordered = positions.clone();
        let (lower, middle, _) = ordered.select_nth_unstable(positions.len() / 2);
        let middle = *middle;
        if lower.iter().all(|position| *position == middle) {
            return None;
        }
        let mut lower = List::new(self.first, hash_seed);
        let mut upper = List::new(middle, hash_seed);
        for position in positions {
            let Some((item, ())) = self.lru.pop_lru() else { break };
            if position < middle { lower.push(item) } else { upper.push(item) }
        }
        *self = lower;
        Some(upper)
    }

    /// Adds the items of the next list. What was used last in either is last in both, as far as that can be told.
    fn merge(&mut self, mut other: List, hash_seed: u64) {
        let mut merged = List::new(self.first, hash_seed);
        let lens = [self.lru.len(), other.lru.len()];
        loop {
            let is_other = other.lru.len() * lens[0] > self.lru.len() * lens[1];
            let next = if is_other { other.lru.pop_lru() } else { self.lru.pop_lru() };
            let Some((item, ())) = next.or_else(|| other.lru.pop_lru()) else { break };
            merged.push(item);
        }
        *self = merged;
    }
}

fn position(key: &[u8]) -> Position {
    Position::of(Slot::of(key), key)
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use crate::{Entry, Key, Version};

    /// The standard library's map grows by the same rules and shows its capacity: what its buckets hold, less the marks
    /// of removed entries.
    #[test]
    fn the_table_is_followed_through_growth_leftovers_and_shrinking() {
        let mut list = List::new(Position::START, 7);
        let mut twin = HashMap::<Box<[u8]>, (), Seeded>::with_hasher(Seeded::new(7, Count::default()));
        let mut grown_by_leftovers = false;
        let mut step = |list: &mut List, insert: Option<u64>, remove: Option<u64>| {
            if let Some(key) = remove.map(|number| Key::parse(number.to_string()).unwrap()) {
                list.lru.pop_entry(key.as_bytes()).unwrap();
                twin.remove(key.as_bytes()).unwrap();
            }
            if let Some(number) = insert {
                let key = Key::parse(number.to_string()).unwrap();
                let entry = Entry {
                    value: Default::default(),
                    content_type: None,
                    version: Version::new(1, 1),
                    expiry: None,
                };
                list.push(Item::new(&key, &entry));
                twin.insert(key.as_bytes().into(), ());
            }
            let (followed, real) = (capacity(list.buckets), twin.capacity());
            assert!((followed / 2 + 1..=followed).contains(&real), "{followed} followed, {real} real");
            grown_by_leftovers |= list.buckets > buckets_for(list.lru.len());
        };
        for number in 0..28_000 {
            step(&mut list, Some(number), None);
        }
        for number in 28_000..100_000 {
            step(&mut list, Some(number), Some(number - 28_000));
        }
        assert!(grown_by_leftovers);

        for number in 72_000..99_000 {
            list.lru.pop_entry(number.to_string().as_bytes()).unwrap();
        }
        list.shrink();
        assert_eq!(list.buckets, buckets_for(1000));
    }
}
