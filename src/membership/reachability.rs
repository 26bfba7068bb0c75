//! Decides which members are reachable over TCP, which ones need a relay, and which ones are
//! excluded from the ring.
//!
//! Gossip uses UDP, so it can work where TCP does not. If two nodes cannot connect to each other,
//! they use a third member as a relay (see [`crate::link`]).
//!
//! With each heartbeat, a node sends its *reachability report*: a list of the members that it
//! cannot reach directly. A short outage only puts a member on the list. After [`REPORT_AFTER`]
//! without a response, the node also sets `is_reported` on the entry. Only then does the link count
//! as failed, and the member as *reported as unreachable*.
//!
//! To dampen flapping, `is_reported` is cleared only after the member has stayed reachable for a
//! while.
//!
//! A member is excluded from the ring if its links to more than half of the other members have
//! failed. It then hands off its slots like a leaving node. If the failed links partition the
//! cluster, each side excludes the other.
//!
//! This is a state machine without I/O or a clock; [`super::probe`] drives it.
//!
//! Invariants:
//! - Nodes that can reach each other, directly or through relays, exclude the same members.
//! - A single node cannot cause the exclusion of a member that the other nodes still reach.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{SILENT_AFTER, View};
use crate::gossip::{Member, Members, Status};
use crate::types::{NodeId, UptimeMs, splitmix};

/// If a member sends nothing over its direct link for this long, requests to it go through a relay.
const RELAY_AFTER: Duration = SILENT_AFTER;
/// How long a member must be unresponsive before this node reports it as unreachable.
///
/// The value is chosen so that a failed member is excluded from the ring before a conditional write
/// times out (2 s). With a heartbeat every 200 ms, exclusion takes up to 1.4 s:
/// - The member's last response can arrive up to 200 ms after the failure.
/// - This node reports the member 1 s later, on the first heartbeat after `REPORT_AFTER` has
///   elapsed.
/// - The ring changes on the next heartbeat, another 200 ms later.
const REPORT_AFTER: Duration = Duration::from_millis(900);
/// If a member keeps responding late for this long, this node reports it as unreachable.
pub(super) const SLOW_AFTER: Duration = Duration::from_millis(2500);
/// The grace period after this process stalls, during which no member counts as unreachable. A
/// stall suggests that this machine is overloaded, so missing responses do not prove that a peer
/// has failed.
const STALL_GRACE: Duration = Duration::from_secs(1);
/// The initial hold-down time: how long a member must stay reachable before this node stops
/// reporting it as unreachable.
const HOLD_DOWN_MIN: Duration = Duration::from_secs(5);
/// The upper limit for the hold-down time, which starts at `HOLD_DOWN_MIN` and doubles each time
/// the same member is reported as unreachable again.
const HOLD_DOWN_MAX: Duration = Duration::from_secs(300);
/// Once a member has stayed reachable for this long, its hold-down time goes back to
/// `HOLD_DOWN_MIN`.
const HOLD_DOWN_RESET_AFTER: Duration = Duration::from_hours(1);
/// How long another member's reachability report stays valid.
const REPORT_TTL: Duration = Duration::from_secs(1);
/// The minimum interval between two probes of one member.
pub(super) const PROBE_PERIOD: Duration = Duration::from_millis(500);

/// This node's view of the TCP paths between all members.
#[derive(Debug)]
pub(crate) struct Reachability {
    me: NodeId,
    /// This node's own reachability report, as of the last tick.
    unreachable: Vec<Unreachable>,
    paths: BTreeMap<NodeId, Path>,
    reports: BTreeMap<NodeId, PeerReport>,
}

/// An entry in a reachability report. It identifies a member that the sender cannot reach directly,
/// or was recently unable to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unreachable {
    /// The member's [`NodeId::hash64`]. Sending a hash instead of the ID keeps the report small,
    /// even when an overloaded cluster has many unreachable members.
    pub member: u64,
    /// Whether the member has been unreachable for long enough that the link counts as failed. Only
    /// failed links can cause a node to be excluded from the ring.
    pub is_reported: bool,
}

/// The liveness statistics that the link layer keeps for each peer address.
pub(crate) trait LinkStats {
    /// Returns the time since this node last received anything directly from the peer, adjusted for
    /// overload by `Pool::scale_silence`.
    fn silence(&self, address: SocketAddr) -> Duration;
    /// Returns `true` if the last data from the peer, direct or relayed, arrived at most `within`
    /// ago.
    fn is_alive(&self, address: SocketAddr, within: Duration) -> bool;
    /// How long the peer has been responding late, or `None` if it responds on time.
    fn lateness(&self, address: SocketAddr) -> Option<Duration>;
    /// Resets the time since last contact to zero, as if the peer had just sent data.
    fn reset_silence(&self, address: SocketAddr);
    /// Stops counting late responses older than `age`, so that [`LinkStats::lateness`] drops to at
    /// most `age`.
    fn truncate_lateness(&self, address: SocketAddr, age: Duration);
}

