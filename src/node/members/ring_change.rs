//! Follows the membership view: rebuilds the ring after each change, and publishes events about members.
//!
//! Does not decide which nodes are members; gossip does. Invariant: a ring that is built here gives no slot to a member that
//! is set apart.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::events::News;
use super::health::Contact;
use crate::gossip::GossipEvent;
use crate::model::{Change, Fingerprint, Member, Members, NodeId, Ring, Slot, Status};
use crate::node::leases::placement::{Addresses, Placement};
use crate::node::{Node, Readiness, rfc3339};

/// Pause after a change of the view, so that changes within it lead to one new ring: a healing partition renews nearly every
/// identity at once.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// The pause takes this many times as long as the last change did, so an overloaded node changes its ring less often.
const PAUSED_FOR: u32 = 10;
/// The longest pause. The process may have been stopped during the last change, for any length of time.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long after a ring change former owners may still hold records that they have not handed over. A former owner that needs
/// longer keeps reporting slots as out of sync, and [`note_older`] looks at that too.
const HANDED_OVER_WITHIN: Duration = Duration::from_secs(60);

/// Rebuilds the ring after each change of the view.
pub(crate) async fn follow_view(node: Node) {
    let (mut view, mut apart) = (node.0.lifecycle.view.clone(), node.0.health.apart.subscribe());
    loop {
        let (began, members) = (Instant::now(), view.borrow_and_update().clone());
        apart.mark_unchanged();
        apply_view(&node, &members);
        count(&node, &members);
        node.observe_quorum();
        let pause = (PAUSED_FOR * began.elapsed()).clamp(DEBOUNCE, PAUSE_MAX);
        let goes_on = tokio::select! {
            biased;
            changed = view.changed() => changed.is_ok(),
            // This cannot fail: the sender is part of this node.
            _ = apart.changed() => true,
        };
        if !goes_on {
            return;
        }
        sleep(pause).await;
    }
}

fn apply_view(node: &Node, members: &Members) {
    let (apart, former) = (node.0.health.apart(), node.0.ownership.placement_full());
    let address = |member: &Member| (member.node_id.clone(), member.address);
    let staying = members.live().filter(|member| !node.is_leaving() || member.node_id != node.0.id);
    let (distant, owners): (Vec<_>, Vec<_>) = staying.partition(|member| apart.contains(&member.node_id));
    let owners: Addresses = owners.into_iter().map(address).collect();
    // These own nothing, and may still hold records that they have to hand over.
    let mut departed = members.leaving().clone();
    departed.extend(distant.into_iter().map(address));
    departed.retain(|member, address| {
        *member != node.0.id && !owners.contains_key(member) && !owners.values().any(|taken| taken == address)
    });
    install(node, &owners, &departed);
    // This comes after the ring change, which marks what a returning member may lack as out of sync.
    note_older(node);
    close_unused_links(node, &former);
}

/// Notes whether another node may hold older values than the owners do. Such a node is a member that is dead or set apart and
/// may come back, or a former owner that has not handed over its slots yet.
pub(crate) fn note_older(node: &Node) {
    let is_dead = node.members().iter().any(|member| member.status == Status::Unhealthy);
    let is_missing = is_dead || !node.0.health.apart().is_empty();
    let placement = node.0.ownership.placement();
    let is_new = node.uptime_ms() < placement.since + HANDED_OVER_WITHIN.as_millis() as u64;
    // Former owners report slots as out of sync until they have handed over everything.
    let is_handed_over = !is_new && placement.lacking_slots() == 0;
    node.update_sync(|state, _| state.out_of_sync.set_missing(is_missing || !is_handed_over));
}

/// Closes the links to nodes that the placement does not name. It still names a node that has left while that node hands over
/// records, and its answers may be under way. A node that is about to join is being called.
fn close_unused_links(node: &Node, former: &Placement) {
    let addresses_of = |placement: &Placement| placement.addresses.values().copied().collect::<BTreeSet<_>>();
    let (used, former) = (addresses_of(&node.0.ownership.placement()), addresses_of(former));
    let is_used = |address: &_, is_called| used.contains(address) || is_called && !former.contains(address);
    node.0.links.retain(is_used);
}

fn install(node: &Node, owners: &Addresses, departed: &Addresses) {
    let old = node.0.ownership.placement_full();
    if old.goes_by(owners, departed) {
        return;
    }
    // The ring takes at most some milliseconds to build for a hundred members. This task builds it, so no request waits.
    let new = Placement::new(&node.0.id, owners, departed, node.0.config.copies, node.uptime_ms());
    let new = Arc::new(new);
    // Calls to a newcomer may have failed before it joined. That silence must not excuse it from reporting what is out of
    // sync.
    let was_member = |member, address| old.is_member(member) && old.addresses.get(member) == Some(&address);
    for (member, address) in new.others().filter(|(member, _)| new.is_member(member)) {
        if !was_member(member, address) {
            node.0.links.hear(address);
        }
    }
    let news = ring_news(&old.ring, &new.ring);
    let tell = || news.into_iter().for_each(|news| node.publish("ring_changed", news));
    node.0.ownership.change_ring(&node.0.local, &new, tell);
    node.reconsider(&new);
}

/// None if the ring stays as it is, and only an address has changed.
fn ring_news(old: &Ring, new: &Ring) -> Option<News> {
    let (ring, previous, members) = (new.fingerprint(), old.fingerprint(), new.members().len());
    (ring != previous).then(|| {
        let slots_moved = Slot::all().filter(|slot| old.primary(*slot) != new.primary(*slot)).count();
        info!(%ring, members, slots_moved, "the ring changed");
        News::RingChanged { ring, previous, members, slots_moved }
    })
}

