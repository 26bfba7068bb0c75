//! The driver of one node's machines. It carries out their outputs, and has no rule of the
//! protocol.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use shoal_replication::local::{Command, Notice};
use shoal_replication::logs::{Cursor, Refusal, Request, RequestId};
use shoal_replication::timing::HEARTBEAT_MS;
use shoal_replication::{Config, Instance, Logs, Routes, Update, logs};
use shoal_types::{Slot, UptimeMs};

use crate::control::{self, Control};
use crate::coordinator::{Coordinator, Operation, Outcome};
use crate::monitor::Monitor;
use crate::network::{Frame, Network, Packet};
use crate::store::{Increment, Key, Store};
use crate::{Ms, host_of};

#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) me: Instance,
    pub(crate) control: Control,
    pub(crate) routes: Routes,
    pub(crate) shards: Vec<Logs<Store>>,
    pub(crate) store: Store,
    pub(crate) coordinator: Coordinator,
    /// What `Control` gets in the next turn.
    pub(crate) inputs: VecDeque<control::Input>,
    control_outputs: Vec<control::Output>,
    shard_outputs: Vec<logs::Output<Store>>,
    /// The chunks that wait for the rate limit, and until when.
    chunks: VecDeque<(Ms, Slot, Instance, Cursor)>,
    /// The counts that wait for a barrier, oldest first.
    held_reads: Vec<(RequestId, u64)>,
    started: Ms,
    next_shard_tick: Ms,
}

impl Node {
    pub(crate) fn new(
        started: Ms,
        config: Config,
        shards: usize,
        (control, control_outputs): (Control, Vec<control::Output>),
    ) -> Node {
        let size = config.slots / shards;
        Node {
            me: config.me,
            control,
            routes: Routes::new(config),
            shards: (0..shards)
                .map(|shard| Logs::new(config, shard * size..(shard + 1) * size))
                .collect(),
            store: Store::default(),
            coordinator: Coordinator::new(config.me),
            inputs: VecDeque::new(),
            control_outputs,
            shard_outputs: Vec::new(),
            chunks: VecDeque::new(),
            held_reads: Vec::new(),
            started,
            next_shard_tick: started,
        }
    }

    /// Handles the packets that have arrived, then the timers that are due. Returns the time of the
    /// next timer.
    pub(crate) fn turn(&mut self, world: &mut World) -> Ms {
        if world.now < self.started {
            return self.started;
        }

        while let Some(packet) = world.network.receive(world.now, host_of(self.me)) {
            if packet.to == self.me {
                self.receive(world, packet.from, packet.frame);
            }
        }

        self.run_shard_timers(world);
        while let Some(input) = self.inputs.pop_front().or_else(|| self.due_tick(world.now)) {
            self.step_control(world, input);
        }

        let next_attempt = self.coordinator.send_due(world, &self.routes);
        let next_chunk = self.chunks.front().map(|(due, ..)| *due);
        let next_tick = self
            .next_shard_tick
            .min(self.started.saturating_add(self.control.next_tick().0));
        next_attempt
            .into_iter()
            .chain(next_chunk)
            .fold(next_tick, Ms::min)
    }

    /// Returns a count, if this node may serve it.
    pub(crate) fn read(&self, now: Ms, key: Key) -> Option<u64> {
        let shard = &self.shards[self.shard_of(key.slot)];
        shard
            .can_read(self.uptime(now), &self.routes, key.slot, &key)
            .then(|| self.store.get(key))
    }

    fn receive(&mut self, world: &mut World, from: Instance, frame: Frame) {
        match frame {
            Frame::Control(message) => {
                self.step_control(world, control::Input::Message(from, message));
            }
            Frame::Log(_, message) => {
                self.step_shard(world, message.slot, logs::Input::Message(from, message));
            }
            Frame::Execute(request, Operation::Read(key)) => {
                if let Some(count) = self.read(world.now, key) {
                    return self.answer(world, request.slot, request.id, Ok(count));
                }
                match self.read_behind_barrier(self.uptime(world.now), request.id, key) {
                    Ok(()) => self.flush_shard(world),
                    Err(refusal) => self.answer(world, request.slot, request.id, Err(refusal)),
                }
            }
            Frame::Execute(request, Operation::Write(increment)) => {
                match self.write(self.uptime(world.now), request, increment) {
                    Ok(()) => self.flush_shard(world),
                    Err(refusal) => self.answer(world, request.slot, request.id, Err(refusal)),
                }
            }
            Frame::Answer(number, answer) => self.coordinator.on_answer(world, number, answer),
        }
    }

