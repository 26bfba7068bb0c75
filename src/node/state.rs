//! The node's components and its background tasks.
//!
//! Each component owns its state. Operations that span several components are methods of [`Node`], grouped
//! into one file per feature.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU8;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::leases::lease;
use super::leases::ownership::Ownership;
use super::leases::placement::Placement;
use super::local::Local;
use super::members::health::Health;
use super::members::lifecycle::Lifecycle;
use super::members::message::Endpoints;
use super::members::reachability::Reachability;
use super::members::{join, ring_change};
use super::message::{Links, Reply, Request};
use super::pubsub::{Broker, Outboxes};
use super::repair::{expiry, handoff, recency, scrub, sync};
use super::request::throttle::Throttle;
use super::scripts::cache::{self, Cache};
use super::scripts::engine::Engine;
use crate::gossip::{Gossip, Members};
use crate::link::LinkError;
use crate::node::commit::queue::Queues;
use crate::ring::Ring;
use crate::runtime::{NodeClock, critical, critical_forever, task};
use crate::store::{BufferLimits, StoreConfig};
use crate::telemetry::{LogLimiter, Metrics};
use crate::types::{NodeId, UptimeMs};

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The replication factor: the number of nodes that own each slot.
    pub copies: NonZeroU8,
    /// The store's limits.
    pub store: StoreConfig,
    /// The total time allowed for one request.
    pub request_timeout: Duration,
    /// How long gossip tolerates an unresponsive member.
    pub detection_timeout: Duration,
    /// The seed for the random number generator. It must be different on each node, but does not have to be
    /// secret.
    pub random_seed: u64,
    /// The addresses of the seed nodes, as `host:port`. They are resolved again on every join attempt.
    pub join: Vec<String>,
    /// How long the node tries to reach a seed before it starts a new cluster.
    pub join_timeout: Duration,
    /// The initial [`Quorum::size`](super::Quorum::size): the minimum number of members for conditional
    /// writes and flushes, or 0 for no minimum.
    pub quorum: usize,
    /// The node's Redis endpoints, if any.
    pub endpoints: Option<Arc<Endpoints>>,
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
    pub(crate) id: NodeId,
    pub(crate) boot_id: u64,
    pub(crate) address: SocketAddr,
    /// The wall clock and the monotonic uptime.
    pub clock: NodeClock,
    pub(crate) local: Local,
    pub(crate) commit_queues: Queues,
    pub(crate) throttle: Throttle,
    pub(crate) scripts: Engine,
    pub(crate) script_cache: Cache,
    pub(crate) broker: Broker,
    pub(crate) outboxes: Outboxes,
    pub(crate) ownership: Ownership,
    /// The connections to other nodes, keyed by address. Includes nodes that are not members.
    pub links: Arc<Links>,
    pub(crate) health: Health,
    pub(crate) reachability: Mutex<Reachability>,
    /// The node's lifecycle state: admission to the cluster, readiness, quorum and shutdown.
    pub lifecycle: Lifecycle,
    /// The metrics for the node and its client APIs.
    pub metrics: Arc<Metrics>,
    /// When this node last finished syncing records to other members, and how long that took.
    pub(crate) last_move: Mutex<Option<(UptimeMs, Duration)>>,
    /// Ensures that only one rebalance runs at a time. Otherwise, the statistics of one rebalance would
    /// include records sent by another.
    pub(crate) rebalancing: tokio::sync::Mutex<()>,
    /// Delivers admin requests received from other members to the local HTTP API.
    pub(crate) admin_requests: mpsc::Sender<PeerAdminRequest>,
    /// Ensures that only one scan reads the store at a time. Scans pause regularly to limit their CPU usage.
    /// The `Duration` is the scan time accumulated so far, which determines the length of the next pause.
    pub(crate) scanning: tokio::sync::Mutex<Duration>,
    /// Rate-limits log messages that peers can trigger repeatedly. Each kind of message is limited
    /// separately.
    pub(crate) log_limiter: LogLimiter<&'static str>,
}

/// An admin request from another member: the path and query, and the channel for the response.
pub type PeerAdminRequest = (Box<str>, oneshot::Sender<Reply>);

