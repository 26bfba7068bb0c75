//! The keys of a transaction across slots, as its commands see them at the coordinator.
//!
//! A lock brings a [`Snapshot`] of its key, and commands run on those. A large value is *omitted*,
//! and its commands run at its primary as a *dry run*, until they have cost as much as fetching it
//! would (ski rental).
//!
//! A script does not say which keys it needs. In a *trial run*, it therefore goes on as if each key
//! without a lock were absent. Those keys are then locked in one round trip, and the script runs
//! again (reconnaissance; Thomson et al. 2012, "Calvin").
//!
//! Invariant: only a run that has assumed nothing is committed, or deletes in bulk.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shoal_types::{
    Condition, Delta, Entry, Event, Events, Key, Kind, Scope, UnixMs, Value, Version, packed,
};
use smallvec::SmallVec;

use crate::blocking;
use crate::draft::{self, is_shorter};
use crate::list::ENDS;
use crate::program::DryRun;
use crate::string::float;
use crate::{
    Abort, Allowance, Call, CommandContext, Draft, Edit, Program, Replies, Reply, Tally,
    format_double,
};

/// A request or script that deletes more keys than this is a *bulk delete*, which is not atomic. The
/// further deletes of such a script take no lock.
pub const BULK_DELETES: usize = 1000;
/// The deletes that wait for the end of their script may take `1 / QUEUED_SHARE` of its memory.
const QUEUED_SHARE: usize = 4;
/// The memory of such a delete, or of a key that waits for its lock, apart from the bytes of its name.
const NAME_BYTES: usize = 2 * size_of::<Key>();
/// A larger value is omitted from its snapshot.
const COPIED_BYTES_MAX: usize = 4 << 10;
/// A dry run costs about as much as fetching this many bytes.
const DRY_RUN_BYTES: usize = 16 << 10;
/// A command with more large sources than this fetches them, which counts against its memory.
const LOOKUPS_MAX: usize = 8;

/// After this many trial runs, a script waits for each further key.
const TRIALS_MAX: u32 = 4;
/// A trial run that finds this many keys does not count toward [`TRIALS_MAX`], because it costs less
/// than waiting for each of them would. It must also get further than any run before it: a script
/// that puts the time into its keys finds new ones in every run.
const PRODUCTIVE_KEYS: usize = 256;
/// An assumption can make a loop endless. The first trial run therefore ends after this many
/// commands that find no key, or after as many keys. Each one that counts doubles both limits.
const TRIAL_STEPS: usize = 4096;
/// A trial run may also find this many keys for each one that is locked.
const TRIAL_GROWTH: usize = 4;
/// The memory of a key at the coordinator, apart from its name and its values.
const ROW_BYTES: usize = 512;

/// The keys that a transaction has locked, and what it has made of them so far.
pub struct Workspace {
    /// The locked keys, and then those that a trial run has assumed.
    rows: Vec<Row>,
    indexes: HashMap<Key, usize>,
    locked: usize,
    /// For each assumed key, whether its first command was other than a delete.
    needs_value: Vec<bool>,
    /// Runs one command at a time.
    draft: Draft,
    bytes: usize,
    bytes_max: usize,
    trials: u32,
    /// The memory of the keys that the last trial run has found, and that are not locked yet.
    found_bytes: usize,
    /// How many keys the commands of the run's scripts have named, and the most of an earlier run.
    named_keys: usize,
    named_before: usize,
    /// The number of commands since the trial run has last found a key.
    idle_calls: usize,
    has_scanned: bool,
    /// The number of keys that the running script has deleted.
    deletes: usize,
    /// Whether any run has exceeded [`BULK_DELETES`].
    has_bulk_deletes: bool,
    /// The keys that the run has deleted without a lock, and that still exist.
    queued: BTreeSet<Key>,
    queued_bytes: usize,
}

struct Row {
    key: Key,
    stored: Snapshot,
    changed: Option<Box<Changed>>,
    /// Whether a command could have changed the key.
    is_written: bool,
    /// What its dry runs have cost.
    rent_bytes: usize,
}

struct Changed {
    entry: Option<Entry>,
    delta: Option<Delta>,
    events: Events,
}