    fn read_behind_barrier(
        &mut self,
        now: UptimeMs,
        id: RequestId,
        key: Key,
    ) -> Result<(), Refusal> {
        let index = self.shard_of(key.slot);
        let shard = &mut self.shards[index];
        if !shard.can_read_behind_barrier(key.slot, &key) {
            return Err(Refusal::NotPrimary);
        }
        shard.barrier(now, &self.routes, key.slot, id, &mut self.shard_outputs)?;
        self.held_reads.push((id, self.store.get(key)));
        Ok(())
    }

    fn write(
        &mut self,
        now: UptimeMs,
        request: Request,
        increment: Increment,
    ) -> Result<(), Refusal> {
        let index = self.shard_of(request.slot);
        let shard = &mut self.shards[index];
        let permit = shard.admit(now, &self.routes, request)?;
        shard.write(
            now,
            &self.routes,
            permit,
            self.store.run(increment),
            &mut self.shard_outputs,
        )
    }

    fn answer(&self, world: &mut World, slot: Slot, id: RequestId, outcome: Outcome) {
        let answer = outcome.map_err(|refusal| (refusal, self.routes.row(slot).cloned()));
        world.send(self.me, id.coordinator, Frame::Answer(id.number, answer));
    }

    fn run_shard_timers(&mut self, world: &mut World) {
        while let Some(&(due, slot, learner, cursor)) = self.chunks.front()
            && due <= world.now
        {
            self.chunks.pop_front();
            self.send_chunk(world, slot, learner, cursor);
        }
        if self.next_shard_tick <= world.now {
            self.next_shard_tick = world.now + HEARTBEAT_MS;
            self.step_all_shards(world, &logs::Input::Tick);
            self.inputs
                .push_back(control::Input::Watermark(self.coordinator.watermark()));
        }
    }

    fn due_tick(&self, now: Ms) -> Option<control::Input> {
        (self.control.next_tick() <= self.uptime(now)).then_some(control::Input::Tick)
    }

    fn step_control(&mut self, world: &mut World, input: control::Input) {
        let mut outputs = mem::take(&mut self.control_outputs);
        self.control
            .step(self.uptime(world.now), input, &mut outputs);
        for output in outputs.drain(..) {
            self.carry_out(world, output);
        }
        self.control_outputs = outputs;
    }

    pub(crate) fn command(&mut self, world: &mut World, slot: Slot, command: Command) {
        self.step_shard(world, slot, logs::Input::Command(slot, command));
    }

    pub(crate) fn notify(&mut self, world: &mut World, notice: Notice) {
        self.step_all_shards(world, &logs::Input::Notice(notice));
    }

    pub(crate) fn publish(&mut self, world: &mut World, update: Update) {
        world
            .monitor
            .on_update(world.now, self.me, &self.routes, &update);
        if let Update::Row(slot, _) = update {
            self.coordinator.on_new_row(slot);
        }
        self.routes.apply(update);
    }

    fn step_shard(&mut self, world: &mut World, slot: Slot, input: logs::Input<Store>) {
        let index = self.shard_of(slot);
        self.shards[index].step(input, &mut self.shard_outputs);
        self.flush_shard(world);
    }

    fn step_all_shards(&mut self, world: &mut World, input: &logs::Input<Store>) {
        for shard in &mut self.shards {
            shard.step(input.clone(), &mut self.shard_outputs);
        }
        self.flush_shard(world);
    }

