//! One node's replica of one slot: its role, the records that it applies, and its evictions (rule
//! 4).
//!
//! Invariant: the entries of a complete replica are the result of its log, except for the keys
//! pending eviction.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use shoal_types::Slot;

use super::learner::Learner;
use super::log::Log;
use super::message::{
    Body, Change, Chunk, Completion, Lane, Output, Payload, Record, RequestId, Saved, Subscription,
};
use super::primary::Primary;
use super::shared::{SharedState, Turn};
use crate::local::{Event, Origin, Plan, Summary};
use crate::transaction::{TransactionId, Verdict};
use crate::{Condition, Config, Epoch, Instance, Position, Row};

#[derive(Clone, Debug, Hash)]
pub(super) struct Replica<P: Payload> {
    row: Row,
    /// The first node of the ISR. This copy saves each record a cache miss.
    primary: Instance,
    promised: Epoch,
    role: Role<P>,
    log: Log<P>,
    /// The sequence number at which the members have started the epoch.
    started_at: u64,
    /// See [`Plan::whole_since`]. A learner's has no meaning.
    whole_since: Epoch,
    /// The keys that this node has evicted, but that the primary may still have.
    pending: BTreeSet<P::Key>,
    /// The records that this node had in flight as the primary, when it was fenced.
    handover: Vec<Arc<Record<P>>>,
}

#[derive(Clone, Debug, Hash)]
enum Role<P: Payload> {
    /// Nothing waits for its acknowledgments, so a view does not have to stop it.
    Learner(Learner),
    /// Any member that does not order writes.
    Member,
    Primary(Primary<P>),
}

impl<P: Payload> Replica<P> {
    /// Creates a learner of the primary of `row`.
    pub(super) fn learner(turn: &mut Turn<P>, row: Row) -> Self {
        let learner = Learner::begin(turn, row.primary());
        Replica::new(row, Role::Learner(learner))
    }

    /// Creates a member of a slot that starts empty.
    pub(super) fn founder(turn: &mut Turn<P>, plan: &Plan) -> Self {
        let mut replica = Replica::new(plan.row.clone(), Role::Member);
        replica.adopt(turn, plan);
        replica
    }

    /// Creates a member that has stopped in its saved epoch.
    pub(super) fn inherited(turn: &mut Turn<P>, saved: Saved<P>) -> Self {
        let row = Row {
            epoch: saved.epoch,
            isr: [turn.shared.config.me].into(),
        };
        let mut replica = Replica::new(row, Role::Member);
        replica.subscribe(turn, saved.state);
        replica.whole_since = saved.whole_since;
        replica
    }

    fn new(row: Row, role: Role<P>) -> Self {
        let log = Log::at(Position::default());
        Replica {
            primary: row.primary(),
            promised: row.epoch,
            row,
            role,
            log,
            started_at: 0,
            whole_since: Epoch::default(),
            pending: BTreeSet::new(),
            handover: Vec::new(),
        }
    }

    pub(super) fn row(&self) -> &Row {
        &self.row
    }

    pub(super) fn is_primary(&self) -> bool {
        matches!(self.role, Role::Primary(_))
    }

    pub(super) fn is_learner(&self) -> bool {
        matches!(self.role, Role::Learner(_))
    }

    pub(super) fn is_pending(&self, key: &P::Name) -> bool {
        self.pending.contains(key)
    }

    /// Returns whether this replica has a write that another member may lack (rule 1).
    pub(super) fn is_dirty(&self, config: &Config) -> bool {
        match &self.role {
            Role::Primary(primary) => {
                primary.has_uncommitted_write(&self.log) && config.has(Condition::NoDirtyRead)
            }
            // The primary has every record of its followers.
            _ => {
                self.has_several_followers()
                    && self.log.has_write_after(self.started_at)
                    && config.has(Condition::FollowerWaits)
            }
        }
    }

    pub(super) fn has_several_followers(&self) -> bool {
        self.row.isr.len() > 2
    }

    pub(super) fn whole_since(&self) -> Epoch {
        self.whole_since
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.log.is_empty()
    }

    pub(super) fn needs_ticks(&self) -> bool {
        self.has_backlog() || self.is_learner() || !self.pending.is_empty()
    }

