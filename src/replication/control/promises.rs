//! What a proposer concludes from the promises: the gaps (rule 5), the best replica and the new ISR
//! (rule 6), and the keys to delete (rule 10).
//!
//! Invariant: a plan accounts for every acknowledged write of every epoch that a node has reported.

use std::cmp::Reverse;
use std::sync::Arc;

use shoal_types::Slot;
use smallvec::SmallVec;

use super::cluster::Cluster;
use super::message::Promise;
use crate::lineage::{Lineage, Succession};
use crate::local::{Plan, Summary};
use crate::{Condition, Config, Epoch, Instance, Loss, Position, Purge, Row, WriteSet};

/// The promises of one election. Its lists are sorted, so nothing depends on the order of arrival.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Promises {
    nodes: Vec<Instance>,
    /// The epoch of each reported row, and the node that has reported it.
    rows: Vec<(Epoch, Instance)>,
    /// The members of those rows that at least one reporter does not take for gone.
    remaining: Vec<(Epoch, Instance)>,
    /// The rows that no node serves, according to one of their members.
    ended: Vec<Epoch>,
    holders: Vec<(Instance, Arc<Summary>)>,
    /// The pairs of nodes that must not be in one ISR, in both orders.
    conflicts: Vec<[Instance; 2]>,
}

impl Promises {
    pub(super) fn add(&mut self, from: Instance, promise: Promise) {
        insert(&mut self.nodes, from);
        if let Some((epoch, members)) = promise.row {
            insert(&mut self.rows, (epoch, from));
            if members.is_empty()
                && promise
                    .replica
                    .as_ref()
                    .is_some_and(|replica| replica.is_member_in(epoch))
            {
                insert(&mut self.ended, epoch);
            }
            for member in members.iter() {
                insert(&mut self.remaining, (epoch, *member));
            }
        }

        if let Some(replica) = promise.replica {
            self.holders.insert(
                self.holders.partition_point(|(node, _)| *node < from),
                (from, replica),
            );
        }

        for node in promise.avoided {
            insert(&mut self.conflicts, [from, node]);
            insert(&mut self.conflicts, [node, from]);
        }
    }

    /// Forgets all rows but the highest. In a strict cluster, the others are its ancestors or have
    /// never served.
    pub(super) fn keep_highest_row(&mut self) {
        let highest = self.rows.last().map(|(epoch, _)| *epoch);
        self.rows.retain(|(epoch, _)| Some(*epoch) == highest);
        self.remaining.retain(|(epoch, _)| Some(*epoch) == highest);
    }

    /// Returns whether fewer nodes than the quorum have reported the last gap. The others have said
    /// nothing about its members, and may still grant them a quorum lease.
    pub(super) fn has_unsure_gap(&self, cluster: &Cluster) -> bool {
        let Some(gap) = self.gaps().pop() else {
            return false;
        };
        let reporters = self
            .rows
            .iter()
            .filter(|(epoch, node)| *epoch == gap && cluster.view.status(*node).is_some());
        cluster.quorum.is_strict() && reporters.count() < cluster.quorum.required()
    }

    pub(super) fn has(&self, node: Instance) -> bool {
        self.nodes.binary_search(&node).is_ok()
    }

    pub(super) fn position(&self, node: Instance) -> Position {
        let holder = self.holders.iter().find(|(holder, ..)| *holder == node);
        holder
            .map(|(_, replica)| replica.position)
            .unwrap_or_default()
    }

    /// Returns a node that may still serve a reported row that is not in the proposer's history.
    pub(super) fn rival(&self, me: Instance) -> Option<Instance> {
        let own = self.members().find(|(node, ..)| *node == me);
        let is_known = |epoch| own.is_some_and(|(.., lineage)| lineage.history().contains(epoch));
        let foreign = self
            .remaining
            .iter()
            .filter(|(epoch, _)| !is_known(*epoch) && !self.ended.contains(epoch));
        foreign
            .map(|(_, member)| *member)
            .find(|member| !self.has(*member))
    }

    /// Returns the member that loses the fewest keys, then the last that a majority has elected,
    /// then the latest epoch, then the longest log. The proposer wins a tie, and also if no member
    /// has promised.
    pub(super) fn best(&self, config: &Config) -> Instance {
        let lineages = self.lineages();
        let best = self.members().max_by_key(|(node, replica, lineage)| {
            let loss = lineage.loss(&lineages, config);
            (
                Reverse(loss),
                config
                    .has(Condition::MajorityWinsTie)
                    .then(|| lineage.majority_epoch()),
                replica.row.epoch,
                replica.position.sequence,
                *node == config.me,
            )
        });
        best.map_or(config.me, |(node, ..)| node)
    }

