//! The recent changes of this primary, in one ring for all nodes that poll it. It is the primary's
//! half of the change feed.
//!
//! A change enters once every member has it. Any earlier, a client that it wakes could still read
//! the old value at a follower. Only then is it asked whether its slot is polled.
//!
//! Invariant: from one reply that covers a slot to the next, a poller gets each change of the
//! slot, or a [gap](Change::Gap).

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use shoal_replication::timing::HEARTBEAT_MS;
use shoal_replication::{Instance, logs};
use shoal_store::DropReason;
use shoal_types::{Event, Events, Key, Scope, Slot, SlotSet, UptimeMs, is_injected};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::payload::{Cache, Effects};

/// How long a poller may rely on a reply's cover, from when it has sent its poll.
pub const COVER_MS: u64 = 1000;
/// How long a poll waits for a change.
const WAIT: Duration = Duration::from_millis(HEARTBEAT_MS);
/// A change, and the interest in a slot, are kept for at least this long, and at most twice that.
const PERIOD_MS: u64 = 5 * COVER_MS;
/// The ring may take `1 / MEMORY_SHARE` of the store's memory, up to a maximum.
const MEMORY_SHARE: usize = 64;
const BYTES_MAX: usize = 4 << 20;
/// A reply ends after this much. With one more key, it still fits in a frame of the request lane.
const REPLY_BYTES: usize = 40 << 10;

/// Asks a primary for its changes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Poll {
    /// The receiver.
    pub primary: Instance,
    /// The slots of interest.
    pub slots: SlotSet,
    /// The [`Changes::cursor`] of the previous reply.
    pub cursor: Option<u64>,
    /// Whether the reply may wait for a change.
    pub may_wait: bool,
}

/// The answer to a [`Poll`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Changes {
    /// The changes since the poll's cursor, oldest first.
    pub changes: Vec<Change>,
    /// Whether the journal still had all of them. If not, every slot has a gap.
    pub is_continuous: bool,
    /// Whether further changes did not fit.
    pub has_more: bool,
    /// Where the next poll continues.
    pub cursor: u64,
    /// The slots whose further changes the next reply will have. Their primary has its leases, so no
    /// other has taken a write.
    pub covered: SlotSet,
    /// Whether the sender has ever committed a change, be it in the journal or not.
    pub has_committed: bool,
    /// Whether the sender has handed off all slots, and these are its last changes.
    pub is_last: bool,
    /// Whether the poll was for an earlier process at the sender's address.
    pub is_foreign: bool,
}

/// What has happened in a slot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// The key has a new value or TTL.
    Written(Key, Events),
    /// The key was deleted or evicted, or has expired.
    Removed(Key, Events),
    /// The slot's keys in these scopes were deleted.
    Flushed(Slot, Arc<[Scope]>),
    /// Any key of the slot may have changed.
    Gap(Slot),
    /// Like [`Change::Gap`], and the journal will never have the events of those changes.
    Lost(Slot),
}

/// A [`Journal`] that all shards write to, and the polls that wait for it.
pub(crate) struct SharedJournal {
    state: RwLock<(Journal, Vec<Parked>)>,
    has_committed: AtomicBool,
    /// Whether the node is about to exit. Polls then do not wait.
    is_ending: AtomicBool,
}

struct Parked {
    slots: SlotSet,
    wake: oneshot::Sender<()>,
}

struct Journal {
    changes: VecDeque<Change>,
    /// The cursor of the first change.
    first: u64,
    bytes: usize,
    bytes_max: usize,
    /// The slots that were polled in this period or the previous one.
    polled: SlotSet,
    period: Period,
}

#[derive(Default)]
struct Period {
    started: UptimeMs,
    /// The cursor of its first change.
    first: u64,
    polled: SlotSet,
}

impl Change {
    /// The slot that has changed.
    #[must_use]
    pub fn slot(&self) -> Slot {
        match self {
            Change::Written(key, _) | Change::Removed(key, _) => key.slot(),
            Change::Flushed(slot, _) | Change::Gap(slot) | Change::Lost(slot) => *slot,
        }
    }

    fn memory_bytes(&self) -> usize {
        let scope_bytes = |scope: &Scope| size_of::<Scope>() + scope.prefix().len();
        let name_bytes = match self {
            Change::Written(key, events) | Change::Removed(key, events) => {
                Key::heap_bytes(key.as_bytes().len()) + events.bytes()
            }
            Change::Flushed(_, scopes) => scopes.iter().map(scope_bytes).sum(),
            Change::Gap(_) | Change::Lost(_) => 0,
        };
        size_of::<Change>() + name_bytes
    }
}