    /// Appends a record and replicates it, if this is the primary.
    pub(super) fn order(
        &mut self,
        turn: &mut Turn<P>,
        change: Change<P>,
        completion: Option<Completion<P>>,
    ) {
        if !self.is_primary() {
            return;
        }
        let record = self.next_record(change, completion);
        let ending = self.apply(turn, record.clone());
        if let Role::Primary(primary) = &mut self.role {
            primary.replicate(turn, &mut self.log, &record, ending);
        }
    }

    pub(super) fn barrier(&mut self, turn: &mut Turn<P>, id: RequestId) {
        if let Role::Primary(primary) = &mut self.role {
            primary.barrier(turn, &mut self.log, id);
        }
    }

    pub(super) fn send_chunk(&mut self, turn: &mut Turn<P>, to: Instance, chunk: Chunk<P>) {
        if let Role::Primary(primary) = &mut self.role {
            primary.send_chunk(turn, &self.log, to, chunk);
        }
    }

    pub(super) fn evicted(&mut self, turn: &mut Turn<P>, key: P::Key) {
        if self.is_primary() {
            if turn.shared.config.has(Condition::EvictionIsWrite) {
                self.order(turn, Change::Remove(key), None);
            }
        } else if self.pending.insert(key.clone()) {
            turn.shared.backlog_bytes += P::key_bytes(&key);
            if self.is_following(turn) {
                turn.send(self.primary, Body::Evict(key));
            }
        }
    }

    /// Handles a message of the replica's epoch.
    pub(super) fn receive(&mut self, turn: &mut Turn<P>, from: Instance, body: Body<P>) {
        let is_following = self.is_following(turn);
        let end = self.log.end();
        let is_at = |sequence| {
            sequence == end || (sequence > end && !turn.shared.config.has(Condition::InOrder))
        };

        match (&mut self.role, body) {
            (Role::Primary(primary), body) => primary.receive(turn, &mut self.log, from, body),
            (Role::Learner(learner), Body::Subscribed(transfer, subscription))
                if learner.awaits(transfer) =>
            {
                learner.fetch_first(turn);
                self.subscribe(turn, *subscription);
            }
            _ if !is_following => {}
            (Role::Learner(learner), Body::Unsubscribed) => *learner = Learner::begin(turn, from),
            (Role::Learner(learner), Body::Chunk(chunk, sequence)) if is_at(sequence) => {
                learner.install(turn, chunk);
            }
            (_, Body::Append(record, others_have)) => {
                let sequence = record.position.sequence;
                if is_at(sequence - 1) {
                    self.apply(turn, record);
                    self.trim(turn, others_have);
                }
                self.acknowledge(turn, sequence);
            }
            (_, Body::Probe(sequence) | Body::Chunk(_, sequence)) => {
                self.acknowledge(turn, sequence);
            }
            (_, Body::Trim(sequence)) => self.trim(turn, sequence),
            _ => {}
        }
    }

    pub(super) fn tick(&mut self, turn: &mut Turn<P>) {
        match &mut self.role {
            Role::Primary(primary) => primary.tick(turn, &mut self.log),
            Role::Learner(learner) => learner.tick(turn),
            Role::Member => {}
        }
        if self.is_following(turn) {
            for key in &self.pending {
                turn.send(self.primary, Body::Evict(key.clone()));
            }
            if self.has_backlog() {
                self.acknowledge(turn, self.log.end());
            }
        }
    }

    pub(super) fn fence(&mut self, turn: &mut Turn<P>, epoch: Epoch) {
        self.promised = self.promised.max(epoch);
        if let Role::Primary(primary) = &mut self.role
            && epoch > self.row.epoch
        {
            self.handover = primary.step_down(turn.slot, &self.log, turn.outputs);
            turn.shared.locks.clear(
                turn.slot,
                turn.shared.config.has(Condition::IntentsSurvive),
                turn.outputs,
            );
            self.role = Role::Member;
        }
    }

    pub(super) fn summary(&self) -> Option<Summary> {
        self.is_complete().then(|| Summary {
            whole_since: self.whole_since,
            position: self.log.position(),
            trimmed: self.log.trimmed(),
            epoch_ends: self.log.epoch_ends(),
        })
    }