    /// Returns how `epoch` continues from the proposer's replica.
    pub(super) fn plan(
        &self,
        cluster: &Cluster,
        slot: Slot,
        epoch: Epoch,
        involved: &[Instance],
        has_majority: bool,
    ) -> Plan {
        let config = &cluster.config;
        let own = self
            .members()
            .find(|(node, ..)| *node == config.me)
            .map(|(_, replica, _)| replica);
        let lineage = own
            .and_then(|replica| replica.lineage.clone())
            .unwrap_or_default();

        let lineages = self.lineages();
        let gaps = self.gaps();
        let is_emptied = match own {
            Some(_) => !gaps.is_empty() && config.has(Condition::GapEmpties),
            None => !self.rows.is_empty(),
        };
        let (keys, cause) = if is_emptied {
            (WriteSet::all(), Loss::Replicas)
        } else if config.has(Condition::MergeDeletes) {
            (lineage.cost(&lineages, config), Loss::Merge)
        } else {
            (WriteSet::default(), Loss::Merge)
        };

        let succession = Succession {
            epoch,
            others: &lineages,
            committed: &self.epochs(),
            gaps: &gaps,
            lacks_holder: involved.iter().any(|node| !self.has(*node)),
            has_majority,
            is_strict: cluster.quorum.is_strict(),
        };
        Plan {
            proposer: config.me,
            row: Row {
                epoch,
                isr: self.choose_isr(cluster, slot, own),
            },
            lineage: lineage.succeed(succession, config),
            position: own.map(|replica| replica.position),
            purge: (!keys.is_empty()).then(|| Box::new(Purge { keys, cause })),
        }
    }

    /// Returns the epochs of the reported rows, sorted.
    fn epochs(&self) -> Vec<Epoch> {
        let mut epochs = Vec::from_iter(self.rows.iter().map(|(epoch, _)| *epoch));
        epochs.dedup();
        epochs
    }

    /// Returns those of them that are in the history of no member.
    fn gaps(&self) -> Vec<Epoch> {
        let mut gaps = self.epochs();
        for (.., lineage) in self.members() {
            gaps.retain(|epoch| !lineage.history().contains(*epoch));
        }
        gaps
    }

    /// Returns up to `copies` nodes that can follow the proposer's log, the ring's owners first.
    fn choose_isr(&self, cluster: &Cluster, slot: Slot, own: Option<&Summary>) -> Arc<[Instance]> {
        let follows = |position| {
            own.is_some_and(|own| {
                own.extends(position) || !cluster.config.has(Condition::PrefixJoins)
            })
        };
        let eligible = self
            .holders
            .iter()
            .filter(|(node, replica)| follows(replica.position) && !cluster.has_failed(*node));

        let owners = cluster.view.owners(slot);
        let mut candidates: SmallVec<Instance, 4> = eligible.map(|(node, _)| *node).collect();
        candidates.sort_by_key(|node| {
            owners
                .iter()
                .position(|owner| owner == node)
                .unwrap_or(usize::MAX)
        });

        // The first candidate can be the very node that all others avoid.
        let choices = (0..candidates.len())
            .map(|first| self.compatible(cluster, owners, &candidates[first..]));
        let isr = choices
            .min_by_key(|isr| owners.len().saturating_sub(isr.len()))
            .unwrap_or_default();
        if isr.is_empty() {
            [cluster.me()].into()
        } else {
            isr[..].into()
        }
    }

    /// Takes each candidate that is still needed, and that has no conflict with those before it.
    fn compatible(
        &self,
        cluster: &Cluster,
        owners: &[Instance],
        candidates: &[Instance],
    ) -> SmallVec<Instance, 4> {
        let mut isr = SmallVec::new();
        for &node in candidates {
            let is_replaced =
                cluster.view.is_leaving(node) && !owners.is_empty() && isr.starts_with(owners);
            let has_conflict = isr
                .iter()
                .chain([&node])
                .any(|member| self.conflicts.contains(&[node, *member]));
            if isr.len() < cluster.config.copies.get().into() && !is_replaced && !has_conflict {
                isr.push(node);
            }
        }
        isr
    }

    fn members(&self) -> impl Iterator<Item = (Instance, &Summary, &Lineage)> {
        let replicas = self
            .holders
            .iter()
            .map(|(node, replica)| (*node, &**replica));
        replicas.filter_map(|(node, replica)| Some((node, replica, replica.lineage.as_ref()?)))
    }

    fn lineages(&self) -> SmallVec<&Lineage, 4> {
        self.members().map(|(.., lineage)| lineage).collect()
    }
}

/// Adds an element to a sorted list, and returns whether it is new.
pub(super) fn insert<T: Ord>(list: &mut Vec<T>, element: T) -> bool {
    let Err(place) = list.binary_search(&element) else {
        return false;
    };
    list.insert(place, element);
    true
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU8;

    use shoal_types::UptimeMs;

    use super::*;
    use crate::{Status, View};

    /// The first owner has lagged, and is now the proposer.
    #[test]
    fn isr_leaves_out_the_owner_that_the_others_avoid() {
        let nodes = [1, 2, 3].map(Instance);
        let [first, others @ ..] = nodes;
        let statuses = nodes.map(|node| (node, Status::Alive));
        let view = View::new(statuses.into(), nodes.into(), nodes.len());
        let config = Config::new(first, NonZeroU8::new(3).expect("3 is not 0"));
        let cluster = Cluster::new(config, UptimeMs::default(), view.into());

        let replica = Arc::new(Summary {
            row: Row {
                epoch: Epoch::default(),
                isr: nodes.into(),
            },
            lineage: Some(Lineage::default()),
            position: Position::default(),
            trimmed: 0,
            epoch_ends: [Position::default()][..].into(),
        });
        let mut promises = Promises::default();
        for node in nodes {
            let promise = Promise {
                row: None,
                replica: Some(replica.clone()),
                avoided: Vec::from_iter((node != first).then_some(first)),
            };
            promises.add(node, promise);
        }

        let slot = Slot::new(0).expect("slot 0 exists");
        assert_eq!(*promises.choose_isr(&cluster, slot, Some(&replica)), others);
    }
}
