//! The control plane of one node: the slot table, elections and leases. It never sees a key or a
//! value.
//!
//! This file passes each input to the part that has the rule for it. Invariant: a promise leaves
//! the node only after the slot's shard has stopped and has reported its position.

mod acceptor;
mod cluster;
mod election;
mod join;
mod message;
mod peer;
mod promises;
mod slot_map;
mod table;
mod transfers;
mod triggers;

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;

use shoal_types::{Slot, UptimeMs};

use self::acceptor::Acceptor;
use self::cluster::Cluster;
use self::election::{Election, Outcome};
use self::join::Join;
use self::message::NodeState;
pub use self::message::{Input, Lease, Memory, Message, Output, Promise, Step};
use self::slot_map::SlotMap;
use self::transfers::Transfers;
use self::triggers::{Item, Need};
use crate::local::{Command, Event};
use crate::{Condition, Config, Epoch, History, Instance, Row, Update, View};

/// Smaller batches would make the failover of a whole zone take too many round trips.
const BATCH_SLOTS_MIN: usize = 16;

/// The control plane of one node. It runs on the control thread, so client load cannot delay it.
#[derive(Clone, Debug, Hash)]
pub struct Control {
    cluster: Cluster,
    acceptor: Acceptor,
    /// Present until this node has the slot table.
    join: Option<Join>,
    elections: BTreeMap<Slot, Election>,
    transfers: Transfers,
    /// The slots that may need an election or a transfer.
    agenda: SlotMap<Item>,
    /// The slots whose planned elections wait for the running ones to end.
    postponed: VecDeque<Slot>,
    /// The slots whose urgent elections wait for any running one to end.
    urgent: VecDeque<Slot>,
}

impl Control {
    /// Starts a node that holds nothing. `view` has the nodes of the cluster that it joins, and the
    /// node itself.
    pub fn new(
        config: Config,
        now: UptimeMs,
        view: Arc<View>,
        outputs: &mut Vec<Output>,
    ) -> Control {
        let mut control = Control {
            cluster: Cluster::new(config, now, view.clone()),
            acceptor: Acceptor::new(config.slots),
            join: config.has(Condition::TableAtJoin).then(Join::default),
            elections: BTreeMap::new(),
            transfers: Transfers::new(),
            agenda: SlotMap::new(config.slots),
            postponed: VecDeque::new(),
            urgent: VecDeque::new(),
        };
        control.step(now, Input::View(view), outputs);
        control
    }

    /// Handles one input, and appends what the driver must do to `outputs`. `now` never decreases.
    pub fn step(&mut self, now: UptimeMs, input: Input, outputs: &mut Vec<Output>) {
        mem::swap(&mut self.cluster.outputs, outputs);
        self.cluster.now = now;
        if self.cluster.has_lost_quorum_lease() {
            self.renew_quorum_lease();
        }
        if self.cluster.has_stalled() {
            self.recover_from_stall();
        }
        self.handle(input);
        self.drain_loopback();
        while !self.is_window_full()
            && let Some(slot) = self.urgent.pop_front()
        {
            self.review(slot);
            self.drain_loopback();
        }
        mem::swap(&mut self.cluster.outputs, outputs);
    }

    /// Returns when [`Input::Tick`] is due. Any step can bring that time forward.
    pub fn next_tick(&self) -> UptimeMs {
        self.cluster.next_tick()
    }

    /// Returns the latest epoch that this node has promised for a slot.
    pub fn promised(&self, slot: Slot) -> Epoch {
        self.acceptor.table().promised(slot)
    }

    /// Returns whether this node has yet to fetch the slot table, so that it does not vote.
    pub fn is_starting(&self) -> bool {
        self.join.is_some()
    }

    /// Returns a hash of all rows, which is equal on nodes that agree.
    pub fn table_hash(&self) -> u64 {
        self.acceptor.table().hash()
    }

    /// Returns the number of slots for which this node is running an election.
    pub fn elections(&self) -> usize {
        self.elections.len()
    }

    /// Returns the slots that the ring gives to this node, but that it does not serve. A healthy
    /// node has none.
    pub fn missing_slots(&self) -> impl Iterator<Item = Slot> {
        self.agenda
            .slots()
            .into_iter()
            .filter(|slot| self.is_owner(*slot) && self.acceptor.serving(*slot).is_none())
    }

    /// Returns those of the missing slots that this node does not copy for lack of memory (rule 9).
    pub fn waiting_slots(&self) -> impl Iterator<Item = Slot> {
        self.missing_rows()
            .filter(|(slot, row)| !self.transfers.has_room(&self.cluster, *slot, row))
            .map(|(slot, _)| slot)
    }

