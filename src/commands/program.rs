//! A list of calls that run atomically.
//!
//! Invariant: a program has at least one key, and all of its keys are in one slot.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shoal_types::{Condition, Key, Slot, UnixMs, Version};
use smallvec::SmallVec;

use crate::{Allowance, Call, Draft, Edit, Error, Flags, Invocation, Reply};

/// The replies to a program's calls, in order.
pub type Replies = SmallVec<Reply, 1>;

/// Runs a script. It can add keys with [`Draft::load`], and run commands with [`Draft::run`].
pub type RunScript<'a> = &'a mut dyn FnMut(&mut Draft, &Arc<Invocation>) -> Result<Reply, Abort>;

/// Calls on the keys of one slot, which run in order, in isolation, and with one reading of the
/// clock.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Unchecked")]
pub struct Program {
    calls: SmallVec<Call, 1>,
    /// The program runs only if each of these keys meets its condition.
    watched: Vec<(Key, Condition)>,
    /// The wall clock of the node that received the request. Unix times in arguments are relative
    /// to it.
    pub wall: UnixMs,
    /// The memory that the node that received the request has reserved for the replies, in bytes.
    pub reserved_bytes: usize,
    /// If the program has waited for its turn at that node, and may therefore be expensive, a hash
    /// of its tenant's name.
    pub turn: Option<u64>,
    pub(crate) dry_run: Option<Box<DryRun>>,
}

/// Makes a program on one key return its changes as a last reply, so that nothing is written.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct DryRun {
    /// The changes to start from.
    pub(crate) earlier: Option<Edit>,
}

/// A program from another node, before its invariant is checked.
#[derive(Deserialize)]
struct Unchecked {
    calls: SmallVec<Call, 1>,
    watched: Vec<(Key, Condition)>,
    wall: UnixMs,
    reserved_bytes: usize,
    turn: Option<u64>,
    dry_run: Option<Box<DryRun>>,
}

/// The reason a program did not complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Abort {
    /// A watched key does not meet its condition. The [`Draft`] is unchanged.
    #[error("{0}")]
    ConditionFailed(String),
    /// The writes or the replies exceed a limit. The [`Draft`] must be discarded.
    #[error("{0}")]
    TooLarge(String),
    /// The program needs more work than it was allowed. The [`Draft`] must be discarded.
    #[error("the commands exceed their work allowance")]
    OverAllowance,
    /// A script has kept others waiting for too long. The [`Draft`] must be discarded.
    #[error("the node is overloaded")]
    Overloaded,
    /// Other commands hold the working memory. The [`Draft`] must be discarded.
    #[error("other commands hold the working memory")]
    Busy,
    /// The commands need a transaction, usually because a script leaves its slot. The [`Draft`] must be discarded.
    #[error("the script uses several slots")]
    CrossSlot,
}

impl Program {
    /// The error for keys that must be in one slot, but are not.
    pub const CROSS_SLOT: Error =
        Error::from_static("ERR", "internal error: a program must stay in one slot");

    /// Creates a program of one call. `wall` is the current time.
    ///
    /// # Errors
    /// [`Program::CROSS_SLOT`] if the call's keys are in several slots.
    pub fn new(call: Call, wall: UnixMs) -> Result<Program, Error> {
        Program::of([call], wall)
    }

    /// Creates a program of several calls.
    ///
    /// # Errors
    /// [`Program::CROSS_SLOT`] if there is no call, or if the keys are in several slots.
    pub fn of(calls: impl IntoIterator<Item = Call>, wall: UnixMs) -> Result<Program, Error> {
        Unchecked {
            calls: calls.into_iter().collect(),
            watched: Vec::new(),
            wall,
            reserved_bytes: 0,
            turn: None,
            dry_run: None,
        }
        .try_into()
    }

    /// Appends the calls and conditions of `other`.
    ///
    /// # Panics
    /// Panics if `other` is for another slot.
    pub fn append(&mut self, other: Program) {
        assert_eq!(self.slot(), other.slot());
        self.calls.extend(other.calls);
        self.watched.extend(other.watched);
    }

    /// Makes the program depend on a condition.
    ///
    /// # Panics
    /// Panics if `key` is in another slot.
    pub fn watch(&mut self, key: Key, condition: Condition) {
        assert_eq!(self.slot(), key.slot());
        self.watched.push((key, condition));
    }

