//! The per-key consistency checker.
//!
//! Versions define a total order on writes, and responses include the version, so the checker does not have
//! to search for an order. It compares two orders:
//!
//! - In real time, operation A precedes B if A ended before B started.
//! - In version order, write A precedes B if A's version is lower. Versions are compared as strings, which
//!   preserves their order.
//!
//! A write with an unknown outcome may or may not have been applied.
//!
//! Invariant: the checker reports a violation only if no order that is consistent with the versions and times
//! can explain the result.

use std::collections::BTreeMap;

use super::recency::Recency;
use crate::operation::{Action, Operation, Outcome};
use crate::schedule::{AllowedAnomalies, Verdict, allow_all};

/// Checks the operations on one key. Returns the verdict of each check.
pub(super) fn check(
    operations: &[&Operation],
    anomalies: &AllowedAnomalies<'_>,
    recency: &Recency<'_>,
) -> Vec<Verdict> {
    let writes: Vec<_> = operations.iter().copied().filter(|op| op.action != Action::Get).collect();
    let mut verdicts = check_unique_versions(operations, &writes, anomalies);
    for operation in operations {
        let verdict = match (&operation.action, operation.outcome()) {
            (Action::Get, Some(Outcome::Found { value, version })) => {
                check_value(operation, (version, value), &writes, anomalies, "stale read")
            }
            (Action::Get, Some(Outcome::Missing)) => {
                check_miss(operation, &writes, anomalies, recency, "lost write")
            }
            // A successful conditional write also acts as a read: a put-if-absent shows that the key was
            // missing, and a replace shows that the expected version was present.
            (Action::Create(_), Some(Outcome::Stored { .. })) => {
                check_miss(operation, &writes, anomalies, recency, "create overwrote a value")
            }
            (Action::Replace(_, version), Some(Outcome::Stored { .. })) => {
                let origin =
                    operations.iter().find_map(|op| op.version().filter(|(seen, _)| seen == version));
                let value = origin.map(|(_, value)| value).unwrap_or_default();
                check_value(operation, (version, value), &writes, anomalies, "lost update")
            }
            (Action::Create(_) | Action::Replace(..), Some(Outcome::ConditionFailed)) => {
                check_rejection(operation, operations, &writes, anomalies, recency)
            }
            _ => Ok(None),
        };
        verdicts.extend([verdict, check_own_version(operation, &writes, anomalies)]);
    }
    verdicts
}

/// Returns `true` if `read` must see `write` or a newer write, ignoring allowed anomalies. `read` may also be
/// a conditional write, which reads the current value to evaluate its condition.
pub(super) fn should_see(read: &Operation, write: &Operation) -> bool {
    // A read cannot see a write that started after the read ended. `is_before` does not rule this out: it
    // also compares versions, and clock skew can give the later write a lower version.
    let is_later = || read.end.as_ref().is_some_and(|(end, _)| *end < write.start);
    write.acknowledged().is_some() && write.is_before(read) && !is_later()
}

/// Checks that each version has one value, and that each value is read with only one version. Every write
/// uses a unique value, so a value with two versions means that one write was stored twice.
///
/// The response to a write may report a different version than a read of the same value. This is allowed,
/// because a write is retried with a higher version if an owner already has a newer one.
fn check_unique_versions(
    operations: &[&Operation],
    writes: &[&Operation],
    anomalies: &AllowedAnomalies<'_>,
) -> Vec<Verdict> {
    let (mut values, mut seen) = (BTreeMap::new(), BTreeMap::new());
    let mut verdicts = Vec::new();
    for operation in operations {
        let Some((version, value)) = operation.version() else { continue };
        let other = *values.entry(version).or_insert(value);
        if other != value {
            verdicts.push(Err(format!(
                "two values with the same version: {operation}\n  the other value is {other:?}"
            )));
        }
        if matches!(operation.outcome(), Some(Outcome::Found { .. })) {
            seen.entry(version).or_insert((value, *operation));
        }
    }
    let mut last_by_value = BTreeMap::new();
    for (index, (version, (value, later))) in seen.iter().enumerate() {
        let Some((last, earlier)) = last_by_value.insert(value, (index, later)) else { continue };
        let origin = writes.iter().find(|write| write.action.value() == Some(value));
        if let Some(anomaly) = origin.and_then(|origin| anomalies.repeated_write(origin, writes)) {
            verdicts.push(Ok(Some(anomaly)));
            continue;
        }
        let is_between = last + 1 < index || operations.iter().any(|op| is_write_between(earlier, op, later));
        let violation = if is_between { "write applied twice" } else { "write has two versions" };
        verdicts.push(Err(format!("{violation}: {earlier}\n  also read as version {version}: {later}")));
    }
    verdicts
}

