//! Cluster membership, using the SWIM protocol over UDP.
//!
//! SWIM itself is implemented by `foca`, an external crate. Foca probes members, suspects those
//! that do not respond, and declares a suspect dead after a timeout.
//!
//! A single task (`driver`) owns the socket and the protocol state (`machine`). The task publishes
//! the membership view on a `watch` channel and events on a `broadcast` channel, and receives
//! commands on an `mpsc` channel. This module does not depend on higher layers. Invariant: the
//! protocol logic is synchronous and never awaits.

#![forbid(unsafe_code)]

mod bucket;
mod codec;
mod driver;
mod envelope;
#[cfg(feature = "testing")]
pub mod fuzz;
mod identity;
mod leave_notice;
mod machine;
mod members;
mod path;
#[cfg(test)]
mod simulated;
mod timers;

use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use foca::PeriodicParams;
use shoal_security::SharedKeyring;
use shoal_types::NodeId;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::timeout;

pub use self::codec::CodecError;
pub use self::driver::start;
pub use self::envelope::Rejected;
pub use self::identity::Identity;
pub use self::machine::LivenessCheck;
pub use self::members::{Absence, ActiveMember, Change, Counts, Member, Members, Status};

/// Maximum payload size of a datagram, in bytes. A payload of this size plus its envelope fits in
/// one Ethernet frame.
pub const PAYLOAD_BYTES_MAX: usize = 1350;
/// Maximum datagram size, in bytes: the largest payload plus the encrypted envelope.
pub const DATAGRAM_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + envelope::OVERHEAD_BYTES;
/// How many attempts [`Gossip::check_path`] makes. One attempt is not enough, because datagrams can
/// be lost.
const PATH_CHECK_ATTEMPTS: usize = 4;
const PATH_CHECK_TIMEOUT: Duration = Duration::from_millis(150);

/// Failure detector profile, which sets how quickly an unresponsive member is suspected and
/// declared dead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Detection {
    /// For a single data center. All members learn of a failure within about a second.
    #[default]
    Lan,
    /// For a single rack or machine. Detects failures in about half the time of [`Detection::Lan`],
    /// with twice the traffic.
    Fast,
    /// For multi-site clusters, or for machines that are prone to stalls.
    Relaxed,
}

impl Detection {
    /// Roughly how long a member can be unresponsive before it is declared dead.
    #[must_use]
    pub fn timeout(self) -> Duration {
        let config = self.foca_config();
        config.probe_period + config.probe_rtt + config.suspect_to_down_after
    }

    fn foca_config(self) -> foca::Config {
        let [probe_period, probe_rtt, suspect_to_down, gossip] = match self {
            Detection::Lan => [200, 80, 600, 100],
            Detection::Fast => [100, 40, 300, 50],
            Detection::Relaxed => [500, 200, 1000, 100],
        }
        .map(Duration::from_millis);
        let every = |frequency, members: usize| {
            Some(PeriodicParams {
                frequency,
                num_members: NonZeroUsize::MIN.saturating_add(members - 1),
            })
        };

        foca::Config {
            probe_period,
            probe_rtt,
            num_indirect_probes: NonZeroUsize::MIN.saturating_add(2),
            max_transmissions: NonZeroU8::MIN.saturating_add(11),
            suspect_to_down_after: suspect_to_down,
            remove_down_after: Some(Duration::from_hours(1)),
            max_packet_size: NonZeroUsize::MIN.saturating_add(PAYLOAD_BYTES_MAX - 1),
            notify_down_members: true,
            periodic_announce: every(Duration::from_secs(30), 1),
            // Keep trying to contact dead members, so that they rejoin after a network
            // partition heals. Otherwise each side would continue to consider the other side dead.
            periodic_announce_to_down_members: every(Duration::from_secs(1), 2),
            periodic_gossip: every(gossip, 3),
        }
    }
}

/// Configuration of the gossip protocol.
#[derive(Clone, Debug)]
pub struct GossipConfig {
    /// The cluster name. Datagrams from clusters with a different name are dropped.
    pub cluster: String,
    /// How quickly an unresponsive member is suspected and declared dead.
    pub detection: Detection,
    /// Seed for the protocol's random number generator.
    pub seed: u64,
}

/// Key material for encrypting datagrams.
pub struct GossipEncryption {
    /// The cluster secrets, or `None` to send datagrams in plaintext.
    pub keyring: SharedKeyring,
    /// Seed for nonce generation. It must be unique to this process.
    pub nonce_seed: [u8; 32],
}

/// An event emitted by the gossip task.
#[derive(Clone, Debug)]
pub enum GossipEvent {
    /// A member's state changed.
    Member(Change, Member),
    /// Other members declared this node dead. It has rejoined with a new identity and kept its
    /// data.
    Renewed,
    /// The process stalled for the given duration. All gossip timers were postponed by the same
    /// duration.
    Stalled(Duration),
    /// A live member at the given address has the same node ID as this node.
    IdConflict(SocketAddr),
    /// A datagram from the given address was dropped, because the sender uses a different
    /// replication factor.
    Incompatible(SocketAddr),
    /// No member responds over UDP, although some members are still reachable over TCP.
    UdpLost,
    /// Members are responding over UDP again.
    UdpRestored,
    /// The member at the given address responds over TCP but not over UDP. It remains a suspect
    /// instead of being declared dead.
    Silent(SocketAddr),
    /// The node at `address` echoed a challenge (a test datagram with a nonce), so UDP works in
    /// both directions.
    Echoed {
        /// The node's advertised address.
        address: SocketAddr,
        /// The payload size of the test datagram, in bytes. The echo has the same size.
        bytes: usize,
    },
}

