//! Runs the scripts of one program at the primary, while the program holds their slot. Replicas receive only the
//! effects. A key that a script has not declared is read when the script first uses it.
//!
//! Invariant: a script that leaves its slot is aborted.

use std::sync::Arc;
use std::time::Duration;

use super::engine::Engine;
use super::time::Times;
use crate::commands::{Abort, Invocation, Program, Reply, Txn};
use crate::lua::{Execution, Limit, Request, Step};
use crate::types::{Entry, Key, packed};

/// The reply to a `PUBLISH` that has yet to happen. Zero would make some scripts skip their further messages.
pub(crate) const PRESUMED_RECEIVERS: Reply = Reply::Integer(1);

/// One run of the scripts of a program.
pub(crate) struct AtomicRun<'a> {
    pub(super) engine: &'a Engine,
    pub(super) program: &'a Program,
    pub(super) read: &'a dyn Fn(&Key) -> Option<Entry>,
    pub(super) times: Times,
    /// The CPU time that the program has left.
    pub(super) cpu_time: Duration,
}

impl AtomicRun<'_> {
    /// Runs one script. Call this on a script thread.
    ///
    /// Messages must wait for the commit. If the script publishes any, the result is an array of its own reply and
    /// the packed arguments of those commands, which the coordinator then executes.
    pub(crate) fn run(&mut self, txn: &mut Txn, invocation: &Arc<Invocation>) -> Result<Reply, Abort> {
        let (engine, tenant) = (self.engine, &invocation.rights.tenant);
        let mut execution = Execution::new(engine.vm(tenant), invocation.clone());
        execution.grant(self.cpu_time, self.times.take_us());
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
                Ok(Err(Limit::Time)) if self.program.turn.is_none() => break Err(Abort::OverAllowance),
                Ok(Err(limit)) => break Err(Abort::TooLarge(limit.to_string())),
                Err(abort) => break Err(abort),
            }
        };
        self.cpu_time = execution.time_left();
        txn.tally.append(std::mem::take(&mut execution.tally));
        engine.release(tenant, execution.into_vm());
        result
    }

    fn serve(&self, txn: &mut Txn, request: Request) -> Result<Reply, Abort> {
        let call =
            request.call.filter(|call| call.keys().iter().all(|key| key.slot() == self.program.key().slot()));
        let call = call.ok_or(Abort::CrossSlot)?;
        for key in call.keys() {
            txn.load(key, || (self.read)(key))?;
        }
        txn.run(&call)
    }
}
