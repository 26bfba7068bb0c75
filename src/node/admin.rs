//! Admin operations, such as removing a member, locating a key, checking readiness, reading metrics, and
//! testing connectivity to the other members.
//!
//! Membership changes are passed on to the gossip layer. Invariant: no operation in this module modifies a
//! record.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::Instant;

use super::error::unexpected;
use super::members::{mtu_check, udp_check};
use super::message::{PeekResponse, Reply, Request};
use super::replicas::read_repair::Query;
use super::{Endpoints, Node, NodeError, Readiness};
use crate::gossip::{Member, Status};
use crate::link::LinkError;
use crate::ring::Ring;
use crate::store::EvictionPolicy;
use crate::telemetry::{NodeSnapshot, PeerSnapshot};
use crate::types::{Key, NodeId, Record, splitmix};

/// The slot and the owners of a key.
#[derive(Clone, Debug)]
pub struct Location {
    /// The key's slot.
    pub slot: u16,
    /// The key's owners, primary first. Each is paired with whether it has the key, or with `None` if it did
    /// not respond.
    pub owners: Vec<(NodeId, Option<bool>)>,
}

/// The routing table: the members of the ring and the primary of each slot.
#[derive(Clone, Debug)]
pub struct Routes {
    /// A hash that changes whenever the ring or a member's address changes.
    pub version: u64,
    /// The members and their addresses. [`Ring::owner_indices`] returns indexes into this list.
    pub members: Vec<(NodeId, SocketAddr)>,
    /// The ring.
    pub ring: Arc<Ring>,
}

impl Node {
    /// Returns the routing table of the current ring.
    #[must_use]
    pub fn routes(&self) -> Routes {
        let placement = self.ownership.placement_full();
        let (members, ring) = (placement.members(), placement.ring.clone());
        let addresses = members.iter().map(|(_, address)| address.to_string());
        let start = ring.fingerprint().to_bits();
        let version = addresses.fold(start, |state, address| splitmix::hash(state, address.as_bytes()));
        Routes { version, members, ring }
    }

    /// Returns the Redis endpoints of the nodes that are serving clients, sorted by node ID. Omits members
    /// that are unresponsive or shutting down, even if they are still in the ring.
    #[must_use]
    pub fn endpoints(&self) -> Vec<(NodeId, Arc<Endpoints>)> {
        let serving_endpoints = |(member, address): (NodeId, SocketAddr)| {
            let (endpoints, readiness) = if member == *self.id() {
                (self.config.endpoints.clone(), Some(self.lifecycle.readiness()))
            } else if self.is_silent(address) {
                return None;
            } else {
                self.health.inspect(&member, |peer| (peer.endpoints.clone(), peer.contact.readiness))
            };
            Some((member, endpoints.filter(|_| readiness == Some(Readiness::Serving))?))
        };
        self.ownership.placement().members().into_iter().filter_map(serving_endpoints).collect()
    }

    /// Returns a receiver that is notified when [`Node::routes`] may have changed.
    #[must_use]
    pub fn watch_ring(&self) -> watch::Receiver<()> {
        self.ownership.watch_ring()
    }

    /// Removes a member from the cluster. A live member, which may be this node, is asked to leave
    /// gracefully. A dead member is dropped from the member list.
    ///
    /// # Errors
    /// Fails if there is no such member, or if the member does not respond to the leave request.
    pub async fn remove(&self, node_id: &NodeId) -> Result<(), NodeError> {
        if node_id == self.id() {
            self.lifecycle.request_leave();
            return Ok(());
        }
        let unknown = || NodeError::NodeNotFound(format!("{node_id} is not a member"));
        let member = self.members().get(node_id).cloned().ok_or_else(unknown)?;
        if member.status == Status::Unhealthy {
            return self.lifecycle.gossip.forget(node_id.clone()).await.then_some(()).ok_or_else(unknown);
        }
        self.links.call((node_id, member.address), &Request::Leave, self.deadline()).await?;
        Ok(())
    }

    /// Looks up the slot and the owners of a key, and checks which owners have the key.
    pub async fn locate(&self, key: &Key) -> Location {
        let (placement, deadline) = (self.ownership.placement_full(), self.deadline());
        let (ring, owners) = (placement.ring.fingerprint(), placement.owners(key.slot()).collect());
        let responses = self.peek_all(ring, owners, Query::metadata(key), deadline).await;
        let has_entry = |peeked: PeekResponse| matches!(peeked.record, Some(Record::Entry(_)));
        let owners =
            responses.into_iter().map(|(owner, peeked)| (owner, peeked.ok().map(has_entry))).collect();
        Location { slot: key.slot().index() as u16, owners }
    }

    /// Sends a GET request to another member's admin API and returns the HTTP status and body. `target` is
    /// the URL path and query string.
    ///
    /// # Errors
    /// Fails if the member is unknown, does not respond, or runs a shoal version that does not support the
    /// request.
    pub async fn admin_request(&self, member: &NodeId, target: &str) -> Result<(u16, Bytes), NodeError> {
        let request = Request::Admin { target: target.into() };
        match self.call(member, &request, self.deadline()).await? {
            Reply::Admin { status, body } => Ok((status, body)),
            Reply::Refused(refusal) => Err(refusal.into()),
            other => Err(unexpected(member, &other)),
        }
    }

    /// Returns the keys with the largest values in the local store, each with its value size in bytes. Scans
    /// the whole store.
    #[must_use]
    pub fn largest_keys(&self, count: usize) -> Vec<(Key, usize)> {
        self.local.largest(count, self.clock.uptime_ms())
    }

