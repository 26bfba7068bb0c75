//! What a node must not forget, as it appears in promises, on lifelines and in files.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::roster::Roster;
use super::view::{ClusterId, Diff, Group, View};
use crate::{Epoch, Instance};

/// A node's part in the agreement on views.
#[derive(Clone, Debug, Hash)]
pub struct Vote {
    /// The node, and then the earlier processes whose file it has inherited.
    pub(super) names: Vec<Instance>,
    /// It accepts no view below this epoch.
    pub(super) promise: Epoch,
    /// The last view that it has accepted or installed.
    pub(super) record: Option<Arc<View>>,
}

/// A [`Vote`], without the parts of its record that the receiver has.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct PackedVote {
    names: Vec<Instance>,
    promise: Epoch,
    record: Option<Diff>,
}

/// The receiving end of a lifeline. Only its last vote is ever needed, so the others cost only what
/// they have changed.
#[derive(Clone, Debug, Hash)]
pub struct VoteStream {
    last: Option<PackedVote>,
    roster: Option<Arc<Roster>>,
    /// For each slot, the group of the last record that begins with it.
    groups: Vec<Option<Arc<Group>>>,
}

impl Vote {
    /// Returns the last view that the node has accepted or installed.
    pub fn record(&self) -> Option<&Arc<View>> {
        self.record.as_ref()
    }

    /// Packs it for a [`VoteStream`] that has received the `last` one.
    pub fn after(&self, last: Option<&Vote>) -> PackedVote {
        let last = last.and_then(Vote::record);
        self.pack(self.record.as_ref().map(|view| match last {
            Some(last) => view.beside(last),
            None => view.since(Epoch::default()),
        }))
    }

    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.record.as_deref().map(View::cluster)
    }

    pub(super) fn record_epoch(&self) -> Epoch {
        self.record.as_deref().map(View::epoch).unwrap_or_default()
    }

    /// Packs it for a proposer that has `installed` a view, and so has no use for an older record.
    pub(super) fn since(&self, installed: Epoch) -> PackedVote {
        let later = self.record.as_ref().filter(|view| view.epoch() > installed);
        self.pack(later.map(|view| view.since(installed)))
    }

    fn pack(&self, record: Option<Diff>) -> PackedVote {
        PackedVote {
            names: self.names.clone(),
            promise: self.promise,
            record,
        }
    }
}

impl PackedVote {
    /// Returns `None` if `base` does not have what was left out.
    pub(super) fn unpack(self, base: Option<&View>, slots: usize) -> Option<Vote> {
        let record = match self.record {
            Some(diff) => Some(Arc::new(diff.apply(base, slots)?)),
            None => None,
        };
        Some(Vote {
            names: self.names,
            promise: self.promise,
            record,
        })
    }
}

impl VoteStream {
    /// `slots` is [`Config::slots`](crate::Config::slots).
    pub fn new(slots: usize) -> VoteStream {
        VoteStream {
            last: None,
            roster: None,
            groups: vec![None; slots],
        }
    }

    /// Takes the result of [`Vote::after`].
    pub fn push(&mut self, mut vote: PackedVote) {
        if let Some(diff) = &mut vote.record {
            self.roster = diff.roster.take().or(self.roster.take());
            for group in diff.groups.drain(..) {
                let mut first = Some(group.clone());
                for slot in group.slots.iter() {
                    if let Some(entry) = self.groups.get_mut(slot.index()) {
                        *entry = first.take();
                    }
                }
            }
        }
        self.last = Some(vote);
    }

    /// Returns the last vote, unless there is none, or it is malformed.
    pub fn last(&self) -> Option<Vote> {
        let mut vote = self.last.clone()?;
        if let Some(diff) = &mut vote.record {
            diff.roster.clone_from(&self.roster);
            diff.groups = self.groups.iter().flatten().cloned().collect();
        }
        vote.unpack(None, self.groups.len())
    }
}
