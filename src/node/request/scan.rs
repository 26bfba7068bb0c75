//! Lists and counts keys. The coordinator queries each slot's primary. A key that the primary has evicted can
//! still be readable on another owner. So if the primary has evicted entries from a slot, the coordinator
//! queries the slot's other owners too.
//!
//! A scan keeps no state in the cluster: each page starts at a position that the caller supplies.
//!
//! Invariant: a key that exists throughout the scan is listed exactly once, even if the ring changes. To
//! avoid skipping keys, a primary refuses to list a slot in which it may be missing writes.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::route::Backoff;
use crate::link::SILENCE_TIMEOUT;
use crate::node::error::unexpected;
use crate::node::message::{Refusal, Reply, Request};
use crate::node::{Node, NodeError};
use crate::ring::Ring;
use crate::runtime::block_in_place;
use crate::store::Sweep;
use crate::types::{Database, Filter, Listing, NodeId, Position, Scope, Slot, SlotSet};

/// The maximum time that a node spends scanning its store for one page. When the time runs out, the node
/// returns a partial page.
const PAGE_TIME_MAX: Duration = Duration::from_millis(50);
/// A store with at most this many entries is scanned without a time limit. Redis lists a small database in one
/// page, and tests of applications rely on that, even when the process is preempted.
const UNTIMED_ENTRIES_MAX: usize = 64;
/// How long a scan runs before it yields to other tasks. The scan holds no store lock while it yields.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// The maximum number of keys in a reply that can be merged directly on the async task. A larger reply is
/// merged in `block_in_place`, so that it does not stall other tasks.
const INLINE_KEYS_MAX: usize = 2048;
/// The page size for counting keys by scanning, when the per-database counters cannot be used.
const COUNTED_KEYS_PER_PAGE: usize = 20_000;
/// The maximum number of entries that a node checks for expiration before it counts its keys. Checking this
/// many takes about a millisecond. If the store has more entries, the count can include expired keys.
const COUNT_VISITS_MAX: usize = 16_384;

impl Node {
    /// Lists up to `keys_max` keys that match the filter, starting at the position `first`. A partial or
    /// empty page does not mean that the scan is finished.
    ///
    /// # Errors
    /// Returns [`NodeError::Joining`] if this node has not joined the cluster yet, or
    /// [`NodeError::ForwardFailed`] if no node can serve one of the slots.
    pub async fn scan(
        &self,
        filter: &Filter,
        first: Position,
        keys_max: usize,
    ) -> Result<Listing, NodeError> {
        let deadline = self.deadline();
        self.check_admitted(deadline).await?;
        let mut backoff = Backoff::until(deadline);
        loop {
            let page = gather_page(self, filter, Listing::new(first, keys_max), deadline).await;
            if page.is_ok() || !backoff.wait().await {
                return page;
            }
        }
    }

    /// Counts the keys in `slots` that belong to `scope`. If the scope is a whole database, uses the owners'
    /// key counters. Any other scope requires a scan.
    ///
    /// As in Redis, the counters may include some expired keys. Owners evict independently, so their counts
    /// for a slot can differ. The highest count is used.
    ///
    /// # Errors
    /// Same as [`Node::scan`].
    pub async fn count(&self, scope: Scope, slots: SlotSet) -> Result<u64, NodeError> {
        let deadline = self.deadline();
        self.check_admitted(deadline).await?;
        let mut backoff = Backoff::until(deadline);
        while scope.as_database().is_some() {
            match gather_counts(self, &scope, &slots, deadline).await {
                Ok(Some(keys)) => return Ok(keys),
                Ok(None) => break,
                Err(_) if backoff.wait().await => {}
                Err(error) => return Err(error),
            }
        }
        let (filter, mut next, mut keys) = (Filter { slots, ..scope.into() }, Some(Position::START), 0);
        while let Some(first) = next {
            let page = self.scan(&filter, first, COUNTED_KEYS_PER_PAGE).await?;
            (next, keys) = (page.end(), keys + page.len() as u64);
        }
        Ok(keys)
    }