    /// Returns the reasons why this node is not ready, or an empty list if it is ready.
    ///
    /// Operators should wait until this node is ready before they stop another node. Until then, some keys
    /// may have only one up-to-date replica, so stopping a node could lose data.
    #[must_use]
    pub fn why_not_ready(&self) -> Vec<String> {
        if self.lifecycle.readiness() == Readiness::Stopping {
            return vec!["this node is shutting down".into()];
        }
        if let Some(reason) = self.why_joining() {
            return vec![format!("this node has not joined a cluster yet: {reason}")];
        }
        let (behind, under_replicated) =
            (self.ownership.placement().out_of_sync_slots(), self.under_replicated_slots());
        let reasons = [
            (behind, "this node may still be missing entries"),
            (under_replicated, "other owners may still be missing entries from this node"),
        ];
        let reasons = reasons.into_iter().filter(|(slots, _)| *slots > 0);
        reasons.map(|(slots, reason)| format!("{reason} ({slots} slots)")).collect()
    }

    /// Waits until both the gossip task and the store respond. Used as a liveness check: the call never
    /// returns if either component hangs.
    pub async fn ping_components(&self) {
        self.lifecycle.gossip.list().await;
        self.local.store.len();
    }
}

/// A connectivity problem between this node and another member.
#[derive(Clone, Debug)]
pub struct PathFault {
    /// The other member.
    pub node_id: NodeId,
    /// The member's advertised address.
    pub address: SocketAddr,
    /// Describes which traffic is blocked, and in which direction.
    pub reason: String,
}

impl Node {
    /// Tests TCP and UDP connectivity to every other member and returns the problems found. Takes up to the
    /// request timeout.
    pub async fn path_faults(&self) -> Vec<PathFault> {
        let (members, deadline) = (self.members(), self.deadline());
        let faults = join_all(members.peers().map(|member| self.path_fault(member, deadline))).await;
        faults.into_iter().flatten().collect()
    }

    async fn path_fault(&self, member: &Member, deadline: Instant) -> Option<PathFault> {
        let Member { node_id, address, .. } = member;
        let (here, cause) = (self.address, mtu_check::CAUSE);
        // An MTU black hole also makes the link check fail. If both checks fail, report the MTU problem,
        // because the link error would wrongly suggest a firewall problem.
        let reason = match tokio::join!(mtu_check::is_black_hole(*address), self.link_fault(member, deadline))
        {
            (true, _) => format!(
                "full-size TCP packets from {here} to {address} are dropped, but small packets arrive: {cause}"
            ),
            (false, fault) => fault?,
        };
        Some(PathFault { node_id: node_id.clone(), address: *address, reason })
    }

    /// Describes the TCP or UDP failure on the path to a member, or returns `None` if both work.
    async fn link_fault(&self, member: &Member, deadline: Instant) -> Option<String> {
        let Member { node_id, address, .. } = member;
        let here = self.address;
        Some(match self.links.call_directly((node_id, *address), &Request::Ping, deadline).await {
            Ok(_) => udp_check::check(self, node_id, *address, deadline).await.err()?.to_string(),
            Err(LinkError::Rejected { reason, .. } | LinkError::Unreachable { reason, .. })
                if reason.to_lowercase().contains("certificate") =>
            {
                format!("cannot establish a link from {here} to {address}: {reason}")
            }
            Err(_) => format!("TCP connection from {here} to {address} failed; check the firewall"),
        })
    }

    /// The eviction policy (`--eviction-policy`).
    #[must_use]
    pub fn eviction_policy(&self) -> EvictionPolicy {
        self.local.store.policy()
    }

    /// The replication factor (`--copies`).
    #[must_use]
    pub fn copies(&self) -> u8 {
        self.config.copies.get()
    }

    /// Returns the current values of this node's gauges.
    #[must_use]
    pub fn readings(&self) -> NodeSnapshot {
        let (store, placement, now) = (&self.local.store, self.ownership.placement(), self.clock.uptime_ms());
        NodeSnapshot {
            joined: self.why_joining().is_none().into(),
            ready: self.why_not_ready().is_empty().into(),
            excluded_members: self.health.excluded().len(),
            entries: store.len(),
            bytes: store.bytes(),
            bytes_max: store.bytes_max(),
            tombstones: store.tombstones(),
            history_seconds: (store.low_water_mark().map_or(now.0, |mark| mark.age_ms(now)) / 1000) as usize,
            copies: self.copies().into(),
            quorum: self.lifecycle.quorum.size(),
            below_quorum: self.lifecycle.quorum.check(&placement.ring).is_err().into(),
            zones: placement.ring.zone_count(),
            single_zone_slots: placement.ring.single_zone_slot_count(),
            under_replicated_slots: self.under_replicated_slots(),
            out_of_sync_slots: placement.out_of_sync_slots(),
            ring: Some(placement.ring.fingerprint()),
            peers: self.members().peers().map(|peer| self.peer_reading(&peer.node_id)).collect(),
            ..NodeSnapshot::default()
        }
    }

    fn peer_reading(&self, member: &NodeId) -> PeerSnapshot {
        let (contact, now) = (self.health.contact(member), self.clock.uptime_ms());
        PeerSnapshot {
            member: member.clone(),
            clock_offset_ms: contact.offset.map(|offset| offset.ahead_ms),
            round_trip: contact.round_trip,
            silence: contact.seen_at.map(|seen_at| Duration::from_millis(now.since(seen_at))),
        }
    }
}
