//! Tells `Control` what it takes for this node to store another slot, and how much room it has for
//! writes (rule 9).
//!
//! Invariant: a chunk takes more than free memory only after `Control` knows that memory is short,
//! and has kept its transfer.

use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use shoal_replication::logs::Chunk;
use shoal_replication::views::{Input, Memory};
use shoal_store::{ShardGuard, cost_of};
use shoal_types::{Room, Slot, UptimeMs};

use crate::context::Context;
use crate::payload::Cache;
use crate::pieces::Prefixes;

/// A store has no free memory for this long after a chunk has not fit.
const SHORTAGE_MS: u64 = 5000;
/// If the shortage still exists after that, the next chunk shows it within this time.
const RETRY_MS: u64 = 2000;
/// Less new room than this is reported by the next tick, so that a queue at the limit does not cause
/// a report for each push and pop.
const FREED_BYTES_MIN: usize = 64 << 10;

/// What `Control` knows of this node's memory.
pub(crate) struct MemoryState {
    context: Arc<Context>,
    state: Mutex<Reported>,
    room: RwLock<Room>,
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
            room: RwLock::default(),
        }
    }

    /// The caller must have locked no shard.
    pub(crate) fn measure(&self) {
        let Context { store, clock, .. } = &*self.context;
        self.report_room(&store.lock(0));

        let mut state = self.state.lock();
        let memory = if clock.uptime_ms() < state.shortage.1 {
            state.shortage.0
        } else if store.is_nearly_full() {
            Memory::Evicting
        } else {
            Memory::Free
        };
        self.report(&mut state, memory);
    }

    /// Reports a large change of the room at once, because the store has to take every record until
    /// the primaries know.
    pub(crate) fn check_room(&self, shard: &ShardGuard<'_>) {
        let (room, reported) = (shard.room_for_records(), *self.room.read());
        let has_freed = reported.is_far_below(room) && room.bytes >= FREED_BYTES_MIN;
        if room.is_far_below(reported) || has_freed {
            self.report_room(shard);
        }
    }

    /// Returns whether a shard may install a chunk. If not, it must ignore the chunk, which is then
    /// fetched again.
    pub(crate) fn admits(
        &self,
        slot: Slot,
        chunk: &Chunk<Cache>,
        shard: &ShardGuard<'_>,
        prefixes: &Prefixes,
        now: UptimeMs,
    ) -> bool {
        let needed = self.memory_for(chunk, shard, prefixes);
        if needed == Memory::Free {
            return true;
        }
        if needed >= Memory::Tight && !chunk.entries.pieces.is_empty() {
            self.context.tell(Input::LargeKey(slot));
        }

        let state = &mut *self.state.lock();
        if needed >= state.memory && state.memory != Memory::Exhausted {
            state.shortage = (needed, now + SHORTAGE_MS);
            self.report(state, needed);
        }
        state.memory != Memory::Exhausted && state.is_considered
    }

    /// Returns whether the entries that cannot be evicted leave no room for a repair.
    pub(crate) fn is_tight(&self) -> bool {
        self.state.lock().memory >= Memory::Tight
    }

    /// Returns what the last transfers have needed. It holds while they are being tried again.
    pub(crate) fn recent_shortage(&self) -> Memory {
        let (memory, until) = self.state.lock().shortage;
        if self.context.clock.uptime_ms() < until + RETRY_MS {
            memory
        } else {
            Memory::Free
        }
    }

    pub(crate) fn set_considered(&self, memory: Memory) {
        let mut state = self.state.lock();
        state.is_considered = state.memory == memory;
    }

    /// Returns what it takes to install a chunk. The first piece of a collection stands for all of
    /// it, less the stale copy that it replaces.
    fn memory_for(
        &self,
        chunk: &Chunk<Cache>,
        shard: &ShardGuard<'_>,
        prefixes: &Prefixes,
    ) -> Memory {
        let policy = self.context.store.policy();
        let mut bytes = 0;
        let mut protected_bytes = 0;

        for (key, entry, _) in &chunk.entries.new {
            let cost = cost_of(key, entry);
            bytes += cost;
            if !policy.evicts(entry.expiry.is_some()) {
                protected_bytes += cost;
            }
        }
        for piece in &chunk.entries.pieces {
            let stale = shard.base(&piece.key);
            let stale_bytes = stale.map_or(0, |stale| cost_of(&piece.key, &stale));
            let cost = piece.cost.saturating_sub(stale_bytes);
            bytes += cost.saturating_sub(piece.arrived_cost());
            if !policy.evicts(piece.entry.expiry.is_some()) {
                protected_bytes += cost.saturating_sub(prefixes.cost_of(&piece.key));
            }
        }

        if protected_bytes > shard.room_with_reserve() {
            Memory::Exhausted
        } else if protected_bytes > shard.room_for_repair() {
            Memory::Tight
        } else if bytes > shard.free_bytes() {
            Memory::Evicting
        } else {
            Memory::Free
        }
    }

    fn report(&self, state: &mut Reported, memory: Memory) {
        if state.memory != memory {
            state.memory = memory;
            state.is_considered = false;
            self.context.tell(Input::Memory(memory));
        }
    }

    /// The room is measured under the lock, so that the last report is the latest.
    fn report_room(&self, shard: &ShardGuard<'_>) {
        let mut reported = self.room.write();
        let room = shard.room_for_records();
        if std::mem::replace(&mut *reported, room) != room {
            self.context.tell(Input::Room(room));
        }
    }
}
