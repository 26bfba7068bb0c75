//! The uncommitted changes to one key, as they travel between a transaction's coordinator and the
//! key's primary.
//!
//! Invariant: an expiry that the transaction has not changed stays exactly as it is. One that
//! travels is rounded, and on a busy key those errors would add up.

use serde::{Deserialize, Serialize};
use shoal_types::{Delta, Entry, Events, Expiry, Key, Value};

use crate::KeyUpdate;
use crate::collection::LOOKUP_WORK_BYTES;
use crate::draft::{SPLICE_BYTES, WRITE_BYTES};

/// The changes to one key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Edit {
    /// `None` deletes the key. With a delta, the value is empty.
    pub(crate) entry: Option<Entry>,
    pub(crate) delta: Option<Box<Delta>>,
    pub(crate) keeps_expiry: bool,
    pub(crate) events: Events,
}

impl Edit {
    /// `expiry` is that of the stored entry.
    pub(crate) fn new(
        entry: Option<&Entry>,
        delta: Option<&Delta>,
        events: &Events,
        expiry: Option<Expiry>,
    ) -> Edit {
        Edit {
            keeps_expiry: expiry.is_some() && entry.is_some_and(|entry| entry.expiry == expiry),
            entry: if delta.is_some() {
                entry.map(Entry::without_value)
            } else {
                entry.cloned()
            },
            delta: delta.cloned().map(Box::new),
            events: events.clone(),
        }
    }

    /// Whether [`Edit::apply`] looks at the stored entry.
    #[must_use]
    pub fn needs_stored(&self) -> bool {
        self.keeps_expiry || self.delta.is_some()
    }

    /// Returns what the changes make of the `stored` entry. Returns `None` if they are a delta to
    /// another version, or would make a string longer than `value_bytes_max`.
    #[must_use]
    pub fn apply(
        self,
        key: Key,
        stored: Option<Entry>,
        value_bytes_max: usize,
    ) -> Option<KeyUpdate> {
        let Some(mut entry) = self.entry else {
            return Some(KeyUpdate {
                key,
                entry: None,
                delta: None,
                events: self.events,
            });
        };

        if let Some(stored) = stored.as_ref().filter(|_| self.keeps_expiry) {
            entry.expiry = stored.expiry;
        }
        if let Some(delta) = &self.delta {
            let base = match delta.base {
                Some(version) => stored.filter(|stored| stored.version == version)?.value,
                None => Value::default(),
            };
            entry.value = delta.apply(entry.kind, base, value_bytes_max)?;
        }

        Some(KeyUpdate {
            key,
            entry: Some(entry),
            delta: self.delta.map(|delta| *delta),
            events: self.events,
        })
    }

    /// Whether the changes remove the key, or one of its elements.
    #[must_use]
    pub fn has_removal(&self) -> bool {
        self.events.has_removal()
    }

    /// The size of the data.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.entry.as_ref().map_or(0, |entry| entry.value.len())
            + self.delta.as_deref().map_or(0, Delta::value_bytes)
    }

    /// An upper bound on the encoded size of everything else.
    #[must_use]
    pub fn overhead_bytes(&self) -> usize {
        let content_type = self
            .entry
            .as_ref()
            .and_then(|entry| entry.content_type.as_ref());
        WRITE_BYTES
            + content_type.map_or(0, |text| text.as_str().len())
            + SPLICE_BYTES * self.splices()
            + self.events.bytes()
    }

    /// The work of [`Edit::apply`]; see [`Draft::work_bytes`](crate::Draft::work_bytes).
    pub(crate) fn work_bytes(&self, stored: Option<&Entry>) -> usize {
        let copied = stored
            .and_then(Entry::string)
            .filter(|_| self.splices() > 0);
        copied.map_or(0, bytes::Bytes::len) + LOOKUP_WORK_BYTES * self.splices()
    }

    fn splices(&self) -> usize {
        self.delta.as_ref().map_or(0, |delta| delta.splices.len())
    }
}
