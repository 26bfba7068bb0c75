//! Turns the replicas of a stopped node into packets, and those back into replicas (rule 12).
//!
//! Invariant: a loaded entry is no replica before [`Loaded::restore`], which hides those of all
//! other slots.

use std::collections::BTreeMap;
use std::iter;

use serde::{Deserialize, Serialize};
use shoal_link::{Packet, PacketError};
use shoal_replication::Row;
use shoal_replication::control::Input;
use shoal_replication::logs::Saved;
use shoal_replication::restart::{Rejection, Restore};
use shoal_store::{Listed, ShardGuard, Store, cost_of};
use shoal_types::{Entry, Key, Moment, Slot, SlotSet, UptimeMs};

use crate::Replicas;
use crate::payload::Cache;
use crate::pieces::{Piece, Prefixes, is_split};
use crate::transfer::{self, CHUNK_BYTES};

/// What a packet of a file contains. The order of variants and fields defines the file's format.
#[derive(Debug, Serialize, Deserialize)]
pub enum SavedRecord {
    /// An entry, with the milliseconds since its last use.
    Entry(Key, Entry, u64),
    /// The next elements of a large collection.
    Piece(Box<Piece>),
    /// Follows the last entry of its slot, so a slot without it is incomplete.
    Replica(Box<SavedReplica>),
}

/// All that a member has of a slot, except for the entries.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedReplica {
    pub(crate) slot: Slot,
    pub(crate) state: Saved<Cache>,
    /// See [`Entries::version_time`](crate::payload::Entries::version_time).
    pub(crate) version_time: u64,
}

/// The state of a node that no longer votes or acknowledges.
pub struct Stopped {
    /// The row of each slot.
    pub rows: Vec<Option<Row>>,
    /// Those of which this node is the primary come first. If the files of all nodes are cut short,
    /// they then have different slots.
    replicas: Vec<SavedReplica>,
}

/// The slots of a file that are in the store.
pub struct Loaded {
    replicas: BTreeMap<Slot, SavedReplica>,
    prefixes: Prefixes,
    /// The slots whose entries cannot be evicted, and do not fit.
    skipped: SlotSet,
    /// Whether the entries come from a store with this policy, and no more memory. They then count as
    /// fitting, although their hash tables may now take a little more.
    pub has_fit_before: bool,
}

/// What has become of the saved slots.
#[derive(Debug, Default)]
pub struct Restored {
    /// The number of slots that are replicas again.
    pub restored: usize,
    /// The number of those that do not fit.
    pub skipped: usize,
    /// The reason of each other slot that was loaded.
    pub rejected: Vec<Rejection>,
}

impl Replicas {
    /// Calls no election from now on, because this node has left the cluster.
    pub fn exit(&self) {
        self.context.tell(Input::Exit);
    }

    /// Gives up the slot table and all replicas. Returns `None` if this node has never joined. The
    /// tasks of [`Replicas::start`] must have ended, or they would free the entries.
    pub fn stop(&self) -> Option<Stopped> {
        let rows = self.control.stop()?.into_rows();
        let saved = self.slots.iter();
        let mut replicas = Vec::from_iter(saved.filter_map(|slot| self.lock(slot, 0).save(slot)));
        replicas.sort_by_key(|replica| {
            let row = rows[replica.slot.index()].as_ref();
            row.is_none_or(|row| row.primary() != self.me())
        });
        Some(Stopped { rows, replicas })
    }
}

impl Stopped {
    /// Returns the number of replicas.
    pub fn slots(&self) -> usize {
        self.replicas.len()
    }

    /// Encodes the replicas as of `now`. Each packet comes with the number of slots that it
    /// completes.
    pub fn into_packets(
        self,
        store: &Store,
        now: UptimeMs,
    ) -> impl Iterator<Item = (Packet, usize)> {
        let mut records = self.replicas.into_iter().flat_map(move |replica| {
            entries(store, replica.slot, now).chain([SavedRecord::Replica(Box::new(replica))])
        });

        iter::from_fn(move || {
            let mut packet = Packet::new(now);
            let mut slots = 0;
            while packet.len() < CHUNK_BYTES
                && let Some(record) = records.next()
            {
                slots += usize::from(matches!(record, SavedRecord::Replica(_)));
                packet.push(&record);
            }
            (!packet.is_empty()).then_some((packet, slots))
        })
    }
}

impl Default for Loaded {
    fn default() -> Loaded {
        Loaded {
            replicas: BTreeMap::new(),
            prefixes: Prefixes::default(),
            skipped: SlotSet::empty(),
            has_fit_before: false,
        }
    }
}

impl Loaded {
    /// Returns the number of slots that have been read to their end.
    pub fn slots(&self) -> usize {
        self.replicas.len()
    }