    /// Returns those of the missing slots that this node never copies while it has this `memory`.
    pub fn stopped_slots(&self, memory: Memory) -> impl Iterator<Item = Slot> {
        self.missing_rows()
            .filter(move |(slot, row)| !self.transfers.fits(&self.cluster, memory, *slot, row))
            .map(|(slot, _)| slot)
    }

    /// Returns the missing slots that need a transfer, with their rows.
    fn missing_rows(&self) -> impl Iterator<Item = (Slot, &Row)> {
        self.missing_slots()
            .filter(|slot| !self.has_replica(*slot))
            .filter_map(|slot| Some((slot, self.acceptor.table().row(slot)?)))
    }

    /// Returns whether a leaving node can exit: it has no replica, and no row that another node
    /// lacks (rule 4).
    pub fn is_drained(&self) -> bool {
        let is_witness =
            self.cluster.config.has(Condition::TableAtLeave) && !self.cluster.all_have_same_table();
        self.acceptor.slot_count() == 0 && self.is_idle() && !is_witness
    }

    /// Returns whether a tick has nothing to do but to send leases.
    pub fn is_idle(&self) -> bool {
        self.join.is_none() && self.agenda.is_empty()
    }

    /// Ends this node's votes, and returns the row of each slot for its
    /// [`Header`](crate::restart::Header).
    pub fn into_rows(self) -> Vec<Option<Row>> {
        self.acceptor.table().rows().collect()
    }

    fn handle(&mut self, input: Input) {
        match input {
            Input::Tick => self.tick(false),
            Input::Heartbeat => self.tick(true),
            Input::Message(from, message) => self.receive(from, message),
            Input::Event(slot, event) => self.on_event(slot, event),
            Input::View(view) => self.set_view(&view),
            Input::Memory(memory) => {
                self.transfers.memory = memory;
                self.cluster.tick_soon();
            }
            Input::LargeKey(slot) => self.transfers.postpone(slot),
            Input::Room(room) => {
                self.cluster.set_state(NodeState {
                    room,
                    ..self.cluster.state
                });
            }
            Input::Watermark(watermark) => {
                self.cluster.set_state(NodeState {
                    watermark,
                    ..self.cluster.state
                });
            }
            Input::Quorum(quorum) if quorum == self.cluster.quorum.configured => {}
            Input::Quorum(quorum) => {
                self.cluster.set_quorum(quorum);
                self.renew_quorum_lease();
            }
            Input::Multiplier(multiplier) => self.cluster.set_multiplier(multiplier),
            Input::RepairNow => self.transfers.repair_at = self.cluster.now,
            Input::Resign => {
                self.acceptor.resign();
                self.schedule_held_slots();
                self.cluster.tick_soon();
            }
            Input::Exit if self.cluster.config.has(Condition::ExitEndsElections) => {
                self.cluster.is_exiting = true;
                self.elections.clear();
            }
            Input::Exit => {}
            Input::Row(slot, row) => self.adopt_row(slot, row),
            #[cfg(feature = "testing")]
            Input::Elect(slot) if self.join.is_none() => self.call_election(slot),
            #[cfg(feature = "testing")]
            Input::Elect(_) => {}
        }
    }

    fn drain_loopback(&mut self) {
        while let Some((slot, epoch, step)) = self.cluster.loopback.pop_front() {
            self.on_step(self.cluster.me(), slot, epoch, step);
        }
    }

    /// Rule 2. Other nodes may have restarted this node's slots, so each needs an election that
    /// asks them all.
    fn recover_from_stall(&mut self) {
        if self.cluster.config.has(Condition::StallIsNoSilence) {
            self.cluster.restart_silence();
        }
        if self.cluster.config.has(Condition::StallFences) {
            self.fence_all();
        }
        self.drain_loopback();
        self.cluster.heartbeat();
    }

    /// Rule 11. While this node lacks the lease, other nodes can restart its slots. That includes
    /// those that it joins meanwhile, so it fences them again before it uses a new lease.
    fn renew_quorum_lease(&mut self) {
        if self.cluster.renew_quorum_lease() {
            if self.cluster.config.has(Condition::QuorumLossFences) {
                self.fence_all();
            }
            self.cluster.tick_soon();
        }
        self.cluster
            .publish(Update::QuorumLease(self.cluster.quorum_lease_end()));
    }

