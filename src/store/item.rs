//! The compact in-memory layout of a key and its entry.
//!
//! An item is stored in its LRU list node, together with the fields that scans need: the slot, the
//! expiration time and the time of the last use. A scan can therefore skip an item without reading
//! more than its list node.
//!
//! The rest of a small item is a single allocation that contains the following fields, in order:
//!
//! - The version (12 bytes).
//! - The key length and flags (2 bytes).
//! - The key, whose offset is fixed because every lookup reads it.
//! - The absolute expiration time, if the client specified one (8 bytes).
//! - The Content-Type, if any, prefixed with a one-byte length.
//! - The value.
//!
//! Invariant: items are hashed and compared by key only.

use std::borrow::Borrow;
use std::cell::Cell;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use shoal_types::{
    ContentType, Entry, Expiry, Key, Kind, LARGE_ALLOCATION_BYTES, Moment, Position, Sequence,
    Slot, UnixMs, UptimeMs, Value, Version, allocated, prefetch,
};

/// The maximum size of a value that is copied on read, in bytes. Larger values are
/// reference-counted, so a read never copies much data while it holds the shard's lock.
const SMALL_VALUE_BYTES_MAX: usize = 4096;

/// A key and its entry.
pub(super) struct Item {
    data: Data,
    /// The expiration time, in milliseconds since this node started. [`UptimeMs::NEVER`] if the
    /// item has no TTL.
    expires_at: UptimeMs,
    /// Three packed fields, from the highest bit to the lowest: `used_at`, `slot` and
    /// `reported_in`. This is a `Cell` because items are the keys of an `LruCache`, which gives no
    /// mutable access to its keys.
    usage: Cell<i64>,
}

enum Data {
    Small(Box<[u8]>),
    Large(Box<Large>),
}

const _: () = assert!(
    size_of::<Item>() == 32,
    "a list node must fit in the allocator's 48-byte size class"
);

const USED_AT_SHIFT: u32 = i64::BITS - Moment::BITS;
const SLOT_SHIFT: u32 = u8::BITS;

const _: () = assert!(1 << (USED_AT_SHIFT - SLOT_SHIFT) == Slot::COUNT);

/// An entry that is too large for the packed layout. The value has its own allocation, which is
/// shared with readers instead of being copied.
#[derive(Clone)]
struct Large {
    key: Box<[u8]>,
    entry: Entry,
}

