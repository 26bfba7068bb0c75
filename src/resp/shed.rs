//! Load shedding for a pipeline that does not fit in memory.
//!
//! A client that writes its whole pipeline before it reads would wait forever if the node stopped
//! reading. The node therefore discards the commands that it has not started, and only counts them.
//! Each gets an error.
//!
//! Invariant: the commands after a shed one never run in another state than the client expects.
//! They belong to the same transaction, database and API key, or the connection is closed.

use bytes::BytesMut;

use super::commands::names;
use super::commands::transaction::MultiState;
use super::parser::{CommandLimits, Parser};
use super::session::Session;
use crate::commands::Error;
use crate::runtime::SMALL_VALUE_BYTES;

/// A run of discarded commands.
#[derive(Default)]
pub(super) struct Shed {
    /// The number of commands that have yet to get their error.
    owed: usize,
    /// Whether a transaction is open after the run, if the run opens or ends one.
    is_in_transaction: Option<bool>,
    must_close: bool,
    /// Whether the input is malformed, so that no further command can be recognized.
    is_malformed: bool,
}

impl Shed {
    pub(super) const ERROR: Error = Error::from_static(
        Error::TOO_LARGE,
        "command not executed: the pipeline does not fit in memory while its replies are unread (--max-body-memory)",
    );

    /// Discards the commands in `input`.
    pub(super) fn discard(
        &mut self,
        parser: &mut Parser,
        input: &mut BytesMut,
        limits: CommandLimits,
    ) {
        while !self.is_malformed {
            match parser.next(input, limits) {
                Ok(Some(command)) => self.count(command.get(0)),
                Ok(None) if input.len() <= SMALL_VALUE_BYTES => return,
                Err(error) if !error.is_limit() => self.is_malformed = true,
                Ok(None) | Err(_) => {
                    self.count(parser.name(input));
                    self.is_malformed = !parser.skip();
                }
            }
        }
        input.clear();
    }

    fn count(&mut self, name: &[u8]) {
        self.owed += 1;
        match names::find(name).name {
            "multi" => self.is_in_transaction = Some(true),
            "exec" | "discard" => self.is_in_transaction = Some(false),
            "select" | "auth" | "hello" | "reset" | "client" | "watch" | "unwatch" | "quit" => {
                self.must_close = true;
            }
            name => self.must_close |= name.ends_with("subscribe"),
        }
    }

    /// Takes the next command that is owed an error. Returns `false` if there is none.
    pub(super) fn take_one(&mut self) -> bool {
        if self.owed == 0 {
            return false;
        }
        self.owed -= 1;
        true
    }

    /// Leaves `session` as the commands after the run expect it.
    pub(super) fn finish(self, session: &mut Session<'_>) {
        session.is_closing |= self.must_close || self.is_malformed;
        if let Some(is_open) = self.is_in_transaction {
            session.transaction = if is_open {
                MultiState::failed()
            } else {
                MultiState::default()
            };
        }
    }
}