/// The state of a key when it was locked.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Snapshot {
    entry: Option<Entry>,
    /// The length of the value if the entry lacks it, and otherwise 0.
    omitted_bytes: usize,
    /// What stands for the version of an absent key that a client watches.
    token: Option<Version>,
}

/// What a transaction has done with one key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Access {
    /// The key.
    pub key: Key,
    /// The version that it has read, or the token of an absent key.
    pub version: Option<Version>,
    /// Whether a command could have changed the key.
    pub is_written: bool,
    /// The changes, if there are any.
    pub edit: Option<Edit>,
}

/// The keys whose existence or type a transaction has changed, each with its type before and after.
pub type Uncommitted = BTreeMap<Key, [Option<Kind>; 2]>;

/// A command that takes members out of one of its keys, as commands on one key each.
pub struct Move {
    /// Takes the member. Its reply is that of the whole command.
    pub take: Call,
    /// The command that adds the member to another key, and that key.
    put: Option<(&'static str, Key)>,
}

impl Workspace {
    /// Creates an empty workspace that may grow to `bytes_max`. `wall` is the current time.
    #[must_use]
    pub fn new(context: CommandContext, wall: UnixMs, bytes_max: usize) -> Workspace {
        Workspace {
            rows: Vec::new(),
            indexes: HashMap::new(),
            locked: 0,
            needs_value: Vec::new(),
            draft: begin(context, wall),
            bytes: 0,
            bytes_max,
            trials: 0,
            found_bytes: 0,
            named_keys: 0,
            named_before: 0,
            idle_calls: 0,
            has_scanned: false,
            deletes: 0,
            has_bulk_deletes: false,
            queued: BTreeSet::new(),
            queued_bytes: 0,
        }
    }

    /// Adds keys that have just been locked.
    pub fn load(&mut self, snapshots: Vec<(Key, Snapshot)>) {
        assert!(!self.is_trial(), "a trial run should be rewound first");
        self.rows.reserve(snapshots.len());
        self.indexes.reserve(snapshots.len());
        for (key, stored) in snapshots {
            self.found_bytes = self.found_bytes.saturating_sub(name_bytes(&key));
            let is_deleted = self.queued.remove(&key);
            self.push(key, stored);
            if is_deleted {
                let row = &mut self.rows[self.locked];
                self.queued_bytes -= name_bytes(&row.key);
                row.is_written = true;
                row.changed = row.stored.entry.is_some().then(Changed::deleted);
            }
            self.locked += 1;
        }
    }

    /// Undoes all commands. Returns the keys that a trial run has assumed, each with whether it
    /// needs the value.
    pub fn rewind(&mut self) -> Vec<(Key, bool)> {
        let assumed = self
            .rows
            .drain(self.locked..)
            .map(|row| row.key)
            .zip(self.needs_value.drain(..));
        let assumed: Vec<_> = assumed
            .inspect(|(key, _)| _ = self.indexes.remove(key))
            .collect();
        for row in &mut self.rows {
            row.changed = None;
            row.is_written = false;
        }
        self.bytes = self.rows.iter().map(Row::bytes).sum();
        self.found_bytes = assumed.iter().map(|(key, _)| name_bytes(key)).sum();

        let is_productive = assumed.len() >= PRODUCTIVE_KEYS && self.named_keys > self.named_before;
        if !is_productive || self.has_scanned {
            self.trials += 1;
        }
        self.named_before = self.named_before.max(mem::take(&mut self.named_keys));
        self.idle_calls = 0;
        self.queued.clear();
        self.queued_bytes = 0;
        assumed
    }

    /// Sets the clocks, which stand still during a run.
    pub fn set_time(&mut self, context: CommandContext, wall: UnixMs) {
        self.draft = begin(context, wall);
    }

    /// Calls `work`, whose commands are limited by `allowance`. They hold their working memory only
    /// until it returns, because what they leave counts in [`Workspace::bytes`].
    pub fn within<T>(&mut self, allowance: Allowance, work: impl FnOnce(&mut Self) -> T) -> T {
        self.draft.renew(allowance);
        let result = work(self);
        self.draft.allow(Allowance::UNLIMITED);
        result
    }

    /// See [`Draft::work_bytes`]. It counts from the last [`Workspace::within`].
    #[must_use]
    pub fn work_bytes(&self) -> usize {
        self.draft.work_bytes()
    }

