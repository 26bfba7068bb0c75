//! The compact in-memory layout of a key and its record.
//!
//! An item is stored in its LRU list node, together with the fields that scans need: the slot, the expiration
//! time and the time of the last use. A scan can therefore skip an item without reading more than its list
//! node.
//!
//! The rest of a small item is a single allocation that contains the following fields, in order:
//!
//! - The version (12 bytes).
//! - The key length and flags (2 bytes).
//! - The absolute expiration time, if the client specified one (8 bytes).
//! - The Content-Type, if any, prefixed with a one-byte length.
//! - The key and the value.
//!
//! Invariant: items are hashed and compared by key only.

use std::borrow::Borrow;
use std::cell::Cell;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use shoal_types::{
    Cause, ContentType, Entry, Expiry, Key, Kind, Moment, Position, Record, Sequence, Slot, Tombstone,
    UnixMs, UptimeMs, Value, Version,
};

use super::cost;

/// The maximum size of a value that is copied on read, in bytes. Larger values are reference-counted, so a
/// read never copies much data while it holds the shard's lock.
const SMALL_VALUE_BYTES_MAX: usize = 4096;

/// A key and its entry or tombstone.
pub(super) struct Item {
    data: Data,
    /// The expiration time, in milliseconds since this node started. [`UptimeMs::NEVER`] if the item has no
    /// TTL.
    expires_at: UptimeMs,
    /// Three packed fields, from the highest bit to the lowest: `used_at`, `slot` and `reported_in`. This is
    /// a `Cell` because items are the keys of an `LruCache`, which gives no mutable access to its keys.
    usage: Cell<i64>,
}

enum Data {
    Small(Box<[u8]>),
    Large(Box<Large>),
}

const _: () = assert!(size_of::<Item>() == 32, "a list node must fit in the allocator's 48-byte size class");

const USED_AT_SHIFT: u32 = i64::BITS - Moment::BITS;
const SLOT_SHIFT: u32 = u8::BITS;

const _: () = assert!(1 << (USED_AT_SHIFT - SLOT_SHIFT) == Slot::COUNT);

/// An entry that is too large for the packed layout. The value has its own allocation, which is shared with
/// readers instead of being copied.
#[derive(Clone)]
struct Large {
    key: Box<[u8]>,
    entry: Entry,
}

// Field offsets and flag bits for the header of a packed item.
const TIME: usize = 0;
const NODE: usize = 8;
const TAG: usize = 12;
const HEADER: usize = 14;
const KEY_LENGTH: u16 = 0x07ff;
const UNIX_TIME: usize = 8;
const HAS_CONTENT_TYPE: u16 = 0x0800;
const HAS_UNIX_TIME: u16 = 0x1000;
/// The bit offset of the three-bit index into [`STATES`].
const STATE_SHIFT: u32 = 13;
const STATES: [State; 8] = [
    Ok(Kind::String),
    Ok(Kind::Hash),
    Ok(Kind::List),
    Ok(Kind::Set),
    Ok(Kind::SortedSet),
    Err(Cause::Deleted),
    Err(Cause::Expired),
    Err(Cause::Evicted),
];

/// An entry's data type, or the reason for a tombstone.
type State = Result<Kind, Cause>;

const _: () = assert!(Key::STORED_BYTES_MAX <= KEY_LENGTH as usize);

impl Item {
    /// Creates an item. The key and value are copied, so that a slice of a network buffer does not keep the
    /// whole buffer alive.
    pub(super) fn new(key: &Key, record: &Record, used_at: Moment) -> Item {
        Item::build(key, record, used_at, |value| Bytes::copy_from_slice(value))
    }

    /// Like `new`, but shares a large value instead of copying it. Its buffer must hold nothing else.
    pub(super) fn sharing(key: &Key, record: &Record, used_at: Moment) -> Item {
        Item::build(key, record, used_at, Bytes::clone)
    }

    fn build(key: &Key, record: &Record, used_at: Moment, keep: impl Fn(&Bytes) -> Bytes) -> Item {
        let (slot, key) = (key.slot(), key.as_bytes());
        let entry = match record {
            Record::Tombstone(tombstone) => return Item::tombstone(slot, key, *tombstone, used_at),
            Record::Entry(entry) => entry,
        };
        let content_type_bytes = entry.content_type.as_ref().map_or(0, |text| text.as_str().len());
        let large = |value| {
            Data::Large(Box::new(Large { key: key.into(), entry: Entry { value, ..entry.without_value() } }))
        };
        let data = match &entry.value {
            Value::Tree(_) => large(entry.value.clone()),
            Value::Flat(packed) if entry.kind != Kind::String && packed.len() > Sequence::LEAF_BYTES_MAX => {
                large(Sequence::new(packed).into())
            }
            Value::Flat(value)
                if value.len() <= SMALL_VALUE_BYTES_MAX && content_type_bytes <= u8::MAX.into() =>
            {
                Data::Small(pack(key, entry, value, Ok(entry.kind)))
            }
            Value::Flat(value) => large(keep(value).into()),
        };
        let expires_at = entry.expiry.map_or(UptimeMs::NEVER, |expiry| expiry.at.min(UptimeMs::NEVER - 1));
        Item::of(data, expires_at, slot, used_at)
    }

