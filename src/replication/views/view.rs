//! Views, their groups, and the differences in which they travel.
//!
//! Invariant: each slot is in exactly one group of a view.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_types::{Slot, splitmix};

use super::roster::Roster;
use crate::{Epoch, Instance, Row};

/// What the nodes agree on: the members, and the replicas of every slot.
#[derive(Debug, Clone, Hash)]
pub struct View {
    pub(super) head: Head,
    pub(super) roster: Arc<Roster>,
    /// Sorted by their first slots.
    pub(super) groups: Vec<Arc<Group>>,
}

/// A view's place in its line.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) cluster: ClusterId,
    pub(super) epoch: Epoch,
    /// The view on which it builds, unless it is the first.
    pub(super) parent: Option<Epoch>,
    /// The last view up to this one that is known to be formed, if any.
    pub(super) formed: Option<Epoch>,
    /// The rosters before its own, back to that of the `formed` view. The oldest is first.
    pub(super) earlier: Vec<Arc<Roster>>,
}

/// Identifies a line of views. An older cluster has a lower ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId {
    pub(super) founded_unix_s: u32,
    /// The epoch of its first view.
    pub(super) epoch: Epoch,
}

/// Slots that have the same replicas, and that stop and start together.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Group {
    /// The view in which it last changed.
    pub(super) epoch: Epoch,
    /// Sorted, and never empty.
    pub(super) slots: Arc<[Slot]>,
    /// The holders, primary first, and then the joiners.
    pub(super) nodes: Arc<[Instance]>,
    /// The number of holders, which is never 0.
    pub(super) holders: usize,
    /// The view in which it has restarted empty, until it is known to have been active.
    pub(super) since: Option<Epoch>,
}

/// Identifies one state of a group: its epoch, and its first slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupId(pub(super) Epoch, Slot);

/// A view, without the parts that its receiver already has.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Diff {
    pub(super) head: Head,
    pub(super) roster: Option<Arc<Roster>>,
    pub(super) groups: Vec<Arc<Group>>,
    fingerprint: u64,
}

impl View {
    /// Returns the line to which it belongs.
    pub fn cluster(&self) -> ClusterId {
        self.head.cluster
    }

    /// Returns its place in that line.
    pub fn epoch(&self) -> Epoch {
        self.head.epoch
    }

    /// Returns the epoch of the view on which it builds, unless it is the first.
    pub fn parent(&self) -> Option<Epoch> {
        self.head.parent
    }

    /// Returns the members and the former members.
    pub fn roster(&self) -> &Arc<Roster> {
        &self.roster
    }

    /// Returns the groups, in the order of their first slots.
    pub fn groups(&self) -> &[Arc<Group>] {
        &self.groups
    }

    /// Returns the groups that have no member among their holders.
    pub fn waiting(&self) -> impl Iterator<Item = &Arc<Group>> {
        let groups = self.groups.iter();
        groups.filter(|group| group.is_waiting(&self.roster))
    }

    /// Returns the rosters of which its successor may need a quorum, the oldest first.
    pub(super) fn rosters(&self) -> impl Iterator<Item = &Arc<Roster>> {
        self.head.earlier.iter().chain([&self.roster])
    }

    pub(super) fn get(&self, id: GroupId) -> Option<&Group> {
        let place = self.groups.binary_search_by_key(&id.1, |own| own.id().1);
        Some(&*self.groups[place.ok()?]).filter(|group| group.epoch == id.0)
    }

    pub(super) fn has(&self, id: GroupId) -> bool {
        self.get(id).is_some()
    }

    /// Returns the same view, now known to be formed.
    pub(super) fn as_formed(&self) -> View {
        let mut view = self.clone();
        view.head.formed = Some(self.epoch());
        view.head.earlier = Vec::new();
        view
    }

    /// Returns what a node lacks that has installed the view `installed` or a later one. A view
    /// descends from every formed view with a lower epoch, so the epochs of its parts tell.
    pub(super) fn since(&self, installed: Epoch) -> Diff {
        self.diff(self.roster.epoch <= installed, |group| {
            group.epoch <= installed
        })
    }

