//! The keys of one slot as commands see them: a private copy, with a log of changes.
//!
//! A `Draft` serves one request.
//!
//! Invariant: the versions of the changed keys are distinct, and all have the time of the request's
//! ID.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use shoal_types::{
    ContentType, Delta, Elapsed, Entry, Event, Events, Expiry, Key, Kind, NewValue, Sequence,
    Splice, UnixMs, UptimeMs, Value, Version, splitmix,
};
use smallvec::SmallVec;

use crate::memory::{Hold, WorkingMemory};
use crate::{Abort, Call, Edit, Error, Flags, Reply, ReplySize, Tally, event, tally};

/// A value of at most this size is replicated whole, because a delta would save little.
const WHOLE_BYTES_MAX: usize = 512;
/// A value with more changes than this is replicated whole, unless it has [`WHOLE_BYTES_MAX`] for
/// each.
const SPLICES_MAX: usize = 16_384;
/// The limit on everything but values in a record or a reply, each of which must fit in one frame.
const OVERHEAD_BYTES_MAX: usize = 2 << 20;
/// The limit on [`Draft::work_bytes`]. It refuses a step that would take too long before that step
/// starts, because the CPU time is checked only between steps.
const WORK_BYTES_MAX: usize = 256 << 20;
/// The work after which the CPU clock is read again, which takes a system call.
const UNTIMED_BYTES_MAX: usize = 32 << 10;
/// The work that one call of [`Draft::check_time`] stands for.
const STEP_BYTES: usize = 512;
/// The work of building, encoding and decoding one element of a reply.
const ELEMENT_WORK_BYTES: usize = 512;
/// The memory that a command needs to keep one member in a map or a vector, and to sort it.
const HELD_MEMBER_BYTES: usize = 128;
/// Moving rows within a warm buffer is about this many times faster than copying a value.
const MOVE_DISCOUNT: usize = 8;
/// Upper bounds on what a write and a splice add to a frame, apart from key, content type and
/// value.
pub(crate) const WRITE_BYTES: usize = 128;
pub(crate) const SPLICE_BYTES: usize = 16;
/// No command has more events for one key.
const EVENTS_BYTES: usize = 2;
/// How errors name the settings of [`CommandContext::total_bytes_max`].
const TOTAL_SETTING: &str = "an eighth of --max-memory up to 32 MiB, or --max-value-size if larger";

/// What commands need to know about the node that runs them.
#[derive(Clone, Copy, Debug)]
pub struct CommandContext {
    /// The current time.
    pub now: UptimeMs,
    /// The seed for commands that choose at random.
    pub seed: u64,
    /// The limit on one string, in bytes.
    pub value_bytes_max: usize,
    /// The limit on the memory that the changes of one request take until they are stored, in bytes.
    pub request_bytes_max: usize,
    /// The limit on the total size of the values written, and on that of the values returned, in
    /// bytes.
    pub total_bytes_max: usize,
    /// Returns the memory that an entry takes in the store, in bytes.
    pub memory_of: fn(&Key, &Entry) -> usize,
    /// Reads the clocks that limit a program.
    pub clock: fn() -> Elapsed,
}

/// The work that one program may do.
#[derive(Clone, Debug)]
pub struct Allowance {
    /// What it may add to [`Draft::work_bytes`]. That is an estimate, which refuses work before it
    /// is done.
    pub bytes: usize,
    /// The time that it may take. This is the bound, because the estimate can be many times too
    /// low.
    pub time: Elapsed,
    /// Where its memory is counted. A program needs none if `bytes` is small, which bounds that too.
    pub memory: Option<Arc<WorkingMemory>>,
}

impl Allowance {
    /// No limit.
    pub const UNLIMITED: Allowance = Allowance {
        bytes: usize::MAX,
        time: Elapsed::MAX,
        memory: None,
    };
}

/// Measures the time of a program, from the first point at which it has done enough work for that
/// to matter.
#[derive(Debug)]
struct Timer {
    limit: Elapsed,
    started: Option<Elapsed>,
    /// The work since the clock was last read.
    untimed_bytes: usize,
    has_expired: bool,
}

