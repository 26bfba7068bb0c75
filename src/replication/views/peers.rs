//! This node's contact with the others: gossip, heartbeats and failure detection.
//!
//! It knows nothing about attempts or logs. Invariant: while all is well, a node sends a
//! bounded number of heartbeats to the peers that it is not related to.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use shoal_types::{NodeId, UptimeMs};

use super::context::Context;
use super::message::{Contact, Health, Heartbeat, Kind, Message, NodeState, Output};
use super::peer::{Peer, Relation};
use super::roster::{Member, Roster};
use super::view::View;
use crate::local::Notice;
use crate::timing::{HEARTBEAT_MS, LAG_MS, LONG_LEASE_MS_PER_MEMBER};
use crate::{Instance, Update};

/// At this rate, each grant is renewed at a third of a long lease.
const POLLS_PER_HEARTBEAT: usize = (3 * HEARTBEAT_MS / LONG_LEASE_MS_PER_MEMBER) as usize;

#[derive(Clone, Debug, Hash)]
pub(super) struct Peers {
    peers: BTreeMap<Instance, Peer>,
    gossip: BTreeMap<NodeId, (Instance, Health)>,
    /// The other members of this node's record, and the nodes that run according to gossip.
    known: BTreeSet<Instance>,
    /// The last node in round-robin order that a heartbeat has asked.
    polled: Instance,
    last_heartbeat: Option<UptimeMs>,
    /// Until when any lag may be due to this node's own isolation, on the clock
    /// [`Context::running`].
    ignores_lag_until: UptimeMs,
}

impl Peers {
    pub(super) fn new(me: Instance) -> Peers {
        Peers {
            peers: BTreeMap::new(),
            gossip: BTreeMap::new(),
            known: BTreeSet::new(),
            polled: me,
            last_heartbeat: None,
            ignores_lag_until: UptimeMs::default(),
        }
    }

    pub(super) fn get(&self, node: Instance) -> Option<&Peer> {
        self.peers.get(&node)
    }

    pub(super) fn is_silent(&self, node: Instance) -> bool {
        self.get(node).is_some_and(Peer::is_silent)
    }

    /// Returns the nodes that an attempt asks.
    pub(super) fn known(&self) -> impl Iterator<Item = Instance> {
        self.known.iter().copied()
    }

    /// Returns what each known node that answers has last said about itself.
    pub(super) fn responsive(&self) -> impl Iterator<Item = (Instance, NodeState)> {
        self.known().filter_map(|node| {
            let peer = self.get(node).filter(|peer| peer.is_responsive())?;
            Some((node, peer.state()?))
        })
    }

    pub(super) fn avoided(&self, cx: &Context) -> impl Iterator<Item = Instance> {
        let peers = self.peers.iter();
        peers.filter_map(|(node, peer)| peer.is_avoided(cx).then_some(*node))
    }

    pub(super) fn avoid(&mut self, cx: &Context, node: Instance) {
        if cx.running >= self.ignores_lag_until {
            self.peers.entry(node).or_default().avoid(cx);
        }
    }

    pub(super) fn round_trip_ms(&self) -> u64 {
        let mut times = Vec::from_iter(self.peers.values().filter_map(Peer::round_trip_ms));
        match times.len() {
            0 => 0,
            count => *times.select_nth_unstable((count - 1) / 2).1,
        }
    }

    // Gossip

    pub(super) fn set_gossip(&mut self, contacts: &[Contact]) {
        let by_id = |contact: &Contact| (contact.id.clone(), (contact.instance, contact.health));
        self.gossip = contacts.iter().map(by_id).collect();
    }

    /// Follows a change of gossip or of this node's record, and asks the nodes that it has never
    /// asked.
    pub(super) fn update_known(&mut self, cx: &mut Context, record: Option<&View>) {
        let members = record.into_iter().flat_map(|view| view.roster.members());
        let listed = self.gossip.values();
        let running =
            listed.filter_map(|(node, health)| (*health != Health::Dead).then_some(*node));
        let known = BTreeSet::from_iter(members.chain(running).filter(|node| *node != cx.me()));

        let old = std::mem::replace(&mut self.known, known);
        for node in Vec::from_iter(self.known.difference(&old).copied()) {
            self.send(cx, node, Kind::Request);
        }
    }

