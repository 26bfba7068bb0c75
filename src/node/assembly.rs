//! Assembles the node's components, and offers them to the client protocols.
//!
//! Invariant: each component owns its state, and none refers to [`Node`].

use std::num::NonZeroU8;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::batch::{Action, Batch, Order};
use super::coordinator::Coordinator;
use super::deadline::Timeouts;
use super::error::NodeError;
use super::executor::Executor;
use super::keyspace::{Keyspace, Queries};
use super::lifelines::Lifelines;
use super::limits::{read_bytes_max, request_bytes_max};
use super::local::LocalTable;
use super::losses::Losses;
use super::memory::ReplyMemory;
use super::message::{Links, Reply, Request};
use super::moves::Moves;
use super::operation::{Done, Operation, first_page};
use super::redirects::Redirects;
use super::restart::{DataDir, Restart};
use super::scan::Scanner;
use super::share::Share;
use super::throttle::{SHORT_TIME, Throttle};
use super::transaction::{Exec, recover_orphans};
use super::wave::Wave;
use crate::commands::{BlockingPop, WorkingMemory};
use crate::feed::{Feed, Notifications, Waiter};
use crate::gossip::{Gossip, Members};
use crate::link::LinkError;
use crate::membership::{Dependents, Endpoints, Lifecycle, Membership, MembershipConfig, Peers};
use crate::pubsub::{Broker, Message, PubSub};
use crate::replication::Instance;
use crate::replication::timing::Multiplier;
use crate::replication::views::{self, Health, Input, Vote};
use crate::replication_driver::{Envelope, Outcome, Peer, Replicas, ReplicasConfig, Transport};
use crate::ring::Ring;
use crate::runtime::{
    Account, MemoryPermit, NodeClock, SMALL_VALUE_BYTES, critical, critical_forever, task,
};
use crate::scripts::{Engine, Scripts, heap_bytes_max};
use crate::store::{BufferLimits, Store, StoreConfig};
use crate::telemetry::Metrics;
use crate::types::NodeId;

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The replication factor: the number of nodes that own each slot.
    pub copies: NonZeroU8,
    /// The store's limits.
    pub store: StoreConfig,
    /// `--max-body-memory` at the start.
    pub body_bytes: usize,
    /// The total time allowed for one request.
    pub request_timeout: Duration,
    /// The time allowed for a request that keeps making progress.
    pub total_timeout: Duration,
    /// How long gossip tolerates an unresponsive member.
    pub detection_timeout: Duration,
    /// The seed for the random number generator. It must be different on each node, but does not
    /// have to be secret.
    pub random_seed: u64,
    /// The addresses of the seed nodes, as `host:port`. They are resolved again on every join
    /// attempt.
    pub join: Vec<String>,
    /// How long the node tries to reach a seed before it starts a new cluster.
    pub join_timeout: Duration,
    /// `--quorum` at the start; see [`Quorum`](crate::membership::Quorum).
    pub quorum: usize,
    /// How long after the ring has shrunk repair uses only free memory.
    pub repair_delay: Duration,
    /// See [`ReplicasConfig::simulated_transfer_rate`].
    pub simulated_transfer_rate: Option<usize>,
    /// The node's Redis endpoints, if any.
    pub endpoints: Option<Arc<Endpoints>>,
}

impl NodeConfig {
    fn membership(&self) -> MembershipConfig {
        MembershipConfig {
            copies: self.copies,
            quorum: self.quorum,
            join: self.join.clone(),
            join_timeout: self.join_timeout,
            request_timeout: self.request_timeout,
            detection_timeout: self.detection_timeout,
            endpoints: self.endpoints.clone(),
            random_seed: self.random_seed,
        }
    }
}

/// A handle to the node. Clones refer to the same node.
#[derive(Clone)]
pub struct Node(Arc<Components>);

impl Deref for Node {
    type Target = Components;

    fn deref(&self) -> &Components {
        &self.0
    }
}

