//! What the control thread and the workers share.
//!
//! Invariant: no thread runs a client's command while it holds one of these locks, so the control
//! thread never waits for one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use arc_swap::ArcSwapOption;
use parking_lot::{Mutex, RwLock};
use shoal_replication::local::{Command, Notice};
use shoal_replication::timing::Multiplier;
use shoal_replication::transaction::CommitId;
use shoal_replication::views::{Input, Memory, Owners, Roster};
use shoal_replication::{Config, Instance, Loss, Routes, Update};
use shoal_runtime::NodeClock;
use shoal_store::Store;
use shoal_telemetry::Metrics;
use shoal_types::{Slot, SlotSet};
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;
use tracing::info;

use crate::journal::SharedJournal;
use crate::numbers::Numbers;
use crate::open::OpenTransactions;
use crate::outbox::Outbox;
use crate::views::Order;

pub(crate) struct Context {
    pub(crate) config: Config,
    /// Only workers use it.
    pub(crate) store: Store,
    pub(crate) routes: RwLock<Routes>,
    /// It is cleared whenever a row changes, or whether this node serves it. It is locked after
    /// `routes`.
    pub(crate) groups: Mutex<Option<Groups>>,
    pub(crate) installed: ArcSwapOption<Installed>,
    /// The [`Instance`] of the next member of the ring.
    pub(crate) successor: AtomicU64,
    pub(crate) multiplier: Mutex<Multiplier>,
    /// See [`Replicas::changed`](crate::Replicas::changed).
    pub(crate) changed: Notify,
    pub(crate) journal: SharedJournal,
    pub(crate) outbox: Outbox,
    pub(crate) numbers: Numbers,
    pub(crate) open: OpenTransactions,
    /// The coordinators to poll once all shards have had their tick.
    pub(crate) polls: Mutex<BTreeSet<Instance>>,
    /// See [`Replicas::orphans`](crate::Replicas::orphans).
    pub(crate) orphans: Mutex<BTreeMap<CommitId, Vec<Slot>>>,
    pub(crate) has_orphans: Notify,
    /// See [`Replicas::losses`](crate::Replicas::losses).
    pub(crate) losses: Mutex<BTreeMap<Loss, SlotSet>>,
    pub(crate) has_losses: Notify,
    /// It must lose nothing. Its length is bounded by a few events for each slot.
    pub(crate) to_control: UnboundedSender<Order>,
    pub(crate) clock: NodeClock,
    pub(crate) metrics: Arc<Metrics>,
}

/// The nodes and the ring of the installed view.
pub(crate) struct Installed {
    pub(crate) roster: Arc<Roster>,
    pub(crate) owners: Arc<Owners>,
}

/// The slots that have the same route, so that a command on the whole keyspace need not visit each.
#[derive(Default)]
pub(crate) struct Groups {
    pub(crate) by_primary: BTreeMap<Instance, SlotSet>,
    /// The slots that this node serves as their primary.
    pub(crate) own_by_isr: BTreeMap<Arc<[Instance]>, SlotSet>,
}

/// A message from the control thread to the shards.
pub(crate) enum ToShards {
    Command(Slot, Command),
    Notice(Notice),
    /// The earlier commands have stopped every transfer that must not run in this state of the
    /// memory.
    Considered(Memory),
}

impl Context {
    pub(crate) fn with_groups<T>(&self, read: impl FnOnce(&Routes, &Groups) -> T) -> T {
        let routes = self.routes.read();
        let group = || {
            let mut groups = Groups::default();
            for (slot, row) in Slot::all()
                .take(self.config.slots)
                .filter_map(|slot| Some((slot, routes.row(slot)?)))
            {
                groups
                    .by_primary
                    .entry(row.primary())
                    .or_default()
                    .insert(slot);
                if routes.is_serving(slot) && row.primary() == self.config.me {
                    groups
                        .own_by_isr
                        .entry(row.isr.clone())
                        .or_default()
                        .insert(slot);
                }
            }
            groups
        };
        read(&routes, self.groups.lock().get_or_insert_with(group))
    }

    pub(crate) fn publish(&self, update: Update) {
        let mut routes = self.routes.write();
        if let Update::Row(..) = update {
            self.metrics.elections.inc();
        }
        if let Update::Row(..) | Update::Serving(..) = update {
            *self.groups.lock() = None;
            self.changed.notify_one();
        }
        routes.apply(update);
    }

    /// Returns the result of `read` for the nodes that should hold `slot`. Without a view, none should.
    pub(crate) fn with_owners<T>(&self, slot: Slot, read: impl FnOnce(&[Instance]) -> T) -> T {
        let installed = self.installed.load();
        read(installed.as_ref().map_or(&[], |view| view.owners.of(slot)))
    }

    pub(crate) fn install(&self, roster: Arc<Roster>, owners: Arc<Owners>) {
        let me = self.config.me;
        // By ID, so that a restart does not change which replica answers a read.
        let mut members = Vec::from_iter(roster.active());
        members.sort_by(|one, other| one.id.cmp(&other.id));
        let members = members.iter().map(|member| member.instance);
        let later = members.clone().skip_while(|node| *node != me).skip(1);
        let successor = later.chain(members).next().unwrap_or(me);
        self.successor.store(successor.0, Relaxed);

        let policy = roster.policy();
        if self.store.set_policy(policy) {
            info!(%policy, "applying the strictest --eviction-policy of all nodes");
        }
        self.installed
            .store(Some(Arc::new(Installed { roster, owners })));
        self.changed.notify_one();
    }

    /// Passes an input to `Control`.
    pub(crate) fn tell(&self, input: Input) {
        self.order(Order::Input(input));
    }

    pub(crate) fn order(&self, order: Order) {
        // Sending fails only once the node has stopped.
        let _ = self.to_control.send(order);
    }
}
