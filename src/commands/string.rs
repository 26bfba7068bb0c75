//! Strings and counters.

use std::time::Duration;

use bytes::Bytes;
use shoal_types::{
    Condition, Entry, Expiry, Key, Kind, NewValue, Splice, UnixMs, Version, integer,
};
use smallvec::SmallVec;

use crate::expiry::{Deadline, EX, PX, Unit};
use crate::table::commands;
use crate::{Call, Draft, Error, Flags, Reply};

commands! {
    "get"          2 [READ DATA]              FIRST get;
    "set"         -3 [WRITE]                  FIRST set;
    "mget"        -2 [READ DATA]              ALL   mget;
    "incr"         2 [READ WRITE]             FIRST |draft, call| add(draft, call.key(), 1);
    "decr"         2 [READ WRITE]             FIRST |draft, call| add(draft, call.key(), -1);
    "incrby"       3 [READ WRITE]             FIRST |draft, call| add(draft, call.key(), call.integer(2)?);
    "decrby"       3 [READ WRITE]             FIRST decrby;
    "incrbyfloat"  3 [READ WRITE]             FIRST incrbyfloat;
    "setex"        4 [WRITE]                  FIRST |draft, call| setex(draft, call, EX);
    "psetex"       4 [WRITE]                  FIRST |draft, call| setex(draft, call, PX);
    "setnx"        3 [WRITE LOCK]             FIRST msetnx;
    "mset"        -3 [WRITE]                  PAIRS |draft, call| set_pairs(draft, call).map(|()| Reply::OK);
    "msetnx"      -3 [WRITE LOCK]             PAIRS msetnx;
    "getset"       3 [READ WRITE DATA]        FIRST getset;
    "getdel"       2 [READ WRITE DELETE DATA] FIRST getdel;
    "getex"       -2 [READ WRITE TTL DATA]    FIRST getex;
    "delifeq"      3 [READ WRITE DELETE]      FIRST delifeq;
    "append"       3 [READ WRITE]             FIRST append;
    "setrange"     4 [READ WRITE]             FIRST setrange;
    "strlen"       2 [READ]                   FIRST |draft, call| length(draft, call.key()).map(Reply::count);
    "getrange"     4 [READ DATA]              FIRST getrange;
    "substr"       4 [READ DATA]              FIRST getrange;
}

pub(crate) const NOT_FLOAT: Error = Error::from_static("ERR", "value is not a valid float");

fn get(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    Ok(value(draft, call.key())?.into())
}

/// Returns a key's string. A placeholder has none.
fn value(draft: &Draft, key: &Key) -> Result<Option<Bytes>, Error> {
    let is_placeholder = draft.get(key).is_some_and(Entry::is_placeholder);
    Ok(draft.string(key)?.filter(|_| !is_placeholder).cloned())
}

/// `MGET` returns nil rather than an error for a key of another type.
fn mget(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let reply = |key| value(draft, key).unwrap_or_default().into();
    Ok(Reply::Array(call.keys().iter().map(reply).collect()))
}

fn length(draft: &Draft, key: &Key) -> Result<usize, Error> {
    Ok(draft.string(key)?.map_or(0, Bytes::len))
}

/// Both offsets are inclusive, and negative offsets count from the end.
fn getrange(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (first, last) = (call.integer(2)?, call.integer(3)?);
    let value = draft.string(call.key())?.cloned().unwrap_or_default();
    let offset = |end: i64| if end < 0 { (value.len() as i64 + end).max(0) } else { end } as usize;
    let range = offset(first)..offset(last).saturating_add(1).min(value.len());
    let is_empty = range.is_empty() || first < 0 && last < first;
    Ok(Reply::Bulk(if is_empty {
        Bytes::new()
    } else {
        value.slice(range)
    }))
}

/// The options of `SET key value [NX | XX | IFEQ old] [GET] [EX s | PX ms | EXAT s | PXAT ms |
/// KEEPTTL]`.
#[derive(Default)]
struct SetOptions<'a> {
    guard: Option<Guard<'a>>,
    ttl: Option<Ttl>,
    returns_old_value: bool,
}

#[derive(PartialEq)]
enum Guard<'a> {
    Absent,
    Present,
    Equals(&'a Bytes),
}

#[derive(Clone, Copy, PartialEq)]
enum Ttl {
    Keep,
    Remove,
    /// The unit, and the index of the argument that holds the time.
    Set(Unit, usize),
}

