//! Checks what the operations on one key must have seen of each other.
//!
//! Versions order all writes, and each answer carries its version, so the checker need not search for an order. One operation
//! follows another by time if the other ended before it began, and by version if both made one. A write with an unknown outcome
//! may have been done or not. Versions are compared as text, which has the same order.
//!
//! Invariant: everything reported here breaks a promise in every order that the versions and the times allow.

use std::collections::BTreeMap;

use crate::operation::{Action, Operation, Outcome};
use crate::schedule::Excuses;

/// All broken promises in the operations on one key.
pub(super) fn check(operations: &[&Operation], excuses: &Excuses<'_>) -> Vec<String> {
    let writes: Vec<_> = operations.iter().copied().filter(|one| one.action != Action::Get).collect();
    let mut found = check_names(operations, &writes, excuses);
    for operation in operations {
        let result = match (&operation.action, operation.outcome()) {
            (Action::Get, Some(Outcome::Found { value, version })) => {
                check_value(operation, (version, value), &writes, excuses, "stale")
            }
            (Action::Get, Some(Outcome::Missing)) => {
                check_miss(operation, &writes, excuses, "acknowledged, yet a miss")
            }
            // A granted create proves that the key was missing, and a granted replace that the version was there, as a read
            // would.
            (Action::Create(_), Some(Outcome::Stored { .. })) => {
                check_miss(operation, &writes, excuses, "created over a value")
            }
            (Action::Replace(_, version), Some(Outcome::Stored { .. })) => {
                let origin =
                    operations.iter().find_map(|one| one.version().filter(|(one, _)| one == version));
                let value = origin.map(|(_, value)| value).unwrap_or_default();
                check_value(operation, (version, value), &writes, excuses, "a lost update")
            }
            (Action::Create(_) | Action::Replace(..), Some(Outcome::Refused)) => {
                check_refusal(operation, operations, &writes, excuses)
            }
            _ => Ok(()),
        };
        found.extend(result.err());
        found.extend(check_own_version(operation, &writes, excuses).err());
    }
    found
}

/// The writes that a read must show, unless it shows something newer. For a conditional write: the writes on which its condition
/// must have been decided.
pub(super) fn must_see<'a>(
    read: &'a Operation,
    writes: &'a [&Operation],
    excuses: &'a Excuses<'a>,
) -> impl Iterator<Item = &'a Operation> {
    let is_before = |write: &Operation| write.acknowledged().is_some() && write.is_before(read);
    // The version of a later write may be too small, where clocks are too far apart to be followed.
    let is_later = |write: &Operation| read.end.as_ref().is_some_and(|(end, _)| *end < write.start);
    let writes = writes.iter().copied().filter(move |write| is_before(write) && !is_later(write));
    writes.filter(|write| excuses.must_see(write.at(), read.at()) && !may_miss(read, write, excuses))
}

/// Whether a conditional write may be decided without a plain write that overlaps it. The plain write then ends up below the
/// conditional one, or is done again above it.
fn may_miss(conditional: &Operation, plain: &Operation, excuses: &Excuses<'_>) -> bool {
    let overlap = || !plain.is_older_than(conditional) && plain.start.ms <= conditional.span().1;
    conditional.action.is_conditional()
        && !plain.action.is_conditional()
        && overlap()
        && excuses.may_miss_a_plain_write(conditional.at())
}

