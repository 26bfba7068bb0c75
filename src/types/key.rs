//! Validated identifiers: keys, slots and node IDs.
//!
//! Invariants: these types are validated on construction, so other code does not need to validate
//! them again. A key maps to the same slot as in Redis Cluster.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crc::{CRC_16_XMODEM, Crc, Table};
use memchr::memchr;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::{Database, Position, splitmix};

/// The CRC implementation. It uses an 8 KiB lookup table to process 16 bytes per step.
static CRC: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

/// One of the 16384 hash slots of the keyspace. Slots are the unit in which data is assigned to
/// nodes and synchronized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct Slot(u16);

#[cfg(feature = "testing")]
thread_local! {
    static USED_SLOTS: std::cell::Cell<usize> = std::env::var("TEST_SLOTS")
        .map_or(Slot::COUNT.into(), |count| count.parse::<usize>().expect("TEST_SLOTS should be a number"))
        .into();
}

impl Slot {
    /// The number of slots, a power of two.
    pub const COUNT: u16 = 16384;

    /// Returns a key's slot: the CRC-16/XMODEM of its `{tag}`, modulo 16384. If the tag is missing
    /// or empty, the whole key is hashed.
    ///
    /// This follows the hash tag rule of the Redis Cluster specification exactly, so Redis Cluster
    /// clients compute the same slot for every key.
    ///
    /// ```
    /// use shoal_types::Slot;
    ///
    /// assert_eq!(Slot::of(b"123456789").index(), 0x31C3);
    /// assert_eq!(Slot::of(b"{user1000}.following"), Slot::of(b"user1000"));
    /// ```
    pub fn of(key: &[u8]) -> Slot {
        Slot(CRC.checksum(hash_tag(key)) % Slot::used() as u16)
    }

    /// Returns how many slots keys are hashed into: [`Slot::COUNT`], except in a test build, where
    /// the `TEST_SLOTS` environment variable can set fewer.
    #[inline]
    pub fn used() -> usize {
        #[cfg(feature = "testing")]
        return USED_SLOTS.get();
        #[cfg(not(feature = "testing"))]
        Slot::COUNT.into()
    }

    /// Makes this thread use only the first `count` slots, so that a simulated cluster starts
    /// and moves fewer.
    #[cfg(feature = "testing")]
    pub fn set_used(count: usize) {
        USED_SLOTS.set(count);
    }

    /// Returns the slot with this number, or `None` if it is out of range.
    pub fn new(number: u16) -> Option<Slot> {
        (number < Slot::COUNT).then_some(Slot(number))
    }

    /// Returns the slot number as an array index, which is less than [`Slot::COUNT`].
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// Returns all slots, in order.
    pub fn all() -> impl ExactSizeIterator<Item = Slot> {
        (0..Slot::COUNT).map(Slot)
    }
}

/// Returns the part of the key that determines its slot. This is the hash tag (the bytes between
/// the first `{` and the next `}`), or the whole key if the tag is missing or empty.
pub fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = memchr(b'{', key) else {
        return key;
    };
    let inside = &key[open + 1..];
    match memchr(b'}', inside) {
        Some(close) if close > 0 => &inside[..close],
        _ => key,
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<Slot> for u16 {
    fn from(slot: Slot) -> u16 {
        slot.0
    }
}

impl TryFrom<u16> for Slot {
    type Error = &'static str;

    fn try_from(number: u16) -> Result<Slot, &'static str> {
        Slot::new(number).ok_or("invalid slot: must be between 0 and 16383")
    }
}

/// A key of 1 to 16,384 arbitrary bytes. It caches its position in the `SCAN` order, which includes
/// its slot.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Key {
    bytes: KeyBytes,
    position: Position,
}

impl Key {
    /// The maximum key length in bytes, not counting a [`Database`] prefix.
    pub const BYTES_MAX: usize = 16 << 10;
    /// The maximum key length in bytes, with the longest [`Database`] prefix.
    pub const STORED_BYTES_MAX: usize = Key::BYTES_MAX + 4;

    /// Creates a key from a string.
    ///
    /// # Errors
    /// Same as [`Key::from_bytes`].
    pub fn parse(text: impl AsRef<str>) -> Result<Key, KeyError> {
        Key::from_bytes(text.as_ref().as_bytes())
    }

