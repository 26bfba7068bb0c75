//! The data commands. A command is a pure function over its keys:
//!
//! ```text
//! fn strlen(draft: &mut Draft, call: &Call) -> Result<Reply, Error>
//! ```
//!
//! A [`Call`] is a command with its arguments, and a [`Program`] is a list of calls that run
//! atomically. The primary of the slot loads the keys into a [`Draft`], runs the program on it, and
//! replicates the [`KeyUpdate`]s.
//!
//! A transaction across slots runs the same functions at its coordinator, in a [`Workspace`].
//!
//! Each data type is one file with its functions, its rows of the command table, and its tests.
//! Replies and error messages are those of Redis 7.
//!
//! This crate has no I/O, clock or session. Invariant: a command that fails changes nothing,
//! except that a value over the limit still removes the one that it was to replace.

#![forbid(unsafe_code)]

mod bitmap;
mod blocking;
mod call;
mod collection;
mod draft;
mod edit;
mod event;
mod expiry;
mod hash;
mod hyperloglog;
mod key;
mod list;
mod memory;
mod page;
mod program;
mod reply;
mod script;
mod set;
mod stream;
mod string;
mod table;
mod tally;
#[cfg(test)]
mod testing;
mod workspace;
mod zset;

pub use self::blocking::{BlockingPop, member_count};
pub use self::call::{Argument, Call};
pub use self::draft::{Allowance, CommandContext, Draft, KeyUpdate};
pub use self::edit::Edit;
pub use self::memory::WorkingMemory;
pub use self::page::Page;
pub use self::program::{Abort, Program, Replies, RunScript};
pub use self::reply::{Error, Layout, Reply, ReplySize, excerpt, format_double};
pub use self::script::{Invocation, Rights};
pub use self::stream::{NO_GROUPS, StreamRead};
pub use self::table::{Flags, KeyPositions, Spec, accepts_arity};
pub use self::tally::{Lookups, Tally, TallyRow};
pub use self::workspace::{Access, BULK_DELETES, Move, Snapshot, Uncommitted, Workspace};
