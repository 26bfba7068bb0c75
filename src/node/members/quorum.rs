//! Split-brain protection: the number of members that a ring needs for conditional writes, read-modify-writes and flushes.
//!
//! The operator sets the number. It is never derived from the size that the cluster had before: nodes that restart on the minority
//! side of a partition would take their own number for that. The coordinator checks the ring of each try, and a primary only decides
//! under that same ring. So a node with a wrong quorum affects no clients but its own. Invariant: a node that has reached its
//! quorum once stays ready below it, because it still serves plain reads and writes.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::sync::SetOnce;
use tracing::{info, warn};

use crate::model::{Ring, is_planted};
use crate::node::{Node, NodeError};

/// The quorum of a node, and whether its ring has it.
#[derive(Debug)]
pub(crate) struct Quorum {
    /// The number of members; 0 if there is no quorum.
    size: AtomicUsize,
    /// Set once the ring has had that many members.
    pub(super) reached: SetOnce<()>,
    /// The state that was last logged.
    is_below: AtomicBool,
}

impl Quorum {
    pub(crate) fn new(size: usize) -> Quorum {
        Quorum { size: AtomicUsize::new(size), reached: SetOnce::new(), is_below: AtomicBool::new(false) }
    }
}

impl Node {
    /// The number of members that the ring needs for conditional writes, read-modify-writes and flushes; 0 if there is no quorum.
    #[must_use]
    pub fn quorum(&self) -> usize {
        self.0.lifecycle.quorum.size.load(Ordering::Relaxed)
    }

    /// Changes [`Node::quorum`] for all later requests.
    pub fn set_quorum(&self, size: usize) {
        self.0.lifecycle.quorum.size.store(size, Ordering::Relaxed);
        self.observe_quorum();
    }

    /// Checks that `ring` has the quorum.
    ///
    /// # Errors
    /// [`NodeError::Undecided`] if it has fewer members.
    pub fn check_quorum(&self, ring: &Ring) -> Result<(), NodeError> {
        let (members, quorum) = (ring.members().len(), self.quorum());
        if members < quorum && !is_planted("no-quorum") {
            return Err(NodeError::Undecided(format!(
                "no quorum: the ring has {members} of the {quorum} members (--quorum) that conditional writes, \
                 read-modify-writes and flushes need"
            )));
        }
        Ok(())
    }

    /// Notes and logs whether the current ring has the quorum. Called whenever either changes.
    pub(crate) fn observe_quorum(&self) {
        let (state, members, quorum) = (&self.0.lifecycle.quorum, self.ring().members().len(), self.quorum());
        let is_below = members < quorum;
        if !is_below {
            // Fails if the quorum was reached before.
            let _ = state.reached.set(());
        }
        if state.is_below.swap(is_below, Ordering::Relaxed) == is_below || self.is_leaving() {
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