/// The components of a [`Node`]. Each one owns its state.
pub struct Components {
    pub(crate) config: NodeConfig,
    /// The wall clock and the monotonic uptime.
    pub clock: NodeClock,
    /// The connections to other nodes, keyed by address. Includes nodes that are not members.
    pub links: Arc<Links>,
    /// The members of the cluster, and this node's place among them.
    pub membership: Arc<Membership<Request>>,
    /// The metrics for the node and its client APIs.
    pub metrics: Arc<Metrics>,
    /// Lists, counts and flushes keys.
    pub keyspace: Keyspace,
    /// Rebalances, and leaves the cluster.
    pub moves: Arc<Moves>,
    /// The keys that the cluster has lost.
    pub losses: Losses,
    /// Saves and restores the replicas.
    pub restart: Restart,
    /// This node's replicas.
    pub replicas: Arc<Replicas>,
    pub(crate) lifelines: Arc<Lifelines>,
    pub(crate) scripts: Arc<Scripts<Request>>,
    pub(crate) pubsub: Arc<PubSub<Request>>,
    pub(crate) feed: Arc<Feed>,
    pub(crate) notifications: Arc<Notifications>,
    pub(crate) redirects: Redirects,
    pub(super) coordinator: Arc<Coordinator>,
    /// Delivers admin requests received from other members to the local HTTP API.
    pub(super) admin_requests: mpsc::Sender<PeerAdminRequest>,
    local: Mutex<LocalTable>,
}

/// Carries the replication protocol over the links.
struct LinkTransport(Arc<Links>, Arc<Lifelines>);

/// An admin request from another member: the path and query, and the channel for the response.
pub type PeerAdminRequest = (Box<str>, oneshot::Sender<Reply>);

impl Node {
    /// Starts the node and spawns its background tasks on the current runtime. The tasks stop when
    /// `tasks` is dropped. The caller must receive and respond to the requests on the
    /// `admin_requests` channel.
    pub fn start(
        (config, data_dir): (NodeConfig, Option<DataDir>),
        gossip: Gossip,
        links: Arc<Links>,
        clock: NodeClock,
        metrics: Arc<Metrics>,
        admin_requests: mpsc::Sender<PeerAdminRequest>,
        tasks: &mut JoinSet<()>,
    ) -> Node {
        let identity = gossip.identity().clone();
        let me = views::Member {
            instance: Instance::new(&identity.node_id, identity.boot_id),
            id: identity.node_id.clone(),
            address: identity.address,
            zone: identity.effective_zone(),
            policy: config.store.policy,
        };
        let lifelines = Arc::new(Lifelines::new(
            Peer::from(&me),
            links.clone(),
            gossip.clone(),
        ));
        let membership = Arc::new(Membership::new(
            config.membership(),
            gossip,
            links.clone(),
            clock.clone(),
            metrics.clone(),
        ));

        let settings = ReplicasConfig {
            me,
            copies: config.copies,
            quorum: config.quorum,
            repair_delay: config.repair_delay,
            simulated_transfer_rate: config.simulated_transfer_rate,
            store: config.store,
            join_timeout: config.join_timeout,
        };
        let transport = Arc::new(LinkTransport(links.clone(), lifelines.clone()));
        let replicas = Arc::new(Replicas::start(
            settings,
            transport,
            links.threads(),
            clock.clone(),
            metrics.clone(),
            tasks,
        ));

        let memory = working_memory(&config, replicas.clone(), clock.clone());
        let throttle = Throttle::new(clock.clone(), config.request_timeout, memory);
        let engine = Engine::new(
            links.threads().clone(),
            heap_bytes_max(config.store.memory_bytes_max, config.body_bytes),
            SHORT_TIME,
            throttle.time_max.cpu,
        );
        let peers = || Peers::new(membership.clone());
        let scripts = Arc::new(Scripts::new(engine, clock.clone(), peers()));
        let executor = Arc::new(Executor {
            programs: 0.into(),
            tickets: Mutex::default(),
            replicas: replicas.clone(),
            scripts: scripts.clone(),
            throttle,
            clock: clock.clone(),
            read_bytes_max: read_bytes_max(&config.store),
        });

        let broker = Broker::new(clock.clone(), metrics.clone());
        let pubsub = Arc::new(PubSub::new(broker, peers()));
        let coordinator = Arc::new(Coordinator {
            id: identity.node_id,
            timeouts: Timeouts {
                request: config.request_timeout,
                total: config.total_timeout,
            },
            replicas: replicas.clone(),
            executor,
            queries: Queries {
                replicas: replicas.clone(),
                membership: membership.clone(),
                scanner: Scanner::new(clock.clone()),
            },
            pubsub: pubsub.clone(),
            links: links.clone(),
            membership: membership.clone(),
            metrics: metrics.clone(),
        });

        let feed = Arc::new(Feed::new(replicas.clone(), clock.clone(), metrics.clone()));
        let node = Node(Arc::new(Components {
            notifications: Arc::new(Notifications::new(feed.clone(), pubsub.broker().clone())),
            pubsub,
            feed,
            redirects: Redirects::new(peers()),
            keyspace: Keyspace::new(coordinator.clone()),
            moves: Arc::new(Moves::new(
                replicas.clone(),
                membership.clone(),
                metrics.clone(),
                clock.clone(),
            )),
            losses: Losses::new(membership.clone()),
            restart: Restart::new(
                data_dir,
                replicas.clone(),
                membership.clone(),
                (links.clone(), lifelines.clone()),
                clock.clone(),
                metrics.clone(),
            ),
            local: Mutex::new(LocalTable::new(clock.clone())),
            config,
            clock,
            links,
            membership,
            metrics,
            replicas,
            lifelines,
            scripts,
            coordinator,
            admin_requests,
        }));

        node.spawn_tasks(tasks);
        node
    }

