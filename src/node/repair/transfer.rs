//! Transfers records to a member. A transfer, called an *offer*, has two steps:
//! 1. This node sends a list of keys and versions, and the member replies with the ones that it needs.
//! 2. This node sends those records in batches.
//!
//! Both steps include each key's last access time, so that both nodes evict keys in the same order. If the
//! member's store is full, it declines any entry that would immediately be the first in line for eviction.
//!
//! Invariant: one bad record never blocks the rest of its batch. If the member rejects a batch, this node
//! bisects the batch until it finds the bad record, and skips that record. A failure to reach the member does
//! not count as a rejection.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use crate::link::{Batch, BatchLimits, ItemSize, LinkError, into_batches};
use crate::node::error::unexpected;
use crate::node::message::{Item, Origin, Reply, Request};
use crate::node::replicas::replicate::{IN_FLIGHT_MS, ReplicateResult};
use crate::node::{Node, NodeError};
use crate::store::{Held, Summary};
use crate::types::{Key, Moment, NodeId, Record, Slot, SlotSet, Tombstone, UptimeMs, Version};

/// The size limits of one batch. A batch does not yield, so it should take no longer than the clients' CPU quantum.
/// Otherwise, sync gets most of a busy worker.
pub(crate) const BATCH_LIMITS: BatchLimits = BatchLimits { items: 256, value_bytes: 1 << 20 };
/// The maximum transfer rate to one member, in bytes per second. Only the values are counted.
const BYTES_PER_SECOND: f64 = (64 << 20) as f64;
/// The base timeout for sending a batch. It is extended by the time needed to transfer the batch's values at
/// [`BYTES_PER_SECOND_MIN`].
pub(crate) const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
const BYTES_PER_SECOND_MIN: f64 = (4 << 20) as f64;

/// An upper bound on the encoded size of an [`Offered`], excluding the bytes of its key.
const OFFERED_BYTES: usize = 32;

/// The key and metadata of a record that is offered to a member. The value is not included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offered {
    key: Key,
    version: Version,
    /// The milliseconds since the key was last written or read.
    idle_ms: u64,
    is_live: bool,
}

/// Why records are offered to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The member may have missed writes. It requests both missing records and newer versions.
    Sync,
    /// The member may have older versions of the records. It requests only records that replace an older
    /// version, not records that it is missing.
    Scrub,
    /// The records were recently read on this node, so the member should treat them as recently used.
    Recency,
}

/// The result of a record transfer to a member; see [`Node::offer`].
#[derive(Default)]
pub(crate) struct OfferResult {
    /// Why the transfer ended early, if the member could not be reached.
    pub(crate) error: Option<NodeError>,
    /// The slots in which this node could not find out which records the member needs, because the request
    /// failed.
    pub(crate) unanswered: SlotSet,
    /// The slots in which the member requested a record, but did not acknowledge it.
    pub(crate) undelivered: SlotSet,
    /// The slots in which the member rejected a record as possibly stale. The member may have evicted or
    /// purged a newer version of the key.
    pub(crate) doubtful: SlotSet,
    /// The number of entries (not tombstones) that the member rejected as possibly stale.
    pub(crate) doubtful_entries: usize,
    /// The number of records that the member acknowledged.
    pub(crate) transferred: usize,
}

impl Node {
    /// Sends a sync request to a member, with the batch timeout.
    pub(crate) async fn sync_call(&self, member: &NodeId, request: &Request) -> Result<Reply, LinkError> {
        self.call(member, request, Instant::now() + BATCH_TIMEOUT).await
    }

    /// Offers `records` to `member` in order, and sends the ones that it requests.
    pub(crate) async fn offer(&self, member: &NodeId, records: &[Summary], purpose: Purpose) -> OfferResult {
        let mut offer = Offer { node: self, member, purpose, result: OfferResult::default() };
        for records in chunk_summaries(records) {
            if let Err(error) = offer.offer_chunk(&records).await {
                return OfferResult { error: Some(error), ..offer.result };
            }
        }
        offer.result
    }
}

/// Splits `records` into chunks that each fit in one request.
pub(crate) fn chunk_summaries(records: &[Summary]) -> SmallVec<[Vec<&Summary>; 1]> {
    into_batches(records, BATCH_LIMITS, |record| {
        ItemSize::at_most(OFFERED_BYTES + record.key.as_bytes().len(), 0)
    })
}

