//! The payload of the checker: a store of two keys in each slot, and the operations of clients.
//!
//! Beside its value, each key carries the evidence that the invariants need. The protocol never
//! sees it.

use shoal_replication::logs::{Change, Chunk, Cursor, Record, Write};
use shoal_replication::transaction::{CommitId, Intent, Mode, Verdict};
use shoal_replication::{Epoch, Payload, Position};
use shoal_types::{Demand, Slot};

use crate::set::Set;
use crate::transaction::op_of;

pub(crate) const KEYS_PER_SLOT: u8 = 2;
pub(crate) const KEYS: usize = 4;
/// What the effects of a write count for in a backlog. Everything else is small by comparison.
pub(crate) const EFFECTS_BYTES: usize = 10_000;
/// The number of the write that fills the store before a schedule begins. Those of clients are
/// lower.
pub(crate) const INITIAL: u8 = 7;

pub(crate) fn slot_of(key: u8) -> Slot {
    Slot::new((key / KEYS_PER_SLOT).into()).expect("a small number")
}

pub(crate) fn keys_of(slot: Slot) -> Set {
    (0..KEYS_PER_SLOT)
        .map(|key| slot.index() as u8 * KEYS_PER_SLOT + key)
        .collect()
}

/// A client's operation on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Op {
    Set(u8),
    /// Changes nothing if the key is absent.
    Del(u8),
    /// Replicated as a delta.
    Incr(u8),
    /// `SET … NX`.
    Lock(u8),
    /// Deletes all keys of the key's slot.
    Flush(u8),
    /// A flush whose scope has only this key.
    Clear(u8),
    /// Reports whether the key exists, as a page of `SCAN` does.
    Scan(u8),
    /// A transaction that increments two keys in two slots.
    Transfer(u8, u8),
    /// A transaction that reads them.
    Audit(u8, u8),
}

impl Op {
    pub(crate) fn key(self) -> u8 {
        let (Op::Set(key)
        | Op::Del(key)
        | Op::Incr(key)
        | Op::Lock(key)
        | Op::Flush(key)
        | Op::Clear(key)
        | Op::Scan(key)
        | Op::Transfer(key, _)
        | Op::Audit(key, _)) = self;
        key
    }

