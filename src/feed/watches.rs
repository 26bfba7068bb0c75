//! The watches of this node's clients, and which of them a change fires.
//!
//! A watch on a key ends when it fires. One on a prefix lasts, and applies to every database.
//!
//! Invariant: a watch that has no memory fires. None is dropped silently.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::task::Waker;

use lru::LruCache;

use crate::replication_driver::Change;
use crate::runtime::{Account, MemoryPermit};
use crate::types::{Database, Key, Scope, Slot, SlotSet, is_injected};

/// The memory of a watch besides its name: its places in a B-tree that is half full, and in a list.
pub(super) const WATCH_BYTES: usize = 2 * size_of::<Entry>() + 80;
/// [`Watches::take`] stops after this much, which then counts toward no limit.
const TAKEN_BYTES: usize = 64 << 10;

/// Identifies a watcher. A later one has a higher ID.
pub(super) type Id = u64;
/// The key is `None` only in the bounds of a range.
type Entry = (Slot, Option<Key>, Id);

#[derive(Default)]
pub(super) struct Watches {
    keys: BTreeSet<Entry>,
    prefixes: BTreeMap<Box<[u8]>, BTreeSet<Id>>,
    watchers: BTreeMap<Id, Inbox>,
    /// The watchers with a prefix, apart from those that have been told that everything may have
    /// changed. A gap in thousands of slots visits each only once.
    unaware: BTreeSet<Id>,
    last_id: Id,
}

/// What one watcher watches, and what has fired.
struct Inbox {
    /// Oldest last, as is `fired`.
    watched: LruCache<Key, ()>,
    prefixes: Vec<Box<[u8]>>,
    fired: LruCache<Key, ()>,
    has_fired_all: bool,
    ignores_removals: bool,
    /// `None` if the caller limits the number of watches.
    account: Option<Account>,
    memory: MemoryPermit,
    bytes: usize,
    waker: Option<Waker>,
}

/// What may have changed.
#[derive(Debug, PartialEq)]
pub(crate) enum Fired {
    Keys(Vec<Key>),
    /// Any key. A watcher without a prefix gets this only for lack of memory.
    All,
}

/// The tenant has no memory for more watches. Nothing changed.
#[derive(Debug, thiserror::Error)]
#[error("no memory for more watched keys or prefixes (--max-body-memory)")]
pub(crate) struct NoMemory;

impl Watches {
    /// Adds a watcher, whose watches count toward `account`.
    pub(super) fn open(&mut self, account: Option<Account>, ignores_removals: bool) -> Id {
        let inbox = Inbox {
            watched: LruCache::unbounded(),
            prefixes: Vec::new(),
            fired: LruCache::unbounded(),
            has_fired_all: false,
            ignores_removals,
            account,
            memory: MemoryPermit::default(),
            bytes: 0,
            waker: None,
        };
        self.last_id += 1;
        self.watchers.insert(self.last_id, inbox);
        self.last_id
    }

    pub(super) fn close(&mut self, id: Id) {
        let Some(inbox) = self.watchers.remove(&id) else {
            return;
        };
        for (key, ()) in inbox.watched {
            self.keys.remove(&entry(&key, id));
        }

        self.unaware.remove(&id);
        for prefix in inbox.prefixes {
            if let Some(ids) = self.prefixes.get_mut(&prefix)
                && ids.remove(&id)
                && ids.is_empty()
            {
                self.prefixes.remove(&prefix);
            }
        }
    }

    /// Watches a key. Without memory for that, fires the watcher's oldest watches.
    pub(super) fn watch(&mut self, id: Id, key: &Key) {
        let inbox = self.inbox(id);
        if inbox.watched.put(key.clone(), ()).is_some() {
            return;
        }
        inbox.bytes += cost(key.as_bytes());
        let has_memory = inbox.reserve(0);
        self.keys.insert(entry(key, id));

        if !has_memory {
            self.fire_oldest(id, cost(key.as_bytes()));
            self.make_room(id);
        }
    }

    /// Shrinks the largest watcher of an account that is full, because one that is idle would keep its
    /// memory forever. That is free once the watcher has taken what has fired.
    fn make_room(&mut self, id: Id) {
        let account = &self.watchers[&id].account;
        let sharing = self
            .watchers
            .iter()
            .filter(|(_, other)| other.account == *account);
        if let Some((&largest, inbox)) = sharing.max_by_key(|(_, other)| other.watched.len())
            && inbox.fired.len() <= 1
        {
            let bytes = inbox.bytes / 16;
            self.fire_oldest(largest, bytes);
        }
    }

