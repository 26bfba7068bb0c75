//! Read-modify-write operations: writes computed from the current entry, such as an increment or a TTL
//! update.
//!
//! Like conditional writes, these operations are applied by the key's primary. Operations such as `INCRBY`
//! and `SETRANGE` behave as in Redis 7. A successful operation writes at most one record, and a failed
//! operation writes nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Condition, ContentType, Entry, Expiry, Record, Tombstone, UnixMs, UptimeMs, Version, hash, wire,
};

/// A read-modify-write operation on one key. The default is a no-op.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Rmw {
    /// A precondition on the key's version. If it is not met, the operation is rejected.
    pub condition: Condition,
    /// Checks such as the `NX` in `SET NX`. A failed check skips the write, but is not an error.
    pub guards: Vec<Guard>,
    /// How to update the value.
    pub change: Change,
    /// How to update the TTL. A TTL of zero deletes the key.
    pub ttl: Ttl,
    /// Which entry to include in the result.
    pub returning: Returning,
}

/// A check that the current entry must pass for a read-modify-write to take effect.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Guard {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The key has this value.
    Equals(#[serde(with = "wire::value")] Bytes),
    /// The key has no TTL.
    NoTtl,
    /// The remaining TTL is less than this duration.
    TtlLessThan(Duration),
    /// The remaining TTL is greater than this duration, or the key has no TTL.
    TtlGreaterThan(Duration),
}

