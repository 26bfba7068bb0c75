//! Watches the membership view, rebuilds the ring after each change, and publishes membership events.
//!
//! Gossip maintains the view, and this module only reads it. Invariant: a member that `reachability` has
//! excluded from the ring is never assigned a slot.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::events::EventPayload;
use super::health::Contact;
use crate::gossip::{Change, GossipEvent, Member, Members, Status};
use crate::node::leases::granted::Leases;
use crate::node::leases::placement::{Addresses, Placement};
use crate::node::leases::synced_at::LastContact;
use crate::node::{Node, Readiness, rfc3339};
use crate::ring::{Fingerprint, Ring};
use crate::types::{NodeId, Slot, Zone};

/// The minimum delay between a membership change and the ring rebuild. The delay lets one rebuild cover a
/// burst of changes, for example when a network partition heals.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// The minimum interval between ring rebuilds, as a multiple of the last rebuild's duration. Rebuilds take
/// longer on an overloaded node, so an overloaded node rebuilds its ring less often.
const DEBOUNCE_FACTOR: u32 = 10;
/// Caps the interval computed from `DEBOUNCE_FACTOR`. Without the cap, a 5 s process pause during a rebuild
/// would delay the next rebuild by 50 s.
const DEBOUNCE_MAX: Duration = Duration::from_secs(1);

/// Rebuilds the ring whenever the membership view changes.
pub(crate) async fn watch_view(node: Node) {
    let (mut view, mut excluded) = (node.lifecycle.view.clone(), node.health.excluded.subscribe());
    loop {
        let (started, members) = (Instant::now(), view.borrow_and_update().clone());
        excluded.mark_unchanged();
        apply_view(&node, &members);
        update_member_metrics(&node, &members);
        node.observe_quorum();
        // The earliest time for the next rebuild. The interval counts from the end of this rebuild, so time
        // spent waiting for the next membership change counts toward it.
        let earliest = Instant::now() + (DEBOUNCE_FACTOR * started.elapsed()).min(DEBOUNCE_MAX);
        let is_open = tokio::select! {
            biased;
            changed = view.changed() => changed.is_ok(),
            // `changed` cannot fail, because `node` keeps the channel's sender alive.
            _ = excluded.changed() => true,
        };
        if !is_open {
            return;
        }
        sleep_until(earliest.max(Instant::now() + DEBOUNCE)).await;
    }
}

fn apply_view(node: &Node, members: &Members) {
    let (excluded, previous) = (node.health.excluded(), node.ownership.placement_full());
    let address = |member: &Member| (member.node_id.clone(), member.address);
    let staying = members.live().filter(|member| !node.lifecycle.is_leaving() || member.node_id != node.id);
    let (excluded_members, owners): (Vec<_>, Vec<_>) =
        staying.partition(|member| excluded.contains(&member.node_id));
    let zones = owners.iter().map(|member| (member.node_id.clone(), member.zone.clone())).collect();
    let owners: Addresses = owners.into_iter().map(address).collect();
    // Leaving and excluded nodes own no slots, but may still have records to hand off.
    let mut departed = members.leaving().clone();
    departed.extend(excluded_members.into_iter().map(address));
    departed.retain(|member, address| {
        *member != node.id
            && !owners.contains_key(member)
            && !owners.values().any(|owner_address| owner_address == address)
    });
    install(node, members, &zones, owners.into_iter().chain(departed).collect());
    node.local.full_replicas.update(&node.ring());
    close_unused_links(node, &previous);
}

/// Closes unused peer connections. A connection stays open if the peer is in the ring, is still handing off
/// records, or is joining and has a call in flight.
fn close_unused_links(node: &Node, previous: &Placement) {
    let addresses_of = |placement: &Placement| placement.addresses.values().copied().collect::<BTreeSet<_>>();
    let (used, previous) = (addresses_of(&node.ownership.placement()), addresses_of(previous));
    let is_used = |address: &_, is_called| used.contains(address) || is_called && !previous.contains(address);
    node.links.retain(is_used);
}

/// Switches to the ring of the members in `zones`, unless it is current and all `addresses` are known.
fn install(node: &Node, members: &Members, zones: &BTreeMap<NodeId, Zone>, addresses: Addresses) {
    let old = node.ownership.placement_full();
    let is_known = |(member, address)| old.addresses.get(member) == Some(address);
    if old.ring.is_built_from(zones) && addresses.iter().all(is_known) {
        return;
    }
    // This code runs in a background task, so it does not block requests. Building a ring of 100 members
    // takes at most a few milliseconds.
    let ring = Ring::with_zones(zones, node.config.copies);
    let new = Arc::new(Placement::new(&node.id, ring, addresses, node.clock.uptime_ms()));
    // Reset the last-contact time of each new member. Otherwise, a member that rejoins after an outage would
    // still look unresponsive. This node would then serve requests under the new ring without waiting to
    // learn which of that member's writes it has missed.
    let was_member = |member, address| old.is_member(member) && old.addresses.get(member) == Some(&address);
    for (member, address) in new.others().filter(|(member, _)| new.is_member(member)) {
        if !was_member(member, address) {
            node.links.record_contact(address);
        }
    }
    let payload = ring_changed_event(&old.ring, &new.ring);
    let publish = || payload.into_iter().for_each(|payload| node.publish("ring_changed", payload));
    let last_contact = |member: &NodeId| {
        let boot_id = members.get(member).filter(|_| *member != node.id)?.boot_id;
        Some(LastContact { boot_id, at: node.health.contact(member).seen_at.unwrap_or_default() })
    };
    node.ownership.change_ring(&node.local.store, &new, node.lifecycle.is_admitted(), &last_contact, publish);
    node.refresh_placement(&new);
}