    /// The calls, in order.
    #[must_use]
    pub fn calls(&self) -> &[Call] {
        &self.calls
    }

    /// The slot of all keys.
    #[must_use]
    pub fn slot(&self) -> Slot {
        self.key().slot()
    }

    /// The first key.
    #[must_use]
    pub fn key(&self) -> &Key {
        self.calls[0].key()
    }

    /// All keys, including watched ones. A key can occur more than once.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.calls
            .iter()
            .flat_map(Call::keys)
            .chain(self.watched_keys())
    }

    /// The keys of the conditions.
    pub fn watched_keys(&self) -> impl Iterator<Item = &Key> {
        self.watched.iter().map(|(key, _)| key)
    }

    /// Whether the program may use more than one distinct key.
    #[must_use]
    pub fn has_several_keys(&self) -> bool {
        self.has_script() || self.keys().any(|key| key != self.key())
    }

    /// Whether any call is a script.
    #[must_use]
    pub fn has_script(&self) -> bool {
        self.scripts().next().is_some()
    }

    /// The scripts among the calls.
    pub fn scripts(&self) -> impl Iterator<Item = &Invocation> {
        self.calls.iter().filter_map(|call| call.script.as_deref())
    }

    /// Whether the program has conditions.
    #[must_use]
    pub fn is_watching(&self) -> bool {
        !self.watched.is_empty()
    }

    /// Whether the program belongs to a transaction across slots, and only returns what it would
    /// write.
    #[must_use]
    pub fn is_dry_run(&self) -> bool {
        self.dry_run.is_some()
    }

    /// Whether any call has `flag`.
    #[must_use]
    pub fn has(&self, flag: Flags) -> bool {
        self.calls.iter().any(|call| call.flags().contains(flag))
    }

    /// Whether all calls have [`Flags::PEEK`].
    #[must_use]
    pub fn only_peeks(&self) -> bool {
        self.calls
            .iter()
            .all(|call| call.flags().contains(Flags::PEEK))
    }

    /// Runs the program on `draft`, which must hold all of its keys. As in Redis, a call that fails
    /// does not stop the others, unless it exceeds a limit. `id` determines the versions of the
    /// writes, and its time must be above all loaded versions.
    ///
    /// # Errors
    /// See [`Abort`].
    pub fn run(
        &self,
        draft: &mut Draft,
        id: Version,
        allowance: Allowance,
        run_script: RunScript<'_>,
    ) -> Result<Replies, Abort> {
        for (key, condition) in &self.watched {
            let token = match condition {
                Condition::Versions(all) => all.iter().find(|one| draft.tokens.contains(one)),
                _ => None,
            };
            let version = draft.get(key).map(|entry| entry.version);
            let checked = condition.check(version.or(token.copied()));
            checked.map_err(Abort::ConditionFailed)?;
        }
        draft.begin(id, self.wall);
        draft.allow(allowance);
        if let Some(dry_run) = &self.dry_run {
            let expiry = draft.get(self.key()).and_then(|entry| entry.expiry);
            if let Some(edit) = &dry_run.earlier {
                draft.redo(self.key(), edit.clone())?;
            }
            let mut replies = self.run_calls(draft, run_script)?;
            replies.push(
                draft
                    .edit_of(self.key(), expiry)
                    .map_or(Reply::Null, |edit| Reply::Edit(edit.into())),
            );
            return Ok(replies);
        }
        match self.run_calls(draft, run_script) {
            // Only a transaction can undo its writes, and still delete those keys.
            Err(Abort::TooLarge(_)) if !draft.stale.is_empty() => Err(Abort::CrossSlot),
            result => result,
        }
    }

    #[inline]
    fn run_calls(&self, draft: &mut Draft, run_script: RunScript<'_>) -> Result<Replies, Abort> {
        let mut replies = Replies::with_capacity(self.calls.len());
        // Reading the clock takes a system call, and only an expensive program can take long.
        let is_timed = self.turn.is_some() && self.calls.len() > 1;
        let mut longest = Duration::ZERO;

        for (index, call) in self.calls.iter().enumerate() {
            let started = is_timed.then(|| draft.clock());
            let stored_bytes = draft.stored_bytes(call);
            let mut reply = match (replies.last(), &call.script) {
                (Some(error @ Reply::Error(_)), _) if call.is_dependent => error.clone(),
                (_, Some(script)) => run_script(draft, script)?,
                _ => draft
                    .check_time()
                    .and_then(|()| draft.execute(call))
                    .unwrap_or_else(Reply::Error),
            };

            // A reply may be a slice of a value. A small one must not keep the whole value in
            // memory.
            let reply_bytes = draft.count_reply(&reply);
            if reply_bytes < stored_bytes / 2 && draft.spend(reply_bytes).is_ok() {
                reply.for_each_value(&mut |value| *value = Bytes::copy_from_slice(value));
            }

            draft.check_size()?;
            if let Some(limit) = reply.exceeded_limit()
                && self.calls.len() > 1
            {
                return Err(Abort::TooLarge(limit.into()));
            }
            replies.push(reply);

            if let Some(time) = started.map(|started| draft.clock().since(started).cpu)
                && time > longest
            {
                longest = time;
                draft.tally.slowest_call = Some(index);
            }
        }

        Ok(replies)
    }
}

