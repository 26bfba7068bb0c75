//! One node: the real machines, a store, and the smallest driver of its control plane.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use shoal_replication::local::Event;
use shoal_replication::logs::{self, RequestId, Saved};
use shoal_replication::views::{
    self, Cause, Control, Header, Input, Output, Settings, Vote, VoteStream,
};
use shoal_replication::{Condition, Config, Epoch, Instance, Logs, Routes};
use shoal_types::{Slot, UptimeMs};

use crate::data::{Reply, Store};
use crate::packet::{Content, Packet};
use crate::transaction::StepRequest;

/// A machine that is due for more ticks than this in one instant never stops.
const TICKS_MAX: usize = 100;

#[derive(Clone, Hash)]
pub(crate) struct Node {
    pub(crate) me: Instance,
    pub(crate) control: Control,
    pub(crate) routes: Routes,
    pub(crate) shards: Vec<Logs<Store>>,
    pub(crate) store: Store,
    /// What each scan that waits for its barrier has seen, oldest first.
    pub(crate) scans: Vec<(u64, Reply)>,
    /// The accepted attempts that have neither a reply nor a retry yet.
    pub(crate) unanswered: usize,
    /// The steps of transactions among those, each with its sender.
    pub(crate) steps: BTreeMap<(RequestId, Slot), VecDeque<(Instance, StepRequest)>>,
    pub(crate) config: Config,
    pub(crate) lifeline: Lifeline,
}

/// Both ends of a node's lifelines.
#[derive(Clone, Hash)]
pub(crate) struct Lifeline {
    receiver: VoteStream,
    /// The last vote that has arrived.
    pub(crate) last: Option<Vote>,
    /// The last one that the node has made.
    latest: Option<Vote>,
}

#[derive(Clone, Hash)]
pub(crate) struct File {
    header: Header,
    pub(crate) replicas: Vec<(Slot, Saved<Store>)>,
    store: Store,
    pub(crate) complete_at: UptimeMs,
}

/// What one control plane gets from another.
#[derive(Clone, Debug, Hash)]
pub(crate) enum Message {
    Protocol(views::Message),
    /// The end of a lifeline, after this vote.
    Fin(Vote),
}

/// The clock of a step, and what the step causes.
#[derive(Clone, Default)]
pub(crate) struct Io {
    pub(crate) now: UptimeMs,
    pub(crate) sent: VecDeque<Packet>,
    /// The unanswered polls, each with its sender and its coordinator.
    pub(crate) polls: BTreeSet<(Instance, Instance)>,
    pub(crate) logs: Vec<logs::Output<Store>>,
    pub(crate) effects: Vec<Effect>,
}

/// An output that concerns the node's machine, or the invariants.
#[derive(Clone)]
pub(crate) enum Effect {
    Voted(Vote),
    Installed(Arc<views::View>),
    StartOver(Cause),
}

impl Node {
    pub(crate) fn start(
        io: &mut Io,
        settings: Settings,
        shards: usize,
        file: Option<&File>,
    ) -> Node {
        let config = settings.config;
        let width = config.slots / shards;
        let new_shard = |shard| Logs::new(config, shard * width..(shard + 1) * width);
        let mut shards = Vec::from_iter((0..shards).map(new_shard));
        let mut store = Store::default();

        let mut outputs = Vec::new();
        let control = match file {
            None => Control::new(settings, io.now, &mut outputs),
            Some(file) => {
                let saved = file.replicas.iter().map(|(slot, saved)| {
                    store.load(*slot, &file.store);
                    let shard = &mut shards[slot.index() / width];
                    (*slot, shard.inherit(*slot, saved.clone(), &mut Vec::new()))
                });
                let inheritance = file.header.clone().open(config.me, config.slots);
                let inheritance = inheritance.expect("a saved header is well-formed");
                Control::inherit(
                    settings,
                    io.now,
                    inheritance,
                    &saved.collect(),
                    &mut outputs,
                )
            }
        };

        let mut node = Node {
            me: config.me,
            control,
            routes: Routes::new(config),
            shards,
            store,
            scans: Vec::new(),
            unanswered: 0,
            steps: BTreeMap::new(),
            config,
            lifeline: Lifeline {
                receiver: VoteStream::new(config.slots),
                last: None,
                latest: None,
            },
        };
        node.carry_out(io, outputs);
        node
    }