/// Logs a ring change and returns the event to publish. Returns `None` if both rings have the same
/// fingerprint, for example because only a member's address changed.
fn ring_changed_event(old: &Ring, new: &Ring) -> Option<EventPayload> {
    let (ring, previous, members) = (new.fingerprint(), old.fingerprint(), new.members().len());
    (ring != previous).then(|| {
        let slots_moved = Slot::all().filter(|slot| old.primary(*slot) != new.primary(*slot)).count();
        info!(%ring, members, slots_moved, "ring changed");
        EventPayload::RingChanged { ring, previous, members, slots_moved }
    })
}

fn update_member_metrics(node: &Node, members: &Members) {
    for status in [Status::Healthy, Status::Suspect, Status::Unhealthy] {
        let count = members.iter().filter(|member| member.status == status).count();
        node.metrics.set_members(status.as_str(), count);
    }
}

/// Turns gossip events into cluster events and log lines.
pub(crate) async fn watch_events(node: Node, mut events: broadcast::Receiver<GossipEvent>) {
    // The end of the last stall that was long enough for the others to declare this node dead.
    let mut stalled_until = None;
    loop {
        match events.recv().await {
            Ok(GossipEvent::Member(change, member)) => publish_member_change(&node, change, &member),
            Ok(GossipEvent::Renewed) => {
                warn!("this node was declared dead by its peers and has rejoined");
                let now = node.clock.uptime_ms();
                node.ownership
                    .record_resume(now, stalled_until.is_some_and(|at| now.since(at) <= Leases::LEASE_MS));
                node.mark_all_out_of_sync();
            }
            Ok(GossipEvent::Stalled(stalled_for)) => {
                warn!(stalled_ms = stalled_for.as_millis() as u64, "process stalled");
                if stalled_for >= node.config.detection_timeout / 2 {
                    stalled_until = Some(node.clock.uptime_ms());
                }
            }
            Ok(GossipEvent::IdConflict(other)) => {
                let node = node.clone();
                crate::runtime::spawn(async move { super::join::check_duplicate_id(&node, other).await });
            }
            Ok(GossipEvent::Incompatible(address)) => node.lifecycle.admission.record_incompatible(address),
            Ok(GossipEvent::UdpLost) => {
                warn!(address = %node.address, hint = "TCP is working; check that the firewall allows UDP and that the node clocks are in sync", "no UDP responses from any member; failure detection is suspended");
            }
            Ok(GossipEvent::UdpRestored) => info!("UDP responses resumed"),
            Ok(GossipEvent::Silent(address)) => {
                if node.log_limiter.should_log("udp silent") {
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
            Err(broadcast::error::RecvError::Lagged(missed)) => warn!(missed, "membership events dropped"),
            Err(broadcast::error::RecvError::Closed) => return,
        }
    }
}

fn publish_member_change(node: &Node, change: Change, member: &Member) {
    if matches!(change, Change::Up | Change::Restarted) {
        node.links.reset_backoff(member.address);
        node.health.record_up(&member.node_id, node.clock.uptime_ms());
    }
    let (kind, detail) = match change {
        Change::Up => ("member_up", None),
        Change::Restarted => ("member_up", Some("restarted")),
        Change::Recovered => ("member_up", Some("no longer suspect")),
        Change::Suspected => ("member_suspect", None),
        Change::Down => ("member_down", None),
        Change::Left => ("member_left", None),
    };
    let status = if change == Change::Left { "left" } else { member.status.as_str() };
    let (message, address) = (kind.replace('_', " "), member.address);
    if change == Change::Down {
        warn!(member = %member.node_id, %address, detail, "{message}");
    } else {
        info!(member = %member.node_id, %address, detail, "{message}");
    }
    node.publish(kind, EventPayload::Member { node_id: member.node_id.clone(), address, status, detail });
}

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
    /// The readiness that the member last reported. `None` if the member is dead or has not reported its
    /// readiness yet.
    readiness: Option<Readiness>,
    unreachable_from: BTreeSet<NodeId>,
}

impl Node {
    /// Returns the live members that can reach `member`, meaning that they have not reported it as
    /// unreachable.
    #[must_use]
    pub fn reachable_from(&self, member: &Member) -> BTreeSet<NodeId> {
        let unreachable_from = self.reachability.lock().reporters_of(&member.node_id, self.clock.uptime_ms());
        let members = self.members();
        let others =
            members.live().filter(|_| member.status != Status::Unhealthy).map(|other| &other.node_id);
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
                ring: Some(self.ring().fingerprint()),
                readiness: Some(self.lifecycle.readiness()),
                ..Contact::default()
            }
        } else {
            self.health.contact(&member.node_id)
        };
        // `last_seen` is normally the time of the last direct contact. Use the time of the member's last
        // status change instead in two cases:
        // - There has been no direct contact.
        // - The member is healthy, and became healthy after the last direct contact.
        let use_gossip_time = member.status == Status::Healthy || contact.seen_at.is_none();
        let seen_at = contact.seen_at.max(use_gossip_time.then_some(member.since)).unwrap_or_default();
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
            slots: self.ring().primary_slot_count(&member.node_id),
            excluded: self.health.excluded().contains(&member.node_id),
            ring: contact.ring,
            readiness: contact.readiness.filter(|_| member.status != Status::Unhealthy),
            unreachable_from: self.reachability.lock().reporters_of(&member.node_id, self.clock.uptime_ms()),
        }
    }
}
