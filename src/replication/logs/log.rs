//! The end of a slot's log: its position, and the *backlog* of records that another replica may
//! still lack.
//!
//! Invariant: the backlog holds consecutive records, and ends at the position.

use std::ops::RangeInclusive;
use std::sync::Arc;

use smallvec::SmallVec;

use super::message::{Change, Lane, Payload, Record};
use crate::Position;

/// A larger record travels on the bulk lane.
const SMALL_RECORD_BYTES_MAX: usize = 64 << 10;
/// The capacities, in records, that an empty backlog keeps. A slot with fewer writes in flight is
/// not busy enough to keep an allocation in the CPU's cache.
const SPARE_RECORDS: RangeInclusive<usize> = 8..=32;

#[derive(Clone, Debug, Hash)]
pub(super) struct Log<P: Payload> {
    /// The position just before the backlog.
    trimmed: Position,
    position: Position,
    backlog: SmallVec<Arc<Record<P>>, 2>,
    /// The sequence number of the last large record.
    last_large: u64,
}

impl<P: Payload> Log<P> {
    pub(super) fn at(position: Position) -> Self {
        Log {
            trimmed: position,
            position,
            backlog: SmallVec::new(),
            last_large: 0,
        }
    }

    pub(super) fn position(&self) -> Position {
        self.position
    }

    pub(super) fn end(&self) -> u64 {
        self.position().sequence
    }

    pub(super) fn trimmed(&self) -> u64 {
        self.trimmed.sequence
    }

    pub(super) fn is_empty(&self) -> bool {
        self.backlog.is_empty()
    }

    /// Appends a record, and returns the memory that it takes.
    pub(super) fn push(&mut self, record: Arc<Record<P>>) -> usize {
        let bytes = bytes(&record);
        if bytes > SMALL_RECORD_BYTES_MAX {
            self.last_large = record.position.sequence;
        }
        self.position = record.position;
        self.backlog.push(record);
        bytes
    }

    /// Drops the records up to a sequence number, and returns the memory that they took.
    pub(super) fn trim(&mut self, sequence: u64) -> usize {
        let mut freed = 0;
        let count = self
            .backlog
            .iter()
            .take_while(|record| record.position.sequence <= sequence)
            .count();
        for record in self.backlog.drain(..count) {
            freed += bytes(&record);
            self.trimmed = record.position;
        }
        if self.is_empty() && !SPARE_RECORDS.contains(&self.backlog.capacity()) {
            self.backlog = SmallVec::new();
        }
        freed
    }

    /// Returns the backlog's records after the sequence number `after`, up to and including `last`.
    pub(super) fn between(&self, after: u64, last: u64) -> impl Iterator<Item = &Arc<Record<P>>> {
        let later = self
            .backlog
            .iter()
            .skip(after.saturating_sub(self.trimmed()) as usize);
        later.take_while(move |record| record.position.sequence <= last)
    }

    /// Returns whether a client has changed a key after the sequence number `after`, as far as the
    /// backlog shows.
    pub(super) fn has_write_after(&self, after: u64) -> bool {
        self.between(after, self.end())
            .any(|record| record.completion.is_some() && !matches!(record.change, Change::None))
    }

    /// Returns the lane for a member that has the log up to `sequence`.
    pub(super) fn lane(&self, sequence: u64) -> Lane {
        if sequence < self.last_large {
            Lane::Bulk
        } else {
            Lane::Small
        }
    }

    pub(super) fn epoch_ends(&self) -> SmallVec<Position, 2> {
        let mut ends = SmallVec::<Position, 2>::from([self.trimmed]);
        for record in &self.backlog {
            ends.retain(|end| end.epoch != record.position.epoch);
            ends.push(record.position);
        }
        ends
    }
}

fn bytes<P: Payload>(record: &Record<P>) -> usize {
    let change = match &record.change {
        Change::None | Change::Restart | Change::End(..) => 0,
        Change::Prepare(intent) => {
            size_of_val(&**intent)
                + size_of_val(&intent.locks[..])
                + intent.effects.as_ref().map_or(0, P::effects_bytes)
        }
        Change::Effects(effects) => P::effects_bytes(effects),
        Change::Remove(key) => P::key_bytes(key),
        Change::Purge(keys) => size_of_val(&keys[..]),
    };
    size_of::<Record<P>>()
        + change
        + record
            .completion
            .as_ref()
            .map_or(0, |done| P::reply_bytes(&done.reply))
}