    pub(crate) fn save(mut self) -> Option<File> {
        let mut replicas = Vec::new();
        for slot in Slot::all().take(self.config.slots) {
            let shard = self.shard_of(slot);
            let saved = self.shards[shard].save(slot, &mut Vec::new());
            replicas.extend(saved.map(|saved| (slot, saved)));
        }
        let (header, complete_at) = self.control.save()?;
        Some(File {
            header,
            replicas,
            store: self.store,
            complete_at,
        })
    }

    /// Returns whether it has no work left, and holds no record or result.
    pub(crate) fn is_idle(&self) -> bool {
        self.control.is_idle()
            && self.unanswered == 0
            && self.shards.iter().all(|shard| shard.bytes() == 0)
    }

    /// Returns the epoch of the slot's group.
    pub(crate) fn promised(&self, slot: Slot) -> Epoch {
        self.routes
            .row(slot)
            .map(|row| row.epoch)
            .unwrap_or_default()
    }

    pub(crate) fn on_message(&mut self, io: &mut Io, from: Instance, message: Message) {
        match message {
            Message::Protocol(message) => self.step_control(io, Input::Message(from, message)),
            Message::Fin(vote) => self.step_control(io, Input::Proof(vote)),
        }
    }

    pub(crate) fn on_event(&mut self, io: &mut Io, slot: Slot, event: Event) {
        self.step_control(io, Input::Event(slot, event));
    }

    pub(crate) fn step_control(&mut self, io: &mut Io, input: Input) {
        let mut outputs = Vec::new();
        self.control.step(io.now, input, &mut outputs);
        for ticks in 0.. {
            if self.control.next_tick() > io.now {
                break;
            }
            assert!(ticks < TICKS_MAX, "ticks do not end");
            self.control.step(io.now, Input::Tick, &mut outputs);
        }
        self.carry_out(io, outputs);
    }

    fn carry_out(&mut self, io: &mut Io, outputs: Vec<Output>) {
        let me = self.me;
        for output in outputs {
            let mut send = |to, content| {
                io.sent.push_back(Packet {
                    from: me,
                    to,
                    content,
                });
            };
            match output {
                Output::Send(to, message) => send(to, Content::Control(Message::Protocol(message))),
                Output::Command(slot, command) => send(me, Content::Command(slot, command)),
                Output::Notify(notice) => send(me, Content::Notice(notice)),
                Output::Publish(update) => self.routes.apply(update),
                Output::Vote(vote) => {
                    self.write_vote(&vote);
                    io.effects.push(Effect::Voted(vote));
                }
                Output::Install(view, _) => io.effects.push(Effect::Installed(view)),
                Output::StartOver(cause) => io.effects.push(Effect::StartOver(cause)),
            }
        }
    }

    fn write_vote(&mut self, vote: &Vote) {
        let Lifeline {
            receiver,
            last,
            latest,
        } = &mut self.lifeline;
        let is_late = self.config.without == Some(Condition::WriteBeforeVote);
        let previous = latest.replace(vote.clone());
        let written = previous.as_ref().filter(|_| is_late).unwrap_or(vote);
        receiver.push(written.after(last.as_ref()));
        *last = receiver.last();
        assert!(last.is_some(), "a lifeline carries a malformed vote");
    }
}

pub(crate) fn is_fin(packet: &Packet) -> bool {
    matches!(packet.content, Content::Control(Message::Fin(_)))
}

pub(crate) fn is_lease(message: &Message) -> bool {
    matches!(message, Message::Protocol(views::Message::Heartbeat(_)))
}

pub(crate) fn name_of(message: &Message) -> &'static str {
    let Message::Protocol(message) = message else {
        return "FIN";
    };
    match message {
        views::Message::Heartbeat(_) => "Heartbeat",
        views::Message::Prepare(_) => "Prepare",
        views::Message::Promise(_) => "Promise",
        views::Message::Accept(_) => "Accept",
        views::Message::Accepted(..) => "Accepted",
        views::Message::Fetch(_) => "GetView",
        views::Message::View(_) => "View",
        views::Message::Report(..) => "Report",
        views::Message::Started(_) => "Started",
    }
}