/// Each version must have one value, and each value one version, because no two writes have the same value. A write was done
/// twice if another write came between two reads that show it under two versions. The version in the write's own answer proves
/// nothing here: a newer write may have replaced it before it was done.
fn check_names(operations: &[&Operation], writes: &[&Operation], excuses: &Excuses<'_>) -> Vec<String> {
    let (mut values, mut seen) = (BTreeMap::new(), BTreeMap::new());
    let mut found = Vec::new();
    for operation in operations {
        let Some((version, value)) = operation.version() else { continue };
        let other = *values.entry(version).or_insert(value);
        if other != value {
            found.push(format!("two values of one version: {operation}\n  the other is {other:?}"));
        }
        if matches!(operation.outcome(), Some(Outcome::Found { .. })) {
            seen.entry(version).or_insert((value, *operation));
        }
    }
    let mut last_of = BTreeMap::new();
    for (place, (version, (value, later))) in seen.iter().enumerate() {
        let Some((last, earlier)) = last_of.insert(value, (place, later)) else { continue };
        let origin = writes.iter().find(|write| write.action.value() == Some(value));
        let is_missed = |origin: &&Operation| {
            writes.iter().any(|other| other.may_be_done() && may_miss(other, origin, excuses))
        };
        if origin.is_some_and(is_missed) {
            continue;
        }
        let is_between =
            last + 1 < place || operations.iter().any(|one| is_write_between(earlier, one, later));
        let what = if is_between { "a write done twice" } else { "a write under two versions" };
        found.push(format!("{what}: {earlier}\n  also under {version}: {later}"));
    }
    found
}

/// Whether a write began after one read ended, and was acknowledged before the other began.
fn is_write_between(earlier: &Operation, one: &Operation, later: &Operation) -> bool {
    let is_after = earlier.end.as_ref().is_some_and(|(end, _)| *end < one.start);
    is_after && one.is_older_than(later)
}

/// The version of a write must be greater than those of all writes acknowledged before it began.
fn check_own_version(write: &Operation, writes: &[&Operation], excuses: &Excuses<'_>) -> Result<(), String> {
    let Some(version) = write.made() else { return Ok(()) };
    let mut earlier = writes.iter().filter(|earlier| earlier.is_older_than(write));
    let greater =
        earlier.find(|earlier| earlier.made() >= Some(version) && excuses.must_see(earlier.at(), write.at()));
    greater.map_or(Ok(()), |earlier| {
        Err(format!("acknowledged, yet older than what was there: {write}\n  {earlier}"))
    })
}

/// Checks a read, or the condition of a replace, against the version and the value that were there.
fn check_value(
    read: &Operation,
    (version, value): (&str, &str),
    writes: &[&Operation],
    excuses: &Excuses<'_>,
    what: &str,
) -> Result<(), String> {
    let Some(origin) = writes.iter().find(|write| write.action.value() == Some(value)) else {
        return Err(format!("a value that was never written: {read}"));
    };
    if !origin.may_be_done() {
        return Err(format!("a value whose writing was refused: {read}\n  {origin}"));
    }
    if read.end.as_ref().is_some_and(|(end, _)| *end < origin.start) {
        return Err(format!("a value from the future: {read}\n  {origin}"));
    }
    if excuses.must_see(origin.at(), read.at()) && origin.must_be_over_at(read.start.ms) {
        return Err(format!("its time to live was over: {read}\n  {origin}"));
    }
    // The answer to a DELETE has no version. The DELETE is newer if it saw what it deleted.
    let is_newer = |write: &Operation| match write.made() {
        Some(made) => made > version,
        None => origin.is_older_than(write) && excuses.must_see(origin.at(), write.at()),
    };
    // The cheap filter runs first: many writes may precede a read, but few are newer than what it shows.
    let newer: Vec<_> =
        writes.iter().copied().filter(|write| write.is_before(read) && is_newer(write)).collect();
    match must_see(read, &newer, excuses).next() {
        None => Ok(()),
        Some(newer) if newer.action == Action::Delete => {
            Err(format!("deleted, yet it is back: {read}\n  {origin}\n  {newer}"))
        }
        Some(newer) => Err(format!("{what}: {read}\n  {origin}\n  {newer}")),
    }
}