/// The result of checking whether UDP datagrams can reach another node and come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathStatus {
    /// Full-size datagrams get through.
    Open,
    /// Only small datagrams get through.
    SmallOnly,
    /// No datagrams get through.
    Blocked,
}

enum Command {
    Announce(Vec<SocketAddr>),
    Apply(Vec<u8>),
    List(oneshot::Sender<Vec<u8>>),
    Challenge(SocketAddr),
    LargestChallenge(SocketAddr, oneshot::Sender<usize>),
    Forget(NodeId, oneshot::Sender<bool>),
    Withdraw,
    Leave(oneshot::Sender<()>),
}

/// A handle to the running gossip task.
#[derive(Clone)]
pub struct Gossip {
    identity: Identity,
    is_encrypted: bool,
    commands: mpsc::Sender<Command>,
    view: watch::Receiver<Arc<Members>>,
    events: broadcast::Sender<GossipEvent>,
}

impl Gossip {
    /// The identity this process started with.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns whether datagrams are encrypted. Encrypted datagrams are rejected if their timestamp
    /// is too far from the receiver's clock, to prevent replay attacks.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }

    /// Returns a receiver that watches the membership view.
    #[must_use]
    pub fn view(&self) -> watch::Receiver<Arc<Members>> {
        self.view.clone()
    }

    /// Subscribes to future gossip events.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<GossipEvent> {
        self.events.subscribe()
    }

    /// Sends a join request (an *announcement*) to each of the given addresses. The requests are
    /// repeated as long as this node has no peers.
    pub async fn announce(&self, addresses: Vec<SocketAddr>) {
        self.send(Command::Announce(addresses)).await;
    }

    /// Merges a member list produced by a peer's [`Gossip::list`].
    pub async fn apply(&self, list: Vec<u8>) {
        self.send(Command::Apply(list)).await;
    }

    /// Returns this node's encoded member list, to be passed to a peer's [`Gossip::apply`].
    pub async fn list(&self) -> Vec<u8> {
        let (reply, list) = oneshot::channel();
        self.send(Command::List(reply)).await;
        list.await.unwrap_or_default()
    }

    /// Returns whether a node at `address` echoes a datagram of any size `within` that time.
    pub async fn answers(&self, address: SocketAddr, within: Duration) -> bool {
        let mut events = self.events.subscribe();
        self.send(Command::Challenge(address)).await;
        let echoed = async {
            loop {
                match events.recv().await {
                    Ok(GossipEvent::Echoed { address: from, .. }) if from == address => {
                        return true;
                    }
                    Err(broadcast::error::RecvError::Closed) => return false,
                    _ => {}
                }
            }
        };
        timeout(within, echoed).await.unwrap_or(false)
    }

    /// Checks whether datagrams can reach `address` and come back. Tries both small and
    /// maximum-size datagrams, and takes at most 600 ms.
    pub async fn check_path(&self, address: SocketAddr) -> PathStatus {
        let (mut events, mut status) = (self.events.subscribe(), PathStatus::Blocked);
        for _ in 0..PATH_CHECK_ATTEMPTS {
            self.send(Command::Challenge(address)).await;
            let echoed = timeout(PATH_CHECK_TIMEOUT, async {
                while status != PathStatus::Open {
                    match events.recv().await {
                        Ok(GossipEvent::Echoed {
                            address: from,
                            bytes,
                        }) if from == address => {
                            status = if bytes < PAYLOAD_BYTES_MAX {
                                PathStatus::SmallOnly
                            } else {
                                PathStatus::Open
                            };
                        }
                        Err(broadcast::error::RecvError::Closed) => return,
                        _ => {}
                    }
                }
            });

            // On timeout, move on to the next attempt.
            let _ = echoed.await;
            if status == PathStatus::Open {
                break;
            }
        }
        status
    }

    /// Returns the size in bytes of the largest challenge recently received from `address`, or zero
    /// if there was none. A challenge is a test datagram that the receiver must echo.
    pub async fn largest_challenge_from(&self, address: SocketAddr) -> usize {
        let (reply, bytes) = oneshot::channel();
        self.send(Command::LargestChallenge(address, reply)).await;
        bytes.await.unwrap_or(0)
    }

    /// Removes a dead member from the membership view on all nodes, without waiting for it to
    /// expire. Returns `false` if `node_id` is unknown or still alive.
    pub async fn forget(&self, node_id: NodeId) -> bool {
        let (reply, done) = oneshot::channel();
        self.send(Command::Forget(node_id, reply)).await;
        done.await.unwrap_or(false)
    }

    /// Announces that this node is leaving and is about to hand off its data. The node keeps
    /// participating in gossip.
    pub async fn withdraw(&self) {
        self.send(Command::Withdraw).await;
    }

    /// Announces that this node has left. All datagrams received afterwards are ignored.
    pub async fn leave(&self) {
        let (reply, done) = oneshot::channel();
        self.send(Command::Leave(reply)).await;
        // Ignore the error. It means that the gossip task has already exited, so no leave notice
        // can be sent.
        let _ = done.await;
    }

    async fn send(&self, command: Command) {
        // Ignore the error. Sending fails only if the gossip task has exited, and in that case the
        // process exits too.
        let _ = self.commands.send(command).await;
    }
}

/// Decodes a member list and returns the identities of its live members. The list is not merged
/// into this node's view.
///
/// # Errors
/// Returns [`CodecError`] if `list` is not a valid member list.
pub fn live_identities(list: &[u8]) -> Result<Vec<Identity>, CodecError> {
    let members = codec::decode_list(list)?;
    let live = members
        .into_iter()
        .filter(|member| member.state() != foca::State::Down);
    Ok(live.map(|member| member.id().clone()).collect())
}
