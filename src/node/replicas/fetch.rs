//! Fetches the records that a primary needs for a commit but may not have, because it has evicted them or
//! because a former owner has not handed them off yet. Also finds the stale records that the primary counts as
//! deleted, but that an owner would report as conflicts until it is synced.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use futures_util::stream::{self, StreamExt};
use tokio::time::Instant;

use super::read_repair::{Query, Replies};
use super::replicate::BATCH_LIMITS;
use crate::link::{ItemSize, into_batches};
use crate::node::leases::placement::Placement;
use crate::node::repair::low_water;
use crate::node::{Node, NodeError};
use crate::store::Held;
use crate::types::{Key, Record, Slot, Version, is_injected};

/// The maximum number of keys that are queried concurrently.
const CONCURRENT_MAX: usize = 128;
/// With more keys than this to fetch in one slot, one query first finds those that exist anywhere.
const UNFILTERED_MAX: usize = 16;

/// What a primary has learned about the keys of its commits.
#[derive(Default)]
pub(crate) struct Fetched {
    /// The slots in which another node may have a newer record.
    pub(crate) unknown: BTreeSet<Slot>,
    /// By slot, the records on other nodes that count as deleted, because they may be stale.
    pub(crate) ignored: BTreeMap<Slot, Ignored>,
}

/// The version of each key's ignored record.
pub(crate) type Ignored = HashMap<Key, Version>;

/// Makes sure that this primary has the newest record of each key.
pub(crate) async fn missing<'a>(node: &Node, keys: impl Iterator<Item = &'a Key>) -> Fetched {
    let (placement, now) = (node.ownership.placement_full(), node.clock.uptime_ms());
    let (mut fetched, mut wanted) = (Fetched::default(), BTreeMap::<Slot, BTreeMap<&[u8], &Key>>::new());
    let is_syncing = !node.ownership.inspect(|state| state.out_of_sync.is_empty());
    let may_be_stale_elsewhere = |key| {
        is_syncing
            && matches!(node.local.store.held(key, now), Held::Nothing { low_water_mark: Some(_), .. })
            && !is_injected("forgotten-is-absent")
    };
    let mut previous = None;
    for key in keys.filter(|key| previous.replace(*key) != Some(key)) {
        let slot = key.slot();
        if placement.ring.primary(slot) != Some(node.id())
            || !node.ownership.holds_all_leases(&placement, slot, now)
        {
            // Otherwise, a lease could arrive just before the commit, which would then skip the fetch.
            fetched.unknown.insert(slot);
        } else if !placement.is_synced(slot)
            || node.local.store.may_have_evicted(key, now)
            || may_be_stale_elsewhere(key)
        {
            wanted.entry(slot).or_default().insert(key.as_bytes(), key);
        }
    }
    if !wanted.is_empty() {
        // Boxed to keep the fast path's future small.
        Box::pin(fetch_all(node, &placement, wanted, &mut fetched)).await;
    }
    fetched
}

async fn fetch_all(
    node: &Node,
    placement: &Placement,
    wanted: BTreeMap<Slot, BTreeMap<&[u8], &Key>>,
    Fetched { unknown, ignored }: &mut Fetched,
) {
    let mut fetches = Vec::new();
    for (slot, keys) in wanted {
        let (mut keys, is_synced): (Vec<&Key>, _) = (keys.into_values().collect(), placement.is_synced(slot));
        if is_synced && keys.len() > UNFILTERED_MAX {
            keys = held_elsewhere(node, placement, slot, keys).await.unwrap_or_else(|_| {
                unknown.insert(slot);
                Vec::new()
            });
        }
        fetches.extend(keys.into_iter().map(|key| (key, is_synced)));
    }
    // A large value takes a while. A call to a silent node fails much sooner.
    let deadline = Instant::now() + node.config.request_timeout / 2;
    let fetches: Vec<_> =
        fetches.into_iter().map(|(key, is_synced)| fetch(node, key, is_synced, deadline)).collect();
    for (key, is_unknown, version) in stream::iter(fetches).buffered(CONCURRENT_MAX).collect::<Vec<_>>().await
    {
        unknown.extend(is_unknown.then_some(key.slot()));
        if let Some(version) = version.filter(|_| !is_injected("ignored-is-unseen")) {
            ignored.entry(key.slot()).or_default().insert(key.clone(), version);
        }
    }
}

/// Returns the keys of `slot` that have a value on another owner.
async fn held_elsewhere<'a>(
    node: &Node,
    placement: &Placement,
    slot: Slot,
    keys: Vec<&'a Key>,
) -> Result<Vec<&'a Key>, NodeError> {
    let mut found = Vec::new();
    for batch in into_batches(keys, BATCH_LIMITS, ItemSize::of) {
        for owner in placement.ring.owners(slot).skip(1) {
            let keys = batch.iter().copied().cloned().collect();
            let held = low_water::ask_held(node, owner, keys, None, node.deadline()).await?;
            found.extend(held.into_iter().filter_map(|(index, _)| batch.get(index as usize)));
        }
    }
    Ok(found)
}

/// Stores the newest record of `key` locally. Returns the key, whether another node may have a newer record, and
/// the newest version that was ignored.
async fn fetch<'a>(
    node: &Node,
    key: &'a Key,
    is_synced: bool,
    deadline: Instant,
) -> (&'a Key, bool, Option<Version>) {
    let found = match is_synced {
        true => node.query_other_owners(Query::record(key), (node.id(), None), deadline).await,
        false => node.query_owners(Query::record(key), deadline).await,
    };
    let is_known = if is_synced { found.has_all_owners() } else { found.is_conclusive() };
    if let Some(version) = found.ignored_at(node.id()) {
        node.local.store.discard(key, version);
    }
    found.newest_for(key, node.id()).into_iter().for_each(|item| _ = node.receive(&item));
    // The store rejects an entry when it is out of memory. It also rejects it as possibly stale after a recent
    // eviction or tombstone purge in the slot.
    let is_stored = match found.newest() {
        Some((_, Record::Entry(entry))) => {
            node.local.has_version_or_newer(key, entry.version, node.clock.uptime_ms())
        }
        _ => true,
    };
    let others = found.responses.iter().filter(|(member, _)| member != node.id());
    (
        key,
        !is_known || !is_stored || found.has_unconfirmed(),
        others.filter_map(|(member, _)| found.ignored_at(member)).max(),
    )
}

/// Queries every node that may hold each of `keys`, and returns the responses in the same order.
pub(crate) async fn query_all<'a>(node: &Node, keys: impl Iterator<Item = &'a Key>) -> Vec<Replies> {
    let deadline = node.deadline();
    let queries: Vec<_> = keys.map(|key| node.query_owners(Query::record(key), deadline)).collect();
    stream::iter(queries).buffered(CONCURRENT_MAX).collect().await
}
