//! Rule 4: a starting node fetches the slot table before it votes, because it may replace a node
//! that did.
//!
//! Invariant: when the fetch ends, every known node has sent all of its differing rows, or is gone.

use std::collections::BTreeMap;

use shoal_types::UptimeMs;

use super::cluster::Cluster;
use super::table::Table;
use crate::Instance;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Join {
    /// The next block to fetch from each node that has answered, or `None` after its last piece.
    cursors: BTreeMap<Instance, Option<usize>>,
    is_parallel: bool,
    /// When each node was last asked for a piece.
    asked: BTreeMap<Instance, UptimeMs>,
}

impl Join {
    /// Asks for the missing pieces. One node at a time sends its table until a started node has, so
    /// that the others send only what differs.
    pub(super) fn fetch(&mut self, cluster: &mut Cluster, table: &Table) {
        let mut missing: Vec<(Instance, usize)> = self.missing(cluster).collect();
        for (node, _) in &missing {
            cluster.expect(*node);
        }

        missing.retain(|(node, _)| !cluster.is_silent(*node));
        if !self.is_parallel {
            missing.sort_by_key(|(node, block)| {
                (
                    !cluster.view.is_running(*node),
                    *block == 0,
                    cluster.has_rows(*node) != Some(true),
                )
            });
            missing.truncate(1);
        }

        missing.retain(|(node, _)| {
            self.asked
                .get(node)
                .is_none_or(|time| cluster.has_echoed(*node, *time))
        });
        for (node, block) in missing {
            self.ask(cluster, table, node, block);
        }
    }

    /// Notes that a piece is in the table.
    pub(super) fn receive(
        &mut self,
        cluster: &mut Cluster,
        table: &Table,
        node: Instance,
        from: usize,
        next: Option<usize>,
    ) {
        if self.cursor(node) != Some(from) {
            return;
        }
        self.cursors.insert(node, next);
        match next {
            Some(block) => self.ask(cluster, table, node, block),
            None if self.is_parallel => {}
            None => {
                self.is_parallel = cluster.has_rows(node) == Some(true)
                    || self
                        .missing(cluster)
                        .all(|(node, _)| cluster.has_rows(node) == Some(false));
                self.fetch(cluster, table);
            }
        }
    }

    pub(super) fn is_complete(&self, cluster: &Cluster) -> bool {
        self.missing(cluster).next().is_none()
    }

    fn ask(&mut self, cluster: &mut Cluster, table: &Table, node: Instance, block: usize) {
        self.asked.insert(node, cluster.now);
        cluster.compare(node, table, block);
    }

    fn missing(&self, cluster: &Cluster) -> impl Iterator<Item = (Instance, usize)> {
        let others = cluster
            .view
            .nodes()
            .filter(|node| *node != cluster.me() && !cluster.is_gone(*node));
        others.filter_map(|node| Some((node, self.cursor(node)?)))
    }

    fn cursor(&self, node: Instance) -> Option<usize> {
        self.cursors.get(&node).copied().unwrap_or(Some(0))
    }
}