    fn spawn_tasks(&self, tasks: &mut JoinSet<()>) {
        let membership = || self.membership.clone();
        let following = membership().follow_views(self.replicas.views().watch(), self.clone());
        tasks.spawn(task(critical_forever("membership", following)));
        tasks.spawn(task(critical_forever(
            "membership",
            membership().watch_events(self.clone()),
        )));

        let heartbeats = critical_forever("heartbeats", membership().send_heartbeats(self.clone()));
        self.links
            .threads()
            .on_control(|| tasks.spawn(task(heartbeats)));

        tasks.spawn(task(critical_forever(
            "joining",
            membership().join(self.clone()),
        )));
        tasks.spawn(task(critical_forever(
            "sync",
            self.moves.clone().announce(),
        )));
        tasks.spawn(task(critical_forever(
            "transactions",
            recover_orphans(self.coordinator.clone()),
        )));

        let polls = self.feed.clone().run(Peers::new(membership()));
        tasks.spawn(task(critical_forever("change feed", polls)));
        let polls = self.notifications.clone().run(Peers::new(membership()));
        tasks.spawn(task(critical_forever("keyspace notifications", polls)));

        let node = self.clone();
        tasks.spawn(task(critical_forever("losses", async move {
            node.losses
                .report(&node.replicas, &node.links, &node.metrics)
                .await;
        })));

        // This task returns once the channels for keyring and certificate updates have both closed.
        let links = self.links.clone();
        tasks.spawn(task(critical("links", async move {
            links.watch_credentials().await;
        })));

        let node = self.clone();
        tasks.spawn(task(critical("start", async move {
            node.restart.start().await;
            tokio::join!(
                node.scripts.copy_after_join(),
                node.restart.follow_kept_files()
            );
        })));

        let node = self.clone();
        tasks.spawn(task(critical("start over", async move {
            let cause = node.replicas.views().until_start_over().await;
            node.lifecycle().start_over(cause);
        })));
    }