    pub(super) fn with_health(&self, wanted: Health) -> impl Iterator<Item = Instance> {
        let listed = self.gossip.values();
        listed.filter_map(move |(node, health)| (*health == wanted).then_some(*node))
    }

    /// Returns whether a node that runs according to gossip has neither answered nor become silent.
    pub(super) fn is_any_pending(&self) -> bool {
        let is_pending = |peer: &Peer| peer.state().is_none() && !peer.is_silent();
        let mut running = self.with_health(Health::Alive);
        running.any(|node| self.get(node).is_some_and(is_pending))
    }

    /// Returns whether gossip says that this very process runs.
    pub(super) fn is_running(&self, member: &Member) -> bool {
        self.gossip
            .get(&member.id)
            .is_some_and(|(node, health)| *node == member.instance && *health != Health::Dead)
    }

    /// Returns whether a later process has the node's ID. Until that has promised, it may be an heir.
    pub(super) fn has_successor(&self, member: &Member) -> bool {
        self.gossip
            .get(&member.id)
            .is_some_and(|(node, health)| *node != member.instance && *health == Health::Alive)
    }

    /// Returns whether a member is silent, or gossip says that it is dead or has restarted.
    pub(super) fn doubts(&self, member: &Member) -> bool {
        self.is_silent(member.instance)
            || (self.gossip.contains_key(&member.id) && !self.is_running(member))
    }

    // Heartbeats

    /// Replaces the peers that have one kind of relation. A partner is not also a source.
    pub(super) fn relate(&mut self, cx: &mut Context, kind: Relation, nodes: &BTreeSet<Instance>) {
        for (node, peer) in &mut self.peers {
            if peer.relation() == kind && !nodes.contains(node) {
                peer.relate(cx, Relation::None);
            }
        }
        for node in nodes {
            let peer = self.peers.entry(*node).or_default();
            let old = peer.relation();
            if old != Relation::Partner {
                peer.relate(cx, kind);
            }
            if old == Relation::None {
                self.send(cx, *node, Kind::Request);
            }
        }
    }

    /// Returns whether a peer has become silent, or lags. A node that misses most of the others
    /// blames none of them, or an outage of the network would leave each group one holder.
    pub(super) fn check(&mut self, cx: &mut Context) -> bool {
        let peers = self.peers.values_mut();
        let has_failed = peers.fold(false, |has_failed, peer| peer.check(cx) | has_failed);

        let silent = self
            .peers
            .iter()
            .filter(|(node, peer)| peer.is_silent() && self.known.contains(node));
        if 2 * silent.count() > self.known.len() {
            self.ignores_lag_until = cx.running + cx.timeout_ms(LAG_MS);
            self.peers.values_mut().for_each(Peer::forget_lag);
        }
        has_failed
    }

    /// Returns those of `nodes` that this node hears, or `None` while it waits for their answers.
    pub(super) fn heard(&mut self, cx: &mut Context, nodes: &[Instance]) -> Option<Vec<Instance>> {
        let mut heard = Vec::new();
        let mut is_complete = true;
        for node in nodes.iter().copied() {
            match self.verdict(cx, node) {
                Some(true) => heard.push(node),
                Some(false) => {}
                None => is_complete = false,
            }
        }
        is_complete.then_some(heard)
    }

    fn verdict(&mut self, cx: &mut Context, node: Instance) -> Option<bool> {
        if node == cx.me() {
            return Some(true);
        }
        let verdict = self.peers.entry(node).or_default().verdict(cx);
        verdict.or_else(|| {
            self.expect(cx, node);
            self.peers[&node].verdict(cx)
        })
    }

    /// Asks a node for a heartbeat, unless that has just been done, so that it is silent if none comes.
    pub(super) fn expect(&mut self, cx: &mut Context, node: Instance) {
        let is_asked =
            |peer: &Peer| peer.is_awaited() || peer.is_silent() || peer.is_just_heard(cx);
        if node != cx.me() && !self.get(node).is_some_and(is_asked) {
            self.send(cx, node, Kind::Request);
        }
    }

