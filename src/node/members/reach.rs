//! Finds the members that cannot be called over TCP, and by which members. Calls them through a relay, or takes them out of
//! the ring.
//!
//! Gossip may pass where connections do not. If only one of two nodes can connect to the other, it opens connections for both. If
//! neither can, they call each other through a relay: a member that can call both (see [`crate::link`]). After [`ACCUSED_AFTER`]
//! this node *accuses* the member in every frame of the lease exchange. It stops when it has reached the member for a while again,
//! and that takes longer each time. A member that has such a fault with more than half of the other members is *set apart*: it owns
//! no slot in any ring, and hands over its records like a node that leaves. If the faults divide the cluster, each side sets the
//! other apart, as in a split of the whole network. When the smaller side reaches the other one again, it hands over what it wrote.
//! Invariants: all nodes that can call each other, directly or through others, set the same members apart. The word of one node sets
//! no member apart that the others hear.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::events::News;
use super::health::{Health, Peer};
use super::mtu_check;
use crate::link::SILENCE;
use crate::model::{Leases, Member, NodeId, Status, UptimeMs, splitmix};
use crate::node::Node;
use crate::node::leases::placement::Placement;
use crate::node::message::Request;
use crate::runtime::{spawn, spawn_critical};

/// A member that has not answered over a connection for this long is called through a relay.
const DETOUR_AFTER: Duration = crate::node::leases::lease::UNHEARD_FOR;
/// For how long a member cannot be called before this node accuses it: the fifth beat after its last answer. That answer may come
/// one beat after the fault, and the ring changes one beat after the accusation. A conditional write waits for all this, and has 2 s.
const ACCUSED_AFTER: Duration = Duration::from_millis(900);
/// A member that lapses again and again for this long counts as silent, though answers arrive.
const SLOW_AFTER: Duration = Duration::from_millis(2500);
/// How long after a stall of this process the silence of others counts again.
const SETTLED_AFTER: Duration = Duration::from_secs(1);
/// For how long an accused member has to be reached again before this node takes that back. The time doubles with each
/// accusation, from the first value up to the second.
const CLEARED_AFTER: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(300)];
/// After this long without a fault, a member starts with the shorter time again.
const FORGIVEN_AFTER: Duration = Duration::from_secs(3600);
/// How long a statement of another member about its reach is valid.
const SAID_FOR: Duration = Duration::from_secs(1);
/// Time between two attempts to reach a member without the relay.
const PROBE_PERIOD: Duration = Duration::from_millis(500);

/// The state of this node's connections to one member.
#[derive(Debug, Default)]
pub(crate) struct Path {
    boot: u64,
    /// Since when this node reaches the member; none while it does not.
    reached_since: Option<UptimeMs>,
    is_accused: bool,
    /// How often the member was accused.
    accusations: u32,
    probed_at: UptimeMs,
}

/// A member that the sending node does not reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unreached {
    /// Its [`NodeId::hash64`]: an overloaded cluster has long lists.
    pub member: u64,
    /// The member has been out of reach for a while, or was until lately.
    pub is_accused: bool,
}

/// The last statements of one member.
#[derive(Debug, Default)]
pub(crate) struct Said {
    unreached: Vec<Unreached>,
    /// When they came; none if there are none.
    at: Option<UptimeMs>,
}

impl Health {
    /// Notes which members a member cannot reach.
    pub(crate) fn hear(&self, member: &NodeId, unreached: &[Unreached], now: UptimeMs) {
        self.change(member, |Peer { said, .. }| {
            said.at = Some(now);
            if said.unreached != unreached {
                said.unreached = unreached.to_vec();
            }
        });
    }

    /// Whether anything has arrived from the member lately, though it may get nothing of this node.
    pub(crate) fn has_heard(&self, member: &NodeId, now: UptimeMs) -> bool {
        self.look(member, |peer| peer.said.age(now) <= DETOUR_AFTER)
    }

    /// The members that cannot reach another one, or that another one cannot reach. While this node accuses a member, these are all
    /// members, because each of them counts the accusations.
    pub(crate) fn disputed(&self, now: UptimeMs) -> BTreeSet<NodeId> {
        let (accuses, rows) = (self.unreached.load().iter().any(|one| one.is_accused), self.members.lock());
        let said = rows.values().filter(|peer| peer.said.holds(now)).flat_map(|peer| &peer.said.unreached);
        let named: BTreeSet<u64> = said.map(|one| one.member).collect();
        let is_disputed = |(member, peer): &(&NodeId, &Peer)| {
            accuses || !peer.said.unreached.is_empty() || named.contains(&member.hash64())
        };
        rows.iter().filter(is_disputed).map(|(member, _)| member.clone()).collect()
    }