impl<'a> SetOptions<'a> {
    /// Parses the options from the argument `first` on. As in Redis, an option may be repeated.
    fn parse(call: &'a Call, first: usize) -> Result<SetOptions<'a>, Error> {
        let (mut options, mut indexes) = (SetOptions::default(), first..call.len());
        while let Some(index) = indexes.next() {
            let mut argument = || indexes.next().ok_or(Error::SYNTAX);
            match (&*call.keyword(index), &options.guard, options.ttl) {
                ("get", ..) => options.returns_old_value = true,
                ("nx", None | Some(Guard::Absent), _) => options.guard = Some(Guard::Absent),
                ("xx", None | Some(Guard::Present), _) => options.guard = Some(Guard::Present),
                ("ifeq", None, _) => options.guard = Some(Guard::Equals(call.get(argument()?))),
                ("keepttl", _, None | Some(Ttl::Keep)) => options.ttl = Some(Ttl::Keep),
                ("persist", _, None | Some(Ttl::Remove)) => options.ttl = Some(Ttl::Remove),
                (word, _, earlier) => {
                    let is_allowed = |unit: &Unit| match earlier {
                        Some(Ttl::Set(other, _)) => other == *unit,
                        other => other.is_none(),
                    };
                    let unit = Unit::from_option(word)
                        .filter(is_allowed)
                        .ok_or(Error::SYNTAX)?;
                    options.ttl = Some(Ttl::Set(unit, argument()?));
                }
            }
        }
        Ok(options)
    }
}

/// Returns the flags that the options of a `SET` add to its row.
pub(crate) fn option_flags(call: &Call) -> Flags {
    let mut flags = Flags::NONE;
    for option in call.from(3) {
        flags = flags.with(match option {
            _ if option.eq_ignore_ascii_case(b"get") => Flags::READ.with(Flags::DATA),
            _ if option.eq_ignore_ascii_case(b"ifeq") => Flags::READ,
            _ if option.eq_ignore_ascii_case(b"nx") => Flags::LOCK,
            _ => Flags::NONE,
        });
    }
    flags
}

/// Whether the call is a `SET` or one of its relatives, and gives its key a new TTL.
pub(crate) fn sets_ttl(call: &Call) -> bool {
    match call.spec.name {
        "set" => SetOptions::parse(call, 3).is_ok_and(|set| matches!(set.ttl, Some(Ttl::Set(..)))),
        name => matches!(name, "setex" | "psetex"),
    }
}

fn set(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (
        key,
        SetOptions {
            guard,
            ttl,
            returns_old_value,
        },
    ) = (call.key(), SetOptions::parse(call, 3)?);

    let expiry = match ttl {
        None => None,
        Some(Ttl::Remove) => return Err(Error::SYNTAX),
        Some(Ttl::Keep) => draft.get(key).and_then(|entry| entry.expiry),
        Some(Ttl::Set(unit, index)) => {
            Some(Deadline::positive(call, index, unit, draft.wall())?.expiry(draft))
        }
    };
    let old = if returns_old_value {
        Some(get(draft, call)?)
    } else {
        None
    };

    let is_allowed = match guard {
        None => true,
        Some(Guard::Absent) => draft.get(key).is_none(),
        Some(Guard::Present) => draft.get(key).is_some(),
        Some(Guard::Equals(expected)) => draft.string(key)? == Some(expected),
    };
    if is_allowed {
        store(draft, key, call.get(2), expiry)?;
    }
    Ok(old.unwrap_or(if is_allowed { Reply::OK } else { Reply::Null }))
}

impl Call {
    /// Returns the key, the value and the condition of a valid `SET`, `SETEX` or `PSETEX` that
    /// needs nothing from the old entry. Such a write does not have to run as a program. `wall` is
    /// the current time.
    #[must_use]
    pub fn to_put(&self, wall: UnixMs) -> Option<(Key, NewValue, Condition)> {
        let expiring = |unit| SetOptions {
            ttl: Some(Ttl::Set(unit, 2)),
            ..SetOptions::default()
        };
        let (value, options) = match self.spec.name {
            "set" => (self.get(2), SetOptions::parse(self, 3).ok()?),
            "setex" => (self.get(3), expiring(EX)),
            "psetex" => (self.get(3), expiring(PX)),
            _ => return None,
        };

        let condition = match options.guard {
            _ if options.returns_old_value => return None,
            None => Condition::Always,
            Some(Guard::Absent) => Condition::Absent,
            Some(Guard::Present | Guard::Equals(_)) => return None,
        };
        let ttl = match options.ttl {
            None => None,
            Some(Ttl::Set(unit @ (EX | PX), index)) => Some(Duration::from_millis(
                Deadline::positive(self, index, unit, wall).ok()?.left_ms,
            )),
            Some(_) => return None,
        };
        let new = NewValue::string(value.clone(), ttl);
        Some((self.key().clone(), new, condition))
    }

