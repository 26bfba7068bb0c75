//! The next view, as a function of the last one and of what its proposer knows.
//!
//! A node also runs this on its own knowledge alone, to find out whether it needs a view. So there is
//! no separate list of triggers.

mod groups;
mod members;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use self::groups::Planner;
use super::context::Context;
use super::electorate::Electorate;
use super::message::Statement;
use super::owners::Owners;
use super::proposer::Need;
use super::roster::{Departure, Roster, Standing};
use super::timers::Wait;
use super::view::{ClusterId, Group, GroupId, Head, View};
use crate::{Epoch, Instance};

/// What a proposer knows.
pub(super) struct Facts<'a> {
    /// The epoch of the next view.
    pub(super) epoch: Epoch,
    pub(super) statements: &'a BTreeMap<Instance, Statement>,
    /// The nodes that have promised, or that are expected to.
    pub(super) present: BTreeSet<Instance>,
    /// The nodes that most voters do not hear.
    pub(super) failed: BTreeSet<Instance>,
    pub(super) departed: BTreeMap<Instance, Departure>,
    /// The former members that need not be listed any longer.
    pub(super) expired: BTreeSet<Instance>,
    /// The nodes that may have an heir which has not promised yet.
    pub(super) loading: BTreeSet<Instance>,
    pub(super) waited: BTreeMap<GroupId, Wait>,
    /// The ring of the proposer's view. Any ring is safe.
    pub(super) owners: Option<&'a Owners>,
    /// Whether that ring seems to have stopped growing.
    pub(super) is_settled: bool,
}

/// How the next view differs from the last.
pub(super) struct Changes {
    roster: Arc<Roster>,
    groups: Vec<Arc<Group>>,
    /// `None` if it does not.
    pub(super) need: Option<Need>,
}

impl Changes {
    pub(super) fn new(cx: &Context, base: &View, facts: &Facts<'_>) -> Changes {
        let roster = members::next(cx, base, facts).map_or(base.roster.clone(), Arc::new);
        let (groups, is_urgent) = Planner::new(cx, base, &roster, facts).run();
        let has_changed = !groups.is_empty() || roster.epoch != base.roster.epoch;
        let need = if is_urgent {
            Need::Urgent
        } else {
            Need::Planned
        };
        Changes {
            roster,
            groups,
            need: has_changed.then_some(need),
        }
    }

    pub(super) fn apply(self, cx: &Context, base: &View, epoch: Epoch, by: &Electorate) -> View {
        let earlier = by
            .rosters
            .iter()
            .filter(|old| old.epoch != self.roster.epoch);
        let head = Head {
            cluster: base.cluster(),
            epoch,
            parent: Some(base.epoch()),
            formed: by.formed,
            earlier: earlier.cloned().collect(),
        };
        let slots = cx.settings.config.slots;
        View::assemble(head, self.roster, &base.groups, self.groups, slots)
            .expect("changed groups should have the slots of those that they replace")
    }
}

/// Returns the first view of a cluster, in which each slot begins at its owners.
pub(super) fn found(cx: &Context, epoch: Epoch, founders: &BTreeMap<Instance, Statement>) -> View {
    let config = &cx.settings.config;
    let nodes = founders
        .values()
        .map(|founder| (founder.member.clone(), Standing::Active));
    let roster = Roster::new(epoch, nodes.collect(), 0);
    let owners = Owners::new(&roster, &cx.settings);

    let all = Vec::from_iter(shoal_types::Slot::all().take(config.slots));
    let groups = owners.partition(&all).map(|(holders, slots)| Group {
        epoch,
        slots: slots.into(),
        nodes: holders.into(),
        holders: holders.len(),
        since: Some(epoch),
    });
    let groups = groups.map(Arc::new).collect();

    let head = Head {
        cluster: ClusterId {
            founded_unix_s: config
                .started_unix_s
                .saturating_add((cx.now.0 / 1000) as u32),
            epoch,
        },
        epoch,
        parent: None,
        formed: None,
        earlier: Vec::new(),
    };
    View::assemble(head, Arc::new(roster), &[], groups, config.slots)
        .expect("the ring should give each slot an owner")
}
