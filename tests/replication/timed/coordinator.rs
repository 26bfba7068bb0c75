//! A node's retry loop: it routes each request of its clients until the request has an outcome.

use std::collections::BTreeMap;

use shoal_replication::logs::{Refusal, Request, RequestId};
use shoal_replication::{Instance, Routes, Row};
use shoal_types::Slot;

use crate::Ms;
use crate::network::Frame;
use crate::node::World;
use crate::store::{Increment, Key};

/// How long an attempt may be unanswered. A read then goes to another member.
const TIMEOUT_MS: Ms = 100;
/// The delay between a refusal and the next attempt.
const RETRY_MS: Ms = 5;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Read(Key),
    Write(Increment),
}

impl Operation {
    fn slot(self) -> Slot {
        let (Operation::Read(key) | Operation::Write(Increment { key, .. })) = self;
        key.slot
    }
}

/// The answer to one attempt: a count, or a refusal with the sender's row.
pub(crate) type Answer = Result<u64, (Refusal, Option<Row>)>;

/// What a client gets: a count, or a refusal that is not retried.
pub(crate) type Outcome = Result<u64, Refusal>;

#[derive(Clone)]
pub(crate) struct Coordinator {
    me: Instance,
    next_number: u64,
    pending: BTreeMap<u64, Pending>,
}

#[derive(Clone)]
struct Pending {
    operation: Operation,
    attempts: usize,
    next_attempt: Ms,
    /// The row in the last refusal.
    hint: Option<Row>,
}

impl Coordinator {
    pub(crate) fn new(me: Instance) -> Coordinator {
        Coordinator {
            me,
            next_number: 0,
            pending: BTreeMap::new(),
        }
    }

    pub(crate) fn submit(&mut self, operation: Operation) -> RequestId {
        let number = self.next_number;
        self.next_number += 1;
        self.pending.insert(
            number,
            Pending {
                operation,
                attempts: 0,
                next_attempt: 0,
                hint: None,
            },
        );
        RequestId {
            coordinator: self.me,
            number,
        }
    }

    pub(crate) fn watermark(&self) -> u64 {
        self.pending
            .keys()
            .next()
            .copied()
            .unwrap_or(self.next_number)
    }

    /// Sends the attempts that are due, and returns when the next one is.
    pub(crate) fn send_due(&mut self, world: &mut World, routes: &Routes) -> Option<Ms> {
        let now = world.now;
        let watermark = self.watermark();
        for (&number, pending) in self
            .pending
            .iter_mut()
            .filter(|(_, pending)| pending.next_attempt <= now)
        {
            pending.attempts += 1;
            pending.next_attempt = now + TIMEOUT_MS;

            let slot = pending.operation.slot();
            let rows = routes.row(slot).into_iter().chain(&pending.hint);
            let Some(row) = rows.max_by_key(|row| row.epoch) else {
                continue;
            };
            let to = match pending.operation {
                Operation::Read(_) => row.isr[(number as usize + pending.attempts) % row.isr.len()],
                Operation::Write(_) => row.primary(),
            };

            let id = RequestId {
                coordinator: self.me,
                number,
            };
            let request = Request {
                slot,
                epoch: row.epoch,
                id,
                watermark,
            };
            world.send(self.me, to, Frame::Execute(request, pending.operation));
        }

        self.pending
            .values()
            .map(|pending| pending.next_attempt)
            .min()
    }

    pub(crate) fn on_answer(&mut self, world: &mut World, number: u64, answer: Answer) {
        let Some(pending) = self.pending.get_mut(&number) else {
            return;
        };
        if let Err((Refusal::NotPrimary | Refusal::Backlog, row)) = answer {
            pending.hint = row;
            pending.next_attempt = pending.next_attempt.min(world.now + RETRY_MS);
        } else {
            self.pending.remove(&number);
            let id = RequestId {
                coordinator: self.me,
                number,
            };
            world
                .outcomes
                .insert(id, answer.map_err(|(refusal, _)| refusal));
        }
    }

    pub(crate) fn on_new_row(&mut self, slot: Slot) {
        for pending in self
            .pending
            .values_mut()
            .filter(|pending| pending.operation.slot() == slot)
        {
            pending.next_attempt = 0;
        }
    }
}
