//! TTLs, for keys of any type.
//!
//! Nodes track TTLs on a monotonic clock, so a Unix time (as in `PEXPIREAT`) is converted to a TTL.
//! The entry also stores the original Unix time, so that `PEXPIRETIME` can return it exactly.
//! Converting the TTL back would be off by a few milliseconds.

use std::cmp::Ordering;

use shoal_types::{Expiry, UnixMs};

use crate::table::commands;
use crate::{Call, Draft, Error, Reply, excerpt};

commands! {
    "expire"      -3 [READ WRITE TTL] FIRST |draft, call| expire(draft, call, EX);
    "pexpire"     -3 [READ WRITE TTL] FIRST |draft, call| expire(draft, call, PX);
    "expireat"    -3 [READ WRITE TTL] FIRST |draft, call| expire(draft, call, EXAT);
    "pexpireat"   -3 [READ WRITE TTL] FIRST |draft, call| expire(draft, call, PXAT);
    "persist"      2 [READ WRITE TTL] FIRST persist;
    "ttl"          2 [READ PEEK]      FIRST |draft, call| ttl(draft, call, EX);
    "pttl"         2 [READ PEEK]      FIRST |draft, call| ttl(draft, call, PX);
    "expiretime"   2 [READ PEEK]      FIRST |draft, call| ttl(draft, call, EXAT);
    "pexpiretime"  2 [READ PEEK]      FIRST |draft, call| ttl(draft, call, PXAT);
}

/// The time unit of an argument.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unit {
    ms: i64,
    /// Whether the argument is a Unix time rather than a duration.
    is_absolute: bool,
}

pub(crate) const EX: Unit = Unit {
    ms: 1000,
    is_absolute: false,
};
pub(crate) const PX: Unit = Unit {
    ms: 1,
    is_absolute: false,
};
const EXAT: Unit = Unit {
    ms: 1000,
    is_absolute: true,
};
const PXAT: Unit = Unit {
    ms: 1,
    is_absolute: true,
};

impl Unit {
    /// Parses a lowercase option such as `ex`.
    pub(crate) fn from_option(word: &str) -> Option<Unit> {
        let units = [("ex", EX), ("px", PX), ("exat", EXAT), ("pxat", PXAT)];
        units
            .into_iter()
            .find(|(name, _)| *name == word)
            .map(|(_, unit)| unit)
    }
}

/// An expiration time that a client gave.
#[derive(Clone, Copy)]
pub(crate) struct Deadline {
    /// The time remaining; zero if the deadline has passed.
    pub(crate) left_ms: u64,
    unix_time: Option<UnixMs>,
}

impl Deadline {
    /// Parses the argument at `index`. `wall` is the current time.
    pub(crate) fn parse(
        call: &Call,
        index: usize,
        unit: Unit,
        wall: UnixMs,
    ) -> Result<Deadline, Error> {
        let (ms, now) = (call.integer(index)?.checked_mul(unit.ms), wall.0 as i64);
        let end = ms.and_then(|ms| {
            if unit.is_absolute {
                Some(ms)
            } else {
                ms.checked_add(now)
            }
        });
        let end = UnixMs(end.ok_or_else(|| invalid(call))?.max(0) as u64);
        Ok(Deadline {
            left_ms: end.since(wall),
            unix_time: unit.is_absolute.then_some(end),
        })
    }

    /// Like `parse`, but rejects an argument that is zero or negative.
    pub(crate) fn positive(
        call: &Call,
        index: usize,
        unit: Unit,
        wall: UnixMs,
    ) -> Result<Deadline, Error> {
        if call.integer(index)? > 0 {
            Deadline::parse(call, index, unit, wall)
        } else {
            Err(invalid(call))
        }
    }

    pub(crate) fn expiry(self, draft: &Draft) -> Expiry {
        Expiry {
            at: draft.now() + self.left_ms,
            unix_time: self.unix_time,
        }
    }
}