    /// Returns a tombstone with this item's version and last-use time.
    pub(super) fn to_tombstone(&self, cause: Cause) -> Item {
        let tombstone = Tombstone { version: self.version(), cause };
        Item::tombstone(self.slot(), self.key(), tombstone, self.used_at())
    }

    fn tombstone(slot: Slot, key: &[u8], Tombstone { version, cause }: Tombstone, used_at: Moment) -> Item {
        let empty = Entry::empty(Kind::String, version);
        Item::of(Data::Small(pack(key, &empty, &[], Err(cause))), UptimeMs::NEVER, slot, used_at)
    }

    fn of(data: Data, expires_at: UptimeMs, slot: Slot, used_at: Moment) -> Item {
        let usage = used_at.as_ms() << USED_AT_SHIFT | i64::from(u16::from(slot)) << SLOT_SHIFT;
        Item { data, expires_at, usage: Cell::new(usage) }
    }

    /// Moves the parts of the item that are in slabs to new allocations; see [`super::defrag`].
    pub(super) fn reallocate(&mut self) {
        match &mut self.data {
            Data::Small(packed) => *packed = packed.clone(),
            Data::Large(large) => {
                *large = large.clone();
                if let Some(content_type) = &mut large.entry.content_type {
                    *content_type = ContentType::from_stored(content_type.as_str().as_bytes());
                }
                let copy = |bytes: &Bytes| match bytes.len() {
                    cost::LARGE.. => bytes.clone(),
                    _ => Bytes::copy_from_slice(bytes),
                };
                match &mut large.entry.value {
                    Value::Flat(bytes) => *bytes = copy(bytes),
                    Value::Tree(tree) => {
                        *tree = Arc::new(Sequence::clone(tree));
                        Arc::make_mut(tree).reallocate(&copy);
                    }
                }
            }
        }
    }

    /// Estimates how many bytes were allocated for this item, which replaces `older`. Two versions of a large
    /// collection share most of their memory.
    pub(super) fn allocated_beside(&self, older: Option<&Item>) -> usize {
        match older.filter(|older| older.tree().is_some() && self.tree().is_some()) {
            Some(older) => self.cost().saturating_sub(older.cost()) + Sequence::LEAF_BYTES_MAX,
            None => self.cost(),
        }
    }

    /// Returns whether this entry may replace `older` even in a full shard, as a counter update does.
    ///
    /// Removing a TTL adds to the memory that eviction cannot free. Adding one takes a few bytes, but makes the
    /// entry evictable.
    pub(super) fn fits_in_place_of(&self, older: &Item) -> bool {
        match (older.has_ttl(), self.has_ttl()) {
            _ if older.stored_cause().is_some() => false,
            (true, false) => false,
            (false, true) if self.value_bytes() <= older.value_bytes() => true,
            _ => self.cost() <= older.cost(),
        }
    }

    pub(super) fn key(&self) -> &[u8] {
        match &self.data {
            Data::Small(packed) => Packed(packed).key(),
            Data::Large(large) => &large.key,
        }
    }

    pub(super) fn slot(&self) -> Slot {
        let number = (self.usage.get() >> SLOT_SHIFT) as u16 % Slot::COUNT;
        Slot::new(number).expect("a remainder should be less than its divisor")
    }

    /// Computes the key's position in scan order from its slot and hash. This hashes the key on every call.
    pub(super) fn position(&self) -> Position {
        Position::of(self.slot(), self.key())
    }

    /// Returns when the key was last read or written on any owner, as far as this node knows.
    pub(super) fn used_at(&self) -> Moment {
        Moment::from_ms(self.usage.get() >> USED_AT_SHIFT)
    }

    pub(super) fn set_used_at(&self, used_at: Moment) {
        let others = self.usage.get() & ((1 << USED_AT_SHIFT) - 1);
        self.usage.set(used_at.as_ms() << USED_AT_SHIFT | others);
    }

    /// Returns the number of the last period in which the other owners were told that this item was used. To
    /// limit traffic, they are told at most once per period; see [`super::reads`].
    pub(super) fn reported_in(&self) -> u8 {
        self.usage.get() as u8
    }

    pub(super) fn set_reported_in(&self, period: u8) {
        self.usage.set(self.usage.get() & !i64::from(u8::MAX) | i64::from(period));
    }

