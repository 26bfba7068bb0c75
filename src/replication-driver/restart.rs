//! Turns the replicas of a stopped node into packets, and those back into replicas.
//!
//! Invariant: a loaded entry is no replica before [`Loaded::inherit`], which frees those of all
//! other slots.

use std::collections::BTreeMap;
use std::iter;

use serde::{Deserialize, Serialize};
use shoal_link::{Packet, PacketError};
use shoal_replication::Epoch;
use shoal_replication::format1::{self, History};
use shoal_replication::logs::Saved;
use shoal_replication::views::{Header, Import};
use shoal_store::{Listed, ShardGuard, Store, cost_of};
use shoal_types::{Entry, Key, Moment, Slot, SlotSet, UptimeMs};

use crate::Replicas;
use crate::payload::Cache;
use crate::pieces::{Piece, Prefixes, is_split};
use crate::transfer::{self, CHUNK_BYTES};

/// The format of a file.
#[derive(Clone, Copy)]
pub enum Format {
    /// See [`format1`].
    First,
    /// The one that this release writes.
    Current,
}

/// What a packet of a file contains. The order of variants and fields defines the file's format.
#[derive(Debug, Serialize, Deserialize)]
pub enum SavedRecord<S = Saved<Cache>> {
    /// An entry, with the milliseconds since its last use.
    Entry(Key, Entry, u64),
    /// The next elements of a large collection.
    Piece(Box<Piece>),
    /// Follows the last entry of its slot, so a slot without it is incomplete.
    Replica(Box<SavedReplica<S>>),
}

/// All that a member has of a slot, except for the entries.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedReplica<S = Saved<Cache>> {
    pub(crate) slot: Slot,
    pub(crate) state: S,
    /// See [`Entries::version_time`](crate::payload::Entries::version_time).
    pub(crate) version_time: u64,
}

/// The replicas of a node that no longer votes or acknowledges.
pub struct Stopped {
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
    /// For a file of format 1, the history of each replica.
    histories: BTreeMap<Slot, History>,
    /// Whether the entries come from a store with this policy, and no more memory. They then count as
    /// fitting, although their hash tables may now take a little more.
    pub has_fit_before: bool,
}

impl Replicas {
    /// Gives up the vote and all replicas. Also returns the header of the file, and the time before
    /// which no heir may find that. Returns `None` if this node has not voted. The tasks of
    /// [`Replicas::start`] must have ended, or they would free the entries.
    pub fn stop(&self) -> Option<(Header, UptimeMs, Stopped)> {
        let (header, leases_end) = self.views.save()?;
        let saved = self.slots.iter();
        let mut replicas = Vec::from_iter(saved.filter_map(|slot| self.lock(slot, 0).save(slot)));
        // A file that is cut short then has whole groups.
        replicas.sort_by_cached_key(|replica| {
            let row = self.row(replica.slot);
            row.map(|row| (row.primary() != self.me(), row.isr))
        });
        Some((header, leases_end, Stopped { replicas }))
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
            histories: BTreeMap::new(),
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
        (packet, format): (Packet, Format),
        saved_at: Moment,
        now: UptimeMs,
    ) -> Result<(), PacketError> {
        let records = match format {
            Format::Current => packet.decode()?,
            Format::First => {
                let records = packet.decode()?.into_iter();
                records.map(|record| self.migrate(record)).collect()
            }
        };

        for record in records {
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

    /// Returns the epoch of each replica that fits.
    pub fn epochs(&self) -> BTreeMap<Slot, Epoch> {
        let replicas = self.replicas.iter();
        let whole = replicas.filter(|(slot, _)| !self.skipped.contains(**slot));
        whole
            .map(|(slot, saved)| (*slot, saved.state.epoch()))
            .collect()
    }

    /// Drops the replicas for which the files of an `import` do not vouch, and returns their slots.
    pub fn retain_vouched(&mut self, import: &Import) -> Vec<Slot> {
        let is_vouched = |slot: &Slot| import.vouches(*slot, &self.histories[slot]);
        let dropped = self.replicas.extract_if(.., |slot, _| !is_vouched(slot));
        dropped.map(|(slot, _)| slot).collect()
    }

    /// Makes the stopped replicas of an heir, deletes all other entries, and returns the epochs for
    /// [`Views::begin`](crate::Views::begin).
    pub fn inherit(mut self, replicas: &Replicas) -> BTreeMap<Slot, Epoch> {
        let mut epochs = BTreeMap::new();
        for slot in Slot::all() {
            let mut shard = replicas.lock(slot, 0);
            if let Some(saved) = self.replicas.remove(&slot)
                && !self.skipped.contains(slot)
            {
                epochs.insert(slot, shard.inherit(saved));
            }
            shard.free(slot);
        }
        epochs
    }

    fn migrate(&mut self, record: SavedRecord<format1::Saved<Cache>>) -> SavedRecord {
        match record {
            SavedRecord::Entry(key, entry, idle_ms) => SavedRecord::Entry(key, entry, idle_ms),
            SavedRecord::Piece(piece) => SavedRecord::Piece(piece),
            SavedRecord::Replica(old) => {
                let (state, history) = old.state.migrate();
                self.histories.insert(old.slot, history);
                SavedRecord::Replica(Box::new(SavedReplica {
                    slot: old.slot,
                    state,
                    version_time: old.version_time,
                }))
            }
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