    pub(super) fn is_heartbeat_due(&self, cx: &mut Context) -> bool {
        let period_ms = cx.multiplier.period_ms(HEARTBEAT_MS);
        self.last_heartbeat
            .is_none_or(|last| cx.has_reached(last + period_ms))
    }

    /// Sends this period's heartbeats: to the related peers, to those that owe an answer, and to the
    /// next few others, or to `all` of them.
    pub(super) fn heartbeat(&mut self, cx: &mut Context, all: bool) {
        self.last_heartbeat = Some(cx.now);
        // A node that misses a related peer must find out whether it misses the others too.
        let is_missed = |peer: &Peer| peer.relation() != Relation::None && peer.is_silent();
        let all = all || self.peers.values().any(is_missed);

        let is_due = |peer: &Peer| peer.relation() != Relation::None || peer.is_awaited();
        let due = self.peers.iter().filter(|(_, peer)| is_due(peer));
        let mut nodes = Vec::from_iter(due.map(|(node, _)| *node));

        let later = self.known.range((Excluded(self.polled), Unbounded));
        let others = later.chain(self.known.range(..=self.polled));
        let count = POLLS_PER_HEARTBEAT * cx.multiplier.periods() as usize;
        let polled = others
            .filter(|node| !self.peers.get(node).is_some_and(is_due))
            .take(if all { usize::MAX } else { count });
        nodes.extend(polled.inspect(|node| self.polled = **node));

        for node in nodes {
            let kind = self.peers.entry(node).or_default().periodic_kind(cx);
            self.send(cx, node, kind);
        }
    }

    /// Tells the partners of a change in this node's state.
    pub(super) fn announce(&mut self, cx: &mut Context) {
        for (node, peer) in &mut self.peers {
            if peer.relation() == Relation::Partner {
                let heartbeat = peer.grant(cx, Kind::Notice);
                cx.send(*node, Message::Heartbeat(heartbeat));
            }
        }
    }

    pub(super) fn send(&mut self, cx: &mut Context, to: Instance, kind: Kind) {
        if to != cx.me() {
            let heartbeat = self.peers.entry(to).or_default().grant(cx, kind);
            cx.send(to, Message::Heartbeat(heartbeat));
        }
    }

    /// Takes a heartbeat. The caller replies, once it has installed the view that the heartbeat names.
    pub(super) fn receive(&mut self, cx: &mut Context, from: Instance, heartbeat: Heartbeat) {
        let peer = self.peers.entry(from).or_default();
        let old = peer.state().unwrap_or_default();
        peer.receive(cx, heartbeat);
        let new = peer.state().unwrap_or_default();

        cx.publish(Update::Lease(from, peer.held_until()));
        if new.room != old.room {
            cx.publish(Update::Room(from, new.room));
        }
        if new.watermark > old.watermark {
            let notice = Notice::Watermark(from, new.watermark);
            cx.outputs.push(Output::Notify(notice));
        }
    }

    // Leases

    /// Counts the leases that have waited for the view which this node has just installed.
    pub(super) fn take_leases(&mut self, cx: &mut Context) {
        for (node, peer) in &mut self.peers {
            let old = peer.held_until();
            peer.take_leases(cx);
            if peer.held_until() > old {
                cx.publish(Update::Lease(*node, peer.held_until()));
            }
        }
    }

    /// Returns when the last short lease that this node has granted ends.
    pub(super) fn granted_until(&self) -> UptimeMs {
        let ends = self.peers.values().map(Peer::granted_until);
        ends.max().unwrap_or_default()
    }

    /// Frees the state of the nodes that neither gossip nor `roster` has.
    pub(super) fn sweep(&mut self, cx: &mut Context, roster: Option<&Roster>) {
        self.peers.retain(|node, peer| {
            let is_kept = self.known.contains(node)
                || roster.is_some_and(|roster| roster.get(*node).is_some())
                || cx.now < peer.granted_until();
            if !is_kept {
                cx.publish(Update::Forget(*node));
            }
            is_kept
        });
    }
}
