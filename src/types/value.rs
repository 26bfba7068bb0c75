//! The contents of an entry: the bytes of a string, or the elements of a collection as a
//! [`packed`](crate::packed) list.
//!
//! Invariant: a tree is only a faster form of its packed list. The two are equal, and are the same
//! on the wire.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{Sequence, wire};

/// The contents of an entry.
#[derive(Clone, Debug)]
pub enum Value {
    /// A string, a small collection, or any value that has just come from another node.
    Flat(Bytes),
    /// A large collection.
    Tree(Arc<Sequence>),
}

impl Value {
    /// The length of [`Value::into_bytes`], to which the limit on a value's size applies.
    pub fn len(&self) -> usize {
        match self {
            Value::Flat(bytes) => bytes.len(),
            Value::Tree(tree) => tree.packed_bytes(),
        }
    }

    /// Whether the value has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the value as one buffer. A tree is copied.
    pub fn into_bytes(self) -> Bytes {
        match self {
            Value::Flat(bytes) => bytes,
            Value::Tree(tree) => tree.to_packed(),
        }
    }

    /// Returns the elements of a collection. A large flat value is copied.
    pub fn to_sequence(&self) -> Sequence {
        match self {
            Value::Flat(packed) => Sequence::new(packed),
            Value::Tree(tree) => Sequence::clone(tree),
        }
    }
}

impl Default for Value {
    fn default() -> Value {
        Value::Flat(Bytes::new())
    }
}

impl<T: Into<Bytes>> From<T> for Value {
    fn from(bytes: T) -> Value {
        Value::Flat(bytes.into())
    }
}

impl From<Sequence> for Value {
    fn from(sequence: Sequence) -> Value {
        match sequence.packed_bytes() {
            ..=Sequence::LEAF_BYTES_MAX => Value::Flat(sequence.to_packed()),
            _ => Value::Tree(Arc::new(sequence)),
        }
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        self.clone().into_bytes() == other.clone().into_bytes()
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Value::Flat(bytes) => wire::value::serialize(bytes, serializer),
            Value::Tree(tree) => {
                for chunk in tree.chunks() {
                    wire::value::enqueue(chunk);
                }
                (tree.packed_bytes() as u32).serialize(serializer)
            }
        }
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        wire::value::deserialize(deserializer).map(Value::Flat)
    }
}