/// Whether the write `op` started after the read `earlier` ended, and was acknowledged before the read
/// `later` started.
fn is_write_between(earlier: &Operation, op: &Operation, later: &Operation) -> bool {
    let is_after = earlier.end.as_ref().is_some_and(|(end, _)| *end < op.start);
    is_after && op.precedes(later)
}

/// Checks that `write` has a higher version than every write that was acknowledged before `write` started.
fn check_own_version(write: &Operation, writes: &[&Operation], anomalies: &AllowedAnomalies<'_>) -> Verdict {
    let Some(version) = write.written_version() else { return Ok(None) };
    let greater =
        writes.iter().filter(|earlier| earlier.precedes(write) && earlier.written_version() >= Some(version));
    allow_all(greater, |earlier| anomalies.hidden_write(earlier.context(), write.context()))
        .map_err(|earlier| format!("version regression: {write}\n  {earlier}"))
}

/// Checks the version and value that an operation observed. The operation is either a read or a successful
/// `Action::Replace`.
fn check_value(
    read: &Operation,
    (version, value): (&str, &str),
    writes: &[&Operation],
    anomalies: &AllowedAnomalies<'_>,
    violation: &str,
) -> Verdict {
    let Some(origin) = writes.iter().find(|write| write.action.value() == Some(value)) else {
        return Err(format!("read of a value that was never written: {read}"));
    };
    if !origin.may_be_applied() {
        return Err(format!("read of a rejected write: {read}\n  {origin}"));
    }
    if read.end.as_ref().is_some_and(|(end, _)| *end < origin.start) {
        return Err(format!("read from the future: {read}\n  {origin}"));
    }
    let expired = origin.must_be_expired_at(read.start.ms).then_some(origin);
    let expired = allow_all(expired.into_iter(), |origin| anomalies.expired_value(origin, read))
        .map_err(|origin| format!("read of an expired value: {read}\n  {origin}"))?;
    // A DELETE response has no version, so a DELETE counts as newer only if it started after `origin` was
    // acknowledged.
    let is_newer = |write: &Operation| {
        write.written_version().map_or_else(|| origin.precedes(write), |new| new > version)
    };
    let may_be_older = |write: &Operation| match write.written_version() {
        Some(_) => None,
        None => anomalies.hidden_write(origin.context(), write.context()),
    };
    let newer = writes.iter().filter(|write| should_see(read, write) && is_newer(write));
    match allow_all(newer, |write| anomalies.missed_write(write, read).or_else(|| may_be_older(write))) {
        Ok(stale) => Ok(stale.or(expired)),
        Err(newer) if newer.action == Action::Delete => {
            Err(format!("deleted value reappeared: {read}\n  {origin}\n  {newer}"))
        }
        Err(newer) => Err(format!("{violation}: {read}\n  {origin}\n  {newer}")),
    }
}

/// Checks a read that returned a miss, or a put-if-absent that succeeded. Both outcomes are valid only if the
/// key could have been absent.
fn check_miss(
    read: &Operation,
    writes: &[&Operation],
    anomalies: &AllowedAnomalies<'_>,
    recency: &Recency<'_>,
    violation: &str,
) -> Verdict {
    let is_gone = |write: &Operation| match write.action {
        Action::Delete => true,
        Action::PutWithTtl(..) => write.may_be_expired_at(read.span().1),
        _ => false,
    };
    let removals: Vec<_> = writes
        .iter()
        .filter(|write| is_gone(write) && write.may_be_applied())
        .filter(|write| read.end.as_ref().is_some_and(|(end, _)| write.start < *end))
        .collect();
    let lost = writes
        .iter()
        .filter(|put| !is_gone(put) && should_see(read, put))
        .filter(|put| !removals.iter().rev().any(|removal| may_follow(removal, put)));
    let rule = |put: &&Operation| {
        let reordered = || removals.iter().rev().find_map(|removal| anomalies.reordered_delete(removal, put));
        recency.evicted(put, read).or_else(|| anomalies.missed_write(put, read)).or_else(reordered)
    };
    allow_all(lost, rule).map_err(|put| format!("{violation}: {read}\n  {put}"))
}

