//! What the control thread and the workers share.
//!
//! Invariant: no thread runs a client's command while it holds one of these locks, so the control thread never waits
//! for one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::{Mutex, RwLock};
use shoal_replication::control::{Input, Memory};
use shoal_replication::local::{Command, Notice};
use shoal_replication::transaction::CommitId;
use shoal_replication::{Config, Instance, Routes, View};
use shoal_runtime::NodeClock;
use shoal_store::Store;
use shoal_telemetry::Metrics;
use shoal_types::Slot;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;

use crate::numbers::Numbers;
use crate::open::OpenTransactions;
use crate::outbox::Outbox;

pub(crate) struct Context {
    pub(crate) config: Config,
    /// Only workers use it.
    pub(crate) store: Store,
    pub(crate) routes: RwLock<Routes>,
    pub(crate) view: ArcSwap<View>,
    /// See [`Replicas::changed`](crate::Replicas::changed).
    pub(crate) changed: Notify,
    pub(crate) outbox: Outbox,
    pub(crate) numbers: Numbers,
    pub(crate) open: OpenTransactions,
    /// The coordinators to poll once all shards have had their tick.
    pub(crate) polls: Mutex<BTreeSet<Instance>>,
    /// See [`Replicas::orphans`](crate::Replicas::orphans).
    pub(crate) orphans: Mutex<BTreeMap<CommitId, Vec<Slot>>>,
    pub(crate) has_orphans: Notify,
    /// It must lose nothing. Its length is bounded by a few events for each slot.
    pub(crate) to_control: UnboundedSender<Input>,
    pub(crate) clock: NodeClock,
    pub(crate) metrics: Arc<Metrics>,
}

/// A message from the control thread to the shards.
pub(crate) enum ToShards {
    Command(Slot, Command),
    Notice(Notice),
    /// The earlier commands have stopped every transfer that must not run in this state of the memory.
    Considered(Memory),
}

impl Context {
    /// Passes an input to `Control`.
    pub(crate) fn tell(&self, input: Input) {
        // Sending fails only once the node has stopped.
        let _ = self.to_control.send(input);
    }
}