/// A private copy of some keys.
#[derive(Debug)]
pub struct Draft {
    /// Sorted by key.
    rows: SmallVec<Row, 1>,
    context: CommandContext,
    /// The request's ID and wall clock.
    id: Version,
    wall: UnixMs,
    /// The number of keys that the request has changed.
    changed: u32,
    written: ReplySize,
    returned: ReplySize,
    work_bytes: usize,
    /// The value of `work_bytes` at which the request has used up its allowance.
    allowed_bytes: usize,
    timer: Timer,
    hold: Option<Hold>,
    /// The memory of the earlier commands' writes and replies, and of the running command.
    held_bytes: usize,
    /// The number of members that the running command holds.
    held_members: usize,
    /// Whether other requests have left too little working memory.
    is_busy: bool,
    /// The statistics of the request.
    pub tally: Tally,
    /// What stands for the versions of the watched keys that are absent.
    pub tokens: BTreeSet<Version>,
    /// The keys that a refused write was to replace. They are deleted even if the request is undone.
    pub(crate) stale: Vec<Key>,
}

#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) key: Key,
    pub(crate) entry: Option<Entry>,
    /// The key's new version, or `None` if the key is unchanged.
    pub(crate) version: Option<Version>,
    /// The changes to the value so far, or `None` if they are not worth tracking.
    pub(crate) delta: Option<Delta>,
    /// The bytes that this `Draft` has added to the delta.
    pub(crate) spliced_bytes: usize,
    pub(crate) events: Events,
    /// Whether the running command has changed the key.
    pub(crate) is_touched: bool,
}

/// The new state of a key.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyUpdate {
    /// The key.
    pub key: Key,
    /// The entry, with the whole value. `None` deletes the key.
    pub entry: Option<Entry>,
    /// A shorter way to send the value. If it is set, the value's buffer holds nothing else.
    pub delta: Option<Delta>,
    /// What subscribers to keyspace notifications are told.
    pub events: Events,
}

impl Draft {
    /// Loads the entries of some keys. An expired entry must be passed as `None`. A key may be
    /// repeated.
    pub fn new(
        entries: impl IntoIterator<Item = (Key, Option<Entry>)>,
        context: CommandContext,
    ) -> Draft {
        let (written, returned, work_bytes) = Default::default();
        let mut draft = Draft {
            rows: SmallVec::new(),
            context,
            id: Version::new(0, 0),
            wall: UnixMs(0),
            changed: 0,
            written,
            returned,
            work_bytes,
            allowed_bytes: usize::MAX,
            timer: Timer::new(Elapsed::MAX),
            hold: None,
            held_bytes: 0,
            held_members: 0,
            is_busy: false,
            tally: Tally::default(),
            tokens: BTreeSet::new(),
            stale: Vec::new(),
        };
        // A row is large, and `collect` would copy it several times.
        for entry in entries {
            draft.rows.push(Row::new(entry));
        }
        sort(&mut draft.rows);
        draft
    }

    /// Starts the request `id`, whose clock shows `wall`. The time of `id` must be above all loaded
    /// versions.
    pub fn begin(&mut self, id: Version, wall: UnixMs) {
        self.id = id;
        self.wall = wall;
    }

    /// The work so far that the size of the requests does not bound, as the number of bytes that
    /// could be copied in the same time.
    #[must_use]
    pub fn work_bytes(&self) -> usize {
        self.work_bytes
    }

    /// Adds a key with the entry that `read` returns, unless the key is loaded.
    ///
    /// # Errors
    /// Same as [`Draft::check_size`].
    pub fn load(&mut self, key: &Key, read: impl FnOnce() -> Option<Entry>) -> Result<(), Abort> {
        if let Err(index) = self.rows.binary_search_by(|row| row.key.cmp(key)) {
            self.work_bytes += size_of_val(&self.rows[index..]) / MOVE_DISCOUNT;
            self.rows.insert(index, Row::new((key.clone(), read())));
        }
        self.check_work()
    }

    /// Runs a command for a script. Its keys must be loaded.
    ///
    /// # Errors
    /// Same as [`Draft::check_size`]. The command's own error is a reply.
    pub fn run(&mut self, call: &Call) -> Result<Reply, Abort> {
        let reply = self.execute(call).unwrap_or_else(Reply::Error);
        self.check_size().map(|()| reply)
    }

