//! Owns the layout of an entry in memory: an item holds a key and its entry in as few bytes as possible.
//!
//! It does not know the table that holds it. Invariant: an item is hashed and compared by its key alone.
//!
//! An item of ordinary size is one allocation: version (12 bytes), key length and flags (2), expiry (12 or 20, if any),
//! Content-Type (a length byte and the text, if any), key, value. The list node and the bucket of the table each take
//! 16 bytes to refer to it.

use std::{
    borrow::Borrow,
    hash::{Hash, Hasher},
};

use bytes::Bytes;

use super::cost;
use crate::{ContentType, Entry, Expiry, Key, UnixMs, UptimeMs, Version, entry::is_over};

/// The longest value, in bytes, that a reader copies. Longer values are shared, so a reader holds the shard's lock for
/// the length of a small memcpy at most.
const SMALL_VALUE_BYTES_MAX: usize = 4096;

/// A key with its entry.
pub(super) enum Item {
    Small(Box<[u8]>),
    Large(Box<Large>),
}

const _: () = assert!(size_of::<Item>() == 16, "the tag of an item must fit into its pointer's niche");

/// An entry that does not fit the packed form. Its value has an exact allocation of its own, and readers get a
/// reference to it.
pub(super) struct Large {
    key: Box<[u8]>,
    entry: Entry,
}

// The packed header: offsets and flags. Ten bits hold the length of the key less one, for 1 to 1024 bytes.
const TIME: usize = 0;
const NODE: usize = 8;
const TAG: usize = 12;
const HEADER: usize = 14;
const KEY_LENGTH: u16 = 0x03ff;
/// The bytes of an expiry: its time (8), and how long the key is remembered (4).
const EXPIRY: usize = 12;
/// The bytes of [`Expiry::given`], which follows them.
const GIVEN: usize = 8;
const HAS_EXPIRY: u16 = 0x0400;
const HAS_CONTENT_TYPE: u16 = 0x0800;
const HAS_GIVEN: u16 = 0x1000;

const _: () = assert!(Key::BYTES_MAX - 1 == KEY_LENGTH as usize);

impl Item {
    /// Copies key and value, so that a slice of a network buffer does not keep the whole buffer alive.
    pub(super) fn new(key: &Key, entry: &Entry) -> Item {
        let key = key.as_bytes();
        let content_type_length = match &entry.content_type {
            None => Some(0),
            Some(content_type) => u8::try_from(content_type.as_str().len()).ok(),
        };
        match content_type_length {
            Some(length) if entry.value.len() <= SMALL_VALUE_BYTES_MAX => {
                Item::Small(pack(key, entry, length))
            }
            _ => Item::Large(Box::new(Large {
                key: key.into(),
                entry: Entry { value: Bytes::copy_from_slice(&entry.value), ..entry.clone() },
            })),
        }
    }

    pub(super) fn key(&self) -> &[u8] {
        match self {
            Item::Small(packed) => Packed(packed).key(),
            Item::Large(large) => &large.key,
        }
    }

    pub(super) fn value_bytes(&self) -> usize {
        match self {
            Item::Small(packed) => Packed(packed).key_and_value().1.len(),
            Item::Large(large) => large.entry.value.len(),
        }
    }

    pub(super) fn is_hash(&self) -> bool {
        match self {
            Item::Small(packed) => {
                Packed(packed).content_type_and_rest().0 == Some(ContentType::HASH.as_bytes())
            }
            Item::Large(large) => large.entry.is_hash(),
        }
    }

    pub(super) fn version(&self) -> Version {
        match self {
            Item::Small(packed) => Packed(packed).version(),
            Item::Large(large) => large.entry.version,
        }
    }

    pub(super) fn expiry(&self) -> Option<Expiry> {
        match self {
            Item::Small(packed) => Packed(packed).expiry(),
            Item::Large(large) => large.entry.expiry,
        }
    }

    /// The expiry, if it has passed.
    pub(super) fn expired(&self, now: UptimeMs) -> Option<Expiry> {
        self.expiry().filter(|expiry| is_over(Some(expiry.at), now))
    }

    pub(super) fn to_entry(&self) -> Entry {
        match self {
            Item::Small(packed) => Packed(packed).to_entry(),
            Item::Large(large) => large.entry.clone(),
        }
    }

    /// The bytes that this item takes in its shard, without its bucket in the table.
    pub(super) fn cost(&self) -> usize {
        let own = match self {
            Item::Small(packed) => cost::allocated(packed.len()),
            Item::Large(large) => large.cost(),
        };
        let expiry = match self.expiry() {
            Some(_) => cost::EXPIRY + cost::allocated(self.key().len()),
            None => 0,
        };
        own + expiry + LIST_NODE
    }
}

/// The bytes of the LRU's node: an item and two pointers.
const LIST_NODE: usize = cost::allocated(size_of::<Item>() + 2 * size_of::<usize>());

impl Large {
    fn cost(&self) -> usize {
        // A shared value has one reference count of its own, a Content-Type has two.
        let value = cost::allocated(self.entry.value.len()) + cost::allocated(3 * size_of::<usize>());
        let content_type = self
            .entry
            .content_type
            .as_ref()
            .map_or(0, |text| cost::allocated(text.as_str().len() + 2 * size_of::<usize>()));
        cost::allocated(size_of::<Large>()) + cost::allocated(self.key.len()) + value + content_type
    }
}

