//! A primary's side of a [transaction](crate::transaction). `prepare` and `end` are writes, so each
//! runs once, and a retry gets the recorded verdict. A commit outlasts that result as a decision.
//!
//! Invariant: an intent appears and disappears only by a record.

use std::sync::Arc;

use shoal_types::{Slot, UptimeMs};

use super::replica::Replica;
use super::{Change, Completion, Logs, Output, Payload, Permit, Refusal, Request};
use crate::transaction::{
    CommitId, Evidence, Grant, Mode, Proposed, Step, Token, TransactionId, Verdict,
};
use crate::{Condition, Routes};

impl<P: Payload> Logs<P> {
    /// Returns whether a write within one slot must not use `key` now (rule 1). It can wait with
    /// [`Mode::Plain`].
    pub fn blocks_write(&self, key: &P::Name) -> bool {
        self.shared.locks.is_locked(key, Mode::Plain, None)
            && self.shared.config.has(Condition::WriteWaits)
    }

    /// Returns whether any transaction has a lock in this shard. If not, nothing is blocked.
    pub fn has_locks(&self) -> bool {
        !self.shared.locks.is_empty()
    }

    /// Returns whether a read outside a transaction must not use `key` now (rule 4). It can wait
    /// with [`Mode::Shared`].
    pub fn blocks_read(&self, key: &P::Name) -> bool {
        self.shared.locks.is_in_doubt(key) && self.shared.config.has(Condition::ReadWaits)
    }

    /// Returns the memory that the store must keep free for intents.
    pub fn reserved_bytes(&self) -> usize {
        self.shared.locks.added_bytes()
    }

    /// Returns the memory of all locks, intents and decisions.
    pub fn lock_bytes(&self) -> usize {
        self.shared.locks.bytes() + self.shared.decisions.bytes()
    }

    /// Locks keys of `slot`, or queues for them (rules 1 and 2). Once they are held, the store has
    /// their values. This can be repeated.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotPrimary`].
    pub fn lock<'k>(
        &mut self,
        slot: Slot,
        id: TransactionId,
        keys: impl Iterator<Item = (&'k P::Name, Mode)> + Clone,
        outputs: &mut Vec<Output<P>>,
    ) -> Result<Grant<P::Name>, Refusal>
    where
        P::Name: 'k,
    {
        let epoch = self.primary(slot)?.row().epoch;
        Ok(self.shared.locks.lock(slot, epoch, id, keys, outputs))
    }

    /// Releases the locks of a transaction that writes nothing, and returns whether they have
    /// lasted (rule 4). If so, it has committed in this slot once it has passed a
    /// [barrier](Logs::barrier).
    pub fn confirm(
        &mut self,
        slot: Slot,
        id: TransactionId,
        token: Option<Token>,
        outputs: &mut Vec<Output<P>>,
    ) -> bool {
        let has_lasted =
            self.has_token(slot, id, token) || !self.shared.config.has(Condition::ReaderConfirms);
        self.shared.locks.unlock(slot, id, outputs);
        has_lasted
    }

    /// Replicates an intent if what the transaction has read is still current (rule 3).
    /// [`Output::Reply`] follows, with `Prepared` or `Aborted`, or [`Output::Retry`].
    ///
    /// # Errors
    ///
    /// Like [`Logs::write`].
    pub fn prepare(
        &mut self,
        now: UptimeMs,
        routes: &Routes,
        Permit(request): Permit,
        Proposed { intent, demand }: Proposed<P>,
        evidence: Evidence,
        outputs: &mut Vec<Output<P>>,
    ) -> Result<(), Refusal> {
        self.check_request(now, routes, &request)?;
        if !routes.admits(request.slot, demand) {
            return Err(Refusal::Full);
        }

        let id = intent.commit.id;
        let shared = &self.shared;
        let is_current =
            evidence.has_same_versions || self.has_token(request.slot, id, evidence.token);
        let is_free = !intent
            .locks
            .iter()
            .any(|(key, mode)| shared.locks.is_locked(key, *mode, Some(id)));
        let has_ended = shared
            .results
            .get(request.slot, intent.commit.end())
            .is_some();
        let may_have_ended = (has_ended && shared.config.has(Condition::EndIsFinal))
            || self.may_have_lost_decision(request.slot, &intent.commit);

        if (is_current || !shared.config.has(Condition::PrepareValidates))
            && (is_free || !shared.config.has(Condition::PrepareLocks))
            && !may_have_ended
        {
            let completion = completion(&request, Verdict::Prepared);
            self.append(
                request.slot,
                Change::Prepare(Arc::new(intent)),
                completion,
                outputs,
            );
        } else {
            self.append(
                request.slot,
                Change::None,
                completion(&request, Verdict::Aborted),
                outputs,
            );
        }
        Ok(())
    }

    /// Ends a transaction in a slot with the verdict of `step`, unless it has ended there (rules 3
    /// and 5). [`Output::Reply`] follows, with the verdict that counts, or [`Output::Retry`]. This
    /// needs no permit, because it frees memory.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotPrimary`].
    pub fn end(
        &mut self,
        now: UptimeMs,
        routes: &Routes,
        request: Request,
        commit: &CommitId,
        step: Step,
        outputs: &mut Vec<Output<P>>,
    ) -> Result<(), Refusal> {
        self.shared
            .results
            .raise_watermark(request.id.coordinator, request.watermark);
        self.primary(request.slot)?;
        routes.check_write(now, request.slot)?;

        let intent = self.shared.locks.intent(request.slot, commit.id);
        let is_decided = self.shared.decisions.contains(request.slot, commit.id);
        let may_be_decided = self.may_have_lost_decision(request.slot, commit)
            || (intent.is_none() && !self.shared.config.has(Condition::PresumedAbort));
        let verdict = match (intent, step) {
            _ if is_decided => Verdict::Committed,
            (Some(_), Step::Decide(Verdict::Committed)) => Verdict::Committed,
            (_, Step::Decide(_)) if may_be_decided => Verdict::Unknown,
            (_, Step::Decide(_) | Step::End(Verdict::Aborted)) => Verdict::Aborted,
            (Some(_), Step::End(verdict)) => verdict,
            _ => Verdict::Unknown,
        };

        self.append(
            request.slot,
            Change::End(commit.id, verdict),
            completion(&request, verdict),
            outputs,
        );
        Ok(())
    }

    fn may_have_lost_decision(&self, slot: Slot, commit: &CommitId) -> bool {
        let config = &self.shared.config;
        slot == commit.home
            && self
                .replica(slot)
                .is_some_and(|replica| replica.whole_since() > commit.since)
            && config.has(Condition::LostDecisionDeletes)
    }

    fn has_token(&self, slot: Slot, id: TransactionId, token: Option<Token>) -> bool {
        let current = |replica: &Replica<P>| self.shared.locks.token(slot, replica.row().epoch, id);
        token.is_some() && token == self.primary(slot).ok().and_then(current)
    }
}

fn completion<P: Payload>(request: &Request, verdict: Verdict) -> Completion<P> {
    Completion {
        id: request.id,
        watermark: request.watermark,
        reply: P::reply_of(verdict),
    }
}
