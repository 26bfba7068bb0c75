//! Checks that the operations on one key of a strict cluster are linearizable. The search is that of
//! `todc-utils` (Wing and Gong 1993; Lowe 2017).
//!
//! `order` compares each operation with the acknowledged writes. This check also finds two reads
//! that disagree about a write in flight, and does not rely on versions.

use todc_utils::specifications::Specification;
use todc_utils::{Action as Entry, History, WGLChecker};

use crate::operation::{Action, EventTime, Operation, Outcome};

/// Checks the operations on one key, which are sorted by their start.
pub(super) fn check(operations: &[&Operation], may_evict: bool) -> Result<(), String> {
    let steps = (0..operations.len()).filter_map(|index| step(operations, index, may_evict));
    let mut steps = Vec::from_iter(steps);

    // The search takes quadratic time, so it restarts at each write that overlaps no other step.
    while !steps.is_empty() {
        let part = Vec::from_iter(steps.drain(..next_restart(&steps)));
        if !is_linearizable(&part) {
            let [first, last] = [0, part.len() - 1].map(|place| operations[part[place].index]);
            return Err(format!("not linearizable: from {first}\n  to {last}"));
        }
    }
    Ok(())
}

/// What an operation has found and done, at some moment between `start` and `end`.
#[derive(Clone, Copy, Debug)]
struct Step {
    index: usize,
    start: EventTime,
    end: EventTime,
    found: Found,
    written: Option<Value>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Found {
    Anything,
    Is(Value),
    IsNot(Value),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Value {
    Absent,
    /// The value of the operation with this index. It can turn into a miss if it `may_vanish`.
    Of {
        writer: usize,
        may_vanish: bool,
    },
}

struct Register;

impl Specification for Register {
    type State = Value;
    type Operation = Step;

    fn init() -> Value {
        Value::Absent
    }

    fn apply(step: &Step, state: &Value) -> (bool, Value) {
        // Replicas can disagree about the instant of an expiration or an eviction.
        let may_vanish = matches!(state, Value::Of { may_vanish, .. } if *may_vanish);
        let is_possible = match step.found {
            Found::Anything => true,
            Found::Is(value) => *state == value || (value == Value::Absent && may_vanish),
            Found::IsNot(value) => *state != value || may_vanish,
        };
        (is_possible, step.written.unwrap_or(*state))
    }
}

/// Returns the step of one operation, unless that says nothing about the key.
///
/// An ambiguous write can take effect at any later time, which would make the search exponential.
/// If a read has seen it, it ends with that read. Otherwise, the later operations that it could
/// explain are not checked.
fn step(operations: &[&Operation], index: usize, may_evict: bool) -> Option<Step> {
    let operation = operations[index];
    let value_of = |writer: usize| Value::Of {
        writer,
        may_vanish: may_evict || matches!(operations[writer].action, Action::PutWithTtl(..)),
    };
    let with_text = |text: &str| {
        let mut writes = operations.iter().map(|write| write.action.value());
        writes.position(|own| own == Some(text)).map(value_of)
    };
    let with_version = |version: &str| {
        let mut versions = operations.iter().filter_map(|other| other.version());
        with_text(versions.find(|(own, _)| *own == version)?.1)
    };

    let end = if operation.is_ambiguous() {
        first_read_of(operations, operation)?
    } else {
        operation.end.as_ref()?.0
    };
    let may_follow_unseen = |explains: fn(&Action) -> bool| {
        let mut unseen = operations.iter().filter(|other| other.is_ambiguous());
        unseen.any(|other| {
            other.start < end
                && explains(&other.action)
                && first_read_of(operations, other).is_none()
        })
    };
    let absent = || {
        if may_follow_unseen(|action| matches!(action, Action::Delete | Action::PutWithTtl(..))) {
            Found::Anything
        } else {
            Found::Is(Value::Absent)
        }
    };

    let (found, written) = match (&operation.action, operation.outcome()) {
        (Action::Get, Some(Outcome::Found { value, .. })) => (Found::Is(with_text(value)?), None),
        (Action::Get, Some(Outcome::Missing)) => (absent(), None),
        (_, Some(Outcome::ConditionFailed)) if may_follow_unseen(|_| true) => return None,
        (Action::Create(_), Some(Outcome::ConditionFailed)) => (Found::IsNot(Value::Absent), None),
        (Action::Replace(_, version), Some(Outcome::ConditionFailed)) => {
            (Found::IsNot(with_version(version)?), None)
        }
        _ if !operation.may_be_applied() => return None,
        (Action::Delete, _) => (Found::Anything, Some(Value::Absent)),
        (Action::Create(_), _) => (absent(), Some(value_of(index))),
        (Action::Replace(_, version), _) => {
            (Found::Is(with_version(version)?), Some(value_of(index)))
        }
        _ => (Found::Anything, Some(value_of(index))),
    };

    Some(Step {
        index,
        start: operation.start,
        end,
        found,
        written,
    })
}

/// Returns the first end of a read that has seen `write`.
fn first_read_of(operations: &[&Operation], write: &Operation) -> Option<EventTime> {
    let text = write.action.value()?;
    let ends = operations.iter().filter_map(|read| match &read.end {
        Some((end, Outcome::Found { value, .. })) if value == text => Some(*end),
        _ => None,
    });
    ends.filter(|end| write.start < *end).min()
}

/// Returns the place of the next step after the first that needs none of the earlier ones.
fn next_restart(steps: &[Step]) -> usize {
    let mut last_end = steps[0].end;
    for (place, step) in steps.iter().enumerate().skip(1) {
        let is_alone = last_end < step.start
            && (steps.get(place + 1)).is_none_or(|next| step.end < next.start);
        if is_alone && step.found == Found::Anything && step.written.is_some() {
            return place;
        }
        last_end = last_end.max(step.end);
    }
    steps.len()
}

fn is_linearizable(steps: &[Step]) -> bool {
    let mut entries = Vec::new();
    for (process, step) in steps.iter().enumerate() {
        entries.push((step.start, (process, Entry::Call(*step))));
        entries.push((step.end, (process, Entry::Response(*step))));
    }
    entries.sort_by_key(|(time, _)| *time);

    let entries = entries.into_iter().map(|(_, entry)| entry).collect();
    WGLChecker::<Register>::is_linearizable(History::from_actions(entries))
}
