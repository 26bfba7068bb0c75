//! Questions and commands of operators and peers: greet a node, remove a member, locate a key, tell whether the node is ready, read
//! its metrics, and try the paths to the other members.
//!
//! This module only asks; gossip changes the membership. Invariant: no command here changes a record.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::error::unexpected;
use super::members::{mtu_check, udp_check};
use super::message::{Peeked, Reply, Request};
use super::{Endpoints, Node, NodeError, Readiness, Stop};
use crate::link::LinkError;
use crate::model::{Key, Member, Members, NodeId, Record, Ring, Status, splitmix};
use crate::telemetry::{PeerReading, Readings};

/// How long [`Node::greet`] waits for the other node to become a member.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

/// The slot and the owners of a key.
#[derive(Clone, Debug)]
pub struct Location {
    /// The key's slot.
    pub slot: u16,
    /// The owners in order, each with whether it has the key; `None` if it did not answer.
    pub owners: Vec<(NodeId, Option<bool>)>,
}

/// Where keys are: the members of the ring, and the primary of each slot.
#[derive(Clone, Debug)]
pub struct Routes {
    /// Differs from that of other rings, and of the same ring with members at other addresses.
    pub version: u64,
    /// The members in the order in which [`Ring::owner_places`] counts them.
    pub members: Vec<(NodeId, SocketAddr)>,
    /// The ring.
    pub ring: Arc<Ring>,
}

impl Node {
    /// Where keys are according to the ring in force.
    #[must_use]
    pub fn routes(&self) -> Routes {
        let placement = self.0.ownership.placement_full();
        let (members, ring) = (placement.members(), placement.ring.clone());
        let addresses = members.iter().map(|(_, address)| address.to_string());
        let start = ring.fingerprint().to_bits();
        let version = addresses.fold(start, |state, address| splitmix::hash(state, address.as_bytes()));
        Routes { version, members, ring }
    }

    /// The further ports of the nodes that serve clients now, in the order of their names. A member is left out as soon as it is
    /// silent or stopping, which is sooner than the ring changes.
    #[must_use]
    pub fn endpoints(&self) -> Vec<(NodeId, Arc<Endpoints>)> {
        let of_member = |(member, address): (NodeId, SocketAddr)| {
            let (endpoints, readiness) = if member == *self.id() {
                (self.0.config.endpoints.clone(), Some(self.readiness()))
            } else if self.is_unheard(address) {
                return None;
            } else {
                self.0.health.look(&member, |peer| (peer.endpoints.clone(), peer.contact.readiness))
            };
            Some((member, endpoints.filter(|_| readiness == Some(Readiness::Serving))?))
        };
        self.0.ownership.placement().members().into_iter().filter_map(of_member).collect()
    }

    /// Notifies when [`Node::routes`] may have changed.
    #[must_use]
    pub fn follow_ring(&self) -> watch::Receiver<()> {
        self.0.ownership.follow_ring()
    }

    /// Greets the node at `address` and waits until it is a member under the name `node_id`.
    ///
    /// # Errors
    /// [`NodeError::NodeNotFound`] if the node does not become a member within 5 s.
    pub async fn greet(&self, node_id: &NodeId, address: SocketAddr) -> Result<(), NodeError> {
        let is_member = |members: &Members| {
            members.live().any(|member| member.node_id == *node_id && member.address == address)
        };
        let mut view = self.0.lifecycle.view.clone();
        let joined = timeout(GREETING_TIMEOUT, async {
            while !is_member(&view.borrow_and_update().clone()) {
                self.0.lifecycle.gossip.announce(vec![address]).await;
                let _ = timeout(Duration::from_millis(250), view.changed()).await;
            }
        });
        joined.await.map_err(|_| {
            let waited = GREETING_TIMEOUT.as_secs();
            NodeError::NodeNotFound(format!(
                "{node_id} at {address} did not become a member within {waited} s"
            ))
        })
    }

    /// Removes a member. This node or another live one leaves gracefully; a dead one is forgotten.
    ///
    /// # Errors
    /// If there is no such member, or it does not answer the request to leave.
    pub async fn remove(&self, node_id: &NodeId) -> Result<(), NodeError> {
        if node_id == self.id() {
            self.ask_to_leave();
            return Ok(());
        }
        let unknown = || NodeError::NodeNotFound(format!("{node_id} is not a member"));
        let member = self.members().get(node_id).cloned().ok_or_else(unknown)?;
        if member.status == Status::Unhealthy {
            return self.0.lifecycle.gossip.forget(node_id.clone()).await.then_some(()).ok_or_else(unknown);
        }
        self.0.links.call((node_id, member.address), &Request::Leave, self.deadline()).await?;
        Ok(())
    }

    /// Asks the process to stop this node, which then leaves the cluster.
    pub fn ask_to_leave(&self) {
        self.0.lifecycle.stop.send_replace(Some(Stop::Leave));
    }

    /// Finds the slot and the owners of a key, and asks the owners whether they have it.
    pub async fn locate(&self, key: &Key) -> Location {
        let (placement, deadline) = (self.0.ownership.placement_full(), self.deadline());
        let (ring, owners) = (placement.ring.fingerprint(), placement.owners(key.slot()).collect());
        let answers = self.peek_all(ring, owners, key, deadline).await;
        let holds = |peeked: Peeked| matches!(peeked.record, Some(Record::Entry(_)));
        let owners = answers.into_iter().map(|(owner, peeked)| (owner, peeked.ok().map(holds))).collect();
        Location { slot: key.slot().index() as u16, owners }
    }

