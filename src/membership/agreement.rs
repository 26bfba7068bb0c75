//! Connects gossip and the agreement on views. Gossip says what the next view should be, and the
//! installed view gives this node its ring, its admission and its quorum.
//!
//! Invariant: once this node is admitted, its ring has the active members of its view, unless the
//! whole cluster stops.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Addresses, Dependents, Membership, Readiness, Reply, Request, View};
use crate::gossip::{self, Members};
use crate::link::Carries;
use crate::replication::Instance;
use crate::replication::views::{Departure, Health, Input, Roster, Stage, Standing, Status};
use crate::replication_driver::Peer;
use crate::ring::Ring;
use crate::types::{NodeId, Zone};

/// The pause after following a change, as a multiple of the time that it took. So an overloaded node
/// follows several changes at once.
const DEBOUNCE_FACTOR: u32 = 10;
/// The limit of that pause. A stall of the process would otherwise count ten times.
const DEBOUNCE_MAX: Duration = Duration::from_secs(1);

/// What the control plane has last been told.
#[derive(Default)]
struct Reported {
    gossip: Vec<(Peer, Health)>,
    running: Vec<Peer>,
    is_leaving: bool,
}

impl<M: Carries<Request, Reply>> Membership<M> {
    /// Follows each change of the member list, and of this node's `status`.
    pub(crate) async fn follow_views(
        self: Arc<Self>,
        mut status: watch::Receiver<Status>,
        dependents: impl Dependents,
    ) {
        let mut gossiped = self.lifecycle.members.clone();
        let mut excluded = self.health.excluded.subscribe();
        let mut reported = Reported::default();

        loop {
            let started = Instant::now();
            let members = gossiped.borrow_and_update().clone();
            let current = status.borrow_and_update().clone();
            excluded.mark_unchanged();
            self.apply_status(&members, &current, &dependents, &mut reported);
            self.update_member_metrics();
            sleep((DEBOUNCE_FACTOR * started.elapsed()).min(DEBOUNCE_MAX)).await;

            let changed = tokio::select! {
                biased;
                changed = status.changed() => changed,
                changed = gossiped.changed() => changed,
                changed = excluded.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Returns whether heartbeats say that a peer is stopping, and that none stays. Returns `None` if
    /// this node has peers, but no heartbeat yet.
    pub(crate) fn is_joining_a_stop(&self) -> Option<bool> {
        let members = self.members();
        let peers = members.peers().map(|peer| &peer.node_id);
        let peers = Vec::from_iter(peers.chain(members.leaving().keys()));
        let readiness = |peer: &&NodeId| self.health.contact(peer).readiness;
        let reported = Vec::from_iter(peers.iter().filter_map(readiness));

        let is_stop =
            reported.contains(&Readiness::Stopping) && !reported.contains(&Readiness::Serving);
        (peers.is_empty() || !reported.is_empty()).then_some(is_stop)
    }

    fn apply_status(
        &self,
        members: &Members,
        status: &Status,
        dependents: &impl Dependents,
        reported: &mut Reported,
    ) {
        let previous = self.view();
        let gossip = self.contacts(members);
        let is_admitted = self.lifecycle.is_admitted() || status.may_serve;
        let roster = status.roster.as_deref();
        let running = self.running(&gossip, roster.filter(|_| is_admitted));
        *self.absent.lock() = absent(members, roster, self.address);
        self.dead.store(Arc::new(status.dead.clone()));

        // Without a view, the ring only says which nodes this one has found.
        let is_cluster_stopping = self.is_cluster_stopping(members, &previous.ring);
        let zones: BTreeMap<NodeId, &Zone> = match roster {
            _ if is_cluster_stopping => BTreeMap::new(),
            Some(roster) if is_admitted => roster
                .active()
                .map(|member| (member.id.clone(), &member.zone))
                .collect(),
            _ => members
                .live()
                .filter(|member| !self.lifecycle.is_leaving() || member.node_id != self.id)
                .map(|member| (member.node_id.clone(), &member.zone))
                .collect(),
        };
        let ring = if previous.ring.is_built_from(&zones) {
            previous.ring.clone()
        } else {
            Arc::new(Ring::with_zones(&zones, self.config.copies))
        };

        let others = running.iter().map(|peer| (peer.id.clone(), peer.address));
        let me = ring
            .has_member(&self.id)
            .then(|| (self.id.clone(), self.address));
        let addresses: Addresses = others.chain(me).collect();
        if !Arc::ptr_eq(&ring, &previous.ring) || addresses != previous.addresses {
            let me = self.id.clone();
            self.install(
                &previous,
                View {
                    me,
                    ring,
                    addresses,
                },
            );
        }
        self.close_unused_links(&previous);

        if running != reported.running {
            dependents.change_running(running.clone());
        }
        if gossip != reported.gossip {
            dependents.change_gossip(gossip.clone());
        }
        if self.lifecycle.is_leaving() && !is_cluster_stopping && !reported.is_leaving {
            dependents.tell(Input::Stage(Stage::Leaving));
            reported.is_leaving = true;
        }
        (reported.gossip, reported.running) = (gossip, running);

        self.update_standing(members, status, is_admitted);
    }

    fn update_standing(&self, members: &Members, status: &Status, is_admitted: bool) {
        let me = Instance::new(&self.id, self.boot_id);
        let others = status.roster.iter().flat_map(|roster| roster.members());
        let size = if is_admitted {
            1 + others.filter(|member| *member != me).count()
        } else {
            members.live().count()
        };

        self.lifecycle.update_quorum(|quorum| {
            quorum.size = size;
            quorum.missing.clone_from(&status.missing);
            quorum.has_majority = status.has_quorum || !is_admitted;
        });
        if is_admitted {
            self.lifecycle.admit();
        }
    }

    /// Returns what gossip says about the other nodes, in the order of their IDs.
    pub(super) fn contacts(&self, members: &Members) -> Vec<(Peer, Health)> {
        let excluded = self.health.excluded();
        let peer = |id: &NodeId, boot_id: u64, address: SocketAddr| Peer {
            id: id.clone(),
            instance: Instance::new(id, boot_id),
            address,
        };

        let mut nodes = BTreeMap::new();
        for (id, member) in members.leaving() {
            nodes.insert(
                id,
                (peer(id, member.boot_id, member.address), Health::Alive),
            );
        }
        for member in members.iter().filter(|member| member.node_id != self.id) {
            let id = &member.node_id;
            let health = match member.status {
                gossip::Status::Unhealthy if nodes.contains_key(id) => continue,
                gossip::Status::Unhealthy => Health::Dead,
                _ if excluded.contains(id) => Health::Excluded,
                _ => Health::Alive,
            };
            nodes.insert(id, (peer(id, member.boot_id, member.address), health));
        }
        nodes.into_values().collect()
    }

    /// Returns one process for each other node that gossip or the `roster` takes for running. A proof
    /// of a death comes seconds before gossip notices it.
    fn running(&self, gossip: &[(Peer, Health)], roster: Option<&Roster>) -> Vec<Peer> {
        let nodes = roster.into_iter().flat_map(Roster::nodes);
        let members = nodes.filter(|(_, standing)| standing.is_member());
        let members = members.map(|(member, _)| Peer::from(member));

        let has_ended = |peer: &Peer| {
            let standing = roster.and_then(|roster| roster.standing(peer.instance));
            standing == Some(Standing::Former(Departure::Dead))
        };
        let listed = gossip
            .iter()
            .filter(|(peer, health)| *health != Health::Dead && !has_ended(peer))
            .map(|(peer, _)| peer.clone());

        let others = members.chain(listed).filter(|peer| peer.id != self.id);
        let by_id = BTreeMap::from_iter(others.map(|peer| (peer.id.clone(), peer)));
        by_id.into_values().collect()
    }
}

/// Returns the addresses of the nodes that the `roster` expects back, and that gossip misses.
fn absent(members: &Members, roster: Option<&Roster>, own: SocketAddr) -> Vec<SocketAddr> {
    let nodes = roster.into_iter().flat_map(Roster::nodes);
    let expected = nodes.filter(|(_, standing)| !standing.is_final());
    let is_missed = |address: &SocketAddr| {
        *address != own
            && !members.live().any(|member| member.address == *address)
            && !members
                .leaving()
                .values()
                .any(|member| member.address == *address)
    };
    let addresses = expected.map(|(member, _)| member.address);
    addresses.filter(is_missed).collect()
}
