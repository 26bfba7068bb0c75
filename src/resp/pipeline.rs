//! Gathers the commands that have arrived together, has their operations done at once, and sends the replies in order.
//!
//! Reads whose values find no memory are done again one by one, as the client takes the replies. Invariant: no write is gathered after
//! a read of the same key, so a read that is done again sees nothing of a later command.

use std::io;
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;

use super::actor::{Effect, Effects, OPERATIONS_MAX, check_results};
use super::commands::{Finish, Operations};
use super::error::Answer;
use super::reply::{Dialect, Reply};
use super::wire::Wire;
use crate::edge::Edge;
use crate::node::{NodeError, Operation};
use crate::runtime::SHORT_BYTES;

/// A connection keeps the room for so many commands. Freed pages go back to the system at once, so new room is expensive.
const KEPT_MAX: usize = 16;

/// How the reply to a command is sent, by the state of the connection when the command arrived.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Style {
    pub(super) dialect: Dialect,
    /// The client wants no reply.
    pub(super) is_muted: bool,
    /// The command is a part of a transaction, which the client must not repeat.
    pub(super) is_in_transaction: bool,
}

impl Style {
    pub(super) async fn send(self, answer: Answer, wire: &mut Wire<'_>) -> io::Result<()> {
        let reply = answer.unwrap_or_else(|error| {
            Reply::Error(if self.is_in_transaction { error.not_to_repeat() } else { error })
        });
        if self.is_muted { Ok(()) } else { wire.send(&reply, self.dialect).await }
    }
}

/// The commands that wait for their replies.
#[derive(Default)]
pub(super) struct Pipeline {
    waiting: Vec<(Waiting, Style)>,
    /// Tasks share them while they are done.
    operations: Arc<Vec<Operation>>,
}

enum Waiting {
    /// Its reply is known, and waits for those before it.
    Turn(Answer),
    /// For these operations.
    Effects(Range<usize>, Finish),
}

impl Pipeline {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether a command with these operations can be done together with those that wait.
    pub(super) fn takes(&self, new: &[Operation]) -> bool {
        let was_read = |write: &Operation| {
            self.operations.iter().any(|read| {
                read.key().slot() == write.key().slot() && !read.is_write() && read.key() == write.key()
            })
        };
        // An edit that brings a value cannot be done again, so no other command may use up the memory for values.
        let is_alone = |operations: &[Operation]| operations.first().is_some_and(Operation::shows_entry);
        (self.operations.is_empty() || !is_alone(new) && !is_alone(&self.operations))
            && self.waiting.len() < OPERATIONS_MAX
            && self.operations.len() + new.len() <= OPERATIONS_MAX
            && !new.iter().filter(|one| one.is_write()).any(was_read)
    }

    pub(super) fn push_answer(&mut self, answer: Answer, style: Style) {
        self.waiting.push((Waiting::Turn(answer), style));
    }

    pub(super) fn push(&mut self, operations: Operations, finish: Finish, style: Style) {
        let first = self.operations.len();
        Arc::make_mut(&mut self.operations).extend(operations);
        self.waiting.push((Waiting::Effects(first..self.operations.len(), finish), style));
    }

    /// Does all operations, and adds the replies to the wire.
    pub(super) async fn settle(&mut self, edge: &Edge, wire: &mut Wire<'_>) -> io::Result<()> {
        let operations = &self.operations;
        let mut effects = Effects::of(edge, operations).await;
        let reads_again = self.waiting.len() > 1 && operations.len() > 1 && !effects.fit();
        if reads_again {
            effects.drop_reads(operations);
        }
        for (waiting, style) in self.waiting.drain(..) {
            let mut again = None;
            let answer = match waiting {
                Waiting::Turn(answer) => answer,
                Waiting::Effects(range, finish) => {
                    let own = &operations[range.clone()];
                    let results = if reads_again && !own.iter().any(Operation::is_write) {
                        &mut again.insert(Box::pin(Effects::of(edge, &Arc::new(own.to_vec()))).await).results
                            [..]
                    } else {
                        &mut effects.results[range]
                    };
                    let checked = check_results(edge, own, results);
                    checked.and_then(|()| finish(&mut results.iter_mut().flatten().map(take)))
                }
            };
            style.send(answer, wire).await?;
        }
        if self.waiting.capacity().max(self.operations.capacity()) > KEPT_MAX {
            *self = Pipeline::default();
        }
        Arc::make_mut(&mut self.operations).clear();
        Ok(())
    }
}

impl Effects {
    /// Whether all values were read, and there is memory to keep them until the client has taken them. Long ones have theirs already.
    fn fit(&self) -> bool {
        let is_too_large = |result: &Result<Effect, _>| matches!(result, Err(NodeError::TooLarge(_)));
        let lengths =
            self.results.iter().flatten().flat_map(|effect| &effect.entry).map(|entry| entry.value.len());
        let short = lengths.filter(|bytes| *bytes <= SHORT_BYTES).sum();
        !self.results.iter().any(is_too_large)
            && self.memory.as_ref().is_none_or(|memory| memory.try_hold(short))
    }

    /// Lets go of what was read, and of its memory.
    fn drop_reads(&mut self, operations: &[Operation]) {
        self.memory = None;
        let reads = self.results.iter_mut().zip(operations).filter(|(_, operation)| !operation.is_write());
        reads.for_each(|(result, _)| *result = Ok(Effect::default()));
    }
}