    /// The memory of the keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes + self.found_bytes + self.queued_bytes
    }

    /// Checks that `more` bytes fit beside the keys and values.
    ///
    /// # Errors
    /// [`Abort::TooLarge`].
    pub fn check_size(&self, more: usize) -> Result<(), Abort> {
        if self.bytes() + more <= self.bytes_max {
            return Ok(());
        }
        Err(Abort::TooLarge(format!(
            "the keys, values and replies of a transaction across slots exceed {} bytes (--max-body-memory); send smaller ones",
            self.bytes_max
        )))
    }

    /// Takes the keys that a refused write of this run was to replace. They must be deleted even if
    /// the transaction is undone.
    pub fn take_stale_keys(&mut self) -> Vec<Key> {
        mem::take(&mut self.draft.stale)
    }

    /// The statistics of the run.
    pub fn tally(&mut self) -> &mut Tally {
        &mut self.draft.tally
    }

    /// Whether `key` is loaded.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        self.indexes.contains_key(key)
    }

    /// The version that a loaded key had when it was locked, or its token if it was absent.
    #[must_use]
    pub fn watched_version(&self, key: &Key) -> Option<Version> {
        self.row(key).stored.version()
    }

    /// Runs a command, and returns its reply. Returns `None` if it needs a lock or an omitted
    /// value.
    ///
    /// # Errors
    /// [`Abort::TooLarge`], [`Abort::OverAllowance`] or [`Abort::Busy`]. The run cannot go on then.
    pub fn run(&mut self, call: &Call) -> Result<Option<Reply>, Abort> {
        let indexes = call.keys().iter().map(|key| self.indexes.get(key).copied());
        let Some(mut indexes) = indexes.collect::<Option<SmallVec<usize, 2>>>() else {
            return Ok(None);
        };
        if indexes
            .iter()
            .any(|index| self.rows[*index].stored.omitted_bytes > 0)
            && call.read_keys().iter().any(|key| self.is_omitted(key))
        {
            return Ok(None);
        }

        indexes.sort_unstable_by_key(|index| &self.rows[*index].key);
        indexes.dedup();
        self.bytes -= indexes
            .iter()
            .map(|index| self.rows[*index].bytes())
            .sum::<usize>();
        let lent = indexes
            .iter()
            .map(|index| self.rows[*index].lend(&self.draft))
            .collect();

        self.draft.swap_rows(lent);
        let mut reply = self.draft.execute(call).unwrap_or_else(Reply::Error);

        let written = call.written_keys();
        for (index, lent) in indexes
            .into_iter()
            .zip(self.draft.swap_rows(SmallVec::new()))
        {
            let row = &mut self.rows[index];
            row.is_written |= written.len() == call.keys().len() || written.contains(&row.key);
            row.take_back(lent);
            self.bytes += row.bytes();
            // A small slice must not keep a large value in memory after its next change.
            if let (Reply::Bulk(part), Some(changed)) = (&mut reply, &row.changed)
                && part.len() < changed.bytes() / 2
            {
                *part = Bytes::copy_from_slice(part);
            }
        }

        self.draft.check_work()?;
        self.check_size(0).map(|()| Some(reply))
    }

    /// Notes that the transaction has flushed these scopes, which takes effect at once. Returns
    /// whether that deletes a locked key.
    pub fn flush(&mut self, scopes: &[Scope]) -> bool {
        let mut has_deleted = false;
        for row in self
            .rows
            .iter_mut()
            .filter(|row| scopes.iter().any(|scope| scope.covers(row.key.as_bytes())))
        {
            self.bytes -= row.bytes();
            has_deleted |= row.stored.entry.is_some();
            *row = Row {
                is_written: true,
                ..Row::new(row.key.clone(), Snapshot::default())
            };
            self.bytes += row.bytes();
        }
        has_deleted
    }

    /// Returns what a scan of the cluster does not show yet.
    #[must_use]
    pub fn uncommitted(&self) -> Uncommitted {
        let change = |row: &Row| {
            let kinds = [&row.stored.entry, &row.changed.as_ref()?.entry]
                .map(|entry| Some(entry.as_ref()?.kind));
            (kinds[0] != kinds[1]).then(|| (row.key.clone(), kinds))
        };
        self.rows.iter().filter_map(change).collect()
    }

    /// Whether the run could not have been a program in one slot.
    #[must_use]
    pub fn spans_slots(&self) -> bool {
        self.acts_before_commit()
            || self
                .rows
                .iter()
                .any(|row| row.key.slot() != self.rows[0].key.slot())
    }

    /// Whether any command could have changed a key.
    #[must_use]
    pub fn has_writes(&self) -> bool {
        self.rows.iter().any(|row| row.is_written)
    }

    /// The locked keys, each with whether a command could have changed it.
    pub fn keys(&self) -> impl Iterator<Item = (&Key, bool)> {
        self.rows.iter().map(|row| (&row.key, row.is_written))
    }

    /// The key with the largest stored value, unless all fit in their snapshots.
    #[must_use]
    pub fn largest_key(&self) -> Option<&Key> {
        let bytes = |row: &&Row| row.stored.bytes() + row.stored.omitted_bytes;
        let largest = self.rows.iter().max_by_key(bytes);
        largest
            .filter(|row| bytes(row) > COPIED_BYTES_MAX)
            .map(|row| &row.key)
    }

    /// Returns the locked keys.
    #[must_use]
    pub fn into_keys(self) -> Vec<Key> {
        self.rows.into_iter().map(|row| row.key).collect()
    }

    /// Returns what is to be committed, sorted by key and therefore by slot.
    #[must_use]
    pub fn accesses(&self) -> Vec<Access> {
        assert!(!self.is_trial(), "a trial run should not be committed");
        let mut rows = Vec::from_iter(&self.rows);
        rows.sort_unstable_by_key(|row| &row.key);
        let access = |row: &Row| Access {
            key: row.key.clone(),
            version: row.stored.version(),
            is_written: row.is_written,
            edit: row.edit(),
        };
        rows.into_iter().map(access).collect()
    }

    fn push(&mut self, key: Key, stored: Snapshot) {
        self.indexes.insert(key.clone(), self.rows.len());
        let row = Row::new(key, stored);
        self.bytes += row.bytes();
        self.rows.push(row);
    }

    fn row(&self, key: &Key) -> &Row {
        &self.rows[self.indexes[key]]
    }

    fn update(&mut self, key: &Key, change: impl FnOnce(&mut Row)) {
        let row = &mut self.rows[self.indexes[key]];
        self.bytes -= row.bytes();
        change(row);
        self.bytes += row.bytes();
    }
}

