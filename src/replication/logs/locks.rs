//! The lock table of one shard; see [`transaction`](crate::transaction). A primary has all locks of
//! its slots, and a follower only those of intents.
//!
//! Invariant: a transaction waits only for older ones, and for holders that it has wounded or that
//! are prepared.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::RangeInclusive;
use std::sync::Arc;

use shoal_types::Slot;
use smallvec::SmallVec;

use super::message::{Output, Payload};
use crate::timing::LOCK_TICKS;
use crate::transaction::{Grant, Intent, Mode, Signal, Token, TransactionId};
use crate::{Condition, Config, Epoch, Instance};

#[derive(Clone, Debug, Hash)]
pub(super) struct Locks<P: Payload> {
    config: Config,
    /// The claims on each key, oldest first.
    queues: BTreeMap<P::Name, Queue>,
    holders: BTreeMap<(Slot, TransactionId), Box<Holder<P>>>,
    last_serial: u64,
    /// The sum of [`Intent::added_bytes`].
    added_bytes: usize,
}

type Queue = SmallVec<Claim, 1>;

#[derive(Clone, Copy, Debug, Hash)]
struct Claim {
    id: TransactionId,
    mode: Mode,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum State {
    Queued,
    Granted,
    Prepared,
}

/// One transaction in one slot.
#[derive(Clone, Debug, Hash)]
struct Holder<P: Payload> {
    granted: SmallVec<P::Name, 1>,
    /// They are granted all at once.
    queued: Vec<(P::Name, Mode)>,
    serial: u64,
    /// The ticks since the coordinator was last heard of.
    silent_ticks: u32,
    /// Whether it was wounded since the last tick.
    is_wounded: bool,
    intent: Option<Arc<Intent<P>>>,
}

impl<P: Payload> Locks<P> {
    pub(super) fn new(config: Config) -> Self {
        Locks {
            config,
            queues: BTreeMap::new(),
            holders: BTreeMap::new(),
            last_serial: 0,
            added_bytes: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.holders.is_empty()
    }

    pub(super) fn added_bytes(&self) -> usize {
        self.added_bytes
    }

    /// Estimates the memory of the table. Tree nodes are about half full.
    pub(super) fn bytes(&self) -> usize {
        let holder_bytes = size_of::<(Holder<P>, Intent<P>)>();
        self.queues.len() * 3 * size_of::<(P::Name, Queue)>()
            + self.holders.len() * holder_bytes
            + self.added_bytes
    }

    /// Returns whether a transaction other than `except` holds a lock that conflicts with `mode`.
    pub(super) fn is_locked(
        &self,
        key: &P::Name,
        mode: Mode,
        except: Option<TransactionId>,
    ) -> bool {
        let mut others = self
            .claims(key)
            .iter()
            .filter(|claim| Some(claim.id) != except);
        others.any(|claim| claim.state != State::Queued && claim.mode.conflicts_with(mode))
    }

    /// Returns whether an intent may change `key`.
    pub(super) fn is_in_doubt(&self, key: &P::Name) -> bool {
        self.claims(key)
            .iter()
            .any(|claim| claim.state == State::Prepared && claim.mode == Mode::Exclusive)
    }

    pub(super) fn token(&self, slot: Slot, epoch: Epoch, id: TransactionId) -> Option<Token> {
        self.holders.get(&(slot, id)).map(|holder| Token {
            epoch,
            serial: holder.serial,
        })
    }

    pub(super) fn intent(&self, slot: Slot, id: TransactionId) -> Option<&Arc<Intent<P>>> {
        self.holders.get(&(slot, id))?.intent.as_ref()
    }

    pub(super) fn intents(&self, slot: Slot) -> impl Iterator<Item = &Arc<Intent<P>>> {
        self.holders
            .range(all_in(slot))
            .filter_map(|(_, holder)| holder.intent.as_ref())
    }

    /// Claims those of `keys` that the transaction has not claimed before.
    pub(super) fn lock<'k>(
        &mut self,
        slot: Slot,
        epoch: Epoch,
        id: TransactionId,
        keys: impl Iterator<Item = (&'k P::Name, Mode)> + Clone,
        outputs: &mut Vec<Output<P>>,
    ) -> Grant<P::Name>
    where
        P::Name: 'k,
    {
        let is_free = keys
            .clone()
            .all(|(key, mode)| self.blockers(key, id, mode).next().is_none());
        let holder = self
            .holders
            .entry((slot, id))
            .or_insert_with(|| Holder::new(&mut self.last_serial));

        for (key, mode) in keys {
            let queue = self.queues.entry(key.clone()).or_default();
            let Err(place) = place_in(queue, id) else {
                continue;
            };
            if is_free {
                queue.insert(
                    place,
                    Claim {
                        id,
                        mode,
                        state: State::Granted,
                    },
                );
                holder.granted.push(key.clone());
            } else {
                queue.insert(
                    place,
                    Claim {
                        id,
                        mode,
                        state: State::Queued,
                    },
                );
                holder.queued.push((key.clone(), mode));
            }
        }

        let held = Grant::Held(Token {
            epoch,
            serial: holder.serial,
        });
        if holder.queued.is_empty() {
            return held;
        }

        let Err(key) = self.try_grant(slot, id) else {
            return held;
        };
        if self.config.has(Condition::OlderWounds) {
            self.wound(slot, id, outputs);
        }
        Grant::Queued(key)
    }

    /// Makes the locks of an intent outlast failovers. No other transaction may hold a conflicting
    /// one.
    pub(super) fn prepare(&mut self, slot: Slot, intent: Arc<Intent<P>>) {
        let id = intent.commit.id;
        let holder = self
            .holders
            .entry((slot, id))
            .or_insert_with(|| Holder::new(&mut self.last_serial));
        holder
            .granted
            .extend(holder.queued.drain(..).map(|(key, _)| key));

        for (key, mode) in &intent.locks {
            let claim = Claim {
                id,
                mode: *mode,
                state: State::Prepared,
            };
            let queue = self.queues.entry(key.clone()).or_default();
            match place_in(queue, id) {
                Ok(place) => queue[place] = claim,
                Err(place) => {
                    queue.insert(place, claim);
                    holder.granted.push(key.clone());
                }
            }
        }

        holder.silent_ticks = 0;
        self.added_bytes += intent.added_bytes;
        self.added_bytes -= holder
            .intent
            .replace(intent)
            .map_or(0, |old| old.added_bytes);
    }

    /// Removes a transaction from a slot, and returns its intent.
    pub(super) fn end(
        &mut self,
        slot: Slot,
        id: TransactionId,
        outputs: &mut Vec<Output<P>>,
    ) -> Option<Arc<Intent<P>>> {
        let Holder {
            granted,
            queued,
            intent,
            ..
        } = *self.holders.remove(&(slot, id))?;

        let mut next = Vec::new();
        for key in granted
            .into_iter()
            .chain(queued.into_iter().map(|(key, _)| key))
        {
            let Entry::Occupied(mut queue) = self.queues.entry(key) else {
                continue;
            };
            if queue.get().len() == 1 {
                queue.remove();
            } else {
                queue.get_mut().retain(|claim| claim.id != id);
                next.extend(first_in_line(queue.get()));
            }
        }

        next.sort_unstable();
        next.dedup();
        for id in next {
            if self.try_grant(slot, id).is_ok() {
                outputs.push(Output::Signal(slot, id, Signal::Dequeued));
            }
        }

        if let Some(intent) = &intent {
            self.added_bytes -= intent.added_bytes;
        }
        intent
    }

    /// Like `end`, unless the transaction is prepared.
    pub(super) fn unlock(&mut self, slot: Slot, id: TransactionId, outputs: &mut Vec<Output<P>>) {
        if self.intent(slot, id).is_none() {
            self.end(slot, id, outputs);
        }
    }

    /// Drops the locks of a slot, and its intents unless it `keeps_intents`.
    pub(super) fn clear(&mut self, slot: Slot, keeps_intents: bool, outputs: &mut Vec<Output<P>>) {
        let dropped = self
            .holders
            .range(all_in(slot))
            .filter(|(_, holder)| !keeps_intents || holder.intent.is_none());
        for (id, is_queued) in Vec::from_iter(
            dropped
                .rev()
                .map(|((_, id), holder)| (*id, !holder.queued.is_empty())),
        ) {
            if is_queued {
                outputs.push(Output::Signal(slot, id, Signal::Dequeued));
            }
            self.end(slot, id, outputs);
        }
    }

    /// Accounts for a flush, which deletes keys whatever their locks.
    pub(super) fn override_by(&mut self, slot: Slot, flush: &P::Effects) {
        for (_, holder) in self.holders.range_mut(all_in(slot)) {
            if self.config.has(Condition::FlushRevokes) {
                self.last_serial += 1;
                holder.serial = self.last_serial;
            }
            if let Some(intent) = &mut holder.intent
                && self.config.has(Condition::FlushTrimsIntents)
                && let Some(effects) = &mut Arc::make_mut(intent).effects
            {
                P::trim(effects, flush);
            }
        }
    }

    /// Notes that the coordinators of these transactions, which are sorted, are still at work.
    pub(super) fn renew(&mut self, open: &[TransactionId]) {
        let renewed = self
            .holders
            .iter_mut()
            .filter(|((_, id), _)| open.binary_search(id).is_ok());
        for (_, holder) in renewed {
            holder.silent_ticks = 0;
        }
    }

    /// Returns the coordinator of each holder.
    pub(super) fn coordinators(&self) -> impl Iterator<Item = Instance> {
        self.holders.keys().map(|(_, id)| id.coordinator)
    }

    /// Ends the transactions of the coordinators that are silent.
    pub(super) fn tick(&mut self, is_primary: impl Fn(Slot) -> bool, outputs: &mut Vec<Output<P>>) {
        let mut silent = Vec::new();
        for (&(slot, id), holder) in &mut self.holders {
            holder.is_wounded = false;
            if holder.silent_ticks < LOCK_TICKS {
                holder.silent_ticks += 1;
            } else if is_primary(slot) && self.config.has(Condition::SilenceAborts) {
                if let Some(intent) = &holder.intent {
                    outputs.push(Output::Recover(slot, intent.commit));
                }
                silent.push((slot, id));
            }
        }
        for (slot, id) in silent.into_iter().rev() {
            self.unlock(slot, id, outputs);
        }
    }

    /// Grants the queued claims of a transaction, or returns a key for which it must wait.
    fn try_grant(&mut self, slot: Slot, id: TransactionId) -> Result<(), P::Name> {
        let mut queued = self.holders[&(slot, id)].queued.iter();
        if let Some((key, _)) =
            queued.find(|(key, mode)| self.blockers(key, id, *mode).next().is_some())
        {
            return Err(key.clone());
        }
        let holder = self
            .holders
            .get_mut(&(slot, id))
            .expect("a claim should have a holder");
        for (key, _) in std::mem::take(&mut holder.queued) {
            let claims = self.queues.get_mut(&key).into_iter().flatten();
            for claim in claims.filter(|claim| claim.id == id) {
                claim.state = State::Granted;
            }
            holder.granted.push(key);
        }
        Ok(())
    }

    fn wound(&mut self, slot: Slot, id: TransactionId, outputs: &mut Vec<Output<P>>) {
        let blockers = self.holders[&(slot, id)]
            .queued
            .iter()
            .flat_map(|(key, mode)| self.blockers(key, id, *mode));
        let younger = blockers.filter(|claim| claim.id > id && claim.state == State::Granted);
        for victim in Vec::from_iter(younger.map(|claim| claim.id)) {
            let holder = self
                .holders
                .get_mut(&(slot, victim))
                .expect("a claim should have a holder");
            if !std::mem::replace(&mut holder.is_wounded, true) {
                outputs.push(Output::Signal(slot, victim, Signal::Wounded));
            }
        }
    }

    /// Returns the conflicting claims that are held, or are queued and older.
    fn blockers(
        &self,
        key: &P::Name,
        id: TransactionId,
        mode: Mode,
    ) -> impl Iterator<Item = &Claim> {
        let conflicting = self
            .claims(key)
            .iter()
            .filter(move |claim| claim.id != id && claim.mode.conflicts_with(mode));
        conflicting.filter(move |claim| claim.state != State::Queued || claim.id < id)
    }

    fn claims(&self, key: &P::Name) -> &[Claim] {
        self.queues.get(key).map_or(&[], |queue| queue)
    }
}

impl<P: Payload> Holder<P> {
    fn new(last_serial: &mut u64) -> Box<Self> {
        *last_serial += 1;
        Box::new(Holder {
            granted: SmallVec::new(),
            queued: Vec::new(),
            serial: *last_serial,
            silent_ticks: 0,
            is_wounded: false,
            intent: None,
        })
    }
}

fn place_in(queue: &Queue, id: TransactionId) -> Result<usize, usize> {
    queue.binary_search_by_key(&id, |claim| claim.id)
}

/// Returns the oldest queued claim, and the compatible ones right after it.
fn first_in_line(queue: &Queue) -> impl Iterator<Item = TransactionId> {
    let mut queued = queue.iter().filter(|claim| claim.state == State::Queued);
    let first = queued.next();
    let others = queued
        .take_while(move |claim| first.is_some_and(|first| !first.mode.conflicts_with(claim.mode)));
    first.into_iter().chain(others).map(|claim| claim.id)
}

fn all_in(slot: Slot) -> RangeInclusive<(Slot, TransactionId)> {
    let bound = |number| {
        (
            slot,
            TransactionId {
                began_us: number,
                coordinator: Instance(number),
                number,
            },
        )
    };
    bound(0)..=bound(u64::MAX)
}
