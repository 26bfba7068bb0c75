//! Watches the member list, rebuilds the ring after each change, and publishes membership events.
//!
//! Gossip maintains the list, and this module only reads it. Invariant: a member that
//! `reachability` has excluded from the ring is never assigned a slot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::broadcast;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::events::EventPayload;
use super::{Addresses, Admission, Dependents, Membership, Readiness, Reply, Request, View};
use crate::gossip::{Change, GossipEvent, Member, Members, Status};
use crate::link::Carries;
use crate::replication::{self, Instance};
use crate::replication_driver::Peer;
use crate::ring::{Fingerprint, Ring};
use crate::types::{NodeId, Slot};

/// The minimum delay between a membership change and the ring rebuild. The delay lets one rebuild
/// cover a burst of changes, for example when a network partition heals.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// The minimum interval between ring rebuilds, as a multiple of the last rebuild's duration.
/// Rebuilds take longer on an overloaded node, so an overloaded node rebuilds its ring less often.
const DEBOUNCE_FACTOR: u32 = 10;
/// Caps the interval computed from `DEBOUNCE_FACTOR`. Without the cap, a 5 s process pause during a
/// rebuild would delay the next rebuild by 50 s.
const DEBOUNCE_MAX: Duration = Duration::from_secs(1);

/// What [`Dependents::change_view`] last got. That call visits every slot, and an overloaded
/// cluster has a stream of suspicions that change nothing for it.
#[derive(Default, PartialEq)]
struct Reported {
    nodes: Vec<(Peer, replication::Status)>,
    has_suspect: bool,
}

/// How far the shutdown of a member has come.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    /// It can take the slots of others.
    Running,
    /// It takes no slots: it is in its `--stop-delay`, loads its file, or is excluded.
    Stopping,
    /// It has left the ring.
    Left,
}

impl<M: Carries<Request, Reply>> Membership<M> {
    /// Builds the first ring at once, and rebuilds it whenever the member list changes.
    pub(crate) fn watch_members(
        self: Arc<Self>,
        dependents: impl Dependents,
    ) -> impl Future<Output = ()> {
        let mut reported = Reported::default();
        self.apply_members(&self.members(), &dependents, &mut reported);
        self.member_loop(dependents, reported)
    }

    async fn member_loop(self: Arc<Self>, dependents: impl Dependents, mut reported: Reported) {
        let (mut gossiped, mut excluded) = (
            self.lifecycle.members.clone(),
            self.health.excluded.subscribe(),
        );

        loop {
            let (started, members) = (Instant::now(), gossiped.borrow_and_update().clone());
            excluded.mark_unchanged();
            self.apply_members(&members, &dependents, &mut reported);
            self.update_member_metrics(&members);

            // The earliest time for the next rebuild. The interval counts from the end of this
            // rebuild, so time spent waiting for the next membership change counts toward it.
            let earliest = Instant::now() + (DEBOUNCE_FACTOR * started.elapsed()).min(DEBOUNCE_MAX);
            let is_open = tokio::select! {
                biased;
                changed = gossiped.changed() => changed.is_ok(),
                // `changed` cannot fail, because `self` keeps the channel's sender alive.
                _ = excluded.changed() => true,
            };
            if !is_open {
                return;
            }
            sleep_until(earliest.max(Instant::now() + DEBOUNCE * self.multiplier().timeouts()))
                .await;
        }
    }

    fn apply_members(
        &self,
        members: &Members,
        dependents: &impl Dependents,
        reported: &mut Reported,
    ) {
        let (excluded, previous) = (self.health.excluded(), self.view());
        let address = |member: &Member| (member.node_id.clone(), member.address);
        let staying = members
            .live()
            .filter(|member| !self.lifecycle.is_leaving() || member.node_id != self.id);
        let is_cluster_stopping = self.is_cluster_stopping(members, &previous.ring);
        let (excluded_members, owners): (Vec<_>, Vec<_>) =
            staying.partition(|member| is_cluster_stopping || excluded.contains(&member.node_id));
        let zones = owners
            .iter()
            .map(|member| (member.node_id.clone(), member.zone.clone()))
            .collect();
        let owners: Addresses = owners.into_iter().map(address).collect();

        // Leaving and excluded nodes own no slots, but may still have replicas to hand off.
        let mut departed: Addresses = members
            .leaving()
            .iter()
            .map(|(id, member)| (id.clone(), member.address))
            .collect();
        departed.extend(excluded_members.into_iter().map(address));
        departed.retain(|member, address| {
            *member != self.id
                && !owners.contains_key(member)
                && !owners
                    .values()
                    .any(|owner_address| owner_address == address)
        });

        // Building a ring of 100 members takes at most a few milliseconds.
        let ring = if previous.ring.is_built_from(&zones) {
            previous.ring.clone()
        } else {
            Arc::new(Ring::with_zones(&zones, self.config.copies))
        };

        let has_suspect = members
            .peers()
            .any(|member| member.status == Status::Suspect);
        let current = Reported {
            nodes: self.known_nodes(members, &ring, &excluded),
            has_suspect,
        };
        if current != *reported || !Arc::ptr_eq(&ring, &previous.ring) {
            dependents.change_view(current.nodes.clone(), &ring, has_suspect);
            let statuses = current.nodes.iter().map(|(_, status)| *status);
            self.lifecycle
                .update_quorum(|quorum| quorum.observe(statuses));
            *reported = current;
        }

        let addresses: Addresses = owners.into_iter().chain(departed).collect();
        if !Arc::ptr_eq(&ring, &previous.ring) || addresses != previous.addresses {
            self.install(
                &previous,
                View {
                    me: self.id.clone(),
                    ring,
                    addresses,
                },
            );
        }
        self.close_unused_links(&previous);
    }

