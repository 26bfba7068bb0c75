//! Operations on keys for a client: admitted, performed, noted, and their answers given memory.
//!
//! The protocol checks the principal's right first: it can refuse a request before it has read the body. Invariant: a value
//! longer than [`SHORT_BYTES`] that is to be sent has memory until the last of its bytes is gone.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tracing::info;

use super::state::{Complaint, Edge, UnderWay};
use super::{Caller, Principal};
use crate::model::{Entry, Key, Scope};
use crate::node::{Done, NodeError, Operation, Outcome, ReadBudget};
use crate::runtime::Now;
use crate::runtime::{Held, SHORT_BYTES};
use crate::telemetry::Route;

/// How far an operation may go.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// To the node that owns the key.
    Cluster,
    /// This node's own store.
    Here,
}

/// What came of an operation. Its request counts as under way until this is dropped.
pub(crate) struct Performed<'a> {
    pub(crate) done: Done,
    /// When it was done.
    pub(crate) at: Now,
    #[expect(dead_code, reason = "counts the request until the answer is ready")]
    under_way: UnderWay<'a>,
}

impl Edge {
    /// Performs an operation of a request that arrived at `started`. A value for which `is_wanted` is false is not
    /// going to be sent and needs no memory.
    ///
    /// # Errors
    /// Those of [`crate::node::Node::perform`], and [`NodeError::Overloaded`] if too many requests are under way or too many
    /// long values are being sent.
    pub(crate) async fn perform(
        &self,
        operation: &Operation,
        reach: Reach,
        started: Now,
        is_wanted: impl Fn(&Entry) -> bool,
    ) -> Result<Performed<'_>, NodeError> {
        let under_way = self.begin()?;
        let result = self.run(operation, reach, started).await;
        let mut at = self.node.now();
        self.note(operation, result.as_ref().map(|(done, route)| (&done.outcome, *route)), at.since(started));
        let (mut done, _) = result?;
        // What a write brought was counted when it came.
        if let Some(bytes) = long_hit(&done, is_wanted) {
            if let Some(held) = self.account.answers.try_hold(bytes) {
                done = counted(done, held);
            } else {
                // In a box, so that those for which there is room do not carry it.
                done = Box::pin(self.read_again(operation, reach, done)).await?;
                at = self.node.now();
            }
        }
        if let Outcome::Edited(edited) = &mut done.outcome
            && let Some(entry) = &mut edited.entry
        {
            // The edit is done and cannot be read again, so its value is sent even if no room comes free.
            let held = self.account.answers.hold(entry.value.len()).await.unwrap_or_default();
            entry.value = held.counting(std::mem::take(&mut entry.value));
        }
        Ok(Performed { done, at, under_way })
    }

    /// Reads a key without waiting, so `--max-requests` does not apply. This node must hold the read leases.
    ///
    /// Returns a short string, or `Some(None)` for a key that was deleted or has expired. In all other cases it returns `None` and
    /// counts nothing; the caller then uses [`Edge::perform`].
    pub(crate) fn get_at_once(&self, key: Key) -> Option<Option<Bytes>> {
        let (operation, started) = (Operation::Get(key), self.node.now());
        let is_final = |found: &Outcome| match found {
            Outcome::Hit(entry) => entry.value.len() <= SHORT_BYTES && !entry.is_hash(),
            other => *other == Outcome::Gone,
        };
        let found = self.node.read_by_leases(&operation, started, is_final)?;
        self.note(&operation, Ok((&found, Route::Local)), self.node.now().since(started));
        Some(if let Outcome::Hit(entry) = found { Some(entry.value) } else { None })
    }

    /// Performs operations that arrived together at `started`, as one request. Each is noted by itself. The values that they read
    /// count in `read`.
    ///
    /// # Errors
    /// Those of [`crate::node::Node::perform_all`], and [`NodeError::Overloaded`] if too many requests are under way. Nothing was
    /// done then.
    pub(crate) async fn perform_all(
        &self,
        operations: &Arc<Vec<Operation>>,
        read: &Arc<ReadBudget>,
        started: Now,
    ) -> Result<Vec<Result<Done, NodeError>>, NodeError> {
        let _under_way = self.begin()?;
        let results = self.node.perform_all(operations, read).await?;
        let took = self.node.now().since(started);
        let route =
            |done: &Done| if done.node_id == *self.node.id() { Route::Local } else { Route::Forwarded };
        for (operation, result) in operations.iter().zip(&results) {
            self.note(operation, result.as_ref().map(|done| (&done.outcome, route(done))), took);
        }
        Ok(results)
    }

    /// Flushes for a client that has the right to write all of these scopes, and logs who it was.
    ///
    /// # Errors
    /// Those of [`crate::node::Node::flush`], and [`NodeError::Overloaded`].
    pub(crate) async fn flush(
        &self,
        scopes: Vec<Scope>,
        principal: &Principal,
        caller: &Caller,
    ) -> Result<(), NodeError> {
        let _under_way = self.begin()?;
        let prefix = scopes.first().map(|scope| scope.prefix().escape_ascii().to_string());
        self.node.flush(scopes).await?;
        if self.has_access_log.load(Ordering::Relaxed) || self.complaints.is_due(Complaint::Flush) {
            info!(
                peer = %caller.address, key = principal.key_name(), prefix,
                "a client has flushed keys; without --access-log, more flushes are not logged for a minute"
            );
        }
        Ok(())
    }

    async fn run(
        &self,
        operation: &Operation,
        reach: Reach,
        started: Now,
    ) -> Result<(Done, Route), NodeError> {
        match reach {
            Reach::Cluster => self.node.perform(operation, started).await,
            Reach::Here => self
                .node
                .apply_here(operation)
                .map(|outcome| (Done { outcome, node_id: self.node.id().clone() }, Route::Local)),
        }
    }

    /// Lets go of a value for which there is no room, and reads it once there is: values that wait take no memory.
    async fn read_again(&self, operation: &Operation, reach: Reach, done: Done) -> Result<Done, NodeError> {
        let bytes = long_hit(&done, |_| true).unwrap_or_default();
        drop(done);
        let mut held = self.account.answers.hold(bytes).await?;
        let (done, _) = self.run(operation, reach, self.node.now()).await?;
        self.account.answers.grow(&mut held, long_hit(&done, |_| true).unwrap_or_default()).await?;
        Ok(counted(done, held))
    }
}

/// The length of the value that was read, if it is long and wanted.
fn long_hit(done: &Done, is_wanted: impl Fn(&Entry) -> bool) -> Option<usize> {
    match &done.outcome {
        Outcome::Hit(entry) if entry.value.len() > SHORT_BYTES && is_wanted(entry) => Some(entry.value.len()),
        _ => None,
    }
}

/// Has the value keep its memory for as long as anything has the value.
fn counted(mut done: Done, held: Held) -> Done {
    if let Outcome::Hit(entry) = &mut done.outcome {
        entry.value = held.counting(std::mem::take(&mut entry.value));
    }
    done
}
