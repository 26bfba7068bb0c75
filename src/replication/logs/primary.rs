//! The primary's side of a slot's log (rules 1 and 3): how far each follower is, and what can be
//! answered.
//!
//! Invariant: the backlog has every record that a follower has not acknowledged.

use std::collections::VecDeque;
use std::sync::Arc;

use shoal_types::Slot;
use smallvec::SmallVec;

use super::log::Log;
use super::message::{Body, Change, Chunk, Completion, Lane, Output, Payload, Record, RequestId};
use super::shared::Turn;
use crate::local::Event;
use crate::timing::{BULK_LAG_FACTOR, HEARTBEAT_MS, LEARNER_TICKS, RESEND_TICKS};
use crate::{Condition, Instance, Row};

#[derive(Clone, Debug, Hash)]
pub(super) struct Primary<P: Payload> {
    followers: SmallVec<Follower, 1>,
    /// The sequence number up to which every member has the log: Kafka's high watermark.
    committed: u64,
    /// The requests that wait for a sequence number without a record of their own.
    barriers: Vec<(u64, RequestId)>,
    /// What each uncommitted [`Change::End`] has done to the store, in order.
    endings: VecDeque<Arc<Record<P>>>,
}

#[derive(Clone, Debug, Hash)]
struct Follower {
    node: Instance,
    is_member: bool,
    acknowledged: u64,
    /// The ticks for which records have waited without progress.
    waited_ticks: u32,
    /// Every record after a lost one asks for it, but one retransmission is enough.
    has_resent: bool,
    /// Whether the driver owes this learner a chunk.
    awaits_chunk: bool,
}

impl<P: Payload> Primary<P> {
    /// All members have started the epoch at `sequence`.
    pub(super) fn new(row: &Row, sequence: u64) -> Self {
        let followers = row
            .others(row.primary())
            .map(|node| Follower::new(node, true, sequence))
            .collect();
        Primary {
            followers,
            committed: sequence,
            barriers: Vec::new(),
            endings: VecDeque::new(),
        }
    }

    /// Sends the record that was just appended to the log. If it ends an intent, `ending` is what
    /// that has done to the store.
    pub(super) fn replicate(
        &mut self,
        turn: &mut Turn<P>,
        log: &mut Log<P>,
        record: &Arc<Record<P>>,
        ending: Option<Arc<Record<P>>>,
    ) {
        self.endings.extend(ending);
        for follower in &self.followers {
            self.send(turn, log, follower, record);
        }
        // Otherwise, nothing changes before the next acknowledgment.
        if !self
            .followers
            .iter()
            .any(|follower| follower.delays_replies(turn))
        {
            self.advance(turn, log);
        }
    }

    pub(super) fn barrier(&mut self, turn: &mut Turn<P>, log: &mut Log<P>, id: RequestId) {
        self.barriers.push((log.end(), id));
        self.advance(turn, log);
    }

    /// Returns whether a client has changed a key, and some member may not have that yet.
    pub(super) fn has_uncommitted_write(&self, log: &Log<P>) -> bool {
        log.has_write_after(self.committed)
    }

    /// Returns the waiting requests to their coordinators. Its result is what the uncommitted records
    /// have done to the store.
    pub(super) fn step_down(
        &mut self,
        slot: Slot,
        log: &Log<P>,
        outputs: &mut Vec<Output<P>>,
    ) -> Vec<Arc<Record<P>>> {
        let writes = log
            .between(self.committed, log.end())
            .filter_map(|record| Some(record.completion.as_ref()?.id));
        outputs.extend(
            writes
                .chain(self.barriers.iter().map(|(_, id)| *id))
                .map(|id| Output::Retry(slot, id)),
        );

        let uncommitted = log.between(self.committed, log.end());
        uncommitted
            .filter_map(|record| self.take_applied(record))
            .collect()
    }

    pub(super) fn receive(
        &mut self,
        turn: &mut Turn<P>,
        log: &mut Log<P>,
        from: Instance,
        body: Body<P>,
    ) {
        let index = self
            .followers
            .iter()
            .position(|follower| follower.node == from);
        match (body, index) {
            (Body::Subscribe(transfer), _) => {
                if index.is_none() {
                    self.followers.push(Follower::new(from, false, log.end()));
                }
                let subscription = Box::new(turn.shared.subscription(turn.slot, log.position()));
                turn.send_on(Lane::Bulk, from, Body::Subscribed(transfer, subscription));
            }
            (Body::Unsubscribe, _) => {
                self.followers
                    .retain(|follower| follower.is_member || follower.node != from);
                self.advance(turn, log);
            }
            (_, None) => turn.send_on(Lane::Bulk, from, Body::Unsubscribed),
            (Body::Ack(sequence), Some(index)) => self.acknowledge(turn, log, index, sequence),
            (Body::Resend(sequence), Some(index)) => self.resend(turn, log, index, sequence),
            // The follower asks again in each tick, and the answer can take longer than that.
            (Body::Evict(key), Some(index)) if self.followers[index].awaits_key(log, &key) => {}
            (Body::Evict(key), _) => turn.outputs.push(Output::EvictionRequested(turn.slot, key)),
            (Body::Fetch(cursor, digest), Some(index)) if !self.followers[index].awaits_chunk => {
                self.followers[index].awaits_chunk = true;
                turn.outputs
                    .push(Output::ReadChunk(turn.slot, from, cursor, digest));
            }
            _ => {}
        }
    }

    pub(super) fn send_chunk(
        &mut self,
        turn: &mut Turn<P>,
        log: &Log<P>,
        to: Instance,
        chunk: Chunk<P>,
    ) {
        if let Some(learner) = self
            .followers
            .iter_mut()
            .find(|follower| follower.node == to)
        {
            learner.awaits_chunk = false;
            turn.send_on(Lane::Bulk, to, Body::Chunk(chunk, log.end()));
        }
    }