/// An update to a value. A missing value is treated as empty, or as the number 0.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Keeps the value. Nothing is written if the key does not exist.
    #[default]
    Keep,
    /// Deletes the key if it exists.
    Delete,
    /// Replaces the value.
    Set(#[serde(with = "wire::value")] Bytes),
    /// Appends to the value. [`RmwResult::number`] is the new length.
    Append(#[serde(with = "wire::value")] Bytes),
    /// Overwrites the value starting at an offset, padding with zero bytes if needed. [`RmwResult::number`]
    /// is the new length.
    SetRange(u64, #[serde(with = "wire::value")] Bytes),
    /// Increments a decimal integer. [`RmwResult::number`] is the new value.
    Add(i64),
    /// Increments a floating-point number.
    AddFloat(f64),
    /// Sets fields of a hash. The argument holds the field-value pairs, in the same encoding as a stored
    /// hash. [`RmwResult::number`] is the number of fields added.
    SetFields(#[serde(with = "wire::value")] Bytes),
    /// Deletes fields of a hash. The argument has the same encoding as for `SetFields`, but only the field
    /// names are used. [`RmwResult::number`] is the number of fields deleted.
    DeleteFields(#[serde(with = "wire::value")] Bytes),
    /// Increments the integer in a hash field. [`RmwResult::number`] is the new value.
    AddToField(#[serde(with = "wire::value")] Bytes, i64),
}

/// An update to a key's TTL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Ttl {
    /// Keeps the current TTL.
    #[default]
    Keep,
    /// Replaces the TTL. `None` removes it.
    Set(Option<Duration>),
    /// Expires the key at a Unix time. The `Duration` is the time left until then, according to the clock of
    /// the coordinator (the node that received the client's request).
    Until(UnixMs, Duration),
    /// Sets the TTL only if the entry has none.
    SetIfNone(Duration),
    /// Extends the TTL if the entry has one.
    Extend(Duration),
}

/// Selects the entry that a read-modify-write returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Returning {
    /// Returns no entry.
    #[default]
    Nothing,
    /// Returns the entry as it was before the update. Fails if the entry is a hash.
    Before,
    /// Returns the entry as it is after the update. Fails if the entry is a hash.
    After,
}

/// The result of a read-modify-write.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RmwResult {
    /// The version written, or `None` if nothing changed.
    pub version: Option<Version>,
    /// The numeric result. Its meaning depends on the [`Change`].
    pub number: i64,
    /// The remaining TTL after the operation.
    pub ttl: Option<Duration>,
    /// The entry before or after the update, if [`Rmw::returning`] asks for it.
    pub entry: Option<Entry>,
}

/// The reason a read-modify-write cannot be applied to the current value. The key is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RmwError {
    /// A hash operation was applied to a string, or vice versa.
    #[error("wrong type: cannot apply a string operation to a hash, or a hash operation to a string")]
    WrongType,
    /// The value is not an integer.
    #[error("value is not an integer or out of range")]
    NotInteger,
    /// The value is not a floating-point number.
    #[error("value is not a valid float")]
    NotFloat,
    /// The result overflows a 64-bit integer.
    #[error("increment or decrement would overflow")]
    Overflow,
    /// The result is NaN or infinite.
    #[error("increment would produce NaN or Infinity")]
    NotFinite,
    /// The new value would exceed the size limit. The field holds the limit in bytes.
    #[error("string exceeds maximum allowed size of {0} bytes (--max-value-size)")]
    TooLong(usize),
    /// The hash would have more than [`hash::FIELDS_MAX`] fields.
    #[error("too many hash fields (limit {})", hash::FIELDS_MAX)]
    TooManyFields,
}

/// The effect of a [`Change`] on the value.
enum Changed {
    Nothing,
    Deleted,
    To(Bytes, Option<ContentType>),
}

impl Rmw {
    /// Returns `true` for a blind write: one that replaces the value without reading it. `SET NX` and
    /// `SET XX` count as blind, because they only check whether the key exists.
    pub fn is_blind(&self) -> bool {
        let is_blind = |guard: &Guard| matches!(guard, Guard::Absent | Guard::Present);
        matches!(self.change, Change::Set(_))
            && self.returning == Returning::Nothing
            && self.guards.iter().all(is_blind)
    }

    /// Applies the operation to the key's current `entry`. The caller must check [`Rmw::condition`] first.
    ///
    /// Returns the result and the new record, which has the given `version`. The record is `None` if nothing
    /// changed.
    ///
    /// # Errors
    /// See [`RmwError`].
    pub fn apply(
        &self,
        entry: Option<Entry>,
        version: Version,
        value_bytes_max: usize,
        now: UptimeMs,
    ) -> Result<(RmwResult, Option<Record>), RmwError> {
        let reads_value = self.returning != Returning::Nothing || self.guards.iter().any(Guard::reads_value);
        if reads_value && entry.as_ref().is_some_and(Entry::is_hash) {
            return Err(RmwError::WrongType);
        }
        let unix_time = entry.as_ref().and_then(Entry::unix_expiry);
        let remaining = match (self.ttl, unix_time) {
            // `EXPIREAT GT` compares the current TTL with the new one. Measure both on the coordinator's
            // clock, so that clock skew cannot affect the result. That clock showed `end - remaining` when
            // the coordinator computed the new TTL.
            (Ttl::Until(end, remaining), Some(unix_time)) => {
                Some(Duration::from_millis((unix_time + remaining.as_millis() as u64).since(end)))
            }
            _ => entry.as_ref().and_then(|entry| entry.ttl_left(now)),
        };
        let (changed, number) = if self.guards.iter().all(|guard| guard.holds(entry.as_ref(), remaining)) {
            self.change.apply(entry.as_ref(), value_bytes_max)?
        } else {
            (Changed::Nothing, 0)
        };
        let (ttl, unix_time) = self.ttl.apply(remaining, unix_time);
        let (after, ttl) = match changed {
            Changed::Nothing => {
                let entry = entry.filter(|_| self.returning != Returning::Nothing);
                return Ok((RmwResult { version: None, number, ttl: remaining, entry }, None));
            }
            Changed::To(value, content_type) if ttl != Some(Duration::ZERO) => {
                let expiry = ttl.map(|ttl| Expiry { unix_time, ..Expiry::from_ttl(ttl, now) });
                (Some(Entry { value, content_type, version, expiry }), ttl)
            }
            Changed::To(..) | Changed::Deleted => (None, None),
        };
        let returned = match self.returning {
            Returning::Nothing => None,
            Returning::Before => entry,
            Returning::After => after.clone(),
        };
        let record = after.map_or(Record::Tombstone(Tombstone::for_delete(version)), Record::Entry);
        Ok((RmwResult { version: Some(version), number, ttl, entry: returned }, Some(record)))
    }
}

impl Guard {
    fn reads_value(&self) -> bool {
        matches!(self, Guard::Equals(_))
    }

    fn holds(&self, entry: Option<&Entry>, remaining: Option<Duration>) -> bool {
        match self {
            Guard::Absent => entry.is_none(),
            Guard::Present => entry.is_some(),
            Guard::Equals(value) => entry.is_some_and(|entry| entry.value == value),
            Guard::NoTtl => remaining.is_none(),
            Guard::TtlLessThan(time) => remaining.is_some_and(|remaining| remaining < *time),
            Guard::TtlGreaterThan(time) => remaining.is_none_or(|remaining| remaining > *time),
        }
    }
}

impl Ttl {
    /// Takes an entry's remaining TTL and its [`Expiry::unix_time`], and returns their updated values.
    fn apply(
        self,
        remaining: Option<Duration>,
        unix_time: Option<UnixMs>,
    ) -> (Option<Duration>, Option<UnixMs>) {
        match self {
            Ttl::Keep => (remaining, unix_time),
            Ttl::Set(ttl) => (ttl, None),
            Ttl::Until(end, ttl) => (Some(ttl), Some(end)),
            Ttl::SetIfNone(ttl) => (remaining.or(Some(ttl)), unix_time),
            Ttl::Extend(delta) => (remaining.map(|remaining| remaining.saturating_add(delta)), None),
        }
    }
}

impl Change {
    fn apply(&self, entry: Option<&Entry>, bytes_max: usize) -> Result<(Changed, i64), RmwError> {
        let value_of_type = |is_hash: bool| match entry {
            Some(entry) if entry.is_hash() != is_hash => Err(RmwError::WrongType),
            _ => Ok(entry.map(|entry| &entry.value[..])),
        };
        let (string, fields) =
            (|| value_of_type(false), || value_of_type(true).map(Option::unwrap_or_default));
        let to = |value: Bytes| Changed::To(value, entry.and_then(|entry| entry.content_type.clone()));
        let overwritten = |old: &[u8], offset: u64, bytes: &[u8]| {
            overwrite(old, offset, bytes, bytes_max).map(|value| (to(value.clone()), value.len() as i64))
        };
        Ok(match self {
            Change::Keep => (entry.map_or(Changed::Nothing, |entry| to(entry.value.clone())), 0),
            Change::Delete => (entry.map_or(Changed::Nothing, |_| Changed::Deleted), 0),
            Change::Set(value) => (Changed::To(value.clone(), None), 0),
            Change::Append(bytes) => {
                let old = string()?.unwrap_or_default();
                overwritten(old, old.len() as u64, bytes)?
            }
            Change::SetRange(_, bytes) if bytes.is_empty() => {
                (Changed::Nothing, string()?.unwrap_or_default().len() as i64)
            }
            Change::SetRange(offset, bytes) => overwritten(string()?.unwrap_or_default(), *offset, bytes)?,
            Change::Add(delta) => {
                let sum = add(string()?, *delta)?;
                (to(sum.to_string().into()), sum)
            }
            Change::AddFloat(delta) => {
                let sum = string()?.map_or(Some(0.0), float).ok_or(RmwError::NotFloat)? + delta;
                // Add 0.0 to normalize -0.0, which would otherwise be formatted as "-0".
                let text = sum.is_finite().then(|| (sum + 0.0).to_string());
                (to(text.ok_or(RmwError::NotFinite)?.into()), 0)
            }
            Change::SetFields(new) => set_fields(fields()?, new)?,
            Change::DeleteFields(to_delete) => delete_fields(fields()?, to_delete),
            Change::AddToField(field, delta) => {
                let sum = add(hash::get(fields()?, field), *delta)?;
                let new = hash::encode([(&field[..], sum.to_string().as_bytes())]);
                (set_fields(fields()?, &new)?.0, sum)
            }
        })
    }
}

fn overwrite(old: &[u8], offset: u64, bytes: &[u8], bytes_max: usize) -> Result<Bytes, RmwError> {
    let end = offset.saturating_add(bytes.len() as u64);
    let end =
        usize::try_from(end).ok().filter(|end| *end <= bytes_max).ok_or(RmwError::TooLong(bytes_max))?;
    let mut value = vec![0; end.max(old.len())];
    value[..old.len()].copy_from_slice(old);
    value[end - bytes.len()..end].copy_from_slice(bytes);
    Ok(value.into())
}

fn add(digits: Option<&[u8]>, delta: i64) -> Result<i64, RmwError> {
    let old = digits.map_or(Some(0), integer).ok_or(RmwError::NotInteger)?;
    old.checked_add(delta).ok_or(RmwError::Overflow)
}

fn set_fields(old: &[u8], new: &[u8]) -> Result<(Changed, i64), RmwError> {
    let all = hash::merged(old, new);
    if all.len() > hash::FIELDS_MAX {
        return Err(RmwError::TooManyFields);
    }
    let added = all.len().saturating_sub(hash::pairs(old).count());
    Ok((Changed::To(hash::encode(all), Some(ContentType::hash())), added as i64))
}

fn delete_fields(old: &[u8], to_delete: &[u8]) -> (Changed, i64) {
    let to_delete: BTreeSet<&[u8]> = hash::pairs(to_delete).map(|(field, _)| field).collect();
    let (deleted, kept): (Vec<_>, Vec<_>) =
        hash::pairs(old).partition(|(field, _)| to_delete.contains(field));
    let changed = match (deleted.is_empty(), kept.is_empty()) {
        (true, _) => Changed::Nothing,
        (false, true) => Changed::Deleted,
        (false, false) => Changed::To(hash::encode(kept), Some(ContentType::hash())),
    };
    (changed, deleted.len() as i64)
}

/// Parses an integer in canonical form. Rejects a `+` sign, leading zeros and spaces.
pub fn integer(text: &[u8]) -> Option<i64> {
    let (sign, digits) = text.strip_prefix(b"-").map_or((1, text), |digits| (-1, digits));
    if text != b"0" && !matches!(digits, [b'1'..=b'9', ..]) {
        return None;
    }
    digits.iter().try_fold(0_i64, |number, digit| {
        number.checked_mul(10)?.checked_add(sign * i64::from(char::from(*digit).to_digit(10)?))
    })
}

/// Parses a floating-point number, rejecting NaN.
pub fn float(text: &[u8]) -> Option<f64> {
    str::from_utf8(text).ok()?.parse().ok().filter(|number: &f64| !number.is_nan())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: UptimeMs = UptimeMs(5000);
    const SECOND: Duration = Duration::from_secs(1);

    /// Applies operations in order to a key that initially does not exist. Returns the last result and the
    /// final entry.
    fn apply_all(rmws: impl IntoIterator<Item = Rmw>) -> Result<(RmwResult, Option<Entry>), RmwError> {
        rmws.into_iter().try_fold((RmwResult::default(), None), |(_, entry), rmw| {
            let (result, record) = rmw.apply(entry.clone(), Version::new(1, 1), 100, NOW)?;
            Ok(match record {
                Some(Record::Entry(new)) => (result, Some(new)),
                Some(Record::Tombstone(_)) => (result, None),
                None => (result, entry),
            })
        })
    }

    fn rmw(change: Change) -> Rmw {
        Rmw { change, ..Rmw::default() }
    }

    fn fields(pairs: &[(&str, &str)]) -> Bytes {
        hash::encode(pairs.iter().map(|(field, value)| (field.as_bytes(), value.as_bytes())))
    }

    #[test]
    fn only_canonical_integers_are_parsed() {
        for number in [0, 7, -7, 10, i64::MAX, i64::MIN] {
            assert_eq!(integer(number.to_string().as_bytes()), Some(number));
        }
        for text in ["", "-", "-0", "07", "+7", " 7", "7 ", "7.0", "9223372036854775808"] {
            assert_eq!(integer(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn counter_keeps_ttl_of_first_increment() {
        let step = |ttl| Rmw { ttl: Ttl::SetIfNone(ttl), ..rmw(Change::Add(2)) };
        let (result, entry) = apply_all([step(SECOND), step(2 * SECOND)]).unwrap();
        assert_eq!((result.number, result.ttl, entry.unwrap().value), (4, Some(SECOND), "4".into()));
        assert_eq!(apply_all([rmw(Change::Add(i64::MAX)), step(SECOND)]), Err(RmwError::Overflow));
    }

    #[test]
    fn failed_guard_returns_entry_without_writing() {
        let guards = vec![Guard::Equals("other".into())];
        let delete = Rmw { guards, returning: Returning::Before, ..rmw(Change::Delete) };
        let (result, entry) = apply_all([rmw(Change::Set("mine".into())), delete]).unwrap();
        assert!(result.version.is_none() && entry.is_some() && result.entry == entry);
    }

    #[test]
    fn set_range_respects_value_size_limit() {
        let (_, entry) = apply_all([rmw(Change::SetRange(2, "c".into()))]).unwrap();
        assert_eq!(entry.unwrap().value, "\0\0c");
        assert_eq!(apply_all([rmw(Change::SetRange(u64::MAX, "c".into()))]), Err(RmwError::TooLong(100)));
    }

    #[test]
    fn hash_keeps_field_order_and_is_deleted_when_empty() {
        let set = |pairs| rmw(Change::SetFields(fields(pairs)));
        let (result, entry) =
            apply_all([set(&[("b", "1")]), set(&[("a", "2"), ("b", "3"), ("a", "4")])]).unwrap();
        assert_eq!((result.number, entry.unwrap().value), (1, fields(&[("b", "3"), ("a", "4")])));
        let delete = rmw(Change::DeleteFields(fields(&[("b", ""), ("b", ""), ("c", "")])));
        let (result, entry) = apply_all([set(&[("b", "1")]), delete]).unwrap();
        assert_eq!((result.number, entry), (1, None));
        assert_eq!(apply_all([set(&[("b", "1")]), rmw(Change::Add(1))]), Err(RmwError::WrongType));
        assert_eq!(apply_all([rmw(Change::Add(1)), set(&[("b", "1")])]), Err(RmwError::WrongType));
    }
}
