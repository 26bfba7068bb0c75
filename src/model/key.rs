//! Owns the names of things: the key of an entry, the slot of a key, the id of a node.
//!
//! It does not know which nodes own a slot (`ring` does). Invariants: every value of these types is valid, so no other
//! code checks a key or an id again. A key's slot is the one that Redis Cluster computes.

use std::{fmt, str::FromStr, sync::Arc};

use crc::{CRC_16_XMODEM, Crc, Table};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::{Position, splitmix};

/// The checksum takes sixteen bytes in a step (8 KiB of table), so a 16-byte key takes one step.
static CRC: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

/// One of the 16384 parts of the key space. The ring and sync deal with slots, not with keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct Slot(u16);

impl Slot {
    /// The number of slots, a power of two.
    pub const COUNT: u16 = 16384;

    /// The slot of a key: the CRC-16/XMODEM of its `{tag}`, modulo 16384. Without a tag, or with an empty one, the
    /// whole key counts.
    ///
    /// Source: the hash tag rule of the Redis Cluster specification, to the letter, so that a Redis Cluster client can
    /// find a key's owner by itself.
    ///
    /// ```
    /// use shoal_model::Slot;
    ///
    /// assert_eq!(Slot::of(b"123456789").index(), 0x31C3);
    /// assert_eq!(Slot::of(b"{user1000}.following"), Slot::of(b"user1000"));
    /// ```
    pub fn of(key: &[u8]) -> Slot {
        Slot(CRC.checksum(hash_tag(key)) % Slot::COUNT)
    }

    /// The slot with this number, if there is one.
    pub fn new(number: u16) -> Option<Slot> {
        (number < Slot::COUNT).then_some(Slot(number))
    }

    /// The number of the slot, as an index into a table of [`Slot::COUNT`] rows.
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// All slots, in order.
    pub fn all() -> impl ExactSizeIterator<Item = Slot> {
        (0..Slot::COUNT).map(Slot)
    }
}

/// The part of the key that is hashed: the bytes between the first `{` and the next `}`, or the whole key if there are
/// none.
fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|byte| *byte == b'{') else { return key };
    let inside = &key[open + 1..];
    match inside.iter().position(|byte| *byte == b'}') {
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
        Slot::new(number).ok_or("slots are 0 to 16383")
    }
}

/// The name of an entry: 1 to 1024 bytes of any value. It keeps its slot and its position, which are computed only once.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Key {
    bytes: Box<[u8]>,
    slot: Slot,
    position: Position,
}

impl Key {
    /// The longest key, in bytes.
    pub const BYTES_MAX: usize = 1024;

    /// Makes a key of a text.
    ///
    /// # Errors
    /// As [`Key::from_bytes`].
    pub fn parse(text: impl Into<Box<str>>) -> Result<Key, KeyError> {
        let bytes = text.into().into_boxed_bytes();
        check_length(bytes.len()).map(|()| Key::of(bytes))
    }

    /// Makes a key of untrusted bytes. The length is checked first.
    ///
    /// # Errors
    /// [`KeyError::Empty`] and [`KeyError::TooLong`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Key, KeyError> {
        check_length(bytes.len())?;
        Ok(Key::of(bytes.into()))
    }

    fn of(bytes: Box<[u8]>) -> Key {
        let slot = Slot::of(&bytes);
        Key { position: Position::of(slot, &bytes), bytes, slot }
    }

    /// The bytes of the key.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The slot of the key.
    pub fn slot(&self) -> Slot {
        self.slot
    }

    /// Its place in a listing of all keys.
    pub(crate) fn position(&self) -> Position {
        self.position
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.bytes)
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Key, D::Error> {
        deserializer.deserialize_bytes(KeyVisitor)
    }
}

/// Takes the bytes of a key at once. As a sequence, serde would read them one by one.
struct KeyVisitor;

impl de::Visitor<'_> for KeyVisitor {
    type Value = Key;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the bytes of a key")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Key, E> {
        Key::from_bytes(bytes).map_err(E::custom)
    }
}

fn check_length(bytes: usize) -> Result<(), KeyError> {
    match bytes {
        0 => Err(KeyError::Empty),
        1..=Key::BYTES_MAX => Ok(()),
        bytes => Err(KeyError::TooLong { bytes }),
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_string().fmt(f)
    }
}

