//! Offers records to a member: asks which of them the member lacks, and sends those in acknowledged batches.
//!
//! Does not know why the member should have them. Invariant: no record keeps the others of its batch back. A batch that the
//! member rejects is halved and sent again, until the record that causes the rejection is alone; that record is left out. A
//! member that cannot be reached does not count as one that rejects.

use std::time::Duration;

use smallvec::SmallVec;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use crate::link::{Batch, LinkError, Room, Weight, cut};
use crate::model::{Key, NodeId, Record, Slot, SlotSet, Tombstone, Version, is_planted};
use crate::node::error::unexpected;
use crate::node::message::{Item, Reply, Request};
use crate::node::replicas::replicate::Copied;
use crate::node::{Node, NodeError};

/// Bounds of one batch.
pub(crate) const ROOM: Room = Room { items: 512, value_bytes: 1 << 20 };
/// The most bytes of values that one member is sent in a second.
const BYTES_PER_SECOND: f64 = (64 << 20) as f64;
/// How long a member may take to acknowledge a batch. Its values get more time, at [`BYTES_PER_SECOND_LEAST`].
pub(crate) const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
const BYTES_PER_SECOND_LEAST: f64 = (4 << 20) as f64;

/// The result of an offer to a member that answers.
pub(crate) struct Offered {
    /// Slots in which the member did not acknowledge every record. They have to be offered again.
    pub(crate) postponed: SlotSet,
    /// How many records the member has taken.
    pub(crate) brought: usize,
}

impl Node {
    /// Asks a member a sync question.
    pub(crate) async fn inquire(&self, member: &NodeId, request: &Request) -> Result<Reply, LinkError> {
        self.call(member, request, Instant::now() + BATCH_TIMEOUT).await
    }

    /// Sends a member these records, except those that it holds in this or a newer version. If `only_older`, it gets only those that it
    /// holds in an older version.
    ///
    /// # Errors
    /// When the member cannot be reached. It may have taken some of the records.
    pub(crate) async fn offer(
        &self,
        member: &NodeId,
        heads: &[(Key, Version)],
        only_older: bool,
    ) -> Result<Offered, NodeError> {
        let done = Offered { postponed: SlotSet::empty(), brought: 0 };
        let mut offer = Offer { node: self, member, only_older, done };
        for heads in questions(heads) {
            offer.present(&heads).await?;
        }
        Ok(offer.done)
    }
}

/// Splits the records into groups, each as large as one question may be.
pub(crate) fn questions(heads: &[(Key, Version)]) -> SmallVec<[Vec<&(Key, Version)>; 1]> {
    cut(heads, ROOM, |(key, version)| Weight::of(&(key, version)))
}

/// Asks which of these records a member wants: those that it lacks, or `only_older` ones that it holds.
pub(crate) fn ask(only_older: bool, heads: &[&(Key, Version)]) -> Request {
    let heads = heads.iter().map(|(key, version)| (key.clone(), *version)).collect();
    Request::Versions { heads, only_older }
}

/// An offer in progress.
struct Offer<'a> {
    node: &'a Node,
    member: &'a NodeId,
    only_older: bool,
    done: Offered,
}

