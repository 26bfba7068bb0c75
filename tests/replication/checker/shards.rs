//! The smallest driver of a node's shards that keeps their contract. It has no rule.

use shoal_replication::Instance;
use shoal_replication::logs::{self, Permit, Request, RequestId, Write};
use shoal_replication::transaction::{Commit, CommitId, Evidence, Proposed, Step, Verdict};
use shoal_types::{Demand, Slot, UptimeMs};

use crate::data::{self, INITIAL, Reply, Store, slot_of};
use crate::node::{Io, Node};
use crate::packet::{Content, Packet};
use crate::transaction::{Ask, Sender, StepRequest, Tell};

impl Node {
    pub(crate) fn can_read(&self, now: UptimeMs, key: u8) -> bool {
        self.shards[self.shard_of(slot_of(key))].can_read(now, &self.routes, slot_of(key), &key)
    }

    pub(crate) fn blocks_write(&self, key: u8) -> bool {
        self.shards[self.shard_of(slot_of(key))].blocks_write(&key)
    }

    pub(crate) fn is_primary(&self, slot: Slot) -> bool {
        self.routes
            .row(slot)
            .is_some_and(|row| row.primary() == self.me)
    }

    pub(crate) fn tick_shards(&mut self, io: &mut Io) {
        for shard in 0..self.shards.len() {
            if !self.shards[shard].is_idle() {
                self.step_shard(io, shard, logs::Input::Tick);
            }
        }
    }

    pub(crate) fn receive(&mut self, io: &mut Io, from: Instance, content: Content) {
        match content {
            Content::Control(message) => self.on_message(io, from, message),
            Content::Event(slot, event) => self.on_event(io, slot, event),
            Content::Log(message) => {
                self.step_slot(io, message.slot, logs::Input::Message(from, message));
            }
            Content::Command(slot, command) => {
                self.step_slot(io, slot, logs::Input::Command(slot, command));
            }
            Content::Notice(notice) => {
                for shard in 0..self.shards.len() {
                    self.step_shard(io, shard, logs::Input::Notice(notice.clone()));
                }
            }
            Content::Open(open) => {
                for shard in 0..self.shards.len() {
                    self.step_shard(io, shard, logs::Input::Open(open.clone()));
                }
            }
            Content::ReadChunk(slot, to, cursor, digest) => {
                self.step_slot(
                    io,
                    slot,
                    logs::Input::Chunk(slot, to, self.store.chunk(slot, cursor, digest)),
                );
            }
            Content::Ask(ask) => self.serve(io, from, ask),
            Content::Decision(commit, slot, verdict) => {
                io.sent.extend(self.recover(commit, slot, Some(verdict)));
            }
            Content::Request(..) | Content::Script(..) | Content::Reply(..) | Content::Tell(..) => {
                unreachable!("the world handles clients")
            }
        }
    }

    pub(crate) fn admit(&mut self, io: &Io, request: Request) -> Option<Permit> {
        let shard = self.shard_of(request.slot);
        self.shards[shard].admit(io.now, &self.routes, request).ok()
    }

    pub(crate) fn write(&mut self, io: &mut Io, slot: Slot, permit: Permit, write: Write<Store>) {
        let shard = self.shard_of(slot);
        if self.shards[shard]
            .write(io.now, &self.routes, permit, write, &mut io.logs)
            .is_ok()
        {
            self.unanswered += 1;
            self.drain_shard(io, shard);
        }
    }

    /// Runs a write in one step, and returns whether it was admitted.
    pub(crate) fn execute(&mut self, io: &mut Io, request: Request, write: Write<Store>) -> bool {
        self.admit(io, request)
            .map(|permit| self.write(io, request.slot, permit, write))
            .is_some()
    }

    pub(crate) fn scan(&mut self, io: &mut Io, request: Request, seen: Reply) {
        let shard = self.shard_of(request.slot);
        if self.shards[shard]
            .barrier(io.now, &self.routes, request.slot, request.id, &mut io.logs)
            .is_ok()
        {
            self.unanswered += 1;
            self.scans.push((request.id.number, seen));
            self.drain_shard(io, shard);
        }
    }

