//! The members whose journals this node follows for keyspace notifications, and whether that yields
//! every event of the cluster.
//!
//! All members are followed, so a new primary is already recording. One that leaves says when its
//! journal has ended.
//!
//! Invariant: [`Sources::is_complete`] turns false whenever an event may be missing.

use std::collections::BTreeMap;

use crate::replication::Instance;
use crate::replication_driver::{Change, Changes};
use crate::types::{UptimeMs, is_injected};

#[derive(Default)]
pub(super) struct Sources {
    members: BTreeMap<Instance, Source>,
    is_complete: bool,
}

#[derive(Default)]
struct Source {
    state: State,
    is_running: bool,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum State {
    #[default]
    Unanswered,
    Followed {
        cursor: u64,
        failing_since: Option<UptimeMs>,
    },
    /// It has handed off its slots, and all of its changes have arrived.
    Ended,
    /// It is no member any more, and is not polled.
    Gone,
}

impl Sources {
    /// Whether every primary is followed, and no event has been missed since that is so.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    /// Takes the nodes that run. Returns those whose polls must start.
    pub(super) fn set_members(&mut self, running: &[Instance]) -> Vec<Instance> {
        self.members.retain(|member, source| {
            source.is_running = running.contains(member);
            match source.state {
                State::Gone => false,
                State::Ended => source.is_running,
                State::Unanswered | State::Followed { .. } => true,
            }
        });

        let is_new = |member: &&Instance| !self.members.contains_key(member);
        let added = Vec::from_iter(running.iter().filter(is_new).copied());
        for member in &added {
            self.members.entry(*member).or_default().is_running = true;
        }
        added
    }

    /// Returns the cursor of a member's next poll, or `None` if its polls end.
    pub(super) fn next_poll(&mut self, member: Instance) -> Option<Option<u64>> {
        let source = self.members.get_mut(&member)?;
        match source.state {
            State::Followed { cursor, .. } => Some(Some(cursor)),
            State::Unanswered if source.is_running => Some(None),
            State::Unanswered | State::Gone => {
                source.state = State::Gone;
                None
            }
            State::Ended => None,
        }
    }

    /// Takes a member's reply. Its first one has no changes, so it must not have had any.
    pub(super) fn record(&mut self, member: Instance, reply: &Changes) {
        let source = self.members.entry(member).or_default();
        let has_all = match source.state {
            State::Followed { .. } => reply.is_continuous,
            _ => !reply.has_committed,
        };
        let is_loss = |change: &Change| matches!(change, Change::Lost(_));
        self.is_complete &= has_all && !reply.changes.iter().any(is_loss);

        source.state = if reply.is_last {
            State::Ended
        } else {
            State::Followed {
                cursor: reply.cursor,
                failing_since: None,
            }
        };
    }

    /// Notes a failed poll. After `silence_ms` of those, the member's last changes count as lost.
    pub(super) fn record_failure(&mut self, member: Instance, now: UptimeMs, silence_ms: u64) {
        let source = self.members.entry(member).or_default();
        if let State::Followed { failing_since, .. } = &mut source.state
            && now.since(*failing_since.get_or_insert(now)) >= silence_ms
            && !is_injected("silence-is-no-loss")
        {
            source.state = State::Unanswered;
            self.is_complete = false;
        }
    }

    /// Takes the primaries of all slots.
    pub(super) fn check_primaries(&mut self, mut primaries: impl Iterator<Item = Instance>) {
        self.is_complete = primaries.all(|primary| {
            let state = self.members.get(&primary).map(|source| source.state);
            matches!(state, Some(State::Followed { .. } | State::Ended))
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Slot;

    const OLD: Instance = Instance(1);
    const NEW: Instance = Instance(2);

    fn reply() -> Changes {
        Changes {
            is_continuous: true,
            has_committed: true,
            ..Changes::default()
        }
    }

    /// `OLD` is the only primary, and `NEW` has not answered yet.
    fn complete() -> Sources {
        let mut sources = Sources::default();
        assert_eq!(sources.set_members(&[OLD, NEW]), [OLD, NEW]);
        sources.check_primaries([OLD].into_iter());
        assert!(!sources.is_complete());

        sources.record(OLD, &reply());
        sources.check_primaries([OLD].into_iter());
        assert!(sources.is_complete());
        sources
    }

    #[test]
    fn planned_change_loses_nothing() {
        let mut sources = complete();
        sources.record(NEW, &Changes::default());
        sources.check_primaries([NEW].into_iter());
        sources.record(
            OLD,
            &Changes {
                is_last: true,
                ..reply()
            },
        );

        assert_eq!(sources.next_poll(OLD), None);
        assert_eq!(sources.set_members(&[OLD, NEW]), []);
        assert!(sources.is_complete());
    }

    #[test]
    fn any_doubt_is_a_loss() {
        let doubts: [fn(&mut Sources); 5] = [
            |sources| sources.record(OLD, &Changes::default()),
            |sources| {
                let changes = vec![Change::Lost(Slot::of(b""))];
                sources.record(OLD, &Changes { changes, ..reply() });
            },
            |sources| sources.record(NEW, &reply()),
            |sources| sources.check_primaries([OLD, NEW].into_iter()),
            |sources| {
                sources.record_failure(OLD, UptimeMs(5), 600);
                assert!(sources.is_complete());
                sources.record_failure(OLD, UptimeMs(605), 600);
            },
        ];
        for (number, doubt) in doubts.into_iter().enumerate() {
            let mut sources = complete();
            doubt(&mut sources);
            assert!(!sources.is_complete(), "{number}");
        }
    }
}
