//! What a node saves beside its replicas, so that its heir continues as after a pause (rule 6).

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::view::{Diff, View};
use super::vote::{PackedVote, Vote};
use crate::{Epoch, Instance};

/// A stopped node's vote and view.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Header {
    installed: Option<Diff>,
    /// Without a record if that is the installed view.
    vote: PackedVote,
    /// Whether any client has written to its cluster.
    has_writes: bool,
}

/// The same, checked and unpacked.
#[derive(Clone, Debug, Hash)]
pub struct Inheritance {
    pub(super) vote: Vote,
    pub(super) installed: Option<Arc<View>>,
    pub(super) has_writes: bool,
}

impl Header {
    pub(super) fn new(vote: &Vote, installed: Option<&View>, has_writes: bool) -> Header {
        // An earlier name matters only while a roster has it.
        let mut vote = vote.clone();
        let views = installed.into_iter().chain(vote.record.as_deref());
        let rosters = Vec::from_iter(views.flat_map(View::rosters).cloned());
        let own = vote.names[0];
        vote.names.retain(|name| {
            *name == own || rosters.iter().any(|roster| roster.get(*name).is_some())
        });

        Header {
            installed: installed.map(|view| view.since(Epoch::default())),
            vote: vote.since(installed.map(View::epoch).unwrap_or_default()),
            has_writes,
        }
    }

    /// Unpacks it for the process `heir`. Returns `None` if it is malformed. `slots` is
    /// [`Config::slots`](crate::Config::slots).
    pub fn open(self, heir: Instance, slots: usize) -> Option<Inheritance> {
        let installed = match self.installed {
            Some(diff) => Some(Arc::new(diff.apply(None, slots)?)),
            None => None,
        };
        let mut vote = self.vote.unpack(installed.as_deref(), slots)?;
        vote.names.insert(0, heir);
        vote.record = vote.record.or_else(|| installed.clone());
        Some(Inheritance {
            vote,
            installed,
            has_writes: self.has_writes,
        })
    }
}