    fn fire_oldest(&mut self, id: Id, mut bytes: usize) {
        while bytes > 0
            && let Some((oldest, ())) = self.inbox(id).watched.peek_lru()
        {
            let oldest = oldest.clone();
            bytes = bytes.saturating_sub(cost(oldest.as_bytes()));
            self.end(id, &oldest);
            if !is_injected("watch-is-forgotten") {
                self.inbox(id).push(&oldest);
            }
        }
    }

    /// Watches all of `prefixes`, or none.
    pub(super) fn watch_prefixes(
        &mut self,
        id: Id,
        prefixes: &[Box<[u8]>],
    ) -> Result<(), NoMemory> {
        let is_new = |prefix: &[u8]| {
            let ids = self.prefixes.get(prefix);
            !ids.is_some_and(|ids| ids.contains(&id))
        };
        let new = BTreeSet::from_iter(prefixes.iter().filter(|prefix| is_new(prefix)));

        let bytes = new.iter().map(|prefix| 2 * cost(prefix)).sum();
        if !self.inbox(id).reserve(bytes) {
            self.make_room(id);
            return Err(NoMemory);
        }
        let inbox = self.inbox(id);
        inbox.bytes += bytes;
        inbox.prefixes.extend(new.iter().copied().cloned());

        for prefix in new {
            self.prefixes.entry(prefix.clone()).or_default().insert(id);
            self.unaware.insert(id);
        }
        Ok(())
    }

    /// Fires the watches that a change concerns.
    pub(super) fn fire(&mut self, change: &Change) {
        match change {
            Change::Written(key, _) | Change::Removed(key, _) => {
                let watches = self.keys.range(entry(key, 0)..=entry(key, Id::MAX));
                let is_removal = matches!(change, Change::Removed(..));
                self.fire_keys(self.select(watches, is_removal));

                for id in self.watchers_of_prefixes(Database::strip(key.as_bytes())) {
                    self.tell(id, key);
                }
            }
            Change::Flushed(slot, scopes) => {
                let is_flushed = |(_, key, _): &&Entry| {
                    let name = key.as_ref().map_or(&[][..], Key::as_bytes);
                    scopes.iter().any(|scope| scope.covers(name))
                };
                self.fire_keys(self.select(self.in_slot(*slot).filter(is_flushed), true));
                self.fire_prefixes(|prefix| scopes.iter().any(|scope| overlaps(scope, prefix)));
            }
            Change::Gap(slot) | Change::Lost(slot) => {
                self.fire_keys(self.select(self.in_slot(*slot), false));
                self.fire_prefixes(|_| true);
            }
        }
    }

    /// Tells a watcher that a key has changed, whether it watches that or not.
    pub(super) fn tell(&mut self, id: Id, key: &Key) {
        let inbox = self.inbox(id);
        if inbox.reserve(cost(key.as_bytes())) {
            inbox.push(key);
        } else {
            inbox.push_all();
        }
    }

    /// Tells a watcher that any key may have changed.
    pub(super) fn tell_all(&mut self, id: Id) {
        self.inbox(id).push_all();
    }

    /// Returns whether there is something to take. If not, `waker` is woken once there is.
    pub(super) fn has_fired(&mut self, id: Id, waker: &Waker) -> bool {
        let inbox = self.inbox(id);
        inbox.waker = Some(waker.clone());
        inbox.has_fired_all || !inbox.fired.is_empty()
    }

    /// The number of keys that have fired and have not been taken.
    pub(super) fn backlog(&mut self, id: Id) -> usize {
        self.inbox(id).fired.len()
    }

    /// Takes the oldest of what has fired.
    pub(super) fn take(&mut self, id: Id) -> Option<Fired> {
        let inbox = self.inbox(id);
        if std::mem::take(&mut inbox.has_fired_all) {
            if !inbox.prefixes.is_empty() {
                self.unaware.insert(id);
            }
            return Some(Fired::All);
        }

        let mut keys = Vec::new();
        let mut bytes = 0;
        while bytes < TAKEN_BYTES
            && let Some((key, ())) = inbox.fired.pop_lru()
        {
            bytes += cost(key.as_bytes());
            keys.push(key);
        }
        inbox.bytes -= bytes;
        inbox.memory = std::mem::take(&mut inbox.memory).shrink_to(inbox.bytes);
        (!keys.is_empty()).then_some(Fired::Keys(keys))
    }

    /// Returns the slots that have a watch.
    pub(super) fn slots(&self) -> SlotSet {
        let mut slots = SlotSet::empty();
        if !self.prefixes.is_empty() {
            return Slot::all().take(Slot::used()).collect();
        }

        let mut next = self.keys.first();
        while let Some((slot, ..)) = next {
            slots.insert(*slot);
            let later = Slot::new(u16::from(*slot) + 1);
            next = later.and_then(|later| self.keys.range((later, None, 0)..).next());
        }
        slots
    }

