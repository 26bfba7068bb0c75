//! The fixed parts of a schedule: how a cluster forms, and what it must achieve at the end.

use shoal_replication::control::Memory;
use shoal_replication::local::Notice;
use shoal_replication::logs::{Request, RequestId};
use shoal_replication::timing::HEARTBEAT_MS;
use shoal_replication::{Epoch, Instance};
use shoal_types::Slot;

use super::{CLIENT, LOADER, RECOVERY_MS, STRICT_RECOVERY_MS, World, all_equal};
use crate::action::Action;
use crate::data::{INITIAL, Op, slot_of};
use crate::node::Node;
use crate::oracle::{Verdict, Violation};
use crate::packet::{Content, node_of};
use crate::scenario::Fault;
use crate::set::Set;
use crate::transaction::coordinator;

/// The requests of a transaction that meets no conflict.
const TRANSACTION_REQUESTS: usize = 6;

impl World<'_> {
    pub(super) fn form(&mut self) -> Verdict {
        let scenario = self.scenario;
        // The keys are missing until the cluster is filled.
        self.oracle.split = (0..scenario.slots as u8).collect();
        for node in 0..scenario.running {
            self.topology.start(node);
        }
        for node in 0..scenario.running {
            self.create(node);
            self.note_members(node);
        }
        if scenario.has_second_cluster {
            self.perform(Action::CutOff(Set::of(scenario.nodes - 1)))?;
        }
        for action in [
            Action::Run(3),
            Action::Gossip(scenario.all()),
            Action::Run(10),
        ] {
            self.perform(action)?;
        }
        self.network.clear();
        Ok(())
    }

    pub(super) fn fill(&mut self) -> Verdict {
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
        self.perform(Action::Run(1))?;
        self.end_split()?;
        for action in &self.scenario.prelude {
            self.perform(*action)?;
        }
        Ok(())
    }

    pub(super) fn endure(&mut self) -> Verdict {
        let tables = |world: &World| {
            world
                .awake()
                .map(|node| node.control.table_hash())
                .collect::<Vec<_>>()
        };

        self.settle(0, |_| true)?;
        self.perform(Action::Stabilize)?;
        self.perform(Action::Run(39))?;
        let before = tables(self);
        self.perform(Action::Run(15))?;
        if tables(self) != before {
            return Err(Violation::Restless);
        }

        let is_served = |slot| {
            self.awake()
                .any(|node| node.is_primary(slot) && node.routes.is_current(self.now(), slot))
        };
        if self.scenario.quorum == usize::from(self.scenario.nodes) && self.topology.has_cut() {
            return Ok(());
        }

        // If both ends of a broken link have committed a row at other nodes, only a relay helps.
        // See "What is not guaranteed" in the crate's documentation.
        let others = || {
            self.awake().filter(|node| {
                !self
                    .scenario
                    .all()
                    .iter()
                    .any(|end| self.topology.is_cut(node_of(node.me), end))
            })
        };
        let needs_relay = |slot| !all_equal(others().map(|node| node.routes.row(slot)));

        if self
            .scenario
            .all_slots()
            .all(|slot| is_served(slot) || needs_relay(slot))
        {
            Ok(())
        } else {
            Err(Violation::Unavailable)
        }
    }

    pub(super) fn recover(&mut self) -> Verdict {
        self.topology.heal();
        self.topology.awake = self.topology.running;
        self.check_all()?;

        let late = self
            .network
            .extract_if(.., |packet| !packet.content.is_local())
            .collect();
        self.settle(0, |_| true)?;
        self.slow = Set::default();

        if self.scenario.has_restarts() {
            self.restart(self.scenario.all())?;
        } else if self.scenario.is_strict() {
            // The others may be too few, and would wait for a dead member.
            for node in self.topology.known.iter() {
                if !self.topology.running.has(node) {
                    self.boot(node)?;
                }
            }
        }

        if self.scenario.faults.contains(&Fault::Memory) {
            for node in self.topology.awake.iter() {
                self.perform(Action::Memory(node, Memory::Free))?;
            }
        }
        if self.scenario.faults.contains(&Fault::Overload) {
            for node in self.topology.awake.iter() {
                self.perform(Action::Multiply(node, 1))?;
            }
            // The timers that have already started keep their length.
            self.perform(Action::Run(40))?;
        }
        self.run_until(|world| Ok(world.is_in_place() && world.finish_operations()?))?;

        self.network = late;
        self.settle(0, |_| true)?;
        self.free_results(CLIENT)?;

        if self.scenario.has_transactions() {
            self.release_transactions()?;
        }

        self.run_until(|world| {
            world.answer_polls()?;
            Ok(world.is_in_place() && world.awake().all(Node::is_idle))
        })?;
        self.check_replicas()
    }

    /// The watermark and the decisions of a coordinator that has crashed stay for much longer than
    /// its intents.
    fn release_transactions(&mut self) -> Verdict {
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

    fn answer_polls(&mut self) -> Verdict {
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

    fn run_until(&mut self, is_done: impl Fn(&mut Self) -> Result<bool, Violation>) -> Verdict {
        let limit_ms = if self.scenario.is_strict() {
            STRICT_RECOVERY_MS
        } else {
            RECOVERY_MS
        };
        for beat in 0..limit_ms / HEARTBEAT_MS {
            // After three heartbeats, gossip knows about every crash.
            if beat == 0 || beat == 3 {
                self.spread_gossip()?;
            }
            self.end_split()?;
            if is_done(self)? {
                return Ok(());
            }
            self.beat(|_| true)?;
        }
        Err(Violation::Stuck)
    }

    fn is_in_place(&self) -> bool {
        self.scenario
            .all_slots()
            .all(|slot| self.is_with_owners(slot))
    }

    /// Returns whether all nodes route a slot to its owners, and exactly those serve it.
    fn is_with_owners(&self, slot: Slot) -> bool {
        self.awake().all(|node| {
            let owners = node.view.owners(slot);
            node.routes.row(slot).is_some_and(|row| *row.isr == *owners)
                && owners
                    .iter()
                    .all(|owner| self.topology.awake.has(node_of(*owner)))
                && node.routes.is_current(self.now(), slot) == owners.contains(&node.me)
        }) && self.has_one_row(slot)
    }

    /// Sends the remaining operations, and returns whether all are done.
    fn finish_operations(&mut self) -> Result<bool, Violation> {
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

    fn free_results(&mut self, coordinator: Instance) -> Verdict {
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

    fn check_replicas(&self) -> Verdict {
        let entry = |node: &Node, key| {
            let mut entry = node.store.entry(key);
            // Each side of a fork may have begun the slot. Two empty replicas join without a transfer,
            // which leaves each with its own mark.
            if self.oracle.was_split && self.admissions > 0 && self.scenario.is_strict() {
                entry.restarted_in = Epoch::default();
            }
            entry
        };
        let is_agreed = |key| {
            all_equal(
                self.awake()
                    .filter(|node| node.can_read(self.now(), key))
                    .map(|node| entry(node, key)),
            )
        };
        if (0..self.scenario.keys()).all(is_agreed) {
            Ok(())
        } else {
            Err(Violation::Diverged)
        }
    }
}
