//! The lease exchange: when this node asks other members for a lease, what it answers, and what it concludes from the answers.
//!
//! [`Leases`] and [`Placement`] say what a lease means, and [`Heartbeat`] which members a beat leaves out. Each frame has a question of
//! its sender, and the answer to the receiver's last one; no frame gets a reply. All nodes send theirs on one beat, by their wall clocks,
//! so that each process wakes once for all members. Between beats, a node asks only the members that owe it a lease, and they answer at
//! once. The exchange also measures the round trip, and carries version clocks, admission and flushes. Invariants: a lease counts from the moment
//! it was asked for, so this node never trusts it longer than its grantor does. A slow or silent member delays no other.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};

use super::placement::{EXCUSED_AFTER, Placement};
use crate::gossip::Voucher;
use crate::link::SILENCE;
use crate::model::{
    Fingerprint, Flush, Heartbeat, Leases, NodeId, Slot, SlotSet, Status, UnixMs, UptimeMs, is_planted,
};
use crate::node::message::{Admission, Links, Request, Unreached};
use crate::node::{Endpoints, Node, Readiness};
use crate::runtime::spawn;

/// A member counts as out of reach if nothing was heard from it for this long: its answers come at most two periods apart, because it
/// answers with its own next question.
pub(crate) const UNHEARD_FOR: Duration =
    PERIOD.checked_mul(5).expect("short").checked_div(2).expect("not by 0");

/// The state of the sending node, in each frame of the lease exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sender {
    /// Its name.
    pub node_id: NodeId,
    /// Its process.
    pub boot: u64,
    /// The time of the latest version that it knows.
    pub clock: u64,
    /// Its wall clock, in unix milliseconds.
    pub wall: UnixMs,
    /// Whether it is a member itself.
    pub admission: Admission,
    /// Whether it serves clients.
    pub readiness: Readiness,
    /// The members that it does not reach over connections of its own, or has reached again only lately.
    pub unreached: Vec<Unreached>,
    /// Its further ports for clients.
    pub endpoints: Option<Arc<Endpoints>>,
}

/// A question for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseQuestion {
    /// The ring of the asking node.
    pub ring: Fingerprint,
    /// The uptime of the asking process, in microseconds: later than in all its questions before.
    pub asked_us: u64,
    /// The digest of the flushes that it has.
    pub flushes: u64,
}

/// The answer to one question for a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseAnswer {
    /// The process that asked.
    pub boot: u64,
    /// The question's [`LeaseQuestion::asked_us`].
    pub asked_us: u64,
    /// How long the question waited at the answering node, in microseconds.
    pub waited_us: u64,
    /// The ring for which the answer holds.
    pub ring: Fingerprint,
    /// The slots in which the asking node may lack writes, if the lease is granted. If not, it may be later.
    pub out_of_sync: Option<SlotSet>,
    /// All flushes of the answering node, unless the asking one has the same. No lease counts without them.
    pub flushes: Vec<Flush>,
}

/// A member's question that this node has not answered yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Waiting {
    boot: u64,
    question: LeaseQuestion,
    since_us: u64,
}

impl Node {
    /// Lets gossip know which members answer on their links, which are used several times a second.
    #[must_use]
    pub fn voucher(links: &Arc<Links>) -> Voucher {
        let links = Arc::downgrade(links);
        Voucher::new(move |address| {
            links.upgrade().is_some_and(|links| links.is_linked(address, UNHEARD_FOR))
        })
    }

    /// Sends a member this node's question, with the answer to the member's last one. The member answers `at_once`, or with its own next
    /// question.
    fn ask(&self, placement: &Placement, member: &NodeId, at_once: bool) {
        let Some(address) = placement.addresses.get(member).copied() else { return };
        let waiting = self.0.health.change(member, |peer| peer.question.take());
        let answer = waiting.map(|waiting| self.grant(member, waiting));
        // No two questions have the same time.
        let (asked, now_us) = (&self.0.health.asked_us, self.uptime_us());
        let later = |last: u64| now_us.max(last + 1);
        let last = asked.fetch_update(Ordering::AcqRel, Ordering::Acquire, |last| Some(later(last)));
        let asked_us = later(last.unwrap_or_default());
        let flushes = self.0.local.store.flushes().digest();
        let question = LeaseQuestion { ring: placement.ring.fingerprint(), asked_us, flushes };
        let request = Request::Lease { sender: self.sender(), question, answer, at_once };
        if !self.0.links.has_detour(address) && self.0.links.tell((member, address), &request).is_ok() {
            return;
        }
        let (links, member) = (self.0.links.clone(), member.clone());
        let deadline = Instant::now() + Duration::from_millis(Leases::LEASE_MS);
        // The reply says nothing: the answer comes with a question of the member.
        spawn(async move { links.call((&member, address), &request, deadline).await });
    }

