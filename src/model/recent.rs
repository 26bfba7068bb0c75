//! What a node knows of recent writes: when each arrived, and what came of the conditional ones.
//!
//! A coordinator that gets no answer has the write done once more, and its first request may still arrive. `Recent` knows a write by its
//! version, or by a hash of its key. Invariant: a note is found only for the write that it was about. One that is forgotten early, because
//! others took its place, is not found; see [`Recent::may_have_forgotten`].

use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::edit::Edited;
use super::{Key, UptimeMs, Version, splitmix};

/// How many writes are remembered: those of half a second at 16 000 a second. A coordinator tries again within 150 ms. They take
/// 1.5 MiB in all.
const NOTES: usize = 8192;
/// How many notes share a place, as in a set-associative cache. With one, 150 later writes would replace a note in 2 % of all cases; with
/// four they do so once in a million.
const WAYS: usize = 4;

/// The memory for the answers to edits. That is enough for as many answers without a value as there are notes.
const ANSWERS_BYTES: usize = 2 << 20;
/// What an answer takes besides its value, with its part of a node of the tree.
const ANSWER_BYTES: usize = 256;

/// What a node has decided about a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The write is under way: it is not certain yet whether it is granted.
    Open,
    /// The write was done here, and some owner lacks it. It is granted once all of them have it.
    Incomplete,
    /// The write is granted.
    Granted,
    /// The write was not done, and will not be.
    Refused,
    /// The write was done here, and nobody can tell whether its condition held for the cluster.
    Unsure,
}

/// What a write was done on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Basis {
    /// It had no condition.
    Anything,
    /// Its condition was decided when the key had no version.
    Nothing,
    /// Its condition was decided when the key had this version.
    Version(Version),
}

impl Basis {
    /// The basis of a conditional write that was decided on this version, if the key had one.
    pub fn decided_on(version: Option<Version>) -> Basis {
        version.map_or(Basis::Nothing, Basis::Version)
    }

    /// The version that the key had when the condition was decided.
    pub fn version(self) -> Option<Version> {
        if let Basis::Version(version) = self { Some(version) } else { None }
    }
}

/// Nothing is known of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unknown;

/// The recent writes.
#[derive(Debug, Default)]
pub struct Recent {
    arrived: Places<Arrival>,
    decided: Places<Decision>,
    /// The newest write that the primary may not have seen, by [`name_of`] its key.
    unseen: Places<Version>,
    /// The answers to the latest edits, and the bytes that they take.
    answers: Mutex<(BTreeMap<Version, Edited>, usize)>,
}

#[derive(Clone, Copy, Debug)]
struct Arrival {
    at: UptimeMs,
    basis: Basis,
}

impl Recent {
    /// The earlier decision about a conditional write. If there is none, or it is incomplete, the write is open from now on.
    pub fn begin(&self, write: Version) -> Option<Decision> {
        let is_over = |earlier: &Decision| *earlier != Decision::Incomplete;
        self.decided.change(write, |earlier| earlier.filter(is_over).unwrap_or(Decision::Open))
    }

    /// If a decision about this write may have given way to another one: a version above which that is not so.
    pub fn may_have_forgotten(&self, write: Version) -> Option<Version> {
        let forgotten = self.decided.place(write).lock().1;
        (write.time() <= forgotten).then_some(Version::new(forgotten, u32::MAX))
    }

    /// Remembers the answer to an edit, for a coordinator that asks again. An answer with a long value is not kept: it would take the
    /// place of too many others.
    pub fn note_answer(&self, edit: Version, answer: &Edited) {
        let bytes_of =
            |answer: &Edited| ANSWER_BYTES + answer.entry.as_ref().map_or(0, |entry| entry.value.len());
        if bytes_of(answer) > ANSWERS_BYTES / 4 {
            return;
        }
        let (answers, bytes) = &mut *self.answers.lock();
        *bytes += bytes_of(answer);
        *bytes -= answers.insert(edit, answer.clone()).as_ref().map_or(0, bytes_of);
        while *bytes > ANSWERS_BYTES
            && let Some((_, oldest)) = answers.pop_first()
        {
            *bytes -= bytes_of(&oldest);
        }
    }

    /// The answer of [`Recent::note_answer`], unless it is forgotten.
    pub fn answer(&self, edit: Version) -> Option<Edited> {
        self.answers.lock().0.get(&edit).cloned()
    }

    /// Remembers what came of a conditional write.
    pub fn note_decision(&self, write: Version, decision: Decision) {
        self.decided.change(write, |_| decision);
    }

    /// Remembers that a new write is in the store from now on.
    pub fn note(&self, write: Version, basis: Basis, now: UptimeMs) {
        self.arrived.change(write, |earlier| earlier.unwrap_or(Arrival { at: now, basis }));
    }

    /// Remembers a write that the primary of its key may not have seen, such as one that this node does in a failover.
    pub fn note_unseen(&self, key: &Key, write: Version) {
        self.unseen.change(name_of(key), |earlier| earlier.map_or(write, |earlier| earlier.max(write)));
    }

    /// The newest write of [`Recent::note_unseen`]. Another record may have replaced it in the store.
    pub fn unseen(&self, key: &Key) -> Option<Version> {
        self.unseen.find(name_of(key))
    }

    /// What a recent write was done on, if it is remembered.
    pub fn basis(&self, write: Version) -> Option<Basis> {
        self.arrived.find(write).map(|arrival| arrival.basis)
    }

