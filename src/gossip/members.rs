//! The membership view: the known nodes, their addresses and their status.
//!
//! The failure detector (SWIM; Das, Gupta and Motivala 2002) supplies the set of active members.
//! This module compares successive snapshots of that set and reports the changes. Dead members stay
//! in the view for [`Members::DEAD_VISIBLE_MS`]. Invariant: each node ID appears only once in the
//! view, even if several processes use the same ID.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use shoal_types::{NodeId, UnixMs, UptimeMs, Zone};

use crate::Identity;

/// A member's status, as reported by the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The member responds to probes.
    Healthy,
    /// The member missed a probe but still owns its slots.
    Suspect,
    /// The member was declared dead and owns no hash slots. It stays in the member list for a
    /// limited time.
    Unhealthy,
}

impl Status {
    /// Returns the status name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Status::Healthy => "healthy",
            Status::Suspect => "suspect",
            Status::Unhealthy => "unhealthy",
        }
    }
}

/// A cluster member, as seen by this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node ID, which determines the member's slots in the ring.
    pub node_id: NodeId,
    /// The member's TCP and UDP address.
    pub address: SocketAddr,
    /// The member's zone. It can change only with the boot ID.
    pub zone: Zone,
    /// The boot ID, which distinguishes successive processes at the same address. Boot IDs are
    /// ordered by start time.
    pub boot_id: u64,
    /// The member's current status.
    pub status: Status,
    /// When the member's status last changed, in milliseconds since the local node started.
    pub since: UptimeMs,
}

impl Member {
    /// Returns when the member's process started, by its own clock.
    #[must_use]
    pub fn started_at(&self) -> UnixMs {
        UnixMs(self.boot_id >> 16)
    }
}

/// A member that the failure detector considers alive or suspect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveMember {
    /// The member's node ID.
    pub node_id: NodeId,
    /// The member's address.
    pub address: SocketAddr,
    /// The member's zone.
    pub zone: Zone,
    /// The boot ID of the member's process.
    pub boot_id: u64,
    /// Whether the member is suspected of having failed.
    pub suspect: bool,
    /// Whether the member is leaving and handing off its records.
    pub is_leaving: bool,
}

/// Why the failure detector no longer lists a member as alive or suspect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The member left the cluster.
    Left,
    /// The member was declared dead.
    Dead,
    /// The member was reported dead, but still responds over TCP. It keeps its previous status for
    /// a grace period.
    Unconfirmed,
}

/// A change in a member's state between two successive membership snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The member has joined, or has returned after being declared dead.
    Up,
    /// The member restarted with the same node ID, so its store is empty.
    Restarted,
    /// The member refuted a suspicion.
    Recovered,
    /// The member missed a probe.
    Suspected,
    /// The member was declared dead.
    Down,
    /// The member has left or started to leave, or an operator removed it.
    Left,
}

/// The membership view. It always includes the local node as healthy.
#[derive(Clone, Debug)]
pub struct Members {
    me: NodeId,
    leaving: BTreeMap<NodeId, ActiveMember>,
    members: BTreeMap<NodeId, Member>,
}

impl Members {
    /// How long a dead member stays in the membership view.
    pub const DEAD_VISIBLE_MS: u64 = 10 * 60 * 1000;

    /// Creates a view that contains only the local node.
    #[must_use]
    pub fn new(identity: &Identity, now: UptimeMs) -> Members {
        let (
            zone,
            Identity {
                node_id: me,
                address,
                boot_id,
                ..
            },
        ) = (identity.effective_zone(), identity.clone());
        let own = Member {
            node_id: me.clone(),
            address,
            zone,
            boot_id,
            status: Status::Healthy,
            since: now,
        };
        Members {
            members: BTreeMap::from([(me.clone(), own)]),
            leaving: BTreeMap::new(),
            me,
        }
    }

    /// Returns the local node's ID.
    #[must_use]
    pub fn me(&self) -> &NodeId {
        &self.me
    }

    /// Returns all members in the view, including dead ones, ordered by node ID.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Returns the healthy and suspect members.
    pub fn live(&self) -> impl Iterator<Item = &Member> {
        self.iter()
            .filter(|member| member.status != Status::Unhealthy)
    }

    /// Returns whether a live member has this ID and this address.
    #[must_use]
    pub fn has_live(&self, node_id: &NodeId, address: SocketAddr) -> bool {
        self.live()
            .any(|member| member.node_id == *node_id && member.address == address)
    }

    /// Returns whether any member is listed as dead.
    pub fn has_dead(&self) -> bool {
        self.iter().any(|member| member.status == Status::Unhealthy)
    }

    /// Returns the live members other than this node.
    pub fn peers(&self) -> impl Iterator<Item = &Member> {
        self.live().filter(|member| member.node_id != self.me)
    }

