//! Reads and writes in one slot, and the barriers and holds that they need.

use std::sync::Arc;

use shoal_commands::KeyUpdate;
use shoal_link::{BATCH_BYTES_MAX, Lane};
use shoal_replication::Instance;
use shoal_replication::logs::{self, Permit, Request, RequestId};
use shoal_runtime::SMALL_VALUE_BYTES;
use shoal_store::Growth;
use shoal_types::{Demand, Entry, Key, Kind, Scope, Slot, UptimeMs, Version, splitmix};
use smallvec::SmallVec;

use super::{Evaluated, LockedShard, MESSAGES_PER_LOCK, State};
use crate::context::Context;
use crate::outcome::{Answer, Outcome, Refusal, Retry};
use crate::payload::{Cache, DataMessage, Effect, Effects, Recorded};

impl LockedShard<'_> {
    /// The time at which the lock was requested, or later. It never decreases.
    pub fn now(&self) -> UptimeMs {
        self.now
    }

    /// Checks that this node may read a key for a client.
    ///
    /// # Errors
    /// [`Retry::NotServing`].
    pub fn check_read(&mut self, key: &Key) -> Result<(), Retry> {
        // The lookup reports the key's eviction, on which `can_read` depends.
        if self.store.has_deferred() {
            self.version(key);
        }
        if self.state.logs.can_read(
            self.now,
            &self.shards.context.routes.read(),
            key.slot(),
            key,
        ) {
            Ok(())
        } else {
            Err(self.not_serving(key.slot()))
        }
    }

    /// Like [`LockedShard::check_read`], at a primary that
    /// [should](super::Logs::can_read_behind_barrier) also show the writes in flight. The result
    /// may go to a client only after a [barrier](LockedShard::barrier).
    ///
    /// # Errors
    /// [`Retry::NotServing`].
    pub fn check_read_ahead(&mut self, key: &Key) -> Result<(), Retry> {
        if self.state.logs.can_read_behind_barrier(key.slot(), key) {
            Ok(())
        } else {
            Err(self.not_serving(key.slot()))
        }
    }

    /// Loads what the next operations need into the CPU's cache, so that their misses overlap.
    pub fn prefetch<'k>(
        &self,
        slots: impl Iterator<Item = Slot>,
        keys: impl Iterator<Item = &'k Key>,
    ) {
        for slot in slots {
            self.state.logs.prefetch(slot);
        }
        self.store
            .prefetch(&SmallVec::<_, MESSAGES_PER_LOCK>::from_iter(keys));
    }

    /// Returns whether the writes so far are too small to need the evictions that follow the
    /// release of the lock, and [`LockedShard::now`] is still current.
    pub fn may_stay_locked(&self) -> bool {
        self.store.grown_bytes() <= SMALL_VALUE_BYTES
            && self.shards.context.clock.uptime_ms() <= self.now
    }

    /// Marks a key as used at all replicas.
    pub fn touch(&mut self, key: &Key) {
        self.get(key);
    }

    /// Returns a key's entry whether or not it is current, and without marking it as used.
    pub fn peek(&mut self, key: &Key) -> Option<Entry> {
        let entry = self.store.peek(key, self.now);
        self.settle();
        entry
    }

    /// Like [`LockedShard::peek`], for the version alone.
    pub fn version(&mut self, key: &Key) -> Option<Version> {
        let version = self.store.version(key, self.now);
        self.settle();
        version
    }

    /// Returns the time since a key was last used, in milliseconds.
    pub fn idle_ms(&self, key: &Key) -> Option<u64> {
        self.store.idle_ms(key, self.now)
    }

    /// Returns a key's version. If it is absent, returns its token, which it gets now if it has
    /// none. Only the primary may call this.
    pub fn watch(&mut self, key: &Key) -> Version {
        if let Some(version) = self.version(key).or_else(|| self.token(key)) {
            return version;
        }
        let me = self.shards.context.config.me;
        let token = Version::new(self.next_version_time(), splitmix::mix(me.0) as u32);
        let activation = self.activation(key.slot());
        self.state.watches.insert(key, activation, token);
        token
    }

    /// Returns the token of a key that has been absent since it was [watched](LockedShard::watch).
    pub fn token(&mut self, key: &Key) -> Option<Version> {
        let activation = self.activation(key.slot());
        self.state.watches.get(key, activation)
    }

    /// Checks that this node may run a write, and returns the version for its entries.
    /// [`LockedShard::peek`] is current from then on, provided that [`LockedShard::commit`] accepts
    /// the permit.
    ///
    /// # Errors
    /// Any [`Retry`] but `Interrupted`.
    pub fn admit(&mut self, request: Request) -> Result<(Permit, Version), Retry> {
        let routes = &self.shards.context.routes;
        let permit = self.state.logs.admit(self.now, &routes.read(), request);
        let permit = permit.map_err(|refusal| self.retry(request.slot, refusal))?;
        let time = self.next_version_time();
        Ok((
            permit,
            Version::new(time, splitmix::mix(request.epoch.to_bits()) as u32),
        ))
    }

    /// Appends a write to its slot's log. `answer` gets the result once all replicas have it.
    ///
    /// A refusal is recorded too. Otherwise, another attempt of the same request could succeed.
    pub fn commit(
        &mut self,
        permit: Permit,
        Evaluated {
            result,
            mut writes,
            unchanged,
        }: Evaluated,
        answer: Answer,
    ) {
        for KeyUpdate { key, delta, .. } in &mut writes {
            // The base can be evicted or expire while a program runs without the lock.
            delta.take_if(|delta| delta.base.is_some() && delta.base != self.version(key));
        }
        let removes = writes.iter().any(|write| write.events.has_removal());
        let demand = match self.check(permit.request().slot, &writes, removes) {
            Ok((_, demand)) => demand,
            Err(refusal) => return self.commit(permit, refusal.into(), answer),
        };

        for key in &unchanged {
            self.touch(key);
        }
        for KeyUpdate { entry, delta, .. } in writes.iter().rev() {
            if let Some(entry) = entry
                && delta.is_some()
            {
                self.computed.push(entry.value.clone());
            }
        }

        // An effect is large, and `collect` would copy it several times.
        let mut effects = SmallVec::with_capacity(writes.len());
        for write in writes.drain(..) {
            effects.push(Effect::from(write));
        }
        let effects = if effects.is_empty() {
            None
        } else {
            Some(Effects::Writes(effects))
        };

        self.order(
            permit,
            logs::Write {
                effects,
                demand,
                reply: Recorded(result),
            },
            answer,
        );
    }

    /// Deletes the keys of the request's slot that are in one of `scopes`.
    pub fn flush(&mut self, request: Request, scopes: Arc<[Scope]>, answer: Answer) {
        match self.admit(request) {
            Ok((permit, version)) => {
                let effects = Some(Effects::Flush(scopes, version));
                let reply = Recorded(Ok(Outcome::Acknowledged));
                self.order(
                    permit,
                    logs::Write {
                        effects,
                        demand: Demand::default(),
                        reply,
                    },
                    answer,
                );
            }
            Err(retry) => answer.send(Err(retry)),
        }
    }

    /// Checks that this node has been the slot's primary since
    /// [`Replicas::activations`](crate::Replicas::activations) returned `since`, and that it has
    /// the leases. What it has read in the meantime was then current.
    ///
    /// # Errors
    /// [`Retry::NotServing`].
    pub fn validate(&self, slot: Slot, since: u64) -> Result<(), Retry> {
        let is_valid = self.state.logs.is_primary(slot)
            && self.activation(slot) <= since
            && self.shards.context.routes.read().is_current(self.now, slot);
        if is_valid {
            Ok(())
        } else {
            Err(self.not_serving(slot))
        }
    }

    /// Like [`LockedShard::validate`], but answers only once all replicas have the slot's present
    /// state.
    pub fn barrier(&mut self, slot: Slot, since: u64, answer: Answer) {
        if let Err(retry) = self.validate(slot, since) {
            return answer.send(Err(retry));
        }
        if self.store.has_deferred()
            && self.state.logs.backlog_bytes() > 2 * self.delete_bytes_max()
        {
            return answer.send(Err(Retry::Busy));
        }

        self.report_evictions(slot);
        let state = &mut *self.state;
        state.last_barrier += 1;
        let id = RequestId {
            coordinator: Instance(0),
            number: state.last_barrier,
        };

        if state
            .logs
            .barrier(
                self.now,
                &self.shards.context.routes.read(),
                slot,
                id,
                &mut state.outputs,
            )
            .is_ok()
        {
            state.answers.insert((id, slot), answer);
        }

        self.settle();
    }

    /// Returns whether a program runs in the slot without the lock. Other writes must
    /// [wait](LockedShard::wait) for it.
    pub fn is_held(&self, slot: Slot) -> bool {
        self.state.held.contains_key(&slot)
    }

    /// Returns whether anything waits for a held slot.
    pub fn has_waiters(&self, slot: Slot) -> bool {
        self.state
            .held
            .get(&slot)
            .is_some_and(|waiting| !waiting.is_empty())
    }

    /// Marks a slot as held.
    pub fn hold(&mut self, slot: Slot) {
        self.state.held.entry(slot).or_default();
    }

    /// Queues a job behind the program that holds the slot.
    pub fn wait(&mut self, slot: Slot, job: Box<dyn FnOnce() + Send>) {
        self.state
            .held
            .get_mut(&slot)
            .expect("slot should be held")
            .push(job);
    }

    /// Releases a held slot and the lock, and runs the jobs that have waited, in order.
    pub fn release(mut self, slot: Slot) {
        let waiting = self.state.held.remove(&slot);
        drop(self);
        for job in waiting.into_iter().flatten() {
            job();
        }
    }

    fn activation(&self, slot: Slot) -> u64 {
        self.state.activated[slot.index() - self.state.first_slot]
    }

    fn next_version_time(&mut self) -> u64 {
        let clock = &self.shards.context.clock;
        let wall = *self.wall.get_or_insert_with(|| clock.wall());
        let time = &mut self.state.version_time;
        *time = time.saturating_add(1).max(Version::first_at(wall).time());
        *time
    }

    /// Like [`LockedShard::peek`], and marks the key as used at all replicas.
    pub fn get(&mut self, key: &Key) -> Option<Entry> {
        self.shards.pacer.note_request(self.now);
        let Some((entry, is_news)) = self.store.get(key, self.now) else {
            self.settle();
            return None;
        };
        let Context {
            routes,
            outbox,
            config,
            ..
        } = &*self.shards.context;
        if is_news && let Some(row) = { routes.read().row(key.slot()).cloned() } {
            for member in row.isr.iter().filter(|member| **member != config.me) {
                outbox.piggyback(*member, Lane::Requests, &DataMessage::Used(key.clone()));
            }
        }
        Some(entry)
    }

    /// Checks that the entries fit in this node's store and in the frames to each member. Returns
    /// what they add, and what that asks of the other members. See [`Demand::removes`].
    pub(super) fn check(
        &mut self,
        slot: Slot,
        writes: &[KeyUpdate],
        removes: bool,
    ) -> Result<(Growth, Demand), Refusal> {
        let entries = writes
            .iter()
            .map(|write| (&write.key, write.entry.as_ref()));
        let growth = self.store.growth(entries)?;
        let bytes = growth.needed_bytes();
        let demand = Demand { bytes, removes };
        if !self.store.room().admits(demand) {
            return Err(Refusal::OutOfMemory);
        }

        let sent_bytes = |write: &KeyUpdate| match (&write.entry, &write.delta) {
            (Some(entry), Some(delta)) if entry.kind != Kind::String => delta.value_bytes(),
            (entry, _) => entry.as_ref().map_or(0, |entry| entry.value.len()),
        };
        let bytes = writes.iter().map(sent_bytes).sum();
        if !self.can_send(slot, bytes) {
            return Err(Refusal::TooLarge(format!(
                "write of {bytes} bytes exceeds the --max-value-size of a replica"
            )));
        }
        Ok((growth, demand))
    }

    /// Returns whether a record with `bytes` bytes of values fits in the frames to each member, and
    /// to a learner.
    pub(super) fn can_send(&self, slot: Slot, bytes: usize) -> bool {
        if bytes <= BATCH_BYTES_MAX {
            return true;
        }
        let Context {
            routes,
            outbox,
            store,
            ..
        } = &*self.shards.context;
        let row = routes.read().row(slot).cloned();
        bytes <= store.value_bytes_max()
            && !row
                .iter()
                .flat_map(|row| row.isr.iter())
                .any(|member| outbox.is_too_large(*member, bytes))
    }

    fn order(&mut self, permit: Permit, write: logs::Write<Cache>, answer: Answer) {
        let Request { id, slot, .. } = *permit.request();
        let State {
            logs,
            outputs,
            answers,
            ..
        } = &mut *self.state;
        let ordered = logs.write(
            self.now,
            &self.shards.context.routes.read(),
            permit.clone(),
            write,
            outputs,
        );
        match ordered {
            Ok(()) => _ = answers.insert((id, slot), answer),
            Err(logs::Refusal::Full) => self.commit(permit, Refusal::OutOfMemory.into(), answer),
            Err(refusal) => answer.send(Err(self.retry(slot, refusal))),
        }
        self.settle();
        self.computed.clear();
    }

    pub(super) fn retry(&self, slot: Slot, refusal: logs::Refusal) -> Retry {
        match refusal {
            logs::Refusal::NotPrimary | logs::Refusal::Finished => self.not_serving(slot),
            logs::Refusal::Backlog | logs::Refusal::Full => Retry::Busy,
        }
    }

    fn not_serving(&self, slot: Slot) -> Retry {
        Retry::NotServing(self.shards.context.routes.read().row(slot).cloned())
    }
}
