//! Admin operations on members: describing them, removing them, and testing connectivity to them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;
use tokio::time::Instant;

use super::health::Contact;
use super::{Membership, MembershipError, Readiness, Reply, Request, mtu_check, rfc3339};
use crate::gossip::{Member, Status};
use crate::link::{Carries, LinkError, Message};
use crate::ring::Fingerprint;
use crate::telemetry::PeerSnapshot;
use crate::types::{NodeId, Zone};

/// This node's view of a member, serialized in the format of the admin API.
#[derive(Clone, Debug, Serialize)]
pub struct MemberView {
    node_id: NodeId,
    address: SocketAddr,
    zone: Zone,
    status: &'static str,
    last_seen: String,
    /// The most recent RTT, in milliseconds.
    response_time: u64,
    rtt_us: u64,
    clock_offset_ms: Option<i64>,
    slots: usize,
    /// Whether the member is alive, but too slow or unreachable to own slots.
    excluded: bool,
    /// The ring that the member last reported using, if any.
    ring: Option<Fingerprint>,
    /// The readiness that the member last reported. `None` if the member is dead or has not
    /// reported its readiness yet.
    readiness: Option<Readiness>,
    unreachable_from: BTreeSet<NodeId>,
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

impl<M: Message> Membership<M> {
    /// Returns the live members that can reach `member`, meaning that they have not reported it as
    /// unreachable.
    #[must_use]
    pub fn reachable_from(&self, member: &Member) -> BTreeSet<NodeId> {
        let unreachable_from = self
            .reachability
            .lock()
            .reporters_of(&member.node_id, self.clock.uptime_ms());
        let members = self.members();
        let others = members
            .live()
            .filter(|_| member.status != Status::Unhealthy)
            .map(|other| &other.node_id);
        others
            .filter(|other| **other != member.node_id && !unreachable_from.contains(*other))
            .cloned()
            .collect()
    }

    /// Returns this node's view of a member.
    #[must_use]
    pub fn describe(&self, member: &Member) -> MemberView {
        let contact = if member.node_id == self.id {
            Contact {
                seen_at: Some(self.clock.uptime_ms()),
                round_trip: Some(Duration::ZERO),
                ring: Some(self.view().ring.fingerprint()),
                readiness: Some(self.lifecycle.readiness()),
                ..Contact::default()
            }
        } else {
            self.health.contact(&member.node_id)
        };

        // `last_seen` is normally the time of the last direct contact. Use the time of the member's
        // last status change instead in two cases:
        // - There has been no direct contact.
        // - The member is healthy, and became healthy after the last direct contact.
        let use_gossip_time = member.status == Status::Healthy || contact.seen_at.is_none();
        let seen_at = contact
            .seen_at
            .max(use_gossip_time.then_some(member.since))
            .unwrap_or_default();
        let round_trip = contact.round_trip.unwrap_or_default();

        MemberView {
            node_id: member.node_id.clone(),
            address: member.address,
            zone: member.zone.clone(),
            status: member.status.as_str(),
            last_seen: rfc3339(self.clock.wall_at(seen_at)),
            response_time: round_trip.as_millis() as u64,
            rtt_us: round_trip.as_micros() as u64,
            clock_offset_ms: self.clock_offset_ms(&member.node_id),
            slots: self.view().ring.primary_slot_count(&member.node_id),
            excluded: self.health.excluded().contains(&member.node_id),
            ring: contact.ring,
            readiness: contact
                .readiness
                .filter(|_| member.status != Status::Unhealthy),
            unreachable_from: self
                .reachability
                .lock()
                .reporters_of(&member.node_id, self.clock.uptime_ms()),
        }
    }

    /// Waits until the gossip task responds.
    pub(crate) async fn ping_gossip(&self) {
        self.lifecycle.gossip.list().await;
    }