    /// Returns what `other` lacks, which need not be an ancestor.
    pub(super) fn beside(&self, other: &View) -> Diff {
        let mut others = other.groups.iter().map(|group| group.id()).peekable();
        self.diff(self.roster.epoch == other.roster.epoch, |group| {
            let id = group.id();
            while others.next_if(|other| other.1 < id.1).is_some() {}
            others.peek() == Some(&id)
        })
    }

    /// Returns a view in which `changed` groups replace those of `base` that had their slots.
    /// Returns `None` unless each of the `slots` is then in one group.
    pub(super) fn assemble(
        head: Head,
        roster: Arc<Roster>,
        base: &[Arc<Group>],
        mut changed: Vec<Arc<Group>>,
        slots: usize,
    ) -> Option<View> {
        let mut is_taken = vec![false; slots];
        for group in &changed {
            group.take_slots(&mut is_taken)?;
        }
        for group in base {
            if !is_taken[group.slots[0].index()] {
                group.take_slots(&mut is_taken)?;
                changed.push(group.clone());
            }
        }

        changed.sort_by_key(|group| group.slots[0]);
        is_taken.iter().all(|is_taken| *is_taken).then_some(View {
            head,
            roster,
            groups: changed,
        })
    }

    fn diff(&self, has_roster: bool, mut has_group: impl FnMut(&Group) -> bool) -> Diff {
        let lacking = self.groups.iter().filter(|group| !has_group(group));
        Diff {
            head: self.head.clone(),
            roster: (!has_roster).then(|| self.roster.clone()),
            groups: lacking.cloned().collect(),
            fingerprint: self.fingerprint(),
        }
    }

    fn fingerprint(&self) -> u64 {
        let epochs = self.groups.iter().map(|group| group.epoch);
        epochs.fold(self.roster.epoch.to_bits(), |hash, epoch| {
            splitmix::mix(hash) ^ epoch.to_bits()
        })
    }
}

impl Diff {
    /// Returns the whole view, or `None` if `base` does not have what was left out.
    pub(super) fn apply(self, base: Option<&View>, slots: usize) -> Option<View> {
        let base = base.filter(|base| base.cluster() == self.head.cluster);
        let roster = self.roster.or_else(|| Some(base?.roster.clone()))?;
        let groups = base.map_or(&[][..], View::groups);
        View::assemble(self.head, roster, groups, self.groups, slots)
            .filter(|view| view.fingerprint() == self.fingerprint)
    }
}

impl Group {
    /// Returns its slots, sorted.
    pub fn slots(&self) -> &[Slot] {
        &self.slots
    }

    /// Returns the nodes that have every acknowledged write, primary first.
    pub fn holders(&self) -> &[Instance] {
        &self.nodes[..self.holders]
    }

    /// Returns the nodes that will have them once the group is active.
    pub fn joiners(&self) -> &[Instance] {
        &self.nodes[self.holders..]
    }

    pub(super) fn id(&self) -> GroupId {
        GroupId(self.epoch, self.slots[0])
    }

    pub(super) fn row(&self) -> Row {
        Row {
            epoch: self.epoch,
            isr: self.nodes.clone(),
        }
    }

    pub(super) fn others(&self, me: Instance) -> impl Iterator<Item = Instance> {
        self.nodes.iter().copied().filter(move |node| *node != me)
    }

    pub(super) fn is_waiting(&self, roster: &Roster) -> bool {
        !self.holders().iter().any(|node| roster.is_member(*node))
    }

    /// Marks its slots. Returns `None` if one is marked already, or the group is malformed.
    fn take_slots(&self, is_taken: &mut [bool]) -> Option<()> {
        let is_whole = (1..=self.nodes.len()).contains(&self.holders)
            && !self.slots.is_empty()
            && self.slots.is_sorted();
        for slot in self.slots.iter() {
            if std::mem::replace(is_taken.get_mut(slot.index())?, true) {
                return None;
            }
        }
        is_whole.then_some(())
    }
}