    /// Returns a key's entry.
    ///
    /// # Panics
    /// Like all methods that take a key, panics if the key was not loaded.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<&Entry> {
        self.rows[self.index(key)].entry.as_ref()
    }

    /// Replaces a key's value and TTL.
    ///
    /// # Errors
    /// Fails if the value is too large.
    pub fn put(&mut self, key: &Key, new: NewValue) -> Result<(), Error> {
        self.insert(key, new.into_entry(self.id, self.now()))
    }

    /// Deletes a key. Returns whether it existed.
    pub fn delete(&mut self, key: &Key) -> bool {
        let exists = self.get(key).is_some();
        if exists {
            self.change(key, |row| (row.entry, row.delta) = (None, None));
        }
        exists
    }

    /// Checks that the writes fit in one record, and the replies in one response, and that the work
    /// so far is within its limit.
    ///
    /// # Errors
    /// [`Abort::TooLarge`], [`Abort::OverAllowance`] or [`Abort::Busy`].
    pub fn check_size(&self) -> Result<(), Abort> {
        self.check_work()?;
        let bytes_max = self.context.total_bytes_max;
        for (size, what) in [(self.written, "written"), (self.returned, "returned")] {
            if size.value_bytes > bytes_max {
                return Err(Abort::TooLarge(format!(
                    "the values {what} in one slot exceed {bytes_max} bytes in total ({TOTAL_SETTING})"
                )));
            }
            if size.overhead_bytes > OVERHEAD_BYTES_MAX {
                return Err(Abort::TooLarge(format!(
                    "too many values {what} in one slot: their keys and metadata exceed the fixed limit of {OVERHEAD_BYTES_MAX} bytes"
                )));
            }
        }
        self.check_changes(self.written.heap_bytes)
            .map_err(|error| Abort::TooLarge(error.message.into()))
    }

    /// Unloads all keys. Returns the writes, and the keys that were not changed.
    #[must_use]
    pub fn finish(&mut self) -> (SmallVec<KeyUpdate, 1>, SmallVec<Key, 1>) {
        let mut writes = SmallVec::new();
        let mut unchanged = SmallVec::new();
        for Row {
            key,
            entry,
            version,
            delta,
            events,
            ..
        } in self.rows.drain(..)
        {
            if version.is_none() {
                unchanged.push(key);
                continue;
            }
            writes.push(KeyUpdate {
                key,
                delta: delta.filter(|delta| is_shorter(delta, entry.as_ref())),
                entry,
                events,
            });
        }
        (writes, unchanged)
    }

    pub(crate) fn execute(&mut self, call: &Call) -> Result<Reply, Error> {
        tally::count_lookups(self, call);
        self.held_bytes = self.written.heap_bytes + self.returned.value_bytes;
        self.held_members = 0;

        let result = if call.is_truncated {
            let checked = self.check_length(usize::MAX);
            checked.map(|()| Reply::Null)
        } else {
            (call.spec.run)(self, call)
        };

        // As in memcached. Rails and other frameworks ignore the errors of a cache, and would go on
        // serving the old values.
        if result
            .as_ref()
            .is_err_and(|error| error.code == Error::TOO_LARGE)
        {
            for key in call.replaced_keys() {
                self.delete(key);
                self.stale.push(key.clone());
            }
        }

        for key in call.written_keys() {
            let index = self.index(key);
            let row = &mut self.rows[index];
            if std::mem::take(&mut row.is_touched) {
                event::record(call, key, row.entry.as_ref(), &mut row.events);
                self.written.overhead_bytes += EVENTS_BYTES;
            }
        }
        result
    }

    /// Adds an event that does not follow from the arguments of the running command.
    pub(crate) fn note(&mut self, key: &Key, event: Event) {
        let index = self.index(key);
        self.rows[index].events.push(event);
    }

    /// Replaces the loaded keys, and returns the old ones.
    pub(crate) fn swap_rows(&mut self, mut rows: SmallVec<Row, 1>) -> SmallVec<Row, 1> {
        self.written = ReplySize::default();
        sort(&mut rows);
        std::mem::replace(&mut self.rows, rows)
    }

    /// Repeats the changes that a key has undergone in another `Draft`.
    pub(crate) fn redo(&mut self, key: &Key, edit: Edit) -> Result<(), Abort> {
        self.work_bytes += edit.work_bytes(self.get(key));
        self.check_work()?;
        let write = edit.apply(
            key.clone(),
            self.get(key).cloned(),
            self.context.value_bytes_max,
        );
        let write = write.ok_or_else(|| Abort::ConditionFailed("the key has changed".into()))?;
        self.change(key, |row| {
            (row.entry, row.delta, row.events) = (write.entry, write.delta, write.events);
            row.is_touched = false;
        });
        Ok(())
    }

    /// Returns the changes to a key that was loaded with `expiry`, if there are any.
    pub(crate) fn edit_of(&self, key: &Key, expiry: Option<Expiry>) -> Option<Edit> {
        let Row {
            entry,
            version,
            delta,
            events,
            ..
        } = &self.rows[self.index(key)];
        let delta = delta
            .as_ref()
            .filter(|delta| is_shorter(delta, entry.as_ref()));
        version.map(|_| Edit::new(entry.as_ref(), delta, events, expiry))
    }

    /// Like `allow`, and forgets the work so far.
    pub(crate) fn renew(&mut self, allowance: Allowance) {
        self.work_bytes = 0;
        self.allow(allowance);
    }

    /// Limits the further work of the request.
    pub(crate) fn allow(&mut self, allowance: Allowance) {
        self.allowed_bytes = self.work_bytes.saturating_add(allowance.bytes);
        self.timer = Timer::new(allowance.time);
        self.hold = allowance.memory.map(Hold::new);
        self.is_busy = false;
    }

    /// Accounts for a copy that a command is about to make. The limits on values and replies bound
    /// its size, so it fails only because of other requests. The program is then aborted.
    pub(crate) fn hold(&mut self, bytes: usize) -> Result<(), Error> {
        self.held_bytes += bytes;
        if let Some(hold) = &mut self.hold
            && !hold.try_grow(self.held_bytes)
        {
            self.is_busy = true;
            return Err(Error::new(Abort::Busy.to_string()));
        }
        Ok(())
    }

    /// Like `hold`, for members that a command collects. They take many times their stored size, so
    /// this also fails if they would not fit alone.
    pub(crate) fn hold_members(&mut self, count: usize) -> Result<(), Error> {
        self.held_members += count;
        let bytes_max = self.hold.as_ref().map_or(usize::MAX, Hold::bytes_max);
        if self.held_members > bytes_max / HELD_MEMBER_BYTES {
            return Err(Error::too_large(format!(
                "the command needs more than {bytes_max} bytes for its members, at {HELD_MEMBER_BYTES} each (--max-body-memory)"
            )));
        }
        self.hold(count * HELD_MEMBER_BYTES)
    }

    /// Accounts for work that a command is about to do. After an error, the program is aborted.
    pub(crate) fn spend(&mut self, bytes: usize) -> Result<(), Error> {
        self.work_bytes = self.work_bytes.saturating_add(bytes);
        self.timer.advance(bytes, self.context.clock);
        self.check_work()
            .map_err(|abort| Error::too_large(abort.to_string()))
    }

    /// Fails like `spend` once the program's time is used up. A loop that finds or changes members
    /// must call this in each iteration.
    pub(crate) fn check_time(&mut self) -> Result<(), Error> {
        self.timer.advance(STEP_BYTES, self.context.clock);
        self.spend(0)
    }

    /// Like `spend`, for building and sending a reply of that many `elements`.
    pub(crate) fn spend_on_reply(&mut self, elements: usize) -> Result<(), Error> {
        self.spend(elements * ELEMENT_WORK_BYTES)
    }

    pub(crate) fn check_work(&self) -> Result<(), Abort> {
        let bytes_max = WORK_BYTES_MAX.max(self.context.value_bytes_max.saturating_mul(8));
        if self.work_bytes > bytes_max {
            return Err(Abort::TooLarge(format!(
                "the commands on one slot copy or search more than {bytes_max} bytes; send smaller ones"
            )));
        }
        if self.is_busy {
            return Err(Abort::Busy);
        }
        if self.work_bytes > self.allowed_bytes || self.timer.has_expired {
            return Err(Abort::OverAllowance);
        }
        Ok(())
    }

    /// The memory that a key takes in the store, in bytes.
    pub(crate) fn memory_of(&self, key: &Key) -> Option<usize> {
        Some((self.context.memory_of)(key, self.get(key)?))
    }

    pub(crate) fn clock(&self) -> Elapsed {
        (self.context.clock)()
    }

    pub(crate) fn now(&self) -> UptimeMs {
        self.context.now
    }

    pub(crate) fn wall(&self) -> UnixMs {
        self.wall
    }

    /// Returns a pseudorandom number below `end`.
    pub(crate) fn random(&mut self, end: usize) -> usize {
        self.context.seed = self.context.seed.wrapping_add(1);
        (splitmix::mix(self.context.seed) % end as u64) as usize
    }

    /// Adds a reply to the size of the response, and returns the length of its values.
    pub(crate) fn count_reply(&mut self, reply: &Reply) -> usize {
        let before = self.returned.value_bytes;
        self.returned.add(reply);
        self.returned.value_bytes - before
    }

    /// The total length of the strings that `call` may return parts of.
    pub(crate) fn stored_bytes(&self, call: &Call) -> usize {
        let keys = if call.flags().contains(Flags::DATA) {
            call.keys()
        } else {
            &[]
        };
        keys.iter()
            .filter_map(|key| self.get(key)?.string())
            .map(Bytes::len)
            .sum()
    }

    /// Returns a key's value, or `WRONGTYPE` if it is not a string.
    pub(crate) fn string(&self, key: &Key) -> Result<Option<&Bytes>, Error> {
        self.get(key)
            .map(|entry| entry.string().ok_or(Error::WRONG_TYPE))
            .transpose()
    }

    /// Replaces a key's entry, whose version is ignored. An expired entry deletes the key.
    pub(crate) fn insert(&mut self, key: &Key, entry: Entry) -> Result<(), Error> {
        if entry.kind == Kind::String {
            self.check_length(entry.value.len())?;
        }
        if entry.is_expired(self.now()) {
            self.delete(key);
        } else {
            self.change(key, |row| (row.entry, row.delta) = (Some(entry), None));
        }
        Ok(())
    }

    /// Replaces a string, and keeps its TTL and content type.
    pub(crate) fn update(&mut self, key: &Key, value: Bytes) -> Result<(), Error> {
        let entry = self
            .get(key)
            .map_or_else(|| Entry::empty(Kind::String, self.id), Entry::without_value);
        self.insert(
            key,
            Entry {
                value: value.into(),
                ..entry
            },
        )
    }

    /// Changes a part of a string, which is created if it does not exist. Returns the new length.
    pub(crate) fn splice(&mut self, key: &Key, splice: Splice) -> Result<usize, Error> {
        let (before, id) = (self.string(key)?, self.id);
        let length = splice.length_after(before.map_or(0, Bytes::len));
        self.check_length(length)?;
        self.spend(before.map_or(length, |before| splice.cost(before)))?;
        self.change(key, |row| {
            let entry = row
                .entry
                .get_or_insert_with(|| Entry::empty(Kind::String, id));
            entry.value = splice
                .apply(std::mem::take(&mut entry.value).into_bytes())
                .into();
            row.track([splice]);
        });
        Ok(length)
    }

    /// Stores what `splices` have made of a key's collection, and keeps its TTL. An empty one
    /// deletes the key.
    pub(crate) fn edit(
        &mut self,
        key: &Key,
        kind: Kind,
        result: Sequence,
        splices: Vec<Splice>,
    ) -> Result<(), Error> {
        if result.is_empty() {
            return self.replace(key, kind, result);
        }
        let id = self.id;
        self.change(key, |row| {
            row.entry
                .get_or_insert_with(|| Entry::empty(kind, id))
                .value = result.into();
            row.track(splices);
        });
        Ok(())
    }

    /// Replaces a key with a new collection. An empty one deletes the key.
    pub(crate) fn replace(
        &mut self,
        key: &Key,
        kind: Kind,
        elements: Sequence,
    ) -> Result<(), Error> {
        if elements.is_empty() {
            self.delete(key);
            return Ok(());
        }
        self.insert(
            key,
            Entry {
                value: Value::from(elements),
                ..Entry::empty(kind, self.id)
            },
        )
    }

    /// Replaces the expiry of a key that exists. An expiry in the past deletes the key.
    pub(crate) fn expire(&mut self, key: &Key, expiry: Option<Expiry>) {
        if expiry.is_some_and(|expiry| expiry.at <= self.now()) {
            self.delete(key);
        } else {
            self.change(key, |row| {
                if let Some(entry) = &mut row.entry {
                    entry.expiry = expiry;
                }
            });
        }
    }

    /// Checks the length of a string. A collection has no limit of its own.
    pub(crate) fn check_length(&self, bytes: usize) -> Result<(), Error> {
        match self.context.value_bytes_max {
            bytes_max if bytes <= bytes_max => Ok(()),
            bytes_max => Err(Error::too_large(format!(
                "string exceeds maximum allowed size of {bytes_max} bytes (--max-value-size)"
            ))),
        }
    }

    /// Checks the memory that changes take before they are made.
    pub(crate) fn check_changes(&self, bytes: usize) -> Result<(), Error> {
        match self
            .context
            .request_bytes_max
            .max(self.context.total_bytes_max)
        {
            bytes_max if bytes <= bytes_max => Ok(()),
            bytes_max => Err(Error::too_large(format!(
                "the values changed in one slot exceed {bytes_max} bytes in total (--max-body-memory)"
            ))),
        }
    }

    /// Checks the size of a value that would travel whole, before it is copied.
    pub(crate) fn check_whole(&self, bytes: usize) -> Result<(), Error> {
        match self.context.total_bytes_max {
            bytes_max if bytes <= bytes_max => Ok(()),
            bytes_max => Err(Error::too_large(format!(
                "collection of {bytes} bytes is too large to move at once: the limit is {bytes_max} ({TOTAL_SETTING})"
            ))),
        }
    }

    /// Returns whether a value can be sent in one record or reply.
    pub(crate) fn fits_in_frame(&self, bytes: usize) -> bool {
        bytes <= self.context.total_bytes_max
    }

    /// Checks the size of a reply before it is built.
    pub(crate) fn check_reply(&self, bytes: usize) -> Result<(), Error> {
        match self.context.total_bytes_max {
            bytes_max if bytes <= bytes_max => Ok(()),
            bytes_max => Err(Error::too_large(format!(
                "reply exceeds {bytes_max} bytes ({TOTAL_SETTING}); read it in parts"
            ))),
        }
    }

    /// Changes a row, and updates its version and the size of the record.
    fn change(&mut self, key: &Key, change: impl FnOnce(&mut Row)) {
        let index = self.index(key);
        let row = &mut self.rows[index];
        let before = row.size();
        row.is_touched = true;
        change(row);
        if row.version.is_none() {
            row.version = Some(Version::new(
                self.id.time(),
                self.id.tiebreaker().wrapping_add(self.changed),
            ));
            self.changed += 1;
        }
        if let Some((entry, version)) = row.entry.as_mut().zip(row.version) {
            entry.version = version;
        }
        let (after, written) = (row.size(), &mut self.written);
        written.overhead_bytes =
            written.overhead_bytes + after.overhead_bytes - before.overhead_bytes;
        written.value_bytes = written.value_bytes + after.value_bytes - before.value_bytes;
        written.heap_bytes = written.heap_bytes + after.heap_bytes - before.heap_bytes;
    }

    fn index(&self, key: &Key) -> usize {
        match &self.rows[..] {
            [only] if only.key == *key => 0,
            rows => rows
                .binary_search_by(|row| row.key.cmp(key))
                .expect("key should be declared"),
        }
    }
}