/// The input to one tick of the state machine: a snapshot of the node's state at a heartbeat.
pub(crate) struct Tick<'a> {
    pub(crate) now: UptimeMs,
    /// When this process last resumed from a stall; zero if it has never stalled.
    pub(crate) resumed_at: UptimeMs,
    /// The number of members that this node sends the current heartbeat to.
    pub(crate) contacted: usize,
    pub(crate) is_leaving: bool,
    /// How long gossip tolerates an unresponsive member.
    pub(crate) detection_timeout: Duration,
    pub(crate) members: &'a Members,
    pub(crate) view: &'a View,
    /// When this node switched to the ring, or resumed using it after a stall.
    pub(crate) ring_since: UptimeMs,
}

/// The output of one tick of the state machine. The caller must apply it.
#[derive(Debug, Default)]
pub(crate) struct Output {
    pub(crate) actions: Vec<(NodeId, SocketAddr, Action)>,
    /// The relay to use for each address that cannot be reached directly.
    pub(crate) relays: Vec<(SocketAddr, (NodeId, SocketAddr))>,
    /// The members to exclude from the ring. This node can be one of them.
    pub(crate) excluded: BTreeSet<NodeId>,
    /// The number of members that are listed in this node's reachability report or are suspected by
    /// gossip.
    pub(crate) unreachable_members: usize,
}

/// An action that the caller of `tick` must perform for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Log that this node now reports the member as unreachable. `is_slow` is `true` if the member
    /// responds late, and `false` if it does not respond at all.
    Reported { is_slow: bool },
    /// Log that the member is no longer reported as unreachable.
    Withdrawn,
    /// Ping the member directly. If `is_continuous` is set, keep pinging for a whole
    /// [`PROBE_PERIOD`] to detect short stalls.
    Probe { is_continuous: bool },
}

impl Reachability {
    pub(crate) fn new(me: NodeId) -> Reachability {
        Reachability {
            me,
            unreachable: Vec::new(),
            paths: BTreeMap::new(),
            reports: BTreeMap::new(),
        }
    }

    /// The reachability report that this node sends to other members.
    pub(crate) fn report(&self) -> &[Unreachable] {
        &self.unreachable
    }

    /// Stores another member's reachability report.
    pub(crate) fn receive(&mut self, member: &NodeId, unreachable: &[Unreachable], now: UptimeMs) {
        self.reports.insert(
            member.clone(),
            PeerReport {
                unreachable: unreachable.to_vec(),
                at: now,
            },
        );
    }

    /// Whether the member's last reachability report is still valid.
    pub(crate) fn has_valid_report(&self, member: &NodeId, now: UptimeMs) -> bool {
        self.reports
            .get(member)
            .is_some_and(|report| report.is_valid(now))
    }

    /// Returns the members to contact on every heartbeat because of a connectivity problem.
    ///
    /// Usually, these are the members at both ends of each link that is down. But while this node
    /// reports any member as unreachable, it contacts every member that it has heard from. They all
    /// need its report to agree on which members to exclude from the ring.
    pub(crate) fn disputed(&self, now: UptimeMs) -> BTreeSet<NodeId> {
        let is_reporting = self.unreachable.iter().any(|entry| entry.is_reported);
        let entries = self.valid_reports(now).flat_map(|(_, entries)| entries);
        let named: BTreeSet<u64> = entries.map(|entry| entry.member).collect();
        let disputed = self.reports.iter().filter(|(member, report)| {
            is_reporting || !report.unreachable.is_empty() || named.contains(&member.hash64())
        });
        disputed.map(|(member, _)| member.clone()).collect()
    }

    /// Returns the nodes that report `member` as unreachable. The result may include this node.
    pub(crate) fn reporters_of(&self, member: &NodeId, now: UptimeMs) -> BTreeSet<NodeId> {
        let reporters = self
            .all_reports(now)
            .filter(|(_, entries)| is_reported(entries, member));
        reporters.map(|(reporter, _)| reporter.clone()).collect()
    }