    /// Returns the nodes that are handing off their records before they exit. These nodes no longer
    /// count as members.
    #[must_use]
    pub fn leaving(&self) -> &BTreeMap<NodeId, ActiveMember> {
        &self.leaving
    }

    /// Looks up a member by node ID.
    #[must_use]
    pub fn get(&self, node_id: &NodeId) -> Option<&Member> {
        self.members.get(node_id)
    }

    /// Adds a member that the failure detector has not seen, or has forgotten, unless its ID is in use.
    pub fn add_unknown(&mut self, member: Member) {
        if !self.leaving.contains_key(&member.node_id) {
            self.members.entry(member.node_id.clone()).or_insert(member);
        }
    }

    /// Counts the members in the view by status.
    #[must_use]
    pub fn counts(&self) -> Counts {
        let count = |status| self.iter().filter(|member| member.status == status).count();
        let [healthy, suspect, unhealthy] =
            [Status::Healthy, Status::Suspect, Status::Unhealthy].map(count);
        Counts {
            healthy,
            suspect,
            unhealthy,
        }
    }

    /// Updates the view from `active`, a snapshot of all alive and suspect peers. Returns the
    /// changes since the previous snapshot.
    ///
    /// If a known member is missing from `active`, the `absence` callback supplies the reason. If
    /// two peers have the same node ID, the one that started first is kept, so that all nodes make
    /// the same choice.
    pub fn observe(
        &mut self,
        active: impl IntoIterator<Item = ActiveMember>,
        absence: impl FnMut(&Member) -> Absence,
        now: UptimeMs,
    ) -> Vec<(Change, Member)> {
        let mut seen: BTreeMap<NodeId, ActiveMember> = BTreeMap::new();
        self.leaving.clear();
        for peer in active {
            if peer.node_id == self.me {
                continue;
            }
            if peer.is_leaving {
                self.leaving.insert(peer.node_id.clone(), peer);
                continue;
            }
            if seen
                .get(&peer.node_id)
                .is_none_or(|existing| peer.boot_id < existing.boot_id)
            {
                seen.insert(peer.node_id.clone(), peer);
            }
        }

        let mut changes = Vec::new();
        self.update_missing(&seen, absence, now, &mut changes);
        for peer in seen.into_values() {
            self.update_active(peer, now, &mut changes);
        }
        changes
    }

    fn update_missing(
        &mut self,
        seen: &BTreeMap<NodeId, ActiveMember>,
        mut absence: impl FnMut(&Member) -> Absence,
        now: UptimeMs,
        changes: &mut Vec<(Change, Member)>,
    ) {
        let (me, leaving) = (&self.me, &self.leaving);
        self.members.retain(|node_id, member| {
            if node_id == me || seen.contains_key(node_id) {
                return true;
            }

            let absence = if leaving.contains_key(node_id) {
                Absence::Left
            } else {
                absence(member)
            };
            match absence {
                Absence::Left => {
                    changes.push((Change::Left, member.clone()));
                    return false;
                }
                Absence::Unconfirmed => return true,
                Absence::Dead => {}
            }

            if member.status != Status::Unhealthy {
                member.status = Status::Unhealthy;
                member.since = now;
                changes.push((Change::Down, member.clone()));
            }
            now.since(member.since) < Self::DEAD_VISIBLE_MS
        });
    }

    fn update_active(
        &mut self,
        seen: ActiveMember,
        now: UptimeMs,
        changes: &mut Vec<(Change, Member)>,
    ) {
        let status = if seen.suspect {
            Status::Suspect
        } else {
            Status::Healthy
        };
        let fresh = Member {
            node_id: seen.node_id.clone(),
            address: seen.address,
            zone: seen.zone,
            boot_id: seen.boot_id,
            status,
            since: now,
        };

        let change = match self.members.get(&seen.node_id) {
            None => Change::Up,
            Some(known) if known.boot_id != seen.boot_id => Change::Restarted,
            Some(known) if known.status == Status::Unhealthy => Change::Up,
            Some(known) if known.status == status && known.address == seen.address => return,
            Some(_) if seen.suspect => Change::Suspected,
            Some(_) => Change::Recovered,
        };
        changes.push((change, fresh.clone()));
        self.members.insert(seen.node_id, fresh);
    }
}

/// Member counts by status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of members that respond to probes.
    pub healthy: usize,
    /// The number of suspect members.
    pub suspect: usize,
    /// The number of dead members that are still in the membership view.
    pub unhealthy: usize,
}

impl Counts {
    /// Returns the total number of members, including dead ones.
    #[must_use]
    pub fn total(self) -> usize {
        self.healthy + self.suspect + self.unhealthy
    }
}

#[cfg(test)]
mod tests;