impl SharedJournal {
    pub(crate) fn new(store_bytes: usize) -> SharedJournal {
        let journal = Journal::new(BYTES_MAX.min(store_bytes / MEMORY_SHARE));
        SharedJournal {
            state: RwLock::new((journal, Vec::new())),
            has_committed: false.into(),
            is_ending: false.into(),
        }
    }

    /// Notes what a committed record has done to the store.
    pub(crate) fn record(&self, slot: Slot, change: &logs::Change<Cache>) {
        // A store in each write would make the cores take turns at its cache line.
        if !self.has_committed.load(SeqCst) {
            self.has_committed.store(true, SeqCst);
        }

        match change {
            logs::Change::Effects(Effects::Writes(effects)) => {
                let changes = effects.iter().map(|effect| match effect.entry {
                    Some(_) => Change::Written(effect.key.clone(), effect.events.clone()),
                    None => Change::Removed(effect.key.clone(), effect.events.clone()),
                });
                self.append(slot, changes);
            }
            logs::Change::Effects(Effects::Flush(..)) if is_injected("flush-is-no-change") => {}
            logs::Change::Effects(Effects::Flush(scopes, _)) => {
                self.append(slot, [Change::Flushed(slot, scopes.clone())]);
            }
            logs::Change::Remove(_) if is_injected("eviction-is-no-change") => {}
            logs::Change::Remove(victim) => {
                let event = match victim.reason {
                    DropReason::Expired => Event::Expired,
                    DropReason::Evicted(_) | DropReason::TooLarge => Event::Evicted,
                };
                let change = Change::Removed(victim.key.clone(), [event][..].into());
                self.append(slot, [change]);
            }
            logs::Change::Restart | logs::Change::Purge(_) => {
                self.append(slot, [Change::Gap(slot)]);
            }
            logs::Change::None | logs::Change::Prepare(_) | logs::Change::End(..) => {}
        }
    }

    /// Notes that this node has begun or ceased to be the slot's primary. A failover can commit
    /// records.
    pub(crate) fn record_failover(&self, slot: Slot) {
        self.append(slot, [Change::Gap(slot)]);
    }

    /// Notes that keys of the slot have changed without events.
    pub(crate) fn record_loss(&self, slot: Slot) {
        self.append(slot, [Change::Lost(slot)]);
    }

    /// Answers all polls at once from now on. Returns whether there have lately been any.
    pub(crate) fn end(&self) -> bool {
        let (journal, parked) = &mut *self.state.write();
        self.is_ending.store(true, SeqCst);
        parked.clear();
        !journal.polled.is_empty()
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.is_ending.load(SeqCst)
    }

    /// Whether a record has ever been committed. After a [`SharedJournal::read`], the journal has
    /// those that this does not count.
    pub(crate) fn has_committed(&self) -> bool {
        self.has_committed.load(SeqCst)
    }

    /// Returns the changes for a poll.
    pub(crate) async fn read(&self, poll: &Poll) -> Changes {
        let (wake, woken) = oneshot::channel();
        let empty = {
            let (journal, parked) = &mut *self.state.write();
            let reply = journal.poll(&poll.slots, poll.cursor);
            let may_wait = poll.may_wait && !self.is_ending();
            if !may_wait || !reply.is_continuous || !reply.changes.is_empty() {
                return reply;
            }
            let slots = poll.slots.clone();
            parked.push(Parked { slots, wake });
            reply
        };

        // Without a change, the reply still renews the cover.
        let _ = timeout(WAIT, woken).await;
        self.state.write().0.poll(&poll.slots, Some(empty.cursor))
    }

    /// Forgets what is old, and returns the journal's memory in bytes.
    pub(crate) fn tick(&self, now: UptimeMs) -> usize {
        let (journal, parked) = &mut *self.state.write();
        parked.retain(|poll| !poll.wake.is_closed());
        journal.tick(now);
        journal.bytes
    }

    fn append(&self, slot: Slot, changes: impl IntoIterator<Item = Change>) {
        if !self.state.read().0.polled.contains(slot) {
            return;
        }

        let (journal, parked) = &mut *self.state.write();
        for change in changes {
            journal.push(change);
        }
        for poll in parked.extract_if(.., |poll| poll.slots.contains(slot)) {
            // Sending fails if the poll has just timed out.
            let _ = poll.wake.send(());
        }
    }
}