    /// Updates the reachability of every member. Must be called on each heartbeat.
    pub(crate) fn tick(&mut self, tick: &Tick<'_>, links: &impl LinkStats) -> Output {
        self.forget_non_members(tick);
        let conditions = Conditions::new(tick, links);
        let mut output = Output::default();
        let (mut reachable, mut cut_off) = (Vec::new(), Vec::new());
        self.unreachable.clear();

        for (member, address) in tick.view.others() {
            let known = tick
                .members
                .get(member)
                .filter(|known| known.address == address);
            let path = self.paths.entry(member.clone()).or_default();
            let change = path.measure(known, address, &conditions, links);
            let probe = path.probe(links.lateness(address).is_some(), &conditions);
            let actions = change.into_iter().chain(probe);
            output
                .actions
                .extend(actions.map(|action| (member.clone(), address, action)));

            match path.reachable_since {
                Some(_) => reachable.push((member, address)),
                None => cut_off.push((member, address)),
            }
            if path.reachable_since.is_none() || path.is_reported {
                self.unreachable.push(Unreachable {
                    member: member.hash64(),
                    is_reported: path.is_reported,
                });
            }
        }

        let relay = |(member, address)| Some((address, self.relay(member, &reachable, tick.now)?));
        output.relays = cut_off.into_iter().filter_map(relay).collect();
        output.excluded = self.excluded(tick, links);

        let suspects = tick
            .members
            .peers()
            .filter(|member| member.status == Status::Suspect);
        let unlisted = suspects.filter(|member| !is_listed(&self.unreachable, &member.node_id));
        output.unreachable_members = self.unreachable.len() + unlisted.count();
        output
    }

    /// Removes the state of former members, so that the maps do not grow without bound.
    fn forget_non_members(&mut self, tick: &Tick<'_>) {
        let is_placed = |member: &NodeId| tick.view.addresses.contains_key(member);
        self.paths.retain(|member, _| is_placed(member));
        self.reports.retain(|member, report| {
            is_placed(member) || tick.members.get(member).is_some() || report.is_valid(tick.now)
        });
    }

    /// Picks a relay from the `reachable` members. The relay must have a working link to the
    /// destination, `to`. Rendezvous hashing keeps the choice stable.
    fn relay(
        &self,
        to: &NodeId,
        reachable: &[(&NodeId, SocketAddr)],
        now: UptimeMs,
    ) -> Option<(NodeId, SocketAddr)> {
        let can_relay = |member: &NodeId| {
            let report = self
                .reports
                .get(member)
                .filter(|report| report.is_valid(now));
            member != to && report.is_some_and(|report| !is_listed(&report.unreachable, to))
        };
        let candidates = reachable.iter().filter(|(member, _)| can_relay(member));
        let best = candidates
            .max_by_key(|(member, _)| splitmix::mix(to.hash64() ^ member.hash64().rotate_left(1)));
        best.map(|&(member, address)| (member.clone(), address))
    }

    /// Returns the members to exclude from the ring, based on all unexpired reachability reports.
    fn excluded(&self, tick: &Tick<'_>, links: &impl LinkStats) -> BTreeSet<NodeId> {
        let me = self.me.hash64();
        let failed = failed_links(
            self.all_reports(tick.now)
                .map(|(member, entries)| (member.hash64(), entries)),
        );
        if failed.is_empty() {
            return BTreeSet::new();
        }

        // If this node is leaving, do not count it as a member, because the other members no longer
        // count it either.
        let live = tick
            .members
            .live()
            .map(|member| (member.node_id.hash64(), &member.node_id));
        let live: BTreeMap<u64, &NodeId> = live
            .filter(|(member, _)| *member != me || !tick.is_leaving)
            .collect();
        let members = live.keys().copied().collect();

        let mut excluded = isolated_minority(&members, &failed);
        let is_silent = |member: &u64| {
            let address = live
                .get(member)
                .and_then(|member| tick.view.addresses.get(member));
            *member != me && address.is_none_or(|address| !links.is_alive(*address, REPORT_AFTER))
        };

        // `excluded` now holds the members that have lost most of their links, if they are a
        // minority. Suspect a network partition in two cases:
        // - `excluded` is empty, for example because the cluster has split in half.
        // - `excluded` contains this node, and all members outside `excluded` are unresponsive.
        //
        // In those cases, exclude the other side of the partition instead. A member is on the other
        // side if it is unresponsive and no chain of working links leads to it.
        if excluded.is_empty()
            || excluded.contains(&me) && members.difference(&excluded).all(is_silent)
        {
            excluded = disconnected_from(me, &members, &failed);
            excluded.retain(is_silent);
        }

        excluded
            .iter()
            .filter_map(|member| live.get(member).copied().cloned())
            .collect()
    }

