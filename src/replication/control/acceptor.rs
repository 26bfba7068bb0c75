//! Every node's side of an election (rules 4 and 7): it promises, commits, and starts and stops
//! serving.
//!
//! Invariant: a node serves a slot only while its promise, its row and its replica have the same
//! epoch.

use std::sync::Arc;

use shoal_types::Slot;

use super::cluster::Cluster;
use super::message::{Promise, Step};
use super::slot_map::SlotMap;
use super::table::Table;
use crate::local::{Command, Plan, Summary};
use crate::{Condition, Epoch, History, Instance, Row, Update};

#[derive(Clone, Debug, Hash)]
pub(super) struct Acceptor {
    table: Table,
    members: SlotMap<Member>,
    is_resigning: bool,
}

/// This node's place in the ISR of the last epoch that its replica has started.
#[derive(Clone, Debug, Hash)]
pub(super) struct Member {
    pub(super) row: Row,
    pub(super) history: History,
    pub(super) is_serving: bool,
    /// At the primary, the learners that are complete.
    pub(super) ready: Vec<Instance>,
}

impl Acceptor {
    pub(super) fn new(slots: usize) -> Acceptor {
        Acceptor {
            table: Table::new(slots),
            members: SlotMap::new(slots),
            is_resigning: false,
        }
    }

    pub(super) fn table(&self) -> &Table {
        &self.table
    }

    pub(super) fn slots(&self) -> impl ExactSizeIterator<Item = Slot> {
        self.members.slots().into_iter()
    }

    pub(super) fn slot_count(&self) -> usize {
        self.members.len()
    }

    pub(super) fn member(&self, slot: Slot) -> Option<&Member> {
        self.members.get(slot)
    }

    pub(super) fn serving(&self, slot: Slot) -> Option<&Member> {
        self.member(slot).filter(|member| member.is_serving)
    }

    /// Returns the nodes that a member knows to have a complete replica: the ready learners, and the
    /// ISR of its row. Those keep their replicas until a later epoch is committed.
    pub(super) fn holders(&self, slot: Slot) -> impl Iterator<Item = Instance> {
        self.member(slot).into_iter().flat_map(move |member| {
            let isr = self.table.row(slot).map_or(&[][..], |row| &row.isr);
            member.ready.iter().chain(isr).copied()
        })
    }

    pub(super) fn resign(&mut self) {
        self.is_resigning = true;
    }

    pub(super) fn is_resigning(&self) -> bool {
        self.is_resigning
    }

    /// Promises an epoch above the last promise: stops serving the slot, and takes it out of future
    /// leases.
    pub(super) fn promise(&mut self, cluster: &mut Cluster, slot: Slot, epoch: Epoch) {
        let now = cluster.now;
        if let Some(member) = self.members.get_mut(slot)
            && member.row.epoch == self.table.promised(slot)
        {
            member.is_serving = false;
            cluster.publish(Update::Serving(slot, false));
            if cluster.config.has(Condition::LeaseRevokes) {
                for node in member.row.others(cluster.me()) {
                    cluster.peer(node).revoke(now, slot, epoch);
                }
            }
        }
        self.table.promise(slot, epoch);
    }