impl Journal {
    fn new(bytes_max: usize) -> Journal {
        Journal {
            changes: VecDeque::new(),
            first: 0,
            bytes: 0,
            bytes_max,
            polled: SlotSet::empty(),
            period: Period::default(),
        }
    }

    fn push(&mut self, change: Change) {
        self.bytes += change.memory_bytes();
        self.changes.push_back(change);
        while self.bytes > self.bytes_max {
            self.pop();
        }
    }

    /// Returns the changes of `slots` since `cursor`, and records those slots from now on.
    fn poll(&mut self, slots: &SlotSet, cursor: Option<u64>) -> Changes {
        self.polled.add(slots);
        self.period.polled.add(slots);

        let known = cursor.filter(|cursor| (self.first..=self.end()).contains(cursor));
        let mut reply = Changes {
            is_continuous: known.is_some() || is_injected("overflow-without-gap"),
            cursor: known.unwrap_or(self.end()),
            ..Changes::default()
        };

        let mut bytes = 0;
        for change in self.changes.range((reply.cursor - self.first) as usize..) {
            if bytes >= REPLY_BYTES {
                reply.has_more = true;
                break;
            }
            reply.cursor += 1;
            if slots.contains(change.slot()) {
                bytes += change.memory_bytes();
                reply.changes.push(change.clone());
            }
        }
        reply
    }

    fn tick(&mut self, now: UptimeMs) {
        if now.since(self.period.started) < PERIOD_MS {
            return;
        }
        let next = Period {
            started: now,
            first: self.end(),
            polled: SlotSet::empty(),
        };
        let ended = mem::replace(&mut self.period, next);

        self.polled = ended.polled;
        while self.first < ended.first {
            self.pop();
        }
        self.changes.shrink_to_fit();
    }

    fn end(&self) -> u64 {
        self.first + self.changes.len() as u64
    }

    fn pop(&mut self) {
        if let Some(change) = self.changes.pop_front() {
            self.bytes -= change.memory_bytes();
            self.first += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(name: &str) -> Change {
        Change::Written(Key::parse(name).unwrap(), Events::default())
    }

    fn slots_of(name: &str) -> SlotSet {
        SlotSet::from_iter([Slot::of(name.as_bytes())])
    }

    #[test]
    fn poll_gets_the_changes_of_its_slots_since_its_cursor() {
        let mut journal = Journal::new(BYTES_MAX);
        journal.push(written("a"));
        let first = journal.poll(&slots_of("a"), None);
        assert!(!first.is_continuous && first.changes.is_empty());

        for name in ["{a}1", "b", "{a}2"] {
            journal.push(written(name));
        }
        let second = journal.poll(&slots_of("a"), Some(first.cursor));
        assert!(second.is_continuous);
        assert_eq!(second.changes, [written("{a}1"), written("{a}2")]);
        assert_eq!(journal.poll(&slots_of("a"), Some(first.cursor)), second);
        assert_eq!(
            journal.poll(&slots_of("a"), Some(second.cursor)).changes,
            []
        );
    }

    #[test]
    fn cursor_that_has_left_the_ring_is_a_gap() {
        let mut journal = Journal::new(2 * size_of::<Change>());
        for _ in 0..3 {
            journal.push(written("a"));
        }
        let is_continuous = |cursor| journal.poll(&slots_of("a"), Some(cursor)).is_continuous;
        assert_eq!([0, 1, 3, 4].map(is_continuous), [false, true, true, false]);
    }

    #[test]
    fn long_keys_come_in_several_replies() {
        let mut journal = Journal::new(BYTES_MAX);
        let long = written(&format!("{{a}}{}", "x".repeat(16_000)));
        for _ in 0..4 {
            journal.push(long.clone());
        }
        let first = journal.poll(&slots_of("a"), Some(0));
        let second = journal.poll(&slots_of("a"), Some(first.cursor));
        let sizes = [first, second].map(|reply| (reply.changes.len(), reply.has_more));
        assert_eq!(sizes, [(3, true), (1, false)]);
    }

    #[test]
    fn changes_and_interest_outlast_a_cover_and_then_end() {
        let mut journal = Journal::new(BYTES_MAX);
        journal.poll(&slots_of("a"), None);
        journal.push(written("a"));

        journal.tick(UptimeMs(PERIOD_MS));
        journal.tick(UptimeMs(PERIOD_MS + COVER_MS));
        assert_eq!((journal.polled.len(), journal.changes.len()), (1, 1));
        journal.tick(UptimeMs(2 * PERIOD_MS));
        assert_eq!((journal.polled.len(), journal.bytes), (0, 0));
    }
}
