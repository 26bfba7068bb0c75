#![doc = include_str!("README.md")]

mod context;
mod electorate;
mod file;
mod heartbeats;
mod import;
mod installs;
mod knowledge;
mod long_lease;
mod message;
mod owners;
mod peer;
mod peers;
mod plan;
mod promises;
mod proposer;
mod replicas;
mod roster;
mod seeds;
mod settings;
mod start;
mod status;
mod timers;
mod transfers;
mod view;
mod vote;
mod voter;
mod voting;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use shoal_types::{Slot, UptimeMs};

use self::context::Context;
pub use self::file::{Header, Inheritance};
pub use self::import::{Import, OldFile};
use self::long_lease::LongLease;
use self::message::Writes;
pub use self::message::{
    Cause, Contact, Health, Heartbeat, Input, Memory, Message, Output, Prepare, Promise, Seed,
    Stage,
};
pub use self::owners::{Owners, Placement};
use self::peers::Peers;
use self::proposer::Proposer;
use self::replicas::Replicas;
pub use self::roster::{Departure, Member, Roster, Standing};
use self::seeds::Seeds;
pub use self::settings::Settings;
pub use self::status::Status;
use self::timers::Timers;
use self::transfers::Transfers;
pub use self::view::{ClusterId, Diff, Group, GroupId, View};
pub use self::vote::{PackedVote, Vote, VoteStream};
use self::voter::Voter;
use crate::local::{Event, Notice};
use crate::timing::{FORGET_MS, HEARTBEAT_MS, REVIEW_MS};
use crate::{Condition, Epoch, Instance};

/// The control plane of one node. It runs on the control thread, so client load cannot delay it, and
/// it never sees a key or a value.
#[derive(Clone, Debug, Hash)]
pub struct Control {
    cx: Context,
    peers: Peers,
    long_lease: LongLease,
    seeds: Seeds,
    voter: Voter,
    proposer: Proposer,
    installed: Option<Installed>,
    timers: Timers,
    replicas: Replicas,
    transfers: Transfers,
    stage: Stage,
    removed: BTreeSet<Instance>,
    /// The last view that this node has asked for, and when.
    fetched: (Epoch, UptimeMs),
    /// If present, a tick only sends heartbeats until then.
    idle_until: Option<UptimeMs>,
    next_sweep: UptimeMs,
    /// See [`Input::Propose`].
    #[cfg(feature = "testing")]
    mistakes: Vec<Instance>,
}

#[derive(Clone, Debug, Hash)]
struct Installed {
    view: Arc<View>,
    owners: Arc<Owners>,
}

impl Control {
    /// Starts a node that holds nothing.
    pub fn new(settings: Settings, now: UptimeMs, outputs: &mut Vec<Output>) -> Control {
        let vote = Vote {
            names: vec![settings.config.me],
            promise: Epoch::default(),
            record: None,
        };
        outputs.push(Output::Vote(vote.clone()));
        let mut control = Control::with_vote(settings, now, vote);
        outputs.append(&mut control.cx.outputs);
        control
    }

    /// Starts an heir. Its shards have [inherited](crate::Logs::inherit) the `saved` slots, in the
    /// given epochs.
    pub fn inherit(
        settings: Settings,
        now: UptimeMs,
        inheritance: Inheritance,
        saved: &BTreeMap<Slot, Epoch>,
        outputs: &mut Vec<Output>,
    ) -> Control {
        let mut control = Control::with_vote(settings, now, inheritance.vote);
        if let Some(cluster) = control.cx.state.cluster.filter(|_| inheritance.has_writes) {
            control.cx.state.strength.writes = Writes::Saved(cluster);
        }
        if let Some(view) = inheritance.installed {
            control.replicas.inherit(&mut control.cx, &view, saved);
            control.follow(view);
        }
        control
            .peers
            .update_known(&mut control.cx, control.voter.record());
        outputs.append(&mut control.cx.outputs);
        control
    }

    /// Handles one input, and appends what the driver must do to `outputs`. `now` never decreases.
    pub fn step(&mut self, now: UptimeMs, input: Input, outputs: &mut Vec<Output>) {
        mem::swap(&mut self.cx.outputs, outputs);
        self.cx.set_time(now);
        if !self.cx.has_ended {
            self.handle(input);
        }
        while !self.cx.has_ended
            && let Some(message) = self.cx.loopback.pop_front()
        {
            self.receive(self.cx.me(), message);
        }
        mem::swap(&mut self.cx.outputs, outputs);
    }

    /// Returns when [`Input::Tick`] is due. Any step can bring that time forward.
    pub fn next_tick(&self) -> UptimeMs {
        if self.cx.has_ended {
            UptimeMs::NEVER
        } else {
            self.cx.next_tick
        }
    }