/// Checks that the condition of a rejected write could have been false at some point during the request.
fn check_rejection(
    rejected: &Operation,
    operations: &[&Operation],
    writes: &[&Operation],
    anomalies: &AllowedAnomalies<'_>,
    recency: &Recency<'_>,
) -> Verdict {
    let end = rejected.end.as_ref().map(|(end, _)| *end);
    let others = writes.iter().rev().filter(|write| {
        write.may_be_applied() && !std::ptr::eq(**write, rejected) && end.is_some_and(|end| write.start < end)
    });
    let anomaly = match &rejected.action {
        // Rejecting a put-if-absent is correct if the key may have had a value.
        Action::Create(_) => {
            let mut puts = others.filter(|write| write.action != Action::Delete);
            if puts.clone().any(|put| removals_before(put, rejected, writes).next().is_none()) {
                return Ok(None);
            }
            puts.find_map(|put| {
                let rule = |removal: &Operation| {
                    let missed = anomalies.hidden_write(removal.context(), rejected.context());
                    let may_be_older = || anomalies.hidden_write(put.context(), removal.context());
                    if std::ptr::eq(removal, *put) { missed } else { missed.or_else(may_be_older) }
                };
                allow_all(removals_before(put, rejected, writes), rule).ok().flatten()
            })
        }
        // The rejection is correct if the key could have been missing or at another version.
        Action::Replace(_, version) => {
            let Some(expected) = writes.iter().find(|write| write.written_version() == Some(version)) else {
                return Ok(None);
            };
            let mut others = others.filter(|write| !std::ptr::eq(**write, *expected));
            if expected.may_be_expired_at(rejected.span().1)
                || !expected.precedes(rejected)
                || others.clone().any(|write| may_follow(write, expected))
            {
                return Ok(None);
            }
            let hidden = || anomalies.hidden_write(expected.context(), rejected.context());
            let reordered = || others.find_map(|write| anomalies.reordered_delete(write, expected));
            recency.evicted(expected, rejected).or_else(hidden).or_else(reordered)
        }
        _ => return Ok(None),
    };
    if anomaly.is_some() {
        return Ok(anomaly);
    }
    // Report a more specific error if another operation saw the expected value under a different version.
    let other = operations.iter().find(|op| is_rewritten(op, rejected, writes));
    Err(other.map_or(format!("spurious condition failure: {rejected}"), |other| {
        format!("write has two versions: {other}\n  {rejected}")
    }))
}

/// Returns `true` if `write` may have taken effect after the write `acknowledged`.
fn may_follow(write: &Operation, acknowledged: &Operation) -> bool {
    match write.written_version() {
        Some(version) => acknowledged.written_version() < Some(version),
        None => !write.is_before(acknowledged),
    }
}

/// Returns `true` if `seen` shows that one write was stored under two versions. `rejected` is a failed
/// replace that expected the first version, and `seen` observed the same value under a second version.
fn is_rewritten(seen: &Operation, rejected: &Operation, writes: &[&Operation]) -> bool {
    let Action::Replace(_, expected) = &rejected.action else { return false };
    let write = writes.iter().find(|write| write.written_version() == Some(expected));
    let value = write.and_then(|write| write.action.value());
    value.is_some()
        && seen.version().is_some_and(|(version, observed)| version != expected && Some(observed) == value)
}

/// Returns the writes that left the key absent between `put` and the start of `later`: deletes, and writes
/// whose values have expired. `put` itself is included if its value has expired.
fn removals_before<'a>(
    put: &'a Operation,
    later: &'a Operation,
    writes: &'a [&Operation],
) -> impl Iterator<Item = &'a Operation> {
    writes.iter().copied().filter(move |op| {
        let removes_value = op.action == Action::Delete || op.must_be_expired_at(later.start.ms);
        removes_value && op.precedes(later) && (std::ptr::eq(*op, put) || put.is_before(op))
    })
}
