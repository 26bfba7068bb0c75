//! For how long the groups of the installed view have waited, its former members have been gone, and
//! its ring has not grown.
//!
//! Invariant: a time counts from when this node has installed the change, so it is never too long.

use std::collections::{BTreeMap, BTreeSet};

use shoal_types::UptimeMs;

use super::context::Context;
use super::view::{GroupId, View};
use crate::Instance;
use crate::timing::{FORGET_MS, SETTLE_NODES_MAX};

/// All times are on the clock [`Context::running`].
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Timers {
    waiting: BTreeMap<GroupId, UptimeMs>,
    former: BTreeMap<Instance, UptimeMs>,
    settled_at: UptimeMs,
}

/// For how long a group has had no member among its holders.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    pub(super) has_outlasted_leases: bool,
    pub(super) has_outlasted_repair_delay: bool,
}

impl Timers {
    pub(super) fn install(&mut self, cx: &Context, view: &View) {
        self.waiting = continued(cx, &self.waiting, view.waiting().map(|group| group.id()));

        let nodes = view.roster.nodes().iter();
        let former = nodes.filter(|(_, standing)| !standing.is_member());
        self.former = continued(cx, &self.former, former.map(|(node, _)| node.instance));
    }

    /// Notes that the ring has grown by some `nodes`.
    pub(super) fn grow(&mut self, cx: &Context, nodes: usize) {
        let each_ms = cx.timeout_ms(cx.settings.settle_ms);
        let latest = cx.running + SETTLE_NODES_MAX * each_ms;
        self.settled_at = (self.settled_at.max(cx.running) + nodes as u64 * each_ms).min(latest);
    }

    /// Returns whether the ring seems to have stopped growing.
    pub(super) fn is_settled(&self, cx: &mut Context) -> bool {
        cx.has_run_until(self.settled_at)
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = GroupId> {
        self.waiting.keys().copied()
    }

    pub(super) fn is_any_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the groups that wait in `view`. The repair delay counts only under a long lease, which
    /// this node has had from `quorum_since`. Without one, it may be the one that is cut off.
    pub(super) fn waited(
        &self,
        cx: &mut Context,
        view: &View,
        quorum_since: UptimeMs,
    ) -> BTreeMap<GroupId, Wait> {
        let delay_ms = cx.settings.config.repair_delay_ms;
        let has_quorum = cx.state.strength.has_long_lease;
        let wait = |(group, since): (&GroupId, &UptimeMs)| {
            let wait = Wait {
                has_outlasted_leases: cx.has_run_until(*since + view.roster.long_lease_ms()),
                has_outlasted_repair_delay: has_quorum
                    && cx.has_run_until(quorum_since.max(*since) + delay_ms),
            };
            (*group, wait)
        };
        self.waiting.iter().map(wait).collect()
    }

    /// Returns the former members that have been listed for long enough.
    pub(super) fn expired(&self, cx: &Context) -> BTreeSet<Instance> {
        let old = self
            .former
            .iter()
            .filter(|(_, since)| cx.running >= **since + FORGET_MS);
        old.map(|(node, _)| *node).collect()
    }
}

/// Returns a timer for each of `keys`, which begins now unless it is among the `old` ones.
fn continued<K: Ord>(
    cx: &Context,
    old: &BTreeMap<K, UptimeMs>,
    keys: impl Iterator<Item = K>,
) -> BTreeMap<K, UptimeMs> {
    let timer = |key: K| {
        let since = old.get(&key).copied().unwrap_or(cx.running);
        (key, since)
    };
    keys.map(timer).collect()
}