    /// The keys to which the command gives new values, whatever they hold.
    pub(crate) fn replaced_keys(&self) -> &[Key] {
        let is_unconditional = match self.spec.name {
            "set" => SetOptions::parse(self, 3).is_ok_and(|options| options.guard.is_none()),
            "mset" => !self.len().is_multiple_of(2),
            name => matches!(name, "setex" | "psetex" | "getset"),
        };
        if is_unconditional { self.keys() } else { &[] }
    }
}

fn store(draft: &mut Draft, key: &Key, value: &Bytes, expiry: Option<Expiry>) -> Result<(), Error> {
    draft.insert(
        key,
        Entry {
            value: value.clone().into(),
            expiry,
            ..Entry::empty(Kind::String, Version::new(0, 0))
        },
    )
}

fn setex(draft: &mut Draft, call: &Call, unit: Unit) -> Result<Reply, Error> {
    let expiry = Deadline::positive(call, 2, unit, draft.wall())?.expiry(draft);
    store(draft, call.key(), call.get(3), Some(expiry)).map(|()| Reply::OK)
}

fn msetnx(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    if call.len() % 2 == 1 && call.keys().iter().any(|key| draft.get(key).is_some()) {
        return Ok(false.into());
    }
    set_pairs(draft, call).map(|()| true.into())
}

fn set_pairs(draft: &mut Draft, call: &Call) -> Result<(), Error> {
    if call.len().is_multiple_of(2) {
        return Err(call.wrong_arity());
    }
    let values = || call.from(2).step_by(2);
    for value in values() {
        draft.check_length(value.len())?;
    }
    for (key, value) in call.keys().iter().zip(values()) {
        store(draft, key, value, None)?;
    }
    Ok(())
}

fn getset(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let old = get(draft, call)?;
    store(draft, call.key(), call.get(2), None).map(|()| old)
}

fn getdel(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let old = get(draft, call)?;
    draft.delete(call.key());
    Ok(old)
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`
fn getex(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (key, options) = (call.key(), SetOptions::parse(call, 2)?);
    if options.guard.is_some() || options.returns_old_value || options.ttl == Some(Ttl::Keep) {
        return Err(Error::SYNTAX);
    }
    let value = get(draft, call)?;
    match (draft.get(key), options.ttl) {
        _ if value == Reply::Null => {}
        (Some(_), Some(Ttl::Set(unit, index))) => {
            draft.expire(
                key,
                Some(Deadline::positive(call, index, unit, draft.wall())?.expiry(draft)),
            );
        }
        (
            Some(Entry {
                expiry: Some(_), ..
            }),
            Some(Ttl::Remove),
        ) => draft.expire(key, None),
        _ => {}
    }
    Ok(value)
}

fn delifeq(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    Ok((draft.string(call.key())? == Some(call.get(2)) && draft.delete(call.key())).into())
}

fn append(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let end = length(draft, call.key())?;
    draft
        .splice(call.key(), Splice::new(end..end, call.get(2).clone()))
        .map(Reply::count)
}

fn setrange(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let offset =
        usize::try_from(call.integer(2)?).map_err(|_| Error::new("offset is out of range"))?;
    let (old_length, bytes) = (length(draft, call.key())?, call.get(3));
    if bytes.is_empty() {
        return Ok(Reply::count(old_length));
    }
    let end = offset.saturating_add(bytes.len());
    draft.check_length(end)?;
    draft
        .splice(call.key(), Splice::new(offset..end, bytes.clone()))
        .map(Reply::count)
}

pub(crate) fn add(draft: &mut Draft, key: &Key, step: i64) -> Result<Reply, Error> {
    let old = draft.string(key)?.map_or(Some(0), |digits| integer(digits));
    let (sum, digits) = integer_sum(old.ok_or(Error::NOT_INTEGER)?, step)?;
    draft.update(key, digits).map(|()| Reply::Integer(sum))
}

fn decrby(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    add(
        draft,
        call.key(),
        call.integer(2)?
            .checked_neg()
            .ok_or(Error::new("decrement would overflow"))?,
    )
}

fn incrbyfloat(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let old = draft
        .string(call.key())?
        .map_or(Some(0.0), |digits| float(digits));
    let sum = float_sum(old.ok_or(NOT_FLOAT)?, float(call.get(2)).ok_or(NOT_FLOAT)?)?;
    draft
        .update(call.key(), sum.clone())
        .map(|()| Reply::Bulk(sum))
}

/// Returns the sum and its decimal digits.
pub(crate) fn integer_sum(old: i64, step: i64) -> Result<(i64, Bytes), Error> {
    let sum = old
        .checked_add(step)
        .ok_or(Error::new("increment or decrement would overflow"))?;
    // Unlike a copied slice, this needs no second allocation when replication shares it.
    let digits = SmallVec::<u8, 24>::from(itoa::Buffer::new().format(sum).as_bytes());
    Ok((sum, Bytes::from_owner(digits)))
}

pub(crate) fn float_sum(old: f64, step: f64) -> Result<Bytes, Error> {
    // Adding 0.0 turns -0.0 into 0.0, which would otherwise be formatted as "-0".
    let sum = Some(old + step + 0.0).filter(|sum| sum.is_finite());
    Ok(sum
        .ok_or(Error::new("increment would produce NaN or Infinity"))?
        .to_string()
        .into())
}

/// Parses a floating-point number, rejecting NaN.
pub(crate) fn float(text: &[u8]) -> Option<f64> {
    /// The same limit as in Redis. It keeps a large value from being parsed.
    const BYTES_MAX: usize = 5119;
    str::from_utf8(Some(text).filter(|text| text.len() <= BYTES_MAX)?)
        .ok()?
        .parse()
        .ok()
        .filter(|number: &f64| !number.is_nan())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{WALL, call, expect};

    #[test]
    fn set_honors_its_options() {
        expect(
            r#"SET k a XX => nil
            SET k a NX EX 10 => OK
            SET k b NX GET => "a"
            SET k b XX KEEPTTL => OK
            TTL k => 10
            SET k c IFEQ a => nil
            SET k c IFEQ b GET => "b"
            TTL k => -1
            SET k d PXAT 1 => OK
            GET k => nil
            SET k a NX XX => ERR syntax error
            SET k a EX 1 PX 1 => ERR syntax error
            SET k a PERSIST => ERR syntax error
            SET k a EX 0 => ERR invalid expire time in 'set' command
            SETEX k 5 a => OK
            PSETEX k x a => ERR value is not an integer…
            GETSET k b => "a"
            TTL k => -1"#,
        );
    }

    #[test]
    fn only_blind_sets_are_puts() {
        let condition = |line| {
            call(line)
                .unwrap()
                .to_put(WALL)
                .map(|(_, _, condition)| condition)
        };
        for line in ["SET k v", "SET k v EX 1", "SETEX k 1 v", "PSETEX k 1 v"] {
            assert_eq!(condition(line), Some(Condition::Always), "{line}");
        }
        assert_eq!(condition("SET k v NX PX 5"), Some(Condition::Absent));
        for line in [
            "SET k v XX",
            "SET k v GET",
            "SET k v KEEPTTL",
            "SET k v EXAT 9",
            "SET k v EX 0",
            "GET k",
        ] {
            assert_eq!(condition(line), None, "{line}");
        }
    }

    #[test]
    fn several_keys_are_set_together_or_not_at_all() {
        expect(&format!(
            r#"MSET a 1 b 2 a 3 => OK
            MSETNX c 1 b 1 => 0
            MSET c 1 d {} => TOOLARGE…
            MSET c 1 d => ERR wrong number of arguments…
            HSET h f v => 1
            MGET a b c h => ["3" "2" nil nil]
            SETNX h 1 => 0
            SETNX c 1 => 1"#,
            "v".repeat(20_001)
        ));
    }

    #[test]
    fn reads_that_write_return_the_old_value() {
        expect(
            r#"GETEX k EX 5 => nil
            SET k a => OK
            GETEX k EX 5 => "a"
            TTL k => 5
            GETEX k NX => ERR syntax error
            GETEX k PERSIST => "a"
            TTL k => -1
            DELIFEQ k b => 0
            GETDEL k => "a"
            GETDEL k => nil
            HSET k f v => 1
            GETDEL k => WRONGTYPE…"#,
        );
    }

    #[test]
    fn counters_keep_their_ttl_and_do_not_overflow() {
        expect(
            r#"INCR n => 1
            EXPIRE n 9 => 1
            DECRBY n 3 => -2
            DECR n => -3
            INCRBY n -9223372036854775807 => ERR increment or decrement would overflow
            DECRBY n -9223372036854775808 => ERR decrement would overflow
            INCRBYFLOAT n 0.5 => "-2.5"
            INCRBYFLOAT n inf => ERR increment would produce NaN or Infinity
            INCR n => ERR value is not an integer…
            TTL n => 9"#,
        );
    }

    #[test]
    fn ranges_pad_with_zeros_and_respect_the_size_limit() {
        expect(
            r#"SETRANGE k 5 '' => 0
            EXISTS k => 0
            SETRANGE k 2 cd => 4
            APPEND k e => 5
            SETRANGE k 0 a => 5
            GET k => "a\x00cde"
            GETRANGE k -2 100 => "de"
            SUBSTR k -1 -2 => ""
            SETRANGE k 9223372036854775807 x => TOOLARGE string exceeds maximum allowed size of 20000 bytes…
            SETRANGE k -1 x => ERR offset is out of range
            STRLEN k => 5"#,
        );
    }
}