    pub(crate) fn evict(&mut self, io: &mut Io, key: u8) {
        self.store.evict(key);
        self.step_slot(io, slot_of(key), logs::Input::Evicted(slot_of(key), key));
    }

    /// The entry's time is up on this node's clock, though perhaps not on the primary's.
    pub(crate) fn expire(&mut self, io: &mut Io, key: u8) {
        self.step_slot(io, slot_of(key), logs::Input::Remove(slot_of(key), key));
    }

    fn serve(&mut self, io: &mut Io, from: Instance, ask: Ask) {
        match ask {
            Ask::Unlock(id, slot) => self.step_slot(io, slot, logs::Input::Unlock(slot, id)),
            Ask::Lock(id, key, mode) => {
                let shard = self.shard_of(slot_of(key));
                if let Ok(grant) = self.shards[shard].lock(
                    slot_of(key),
                    id,
                    [(&key, mode)].into_iter(),
                    &mut io.logs,
                ) {
                    let content = Content::Tell(id, Tell::Grant(key, grant, self.store.entry(key)));
                    io.sent.push_back(Packet {
                        from: self.me,
                        to: from,
                        content,
                    });
                }
                self.drain_shard(io, shard);
            }
            Ask::Step(asked) => {
                if let Some(id) = self.take_step(io, asked) {
                    self.unanswered += 1;
                    self.steps
                        .entry((id, asked.slot))
                        .or_default()
                        .push_back((from, asked));
                }
                self.drain_shard(io, self.shard_of(asked.slot));
            }
        }
    }

    /// Returns the ID of the answer, if one is to follow.
    fn take_step(
        &mut self,
        io: &mut Io,
        StepRequest {
            commit,
            step,
            slot,
            epoch,
            sender,
        }: StepRequest,
    ) -> Option<RequestId> {
        let watermark = if let Sender::Primary(_) = sender {
            0
        } else {
            commit.number
        };
        let request = commit.request(step, slot, epoch, watermark);

        let shard = self.shard_of(slot);
        let Node {
            shards,
            routes,
            store,
            me,
            ..
        } = self;
        let shard = &mut shards[shard];

        let accepted = match (step, sender) {
            (Step::Decide(_) | Step::End(_), _) => {
                shard.end(io.now, routes, request, &commit, step, &mut io.logs)
            }
            (Step::Prepare, Sender::Coordinator(key, read, token)) => {
                let evidence = Evidence {
                    token,
                    has_same_versions: store.entry(key).digest() == read.digest(),
                };
                let permit = shard.admit(io.now, routes, request).ok()?;
                shard.prepare(
                    io.now,
                    routes,
                    permit,
                    Proposed {
                        intent: data::intent(commit, key, read),
                        demand: Demand {
                            bytes: 1,
                            removes: false,
                        },
                    },
                    evidence,
                    &mut io.logs,
                )
            }
            (_, Sender::Coordinator(.., token))
                if shard.confirm(slot, commit.id, token, &mut io.logs) =>
            {
                shard.barrier(io.now, routes, slot, request.id, &mut io.logs)
            }
            _ => {
                let content = Content::Tell(commit.id, Tell::Verdict(step, slot, Verdict::Aborted));
                io.sent.push_back(Packet {
                    from: *me,
                    to: *me,
                    content,
                });
                return None;
            }
        };
        accepted.ok().map(|()| request.id)
    }

    /// Returns the next request for the intent of a silent coordinator in `orphan`.
    fn recover(&self, id: CommitId, orphan: Slot, decision: Option<Verdict>) -> Option<Packet> {
        let mut commit = Commit::new(
            self.config,
            Step::Decide(Verdict::Aborted),
            id.home,
            [orphan],
        );
        if let Some(verdict) = decision {
            commit.record(commit.step(), id.home, verdict);
        }

        let slot = commit.unanswered().next()?;
        let row = self.routes.row(slot)?;
        let request = StepRequest {
            commit: id,
            step: commit.step(),
            slot,
            epoch: row.epoch,
            sender: Sender::Primary(orphan),
        };
        Some(Packet {
            from: self.me,
            to: row.primary(),
            content: Content::Ask(Ask::Step(request)),
        })
    }

