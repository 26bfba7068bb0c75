//! Runs [`Control`] on the control thread.
//!
//! Invariant: this module takes no shard's lock, and carries out the outputs in their order. So a
//! vote is on the lifelines, and an heir's file is gone, before any message depends on that.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_link::Lane;
use shoal_replication::views::{
    Cause, Contact, Control, Header, Health, Inheritance, Input, Output, Roster, Settings, Status,
    Vote,
};
use shoal_replication::{Epoch, Instance};
use shoal_types::{NodeId, Slot, UptimeMs};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::{Notify, SetOnce, watch};
use tokio::time::sleep_until;
use tracing::debug;

use crate::context::{Context, ToShards};
use crate::outbox::Peer;
use crate::payload::ControlMessage;

/// The number of orders after which gossip and the links get their turn on the control thread.
const ORDERS_PER_TURN: usize = 256;
/// How long an idle node delays a tick, because [`Views::heartbeat`] is about to make it unnecessary.
const IDLE_SLACK_MS: u64 = 5;

/// A node's part in the agreement on views.
pub struct Views {
    context: Arc<Context>,
    settings: Settings,
    /// `None` before [`Views::begin`], and after [`Views::save`].
    running: Mutex<Option<Running>>,
    heir: SetOnce<Option<Heir>>,
    to_shards: UnboundedSender<Vec<ToShards>>,
    /// Notified when the time of the next tick has changed.
    rescheduled: Notify,
    status: watch::Sender<Status>,
    has_voted: SetOnce<()>,
    started_over: SetOnce<Cause>,
}

/// What a node has from its file: the vote and the view, and the epoch of each replica.
pub type Heir = (Inheritance, BTreeMap<Slot, Epoch>);

struct Running {
    control: Control,
    gossip: Vec<Peer>,
    /// That of the last vote's record.
    roster: Option<Arc<Roster>>,
    /// While an heir still has its file, the outputs from its first vote on.
    held: Option<Vec<Output>>,
}

/// What another thread has for the control thread.
pub(crate) enum Order {
    Input(Input),
    Gossip(Vec<(Peer, Health)>),
    AllowVotes,
}

impl Views {
    pub(crate) fn new(
        context: Arc<Context>,
        settings: Settings,
        to_shards: UnboundedSender<Vec<ToShards>>,
    ) -> Views {
        Views {
            context,
            settings,
            running: Mutex::default(),
            heir: SetOnce::new(),
            to_shards,
            rescheduled: Notify::new(),
            status: watch::Sender::default(),
            has_voted: SetOnce::new(),
            started_over: SetOnce::new(),
        }
    }

    /// Starts to take part. An heir's votes wait for [`Views::allow_votes`].
    pub fn begin(&self, heir: Option<Heir>) {
        // A node begins only once.
        let _ = self.heir.set(heir);
    }

    /// The settings of the protocol.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Passes an input to [`Control`].
    pub fn tell(&self, input: Input) {
        self.context.tell(input);
    }

    /// Reports what gossip says about the other nodes.
    pub fn set_gossip(&self, nodes: Vec<(Peer, Health)>) {
        self.context.order(Order::Gossip(nodes));
    }

    /// Declares the processes gone that this node's view has for `node`, and returns whether it has
    /// any. One that answers stays.
    pub fn remove(&self, node: &NodeId) -> bool {
        let roster = self.status.borrow().roster.clone();
        let nodes = roster.iter().flat_map(|roster| roster.nodes());
        let named = Vec::from_iter(nodes.filter(|(member, _)| member.id == *node));
        for (member, _) in &named {
            self.tell(Input::Remove(member.instance));
        }
        !named.is_empty()
    }