fn pack(key: &[u8], entry: &Entry, content_type_length: u8) -> Box<[u8]> {
    let content_type = entry.content_type.as_ref().map(ContentType::as_str);
    let mut tag = (key.len() - 1) as u16;
    let mut length = HEADER + key.len() + entry.value.len();
    if entry.expiry.is_some() {
        tag |= HAS_EXPIRY;
        length += EXPIRY;
    }
    if entry.given_end().is_some() {
        tag |= HAS_GIVEN;
        length += GIVEN;
    }
    if let Some(text) = content_type {
        tag |= HAS_CONTENT_TYPE;
        length += 1 + text.len();
    }
    let mut packed = Vec::with_capacity(length);
    packed.extend_from_slice(&entry.version.time().to_le_bytes());
    packed.extend_from_slice(&entry.version.node().to_le_bytes());
    packed.extend_from_slice(&tag.to_le_bytes());
    if let Some(expiry) = entry.expiry {
        packed.extend_from_slice(&expiry.at.0.to_le_bytes());
        packed.extend_from_slice(&expiry.remembered_ms.to_le_bytes());
    }
    if let Some(given) = entry.given_end() {
        packed.extend_from_slice(&given.0.to_le_bytes());
    }
    if let Some(text) = content_type {
        packed.push(content_type_length);
        packed.extend_from_slice(text.as_bytes());
    }
    packed.extend_from_slice(key);
    packed.extend_from_slice(&entry.value);
    debug_assert_eq!(packed.len(), length);
    // The vector is exactly full, so this does not move it.
    packed.into_boxed_slice()
}

/// Reads the packed form.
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

    fn version(self) -> Version {
        Version::new(u64::from_le_bytes(self.array(TIME)), u32::from_le_bytes(self.array(NODE)))
    }

    fn expiry(self) -> Option<Expiry> {
        (self.tag() & HAS_EXPIRY != 0).then(|| Expiry {
            at: UptimeMs(u64::from_le_bytes(self.array(HEADER))),
            remembered_ms: u32::from_le_bytes(self.array(HEADER + 8)),
            given: (self.tag() & HAS_GIVEN != 0)
                .then(|| UnixMs(u64::from_le_bytes(self.array(HEADER + EXPIRY)))),
        })
    }

    /// The Content-Type, if any, and the bytes after it: key and value.
    fn content_type_and_rest(self) -> (Option<&'a [u8]>, &'a [u8]) {
        let tag = self.tag();
        let bytes_if = |flag: u16, bytes: usize| if tag & flag != 0 { bytes } else { 0 };
        let rest = &self.0[HEADER + bytes_if(HAS_EXPIRY, EXPIRY) + bytes_if(HAS_GIVEN, GIVEN)..];
        if tag & HAS_CONTENT_TYPE == 0 {
            return (None, rest);
        }
        let (text, rest) = rest[1..].split_at(usize::from(rest[0]));
        (Some(text), rest)
    }

    fn key_and_value(self) -> (&'a [u8], &'a [u8]) {
        self.content_type_and_rest().1.split_at(usize::from(self.tag() & KEY_LENGTH) + 1)
    }

    fn key(self) -> &'a [u8] {
        self.key_and_value().0
    }

    fn to_entry(self) -> Entry {
        Entry {
            value: Bytes::copy_from_slice(self.key_and_value().1),
            content_type: self.content_type_and_rest().0.map(ContentType::of_stored),
            version: self.version(),
            expiry: self.expiry(),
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
    fn a_key_of_16_bytes_and_a_value_of_64_fit_into_96() {
        let entry = Entry {
            value: vec![0; 64].into(),
            content_type: None,
            version: Version::new(1, 1),
            expiry: None,
        };
        let item = Item::new(&Key::parse("0123456789abcdef").unwrap(), &entry);
        assert_eq!(item.cost(), 96 + 32);
    }

    proptest! {
        #[test]
        fn an_item_gives_back_what_it_was_made_of(
            key in "\\PC{1,255}",
            value in prop::collection::vec(any::<u8>(), 0..6000),
            content_type in prop::option::of("[ -~]{0,256}"),
            version: (u64, u32),
            expiry: Option<(u64, u32, Option<u64>)>,
        ) {
            let key = Key::parse(key).unwrap();
            let expiry = expiry.map(|(at, remembered_ms, given)| Expiry { at: UptimeMs(at), remembered_ms, given: given.map(UnixMs) });
            let entry = Entry {
                value: value.into(),
                content_type: content_type.map(|text| ContentType::parse(text).unwrap()),
                version: Version::new(version.0, version.1),
                expiry,
            };
            let item = Item::new(&key, &entry);
            prop_assert_eq!(item.key(), key.as_bytes());
            prop_assert_eq!(item.version(), entry.version);
            prop_assert_eq!(item.expiry(), expiry);
            prop_assert!(item.cost() > key.as_bytes().len() + entry.value.len());
            prop_assert_eq!(item.to_entry(), entry);
        }
    }
}