    /// Creates a key from untrusted bytes, checking the length before allocating.
    ///
    /// # Errors
    /// Returns [`KeyError::Empty`] or [`KeyError::TooLong`] if the length is out of range.
    pub fn from_bytes(bytes: &[u8]) -> Result<Key, KeyError> {
        match bytes.len() - Database::of(bytes).prefix().len() {
            _ if bytes.is_empty() => Err(KeyError::Empty),
            0..=Key::BYTES_MAX => Ok(Key {
                bytes: KeyBytes::new(bytes),
                position: Position::of(Slot::of(bytes), bytes),
            }),
            bytes => Err(KeyError::TooLong { bytes }),
        }
    }

    /// Returns the memory that a key of `length` bytes takes outside of the struct, in bytes.
    pub fn heap_bytes(length: usize) -> usize {
        if length > KeyBytes::INLINE_MAX {
            length
        } else {
            0
        }
    }

    /// Returns the key as a byte slice.
    pub fn as_bytes(&self) -> &[u8] {
        match &self.bytes {
            KeyBytes::Inline { length, bytes } => &bytes[..usize::from(*length)],
            KeyBytes::Heap(bytes) => bytes,
        }
    }

    /// Returns the key's hash slot.
    pub fn slot(&self) -> Slot {
        Slot(self.position.slot() as u16)
    }

    /// Returns the key's position in the order in which keys are listed.
    pub fn position(&self) -> Position {
        self.position
    }
}

/// The bytes of a key. A request clones each of its keys several times, so a short one is stored
/// inline, and the clones of a long one share their bytes.
///
/// Invariant: the length determines the variant, and unused bytes are zero. The derived traits rely
/// on this.
#[derive(Clone, PartialEq, Eq, Hash)]
enum KeyBytes {
    Inline {
        length: u8,
        bytes: [u8; KeyBytes::INLINE_MAX],
    },
    Heap(Arc<[u8]>),
}

impl KeyBytes {
    /// With the discriminant and the length, this fills 32 bytes.
    const INLINE_MAX: usize = 30;

    fn new(key: &[u8]) -> KeyBytes {
        let mut bytes = [0; KeyBytes::INLINE_MAX];
        let Some(used) = bytes.get_mut(..key.len()) else {
            return KeyBytes::Heap(key.into());
        };
        used.copy_from_slice(key);
        KeyBytes::Inline {
            length: key.len() as u8,
            bytes,
        }
    }
}

/// The order of `SCAN`.
impl Ord for Key {
    fn cmp(&self, other: &Key) -> std::cmp::Ordering {
        self.position
            .cmp(&other.position)
            .then_with(|| self.as_bytes().cmp(other.as_bytes()))
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Key) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.as_bytes())
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Key, D::Error> {
        deserializer.deserialize_bytes(KeyVisitor)
    }
}

/// Deserializes a key as one byte slice. By default serde would read it as a sequence, byte by
/// byte.
struct KeyVisitor;

impl de::Visitor<'_> for KeyVisitor {
    type Value = Key;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key as a byte string")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Key, E> {
        Key::from_bytes(bytes).map_err(E::custom)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_string().fmt(f)
    }
}

/// Bytes that are not valid UTF-8 are displayed as `\xNN`.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&KeyText(self.as_bytes()), f)
    }
}

/// Shows a key, or a part of one, to people. Bytes that are not UTF-8 appear as `\xNN`.
#[derive(Clone, Copy, Debug)]
pub struct KeyText<'a>(pub &'a [u8]);

impl fmt::Display for KeyText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            write!(f, "{}{}", chunk.valid(), chunk.invalid().escape_ascii())?;
        }
        Ok(())
    }
}

impl FromStr for Key {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Key, KeyError> {
        Key::parse(text)
    }
}

/// The reason a key is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key is empty.
    #[error("empty key: must be 1 to {} bytes", Key::BYTES_MAX)]
    Empty,
    /// The key is longer than [`Key::BYTES_MAX`].
    #[error("key too long: {bytes} bytes (limit {})", Key::BYTES_MAX)]
    TooLong {
        /// The length of the key.
        bytes: usize,
    },
    /// The key is in database 0, but starts with a prefix that is reserved for another database.
    #[error(
        "reserved key prefix: keys in database 0 must not start with <NUL>N<NUL>, where N is a number from 1 to 15"
    )]
    Reserved,
}

/// A node's ID, unique within its cluster: 1 to 64 letters, digits, `.`, `_` or `-`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeId(Arc<str>);

impl NodeId {
    /// The maximum ID length in bytes. IDs are short so that many of them fit in one datagram.
    pub const BYTES_MAX: usize = 64;

