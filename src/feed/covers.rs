//! Which slots this node wants the changes of, which of them are covered, and where that leaves
//! gaps.
//!
//! Invariant: a wanted slot whose changes may not all have arrived gets a gap, within
//! [`COVER_MS`] and one tick.

use std::collections::BTreeMap;
use std::mem;

use crate::replication::Instance;
use crate::replication_driver::{COVER_MS, Changes};
use crate::types::{Slot, SlotSet, UptimeMs, is_injected};

/// A slot stays wanted for at least this long after its last watch, and at most twice that. Clients
/// tend to come back, and a new cover costs a round trip.
const PERIOD_MS: u64 = 10_000;

#[derive(Default)]
pub(super) struct Covers {
    /// The slots that have had a watch in this period or the previous one.
    wanted: SlotSet,
    wanted_in_period: SlotSet,
    period_started: UptimeMs,
    by_primary: BTreeMap<Instance, Cover>,
}

struct Cover {
    slots: SlotSet,
    until: UptimeMs,
}

impl Covers {
    pub(super) fn wanted(&self) -> &SlotSet {
        &self.wanted
    }

    pub(super) fn want(&mut self, slots: &SlotSet) {
        self.wanted.add(slots);
        self.wanted_in_period.add(slots);
    }

    pub(super) fn want_one(&mut self, slot: Slot) {
        self.wanted.insert(slot);
        self.wanted_in_period.insert(slot);
    }

    pub(super) fn contains(&self, slot: Slot) -> bool {
        let mut covers = self.by_primary.values();
        covers.any(|cover| cover.slots.contains(slot))
    }

    pub(super) fn subtract_covered(&self, slots: &mut SlotSet) {
        for cover in self.by_primary.values() {
            slots.subtract(&cover.slots);
        }
    }

    /// Takes the reply to a poll that was `sent` at that time. Returns the slots whose cover begins
    /// with it, which have a gap.
    pub(super) fn record(&mut self, primary: Instance, sent: UptimeMs, reply: &Changes) -> SlotSet {
        let cover = Cover {
            slots: reply.covered.clone(),
            until: sent + COVER_MS,
        };
        let previous = self.by_primary.insert(primary, cover);

        let mut gaps = reply.covered.clone();
        match previous {
            Some(_) if !reply.is_continuous => {}
            _ if is_injected("cover-without-gap") => gaps = SlotSet::empty(),
            Some(previous) => gaps.subtract(&previous.slots),
            None => {}
        }
        gaps
    }

    /// Ends the cover of a primary that is no longer polled.
    pub(super) fn remove(&mut self, primary: Instance) {
        self.by_primary.remove(&primary);
    }

    /// Returns the wanted slots that are not covered, which have a gap. `watched` returns the slots
    /// that have a watch now.
    pub(super) fn tick(&mut self, now: UptimeMs, watched: impl FnOnce() -> SlotSet) -> SlotSet {
        if now.since(self.period_started) >= PERIOD_MS {
            self.period_started = now;
            self.wanted = mem::take(&mut self.wanted_in_period);
            self.want(&watched());
        }

        self.by_primary
            .retain(|_, cover| now < cover.until || is_injected("cover-never-expires"));
        if is_injected("uncovered-without-gap") {
            return SlotSet::empty();
        }
        let mut gaps = self.wanted.clone();
        self.subtract_covered(&mut gaps);
        gaps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRIMARY: Instance = Instance(1);

    fn slots(numbers: &[u16]) -> SlotSet {
        numbers.iter().copied().filter_map(Slot::new).collect()
    }

    fn reply(covered: &[u16], is_continuous: bool) -> Changes {
        Changes {
            covered: slots(covered),
            is_continuous,
            ..Changes::default()
        }
    }

    #[test]
    fn cover_begins_with_a_gap() {
        let mut covers = Covers::default();
        let mut record = |primary, reply| covers.record(primary, UptimeMs(0), &reply);

        assert_eq!(record(PRIMARY, reply(&[1], false)), slots(&[1]));
        assert_eq!(record(PRIMARY, reply(&[1, 2], true)), slots(&[2]));
        assert_eq!(record(PRIMARY, reply(&[2], true)), slots(&[]));
        assert_eq!(record(PRIMARY, reply(&[1, 2], true)), slots(&[1]));
        assert_eq!(record(PRIMARY, reply(&[1, 2], false)), slots(&[1, 2]));
        assert_eq!(record(Instance(2), reply(&[2], true)), slots(&[2]));
    }

    #[test]
    fn slot_has_a_gap_in_each_tick_once_its_cover_has_ended() {
        let mut covers = Covers::default();
        covers.want(&slots(&[1, 2]));
        covers.record(PRIMARY, UptimeMs(100), &reply(&[1], true));

        let mut tick = |ms| covers.tick(UptimeMs(ms), SlotSet::empty);
        assert_eq!(tick(COVER_MS + 99), slots(&[2]));
        assert_eq!(tick(COVER_MS + 100), slots(&[1, 2]));
        assert_eq!(tick(COVER_MS + 300), slots(&[1, 2]));
    }

    #[test]
    fn slot_stays_wanted_while_it_has_a_watch_and_a_little_longer() {
        let mut covers = Covers::default();
        covers.want(&slots(&[1, 2]));

        covers.tick(UptimeMs(PERIOD_MS), || slots(&[1]));
        assert_eq!(*covers.wanted(), slots(&[1, 2]));
        covers.tick(UptimeMs(2 * PERIOD_MS), || slots(&[1]));
        assert_eq!(*covers.wanted(), slots(&[1]));
    }
}
