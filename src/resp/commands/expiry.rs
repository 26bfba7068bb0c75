//! TTL commands.
//!
//! Nodes track TTLs on a monotonic clock, so a Unix time (as in `PEXPIREAT`) is converted to a TTL using the
//! local wall clock. The entry also stores the original Unix time, so that `PEXPIRETIME` can return it
//! exactly. Converting the TTL back would be off by a few milliseconds.

use std::time::Duration;

use super::{Call, Plan, Planned, written};
use crate::resp::error::{Error, excerpt};
use crate::resp::reply::Reply;
use crate::types::UnixMs;
use crate::types::rmw::{Guard, Rmw, Ttl};

/// The time unit of a command's argument.
#[derive(Clone, Copy)]
pub(super) struct Unit {
    ms: i64,
    /// Whether the argument is a Unix timestamp rather than a duration.
    is_absolute: bool,
}

pub(super) const EX: Unit = Unit { ms: 1000, is_absolute: false };
pub(super) const PX: Unit = Unit { ms: 1, is_absolute: false };
pub(super) const EXAT: Unit = Unit { ms: 1000, is_absolute: true };
pub(super) const PXAT: Unit = Unit { ms: 1, is_absolute: true };

impl Unit {
    /// Parses a `SET` expiry option such as `EX`.
    pub(super) fn from_option(word: &str) -> Option<Unit> {
        let units = [("ex", EX), ("px", PX), ("exat", EXAT), ("pxat", PXAT)];
        units.into_iter().find(|(name, _)| *name == word).map(|(_, unit)| unit)
    }

    /// Converts a command's expiry argument to a [`Ttl`]. `time` is the raw argument, and `left` is the time
    /// remaining until the key expires.
    fn ttl(self, time: i64, left: Duration) -> Ttl {
        let end = UnixMs(time.saturating_mul(self.ms).max(0) as u64);
        if self.is_absolute { Ttl::Until(end, left) } else { Ttl::Set(Some(left)) }
    }
}

fn wall_ms(call: &Call<'_, '_>) -> i64 {
    call.session.shared.edge.node.clock.wall().0 as i64
}

fn invalid(call: &Call<'_, '_>) -> Error {
    Error::new(format!("invalid expire time in '{}' command", call.name))
}

/// Parses the expiry argument at `index` and returns the time remaining until expiry. Returns zero if the
/// expiry time is in the past.
pub(super) fn remaining(call: &Call<'_, '_>, index: usize, unit: Unit) -> Result<Duration, Error> {
    let (ms, now) = (call.integer(index)?.checked_mul(unit.ms), wall_ms(call));
    let end = ms.and_then(|ms| if unit.is_absolute { Some(ms) } else { ms.checked_add(now) });
    Ok(Duration::from_millis(end.ok_or_else(|| invalid(call))?.saturating_sub(now).max(0) as u64))
}

/// Like `remaining`, but returns an error if the argument is zero or negative.
pub(super) fn positive(call: &Call<'_, '_>, index: usize, unit: Unit) -> Result<Duration, Error> {
    if call.integer(index)? > 0 { remaining(call, index, unit) } else { Err(invalid(call)) }
}

/// Parses the expiry argument at `index` as a TTL. Returns an error if the argument is zero or negative.
pub(super) fn parse_ttl(call: &Call<'_, '_>, index: usize, unit: Unit) -> Result<Ttl, Error> {
    Ok(unit.ttl(call.integer(index)?, positive(call, index, unit)?))
}

pub(super) fn expiring(ttl: Ttl) -> Rmw {
    Rmw { ttl, ..Rmw::default() }
}

pub(super) fn persisting() -> Rmw {
    Rmw { guards: vec![Guard::TtlLessThan(Duration::MAX)], ttl: Ttl::Set(None), ..Rmw::default() }
}

/// Converts a TTL to milliseconds. Returns -1 if there is no TTL.
pub(super) fn in_ms(ttl: Option<Duration>) -> i64 {
    ttl.map_or(-1, |ttl| ttl.as_millis().try_into().unwrap_or(i64::MAX))
}

/// Implements `TTL` and its variants. Replies with -2 if the key does not exist, or -1 if the key has no TTL.
pub(super) fn ttl(call: &mut Call<'_, '_>, unit: Unit) -> Planned {
    let node = unit.is_absolute.then(|| call.session.shared.edge.node.clone());
    call.read(move |effect| {
        let Some(entry) = effect.entry else { return Ok(Reply::Integer(-2)) };
        let Ok(left) = u64::try_from(in_ms(effect.ttl)) else { return Ok(Reply::Integer(-1)) };
        let ms = node.map_or(left, |node| entry.unix_expiry().unwrap_or_else(|| node.clock.wall() + left).0);
        Ok(Reply::Integer(i64::try_from(ms).unwrap_or(i64::MAX).saturating_add(unit.ms / 2) / unit.ms))
    })
}

/// `EXPIRE key time [NX | XX | GT | LT]`
pub(super) fn expire(call: &mut Call<'_, '_>, unit: Unit) -> Planned {
    let mut given = [false; 4];
    for index in 3..call.len() {
        let option = ["nx", "xx", "gt", "lt"].iter().position(|option| *option == call.keyword(index));
        given[option
            .ok_or_else(|| Error::new(format!("Unsupported option {}", excerpt(call.get(index)))))?] = true;
    }
    match given {
        [true, xx, gt, lt] if xx || gt || lt => {
            return Err(Error::new("NX and XX, GT or LT options at the same time are not compatible"));
        }
        [_, _, true, true] => {
            return Err(Error::new("GT and LT options at the same time are not compatible"));
        }
        _ => {}
    }
    let ttl = remaining(call, 2, unit)?;
    let guards = [
        Guard::NoTtl,
        Guard::TtlLessThan(Duration::MAX),
        Guard::TtlLessThan(ttl),
        Guard::TtlGreaterThan(ttl),
    ];
    let guards =
        guards.into_iter().zip(given).filter_map(|(guard, is_given)| is_given.then_some(guard)).collect();
    Plan::rmw(call.key(1)?, Rmw { guards, ..expiring(unit.ttl(call.integer(2)?, ttl)) }, written)
}

pub(super) fn persist(call: &mut Call<'_, '_>) -> Planned {
    Plan::rmw(call.key(1)?, persisting(), written)
}