    /// Returns, for each database, its number of keys in `slots` and the number of those with a TTL, as the
    /// primaries count them. Returns `None` if a primary does not know them, or does not respond in time.
    pub async fn totals(&self, slots: &SlotSet) -> Option<Vec<[u64; 2]>> {
        let deadline = Instant::now() + SILENCE_TIMEOUT;
        let query = async |(member, slots): (NodeId, SlotSet)| match member == *self.id() {
            true => Ok(totals(self, &slots)),
            false => self.call(&member, &Request::Totals(slots), deadline).await,
        };
        let mut sums = vec![[0; 2]; Database::COUNT.into()];
        for reply in try_join_all(by_owner(&self.ring(), slots, true).into_iter().map(query)).await.ok()? {
            let Reply::Totals(Some(totals)) = reply else { return None };
            sums.as_flattened_mut()
                .iter_mut()
                .zip(totals.as_flattened())
                .for_each(|(sum, keys)| *sum += keys);
        }
        Some(sums)
    }
}

/// Queries the owners for their keys and merges the replies into `page`.
async fn gather_page(
    node: &Node,
    filter: &Filter,
    mut page: Listing,
    deadline: Instant,
) -> Result<Listing, NodeError> {
    let (ring, first) = (node.ring(), page.first());
    let (keys_max, mut slots) = (page.keys_max().try_into().unwrap_or(u32::MAX), filter.slots.clone());
    for is_primary in [true, false] {
        let query = async |(member, slots): (NodeId, SlotSet)| {
            let filter = Filter { slots, ..filter.clone() };
            let reply = match member == *node.id() {
                true => list(node, &filter, first, keys_max, is_primary).await,
                false => {
                    node.call(&member, &Request::Keys { filter, first, keys_max, is_primary }, deadline)
                        .await?
                }
            };
            Ok::<_, NodeError>((member, reply))
        };
        let replies = try_join_all(by_owner(&ring, &slots, is_primary).into_iter().map(query)).await?;
        slots = SlotSet::empty();
        for (member, reply) in replies {
            let is_long = matches!(&reply, Reply::Keys { lengths, .. } if lengths.len() > INLINE_KEYS_MAX);
            let merge = || merge_reply(&member, reply, &mut page);
            slots.add(&if is_long { block_in_place(merge) } else { merge() }?);
        }
        let within = slots_between(first, page.end());
        slots.retain(|slot| within.contains(&slot.index()));
    }
    Ok(page)
}

/// Adds up the owners' key counters. Returns `None` if an owner's counters still include keys that were
/// flushed but not yet freed.
async fn gather_counts(
    node: &Node,
    scope: &Scope,
    slots: &SlotSet,
    deadline: Instant,
) -> Result<Option<u64>, NodeError> {
    let (ring, mut slots, mut counts) = (node.ring(), slots.clone(), vec![0; Slot::COUNT.into()]);
    for is_primary in [true, false] {
        let query = async |(member, slots): (NodeId, SlotSet)| {
            let request = Request::Count { scope: scope.clone(), slots: slots.clone(), is_primary };
            let reply = match member == *node.id() {
                true => count(node, scope, &slots, is_primary),
                false => node.call(&member, &request, deadline).await?,
            };
            match reply {
                Reply::Counted { keys, evicted } => Ok((slots, keys, evicted)),
                Reply::Refused(refusal) => Err(refusal.into()),
                other => Err(unexpected(&member, &other)),
            }
        };
        let replies = try_join_all(by_owner(&ring, &slots, is_primary).into_iter().map(query)).await?;
        slots = SlotSet::empty();
        for (counted, keys, evicted) in replies {
            let Some(keys) = keys else { return Ok(None) };
            counted
                .iter()
                .zip(keys)
                .for_each(|(slot, keys)| counts[slot.index()] = keys.max(counts[slot.index()]));
            slots.add(&evicted);
        }
    }
    Ok(Some(counts.into_iter().map(u64::from).sum()))
}

/// Groups the slots by owner. If `is_primary` is set, lists each slot under its primary. Otherwise, lists
/// each slot under all of its owners except the primary.
fn by_owner(ring: &Ring, slots: &SlotSet, is_primary: bool) -> Vec<(NodeId, SlotSet)> {
    let mut shares = vec![SlotSet::empty(); ring.members().len()];
    for slot in slots.iter() {
        let (primary, others) = ring.owner_indices(slot).split_at_checked(1).unwrap_or_default();
        let owners = if is_primary { primary } else { others };
        owners.iter().for_each(|owner| shares[usize::from(*owner)].insert(slot));
    }
    ring.members().iter().cloned().zip(shares).filter(|(_, slots)| !slots.is_empty()).collect()
}