    pub(super) fn value_bytes(&self) -> usize {
        match &self.data {
            Data::Small(packed) => Packed(packed).key_and_value().1.len(),
            Data::Large(large) => large.entry.value.len(),
        }
    }

    /// Returns the value if it is a large collection.
    pub(super) fn tree(&self) -> Option<Arc<Sequence>> {
        let Data::Large(large) = &self.data else { return None };
        if let Value::Tree(tree) = &large.entry.value { Some(tree.clone()) } else { None }
    }

    /// Returns an entry's data type, or `None` for a tombstone.
    pub(super) fn kind(&self) -> Option<Kind> {
        match &self.data {
            Data::Small(packed) => Packed(packed).state().ok(),
            Data::Large(large) => Some(large.entry.kind),
        }
    }

    pub(super) fn version(&self) -> Version {
        match &self.data {
            Data::Small(packed) => Packed(packed).version(),
            Data::Large(large) => large.entry.version,
        }
    }

    pub(super) fn has_ttl(&self) -> bool {
        self.expires_at != UptimeMs::NEVER
    }

    pub(super) fn expires_at(&self) -> UptimeMs {
        self.expires_at
    }

    pub(super) fn is_expired(&self, now: UptimeMs) -> bool {
        self.expires_at <= now
    }

    /// Returns why the item is a tombstone (deleted, expired or evicted). Returns `None` if it is stored as
    /// an entry, even if that entry has expired.
    pub(super) fn stored_cause(&self) -> Option<Cause> {
        let Data::Small(packed) = &self.data else { return None };
        Packed(packed).state().err()
    }

    /// Returns why the key has no value, or `None` if the item is a live entry.
    pub(super) fn cause(&self, now: UptimeMs) -> Option<Cause> {
        if self.is_expired(now) { Some(Cause::Expired) } else { self.stored_cause() }
    }

    /// Returns the item's record. An expired entry is returned as a tombstone.
    pub(super) fn to_record(&self, now: UptimeMs) -> Record {
        match self.cause(now) {
            Some(cause) => Record::Tombstone(Tombstone { version: self.version(), cause }),
            None => Record::Entry(self.to_entry()),
        }
    }

    pub(super) fn to_entry(&self) -> Entry {
        match &self.data {
            Data::Small(packed) => Packed(packed).to_entry(self.expires_at),
            Data::Large(large) => large.entry.clone(),
        }
    }

    /// Returns the item's memory cost in bytes, excluding its table bucket.
    pub(super) fn cost(&self) -> usize {
        LIST_NODE
            + match &self.data {
                Data::Small(packed) => cost::allocated(packed.len()),
                Data::Large(large) => large.cost(),
            }
    }
}

/// The size in bytes of an LRU list node, which holds an item and two pointers.
const LIST_NODE: usize = cost::allocated(size_of::<Item>() + 2 * size_of::<usize>());

impl Large {
    fn cost(&self) -> usize {
        // Add the overhead of reference counting: three words for the value's `Bytes`, and two for the
        // Content-Type's `Arc`.
        let value = match &self.entry.value {
            Value::Flat(bytes) => cost::allocated(bytes.len()) + cost::allocated(3 * size_of::<usize>()),
            Value::Tree(tree) => tree.memory_bytes(),
        };
        let content_type = self
            .entry
            .content_type
            .as_ref()
            .map_or(0, |text| cost::allocated(text.as_str().len() + 2 * size_of::<usize>()));
        cost::allocated(size_of::<Large>()) + cost::allocated(self.key.len()) + value + content_type
    }
}

fn pack(key: &[u8], entry: &Entry, value: &[u8], state: State) -> Box<[u8]> {
    let content_type = entry.content_type.as_ref().map(ContentType::as_str);
    let state = STATES.iter().position(|listed| *listed == state).expect("every state should be listed");
    let mut tag = key.len() as u16 | (state as u16) << STATE_SHIFT;
    let mut length = HEADER + key.len() + value.len();
    if entry.unix_expiry().is_some() {
        tag |= HAS_UNIX_TIME;
        length += UNIX_TIME;
    }
    if let Some(text) = content_type {
        tag |= HAS_CONTENT_TYPE;
        length += 1 + text.len();
    }
    let mut packed = Vec::with_capacity(length);
    packed.extend_from_slice(&entry.version.time().to_le_bytes());
    packed.extend_from_slice(&entry.version.node().to_le_bytes());
    packed.extend_from_slice(&tag.to_le_bytes());
    if let Some(unix_time) = entry.unix_expiry() {
        packed.extend_from_slice(&unix_time.0.to_le_bytes());
    }
    if let Some(text) = content_type {
        packed.push(text.len() as u8);
        packed.extend_from_slice(text.as_bytes());
    }
    packed.extend_from_slice(key);
    packed.extend_from_slice(value);
    debug_assert_eq!(packed.len(), length);
    // The length equals the capacity, so this does not reallocate.
    packed.into_boxed_slice()
}