    pub(crate) fn keys(self) -> Set {
        match self {
            Op::Flush(key) => keys_of(slot_of(key)),
            Op::Transfer(one, other) | Op::Audit(one, other) => Set::of(one).union(Set::of(other)),
            _ => Set::of(self.key()),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Value {
    /// Absent because of a loss.
    #[default]
    Lost,
    /// Deleted, evicted or expired.
    Absent,
    Present {
        writer: u8,
        count: u8,
    },
}

impl Value {
    pub(crate) fn count(self) -> u8 {
        if let Value::Present { count, .. } = self {
            count
        } else {
            0
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Entry {
    pub(crate) value: Value,
    /// The record that wrote the value. A retry in another epoch writes the same value with another
    /// version.
    version: Position,
    /// The value that the primary had at this replica's position.
    pub(crate) expected: Value,
    /// The writes that have changed the key.
    pub(crate) writes: Set,
    pub(crate) has_repeat: bool,
    /// Whether a transaction has overwritten a change that it had not read.
    pub(crate) has_lost_update: bool,
    /// The last epoch in which the slot has lost all of its replicas.
    pub(crate) restarted_in: Epoch,
}

impl Entry {
    pub(crate) fn digest(self) -> Digest {
        (self.value.count() > 0).then_some(self.version)
    }
}

/// The version of the one key in a range, if it exists.
pub(crate) type Digest = Option<Position>;

#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Effects {
    /// `None` if an entry is only sent again.
    writer: Option<u8>,
    keys: Set,
    /// For a delta, the value to which it applies.
    base: Option<Value>,
    /// For a transaction, the entry that it has read.
    read: Option<Entry>,
    value: Value,
    is_flush: bool,
}

#[derive(Clone, Copy, Debug, Default, Hash)]
pub(crate) struct Reply {
    pub(crate) has_changed: bool,
    pub(crate) count: u8,
    /// Whether the operation has read a value that was superseded by then.
    pub(crate) is_stale: bool,
    pub(crate) verdict: Option<Verdict>,
}

#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Store([Entry; KEYS]);

impl Payload for Store {
    type Name = u8;
    type Key = u8;
    type Effects = Effects;
    type Reply = Reply;
    type Digest = Digest;
    /// One entry, and whether its value is omitted because it equals the digest.
    type Entries = (Entry, bool);

    fn replaced_keys(effects: &Effects) -> impl Iterator<Item = u8> {
        effects
            .keys
            .iter()
            .filter(|_| effects.base.is_none() && !effects.is_flush)
    }

    fn is_flush(effects: &Effects) -> bool {
        effects.is_flush
    }

    /// The transaction still counts among the key's writes.
    fn trim(effects: &mut Effects, _: &Effects) {
        effects.read = None;
        effects.value = Value::Absent;
    }

    fn reply_of(verdict: Verdict) -> Reply {
        Reply {
            verdict: Some(verdict),
            ..Reply::default()
        }
    }

    fn key_bytes(_: &u8) -> usize {
        1
    }

    fn effects_bytes(_: &Effects) -> usize {
        EFFECTS_BYTES
    }

    fn reply_bytes(_: &Reply) -> usize {
        1
    }
}

impl Store {
    pub(crate) fn entry(&self, key: u8) -> Entry {
        self.0[usize::from(key)]
    }

    pub(crate) fn run(&self, writer: u8, op: Op) -> Write<Store> {
        let old = self.entry(op.key()).value;
        let exists = old.count() > 0;
        let (base, new) = match op {
            Op::Incr(_) if exists => (
                Some(old),
                Some(Value::Present {
                    writer,
                    count: old.count() + 1,
                }),
            ),
            Op::Lock(_) if exists => (None, None),
            Op::Set(_) | Op::Incr(_) | Op::Lock(_) => {
                (None, Some(Value::Present { writer, count: 1 }))
            }
            Op::Del(_) if exists => (None, Some(Value::Absent)),
            Op::Flush(_) | Op::Clear(_) => (None, Some(Value::Absent)),
            Op::Del(_) | Op::Scan(_) => (None, None),
            Op::Transfer(..) | Op::Audit(..) => {
                unreachable!("a transaction runs at its coordinator")
            }
        };

        Write {
            effects: new.map(|value| Effects {
                writer: Some(writer),
                keys: op.keys(),
                base,
                read: None,
                value,
                is_flush: matches!(op, Op::Flush(_) | Op::Clear(_)),
            }),
            demand: Demand {
                bytes: new.is_some_and(|value| value.count() > 0).into(),
                removes: false,
            },
            reply: Reply {
                has_changed: new.is_some(),
                count: new.unwrap_or(old).count(),
                ..Reply::default()
            },
        }
    }

    pub(crate) fn apply(&mut self, slot: Slot, record: &Record<Store>) {
        for key in keys_of(slot).iter() {
            let entry = &mut self.0[usize::from(key)];
            match &record.change {
                Change::Effects(effects) if effects.keys.has(key) => {
                    let is_absent = |read: Entry| read.value.count() + entry.expected.count() == 0;
                    entry.has_lost_update |= effects
                        .read
                        .is_some_and(|read| read.writes != entry.writes && !is_absent(read));

                    let has_base = effects.base.is_none_or(|base| base == entry.value);
                    entry.value = if has_base {
                        effects.value
                    } else {
                        Value::Absent
                    };
                    entry.expected = effects.value;
                    entry.version = record.position;
                    if let Some(writer) = effects.writer {
                        entry.has_repeat |= entry.writes.has(writer);
                        entry.writes.insert(writer);
                    }
                }
                Change::Remove(removed) if *removed == key => {
                    entry.value = Value::Absent;
                    entry.expected = Value::Absent;
                }
                Change::Restart => {
                    *entry = Entry {
                        restarted_in: record.position.epoch,
                        ..Entry::default()
                    };
                }
                Change::Purge(keys) if keys.contains(&key) => {
                    *entry = Entry {
                        restarted_in: entry.restarted_in,
                        ..Entry::default()
                    };
                }
                _ => {}
            }
        }
    }

    pub(crate) fn evict(&mut self, key: u8) {
        self.0[usize::from(key)].value = Value::Absent;
    }

    /// Takes the entries of a slot from a file. An eviction that was pending is now final.
    pub(crate) fn load(&mut self, slot: Slot, saved: &Store) {
        for key in keys_of(slot).iter() {
            let entry = saved.entry(key);
            self.0[usize::from(key)] = Entry {
                expected: entry.value,
                ..entry
            };
        }
    }

    /// Counts a slot that has begun in `epoch` without any row as one that has lost its replicas.
    pub(crate) fn mark_if_new(&mut self, slot: Slot, epoch: Epoch) {
        let keys = keys_of(slot);
        if keys.iter().all(|key| self.entry(key) == Entry::default()) {
            for key in keys.iter() {
                self.0[usize::from(key)].restarted_in = epoch;
            }
        }
    }

    /// Returns the whole entry if a client has written it, which stands for recent use.
    pub(crate) fn restore(&self, key: u8) -> Option<Effects> {
        let value = self.entry(key).value;
        let is_used = matches!(value, Value::Present { writer, .. } if writer != INITIAL);
        is_used.then_some(Effects {
            writer: None,
            keys: Set::of(key),
            base: None,
            read: None,
            value,
            is_flush: false,
        })
    }

    pub(crate) fn digest(&self, slot: Slot, cursor: Cursor) -> Digest {
        self.0[place(slot, cursor)].digest()
    }

    pub(crate) fn chunk(&self, slot: Slot, cursor: Cursor, digest: Digest) -> Chunk<Store> {
        let entry = self.0[place(slot, cursor)];
        let next = Some(cursor.from + 1).filter(|next| *next < KEYS_PER_SLOT.into());
        Chunk {
            cursor,
            next,
            entries: (
                entry,
                digest.is_some() && digest == self.digest(slot, cursor),
            ),
        }
    }

    pub(crate) fn install(&mut self, slot: Slot, chunk: &Chunk<Store>) {
        let (entry, is_omitted) = chunk.entries;
        let own = &mut self.0[place(slot, chunk.cursor)];
        *own = if is_omitted {
            Entry {
                value: own.value,
                ..entry
            }
        } else {
            entry
        };
    }
}

/// Returns one slot's part of an [`Op::Transfer`].
pub(crate) fn intent(commit: CommitId, key: u8, read: Entry) -> Intent<Store> {
    let writer = op_of(commit.id);
    let value = Value::Present {
        writer,
        count: read.value.count() + 1,
    };
    Intent {
        commit,
        locks: [(key, Mode::Exclusive)].into(),
        effects: Some(Effects {
            writer: Some(writer),
            keys: Set::of(key),
            base: None,
            read: Some(read),
            value,
            is_flush: false,
        }),
        added_bytes: 1,
    }
}

fn place(slot: Slot, cursor: Cursor) -> usize {
    slot.index() * usize::from(KEYS_PER_SLOT) + cursor.from as usize
}
