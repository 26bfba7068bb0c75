//! Times to live.
//!
//! Nodes count the time that is left, on clocks that cannot be set. So a Unix time is converted here, by this node's clock. The entry
//! also keeps it as it was given, because the conversion back would be some milliseconds off.

use std::time::Duration;

use super::{Call, Plan, Planned, written};
use crate::model::UnixMs;
use crate::model::edit::{Edit, Guard, Ttl};
use crate::resp::error::{Error, shown};
use crate::resp::reply::Reply;

/// How a command counts time.
#[derive(Clone, Copy)]
pub(super) struct Unit {
    ms: i64,
    /// From 1970 on, and not from now.
    is_absolute: bool,
}

pub(super) const EX: Unit = Unit { ms: 1000, is_absolute: false };
pub(super) const PX: Unit = Unit { ms: 1, is_absolute: false };
pub(super) const EXAT: Unit = Unit { ms: 1000, is_absolute: true };
pub(super) const PXAT: Unit = Unit { ms: 1, is_absolute: true };

impl Unit {
    /// The unit of an option of `SET`.
    pub(super) fn named(word: &str) -> Option<Unit> {
        let units = [("ex", EX), ("px", PX), ("exat", EXAT), ("pxat", PXAT)];
        units.into_iter().find(|(name, _)| *name == word).map(|(_, unit)| unit)
    }

    /// The time to live for the argument `time`. `left` is the duration until that time.
    fn ttl(self, time: i64, left: Duration) -> Ttl {
        let end = UnixMs(time.saturating_mul(self.ms).max(0) as u64);
        if self.is_absolute { Ttl::Until(end, left) } else { Ttl::Set(Some(left)) }
    }
}

fn wall_ms(call: &Call<'_, '_>) -> i64 {
    call.session.shared.edge.node.wall().0 as i64
}

fn invalid(call: &Call<'_, '_>) -> Error {
    Error::new(format!("invalid expire time in '{}' command", call.name))
}

/// The time that is left until the one in an argument. It is zero if that has passed.
pub(super) fn left(call: &Call<'_, '_>, number: usize, unit: Unit) -> Result<Duration, Error> {
    let (ms, now) = (call.integer(number)?.checked_mul(unit.ms), wall_ms(call));
    let end = ms.and_then(|ms| if unit.is_absolute { Some(ms) } else { ms.checked_add(now) });
    Ok(Duration::from_millis(end.ok_or_else(|| invalid(call))?.saturating_sub(now).max(0) as u64))
}

/// The same for an argument that has to be above zero.
pub(super) fn positive(call: &Call<'_, '_>, number: usize, unit: Unit) -> Result<Duration, Error> {
    if call.integer(number)? > 0 { left(call, number, unit) } else { Err(invalid(call)) }
}

/// The time to live that an argument sets. The argument has to be above zero.
pub(super) fn set_by(call: &Call<'_, '_>, number: usize, unit: Unit) -> Result<Ttl, Error> {
    Ok(unit.ttl(call.integer(number)?, positive(call, number, unit)?))
}

pub(super) fn expiring(ttl: Ttl) -> Edit {
    Edit { ttl, ..Edit::default() }
}

pub(super) fn persisting() -> Edit {
    Edit { guards: vec![Guard::EndsWithin(Duration::MAX)], ttl: Ttl::Set(None), ..Edit::default() }
}

/// A time to live in milliseconds, or -1 for none.
pub(super) fn in_ms(ttl: Option<Duration>) -> i64 {
    ttl.map_or(-1, |ttl| ttl.as_millis().try_into().unwrap_or(i64::MAX))
}

/// Replies -2 for a key without a value, and -1 for one without a time to live.
pub(super) fn ttl(call: &mut Call<'_, '_>, unit: Unit) -> Planned {
    let node = unit.is_absolute.then(|| call.session.shared.edge.node.clone());
    call.read(move |effect| {
        let Some(entry) = effect.entry else { return Ok(Reply::Integer(-2)) };
        let Ok(left) = u64::try_from(in_ms(effect.ttl)) else { return Ok(Reply::Integer(-1)) };
        let ms = node.map_or(left, |node| entry.given_end().unwrap_or_else(|| node.wall() + left).0);
        Ok(Reply::Integer(i64::try_from(ms).unwrap_or(i64::MAX).saturating_add(unit.ms / 2) / unit.ms))
    })
}

/// `EXPIRE key time [NX | XX | GT | LT]`
pub(super) fn expire(call: &mut Call<'_, '_>, unit: Unit) -> Planned {
    let mut given = [false; 4];
    for number in 3..call.len() {
        let option = ["nx", "xx", "gt", "lt"].iter().position(|option| *option == call.word(number));
        given[option
            .ok_or_else(|| Error::new(format!("Unsupported option {}", shown(call.get(number)))))?] = true;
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
    let ttl = left(call, 2, unit)?;
    let guards =
        [Guard::Persists, Guard::EndsWithin(Duration::MAX), Guard::EndsWithin(ttl), Guard::Outlasts(ttl)];
    let guards =
        guards.into_iter().zip(given).filter_map(|(guard, is_given)| is_given.then_some(guard)).collect();
    Plan::edit(call.key(1)?, Edit { guards, ..expiring(unit.ttl(call.integer(2)?, ttl)) }, written)
}

pub(super) fn persist(call: &mut Call<'_, '_>) -> Planned {
    Plan::edit(call.key(1)?, persisting(), written)
}