fn invalid(call: &Call) -> Error {
    Error::new(format!(
        "invalid expire time in '{}' command",
        call.spec.name
    ))
}

/// `EXPIRE key time [NX | XX | GT | LT]`
fn expire(draft: &mut Draft, call: &Call, unit: Unit) -> Result<Reply, Error> {
    let mut given = [false; 4];
    for index in 3..call.len() {
        let option = ["nx", "xx", "gt", "lt"]
            .iter()
            .position(|option| *option == call.keyword(index));
        let unsupported = || Error::new(format!("Unsupported option {}", excerpt(call.get(index))));
        given[option.ok_or_else(unsupported)?] = true;
    }

    let [nx, xx, gt, lt] = given;
    if nx && (xx || gt || lt) {
        return Err(Error::new(
            "NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    if gt && lt {
        return Err(Error::new(
            "GT and LT options at the same time are not compatible",
        ));
    }

    let new = Deadline::parse(call, 2, unit, draft.wall())?.expiry(draft);
    let is_allowed = match draft.get(call.key()).map(|entry| entry.expiry) {
        None => false,
        Some(None) => !xx && !gt,
        Some(Some(old)) => {
            // Compare Unix times if both are known, so that clock skew cannot affect the result.
            let order = new
                .unix_time
                .zip(old.unix_time)
                .map_or(new.at.cmp(&old.at), |(new, old)| new.cmp(&old));
            !nx && (!gt || order == Ordering::Greater) && (!lt || order == Ordering::Less)
        }
    };

    if is_allowed {
        draft.expire(call.key(), Some(new));
    }
    Ok(is_allowed.into())
}

fn persist(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let has_ttl = draft
        .get(call.key())
        .is_some_and(|entry| entry.expiry.is_some());
    if has_ttl {
        draft.expire(call.key(), None);
    }
    Ok(has_ttl.into())
}

/// Replies with -2 if the key does not exist, or -1 if it has no TTL.
fn ttl(draft: &mut Draft, call: &Call, unit: Unit) -> Result<Reply, Error> {
    let Some(entry) = draft.get(call.key()) else {
        return Ok(Reply::Integer(-2));
    };
    let Some(expiry) = entry.expiry else {
        return Ok(Reply::Integer(-1));
    };
    let left = expiry.at.since(draft.now());
    let ms = if unit.is_absolute {
        expiry.unix_time.unwrap_or(draft.wall() + left).0
    } else {
        left
    };
    Ok(Reply::Integer(
        i64::try_from(ms)
            .unwrap_or(i64::MAX)
            .saturating_add(unit.ms / 2)
            / unit.ms,
    ))
}

#[cfg(test)]
mod tests {
    use crate::testing::expect;

    #[test]
    fn expire_honors_its_options() {
        expect(
            "EXPIRE k 10 => 0
            TTL k => -2
            SET k v => OK
            EXPIRE k 10 XX => 0
            EXPIRE k 10 GT => 0
            EXPIRE k 10 LT => 1
            EXPIRE k 20 NX => 0
            EXPIRE k 10 GT => 0
            PEXPIRE k 10001 GT => 1
            PTTL k => 10001
            EXPIRE k 1 NX GT => ERR NX and XX, GT or LT options…
            EXPIRE k 1 LT GT => ERR GT and LT options…
            EXPIRE k 1 SOON => ERR Unsupported option SOON
            EXPIRE k 9223372036854775807 => ERR invalid expire time in 'expire' command
            PERSIST k => 1
            PERSIST k => 0
            EXPIRE k -1 => 1
            EXISTS k => 0",
        );
    }

    #[test]
    fn unix_times_are_relative_to_the_wall_clock() {
        expect(
            "SET k v EX 5 => OK
            EXPIRETIME k => 1000005
            PEXPIREAT k 1000000700 => 1
            PTTL k => 700
            PEXPIRETIME k => 1000000700
            EXPIREAT k 1000000 => 1
            PEXPIRETIME k => -2",
        );
    }
}