    /// Returns the last view that this node has installed.
    pub fn view(&self) -> Option<&Arc<View>> {
        self.installed.as_ref().map(|installed| &installed.view)
    }

    /// Returns the ring of that view.
    pub fn owners(&self) -> Option<&Arc<Owners>> {
        self.installed.as_ref().map(|installed| &installed.owners)
    }

    /// Returns the last [`Output::Vote`].
    pub fn vote(&self) -> &Vote {
        self.voter.vote()
    }

    /// Returns whether this node has had a long lease at its last tick.
    pub fn has_long_lease(&self) -> bool {
        self.cx.state.strength.has_long_lease
    }

    /// Returns whether a tick has nothing to do but to send heartbeats.
    pub fn is_idle(&self) -> bool {
        self.idle_until.is_some()
    }

    /// Returns the number of slots that this node does not copy for lack of memory.
    pub fn waiting_slots(&self) -> usize {
        self.transfers.waiting_slots(&self.cx)
    }

    /// Returns the number of slots that this node never copies while it has this `memory`.
    pub fn stopped_slots(&self, memory: Memory) -> usize {
        self.transfers.stopped_slots(memory)
    }

    /// Returns whether a stopping node can exit: it is no member, and the members know that.
    pub fn has_left(&self) -> bool {
        let Some(view) = self.view() else {
            return self.voter.record().is_none();
        };
        let knows = |node: Instance| {
            let peer = self.peers.get(node);
            peer.is_some_and(|peer| {
                peer.is_silent() || peer.installed(&self.cx) >= view.roster.epoch
            })
        };
        !view.roster.is_member(self.cx.me()) && view.roster.members().all(knows)
    }

    /// Ends this node's votes, and returns the header of its file, and the time before which that
    /// must not be complete. The driver must have reset the lifelines. A node without a record has
    /// nothing to save, and neither has one that has started over.
    pub fn save(self) -> Option<(Header, UptimeMs)> {
        self.voter.record().filter(|_| !self.cx.has_ended)?;
        let has_writes = self.cx.state.strength.writes != Writes::Never;
        let header = Header::new(self.voter.vote(), self.view().map(Arc::as_ref), has_writes);
        let outlasts_leases = self.cx.has(Condition::SaveOutlastsLeases);
        let leases_end = outlasts_leases.then(|| self.peers.granted_until());
        Some((header, leases_end.unwrap_or_default()))
    }

    fn with_vote(settings: Settings, now: UptimeMs, vote: Vote) -> Control {
        let mut cx = Context::new(settings, now);
        Control {
            peers: Peers::new(cx.me()),
            long_lease: LongLease::new(&cx),
            seeds: Seeds::default(),
            voter: Voter::new(&mut cx, vote),
            proposer: Proposer::default(),
            installed: None,
            timers: Timers::default(),
            replicas: Replicas::new(cx.settings.config.slots),
            transfers: Transfers::new(),
            stage: Stage::Running,
            removed: BTreeSet::new(),
            fetched: Default::default(),
            idle_until: None,
            next_sweep: now + FORGET_MS,
            #[cfg(feature = "testing")]
            mistakes: Vec::new(),
            cx,
        }
    }

    fn handle(&mut self, input: Input) {
        match input {
            Input::Tick => return self.tick(false),
            Input::Heartbeat => return self.tick(true),
            Input::Message(from, message) => return self.receive(from, message),
            Input::Event(slot, event) => return self.on_event(slot, event),
            Input::Written => return self.cx.state.strength.writes = Writes::SinceStart,
            Input::Multiplier(multiplier) => return self.cx.multiplier = multiplier,
            Input::Room(room) => {
                let old = mem::replace(&mut self.cx.state.room, room);
                if room.is_far_below(old) || old.is_far_below(room) {
                    self.peers.announce(&mut self.cx);
                }
                return;
            }
            Input::Watermark(watermark) => {
                if watermark > mem::replace(&mut self.cx.state.watermark, watermark) {
                    let notice = Notice::Watermark(self.cx.me(), watermark);
                    self.cx.outputs.push(Output::Notify(notice));
                }
                return;
            }

            // The other inputs can call for a view or a transfer.
            Input::Gossip(contacts) => {
                self.peers.set_gossip(&contacts);
                self.proposer.hurry();
                self.peers.update_known(&mut self.cx, self.voter.record());
            }
            Input::Proof(vote) => {
                self.voter.add_proof(&self.cx, vote);
                self.proposer.hurry();
            }
            Input::Seeds(seeds) => self.seeds.set(seeds),
            Input::Quorum(quorum) => self.cx.settings.config.quorum = quorum,
            Input::Remove(node) => _ = self.removed.insert(node),
            Input::Stage(stage) => {
                self.stage = self.stage.max(stage);
                self.cx.state.is_stopping = self.stage != Stage::Running;
            }
            Input::Memory(memory) => self.transfers.memory = memory,
            Input::LargeKey(slot) => self.transfers.postpone(slot),
            Input::RepairNow => self.transfers.repair_at = self.cx.now,
            Input::Describe(member) => self.cx.settings.me = member,
            #[cfg(feature = "testing")]
            Input::Propose(mistakes) if self.voter.record().is_some() => {
                self.begin_attempt();
                self.mistakes = mistakes;
            }
            #[cfg(feature = "testing")]
            Input::Propose(_) => {}
        }
        self.wake();
    }

