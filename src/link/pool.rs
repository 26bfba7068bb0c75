//! The client side of links: a pool with one connection per peer and lane, which are opened on
//! first use and reopened after a failure.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use arc_swap::ArcSwap;
use parking_lot::RwLock;
use shoal_runtime::{Threads, spawn};
use shoal_telemetry::Metrics;
use shoal_types::NodeId;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

use super::config::LinkConfig;
use super::connection::Connection;
use super::error::LinkError;
use super::identity::Target;
use super::memory::FrameMemory;
use super::message::{Lane, LinkReply, Message};
use super::peer::Peer;
use super::relay::Relays;

/// A node's links to all of its peers.
pub struct Pool<M: Message> {
    pub(super) config: Arc<LinkConfig>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) peers: RwLock<BTreeMap<SocketAddr, Arc<Peer<M>>>>,
    pub(super) relays: ArcSwap<Relays>,
    /// Gives peers more time to respond while the cluster is overloaded; see
    /// [`Pool::set_timeout_multiplier`].
    timeout_multiplier: AtomicU32,
    /// Canceled when the node shuts down.
    stopped: CancellationToken,
}

impl<M: Message> Pool<M> {
    /// Creates an empty pool.
    #[must_use]
    pub fn new(config: LinkConfig, metrics: Arc<Metrics>) -> Pool<M> {
        let (peers, relays, stopped) = Default::default();
        Pool {
            config: Arc::new(config),
            metrics,
            peers,
            relays,
            timeout_multiplier: AtomicU32::new(1),
            stopped,
        }
    }

    /// The settings of the connections.
    pub fn config(&self) -> &LinkConfig {
        &self.config
    }

    /// The runtimes that the connections run on.
    pub fn threads(&self) -> &Threads {
        &self.config.threads
    }