    /// The version of a write that counts as done before this greater version, though a client has waited for it since then. None if it
    /// does not count as done: the greater version was there before, or may be granted without the write in view.
    ///
    /// # Errors
    /// If nothing is known of the greater version.
    pub fn before(
        &self,
        greater: Version,
        write: Version,
        since: UptimeMs,
    ) -> Result<Option<Version>, Unknown> {
        let (mut version, mut arrival) = (greater, self.arrived.find(greater).ok_or(Unknown)?);
        loop {
            match arrival.basis {
                _ if arrival.at < since => return Ok(None),
                // This conditional write is never granted, so it is no reason to write again. Readers may have seen the first try.
                basis
                    if basis.version() < Some(write)
                        && self.decided.find(version) == Some(Decision::Unsure) =>
                {
                    return Ok(Some(version.previous(write)));
                }
                // Conditions may have been decided meanwhile: the write comes after all of them.
                Basis::Anything => return Ok(Some(version.previous(write))),
                // This version was decided on a greater one, which may itself have been decided without the write.
                Basis::Version(on) if on > write && on < version => match self.arrived.find(on) {
                    Some(earlier) => (version, arrival) = (on, earlier),
                    None => return Ok(None),
                },
                Basis::Version(on) => return Ok((on == write).then_some(write)),
                Basis::Nothing => return Ok(None),
            }
        }
    }
}

/// Stands for a key among notes by version.
fn name_of(key: &Key) -> Version {
    Version::new(splitmix::hash(0, key.as_bytes()), 0)
}

/// Notes by version. Several versions share a place, where a new note replaces the oldest one.
#[derive(Debug)]
struct Places<T>(Box<[Place<T>]>);

/// Versions with their notes, the latest first, and the greatest [`Version::time`] of the notes that were replaced here.
type Place<T> = Mutex<([Option<(Version, T)>; WAYS], u64)>;

impl<T> Default for Places<T> {
    fn default() -> Places<T> {
        Places((0..NOTES / WAYS).map(|_| Mutex::default()).collect())
    }
}

impl<T: Copy> Places<T> {
    fn change(&self, version: Version, change: impl FnOnce(Option<T>) -> T) -> Option<T> {
        let (notes, forgotten) = &mut *self.place(version).lock();
        let own = notes.iter().flatten().position(|(of, _)| *of == version);
        notes[..=own.unwrap_or(WAYS - 1)].rotate_right(1);
        let earlier = notes[0].filter(|(of, _)| *of == version).map(|(_, note)| note);
        let replaced = notes[0].replace((version, change(earlier))).filter(|(of, _)| *of != version);
        *forgotten = replaced.map_or(0, |(of, _)| of.time()).max(*forgotten);
        earlier
    }

    fn find(&self, version: Version) -> Option<T> {
        self.place(version).lock().0.iter().flatten().find(|(of, _)| *of == version).map(|(_, note)| *note)
    }

    fn place(&self, version: Version) -> &Place<T> {
        &self.0[version.hash64() as usize % self.0.len()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::UptimeMs as Ms;

    #[test]
    fn a_decision_is_found_for_its_own_write_alone() {
        let recent = Recent::default();
        let (mine, other) = (Version::new(5, 1), Version::new(5, 2));
        assert_eq!([recent.begin(mine), recent.begin(mine)], [None, Some(Decision::Open)]);
        recent.note_decision(mine, Decision::Incomplete);
        assert_eq!(
            [recent.begin(mine), recent.begin(mine)],
            [Some(Decision::Incomplete), Some(Decision::Open)]
        );
        recent.note_decision(mine, Decision::Granted);
        assert_eq!(recent.begin(mine), Some(Decision::Granted));
        assert_eq!(recent.begin(other), None);
    }

    #[test]
    fn a_decision_that_gave_way_does_not_count_as_never_made() {
        let (recent, first) = (Recent::default(), Version::new(5, 1));
        let is_rival =
            |other: &Version| std::ptr::eq(recent.decided.place(*other), recent.decided.place(first));
        let mut rivals = (1..100 * NOTES).map(|number| first.nth(number)).filter(is_rival);
        recent.begin(first);
        recent.note_decision(first, Decision::Granted);
        rivals.by_ref().take(WAYS - 1).for_each(|rival| assert_eq!(recent.begin(rival), None));
        assert_eq!(recent.decided.find(first), Some(Decision::Granted));
        assert_eq!(recent.may_have_forgotten(first), None);
        let rival = rivals.next().unwrap();
        recent.begin(rival);
        assert_eq!([first, rival].map(|write| recent.may_have_forgotten(write).is_some()), [true, false]);
    }

    #[test]
    fn a_write_precedes_what_came_later_and_was_not_decided_without_it() {
        let recent = Recent::default();
        let [seen, unseen, put, create, update, next, last] =
            [1, 5, 6, 7, 8, 9, 10].map(|time| Version::new(time, 1));
        recent.note(put, Basis::Anything, Ms(100));
        recent.note(create, Basis::decided_on(None), Ms(100));
        recent.note(update, Basis::decided_on(Some(seen)), Ms(100));
        recent.note(put, Basis::Anything, Ms(200));
        recent.note(next, Basis::decided_on(Some(update)), Ms(100));
        recent.note(last, Basis::decided_on(Some(put)), Ms(100));
        let before = |greater| [seen, unseen].map(|write| recent.before(greater, write, Ms(100)).unwrap());
        assert!(before(put).iter().all(|version| version.is_some_and(|version| version < put)));
        assert_eq!((before(create), before(update)), ([None, None], [Some(seen), None]));
        assert_eq!(before(next), before(update), "what it was decided on was decided without the write");
        assert_eq!(before(last), before(put));
        assert_eq!(recent.before(put, seen, Ms(101)), Ok(None), "it was there before");
        assert_eq!(recent.before(unseen, seen, Ms(0)), Err(Unknown));
        recent.note_decision(update, Decision::Unsure);
        assert_eq!(before(next), [Some(seen), Some(update.previous(unseen))], "it was not granted");
    }
}
