//! Whether this node sees enough others to serve its clients, and for whom it waits.
//!
//! Replies are right without this check, by the leases of [`crate::replication::views`]. It lets
//! requests fail at once, and sends clients to the other side of a partition.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;
use tracing::{info, warn};

use super::{Lifecycle, MembershipError};
use crate::types::NodeId;
use crate::wording;

/// The nodes that one node requires, and those that it sees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// `--quorum`.
    pub configured: usize,
    /// The number of members, including this node. Before its admission, that of the nodes which it
    /// has found.
    pub(super) size: usize,
    /// The members that are silent.
    pub(super) missing: BTreeSet<NodeId>,
    /// Whether most members answer.
    pub(super) has_majority: bool,
}

/// The quorum of one node.
#[derive(Debug)]
pub(super) struct SharedQuorum {
    current: watch::Sender<Quorum>,
    /// [`Quorum::is_reached`], which every read needs, without the channel's lock.
    is_reached: AtomicBool,
}

impl Quorum {
    /// Returns the number of nodes that a node needs to serve.
    #[must_use]
    pub fn required(&self) -> usize {
        self.configured.max(self.size / 2 + 1)
    }

    /// Returns the number of nodes that run, including this one and the leaving ones.
    #[must_use]
    pub fn running(&self) -> usize {
        self.size.saturating_sub(self.missing.len())
    }

    fn is_reached(&self) -> bool {
        self.has_majority && self.size >= self.configured
    }
}

impl SharedQuorum {
    pub(super) fn new(configured: usize) -> SharedQuorum {
        let quorum = Quorum {
            configured,
            size: 1,
            missing: BTreeSet::new(),
            has_majority: true,
        };
        SharedQuorum {
            is_reached: quorum.is_reached().into(),
            current: watch::Sender::new(quorum),
        }
    }
}

impl Lifecycle {
    /// How many nodes this one requires, and how many it sees.
    #[must_use]
    pub fn quorum(&self) -> Quorum {
        self.quorum.current.borrow().clone()
    }

    pub(crate) fn has_quorum(&self) -> bool {
        self.quorum.is_reached.load(Ordering::Relaxed)
    }

    /// Returns an error if too few nodes run.
    pub(crate) fn check_quorum(&self) -> Result<(), MembershipError> {
        if self.has_quorum() {
            return Ok(());
        }
        let quorum = self.quorum();
        Err(if quorum.has_majority {
            MembershipError::NoQuorum {
                running: quorum.running(),
                required: quorum.required(),
            }
        } else if quorum.missing.is_empty() {
            MembershipError::MembersMissing("the other members".into())
        } else {
            MembershipError::MembersMissing(wording::names(&quorum.missing))
        })
    }

    /// Returns the members of this node's view that are silent.
    pub(crate) fn missing(&self) -> BTreeSet<NodeId> {
        self.quorum().missing
    }

    /// Waits until this node has the quorum, or until it lacks it.
    pub(crate) async fn until_quorum(&self, is_reached: bool) {
        let mut quorum = self.quorum.current.subscribe();
        // Waiting cannot fail, because this node owns the sender.
        let _ = quorum
            .wait_for(|quorum| quorum.is_reached() == is_reached)
            .await;
    }

    /// Changes `--quorum`.
    pub(crate) fn set_quorum(&self, configured: usize) {
        self.update_quorum(|quorum| quorum.configured = configured);
    }

    pub(super) fn update_quorum(&self, update: impl FnOnce(&mut Quorum)) {
        self.quorum.current.send_if_modified(|quorum| {
            let was_reached = quorum.is_reached();
            update(quorum);
            let is_reached = quorum.is_reached();
            if is_reached == was_reached {
                return false;
            }

            self.quorum.is_reached.store(is_reached, Ordering::Relaxed);
            let (running, required) = (quorum.running(), quorum.required());
            if is_reached {
                info!(running, required, "quorum reached");
            } else if !self.is_leaving() {
                let missing = wording::names(&quorum.missing);
                let hint = wording::START_OR_FORCE;
                warn!(
                    running,
                    required, missing, hint, "quorum lost; refusing clients"
                );
            }
            true
        });
    }
}