/// Scripts.
impl Workspace {
    /// Whether the run has assumed anything, so that it must be repeated.
    #[must_use]
    pub fn is_trial(&self) -> bool {
        self.rows.len() > self.locked
    }

    /// Makes the later runs assume nothing, because the script does something that should not be
    /// repeated.
    pub fn end_trials(&mut self) {
        self.trials = TRIALS_MAX;
    }

    /// Notes that the script scans. That is expensive, so only this run can still become a trial.
    /// The next one then scans under its locks, instead of acting on a listing from before it has
    /// waited for them.
    pub fn note_scan(&mut self) {
        if !self.is_trial() {
            self.trials = self.trials.max(TRIALS_MAX - 1);
            self.has_scanned = true;
        }
    }

    /// Whether a script has scanned, or deleted in bulk. Neither waits for the commit.
    #[must_use]
    pub fn acts_before_commit(&self) -> bool {
        self.has_scanned || self.has_bulk_deletes
    }

    /// Whether the transaction [acts before its commit](Workspace::acts_before_commit), or has as
    /// many keys as a bulk delete.
    #[must_use]
    pub fn is_bulk(&self) -> bool {
        self.acts_before_commit() || self.locked > BULK_DELETES
    }

    /// The keys that the run has deleted without a lock. The caller must either
    /// [take](Workspace::take_queued) and delete each, or lock it, which makes its delete a part of
    /// the transaction.
    #[must_use]
    pub fn queued(&self) -> &BTreeSet<Key> {
        &self.queued
    }

    /// Whether the queued deletes must be applied before the script deletes more.
    #[must_use]
    pub fn is_queue_full(&self) -> bool {
        self.queued_bytes >= self.bytes_max / QUEUED_SHARE
    }

