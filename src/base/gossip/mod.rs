//! Membership: the SWIM protocol over UDP, implemented by foca.
//!
//! One task (`driver`) owns the protocol state (`machine`) and the socket. It publishes the membership view on a
//! `watch` channel and events on a `broadcast` channel, and takes commands on a third channel. It knows no module above
//! it. Invariant: no step of the protocol ever awaits.

mod bucket;
mod codec;
mod driver;
mod envelope;
#[cfg(feature = "testing")]
pub mod fuzz;
mod identity;
mod leave_notice;
mod machine;
mod path;
#[cfg(test)]
mod simulated;
mod timers;

use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use foca::PeriodicParams;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::timeout;

pub use self::codec::CodecError;
pub use self::driver::start;
pub use self::envelope::Rejected;
pub use self::identity::Identity;
pub use self::machine::Voucher;
use crate::security::SharedKeyring;
use shoal_model::{Change, Member, Members, NodeId};

/// The longest payload of a datagram, in bytes. With its envelope it fits an Ethernet frame.
pub const PAYLOAD_BYTES_MAX: usize = 1350;
/// The longest datagram, in bytes: the longest payload in a sealed envelope.
pub const DATAGRAM_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + envelope::OVERHEAD_BYTES;
/// How often [`Gossip::try_path`] tries a path, and how long it waits for each echo. Datagrams may be lost, so one try
/// is not enough.
const PATH_TRIES: usize = 4;
const PATH_TRY: Duration = Duration::from_millis(150);

/// How quickly a silent member is suspected and declared dead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Detection {
    /// For one data centre: all members know of a death after about a second.
    #[default]
    Lan,
    /// For one rack or machine: about half the time of [`Detection::Lan`], at twice the traffic.
    Fast,
    /// For links between sites, or for machines that stall.
    Relaxed,
}

impl Detection {
    fn foca_config(self) -> foca::Config {
        let [probe_period, probe_rtt, suspect_to_down, gossip] = match self {
            Detection::Lan => [200, 80, 600, 100],
            Detection::Fast => [100, 40, 300, 50],
            Detection::Relaxed => [500, 200, 1000, 100],
        }
        .map(Duration::from_millis);
        let every = |frequency, members: usize| {
            Some(PeriodicParams { frequency, num_members: NonZeroUsize::MIN.saturating_add(members - 1) })
        };
        foca::Config {
            probe_period,
            probe_rtt,
            num_indirect_probes: NonZeroUsize::MIN.saturating_add(2),
            max_transmissions: NonZeroU8::MIN.saturating_add(11),
            suspect_to_down_after: suspect_to_down,
            remove_down_after: Some(Duration::from_secs(3600)),
            max_packet_size: NonZeroUsize::MIN.saturating_add(PAYLOAD_BYTES_MAX - 1),
            notify_down_members: true,
            periodic_announce: every(Duration::from_secs(30), 1),
            // Each half of a healed partition still believes that the other half is dead. These announcements join the
            // halves again.
            periodic_announce_to_down_members: every(Duration::from_secs(1), 2),
            periodic_gossip: every(gossip, 3),
        }
    }
}

/// The configuration of the membership protocol.
#[derive(Clone, Debug)]
pub struct GossipConfig {
    /// Datagrams of clusters with another name are ignored.
    pub cluster: String,
    /// How long the failure detector waits before it suspects a member and declares it dead.
    pub detection: Detection,
    /// The seed of the protocol's random choices.
    pub seed: u64,
}

/// The secrets and the nonces that seal datagrams.
pub struct Sealing {
    /// The cluster's secrets. Without any, datagrams are not sealed.
    pub keyring: SharedKeyring,
    /// The seed of the nonces. No other process may ever have used it.
    pub nonce_seed: [u8; 32],
}

/// An event of the membership protocol.
#[derive(Clone, Debug)]
pub enum GossipEvent {
    /// A member changed.
    Member(Change, Member),
    /// The other members had declared this node dead. It is a member again under a new identity, and its memory is as
    /// it was.
    Renewed,
    /// This process did not run for this long. The protocol's deadlines were moved by as much.
    Stalled(Duration),
    /// Another live member, at this address, has this node's id.
    NameTaken(SocketAddr),
    /// The node at this address has other ring settings. Its datagram was dropped.
    Incompatible(SocketAddr),
    /// No member answers datagrams any more, although connections show that members are alive.
    Deaf,
    /// Members answer datagrams again.
    HearsAgain,
    /// The member at this address answers no datagrams, although connections show that it is alive. It stays a suspect.
    Unheard(SocketAddr),
    /// The node at `address` has echoed a payload.
    Echoed {
        /// The address that the node gives as its own.
        address: SocketAddr,
        /// The length of the payload in both directions.
        bytes: usize,
    },
}