    /// Returns whether this node stops together with the whole cluster; see [`stop_together`].
    fn is_cluster_stopping(&self, members: &Members, previous: &Ring) -> bool {
        if !self.lifecycle.is_stopping() {
            return false;
        }

        let own = if self.lifecycle.is_leaving() || previous.members().is_empty() {
            Stage::Left
        } else {
            Stage::Stopping
        };
        let peers = members.peers().map(|peer| self.stage_of(&peer.node_id));
        let exited = previous
            .members()
            .iter()
            .filter(|member| members.get(member).is_none());
        let departed = members.leaving().keys().chain(exited).map(|_| Stage::Left);
        stop_together(peers.chain(departed).chain([own]))
    }

    /// Returns whether each live peer has said that it is stopping.
    pub(crate) fn are_peers_stopping(&self) -> bool {
        let members = self.members();
        let mut peers = members.live().filter(|member| member.node_id != self.id);
        peers.all(|peer| self.health.contact(&peer.node_id).readiness == Some(Readiness::Stopping))
    }

    /// Returns the stage of a peer according to its heartbeats, which also arrive if the gossip about
    /// its leave is lost.
    fn stage_of(&self, peer: &NodeId) -> Stage {
        let contact = self.health.contact(peer);
        let is_stopping = contact.readiness == Some(Readiness::Stopping);
        if is_stopping && contact.ring == Some(Fingerprint::empty(self.config.copies)) {
            Stage::Left
        } else if is_stopping
            || contact.admission == Some(Admission::Restoring)
            || self.health.excluded().contains(peer)
        {
            Stage::Stopping
        } else {
            Stage::Running
        }
    }

    /// An excluded member counts as dead, so that elections stop waiting for it once it is silent.
    fn known_nodes(
        &self,
        members: &Members,
        ring: &Ring,
        excluded: &BTreeSet<NodeId>,
    ) -> Vec<(Peer, replication::Status)> {
        let peer = |id: &NodeId, boot_id, address| Peer {
            id: id.clone(),
            instance: Instance::new(id, boot_id),
            address,
        };
        let is_running = |id: &NodeId| {
            let is_live = |member: &Member| member.status != Status::Unhealthy;
            *id == self.id || members.get(id).is_some_and(is_live) && !excluded.contains(id)
        };
        let status = |id: &NodeId| {
            if ring.has_member(id) {
                replication::Status::Alive
            } else if is_running(id) {
                replication::Status::Leaving
            } else {
                replication::Status::Dead
            }
        };

        let mut nodes = BTreeMap::new();
        for Member {
            node_id,
            boot_id,
            address,
            ..
        } in members.iter()
        {
            nodes.insert(
                node_id,
                (peer(node_id, *boot_id, *address), status(node_id)),
            );
        }

        for (node_id, member) in members
            .leaving()
            .iter()
            .filter(|(node_id, _)| !ring.has_member(node_id))
        {
            nodes.insert(
                node_id,
                (
                    peer(node_id, member.boot_id, member.address),
                    replication::Status::Leaving,
                ),
            );
        }
        nodes.into_values().collect()
    }

    /// Closes unused peer connections. A connection stays open if the peer is in the ring, is still
    /// handing off slots, or is joining and has a call in flight.
    fn close_unused_links(&self, previous: &View) {
        let addresses_of = |view: &View| view.addresses.values().copied().collect::<BTreeSet<_>>();
        let (used, previous) = (addresses_of(&self.view()), addresses_of(previous));
        let is_used = |address: &_, is_called| {
            used.contains(address) || is_called && !previous.contains(address)
        };
        self.links.retain(is_used);
    }

    fn install(&self, old: &View, new: View) {
        // Otherwise, a member that rejoins after an outage would still look unresponsive.
        let was_member =
            |member, address| old.is_member(member) && old.addresses.get(member) == Some(&address);
        for (member, address) in new.others().filter(|(member, _)| new.is_member(member)) {
            if !was_member(member, address) {
                self.links.record_contact(address);
            }
        }
        let payload = ring_changed_event(&old.ring, &new.ring);
        self.view.store(Arc::new(new));
        self.view_changed.send_replace(());
        if let Some(payload) = payload {
            self.publish("ring_changed", payload);
        }
    }