    /// Has the next tick review what this node knows.
    fn wake(&mut self) {
        self.idle_until = None;
        self.cx.tick_soon();
    }

    fn tick(&mut self, is_heartbeat: bool) {
        self.cx.next_tick = self.cx.now + HEARTBEAT_MS;
        if self.peers.check(&mut self.cx) {
            self.proposer.hurry();
            self.idle_until = None;
        }
        if let Some(Installed { view, .. }) = &self.installed
            && self
                .long_lease
                .renew(&mut self.cx, &self.peers, &view.roster)
        {
            self.idle_until = None;
        }

        self.idle_until.take_if(|until| self.cx.now >= *until);
        if !self.is_idle() {
            self.review();
        }
        if !self.cx.has_ended && (is_heartbeat || self.peers.is_heartbeat_due(&mut self.cx)) {
            self.heartbeat();
        }
    }

    /// Takes every step that is due, and finds out whether any will be.
    fn review(&mut self) {
        let view = self.view().cloned();
        self.voter.prune_proofs(&self.cx, view.as_deref());
        self.removed.retain(|node| {
            let mut rosters = self.voter.record().into_iter().flat_map(View::rosters);
            let is_running = self
                .peers
                .get(*node)
                .is_some_and(|peer| peer.is_just_heard(&self.cx));
            !is_running && rosters.any(|roster| roster.get(*node).is_some())
        });

        for node in &self.removed {
            self.peers.expect(&mut self.cx, *node);
        }

        let proven = BTreeSet::from_iter(self.voter.dead());
        let is_dead = |node: Instance| {
            let standing = view.as_ref().and_then(|view| view.roster.standing(node));
            proven.contains(&node) || standing == Some(Standing::Former(Departure::Dead))
        };
        self.replicas.tick(&mut self.cx, &mut self.peers, is_dead);
        self.transfers.tick(&mut self.cx, &self.peers);

        self.answer_prepare();
        self.advance_attempt();
        let is_voting =
            self.voter.asked.is_some() || self.proposer.is_deferred(&mut self.cx, &self.peers);
        if is_voting || self.cx.has_ended {
            return;
        }

        let need = self.need();
        if self.proposer.is_due(&mut self.cx, &self.peers, need) {
            self.begin_attempt();
        }
        let is_busy = self.replicas.is_starting()
            || !self.transfers.is_idle()
            || self.timers.is_any_waiting()
            || !self.timers.is_settled(&mut self.cx);
        if need.is_none() && !is_busy && view.is_some() {
            self.idle_until = Some(self.cx.now + REVIEW_MS);
        }
    }

    fn receive(&mut self, from: Instance, message: Message) {
        let view = self.installed.as_ref().map(|installed| &*installed.view);
        match message {
            Message::Heartbeat(heartbeat) => return self.on_heartbeat(from, heartbeat),
            Message::Fetch(installed) => return self.on_fetch(from, installed),
            Message::Report(group, positions) => {
                return self
                    .replicas
                    .on_report(&mut self.cx, from, group, positions);
            }
            Message::Started(group) => return self.replicas.on_started(&mut self.cx, from, group),

            Message::Prepare(prepare) => self.on_prepare(from, prepare),
            Message::Promise(promise) => self.proposer.add_promise(&self.cx, view, *promise),
            Message::Accept(diff) => self.on_accept(from, *diff),
            Message::Accepted(epoch, names) => return self.on_accepted(epoch, names),
            Message::View(diff) => self.on_view(*diff),
        }
        self.wake();
    }

    fn on_event(&mut self, slot: Slot, event: Event) {
        let cx = &mut self.cx;
        match event {
            Event::Fenced(epoch, replica) => self.replicas.on_stopped(cx, slot, epoch, replica),
            Event::Started(epoch) => self.replicas.on_slot_started(cx, slot, epoch),
            Event::NotStarted(epoch) => self.replicas.on_not_started(cx, slot, epoch),
            Event::Learned(epoch) => self.transfers.complete(cx, slot, epoch),
            Event::Lagging(node) => {
                self.peers.avoid(cx, node);
                self.wake();
            }
        }
    }
}
