//! Whether this node sees enough others to serve its clients.
//!
//! Replies are right without this check, by rule 11 of [`crate::replication`]. It lets requests
//! fail at once, and sends clients to the other side of a partition.
//!
//! Invariant: the quorum follows the same views as that of replication.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;
use tracing::{info, warn};

use super::{Lifecycle, MembershipError};
use crate::replication::Quorum;

/// The quorum of one node.
#[derive(Debug)]
pub(super) struct SharedQuorum {
    current: watch::Sender<Quorum>,
    /// [`Quorum::is_reached`], which every read needs, without the channel's lock.
    is_reached: AtomicBool,
}

impl SharedQuorum {
    pub(super) fn new(configured: usize) -> SharedQuorum {
        let quorum = Quorum::new(configured);
        log_mode(quorum);
        SharedQuorum {
            current: watch::Sender::new(quorum),
            is_reached: quorum.is_reached().into(),
        }
    }
}

impl Lifecycle {
    /// How many nodes this one requires, and how many it sees.
    #[must_use]
    pub fn quorum(&self) -> Quorum {
        *self.quorum.current.borrow()
    }

    pub(crate) fn has_quorum(&self) -> bool {
        self.quorum.is_reached.load(Ordering::Relaxed)
    }

    /// Returns [`MembershipError::NoQuorum`] if too few nodes run.
    pub(crate) fn check_quorum(&self) -> Result<(), MembershipError> {
        if self.has_quorum() {
            return Ok(());
        }
        let quorum = self.quorum();
        Err(MembershipError::NoQuorum {
            running: quorum.running(),
            required: quorum.required(),
        })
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
            let old = *quorum;
            update(quorum);
            if quorum.configured != old.configured {
                log_mode(*quorum);
            }
            if quorum.is_reached() == old.is_reached() {
                return false;
            }

            let is_reached = quorum.is_reached();
            self.quorum.is_reached.store(is_reached, Ordering::Relaxed);
            let (running, required) = (quorum.running(), quorum.required());
            if is_reached {
                info!(running, required, "quorum reached");
            } else if !self.is_leaving() {
                warn!(running, required, "quorum lost; refusing clients");
            }
            true
        });
    }
}

fn log_mode(quorum: Quorum) {
    if quorum.is_strict() {
        info!(
            quorum = quorum.configured,
            "strict mode: only a quorum of nodes serves"
        );
    } else {
        info!("default mode: every side of a partition serves; see --quorum");
    }
}
