//! What both ends of a link agree on, the bounds they keep, and what a node configures.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::party::{Nonces, Party};
use super::protocols::Protocols;
use crate::runtime::NodeClock;
use crate::security::{SharedKeyring, Tls};
use shoal_model::RingSettings;

/// The protocol's name in the `Upgrade` header. Its number grows when the handshake changes incompatibly. What travels afterwards
/// goes by one of the [`Protocols`].
pub const PROTOCOL: &str = "shoal-link/9";
/// The beginning of the protocol's name in all its versions.
pub const PROTOCOL_FAMILY: &str = "shoal-link/";
/// The path at which a node asks for the upgrade.
pub const PATH: &str = "/internal/link";
/// The header that names the cluster, so that nodes of two clusters never link.
pub const CLUSTER_HEADER: &str = "shoal-cluster";
/// The header with the ring settings of the asking node. In a refusal for other settings, it says whether the answering node is
/// a [`RING_MEMBER`].
pub const RING_HEADER: &str = "shoal-ring";
/// The value of [`RING_HEADER`] in the refusal of a node that is a member of a cluster.
pub const RING_MEMBER: &str = "member";
/// The header in which each end says how long the frames may be that it takes.
pub const FRAME_HEADER: &str = "shoal-frame";

/// The most bytes of values in one batch, in either direction.
pub const BATCH_BYTES_MAX: usize = 32 << 20;
/// Longer frames take the bulk connection, so that they never stand in front of a small one.
pub const BULK_BYTES: usize = 64 << 10;
/// Every node takes frames of this length, however short its values are: a full batch with its heads.
pub const FRAME_BYTES_LEAST: usize = BATCH_BYTES_MAX + (1 << 20);
/// Requests that may be under way on one connection.
pub(super) const OUTSTANDING_MAX: usize = 8192;
/// The id of requests that get no reply.
pub(super) const UNANSWERED: u32 = 0;
/// Bytes that may wait to be written before further requests are refused.
pub(super) const QUEUED_BYTES_MAX: usize = 64 << 20;

/// A peer counts as stopped or cut off when it was asked and nothing at all has arrived from it for this long.
pub const SILENCE: Duration = Duration::from_millis(100);
/// How long a silent peer is sent no further requests, unless something arrives from it first. Patient requests are sent all
/// the same; see [`Message::is_patient`](super::Message::is_patient).
pub(super) const SILENT_FOR: Duration = Duration::from_secs(1);
/// How soon the system closes the connection of a link whose other end is gone, so that the link recovers soon after the network.
pub const LOSS_TIMEOUT: Duration = Duration::from_secs(5);
/// A wait that ends this much late means that this process itself did not run: then the peer is not judged.
pub(super) const LATENESS: Duration = Duration::from_millis(30);
/// How long a peer may take to accept a connection and the upgrade.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// What a node configures of its links.
#[derive(Clone)]
pub struct LinkConfig {
    /// The cluster's name. Nodes of another cluster refuse the link.
    pub cluster: String,
    /// How this node builds its ring. Nodes with other settings refuse the link.
    pub ring: RingSettings,
    /// This process, as it names itself to peers that have the secret.
    pub me: Party,
    /// The cluster's secrets. Without one of them a node gets no link, and gives none.
    pub keyring: SharedKeyring,
    /// The nonces of the links that this node is asking for.
    pub nonces: Arc<Nonces>,
    /// Links go over TLS if this is there, else over plain TCP.
    pub tls: Option<Arc<Tls>>,
    /// The protocols that this node speaks.
    pub protocols: Protocols,
    /// The longest value that may travel, in bytes.
    pub value_bytes_max: usize,
    /// The node's clock. Frames carry its time, and what is left until other moments.
    pub clock: NodeClock,
    /// A random number, for pauses that have to differ between nodes.
    pub seed: u64,
}

impl LinkConfig {
    /// The longest frame that this node takes: it has room for the longest value, and for a full batch.
    #[must_use]
    pub fn frame_bytes_max(&self) -> usize {
        self.value_bytes_max + FRAME_BYTES_LEAST
    }

    /// The longest frame that a peer takes, by what it said in [`FRAME_HEADER`]: its longest value may differ from this node's.
    /// A peer that said nothing counts as configured like this node.
    #[must_use]
    pub fn frame_bytes_taken(&self, said: Option<&str>) -> usize {
        let said = said.and_then(|text| text.parse().ok());
        said.map_or(self.frame_bytes_max(), |bytes: usize| bytes.max(FRAME_BYTES_LEAST))
    }

    /// Ends when secrets or certificates change after this call.
    pub(super) fn security_change(&self) -> impl Future<Output = ()> + Send + use<> {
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

/// Waits for a change of the watched value. Waits for ever if there is none.
async fn change<T>(watched: Option<watch::Receiver<T>>) {
    let Some(mut watched) = watched else { return std::future::pending().await };
    if watched.changed().await.is_err() {
        // The node stops.
        std::future::pending::<()>().await;
    }
}
