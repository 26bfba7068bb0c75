//! A single operation in a history: the request, its start and end times, and its outcome.

use std::fmt;

use shoal::types::{Key, Slot};

use crate::world::SLOTS;

/// Returns the slot of the key with this number. Like a new world, it limits this thread to
/// [`SLOTS`] slots.
pub(crate) fn slot_of(key: usize) -> Slot {
    Slot::set_used(SLOTS);
    Key::parse(format!("k{key}"))
        .expect("key should be valid")
        .slot()
}

/// When an event happened. `order` is the event's sequence number among all events, and `ms` is the
/// time in milliseconds since the workload started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EventTime {
    pub(crate) order: u64,
    pub(crate) ms: u64,
}

/// A client request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Action {
    Get,
    Put(String),
    /// A PUT with a TTL in seconds.
    PutWithTtl(String, u64),
    /// A PUT that succeeds only if the key does not exist.
    Create(String),
    /// A PUT that succeeds only if the key has the given version. The fields are the value and that
    /// version.
    Replace(String, String),
    Delete,
}

impl Action {
    pub(crate) fn value(&self) -> Option<&str> {
        match self {
            Action::Put(value)
            | Action::PutWithTtl(value, _)
            | Action::Create(value)
            | Action::Replace(value, _) => Some(value),
            Action::Get | Action::Delete => None,
        }
    }
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Outcome {
    Found {
        value: String,
        version: String,
    },
    Missing,
    Stored {
        version: String,
    },
    Deleted,
    /// Status 412. The write was not applied.
    ConditionFailed,
    /// The client could not connect. The write was not applied.
    NotSent,
    /// The node has not joined the cluster yet. The write was not applied.
    Joining,
    /// An error or a timeout. Unless the status is 503, the write is applied at most once, possibly
    /// after the client has given up.
    Unknown(String),
}

/// The node that received an operation, and when the operation ran.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpContext {
    pub(crate) node: usize,
    pub(crate) start_ms: u64,
    pub(crate) end_ms: u64,
}

#[derive(Clone, Debug, Hash)]
pub(crate) struct Operation {
    pub(crate) client: usize,
    pub(crate) node: usize,
    pub(crate) key: usize,
    pub(crate) action: Action,
    pub(crate) start: EventTime,
    /// The end time and the outcome, or `None` while the operation is in flight.
    pub(crate) end: Option<(EventTime, Outcome)>,
}

impl Operation {
    pub(crate) fn outcome(&self) -> Option<&Outcome> {
        self.end.as_ref().map(|(_, outcome)| outcome)
    }

    /// Returns the version and the value that the operation wrote or read.
    pub(crate) fn version(&self) -> Option<(&str, &str)> {
        match (self.outcome()?, self.action.value()) {
            (Outcome::Found { value, version }, _) => Some((version, value)),
            (Outcome::Stored { version }, Some(value)) => Some((version, value)),
            _ => None,
        }
    }

    /// Returns the version that the operation wrote, if the response included it.
    pub(crate) fn written_version(&self) -> Option<&str> {
        match self.outcome() {
            Some(Outcome::Stored { version }) => Some(version),
            _ => None,
        }
    }

    /// Returns the time at which the write was acknowledged. `None` for reads and unacknowledged
    /// writes.
    pub(crate) fn acknowledged(&self) -> Option<EventTime> {
        match &self.end {
            Some((at, Outcome::Stored { .. } | Outcome::Deleted)) => Some(*at),
            _ => None,
        }
    }

    /// Whether the operation is a write that may have been applied.
    pub(crate) fn may_be_applied(&self) -> bool {
        match self.outcome() {
            Some(Outcome::ConditionFailed | Outcome::NotSent | Outcome::Joining) => false,
            Some(Outcome::Unknown(text)) if text.starts_with("503 ") => false,
            _ => self.action != Action::Get,
        }
    }

    /// Whether the operation is a write that may or may not have been applied.
    pub(crate) fn is_ambiguous(&self) -> bool {
        self.may_be_applied() && self.acknowledged().is_none()
    }

    /// Whether every node must order this write before `other`. This is the case if it was
    /// acknowledged before `other` started, or if they are concurrent and it has the lower version.
    pub(crate) fn is_before(&self, other: &Operation) -> bool {
        let by_version = || Some(self.written_version()? < other.written_version()?);
        self.precedes(other) || !other.precedes(self) && by_version().unwrap_or(false)
    }

    /// Whether this write was acknowledged before `other` started. A write with an unknown outcome
    /// never qualifies, because it may still be applied later.
    pub(crate) fn precedes(&self, other: &Operation) -> bool {
        self.acknowledged().is_some_and(|at| at < other.start)
    }

    /// Returns `true` if the written value may have expired by time `ms`, assuming no clock skew.
    pub(crate) fn may_be_expired_at(&self, ms: u64) -> bool {
        matches!(self.action, Action::PutWithTtl(_, ttl) if ms >= self.start.ms + ttl * 1000)
    }

    /// Returns `true` if the written value has definitely expired by time `ms`, assuming no clock
    /// skew.
    pub(crate) fn must_be_expired_at(&self, ms: u64) -> bool {
        self.latest_expiration_ms().is_some_and(|at| ms > at)
    }

    /// Returns when the TTL ends if it starts with the acknowledgment, or `None` without either.
    pub(crate) fn latest_expiration_ms(&self) -> Option<u64> {
        let Action::PutWithTtl(_, ttl) = self.action else {
            return None;
        };
        Some(self.acknowledged()?.ms + ttl * 1000)
    }

    pub(crate) fn is_write_of(&self, key: usize) -> bool {
        self.key == key && self.action != Action::Get
    }

    pub(crate) fn context(&self) -> OpContext {
        let (start_ms, end_ms) = self.span();
        OpContext {
            node: self.node,
            start_ms,
            end_ms,
        }
    }

    pub(crate) fn span(&self) -> (u64, u64) {
        (
            self.start.ms,
            self.end.as_ref().map_or(u64::MAX, |(at, _)| at.ms),
        )
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [start, end] = [self.span().0, self.span().1.min(999_999)].map(|ms| ms as f64 / 1000.0);
        let key = self.key;
        let node = self.node + 1;
        write!(
            out,
            "{start:7.3} to {end:7.3} s  client {} at node{node}: {:?} k{key}",
            self.client, self.action
        )?;
        match self.outcome() {
            Some(outcome) => write!(out, " -> {outcome:?}"),
            None => write!(out, " -> (in flight)"),
        }
    }
}
