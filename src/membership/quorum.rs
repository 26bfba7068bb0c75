//! Split-brain protection: the minimum ring size for writes.
//!
//! The operator sets the quorum, because the observed cluster size is unreliable. For example, a
//! node that restarts on the minority side of a network partition sees that side as the whole
//! cluster.
//!
//! A coordinator below the quorum fails a write at once. The rule itself is rule 11 of
//! [`crate::replication`].
//!
//! Invariant: a node needs the quorum to become ready, but not to stay ready. If its ring shrinks
//! below the quorum, the node still serves reads.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::sync::SetOnce;
use tracing::{info, warn};

use super::{Membership, MembershipError};
use crate::link::Message;
use crate::ring::Ring;

/// Holds a node's quorum setting, and tracks whether the ring has enough members for that quorum.
#[derive(Debug)]
pub struct Quorum {
    /// The required number of members, or 0 if no quorum is configured.
    size: AtomicUsize,
    /// Set the first time the ring meets the quorum.
    pub(super) reached: SetOnce<()>,
    /// Whether the ring was below the quorum at the last check. Used to log a message only when
    /// this changes.
    is_below: AtomicBool,
}

impl Quorum {
    pub(super) fn new(size: usize) -> Quorum {
        Quorum {
            size: AtomicUsize::new(size),
            reached: SetOnce::new(),
            is_below: AtomicBool::new(false),
        }
    }

    /// Returns the minimum ring size for writes, or 0 if no
    /// quorum is configured.
    #[must_use]
    pub fn size(&self) -> usize {
        self.size.load(Ordering::Relaxed)
    }

    /// Checks that `ring` meets the quorum.
    ///
    /// # Errors
    /// [`MembershipError::NoQuorum`] if the ring has too few members.
    pub fn check(&self, ring: &Ring) -> Result<(), MembershipError> {
        let (members, quorum) = (ring.members().len(), self.size());
        if members < quorum {
            return Err(MembershipError::NoQuorum { members, quorum });
        }
        Ok(())
    }
}

impl<M: Message> Membership<M> {
    /// Checks that the current ring meets the quorum.
    pub(crate) fn check_quorum(&self) -> Result<(), MembershipError> {
        self.lifecycle.quorum.check(&self.view.load().ring)
    }

    /// Sets [`Quorum::size`] for subsequent requests.
    pub(crate) fn set_quorum(&self, size: usize) {
        self.lifecycle.quorum.size.store(size, Ordering::Relaxed);
        self.observe_quorum();
    }

    /// Records and logs whether the current ring meets the quorum. Called whenever the ring or the
    /// quorum changes.
    pub(super) fn observe_quorum(&self) {
        let (state, members, quorum) = (
            &self.lifecycle.quorum,
            self.view().ring.members().len(),
            self.lifecycle.quorum.size(),
        );
        let is_below = members < quorum;
        if !is_below {
            // Ignore the error. It only means that `reached` is already set.
            let _ = state.reached.set(());
        }

        if state.is_below.swap(is_below, Ordering::Relaxed) == is_below
            || self.lifecycle.is_leaving()
        {
            return;
        }

        match (is_below, state.reached.initialized()) {
            (false, _) => info!(members, quorum, "quorum reached"),
            (true, false) => info!(members, quorum, "waiting for quorum"),
            (true, true) => {
                warn!(members, quorum, "quorum lost; refusing writes");
            }
        }
    }
}