    /// Stops serving and proposing, and owes each of those slots an election that asks all nodes.
    fn fence_all(&mut self) {
        // A starting node does not vote, and the replicas that it has restored do not serve yet.
        if self.is_starting() {
            return;
        }

        let proposed = mem::take(&mut self.elections).into_keys();
        let proposed = proposed.filter(|slot| self.acceptor.member(*slot).is_none());
        for slot in self.acceptor.slots().chain(proposed).collect::<Vec<_>>() {
            if self.is_window_full() || !self.cluster.may_elect() {
                self.fence(slot, self.next_epoch(slot), self.cluster.me());
                self.schedule(slot).owe(Epoch::default());
                self.cluster.tick_soon();
            } else {
                self.schedule(slot).owe(Epoch::default());
                self.call_election(slot);
            }
        }
    }

    fn set_view(&mut self, view: &Arc<View>) {
        self.transfers.follow_view(&self.cluster, view);
        for slot in view.slots_of(self.cluster.me()) {
            self.schedule(slot);
        }
        self.schedule_held_slots();
        self.cluster.set_view(view);
        for election in self.elections.values_mut() {
            election.follow_view(&mut self.cluster);
        }
        self.cluster.tick_soon();
    }

    fn tick(&mut self, is_heartbeat: bool) {
        if self.cluster.check_silence() {
            self.schedule_held_slots();
        }
        self.renew_quorum_lease();

        let is_heartbeat = is_heartbeat || self.cluster.is_heartbeat_due();
        self.join.take_if(|join| join.is_complete(&self.cluster));
        self.cluster.state.is_starting = self.join.is_some();
        if self.join.is_none() {
            self.postponed = VecDeque::new();
            self.urgent = VecDeque::new();
            for slot in self.agenda.slots() {
                self.review(slot);
            }
            self.transfers.start_queued(&mut self.cluster);
        }

        if is_heartbeat {
            if let Some(join) = &mut self.join {
                join.fetch(&mut self.cluster, self.acceptor.table());
            }
            for election in self.elections.values() {
                election.retransmit(&mut self.cluster);
            }
            self.cluster.heartbeat();
        } else {
            self.cluster.keep_own_lease();
        }
    }

    /// Does what a slot needs now, and takes it off the agenda if it needs nothing more.
    fn review(&mut self, slot: Slot) {
        let is_missing = self.is_owner(slot) && self.acceptor.member(slot).is_none();
        match self.acceptor.table().row(slot) {
            Some(row) if is_missing => self.transfers.pursue(&mut self.cluster, slot, row),
            _ => self.transfers.stop(&mut self.cluster, slot),
        }

        if let Some(election) = self.elections.get_mut(&slot) {
            let outcome = election.advance(&mut self.cluster);
            return self.conclude(slot, outcome);
        }

        let is_window_full = self.is_window_full();
        let is_batch_full = self.elections.len() >= self.batch_slots();
        let item = self.agenda.get_or_insert_with(slot, Item::default);
        match item.need(&mut self.cluster, &self.acceptor, slot) {
            Need::None if !is_missing => _ = self.agenda.remove(slot),
            Need::None | Need::Later => item.reset_backoff(),
            Need::Planned if is_batch_full => {
                self.postponed.push_back(slot);
            }
            Need::Urgent if is_window_full => self.urgent.push_back(slot),
            Need::Planned | Need::Urgent | Need::Immediate => {
                if item.is_due(&mut self.cluster) {
                    self.call_election(slot);
                }
            }
        }
    }

    /// Without this limit, the messages of thousands of elections queue up on a slow machine.
    /// Heartbeats are then late, which causes more elections.
    fn is_window_full(&self) -> bool {
        self.elections.len() >= 2 * self.batch_slots()
    }

    /// Every node may propose at once, and each election asks all of them. A batch therefore
    /// follows this node's share of the slots, divided by the number of nodes, which keeps the
    /// cluster's messages in flight constant. Longer timeouts allow larger batches, which need
    /// fewer frames.
    fn batch_slots(&self) -> usize {
        let nodes = self.cluster.view.ring_size().max(1);
        let share = self
            .acceptor
            .slot_count()
            .max(2 * usize::from(Slot::COUNT) / nodes);
        let slots =
            (share / nodes).max(BATCH_SLOTS_MIN) * self.cluster.multiplier.periods() as usize;
        slots.min(self.cluster.config.batch_slots)
    }