    /// Returns the answer to `Prepare`, once the replica has stopped.
    pub(super) fn report(
        &self,
        cluster: &mut Cluster,
        slot: Slot,
        epoch: Epoch,
        replica: Option<Arc<Summary>>,
    ) -> Step {
        if epoch != self.table.promised(slot) {
            return self.refusal(slot);
        }

        let row = self.table.row(slot).map(|row| {
            let remaining = cluster.remaining(&row.isr);
            if cluster.quorum.is_strict() && cluster.config.has(Condition::GivingUpRevokes) {
                let now = cluster.now;
                for node in row.isr.iter().filter(|node| !remaining.contains(node)) {
                    cluster.peer(*node).give_up(now, slot, epoch);
                }
            }

            let has_ended = replica
                .as_ref()
                .is_some_and(|replica| replica.is_member_in(row.epoch))
                && !remaining
                    .iter()
                    .any(|node| cluster.is_revoking(*node, slot));
            (
                row.epoch,
                if has_ended { Arc::default() } else { remaining },
            )
        });

        // In a merge, the candidates for the ISR include the members of rows that this node lacks.
        let failed = cluster.failed().filter(|node| {
            let may_join = replica.as_ref().is_some_and(|replica| {
                replica.row.isr.contains(node) || cluster.view.status(*node).is_some()
            });
            may_join && cluster.config.has(Condition::ElectConnected)
        });
        let cannot_serve = self.is_resigning || !cluster.may_elect();
        let avoided = failed.chain(cannot_serve.then_some(cluster.me())).collect();

        Step::Promise(Promise {
            row,
            replica,
            avoided,
        })
    }

    /// Notes that the replica has started an epoch, and returns the answer to `Start`.
    pub(super) fn start(&mut self, cluster: &mut Cluster, slot: Slot, plan: &Plan) -> Step {
        let epoch = plan.row.epoch;
        if epoch < self.table.committed(slot) {
            cluster.command(slot, Command::Retire(self.table.committed(slot)));
        } else if self
            .member(slot)
            .is_none_or(|member| member.row.epoch != epoch)
        {
            for node in plan.row.others(cluster.me()) {
                if cluster.peer(node).share() && !cluster.is_silent(node) {
                    cluster.send_lease(node, true);
                }
            }

            self.leave(cluster, slot);
            let history = plan.lineage.history().clone();
            self.members.get_or_insert_with(slot, || Member {
                row: plan.row.clone(),
                history,
                is_serving: false,
                ready: Vec::new(),
            });
        }

        if epoch == self.table.promised(slot) {
            Step::Started
        } else {
            self.refusal(slot)
        }
    }

    /// Returns whether `history` has the epochs of this node's row and replica. If not, replacing
    /// them would destroy the evidence of a branch that still has to be merged.
    pub(super) fn is_ancestor_of(&self, slot: Slot, history: &History) -> bool {
        let replica = self.member(slot).map(|member| &member.row);
        self.table
            .row(slot)
            .into_iter()
            .chain(replica)
            .all(|row| history.contains(row.epoch))
    }

    pub(super) fn commit(&mut self, cluster: &mut Cluster, slot: Slot, row: Row) {
        if !row.isr.contains(&cluster.me()) && self.leave(cluster, slot) {
            cluster.command(slot, Command::Retire(row.epoch));
        }
        self.table.commit(slot, row.clone());
        cluster.state.table_hash = self.table.hash();
        cluster.publish(Update::Row(slot, row));
    }

    pub(super) fn activate(&mut self, cluster: &mut Cluster, slot: Slot, epoch: Epoch) {
        if let Some(member) = self.members.get_mut(slot)
            && [
                member.row.epoch,
                self.table.promised(slot),
                self.table.committed(slot),
            ] == [epoch; 3]
            && !member.is_serving
        {
            member.is_serving = true;
            cluster.command(slot, Command::Activate);
            cluster.publish(Update::Serving(slot, true));
        }
    }

    pub(super) fn add_ready(&mut self, slot: Slot, epoch: Epoch, learner: Instance) {
        if let Some(member) = self.members.get_mut(slot)
            && member.row.epoch == epoch
            && !member.ready.contains(&learner)
        {
            member.ready.push(learner);
        }
    }

    pub(super) fn refusal(&self, slot: Slot) -> Step {
        Step::Refuse(self.table.promised(slot))
    }

    /// Stops being a member, and returns whether this node was one.
    fn leave(&mut self, cluster: &mut Cluster, slot: Slot) -> bool {
        let Some(member) = self.members.remove(slot) else {
            return false;
        };
        for node in member.row.others(cluster.me()) {
            cluster.peer(node).unshare();
        }
        true
    }
}
