//! Estimates how much memory each key prefix takes.
//!
//! Entries are sampled systematically, with a probability in proportion to their size (Madow 1949,
//! "On the Theory of Systematic Sampling, II"), so a few large values are found as surely as many
//! small ones.
//!
//! Invariant: the memory of an estimate is bounded, however many entries the store has.

use std::collections::BTreeMap;

use shoal_types::{Database, Slot, SlotSet, UptimeMs, hash_tag};

use super::Store;

/// The number of entries whose size is read in search of a hash tag, roughly. A larger store skips
/// LRU lists.
const VISITED_MAX: usize = 1_000_000;
/// The number of entries whose key is read, roughly.
const SAMPLES: usize = 10_000;
/// An estimate from fewer samples says little.
const SAMPLES_MIN: usize = 10;
/// A key that takes this percentage of the store is listed by its name.
const LARGE_PERCENT: usize = 1;
/// What ends a part of a key, in order of preference.
const SEPARATORS: [&[u8]; 2] = [b":/|", b"_-."];
/// A longer part is not grouped.
const PART_BYTES_MAX: usize = 64;
/// A part that has this many hexadecimal digits, and nothing else, is an ID.
const ID_DIGITS_MIN: usize = 8;
/// Stands for any one part of a key.
const WILDCARD: u8 = b'*';

/// The entries of one row in an estimate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyGroup {
    /// Those that share a prefix, in any database. It has `*` in the place of IDs.
    Prefix(Vec<u8>),
    /// One large key.
    Key(Vec<u8>),
}

/// The estimated total of some entries.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PrefixUsage {
    /// The memory of the entries, without their share of the hash tables.
    pub bytes: usize,
    /// The number of entries.
    pub entries: f64,
    samples: usize,
}

impl Store {
    /// Groups the keys that start with `parent` by their next part. Those that have no further
    /// separator are listed under `parent` itself, unless they are large. Covers the slots of which
    /// this node is the primary, so the sum over all nodes has each key once.
    pub fn usage_by_prefix(&self, parent: &[u8], now: UptimeMs) -> BTreeMap<KeyGroup, PrefixUsage> {
        let is_primary = |slot: &Slot| {
            self.shards[self.shard_of(*slot)]
                .lock()
                .slots
                .is_primary(*slot)
        };
        let large_bytes = self.bytes() * LARGE_PERCENT / 100;
        let group = |key: &[u8], bytes| {
            let prefix = prefix(Database::strip(key), parent)?;
            Some(if prefix == parent && bytes >= large_bytes {
                KeyGroup::Key(key.into())
            } else {
                KeyGroup::Prefix(prefix)
            })
        };
        let groups = self.usage_by(&Slot::all().filter(is_primary).collect(), 1, group, now);

        // Such a part is probably an ID too, and its one sample stands for many others.
        let mut merged = BTreeMap::<_, PrefixUsage>::new();
        for (group, usage) in groups {
            let is_rare = usage.samples < SAMPLES_MIN && usage.entries > usage.samples as f64;
            let group = match group {
                KeyGroup::Prefix(prefix) if is_rare && prefix != parent => {
                    KeyGroup::Prefix(any_part(parent, prefix[prefix.len() - 1]))
                }
                other => other,
            };
            merged.entry(group).or_default().add(usage);
        }
        merged
    }

    /// Returns the hash tag whose keys take the most memory. A key without a tag is its own.
    pub fn largest_tag(&self, now: UptimeMs) -> Option<(Vec<u8>, PrefixUsage)> {
        let stride = self.len().div_ceil(VISITED_MAX).max(1);
        let tag = |key: &[u8], _| Some(hash_tag(Database::strip(key)).to_vec());
        self.usage_by(&SlotSet::full(), stride, tag, now)
            .into_iter()
            .max_by_key(|(_, usage)| usage.bytes)
    }

