//! Estimates how much memory each key prefix takes.
//!
//! Entries are sampled systematically, with a probability in proportion to their size (Madow 1949,
//! "On the Theory of Systematic Sampling, II"), so a few large values are found as surely as many
//! small ones.
//!
//! Invariant: the time and the memory of an estimate are bounded, however many entries the store
//! has.

use std::collections::BTreeMap;

use shoal_types::{Database, UptimeMs, hash_tag};

use super::Store;

/// The number of entries whose size is read, roughly. A larger store skips LRU lists.
const VISITED_MAX: usize = 1_000_000;
/// The number of entries whose key is read, roughly.
const SAMPLES: usize = 10_000;
/// What ends a part of a key, in order of preference.
const SEPARATORS: [&[u8]; 2] = [b":/|", b"_-."];
/// A longer part is probably an ID.
const PART_BYTES_MAX: usize = 64;
/// So is one that has this many hexadecimal digits, and nothing else.
const ID_DIGITS_MIN: usize = 8;

/// The estimated total of the entries that share a prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PrefixUsage {
    /// The memory of the entries, without their share of the hash tables.
    pub bytes: usize,
    /// The number of entries.
    pub entries: f64,
}

impl Store {
    /// Groups the keys that start with `parent`, in any database, by their next part. Those that
    /// have no further separator are listed under `parent` itself.
    pub fn usage_by_prefix(&self, parent: &[u8], now: UptimeMs) -> BTreeMap<Vec<u8>, PrefixUsage> {
        self.usage_by(|key| prefix(key, parent), now)
    }

    /// Returns the hash tag whose keys take the most memory. A key without a tag is its own.
    pub fn largest_tag(&self, now: UptimeMs) -> Option<(Vec<u8>, PrefixUsage)> {
        self.usage_by(|key| Some(hash_tag(key)), now)
            .into_iter()
            .max_by_key(|(_, usage)| usage.bytes)
    }

    fn usage_by(
        &self,
        group: impl Fn(&[u8]) -> Option<&[u8]>,
        now: UptimeMs,
    ) -> BTreeMap<Vec<u8>, PrefixUsage> {
        let stride = self.len().div_ceil(VISITED_MAX).max(1);
        let interval = (self.bytes() / stride / SAMPLES).max(1);
        let mut usage = BTreeMap::<_, PrefixUsage>::new();
        let mut passed = 0;
        self.visit_lists(stride, |item| {
            let cost = item.cost();
            passed += cost.min(interval);
            if passed < interval {
                return;
            }
            passed -= interval;
            if let Some(prefix) =
                group(Database::strip(item.key())).filter(|_| !item.is_expired(now))
            {
                let bytes = cost.max(interval) * stride;
                let total = usage.entry(prefix.to_vec()).or_default();
                total.bytes += bytes;
                total.entries += bytes as f64 / cost as f64;
            }
        });
        usage
    }
}

/// Returns `key` up to the end of the part after `parent`, or `None` if it does not start with
/// `parent`.
fn prefix<'a>(key: &'a [u8], parent: &[u8]) -> Option<&'a [u8]> {
    let rest = key.strip_prefix(parent)?;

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
    let length = SEPARATORS
        .into_iter()
        .find_map(end)
        .map_or(0, |end| skipped + end + 1);

    // A row for each UUID or hash would hide their total.
    let is_id = length > ID_DIGITS_MIN
        && rest[..length - 1]
            .iter()
            .all(|byte| byte.is_ascii_hexdigit() || *byte == b'-');
    Some(&key[..parent.len() + if is_id { 0 } else { length }])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ends_at_the_next_separator() {
        for (key, parent, expected) in [
            ("user:7:name", "", Some("user:")),
            ("user:7:name", "user:", Some("user:7:")),
            ("user:7", "user:", Some("user:")),
            ("user:7", "page:", None),
            ("my_app/a.png", "", Some("my_app/")),
            (":1:views.cache_page", "", Some(":1:views.")),
            ("plain", "", Some("")),
            ("9f86d081-884c-4d65", "", Some("")),
        ] {
            assert_eq!(
                prefix(key.as_bytes(), parent.as_bytes()),
                expected.map(str::as_bytes),
                "{key}"
            );
        }
    }
}