    fn flush_shard(&mut self, world: &mut World) {
        use logs::{Input, Output};
        let mut outputs = mem::take(&mut self.shard_outputs);
        for output in outputs.drain(..) {
            world.monitor.on_shard_output(world.now, &output);
            match output {
                Output::Send(to, lane, message) => {
                    world.send(self.me, to, Frame::Log(lane, message));
                }
                Output::Event(slot, event) => {
                    self.inputs.push_back(control::Input::Event(slot, event));
                }
                Output::Apply(slot, record) => self.store.apply(slot, &record.change),
                Output::Reply(slot, id, count) => self.answer(world, slot, id, Ok(count)),
                Output::Passed(slot, id) => {
                    let oldest = self.held_reads.iter().position(|(held, _)| *held == id);
                    let (_, count) = self.held_reads.remove(oldest.expect("a read waits"));
                    self.answer(world, slot, id, Ok(count));
                }
                Output::Retry(slot, id) => {
                    self.held_reads.retain(|(held, _)| *held != id);
                    self.answer(world, slot, id, Err(Refusal::NotPrimary));
                }
                Output::Digest(slot, cursor) => {
                    self.step_shard(world, slot, Input::Digest(slot, cursor, ()));
                }
                Output::ReadChunk(slot, learner, cursor, ()) if cursor.from == 0 => {
                    self.chunks.push_back((
                        world.rate_limit.reserve(world.now),
                        slot,
                        learner,
                        cursor,
                    ));
                }
                Output::ReadChunk(slot, learner, cursor, ()) => {
                    self.send_chunk(world, slot, learner, cursor);
                }
                Output::Install(slot, chunk) => self.store.install(slot, &chunk),
                // The entries stay, so that a read of an obsolete replica returns a stale value.
                Output::Release(_)
                | Output::Committed(..)
                | Output::HandedOver(..)
                | Output::Abandoned(_) => {}
                Output::Signal(..)
                | Output::Poll(_)
                | Output::Recover(..)
                | Output::EvictionRequested(..) => unreachable!("no scans or evictions"),
            }
        }
        self.shard_outputs = outputs;
    }

    fn send_chunk(&mut self, world: &mut World, slot: Slot, learner: Instance, cursor: Cursor) {
        let chunk = self.store.read_chunk(slot, cursor);
        self.step_shard(world, slot, logs::Input::Chunk(slot, learner, chunk));
    }

    fn shard_of(&self, slot: Slot) -> usize {
        slot.index() * self.shards.len() / usize::from(Slot::COUNT)
    }

    fn uptime(&self, now: Ms) -> UptimeMs {
        UptimeMs(now - self.started)
    }
}

/// Everything outside of a node that it acts on.
#[derive(Clone)]
pub(crate) struct World {
    pub(crate) now: Ms,
    pub(crate) network: Network,
    pub(crate) monitor: Monitor,
    pub(crate) rate_limit: RateLimit,
    /// The outcomes that clients have yet to collect.
    pub(crate) outcomes: BTreeMap<RequestId, Outcome>,
}

impl World {
    pub(crate) fn new(hosts: usize) -> World {
        World {
            now: 0,
            network: Network::new(hosts),
            monitor: Monitor::new(),
            rate_limit: RateLimit::default(),
            outcomes: BTreeMap::new(),
        }
    }

    pub(crate) fn send(&mut self, from: Instance, to: Instance, frame: Frame) {
        self.network.send(self.now, Packet { from, to, frame });
    }
}

/// Delays the first chunk of each transfer. All nodes share it, so that a scenario can set the
/// total time.
#[derive(Clone, Default)]
pub(crate) struct RateLimit {
    interval_us: u64,
    busy_until_us: u64,
}

impl RateLimit {
    pub(crate) fn set(&mut self, transfers: usize, total: Ms) {
        self.interval_us = (total * 1000).div_ceil(transfers.max(1) as u64);
    }

    fn reserve(&mut self, now: Ms) -> Ms {
        self.busy_until_us = self.busy_until_us.max(now * 1000) + self.interval_us;
        self.busy_until_us / 1000
    }
}