    /// Returns the gauges for one member.
    pub(crate) fn peer_reading(&self, member: &NodeId) -> PeerSnapshot {
        let (contact, now) = (self.health.contact(member), self.clock.uptime_ms());
        PeerSnapshot {
            member: member.clone(),
            clock_offset_ms: contact.offset.map(|offset| offset.ahead_ms),
            round_trip: contact.round_trip,
            silence: contact
                .seen_at
                .map(|seen_at| Duration::from_millis(now.since(seen_at))),
        }
    }
}

impl<M: Carries<Request, Reply>> Membership<M> {
    /// Removes a member from the cluster. A live member, which may be this node, is asked to leave
    /// gracefully. A dead member is dropped from the member list.
    ///
    /// # Errors
    /// Fails if there is no such member, or if the member does not respond to the leave request.
    pub async fn remove(&self, node_id: &NodeId) -> Result<(), MembershipError> {
        if *node_id == self.id {
            self.lifecycle.request_leave();
            return Ok(());
        }
        let unknown = || MembershipError::NodeNotFound(format!("{node_id} is not a member"));
        let member = self.members().get(node_id).cloned().ok_or_else(unknown)?;

        if member.status == Status::Unhealthy {
            return self.forget(node_id).await.then_some(()).ok_or_else(unknown);
        }

        self.call(
            (node_id, member.address).into(),
            Request::Leave,
            self.deadline(),
        )
        .await?;
        Ok(())
    }

    /// Drops a dead member from the member lists of all nodes. Returns whether gossip has it as dead.
    pub(crate) async fn forget(&self, node_id: &NodeId) -> bool {
        self.lifecycle.gossip.forget(node_id.clone()).await
    }

    /// Tests TCP and UDP connectivity to every other member and returns the problems found. Takes
    /// up to the request timeout.
    pub async fn path_faults(&self) -> Vec<PathFault> {
        let (members, deadline) = (self.members(), self.deadline());
        let faults = join_all(
            members
                .peers()
                .map(|member| self.path_fault(member, deadline)),
        )
        .await;
        faults.into_iter().flatten().collect()
    }

    /// Like [`Membership::path_faults`], from what is known without a test.
    #[must_use]
    pub fn known_path_faults(&self) -> Vec<PathFault> {
        let members = self.members();
        let unreachable = members
            .peers()
            .filter(|member| self.describe(member).unreachable_from.contains(&self.id));
        let fault = |member: &Member| PathFault {
            node_id: member.node_id.clone(),
            address: member.address,
            reason: format!(
                "{} is unreachable; `shoal doctor` tests why",
                member.address
            ),
        };
        unreachable.map(fault).collect()
    }

    async fn path_fault(&self, member: &Member, deadline: Instant) -> Option<PathFault> {
        let Member {
            node_id, address, ..
        } = member;
        let (here, cause) = (self.address, mtu_check::CAUSE);
        // An MTU black hole also makes the link check fail. If both checks fail, report the MTU
        // problem, because the link error would wrongly suggest a firewall problem.
        let reason = match tokio::join!(
            mtu_check::is_black_hole(*address),
            self.link_fault(member, deadline)
        ) {
            (true, _) => format!(
                "full-size TCP packets from {here} to {address} are dropped, but small packets arrive: {cause}"
            ),
            (false, fault) => fault?,
        };
        Some(PathFault {
            node_id: node_id.clone(),
            address: *address,
            reason,
        })
    }

    /// Describes the TCP or UDP failure on the path to a member, or returns `None` if both work.
    async fn link_fault(&self, member: &Member, deadline: Instant) -> Option<String> {
        let Member {
            node_id, address, ..
        } = member;
        let here = self.address;
        Some(
            match self
                .links
                .call_directly((node_id, *address), &M::embed(Request::Ping), deadline)
                .await
            {
                Ok(_) => self
                    .check_udp(node_id, *address, deadline)
                    .await
                    .err()?
                    .to_string(),
                Err(LinkError::Rejected { reason, .. } | LinkError::Unreachable { reason, .. })
                    if reason.to_lowercase().contains("certificate") =>
                {
                    format!("cannot establish a link from {here} to {address}: {reason}")
                }
                Err(_) => {
                    format!("TCP connection from {here} to {address} failed; check the firewall")
                }
            },
        )
    }
}