    /// The number of watches on keys.
    pub(super) fn key_count(&self) -> usize {
        self.keys.len()
    }

    fn inbox(&mut self, id: Id) -> &mut Inbox {
        self.watchers.get_mut(&id).expect("watcher should be open")
    }

    fn in_slot(&self, slot: Slot) -> impl Iterator<Item = &Entry> {
        let later = self.keys.range((slot, None, 0)..);
        later.take_while(move |(own, ..)| *own == slot)
    }

    fn select<'a>(
        &self,
        watches: impl Iterator<Item = &'a Entry>,
        is_removal: bool,
    ) -> Vec<(Key, Id)> {
        watches
            .filter(|(.., id)| !(is_removal && self.watchers[id].ignores_removals))
            .filter_map(|(_, key, id)| Some((key.clone()?, *id)))
            .collect()
    }

    fn fire_keys(&mut self, watches: Vec<(Key, Id)>) {
        // A key that has fired takes less memory than its watch did.
        for (key, id) in watches {
            self.end(id, &key);
            self.inbox(id).push(&key);
        }
    }

    fn fire_prefixes(&mut self, is_changed: impl Fn(&[u8]) -> bool) {
        self.unaware.retain(|id| {
            let inbox = self.watchers.get_mut(id).expect("watcher should be open");
            let is_concerned = inbox.prefixes.iter().any(|prefix| is_changed(prefix));
            if is_concerned {
                inbox.push_all();
            }
            !is_concerned
        });
    }

    fn end(&mut self, id: Id, key: &Key) {
        self.keys.remove(&entry(key, id));
        let inbox = self.inbox(id);
        inbox.watched.pop(key);
        inbox.bytes -= cost(key.as_bytes());
    }

    /// Returns the watchers of each prefix of `name`. It visits few other prefixes, because a longer
    /// prefix of the name sorts after everything between a shorter one and itself.
    fn watchers_of_prefixes(&self, name: &[u8]) -> Vec<Id> {
        let mut found = Vec::new();
        let mut end = Bound::Included(name);
        while let Some((prefix, ids)) = self
            .prefixes
            .range::<[u8], _>((Bound::Unbounded, end))
            .next_back()
        {
            let common = prefix.iter().zip(name).take_while(|(a, b)| a == b).count();
            end = if common == prefix.len() {
                found.extend(ids);
                Bound::Excluded(&name[..common])
            } else {
                Bound::Included(&name[..common])
            };
        }
        found
    }
}

impl Inbox {
    /// Returns whether the account has room for `more` bytes beside the present ones.
    fn reserve(&mut self, more: usize) -> bool {
        let account = self.account.as_ref();
        account.is_none_or(|account| account.try_charge(&mut self.memory, self.bytes + more))
    }

    fn push(&mut self, key: &Key) {
        if !self.has_fired_all && self.fired.put(key.clone(), ()).is_none() {
            self.bytes += cost(key.as_bytes());
        }
        self.wake();
    }