    /// Validates a string and converts it to a node ID.
    ///
    /// # Errors
    /// Returns [`NodeIdError`] if the length or a character is invalid.
    pub fn parse(text: &str) -> Result<NodeId, NodeIdError> {
        let length_fits = (1..=NodeId::BYTES_MAX).contains(&text.len());
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if length_fits && text.bytes().all(allowed) {
            Ok(NodeId(text.into()))
        } else {
            Err(NodeIdError { text: text.into() })
        }
    }

    /// Returns the ID as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns a 64-bit hash for use as a compact form of the ID. Two IDs collide with probability
    /// 2^-64.
    pub fn hash64(&self) -> u64 {
        splitmix::hash(0, self.0.as_bytes())
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for NodeId {
    type Err = NodeIdError;

    fn from_str(text: &str) -> Result<NodeId, NodeIdError> {
        NodeId::parse(text)
    }
}

impl TryFrom<String> for NodeId {
    type Error = NodeIdError;

    fn try_from(text: String) -> Result<NodeId, NodeIdError> {
        NodeId::parse(&text)
    }
}

impl From<NodeId> for String {
    fn from(id: NodeId) -> String {
        id.as_str().to_owned()
    }
}

/// The error returned for an invalid node ID.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid node ID {text:?}: must be 1 to 64 letters, digits, '.', '_' or '-'")]
pub struct NodeIdError {
    text: Box<str>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_matches_redis_cluster_specification() {
        assert_eq!(CRC.checksum(b"123456789"), 0x31c3);
        assert_eq!(Slot::of(b"foo").index(), 12182);
        assert_eq!(Slot::of(b"bar").index(), 5061);
    }

    #[test]
    fn hash_tag_determines_the_slot() {
        assert_eq!(
            Slot::of(b"{user1000}.following"),
            Slot::of(b"{user1000}.followers")
        );
        assert_eq!(hash_tag(b"{user1000}.following"), b"user1000");
        assert_eq!(hash_tag(b"foo{bar}{zap}"), b"bar");
        assert_eq!(hash_tag(b"foo{{bar}}zap"), b"{bar");
    }

    #[test]
    fn empty_or_unclosed_hash_tag_is_ignored() {
        for key in ["foo{}{bar}", "foo{bar", "foo}bar{", "{}", "plain"] {
            assert_eq!(hash_tag(key.as_bytes()), key.as_bytes());
        }
    }

    #[test]
    fn key_length_is_1_to_16384_bytes() {
        assert_eq!(Key::parse(""), Err(KeyError::Empty));
        assert!(Key::parse("k".repeat(16_384)).is_ok());
        assert_eq!(
            Key::parse("k".repeat(16_385)),
            Err(KeyError::TooLong { bytes: 16_385 })
        );
        assert_eq!(Key::from_bytes(b"a\xff").unwrap().to_string(), "a\\xff");
        assert_eq!(Key::from_bytes("schön".as_bytes()), Key::parse("schön"));
    }

    #[test]
    fn short_and_long_keys_keep_their_bytes_and_slot() {
        let zeros = [0; Key::BYTES_MAX];
        for length in (1..1024).chain([Key::BYTES_MAX - 1]) {
            let bytes: Vec<u8> = (0..length).map(|index| (index + length) as u8).collect();
            let key = Key::from_bytes(&bytes).unwrap();
            assert_eq!((key.as_bytes(), key.slot()), (&bytes[..], Slot::of(&bytes)));
            assert_ne!(
                Key::from_bytes(&zeros[..length]),
                Key::from_bytes(&zeros[..=length])
            );
        }
    }

    #[test]
    fn there_are_16384_slots() {
        assert_eq!(Slot::new(16383).map(Slot::index), Some(16383));
        assert_eq!(Slot::new(16384), None);
        assert!(serde_json::from_str::<Slot>("16384").is_err());
        assert_eq!(Slot::all().count(), 16384);
    }

    #[test]
    fn node_id_length_and_characters_are_validated() {
        for good in ["node1", "a", "cache-7.example_x", &"n".repeat(64)] {
            assert_eq!(NodeId::parse(good).unwrap().as_str(), good);
        }
        for bad in ["", "two words", "ä", "a:1", &"n".repeat(65)] {
            assert!(NodeId::parse(bad).is_err(), "{bad:?}");
            assert!(
                serde_json::from_value::<NodeId>(bad.into()).is_err(),
                "{bad:?}"
            );
        }
    }
}