/// A read-only view of the packed layout.
#[derive(Clone, Copy)]
struct Packed<'a>(&'a [u8]);

impl<'a> Packed<'a> {
    fn array<const N: usize>(self, at: usize) -> [u8; N] {
        let mut array = [0; N];
        array.copy_from_slice(&self.0[at..at + N]);
        array
    }

    fn tag(self) -> u16 {
        u16::from_le_bytes(self.array(TAG))
    }

    fn state(self) -> State {
        STATES[usize::from(self.tag() >> STATE_SHIFT)]
    }

    fn version(self) -> Version {
        Version::new(u64::from_le_bytes(self.array(TIME)), u32::from_le_bytes(self.array(NODE)))
    }

    fn expiry(self, at: UptimeMs) -> Option<Expiry> {
        let unix_time = || UnixMs(u64::from_le_bytes(self.array(HEADER)));
        let unix_time = (self.tag() & HAS_UNIX_TIME != 0).then(unix_time);
        (at != UptimeMs::NEVER).then_some(Expiry { at, unix_time })
    }

    /// Returns the Content-Type, if any, and the remaining bytes, which hold the key and the value.
    fn content_type_and_rest(self) -> (Option<&'a [u8]>, &'a [u8]) {
        let tag = self.tag();
        let rest = &self.0[HEADER + if tag & HAS_UNIX_TIME == 0 { 0 } else { UNIX_TIME }..];
        if tag & HAS_CONTENT_TYPE == 0 {
            return (None, rest);
        }
        let (text, rest) = rest[1..].split_at(usize::from(rest[0]));
        (Some(text), rest)
    }

    fn key_and_value(self) -> (&'a [u8], &'a [u8]) {
        self.content_type_and_rest().1.split_at(usize::from(self.tag() & KEY_LENGTH))
    }

    fn key(self) -> &'a [u8] {
        self.key_and_value().0
    }

    fn to_entry(self, expires_at: UptimeMs) -> Entry {
        Entry {
            value: Bytes::copy_from_slice(self.key_and_value().1).into(),
            kind: self.state().unwrap_or(Kind::String),
            content_type: self.content_type_and_rest().0.map(ContentType::from_stored),
            version: self.version(),
            expiry: self.expiry(expires_at),
        }
    }
}

impl Borrow<[u8]> for Item {
    fn borrow(&self) -> &[u8] {
        self.key()
    }
}

impl Hash for Item {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}

impl PartialEq for Item {
    fn eq(&self, other: &Item) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Item {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ttl_adds_no_memory() {
        let key = Key::parse("0123456789abcdef").unwrap();
        for expiry in [None, Some(Expiry { at: UptimeMs(5), unix_time: None })] {
            let version = Version::new(1, 1);
            let entry = Entry { value: vec![0; 64].into(), expiry, ..Entry::empty(Kind::String, version) };
            assert_eq!(Item::new(&key, &Record::Entry(entry), Moment::EARLIEST).cost(), 96 + 48);
        }
    }

    proptest! {
        #[test]
        fn item_round_trips_key_and_entry(
            key in "\\PC{1,255}",
            value in prop::collection::vec(any::<u8>(), 0..6000),
            content_type in prop::option::of("[ -~]{0,256}"),
            kind in prop::sample::select(&Kind::ALL[..]),
            version: (u64, u32),
            expiry: Option<(u64, Option<u64>)>,
            used_ms: i64,
            period: u8,
        ) {
            let key = Key::parse(key).unwrap();
            let expiry = expiry.map(|(at, unix_time)| Expiry { at: UptimeMs(at), unix_time: unix_time.map(UnixMs) });
            let entry = Entry {
                value: shoal_types::packed::from_iter(value.chunks(100)).into(),
                kind,
                content_type: content_type.map(|text| ContentType::parse(text).unwrap()),
                version: Version::new(version.0, version.1),
                expiry,
            };
            let item = Item::new(&key, &Record::Entry(entry.clone()), Moment::EARLIEST);
            let used_at = Moment::from_ms(used_ms >> 22);
            item.set_reported_in(period);
            item.set_used_at(used_at);
            prop_assert_eq!((item.slot(), item.used_at(), item.reported_in()), (key.slot(), used_at, period));
            prop_assert_eq!(item.key(), key.as_bytes());
            prop_assert_eq!(item.version(), entry.version);
            prop_assert!(item.cost() > key.as_bytes().len() + entry.value.len());
            prop_assert_eq!(item.to_entry(), entry);
        }
    }
}