    /// Takes a member's question, and keeps it until this node's next frame to the member, which carries the answer.
    pub(crate) fn hear_question(&self, sender: &Sender, question: LeaseQuestion, at_once: bool) {
        let placement = self.0.ownership.placement_full();
        // The answer to this node's own next question would tell this, too, but up to a beat later.
        if question.ring != placement.ring.fingerprint() {
            self.0.health.other_ring.send_replace(Some(sender.node_id.clone()));
        }
        let new = Waiting { boot: sender.boot, question, since_us: self.uptime_us() };
        // A later question of that process may be here already.
        let is_late =
            |kept: &Waiting| kept.boot == new.boot && kept.question.asked_us > new.question.asked_us;
        self.0.health.change(&sender.node_id, |peer| {
            peer.contact.ring = Some(question.ring);
            peer.contact.readiness = Some(sender.readiness);
            peer.endpoints.clone_from(&sender.endpoints);
            if !peer.question.as_ref().is_some_and(is_late) {
                peer.question = Some(new);
            }
        });
        // The process is alive, so failures to reach an earlier one no longer count.
        if let Some(address) = placement.addresses.get(&sender.node_id) {
            self.0.links.forgive(*address);
        }
        if at_once {
            self.ask(&placement, &sender.node_id, false);
        }
    }

    /// Takes in what each frame of the lease exchange says of its sender.
    pub(crate) fn see_sender(&self, sender: &Sender) {
        self.0.local.observe(sender.clock, self.wall());
        self.0.health.hear(&sender.node_id, &sender.unreached, self.uptime_ms());
    }

    fn sender(&self) -> Sender {
        Sender {
            node_id: self.0.id.clone(),
            boot: self.0.boot,
            clock: self.0.local.latest(),
            wall: self.wall(),
            admission: self.admission(),
            readiness: self.readiness(),
            unreached: self.0.health.unreached.load().to_vec(),
            endpoints: self.0.config.endpoints.clone(),
        }
    }

    fn grant(&self, member: &NodeId, Waiting { boot, question, since_us }: Waiting) -> LeaseAnswer {
        let LeaseQuestion { ring, asked_us, flushes: theirs } = question;
        let asked = (boot, asked_us);
        let (ring, out_of_sync) =
            self.0.ownership.grant(&self.0.local, member, asked, ring, self.uptime_ms());
        let waited_us = self.uptime_us().saturating_sub(since_us);
        let ours = self.0.local.store.flushes();
        let is_news = ours.digest() != theirs && !is_planted("leases-without-flushes");
        let flushes = if is_news { ours.list().to_vec() } else { Vec::new() };
        LeaseAnswer { boot, asked_us, waited_us, ring, out_of_sync, flushes }
    }