    /// Returns a receiver of this node's place in its cluster.
    pub fn watch(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    /// Waits until an heir wants to vote, so that it must give up its file.
    pub async fn until_first_vote(&self) {
        self.has_voted.wait().await;
    }

    /// Reports that an heir no longer has its file.
    pub fn allow_votes(&self) {
        self.context.order(Order::AllowVotes);
    }

    /// Waits until this node must drop its data, and become a new one.
    pub async fn until_start_over(&self) -> Cause {
        *self.started_over.wait().await
    }

    /// Returns whether a stopping node can exit.
    pub fn has_left(&self) -> bool {
        self.inspect(Control::has_left).unwrap_or(true)
    }

    /// Ends this node's part; see [`Control::save`]. Returns `None` unless it has voted, because an
    /// heir then still has its file.
    pub(crate) fn save(&self) -> Option<(Header, UptimeMs)> {
        let Running { control, .. } = self.running.lock().take()?;
        self.has_voted.get()?;
        control.save()
    }

    pub(crate) fn inspect<T>(&self, inspect: impl FnOnce(&Control) -> T) -> Option<T> {
        let running = self.running.lock();
        running.as_ref().map(|running| inspect(&running.control))
    }

    pub(crate) fn heartbeat(&self) {
        let numbers = &self.context.numbers;
        let inputs = [
            Input::Multiplier(*self.context.multiplier.lock()),
            Input::Watermark(numbers.watermark()),
            Input::Heartbeat,
        ];
        let written = numbers.has_reserved().then_some(Input::Written);
        self.turn(written.into_iter().chain(inputs).map(Order::Input));
        self.publish_status();
    }

    pub(crate) fn receive(&self, from: Instance, messages: Vec<ControlMessage>) {
        let inputs = messages.into_iter().map(|message| match message {
            ControlMessage::Protocol(message) => Input::Message(from, message),
            ControlMessage::RepairNow => Input::RepairNow,
        });
        self.turn(inputs.map(Order::Input));
    }

    /// Handles the orders and the ticks.
    pub(crate) async fn run(self: Arc<Self>, mut orders: UnboundedReceiver<Order>) {
        self.start(self.heir.wait().await.as_ref());

        let mut batch = Vec::new();
        loop {
            let due = self.inspect(wake_time).unwrap_or(UptimeMs::NEVER);
            let is_running = due != UptimeMs::NEVER;
            let due = self
                .context
                .clock
                .instant_at(if is_running { due } else { UptimeMs(0) });
            tokio::select! {
                biased;
                _ = orders.recv_many(&mut batch, ORDERS_PER_TURN) => tokio::task::yield_now().await,
                () = self.rescheduled.notified() => {}
                () = sleep_until(due), if is_running => {}
            }
            self.handle(&mut batch);
        }
    }

    fn start(&self, heir: Option<&Heir>) {
        let settings = self.settings.clone();
        let now = self.context.clock.uptime_ms();
        let mut outputs = Vec::new();
        let control = match heir {
            Some((inheritance, saved)) => {
                Control::inherit(settings, now, inheritance.clone(), saved, &mut outputs)
            }
            None => Control::new(settings, now, &mut outputs),
        };

        let mut running = self.running.lock();
        let running = running.insert(Running {
            roster: roster_of(control.vote()),
            control,
            gossip: Vec::new(),
            held: heir.map(|_| Vec::new()),
        });
        self.update_peers(running);
        self.carry_out(running, outputs);
    }

    fn handle(&self, orders: &mut Vec<Order>) {
        let memory = orders.iter().rev().find_map(|order| match order {
            Order::Input(Input::Memory(memory)) => Some(*memory),
            _ => None,
        });
        self.turn(orders.drain(..));

        let now = self.context.clock.uptime_ms();
        if memory.is_some() || self.inspect(wake_time).is_some_and(|due| due <= now) {
            self.turn([Order::Input(Input::Tick)]);
            self.publish_status();
        }
        self.command(memory.map(ToShards::Considered).into_iter().collect());
    }

    fn turn(&self, orders: impl IntoIterator<Item = Order>) {
        let Some(running) = &mut *self.running.lock() else {
            return;
        };
        let now = self.context.clock.uptime_ms();
        let due = wake_time(&running.control);

        let mut outputs = Vec::new();
        for order in orders {
            match order {
                Order::Input(input) => running.control.step(now, input, &mut outputs),
                Order::Gossip(nodes) => {
                    let contacts = nodes.iter().map(|(peer, health)| Contact {
                        instance: peer.instance,
                        id: peer.id.clone(),
                        health: *health,
                    });
                    let input = Input::Gossip(contacts.collect());
                    running.gossip = nodes.into_iter().map(|(peer, _)| peer).collect();
                    self.update_peers(running);
                    running.control.step(now, input, &mut outputs);
                }
                Order::AllowVotes => {
                    let held = running.held.take().unwrap_or_default();
                    self.carry_out(running, held);
                }
            }
        }

        self.carry_out(running, outputs);
        if wake_time(&running.control) != due {
            self.rescheduled.notify_one();
        }
    }

    fn carry_out(&self, running: &mut Running, outputs: Vec<Output>) {
        let mut commands = Vec::new();
        for output in outputs {
            if let Output::Vote(_) = output {
                // Only the first vote sets it.
                let _ = self.has_voted.set(());
            }
            if let Some(held) = &mut running.held
                && self.has_voted.initialized()
            {
                held.push(output);
                continue;
            }

            match output {
                Output::Send(to, message) => {
                    let message = ControlMessage::Protocol(message);
                    self.context.outbox.send(to, Lane::Control, &message);
                }
                Output::Command(slot, command) => commands.push(ToShards::Command(slot, command)),
                Output::Notify(notice) => commands.push(ToShards::Notice(notice)),
                Output::Publish(update) => self.context.publish(update),
                Output::Vote(vote) => self.on_vote(running, &vote),
                Output::Install(view, owners) => {
                    debug!(epoch = ?view.epoch(), groups = view.groups().len(), "view installed");
                    self.context.install(view.roster().clone(), owners);
                }
                Output::StartOver(cause) => _ = self.started_over.set(cause),
            }
        }
        self.command(commands);
    }

    fn on_vote(&self, running: &mut Running, vote: &Vote) {
        self.context.outbox.write_vote(vote);
        let roster = roster_of(vote);
        if mem::replace(&mut running.roster, roster) != running.roster {
            self.update_peers(running);
        }
    }

    /// Has the outbox reach the nodes that gossip or the record names.
    fn update_peers(&self, running: &Running) {
        let nodes = running.roster.iter().flat_map(|roster| roster.nodes());
        let named = nodes.map(|(member, _)| Peer::from(member));
        let me = Peer::from(&self.settings.me);
        let gossip = running.gossip.iter().cloned();
        self.context
            .outbox
            .set_peers(named.chain(gossip).chain([me]));
    }

    fn publish_status(&self) {
        let running = self.running.lock();
        // The status of an heir would run ahead of its held outputs.
        let is_held = |running: &&Running| running.held.is_some() && self.has_voted.initialized();
        let Some(running) = running.as_ref().filter(|running| !is_held(running)) else {
            return;
        };
        let status = running.control.status();
        self.status
            .send_if_modified(|old| mem::replace(old, status) != *old);
    }

    fn command(&self, commands: Vec<ToShards>) {
        if !commands.is_empty() {
            // Sending fails only once the node has stopped.
            let _ = self.to_shards.send(commands);
        }
    }
}

fn roster_of(vote: &Vote) -> Option<Arc<Roster>> {
    vote.record().map(|view| view.roster().clone())
}

fn wake_time(control: &Control) -> UptimeMs {
    control.next_tick() + if control.is_idle() { IDLE_SLACK_MS } else { 0 }
}
