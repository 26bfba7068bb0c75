//! What only a key's owner can tell about a program, for the statistics of the node that received
//! it.
//!
//! A lookup counts as in Redis' `keyspace_hits`: once for each key that a command reads for its
//! reply or as a source. It is a hit if the key exists, whether or not it has the field or member.
//!
//! Invariant: each lookup is either [in the reply](Lookups::in_reply) or in a [`Tally`], never in
//! both.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::{Call, Draft, Error, Flags, Reply};

/// The limit on the rows of a tally. Only a script that calls made-up commands reaches it.
const ROWS_MAX: usize = 128;

/// The statistics of one program.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Tally {
    /// One row for each command and error code.
    pub rows: Vec<TallyRow>,
    /// If the program is expensive and has several calls, the index of the one that took longest.
    pub slowest_call: Option<usize>,
}

/// The part of a [`Tally`] for one command.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TallyRow {
    /// The command's name, in lowercase. A script can make it up.
    pub command: Cow<'static, str>,
    /// The code of the error with which the `script_calls` failed.
    pub error: Option<Cow<'static, str>>,
    /// How often scripts have called the command.
    pub script_calls: u32,
    /// The keys that the command has looked up.
    pub lookups: Lookups,
}

/// A number of lookups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lookups {
    /// The keys that existed.
    pub hits: u32,
    /// The keys that did not.
    pub misses: u32,
}

impl Tally {
    /// Counts a command with that many `arguments` after its name, which a script has called.
    pub fn add_script_call(&mut self, command: String, arguments: usize, reply: &Reply) {
        let error = if let Reply::Error(error) = reply {
            Some(error.code.clone())
        } else {
            None
        };
        let lookups = Lookups::in_reply(&command, arguments, reply);
        self.add(TallyRow {
            command: command.into(),
            error,
            script_calls: 1,
            lookups,
        });
    }

    /// Adds the rows of `other`.
    pub fn append(&mut self, other: Tally) {
        for row in other.rows {
            self.add(row);
        }
    }

    fn add(&mut self, new: TallyRow) {
        let is_same = |row: &&mut TallyRow| row.command == new.command && row.error == new.error;
        if let Some(row) = self.rows.iter_mut().find(is_same) {
            row.script_calls += new.script_calls;
            row.lookups.hits += new.lookups.hits;
            row.lookups.misses += new.lookups.misses;
        } else if self.rows.len() < ROWS_MAX {
            self.rows.push(new);
        }
    }
}

impl Lookups {
    /// Returns the lookups of `keys` keys, of which `hits` existed.
    #[must_use]
    pub fn of(keys: usize, hits: usize) -> Lookups {
        Lookups {
            hits: hits as u32,
            misses: keys.saturating_sub(hits) as u32,
        }
    }

    /// Returns the lookups that the reply to `command` shows. `arguments` is the number of those
    /// after its name.
    #[must_use]
    pub fn in_reply(command: &str, arguments: usize, reply: &Reply) -> Lookups {
        match reply {
            _ if !is_shown_by_reply(command) => Lookups::default(),
            Reply::Error(error) if *error != Error::WRONG_TYPE => Lookups::default(),
            Reply::Integer(found) => Lookups::of(arguments, *found as usize),
            Reply::Array(values) => Lookups::of(
                arguments,
                values
                    .iter()
                    .filter(|value| !matches!(value, Reply::Null))
                    .count(),
            ),
            Reply::Null => Lookups::of(1, 0),
            _ => Lookups::of(1, 1),
        }
    }
}

/// These commands are split by key, so an owner does not learn their names.
fn is_shown_by_reply(command: &str) -> bool {
    matches!(command, "get" | "getex" | "mget" | "exists" | "touch")
}

/// Adds the lookups of `call`, which is about to run, to the tally of `draft`.
pub(crate) fn count_lookups(draft: &mut Draft, call: &Call) {
    let flags = call.flags();
    let keys = match call.spec.name {
        name if is_shown_by_reply(name) || name == "memory" || flags.contains(Flags::INTERNAL) => {
            return;
        }
        _ if !flags.contains(Flags::WRITE) => 0..call.keys().len(),
        _ if flags.contains(Flags::COMBINES) => 1..call.keys().len(),
        "set" if flags.contains(Flags::DATA) => 0..1,
        "getset" | "getdel" | "copy" => 0..1,
        _ => return,
    };
    let exists = |index: &usize| draft.get(&call.keys()[*index]).is_some();
    let lookups = Lookups::of(keys.len(), keys.filter(exists).count());
    draft.tally.add(TallyRow {
        command: call.spec.name.into(),
        lookups,
        ..TallyRow::default()
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn made_up_commands_do_not_grow_a_tally_without_bound() {
        let mut tally = Tally::default();
        for number in 0..1000 {
            tally.add_script_call("get".into(), 1, &Reply::Null);
            tally.add_script_call(format!("x{number}"), 0, &Reply::Error(Error::SYNTAX));
        }
        assert_eq!(
            (tally.rows.len(), tally.rows[0].lookups),
            (ROWS_MAX, Lookups::of(1000, 0))
        );
    }
}