    /// Samples one in `stride` LRU lists. `group` gets an entry's key and memory.
    fn usage_by<G: Ord>(
        &self,
        slots: &SlotSet,
        stride: usize,
        group: impl Fn(&[u8], usize) -> Option<G>,
        now: UptimeMs,
    ) -> BTreeMap<G, PrefixUsage> {
        let interval = (self.bytes() / stride / SAMPLES).max(1);
        let mut usage = BTreeMap::<_, PrefixUsage>::new();
        let mut passed = 0;
        self.visit_lists(slots, stride, |item| {
            let cost = item.cost();
            passed += cost.min(interval);
            if passed < interval {
                return;
            }
            passed -= interval;
            if let Some(group) = group(item.key(), cost).filter(|_| !item.is_expired(now)) {
                let bytes = cost.max(interval) * stride;
                usage.entry(group).or_default().add(PrefixUsage {
                    bytes,
                    entries: bytes as f64 / cost as f64,
                    samples: 1,
                });
            }
        });
        usage
    }
}

impl PrefixUsage {
    fn add(&mut self, other: PrefixUsage) {
        self.bytes += other.bytes;
        self.entries += other.entries;
        self.samples += other.samples;
    }
}

/// Returns `parent` and the next part of `key`, or `None` if `key` does not start with `parent`.
fn prefix(key: &[u8], parent: &[u8]) -> Option<Vec<u8>> {
    let rest = strip(key, parent)?;

    // Django's keys start with `:1:`, which says nothing about them. After a name, a number is an
    // ID.
    let is_filler = |byte: &&u8| parent.is_empty() && !byte.is_ascii_alphabetic();
    let skipped = rest
        .iter()
        .take(PART_BYTES_MAX)
        .take_while(is_filler)
        .count();

    let end = |separators: &[u8]| {
        rest[skipped..]
            .iter()
            .take(PART_BYTES_MAX)
            .position(|byte| separators.contains(byte))
    };
    Some(
        match SEPARATORS
            .into_iter()
            .find_map(end)
            .map(|end| skipped + end)
        {
            None => parent.into(),
            // A row for each ID would hide their total.
            Some(end) if is_id(&rest[..end]) => any_part(parent, rest[end]),
            Some(end) => [parent, &rest[..=end]].concat(),
        },
    )
}

/// Returns what follows `parent` in `key`. A wildcard matches up to the separator after it.
fn strip<'a>(mut key: &'a [u8], parent: &[u8]) -> Option<&'a [u8]> {
    for (index, literal) in parent.split(|byte| *byte == WILDCARD).enumerate() {
        if let Some(separator) = literal.first().filter(|_| index > 0) {
            key = &key[key.iter().position(|byte| byte == separator)?..];
        }
        key = key.strip_prefix(literal)?;
    }
    Some(key)
}

/// Whether a part is a number, a UUID or a hash, also as a hash tag.
fn is_id(part: &[u8]) -> bool {
    let part = part.trim_prefix(b"{").trim_suffix(b"}");
    let is_hexadecimal = part
        .iter()
        .all(|byte| byte.is_ascii_hexdigit() || *byte == b'-');
    !part.is_empty() && part.iter().all(u8::is_ascii_digit)
        || is_hexadecimal && part.len() >= ID_DIGITS_MIN
}

/// Returns the group of all parts after `parent` that end in `separator`. Keys without a common
/// parent have nothing in common.
fn any_part(parent: &[u8], separator: u8) -> Vec<u8> {
    if parent.is_empty() {
        return Vec::new();
    }
    [parent, &[WILDCARD, separator]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ends_at_the_next_separator() {
        for (key, parent, expected) in [
            ("user:7:name", "", Some("user:")),
            ("user:7:name", "user:", Some("user:*:")),
            ("user:{7}:name", "user:", Some("user:*:")),
            ("user:all:name", "user:", Some("user:all:")),
            ("user:7:cart:1", "user:*:", Some("user:*:cart:")),
            ("user:7", "user:*:", None),
            ("user:7", "user:", Some("user:")),
            ("user:7", "page:", None),
            ("my_app/a.png", "", Some("my_app/")),
            (":1:views.cache_page", "", Some(":1:views.")),
            ("plain", "", Some("")),
            ("9f86d081-884c-4d65", "", Some("")),
        ] {
            assert_eq!(
                prefix(key.as_bytes(), parent.as_bytes()).as_deref(),
                expected.map(str::as_bytes),
                "{key}"
            );
        }
    }
}