/// Builds a request that asks a member which of these records it needs.
pub(crate) fn versions_request(records: &[&Summary], purpose: Purpose, now: UptimeMs) -> Request {
    let offered = records.iter().map(|Summary { key, version, used_at, is_live }| Offered {
        key: key.clone(),
        version: *version,
        idle_ms: used_at.age_ms(now),
        is_live: *is_live,
    });
    Request::Versions { offered: offered.collect(), only_older: purpose == Purpose::Scrub }
}

/// The state of a record transfer to one member.
struct Offer<'a> {
    node: &'a Node,
    member: &'a NodeId,
    purpose: Purpose,
    result: OfferResult,
}

impl Offer<'_> {
    /// Sends one chunk of keys and versions to the member, then sends the records that the member requests.
    async fn offer_chunk(&mut self, records: &[&Summary]) -> Result<(), NodeError> {
        let request = versions_request(records, self.purpose, self.node.clock.uptime_ms());
        let (wanted, asked_at) = match self.node.sync_call(self.member, &request).await {
            Ok(Reply::Wanted { indexes, at }) => (indexes, at),
            Ok(other) => return Err(unexpected(self.member, &other)),
            Err(error) if error.is_request_specific() => {
                debug!(member = %self.member, %error, "failed to send key versions to member");
                self.result.unanswered.add(&records.iter().map(|record| record.key.slot()).collect());
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        };
        let keys = || wanted.iter().filter_map(|index| Some(&records.get(*index as usize)?.key));
        let delivered = self.deliver_all(keys(), asked_at).await;
        delivered.inspect_err(|_| self.result.undelivered.add(&keys().map(Key::slot).collect()))
    }

    /// Sends the records for `keys` to the member. `asked_at` is the time of the member's request, on the
    /// member's uptime clock.
    async fn deliver_all(
        &mut self,
        keys: impl Iterator<Item = &Key>,
        asked_at: UptimeMs,
    ) -> Result<(), NodeError> {
        let (mut batch, mut now) = (Batch::new(BATCH_LIMITS), self.node.clock.uptime_ms());
        for key in keys {
            // `lag_ms` is how long this node may have been missing writes. Compute it before reading the
            // record. Otherwise, this node could read a stale record, catch up, and then report no lag for
            // that record.
            let lag_ms = self.node.ownership.lag_ms(key.slot(), now).saturating_add(IN_FLIGHT_MS);
            let (held, is_unconfirmed) = self.node.local.unconfirmed.read(&self.node.local.store, key, now);
            if is_unconfirmed {
                self.result.undelivered.insert(key.slot());
                continue;
            }
            // Skip the record if it was evicted after its version was listed.
            let Held::Record(record, used_at) = held else { continue };
            let current_at = Moment::from(asked_at) - lag_ms;
            let origin = match self.purpose {
                Purpose::Recency => Origin::Read { current_at },
                Purpose::Sync | Purpose::Scrub => Origin::Sync { current_at, idle_ms: used_at.age_ms(now) },
            };
            let item = Item { key: key.clone(), record, base: None, origin, delta: None };
            let weight = ItemSize::of(&item);
            if let Some(full) = batch.push(item, weight) {
                self.deliver(full).await?;
                now = self.node.clock.uptime_ms();
            }
        }
        match batch.take() {
            Some(rest) => self.deliver(rest).await,
            None => Ok(()),
        }
    }

    /// Sends a batch to the member. If the member rejects the batch, splits it in half and retries each half.
    async fn deliver(&mut self, batch: Vec<Item>) -> Result<(), NodeError> {
        let mut parts = Parts(vec![batch]);
        while let Some(part) = parts.0.pop() {
            match self.send(&part).await {
                ReplicateResult::Applied(ack) => {
                    self.result.transferred += part.len() - ack.doubtful.len().min(part.len());
                    let doubtful = ack.doubtful.iter().filter_map(|index| part.get(*index as usize));
                    let entries = doubtful.clone().filter(|item| matches!(item.record, Record::Entry(_)));
                    self.result.doubtful_entries += entries.count();
                    self.result.doubtful.add(&doubtful.map(slot_of).collect());
                }
                ReplicateResult::TimedOut => {
                    debug!(member = %self.member, "transferred records were not acknowledged in time");
                    self.result.undelivered.add(&part.iter().map(slot_of).collect());
                }
                ReplicateResult::Rejected(reason) => {
                    if let Some(item) = parts.bisect(part) {
                        self.skip_record(item, &reason).await;
                    }
                }
                ReplicateResult::Failed | ReplicateResult::NoBase => {
                    return Err(NodeError::ForwardFailed(format!(
                        "failed to replicate records to {}",
                        self.member
                    )));
                }
            }
        }
        Ok(())
    }

    /// Sends a batch, then sleeps for at least as long as the transfer took. The sleep leaves at least half
    /// of the bandwidth and CPU time for client requests.
    async fn send(&self, batch: &[Item]) -> ReplicateResult {
        let (started, records) = (Instant::now(), batch.len());
        let bytes: usize = batch.iter().map(|item| item.record.value_bytes()).sum();
        let timeout = BATCH_TIMEOUT + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN);
        let request = Request::Replicate(None, batch.to_vec());
        let outcome = self.node.replicate_batch(self.member, &request, started + timeout).await;
        drop(request);
        match (&outcome, self.purpose) {
            (ReplicateResult::Applied(_), Purpose::Recency) => {
                self.node.metrics.restored_entries.inc_by(records as u64);
            }
            (ReplicateResult::Applied(_), Purpose::Sync | Purpose::Scrub) => {
                self.node.metrics.sync_keys.inc_by(records as u64);
                self.node.metrics.sync_bytes.inc_by(bytes as u64);
            }
            _ => {}
        }
        sleep(started.elapsed().max(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND))).await;
        outcome
    }

    /// Skips a record that the member rejected even when it was sent alone.
    async fn skip_record(&mut self, item: Item, reason: &str) {
        let (key, version) = (&item.key, item.record.version());
        self.node.metrics.sync_skipped.inc();
        if self.node.log_limiter.should_log("skipped record") {
            let (member, truncated): (_, String) = (self.member, key.to_string().chars().take(100).collect());
            warn!(
                %member, key = truncated, %version, reason,
                log_rate_limited = true, "skipped an entry that a member cannot store"
            );
        }
        // Try to send a tombstone in place of the rejected record, so that the member does not keep serving
        // an older version of the key. Errors are ignored.
        let tombstone = Item { record: Record::Tombstone(Tombstone::for_evicted(version)), ..item };
        let _ = self.node.sync_call(self.member, &Request::Replicate(None, vec![tombstone])).await;
    }
}

