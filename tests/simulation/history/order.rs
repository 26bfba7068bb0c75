//! The per-key consistency checker.
//!
//! Versions define a total order on writes, and responses include the version, so the checker does
//! not have to search for an order. It compares two orders:
//!
//! - In real time, operation A precedes B if A ended before B started.
//! - In version order, write A precedes B if A's version is lower. Versions are compared as
//!   strings, which preserves their order.
//!
//! A write with an unknown outcome may or may not have been applied.
//!
//! Invariant: the checker reports a violation only if no order that is consistent with the versions
//! and times can explain the result.

use std::collections::BTreeMap;
use std::iter;

use super::recency::Recency;
use crate::operation::{Action, Operation, Outcome};
use crate::schedule::{AllowedAnomalies, Verdict, allow_all};

/// Checks the operations on one key. Returns the verdict of each check.
pub(super) fn check(
    operations: &[&Operation],
    anomalies: &AllowedAnomalies<'_>,
    recency: &Recency<'_>,
) -> Vec<Verdict> {
    let writes: Vec<_> = operations
        .iter()
        .copied()
        .filter(|op| op.action != Action::Get)
        .collect();

    let mut verdicts = check_unique_versions(operations, &writes, anomalies);
    for operation in operations {
        let verdict = match (&operation.action, operation.outcome()) {
            (Action::Get, Some(Outcome::Found { value, version })) => check_value(
                operation,
                (version, value),
                &writes,
                anomalies,
                "stale read",
            ),
            (Action::Get, Some(Outcome::Missing)) => {
                check_miss(operation, &writes, anomalies, recency, "lost write")
            }
            // A successful conditional write also acts as a read: a put-if-absent shows that the
            // key was missing, and a replace shows that the expected version was present.
            (Action::Create(_), Some(Outcome::Stored { .. })) => check_miss(
                operation,
                &writes,
                anomalies,
                recency,
                "create overwrote a value",
            ),
            (Action::Replace(_, version), Some(Outcome::Stored { .. })) => {
                let origin = operations
                    .iter()
                    .find_map(|op| op.version().filter(|(seen, _)| seen == version));
                let value = origin.map(|(_, value)| value).unwrap_or_default();
                check_value(
                    operation,
                    (version, value),
                    &writes,
                    anomalies,
                    "lost update",
                )
            }
            (Action::Create(_) | Action::Replace(..), Some(Outcome::ConditionFailed)) => {
                check_rejection(operation, &writes, anomalies, recency)
            }
            _ => Ok(None),
        };
        verdicts.extend([verdict, check_own_version(operation, &writes, anomalies)]);
    }
    verdicts
}

/// Returns `true` if `read` must see `write` or a newer write, ignoring allowed anomalies. `read`
/// may also be a conditional write, which reads the current value to evaluate its condition.
pub(super) fn should_see(read: &Operation, write: &Operation) -> bool {
    write.acknowledged().is_some() && write.is_before(read)
}

/// Checks that each version has one value, and each value one version. Every write uses a unique
/// value, so a value with two versions means that one write was applied twice.
fn check_unique_versions(
    operations: &[&Operation],
    writes: &[&Operation],
    anomalies: &AllowedAnomalies<'_>,
) -> Vec<Verdict> {
    let observed = || {
        operations
            .iter()
            .filter_map(|op| Some((*op, op.version()?)))
    };
    // The version that lasts is the acknowledged one, or else the one that was read last.
    let acknowledged = observed().filter(|(op, _)| op.acknowledged().is_some());
    let mut lasting = BTreeMap::new();
    lasting.extend(
        observed()
            .chain(acknowledged)
            .map(|(_, (version, value))| (value, version)),
    );

    let mut values = BTreeMap::new();
    let mut verdicts = Vec::new();
    for (operation, (version, value)) in observed() {
        let other = *values.entry(version).or_insert(value);
        if other != value {
            verdicts.push(Err(format!(
                "two values with the same version: {operation}\n  the other value is {other:?}"
            )));
        }
        if lasting[value] != version
            && let Some(write) = writes
                .iter()
                .find(|write| write.action.value() == Some(value))
        {
            let anomaly = anomalies.lost_write(write.start.ms, write.span().1);
            verdicts.push(
                anomaly
                    .map(Some)
                    .ok_or_else(|| format!("write applied twice: {write}\n  {operation}")),
            );
        }
    }
    verdicts
}

/// Checks that `write` has a higher version than every write that was acknowledged before `write`
/// started.
fn check_own_version(
    write: &Operation,
    writes: &[&Operation],
    anomalies: &AllowedAnomalies<'_>,
) -> Verdict {
    let Some(version) = write.written_version() else {
        return Ok(None);
    };
    let greater = writes
        .iter()
        .filter(|earlier| earlier.precedes(write) && earlier.written_version() >= Some(version));
    allow_all(greater, |earlier| {
        anomalies.lower_version(earlier.context(), write.context())
    })
    .map_err(|earlier| format!("version regression: {write}\n  {earlier}"))
}

