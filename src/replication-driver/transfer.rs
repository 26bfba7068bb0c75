//! The contents of transfers (rule 8), and the state of the memory that they depend on (rule 9).
//!
//! Invariant: a chunk evicts nothing before `Control` knows that memory is short, and has kept its
//! transfer.

use std::sync::Arc;

use parking_lot::Mutex;
use shoal_replication::Instance;
use shoal_replication::control::{Input, Memory};
use shoal_replication::logs::{Chunk, Cursor};
use shoal_store::{Listed, ShardGuard, cost_of};
use shoal_types::{Moment, Position, Slot, UptimeMs, is_injected};

use crate::context::Context;
use crate::payload::{Cache, Digest, Entries, fingerprint};
use crate::pieces::{PIECE_BYTES, Piece, Prefixes, Wanted, is_split};

/// A chunk of this size takes no further entry. A larger collection is sent in pieces.
pub(crate) const CHUNK_BYTES: usize = PIECE_BYTES[0];
/// If two replicas differ by less about an entry's last use, that is only the delay of messages.
const MISSED_USE_MS: u64 = 250;
/// The last `1 / RESERVED_SHARE` of the budget does not count as free. If repair took it, the next
/// writes would evict, or fail if they cannot.
const RESERVED_SHARE: usize = 8;
/// A store has no free memory for this long after a chunk has not fit.
const SHORTAGE_MS: u64 = 5000;

/// A learner's request for a chunk.
pub(crate) struct Fetch {
    pub(crate) slot: Slot,
    pub(crate) learner: Instance,
    pub(crate) cursor: Cursor,
    pub(crate) digest: Digest,
}

/// Returns the position in `slot` for [`Cursor::from`].
pub(crate) fn start(slot: Slot, from: u64) -> Position {
    let within = Position::new(from).filter(|position| position.slot() == slot.index());
    within
        .or(Position::first_of(slot.index()))
        .expect("a slot should have a first position")
}

pub(crate) fn digest(
    store: &mut ShardGuard<'_>,
    prefixes: &Prefixes,
    slot: Slot,
    cursor: Cursor,
    now: UptimeMs,
) -> Digest {
    let (listed, end) = store.page(start(slot, cursor.from), now);
    let mut present = Vec::from_iter(
        listed
            .iter()
            .map(|entry| fingerprint(entry.key.position(), entry.version)),
    );
    present.sort_unstable();
    Digest {
        present,
        end,
        prefixes: prefixes.wanted(slot),
    }
}

pub(crate) fn read(store: &mut ShardGuard<'_>, fetch: &Fetch, now: UptimeMs) -> Chunk<Cache> {
    let (listed, end) = store.page(start(fetch.slot, fetch.cursor.from), now);
    let mut end = end.into_iter().chain(fetch.digest.end).min();
    let mut entries = Box::<Entries>::default();
    let mut bytes = 0;
    let mut last = None;

    for Listed {
        key,
        version,
        idle_ms,
    } in listed
    {
        let position = key.position();
        if end.is_some_and(|end| position >= end) {
            break;
        }

        // A cursor cannot point between two keys with the same position.
        if bytes >= CHUNK_BYTES && last < Some(position) {
            end = Some(position);
        } else if fetch
            .digest
            .present
            .binary_search(&fingerprint(position, version))
            .is_ok()
        {
            entries.kept.push((fingerprint(position, version), idle_ms));
        } else if let Some(entry) = store.peek(&key, now) {
            bytes += cost_of(&key, &entry);
            last = Some(position);
            if !is_split(&entry) {
                entries.new.push((key, entry, idle_ms));
            } else {
                let wanted = fetch
                    .digest
                    .prefixes
                    .iter()
                    .find(|(other, _)| *other == key)
                    .map_or(Wanted::FIRST, |(_, wanted)| *wanted);
                entries
                    .pieces
                    .push(Piece::new(key, &entry, idle_ms, wanted));
            }
        }
    }

    entries.kept.sort_unstable();
    Chunk {
        cursor: fetch.cursor,
        next: end.map(u64::from),
        entries,
    }
}

/// Replaces the pieces of a chunk with their entries. If one is incomplete, the chunk ends before
/// it instead. Those of an entry larger than `bytes_max` remain.
pub(crate) fn assemble(
    store: &mut ShardGuard<'_>,
    prefixes: &mut Prefixes,
    chunk: &mut Chunk<Cache>,
    bytes_max: usize,
) {
    for piece in chunk
        .entries
        .pieces
        .extract_if(.., |piece| piece.cost <= bytes_max)
    {
        // A record may have brought the whole value. One that is replaced often would otherwise
        // never arrive.
        let stored = store
            .base(&piece.key)
            .filter(|stored| stored.version == piece.entry.version);
        match stored.or_else(|| prefixes.add(&piece)) {
            Some(entry) => chunk.entries.new.push((piece.key, entry, piece.idle_ms)),
            None => chunk.next = Some(piece.key.position().into()),
        }
    }
    store.set_partial(prefixes.memory_bytes());
}

