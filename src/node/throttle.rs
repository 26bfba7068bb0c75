//! Limits the work that a request's size does not bound. A few bytes of `SETRANGE` or `HSCAN` can
//! cost an owner many milliseconds, on the same task that serves the requests of all other clients.
//!
//! An owner runs a program at once only while it stays within an allowance. It refuses a more
//! *expensive* one with [`Refusal::NeedsTurn`]. The coordinator then waits for its tenant's
//! [`Turn`] and sends the program again. The backlog therefore forms at the coordinator, where it
//! holds no slot and delays no other tenant.
//!
//! Invariants:
//! - A tenant has at most one expensive program in flight from each coordinator.
//! - Even that holds its slot only for a part of the request timeout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};

use super::error::NodeError;
use crate::commands::{Abort, Allowance, Draft, Program, Replies, RunScript, WorkingMemory};
use crate::replication_driver::Refusal;
use crate::runtime::{NodeClock, TimeQuota};
use crate::types::{Elapsed, Version, splitmix};

/// The CPU time that a program or a script may take without having waited for its turn.
pub(crate) const SHORT_TIME: Duration = Duration::from_millis(2);
/// The work that any program may do, and how much more for each call, in bytes; see
/// [`Draft::work_bytes`]. It costs about as much as handling the request does.
const FREE_BYTES: usize = 32 << 10;
const FREE_BYTES_PER_CALL: usize = 1 << 10;
/// The additional allowance while the node has capacity. It saves a round trip.
const SPARE_BYTES: usize = 4 << 20;
/// The period over which the time of the programs that use the additional allowance is averaged.
const SPARE_PERIOD: Duration = Duration::from_millis(20);
/// An expensive program that takes less than this is not charged for the time that others have
/// waited.
const UNCHARGED_TIME: Duration = Duration::from_millis(100);

/// The owner's side: decides how much work a program may do.
pub(crate) struct Throttle {
    clock: NodeClock,
    /// The time that an expensive program may take.
    pub(super) time_max: Elapsed,
    /// What all expensive programs together may hold.
    pub(super) memory: Arc<WorkingMemory>,
    spare: TimeQuota,
    /// The tenants whose expensive programs are refused, and until when; see [`Throttle::charge`].
    suspended: parking_lot::Mutex<BTreeMap<u64, Instant>>,
}

/// The coordinator's side: a tenant's queue of expensive programs.
pub(super) struct Turn {
    /// See [`Program::turn`].
    pub(super) tenant: u64,
    queue: Mutex<()>,
}

impl Throttle {
    pub(crate) fn new(
        clock: NodeClock,
        request_timeout: Duration,
        memory: WorkingMemory,
    ) -> Throttle {
        // On a machine that is short of CPU, the others that wait for the slot must not time out
        // either.
        let time_max = Elapsed {
            cpu: request_timeout / 4,
            wall: request_timeout / 2,
        };
        Throttle {
            clock,
            time_max,
            memory: memory.into(),
            spare: TimeQuota::new(SPARE_PERIOD),
            suspended: BTreeMap::new().into(),
        }
    }

    /// Notes that `program` has kept others waiting for `time`. If it is expensive, its tenant's
    /// further ones are refused for as long. The others thus get half of the time, however many
    /// nodes send such programs.
    pub(super) fn charge(&self, program: &Program, time: Duration) {
        if let Some(tenant) = program.turn.filter(|_| time > UNCHARGED_TIME) {
            self.suspended.lock().insert(tenant, Instant::now() + time);
        }
    }

    pub(super) fn is_suspended(&self, program: &Program) -> bool {
        program.turn.is_some_and(|tenant| {
            self.suspended
                .lock()
                .get(&tenant)
                .is_some_and(|until| Instant::now() < *until)
        })
    }

    /// Runs `program` within its allowance; see [`Program::run`].
    pub(crate) fn run(
        &self,
        program: &Program,
        draft: &mut Draft,
        id: Version,
        run_script: RunScript<'_>,
    ) -> Result<Replies, Refusal> {
        if program.turn.is_some() {
            return self.expensive(|allowance| program.run(draft, id, allowance, run_script));
        }
        self.cheap(program.calls().len(), |allowance| {
            (
                program.run(draft, id, allowance, run_script),
                draft.work_bytes(),
            )
        })
    }

    /// Gives `run` the allowance of that many `calls` that have not waited for their turn. It also
    /// returns its work.
    pub(super) fn cheap<T>(
        &self,
        calls: usize,
        run: impl FnOnce(Allowance) -> (Result<T, Abort>, usize),
    ) -> Result<T, Refusal> {
        let free_bytes = FREE_BYTES + FREE_BYTES_PER_CALL * calls;
        let started = self.clock.uptime();
        let has_capacity = self.spare.has_capacity(started);
        let bytes = free_bytes + if has_capacity { SPARE_BYTES } else { 0 };
        let (result, work_bytes) = run(Allowance {
            bytes,
            time: Elapsed {
                cpu: SHORT_TIME,
                ..Elapsed::MAX
            },
            memory: None,
        });
        if has_capacity && work_bytes > free_bytes {
            self.spare.charge(started, self.clock.uptime());
        }
        Ok(result?)
    }

    /// The allowance of commands that have a thread of their own.
    pub(super) fn allowance_max(&self) -> Allowance {
        Allowance {
            bytes: usize::MAX,
            time: self.time_max,
            memory: Some(self.memory.clone()),
        }
    }

    /// Gives `run` that allowance.
    pub(super) fn expensive<T>(
        &self,
        run: impl FnOnce(Allowance) -> Result<T, Abort>,
    ) -> Result<T, Refusal> {
        let clock = self.clock.work_clock();
        let started = clock();
        run(self.allowance_max()).map_err(|abort| match abort {
            Abort::OverAllowance if clock().since(started).cpu <= self.time_max.cpu => Refusal::Overloaded,
            Abort::OverAllowance => Refusal::TooLarge(format!(
                "the commands exceed {} ms of CPU time (a quarter of --request-timeout); send smaller ones",
                self.time_max.cpu.as_millis()
            )),
            other => other.into(),
        })
    }
}

impl Turn {
    /// Creates the queue of the tenant that has this `name`.
    pub(super) fn new(name: &str) -> Turn {
        Turn {
            tenant: splitmix::hash(0, name.as_bytes()),
            queue: Mutex::default(),
        }
    }

    /// Waits until the tenant's earlier expensive programs have completed.
    pub(super) async fn take(&self, deadline: Instant) -> Result<MutexGuard<'_, ()>, NodeError> {
        timeout_at(deadline, self.queue.lock())
            .await
            .map_err(|_| NodeError::behind("expensive commands"))
    }
}