impl TryFrom<Unchecked> for Program {
    type Error = Error;

    fn try_from(
        Unchecked {
            calls,
            watched,
            wall,
            reserved_bytes,
            turn,
            dry_run,
        }: Unchecked,
    ) -> Result<Program, Error> {
        let slot = calls.first().ok_or(Program::CROSS_SLOT)?.key().slot();
        let program = Program {
            calls,
            watched,
            wall,
            reserved_bytes,
            turn,
            dry_run,
        };
        if program.keys().any(|key| key.slot() != slot) {
            return Err(Program::CROSS_SLOT);
        }
        Ok(program)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use shoal_types::Elapsed;

    use super::*;
    use crate::testing::{Keyspace, VALUE_BYTES_MAX, WALL, call, key};

    fn program(lines: &[&str]) -> Program {
        Program::of(lines.iter().map(|line| call(line).unwrap()), WALL).unwrap()
    }

    #[test]
    fn failed_call_stops_only_the_calls_that_depend_on_it() {
        let calls = [
            call("SET k v"),
            call("INCR k"),
            call("EXPIRE k 9").map(Call::if_ok),
            call("TTL k"),
        ];
        let replies =
            Keyspace::default().run(&Program::of(calls.map(Result::unwrap), WALL).unwrap());
        let failed = Reply::Error(Error::NOT_INTEGER);
        assert_eq!(
            replies.unwrap()[..],
            [Reply::OK, failed.clone(), failed, Reply::Integer(-1)]
        );
    }

    #[test]
    fn limit_in_one_call_aborts_the_others() {
        let mut keyspace = Keyspace::default();
        keyspace.expect("RPUSH jobs a => 1");
        let oversized = format!("SETRANGE k {VALUE_BYTES_MAX} x");
        let replies = keyspace.run(&program(&["LPOP jobs", &oversized]));
        assert_matches!(replies, Err(Abort::TooLarge(limit)) if limit.contains("--max-value-size"));
        keyspace.expect("LLEN jobs => 1");
    }

    #[test]
    fn changed_watched_key_aborts_the_program() {
        let (mut keyspace, mut create) = (Keyspace::default(), program(&["INCR a"]));
        create.watch(key("b"), Condition::Absent);
        assert!(keyspace.run(&create).is_ok());
        keyspace.expect("SET b v => OK");
        assert_matches!(keyspace.run(&create), Err(Abort::ConditionFailed(_)));
        keyspace.expect("GET a => \"1\"");
    }

    #[test]
    fn oversized_writes_or_replies_abort_the_program() {
        let fill = ["a", "b", "c"].map(|key| format!("SETRANGE {key} {} x", VALUE_BYTES_MAX - 1));
        let run = |lines: &[&str]| Keyspace::default().run(&program(lines)).is_ok();
        assert!(run(&[&fill[0], &fill[0], &fill[1], "GET a", "GET b"]));
        assert!(!run(&[&fill[0], &fill[1], &fill[2]]));
        assert!(!run(&[&fill[0], "GET a", "GET a", "GET a"]));
    }

    #[test]
    fn small_reply_does_not_keep_its_value_in_memory() {
        let program = program(&["SETRANGE a 9000 x", "GETRANGE a 9000 -1"]);
        let replies = Keyspace::default().run(&program).unwrap();
        assert_matches!(&replies[1], Reply::Bulk(value) if value == "x" && value.is_unique());
    }

    #[test]
    fn program_that_copies_too_much_is_aborted() {
        let fill = format!("SETRANGE a {} x", VALUE_BYTES_MAX - 1);
        let run = |lines: [&str; 2]| {
            Keyspace::default()
                .run(&program(&lines.repeat(15_000)))
                .is_ok()
        };
        assert!(run([&fill, "STRLEN a"]));
        assert!(!run([&fill, "DEL a"]));
    }

    #[test]
    fn work_that_the_request_does_not_bound_needs_an_allowance() {
        let (mut keyspace, long) = (Keyspace::default(), "a".repeat(9000));
        keyspace.expect(&format!(
            "SET text {long} => OK\nHSET hash {long} v => 1\nHSET tiny f v => 1\nSADD set {long} => 1"
        ));
        keyspace.allowance = Some(Allowance {
            bytes: 2000,
            ..Allowance::UNLIMITED
        });

        assert!(
            keyspace
                .run(&program(&[
                    "EXPIRE text 9",
                    "GET text",
                    "HGETALL tiny",
                    &format!("SET k {long}")
                ]))
                .is_ok()
        );

        for line in [
            "SETRANGE new 9000 x",
            "APPEND text x",
            "GETRANGE text 0 4000",
            "COPY text new",
            "RENAME text new",
            "HGETALL hash",
            "SUNION set set",
            "SDIFFSTORE new set",
            "SPOP set",
            "HRANDFIELD tiny -100",
            &format!("HSCAN tiny 0 MATCH {}", "*".repeat(2000)),
        ] {
            assert_eq!(
                keyspace.run(&program(&[line])),
                Err(Abort::OverAllowance),
                "{line}"
            );
        }
    }

    /// Each of these is within the estimate's limit. The test's clock advances by 1 ms whenever it
    /// is read.
    #[test]
    fn long_program_is_aborted_when_its_cpu_time_is_used_up() {
        let mut keyspace = Keyspace::default();
        let names = String::from_iter((0..500).map(|number| format!(" {number}")));
        let pairs = String::from_iter((0..500).map(|number| format!(" {number} {number}")));
        keyspace.expect(&format!(
            "SADD s{names} => 500\nHSET h{pairs} => 500\nZADD z{pairs} => 500\nRPUSH l{} => 1000",
            " a b".repeat(500)
        ));

        let time = Elapsed {
            cpu: Duration::from_millis(4),
            ..Elapsed::MAX
        };
        keyspace.allowance = Some(Allowance {
            time,
            ..Allowance::UNLIMITED
        });

        let by_name = [
            "SADD s",
            "SREM s",
            "SMISMEMBER s",
            "HMGET h",
            "HDEL h",
            "ZMSCORE z",
            "ZREM z",
        ];
        let mut lines = Vec::from(by_name.map(|command| format!("{command}{names}")));
        lines.extend(["HSET h", "ZADD z"].map(|command| format!("{command}{pairs}")));
        lines.extend(
            [
                "SDIFF s s",
                "SINTERCARD 2 s s",
                "SUNIONSTORE d s",
                "SPOP s 499",
            ]
            .map(String::from),
        );
        lines.push(format!("SINTER{names}"));

        for line in &lines {
            assert_eq!(
                keyspace.run(&program(&[line])),
                Err(Abort::OverAllowance),
                "{line:.30}"
            );
        }
        assert_eq!(
            keyspace.run(&program(&["RPOP l 1"; 500])),
            Err(Abort::OverAllowance)
        );
        assert!(keyspace.run(&program(&["RPOP l 1"; 50])).is_ok());
    }

    #[test]
    fn program_knows_what_is_added_to_it() {
        let lines = ["GET a", "INCR a", "DEL b", "MGET a b"];
        for (first, second) in lines
            .iter()
            .flat_map(|first| lines.map(|second| (*first, second)))
        {
            let mut appended = program(&[first]);
            appended.append(program(&[second]));
            assert_eq!(appended, program(&[first, second]));
        }
        let mut watching = program(&["INCR a"]);
        watching.watch(key("a"), Condition::Absent);
        assert!(!watching.has_several_keys());
        watching.watch(key("b"), Condition::Absent);
        assert!(watching.has_several_keys());
    }

    #[test]
    fn keys_must_share_a_slot() {
        let calls = ["a", "b"].map(|name| Call::new("get", Key::parse(name).unwrap(), []));
        assert_eq!(Program::of(calls, WALL), Err(Program::CROSS_SLOT));
    }
}
