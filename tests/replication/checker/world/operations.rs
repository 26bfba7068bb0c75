//! The requests that every schedule has at its start and at its end, and the checks after each step.

use shoal_replication::Instance;
use shoal_replication::local::Notice;
use shoal_replication::logs::{Request, RequestId};

use super::{CLIENT, LOADER, World};
use crate::action::Action;
use crate::data::{INITIAL, Op, slot_of};
use crate::oracle::{Verdict, Violation};
use crate::packet::{Content, node_of};
use crate::set::Set;
use crate::transaction::coordinator;

/// The requests of a transaction that meets no conflict.
const TRANSACTION_REQUESTS: usize = 6;

impl World<'_> {
    pub(super) fn load(&mut self) -> Verdict {
        for key in 0..self.scenario.keys() {
            let slot = slot_of(key);
            let row = self
                .node(0)
                .routes
                .row(slot)
                .expect("every slot has a row")
                .clone();
            let ops = [Op::Set(key), Op::Del(key)];
            let count = if self.scenario.ops.contains(&Op::Lock(key)) {
                2
            } else {
                1
            };

            for (op, writer) in ops.into_iter().take(count).zip([INITIAL, INITIAL - 1]) {
                let number = u64::from(2 * INITIAL + 2 * key - writer);
                let request = Request {
                    slot,
                    epoch: row.epoch,
                    id: RequestId {
                        coordinator: LOADER,
                        number,
                    },
                    watermark: number,
                };
                self.with_node(node_of(row.primary()), |node, io| {
                    assert!(node.execute(io, request, node.store.run(writer, op)));
                })?;
                self.settle(0, |_| true)?;
            }
        }

        self.free_results(LOADER)?;
        self.perform(Action::Run(1))
    }

    /// The watermark and the decisions of a coordinator that has crashed stay for much longer than
    /// its intents.
    pub(super) fn release_transactions(&mut self) -> Verdict {
        let ops = 0..self.scenario.ops.len() as u8;
        for op in ops
            .clone()
            .filter(|op| self.open(*op).is_some())
            .collect::<Set>()
            .iter()
        {
            self.free_results(coordinator(op))?;
        }
        self.run_until(|world| {
            world.answer_polls()?;
            let mut shards = world.awake().flat_map(|node| &node.shards);
            Ok(shards.all(|shard| !shard.has_locks()))
        })?;

        // Two sweeps know only the coordinators that run.
        let running = ops.filter(|op| !self.crashed.has(*op)).map(coordinator);
        let known = Notice::Known(running.chain([CLIENT, LOADER]).collect());
        self.notify_all(&known)?;
        self.notify_all(&known)
    }

    pub(super) fn answer_polls(&mut self) -> Verdict {
        let old = self.network.len();
        let polls = std::mem::take(&mut self.io.polls);
        for node in self.topology.awake.iter() {
            for op in 0..self.scenario.ops.len() as u8 {
                if polls.contains(&(self.node(node).me, coordinator(op))) {
                    self.answer_poll(op, node);
                }
            }
        }
        self.settle(old, |_| true)
    }

    /// Sends the remaining operations, and returns whether all are done.
    pub(super) fn finish_operations(&mut self) -> Result<bool, Violation> {
        self.answer_polls()?;
        for op in 0..self.scenario.ops.len() as u8 {
            for _ in 0..if self.attempts.contains_key(&op) {
                TRANSACTION_REQUESTS
            } else {
                1
            } {
                if let Some(node) = self
                    .topology
                    .awake
                    .iter()
                    .find(|node| self.may_submit(op, *node))
                {
                    self.call(op, node)?;
                }
            }
        }

        let ended = self.oracle.done.union(self.oracle.abandoned);
        Ok(usize::from(ended.len()) == self.scenario.ops.len() && self.attempts.is_empty())
    }

    pub(super) fn free_results(&mut self, coordinator: Instance) -> Verdict {
        self.raise_watermark(coordinator, u64::MAX)
    }

    pub(super) fn raise_watermark(&mut self, coordinator: Instance, number: u64) -> Verdict {
        self.notify_all(&Notice::Watermark(coordinator, number))
    }

    fn notify_all(&mut self, notice: &Notice) -> Verdict {
        for node in self.topology.awake.iter() {
            let content = Content::Notice(notice.clone());
            self.with_node(node, |node, io| node.receive(io, node.me, content))?;
        }
        Ok(())
    }

    /// Checks a node after its step.
    pub(super) fn check(&mut self, node: u8) -> Verdict {
        let state = self.nodes[usize::from(node)].as_ref();
        let state = state.expect("the node runs");
        if self.oracle.observe_loss(self.scenario, self.io.now, state) {
            self.check_all()?;
        }
        self.oracle.check(self.scenario, self.io.now, state)?;
        self.oracle.observe(self.scenario, self.io.now, state);
        Ok(())
    }

    pub(super) fn check_all(&self) -> Verdict {
        for node in self.awake() {
            self.oracle.check(self.scenario, self.now(), node)?;
        }
        Ok(())
    }
}
