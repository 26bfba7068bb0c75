//! Membership: joining and leaving a cluster, quorum, reachability, ring changes and cluster
//! events.
//!
//! Gossip says which members are alive, and heartbeats say which ones are reachable. [`Membership`]
//! passes both to the control plane, and publishes the ring that the nodes agree on in a `View`. It
//! knows nothing about entries.

mod admin;
mod admission;
mod agreement;
mod clock_offset;
mod events;
mod health;
mod heartbeat;
mod join;
mod lifecycle;
mod message;
mod mtu_check;
mod overload;
mod peers;
mod probe;
mod quorum;
mod reachability;
mod readiness;
mod ring_change;
mod seeds;
mod udp_check;
mod view;

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::admin::{MemberView, PathFault};
use self::events::EventLog;
pub(crate) use self::events::EventPayload;
pub use self::events::{Event, SyncReport, rfc3339};
use self::health::Health;
use self::heartbeat::Exchange;
pub use self::heartbeat::{Echo, Heartbeat, liveness_check};
pub use self::lifecycle::{Lifecycle, Stop};
pub use self::message::{Admission, Endpoints, JoinResult, Readiness, Reply, Request};
pub(crate) use self::peers::Peers;
pub use self::quorum::Quorum;
use self::reachability::Reachability;
pub use self::reachability::Unreachable;
pub(crate) use self::view::{Addresses, View};
use crate::gossip::{Gossip, Member, Members, Status};
use crate::link::{Carries, LinkError, Message, Pool, ServiceReply, Target};
use crate::replication::timing::Multiplier;
use crate::replication::views::{self, Input};
use crate::replication_driver::Peer;
use crate::runtime::NodeClock;
use crate::telemetry::{LogLimiter, Metrics};
use crate::types::{NodeId, UptimeMs};

/// The interval between heartbeats.
pub(crate) const HEARTBEAT_PERIOD: Duration =
    Duration::from_millis(crate::replication::timing::HEARTBEAT_MS);
/// A member is considered unresponsive if nothing has been received from it for this long.
///
/// The timeout must exceed two heartbeat periods. A healthy member piggybacks each response on its
/// next heartbeat, so two responses can be up to two periods apart.
pub(crate) const SILENT_AFTER: Duration = HEARTBEAT_PERIOD
    .checked_mul(5)
    .expect("duration should not overflow")
    .checked_div(2)
    .expect("divisor should be nonzero");

/// One node's membership in a cluster. `M` is the message type of the links, which other components
/// share.
pub struct Membership<M: Message> {
    config: MembershipConfig,
    id: NodeId,
    boot_id: u64,
    address: SocketAddr,
    lifecycle: Lifecycle,
    view: ArcSwap<View>,
    view_changed: watch::Sender<()>,
    exchange: Mutex<Exchange>,
    health: Health,
    reachability: Mutex<Reachability>,
    /// The addresses of the nodes that this one's view expects, and that gossip misses.
    absent: Mutex<Vec<SocketAddr>>,
    /// See [`views::Status::dead`].
    dead: ArcSwap<Vec<views::Member>>,
    events: EventLog,
    links: Arc<Pool<M>>,
    clock: NodeClock,
    metrics: Arc<Metrics>,
    log_limiter: LogLimiter<&'static str>,
}

/// The settings of [`Membership`].
pub(crate) struct MembershipConfig {
    /// The replication factor.
    pub(crate) copies: NonZeroU8,
    /// `--quorum` at the start.
    pub(crate) quorum: usize,
    /// The addresses of the seed nodes, as `host:port`.
    pub(crate) join: Vec<String>,
    /// How long the node tries to reach a seed before it starts a new cluster.
    pub(crate) join_timeout: Duration,
    pub(crate) request_timeout: Duration,
    /// How long gossip tolerates an unresponsive member.
    pub(crate) detection_timeout: Duration,
    pub(crate) endpoints: Option<Arc<Endpoints>>,
    pub(crate) random_seed: u64,
}

/// The components that depend on [`Membership`].
pub(crate) trait Dependents {
    /// Reports what gossip says about the other nodes.
    fn change_gossip(&self, nodes: Vec<(Peer, views::Health)>);

    /// Reports the other nodes that may run.
    fn change_running(&self, nodes: Vec<Peer>);

    /// Passes an input to the control plane.
    fn tell(&self, input: Input);

    /// Called on the control thread just before heartbeats are sent.
    fn before_heartbeat(&self, multiplier: Multiplier);

    /// Returns [`Heartbeat::next_message`] for a member.
    fn next_message(&self, member: &NodeId) -> u64;

    /// Called when an operator removes a member for good.
    fn remove_member(&self, member: &NodeId);
}

/// The reason a membership check or operation failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MembershipError {
    /// This node has not been admitted, for the given reason. Nothing changed.
    #[error("this node has not joined a cluster yet: {0}")]
    Joining(String),
    /// The cluster has fewer members than `--quorum`. Nothing changed.
    #[error("no quorum: this node sees {running} of the {required} required nodes (--quorum)")]
    NoQuorum {
        /// The nodes that run, including this one.
        running: usize,
        /// The quorum.
        required: usize,
    },
    /// Most members of this node's view do not answer. Nothing changed.
    #[error("no quorum: waiting for {0}; {remedy}", remedy = crate::wording::START_OR_FORCE)]
    MembersMissing(String),
    /// The given node is not a member. A node that was asked to join may still become one.
    #[error("{0}")]
    NodeNotFound(String),
    /// A call to a member failed. The error indicates whether it may have been executed.
    #[error(transparent)]
    Link(#[from] LinkError),
}

