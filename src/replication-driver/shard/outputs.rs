//! Passes inputs to a shard's state machine, and carries out its outputs: it sends messages,
//! applies records, and answers requests.

use std::mem;
use std::sync::atomic::Ordering::Relaxed;

use shoal_link::Lane;
use shoal_replication::local::Command;
use shoal_replication::logs::{self, Body, Change, Input, Output, RequestId};
use shoal_replication::{Epoch, Instance, Loss, views};
use shoal_store::{DropReason, Dropped, Sweep};
use shoal_types::{Entry, Events, Key, Slot, Value, is_injected};
use smallvec::SmallVec;

use super::{LockedShard, State};
use crate::outcome::{Outcome, Refusal};
use crate::pacing::Step;
use crate::payload::{Cache, DataMessage, Effect, Effects, Recorded, Victim};
use crate::pieces::{PIECE_BYTES, Piece};
use crate::restart::SavedReplica;
use crate::transfer::{self, Fetch};

/// The capacity that a shard keeps for outputs after a burst.
const SPARE_OUTPUTS: usize = 32;
/// The capacity that a busy shard keeps for answers.
const SPARE_ANSWERS: usize = 256;

impl LockedShard<'_> {
    /// Deletes the expired entries of one LRU list. Returns how many entries it has visited, or
    /// `None` if there is nothing to do now.
    pub(crate) fn sweep(&mut self, sweep: Sweep) -> Option<usize> {
        if !self.has_room_for_deletes() {
            return None;
        }
        let visited = self.store.sweep(sweep, self.now);
        self.settle();
        visited
    }

    /// Also has the slots freed that have moved away. An owner keeps its entries to shorten its next
    /// transfer, unless it is short of memory that it cannot evict.
    pub(crate) fn tick(&mut self) {
        // A backlog that clients keep long must not defer evictions forever.
        self.store.recall_some();
        self.settle();

        let spare = if self.state.logs.is_idle() {
            SPARE_OUTPUTS
        } else {
            self.step(Input::Tick);
            SPARE_ANSWERS
        };
        self.state.answers.shrink_to(spare);

        let context = &*self.shards.context;
        let State { prefixes, logs, .. } = &mut *self.state;
        prefixes.retain(|key| {
            logs.has_replica(key.slot()) && !context.routes.read().is_serving(key.slot())
        });
        self.store.set_partial(prefixes.memory_bytes());

        for slot in mem::take(&mut self.state.released).iter() {
            match (
                self.state.logs.has_replica(slot),
                context.with_owners(slot, |owners| owners.contains(&context.config.me)),
            ) {
                (true, _) => {}
                (false, true) if !self.shards.memory.is_tight() => {
                    self.state.released.insert(slot);
                }
                (false, _) => self.shards.pacer.push(Step::Free(slot)),
            }
        }

        self.state.outputs.shrink_to(SPARE_OUTPUTS);
        self.state.dropped.shrink_to(SPARE_OUTPUTS);
    }

    pub(crate) fn has_replicas(&self) -> bool {
        self.state.logs.has_replicas()
    }

    /// Frees the entries of a slot, unless this node has a replica of it.
    pub(crate) fn free(&mut self, slot: Slot) {
        if !self.state.logs.has_replica(slot) {
            self.store.clear(slot);
        }
    }

    /// Gives up a replica. Its entries stay in the store.
    pub(crate) fn save(&mut self, slot: Slot) -> Option<SavedReplica> {
        let State { logs, outputs, .. } = &mut *self.state;
        let state = logs.save(slot, outputs);
        self.settle();
        Some(SavedReplica {
            slot,
            state: state?,
            version_time: self.state.version_time,
        })
    }

    /// Makes the loaded entries of a slot the stopped replica of an heir, and returns its epoch.
    pub(crate) fn inherit(&mut self, saved: SavedReplica) -> Epoch {
        self.observe(saved.version_time);
        let State { logs, outputs, .. } = &mut *self.state;
        let epoch = logs.inherit(saved.slot, saved.state, outputs);
        self.settle();
        epoch
    }

    /// Sends the chunk that a learner has asked for, and returns the size of its entries.
    pub(crate) fn send_chunk(&mut self, fetch: &Fetch) -> usize {
        self.report_evictions(fetch.slot);
        let mut chunk = transfer::read(&mut self.store, fetch, self.now);
        let outbox = &self.shards.context.outbox;

        // The learner would evict such an entry at once.
        let too_large = chunk.entries.new.extract_if(.., |(_, entry, _)| {
            outbox.is_too_large(fetch.learner, entry.value.len())
        });
        let pieces = chunk.entries.pieces.extract_if(.., |piece| {
            outbox.is_too_large(
                fetch.learner,
                piece.entry.value.len().saturating_sub(PIECE_BYTES[1]),
            )
        });

        for (key, entry, idle_ms) in
            too_large.chain(pieces.map(|piece| (piece.key, piece.entry, piece.idle_ms)))
        {
            self.step(Input::Remove(
                fetch.slot,
                Victim {
                    key,
                    version: entry.version,
                    reason: DropReason::Evicted(idle_ms),
                },
            ));
        }

        chunk.entries.version_time = self.state.version_time;
        let bytes: usize = chunk
            .entries
            .iter()
            .map(|(_, entry)| entry.value.len())
            .sum();
        self.shards
            .context
            .metrics
            .sync_keys
            .inc_by(chunk.entries.new.len() as u64);
        self.shards.context.metrics.sync_bytes.inc_by(bytes as u64);

        let cost = transfer::cost(&chunk);
        self.step(Input::Chunk(fetch.slot, fetch.learner, chunk));
        cost
    }

    pub(super) fn receive(&mut self, from: Instance, mut message: logs::Message<Cache>) {
        if let Body::Chunk(chunk, _) = &mut message.body {
            let (memory, prefixes) = (&self.shards.memory, &self.state.prefixes);
            if !memory.admits(message.slot, chunk, &self.store, prefixes, self.now) {
                return;
            }
            transfer::assemble(
                &mut self.store,
                &mut self.state.prefixes,
                chunk,
                self.shards.context.store.bytes_max(),
            );
        }
        self.is_eviction = match &message.body {
            Body::Append(record, _) => matches!(record.change, Change::Remove(_)),
            body => matches!(body, Body::Evict(_)),
        };
        self.step(Input::Message(from, message));
    }

    pub(super) fn obey(&mut self, slot: Slot, command: Command) {
        if let Command::Activate = command {
            let index = slot.index() - self.state.first_slot;
            self.state.activated[index] = self.shards.activations.fetch_add(1, Relaxed) + 1;
            let uptime = self.shards.context.clock.uptime();
            self.shards.commits.note(slot, uptime);
        }

        let was_primary = self.state.logs.is_primary(slot);
        self.step(Input::Command(slot, command));
        let is_primary = self.state.logs.is_primary(slot);
        self.store.set_primary(slot, is_primary);
        if is_primary != was_primary {
            self.shards.context.journal.record_failover(slot);
        }
    }

    /// Each delete is a record, and clients need room for theirs.
    pub(super) fn delete_bytes_max(&self) -> usize {
        self.shards.context.config.backlog_bytes_max / 8
    }

    fn has_room_for_deletes(&self) -> bool {
        self.state.logs.backlog_bytes() <= self.delete_bytes_max()
    }

    /// Reports the evictions that the store has deferred in a slot.
    pub(super) fn report_evictions(&mut self, slot: Slot) {
        self.store.recall_slot(slot);
        self.settle();
    }

    pub(super) fn step(&mut self, input: Input<Cache>) {
        self.feed(input);
        self.settle();
    }

    fn feed(&mut self, input: Input<Cache>) {
        let state = &mut *self.state;
        state.logs.step(input, &mut state.outputs);
    }

    /// Carries out the outputs, and reports the evictions that they cause, until there are no more
    /// of either.
    pub(super) fn settle(&mut self) {
        loop {
            while !self.state.outputs.is_empty() {
                let mut outputs = mem::take(&mut self.state.outputs);
                for output in outputs.drain(..) {
                    self.carry_out(output);
                }
                outputs.append(&mut self.state.outputs);
                self.state.outputs = outputs;
            }

            if self.store.has_deferred()
                && self.has_room_for_deletes()
                && !is_injected("late-evictions")
            {
                self.store.recall_some();
            }

            let State {
                logs,
                outputs,
                dropped,
                watches,
                prefixes,
                ..
            } = &mut *self.state;
            self.store.take_dropped(dropped);
            if dropped.is_empty() {
                let arriving_bytes = prefixes.reserved_bytes(self.shards.context.store.policy());
                let bytes = logs.reserved_bytes() + watches.memory_bytes() + arriving_bytes;
                return self.store.set_reserved(bytes);
            }

            for Dropped {
                key,
                version,
                reason,
            } in dropped.drain(..)
            {
                logs.step(
                    Input::Evicted(
                        key.slot(),
                        Victim {
                            key,
                            version,
                            reason,
                        },
                    ),
                    outputs,
                );
            }
        }
    }

    fn carry_out(&mut self, output: Output<Cache>) {
        let context = &*self.shards.context;
        match output {
            Output::Send(to, _, message) if matches!(message.body, Body::Fetch(..)) => {
                self.shards.pacer.push(Step::Ask(to, message));
            }
            Output::Send(to, lane, message) => {
                let lane = if lane == logs::Lane::Small {
                    Lane::Requests
                } else {
                    Lane::Replication
                };
                if self.is_eviction || matches!(message.body, Body::Evict(_)) {
                    context
                        .outbox
                        .piggyback(to, lane, &DataMessage::Protocol(message));
                } else {
                    context
                        .outbox
                        .send(to, lane, &DataMessage::Protocol(message));
                }
            }
            Output::Event(slot, event) => context.tell(views::Input::Event(slot, event)),
            Output::Apply(slot, record) => {
                self.apply(slot, &record);
                if is_injected("change-before-commit") {
                    context.journal.record(slot, &record.change);
                }
            }
            Output::Committed(..) if is_injected("change-before-commit") => {}
            Output::Committed(slot, record) => context.journal.record(slot, &record.change),
            Output::HandedOver(..) if is_injected("handover-is-silent") => {}
            Output::HandedOver(slot, records) => {
                for record in records {
                    context.journal.record(slot, &record.change);
                }
            }
            Output::Abandoned(slot) => context.journal.record_loss(slot),
            Output::Reply(slot, id, Recorded(result)) => self.answer(slot, id, result),
            Output::Passed(slot, id) => self.answer(slot, id, Ok(Outcome::Acknowledged)),
            Output::Retry(slot, id) => _ = self.state.answers.remove(&(id, slot)),
            Output::EvictionRequested(slot, victim) => self.consider_eviction(slot, victim),
            Output::Digest(slot, cursor) => {
                let digest = transfer::digest(
                    &mut self.store,
                    &self.state.prefixes,
                    slot,
                    cursor,
                    self.now,
                );
                self.feed(Input::Digest(slot, cursor, digest.into()));
            }
            Output::ReadChunk(slot, learner, cursor, digest) => {
                self.shards.pacer.push(Step::Serve(Fetch {
                    slot,
                    learner,
                    cursor,
                    digest: *digest,
                }));
            }
            Output::Install(slot, chunk) => {
                self.observe(chunk.entries.version_time);

                let is_ahead =
                    |key: &Key| chunk.next.is_some_and(|next| next <= key.position().into());
                self.state
                    .prefixes
                    .retain(|key| key.slot() != slot || is_ahead(key));
                self.store.set_partial(self.state.prefixes.memory_bytes());

                // The chunk ends before a collection that is incomplete. This node may not have room
                // for its stale copy as well.
                for key in self.state.prefixes.keys() {
                    if key.slot() == slot && chunk.next == Some(key.position().into()) {
                        self.store.remove(key, self.now);
                    }
                }

                transfer::install(&mut self.store, slot, &chunk, self.now);
                let too_large = |Piece { key, entry, .. }| Dropped {
                    key,
                    version: entry.version,
                    reason: DropReason::TooLarge,
                };
                self.state
                    .dropped
                    .extend(chunk.entries.pieces.into_iter().map(too_large));
                self.shards.memory.check_room(&self.store);
            }
            Output::Release(slot) => self.state.released.insert(slot),
            Output::Signal(slot, id, signal) if id.coordinator == context.config.me => {
                context.open.signal(slot, id, signal);
            }
            Output::Signal(slot, id, signal) => {
                context.outbox.send(
                    id.coordinator,
                    Lane::Requests,
                    &DataMessage::Signal(slot, id, signal),
                );
            }
            Output::Poll(coordinator) => _ = context.polls.lock().insert(coordinator),
            Output::Recover(slot, commit) => {
                context.orphans.lock().entry(commit).or_default().push(slot);
            }
        }
    }

    fn answer(&mut self, slot: Slot, id: RequestId, result: Result<Outcome, Refusal>) {
        if let Some(answer) = self.state.answers.remove(&(id, slot)) {
            answer.send(Ok(result));
        }
    }

    /// Replicas report their reads to each other, so they differ much only about a use that was
    /// still on its way.
    fn consider_eviction(&mut self, slot: Slot, victim: Victim) {
        let is_in_use = self.store.idle_ms(&victim.key, self.now).is_some_and(|ms| {
            let is_more_recent = match victim.reason {
                DropReason::Evicted(idle_ms) => ms < idle_ms / 2,
                DropReason::Expired => true,
                DropReason::TooLarge => false,
            };
            is_more_recent || self.store.version(&victim.key, self.now) != Some(victim.version)
        });
        let entry = is_in_use
            .then(|| self.store.peek(&victim.key, self.now))
            .flatten();
        if !entry
            .as_ref()
            .is_some_and(|entry| self.can_send(slot, entry.value.len()))
        {
            return self.feed(Input::Remove(slot, victim));
        }
        self.shards.context.metrics.restored_entries.inc();
        let effect = Effect {
            entry,
            key: victim.key,
            delta: None,
            events: Events::default(),
        };
        self.feed(Input::Restore(
            slot,
            Effects::Writes(SmallVec::from([effect])),
        ));
    }

    fn apply(&mut self, slot: Slot, record: &logs::Record<Cache>) {
        match &record.change {
            Change::None | Change::Prepare(_) | Change::End(..) => {}
            Change::Effects(Effects::Writes(effects)) => {
                self.shards.pacer.note_request(self.now);
                for effect in effects {
                    if !record.completes_request() {
                        let uptime = self.shards.context.clock.uptime();
                        self.shards.commits.note(effect.key.slot(), uptime);
                    }
                    if !is_injected("token-outlives-write") {
                        self.state.watches.remove(&effect.key);
                    }
                    self.apply_effect(effect);
                }
                self.shards.memory.check_room(&self.store);
            }
            Change::Effects(Effects::Flush(scopes, version)) => {
                self.observe(version.time());
                self.store.flush(slot, scopes, *version);
            }
            Change::Remove(victim) => self.store.evict(&victim.key, self.now),
            Change::Restart => {
                self.store.clear(slot);
                self.report_loss(slot, Loss::Replicas);
            }
            Change::Purge(keys) => {
                for key in keys {
                    self.store.remove(key, self.now);
                }
                self.report_loss(slot, Loss::Transaction);
            }
        }
    }

    fn report_loss(&self, slot: Slot, cause: Loss) {
        let context = &self.shards.context;
        context.journal.record_loss(slot);
        if !is_injected("silent-loss") {
            context.losses.lock().entry(cause).or_default().insert(slot);
            context.has_losses.notify_one();
        }
    }

    fn apply_effect(
        &mut self,
        Effect {
            key, entry, delta, ..
        }: &Effect,
    ) {
        let Some(entry) = entry else {
            return self.store.remove(key, self.now);
        };
        self.observe(entry.version.time());
        let Some(delta) = delta else {
            return self.store.put(key, entry, false, self.now.into(), self.now);
        };

        self.state.prefixes.apply(key, delta, entry.version);
        let value = self.computed.pop().or_else(|| {
            let base = match delta.base {
                Some(version) => {
                    self.store
                        .base(key)
                        .filter(|base| base.version == version)?
                        .value
                }
                None => Value::default(),
            };
            let value = delta.apply(entry.kind, base, self.shards.context.store.bytes_max());

            // The value is too large for this node, which counts as an eviction.
            if value.is_none() {
                self.state.dropped.push(Dropped {
                    key: key.clone(),
                    version: entry.version,
                    reason: DropReason::TooLarge,
                });
            }
            value
        });

        match value {
            Some(value) => {
                self.store.put(
                    key,
                    &Entry {
                        value,
                        ..entry.clone()
                    },
                    true,
                    self.now.into(),
                    self.now,
                );
            }
            None => self.store.remove(key, self.now),
        }
    }

    /// Keeps the versions of a slot increasing if this node becomes its primary.
    fn observe(&mut self, version_time: u64) {
        self.state.version_time = self.state.version_time.max(version_time);
    }
}