    fn next_epoch(&self, slot: Slot) -> Epoch {
        let config = self.cluster.config;
        let proposer = if config.has(Condition::UniqueEpoch) {
            config.me
        } else {
            Instance(0)
        };
        let outbid = self.agenda.get(slot).map(Item::outbid).unwrap_or_default();
        let mut last = self.promised(slot).max(outbid);

        // The floor of a survivor of an earlier cluster must not cover the epochs of a new one.
        if self.cluster.quorum.is_strict()
            && self.acceptor.table().row(slot).is_none()
            && config.has(Condition::EpochsFromClock)
        {
            let uptime_s = (self.cluster.now.0 / 1000) as u32;
            last = last.max(Epoch::at(config.started_unix_s.saturating_add(uptime_s)));
        }
        last.next(proposer)
    }

    fn call_election(&mut self, slot: Slot) {
        let config = self.cluster.config;
        let mut epoch = self.next_epoch(slot);
        let promised = self.promised(slot);
        let item = self.agenda.get_or_insert_with(slot, Item::default);
        let is_serving = self.acceptor.serving(slot).is_some();
        let may_skip = (is_serving && !item.is_owed()) || !config.has(Condition::SkipNeedsServing);
        // A blocked election has made no plan, so its epoch is unused. A new one would outbid the
        // rival every time.
        if item.is_blocked() && item.outbid() < promised {
            epoch = promised;
            item.defer(&self.cluster, config.me);
        }
        let holders = self.acceptor.holders(slot);
        self.elections.insert(
            slot,
            Election::call(&mut self.cluster, slot, epoch, may_skip, holders),
        );
    }

    fn conclude(&mut self, slot: Slot, outcome: Option<Outcome>) {
        let Some(outcome) = outcome else { return };
        self.elections.remove(&slot);
        let item = self.agenda.get_or_insert_with(slot, Item::default);
        item.back_off(&self.cluster);

        match outcome {
            Outcome::Activated => {}
            Outcome::Yielded(best) => {
                // The members that have promised depend on this node until the next proposer
                // reaches them.
                item.defer(&self.cluster, best);
                item.owe(Epoch::default());
            }
            Outcome::Blocked(rival) => {
                item.owe(Epoch::default());
                item.wait_for(rival);
                self.review(slot);
            }
            Outcome::Failed(promised) => {
                item.owe(promised);
                self.review(slot);
            }
        }

        if self.elections.is_empty() {
            self.call_next_batch();
        }
    }

    fn call_next_batch(&mut self) {
        while self.elections.len() < self.batch_slots()
            && let Some(slot) = self.postponed.pop_front()
        {
            self.review(slot);
        }
    }

    fn receive(&mut self, sender: Instance, message: Message) {
        let now = self.cluster.now;
        let multiplier = self.cluster.timeout_multiplier();
        let was_silent = self.cluster.is_silent(sender);
        match message {
            Message::Probe => self.cluster.peer(sender).receive_probe(now, multiplier),
            _ => self.cluster.peer(sender).hear(now),
        }
        // Elections may be waiting for it.
        if was_silent && !self.cluster.is_silent(sender) {
            self.cluster.tick_soon();
        }

        match message {
            Message::Probe => self.cluster.send_lease(sender, true),
            Message::Lease(lease) => self.on_lease(sender, &lease),
            Message::Slot(slot, epoch, step) if self.join.is_none() => {
                self.on_step(sender, slot, epoch, step);
            }
            // A starting node must not vote before every node counts it, or two majorities could be
            // disjoint.
            Message::Compare { from, hashes } if self.cluster.knows(sender) => {
                let (rows, next) = self.acceptor.table().piece(from, &hashes);
                self.cluster
                    .outputs
                    .push(Output::Send(sender, Message::Rows { from, next, rows }));
            }
            Message::Rows { from, next, rows } => self.on_rows(sender, from, next, rows),
            Message::Slot(slot, epoch, Step::Prepare) => {
                self.cluster.send(sender, slot, epoch, Step::Abstain);
            }
            Message::Slot(slot, epoch, Step::Commit(isr, _)) => {
                self.adopt_row(slot, Row { epoch, isr });
                self.cluster.send(sender, slot, epoch, Step::Abstain);
            }
            Message::Slot(..) | Message::Compare { .. } => {}
        }
    }