    /// Fetches a page of another member's admin interface: its HTTP status and its body. `target` is path and query.
    ///
    /// # Errors
    /// If there is no such member, it does not answer, or it is of a release that does not know how.
    pub async fn page(&self, member: &NodeId, target: &str) -> Result<(u16, Bytes), NodeError> {
        let request = Request::Page { target: target.into() };
        match self.call(member, &request, self.deadline()).await? {
            Reply::Page { status, body } => Ok((status, body)),
            Reply::Refused(refusal) => Err(refusal.into()),
            other => Err(unexpected(member, &other)),
        }
    }

    /// The keys with the longest values in this node's own store, with the length of each value. This reads the whole store.
    #[must_use]
    pub fn largest_keys(&self, count: usize) -> Vec<(Key, usize)> {
        self.0.local.largest(count, self.uptime_ms())
    }

    /// Why this node is not ready, which means: why no other node should be stopped yet. Empty if it is ready.
    ///
    /// A node that has just started lacks the entries that it will own, and other nodes may lack writes that it has taken. If the
    /// only other owner were stopped then, those would be lost.
    #[must_use]
    pub fn why_not_ready(&self) -> Vec<String> {
        if self.readiness() == Readiness::Stopping {
            return vec!["this node is stopping".into()];
        }
        if let Some(reason) = self.why_joining() {
            return vec![format!("this node has not joined a cluster yet: {reason}")];
        }
        let (lacking, owed) = (self.0.ownership.placement().lacking_slots(), self.under_replicated_slots());
        let reasons = [
            (lacking, "this node may still lack entries"),
            (owed, "other owners may still lack entries that this node holds"),
        ];
        let reasons = reasons.into_iter().filter(|(slots, _)| *slots > 0);
        reasons.map(|(slots, reason)| format!("{reason}, in {slots} slots")).collect()
    }

    /// Returns once the task of the gossip and the store have answered. A node in which one of them hangs never returns.
    pub async fn respond(&self) {
        self.0.lifecycle.gossip.list().await;
        self.0.local.store.len();
    }

    /// Waits until the node asks to be stopped.
    pub async fn stop_wanted(&self) -> Stop {
        let mut stop = self.0.lifecycle.stop.subscribe();
        // This fails if the node is gone.
        let wanted = stop.wait_for(Option::is_some).await;
        wanted.ok().and_then(|stop| stop.clone()).unwrap_or(Stop::Leave)
    }
}

/// Something that does not pass between this node and another member.
#[derive(Clone, Debug)]
pub struct PathFault {
    /// The other member.
    pub node_id: NodeId,
    /// The address that the member tells the others.
    pub address: SocketAddr,
    /// What does not pass, and in which direction.
    pub reason: String,
}

impl Node {
    /// Tries whether connections and datagrams pass to every other member now. Takes as long as a request may take.
    pub async fn path_faults(&self) -> Vec<PathFault> {
        let (members, deadline) = (self.members(), self.deadline());
        let tried = join_all(members.peers().map(|member| self.fault_to(member, deadline))).await;
        tried.into_iter().flatten().collect()
    }

    async fn fault_to(&self, member: &Member, deadline: Instant) -> Option<PathFault> {
        let Member { node_id, address, .. } = member;
        let (here, cause) = (self.0.address, mtu_check::CAUSE);
        // A black hole may block the link as well, which would then be taken for a firewall.
        let reason = match tokio::join!(mtu_check::is_black_hole(*address), self.link_fault(member, deadline))
        {
            (true, _) => format!(
                "full-size TCP packets from {here} to {address} are dropped, short ones pass: {cause}"
            ),
            (false, fault) => fault?,
        };
        Some(PathFault { node_id: node_id.clone(), address: *address, reason })
    }

    /// Why the link or the datagrams to a member fail, if they do.
    async fn link_fault(&self, member: &Member, deadline: Instant) -> Option<String> {
        let Member { node_id, address, .. } = member;
        let here = self.0.address;
        Some(match self.0.links.call_directly((node_id, *address), &Request::Ping, deadline).await {
            Ok(_) => udp_check::check(self, node_id, *address, deadline).await.err()?.to_string(),
            Err(LinkError::Rejected { reason, .. } | LinkError::Unreachable { reason, .. })
                if reason.to_lowercase().contains("certificate") =>
            {
                format!("no link from {here} to {address}: {reason}")
            }
            Err(_) => format!("TCP from {here} to {address} does not pass: a firewall?"),
        })
    }

    /// How many nodes hold a copy of each entry.
    #[must_use]
    pub fn copies(&self) -> u8 {
        self.0.config.copies.get()
    }

    /// Reads the state of this node.
    #[must_use]
    pub fn readings(&self) -> Readings {
        let (store, placement) = (&self.0.local.store, self.0.ownership.placement());
        Readings {
            joined: self.why_joining().is_none().into(),
            ready: self.why_not_ready().is_empty().into(),
            entries: store.len(),
            bytes: store.bytes(),
            bytes_max: store.bytes_max(),
            copies: self.copies().into(),
            quorum: self.quorum(),
            below_quorum: self.check_quorum(&placement.ring).is_err().into(),
            under_replicated_slots: self.under_replicated_slots(),
            lacking_slots: placement.lacking_slots(),
            ring: Some(placement.ring.fingerprint()),
            peers: self.members().peers().map(|peer| self.peer_reading(&peer.node_id)).collect(),
            ..Readings::default()
        }
    }

    fn peer_reading(&self, member: &NodeId) -> PeerReading {
        let (contact, now) = (self.0.health.contact(member), self.uptime_ms());
        PeerReading {
            member: member.clone(),
            clock_offset_ms: contact.offset.map(|offset| offset.ahead_ms),
            round_trip: contact.round_trip,
            silence: contact.seen_at.map(|seen_at| Duration::from_millis(now.since(seen_at))),
        }
    }
}