impl Node {
    /// Starts the node and spawns its background tasks on the current runtime. The tasks stop when `tasks` is
    /// dropped. The caller must receive and respond to the requests on the `admin_requests` channel.
    pub fn start(
        config: NodeConfig,
        gossip: Gossip,
        links: Arc<Links>,
        clock: NodeClock,
        metrics: Arc<Metrics>,
        admin_requests: mpsc::Sender<PeerAdminRequest>,
        tasks: &mut JoinSet<()>,
    ) -> Node {
        let identity = gossip.identity().clone();
        let alone = [(identity.node_id.clone(), identity.address)].into();
        let placement = Placement::without_zones(&identity.node_id, &alone, config.copies, UptimeMs(0));
        placement.refresh(true, |_| false);
        let local = Local::new(&identity.node_id, config.store, metrics.clone());
        let node = Node(Arc::new(Components {
            throttle: Throttle::new(clock.clone(), local.commit_memory.clone(), config.request_timeout),
            local,
            scripts: Engine::new(links.threads().clone(), config.store.memory_bytes_max),
            script_cache: Cache::default(),
            broker: Broker::new(clock.clone(), metrics.clone()),
            outboxes: Outboxes::default(),
            commit_queues: Queues::default(),
            ownership: Ownership::new(&identity.node_id, placement),
            links,
            health: Health::default(),
            reachability: Mutex::new(Reachability::new(identity.node_id.clone())),
            lifecycle: Lifecycle::new(gossip, config.quorum),
            last_move: Mutex::default(),
            rebalancing: tokio::sync::Mutex::default(),
            admin_requests,
            scanning: tokio::sync::Mutex::default(),
            log_limiter: LogLimiter::default(),
            id: identity.node_id,
            boot_id: identity.boot_id,
            address: identity.address,
            config,
            clock,
            metrics,
        }));
        let (view, events) = (node.clone(), node.lifecycle.gossip.events());
        tasks.spawn(task(critical_forever("membership", ring_change::watch_view(view))));
        tasks.spawn(task(critical_forever("membership", ring_change::watch_events(node.clone(), events))));
        // Use `critical` rather than `critical_forever`: this task returns normally once the channels for
        // keyring and certificate updates have both closed.
        let links = node.links.clone();
        tasks.spawn(task(critical("links", async move { links.watch_credentials().await })));
        node.links
            .threads()
            .on_control(|| tasks.spawn(task(critical_forever("leases", lease::run(node.clone())))));
        tasks.spawn(task(critical_forever("joining", join::run(node.clone()))));
        tasks.spawn(task(critical_forever("sync", sync::run(node.clone()))));
        tasks.spawn(task(critical_forever("scrubbing", scrub::run(node.clone()))));
        tasks.spawn(task(critical_forever("handoff", handoff::run(node.clone()))));
        tasks.spawn(task(critical_forever("expiry", expiry::run(node.clone()))));
        tasks.spawn(task(critical_forever("recency", recency::run(node.clone()))));
        tasks.spawn(task(cache::copy_after_join(node.clone())));
        node
    }

    /// Sets the memory for large incoming frames and for the store's copies. Further frames wait, and the store
    /// evicts entries for any excess.
    pub(crate) fn limit_buffers(&self, limits: BufferLimits) {
        self.local.store.set_buffer_limits(limits);
        self.links.frame_memory().set_limit(limits.allowance_bytes);
        // During a failover, it is better to evict than to let reads time out.
        self.links.frame_memory().set_fan_out_limit(limits.allowance_bytes + limits.evictable_bytes);
    }

    /// Reports the memory of large incoming frames to the store. Call this once.
    pub(crate) fn count_frames(&self) {
        // Weak, because the node owns the links, which own the observer.
        let node = Arc::downgrade(&self.0);
        self.links.frame_memory().observe(move |old_bytes, new_bytes| {
            if let Some(node) = node.upgrade() {
                node.local.store.resize_buffer(old_bytes, new_bytes, node.clock.uptime_ms());
            }
        });
    }

    /// The node's ID.
    #[must_use]
    pub fn id(&self) -> &NodeId {
        &self.id
    }

    /// Returns this node's current view of the cluster membership.
    #[must_use]
    pub fn members(&self) -> Arc<Members> {
        self.lifecycle.view.borrow().clone()
    }

    /// Whether `address` is the IP address of another member.
    #[must_use]
    pub fn is_member(&self, address: IpAddr) -> bool {
        self.members().peers().any(|peer| peer.address.ip() == address)
    }

    /// Returns how far the member's clock is ahead of this node's clock, in milliseconds, or `None` if the
    /// member has not responded yet.
    #[must_use]
    pub fn clock_offset_ms(&self, node_id: &NodeId) -> Option<i64> {
        if node_id == self.id() {
            return Some(0);
        }
        self.health.contact(node_id).offset.map(|offset| offset.ahead_ms)
    }

    /// The current ring.
    #[must_use]
    pub fn ring(&self) -> Arc<Ring> {
        self.ownership.placement().ring.clone()
    }

    /// When this node last finished syncing records to other members, and how long that took.
    #[must_use]
    pub fn last_move(&self) -> Option<(UptimeMs, Duration)> {
        *self.last_move.lock()
    }

    /// Sends a request to a member and waits for the reply until `deadline`. The peer's node ID is verified,
    /// in case a different node has taken over the member's address.
    ///
    /// # Errors
    /// See [`LinkError`], which indicates whether the request may have been executed.
    pub(crate) async fn call(
        &self,
        member: &NodeId,
        request: &Request,
        deadline: Instant,
    ) -> Result<Reply, LinkError> {
        let address = self.ownership.placement().addresses.get(member).copied();
        let address = address.ok_or_else(|| LinkError::NotAMember(member.clone()))?;
        self.links.call((member, address), request, deadline).await
    }

    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.config.request_timeout
    }

    /// Returns the age of a request in milliseconds, computed from its deadline.
    pub(crate) fn request_age_ms(&self, deadline: Instant) -> u32 {
        let remaining = deadline.saturating_duration_since(Instant::now());
        self.config.request_timeout.saturating_sub(remaining).as_millis() as u32
    }
}