    /// Probes the followers that are late. Only a view removes a member, but a learner is
    /// simply dropped.
    pub(super) fn tick(&mut self, turn: &mut Turn<P>, log: &mut Log<P>) {
        for follower in self
            .followers
            .iter_mut()
            .filter(|follower| follower.acknowledged < log.end())
        {
            let lane = follower.lane(log);
            let lag_ms = turn
                .shared
                .config
                .lag_ms
                .saturating_mul(if lane == Lane::Bulk {
                    BULK_LAG_FACTOR
                } else {
                    1
                });

            // A lane keeps its order, so progress in another slot means that this one is only
            // queued.
            if follower.is_member
                && u64::from(follower.waited_ticks) * HEARTBEAT_MS >= lag_ms
                && !turn.shared.progress.contains(follower.node, lane)
            {
                turn.tell(Event::Lagging(follower.node));
            }

            follower.waited_ticks += 1;
            if follower.waited_ticks >= RESEND_TICKS {
                follower.has_resent = false;
                turn.send_on(lane, follower.node, Body::Probe(log.end()));
            }
        }

        let ticks_max = if turn.shared.is_crowded() {
            RESEND_TICKS
        } else {
            LEARNER_TICKS
        };
        self.followers
            .retain(|follower| follower.is_member || follower.waited_ticks <= ticks_max);
        self.advance(turn, log);
    }

    fn acknowledge(&mut self, turn: &mut Turn<P>, log: &mut Log<P>, index: usize, sequence: u64) {
        let follower = &mut self.followers[index];
        let is_progress = sequence > follower.acknowledged;
        if is_progress {
            turn.shared
                .progress
                .record(follower.node, follower.lane(log));
            follower.acknowledged = sequence;
            follower.waited_ticks = 0;
            follower.has_resent = false;
            self.advance(turn, log);
        }
        // A sole follower keeps no backlog. If it has one left from before, it repeats its
        // acknowledgment.
        if log.is_empty() && (self.followers.len() > 1 || !is_progress) {
            for follower in &self.followers {
                turn.send(follower.node, Body::Trim(log.end()));
            }
        }
    }

    fn resend(&mut self, turn: &mut Turn<P>, log: &mut Log<P>, index: usize, sequence: u64) {
        self.acknowledge(turn, log, index, sequence);
        let follower = &self.followers[index];
        if sequence < log.trimmed() && !follower.is_member {
            turn.send_on(Lane::Bulk, follower.node, Body::Unsubscribed);
        } else if !follower.has_resent {
            for record in log.between(sequence, log.end()) {
                self.send(turn, log, follower, record);
            }
            self.followers[index].has_resent = true;
        }
    }

    fn send(&self, turn: &mut Turn<P>, log: &Log<P>, to: &Follower, record: &Arc<Record<P>>) {
        let others_have = self.acknowledged_by(log, |follower| follower.node != to.node);
        turn.send_on(
            to.lane(log),
            to.node,
            Body::Append(record.clone(), others_have),
        );
    }

    /// Answers what all members have, and trims what all followers have.
    fn advance(&mut self, turn: &mut Turn<P>, log: &mut Log<P>) {
        let committed = self.acknowledged_by(log, |follower| follower.delays_replies(turn));
        for record in log.between(self.committed, committed) {
            if let Some(applied) = self.take_applied(record) {
                turn.outputs.push(Output::Committed(turn.slot, applied));
            }
            if let Some(Completion { id, reply, .. }) = &record.completion {
                turn.outputs
                    .push(Output::Reply(turn.slot, *id, reply.clone()));
            }
        }

        let passed = self
            .barriers
            .partition_point(|(sequence, _)| *sequence <= committed);
        turn.outputs.extend(
            self.barriers
                .drain(..passed)
                .map(|(_, id)| Output::Passed(turn.slot, id)),
        );
        self.committed = committed;
        turn.shared.backlog_bytes -= log.trim(self.acknowledged_by(log, |_| true));
    }

    /// Returns what the first record that has not been reported has done to the store.
    fn take_applied(&mut self, record: &Arc<Record<P>>) -> Option<Arc<Record<P>>> {
        match record.change {
            Change::None | Change::Prepare(_) => None,
            Change::End(..) => self.endings.pop_front(),
            _ => Some(record.clone()),
        }
    }

    fn acknowledged_by(&self, log: &Log<P>, counts: impl Fn(&&Follower) -> bool) -> u64 {
        self.followers
            .iter()
            .filter(counts)
            .map(|follower| follower.acknowledged)
            .fold(log.end(), u64::min)
    }
}

impl Follower {
    fn new(node: Instance, is_member: bool, acknowledged: u64) -> Follower {
        Follower {
            node,
            is_member,
            acknowledged,
            waited_ticks: 0,
            has_resent: false,
            awaits_chunk: false,
        }
    }

    fn delays_replies<P: Payload>(&self, turn: &Turn<P>) -> bool {
        self.is_member && turn.shared.config.has(Condition::AckFromAll)
    }

    /// Returns whether a record that replaces or deletes `key` is on its way.
    fn awaits_key<P: Payload>(&self, log: &Log<P>, key: &P::Key) -> bool {
        let replaces = |record: &Arc<Record<P>>| match &record.change {
            Change::Effects(effects) => P::replaced_keys(effects).any(|other| other == *key),
            Change::Remove(other) => other == key,
            _ => false,
        };
        log.between(self.acknowledged, log.end()).any(replaces)
    }

    fn lane<P: Payload>(&self, log: &Log<P>) -> Lane {
        if self.is_member {
            log.lane(self.acknowledged)
        } else {
            Lane::Bulk
        }
    }
}
