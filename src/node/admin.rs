//! Admin operations, such as locating a key, checking readiness and reading metrics.
//!
//! Invariant: no operation in this module modifies an entry.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use super::assembly::Node;
use super::error::{NodeError, unexpected};
use super::message::{Reply, Request};
use super::router::Backoff;
use crate::link::LinkError;
use crate::membership::{Endpoints, MembershipError, Readiness};
use crate::ring::Ring;
use crate::runtime::block_in_place;
use crate::store::{EvictionPolicy, memory_of};
use crate::telemetry::NodeSnapshot;
use crate::types::{Key, NodeId, splitmix};
use crate::wording;

/// How long [`Node::add_member`] waits for the other node.
const ADD_TIMEOUT: Duration = Duration::from_secs(5);

/// The slot and the owners of a key.
#[derive(Clone, Debug)]
pub struct Location {
    /// The key's slot.
    pub slot: u16,
    /// The key's owners, primary first.
    pub owners: Vec<(NodeId, Presence)>,
}

/// What an owner has of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It has the key.
    Present(KeyUsage),
    /// It does not.
    Absent,
    /// It has not responded.
    Unknown,
}

/// What one replica of a key takes, and when it was last used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyUsage {
    /// See [`memory_of`].
    pub bytes: usize,
    /// The time since the last read or write of which this replica knows.
    pub idle_ms: u64,
}

