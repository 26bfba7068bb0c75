//! Runs the scripts of one program at the primary, while the program holds their slot. Replicas
//! receive only the effects. A key that a script has not declared is read when the script first
//! uses it.
//!
//! Invariant: a script that leaves its slot, or calls a command without keys, is aborted.

use std::sync::Arc;

use super::engine::Engine;
use crate::commands::{Abort, BULK_DELETES, Draft, Invocation, Program, Reply};
use crate::lua::{Execution, Limit, Request, Step, TimeLimit, Vm};
use crate::types::{Entry, Key};

/// Passing a reply of this size to a script can take a good part of its time.
pub(crate) const LARGE_REPLY_BYTES: usize = 128 << 10;

/// One run of the scripts of a program.
pub(crate) struct AtomicRun<'a> {
    pub(super) engine: &'a Engine,
    pub(super) program: &'a Program,
    pub(super) read: &'a dyn Fn(&Key) -> Option<Entry>,
    /// `None` once the first script has started.
    pub(super) time_limit: Option<TimeLimit>,
    /// See [`Engine::inline_vm`].
    pub(super) inline_vm: Option<Vm>,
}

impl AtomicRun<'_> {
    /// Runs one script, for which `TIME` starts at `time_us`. Call this on a script thread, unless
    /// there is an `inline_vm`.
    pub(crate) fn run(
        &mut self,
        draft: &mut Draft,
        invocation: &Arc<Invocation>,
        time_us: u64,
    ) -> Result<Reply, Abort> {
        let (engine, tenant) = (self.engine, &invocation.rights.tenant);
        let is_inline = self.inline_vm.is_some();
        let vm = self.inline_vm.take().unwrap_or_else(|| engine.vm(tenant));
        let mut execution = Execution::new(vm, invocation.clone());
        if let Some(time_limit) = self.time_limit.take() {
            time_limit.start();
        }
        execution.renew(time_us);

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
                    reply = self.serve(draft, request);
                    has_large_reply |= reply
                        .as_ref()
                        .is_ok_and(|reply| reply.size().memory_bytes() >= LARGE_REPLY_BYTES);
                }
                Ok(Ok(Step::Done(reply))) => break Ok(reply),
                Ok(Err(Limit::Time)) if self.program.turn.is_none() => {
                    break Err(Abort::OverAllowance);
                }
                Ok(Err(_)) if is_inline => break Err(Abort::OverAllowance),
                Ok(Err(limit)) => break Err(limit.into()),
                Err(abort) => break Err(abort),
            }
        };

        draft.tally.append(std::mem::take(&mut execution.tally));
        engine.release(tenant, execution.into_vm());
        match result {
            // It may be invalidating a large tag. In a transaction, it holds no slot, and may take
            // longer.
            Err(Abort::TooLarge(_)) if deletes > BULK_DELETES || has_large_reply => {
                Err(Abort::CrossSlot)
            }
            result => result,
        }
    }

    fn serve(&self, draft: &mut Draft, request: Request) -> Result<Reply, Abort> {
        let call = request.call.filter(|call| {
            call.keys()
                .iter()
                .all(|key| key.slot() == self.program.slot())
        });
        let call = call.ok_or(Abort::CrossSlot)?;
        for key in call.keys() {
            draft.load(key, || (self.read)(key))?;
        }
        draft.run(&call)
    }
}

impl Drop for AtomicRun<'_> {
    fn drop(&mut self) {
        if let Some((vm, script)) = self.inline_vm.take().zip(self.program.scripts().next()) {
            self.engine.release(&script.rights.tenant, vm);
        }
    }
}