    fn valid_reports(&self, now: UptimeMs) -> impl Iterator<Item = (&NodeId, &[Unreachable])> {
        let valid = self
            .reports
            .iter()
            .filter(move |(_, report)| report.is_valid(now));
        valid.map(|(member, report)| (member, &report.unreachable[..]))
    }

    /// The unexpired reachability reports of the other members, plus this node's own.
    fn all_reports(&self, now: UptimeMs) -> impl Iterator<Item = (&NodeId, &[Unreachable])> {
        self.valid_reports(now).chain([(&self.me, self.report())])
    }
}

/// The latest reachability report from another member.
#[derive(Debug)]
struct PeerReport {
    unreachable: Vec<Unreachable>,
    at: UptimeMs,
}

impl PeerReport {
    fn is_valid(&self, now: UptimeMs) -> bool {
        self.age(now) <= REPORT_TTL
    }

    fn age(&self, now: UptimeMs) -> Duration {
        elapsed(self.at, now)
    }
}

/// Signs that this node has stalled or that the cluster is overloaded. Each tick uses them to avoid
/// reporting healthy members as unreachable.
struct Conditions {
    now: UptimeMs,
    /// The time since this process last stalled, minus `STALL_GRACE`. The time that a member has
    /// been unresponsive is capped at this value, so that a local stall cannot make the member look
    /// unreachable.
    running_for: Duration,
    /// `false` if many members are responding late, which indicates a problem with this node or the
    /// network. While this is `false`, this node does not start reporting any member as
    /// unreachable.
    is_reliable: bool,
    /// Late responses older than this are ignored when deciding whether a member is slow.
    lateness_window: Duration,
    detection_timeout: Duration,
}

impl Conditions {
    fn new(tick: &Tick<'_>, links: &impl LinkStats) -> Conditions {
        let grace = if tick.resumed_at > UptimeMs(0) {
            STALL_GRACE
        } else {
            Duration::ZERO
        };

        let is_late =
            |address| links.lateness(address).is_some() && links.silence(address) < RELAY_AFTER;
        let late = tick
            .view
            .others()
            .filter(|(_, address)| is_late(*address))
            .count();
        let is_reliable = late <= (tick.contacted / 10).max(1);

        // Ignore late responses from before the last ring change. A ring change triggers data
        // transfers, which slow down even healthy members.
        //
        // If many members are late at once, the cause is probably this node or the network. In that
        // case, also ignore late responses older than `SLOW_AFTER`. Once the other members recover,
        // a member must still be responding late to be reported as unreachable.
        let ring_age = elapsed(tick.ring_since, tick.now);
        Conditions {
            now: tick.now,
            running_for: elapsed(tick.resumed_at, tick.now).saturating_sub(grace),
            is_reliable,
            detection_timeout: tick.detection_timeout,
            lateness_window: if is_reliable {
                ring_age
            } else {
                ring_age.min(SLOW_AFTER)
            },
        }
    }
}

/// The state of this node's direct connection to one member.
#[derive(Debug, Default)]
struct Path {
    boot_id: u64,
    /// When the member last became reachable, or `None` while it is unreachable.
    reachable_since: Option<UptimeMs>,
    is_reported: bool,
    /// How many times the member has been reported as unreachable. The higher the count, the longer
    /// the member must stay reachable before this node stops reporting it.
    reports: u32,
    probed_at: UptimeMs,
}

impl Path {
    /// Updates the state of the path to a member, using the statistics of the member's link.
    /// `known` is the member's gossip state, or `None` if the member has left.
    fn measure(
        &mut self,
        known: Option<&Member>,
        address: SocketAddr,
        conditions: &Conditions,
        links: &impl LinkStats,
    ) -> Option<Action> {
        let boot_id = known.map_or(self.boot_id, |known| known.boot_id);
        if self.boot_id != boot_id {
            // The member has restarted, so reset the silence timer for the new process.
            links.reset_silence(address);
        }
        if !self.is_reported {
            links.truncate_lateness(address, conditions.lateness_window);
        }

        let is_slow = conditions.is_reliable && links.lateness(address) >= Some(SLOW_AFTER);
        let silence = if is_slow {
            SLOW_AFTER
        } else {
            links.silence(address)
        }
        .min(conditions.running_for);

        // Report a member as unreachable only if gossip considers it healthy. Gossip already
        // handles members that are suspect or have left, but needs time to notice. This check does
        // not affect whether requests use a relay.
        let may_report = conditions.is_reliable
            && silence >= conditions.detection_timeout
            && known.is_some_and(|known| known.status == Status::Healthy);
        let has_changed = self.update(boot_id, silence, may_report, conditions.now);
        has_changed.then_some(if self.is_reported {
            Action::Reported { is_slow }
        } else {
            Action::Withdrawn
        })
    }