/// Checks the version and value that an operation observed. The operation is either a read or a
/// successful `Action::Replace`.
fn check_value(
    read: &Operation,
    (version, value): (&str, &str),
    writes: &[&Operation],
    anomalies: &AllowedAnomalies<'_>,
    violation: &str,
) -> Verdict {
    let Some(origin) = writes
        .iter()
        .find(|write| write.action.value() == Some(value))
    else {
        return Err(format!("read of a value that was never written: {read}"));
    };

    if !origin.may_be_applied() {
        return Err(format!("read of a rejected write: {read}\n  {origin}"));
    }

    if read
        .end
        .as_ref()
        .is_some_and(|(end, _)| *end < origin.start)
    {
        return Err(format!("read from the future: {read}\n  {origin}"));
    }
    let expired = iter::once(origin).filter(|origin| origin.must_be_expired_at(read.start.ms));
    let late = allow_all(expired, |origin| {
        anomalies.late_expiration(origin, read.start.ms)
    })
    .map_err(|origin| format!("read of an expired value: {read}\n  {origin}"))?;

    // Versions order only concurrent writes here. `check_own_version` compares them with real time.
    let is_newer = |write: &Operation| {
        origin.precedes(write) || write.written_version() > Some(version) && !write.precedes(origin)
    };
    let is_missed = |write: &&&Operation| should_see(read, write) && is_newer(write);
    match writes.iter().find(is_missed) {
        None => Ok(late),
        Some(newer) if newer.action == Action::Delete => Err(format!(
            "deleted value reappeared: {read}\n  {origin}\n  {newer}"
        )),
        Some(newer) => Err(format!("{violation}: {read}\n  {origin}\n  {newer}")),
    }
}

/// Checks a read that returned a miss, or a put-if-absent that succeeded. Both outcomes are valid
/// only if the key could have been absent.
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
        .filter(|put| {
            !removals
                .iter()
                .rev()
                .any(|removal| may_follow(removal, put))
        });

    let rule = |put: &&Operation| {
        recency
            .evicted(put, read)
            .or_else(|| anomalies.missing_value(put.context(), read.context()))
    };
    allow_all(lost, rule).map_err(|put| format!("{violation}: {read}\n  {put}"))
}

/// Checks that the condition of a rejected write could have been false at some point during the
/// request.
fn check_rejection(
    rejected: &Operation,
    writes: &[&Operation],
    anomalies: &AllowedAnomalies<'_>,
    recency: &Recency<'_>,
) -> Verdict {
    let end = rejected.end.as_ref().map(|(end, _)| *end);
    let others = writes.iter().rev().filter(|write| {
        write.may_be_applied()
            && !std::ptr::eq(**write, rejected)
            && end.is_some_and(|end| write.start < end)
    });

    let anomaly = match &rejected.action {
        // Rejecting a put-if-absent is correct if the key may have had a value.
        Action::Create(_) => {
            let mut puts = others.filter(|write| write.action != Action::Delete);
            if puts
                .clone()
                .any(|put| removals_before(put, rejected, writes).next().is_none())
            {
                return Ok(None);
            }
            puts.find_map(|put| {
                let rule = |removal| anomalies.late_expiration(removal, rejected.start.ms);
                allow_all(removals_before(put, rejected, writes), rule)
                    .ok()
                    .flatten()
            })
        }
        // The rejection is correct if the key could have been missing or at another version.
        Action::Replace(_, version) => {
            let Some(expected) = writes
                .iter()
                .find(|write| write.written_version() == Some(version))
            else {
                return Ok(None);
            };
            let mut others = others.filter(|write| !std::ptr::eq(**write, *expected));
            if expected.may_be_expired_at(rejected.span().1)
                || !expected.precedes(rejected)
                || others.any(|write| may_follow(write, expected))
            {
                return Ok(None);
            }
            let missing = || anomalies.missing_value(expected.context(), rejected.context());
            recency.evicted(expected, rejected).or_else(missing)
        }
        _ => return Ok(None),
    };

    anomaly
        .map(Some)
        .ok_or_else(|| format!("spurious condition failure: {rejected}"))
}

/// Returns `true` if `write` may have taken effect after the write `acknowledged`.
fn may_follow(write: &Operation, acknowledged: &Operation) -> bool {
    match write.written_version() {
        Some(version) => {
            acknowledged.precedes(write) || acknowledged.written_version() < Some(version)
        }
        None => !write.is_before(acknowledged),
    }
}

/// Returns the writes that left the key absent between `put` and the start of `later`: deletes, and
/// writes whose values have expired. `put` itself is included if its value has expired.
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