    fn on_lease(&mut self, from: Instance, lease: &Lease) {
        for (slot, epoch) in &lease.revoked {
            // After a partition, the sender's promise is old news, and no election would end the
            // fence.
            let is_unaffected = self
                .acceptor
                .serving(*slot)
                .is_some_and(|member| !member.row.isr.contains(&from));
            if !is_unaffected || lease.has_given_up {
                self.fence(*slot, *epoch, from);
            }
        }

        self.cluster.accept_lease(from, lease);
        if !self.cluster.has_quorum_lease() {
            self.renew_quorum_lease();
        }

        if self.cluster.answers_poll(from)
            && self.join.is_none()
            && lease.state.table_hash != self.table_hash()
        {
            self.cluster.compare(from, self.acceptor.table(), 0);
        }
    }

    /// A starting node adopts the later rows. Any other node asks their primaries, which know the
    /// histories, unless they do not run.
    fn on_rows(
        &mut self,
        sender: Instance,
        from: usize,
        next: Option<usize>,
        rows: Vec<(Slot, Row)>,
    ) {
        if self.join.is_none() {
            self.cluster.count_compared(rows.len());
        }
        for (slot, row) in rows {
            let own = self.acceptor.table().committed(slot);
            if self.join.is_some() {
                self.adopt_row(slot, row);
            } else if row.epoch > own && self.is_orphan(slot, &row) {
                self.fence(slot, row.epoch, self.cluster.me());
                self.transfers.stop(&mut self.cluster, slot);
                self.adopt_row(slot, row);
            } else if row.epoch > own && triggers::must_adopt(&mut self.cluster, slot, Some(&row)) {
                self.schedule(slot).owe(row.epoch);
            } else if row.epoch != own {
                self.cluster.send(row.primary(), slot, own, Step::Report);
            }
        }
        if let Some(join) = &mut self.join {
            join.receive(&mut self.cluster, self.acceptor.table(), sender, from, next);
            if join.is_complete(&self.cluster) {
                self.cluster.tick_soon();
            }
        } else if let Some(block) = next {
            self.cluster.compare(sender, self.acceptor.table(), block);
        }
    }

    /// Returns whether this node should copy a row that has no member to spread it, because a strict
    /// cluster restarts a slot only once a quorum has its row.
    fn is_orphan(&self, slot: Slot, row: &Row) -> bool {
        let Cluster {
            view,
            quorum,
            config,
            ..
        } = &self.cluster;
        let is_in_use = self.elections.contains_key(&slot)
            || self
                .acceptor
                .member(slot)
                .is_some_and(|member| member.is_serving || member.row.epoch > row.epoch);
        quorum.is_strict()
            && config.has(Condition::OrphanRowsSpread)
            && !is_in_use
            && !row.isr.iter().any(|node| view.is_running(*node))
    }

    /// Copies a row from the table of another node.
    fn adopt_row(&mut self, slot: Slot, row: Row) {
        if row.epoch > self.acceptor.table().committed(slot) {
            self.acceptor.commit(&mut self.cluster, slot, row);
        }
    }

    fn on_step(&mut self, from: Instance, slot: Slot, epoch: Epoch, step: Step) {
        match step {
            Step::Prepare => self.on_prepare(from, slot, epoch),
            Step::Commit(isr, ancestors) => {
                let answer = self.on_commit(from, slot, Row { epoch, isr }, ancestors.as_ref());
                self.cluster.send(from, slot, epoch, answer);
            }
            Step::Activate if epoch == self.promised(slot) => {
                self.acceptor.activate(&mut self.cluster, slot, epoch);
                self.schedule(slot).end_deferral();
            }
            Step::Yield if epoch == self.promised(slot) => {
                self.schedule(slot).end_deferral();
                self.schedule(slot).owe(epoch);
                self.review(slot);
            }
            Step::Activate | Step::Yield => {}
            Step::Report => self.on_report(from, slot, epoch),
            Step::Promise(..)
            | Step::Started
            | Step::Committed
            | Step::Abstain
            | Step::Refuse(_) => {
                if let Some(election) = self
                    .elections
                    .get_mut(&slot)
                    .filter(|election| election.epoch() == epoch)
                {
                    let outcome = election.receive(&mut self.cluster, from, step);
                    self.conclude(slot, outcome);
                } else if let Step::Refuse(promised) = step
                    && self
                        .acceptor
                        .serving(slot)
                        .is_some_and(|member| member.row.epoch == epoch)
                    && self.cluster.config.has(Condition::ElectOnConflict)
                {
                    self.schedule(slot).owe(promised);
                }
            }
        }
    }

    fn on_prepare(&mut self, from: Instance, slot: Slot, epoch: Epoch) {
        self.promise(slot, epoch, from);
        if epoch == self.promised(slot) && self.has_replica(slot) {
            self.cluster
                .command(slot, Command::Fence(epoch, Some(from)));
        } else {
            self.on_event(slot, Event::Fenced(epoch, from, None));
        }
    }

