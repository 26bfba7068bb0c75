//! Runs the scripts of one program at the primary, while the program holds their slot. Replicas receive only the
//! effects. A key that a script has not declared is read when the script first uses it.
//!
//! Invariant: a script that leaves its slot, or calls a command without keys, is aborted.

use std::sync::Arc;
use std::time::Duration;

use super::engine::Engine;
use super::time::Times;
use crate::commands::{Abort, BULK_DELETES, Invocation, Program, Reply, Txn};
use crate::lua::{Execution, Limit, Request, Step};
use crate::types::{Entry, Key};

/// Passing a reply of this size to a script can take a good part of its time.
pub(crate) const LARGE_REPLY_BYTES: usize = 128 << 10;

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
    pub(crate) fn run(&mut self, txn: &mut Txn, invocation: &Arc<Invocation>) -> Result<Reply, Abort> {
        let (engine, tenant) = (self.engine, &invocation.rights.tenant);
        let mut execution = Execution::new(engine.vm(tenant), invocation.clone());
        execution.grant(self.cpu_time, self.times.take_us());
        let mut reply = Ok(Reply::Null);
        let mut deletes = 0;
        let mut has_large_reply = false;
        let result = loop {
            match reply.map(|reply| execution.resume(reply)) {
                Ok(Ok(Step::Request(request))) => {
                    deletes += request
                        .call
                        .as_ref()
                        .filter(|call| call.is_delete())
                        .map_or(0, |call| call.keys().len());
                    reply = self.serve(txn, request);
                    has_large_reply |=
                        reply.as_ref().is_ok_and(|reply| reply.size().memory_bytes() >= LARGE_REPLY_BYTES);
                }
                Ok(Ok(Step::Done(reply))) => break Ok(reply),
                Ok(Err(Limit::Time)) if self.program.turn.is_none() => break Err(Abort::OverAllowance),
                Ok(Err(limit)) => break Err(Abort::TooLarge(limit.to_string())),
                Err(abort) => break Err(abort),
            }
        };
        self.cpu_time = execution.time_left();
        txn.tally.append(std::mem::take(&mut execution.tally));
        engine.release(tenant, execution.into_vm());
        match result {
            // It may be invalidating a large tag. In a transaction, it holds no slot, and may take longer.
            Err(Abort::TooLarge(_)) if deletes > BULK_DELETES || has_large_reply => Err(Abort::CrossSlot),
            result => result,
        }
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
