//! Models an atomic commit: one slot, two keys, a primary and a second owner.
//!
//! The primary commits a write of both keys. It can stall or crash at any moment, and repair copies single
//! records at any moment. The second owner can then take over and update the first key. Leases are reduced to
//! what the main model proves about them: a successor acts only after its lease to the primary has expired,
//! and a returning primary acts only after it has been synced.
//!
//! Invariant: the acting primary's keys both reflect the commit, or neither does.

use std::collections::{HashSet, VecDeque};

const PRIMARY: usize = 0;
const SECOND: usize = 1;
const KEYS: [usize; 2] = [0, 1];

/// The parts of the rule for atomic commits. A test can disable one to show that it is necessary.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Part {
    /// The records travel in one frame, and are stored together.
    OneFrame,
    /// Repair does not copy a record until every owner has the commit.
    HideFromRepair,
    /// An owner refuses a commit once its lease to the sender has expired.
    Fence,
    /// A primary that finds a write that it did not see takes the commit back.
    Revert,
}

/// The records that a key can have, in version order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Record {
    #[default]
    Initial,
    Committed,
    Updated {
        saw_commit: bool,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum State {
    #[default]
    Running,
    Stalled,
    Crashed,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Commit,
    Deliver(usize),
    LoseFrames,
    Acknowledge,
    Repair(usize),
    Become(State),
    TakeOver,
    Update,
    Rejoin,
    Retry,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct World {
    stores: [[Record; 2]; 2],
    /// The state of the original primary.
    state: State,
    /// The node that acts as the primary.
    acting: usize,
    has_started: bool,
    is_unconfirmed: bool,
    in_flight: [bool; 2],
    delivered: [bool; 2],
}

impl World {
    fn apply(mut self, event: Event, disabled: Option<Part>) -> Option<World> {
        let has = |part| disabled != Some(part);
        let is_running = self.state == State::Running;
        let is_acting = is_running && self.acting == PRIMARY;
        match event {
            Event::Commit if is_acting && !self.has_started && self.stores[PRIMARY][0] == Record::Initial => {
                self.stores[PRIMARY] = [Record::Committed; 2];
                (self.has_started, self.is_unconfirmed, self.in_flight) = (true, true, [true; 2]);
            }
            Event::Deliver(first) if self.in_flight[first] => {
                for key in KEYS.into_iter().filter(|key| *key == first || has(Part::OneFrame)) {
                    self.in_flight[key] = false;
                    if self.acting == PRIMARY || !has(Part::Fence) {
                        self.receive(SECOND, key, Record::Committed);
                        self.delivered[key] = true;
                    }
                }
            }
            Event::LoseFrames => self.in_flight = [false; 2],
            Event::Acknowledge if is_running && self.delivered == [true; 2] => self.is_unconfirmed = false,
            Event::Repair(key) if is_running && !(self.is_unconfirmed && has(Part::HideFromRepair)) => {
                self.receive(SECOND, key, self.stores[PRIMARY][key]);
            }
            Event::Become(state) if self.state != State::Crashed => self.state = state,
            Event::TakeOver if !is_running => self.acting = SECOND,
            Event::Update if self.acting == SECOND && self.stores[SECOND][0] <= Record::Committed => {
                self.stores[SECOND][0] = Record::Updated { saw_commit: self.stores[SECOND][0].has_commit() };
            }
            // The members close their connections to a node that they declare dead.
            Event::Rejoin if is_running && self.acting == SECOND => {
                KEYS.into_iter().for_each(|key| self.receive(PRIMARY, key, self.stores[SECOND][key]));
                (self.acting, self.in_flight) = (PRIMARY, [false; 2]);
            }
            Event::Retry if is_acting && self.is_unconfirmed => {
                if self.stores[SECOND][0] > Record::Committed && has(Part::Revert) {
                    (self.stores[PRIMARY], self.is_unconfirmed) = (self.stores[SECOND], false);
                } else {
                    self.in_flight = [true; 2];
                }
            }
            _ => return None,
        }
        Some(self)
    }

    fn receive(&mut self, node: usize, key: usize, record: Record) {
        self.stores[node][key] = self.stores[node][key].max(record);
    }

    /// A read of several keys waits at the primary until the slot's commit is confirmed or reverted.
    fn shows_half_a_commit(&self) -> bool {
        let [first, second] = self.stores[self.acting].map(Record::has_commit);
        first != second && (self.acting == SECOND || !self.is_unconfirmed)
    }
}

impl Record {
    fn has_commit(self) -> bool {
        matches!(self, Record::Committed | Record::Updated { saw_commit: true })
    }
}

/// Searches all states, breadth first. Returns a shortest sequence of events that exposes half a commit.
fn half_a_commit(disabled: Option<Part>) -> Option<Vec<Event>> {
    use Event::{Acknowledge, Become, Commit, Deliver, LoseFrames, Rejoin, Repair, Retry, TakeOver, Update};
    let mut events = vec![Commit, LoseFrames, Acknowledge, TakeOver, Update, Rejoin, Retry];
    events.extend(KEYS.map(Deliver).into_iter().chain(KEYS.map(Repair)));
    events.extend([State::Running, State::Stalled, State::Crashed].map(Become));
    let (mut seen, mut queue) = (HashSet::new(), VecDeque::from([(World::default(), Vec::new())]));
    while let Some((world, schedule)) = queue.pop_front() {
        if world.shows_half_a_commit() {
            return Some(schedule);
        }
        for event in &events {
            let next = world.apply(*event, disabled).filter(|next| seen.insert(*next));
            queue.extend(next.map(|next| (next, [&schedule[..], &[*event]].concat())));
        }
    }
    None
}

#[test]
fn no_schedule_exposes_half_a_commit() {
    let schedule = half_a_commit(None);
    assert!(schedule.is_none(), "{schedule:?}");
}

#[test]
fn every_part_of_the_commit_rule_is_needed() {
    for part in [Part::OneFrame, Part::HideFromRepair, Part::Fence, Part::Revert] {
        let schedule = half_a_commit(Some(part));
        assert!(schedule.is_some(), "no half commit without {part:?}");
        println!("without {part:?}: {schedule:?}");
    }
}