    /// Returns the answer to the oldest waiting step with this ID, if its sender needs one.
    fn answer_step(
        &mut self,
        slot: Slot,
        id: RequestId,
        verdict: Option<Verdict>,
    ) -> Option<Packet> {
        let (
            to,
            StepRequest {
                commit,
                step,
                sender,
                ..
            },
        ) = self.steps.get_mut(&(id, slot))?.pop_front()?;
        self.steps.retain(|_, waiting| !waiting.is_empty());

        let content = match (sender, step) {
            (Sender::Coordinator(..), _) => {
                Content::Tell(commit.id, Tell::Verdict(step, slot, verdict?))
            }
            (Sender::Primary(orphan), Step::Decide(_)) => {
                Content::Decision(commit, orphan, verdict?)
            }
            (Sender::Primary(_), _) => return None,
        };
        Some(Packet {
            from: self.me,
            to,
            content,
        })
    }

    fn step_slot(&mut self, io: &mut Io, slot: Slot, input: logs::Input<Store>) {
        self.step_shard(io, self.shard_of(slot), input);
    }

    fn step_shard(&mut self, io: &mut Io, shard: usize, input: logs::Input<Store>) {
        self.shards[shard].step(input, &mut io.logs);
        self.drain_shard(io, shard);
    }

    fn drain_shard(&mut self, io: &mut Io, shard: usize) {
        use logs::{Input, Output};
        let me = self.me;
        let mut answers = Vec::new();
        for output in io.logs.drain(..) {
            if matches!(
                output,
                Output::Reply(..) | Output::Passed(..) | Output::Retry(..)
            ) {
                self.unanswered -= 1;
            }

            let mut send = |to, content| {
                io.sent.push_back(Packet {
                    from: me,
                    to,
                    content,
                });
            };
            match output {
                Output::Send(to, _, message) => send(to, Content::Log(message)),
                Output::Event(slot, event) => send(me, Content::Event(slot, event)),
                Output::Apply(slot, record) => self.store.apply(slot, &record),
                Output::Signal(slot, id, signal) => {
                    send(me, Content::Tell(id, Tell::Signal(slot, signal)));
                }
                Output::Poll(coordinator) => _ = io.polls.insert((me, coordinator)),
                Output::Recover(slot, commit) => io.sent.extend(self.recover(commit, slot, None)),
                Output::Reply(slot, id, reply) if reply.verdict.is_some() => {
                    io.sent.extend(self.answer_step(slot, id, reply.verdict));
                }
                Output::Passed(slot, id) if self.steps.contains_key(&(id, slot)) => {
                    io.sent
                        .extend(self.answer_step(slot, id, Some(Verdict::Committed)));
                }
                Output::Retry(slot, id) if self.steps.contains_key(&(id, slot)) => {
                    _ = self.answer_step(slot, id, None);
                }
                Output::Reply(_, id, _) if id.number >= INITIAL.into() => {}
                Output::Reply(_, id, reply) => send(me, Content::Reply(id.number as u8, reply)),
                Output::Passed(_, id) => {
                    let oldest = self
                        .scans
                        .iter()
                        .position(|(number, _)| *number == id.number)
                        .expect("a scan waits");
                    send(
                        me,
                        Content::Reply(id.number as u8, self.scans.remove(oldest).1),
                    );
                }
                Output::Retry(_, id) => self.scans.retain(|(number, _)| *number != id.number),
                Output::EvictionRequested(slot, key) => {
                    answers.push(match self.store.restore(key) {
                        Some(effects) => Input::Restore(slot, effects),
                        None => Input::Remove(slot, key),
                    });
                }
                Output::Digest(slot, cursor) => {
                    answers.push(Input::Digest(slot, cursor, self.store.digest(slot, cursor)));
                }
                Output::ReadChunk(slot, to, cursor, digest) => {
                    send(me, Content::ReadChunk(slot, to, cursor, digest));
                }
                Output::Install(slot, chunk) => self.store.install(slot, &chunk),
                // Stale entries stay, so that a transfer has to remove them.
                Output::Release(_)
                | Output::Committed(..)
                | Output::HandedOver(..)
                | Output::Abandoned(_) => {}
            }
        }

        for answer in answers {
            self.step_shard(io, shard, answer);
        }
    }

    pub(crate) fn shard_of(&self, slot: Slot) -> usize {
        slot.index() % self.shards.len()
    }
}