    /// Takes the queued deletes. They cannot be undone, so the later runs assume nothing.
    pub fn take_queued(&mut self) -> BTreeSet<Key> {
        assert!(!self.is_trial(), "a trial run should delete nothing");
        if !self.queued.is_empty() {
            self.end_trials();
        }
        self.queued_bytes = 0;
        mem::take(&mut self.queued)
    }

    /// Queues the delete of a key without a lock. Returns whether that is new.
    pub fn queue_delete(&mut self, key: &Key) -> bool {
        let is_new = self.queued.insert(key.clone());
        if is_new {
            self.queued_bytes += name_bytes(key);
        }
        is_new
    }

    /// Notes that a script begins. Each has its own [`BULK_DELETES`].
    pub fn begin_script(&mut self) {
        self.deletes = 0;
    }

    /// Like [`Workspace::run`], but may assume keys or queue deletes. In a trial run, `None` means
    /// that it should end. Otherwise, it can also mean that the queue of deletes is full.
    ///
    /// # Errors
    /// Like [`Workspace::run`].
    pub fn run_for_script(&mut self, call: &Call) -> Result<Option<Reply>, Abort> {
        if self.is_trial() {
            if !self.may_go_on() {
                return Ok(None);
            }
            self.idle_calls += 1;
        }
        self.named_keys += call.keys().len();

        if call.is_delete() {
            self.deletes += call.keys().len();
            if self.deletes > BULK_DELETES {
                return self.delete_in_bulk(call);
            }
        }
        if self.trials < TRIALS_MAX {
            self.assume(call);
        }
        self.run(call)
    }

    /// Whether a trial run is within its limits.
    fn may_go_on(&self) -> bool {
        let steps = TRIAL_STEPS << self.trials;
        let assumed = self.rows.len() - self.locked;
        self.trials < TRIALS_MAX
            && self.idle_calls < steps
            && assumed < steps.max(TRIAL_GROWTH * self.locked)
    }

    fn assume(&mut self, call: &Call) {
        for key in call.keys() {
            if !self.contains(key) {
                self.push(key.clone(), Snapshot::default());
                self.needs_value.push(!call.is_delete());
                self.idle_calls = 0;
            }
        }
        if self.is_trial() {
            for key in call.read_keys() {
                if self.is_omitted(key) {
                    self.update(key, |row| row.changed = Some(Changed::deleted()));
                }
            }
        }
    }

    /// A key without a lock counts as existing.
    fn delete_in_bulk(&mut self, call: &Call) -> Result<Option<Reply>, Abort> {
        self.has_bulk_deletes = true;
        if self.is_queue_full() {
            return Ok(None);
        }
        let mut count = 0;
        for key in call.keys() {
            count += usize::from(if self.contains(key) {
                self.run(&Call::new("del", key.clone(), []))? == Some(true.into())
            } else {
                self.queue_delete(key)
            });
        }
        Ok(Some(Reply::count(count)))
    }
}

/// Omitted values. Their keys must be loaded.
impl Workspace {
    /// Whether the present value of `key` is only at its primary.
    #[must_use]
    pub fn is_omitted(&self, key: &Key) -> bool {
        let row = self.row(key);
        row.is_omitted() && row.entry(&self.draft).is_some()
    }

    /// Whether the dry runs of `key` have cost as much as its value would.
    #[must_use]
    pub fn is_worth_fetching(&self, key: &Key) -> bool {
        let row = self.row(key);
        let bytes = row.stored.omitted_bytes;
        // The stored and the changed value both count.
        row.rent_bytes >= bytes && 2 * bytes < self.bytes_max && self.draft.fits_in_frame(bytes)
    }

    /// Returns the program that runs `calls`, which all have the same single key, at its primary.
    #[must_use]
    pub fn dry_run(&self, calls: Vec<Call>) -> Program {
        let row = self.row(calls[0].key());
        self.program(row, calls, row.edit())
    }

