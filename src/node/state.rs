//! The state of a node: its parts, and the tasks that keep them going.
//!
//! Each part owns its state. Code that needs several parts is a method of [`Node`], in the file named after its subject.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::leases::lease;
use super::leases::ownership::Ownership;
use super::leases::placement::Placement;
use super::local::Local;
use super::members::health::{Endpoints, Health};
use super::members::lifecycle::Lifecycle;
use super::members::{join, ring_change};
use super::message::{Links, Reply, Request};
use super::repair::{expiry, handoff, scrub, sync};
use crate::gossip::Gossip;
use crate::link::LinkError;
use crate::model::{Members, NodeId, Ring, StoreConfig, UnixMs, UptimeMs};
use crate::runtime::{NodeClock, Now, critical, endless, task};
use crate::telemetry::{LogLimiter, Metrics};

/// The settings of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// How many nodes own each slot, and so hold a copy of each entry.
    pub copies: NonZeroU8,
    /// Bounds of the store.
    pub store: StoreConfig,
    /// How long one request may take in all.
    pub request_timeout: Duration,
    /// Seed for choices that only have to differ between nodes.
    pub random_seed: u64,
    /// Addresses of members to join, as `host:port`. The node resolves them again and again until it has joined.
    pub join: Vec<String>,
    /// How long the join addresses must have been unreachable before the node starts a new cluster.
    pub join_timeout: Duration,
    /// The initial [`Node::quorum`].
    pub quorum: usize,
    /// The further ports for clients, if there are any.
    pub endpoints: Option<Arc<Endpoints>>,
}

/// A handle to the node; clones share it.
#[derive(Clone)]
pub struct Node(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub(crate) config: NodeConfig,
    pub(crate) id: NodeId,
    pub(crate) boot: u64,
    pub(crate) address: SocketAddr,
    pub(crate) clock: NodeClock,
    pub(crate) local: Local,
    pub(crate) ownership: Ownership,
    /// The connections to other nodes, members or not, by address.
    pub(crate) links: Arc<Links>,
    pub(crate) health: Health,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) metrics: Arc<Metrics>,
    /// When records last stopped moving between nodes, and how long that took.
    pub(crate) last_move: Mutex<Option<(UptimeMs, Duration)>>,
    /// Held while a rebalance runs, so that its report does not count the records of another one.
    pub(crate) rebalancing: tokio::sync::Mutex<()>,
    /// The pages that other members want of this node's HTTP interface.
    pub(crate) wanted_pages: mpsc::Sender<WantedPage>,
    /// Held by the list that reads the store.
    pub(crate) scanning: tokio::sync::Mutex<()>,
    /// Limits log lines that peers can cause again and again, by kind.
    pub(crate) complaints: LogLimiter<&'static str>,
}

/// Path and query of a page, and where its answer goes.
pub type WantedPage = (Box<str>, oneshot::Sender<Reply>);

impl Node {
    /// Starts a node's tasks on the current runtime; they end when `tasks` is dropped. The caller answers the `wanted_pages`.
    pub fn start(
        config: NodeConfig,
        gossip: Gossip,
        links: Arc<Links>,
        clock: NodeClock,
        metrics: Arc<Metrics>,
        wanted_pages: mpsc::Sender<WantedPage>,
        tasks: &mut JoinSet<()>,
    ) -> Node {
        let identity = gossip.identity().clone();
        let alone = [(identity.node_id.clone(), identity.address)].into();
        let placement =
            Placement::new(&identity.node_id, &alone, &BTreeMap::new(), config.copies, UptimeMs(0));
        placement.reconsider(true, |_| false);
        let node = Node(Arc::new(Inner {
            local: Local::new(&identity.node_id, config.store, metrics.clone()),
            ownership: Ownership::new(&identity.node_id, placement),
            links,
            health: Health::default(),
            lifecycle: Lifecycle::new(gossip, config.quorum),
            last_move: Mutex::default(),
            rebalancing: tokio::sync::Mutex::default(),
            wanted_pages,
            scanning: tokio::sync::Mutex::default(),
            complaints: LogLimiter::default(),
            id: identity.node_id,
            boot: identity.boot,
            address: identity.address,
            config,
            clock,
            metrics,
        }));
        let (view, events) = (node.clone(), node.0.lifecycle.gossip.events());
        tasks.spawn(task(endless("membership", ring_change::follow_view(view))));
        tasks.spawn(task(endless("membership", ring_change::follow_events(node.clone(), events))));
        // This task ends when the owner of the keyring is dropped first.
        let links = node.clone();
        tasks.spawn(task(critical("links", async move { links.0.links.follow_security().await })));
        tasks.spawn(task(endless("leases", lease::run(node.clone()))));
        tasks.spawn(task(endless("joining", join::run(node.clone()))));
        tasks.spawn(task(endless("sync", sync::run(node.clone()))));
        tasks.spawn(task(endless("scrubbing", scrub::run(node.clone()))));
        tasks.spawn(task(endless("handoff", handoff::run(node.clone()))));
        tasks.spawn(task(endless("expiry", expiry::run(node.clone()))));
        node
    }

