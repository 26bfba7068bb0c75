//! Protocol constants, limits and configuration for links.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use shoal_ring::RingSettings;
use shoal_runtime::{NodeClock, TcpStream, Threads, set_dead_peer_timeout, set_receive_buffer};
use shoal_security::{SharedKeyring, Tls};
use shoal_types::Protocols;
use tokio::sync::watch;

use super::identity::{Nonces, PeerIdentity};
use super::memory::{Flow, FrameMemory};
use super::message::Lane;

/// The protocol name in the `Upgrade` header.
pub const PROTOCOL: &str = "shoal-link";
/// The path of the upgrade request.
pub const PATH: &str = "/internal/link";
/// The header that carries the cluster name. It prevents links between nodes of different clusters.
pub const CLUSTER_HEADER: &str = "shoal-cluster";
/// The header that carries the connecting node's `RingSettings` (the replication factor).
///
/// If the receiving node has different settings, it rejects the link. It then reports its own
/// state, [`RING_MEMBER`] or `joining`: in its Noise message if the cluster has a secret, and
/// otherwise in this header.
pub(super) const RING_HEADER: &str = "shoal-ring";
/// The [`RING_HEADER`] value that means "the rejecting node has already joined a cluster". It tells
/// the connecting node that its settings conflict with those of a running cluster.
pub(super) const RING_MEMBER: &str = "member";
/// The header in which each end advertises its maximum frame size.
pub const FRAME_HEADER: &str = "shoal-frame";

/// Maximum total size of the values in one batch request or reply, in bytes.
pub const BATCH_BYTES_MAX: usize = 32 << 20;
/// Calls and replies above this size use a separate connection, so that they do not delay small
/// frames.
pub const BULK_BYTES: usize = 64 << 10;
/// The frame size that every node accepts, regardless of its configuration. A frame of this size
/// can hold a full batch.
pub const FRAME_BYTES_MIN: usize = BATCH_BYTES_MAX + (1 << 20);
/// Maximum number of in-flight requests per connection.
pub(super) const OUTSTANDING_MAX: usize = 8192;
/// The request ID of one-way requests, which get no reply.
pub(super) const ONE_WAY_ID: u32 = 0;
/// New requests are rejected once this many bytes are waiting to be written.
pub(super) const QUEUED_BYTES_MAX: usize = 64 << 20;

/// If a peer sends nothing for this long while a request is pending, the peer is assumed to be
/// stalled or unreachable. Such a peer is called *silent*.
pub const SILENCE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the request lane may leave a probe unanswered before the peer counts as silent,
/// although its control lane works. Busy workers need less. A lane that takes longer is stuck, for
/// example because large packets are lost.
pub(super) const REQUEST_LANE_GRACE: Duration = Duration::from_millis(400);
/// How often an idle request lane is probed. The probes also keep the peer's estimate of transit
/// delays exact.
pub(super) const IDLE_PROBE_PERIOD: Duration = Duration::from_secs(1);
/// See [`LinkConfig::frame_bytes_max`].
const VALUES_PER_FRAME: usize = 3;
const FRAME_SPARE_BYTES: usize = 8 << 20;
/// After a peer exceeds `SILENCE_TIMEOUT`, requests to it fail fast for this long, or until it
/// sends data again. Some requests are exempt; see
/// [`Message::waits_for_deadline`](super::Message::waits_for_deadline).
pub(super) const SILENT_BACKOFF: Duration = Duration::from_secs(1);
/// How long the kernel waits for an unresponsive peer before it closes a link's connection. Kept
/// short so that links recover quickly after a network outage.
const LOSS_TIMEOUT: Duration = Duration::from_secs(5);
/// The receive buffer of the lanes whose frames can wait. They would otherwise pile up in the
/// kernel, where they count against the limit of a container too.
const RECEIVE_BUFFER_BYTES: usize = 512 << 10;
/// If a timer fires at least this late, this process is assumed to have been paused. The peer may
/// have responded during the pause, so the `SILENCE_TIMEOUT` countdown restarts.
pub(super) const STALL_THRESHOLD: Duration = Duration::from_millis(30);
/// Timeout for connecting to a peer, including the HTTP upgrade.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The configuration of a node's links.
#[derive(Clone)]
pub struct LinkConfig {
    /// The cluster name. Both ends of a link must use the same name.
    pub cluster: String,
    /// This node's replication factor. It must match on both ends of a link.
    pub ring: RingSettings,
    /// The identity that this process presents to peers in the handshake.
    pub me: PeerIdentity,
    /// The cluster secrets. If any are configured, both ends of a link must share one of them.
    pub keyring: SharedKeyring,
    /// The nonces of this node's unfinished outgoing handshakes. If an incoming handshake carries
    /// one of them, the node has connected to itself.
    pub nonces: Arc<Nonces>,
    /// If set, links use TLS. Otherwise they use plain TCP.
    pub tls: Option<Arc<Tls>>,
    /// The protocol versions that this node supports.
    pub protocols: Protocols,
    /// Maximum size of a value, in bytes.
    pub value_bytes_max: usize,
    /// The node's clock. Used to timestamp frames, and to convert expiration times to and from the
    /// relative TTLs that frames carry.
    pub clock: NodeClock,
    /// A random seed for backoff jitter.
    pub seed: u64,
    /// The runtimes that the connections run on.
    pub threads: Threads,
    /// Where the memory of large incoming frames is reported.
    pub frame_memory: FrameMemory,
}

