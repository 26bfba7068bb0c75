//! Owns edits: writes whose record follows from the entry that is there, such as an increment or a new time to live.
//!
//! It does not know who may apply an edit; the primary of the key does, as it decides a condition. Numbers and ranges follow the
//! documentation of Redis 7. Invariant: an edit makes one record or none, and an error means none.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Condition, ContentType, Entry, Expiry, Record, Tombstone, UnixMs, UptimeMs, Version, hash, wire,
};

/// A change of one key. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Edit {
    /// If this does not hold, the edit is refused.
    pub condition: Condition,
    /// If one of these does not hold, the edit is answered, and writes nothing.
    pub guards: Vec<Guard>,
    /// What becomes of the value.
    pub change: Change,
    /// What becomes of the time to live. A time of zero deletes the key.
    pub ttl: Ttl,
    /// The entry that the answer has.
    pub show: Show,
}

/// What must be true of the entry for an edit to write.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Guard {
    /// There is none.
    Absent,
    /// There is one.
    Present,
    /// It has this value.
    Equals(#[serde(with = "wire::value")] Bytes),
    /// It has no time to live.
    Persists,
    /// It has less than this time left.
    EndsWithin(Duration),
    /// It has more than this time left, or no time to live.
    Outlasts(Duration),
}

/// What becomes of a value. A missing one counts as empty, or as the number 0.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// It stays. Nothing is written if there is none.
    #[default]
    Keep,
    /// The key is deleted, if it has a value.
    Delete,
    /// These bytes replace it.
    Set(#[serde(with = "wire::value")] Bytes),
    /// These bytes follow it. [`Edited::number`] is the new length.
    Append(#[serde(with = "wire::value")] Bytes),
    /// These bytes overwrite it from an offset on, after zeros if it is shorter. [`Edited::number`] is the new length.
    SetRange(u64, #[serde(with = "wire::value")] Bytes),
    /// It is an integer in decimal digits, and grows by so much. [`Edited::number`] is the sum.
    Add(i64),
    /// It is a floating-point number, and grows by so much.
    AddFloat(f64),
    /// It is a hash, and gets the fields of this one. [`Edited::number`] counts those that are new.
    SetFields(#[serde(with = "wire::value")] Bytes),
    /// It is a hash, and loses the fields that this one has. [`Edited::number`] counts them.
    DeleteFields(#[serde(with = "wire::value")] Bytes),
    /// It is a hash, and the integer in this field grows by so much. [`Edited::number`] is the sum.
    AddToField(#[serde(with = "wire::value")] Bytes, i64),
}

/// What becomes of a time to live.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Ttl {
    /// It runs on.
    #[default]
    Keep,
    /// This one replaces it.
    Set(Option<Duration>),
    /// It ends at this Unix time. The duration is the time until then, by the coordinator's clock.
    Until(UnixMs, Duration),
    /// It runs on; an entry that has none gets this one.
    OrSet(Duration),
    /// It grows by so much, if there is one.
    Extend(Duration),
}

/// The entry that the answer to an edit has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Show {
    /// None.
    #[default]
    Nothing,
    /// The one that the edit found, which must not be a hash.
    Before,
    /// The one that it left, which must not be a hash.
    After,
}

/// What an edit did.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Edited {
    /// The version that it wrote. None if it changed nothing.
    pub version: Option<Version>,
    /// The number that its [`Change`] names.
    pub number: i64,
    /// The time to live that it left.
    pub ttl: Option<Duration>,
    /// The entry that [`Edit::show`] asked for.
    pub entry: Option<Entry>,
}

/// Why an edit does not fit the value. Nothing changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum EditError {
    /// The edit is for a hash and the value is none, or the other way round.
    #[error("the operation does not work on this kind of value: a hash, or a string")]
    WrongType,
    /// The value is no integer.
    #[error("value is not an integer or out of range")]
    NotInteger,
    /// The value is no floating-point number.
    #[error("value is not a valid float")]
    NotFloat,
    /// The sum does not fit 64 bits.
    #[error("increment or decrement would overflow")]
    Overflow,
    /// The sum is not finite.
    #[error("increment would produce NaN or Infinity")]
    NotFinite,
    /// The new value would be longer than so many bytes.
    #[error("string exceeds maximum allowed size of {0} bytes (--max-value-size)")]
    TooLong(usize),
    /// The hash would have more than [`hash::FIELDS_MAX`] fields.
    #[error("a hash has at most {} fields", hash::FIELDS_MAX)]
    TooManyFields,
}

/// The value after a change.
enum Changed {
    Nothing,
    Deleted,
    To(Bytes, Option<ContentType>),
}

impl Edit {
    /// Whether the edit is a blind write: it replaces the value, and its answer shows at most that the key existed.
    pub fn is_blind(&self) -> bool {
        let is_blind = |guard: &Guard| matches!(guard, Guard::Absent | Guard::Present);
        matches!(self.change, Change::Set(_))
            && self.show == Show::Nothing
            && self.guards.iter().all(is_blind)
    }

    /// Applies the edit to the live entry of its key. Returns the answer, and the record of this version that is to be stored.
    /// [`Edit::condition`] is for the caller to check.
    ///
    /// # Errors
    /// See [`EditError`].
    pub fn apply(
        &self,
        entry: Option<Entry>,
        version: Version,
        value_bytes_max: usize,
        now: UptimeMs,
    ) -> Result<(Edited, Option<Record>), EditError> {
        let reads_value = self.show != Show::Nothing || self.guards.iter().any(Guard::reads_value);
        if reads_value && entry.as_ref().is_some_and(Entry::is_hash) {
            return Err(EditError::WrongType);
        }
        let given = entry.as_ref().and_then(Entry::given_end);
        let left = match (self.ttl, given) {
            // Guards compare durations. The coordinator's clock converts both Unix times, so the comparison is exact.
            (Ttl::Until(end, left), Some(given)) => {
                Some(Duration::from_millis((given + left.as_millis() as u64).since(end)))
            }
            _ => entry.as_ref().and_then(|entry| entry.ttl_left(now)),
        };
        let (changed, number) = if self.guards.iter().all(|guard| guard.holds(entry.as_ref(), left)) {
            self.change.apply(entry.as_ref(), value_bytes_max)?
        } else {
            (Changed::Nothing, 0)
        };
        let (ttl, given) = self.ttl.apply(left, given);
        let (after, ttl) = match changed {
            Changed::Nothing => {
                let entry = entry.filter(|_| self.show != Show::Nothing);
                return Ok((Edited { version: None, number, ttl: left, entry }, None));
            }
            Changed::To(value, content_type) if ttl != Some(Duration::ZERO) => {
                let expiry = ttl.map(|ttl| Expiry { given, ..Expiry::of_write(ttl, now) });
                (Some(Entry { value, content_type, version, expiry }), ttl)
            }
            Changed::To(..) | Changed::Deleted => (None, None),
        };
        let shown = match self.show {
            Show::Nothing => None,
            Show::Before => entry,
            Show::After => after.clone(),
        };
        let record = after.map_or(Record::Tombstone(Tombstone::of_delete(version, now)), Record::Entry);
        Ok((Edited { version: Some(version), number, ttl, entry: shown }, Some(record)))
    }
}

impl Guard {
    fn reads_value(&self) -> bool {
        matches!(self, Guard::Equals(_))
    }

    fn holds(&self, entry: Option<&Entry>, left: Option<Duration>) -> bool {
        match self {
            Guard::Absent => entry.is_none(),
            Guard::Present => entry.is_some(),
            Guard::Equals(value) => entry.is_some_and(|entry| entry.value == value),
            Guard::Persists => left.is_none(),
            Guard::EndsWithin(time) => left.is_some_and(|left| left < *time),
            Guard::Outlasts(time) => left.is_none_or(|left| left > *time),
        }
    }
}

impl Ttl {
    /// What becomes of the time that is left, and of [`Expiry::given`].
    fn apply(self, left: Option<Duration>, given: Option<UnixMs>) -> (Option<Duration>, Option<UnixMs>) {
        match self {
            Ttl::Keep => (left, given),
            Ttl::Set(ttl) => (ttl, None),
            Ttl::Until(end, ttl) => (Some(ttl), Some(end)),
            Ttl::OrSet(ttl) => (left.or(Some(ttl)), given),
            Ttl::Extend(more) => (left.map(|left| left.saturating_add(more)), None),
        }
    }
}

impl Change {
    fn apply(&self, entry: Option<&Entry>, bytes_max: usize) -> Result<(Changed, i64), EditError> {
        let of_kind = |is_hash: bool| match entry {
            Some(entry) if entry.is_hash() != is_hash => Err(EditError::WrongType),
            _ => Ok(entry.map(|entry| &entry.value[..])),
        };
        let (string, fields) = (|| of_kind(false), || of_kind(true).map(Option::unwrap_or_default));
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
            Change::Add(more) => {
                let sum = add(string()?, *more)?;
                (to(sum.to_string().into()), sum)
            }
            Change::AddFloat(more) => {
                let sum = string()?.map_or(Some(0.0), float).ok_or(EditError::NotFloat)? + more;
                // Adding zero turns -0 into 0.
                let text = sum.is_finite().then(|| (sum + 0.0).to_string());
                (to(text.ok_or(EditError::NotFinite)?.into()), 0)
            }
            Change::SetFields(new) => set_fields(fields()?, new)?,
            Change::DeleteFields(gone) => delete_fields(fields()?, gone),
            Change::AddToField(field, more) => {
                let sum = add(hash::get(fields()?, field), *more)?;
                let new = hash::encode([(&field[..], sum.to_string().as_bytes())]);
                (set_fields(fields()?, &new)?.0, sum)
            }
        })
    }
}