    /// Returns `None` for a learner, which can lack acknowledged writes.
    pub(super) fn save(&self, slot: Slot, shared: &SharedState<P>) -> Option<Saved<P>> {
        (!self.is_learner()).then(|| Saved {
            epoch: self.row.epoch,
            whole_since: self.whole_since,
            state: shared.subscription(slot, self.log.position()),
        })
    }

    /// Sends a plan that continues this replica to a node that has the log up to `after`.
    pub(super) fn send_start(
        &mut self,
        turn: &mut Turn<P>,
        plan: Arc<Plan>,
        to: Instance,
        after: Position,
    ) {
        if to == turn.shared.config.me {
            return self.start(turn, &plan, after, &[]);
        }
        let Origin::Log(last) = plan.origin else {
            return;
        };
        let records: Vec<_> = self
            .log
            .between(after.sequence, last.sequence)
            .cloned()
            .collect();
        let lane = if records.is_empty() {
            Lane::Small
        } else {
            self.log.lane(after.sequence)
        };
        turn.epoch = plan.row.epoch;
        turn.send_on(lane, to, Body::Start(plan, after, records));
    }

    /// Catches up with the longest log, and becomes a member of the plan's ISR.
    pub(super) fn start(
        &mut self,
        turn: &mut Turn<P>,
        plan: &Plan,
        after: Position,
        records: &[Arc<Record<P>>],
    ) {
        if self.row.epoch == plan.row.epoch {
            return turn.tell(Event::Started(plan.row.epoch));
        }
        // A learner may have moved on since its report.
        let mut positions = [after]
            .into_iter()
            .chain(records.iter().map(|record| record.position));
        match positions.position(|position| position == self.log.position()) {
            Some(applied) if self.promised == plan.row.epoch && self.is_complete() => {
                for record in &records[applied..] {
                    self.apply(turn, record.clone());
                }
                self.adopt(turn, plan);
            }
            _ => turn.tell(Event::NotStarted(plan.row.epoch)),
        }
    }

    pub(super) fn activate(&mut self, turn: &mut Turn<P>) {
        if !self.handover.is_empty() {
            let records = mem::take(&mut self.handover);
            turn.outputs.push(Output::HandedOver(turn.slot, records));
        }
        self.trim(turn, self.started_at);
        if self.primary == turn.shared.config.me {
            self.role = Role::Primary(Primary::new(&self.row, self.started_at));
            for key in self.pending.clone() {
                self.evicted(turn, key);
            }
        }
    }

    /// Frees everything that counts against the shard's bound.
    pub(super) fn clear(&mut self, turn: &mut Turn<P>) {
        if !mem::take(&mut self.handover).is_empty() {
            turn.outputs.push(Output::Abandoned(turn.slot));
        }
        self.trim(turn, u64::MAX);
        turn.shared.backlog_bytes -= self.pending.iter().map(P::key_bytes).sum::<usize>();
        self.pending.clear();
        turn.shared.results.remove_slot(turn.slot);
        turn.shared.locks.clear(turn.slot, false, turn.outputs);
        turn.shared.decisions.remove_slot(turn.slot);
    }

    /// Replaces all but the entries with what the primary has, or what was saved.
    fn subscribe(&mut self, turn: &mut Turn<P>, subscription: Subscription<P>) {
        self.clear(turn);
        self.log = Log::at(subscription.position);

        let shared = &mut *turn.shared;
        for completion in &subscription.results {
            shared.results.insert(turn.slot, completion);
        }
        if shared.config.has(Condition::IntentsMove) {
            for intent in subscription.intents {
                shared.locks.prepare(turn.slot, intent);
            }
        }
        if shared.config.has(Condition::DecisionsMove) {
            for id in subscription.decisions {
                shared.decisions.insert(turn.slot, id);
            }
        }
    }

