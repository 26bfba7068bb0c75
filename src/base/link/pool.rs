//! The asking end of links: a pool with two connections per peer, opened when first needed and again when lost.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use arc_swap::ArcSwap;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

use super::config::LinkConfig;
use super::connection::Connection;
use super::error::LinkError;
use super::message::{Lane, LinkReply, Message};
use super::party::Called;
use super::peer::Peer;
use super::relay::Detours;
use crate::runtime::spawn;
use crate::telemetry::Metrics;
use shoal_model::NodeId;

/// The patience grows by one for this many late members. Fewer members cause little load, whatever is done about them.
const LATE_PER_STEP: usize = 8;
/// The greatest patience: half a second of silence then takes four.
const PATIENCE_MAX: usize = 8;

/// The links of one node to all of its peers.
pub struct Pool<M: Message> {
    pub(super) config: Arc<LinkConfig>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) peers: RwLock<BTreeMap<SocketAddr, Arc<Peer<M>>>>,
    pub(super) detours: ArcSwap<Detours>,
    /// The factor by which silence counts more slowly; see [`Pool::note_late`].
    patience: AtomicU32,
    /// Cancelled when the node stops.
    pub(super) stopped: CancellationToken,
}

impl<M: Message> Pool<M> {
    /// A pool without connections.
    #[must_use]
    pub fn new(config: LinkConfig, metrics: Arc<Metrics>) -> Pool<M> {
        let (peers, detours, stopped) = Default::default();
        Pool { config: Arc::new(config), metrics, peers, detours, patience: AtomicU32::new(1), stopped }
    }