impl<M: Message> Membership<M> {
    /// Creates the membership of a node that is alone in its ring. The caller must run
    /// [`Membership::join`], [`Membership::send_heartbeats`], [`Membership::follow_views`] and
    /// [`Membership::watch_events`].
    pub(crate) fn new(
        config: MembershipConfig,
        gossip: Gossip,
        links: Arc<Pool<M>>,
        clock: NodeClock,
        metrics: Arc<Metrics>,
    ) -> Membership<M> {
        let identity = gossip.identity().clone();
        let alone = [(identity.node_id.clone(), identity.address)].into();
        Membership {
            lifecycle: Lifecycle::new(gossip, config.quorum),
            view: ArcSwap::from_pointee(View::without_zones(
                &identity.node_id,
                &alone,
                config.copies,
            )),
            view_changed: watch::Sender::default(),
            exchange: Mutex::default(),
            health: Health::default(),
            reachability: Mutex::new(Reachability::new(identity.node_id.clone())),
            absent: Mutex::default(),
            dead: ArcSwap::default(),
            events: EventLog::new(),
            log_limiter: LogLimiter::default(),
            id: identity.node_id,
            boot_id: identity.boot_id,
            address: identity.address,
            config,
            links,
            clock,
            metrics,
        }
    }

    /// The node's lifecycle state: admission to the cluster, readiness, quorum and shutdown.
    #[must_use]
    pub fn lifecycle(&self) -> &Lifecycle {
        &self.lifecycle
    }

    /// What heartbeats have shown about each member.
    pub(crate) fn health(&self) -> &Health {
        &self.health
    }

    /// The current ring and addresses.
    pub(crate) fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// Returns a receiver that is notified when the view has changed.
    pub(crate) fn watch_view(&self) -> watch::Receiver<()> {
        self.view_changed.subscribe()
    }

    /// Returns the members according to gossip. The ring follows them after a short delay.
    #[must_use]
    pub fn members(&self) -> Arc<Members> {
        self.lifecycle.members.borrow().clone()
    }

    /// Like [`Membership::members`], with the dead that only the agreed view names. So all nodes list
    /// the same ones, also after a restart.
    #[must_use]
    pub fn listed_members(&self) -> Arc<Members> {
        let mut members = self.members();
        for node in self.dead.load().iter() {
            Arc::make_mut(&mut members).add_unknown(Member {
                node_id: node.id.clone(),
                address: node.address,
                zone: node.zone.clone(),
                boot_id: 0,
                status: Status::Unhealthy,
                since: UptimeMs::default(),
            });
        }
        members
    }

    /// Whether `address` is the IP address of another member.
    #[must_use]
    pub fn is_member(&self, address: IpAddr) -> bool {
        self.members()
            .peers()
            .any(|peer| peer.address.ip() == address)
    }

    /// Returns how far the member's clock is ahead of this node's clock, in milliseconds, or `None`
    /// if the member has not responded yet.
    #[must_use]
    pub fn clock_offset_ms(&self, node_id: &NodeId) -> Option<i64> {
        if *node_id == self.id {
            return Some(0);
        }
        self.health
            .contact(node_id)
            .offset
            .map(|offset| offset.ahead_ms)
    }

    /// Announces that this node is leaving, so that every node removes it from its ring. Gossip
    /// continues until [`Membership::finish_leave`].
    pub(crate) async fn begin_leave(&self) {
        self.lifecycle.mark_leaving();
        self.lifecycle.gossip.withdraw().await;
        self.rebuild_ring();
    }

    /// The rebuild task watches `excluded`, so a no-op update wakes it.
    fn rebuild_ring(&self) {
        self.health.excluded.send_modify(|_| ());
    }

    /// Announces that this node has left.
    pub(crate) async fn finish_leave(&self) {
        self.lifecycle.gossip.leave().await;
    }

    /// The deadline of a request that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.config.request_timeout
    }
}

impl<M: Carries<Request, Reply>> Membership<M> {
    /// Serves a request from another node.
    pub(crate) fn handle(
        self: &Arc<Self>,
        request: Request,
        dependents: &impl Dependents,
    ) -> ServiceReply<M::Reply>
    where
        M::Reply: From<Reply>,
    {
        let this = self.clone();
        match request {
            Request::Heartbeat(heartbeat) => {
                self.receive_heartbeat(&heartbeat, dependents);
                ServiceReply::Ready(Reply::Ack.into())
            }
            Request::Ping => ServiceReply::Ready(
                Reply::Pong {
                    node_id: self.id.clone(),
                    boot_id: self.boot_id,
                }
                .into(),
            ),
            Request::Members => {
                defer(async move { Reply::Members(this.lifecycle.gossip.list().await.into()) })
            }
            Request::CallBack { node_id, address } => {
                defer(async move { this.call_back(&node_id, address).await })
            }
            Request::UdpReceived { address } => defer(async move {
                let bytes = this.lifecycle.gossip.largest_challenge_from(address).await;
                Reply::UdpReceived {
                    bytes: bytes.try_into().unwrap_or(u32::MAX),
                    now: this.clock.wall(),
                }
            }),
            Request::Leave => {
                self.lifecycle.request_leave();
                ServiceReply::Ready(Reply::Leaving.into())
            }
        }
    }

    /// Sends a request to a node, which need not be a member. Returns `None` if the reply is not
    /// about membership.
    async fn call(
        &self,
        target: Target<'_>,
        request: Request,
        deadline: Instant,
    ) -> Result<Option<Reply>, LinkError> {
        self.links
            .call(target, &M::embed(request), deadline)
            .await
            .map(M::extract)
    }
}

fn defer<R: From<Reply> + 'static>(
    reply: impl Future<Output = Reply> + Send + 'static,
) -> ServiceReply<R> {
    ServiceReply::Deferred(Box::pin(reply.map(R::from)))
}
