//! Runs scripts at the primary, as a part of a group commit. Replicas receive only their effects.
//!
//! A script's keys are known only once it has run. It therefore reads an undeclared key straight from the store,
//! and the group then runs again with that key declared, so that it is fetched and read like the others
//! (reconnaissance queries; Thomson et al., "Calvin", 2012). The clock and the random seed stay the same.
//!
//! Invariant: a run that finds an undeclared key commits nothing, and returns no data.

use std::sync::Arc;
use std::time::Duration;

use super::time::Times;
use crate::commands::{Abort, Invocation, Reply, Txn};
use crate::lua::{Execution, Limit, Request, Step};
use crate::node::Node;
use crate::types::{Key, Slot, UptimeMs, packed};

/// The reply to a `PUBLISH` that has yet to happen. Zero would make some scripts skip their further messages.
pub(crate) const PRESUMED_RECEIVERS: Reply = Reply::Integer(1);

/// One run of the scripts of a group.
pub(crate) struct Attempt<'a> {
    pub(crate) node: &'a Node,
    pub(crate) slot: Slot,
    pub(crate) now: UptimeMs,
    pub(crate) times: Times,
    /// The keys that the scripts have used, but that the group had not loaded.
    pub(crate) undeclared: Vec<Key>,
    /// The CPU time that the current program has left, once one of its scripts has run.
    pub(crate) cpu_time: Option<Duration>,
}

impl Attempt<'_> {
    /// Runs one script. Call this on a script thread. `has_turn` tells whether its program may be expensive.
    ///
    /// Messages must wait for the commit. If the script publishes any, the result is an array of its own reply and
    /// the packed arguments of those commands, which the coordinator then executes.
    pub(crate) fn run(
        &mut self,
        txn: &mut Txn,
        invocation: &Arc<Invocation>,
        has_turn: bool,
    ) -> Result<Reply, Abort> {
        let (engine, tenant) = (&self.node.scripts, &invocation.rights.tenant);
        let mut execution = Execution::new(engine.vm(tenant), invocation.clone());
        execution.grant(self.cpu_time.unwrap_or(engine.commit_time(has_turn)), self.times.take_us());
        let (mut reply, mut published, mut has_used_key) = (Ok(Reply::Null), Vec::new(), false);
        let result = loop {
            match reply.map(|reply| execution.resume(reply)) {
                Ok(Ok(Step::Request(request))) if request.is_publish() => {
                    published.extend(packed::from_iter(&request.arguments));
                    reply = Ok(PRESUMED_RECEIVERS);
                }
                // A script that only publishes can get the true replies at its coordinator.
                Ok(Ok(Step::Done(_))) if !published.is_empty() && !has_used_key => {
                    break Err(Abort::CrossSlot);
                }
                Ok(Ok(Step::Done(reply))) if !published.is_empty() => {
                    break Ok(Reply::Array(vec![reply, Reply::Bulk(published.into())]));
                }
                Ok(Ok(Step::Request(request))) => (reply, has_used_key) = (self.serve(txn, request), true),
                Ok(Ok(Step::Done(reply))) => break Ok(reply),
                Ok(Err(Limit::Time)) if !has_turn => break Err(Abort::OverAllowance),
                Ok(Err(limit)) => break Err(Abort::TooLarge(limit.to_string())),
                Err(abort) => break Err(abort),
            }
        };
        self.cpu_time = Some(execution.time_left());
        txn.tally.append(std::mem::take(&mut execution.tally));
        engine.release(tenant, execution.into_vm());
        result
    }

    fn serve(&mut self, txn: &mut Txn, request: Request) -> Result<Reply, Abort> {
        let call = request.call.filter(|call| call.keys().iter().all(|key| key.slot() == self.slot));
        let call = call.ok_or(Abort::CrossSlot)?;
        for key in call.keys() {
            txn.load(key, || {
                self.undeclared.push(key.clone());
                self.node.local.store.peek(key, self.now)
            })?;
        }
        txn.run(&call)
    }
}