    /// Takes the changes from the `replies` to a [`Workspace::dry_run`], and leaves those of its
    /// calls.
    pub fn finish_dry_run(&mut self, program: &Program, replies: &mut Replies) {
        self.update(program.key(), |row| {
            row.is_written |= program.has(crate::Flags::WRITE);
            row.rent_bytes += DRY_RUN_BYTES;
            let Some(Reply::Edit(edit)) = replies.pop() else {
                return;
            };
            row.rent_bytes += 2 * (edit.value_bytes() + edit.overhead_bytes());

            let Edit {
                mut entry,
                delta,
                keeps_expiry,
                events,
            } = *edit;
            if let Some(entry) = &mut entry
                && keeps_expiry
            {
                entry.expiry = row.stored.expiry();
            }
            row.changed = Some(Box::new(Changed {
                entry,
                delta: delta.map(|delta| *delta),
                events,
            }));
        });
    }

    /// Returns the program that reads the omitted value of `key`.
    #[must_use]
    pub fn fetch(&self, key: &Key) -> Program {
        self.program(
            self.row(key),
            vec![Call::new("export", key.clone(), [])],
            None,
        )
    }

    /// Takes the value from the `replies` to a [`Workspace::fetch`].
    ///
    /// # Errors
    /// Like [`Workspace::run`].
    pub fn finish_fetch(&mut self, key: &Key, replies: Replies) -> Result<(), Abort> {
        let bytes = match replies.into_iter().next() {
            Some(Reply::Bulk(bytes)) => bytes,
            Some(Reply::Error(error)) => return Err(Abort::TooLarge(error.message.into())),
            _ => return Ok(()),
        };

        _ = self.draft.spend(bytes.len());
        self.draft.check_work()?;

        let mut value = Value::Flat(bytes);
        self.update(key, |row| {
            let Some(stored) = &mut row.stored.entry else {
                return;
            };
            if stored.kind != Kind::String {
                value = value.to_sequence().into();
            }

            if let Some(Changed {
                entry: Some(entry),
                delta: Some(delta),
                ..
            }) = row.changed.as_deref_mut()
            {
                entry.value = delta
                    .apply(entry.kind, value.clone(), usize::MAX)
                    .unwrap_or_default();
            }

            stored.value = value;
            row.stored.omitted_bytes = 0;
        });
        self.check_size(0)
    }

    /// Returns how to run `LMOVE` or one of its relatives without fetching a collection. Returns
    /// `None` for any other command, and for one that fails for its syntax or the type of its
    /// destination.
    #[must_use]
    pub fn as_move(&self, call: &Call) -> Option<Move> {
        let kind_of = |key| self.row(key).entry(&self.draft).map(|entry| entry.kind);
        let by_end = |index, names: [&'static str; 2]| {
            Some(names[usize::from(call.choice(index, ENDS).ok()?)])
        };

        blocking::timeout(call).ok()?;
        let (kind, take, put) = match call.spec.name {
            "lmpop" | "zmpop" | "blmpop" | "bzmpop" | "blpop" | "brpop" | "bzpopmin"
            | "bzpopmax" => {
                let first = call.keys().iter().find(|key| kind_of(key).is_some())?;
                return Some(Move {
                    take: call.narrowed_to(first)?,
                    put: None,
                });
            }
            "lmove" | "blmove" => (
                Kind::List,
                by_end(3, ["lpop", "rpop"])?,
                by_end(4, ["lpush", "rpush"])?,
            ),
            "rpoplpush" | "brpoplpush" => (Kind::List, "rpop", "lpush"),
            "smove" => (Kind::Set, "srem", "sadd"),
            _ => return None,
        };

        let take = Call::new(
            take,
            call.key().clone(),
            (kind == Kind::Set).then(|| call.get(3).clone()),
        );
        let destination = &call.keys()[1];
        kind_of(destination)
            .is_none_or(|other| other == kind)
            .then(|| Move {
                take,
                put: Some((put, destination.clone())),
            })
    }