    fn update_member_metrics(&self, members: &Members) {
        for status in [Status::Healthy, Status::Suspect, Status::Unhealthy] {
            let count = members
                .iter()
                .filter(|member| member.status == status)
                .count();
            self.metrics.set_members(status.as_str(), count);
        }
    }

    /// Turns gossip events into cluster events and log lines. Subscribes before the future is first
    /// polled.
    pub(crate) fn watch_events(
        self: Arc<Self>,
        dependents: impl Dependents,
    ) -> impl Future<Output = ()> {
        let events = self.lifecycle.gossip.events();
        self.event_loop(events, dependents)
    }

    async fn event_loop(
        self: Arc<Self>,
        mut events: broadcast::Receiver<GossipEvent>,
        dependents: impl Dependents,
    ) {
        loop {
            match events.recv().await {
                Ok(GossipEvent::Member(change, member)) => {
                    self.publish_member_change(change, &member);
                    if change == Change::Left && member.status == Status::Unhealthy {
                        dependents.remove_member(&member.node_id);
                    }
                }
                Ok(GossipEvent::Renewed) => {
                    warn!("this node was declared dead by a peer and has rejoined");
                }
                Ok(GossipEvent::Stalled(stalled_for)) => {
                    warn!(
                        stalled_ms = stalled_for.as_millis() as u64,
                        "process stalled"
                    );
                }
                Ok(GossipEvent::IdConflict(other)) => {
                    let this = self.clone();
                    crate::runtime::spawn(async move { this.check_duplicate_id(other).await });
                }
                Ok(GossipEvent::Incompatible(address)) => {
                    self.lifecycle.admission.record_incompatible(address);
                }
                Ok(GossipEvent::UdpLost) => {
                    warn!(address = %self.address, hint = "TCP is working; check that the firewall allows UDP and that the node clocks are in sync", "no UDP responses from any member; failure detection is suspended");
                }
                Ok(GossipEvent::UdpRestored) => info!("UDP responses resumed"),
                Ok(GossipEvent::Silent(address)) => {
                    if self.log_limiter.should_log("udp silent") {
                        warn!(
                            %address,
                            hint = "TCP is working; check that the firewall allows UDP and that the node clocks \
                                    are in sync",
                            "member is not responding over UDP; it remains suspect"
                        );
                    }
                }
                // Only the UDP path check uses this event.
                Ok(GossipEvent::Echoed { .. }) => {}
                Err(broadcast::error::RecvError::Lagged(missed)) => {
                    warn!(missed, "membership events dropped");
                }
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
    }

    fn publish_member_change(&self, change: Change, member: &Member) {
        if matches!(change, Change::Up | Change::Restarted) {
            self.links.reset_backoff(member.address);
            self.health
                .record_up(&member.node_id, self.clock.uptime_ms());
        }

        let (kind, detail) = match change {
            Change::Up => ("member_up", None),
            Change::Restarted => ("member_up", Some("restarted")),
            Change::Recovered => ("member_up", Some("no longer suspect")),
            Change::Suspected => ("member_suspect", None),
            Change::Down => ("member_down", None),
            Change::Left => ("member_left", None),
        };
        let status = if change == Change::Left {
            "left"
        } else {
            member.status.as_str()
        };

        let (message, address) = (kind.replace('_', " "), member.address);
        if change == Change::Down {
            warn!(member = %member.node_id, %address, detail, "{message}");
        } else {
            info!(member = %member.node_id, %address, detail, "{message}");
        }

        self.publish(
            kind,
            EventPayload::Member {
                node_id: member.node_id.clone(),
                address,
                status,
                detail,
            },
        );
    }
}

/// Returns whether one member has left the ring, and none can take its slots. The ring is then
/// empty, because a handoff would only evict entries at nodes that are about to stop too.
fn stop_together(members: impl IntoIterator<Item = Stage>) -> bool {
    let stages = Vec::from_iter(members);
    stages.contains(&Stage::Left) && !stages.contains(&Stage::Running)
}

/// Logs a ring change and returns the event to publish. Returns `None` if both rings have the same
/// fingerprint, for example because only a member's address changed.
fn ring_changed_event(old: &Ring, new: &Ring) -> Option<EventPayload> {
    let (ring, previous, members) = (new.fingerprint(), old.fingerprint(), new.members().len());
    if ring == previous {
        return None;
    }
    let slots_moved = Slot::all()
        .filter(|slot| old.primary(*slot) != new.primary(*slot))
        .count();
    info!(%ring, members, slots_moved, "ring changed");
    Some(EventPayload::RingChanged {
        ring,
        previous,
        members,
        slots_moved,
    })
}