/// Bytes that are not UTF-8 are shown as `\xNN`.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.bytes
            .utf8_chunks()
            .try_for_each(|chunk| write!(f, "{}{}", chunk.valid(), chunk.invalid().escape_ascii()))
    }
}

impl FromStr for Key {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Key, KeyError> {
        Key::parse(text)
    }
}

/// Why bytes are not a key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key is empty.
    #[error("the key is empty: a key is 1 to 1024 bytes")]
    Empty,
    /// The key is longer than [`Key::BYTES_MAX`].
    #[error("the key has {bytes} bytes: a key is 1 to 1024 bytes")]
    TooLong {
        /// The length of the key.
        bytes: usize,
    },
    /// The name of a key in database 0 begins as the keys of another database do.
    #[error(
        "keys that begin with a zero byte, a number from 1 to 15 and a zero byte belong to that database"
    )]
    Reserved,
}

/// The name of a node, unique in its cluster: 1 to 64 characters, each a letter, a digit, `.`, `_` or `-`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeId(Arc<str>);

impl NodeId {
    /// The longest id, in bytes. Ids are short so that many identities fit in a datagram.
    pub const BYTES_MAX: usize = 64;

    /// Makes an id of a text after checking its length and its characters.
    ///
    /// # Errors
    /// [`NodeIdError`] with the text.
    pub fn parse(text: &str) -> Result<NodeId, NodeIdError> {
        let length_fits = (1..=NodeId::BYTES_MAX).contains(&text.len());
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if length_fits && text.bytes().all(allowed) {
            Ok(NodeId(text.into()))
        } else {
            Err(NodeIdError { text: text.into() })
        }
    }

    /// The text of the id.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// A hash that stands for the id where there are many. Two ids share one once in 2^64 pairs.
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

/// A text that is no node id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is no node id: 1 to 64 of letters, digits, '.', '_', '-'")]
pub struct NodeIdError {
    text: Box<str>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_the_one_of_the_redis_cluster_specification() {
        assert_eq!(CRC.checksum(b"123456789"), 0x31c3);
        assert_eq!(Slot::of(b"foo").index(), 12182);
        assert_eq!(Slot::of(b"bar").index(), 5061);
    }

    #[test]
    fn a_tag_decides_alone() {
        assert_eq!(Slot::of(b"{user1000}.following"), Slot::of(b"{user1000}.followers"));
        assert_eq!(hash_tag(b"{user1000}.following"), b"user1000");
        assert_eq!(hash_tag(b"foo{bar}{zap}"), b"bar");
        assert_eq!(hash_tag(b"foo{{bar}}zap"), b"{bar");
    }

    #[test]
    fn an_empty_or_open_tag_is_none() {
        for key in ["foo{}{bar}", "foo{bar", "foo}bar{", "{}", "plain"] {
            assert_eq!(hash_tag(key.as_bytes()), key.as_bytes());
        }
    }

    #[test]
    fn a_key_has_1_to_1024_bytes() {
        assert_eq!(Key::parse(""), Err(KeyError::Empty));
        assert!(Key::parse("k".repeat(1024)).is_ok());
        assert_eq!(Key::parse("k".repeat(1025)), Err(KeyError::TooLong { bytes: 1025 }));
        assert_eq!(Key::from_bytes(b"a\xff").unwrap().to_string(), "a\\xff");
        assert_eq!(Key::from_bytes("schön".as_bytes()), Key::parse("schön"));
    }

    #[test]
    fn there_are_16384_slots() {
        assert_eq!(Slot::new(16383).map(Slot::index), Some(16383));
        assert_eq!(Slot::new(16384), None);
        assert!(serde_json::from_str::<Slot>("16384").is_err());
        assert_eq!(Slot::all().count(), 16384);
    }

    #[test]
    fn a_node_id_is_a_short_plain_word() {
        for good in ["node1", "a", "cache-7.example_x", &"n".repeat(64)] {
            assert_eq!(NodeId::parse(good).unwrap().as_str(), good);
        }
        for bad in ["", "two words", "ä", "a:1", &"n".repeat(65)] {
            assert!(NodeId::parse(bad).is_err(), "{bad:?}");
            assert!(serde_json::from_value::<NodeId>(bad.into()).is_err(), "{bad:?}");
        }
    }
}