    /// A relay to the member `to`: one of the `reached` members that can call it.
    fn relay(&self, to: &NodeId, reached: &[&NodeId], now: UptimeMs) -> Option<NodeId> {
        let hash = to.hash64();
        let says = |said: &Said| said.holds(now) && !said.unreached.iter().any(|one| one.member == hash);
        let reaches = |member: &&NodeId| self.look(member, |peer| says(&peer.said));
        let score = |member: &&NodeId| splitmix::mix(hash ^ member.hash64().rotate_left(1));
        reached.iter().copied().filter(|member| *member != to).filter(reaches).max_by_key(score).cloned()
    }
}

impl Said {
    fn holds(&self, now: UptimeMs) -> bool {
        self.age(now) <= SAID_FOR
    }

    fn age(&self, now: UptimeMs) -> Duration {
        self.at.map_or(Duration::MAX, |at| Duration::from_millis(now.since(at)))
    }
}

impl Path {
    /// Notes for how long the process `boot` of a member has not answered. True if this accuses the member or clears it.
    fn look(&mut self, boot: u64, silent_for: Duration, may_accuse: bool, now: UptimeMs) -> bool {
        if self.boot != boot {
            *self = Path { boot, ..Path::default() };
        }
        if silent_for < DETOUR_AFTER {
            let since = *self.reached_since.get_or_insert(now);
            let clears = self.is_accused && now >= since + self.cleared_after().as_millis() as u64;
            self.is_accused &= !clears;
            if !self.is_accused && now >= since + FORGIVEN_AFTER.as_millis() as u64 {
                self.accusations = 0;
            }
            return clears;
        }
        self.reached_since = None;
        let accuses = may_accuse && !self.is_accused && silent_for >= ACCUSED_AFTER;
        if accuses {
            (self.is_accused, self.accusations) = (true, self.accusations + 1);
        }
        accuses
    }

    fn cleared_after(&self) -> Duration {
        let doublings = self.accusations.saturating_sub(1).min(10);
        (CLEARED_AFTER[0] * 2_u32.pow(doublings)).min(CLEARED_AFTER[1])
    }
}

/// The pairs of members with a fault: one of the two says that it cannot reach the other. Sorted, each pair in both orders.
fn faults<'a>(reports: impl Iterator<Item = (u64, &'a [Unreached])>) -> Vec<(u64, u64)> {
    let accused = |(member, unreached): (u64, &'a [Unreached])| {
        unreached.iter().filter(|one| one.is_accused).map(move |one| (member, one.member))
    };
    let pairs = reports.flat_map(accused).filter(|(one, other)| one != other);
    let mut faults: Vec<_> = pairs.flat_map(|(one, other)| [(one, other), (other, one)]).collect();
    faults.sort_unstable();
    faults.dedup();
    faults
}

/// The members that no chain of calls from this node reaches.
fn cut_off(me: u64, members: &BTreeSet<u64>, faults: &[(u64, u64)]) -> BTreeSet<u64> {
    let (mut far, mut reached) = (members.clone(), vec![me]);
    while let Some(from) = reached.pop() {
        let is_far = |to: &u64| faults.binary_search(&(from, *to)).is_ok();
        reached.extend(far.iter().filter(|to| !is_far(to)));
        far.retain(is_far);
    }
    far
}

/// The members that have a fault with more than half of the other members, and with at least two. Empty if those were half of
/// all members or more.
fn set_apart(members: &BTreeSet<u64>, faults: &[(u64, u64)]) -> BTreeSet<u64> {
    let is_apart = |of_one: &&[(u64, u64)]| {
        let faults = of_one.iter().filter(|(_, other)| members.contains(other)).count();
        faults >= 2 && 2 * faults > members.len() - 1
    };
    let by_member = faults.chunk_by(|one, next| one.0 == next.0).filter(is_apart);
    let apart: BTreeSet<u64> =
        by_member.map(|of_one| of_one[0].0).filter(|member| members.contains(member)).collect();
    if 2 * apart.len() < members.len() { apart } else { BTreeSet::new() }
}

/// The members, by whether this node can call them.
#[derive(Default)]
struct Survey<'a> {
    reached: Vec<&'a NodeId>,
    missing: Vec<(&'a NodeId, SocketAddr)>,
    /// What this node tells the others: the members that it cannot reach, or could not reach lately.
    unreached: Vec<Unreached>,
}