fn check_miss(
    read: &Operation,
    writes: &[&Operation],
    excuses: &Excuses<'_>,
    what: &str,
) -> Result<(), String> {
    // The key may have been evicted.
    if excuses.schedule.is_small {
        return Ok(());
    }
    let is_gone = |write: &Operation| match write.action {
        Action::Delete => true,
        Action::Lend(..) => write.may_be_over_at(read.span().1),
        _ => false,
    };
    let ends: Vec<_> = writes
        .iter()
        .filter(|write| is_gone(write) && write.may_be_done())
        .filter(|write| read.end.as_ref().is_some_and(|(end, _)| write.start < *end))
        .collect();
    // As above, the cheap filter runs first.
    let kept: Vec<_> = writes
        .iter()
        .copied()
        .filter(|put| !is_gone(put) && put.is_before(read))
        .filter(|put| !ends.iter().rev().any(|end| may_follow(end, put, excuses)))
        .collect();
    let lost = must_see(read, &kept, excuses).next();
    lost.map_or(Ok(()), |put| Err(format!("{what}: {read}\n  {put}")))
}

/// A refused condition must have failed at some moment during the request.
fn check_refusal(
    refused: &Operation,
    operations: &[&Operation],
    writes: &[&Operation],
    excuses: &Excuses<'_>,
) -> Result<(), String> {
    let end = refused.end.as_ref().map(|(end, _)| *end);
    let mut others = writes.iter().rev().filter(|write| {
        write.may_be_done() && !std::ptr::eq(**write, refused) && end.is_some_and(|end| write.start < end)
    });
    let is_justified = match &refused.action {
        // A create is justly refused if a value may have been there.
        Action::Create(_) => others
            .any(|write| write.action != Action::Delete && !is_surely_gone(write, refused, writes, excuses)),
        // A replace is justly refused if another version, or none, may have been there.
        Action::Replace(_, version) => {
            let Some(wanted) = writes.iter().find(|write| write.made() == Some(version)) else {
                return Ok(());
            };
            wanted.may_be_over_at(refused.span().1)
                || excuses.schedule.is_small
                || !wanted.is_older_than(refused)
                || !excuses.must_see(wanted.at(), refused.at())
                || others.any(|write| !std::ptr::eq(*write, *wanted) && may_follow(write, wanted, excuses))
        }
        _ => true,
    };
    if is_justified {
        return Ok(());
    }
    // The value to be replaced may be there under another version.
    let other = operations.iter().find(|one| is_again(one, refused, writes));
    Err(other.map_or(format!("refused without a reason: {refused}"), |other| {
        format!("a write under two versions: {other}\n  {refused}")
    }))
}

/// Whether `write` may have taken effect after an acknowledged write.
fn may_follow(write: &Operation, acknowledged: &Operation, excuses: &Excuses<'_>) -> bool {
    // The answer to a DELETE has no version. A DELETE on another side of a split, by a clock that is ahead, may have the greater
    // version although it was earlier.
    let is_apart = || excuses.schedule.has_skew() && !excuses.must_see(write.at(), acknowledged.at());
    match write.made() {
        Some(version) => acknowledged.made() < Some(version),
        None => !write.is_before(acknowledged) || is_apart(),
    }
}

/// Whether `seen` shows, under another version, the write that `refused` was to replace.
fn is_again(seen: &Operation, refused: &Operation, writes: &[&Operation]) -> bool {
    let Action::Replace(_, wanted) = &refused.action else { return false };
    let write = writes.iter().find(|write| write.made() == Some(wanted));
    let value = write.and_then(|write| write.action.value());
    value.is_some()
        && seen.version().is_some_and(|(version, shown)| version != wanted && Some(shown) == value)
}

/// Whether the value of `write` must have been gone before `later` began.
fn is_surely_gone(
    write: &Operation,
    later: &Operation,
    writes: &[&Operation],
    excuses: &Excuses<'_>,
) -> bool {
    let ends = |one: &Operation| one.action == Action::Delete || one.must_be_over_at(later.start.ms);
    writes.iter().any(|one| {
        let is_after = || write.is_before(one) && excuses.must_see(write.at(), one.at());
        let is_it_or_after = std::ptr::eq(*one, write) || is_after();
        let is_seen = one.is_older_than(later) && excuses.must_see(one.at(), later.at());
        ends(one) && is_it_or_after && is_seen
    })
}