    /// Asks a member, or whichever node is at an address, and waits for its reply until `deadline`. A request that is not
    /// [patient](Message::is_patient) fails as soon as the node is found silent. The request takes a detour if one is set.
    ///
    /// # Errors
    /// See [`LinkError`]: each variant says whether the request may have been done.
    pub fn call<'a>(
        &self,
        called: impl Into<Called<'a>>,
        request: &M,
        deadline: Instant,
    ) -> impl Future<Output = Result<M::Reply, LinkError>> + Send {
        let called = called.into();
        let detour = self.detours.load().get(&called.address).filter(|_| called.node_id.is_some()).cloned();
        self.call_by(detour, called, request, deadline)
    }

    /// [`Pool::call`] without a detour.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn call_directly<'a>(
        &self,
        called: impl Into<Called<'a>>,
        request: &M,
        deadline: Instant,
    ) -> impl Future<Output = Result<M::Reply, LinkError>> + Send {
        self.call_by(None, called.into(), request, deadline)
    }

    async fn call_by(
        &self,
        detour: Option<(NodeId, SocketAddr)>,
        called: Called<'_>,
        request: &M,
        deadline: Instant,
    ) -> Result<M::Reply, LinkError> {
        if let Some(relay) = detour {
            // Boxed, because a detour makes a direct call in turn, and is rare.
            return Box::pin(self.call_through(&relay, called, request, deadline)).await;
        }
        let peer = self.peer(called.address);
        if request.lane() == Lane::Requests {
            match self.ask(&peer, called, Lane::Requests, request, deadline).await {
                Ok(reply) if M::link_reply(&reply) == Some(LinkReply::AskBulk) => {}
                Err(LinkError::TooLong) => {}
                replied => return replied,
            }
        }
        self.ask(&peer, called, Lane::Bulk, request, deadline).await
    }

    /// Sends a request that gets no reply, over the connection that is open.
    ///
    /// # Errors
    /// If no connection is open, or its queue is full. Nothing was sent.
    pub fn tell<'a>(&self, called: impl Into<Called<'a>>, request: &M) -> Result<(), LinkError> {
        let called = called.into();
        let open = self.peer(called.address).lanes[Lane::Requests as usize].open();
        let connection = open.filter(|connection| connection.leads_to(called));
        let connection = connection.ok_or(LinkError::Broken(called.address))?;
        connection.tell(request)
    }

    /// Counts the silence of the node at `address` from now on: another connection has shown that it is alive, or it has only
    /// now become a member and failed calls from before do not count.
    pub fn hear(&self, address: SocketAddr) {
        self.peer(address).liveness.hear();
    }

    /// Notes that the node at `address` has answered a [`Pool::tell`] with a request of its own. The answer counts as direct contact
    /// unless this node uses a relay. An answer that `may_be_relayed` does not prove that direct replies arrive. So it does not count as
    /// direct while replies are late or lost.
    pub fn hear_answer(&self, address: SocketAddr, may_be_relayed: bool) {
        let is_doubtful = may_be_relayed && self.lapsing_for(address).is_some();
        if is_doubtful || self.has_detour(address) { self.hear_through(address) } else { self.hear(address) }
    }

    /// Closes the connections to all peers but the `wanted` ones. The second argument of `wanted` says whether the peer is being called.
    pub fn retain(&self, wanted: impl Fn(&SocketAddr, bool) -> bool) {
        self.peers.write().retain(|address, peer| {
            // Each call has a reference of its own.
            let keep = wanted(address, Arc::strong_count(peer) > 1);
            if !keep {
                peer.close();
            }
            keep
        });
    }

    /// Moves all links to the first secret of the keyring, and to the certificates in force, whenever those change. Runs as long as the
    /// node: when this is dropped, the pool serves no peer any more.
    pub async fn follow_security(&self) {
        let _stopped = self.stopped.clone().drop_guard();
        tokio::join!(self.follow_keyring(), self.follow_tls());
    }

    async fn follow_keyring(&self) {
        let Some(keyring) = self.config.keyring.clone() else { return std::future::pending().await };
        let first = |connection: &Connection<M>| connection.key() == Some(keyring.borrow().first().id);
        self.retire_at(keyring.clone(), |connection| !first(connection)).await;
    }

    /// A link rests on the certificates of both ends. It moves when this end's certificate is renewed, so that no link has to
    /// be cut once the authority of the old certificate is removed.
    async fn follow_tls(&self) {
        let Some(tls) = &self.config.tls else { return std::future::pending().await };
        self.retire_at(tls.reloads(), |connection| !connection.is_current(tls)).await;
    }

    /// Retires outdated connections at every change. A connection that is being opened checks for changes itself.
    async fn retire_at<T>(
        &self,
        mut changes: watch::Receiver<T>,
        is_outdated: impl Fn(&Connection<M>) -> bool,
    ) {
        // An error means that the node stops.
        while changes.changed().await.is_ok() {
            self.retire(&is_outdated);
        }
    }

    fn retire(&self, is_outdated: impl Fn(&Connection<M>) -> bool) {
        let peers: Vec<_> = self.peers.read().values().cloned().collect();
        for connector in peers.iter().flat_map(|peer| &peer.lanes) {
            connector.retire_if(&is_outdated);
        }
    }

    /// Forgets that the node at `address` could not be reached, because there is news that it is up.
    pub fn forgive(&self, address: SocketAddr) {
        let Some(peer) = self.peers.read().get(&address).cloned() else { return };
        peer.lanes.iter().for_each(|connector| connector.forgive());
    }

    /// Notes that the node at `address` has answered by a detour.
    pub(super) fn hear_through(&self, address: SocketAddr) {
        self.peer(address).liveness.hear_through();
    }

    /// Notes how many members answer late. If many do, the cluster is overloaded, and relays, probes and new rings would only add to
    /// its load. So the silence of all peers counts more slowly, in [`Pool::has_heard`], [`Pool::silent_for`] and [`Pool::is_linked`]
    /// (the local health multiplier of Lifeguard; Dadgar, Phillips and Currey 2018).
    pub fn note_late(&self, members: usize) {
        self.patience.store((1 + members / LATE_PER_STEP).min(PATIENCE_MAX) as u32, Ordering::Relaxed);
    }

    /// How much of a silence counts against a peer.
    pub fn counted(&self, silence: Duration) -> Duration {
        silence / self.patience.load(Ordering::Relaxed)
    }

    /// Whether anything has arrived from the node at `address` within that time, directly or by a detour. A node that was
    /// never asked counts as heard just now.
    pub fn has_heard(&self, address: SocketAddr, within: Duration) -> bool {
        self.counted(self.unheard_for(address)) < within
    }

    /// For how long nothing has arrived from the node at `address` in any way, by the clock: the patience does not shorten it.
    pub fn unheard_for(&self, address: SocketAddr) -> Duration {
        self.peer(address).liveness.heard_by_any_way_at().elapsed()
    }

    /// For how long nothing has arrived directly from the node at `address`, or since it was first asked.
    pub fn silent_for(&self, address: SocketAddr) -> Duration {
        self.counted(self.peer(address).liveness.heard_at().elapsed())
    }

    /// Notes that the node at `address` has answered later than a request can wait.
    pub fn lapse(&self, address: SocketAddr) {
        self.peer(address).liveness.lapse(Instant::now());
    }

    /// Forgets the older lapses of the node at `address`, so that [`Pool::lapsing_for`] is at most `older_than` now.
    pub fn forget_lapses(&self, address: SocketAddr, older_than: Duration) {
        self.peer(address).liveness.forget_lapses(older_than);
    }

    /// For how long the node at `address` has answered late, or not at all, again and again; none if it has not lately. It may answer
    /// other requests meanwhile.
    pub fn lapsing_for(&self, address: SocketAddr) -> Option<Duration> {
        self.peer(address).liveness.lapsing_for()
    }

    /// Whether a connection to the node at `address` is open, on which something arrived within that time.
    pub fn is_linked(&self, address: SocketAddr, within: Duration) -> bool {
        let Some(peer) = self.peers.read().get(&address).cloned() else { return false };
        peer.lanes[Lane::Requests as usize].open().is_some()
            && self.counted(peer.liveness.heard_at().elapsed()) < within
    }

    pub(super) fn peer(&self, address: SocketAddr) -> Arc<Peer<M>> {
        if let Some(peer) = self.peers.read().get(&address) {
            return peer.clone();
        }
        self.peers.write().entry(address).or_insert_with(|| Arc::new(Peer::new(address))).clone()
    }

    async fn ask(
        &self,
        peer: &Peer<M>,
        called: Called<'_>,
        lane: Lane,
        request: &M,
        deadline: Instant,
    ) -> Result<M::Reply, LinkError> {
        let patient = request.is_patient();
        if !patient && peer.liveness.is_silent() {
            return Err(LinkError::unreachable(peer.address, "it was silent a moment ago"));
        }
        let connection = match peer.lanes[lane as usize].open() {
            Some(connection) if connection.leads_to(called) => connection,
            _ => {
                // A task of its own opens the connection: other callers wait for it, too, and this one may give up.
                let connecting = spawn(self.connect(peer, called, lane));
                let connected = tokio::select! {
                    biased;
                    connected = peer.wait_for(connecting, patient, deadline) => connected?,
                    () = peer.abandoned.notified() => {
                        return Err(LinkError::unreachable(peer.address, "it is called through a relay now"));
                    }
                };
                connected.map_err(|_| LinkError::Broken(peer.address))??
            }
        };
        let outstanding = connection.send(request, deadline)?;
        peer.wait_for(outstanding.reply(), patient, deadline).await?
    }

    fn connect(
        &self,
        peer: &Peer<M>,
        called: Called<'_>,
        lane: Lane,
    ) -> impl Future<Output = Result<Arc<Connection<M>>, LinkError>> + Send + use<M> {
        let (connector, liveness) = (peer.lanes[lane as usize].clone(), peer.liveness.clone());
        let (node_id, config, metrics) = (called.node_id.cloned(), self.config.clone(), self.metrics.clone());
        connector.connect(called.address, node_id, lane, liveness, config, metrics)
    }
}