    fn adopt(&mut self, turn: &mut Turn<P>, plan: &Plan) {
        self.row = plan.row.clone();
        self.primary = plan.row.primary();
        self.role = Role::Member;
        self.whole_since = plan.whole_since;
        if let Origin::Lost = plan.origin {
            self.apply(turn, self.next_record(Change::Restart, None));
        }
        self.started_at = self.log.end();
        turn.tell(Event::Started(plan.row.epoch));
    }

    fn next_record(&self, change: Change<P>, completion: Option<Completion<P>>) -> Arc<Record<P>> {
        let position = Position {
            epoch: self.row.epoch,
            sequence: self.log.end() + 1,
        };
        Arc::new(Record {
            position,
            change,
            completion,
        })
    }

    /// For a record that ends an intent, returns what that does to the store.
    fn apply(&mut self, turn: &mut Turn<P>, record: Arc<Record<P>>) -> Option<Arc<Record<P>>> {
        if let Some(completion) = &record.completion {
            turn.shared.results.insert(turn.slot, completion);
        }

        turn.shared.backlog_bytes += self.log.push(record.clone());
        match &record.change {
            Change::Prepare(intent) => turn.shared.locks.prepare(turn.slot, intent.clone()),
            Change::End(id, verdict) => {
                let ending = Arc::new(Record {
                    position: record.position,
                    change: end_intent(turn, *id, *verdict),
                    completion: None,
                });
                self.change_store(turn, ending.clone());
                return Some(ending);
            }
            _ => self.change_store(turn, record),
        }
        None
    }

    fn change_store(&mut self, turn: &mut Turn<P>, record: Arc<Record<P>>) {
        match &record.change {
            Change::Remove(key) => self.resolve(turn, key),
            Change::Effects(effects) if P::is_flush(effects) => {
                turn.shared.locks.override_by(turn.slot, effects);
            }
            Change::Effects(effects) if !self.pending.is_empty() => {
                for key in P::replaced_keys(effects) {
                    self.resolve(turn, &key);
                }
            }
            _ => {}
        }
        turn.outputs.push(Output::Apply(turn.slot, record));
    }

    /// Notes that the entry of `key` agrees with the log again.
    fn resolve(&mut self, turn: &mut Turn<P>, key: &P::Key) {
        if self.pending.remove::<P::Key>(key) {
            turn.shared.backlog_bytes -= P::key_bytes(key);
            // An emptied tree keeps a node, which is larger than the replica.
            if self.pending.is_empty() {
                self.pending = BTreeSet::new();
            }
        }
    }

    /// Reports the position to a primary that has sent the log up to `sent`.
    fn acknowledge(&self, turn: &mut Turn<P>, sent: u64) {
        let end = self.log.end();
        turn.send(
            self.primary,
            if end < sent {
                Body::Resend(end)
            } else {
                Body::Ack(end)
            },
        );
    }

    fn trim(&mut self, turn: &mut Turn<P>, sequence: u64) {
        turn.shared.backlog_bytes -= self.log.trim(sequence);
    }

    /// Returns whether this replica takes records from another node.
    fn is_following(&self, turn: &Turn<P>) -> bool {
        let config = &turn.shared.config;
        match &self.role {
            Role::Learner(learner) => learner.is_subscribed(),
            _ if self.primary == config.me => false,
            _ => self.promised == self.row.epoch || !config.has(Condition::ReportIsFinal),
        }
    }

    fn is_complete(&self) -> bool {
        !matches!(&self.role, Role::Learner(learner) if !learner.is_complete())
    }
}

/// Releases the locks of a transaction, and returns what its verdict does to the store.
fn end_intent<P: Payload>(turn: &mut Turn<P>, id: TransactionId, verdict: Verdict) -> Change<P> {
    match (turn.shared.locks.end(turn.slot, id, turn.outputs), verdict) {
        (Some(intent), Verdict::Committed) => {
            if intent.commit.home == turn.slot && turn.shared.config.has(Condition::DecisionsLast) {
                turn.shared.decisions.insert(turn.slot, id);
            }
            Arc::unwrap_or_clone(intent)
                .effects
                .map_or(Change::None, Change::Effects)
        }
        (Some(intent), Verdict::Unknown) if intent.written().next().is_some() => {
            Change::Purge(intent.written().cloned().collect())
        }
        _ => Change::None,
    }
}