    /// Runs one operation, which has `waited` that long to be admitted. A large reply has memory of
    /// `share` until its last value is dropped, unless the client is not sent its data.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn perform(
        &self,
        share: &Share,
        operation: &Operation,
        waited: Duration,
        is_sent: &(dyn Fn(&Outcome) -> bool + Sync),
    ) -> Result<Done, NodeError> {
        if let Some(outcome) = self.read_locally(operation)
            && outcome.memory_bytes() <= SMALL_VALUE_BYTES
        {
            let node_id = self.id().clone();
            return Ok(Done { outcome, node_id });
        }

        // Boxed to keep the future of a local read small.
        Box::pin(async {
            let bytes_max = self.batch_read_bytes_max();
            let mut memory = ReplyMemory::new(&share.memory, MemoryPermit::default(), bytes_max);
            let mut wave = Wave {
                is_sent,
                ..Wave::new(&self.coordinator, share, &mut memory)
            };
            let mut deadline = self.coordinator.timeouts.start_after(waited);
            let mut done = wave.run_one(operation, &mut deadline).await?;
            memory.attach_to(&mut done.outcome);
            Ok(done)
        })
        .await
    }

    /// Serves a cheap read from this node's replica. Returns `None` if that is not possible.
    pub(crate) fn read_locally(&self, operation: &Operation) -> Option<Outcome> {
        self.coordinator.read_locally(operation)
    }

    /// Prepares to run commands that have been authorized.
    pub(crate) fn batch<'a>(
        &'a self,
        share: &'a Arc<Share>,
        order: Order,
        actions: impl IntoIterator<Item = Action>,
    ) -> Batch<'a> {
        Batch::new(&self.coordinator, share, order, actions)
    }

    /// Queues a client behind the others that wait for the same keys. Its keys count toward
    /// `account`.
    ///
    /// # Errors
    /// [`NodeError::TooLarge`].
    pub(crate) fn waiter(&self, pop: &BlockingPop, account: &Account) -> Result<Waiter, NodeError> {
        // The nodes agree on this clock, whatever their own say.
        let now_us = self.scripts.clock().now_us();
        Ok(self.feed.waiter(pop.sources(), pop.kind, now_us, account)?)
    }

    /// Begins a list of commands that run atomically, for a client that `may_write` or only read.
    pub(crate) fn exec(&self, share: Arc<Share>, may_write: bool) -> Box<Exec> {
        Box::new(Exec::new(self.coordinator.clone(), share, may_write))
    }

    /// Publishes a message that has been authorized, and returns the number of its receivers.
    ///
    /// # Errors
    /// [`NodeError::Joining`], [`NodeError::NoQuorum`] or [`NodeError::Overloaded`].
    pub(crate) async fn publish(
        &self,
        share: &Share,
        message: Message,
    ) -> Result<usize, NodeError> {
        share.publish(&self.coordinator, &[message]).await.remove(0)
    }

    /// Like [`Node::perform`], for `/internal/cache`. At an owner of the key, a write is an
    /// ordinary one, and a read returns what the store has. Any other node uses a table of its own.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn perform_locally(
        &self,
        share: &Share,
        operation: &Operation,
        waited: Duration,
        is_sent: &(dyn Fn(&Outcome) -> bool + Sync),
    ) -> Result<Done, NodeError> {
        self.lifecycle().check_serving()?;
        let key = operation.key();
        let is_owner = self.ring().owns(self.id(), key.slot());
        let node_id = self.id().clone();
        if is_owner && operation.is_write() {
            self.local.lock().remove(key);
            let done = self.perform(share, operation, waited, is_sent).await?;
            return Ok(Done { node_id, ..done });
        }

        let mut memory = ReplyMemory::new(&share.memory, MemoryPermit::default(), usize::MAX);
        let apply = || {
            if !is_owner {
                return self.local.lock().apply(operation);
            }
            let peek = || first_page(self.replicas.lock(key.slot(), 0).peek(key));
            Ok(self.read_locally(operation).unwrap_or_else(peek))
        };
        let mut outcome = apply()?;
        let bytes = outcome.memory_bytes();
        if is_sent(&outcome) && !memory.try_add(bytes) {
            // Waiting with the value would use memory that is not reserved.
            drop(outcome);
            memory.add(bytes).await?;
            outcome = apply()?;
        }
        memory.attach_to(&mut outcome);
        Ok(Done { outcome, node_id })
    }

    /// The maximum total size of the values that a batch may read.
    pub(crate) fn batch_read_bytes_max(&self) -> usize {
        read_bytes_max(&self.config.store)
    }

    /// The store, for its statistics and limits.
    #[must_use]
    pub fn store(&self) -> &Store {
        self.replicas.store()
    }

    /// Changes `--quorum`.
    pub fn set_quorum(&self, size: usize) {
        self.lifecycle().set_quorum(size);
        self.replicas.views().tell(Input::Quorum(size));
    }

    /// Sets the memory for large incoming frames and for the store's copies. Further frames wait,
    /// and the store evicts entries for any excess.
    pub(crate) fn limit_buffers(&self, limits: BufferLimits) {
        self.store().set_buffer_limits(limits);
        self.links.frame_memory().set_limit(limits.allowance_bytes);
    }

    /// Changes `--max-body-memory`, which bounds the memory of each command and transaction.
    pub(crate) fn limit_requests(&self, body_bytes: usize) {
        let bytes_max = request_bytes_max(body_bytes, self.store().value_bytes_max());
        let throttle = &self.coordinator.executor.throttle;
        throttle.memory.set_bytes_max(bytes_max);
    }

    /// Reports the memory of large incoming frames to the store. Call this once.
    pub(crate) fn count_frames(&self) {
        // Weak, because the node owns the links, which own the observer.
        let node = Arc::downgrade(&self.0);
        self.links
            .frame_memory()
            .observe(move |old_bytes, new_bytes| {
                if let Some(node) = node.upgrade() {
                    node.replicas.store().resize_buffer(
                        old_bytes,
                        new_bytes,
                        node.clock.uptime_ms(),
                    );
                }
            });
    }

    /// The node's ID.
    #[must_use]
    pub fn id(&self) -> &NodeId {
        &self.coordinator.id
    }

    /// Returns the members as operators see them, including the dead.
    #[must_use]
    pub fn members(&self) -> Arc<Members> {
        self.membership.listed_members()
    }

    /// The node's lifecycle state: admission to the cluster, readiness, quorum and shutdown.
    #[must_use]
    pub fn lifecycle(&self) -> &Lifecycle {
        self.membership.lifecycle()
    }

    /// The current ring.
    #[must_use]
    pub fn ring(&self) -> Arc<Ring> {
        self.membership.view().ring.clone()
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.membership.deadline()
    }
}