    /// Returns a lookup for each omitted source of an intersection or a difference, if the members
    /// of a small source are the only ones that can be in its result (semi-join; Bernstein and Chiu
    /// 1981).
    pub fn lookups(&mut self, call: &Call) -> Option<Vec<Call>> {
        let name = call.spec.name;
        let sources = call.read_keys();

        // Scores are combined in the order of the sets' sizes. That matters for three, and if a
        // weight can make one NaN.
        let has_plain_weights = || {
            call.from(1)
                .filter_map(|text| float(text))
                .all(f64::is_normal)
        };
        let bounds = match name {
            "sinter" | "sinterstore" | "sintercard" | "zintercard" => sources,
            "zinter" | "zinterstore" if sources.len() == 2 && has_plain_weights() => sources,
            "sdiff" | "sdiffstore" | "zdiff" | "zdiffstore" => &sources[..1],
            _ => return None,
        };

        let is_small = |key: &&Key| {
            !self.is_omitted(key)
                && self
                    .row(key)
                    .entry(&self.draft)
                    .is_none_or(|entry| entry.value.len() <= COPIED_BYTES_MAX)
        };
        let members = self.members(bounds.iter().find(is_small)?)?;

        let lookup = |key: &Key| {
            let command = match self.row(key).entry(&self.draft)?.kind {
                _ if call.written_keys().contains(key) => return None,
                Kind::Set => "smismember",
                Kind::SortedSet if name.starts_with('z') => "zmscore",
                _ => return None,
            };
            Some(Call::new(command, key.clone(), members.clone()))
        };
        let omitted = BTreeSet::from_iter(sources.iter().filter(|key| self.is_omitted(key)));
        (omitted.len() <= LOOKUPS_MAX).then(|| omitted.into_iter().map(lookup).collect())?
    }

    /// Runs `call` as if the keys of its [lookups](Workspace::lookups) had only the members that
    /// their `replies` show.
    ///
    /// # Errors
    /// Like [`Workspace::run`].
    pub fn run_with_lookups(
        &mut self,
        call: &Call,
        lookups: &[Call],
        replies: &[Reply],
    ) -> Result<Reply, Abort> {
        let mut originals = Vec::new();
        for (lookup, reply) in lookups.iter().zip(replies) {
            let Reply::Array(found) = reply else {
                return Err(Abort::TooLarge(format!("a lookup has failed: {reply:?}")));
            };
            let mut arguments = Vec::new();
            for (member, found) in lookup.from(2).zip(found) {
                match found {
                    Reply::Double(score) => {
                        arguments.extend([format_double(*score).into(), member.clone()]);
                    }
                    Reply::Integer(1) => arguments.push(member.clone()),
                    _ => {}
                }
            }

            self.update(lookup.key(), |row| {
                originals.push((row.changed.replace(Changed::deleted()), row.is_written));
            });
            if !arguments.is_empty() {
                let add = if lookup.spec.name == "zmscore" {
                    "zadd"
                } else {
                    "sadd"
                };
                self.run(&Call::new(add, lookup.key().clone(), arguments))?;
            }
        }

        let reply = self.run(call)?.expect("no source should be omitted");
        for (lookup, original) in lookups.iter().zip(originals) {
            self.update(lookup.key(), |row| (row.changed, row.is_written) = original);
        }
        Ok(reply)
    }

    /// Returns the members of a set or a sorted set. An absent key gets an arbitrary one, because a
    /// lookup needs one.
    fn members(&mut self, key: &Key) -> Option<Vec<Bytes>> {
        let list = match self.row(key).entry(&self.draft).map(|entry| entry.kind) {
            None => return Some(vec![Bytes::new()]),
            Some(Kind::Set) => Call::new("smembers", key.clone(), []),
            Some(_) => Call::new("zrange", key.clone(), ["0".into(), "-1".into()]),
        };
        let Reply::Packed(_, members) = self.run(&list).ok()?? else {
            return None;
        };
        Some(
            packed::iter(&members)
                .map(|member| members.slice_ref(member))
                .collect(),
        )
    }

    fn program(&self, row: &Row, calls: Vec<Call>, earlier: Option<Edit>) -> Program {
        let mut program =
            Program::of(calls, self.draft.wall()).expect("a dry run should have one key");
        program.watch(
            row.key.clone(),
            Condition::Versions(row.stored.version().into_iter().collect()),
        );
        program.dry_run = Some(Box::new(DryRun { earlier }));
        program
    }
}

impl Move {
    /// Returns the command that adds what [`Move::take`] has taken, given its `reply`.
    #[must_use]
    pub fn put(self, reply: &Reply) -> Option<Call> {
        let member = match reply {
            Reply::Bulk(item) => item,
            Reply::Integer(1) => self.take.get(2),
            _ => return None,
        };
        self.put
            .map(|(name, key)| Call::new(name, key, [member.clone()]))
    }
}