    fn on_commit(
        &mut self,
        from: Instance,
        slot: Slot,
        row: Row,
        ancestors: Option<&History>,
    ) -> Step {
        let is_branch =
            ancestors.is_some_and(|history| !self.acceptor.is_ancestor_of(slot, history));
        if row.epoch < self.promised(slot)
            || (is_branch && self.cluster.config.has(Condition::LateCommit))
        {
            return self.acceptor.refusal(slot);
        }
        if row.epoch > self.acceptor.table().committed(slot) {
            self.promise(slot, row.epoch, from);
            if let Some(item) = self.agenda.get_mut(slot) {
                // This step can take as long as `Prepare` did.
                item.defer(&self.cluster, from);
            }
            self.transfers.stop(&mut self.cluster, slot);
            self.acceptor.commit(&mut self.cluster, slot, row);
        }
        Step::Committed
    }

    /// Repeats `Commit` to a node with another row. If the node refuses it, an election follows.
    fn on_report(&mut self, from: Instance, slot: Slot, epoch: Epoch) {
        if let Some(member) = self
            .acceptor
            .serving(slot)
            .filter(|member| member.row.epoch != epoch)
        {
            let commit = Step::Commit(member.row.isr.clone(), Some(member.history.clone()));
            self.cluster.send(from, slot, member.row.epoch, commit);
        }
    }

    fn on_event(&mut self, slot: Slot, event: Event) {
        match event {
            Event::Fenced(epoch, proposer, replica) => {
                let answer = self
                    .acceptor
                    .report(&mut self.cluster, slot, epoch, replica);
                self.cluster.send(proposer, slot, epoch, answer);
            }
            Event::Started(plan) => {
                self.schedule(slot);
                let answer = self.acceptor.start(&mut self.cluster, slot, &plan);
                self.transfers.stop(&mut self.cluster, slot);
                self.cluster
                    .send(plan.proposer, slot, plan.row.epoch, answer);
            }
            Event::Restored(plan) => {
                self.schedule(slot);
                self.acceptor.start(&mut self.cluster, slot, &plan);
                self.adopt_row(slot, plan.row.clone());
            }
            Event::NotStarted(plan) => {
                self.cluster.send(
                    plan.proposer,
                    slot,
                    plan.row.epoch,
                    self.acceptor.refusal(slot),
                );
            }
            Event::Learned(epoch) => {
                if epoch == self.acceptor.table().committed(slot) {
                    self.transfers.complete(&mut self.cluster, slot);
                }
            }
            Event::LearnerReady(epoch, learner) => {
                self.acceptor.add_ready(slot, epoch, learner);
                self.schedule(slot);
            }
            Event::Lagging(member) => {
                self.cluster.exclude(member);
                self.review(slot);
            }
        }
    }

    /// Promises `epoch` and leaves the slot to `proposer`. Returns `false` if the epoch is not a
    /// new one.
    fn promise(&mut self, slot: Slot, epoch: Epoch, proposer: Instance) -> bool {
        if epoch <= self.promised(slot) {
            return false;
        }
        self.acceptor.promise(&mut self.cluster, slot, epoch);
        if self.agenda.get(slot).is_some() || self.acceptor.member(slot).is_some() {
            self.agenda
                .get_or_insert_with(slot, Item::default)
                .defer(&self.cluster, proposer);
            if proposer != self.cluster.me() {
                self.elections.remove(&slot);
            }
        }
        true
    }

    /// Promises an epoch for which no proposer awaits an answer.
    fn fence(&mut self, slot: Slot, epoch: Epoch, proposer: Instance) {
        if self.promise(slot, epoch, proposer) && self.has_replica(slot) {
            self.cluster.command(slot, Command::Fence(epoch, None));
        }
    }

    fn schedule(&mut self, slot: Slot) -> &mut Item {
        self.agenda.get_or_insert_with(slot, Item::default)
    }

    fn schedule_held_slots(&mut self) {
        for slot in self.acceptor.slots() {
            self.agenda.get_or_insert_with(slot, Item::default);
        }
    }

    fn is_owner(&self, slot: Slot) -> bool {
        self.cluster.view.owners(slot).contains(&self.cluster.me())
    }

    fn has_replica(&self, slot: Slot) -> bool {
        self.acceptor.member(slot).is_some() || self.transfers.is_learning(slot)
    }
}