    /// Sends a request to `target` and waits for the reply until `deadline`. The target is either a
    /// specific member or just an address.
    ///
    /// If the peer stops responding, the call fails without waiting for `deadline`. A request can
    /// opt out of this with [`Message::waits_for_deadline`]. If a relay is set for the member, the
    /// request is sent through the relay.
    ///
    /// # Errors
    /// See [`LinkError`]. Each variant documents whether the request may have been executed.
    pub fn call<'a>(
        &self,
        target: impl Into<Target<'a>>,
        request: &M,
        deadline: Instant,
    ) -> impl Future<Output = Result<M::Reply, LinkError>> + Send {
        let target = target.into();
        let relay = self
            .relays
            .load()
            .get(&target.address)
            .filter(|_| target.node_id.is_some())
            .cloned();
        self.call_via(relay, target, request, deadline)
    }

    /// Like [`Pool::call`], but never uses a relay.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn call_directly<'a>(
        &self,
        target: impl Into<Target<'a>>,
        request: &M,
        deadline: Instant,
    ) -> impl Future<Output = Result<M::Reply, LinkError>> + Send {
        self.call_via(None, target.into(), request, deadline)
    }

    pub(super) async fn call_via(
        &self,
        relay: Option<(NodeId, SocketAddr)>,
        target: Target<'_>,
        request: &M,
        deadline: Instant,
    ) -> Result<M::Reply, LinkError> {
        if let Some(relay) = relay {
            // Box the future, because `call_via_relay` calls this function recursively. Relaying is
            // rare, so the allocation does not matter.
            return Box::pin(self.call_via_relay(&relay, target, request, deadline)).await;
        }

        let peer = self.peer(target.address);
        if request.lane() == Lane::Requests {
            match self
                .call_on_lane(&peer, target, Lane::Requests, request, deadline)
                .await
            {
                Ok(reply) if M::link_reply(&reply) == Some(LinkReply::RetryOnBulk) => {}
                Err(LinkError::TooLarge) => {}
                result => return result,
            }
        }

        let lane = match request.lane() {
            Lane::Requests if request.is_idempotent() => Lane::Bulk,
            Lane::Requests => Lane::Writes,
            lane => lane,
        };
        self.call_on_lane(&peer, target, lane, request, deadline)
            .await
    }

    /// Keeps the request lane to `target` open and checks that it works, if the control lane is
    /// open. Call this on every heartbeat.
    pub fn maintain<'a>(&self, target: impl Into<Target<'a>>) {
        let target = target.into();
        let peer = self.peer(target.address);
        match [Lane::Control, Lane::Requests].map(|lane| peer.lanes[lane as usize].open()) {
            [Some(_), None] => drop(self.connect(&peer, target, Lane::Requests)),
            [Some(_), Some(requests)] if peer.liveness.needs_probe(self.timeout_multiplier()) => {
                requests.probe();
            }
            _ => {}
        }
    }

    /// Restarts the timeouts for the peer at `address`, as if the peer had just sent data. Call
    /// this when a peer joins the cluster, for example.
    pub fn record_contact(&self, address: SocketAddr) {
        self.peer(address).liveness.record_contact(Lane::Requests);
    }

    /// Records that the peer at `address` responded to a request sent with [`Pool::send_one_way`].
    ///
    /// The peer sends its response as a separate request, so this node cannot tell whether a relay
    /// forwarded it. The response is assumed to be direct, unless one of these is true:
    ///
    /// - This node uses a relay to reach the peer.
    /// - `may_be_relayed` is set, and the peer's recent responses were late or missing.
    pub fn record_response(&self, address: SocketAddr, may_be_relayed: bool) {
        let is_doubtful = may_be_relayed && self.late_streak(address).is_some();
        if is_doubtful || self.has_relay(address) {
            self.record_relayed_contact(address);
        } else {
            self.peer(address).liveness.record_contact(Lane::Control);
        }
    }

    /// Keeps only the peers for which `wanted(address, has_call_in_flight)` returns `true`. Closes
    /// the connections to all other peers.
    pub fn retain(&self, wanted: impl Fn(&SocketAddr, bool) -> bool) {
        self.peers.write().retain(|address, peer| {
            // Each in-flight call holds a clone of the `Arc`, so a count above 1 means that the
            // peer is in use.
            let keep = wanted(address, Arc::strong_count(peer) > 1);
            if !keep {
                peer.close();
            }
            keep
        });
    }

    /// Gracefully closes outdated connections whenever the cluster secrets or certificates change.
    /// New connections use the current certificates and the current secret, which is the first one
    /// in the keyring.
    ///
    /// Run this for the lifetime of the node. When it ends or is canceled, the pool counts as
    /// stopped.
    pub async fn watch_credentials(&self) {
        let _stopped = self.stopped.clone().drop_guard();
        tokio::join!(self.watch_keyring(), self.watch_tls());
    }

    async fn watch_keyring(&self) {
        let Some(keyring) = self.config.keyring.clone() else {
            return std::future::pending().await;
        };
        let uses_first_secret =
            |connection: &Connection<M>| connection.key() == Some(keyring.borrow().first().id);
        self.retire_on_change(keyring.clone(), |connection| !uses_first_secret(connection))
            .await;
    }

    /// Replaces connections whenever any certificate changes, including this node's own. An
    /// existing connection still uses the old certificate, and would break once the peer stops
    /// trusting that certificate's CA.
    async fn watch_tls(&self) {
        let Some(tls) = &self.config.tls else {
            return std::future::pending().await;
        };
        self.retire_on_change(tls.reloads(), |connection| !connection.is_current(tls))
            .await;
    }

    /// Gracefully closes outdated connections each time the `changes` channel receives an update.
    /// Connections that are still in their handshake are skipped; `Connector::connect` checks those
    /// later.
    async fn retire_on_change<T>(
        &self,
        mut changes: watch::Receiver<T>,
        is_outdated: impl Fn(&Connection<M>) -> bool,
    ) {
        // `changed` fails only when the node is shutting down.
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

    /// Resets the reconnect backoff for the node at `address`. Call this when the node is known to
    /// be up.
    pub fn reset_backoff(&self, address: SocketAddr) {
        let Some(peer) = self.peers.read().get(&address).cloned() else {
            return;
        };
        for connector in &peer.lanes {
            connector.reset_backoff();
        }
    }

    /// Records that the node at `address` responded through a relay.
    pub(super) fn record_relayed_contact(&self, address: SocketAddr) {
        self.peer(address).liveness.record_relayed_contact();
    }

    /// Lengthens the timeouts of [`Pool::has_contact_within`], [`Pool::silent_for`] and
    /// [`Pool::is_linked`], and the interval between the probes of [`Pool::maintain`]. In an
    /// overloaded cluster, relays and ring changes would only add load.
    pub fn set_timeout_multiplier(&self, multiplier: u32) {
        self.timeout_multiplier
            .store(multiplier.max(1), Ordering::Relaxed);
    }

    /// See [`Pool::set_timeout_multiplier`]. It is 1 at first.
    pub fn timeout_multiplier(&self) -> u32 {
        self.timeout_multiplier.load(Ordering::Relaxed)
    }

    /// Divides `silence`, the time since a peer last sent data, by the timeout multiplier (see
    /// `set_timeout_multiplier`). For example, with a multiplier of 2, a silence of 2 s counts as 1
    /// s.
    pub fn scale_silence(&self, silence: Duration) -> Duration {
        silence / self.timeout_multiplier()
    }

    /// Returns `true` if the node at `address` has sent data in the last `within`, directly or
    /// through a relay. The limit is longer while the cluster is overloaded; see
    /// `set_timeout_multiplier`.
    ///
    /// If the node is not in the pool yet, this method adds it and counts that as contact.
    pub fn has_contact_within(&self, address: SocketAddr, within: Duration) -> bool {
        self.scale_silence(self.time_since_contact(address)) < within
    }

    /// Returns the time since data was last received from the node at `address`, directly or
    /// through a relay. Unlike `silent_for`, this method does not apply the timeout multiplier.
    pub fn time_since_contact(&self, address: SocketAddr) -> Duration {
        self.peer(address).liveness.last_contact().elapsed()
    }

    /// Returns the time since data was last received directly from the node at `address`. If the
    /// node has never sent data, the time is measured from when it was added to the pool. Data on
    /// the other lanes stops counting once the request lane is stuck.
    ///
    /// The result is divided by the timeout multiplier, which gives the node more time to respond
    /// under overload; see `set_timeout_multiplier`.
    pub fn silent_for(&self, address: SocketAddr) -> Duration {
        self.scale_silence(self.peer(address).liveness.last_usable().elapsed())
    }

    /// Records that a response from the node at `address` arrived late.
    pub fn record_late_response(&self, address: SocketAddr) {
        self.peer(address)
            .liveness
            .record_late_response(Instant::now());
    }

    /// Reduces the duration that [`Pool::late_streak`] returns for `address` to at most `max`.
    /// Further late responses increase the duration again.
    pub fn cap_late_streak(&self, address: SocketAddr, max: Duration) {
        self.peer(address).liveness.cap_late_streak(max);
    }

    /// Returns how long responses from the node at `address` have been late or missing. An
    /// occasional timely response does not reset the duration. Returns `None` if all recent
    /// responses were on time.
    pub fn late_streak(&self, address: SocketAddr) -> Option<Duration> {
        self.peer(address).liveness.late_streak()
    }

    /// Returns `true` if the node at `address` has an open `Lane::Control` connection and has sent
    /// data directly in the last `within`. The limit is longer while the cluster is overloaded; see
    /// `set_timeout_multiplier`.
    pub fn is_linked(&self, address: SocketAddr, within: Duration) -> bool {
        let Some(peer) = self.peers.read().get(&address).cloned() else {
            return false;
        };
        peer.lanes[Lane::Control as usize].open().is_some()
            && self.scale_silence(peer.liveness.last_direct_contact().elapsed()) < within
    }

    /// Returns the size of the largest value that the frames to `address` can carry, or `None`
    /// without a connection. It is at least [`BATCH_BYTES_MAX`](crate::BATCH_BYTES_MAX).
    pub fn value_bytes_max(&self, address: SocketAddr) -> Option<usize> {
        let connection = self.peer(address).lanes[Lane::Control as usize].open()?;
        Some(LinkConfig::value_bytes_within(
            connection.peer_frame_bytes_max,
        ))
    }

    pub(super) fn peer(&self, address: SocketAddr) -> Arc<Peer<M>> {
        if let Some(peer) = self.peers.read().get(&address) {
            return peer.clone();
        }
        self.peers
            .write()
            .entry(address)
            .or_insert_with(|| Arc::new(Peer::new(address)))
            .clone()
    }

    /// Returns where the memory of large incoming frames is reported.
    pub fn frame_memory(&self) -> &FrameMemory {
        &self.config.frame_memory
    }

    /// Whether the node has shut down, so that nothing should be retried.
    pub fn is_stopped(&self) -> bool {
        self.stopped.is_cancelled()
    }

    async fn call_on_lane(
        &self,
        peer: &Peer<M>,
        target: Target<'_>,
        lane: Lane,
        request: &M,
        deadline: Instant,
    ) -> Result<M::Reply, LinkError> {
        let waits_for_deadline = request.waits_for_deadline();
        if !waits_for_deadline && peer.liveness.is_silent() {
            return Err(LinkError::unreachable(
                peer.address,
                "peer recently stopped responding",
            ));
        }

        let connection = match peer.open(lane, target) {
            Some(connection) => connection,
            None => {
                let connecting = self.connect(peer, target, lane);
                let connected = tokio::select! {
                    biased;
                    connected = peer.wait_for(connecting, waits_for_deadline, deadline) => connected?,
                    error = peer.until_abandoned() => return Err(error),
                };
                connected.map_err(|_| LinkError::Broken(peer.address))??
            }
        };

        let outstanding = connection.send(request, deadline)?;
        peer.wait_for(outstanding.reply(), waits_for_deadline, deadline)
            .await?
    }

    /// Connects in a separate task, so that the attempt continues for other callers if this one
    /// times out.
    pub(super) fn connect(
        &self,
        peer: &Peer<M>,
        target: Target<'_>,
        lane: Lane,
    ) -> JoinHandle<Result<Arc<Connection<M>>, LinkError>> {
        let (connector, liveness) = (peer.lanes[lane as usize].clone(), peer.liveness.clone());
        let (node_id, config, metrics) = (
            target.node_id.cloned(),
            self.config.clone(),
            self.metrics.clone(),
        );
        self.config.on_lane(lane, || {
            spawn(connector.connect(target.address, node_id, lane, liveness, config, metrics))
        })
    }
}