    fn push_all(&mut self) {
        self.has_fired_all = true;
        while let Some((key, ())) = self.fired.pop_lru() {
            self.bytes -= cost(key.as_bytes());
        }
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

fn entry(key: &Key, id: Id) -> Entry {
    (key.slot(), Some(key.clone()), id)
}

fn cost(name: &[u8]) -> usize {
    WATCH_BYTES + Key::heap_bytes(name.len())
}

/// Whether a name can start with `prefix`, and be in `scope` in some database.
fn overlaps(scope: &Scope, prefix: &[u8]) -> bool {
    let flushed = Database::strip(scope.prefix());
    flushed.starts_with(prefix) || prefix.starts_with(flushed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::runtime::{AccountRules, MemoryBudget};
    use crate::telemetry::{Limit, Metrics};
    use crate::types::NodeId;

    fn key(name: &str) -> Key {
        Key::parse(name).unwrap()
    }

    fn written(key: Key) -> Change {
        Change::Written(key, <_>::default())
    }

    fn removed(key: Key) -> Change {
        Change::Removed(key, <_>::default())
    }

    fn keys(names: &[&str]) -> Option<Fired> {
        Some(Fired::Keys(names.iter().copied().map(key).collect()))
    }

    fn flushed(slot_of: &str, prefix: &str) -> Change {
        Change::Flushed(key(slot_of).slot(), [Scope::new(prefix.as_bytes())].into())
    }

    /// An account with room for five watches.
    fn small_account() -> Account {
        account(1 << 10)
    }

    fn account(bytes_max: usize) -> Account {
        let metrics = Metrics::new(&NodeId::parse("test").unwrap());
        MemoryBudget::new(1 << 20, metrics).account(AccountRules {
            bytes_max,
            bytes_min: 0,
            overdraft: None,
            limit: Limit::BodyMemory,
        })
    }

    #[test]
    fn watch_on_a_key_fires_once() {
        let mut watches = Watches::default();
        let id = watches.open(None, false);
        for name in ["{a}1", "{a}2", "{a}x", "b"] {
            watches.watch(id, &key(name));
        }

        for (change, fired) in [
            (written(key("{a}1")), keys(&["{a}1"])),
            (removed(key("{a}1")), None),
            (flushed("a", "{a}x"), keys(&["{a}x"])),
            (Change::Gap(key("a").slot()), keys(&["{a}2"])),
        ] {
            watches.fire(&change);
            assert_eq!(watches.take(id), fired, "{change:?}");
        }
        assert_eq!(watches.slots(), SlotSet::from_iter([key("b").slot()]));
        watches.close(id);
        assert_eq!(watches.key_count(), 0);
    }

    #[test]
    fn blocked_client_sleeps_through_removals() {
        let mut watches = Watches::default();
        let id = watches.open(None, true);
        watches.watch(id, &key("a"));
        watches.fire(&removed(key("a")));
        watches.fire(&flushed("a", ""));
        assert_eq!(watches.take(id), None);
        watches.fire(&written(key("a")));
        assert_eq!(watches.take(id), keys(&["a"]));
    }

    #[test]
    fn watch_on_a_prefix_lasts_and_sees_only_its_own_flushes() {
        let mut watches = Watches::default();
        let id = watches.open(None, false);
        watches.watch_prefixes(id, &[b"a:"[..].into()]).unwrap();

        for (change, fired) in [
            (written(key("a:1")), keys(&["a:1"])),
            (removed(key("\x001\0a:1")), keys(&["\x001\0a:1"])),
            (written(key("b:1")), None),
            (flushed("x", "b:"), None),
            (flushed("x", "a:1"), Some(Fired::All)),
            (flushed("x", "\x001\0"), Some(Fired::All)),
            (Change::Gap(key("x").slot()), Some(Fired::All)),
        ] {
            watches.fire(&change);
            assert_eq!(watches.take(id), fired, "{change:?}");
        }
    }

    #[test]
    fn watch_without_memory_fires_the_oldest() {
        let (mut watches, account) = (Watches::default(), small_account());
        let id = watches.open(Some(account.clone()), false);
        for name in ["1", "2", "3", "4", "5", "1", "6", "7"] {
            watches.watch(id, &key(name));
        }
        assert_eq!(watches.take(id), keys(&["2", "3", "4"]));
        watches.close(id);
        assert_eq!(account.reserved_bytes(), 0);
    }

    #[test]
    fn idle_watcher_makes_room_for_another() {
        let (mut watches, account) = (Watches::default(), account(64 << 10));
        let [idle, other] = [(); 2].map(|()| watches.open(Some(account.clone()), false));
        for number in 0..(64 << 10) / cost(b"0") {
            watches.watch(idle, &key(&number.to_string()));
        }
        watches.watch(other, &key("a"));
        assert_eq!(watches.take(other), keys(&["a"]));
        assert!(watches.take(idle).is_some());
        watches.watch(other, &key("a"));
        assert_eq!(watches.take(other), None);
    }

    #[test]
    fn names_without_memory_become_one_invalidation_of_all() {
        let mut watches = Watches::default();
        let id = watches.open(Some(small_account()), false);
        watches.watch_prefixes(id, &[Box::default()]).unwrap();
        for number in 0..100 {
            watches.fire(&written(key(&number.to_string())));
        }
        assert_eq!(
            (watches.take(id), watches.take(id)),
            (Some(Fired::All), None)
        );
    }

    proptest! {
        #[test]
        fn search_finds_exactly_the_prefixes_of_a_name(
            prefixes in prop::collection::btree_set("[ab]{0,4}", 0..12),
            name in "[ab]{1,5}",
        ) {
            let mut watches = Watches::default();
            let mut expected = Vec::new();
            for prefix in prefixes {
                let id = watches.open(None, false);
                watches.watch_prefixes(id, &[prefix.as_bytes().into()]).unwrap();
                expected.extend(name.starts_with(&prefix).then_some(id));
            }
            expected.reverse();
            prop_assert_eq!(watches.watchers_of_prefixes(name.as_bytes()), expected);
        }
    }
}