fn overwrite(old: &[u8], offset: u64, bytes: &[u8], bytes_max: usize) -> Result<Bytes, EditError> {
    let end = offset.saturating_add(bytes.len() as u64);
    let end =
        usize::try_from(end).ok().filter(|end| *end <= bytes_max).ok_or(EditError::TooLong(bytes_max))?;
    let mut value = vec![0; end.max(old.len())];
    value[..old.len()].copy_from_slice(old);
    value[end - bytes.len()..end].copy_from_slice(bytes);
    Ok(value.into())
}

fn add(digits: Option<&[u8]>, more: i64) -> Result<i64, EditError> {
    let old = digits.map_or(Some(0), integer).ok_or(EditError::NotInteger)?;
    old.checked_add(more).ok_or(EditError::Overflow)
}

fn set_fields(old: &[u8], new: &[u8]) -> Result<(Changed, i64), EditError> {
    let all = hash::merged(old, new);
    if all.len() > hash::FIELDS_MAX {
        return Err(EditError::TooManyFields);
    }
    let added = all.len().saturating_sub(hash::pairs(old).count());
    Ok((Changed::To(hash::encode(all), Some(ContentType::hash())), added as i64))
}

fn delete_fields(old: &[u8], gone: &[u8]) -> (Changed, i64) {
    let gone: BTreeSet<&[u8]> = hash::pairs(gone).map(|(field, _)| field).collect();
    let (deleted, kept): (Vec<_>, Vec<_>) = hash::pairs(old).partition(|(field, _)| gone.contains(field));
    let changed = match (deleted.is_empty(), kept.is_empty()) {
        (true, _) => Changed::Nothing,
        (false, true) => Changed::Deleted,
        (false, false) => Changed::To(hash::encode(kept), Some(ContentType::hash())),
    };
    (changed, deleted.len() as i64)
}

