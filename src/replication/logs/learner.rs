//! The learner's side of a transfer (rule 3). It asks for one chunk at a time, and repeats its last
//! request.
//!
//! Invariant: below the cursor, the learner has the primary's entries as of the learner's position.

use super::message::{Body, Chunk, Cursor, Output, Payload};
use super::shared::Turn;
use crate::local::Event;
use crate::timing::{REFETCH_TICKS, REPEAT_TICKS_MAX};
use crate::{Condition, Instance};

#[derive(Clone, Debug, Hash)]
pub(super) struct Learner {
    primary: Instance,
    transfer: u64,
    stage: Stage,
    waited_ticks: u32,
    /// It doubles with each repetition, because a busy primary can have thousands of learners.
    timeout_ticks: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Subscribing,
    Fetching(u64),
    Complete,
}

impl Learner {
    pub(super) fn begin<P: Payload>(turn: &mut Turn<P>, primary: Instance) -> Learner {
        if turn.shared.config.has(Condition::TransferId) {
            turn.shared.last_transfer += 1;
        }
        let mut learner = Learner {
            primary,
            transfer: turn.shared.last_transfer,
            stage: Stage::Subscribing,
            waited_ticks: 0,
            timeout_ticks: 0,
        };
        learner.request(turn);
        learner
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.stage != Stage::Subscribing
    }

    pub(super) fn is_complete(&self) -> bool {
        self.stage == Stage::Complete
    }

    /// Returns whether `Subscribed` with this ID is the answer that the learner waits for.
    pub(super) fn awaits(&self, transfer: u64) -> bool {
        !self.is_subscribed() && transfer == self.transfer
    }

    pub(super) fn fetch_first<P: Payload>(&mut self, turn: &mut Turn<P>) {
        self.stage = Stage::Fetching(0);
        self.request(turn);
    }

    /// Installs a chunk that was read at the learner's position, if it is the next one.
    pub(super) fn install<P: Payload>(&mut self, turn: &mut Turn<P>, chunk: Chunk<P>) {
        if chunk.cursor.transfer == self.transfer
            && self.stage == Stage::Fetching(chunk.cursor.from)
        {
            self.stage = chunk.next.map_or(Stage::Complete, Stage::Fetching);
            turn.outputs.push(Output::Install(turn.slot, chunk));
            if self.is_complete() {
                turn.tell(Event::Learned(turn.epoch));
            }
            self.request(turn);
        }
    }

    pub(super) fn tick<P: Payload>(&mut self, turn: &mut Turn<P>) {
        self.waited_ticks += 1;
        if self.waited_ticks >= self.timeout_ticks {
            self.timeout_ticks = REPEAT_TICKS_MAX.min(2 * self.timeout_ticks);
            self.send(turn);
        }
    }

    fn request<P: Payload>(&mut self, turn: &mut Turn<P>) {
        // A primary ignores a subscription that arrives before `Activate`, so that one is repeated
        // sooner.
        self.timeout_ticks = if self.is_subscribed() {
            REFETCH_TICKS
        } else {
            1
        };
        self.send(turn);
    }

    fn send<P: Payload>(&mut self, turn: &mut Turn<P>) {
        self.waited_ticks = 0;
        match self.stage {
            Stage::Subscribing => turn.send(self.primary, Body::Subscribe(self.transfer)),
            Stage::Fetching(from) => {
                turn.outputs.push(Output::Digest(
                    turn.slot,
                    Cursor {
                        transfer: self.transfer,
                        from,
                    },
                ));
            }
            Stage::Complete => turn.send(self.primary, Body::Learned),
        }
    }
}
