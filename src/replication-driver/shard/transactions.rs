//! The locks and intents of transactions across slots.

use shoal_commands::{Access, KeyUpdate, Snapshot};
use shoal_replication::logs::{self, Request};
use shoal_replication::transaction::{
    CommitId, Evidence, Grant, Intent, Mode, Proposed, Step, Token, TransactionId, Verdict,
};
use shoal_store::cost_of;
use shoal_types::{Key, Slot, Version};
use smallvec::SmallVec;

use super::{Claim, LockedShard, State};
use crate::outcome::{Answer, Outcome, Refusal, Retry};
use crate::payload::{Cache, Effect, Effects};

/// An intent has a delta only to an entry that lives this much longer, so that the entry outlasts a
/// failover.
const DELTA_BASE_TTL_MS: u64 = 2000;

impl LockedShard<'_> {
    /// Checks that no transaction blocks an operation on `keys`.
    ///
    /// # Errors
    /// [`Refusal::Locked`].
    pub fn check_unlocked<'k>(
        &self,
        mut keys: impl Iterator<Item = &'k Key>,
        is_write: bool,
    ) -> Result<(), Refusal> {
        let logs = &self.state.logs;
        if !logs.has_locks() {
            return Ok(());
        }
        let locked = keys.find(|key| {
            if is_write {
                logs.blocks_write(key)
            } else {
                logs.blocks_read(key)
            }
        });
        locked.map_or(Ok(()), |key| Err(Refusal::Locked(key.clone())))
    }

    /// Checks that locks and intents take less than half of the shard's memory.
    ///
    /// # Errors
    /// [`Refusal::Overloaded`].
    pub fn check_lock_memory(&self) -> Result<(), Refusal> {
        let store = &self.shards.context.store;
        if 2 * self.lock_bytes() * store.shards() < store.bytes_max() {
            Ok(())
        } else {
            Err(Refusal::Overloaded)
        }
    }

    /// Locks at least one key, all in one slot. If the locks are granted, appends the keys'
    /// `snapshots`.
    ///
    /// # Errors
    /// [`Retry::NotServing`].
    pub fn lock(
        &mut self,
        id: TransactionId,
        claims: &[Claim],
        snapshots: &mut Vec<Snapshot>,
    ) -> Result<Grant<Key>, Retry> {
        let slot = claims[0].key.slot();
        let state = &mut *self.state;
        let grant = state.logs.lock(
            slot,
            id,
            claims.iter().map(|claim| (&claim.key, claim.mode)),
            &mut state.outputs,
        );
        self.settle();

        if let Ok(Grant::Held(_)) = grant {
            for Claim { key, mode, is_read } in claims {
                if self.store.has_deferred() {
                    self.version(key);
                }
                let is_use = *is_read || *mode == Mode::Shared;
                let entry = if is_use {
                    self.get(key)
                } else {
                    self.peek(key)
                };
                snapshots.push(match entry {
                    Some(entry) => Snapshot::new(entry, *is_read),
                    None => Snapshot::absent(self.token(key)),
                });
            }
        }
        grant.map_err(|refusal| self.retry(slot, refusal))
    }

    /// See [`Logs::confirm`](super::Logs::confirm).
    pub fn confirm(&mut self, slot: Slot, id: TransactionId, token: Option<Token>, answer: Answer) {
        let state = &mut *self.state;
        let has_lasted = state.logs.confirm(slot, id, token, &mut state.outputs);
        self.settle();

        let verdict = Ok(Outcome::Verdict(if has_lasted {
            Verdict::Committed
        } else {
            Verdict::Aborted
        }));
        if has_lasted
            && !self
                .state
                .logs
                .is_settled(self.now, &self.shards.context.routes.read(), slot)
        {
            self.barrier(slot, u64::MAX, answer.holding(verdict));
        } else {
            answer.send(Ok(verdict));
        }
    }

    /// See [`Logs::prepare`](super::Logs::prepare). After a refusal, the transaction must
    /// abort. `removes` says whether it removes a key or an element in any slot.
    pub fn prepare(
        &mut self,
        request: Request,
        commit: CommitId,
        token: Option<Token>,
        accesses: Vec<Access>,
        removes: bool,
        answer: Answer,
    ) {
        if accesses
            .iter()
            .any(|access| access.key.slot() != request.slot)
        {
            return answer.send(Ok(Err(Refusal::Invalid(
                "an intent has a key of another slot".into(),
            ))));
        }

        let (permit, version) = match self.admit(request) {
            Ok(admitted) => admitted,
            Err(retry) => return answer.send(Err(retry)),
        };

        let has_same_versions = accesses.iter().all(|Access { key, version, .. }| {
            // A token counts only if the key had one when it was locked.
            let token = |shard: &mut Self| version.and(shard.token(key));
            self.version(key).or_else(|| token(self)) == *version
        });
        let proposed = match self.propose(request.slot, commit, accesses, removes, version) {
            Ok(Some(proposed)) => proposed,
            failed => return answer.send(Ok(failed.map(|_| Outcome::Verdict(Verdict::Aborted)))),
        };

        let State { logs, outputs, .. } = &mut *self.state;
        let evidence = Evidence {
            token,
            has_same_versions,
        };
        let ordered = logs.prepare(
            self.now,
            &self.shards.context.routes.read(),
            permit,
            proposed,
            evidence,
            outputs,
        );
        self.await_verdict(request, ordered, answer);
    }

    /// See [`Logs::end`](super::Logs::end).
    pub fn end(&mut self, request: Request, commit: &CommitId, step: Step, answer: Answer) {
        let State { logs, outputs, .. } = &mut *self.state;
        let ordered = logs.end(
            self.now,
            &self.shards.context.routes.read(),
            request,
            commit,
            step,
            outputs,
        );
        self.await_verdict(request, ordered, answer);
    }

    pub(crate) fn lock_bytes(&self) -> usize {
        self.state.logs.lock_bytes()
    }

    /// Returns `None` if the base of a delta is gone.
    fn propose(
        &mut self,
        slot: Slot,
        commit: CommitId,
        accesses: Vec<Access>,
        removes: bool,
        version: Version,
    ) -> Result<Option<Proposed<Cache>>, Refusal> {
        let mut locks = SmallVec::with_capacity(accesses.len());
        let mut writes = SmallVec::<KeyUpdate, 1>::new();

        for (
            index,
            Access {
                key,
                is_written,
                edit,
                ..
            },
        ) in (0..).zip(accesses)
        {
            locks.push((
                key.clone(),
                if is_written {
                    Mode::Exclusive
                } else {
                    Mode::Shared
                },
            ));

            let Some(edit) = edit else { continue };
            let stored = if edit.needs_stored() {
                self.peek(&key)
            } else {
                None
            };
            let expires_soon = stored
                .as_ref()
                .is_some_and(|entry| entry.is_expired(self.now + DELTA_BASE_TTL_MS));
            let Some(mut write) =
                edit.apply(key, stored, self.shards.context.store.value_bytes_max())
            else {
                return Ok(None);
            };

            let bytes = write.entry.as_ref().map_or(0, |entry| entry.value.len());
            write
                .delta
                .take_if(|_| expires_soon && self.can_send(slot, bytes));
            if let Some(entry) = &mut write.entry {
                entry.version =
                    Version::new(version.time(), version.tiebreaker().wrapping_add(index));
            }
            writes.push(write);
        }

        let (growth, demand) = self.check(slot, &writes, removes)?;
        // Until it ends, the intent holds what it has sent beside the old entries.
        let held_bytes = |write: &KeyUpdate| match (&write.entry, &write.delta) {
            (Some(entry), Some(delta)) => {
                cost_of(&write.key, &entry.without_value()) + delta.value_bytes()
            }
            (Some(entry), None) => cost_of(&write.key, entry),
            (None, _) => 0,
        };
        let held_bytes: usize = writes.iter().map(held_bytes).sum();

        let effects: SmallVec<_, _> = writes.into_iter().map(Effect::from).collect();
        let intent = Intent {
            commit,
            locks,
            added_bytes: held_bytes.max(growth.protected_bytes()),
            effects: (!effects.is_empty()).then_some(Effects::Writes(effects)),
        };
        Ok(Some(Proposed { intent, demand }))
    }

    fn await_verdict(
        &mut self,
        Request { id, slot, .. }: Request,
        ordered: Result<(), logs::Refusal>,
        answer: Answer,
    ) {
        match ordered {
            Ok(()) => _ = self.state.answers.insert((id, slot), answer),
            Err(logs::Refusal::Full) => answer.send(Ok(Err(Refusal::OutOfMemory))),
            Err(refusal) => answer.send(Err(self.retry(slot, refusal))),
        }
        self.settle();
    }
}
