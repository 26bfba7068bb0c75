//! The contents of transfers (rule 8).

use shoal_replication::Instance;
use shoal_replication::logs::{Chunk, Cursor};
use shoal_store::{Listed, ShardGuard, cost_of};
use shoal_types::{Moment, Position, Slot, UptimeMs, is_injected};

use crate::payload::{Cache, Digest, Entries, fingerprint};
use crate::pieces::{PIECE_BYTES, Piece, Prefixes, Wanted, is_split};

/// A chunk of this size takes no further entry. A larger collection is sent in pieces.
pub(crate) const CHUNK_BYTES: usize = PIECE_BYTES[0];
/// If two replicas differ by less about an entry's last use, that is only the delay of messages.
const MISSED_USE_MS: u64 = 250;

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
