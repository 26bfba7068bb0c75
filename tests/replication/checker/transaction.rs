//! The coordinator of one transaction: the real [`Locking`] and [`Commit`], and their packets. It
//! runs at no node, so it can crash with any node or alone.

use shoal_replication::transaction::{
    Commit, CommitId, Grant, Locking, Mode, Signal, Step, Token, TransactionId, Verdict,
};
use shoal_replication::{Config, Epoch, Instance};
use shoal_types::Slot;

use crate::data::{Entry, Op, slot_of};

/// One attempt of a transaction on two keys in two slots. The slot of the first is its home.
#[derive(Clone, Hash)]
pub(crate) struct Attempt {
    pub(crate) id: TransactionId,
    pub(crate) keys: [u8; 2],
    /// The entry of each key that is locked.
    pub(crate) seen: [Option<Entry>; 2],
    mode: Mode,
    since: Epoch,
    locking: Locking,
    commit: Option<Commit>,
    /// Whether its client has got an error, so that its request numbers are free.
    pub(crate) has_given_up: bool,
}

/// A request to a primary.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) enum Ask {
    Lock(TransactionId, u8, Mode),
    Unlock(TransactionId, Slot),
    Step(StepRequest),
}

#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct StepRequest {
    pub(crate) commit: CommitId,
    pub(crate) step: Step,
    pub(crate) slot: Slot,
    pub(crate) epoch: Epoch,
    pub(crate) sender: Sender,
}

#[derive(Clone, Copy, Debug, Hash)]
pub(crate) enum Sender {
    /// With the slot's key, its entry when it was locked, and the token.
    Coordinator(u8, Entry, Option<Token>),
    /// A primary that recovers its intent in this slot.
    Primary(Slot),
}

/// What a primary tells a coordinator.
#[derive(Clone, Debug, Hash)]
pub(crate) enum Tell {
    Grant(u8, Grant<u8>, Entry),
    Signal(Slot, Signal),
    Verdict(Step, Slot, Verdict),
}

/// Returns the coordinator of an operation.
pub(crate) fn coordinator(op: u8) -> Instance {
    Instance(0x100 + u64::from(op))
}

/// Returns the operation of a transaction, which is also its age.
pub(crate) fn op_of(id: TransactionId) -> u8 {
    id.began_us as u8
}

impl Attempt {
    /// Returns `None` if the operation is not a transaction.
    pub(crate) fn first(number: u8, op: Op) -> Option<Attempt> {
        let (keys, mode) = match op {
            Op::Transfer(one, other) => ([one, other], Mode::Exclusive),
            Op::Audit(one, other) => ([one, other], Mode::Shared),
            _ => return None,
        };
        let id = TransactionId {
            began_us: number.into(),
            coordinator: coordinator(number),
            number: 1,
        };
        Some(Attempt {
            id,
            keys,
            seen: [None; 2],
            mode,
            since: Epoch::default(),
            locking: Locking::default(),
            commit: None,
            has_given_up: false,
        })
    }

    pub(crate) fn restart(&mut self) {
        let id = TransactionId {
            number: self.id.number + CommitId::NUMBERS as u64,
            ..self.id
        };
        *self = Attempt {
            id,
            seen: [None; 2],
            locking: Locking::default(),
            commit: None,
            ..*self
        };
    }

    /// Returns the place of the first key whose slot has a request due, and is `reachable`.
    pub(crate) fn due(&self, reachable: impl Fn(Slot) -> bool) -> Option<usize> {
        (0..2)
            .filter(|place| reachable(slot_of(self.keys[*place])))
            .find(|place| match &self.commit {
                Some(commit) => commit
                    .unanswered()
                    .any(|slot| slot == slot_of(self.keys[*place])),
                None => self.seen[*place].is_none(),
            })
    }

    /// Returns the request that is due for a key.
    pub(crate) fn ask(&mut self, place: usize, epoch: Epoch) -> Ask {
        let key = self.keys[place];
        let (Some(commit), Some(seen)) = (&mut self.commit, self.seen[place]) else {
            self.since = if place == 0 { epoch } else { self.since };
            return Ask::Lock(self.id, key, self.mode);
        };

        let locked_in = self.locking.token(slot_of(self.keys[0])).map(Token::epoch);
        Ask::Step(StepRequest {
            commit: CommitId {
                id: self.id,
                number: self.id.number,
                home: slot_of(self.keys[0]),
                since: locked_in.unwrap_or_default().max(self.since),
            },
            step: commit.step(),
            slot: slot_of(key),
            epoch,
            sender: Sender::Coordinator(key, seen, self.locking.token(slot_of(key))),
        })
    }

    /// Returns the outcome of the attempt, once it has one.
    pub(crate) fn receive(&mut self, config: Config, tell: Tell) -> Option<Verdict> {
        match (tell, &mut self.commit) {
            (Tell::Verdict(step, slot, verdict), Some(commit)) => {
                commit.record(step, slot, verdict);
            }
            (Tell::Signal(slot, signal), None) => self.locking.signal(slot, signal),
            (Tell::Grant(key, grant, entry), None) => {
                if let seen @ None = &mut self.seen[usize::from(key != self.keys[0])] {
                    self.locking.record(slot_of(key), &grant);
                    *seen = matches!(grant, Grant::Held(_)).then_some(entry);
                }
                let first = if self.mode == Mode::Shared {
                    Step::Confirm
                } else {
                    Step::Prepare
                };
                let slots = self.keys.map(slot_of);
                self.commit = (!self.seen.contains(&None))
                    .then(|| Commit::new(config, first, slots[0], slots));
            }
            _ => {}
        }

        self.commit.as_ref().map_or(
            self.locking.must_restart().then_some(Verdict::Aborted),
            Commit::outcome,
        )
    }

    pub(crate) fn step(&self) -> Option<Step> {
        self.commit.as_ref().map(Commit::step)
    }

    pub(crate) fn time_out(&mut self) {
        if let Some(commit) = &mut self.commit {
            commit.abort();
        }
    }
}