impl Node {
    /// Checks which members can be called, sets the relays, and works out which members are set apart. Runs on every beat,
    /// which has `asked` so many members.
    pub(crate) fn look_around(&self, placement: &Placement, asked: usize) {
        let now = self.uptime_ms();
        self.forget_non_members(placement, now);
        self.0.health.compare_clocks(now);
        let Survey { reached, missing, unreached } = self.survey(placement, asked, now);
        let (health, members) = (&self.0.health, self.members());
        let is_unheard = |member: &&Member| {
            member.status == Status::Suspect
                && unreached.iter().all(|one| one.member != member.node_id.hash64())
        };
        let unheard = members.peers().filter(is_unheard).count();
        self.0.metrics.unreached_members.set((unreached.len() + unheard) as i64);
        if **health.unreached.load() != unreached {
            health.unreached.store(Arc::new(unreached));
        }
        let detours = missing.into_iter().filter_map(|(member, address)| {
            let relay = health.relay(member, &reached, now)?;
            let at = *placement.addresses.get(&relay)?;
            Some((address, (relay, at)))
        });
        self.0.links.set_detours(detours.collect());
        let apart = self.members_apart(placement, now);
        if **health.apart.borrow() != apart {
            health.apart.send_replace(Arc::new(apart));
        }
    }

    /// Notes how long each member has not answered, and sorts the members by what follows.
    fn survey<'a>(&self, placement: &'a Placement, asked: usize, now: UptimeMs) -> Survey<'a> {
        let (view, links) = (self.members(), &self.0.links);
        // Silence while this process was stalled does not count. On an overloaded machine, the next stall comes soon.
        let settling = if self.woke_at() > UptimeMs(0) { SETTLED_AFTER } else { Duration::ZERO };
        let awake_for = Duration::from_millis(now.since(self.woke_at())).saturating_sub(settling);
        let mut survey = Survey::default();
        let mut members = self.0.health.members.lock();
        // Only the last answer counts here, so that a cut does not look like overload. Members of a new cluster have given none.
        let was_late = |peer: &Peer| peer.contact.round_trip.is_none_or(|time| time >= SILENCE);
        let behind = members.iter().filter(|(member, peer)| was_late(peer) && placement.is_member(member));
        links.note_late(behind.count());
        // If several members answer late, this node or the whole network is slow, not those members.
        let is_late =
            |address| links.lapsing_for(address).is_some() && links.silent_for(address) < DETOUR_AFTER;
        let late = placement.others().filter(|(_, address)| is_late(*address)).count();
        let may_judge = late <= (asked / 10).max(1);
        // An accusation needs a lapse after the others have recovered. The sync after a ring change makes healthy members late, too.
        let ring_age = Duration::from_millis(now.since(placement.since));
        let lapses_count_for = if may_judge { ring_age } else { ring_age.min(SLOW_AFTER) };
        for (member, address) in placement.others() {
            let known = view.get(member).filter(|known| known.address == address);
            if known.is_none() && placement.is_dismissed(member) {
                continue;
            }
            // A member that has left is not accused, and gossip decides about a suspect. Both may still need a relay.
            let may_accuse = may_judge && known.is_some_and(|known| known.status == Status::Healthy);
            let Peer { path, said, .. } = members.entry(member.clone()).or_default();
            let boot = known.map_or(path.boot, |known| known.boot);
            if path.boot != boot {
                // The earlier calls that failed went to another process, or to none.
                links.hear(address);
            }
            if !path.is_accused {
                links.forget_lapses(address, lapses_count_for);
            }
            let lapsing_for = links.lapsing_for(address).filter(|_| may_judge);
            let is_slow = lapsing_for >= Some(SLOW_AFTER);
            let silent_for = if is_slow { SLOW_AFTER } else { links.silent_for(address) }.min(awake_for);
            if path.look(boot, silent_for, may_accuse, now) {
                tell(self, member, address, (path.is_accused, is_slow));
            }
            if path.reached_since.is_some() {
                survey.reached.push(member);
            } else {
                survey.missing.push((member, address));
            }
            // A member that answers for a while and asks nothing, or accuses this node, can open no connection to this node.
            let answers_for = path.reached_since.map(|since| Duration::from_millis(now.since(since)));
            let accuses = said.unreached.iter().any(|one| one.is_accused && one.member == self.id().hash64());
            let is_mute = awake_for >= DETOUR_AFTER && links.counted(said.age(now)) > DETOUR_AFTER || accuses;
            let is_trial = lapsing_for.is_some() || path.is_accused && may_judge;
            if (is_trial || answers_for.is_none_or(|time| time >= DETOUR_AFTER && is_mute))
                && now >= path.probed_at + PROBE_PERIOD.as_millis() as u64
            {
                path.probed_at = now;
                self.probe(member.clone(), address, is_trial);
            }
            if path.reached_since.is_none() || path.is_accused {
                survey.unreached.push(Unreached { member: member.hash64(), is_accused: path.is_accused });
            }
        }
        survey
    }

    /// The members that are set apart, by what all members say. This node may be one of them.
    fn members_apart(&self, placement: &Placement, now: UptimeMs) -> BTreeSet<NodeId> {
        let (health, links, me) = (&self.0.health, &self.0.links, self.id().hash64());
        let (ours, rows) = (health.unreached.load(), health.members.lock());
        let valid = rows.iter().filter(|(_, peer)| peer.said.holds(now));
        let reports = valid.map(|(member, peer)| (member.hash64(), &*peer.said.unreached));
        let faults = faults(reports.chain([(me, &***ours)]));
        if faults.is_empty() {
            return BTreeSet::new();
        }
        // The other members do not count this node while it leaves, so it does not count itself either.
        let view = self.members();
        let live = view.live().map(|member| (member.node_id.hash64(), member));
        let live: BTreeMap<u64, &Member> =
            live.filter(|(member, _)| *member != me || !self.is_leaving()).collect();
        let members = live.keys().copied().collect();
        let mut apart = set_apart(&members, &faults);
        let is_silent = |member: &u64| {
            let address = live.get(member).and_then(|member| placement.addresses.get(&member.node_id));
            *member != me && address.is_none_or(|address| !links.has_heard(*address, ACCUSED_AFTER))
        };
        // No majority can call one another, or this node cannot call any member of it.
        if apart.is_empty() || apart.contains(&me) && members.difference(&apart).all(is_silent) {
            apart = cut_off(me, &members, &faults);
            apart.retain(is_silent);
        }
        apart.iter().filter_map(|member| live.get(member)).map(|member| member.node_id.clone()).collect()
    }

    /// Forgets nodes that are not members, once their statements are no longer valid. Otherwise their names would fill the memory.
    fn forget_non_members(&self, placement: &Placement, now: UptimeMs) {
        let (view, is_known) = (self.members(), |member: &NodeId| placement.addresses.contains_key(member));
        self.0.health.members.lock().retain(|member, peer| {
            if !is_known(member) {
                peer.path = Path::default();
            }
            is_known(member) || view.get(member).is_some() || peer.said.holds(now)
        });
    }

    /// The members that say they cannot reach this one.
    pub(crate) fn unreachable_from(&self, member: &NodeId) -> BTreeSet<NodeId> {
        let (hash, now, members) = (member.hash64(), self.uptime_ms(), self.0.health.members.lock());
        let says = |unreached: &[Unreached]| unreached.iter().any(|one| one.is_accused && one.member == hash);
        let others = members.iter().filter(|(_, peer)| peer.said.holds(now) && says(&peer.said.unreached));
        let me = says(&self.0.health.unreached.load()).then(|| self.id().clone());
        others.map(|(other, _)| other.clone()).chain(me).collect()
    }

    /// Tries to reach a member without the relay. Also opens connections for it, in case it cannot open any to this node. A `trial`
    /// asks again and again until the next one, and so notices each short lapse, and whether an accused member has recovered.
    fn probe(&self, member: NodeId, address: SocketAddr, is_trial: bool) {
        let (node, began) = (self.clone(), Instant::now());
        spawn_critical("probe", async move {
            let reaching = async {
                loop {
                    let asked_at = Instant::now();
                    let deadline = asked_at + Duration::from_millis(Leases::LEASE_MS);
                    // The result does not matter here: the link notes an answer where it arrives.
                    let _ = node.0.links.call_directly((&member, address), &Request::Ping, deadline).await;
                    if asked_at.elapsed() >= SILENCE {
                        node.0.links.lapse(address);
                    }
                    if !is_trial || began.elapsed() >= PROBE_PERIOD {
                        return;
                    }
                    sleep(SILENCE / 2).await;
                }
            };
            let being_reached = node.0.links.answer_for((&member, address).into(), Arc::new(node.clone()));
            tokio::join!(reaching, being_reached);
        });
    }
}