/// Whether datagrams pass between this node and another, in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Passage {
    /// The longest datagrams pass.
    Open,
    /// Only short datagrams pass.
    Narrow,
    /// No datagram passes.
    Closed,
}

enum Command {
    Announce(Vec<SocketAddr>),
    Apply(Vec<u8>),
    List(oneshot::Sender<Vec<u8>>),
    Challenge(SocketAddr),
    Heard(SocketAddr, oneshot::Sender<usize>),
    Forget(NodeId, oneshot::Sender<bool>),
    Withdraw,
    Leave(oneshot::Sender<()>),
}

/// The handle to a running membership task.
#[derive(Clone)]
pub struct Gossip {
    identity: Identity,
    is_sealed: bool,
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

    /// Whether datagrams are sealed. A sealed datagram is refused unless it arrives in time.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.is_sealed
    }

    /// A channel that holds the membership view and announces every change of it.
    #[must_use]
    pub fn view(&self) -> watch::Receiver<Arc<Members>> {
        self.view.clone()
    }

    /// A subscription to the events from now on.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<GossipEvent> {
        self.events.subscribe()
    }

    /// Announces this node to the nodes at these addresses, and repeats that while this node is alone.
    pub async fn announce(&self, addresses: Vec<SocketAddr>) {
        self.send(Command::Announce(addresses)).await;
    }

    /// Merges a member list that a peer gave with [`Gossip::list`].
    pub async fn apply(&self, list: Vec<u8>) {
        self.send(Command::Apply(list)).await;
    }

    /// This node's member list, for a peer's [`Gossip::apply`].
    pub async fn list(&self) -> Vec<u8> {
        let (answer, list) = oneshot::channel();
        self.send(Command::List(answer)).await;
        list.await.unwrap_or_default()
    }

    /// Tests whether the longest datagrams, or only short ones, pass to the node at `address` and back. Takes 0.6 s at
    /// most.
    pub async fn try_path(&self, address: SocketAddr) -> Passage {
        let (mut events, mut passage) = (self.events.subscribe(), Passage::Closed);
        for _ in 0..PATH_TRIES {
            self.send(Command::Challenge(address)).await;
            let echoed = timeout(PATH_TRY, async {
                while passage != Passage::Open {
                    match events.recv().await {
                        Ok(GossipEvent::Echoed { address: from, bytes }) if from == address => {
                            passage = if bytes < PAYLOAD_BYTES_MAX { Passage::Narrow } else { Passage::Open };
                        }
                        Err(broadcast::error::RecvError::Closed) => return,
                        _ => {}
                    }
                }
            });
            // An echo that is late or lost leads to the next try.
            let _ = echoed.await;
            if passage == Passage::Open {
                break;
            }
        }
        passage
    }

    /// The length in bytes of the longest payload with which the node at `address` lately tested the path to this node.
    /// Zero if it tested none.
    pub async fn heard(&self, address: SocketAddr) -> usize {
        let (answer, heard) = oneshot::channel();
        self.send(Command::Heard(address, answer)).await;
        heard.await.unwrap_or(0)
    }

    /// Makes all members forget a dead member now. Returns false if the member is unknown or alive.
    pub async fn forget(&self, node_id: NodeId) -> bool {
        let (answer, done) = oneshot::channel();
        self.send(Command::Forget(node_id, answer)).await;
        done.await.unwrap_or(false)
    }

    /// Tells the cluster that this node leaves, and hands over what it holds first. It goes on to take part in the protocol.
    pub async fn withdraw(&self) {
        self.send(Command::Withdraw).await;
    }

    /// Tells the cluster that this node has left. The task ignores all datagrams afterwards.
    pub async fn leave(&self) {
        let (answer, done) = oneshot::channel();
        self.send(Command::Leave(answer)).await;
        // An error means that the task has ended. Then no leave notice can be sent.
        let _ = done.await;
    }

    async fn send(&self, command: Command) {
        // Sending fails only when the task has ended. That ends the process, so the error needs no handling.
        let _ = self.commands.send(command).await;
    }
}

/// Reads the identities of the live members in a list, without applying the list.
///
/// # Errors
/// [`CodecError`] if the bytes are not a member list.
pub fn live_identities(list: &[u8]) -> Result<Vec<Identity>, CodecError> {
    let members = codec::decode_list(list)?;
    let live = members.into_iter().filter(|member| member.state() != foca::State::Down);
    Ok(live.map(|member| member.id().clone()).collect())
}
