//! Runs commands against an in-memory keyspace, for table tests.

use std::cell::Cell;
use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use shoal_types::{Database, Elapsed, Entry, Key, UnixMs, UptimeMs, Version, packed};

use crate::{
    Abort, Allowance, Call, CommandContext, Draft, Error, KeyUpdate, Layout, Program, Replies,
    Reply, Spec,
};

pub(crate) const WALL: UnixMs = UnixMs(1_000_000_000);
pub(crate) const VALUE_BYTES_MAX: usize = 20_000;

/// Runs a table on an empty keyspace; see [`Keyspace::expect`].
#[track_caller]
pub(crate) fn expect(table: &str) {
    Keyspace::default().expect(table);
}

/// Returns the key that `name` stands for in a table. All such keys are in one slot.
pub(crate) fn key(name: &str) -> Key {
    Key::parse(format!("{{tag}}{name}")).unwrap()
}

/// Parses a space-separated command, in which `''` is an empty argument.
pub(crate) fn call(line: &str) -> Result<Call, Error> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let spec = Spec::find(&words[0].to_ascii_lowercase()).unwrap();
    let argument = |index: usize| match words[index] {
        name if spec
            .keys
            .indexes(words.len(), |index| words[index].as_bytes())
            .any(|key| key == index) =>
        {
            key(name).as_bytes().to_vec()
        }
        word => word.replace("''", "").into_bytes(),
    };
    Call::parse(
        spec,
        Database::default(),
        (1..words.len()).map(argument).map(Bytes::from),
    )
}

#[derive(Default)]
pub(crate) struct Keyspace {
    entries: HashMap<Key, Entry>,
    last_writes: Vec<KeyUpdate>,
    requests: u64,
    pub(crate) allowance: Option<Allowance>,
}

impl Keyspace {
    /// Runs lines of the form `COMMAND => reply`. An expected reply that ends with `…` matches as a
    /// prefix.
    #[track_caller]
    pub(crate) fn expect(&mut self, table: &str) {
        for line in table.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (command, expected) = line.split_once(" => ").unwrap();
            let reply = self.reply(command);
            let is_match = expected
                .strip_suffix('…')
                .map_or(reply == expected, |start| reply.starts_with(start));
            assert!(is_match, "{command}: expected {expected}, got {reply}");
        }
    }

    /// Runs a command and returns its reply as it is written in a table.
    pub(crate) fn reply(&mut self, line: &str) -> String {
        let run = |call| {
            self.run(&Program::new(call, WALL).unwrap())
                .unwrap()
                .remove(0)
        };
        format(&call(line).map_or_else(Reply::Error, run))
    }

    /// Runs a command and returns its writes.
    pub(crate) fn writes(&mut self, line: &str) -> Vec<KeyUpdate> {
        self.run(&Program::new(call(line).unwrap(), WALL).unwrap())
            .unwrap();
        self.last_writes.clone()
    }

    /// Runs and commits a program. Checks that a failed command writes nothing, and that each delta
    /// yields its value.
    pub(crate) fn run(&mut self, program: &Program) -> Result<Replies, Abort> {
        self.requests += 1;
        let (value_bytes_max, total_bytes_max) = (VALUE_BYTES_MAX, 2 * VALUE_BYTES_MAX);
        let context = CommandContext {
            now: UptimeMs(5),
            seed: self.requests << 32,
            value_bytes_max,
            request_bytes_max: total_bytes_max,
            total_bytes_max,
            memory_of: |_, entry| 100 + entry.value.len(),
            clock,
        };

        let mut draft = Draft::new(
            program
                .keys()
                .map(|key| (key.clone(), self.entries.get(key).cloned())),
            context,
        );
        let replies = program.run(
            &mut draft,
            Version::new(self.requests, 1),
            self.allowance.clone().unwrap_or(Allowance::UNLIMITED),
            &mut |_, _| unreachable!(),
        )?;

        self.last_writes = draft.finish().0.into_vec();
        assert!(self.last_writes.is_empty() || !matches!(replies[..], [Reply::Error(_)]));
        for KeyUpdate {
            key, entry, delta, ..
        } in &self.last_writes
        {
            let before = self
                .entries
                .remove(key)
                .map(|entry| entry.value)
                .unwrap_or_default();
            let Some(entry) = entry else { continue };
            self.entries.insert(key.clone(), entry.clone());
            if let Some(delta) = delta {
                assert_eq!(
                    delta.apply(entry.kind, before, value_bytes_max).as_ref(),
                    Some(&entry.value)
                );
            }
        }
        Ok(replies)
    }
}

/// A clock that advances by a millisecond whenever it is read.
fn clock() -> Elapsed {
    thread_local!(static READINGS: Cell<u64> = const { Cell::new(0) });
    let time = Duration::from_millis(READINGS.replace(READINGS.get() + 1));
    Elapsed {
        cpu: time,
        wall: time,
    }
}

fn format(reply: &Reply) -> String {
    match reply {
        Reply::Status(status) => status.to_string(),
        Reply::Error(error) => error.to_string(),
        Reply::Integer(number) => number.to_string(),
        Reply::Bulk(value) => format!("\"{}\"", value.escape_ascii()),
        Reply::Null => "nil".into(),
        Reply::Double(number) => crate::format_double(*number),
        Reply::Packed(Layout::Entries, strings) => {
            let ids = packed::iter(strings);
            let entries = ids.clone().zip(ids.skip(1)).step_by(2).map(|(id, fields)| {
                let fields = Reply::Packed(Layout::Array, strings.slice_ref(fields));
                Reply::Array(vec![Reply::bulk(id), fields])
            });
            format(&Reply::Array(entries.collect()))
        }
        Reply::Packed(_, strings) => format(&Reply::Array(
            packed::iter(strings).map(Reply::bulk).collect(),
        )),
        Reply::Array(all) | Reply::Map(all) | Reply::Pairs(all) => {
            format!("[{}]", all.iter().map(format).collect::<Vec<_>>().join(" "))
        }
        other => format!("{other:?}"),
    }
}