    /// Decides whether to report the member as unreachable, and returns `true` if that decision has
    /// changed. `silence` is how long the member has been unresponsive.
    fn update(&mut self, boot_id: u64, silence: Duration, may_report: bool, now: UptimeMs) -> bool {
        if self.boot_id != boot_id {
            *self = Path {
                boot_id,
                ..Path::default()
            };
        }
        if silence < RELAY_AFTER {
            let reachable_for = elapsed(*self.reachable_since.get_or_insert(now), now);
            let withdraws = self.is_reported && reachable_for >= self.hold_down();
            self.is_reported &= !withdraws;
            if !self.is_reported && reachable_for >= HOLD_DOWN_RESET_AFTER {
                self.reports = 0;
            }
            return withdraws;
        }
        self.reachable_since = None;
        let reports = may_report && !self.is_reported && silence >= REPORT_AFTER;
        if reports {
            (self.is_reported, self.reports) = (true, self.reports + 1);
        }
        reports
    }

    /// Decides whether to check that a slow or unreachable member has recovered.
    fn probe(&mut self, is_late: bool, conditions: &Conditions) -> Option<Action> {
        let now = conditions.now;
        let is_continuous = conditions.is_reliable && (is_late || self.is_reported);
        if !(is_continuous || self.reachable_since.is_none())
            || elapsed(self.probed_at, now) < PROBE_PERIOD
        {
            return None;
        }
        self.probed_at = now;
        Some(Action::Probe { is_continuous })
    }

    fn hold_down(&self) -> Duration {
        let doublings = self.reports.saturating_sub(1).min(10);
        (HOLD_DOWN_MIN * 2_u32.pow(doublings)).min(HOLD_DOWN_MAX)
    }
}

fn elapsed(since: UptimeMs, now: UptimeMs) -> Duration {
    Duration::from_millis(now.since(since))
}

fn is_listed(report: &[Unreachable], member: &NodeId) -> bool {
    report.iter().any(|entry| entry.member == member.hash64())
}

fn is_reported(report: &[Unreachable], member: &NodeId) -> bool {
    report
        .iter()
        .any(|entry| entry.is_reported && entry.member == member.hash64())
}

/// Returns the failed links. A link has failed if either end reports the other as unreachable. The
/// list is sorted and contains each link in both directions.
fn failed_links<'a>(reports: impl Iterator<Item = (u64, &'a [Unreachable])>) -> Vec<(u64, u64)> {
    let reported = |(reporter, entries): (u64, &'a [Unreachable])| {
        entries
            .iter()
            .filter(|entry| entry.is_reported)
            .map(move |entry| (reporter, entry.member))
    };
    let pairs = reports.flat_map(reported).filter(|(a, b)| a != b);
    let mut failed: Vec<_> = pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect();
    failed.sort_unstable();
    failed.dedup();
    failed
}

/// Returns the members that `me` cannot reach through any chain of working links.
fn disconnected_from(me: u64, members: &BTreeSet<u64>, failed: &[(u64, u64)]) -> BTreeSet<u64> {
    let (mut disconnected, mut frontier) = (members.clone(), vec![me]);
    while let Some(from) = frontier.pop() {
        let has_failed = |to: &u64| failed.binary_search(&(from, *to)).is_ok();
        frontier.extend(disconnected.iter().filter(|to| !has_failed(to)));
        disconnected.retain(has_failed);
    }
    disconnected
}

/// Returns the isolated members if they are a minority, and an empty set otherwise. A member is
/// isolated if more than half of its links, and at least two, have failed.
fn isolated_minority(members: &BTreeSet<u64>, failed: &[(u64, u64)]) -> BTreeSet<u64> {
    let is_isolated = |links: &&[(u64, u64)]| {
        let count = links
            .iter()
            .filter(|(_, other)| members.contains(other))
            .count();
        count >= 2 && 2 * count > members.len() - 1
    };
    let by_member = failed.chunk_by(|a, b| a.0 == b.0).filter(is_isolated);
    let isolated: BTreeSet<u64> = by_member
        .map(|links| links[0].0)
        .filter(|member| members.contains(member))
        .collect();
    if 2 * isolated.len() < members.len() {
        isolated
    } else {
        BTreeSet::new()
    }
}

#[cfg(test)]
mod tests;
