//! What the replicas of one shard share: the results, the locks, the memory bound, and the outputs
//! of a step.

use shoal_types::Slot;
use smallvec::SmallVec;

use super::decisions::Decisions;
use super::locks::Locks;
use super::message::{Body, Lane, Message, Output, Payload, Subscription};
use super::results::Results;
use crate::local::Event;
use crate::timing::HEARTBEAT_MS;
use crate::{Config, Epoch, Instance, Position};

#[derive(Clone, Debug, Hash)]
pub(super) struct SharedState<P: Payload> {
    pub(super) config: Config,
    pub(super) results: Results<P>,
    pub(super) locks: Locks<P>,
    pub(super) decisions: Decisions,
    /// The memory of all backlogs and keys pending eviction.
    pub(super) backlog_bytes: usize,
    /// The ID of the last transfer that a learner has begun.
    pub(super) last_transfer: u64,
    pub(super) progress: Progress,
}

/// The followers that have recently acknowledged a record of any slot, each with the record's lane
/// and the ticks since.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Progress(SmallVec<(Instance, Lane, u32), 4>);

impl Progress {
    pub(super) fn record(&mut self, node: Instance, lane: Lane) {
        match self
            .0
            .iter_mut()
            .find(|entry| (entry.0, entry.1) == (node, lane))
        {
            Some((.., ticks)) => *ticks = 0,
            None => self.0.push((node, lane, 0)),
        }
    }

    pub(super) fn contains(&self, node: Instance, lane: Lane) -> bool {
        self.0
            .iter()
            .any(|entry| (entry.0, entry.1) == (node, lane))
    }

    pub(super) fn tick(&mut self, lag_ms: u64) {
        self.0
            .retain(|(.., ticks)| u64::from(*ticks) * HEARTBEAT_MS < lag_ms);
        for (.., ticks) in &mut self.0 {
            *ticks += 1;
        }
    }
}

impl<P: Payload> SharedState<P> {
    /// Returns whether half of the bound is in use. The other half is for the slots that keep up.
    pub(super) fn is_crowded(&self) -> bool {
        self.backlog_bytes >= self.config.backlog_bytes_max / 2
    }

    /// Copies what belongs to a slot whose log ends at `position`.
    pub(super) fn subscription(&self, slot: Slot, position: Position) -> Subscription<P> {
        Subscription {
            position,
            results: self.results.of_slot(slot).cloned().collect(),
            intents: self.locks.intents(slot).cloned().collect(),
            decisions: self.decisions.of_slot(slot).collect(),
        }
    }
}

/// One step of the replica of one slot.
pub(super) struct Turn<'a, P: Payload> {
    pub(super) slot: Slot,
    /// The epoch of the messages that the step sends.
    pub(super) epoch: Epoch,
    pub(super) shared: &'a mut SharedState<P>,
    pub(super) outputs: &'a mut Vec<Output<P>>,
}

impl<P: Payload> Turn<'_, P> {
    pub(super) fn send(&mut self, to: Instance, body: Body<P>) {
        self.send_on(Lane::Small, to, body);
    }

    pub(super) fn send_on(&mut self, lane: Lane, to: Instance, body: Body<P>) {
        self.outputs.push(Output::Send(
            to,
            lane,
            Message {
                slot: self.slot,
                epoch: self.epoch,
                body,
            },
        ));
    }

    pub(super) fn tell(&mut self, event: Event) {
        self.outputs.push(Output::Event(self.slot, event));
    }
}