fn slot_of(item: &Item) -> Slot {
    item.key.slot()
}

/// A stack that holds the unsent parts of a batch after the batch has been split.
struct Parts<T>(Vec<Vec<T>>);

impl<T> Parts<T> {
    /// Splits `part` in half and pushes both halves onto the stack. If `part` has only one item, returns that
    /// item and pushes nothing.
    fn bisect(&mut self, mut part: Vec<T>) -> Option<T> {
        if part.len() <= 1 {
            return part.pop();
        }
        let second = part.split_off(part.len() / 2);
        self.0.extend([second, part]);
        None
    }
}

/// Handles [`Request::Versions`].
pub(crate) fn wanted(node: &Node, offered: Vec<Offered>, only_older: bool) -> Reply {
    let now = node.clock.uptime_ms();
    let wanted = |(index, Offered { key, version, idle_ms, is_live })| {
        let offered = Summary { key, version, used_at: Moment::from(now) - idle_ms, is_live };
        node.local.store.consider(&offered, only_older, now).then_some(index)
    };
    Reply::Wanted { indexes: (0..).zip(offered).filter_map(wanted).collect(), at: now }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn bisection_delivers_good_items_and_skips_only_bad_ones(
            count in 0_usize..600,
            bad in prop::collection::btree_set(0_usize..600, 0..20),
        ) {
            let all: BTreeSet<usize> = (0..count).collect();
            let bad: BTreeSet<usize> = bad.intersection(&all).copied().collect();
            let (mut delivered, mut skipped, mut sent) = (BTreeSet::new(), BTreeSet::new(), 0);
            let mut parts = Parts(vec![all.iter().copied().collect::<Vec<_>>()]);
            while let Some(part) = parts.0.pop() {
                sent += 1;
                if part.iter().any(|item| bad.contains(item)) {
                    skipped.extend(parts.bisect(part));
                } else {
                    delivered.extend(part);
                }
            }
            prop_assert_eq!(&skipped, &bad);
            prop_assert_eq!(delivered, &all - &bad);
            // Isolating a bad item takes at most ten bisections, because there are at most 600 items. Each
            // bisection adds two attempts.
            prop_assert!(sent <= 1 + 20 * bad.len(), "{} attempts", sent);
        }
    }
}