    /// Takes a member's answer, which came with its own question. The lease counts only if it was asked for under the current ring.
    pub(crate) fn hear_answer(&self, sender: &Sender, answer: LeaseAnswer) {
        if !answer.flushes.is_empty() {
            self.learn_flushes(&answer.flushes);
        }
        let placement = self.0.ownership.placement_full();
        let Some(address) = placement.addresses.get(&sender.node_id) else { return };
        let was_asked = answer.asked_us <= self.0.health.asked_us.load(Ordering::Acquire);
        if answer.boot != self.0.boot || !was_asked {
            return;
        }
        let may_be_relayed = sender.unreached.iter().any(|one| one.member == self.id().hash64());
        self.0.links.hear_answer(*address, may_be_relayed);
        let round_trip_us = self.uptime_us().saturating_sub(answer.asked_us).saturating_sub(answer.waited_us);
        let round_trip = Duration::from_micros(round_trip_us);
        if round_trip >= SILENCE {
            self.0.links.lapse(*address);
        }
        let noted = (sender.admission, (sender.wall, self.wall()), round_trip);
        if let Some(offset) = self.0.health.note_answer(&sender.node_id, noted, self.uptime_ms()) {
            offset.tell(&sender.node_id);
        }
        if UptimeMs(answer.asked_us / 1000) < placement.since {
            return;
        }
        if answer.ring != placement.ring.fingerprint() {
            self.0.health.other_ring.send_replace(Some(sender.node_id.clone()));
            return;
        }
        let Some(out_of_sync) = answer.out_of_sync else { return };
        if placement.renew(&sender.node_id, out_of_sync, answer.asked_us) {
            self.reconsider(&placement);
        }
        if sender.admission == Admission::Admitted {
            self.admit();
        }
    }

    /// When this process last went on after a stall; zero if it has run all the time.
    pub(crate) fn woke_at(&self) -> UptimeMs {
        self.0.ownership.woke_at(self.uptime_ms())
    }

    /// Whether this node holds the read leases of the slot, and so may answer from its own memory.
    pub(crate) fn may_answer(&self, placement: &Placement, slot: Slot) -> bool {
        self.0.ownership.may_answer(placement, slot, self.uptime_ms())
    }

    /// Whether no other node can decide a condition in the slot.
    pub(crate) fn rules_alone(&self, placement: &Placement, slot: Slot) -> bool {
        self.0.ownership.rules_alone(placement, slot, self.uptime_ms())
    }

    /// Whether this node may act as the owner in a failover, on the answers of the reachable owners.
    pub(crate) fn may_act_in_failover(&self, placement: &Placement) -> bool {
        let now = self.uptime_ms();
        self.0.ownership.is_current(placement, now)
            && placement.may_act_in_failover(now, |address| self.is_unheard(address))
    }

    /// Whether nothing has arrived from the member at `address` for [`UNHEARD_FOR`], in any way.
    pub(crate) fn is_unheard(&self, address: SocketAddr) -> bool {
        !self.0.links.has_heard(address, UNHEARD_FOR)
    }

    /// The members that are out of this node's reach, and from which nothing arrives either: those others go on acting.
    pub(crate) fn unheard(&self, placement: &Placement) -> Vec<NodeId> {
        let (health, now) = (&self.0.health, self.uptime_ms());
        let unheard = placement
            .others()
            .filter(|(member, address)| self.is_unheard(*address) && !health.has_heard(member, now));
        unheard.map(|(member, _)| member.clone()).collect()
    }

    pub(crate) fn reconsider(&self, placement: &Placement) {
        let (ring, now) = (placement.ring.fingerprint(), self.uptime_ms());
        let bound = self.0.ownership.is_bound_elsewhere(ring, now);
        // A process that has just gone on after a stall has heard no member yet.
        let may_excuse = now >= self.woke_at() + EXCUSED_AFTER.as_millis() as u64;
        let is_excused = |address| may_excuse && !self.0.links.has_heard(address, EXCUSED_AFTER);
        placement.reconsider(!bound, is_excused);
    }

    /// The members that this beat leaves out. They count as heard, because only an unanswered question is silence.
    fn leave_out(&self, heartbeat: &mut Heartbeat, placement: &Placement) -> BTreeSet<NodeId> {
        let now = self.uptime_ms();
        let fails_over = placement.involved.expire(now);
        let doubted = LazyCell::new(|| self.in_doubt(placement, fails_over));
        let answered_us = |member: &NodeId| placement.asked_us(member).filter(|_| !doubted.contains(member));
        let left_out = heartbeat.beat(self.uptime_us(), answered_us);
        for (member, address) in placement.others().filter(|(member, _)| left_out.contains(*member)) {
            self.0.links.hear(address);
            self.0.health.hear(member, &[], now);
            self.0.health.change(member, |peer| peer.contact.seen_at = Some(now));
        }
        left_out
    }