/// Returns the range of slot numbers that overlap the scan positions `first..end`.
fn slots_between(first: Position, end: Option<Position>) -> Range<usize> {
    let end = end.map(|end| end.slot() + usize::from(Position::first_of(end.slot()) != Some(end)));
    first.slot()..end.unwrap_or(Slot::COUNT.into())
}

/// Returns whether this node can serve all of `slots` locally.
fn can_serve(node: &Node, mut slots: impl Iterator<Item = Slot>) -> bool {
    let (placement, now) = (node.ownership.placement(), node.clock.uptime_ms());
    node.lifecycle.is_admitted()
        && node.ownership.is_current(&placement, now)
        && slots.all(|slot| placement.has_read_leases(slot, now))
}

/// Handles [`Request::Count`].
pub(crate) fn count(node: &Node, scope: &Scope, slots: &SlotSet, is_primary: bool) -> Reply {
    if is_primary && !can_serve(node, slots.iter()) {
        return Reply::Refused(Refusal::NotSynced);
    }
    node.local.store.sweep(Sweep::All, COUNT_VISITS_MAX, node.clock.uptime_ms());
    let keys = scope.as_database().and_then(|database| node.local.store.count(database, slots));
    Reply::Counted { keys, evicted: node.local.store.evicted_slots().intersection(slots) }
}

/// Handles [`Request::Totals`].
pub(crate) fn totals(node: &Node, slots: &SlotSet) -> Reply {
    Reply::Totals(node.local.store.totals(slots).filter(|_| can_serve(node, slots.iter())).map(Vec::from))
}

/// Handles [`Request::Keys`] by listing one page from the local store.
pub(crate) async fn list(
    node: &Node,
    filter: &Filter,
    first: Position,
    keys_max: u32,
    is_primary: bool,
) -> Reply {
    // Yield first, so that the scan does not delay other requests from the same peer. A request handler runs
    // on the connection's task until its first yield.
    tokio::task::yield_now().await;
    // The coordinator merges the replies of all N members into one page of `keys_max` keys. Excess keys must
    // be read again for the next page, so each primary aims for a little less than 1/N of a page.
    let (keys_max, members) = (keys_max as usize, node.ring().members().len().max(1));
    let wanted = if is_primary { (keys_max - keys_max / 8).div_ceil(members).max(1) } else { usize::MAX };
    let (at, page) = (first.next_in(&filter.slots), Listing::new(first, keys_max));
    let mut scan =
        Scan { node, filter, is_primary, wanted, span: wanted, at, until: at, candidates: Vec::new(), page };
    let started = Instant::now();
    loop {
        // After each time slice, sleep for as long as the slice took. Keep holding `scanning` during the
        // sleep, so that all scans together use at most half of one CPU.
        let mut owed = node.scanning.lock().await;
        let slice_started = Instant::now();
        let mut has_more = scan.step(started);
        while has_more == Ok(true) && slice_started.elapsed() < TIME_SLICE {
            has_more = scan.step(started);
        }
        *owed += slice_started.elapsed();
        if *owed >= TIME_SLICE {
            sleep(std::mem::take(&mut *owed)).await;
        }
        match has_more {
            Ok(true) => {}
            Ok(false) => break,
            Err(refusal) => return Reply::Refused(refusal),
        }
    }
    let (page, within) = (&scan.page, slots_between(first, scan.page.end()));
    let listed: SlotSet = filter.slots.within(within).collect();
    // Check again that this node can serve the slots locally. Another node may have taken over a slot during
    // the scan.
    if is_primary && !can_serve(node, listed.iter()) {
        return Reply::Refused(Refusal::NotSynced);
    }
    to_reply(page, node.local.store.evicted_slots().intersection(&listed))
}

/// The state of a scan of the local store for one page.
struct Scan<'a> {
    node: &'a Node,
    filter: &'a Filter,
    is_primary: bool,
    /// The target number of keys for the page.
    wanted: usize,
    /// The minimum number of records in the next range of slots that the scan reads. Doubles after each
    /// range, to speed up scans in which few keys match.
    span: usize,
    /// The next position to read, or `None` at the end of the store.
    at: Option<Position>,
    /// The end of the current range, or `None` if the range extends to the end of the store.
    until: Option<Position>,
    /// The keys that were read but not yet matched against the pattern, in descending order of position.
    candidates: Vec<(Position, Box<[u8]>)>,
    page: Listing,
}