impl Snapshot {
    /// Takes a snapshot of a stored entry. It has the value only if that `is_read` and small.
    #[must_use]
    pub fn new(mut entry: Entry, is_read: bool) -> Snapshot {
        let mut omitted_bytes = 0;
        if !is_read || entry.value.len() > COPIED_BYTES_MAX {
            omitted_bytes = mem::take(&mut entry.value).len();
        }
        Snapshot {
            entry: Some(entry),
            omitted_bytes,
            token: None,
        }
    }

    /// Takes a snapshot of an absent key, which has a `token` if a client watches it.
    #[must_use]
    pub fn absent(token: Option<Version>) -> Snapshot {
        Snapshot {
            token,
            ..Snapshot::default()
        }
    }

    fn version(&self) -> Option<Version> {
        self.entry
            .as_ref()
            .map(|entry| entry.version)
            .or(self.token)
    }

    fn expiry(&self) -> Option<shoal_types::Expiry> {
        self.entry.as_ref()?.expiry
    }

    fn bytes(&self) -> usize {
        self.entry.as_ref().map_or(0, |entry| entry.value.len())
    }
}

impl Row {
    fn new(key: Key, stored: Snapshot) -> Row {
        Row {
            key,
            stored,
            changed: None,
            is_written: false,
            rent_bytes: 0,
        }
    }

    fn entry(&self, draft: &Draft) -> Option<&Entry> {
        match &self.changed {
            Some(changed) => changed.entry.as_ref(),
            None => self
                .stored
                .entry
                .as_ref()
                .filter(|entry| !entry.is_expired(draft.now())),
        }
    }

    fn is_omitted(&self) -> bool {
        let has_base = |changed: &Changed| {
            changed
                .delta
                .as_ref()
                .is_some_and(|delta| delta.base.is_some())
        };
        self.stored.omitted_bytes > 0 && self.changed.as_deref().is_none_or(has_base)
    }

    /// Moves a changed value out, so that a command can change it in place.
    fn lend(&mut self, draft: &Draft) -> draft::Row {
        let key = self.key.clone();
        match &mut self.changed {
            Some(changed) => draft::Row {
                key,
                entry: changed.entry.take(),
                version: None,
                delta: changed.delta.take(),
                spliced_bytes: 0,
                events: mem::take(&mut changed.events),
                is_touched: false,
            },
            None => draft::Row::new((key, self.entry(draft).cloned())),
        }
    }

    fn take_back(
        &mut self,
        draft::Row {
            entry,
            version,
            delta,
            events,
            ..
        }: draft::Row,
    ) {
        if version.is_some() || self.changed.is_some() {
            **self.changed.get_or_insert_with(Changed::deleted) = Changed {
                entry,
                delta,
                events,
            };
        }
    }

    fn edit(&self) -> Option<Edit> {
        let Changed {
            entry,
            delta,
            events,
        } = self.changed.as_deref()?;
        let delta = delta
            .as_ref()
            .filter(|delta| self.is_omitted() || is_shorter(delta, entry.as_ref()));
        Some(Edit::new(
            entry.as_ref(),
            delta,
            events,
            self.stored.expiry(),
        ))
    }

    fn bytes(&self) -> usize {
        let changed = self
            .changed
            .as_deref()
            .map_or(0, |changed| match &changed.delta {
                Some(delta) if self.is_omitted() => delta.value_bytes(),
                _ => changed.bytes(),
            });
        let events = self
            .changed
            .as_ref()
            .map_or(0, |changed| changed.events.bytes());
        ROW_BYTES + self.key.as_bytes().len() + self.stored.bytes() + changed + events
    }
}

impl Changed {
    fn deleted() -> Box<Changed> {
        Box::new(Changed {
            entry: None,
            delta: None,
            events: [Event::Del][..].into(),
        })
    }

    fn bytes(&self) -> usize {
        self.entry.as_ref().map_or(0, |entry| entry.value.len())
    }
}

fn name_bytes(key: &Key) -> usize {
    NAME_BYTES + key.as_bytes().len()
}

/// The primary assigns the versions, so any will do here.
fn begin(context: CommandContext, wall: UnixMs) -> Draft {
    let mut draft = Draft::new([], context);
    draft.begin(Version::new(0, 0), wall);
    draft
}
