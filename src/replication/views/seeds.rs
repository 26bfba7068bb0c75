//! When nodes without a record may found a cluster (rule 5).
//!
//! Invariant: a founder has no seed that may be a member of another cluster.

use super::context::Context;
use super::message::Seed;
use crate::{Condition, Instance};

/// What is at the addresses of this node's seeds, once that is known.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Seeds(Option<Vec<Seed>>);

impl Seeds {
    pub(super) fn set(&mut self, seeds: Option<Vec<Seed>>) {
        self.0 = seeds;
    }

    /// Returns whether this node may found a cluster with the nodes for which `is_founder` holds.
    pub(super) fn are_accounted(
        &self,
        cx: &Context,
        is_founder: impl Fn(Instance) -> bool,
    ) -> bool {
        let Some(seeds) = &self.0 else {
            return false;
        };
        let is_accounted = |seed: &Seed| match *seed {
            Seed::Node(node) => is_founder(node),
            Seed::Refused { since } => cx.now >= since + cx.settings.join_timeout_ms,
            Seed::Silent { since } => cx.now >= since + cx.settings.give_up_ms,
        };

        let count = |is_counted: fn(&&Seed) -> bool| seeds.iter().filter(is_counted).count();
        let answering = count(|seed| matches!(seed, Seed::Node(_)));
        let silent = count(|seed| matches!(seed, Seed::Silent { .. }));

        // This node counts too.
        let has_most = 2 * (answering + 1) > seeds.len() + 1;
        let has_all = silent <= 1 && seeds.iter().all(is_accounted);
        (has_most || !cx.has(Condition::MostSeedsFound))
            && (has_all || !cx.has(Condition::SeedsAccounted))
    }
}