impl Location {
    /// Returns the usage at the owner that has served the key last.
    #[must_use]
    pub fn usage(&self) -> Option<KeyUsage> {
        let present = self
            .owners
            .iter()
            .filter_map(|(_, presence)| match presence {
                Presence::Present(usage) => Some(*usage),
                Presence::Absent | Presence::Unknown => None,
            });
        present.min_by_key(|usage| usage.idle_ms)
    }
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
        let view = self.membership.view();
        let (members, ring) = (view.members(), view.ring.clone());
        let addresses = members.iter().map(|(_, address)| address.to_string());
        let start = ring.fingerprint().to_bits();
        let version = addresses.fold(start, |state, address| {
            splitmix::hash(state, address.as_bytes())
        });
        Routes {
            version,
            members,
            ring,
        }
    }

    /// Returns the Redis endpoints of the nodes that are serving clients, sorted by node ID. Omits
    /// members that are unresponsive or shutting down, even if they are still in the ring.
    #[must_use]
    pub fn endpoints(&self) -> Vec<(NodeId, Arc<Endpoints>)> {
        let serving_endpoints = |(member, address): (NodeId, SocketAddr)| {
            let endpoints = if member == *self.id() {
                self.config
                    .endpoints
                    .clone()
                    .filter(|_| self.lifecycle().readiness() == Readiness::Serving)
            } else if self.membership.is_silent(address) {
                None
            } else {
                self.membership.health().serving_endpoints(&member)
            };
            Some((member, endpoints?))
        };
        self.membership
            .view()
            .members()
            .into_iter()
            .filter_map(serving_endpoints)
            .collect()
    }

    /// Returns a receiver that is notified when [`Node::routes`] may have changed.
    #[must_use]
    pub fn watch_ring(&self) -> watch::Receiver<()> {
        self.membership.watch_view()
    }

    /// Looks up the slot and the owners of a key, and checks which owners have the key.
    pub async fn locate(&self, key: &Key) -> Location {
        let ring = self.ring();
        let request = Request::Inspect(key.clone());
        let ask = async |owner: &NodeId| {
            let reply = if owner == self.id() {
                Ok(Reply::Inspected(self.inspect(key)))
            } else {
                self.call_member(owner, &request).await
            };
            let presence = match reply {
                Ok(Reply::Inspected(usage)) => usage.map_or(Presence::Absent, Presence::Present),
                _ => Presence::Unknown,
            };
            (owner.clone(), presence)
        };
        Location {
            slot: key.slot().index() as u16,
            owners: join_all(ring.owners(key.slot()).map(ask)).await,
        }
    }

    /// Returns the time since a key was last read or written at any owner that responds, or `None` if
    /// it does not exist.
    ///
    /// # Errors
    /// Fails if this node is not serving, or no owner responds.
    pub async fn idle_time(&self, key: &Key) -> Result<Option<Duration>, NodeError> {
        self.membership.check_serving(self.deadline()).await?;
        let location = self.locate(key).await;
        if location
            .owners
            .iter()
            .all(|(_, presence)| *presence == Presence::Unknown)
        {
            return Err(NodeError::Undecided(
                "no owner of the key has responded".into(),
            ));
        }
        Ok(location
            .usage()
            .map(|usage| Duration::from_millis(usage.idle_ms)))
    }

    /// Makes the node at `address` a member.
    ///
    /// # Errors
    /// Fails if it does not become one within 5 s, or if one of the two clusters would lose its keys: it has
    /// accepted a write, and this node has peers or writes of its own.
    pub async fn add_member(&self, node_id: &NodeId, address: SocketAddr) -> Result<(), NodeError> {
        let deadline = Instant::now() + ADD_TIMEOUT;
        let is_at_risk = self.members().peers().count() > 0 || self.has_written();

        let mut backoff = Backoff::default();
        while is_at_risk && !self.members().has_live(node_id, address) {
            let call = self
                .links
                .call((node_id, address), &Request::HasWritten, deadline);
            match call.await {
                Ok(Reply::HasWritten(false)) => break,
                Ok(Reply::HasWritten(true)) => {
                    return Err(NodeError::PreconditionFailed(format!(
                        "{node_id} at {address} has accepted writes in another cluster, and one of the two would lose its keys; restart the new node with --join"
                    )));
                }
                _ if backoff.wait(deadline).await => {}
                _ => {
                    return Err(NodeError::PreconditionFailed(format!(
                        "{node_id} at {address} did not answer in time"
                    )));
                }
            }
        }
        Ok(self.lifecycle().meet(node_id, address, deadline).await?)
    }

    /// Has a running member leave, or declares a dead one gone for good.
    ///
    /// # Errors
    /// Fails if there is no such node, or it runs and does not respond.
    pub async fn remove_member(&self, node_id: &NodeId) -> Result<(), MembershipError> {
        let is_known = self.membership.members().get(node_id).is_some();
        if is_known || !self.replicas.views().remove(node_id) {
            self.membership.remove(node_id).await?;
        }
        self.replicas.repair_now();
        Ok(())
    }

    /// Declares the nodes gone for which this node or its slots wait, and returns their IDs. Returns
    /// `None` if there are none. A starting node gives up its absent seeds, whose IDs are unknown.
    pub async fn force(&self) -> Option<BTreeSet<NodeId>> {
        let views = self.replicas.views();
        let nodes = views.watch().borrow().blocking();
        if nodes.is_empty() && !self.lifecycle().awaits_seeds() {
            return None;
        }

        self.lifecycle().record_force();
        warn!(
            nodes = wording::names(&nodes),
            "operator has declared the missing nodes gone"
        );
        for node in &nodes {
            views.remove(node);
            self.membership.forget(node).await;
        }
        Some(nodes)
    }

    pub(super) fn has_written(&self) -> bool {
        self.replicas.numbers().has_reserved() || !self.store().is_empty()
    }

    pub(super) fn inspect(&self, key: &Key) -> Option<KeyUsage> {
        let mut shard = self.replicas.lock(key.slot(), 0);
        Some(KeyUsage {
            bytes: memory_of(key, &shard.peek(key)?),
            idle_ms: shard.idle_ms(key)?,
        })
    }

    async fn call_member(&self, member: &NodeId, request: &Request) -> Result<Reply, LinkError> {
        let address = self.membership.view().addresses.get(member).copied();
        let address = address.ok_or_else(|| LinkError::NotAMember(member.clone()))?;
        self.links
            .call((member, address), request, self.deadline())
            .await
    }

    /// Sends a GET request to another member's admin API and returns the HTTP status and body.
    /// `target` is the URL path and query string.
    ///
    /// # Errors
    /// Fails if the member is unknown, does not respond, or runs a shoal version that does not
    /// support the request.
    pub async fn admin_request(
        &self,
        member: &NodeId,
        target: &str,
    ) -> Result<(u16, Bytes), NodeError> {
        let request = Request::Admin {
            target: target.into(),
        };
        match self.call_member(member, &request).await? {
            Reply::Admin { status, body } => Ok((status, body)),
            Reply::Refused(refusal) => Err(refusal.into()),
            other => Err(unexpected(member, &other)),
        }
    }

    /// Returns the largest keys in the local store, each with its memory in bytes. Scans the whole
    /// store.
    #[must_use]
    pub fn largest_keys(&self, count: usize) -> Vec<(Key, usize)> {
        block_in_place(|| self.store().largest(count, self.clock.uptime_ms()))
    }

    /// Returns the reasons why this node is not ready, or an empty list if it is ready.
    ///
    /// Operators should wait until this node is ready before they stop another node. Until then,
    /// some keys may have only one up-to-date replica, so stopping a node could lose data.
    #[must_use]
    pub fn why_not_ready(&self) -> Vec<String> {
        if self.lifecycle().readiness() == Readiness::Stopping {
            return vec!["this node is shutting down".into()];
        }
        if let Err(error) = self.lifecycle().check_serving() {
            return vec![error.to_string()];
        }
        let placement = self.replicas.placement();
        let reasons = [
            (placement.missing, "this node may still be missing entries"),
            (
                placement.moving,
                "other owners may still be missing entries from this node",
            ),
        ];
        let reasons = reasons.into_iter().filter(|(slots, _)| *slots > 0);
        reasons
            .map(|(slots, reason)| format!("{reason} ({slots} slots)"))
            .collect()
    }

    /// Waits until both the gossip task and the store respond. Used as a liveness check: the call
    /// never returns if either component hangs.
    pub async fn ping_components(&self) {
        self.membership.ping_gossip().await;
        self.store().len();
    }

    /// The eviction policy that this node applies: the strictest `--eviction-policy` of all nodes.
    #[must_use]
    pub fn eviction_policy(&self) -> EvictionPolicy {
        self.store().policy()
    }

    /// The replication factor (`--copies`).
    #[must_use]
    pub fn copies(&self) -> u8 {
        self.config.copies.get()
    }

    /// Returns the current values of this node's gauges.
    #[must_use]
    pub fn readings(&self) -> NodeSnapshot {
        self.replicas.record_statistics();
        let store = self.store();
        let ring = self.ring();
        let placement = self.replicas.placement();

        NodeSnapshot {
            joined: self.lifecycle().is_admitted().into(),
            ready: self.why_not_ready().is_empty().into(),
            lifelines: self.lifelines.count(),
            excluded_members: self.membership.health().excluded().len(),
            entries: store.len(),
            bytes: store.bytes(),
            bytes_max: store.bytes_max(),
            copies: self.copies().into(),
            quorum: self.lifecycle().quorum().configured,
            below_quorum: (!self.lifecycle().has_quorum()).into(),
            zones: ring.zone_count(),
            single_zone_slots: ring.single_zone_slot_count(),
            under_replicated_slots: placement.moving,
            out_of_sync_slots: placement.missing,
            repair_waiting_slots: self.replicas.waiting_slots(),
            ring: Some(ring.fingerprint()),
            peers: self
                .members()
                .peers()
                .map(|peer| self.membership.peer_reading(&peer.node_id))
                .collect(),
            ..NodeSnapshot::default()
        }
    }
}