fn count(node: &Node, members: &Members) {
    for status in [Status::Healthy, Status::Suspect, Status::Unhealthy] {
        let count = members.iter().filter(|member| member.status == status).count();
        node.0.metrics.set_members(status.as_str(), count);
    }
}

/// Turns gossip's events into published events and log lines.
pub(crate) async fn follow_events(node: Node, mut events: broadcast::Receiver<GossipEvent>) {
    loop {
        match events.recv().await {
            Ok(GossipEvent::Member(change, member)) => tell(&node, change, &member),
            Ok(GossipEvent::Renewed) => {
                warn!("the others had declared this node dead; it is back");
                node.0.ownership.wake(node.uptime_ms());
                node.share_everything();
            }
            Ok(GossipEvent::Stalled(lateness)) => {
                warn!(milliseconds = lateness.as_millis() as u64, "this process did not run for a while");
            }
            Ok(GossipEvent::NameTaken(other)) => {
                let node = node.clone();
                crate::runtime::spawn(async move { super::join::check_name(&node, other).await });
            }
            Ok(GossipEvent::Incompatible(address)) => node.0.lifecycle.admission.note_incompatible(address),
            Ok(GossipEvent::Deaf) => warn!(
                "TCP works, UDP from this node, {}, gets no answer: a firewall, or a clock? The node suspects no member meanwhile",
                node.0.address
            ),
            Ok(GossipEvent::HearsAgain) => info!("UDP gets answers again"),
            Ok(GossipEvent::Unheard(address)) => {
                if node.0.complaints.is_due("unheard") {
                    warn!(
                        "TCP works, UDP to {address} gets no answer: a firewall, or a clock? It stays a member, as a suspect"
                    );
                }
            }
            // Only the task that tries a path needs this event.
            Ok(GossipEvent::Echoed { .. }) => {}
            Err(broadcast::error::RecvError::Lagged(missed)) => warn!(missed, "membership events were lost"),
            Err(broadcast::error::RecvError::Closed) => return,
        }
    }
}

fn tell(node: &Node, change: Change, member: &Member) {
    if matches!(change, Change::Up | Change::Restarted) {
        node.0.links.forgive(member.address);
        node.0.health.note_up(&member.node_id, node.uptime_ms());
    }
    let (kind, detail) = match change {
        Change::Up => ("member_up", None),
        Change::Restarted => ("member_up", Some("restarted")),
        Change::Recovered => ("member_up", Some("refuted the suspicion")),
        Change::Suspected => ("member_suspect", None),
        Change::Down => ("member_down", None),
        Change::Left => ("member_left", None),
    };
    let status = if change == Change::Left { "left" } else { member.status.as_str() };
    let (what, address) = (kind.replace('_', " "), member.address);
    if change == Change::Down {
        warn!(member = %member.node_id, %address, detail, "{what}");
    } else {
        info!(member = %member.node_id, %address, detail, "{what}");
    }
    node.publish(kind, News::Member { node_id: member.node_id.clone(), address, status, detail });
}

/// A member as this node sees it, serialised as the admin API shows it.
#[derive(Clone, Debug, Serialize)]
pub struct MemberView {
    node_id: NodeId,
    address: SocketAddr,
    status: &'static str,
    last_seen: String,
    /// Duration of the last round trip, in milliseconds.
    response_time: u64,
    rtt_us: u64,
    clock_offset_ms: Option<i64>,
    slots: usize,
    /// The ring that the member goes by, if it has said so.
    ring: Option<Fingerprint>,
    /// The readiness that the member last reported; none if it has not reported yet, or is dead.
    readiness: Option<Readiness>,
    unreachable_from: BTreeSet<NodeId>,
}

impl Node {
    /// The live members that can reach this one. The others have said that they cannot.
    #[must_use]
    pub fn reachable_from(&self, member: &Member) -> BTreeSet<NodeId> {
        let unreachable_from = self.unreachable_from(&member.node_id);
        let members = self.members();
        let others =
            members.live().filter(|_| member.status != Status::Unhealthy).map(|other| &other.node_id);
        others
            .filter(|other| **other != member.node_id && !unreachable_from.contains(*other))
            .cloned()
            .collect()
    }

    /// Describes a member as this node sees it.
    #[must_use]
    pub fn describe(&self, member: &Member) -> MemberView {
        let contact = if member.node_id == self.0.id {
            Contact {
                seen_at: Some(self.uptime_ms()),
                round_trip: Some(Duration::ZERO),
                ring: Some(self.ring().fingerprint()),
                readiness: Some(self.readiness()),
                ..Contact::default()
            }
        } else {
            self.0.health.contact(&member.node_id)
        };
        // News from gossip counts as a sighting, too. News of a suspicion or a death is none, so its time is used only if no
        // other time is known.
        let is_news = member.status == Status::Healthy || contact.seen_at.is_none();
        let seen_at = contact.seen_at.max(is_news.then_some(member.since)).unwrap_or_default();
        let round_trip = contact.round_trip.unwrap_or_default();
        MemberView {
            node_id: member.node_id.clone(),
            address: member.address,
            status: member.status.as_str(),
            last_seen: rfc3339(self.wall_at(seen_at)),
            response_time: round_trip.as_millis() as u64,
            rtt_us: round_trip.as_micros() as u64,
            clock_offset_ms: self.clock_offset_ms(&member.node_id),
            slots: self.ring().slots_of(&member.node_id),
            ring: contact.ring,
            readiness: contact.readiness.filter(|_| member.status != Status::Unhealthy),
            unreachable_from: self.unreachable_from(&member.node_id),
        }
    }
}