impl Scan<'_> {
    /// Matches one candidate key against the pattern. If no candidate is left, reads more keys from the store
    /// instead. Returns `false` once the page is complete.
    fn step(&mut self, started: Instant) -> Result<bool, Refusal> {
        if let Some((position, key)) = self.candidates.pop() {
            if self.filter.matches_pattern(&key) {
                self.page.add_at(position, key);
            }
        } else if let Some(at) = self.at {
            self.read_list(at)?;
        }
        let Some(next) = self.candidates.last().map(|(position, _)| *position).or(self.at) else {
            return Ok(false);
        };
        let is_range_done = self.candidates.is_empty() && self.until.is_some_and(|until| next >= until);
        let has_enough = is_range_done && 2 * self.page.len() >= self.wanted;
        let is_late =
            || started.elapsed() > PAGE_TIME_MAX && self.node.local.store.len() > UNTIMED_ENTRIES_MAX;
        if next > self.page.first() && (has_enough || is_late()) {
            self.page.end_at(next);
        }
        Ok(self.page.end().is_none_or(|end| next < end))
    }

    fn read_list(&mut self, at: Position) -> Result<(), Refusal> {
        let (store, slots) = (&self.node.local.store, &self.filter.slots);
        if self.until.is_some_and(|until| at >= until) {
            self.until = store.position_after(at, slots, self.span);
            self.span = self.span.saturating_mul(2);
            if self.is_primary && !can_serve(self.node, slots.within(slots_between(at, self.until))) {
                return Err(Refusal::NotSynced);
            }
        }
        let (candidates, now) = (&mut self.candidates, self.node.clock.uptime_ms());
        self.at = store.keys_at((at, self.until), self.filter, now, |position, key| {
            candidates.push((position, key.into()));
        });
        candidates.sort_unstable_by_key(|(position, _)| std::cmp::Reverse(*position));
        if self.filter.pattern.is_none() {
            candidates.drain(..).rev().for_each(|(position, key)| self.page.add_at(position, key));
        }
        Ok(())
    }
}

/// Encodes a page as a reply.
fn to_reply(page: &Listing, evicted: SlotSet) -> Reply {
    let lengths = page.keys().map(|key| key.len() as u16).collect();
    let text = page.keys().collect::<Vec<_>>().concat();
    Reply::Keys { text: text.into(), lengths, end: page.end(), evicted }
}

/// Adds the keys in a member's reply to `page`. Returns the slots in which the member has evicted entries.
fn merge_reply(member: &NodeId, reply: Reply, page: &mut Listing) -> Result<SlotSet, NodeError> {
    let (text, lengths, end, evicted) = match reply {
        Reply::Keys { text, lengths, end, evicted } => (text, lengths, end, evicted),
        Reply::Refused(refusal) => return Err(refusal.into()),
        other => return Err(unexpected(member, &other)),
    };
    end.into_iter().for_each(|end| page.end_at(end));
    let mut rest = &text[..];
    for length in lengths {
        let key = rest.split_off(..usize::from(length));
        let key = key.ok_or_else(|| NodeError::DecodeFailed(format!("truncated key list from {member}")))?;
        page.add(Slot::of(key), key);
    }
    Ok(evicted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_round_trips_through_wire_format() {
        let member = NodeId::parse("n1").unwrap();
        let mut page = Listing::new(Position::START, 2);
        for key in ["a", "\u{1f41f}", "abc"] {
            page.add(Slot::of(key.as_bytes()), key.as_bytes());
        }
        let mut decoded = Listing::new(Position::START, 3);
        merge_reply(&member, to_reply(&page, SlotSet::empty()), &mut decoded).unwrap();
        assert!(decoded.keys().eq(page.keys()) && decoded.end() == page.end() && page.end().is_some());
        let truncated =
            Reply::Keys { text: "abc".into(), lengths: vec![3, 1], end: None, evicted: SlotSet::empty() };
        assert!(merge_reply(&member, truncated, &mut decoded).is_err());
    }
}