    /// The name of the node.
    #[must_use]
    pub fn id(&self) -> &NodeId {
        &self.0.id
    }

    /// One look at the clock that cannot be set.
    #[must_use]
    pub fn now(&self) -> Now {
        self.0.clock.now()
    }

    /// Milliseconds since the process started. Leases and times to live go by this clock, which cannot be set.
    #[must_use]
    pub fn uptime_ms(&self) -> UptimeMs {
        self.now().ms()
    }

    /// Microseconds since the process started.
    pub(crate) fn uptime_us(&self) -> u64 {
        self.uptime().as_micros() as u64
    }

    /// The moment at which [`Node::uptime_ms`] is `uptime`; now if that has passed.
    pub(crate) fn instant_at(&self, uptime: UptimeMs) -> Instant {
        Instant::now() + Duration::from_millis(uptime.0).saturating_sub(self.uptime())
    }

    /// How long the process has been running.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.now().uptime()
    }

    /// Unix milliseconds by the machine's clock, which can be set. Versions and displayed times go by it.
    #[must_use]
    pub fn wall(&self) -> UnixMs {
        self.0.clock.wall()
    }

    /// The wall clock time, in Unix milliseconds, at the given uptime, by the clock as it is set now.
    #[must_use]
    pub fn wall_at(&self, uptime: UptimeMs) -> UnixMs {
        self.wall() - self.uptime_ms().since(uptime)
    }

    /// The metrics of the node, in which the edges count, too.
    #[must_use]
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.0.metrics
    }

    /// Whether the node is leaving the cluster.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.0.lifecycle.leaving.load(Ordering::Acquire)
    }

    /// The connections to other nodes.
    #[must_use]
    pub fn links(&self) -> &Links {
        &self.0.links
    }

    /// The membership view.
    #[must_use]
    pub fn members(&self) -> Arc<Members> {
        self.0.lifecycle.view.borrow().clone()
    }

    /// Whether another member has this IP address.
    #[must_use]
    pub fn is_member(&self, address: IpAddr) -> bool {
        self.members().peers().any(|peer| peer.address.ip() == address)
    }

    /// How many milliseconds the clock of a member is ahead of this node's; none if it has not answered yet.
    #[must_use]
    pub fn clock_offset_ms(&self, node_id: &NodeId) -> Option<i64> {
        if node_id == self.id() {
            return Some(0);
        }
        self.0.health.contact(node_id).offset.map(|offset| offset.ahead_ms)
    }

    /// The ring in force.
    #[must_use]
    pub fn ring(&self) -> Arc<Ring> {
        self.0.ownership.placement().ring.clone()
    }

    /// When entries last stopped moving between nodes, and how long that took.
    #[must_use]
    pub fn last_move(&self) -> Option<(UptimeMs, Duration)> {
        *self.0.last_move.lock()
    }

    /// Calls a member by its name, at the address that the placement in force has for it, so that no other process answers in its place.
    /// Waits for the reply until `deadline`.
    ///
    /// # Errors
    /// See [`LinkError`], which says whether the request may have been done.
    pub(crate) async fn call(
        &self,
        member: &NodeId,
        request: &Request,
        deadline: Instant,
    ) -> Result<Reply, LinkError> {
        let address = self.0.ownership.placement().addresses.get(member).copied();
        let address = address.ok_or_else(|| LinkError::NotAMember(member.clone()))?;
        self.0.links.call((member, address), request, deadline).await
    }

    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.0.config.request_timeout
    }

    /// How many milliseconds ago a request with this deadline began.
    pub(crate) fn asked_for_ms(&self, deadline: Instant) -> u32 {
        let left = deadline.saturating_duration_since(Instant::now());
        self.0.config.request_timeout.saturating_sub(left).as_millis() as u32
    }
}
