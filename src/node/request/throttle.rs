//! Limits the work that a request's size does not bound. A few bytes of `SETRANGE` or `HSCAN` can cost an owner
//! many milliseconds, on the same task that serves the requests of all other clients.
//!
//! An owner runs a program at once only while it stays within an allowance. It refuses a more *expensive* one
//! with [`Refusal::NeedsTurn`]. The coordinator then waits for its tenant's [`Turn`] and sends the program
//! again. The backlog therefore forms at the coordinator, where it holds no slot and delays no other tenant.
//!
//! Invariant: a tenant has at most one expensive program in flight from each coordinator.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};

use crate::commands::{Abort, Program, Replies, RunScript, Txn};
use crate::node::NodeError;
use crate::node::message::Refusal;
use crate::runtime::{Account, NodeClock, block_in_place};
use crate::types::Version;

/// The work that any program may do, and how much more for each call, in bytes; see [`Txn::work_bytes`]. It
/// costs about as much as handling the request does.
const FREE_BYTES: usize = 32 << 10;
const FREE_BYTES_PER_CALL: usize = 1 << 10;
/// The additional allowance while the node has capacity. It saves a round trip, and keeps group commit for
/// large values.
const SPARE_BYTES: usize = 4 << 20;
/// Programs that use the additional allowance may take one part in this many of a CPU.
const SPARE_SHARE: u64 = 4;
/// The period over which that share is averaged, in microseconds.
const BURST_US: u64 = 20_000;

/// The owner's side: decides how much work a program may do. A leaky bucket of execution time.
pub(crate) struct Throttle {
    clock: NodeClock,
    commit_memory: Account,
    /// The uptime at which the bucket is empty, in microseconds.
    empty_at_us: AtomicU64,
}

/// The coordinator's side: a tenant's queue of expensive programs. Clones share the state.
#[derive(Clone, Default)]
pub struct Turn(Arc<Mutex<()>>);

impl Throttle {
    /// Creates a throttle that also holds back programs while others wait for `commit_memory`.
    pub(crate) fn new(clock: NodeClock, commit_memory: Account) -> Throttle {
        Throttle { clock, commit_memory, empty_at_us: AtomicU64::new(0) }
    }

    /// Runs `program` within its allowance; see [`Program::run`].
    pub(crate) fn run(
        &self,
        program: &Program,
        txn: &mut Txn,
        id: Version,
        run_script: RunScript<'_>,
    ) -> Result<Replies, Refusal> {
        if program.has_turn {
            return Ok(block_in_place(|| program.run(txn, id, usize::MAX, run_script))?);
        }
        let free_bytes = FREE_BYTES + FREE_BYTES_PER_CALL * program.calls().len();
        let (started_us, before) = (self.clock.uptime_us(), txn.work_bytes());
        let has_capacity = self.empty_at_us.load(Ordering::Relaxed) <= started_us + BURST_US
            && !self.commit_memory.has_waiters();
        let result =
            program.run(txn, id, free_bytes + if has_capacity { SPARE_BYTES } else { 0 }, run_script);
        if has_capacity && txn.work_bytes() - before > free_bytes {
            self.empty_at_us.fetch_max(started_us, Ordering::Relaxed);
            // The cap keeps a stall of the process from counting as work.
            let elapsed_us = (self.clock.uptime_us() - started_us).min(BURST_US);
            self.empty_at_us.fetch_add(SPARE_SHARE * elapsed_us, Ordering::Relaxed);
        }
        Ok(result?)
    }
}

impl Turn {
    /// Waits until the tenant's earlier expensive programs have completed.
    pub(super) async fn take(&self, deadline: Instant) -> Result<MutexGuard<'_, ()>, NodeError> {
        timeout_at(deadline, self.0.lock()).await.map_err(|_| NodeError::behind("expensive commands"))
    }
}

impl From<Abort> for Refusal {
    fn from(abort: Abort) -> Refusal {
        match abort {
            Abort::ConditionFailed(reason) => Refusal::PreconditionFailed(reason),
            Abort::TooLarge(reason) => Refusal::TooLarge(reason),
            Abort::CrossSlot => Refusal::CrossSlot,
            Abort::OverAllowance => Refusal::NeedsTurn,
        }
    }
}
