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
use crate::lineage::Lineage;
use crate::local::{Plan, Summary};
use crate::{Condition, Config, Epoch, Instance, Position, Row, WriteSet};

/// The promises of one election. Its lists are sorted, so nothing depends on the order of arrival.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Promises {
    nodes: Vec<Instance>,
    /// The epochs of the reported rows.
    epochs: Vec<Epoch>,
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
            insert(&mut self.epochs, epoch);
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

    /// Returns the member that loses the fewest keys, then the latest epoch, then the longest log.
    /// The proposer wins a tie, and also if no member has promised.
    pub(super) fn best(&self, config: &Config) -> Instance {
        let lineages = self.lineages();
        let best = self.members().max_by_key(|(node, replica, lineage)| {
            let loss = lineage.loss(&lineages, config);
            (
                Reverse(loss),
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
    ) -> Plan {
        let config = &cluster.config;
        let own = self
            .members()
            .find(|(node, ..)| *node == config.me)
            .map(|(_, replica, _)| replica);
        let mut lineage = own
            .and_then(|replica| replica.lineage.clone())
            .unwrap_or_default();

        let lineages = self.lineages();
        let is_gap = |epoch: &Epoch| {
            !lineages
                .iter()
                .any(|lineage| lineage.history().contains(*epoch))
        };
        let gaps: Vec<Epoch> = self.epochs.iter().copied().filter(is_gap).collect();
        let purge = if own.is_none() || (!gaps.is_empty() && config.has(Condition::GapEmpties)) {
            WriteSet::ALL
        } else if config.has(Condition::MergeDeletes) {
            lineage.cost(&lineages, config)
        } else {
            WriteSet::default()
        };

        // A holder that has not promised may be on the other side of a partition.
        if involved.iter().any(|node| !self.has(*node)) {
            lineage.rebase(&self.epochs);
        }

        Plan {
            proposer: config.me,
            row: Row {
                epoch,
                isr: self.choose_isr(cluster, slot, own),
            },
            lineage: lineage.succeed(epoch, &lineages, &gaps, config),
            position: own.map(|replica| replica.position),
            purge,
        }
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
        let mut candidates: SmallVec<[Instance; 4]> = eligible.map(|(node, _)| *node).collect();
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
    ) -> SmallVec<[Instance; 4]> {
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

    fn lineages(&self) -> SmallVec<[&Lineage; 4]> {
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
