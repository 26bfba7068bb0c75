//! The membership view: which nodes there are, where, and how they are doing.
//!
//! It remembers members that were declared dead for [`Members::DEAD_VISIBLE_MS`] and compares one sighting with the next. It
//! detects no failure: gossip says which members are active (SWIM; Das, Gupta and Motivala 2002), the view says what changed.
//! Invariant: a node id stands in the view once, whatever identities the gossip layer holds for it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::key::NodeId;
use super::time::UptimeMs;

/// How a member is doing, in the words of the interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// Answers probes.
    Healthy,
    /// Missed a probe; still counted as an owner of its slots.
    Suspect,
    /// Declared dead; kept visible for a while, owns nothing.
    Unhealthy,
}

impl Status {
    /// The word that the interface uses.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Status::Healthy => "healthy",
            Status::Suspect => "suspect",
            Status::Unhealthy => "unhealthy",
        }
    }
}

/// One member as others see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its name, the ring's key.
    pub node_id: NodeId,
    /// Where it is, over TCP and UDP.
    pub address: SocketAddr,
    /// Tells one process from the next on the same address; ordered by start time.
    pub boot: u64,
    /// How it is doing.
    pub status: Status,
    /// When it took this status, in milliseconds of the uptime of the node whose view this is.
    pub since: UptimeMs,
}

/// A member that the failure detector counts as active now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    /// Its name.
    pub node_id: NodeId,
    /// Where it is.
    pub address: SocketAddr,
    /// Its process.
    pub boot: u64,
    /// Whether it is under suspicion.
    pub suspect: bool,
    /// Whether it leaves, and hands over what it holds.
    pub is_leaving: bool,
}

/// Why a member is no longer active.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// It has left.
    Left,
    /// It is dead.
    Dead,
    /// It keeps its former status: the news of its death is not believed yet.
    Doubtful,
}

/// What happened to a member between two sightings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// It was not known, or was dead.
    Up,
    /// It has the same name but is a new process: its memory is empty.
    Restarted,
    /// It refuted a suspicion.
    Recovered,
    /// It missed a probe.
    Suspected,
    /// It was declared dead.
    Down,
    /// It leaves, or was forgotten by command.
    Left,
}

/// The view. The node itself is in it, always healthy.
#[derive(Clone, Debug)]
pub struct Members {
    me: NodeId,
    leaving: BTreeMap<NodeId, SocketAddr>,
    members: BTreeMap<NodeId, Member>,
}

impl Members {
    /// How long a dead member stays visible.
    pub const DEAD_VISIBLE_MS: u64 = 10 * 60 * 1000;

    /// The view of a node that knows only itself.
    #[must_use]
    pub fn new(me: NodeId, address: SocketAddr, boot: u64, now: UptimeMs) -> Members {
        let own = Member { node_id: me.clone(), address, boot, status: Status::Healthy, since: now };
        Members { members: BTreeMap::from([(me.clone(), own)]), leaving: BTreeMap::new(), me }
    }

    /// The node whose view this is.
    #[must_use]
    pub fn me(&self) -> &NodeId {
        &self.me
    }

    /// Every visible member in order of its name, the dead ones too.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// The members that own slots: healthy and suspect ones.
    pub fn live(&self) -> impl Iterator<Item = &Member> {
        self.iter().filter(|member| member.status != Status::Unhealthy)
    }

    /// Live members other than this node.
    pub fn peers(&self) -> impl Iterator<Item = &Member> {
        self.live().filter(|member| member.node_id != self.me)
    }

    /// The nodes that have left and still hand over what they hold. They are no members.
    #[must_use]
    pub fn leaving(&self) -> &BTreeMap<NodeId, SocketAddr> {
        &self.leaving
    }

    /// One member by name.
    #[must_use]
    pub fn get(&self, node_id: &NodeId) -> Option<&Member> {
        self.members.get(node_id)
    }

    /// How many members are visible, and how many of them are healthy, suspect and dead.
    #[must_use]
    pub fn counts(&self) -> Counts {
        let count = |status| self.iter().filter(|member| member.status == status).count();
        let [healthy, suspect, unhealthy] = [Status::Healthy, Status::Suspect, Status::Unhealthy].map(count);
        Counts { healthy, suspect, unhealthy }
    }

    /// Takes the present sighting of all active peers and says what changed since the last one.
    ///
    /// `absence` says why a member is no longer active. If two identities have one node id, the older process counts, so that
    /// every node shows the same one.
    pub fn observe(
        &mut self,
        active: impl IntoIterator<Item = Seen>,
        absence: impl FnMut(&Member) -> Absence,
        now: UptimeMs,
    ) -> Vec<(Change, Member)> {
        let mut seen: BTreeMap<NodeId, Seen> = BTreeMap::new();
        self.leaving.clear();
        for one in active {
            if one.node_id == self.me {
                continue;
            }
            if one.is_leaving {
                self.leaving.insert(one.node_id, one.address);
                continue;
            }
            if seen.get(&one.node_id).is_none_or(|held| one.boot < held.boot) {
                seen.insert(one.node_id.clone(), one);
            }
        }
        let mut changes = Vec::new();
        self.bury_missing(&seen, absence, now, &mut changes);
        for one in seen.into_values() {
            self.meet(one, now, &mut changes);
        }
        changes
    }

    fn bury_missing(
        &mut self,
        seen: &BTreeMap<NodeId, Seen>,
        mut absence: impl FnMut(&Member) -> Absence,
        now: UptimeMs,
        changes: &mut Vec<(Change, Member)>,
    ) {
        let (me, leaving) = (&self.me, &self.leaving);
        self.members.retain(|node_id, member| {
            if node_id == me || seen.contains_key(node_id) {
                return true;
            }
            let absence = if leaving.contains_key(node_id) { Absence::Left } else { absence(member) };
            match absence {
                Absence::Left => {
                    changes.push((Change::Left, member.clone()));
                    return false;
                }
                Absence::Doubtful => return true,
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

    fn meet(&mut self, seen: Seen, now: UptimeMs, changes: &mut Vec<(Change, Member)>) {
        let status = if seen.suspect { Status::Suspect } else { Status::Healthy };
        let fresh = Member {
            node_id: seen.node_id.clone(),
            address: seen.address,
            boot: seen.boot,
            status,
            since: now,
        };
        let change = match self.members.get(&seen.node_id) {
            None => Change::Up,
            Some(known) if known.boot != seen.boot => Change::Restarted,
            Some(known) if known.status == Status::Unhealthy => Change::Up,
            Some(known) if known.status == status && known.address == seen.address => return,
            Some(_) if seen.suspect => Change::Suspected,
            Some(_) => Change::Recovered,
        };
        changes.push((change, fresh.clone()));
        self.members.insert(seen.node_id, fresh);
    }
}

/// Members by status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Answering probes.
    pub healthy: usize,
    /// Under suspicion.
    pub suspect: usize,
    /// Declared dead, still visible.
    pub unhealthy: usize,
}

impl Counts {
    /// All visible members.
    #[must_use]
    pub fn total(self) -> usize {
        self.healthy + self.suspect + self.unhealthy
    }
}

#[cfg(test)]
mod tests;