impl Timer {
    fn new(limit: Elapsed) -> Timer {
        Timer {
            limit,
            started: None,
            untimed_bytes: 0,
            has_expired: false,
        }
    }

    fn advance(&mut self, work_bytes: usize, clock: fn() -> Elapsed) {
        self.untimed_bytes = self.untimed_bytes.saturating_add(work_bytes);
        if self.untimed_bytes >= UNTIMED_BYTES_MAX {
            let now = clock();
            self.has_expired = now
                .since(*self.started.get_or_insert(now))
                .exceeds(self.limit);
            self.untimed_bytes = 0;
        }
    }
}

impl Row {
    pub(crate) fn new((key, entry): (Key, Option<Entry>)) -> Row {
        let delta = Some(Delta {
            base: entry.as_ref().map(|entry| entry.version),
            splices: Vec::new(),
        });
        Row {
            key,
            entry,
            version: None,
            delta,
            spliced_bytes: 0,
            events: Events::default(),
            is_touched: false,
        }
    }

    /// Adds to the delta, unless the value is better replicated whole.
    fn track(&mut self, splices: impl IntoIterator<Item = Splice>) {
        let length = self.entry.as_ref().map_or(0, |entry| entry.value.len());
        if let Some(delta) = &mut self.delta {
            for splice in splices {
                self.spliced_bytes += splice.value_bytes();
                delta.splices.push(splice);
            }
        }
        self.delta.take_if(|delta| {
            length <= WHOLE_BYTES_MAX
                || delta.splices.len()
                    > SPLICES_MAX.clamp(length / WHOLE_BYTES_MAX, length / (4 * SPLICE_BYTES))
        });
    }