pub(crate) fn install(store: &mut ShardGuard<'_>, slot: Slot, chunk: &Chunk<Cache>, now: UptimeMs) {
    let first = start(slot, chunk.cursor.from);
    let kept = &chunk.entries.kept;
    let kept_idle_ms = |position, version| {
        let index = kept
            .binary_search_by_key(&fingerprint(position, version), |(print, _)| *print)
            .ok()?;
        Some(kept[index].1)
    };

    store.retain(
        first,
        chunk.next.map(|next| start(slot, next)),
        |_, position, version| {
            kept_idle_ms(position, version).is_some() || is_injected("chunk-keeps-keys")
        },
    );

    // This node has missed the reads of the entries that it keeps, and would evict hot ones first.
    for own in if kept.is_empty() {
        Vec::new()
    } else {
        store.page(first, now).0
    } {
        if let Some(idle_ms) = kept_idle_ms(own.key.position(), own.version)
            && own.idle_ms.saturating_sub(idle_ms) > MISSED_USE_MS
            && let Some(entry) = store.peek(&own.key, now)
        {
            store.put(&own.key, &entry, false, Moment::from(now) - idle_ms, now);
        }
    }

    for (key, entry, idle_ms) in &chunk.entries.new {
        store.put(key, entry, false, Moment::from(now) - *idle_ms, now);
    }
}

/// Returns the memory that a chunk's entries and pieces take in a store.
pub(crate) fn cost(chunk: &Chunk<Cache>) -> usize {
    chunk
        .entries
        .iter()
        .map(|(key, entry)| cost_of(key, entry))
        .sum()
}

/// Tells `Control` what it takes for this node to store more.
pub(crate) struct MemoryState {
    context: Arc<Context>,
    state: Mutex<Reported>,
}

struct Reported {
    memory: Memory,
    /// Whether the shards have the commands that follow from `memory`.
    is_considered: bool,
    /// What the last chunk that did not fit has shown, and until when that counts.
    shortage: (Memory, UptimeMs),
}

impl MemoryState {
    pub(crate) fn new(context: Arc<Context>) -> MemoryState {
        let state = Reported {
            memory: Memory::Free,
            is_considered: true,
            shortage: (Memory::Free, UptimeMs::default()),
        };
        MemoryState {
            context,
            state: Mutex::new(state),
        }
    }

    /// The caller must have locked no shard.
    pub(crate) fn measure(&self) {
        let Context { store, clock, .. } = &*self.context;
        let is_full = store.is_overfull();
        let is_short = store.bytes() > store.bytes_max() - store.bytes_max() / RESERVED_SHARE;
        let mut state = self.state.lock();
        let memory = if clock.uptime_ms() < state.shortage.1 {
            state.shortage.0
        } else if is_short {
            Memory::Evicting
        } else {
            Memory::Free
        };
        self.report(&mut state, with_writes(memory, is_full));
    }

    /// Reports a full store at once, because it has to take every record until the primaries know.
    pub(crate) fn check_full(&self, store: &ShardGuard<'_>) {
        if store.is_overfull() {
            let state = &mut *self.state.lock();
            self.report(state, with_writes(state.memory, true));
        }
    }

    /// Returns whether a shard may install a chunk. If not, it must ignore the chunk, which is then
    /// fetched again.
    pub(crate) fn admits(
        &self,
        chunk: &Chunk<Cache>,
        shard: &ShardGuard<'_>,
        now: UptimeMs,
    ) -> bool {
        let reserved = self.context.store.bytes_max() / RESERVED_SHARE;
        let policy = self.context.store.policy();

        let whole = chunk
            .entries
            .new
            .iter()
            .map(|(key, entry, _)| (entry, cost_of(key, entry)));
        let costs = whole.chain(
            chunk
                .entries
                .pieces
                .iter()
                .map(|piece| (&piece.entry, piece.cost)),
        );
        let arrived: usize = chunk.entries.pieces.iter().map(Piece::arrived_cost).sum();

        let protected = costs
            .clone()
            .filter(|(entry, _)| !policy.evicts(entry.expiry.is_some()));
        let needed = if protected.map(|(_, cost)| cost).sum::<usize>() > shard.protected_room() {
            Memory::Exhausted
        } else if costs
            .map(|(_, cost)| cost)
            .sum::<usize>()
            .saturating_sub(arrived)
            > shard.free_bytes().saturating_sub(reserved)
        {
            Memory::Evicting
        } else {
            return true;
        };

        let state = &mut *self.state.lock();
        if let Memory::Free | Memory::Evicting | Memory::Tight = state.memory {
            state.shortage = (needed, now + SHORTAGE_MS);
            self.report(state, with_writes(needed, state.memory.refuses_writes()));
        }
        matches!(state.memory, Memory::Evicting | Memory::Tight) && state.is_considered
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        matches!(self.state.lock().memory, Memory::Exhausted | Memory::Full)
    }

    pub(crate) fn set_considered(&self, memory: Memory) {
        let mut state = self.state.lock();
        state.is_considered = state.memory == memory;
    }

    fn report(&self, state: &mut Reported, memory: Memory) {
        if state.memory != memory {
            state.memory = memory;
            state.is_considered = false;
            self.context.tell(Input::Memory(memory));
        }
    }
}

/// Returns the state of a node that has this `room` for slots, and may be too full for writes.
fn with_writes(room: Memory, is_full: bool) -> Memory {
    match room {
        _ if !is_full => room,
        Memory::Exhausted | Memory::Full => Memory::Full,
        Memory::Free | Memory::Evicting | Memory::Tight => Memory::Tight,
    }
}
