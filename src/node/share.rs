//! One tenant's share of a node: the memory and the queues that its commands may use.
//!
//! Invariant: the commands that exceed a share wait here, at their coordinator. What they occupy at
//! other nodes is shared by all tenants.

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use super::coordinator::Coordinator;
use super::error::NodeError;
use super::throttle::Turn;
use super::transaction::Groups;
use crate::pubsub::{Message, Window};
use crate::runtime::Account;

/// The number of programs with scripts that a tenant may have in flight. It bounds their queue at a
/// primary.
pub(super) const SCRIPTS_MAX: usize = 64;

/// What the commands of one tenant share.
pub struct Share {
    /// The memory of replies and transactions.
    pub(super) memory: Account,
    pub(super) turn: Turn,
    pub(super) groups: Groups,
    scripts: Semaphore,
    messages: Window,
}

impl Share {
    /// Creates the share of the tenant that has this `name`, and whose replies take `memory`.
    #[must_use]
    pub fn new(name: &str, memory: Account) -> Share {
        Share {
            memory,
            turn: Turn::new(name),
            groups: Groups::default(),
            scripts: Semaphore::new(SCRIPTS_MAX),
            messages: Window::default(),
        }
    }

    /// Counts scripts as in flight until the returned permit is dropped.
    ///
    /// # Errors
    /// [`NodeError::Overloaded`] if there is no room for them by `deadline`.
    pub(crate) async fn begin_scripts(
        &self,
        count: usize,
        deadline: Instant,
    ) -> Result<SemaphorePermit<'_>, NodeError> {
        match timeout_at(deadline, self.scripts.acquire_many(count as u32)).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(NodeError::behind("scripts")),
        }
    }

    /// See [`PubSub::publish`](crate::pubsub::PubSub::publish).
    pub(super) async fn publish(
        &self,
        coordinator: &Coordinator,
        messages: &[Message],
    ) -> Vec<Result<usize, NodeError>> {
        let results = coordinator.pubsub.publish(&self.messages, messages).await;
        results.into_iter().map(|result| Ok(result?)).collect()
    }
}