/// Creates the memory of the expensive commands, for which the store makes room in its container.
fn working_memory(config: &NodeConfig, replicas: Arc<Replicas>, clock: NodeClock) -> WorkingMemory {
    let bytes_max = request_bytes_max(config.body_bytes, config.store.value_bytes_max);
    WorkingMemory::new(bytes_max, move |bytes| {
        replicas.store().free_container(bytes, clock.uptime_ms());
    })
}

impl Dependents for Node {
    fn change_gossip(&self, nodes: Vec<(Peer, Health)>) {
        self.replicas.views().set_gossip(nodes);
    }

    fn change_running(&self, nodes: Vec<Peer>) {
        self.lifelines.follow(nodes);
    }

    fn tell(&self, input: Input) {
        self.replicas.views().tell(input);
    }

    fn before_heartbeat(&self, multiplier: Multiplier) {
        self.replicas.heartbeat(multiplier);
        let offset_ms = |member| self.membership.clock_offset_ms(member);
        self.scripts
            .clock()
            .adjust(self.ring().members().iter().filter_map(offset_ms).collect());
    }

    fn next_message(&self, member: &NodeId) -> u64 {
        self.pubsub.next_for(member)
    }

    fn remove_member(&self, member: &NodeId) {
        self.replicas.views().remove(member);
    }
}

impl Transport for LinkTransport {
    fn send<'a>(
        &'a self,
        to: &'a Peer,
        envelope: Envelope,
    ) -> BoxFuture<'a, Result<(), LinkError>> {
        Box::pin(async move {
            self.0
                .send((&to.id, to.address), &Request::Replication(envelope))
                .await
        })
    }

    fn value_bytes_max(&self, to: &Peer) -> Option<usize> {
        self.0.value_bytes_max(to.address)
    }

    fn write_vote(&self, vote: &Vote) {
        self.1.write(vote);
    }
}
