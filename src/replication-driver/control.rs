//! Runs [`Control`] on the control thread.
//!
//! Invariant: this module takes no shard's lock. Its commands reach the shards through one queue,
//! in order.

use std::sync::Arc;

use parking_lot::Mutex;
use shoal_link::Lane;
use shoal_replication::control::{Input, Output};
use shoal_replication::{Control, Instance, Update};
use shoal_types::UptimeMs;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::sleep_until;
use tracing::trace;

use crate::context::{Context, ToShards};
use crate::payload::ControlMessage;

/// The number of events after which gossip and the links get their turn on the control thread.
const INPUTS_PER_TURN: usize = 256;
/// How long an idle node delays a tick, because [`ControlPlane::heartbeat`] is about to make it
/// unnecessary.
const IDLE_SLACK_MS: u64 = 5;

pub(crate) struct ControlPlane {
    context: Arc<Context>,
    /// `None` until the node is admitted.
    control: Mutex<Option<Control>>,
    to_shards: UnboundedSender<Vec<ToShards>>,
    /// Notified when the time of the next tick has changed.
    rescheduled: Notify,
    started: Notify,
}

impl ControlPlane {
    pub(crate) fn new(
        context: Arc<Context>,
        to_shards: UnboundedSender<Vec<ToShards>>,
    ) -> ControlPlane {
        let (control, rescheduled, started) = Default::default();
        ControlPlane {
            context,
            control,
            to_shards,
            rescheduled,
            started,
        }
    }

    pub(crate) fn start(&self) {
        self.started.notify_one();
    }

    /// Ends this node's part in the protocol, if it has begun.
    pub(crate) fn stop(&self) -> Option<Control> {
        self.control.lock().take()
    }

    pub(crate) fn inspect<T>(&self, inspect: impl FnOnce(&Control) -> T) -> Option<T> {
        self.control.lock().as_ref().map(inspect)
    }

    pub(crate) fn heartbeat(&self) {
        let multiplier = Input::Multiplier(*self.context.multiplier.lock());
        self.turn([
            multiplier,
            Input::Watermark(self.context.numbers.watermark()),
            Input::Heartbeat,
        ]);
    }

    pub(crate) fn receive(&self, from: Instance, messages: Vec<ControlMessage>) {
        self.turn(messages.into_iter().map(|message| match message {
            ControlMessage::Protocol(message) => Input::Message(from, message),
            ControlMessage::RepairNow => Input::RepairNow,
        }));
    }

    /// Handles the inputs from other threads, and the ticks.
    pub(crate) async fn run(self: Arc<Self>, mut inputs: UnboundedReceiver<Input>) {
        self.started.notified().await;

        // The views from before the admission do not have the cluster's nodes.
        let mut batch: Vec<Input> = std::iter::from_fn(|| inputs.try_recv().ok()).collect();
        batch.retain(|input| !matches!(input, Input::View(_)));
        batch.push(Input::Multiplier(*self.context.multiplier.lock()));

        let Context {
            config,
            clock,
            view,
            ..
        } = &*self.context;
        let mut outputs = Vec::new();
        *self.control.lock() = Some(Control::new(
            *config,
            clock.uptime_ms(),
            view.load_full(),
            &mut outputs,
        ));
        self.carry_out(outputs);

        loop {
            self.handle(&mut batch);
            let due = self.inspect(wake_time).unwrap_or_default();
            tokio::select! {
                biased;
                _ = inputs.recv_many(&mut batch, INPUTS_PER_TURN) => tokio::task::yield_now().await,
                () = self.rescheduled.notified() => {}
                () = sleep_until(clock.instant_at(due)) => {}
            }
        }
    }

    fn handle(&self, inputs: &mut Vec<Input>) {
        let as_memory = |input: &Input| {
            if let Input::Memory(memory) = input {
                Some(*memory)
            } else {
                None
            }
        };
        let memory = inputs.iter().rev().find_map(as_memory);
        self.turn(inputs.drain(..));
        if memory.is_some() || self.is_tick_due() {
            self.turn([Input::Tick]);
        }
        self.command(memory.map(ToShards::Considered).into_iter().collect());
    }

    fn is_tick_due(&self) -> bool {
        self.inspect(wake_time)
            .is_some_and(|due| due <= self.context.clock.uptime_ms())
    }

    fn turn(&self, inputs: impl IntoIterator<Item = Input>) {
        let Some(control) = &mut *self.control.lock() else {
            return;
        };
        let now = self.context.clock.uptime_ms();
        let next_tick = control.next_tick();
        let mut outputs = Vec::new();
        for input in inputs {
            control.step(now, input, &mut outputs);
        }
        self.carry_out(outputs);
        if control.next_tick() != next_tick {
            self.rescheduled.notify_one();
        }
    }

    fn carry_out(&self, outputs: Vec<Output>) {
        let mut commands = Vec::new();
        for output in outputs {
            trace!(?output, "control output");
            match output {
                Output::Send(to, message) => {
                    self.context
                        .outbox
                        .send(to, Lane::Control, &ControlMessage::Protocol(message));
                }
                Output::Command(slot, command) => commands.push(ToShards::Command(slot, command)),
                Output::Notify(notice) => commands.push(ToShards::Notice(notice)),
                Output::Publish(update) => self.publish(update),
            }
        }
        self.command(commands);
    }

    fn publish(&self, update: Update) {
        let mut routes = self.context.routes.write();
        if let Update::Row(..) = update {
            self.context.metrics.elections.inc();
        }
        if let Update::Row(..) | Update::Serving(..) = update {
            *self.context.groups.lock() = None;
            self.context.changed.notify_one();
        }
        routes.apply(update);
    }

    fn command(&self, commands: Vec<ToShards>) {
        if !commands.is_empty() {
            // Sending fails only once the node has stopped.
            let _ = self.to_shards.send(commands);
        }
    }
}

fn wake_time(control: &Control) -> UptimeMs {
    control.next_tick() + if control.is_idle() { IDLE_SLACK_MS } else { 0 }
}