impl Offer<'_> {
    /// Offers the records of one question.
    async fn present(&mut self, heads: &[&(Key, Version)]) -> Result<(), NodeError> {
        let wanted = match self.node.inquire(self.member, &ask(self.only_older, heads)).await {
            Ok(Reply::Wanted(wanted)) => wanted,
            Ok(other) => return Err(unexpected(self.member, &other)),
            Err(error) if error.is_of_request() => {
                self.postpone(heads.iter().map(|(key, _)| key.slot()), &error);
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        };
        let mut batch = Batch::new(ROOM);
        for index in wanted {
            let Some((key, _)) = heads.get(index as usize) else { continue };
            // A record that was evicted or has expired meanwhile need not be sent.
            let Some(record) = self.node.0.local.store.peek(key, self.node.uptime_ms()) else { continue };
            let item = (key.clone(), record, None);
            let weight = Weight::of(&item);
            if let Some(full) = batch.push(item, weight) {
                self.deliver(full).await?;
            }
        }
        match batch.take() {
            Some(rest) => self.deliver(rest).await,
            None => Ok(()),
        }
    }

    /// Sends a batch. Halves it as often as the member rejects a part.
    async fn deliver(&mut self, batch: Vec<Item>) -> Result<(), NodeError> {
        let mut parts = Parts(vec![batch]);
        while let Some(part) = parts.0.pop() {
            match self.send(&part).await {
                Copied::Held { .. } => self.done.brought += part.len(),
                Copied::Late => {
                    let slots = part.iter().map(|(key, ..)| key.slot());
                    self.postpone(slots, &"not acknowledged in time");
                }
                Copied::Rejected(reason) => {
                    if let Some((key, record, _)) = parts.halve(part) {
                        self.leave_out(key, record.version(), &reason).await;
                    }
                }
                Copied::Failed => {
                    return Err(NodeError::ForwardFailed(format!("{} took no copies", self.member)));
                }
            }
        }
        Ok(())
    }

    /// Sends a batch, then pauses for at least as long as that took, so that requests find the link and the processors free
    /// half of the time.
    async fn send(&self, batch: &[Item]) -> Copied {
        let (started, records) = (Instant::now(), batch.len());
        let bytes: usize = batch.iter().map(|(_, record, _)| record.value_bytes()).sum();
        let patience = BATCH_TIMEOUT + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_LEAST);
        let (batch, deadline) = (batch.to_vec(), started + patience);
        let copied = self.node.copy_batch(self.member, None, batch, deadline).await;
        if matches!(copied, Copied::Held { .. }) {
            self.node.0.metrics.sync_keys.inc_by(records as u64);
            self.node.0.metrics.sync_bytes.inc_by(bytes as u64);
        }
        sleep(started.elapsed().max(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND))).await;
        copied
    }

    fn postpone(&mut self, slots: impl Iterator<Item = Slot>, error: &dyn std::fmt::Display) {
        debug!(member = %self.member, %error, "some slots have to be offered again");
        self.done.postponed.add(&slots.collect());
    }

    /// Leaves out a record that the member cannot take even alone.
    async fn leave_out(&mut self, key: Key, version: Version, reason: &str) {
        self.node.0.metrics.sync_left_out.inc();
        if self.node.0.complaints.is_due("left out") {
            let (member, shown): (_, String) = (self.member, key.to_string().chars().take(100).collect());
            warn!(
                %member, key = shown, %version, reason,
                "left out an entry that a member cannot take; more like it are counted, not logged, for a minute"
            );
        }
        // What the member holds of the key is older, and would pass for the newest version. This call is best effort.
        let tombstone = Record::Tombstone(Tombstone::of_evicted(version, self.node.uptime_ms()));
        let _ = self.node.inquire(self.member, &Request::Copy(None, vec![(key, tombstone, None)])).await;
    }
}

/// The parts that are still to be sent. The last one is sent next.
struct Parts<T>(Vec<Vec<T>>);

impl<T> Parts<T> {
    /// Puts both halves of a part back. If the part is a single item, returns the item instead.
    fn halve(&mut self, mut part: Vec<T>) -> Option<T> {
        if part.len() <= 1 {
            return part.pop();
        }
        let second = part.split_off(part.len() / 2);
        self.0.extend([second, part]);
        None
    }
}

/// The indexes of the offered records that this node wants: those that it does not hold in this or a newer version. If
/// `only_older`, it wants only those that it holds in an older version.
pub(crate) fn wanted(node: &Node, theirs: &[(Key, Version)], only_older: bool) -> Vec<u32> {
    let is_wanted = |(key, version): &(Key, Version)| {
        let held = node.0.local.store.peek(key, node.uptime_ms());
        // A flush does not tell whether a later record was evicted here.
        let held =
            held.filter(|held| !only_older || Some(held.version()) != node.0.local.store.flushed_at(key));
        held.map_or(!only_older, |held| held.version() < *version || is_planted("no-versions"))
    };
    (0..).zip(theirs).filter(|(_, one)| is_wanted(one)).map(|(index, _)| index).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn whatever_is_good_is_delivered_and_only_what_is_bad_left_out(
            count in 0_usize..600,
            bad in prop::collection::btree_set(0_usize..600, 0..20),
        ) {
            let all: BTreeSet<usize> = (0..count).collect();
            let bad: BTreeSet<usize> = bad.intersection(&all).copied().collect();
            let (mut delivered, mut left_out, mut sent) = (BTreeSet::new(), BTreeSet::new(), 0);
            let mut parts = Parts(vec![all.iter().copied().collect::<Vec<_>>()]);
            while let Some(part) = parts.0.pop() {
                sent += 1;
                if part.iter().any(|item| bad.contains(item)) {
                    left_out.extend(parts.halve(part));
                } else {
                    delivered.extend(part);
                }
            }
            prop_assert_eq!(&left_out, &bad);
            prop_assert_eq!(delivered, &all - &bad);
            // Each bad item costs two tries per halving, and 600 items can be halved ten times.
            prop_assert!(sent <= 1 + 20 * bad.len(), "{} tries", sent);
        }
    }
}