    /// Puts the entries of the next packet into the store, which evicts by their last use. Their
    /// idle times count from `saved_at`.
    ///
    /// # Errors
    /// See [`PacketError`]. Nothing has changed.
    pub fn add(
        &mut self,
        store: &Store,
        packet: Packet,
        saved_at: Moment,
        now: UptimeMs,
    ) -> Result<(), PacketError> {
        for record in packet.decode()? {
            match record {
                SavedRecord::Entry(key, entry, idle_ms) => {
                    self.put(store, &key, &entry, saved_at - idle_ms, now);
                }
                SavedRecord::Piece(piece)
                    if !self.fits(store, &piece.key, &piece.entry, piece.cost) =>
                {
                    self.skip(store, piece.key.slot());
                }
                SavedRecord::Piece(piece) if self.is_dropped(store, &piece) => {}
                SavedRecord::Piece(piece) => {
                    if let Some(entry) = self.add_piece(store, &piece, now) {
                        self.put(store, &piece.key, &entry, saved_at - piece.idle_ms, now);
                    }
                }
                SavedRecord::Replica(replica) => _ = self.replicas.insert(replica.slot, *replica),
            }
        }
        Ok(())
    }

    /// Returns what [`Loaded::restore`] will make of the slots.
    pub fn outcome(&self, restore: &Restore) -> Restored {
        let mut outcome = Restored::default();
        for (slot, saved) in &self.replicas {
            match restore.check(*slot, &saved.state) {
                Ok(()) if self.skipped.contains(*slot) => outcome.skipped += 1,
                Ok(()) => outcome.restored += 1,
                Err(rejection) => outcome.rejected.push(rejection),
            }
        }
        outcome
    }

    /// Makes replicas of the slots that `restore` accepts, and deletes the entries of all others.
    /// Call this just before [`Replicas::join`].
    pub fn restore(mut self, replicas: &Replicas, restore: &Restore) {
        for (slot, row) in restore.rows() {
            replicas.context.tell(Input::Row(slot, row));
        }

        for slot in Slot::all() {
            let mut shard = replicas.lock(slot, 0);
            if let Some(saved) = self.replicas.remove(&slot)
                && restore.check(slot, &saved.state).is_ok()
                && !self.skipped.contains(slot)
            {
                shard.restore(saved);
            }
            shard.free(slot);
        }
    }

    /// Returns the collection once it is complete. Until then, its elements displace other entries.
    fn add_piece(&mut self, store: &Store, piece: &Piece, now: UptimeMs) -> Option<Entry> {
        let entry = self.prefixes.add(piece);
        self.prefixes
            .retain(|key| *key == piece.key && entry.is_none());
        lock(store, piece.key.slot()).set_partial(self.prefixes.memory_bytes());
        store.finish_writes(now, drop);
        entry
    }

    fn put(&mut self, store: &Store, key: &Key, entry: &Entry, used_at: Moment, now: UptimeMs) {
        if entry.is_expired(now) || self.skipped.contains(key.slot()) {
            return;
        }

        if !self.fits(store, key, entry, cost_of(key, entry)) {
            return self.skip(store, key.slot());
        }
        lock(store, key.slot()).put(key, entry, false, used_at, now);
        store.finish_writes(now, drop);
    }

    /// Returns whether an entry of that `cost` may be evicted, or has room.
    fn fits(&self, store: &Store, key: &Key, entry: &Entry, cost: usize) -> bool {
        self.has_fit_before
            || !is_protected(store, entry)
            || cost <= lock(store, key.slot()).room_with_reserve()
    }

    /// Returns whether the collection would not stay in the store.
    fn is_dropped(&self, store: &Store, piece: &Piece) -> bool {
        self.skipped.contains(piece.key.slot())
            || piece.cost > store.bytes_max() && !is_protected(store, &piece.entry)
    }

    /// Gives up a slot, because an entry that may not be evicted does not fit.
    fn skip(&mut self, store: &Store, slot: Slot) {
        self.skipped.insert(slot);
        lock(store, slot).clear(slot);
    }
}

fn is_protected(store: &Store, entry: &Entry) -> bool {
    !store.policy().evicts(entry.expiry.is_some())
}

/// Returns the records for the live entries of a slot. It reads one LRU list at a time.
fn entries(store: &Store, slot: Slot, now: UptimeMs) -> impl Iterator<Item = SavedRecord> {
    let page = move |from| lock(store, slot).page(from, now);
    let first = page(transfer::start(slot, 0));
    let pages = iter::successors(Some(first), move |(_, next)| next.map(page));

    let listed = pages.flat_map(|(listed, _)| listed);
    listed.flat_map(move |Listed { key, idle_ms, .. }| {
        let entry = lock(store, slot).peek(&key, now);
        let (whole, pieces) = match entry {
            Some(entry) if is_split(&entry) => (None, Some(Piece::split(key, entry, idle_ms))),
            entry => (
                entry.map(|entry| SavedRecord::Entry(key, entry, idle_ms)),
                None,
            ),
        };
        let pieces = pieces.into_iter().flatten();
        whole
            .into_iter()
            .chain(pieces.map(|piece| SavedRecord::Piece(Box::new(piece))))
    })
}

fn lock(store: &Store, slot: Slot) -> ShardGuard<'_> {
    store.lock(store.shard_of(slot))
}
