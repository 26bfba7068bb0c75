//! The fixed parts of a schedule: how a cluster forms, and what it must achieve at the end.

use shoal_replication::timing::HEARTBEAT_MS;
use shoal_replication::views::Memory;
use shoal_types::Slot;

use super::{CLIENT, World};
use crate::action::Action;
use crate::node::Node;
use crate::oracle::{Verdict, Violation};
use crate::packet::node_of;
use crate::scenario::Fault;
use crate::set::Set;

/// The time that a cluster has to recover: for gossip, for a long lease, and for a few views.
const RECOVERY_MS: u64 = 12_000;

impl World<'_> {
    pub(super) fn form(&mut self) -> Verdict {
        // The keys are missing until the cluster is filled.
        self.oracle.split = (0..self.scenario.slots as u8).collect();
        for node in 0..self.scenario.running {
            self.boot(node)?;
        }
        self.run_until(|world| Ok(world.is_in_place()))?;
        self.load()?;

        if self.scenario.has_seeds {
            self.oracle.split = Set::default();
        }
        for action in &self.scenario.prelude {
            self.perform(*action)?;
        }
        Ok(())
    }

    pub(super) fn endure(&mut self) -> Verdict {
        self.settle(0, |_| true)?;
        for _ in 0..8 {
            self.perform(Action::Stabilize)?;
            self.let_leavers_exit()?;
        }
        let before = self.history.formed_count();
        self.perform(Action::Run(15))?;
        if self.history.formed_count() != before {
            return Err(Violation::Restless);
        }

        let is_served = |slot| {
            let mut primaries = self.awake().filter(|node| node.is_primary(slot));
            primaries.any(|node| node.routes.is_current(self.now(), slot))
        };
        if self.scenario.all_slots().all(is_served) {
            Ok(())
        } else {
            Err(Violation::Unavailable)
        }
    }

    pub(super) fn recover(&mut self) -> Verdict {
        self.topology.heal();
        self.topology.awake = self.topology.running;
        self.check_all()?;

        let packets = std::mem::take(&mut self.network).into_iter();
        let late: Vec<_>;
        (self.network, late) =
            packets.partition(|packet| packet.content.is_local() || self.is_prompt(packet));
        self.settle(0, |_| true)?;
        self.slow = Set::default();

        for node in self.topology.awake.iter() {
            self.perform(Action::Memory(node, Memory::Free))?;
            self.perform(Action::Multiply(node, 1))?;
        }
        if self.scenario.faults.contains(&Fault::Overload) {
            // The timers that have already started keep their length.
            self.perform(Action::Run(40))?;
        }
        self.run_until(|world| {
            world.let_leavers_exit()?;
            for node in 0..world.scenario.nodes {
                if world.may_start(node) {
                    world.boot(node)?;
                }
            }
            let has_all = world.topology.running == world.scenario.all();
            Ok(has_all && world.is_in_place() && world.finish_operations()?)
        })?;

        self.network = late;
        self.network
            .retain(|packet| self.topology.instance(node_of(packet.to)) == packet.to);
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

    pub(super) fn run_until(
        &mut self,
        is_done: impl Fn(&mut Self) -> Result<bool, Violation>,
    ) -> Verdict {
        for _ in 0..RECOVERY_MS / HEARTBEAT_MS {
            self.spread_gossip()?;
            if is_done(self)? {
                return Ok(());
            }
            self.perform(Action::Run(1))?;
        }
        Err(Violation::Stuck)
    }

    fn let_leavers_exit(&mut self) -> Verdict {
        for node in self.topology.leaving.iter() {
            if self.allows(Action::Exit(node)) {
                self.perform(Action::Exit(node))?;
            }
        }
        Ok(())
    }

    /// Returns whether all nodes are members that stay, and have the same view, in which each slot is
    /// at its owners.
    fn is_in_place(&self) -> bool {
        let views = || self.awake().map(|node| node.control.view());
        let Some(Some(view)) = views().next() else {
            return false;
        };
        let members = Set::from_iter(view.roster().members().map(node_of));

        views().all(|other| {
            other.is_some_and(|other| {
                (other.cluster(), other.epoch()) == (view.cluster(), view.epoch())
            })
        }) && self.awake().all(|node| view.roster().is_member(node.me))
            && members == self.topology.running
            && self.topology.leaving.len() == 0
            && self
                .scenario
                .all_slots()
                .all(|slot| self.is_with_owners(slot))
    }

    /// Returns whether all nodes route a slot to its owners, and exactly those serve it.
    fn is_with_owners(&self, slot: Slot) -> bool {
        self.awake().all(|node| {
            let ring = node.control.owners().expect("it has a view");
            let owners = ring.of(slot);
            ring.size() == usize::from(self.topology.running.len())
                && node.routes.row(slot).is_some_and(|row| *row.isr == *owners)
                && node.routes.is_current(self.now(), slot) == owners.contains(&node.me)
        })
    }

    fn check_replicas(&self) -> Verdict {
        for key in 0..self.scenario.keys() {
            let readers = self.awake().filter(|node| node.can_read(self.now(), key));
            let entries = Vec::from_iter(readers.map(|node| node.store.entry(key)));
            if entries.windows(2).any(|pair| pair[0] != pair[1]) {
                return Err(Violation::Diverged);
            }
        }
        Ok(())
    }
}
