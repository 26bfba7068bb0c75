//! What all parts of [`Control`](super::Control) share during a step: the settings, the clocks and
//! the outputs.

use std::collections::VecDeque;

use shoal_types::{Slot, UptimeMs};

use super::message::{Cause, Message, NodeState, Output};
use super::settings::Settings;
use super::view::ClusterId;
use crate::local::Command;
use crate::timing::{HEARTBEAT_MS, Multiplier};
use crate::{Condition, Instance, Update};

#[derive(Clone, Debug, Hash)]
pub(super) struct Context {
    pub(super) settings: Settings,
    /// The time of the current step. Leases use this clock.
    pub(super) now: UptimeMs,
    /// The same, without the times for which this node has stalled. Timeouts use this clock, so that
    /// a stall does not look like the failure of others.
    pub(super) running: UptimeMs,
    pub(super) multiplier: Multiplier,
    pub(super) state: NodeState,
    pub(super) outputs: Vec<Output>,
    /// This node's messages to itself, which are handled before the step ends.
    pub(super) loopback: VecDeque<Message>,
    pub(super) next_tick: UptimeMs,
    /// Whether the node has started over.
    pub(super) has_ended: bool,
}

impl Context {
    pub(super) fn new(settings: Settings, now: UptimeMs) -> Context {
        Context {
            settings,
            now,
            running: now,
            multiplier: Multiplier::default(),
            state: NodeState::default(),
            outputs: Vec::new(),
            loopback: VecDeque::new(),
            next_tick: now,
            has_ended: false,
        }
    }

    pub(super) fn me(&self) -> Instance {
        self.settings.config.me
    }

    pub(super) fn has(&self, condition: Condition) -> bool {
        self.settings.config.has(condition)
    }

    pub(super) fn is_foreign(&self, cluster: Option<ClusterId>) -> bool {
        matches!((self.state.cluster, cluster), (Some(own), Some(other)) if own != other)
    }

    /// Begins a step. There is one in every heartbeat, so a longer gap is a stall.
    pub(super) fn set_time(&mut self, now: UptimeMs) {
        self.running = self.running + now.since(self.now).min(HEARTBEAT_MS);
        self.now = now;
    }

    /// Returns whether `time` has come. If not, there will be a tick by then.
    pub(super) fn has_reached(&mut self, time: UptimeMs) -> bool {
        if time > self.now {
            self.next_tick = self.next_tick.min(time);
        }
        time <= self.now
    }

    /// The same for a time on the clock of [`Context::running`].
    pub(super) fn has_run_until(&mut self, time: UptimeMs) -> bool {
        self.has_reached(self.now + time.since(self.running))
    }

    pub(super) fn tick_soon(&mut self) {
        self.next_tick = self.now;
    }

    pub(super) fn timeout_ms(&self, ms: u64) -> u64 {
        self.multiplier.timeout_ms(ms)
    }

    pub(super) fn send(&mut self, to: Instance, message: Message) {
        if to == self.me() {
            self.loopback.push_back(message);
        } else {
            self.outputs.push(Output::Send(to, message));
        }
    }

    pub(super) fn command(&mut self, slot: Slot, command: Command) {
        self.outputs.push(Output::Command(slot, command));
    }

    pub(super) fn publish(&mut self, update: Update) {
        self.outputs.push(Output::Publish(update));
    }

    pub(super) fn start_over(&mut self, cause: Cause) {
        self.has_ended = true;
        self.publish(Update::LongLease(UptimeMs::default()));
        self.outputs.push(Output::StartOver(cause));
    }
}
