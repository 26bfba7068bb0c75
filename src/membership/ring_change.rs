//! Publishes a changed ring and the events of gossip, and finds out whether the whole cluster stops.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::broadcast;
use tracing::{info, warn};

use super::events::EventPayload;
use super::{Admission, Dependents, Membership, Readiness, Reply, Request, View};
use crate::gossip::{Change, GossipEvent, Member, Members, Status};
use crate::link::Carries;
use crate::ring::{Fingerprint, Ring};
use crate::types::{NodeId, Slot};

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
    /// Returns whether this node stops together with the whole cluster; see [`stop_together`].
    pub(super) fn is_cluster_stopping(&self, members: &Members, previous: &Ring) -> bool {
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

    /// Closes unused peer connections. A connection stays open if the peer is in the ring, is still
    /// handing off slots, or is joining and has a call in flight.
    pub(super) fn close_unused_links(&self, previous: &View) {
        let addresses_of = |view: &View| view.addresses.values().copied().collect::<BTreeSet<_>>();
        let (used, previous) = (addresses_of(&self.view()), addresses_of(previous));
        let is_used = |address: &_, is_called| {
            used.contains(address) || is_called && !previous.contains(address)
        };
        self.links.retain(is_used);
    }

    pub(super) fn install(&self, old: &View, new: View) {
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

    pub(super) fn update_member_metrics(&self) {
        let members = self.listed_members();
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
