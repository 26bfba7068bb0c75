//! The views that nodes have accepted and installed, and the clusters that have served.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use shoal_replication::Epoch;
use shoal_replication::views::{ClusterId, View};

use crate::oracle::{Verdict, Violation};

#[derive(Clone, Default, Hash)]
pub(super) struct History {
    parents: BTreeMap<(ClusterId, Epoch), Option<Epoch>>,
    formed: BTreeSet<(ClusterId, Epoch)>,
    /// In the order of their first replies.
    pub(super) served: Vec<ClusterId>,
}

impl History {
    pub(super) fn add_accepted(&mut self, view: &View) {
        self.parents
            .insert((view.cluster(), view.epoch()), view.parent());
    }

    /// Checks that the formed views of a cluster are one line.
    pub(super) fn add_formed(&mut self, view: &View) -> Verdict {
        let cluster = view.cluster();
        self.add_accepted(view);
        if !self.formed.insert((cluster, view.epoch())) {
            return Ok(());
        }

        let formed = self.formed.iter().filter(|(other, _)| *other == cluster);
        let mut epochs = formed.map(|(_, epoch)| *epoch);
        let line = BTreeSet::from_iter(self.ancestors(cluster, epochs.next_back()));
        if epochs.all(|epoch| line.contains(&epoch)) {
            Ok(())
        } else {
            Err(Violation::Forked)
        }
    }

    /// Returns the epoch of the first view of a cluster.
    pub(super) fn founding(&self, view: &View) -> Epoch {
        let line = self.ancestors(view.cluster(), Some(view.epoch()));
        line.last().expect("a view is its own ancestor")
    }

    pub(super) fn formed_count(&self) -> usize {
        self.formed.len()
    }

    fn ancestors(&self, cluster: ClusterId, last: Option<Epoch>) -> impl Iterator<Item = Epoch> {
        successors(last, move |epoch| self.parents[&(cluster, *epoch)])
    }
}
