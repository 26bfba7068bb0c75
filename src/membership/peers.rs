//! The part of membership that a component needs to exchange its own messages with the other
//! members.
//!
//! Invariant: nothing here changes the membership.

use std::sync::Arc;

use arc_swap::Guard;
use tokio::time::Instant;

use super::{Membership, MembershipError, View};
use crate::link::{Carries, Message};
use crate::replication::timing::Multiplier;
use crate::types::NodeId;

/// Lists the members and sends requests to them.
pub(crate) struct Peers<M: Message>(Arc<Membership<M>>);

impl<M: Message> Peers<M> {
    pub(crate) fn new(membership: Arc<Membership<M>>) -> Peers<M> {
        Peers(membership)
    }

    /// This node's ID.
    pub(crate) fn id(&self) -> &NodeId {
        &self.0.id
    }

    /// This node's boot ID.
    pub(crate) fn boot_id(&self) -> u64 {
        self.0.boot_id
    }

    /// Borrows the current view. Do not hold the guard for long.
    pub(crate) fn view(&self) -> Guard<Arc<View>> {
        self.0.view.load()
    }

    /// The deadline of a request that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        self.0.deadline()
    }

    /// By how much an overloaded cluster stretches its timeouts.
    pub(crate) fn multiplier(&self) -> Multiplier {
        self.0.multiplier()
    }

    /// Whether this node has shut down.
    pub(crate) fn is_stopped(&self) -> bool {
        self.0.links.is_stopped()
    }

    /// See [`Membership::check_serving`].
    pub(crate) async fn check_serving(&self, deadline: Instant) -> Result<(), MembershipError> {
        self.0.check_serving(deadline).await
    }

    /// Sends a request to a member. Returns `None` if no reply of the expected kind arrives by
    /// `deadline`. The request may still have been executed.
    pub(crate) async fn call<Request, Reply>(
        &self,
        member: &NodeId,
        request: Request,
        deadline: Instant,
    ) -> Option<Reply>
    where
        M: Carries<Request, Reply>,
    {
        let address = *self.view().addresses.get(member)?;
        M::extract(
            self.0
                .links
                .call((member, address), &M::embed(request), deadline)
                .await
                .ok()?,
        )
    }
}