/// The integer that these bytes are the one text of: no `+`, no leading zeros, no spaces.
pub fn integer(text: &[u8]) -> Option<i64> {
    let (sign, digits) = text.strip_prefix(b"-").map_or((1, text), |digits| (-1, digits));
    if text != b"0" && !matches!(digits, [b'1'..=b'9', ..]) {
        return None;
    }
    digits.iter().try_fold(0_i64, |number, digit| {
        number.checked_mul(10)?.checked_add(sign * i64::from(char::from(*digit).to_digit(10)?))
    })
}

/// The floating-point number in these bytes, unless it is NaN.
pub fn float(text: &[u8]) -> Option<f64> {
    str::from_utf8(text).ok()?.parse().ok().filter(|number: &f64| !number.is_nan())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: UptimeMs = UptimeMs(5000);
    const SECOND: Duration = Duration::from_secs(1);

    /// Applies the edits in turn to a key that has no value at first. Returns the last answer, and what is left.
    fn after(edits: impl IntoIterator<Item = Edit>) -> Result<(Edited, Option<Entry>), EditError> {
        edits.into_iter().try_fold((Edited::default(), None), |(_, entry), edit| {
            let (edited, record) = edit.apply(entry.clone(), Version::new(1, 1), 100, NOW)?;
            Ok(match record {
                Some(Record::Entry(new)) => (edited, Some(new)),
                Some(Record::Tombstone(_)) => (edited, None),
                None => (edited, entry),
            })
        })
    }

    fn edit(change: Change) -> Edit {
        Edit { change, ..Edit::default() }
    }

    fn fields(pairs: &[(&str, &str)]) -> Bytes {
        hash::encode(pairs.iter().map(|(field, value)| (field.as_bytes(), value.as_bytes())))
    }

    #[test]
    fn an_integer_has_one_text() {
        for number in [0, 7, -7, 10, i64::MAX, i64::MIN] {
            assert_eq!(integer(number.to_string().as_bytes()), Some(number));
        }
        for text in ["", "-", "-0", "07", "+7", " 7", "7 ", "7.0", "9223372036854775808"] {
            assert_eq!(integer(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn a_counter_keeps_the_time_to_live_of_its_first_step() {
        let step = |ttl| Edit { ttl: Ttl::OrSet(ttl), ..edit(Change::Add(2)) };
        let (edited, entry) = after([step(SECOND), step(2 * SECOND)]).unwrap();
        assert_eq!((edited.number, edited.ttl, entry.unwrap().value), (4, Some(SECOND), "4".into()));
        assert_eq!(after([edit(Change::Add(i64::MAX)), step(SECOND)]), Err(EditError::Overflow));
    }

    #[test]
    fn an_edit_whose_guard_fails_shows_the_entry_and_writes_nothing() {
        let guards = vec![Guard::Equals("other".into())];
        let delete = Edit { guards, show: Show::Before, ..edit(Change::Delete) };
        let (edited, entry) = after([edit(Change::Set("mine".into())), delete]).unwrap();
        assert!(edited.version.is_none() && entry.is_some() && edited.entry == entry);
    }

    #[test]
    fn no_range_is_allocated_beyond_the_longest_value() {
        let (_, entry) = after([edit(Change::SetRange(2, "c".into()))]).unwrap();
        assert_eq!(entry.unwrap().value, "\0\0c");
        assert_eq!(after([edit(Change::SetRange(u64::MAX, "c".into()))]), Err(EditError::TooLong(100)));
    }

    #[test]
    fn a_hash_keeps_the_order_of_its_fields_and_goes_with_the_last_one() {
        let set = |pairs| edit(Change::SetFields(fields(pairs)));
        let (edited, entry) =
            after([set(&[("b", "1")]), set(&[("a", "2"), ("b", "3"), ("a", "4")])]).unwrap();
        assert_eq!((edited.number, entry.unwrap().value), (1, fields(&[("b", "3"), ("a", "4")])));
        let delete = edit(Change::DeleteFields(fields(&[("b", ""), ("b", ""), ("c", "")])));
        let (edited, entry) = after([set(&[("b", "1")]), delete]).unwrap();
        assert_eq!((edited.number, entry), (1, None));
        assert_eq!(after([set(&[("b", "1")]), edit(Change::Add(1))]), Err(EditError::WrongType));
        assert_eq!(after([edit(Change::Add(1)), set(&[("b", "1")])]), Err(EditError::WrongType));
    }
}