impl LinkConfig {
    /// Calls `start`. The tasks that it spawns run where the connections of `lane` do.
    pub fn on_lane<T>(&self, lane: Lane, start: impl FnOnce() -> T) -> T {
        if lane == Lane::Control {
            self.threads.on_control(start)
        } else {
            self.threads.on_workers(start)
        }
    }

    /// Returns where the frames of `lane` are reported. The control thread must not wait for
    /// evictions.
    pub(super) fn frame_memory_of(&self, lane: Lane) -> FrameMemory {
        if lane == Lane::Control {
            FrameMemory::default()
        } else {
            self.frame_memory.clone()
        }
    }

    /// Returns the maximum frame size that this node accepts: enough for one replication message
    /// with a write's effects, its reply and a backlog.
    #[must_use]
    pub fn frame_bytes_max(&self) -> usize {
        VALUES_PER_FRAME * self.value_bytes_max.max(BATCH_BYTES_MAX) + FRAME_SPARE_BYTES
    }

    /// The inverse of [`LinkConfig::frame_bytes_max`].
    pub(super) fn value_bytes_within(frame_bytes_max: usize) -> usize {
        frame_bytes_max.saturating_sub(FRAME_SPARE_BYTES) / VALUES_PER_FRAME
    }

    /// Parses a peer's maximum frame size from the value of its [`FRAME_HEADER`]. Falls back to
    /// this node's own limit if the header is missing.
    #[must_use]
    pub fn peer_frame_bytes_max(&self, advertised: Option<&str>) -> usize {
        let advertised = advertised.and_then(|text| text.parse().ok());
        advertised.map_or(self.frame_bytes_max(), |bytes: usize| {
            bytes.max(FRAME_BYTES_MIN)
        })
    }

    /// Returns a future that completes the next time the secrets or certificates change.
    pub fn security_change(&self) -> impl Future<Output = ()> + Send + use<> {
        let keyring = self.keyring.clone().map(|mut keyring| {
            keyring.mark_unchanged();
            keyring
        });
        let reloads = self.tls.as_ref().map(|tls| tls.reloads());
        async {
            tokio::select! {
                biased;
                () = change(keyring) => {}
                () = change(reloads) => {}
            }
        }
    }
}

/// Sets the socket options for either end of a connection on `lane`.
///
/// # Errors
/// Fails if the connection is already closed.
pub fn configure_socket(stream: &TcpStream, lane: Lane, config: &LinkConfig) -> io::Result<()> {
    if Flow::of_requests(lane).is_some() && config.frame_memory.is_scarce() {
        set_receive_buffer(stream, RECEIVE_BUFFER_BYTES)?;
    }
    set_dead_peer_timeout(stream, LOSS_TIMEOUT)
}

/// Waits for the watched value to change. Never completes if `watched` is `None`.
async fn change<T>(watched: Option<watch::Receiver<T>>) {
    let Some(mut watched) = watched else {
        return std::future::pending().await;
    };
    if watched.changed().await.is_err() {
        // The watch channel closed because the node is shutting down. Do not report that as a
        // change.
        std::future::pending::<()>().await;
    }
}