fn tell(node: &Node, member: &NodeId, address: SocketAddr, (is_accused, is_slow): (bool, bool)) {
    if is_accused {
        spawn(log_cause(member.clone(), address, is_slow));
    } else {
        info!(%member, "TCP to {address} gets answers again");
    }
    let kind = if is_accused { "member_unreachable" } else { "member_reachable" };
    node.publish(kind, News::Path { node_id: member.clone(), address, protocol: "tcp" });
}

/// Logs the likely reason why a member is reported as unreachable.
async fn log_cause(member: NodeId, address: SocketAddr, is_slow: bool) {
    if mtu_check::is_black_hole(address).await {
        warn!(%member, %address, cause = mtu_check::CAUSE, "full-size TCP packets are dropped");
    } else if is_slow {
        warn!(
            %member,
            "{address} has often answered too late for {} s: an overloaded machine, or a slow network? If most members say so, it owns no keys",
            SLOW_AFTER.as_secs_f64()
        );
    } else {
        let seconds = ACCUSED_AFTER.as_secs_f64();
        warn!(
            %member,
            "TCP to {address} has had no answer for {seconds} s, though UDP works: a firewall, or an expired certificate? \
             Another member that reaches it relays requests to it, if there is one"
        );
    }
}

#[cfg(test)]
mod tests;