    /// The members that this node asks even if they are no co-owners. It asks all while it `fails_over`, because failovers leave out
    /// only those bystanders whose leases run.
    fn in_doubt(&self, placement: &Placement, fails_over: bool) -> BTreeSet<NodeId> {
        let (view, links) = (self.members(), &self.0.links);
        let is_unwell = |(member, address): &(&NodeId, SocketAddr)| {
            fails_over
                || view.get(member).is_none_or(|member| member.status != Status::Healthy)
                || !links.is_linked(*address, UNHEARD_FOR)
                || links.lapsing_for(*address).is_some()
                || self.0.health.contact(member).ring != Some(placement.ring.fingerprint())
                || placement.lacks_writes_of(member)
        };
        let mut doubted = self.0.health.disputed(self.uptime_ms());
        doubted.extend(placement.others().filter(is_unwell).map(|(member, _)| member.clone()));
        self.0.ownership.look(|state| doubted.extend(state.out_of_sync.members().cloned()));
        doubted
    }

    /// Expects no reports any more of nodes that own nothing, and have ended or are silent.
    fn dismiss_gone(&self, placement: &Placement) {
        for (member, address) in placement.others().filter(|(member, _)| !placement.is_member(member)) {
            let is_gone = self.has_left(member) || !self.0.links.has_heard(address, DEPARTED_FOR);
            if is_gone && placement.dismiss(member) {
                self.reconsider(placement);
            }
        }
    }
}

/// The time between two beats.
pub(crate) const PERIOD: Duration = Duration::from_millis(200);
/// The time between two questions to a member that grants no lease, for each node of the cluster: otherwise a large one would be busy
/// with these questions alone. Mostly the rings differ then, which is soon over.
const IMPATIENT_PERIOD: Duration = Duration::from_millis(5);
/// How long a member that has left may be silent before it counts as gone.
const DEPARTED_FOR: Duration = Duration::from_secs(5);

/// Asks the members of the current ring for leases, for as long as the node runs. After a stall of this process it asks all of them
/// again in which slots it may lack writes.
pub(crate) async fn run(node: Node) {
    let mut rings = node.0.ownership.follow_ring();
    let (mut beat_at, mut left_out) = (Instant::now(), BTreeSet::new());
    let mut ring = node.ring();
    let mut heartbeat = Heartbeat::new(node.id(), &ring);
    loop {
        let now = Instant::now();
        let mut placement = node.0.ownership.placement_full();
        if !node.0.ownership.is_current(&placement, node.uptime_ms()) {
            (placement, beat_at) = (node.0.ownership.start_over(&node.0.local, node.uptime_ms()), now);
        }
        if ring.fingerprint() != placement.ring.fingerprint() {
            ring = placement.ring.clone();
            heartbeat = Heartbeat::new(node.id(), &ring);
        }
        let is_beat = now >= beat_at;
        if is_beat {
            beat_at = now + PERIOD - Duration::from_millis(node.wall().0 % PERIOD.as_millis() as u64);
            left_out = node.leave_out(&mut heartbeat, &placement);
            node.look_around(&placement, placement.others().count() - left_out.len());
            node.dismiss_gone(&placement);
        }
        let pause = IMPATIENT_PERIOD * placement.addresses.len() as u32;
        let is_asked = |member: &NodeId| !left_out.contains(member) && !node.has_left(member);
        for (member, address) in placement.others().filter(|(member, _)| is_asked(member)) {
            let answered_at_us = placement.asked_us(member).unwrap_or_default();
            let has_answered = node.uptime_us() < answered_at_us + UNHEARD_FOR.as_micros() as u64;
            if is_beat || !has_answered && !node.is_unheard(address) {
                node.ask(&placement, member, !heartbeat.is_mutual(member) || !has_answered && pause < PERIOD);
            }
        }
        if !placement.is_complete() {
            node.reconsider(&placement);
        }
        let wake_at = if placement.is_complete() { beat_at } else { beat_at.min(now + pause) };
        tokio::select! {
            biased;
            // This cannot fail: the sender is part of this node.
            _ = rings.changed() => beat_at = Instant::now(),
            () = sleep_until(wake_at) => {}
        }
    }
}