    /// The space that the row takes in a record, and on the heap. A string counts whole, because
    /// each change copies it.
    fn size(&self) -> ReplySize {
        if self.version.is_none() {
            return ReplySize::default();
        }

        let content_type = self
            .entry
            .as_ref()
            .and_then(|entry| entry.content_type.as_ref());
        let overhead_bytes = WRITE_BYTES
            + self.key.as_bytes().len()
            + content_type.map_or(0, |text| ContentType::as_str(text).len())
            + self
                .delta
                .as_ref()
                .map_or(0, |delta| SPLICE_BYTES * delta.splices.len());

        let bytes = self.entry.as_ref().map_or(0, |entry| entry.value.len());
        match (&self.entry, &self.delta) {
            // A tree shares all but the changed leaves with its stored version.
            (
                Some(Entry {
                    value: Value::Tree(_),
                    ..
                }),
                Some(delta),
            ) => ReplySize {
                overhead_bytes,
                value_bytes: bytes.min(self.spliced_bytes),
                heap_bytes: bytes
                    .min(self.spliced_bytes + delta.splices.len() * Sequence::LEAF_BYTES_MAX),
            },
            _ => ReplySize {
                overhead_bytes,
                value_bytes: bytes,
                heap_bytes: bytes,
            },
        }
    }
}