/// How an entry's value is stored.
enum Layout<'a> {
    /// In one allocation with the key.
    Small(&'a Bytes),
    /// In its own buffer.
    Buffer(&'a Bytes),
    /// As the tree that it is.
    Tree(&'a Arc<Sequence>),
    /// As a tree that is built from this packed list.
    NewTree(&'a Bytes),
}

// Field offsets and flag bits for the header of a packed item.
const TIME: usize = 0;
const TIEBREAKER: usize = 8;
const TAG: usize = 12;
const HEADER: usize = 14;
const KEY_LENGTH: u16 = 0x07ff;
const UNIX_TIME: usize = 8;
const HAS_CONTENT_TYPE: u16 = 0x0800;
const HAS_UNIX_TIME: u16 = 0x1000;
/// The bit offset of the three-bit index into [`Kind::ALL`].
const KIND_SHIFT: u32 = 13;

impl Item {
    /// Creates an item. The key and value are copied, so that a slice of a network buffer does not
    /// keep the whole buffer alive. A large value is kept without a copy if it `is_unshared`: its
    /// buffer holds nothing else.
    pub(super) fn new(key: &Key, entry: &Entry, is_unshared: bool, used_at: Moment) -> Item {
        let large = |value| {
            let entry = Entry {
                value,
                ..entry.without_value()
            };
            Data::Large(Box::new(Large {
                key: key.as_bytes().into(),
                entry,
            }))
        };
        let data = match Layout::of(key.as_bytes(), entry) {
            Layout::Small(value) => Data::Small(pack(key.as_bytes(), entry, value)),
            Layout::Buffer(value) if !is_unshared => large(Bytes::copy_from_slice(value).into()),
            Layout::Buffer(_) | Layout::Tree(_) => large(entry.value.clone()),
            Layout::NewTree(packed) => large(Sequence::new(packed).into()),
        };

        let expires_at = entry
            .expiry
            .map_or(UptimeMs::NEVER, |expiry| expiry.at.min(UptimeMs::NEVER - 1));
        let usage =
            used_at.as_ms() << USED_AT_SHIFT | i64::from(u16::from(key.slot())) << SLOT_SHIFT;
        Item {
            data,
            expires_at,
            usage: Cell::new(usage),
        }
    }

    /// Returns the [`Item::cost`] of an entry without building its item.
    pub(super) fn cost_of(key: &Key, entry: &Entry) -> usize {
        let key = key.as_bytes();
        let bytes = LIST_NODE
            + match Layout::of(key, entry) {
                Layout::Small(_) => allocated(packed_bytes(key, entry)),
                Layout::Buffer(value) => Large::overhead(key, entry) + buffer_cost(value),
                Layout::Tree(tree) => Large::overhead(key, entry) + tree.memory_bytes(),
                Layout::NewTree(packed) => {
                    Large::overhead(key, entry) + Sequence::memory_bytes_of(packed)
                }
            };
        bytes.max(cost_min(key))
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
                    LARGE_ALLOCATION_BYTES.. => bytes.clone(),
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

    /// Estimates how many bytes were allocated for this item, which replaces `older`. Two versions
    /// of a large collection share most of their memory.
    pub(super) fn allocated_beside(&self, older: Option<&Item>) -> usize {
        match older.filter(|older| older.tree().is_some() && self.tree().is_some()) {
            Some(older) => self.cost().saturating_sub(older.cost()) + Sequence::LEAF_BYTES_MAX,
            None => self.cost(),
        }
    }

    /// Starts to load the header and a short key.
    #[inline]
    pub(super) fn prefetch(&self) {
        match &self.data {
            Data::Small(packed) => {
                for at in [0, packed.len().min(64) - 1] {
                    prefetch(&packed[at]);
                }
            }
            Data::Large(large) => prefetch(&**large),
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

    /// Computes the key's position in scan order from its slot and hash. This hashes the key on
    /// every call.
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

    /// Returns the number of the last period in which the other owners were told that this item was
    /// used. To limit traffic, they are told at most once per period; see [`super::reads`].
    pub(super) fn reported_in(&self) -> u8 {
        self.usage.get() as u8
    }

    pub(super) fn set_reported_in(&self, period: u8) {
        self.usage
            .set(self.usage.get() & !i64::from(u8::MAX) | i64::from(period));
    }

    pub(super) fn value_bytes(&self) -> usize {
        match &self.data {
            Data::Small(packed) => Packed(packed).content_type_and_value().1.len(),
            Data::Large(large) => large.entry.value.len(),
        }
    }

    /// Returns the value if it is a large collection.
    pub(super) fn tree(&self) -> Option<Arc<Sequence>> {
        let Data::Large(large) = &self.data else {
            return None;
        };
        if let Value::Tree(tree) = &large.entry.value {
            Some(tree.clone())
        } else {
            None
        }
    }

    pub(super) fn kind(&self) -> Kind {
        match &self.data {
            Data::Small(packed) => Packed(packed).kind(),
            Data::Large(large) => large.entry.kind,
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

    pub(super) fn to_key(&self) -> Key {
        Key::from_bytes(self.key()).expect("a stored key should be valid")
    }

    pub(super) fn to_entry(&self) -> Entry {
        match &self.data {
            Data::Small(packed) => Packed(packed).to_entry(self.expires_at),
            Data::Large(large) => large.entry.clone(),
        }
    }

    /// Returns the item's memory cost in bytes, excluding its table bucket.
    pub(super) fn cost(&self) -> usize {
        let bytes = LIST_NODE
            + match &self.data {
                Data::Small(packed) => allocated(packed.len()),
                Data::Large(large) => large.cost(),
            };
        bytes.max(cost_min(self.key()))
    }
}

/// An eviction keeps its key until all replicas have confirmed it. A store of little but long keys
/// could therefore not make room for a large request in time, so it must have that room to spare.
fn cost_min(key: &[u8]) -> usize {
    2 * key.len()
}

/// The size in bytes of an LRU list node, which holds an item and two pointers.
const LIST_NODE: usize = allocated(size_of::<Item>() + 2 * size_of::<usize>());

impl Layout<'_> {
    fn of<'a>(key: &[u8], entry: &'a Entry) -> Layout<'a> {
        let content_type_bytes = entry
            .content_type
            .as_ref()
            .map_or(0, |text| text.as_str().len());
        match &entry.value {
            Value::Tree(tree) => Layout::Tree(tree),
            Value::Flat(packed)
                if entry.kind != Kind::String && packed.len() > Sequence::LEAF_BYTES_MAX =>
            {
                Layout::NewTree(packed)
            }
            Value::Flat(value)
                if value.len() <= SMALL_VALUE_BYTES_MAX
                    && key.len() <= KEY_LENGTH.into()
                    && content_type_bytes <= u8::MAX.into() =>
            {
                Layout::Small(value)
            }
            Value::Flat(value) => Layout::Buffer(value),
        }
    }
}

impl Large {
    fn cost(&self) -> usize {
        let value = match &self.entry.value {
            Value::Flat(bytes) => buffer_cost(bytes),
            Value::Tree(tree) => tree.memory_bytes(),
        };
        Large::overhead(&self.key, &self.entry) + value
    }

    /// Returns the cost of everything but the value. A Content-Type has two words of reference
    /// counts.
    fn overhead(key: &[u8], entry: &Entry) -> usize {
        let content_type = entry
            .content_type
            .as_ref()
            .map_or(0, |text| text.as_str().len() + 2 * size_of::<usize>());
        allocated(size_of::<Large>()) + allocated(key.len()) + allocated(content_type)
    }
}

/// Returns the cost of a buffer, and of the three words with which it is shared.
fn buffer_cost(bytes: &Bytes) -> usize {
    allocated(bytes.len()) + allocated(3 * size_of::<usize>())
}

fn packed_bytes(key: &[u8], entry: &Entry) -> usize {
    let unix_time = entry.unix_expiry().map_or(0, |_| UNIX_TIME);
    let content_type = entry
        .content_type
        .as_ref()
        .map_or(0, |text| 1 + text.as_str().len());
    HEADER + unix_time + content_type + key.len() + entry.value.len()
}

fn pack(key: &[u8], entry: &Entry, value: &[u8]) -> Box<[u8]> {
    let content_type = entry.content_type.as_ref().map(ContentType::as_str);
    let mut tag = key.len() as u16 | (entry.kind as u16) << KIND_SHIFT;
    if entry.unix_expiry().is_some() {
        tag |= HAS_UNIX_TIME;
    }
    if content_type.is_some() {
        tag |= HAS_CONTENT_TYPE;
    }

    let length = packed_bytes(key, entry);
    let mut header = [0; HEADER];
    header[TIME..TIEBREAKER].copy_from_slice(&entry.version.time().to_le_bytes());
    header[TIEBREAKER..TAG].copy_from_slice(&entry.version.tiebreaker().to_le_bytes());
    header[TAG..].copy_from_slice(&tag.to_le_bytes());

    let mut packed = Vec::with_capacity(length);
    packed.extend_from_slice(&header);
    packed.extend_from_slice(key);
    if let Some(unix_time) = entry.unix_expiry() {
        packed.extend_from_slice(&unix_time.0.to_le_bytes());
    }
    if let Some(text) = content_type {
        packed.push(text.len() as u8);
        packed.extend_from_slice(text.as_bytes());
    }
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

    fn kind(self) -> Kind {
        Kind::ALL[usize::from(self.tag() >> KIND_SHIFT)]
    }

    fn version(self) -> Version {
        Version::new(
            u64::from_le_bytes(self.array(TIME)),
            u32::from_le_bytes(self.array(TIEBREAKER)),
        )
    }

    fn expiry(self, at: UptimeMs) -> Option<Expiry> {
        let unix_time = || UnixMs(u64::from_le_bytes(self.array(self.key_end())));
        let unix_time = (self.tag() & HAS_UNIX_TIME != 0).then(unix_time);
        (at != UptimeMs::NEVER).then_some(Expiry { at, unix_time })
    }

    fn content_type_and_value(self) -> (Option<&'a [u8]>, &'a [u8]) {
        let tag = self.tag();
        let rest = &self.0[self.key_end()
            + if tag & HAS_UNIX_TIME == 0 {
                0
            } else {
                UNIX_TIME
            }..];
        if tag & HAS_CONTENT_TYPE == 0 {
            return (None, rest);
        }
        let (text, rest) = rest[1..].split_at(usize::from(rest[0]));
        (Some(text), rest)
    }

    fn key_end(self) -> usize {
        HEADER + usize::from(self.tag() & KEY_LENGTH)
    }

    fn key(self) -> &'a [u8] {
        &self.0[HEADER..self.key_end()]
    }

    fn to_entry(self, expires_at: UptimeMs) -> Entry {
        let (content_type, value) = self.content_type_and_value();
        Entry {
            value: Bytes::copy_from_slice(value).into(),
            kind: self.kind(),
            content_type: content_type.map(ContentType::from_stored),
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
        for expiry in [
            None,
            Some(Expiry {
                at: UptimeMs(5),
                unix_time: None,
            }),
        ] {
            let version = Version::new(1, 1);
            let entry = Entry {
                value: vec![0; 64].into(),
                expiry,
                ..Entry::empty(Kind::String, version)
            };
            assert_eq!(
                Item::new(&key, &entry, false, Moment::EARLIEST).cost(),
                96 + 48
            );
        }
    }

    proptest! {
        #[test]
        fn item_round_trips_key_and_entry(
            key in "\\PC{1,255}|k{2040,2056}",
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
            let item = Item::new(&key, &entry, false, Moment::EARLIEST);
            let used_at = Moment::from_ms(used_ms >> 22);
            item.set_reported_in(period);
            item.set_used_at(used_at);
            prop_assert_eq!((item.slot(), item.used_at(), item.reported_in()), (key.slot(), used_at, period));
            prop_assert_eq!(item.key(), key.as_bytes());
            prop_assert_eq!(item.version(), entry.version);
            prop_assert!(item.cost() > key.as_bytes().len() + entry.value.len());
            prop_assert_eq!(item.cost(), Item::cost_of(&key, &entry));
            prop_assert_eq!(item.to_entry(), entry);
        }
    }
}
