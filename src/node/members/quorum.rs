//! Split-brain protection: the minimum ring size for conditional writes, read-modify-writes and flushes.
//!
//! The operator sets the quorum, because the observed cluster size is unreliable. For example, a node that
//! restarts on the minority side of a network partition sees that side as the whole cluster.
//!
//! On every attempt, the coordinator compares the size of its own ring with its own quorum setting. The
//! primary only checks that it uses the same ring as the coordinator. A misconfigured quorum on one node
//! therefore affects only that node's clients.
//!
//! Invariant: a node needs the quorum to become ready, but not to stay ready. If its ring shrinks below the
//! quorum, the node still serves reads and unconditional writes.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::sync::SetOnce;
use tracing::{info, warn};

use crate::node::{Node, NodeError};
use crate::ring::Ring;
use crate::types::is_injected;

/// Holds a node's quorum setting, and tracks whether the ring has enough members for that quorum.
#[derive(Debug)]
pub struct Quorum {
    /// The required number of members, or 0 if no quorum is configured.
    size: AtomicUsize,
    /// Set the first time the ring meets the quorum.
    pub(super) reached: SetOnce<()>,
    /// Whether the ring was below the quorum at the last check. Used to log a message only when this changes.
    is_below: AtomicBool,
}

impl Quorum {
    pub(crate) fn new(size: usize) -> Quorum {
        Quorum { size: AtomicUsize::new(size), reached: SetOnce::new(), is_below: AtomicBool::new(false) }
    }

    /// Returns the minimum ring size for conditional writes, read-modify-writes and flushes, or 0 if no
    /// quorum is configured.
    #[must_use]
    pub fn size(&self) -> usize {
        self.size.load(Ordering::Relaxed)
    }

    /// Checks that `ring` meets the quorum.
    ///
    /// # Errors
    /// [`NodeError::Undecided`] if the ring has too few members.
    pub fn check(&self, ring: &Ring) -> Result<(), NodeError> {
        let (members, quorum) = (ring.members().len(), self.size());
        if members < quorum && !is_injected("no-quorum") {
            return Err(NodeError::Undecided(format!(
                "no quorum: the ring has {members} of the {quorum} members required for conditional writes, read-modify-writes and flushes (--quorum)"
            )));
        }
        Ok(())
    }
}

impl Node {
    /// Sets [`Quorum::size`] for subsequent requests.
    pub fn set_quorum(&self, size: usize) {
        self.lifecycle.quorum.size.store(size, Ordering::Relaxed);
        self.observe_quorum();
    }

    /// Records and logs whether the current ring meets the quorum. Called whenever the ring or the quorum
    /// changes.
    pub(crate) fn observe_quorum(&self) {
        let (state, members, quorum) =
            (&self.lifecycle.quorum, self.ring().members().len(), self.lifecycle.quorum.size());
        let is_below = members < quorum;
        if !is_below {
            // Ignore the error. It only means that `reached` is already set.
            let _ = state.reached.set(());
        }
        if state.is_below.swap(is_below, Ordering::Relaxed) == is_below || self.lifecycle.is_leaving() {
            return;
        }
        match (is_below, state.reached.initialized()) {
            (false, _) => info!(members, quorum, "quorum reached"),
            (true, false) => info!(members, quorum, "waiting for quorum"),
            (true, true) => {
                warn!(
                    members,
                    quorum, "quorum lost; refusing conditional writes, read-modify-writes and flushes"
                );
            }
        }
    }
}