/// Returns whether `delta` is a shorter way to send the value of `entry`.
pub(crate) fn is_shorter(delta: &Delta, entry: Option<&Entry>) -> bool {
    let value_bytes = entry.map_or(0, |entry| entry.value.len());
    delta.value_bytes() + SPLICE_BYTES * delta.splices.len() + WHOLE_BYTES_MAX < value_bytes
}

/// Sorts rows by key, and removes duplicates.
#[inline]
fn sort(rows: &mut SmallVec<Row, 1>) {
    rows.sort_unstable_by(|left, right| left.key.cmp(&right.key));
    rows.dedup_by(|left, right| left.key == right.key);
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use crate::testing::Keyspace;

    #[test]
    fn small_change_to_a_large_value_is_a_small_delta() {
        let mut keyspace = Keyspace::default();
        keyspace.expect(&format!("HSET hash a 1 long {} z 2 => 3", "v".repeat(2000)));
        for number in 0..300 {
            keyspace.expect(&format!("ZADD zset 1 m{number} => 1"));
        }

        for line in [
            "SETRANGE text 2000 x",
            "APPEND text y",
            "SETRANGE text 7 z",
            "EXPIRE text 9",
            "HSET hash z 22 a 11 new 3",
            "HINCRBY hash a 1",
            "HDEL hash z a",
            "ZADD zset 5 m7",
            "ZPOPMIN zset",
        ] {
            let bytes = keyspace.writes(line)[0]
                .delta
                .as_ref()
                .map(shoal_types::Delta::value_bytes);
            assert!(bytes.is_some_and(|bytes| bytes < 40), "{line}: {bytes:?}");
        }
    }

    #[test]
    fn keys_of_one_request_get_distinct_versions() {
        let writes = Keyspace::default().writes("MSET a 1 b 2 a 3");
        let versions: Vec<_> = writes
            .into_iter()
            .map(|write| write.entry.unwrap().version)
            .collect();
        assert_matches!(versions[..], [one, other] if one != other && one.time() == other.time());
    }
}
