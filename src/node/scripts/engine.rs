//! The threads and the Lua states on which scripts run.
//!
//! Invariants:
//! - A script never runs on a worker or on the control thread, except in a simulation.
//! - A tenant uses one thread at a time, and never gets a state that another tenant has used.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tracing::info;

use super::cache;
use crate::lua::{TIME_MAX, Vm};
use crate::runtime::Threads;
use crate::telemetry::LogLimiter;
use crate::types::UnixMs;

/// With two threads, one tenant's slow scripts do not delay those of the others.
const THREADS_MAX: usize = 2;
/// The number of idle states that are kept. Each takes at most 1 MiB.
const IDLE_VMS_MAX: usize = 4;
/// A script's heap may take an eighth of the store's memory, within this range.
const HEAP_BYTES: [usize; 2] = [2 << 20, 16 << 20];
/// How long a script may hold a slot without having waited for its tenant's turn.
const SHORT_TIME: Duration = Duration::from_millis(2);

type Job = Box<dyn FnOnce() + Send>;

/// Runs the scripts of all tenants.
pub(crate) struct Engine {
    threads: Threads,
    heap_bytes_max: usize,
    queues: Arc<Mutex<Queues>>,
    /// With their tenants, the most recently used one last.
    idle: Mutex<VecDeque<(String, Vm)>>,
    next_time_us: Mutex<u64>,
    log_limiter: LogLimiter<()>,
}

/// The order of one tenant's jobs.
#[derive(Clone, Copy)]
pub(crate) enum Priority {
    /// The job holds a slot, for which other tenants may be waiting.
    Commit,
    Normal,
}

#[derive(Default)]
struct Queues {
    /// For each tenant that has a job waiting or running, the waiting ones by [`Priority`].
    jobs: BTreeMap<String, [VecDeque<Job>; 2]>,
    /// The tenants that wait for a thread.
    ready: VecDeque<String>,
    threads: usize,
}

/// Returns the memory that running and cached scripts may take on a node whose store has `store_bytes`.
#[must_use]
pub fn script_memory_bytes(store_bytes: usize) -> usize {
    THREADS_MAX * heap_bytes_max(store_bytes) + (IDLE_VMS_MAX << 20) + cache::BYTES_MAX
}

fn heap_bytes_max(store_bytes: usize) -> usize {
    (store_bytes / 8).clamp(HEAP_BYTES[0], HEAP_BYTES[1])
}

impl Engine {
    pub(crate) fn new(threads: Threads, store_bytes: usize) -> Engine {
        let (queues, idle, next_time_us, log_limiter) = Default::default();
        Engine {
            threads,
            heap_bytes_max: heap_bytes_max(store_bytes),
            queues,
            idle,
            next_time_us,
            log_limiter,
        }
    }

    /// Runs `work` on a script thread. Returns `None` if it panics. It is skipped if the caller stops waiting
    /// before it starts.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        tenant: &str,
        priority: Priority,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, result) = oneshot::channel();
        let job = Box::new(move || {
            if !sender.is_closed() {
                // Sending fails if the caller has stopped waiting since.
                let _ = sender.send(work());
            }
        });
        if self.queues.lock().push(tenant, priority, job) {
            let queues = self.queues.clone();
            self.threads.spawn_blocking(move || drain(&queues));
        }
        result.await.ok()
    }

    /// Returns a state for `tenant`. Call this on a script thread.
    pub(crate) fn vm(&self, tenant: &str) -> Vm {
        let mut idle = self.idle.lock();
        let found = idle.iter().rposition(|(owner, _)| owner == tenant).and_then(|index| idle.remove(index));
        drop(idle);
        found.map_or_else(|| Vm::new(self.heap_bytes_max), |(_, vm)| vm)
    }

    /// Takes back a state whose script has ended, and logs what the script has logged.
    pub(crate) fn release(&self, tenant: &str, mut vm: Vm) {
        if let Some(text) = vm.take_log().filter(|_| self.log_limiter.should_log(())) {
            info!(key = tenant, text, log_rate_limited = true, "script called redis.log");
        }
        if vm.is_reusable() {
            let mut idle = self.idle.lock();
            if idle.len() == IDLE_VMS_MAX {
                idle.pop_front();
            }
            idle.push_back((tenant.into(), vm));
        }
    }

    /// The CPU time that a script may use while it holds a slot. A simulation must not depend on how fast the
    /// machine is, so it has no short limit.
    pub(super) fn commit_time(&self, has_turn: bool) -> Duration {
        if has_turn || self.threads.is_inline() { TIME_MAX } else { SHORT_TIME }
    }

    /// Reserves `count` consecutive replies to `TIME`, and returns the first, in Unix microseconds. They are
    /// unique unless the clock is set back, because scripts use them as IDs.
    pub(crate) fn reserve_times(&self, wall: UnixMs, count: usize) -> u64 {
        let (mut next_us, wall_us) = (self.next_time_us.lock(), wall.0 * 1000);
        let first_us = if (wall_us..wall_us + 1_000_000).contains(&next_us) { *next_us } else { wall_us };
        *next_us = first_us + count as u64;
        first_us
    }
}

/// Runs jobs until no tenant is ready.
fn drain(queues: &Mutex<Queues>) {
    let mut previous = None;
    loop {
        let Some((tenant, job)) = queues.lock().next(previous) else { return };
        // The panic hook has logged a panic, and the job's caller sees that there is no result.
        let _ = catch_unwind(AssertUnwindSafe(job));
        previous = Some(tenant);
    }
}

impl Queues {
    /// Queues a job. Returns whether the caller must start a thread.
    fn push(&mut self, tenant: &str, priority: Priority, job: Job) -> bool {
        if let Some(jobs) = self.jobs.get_mut(tenant) {
            jobs[priority as usize].push_back(job);
            return false;
        }
        self.jobs.entry(tenant.into()).or_default()[priority as usize].push_back(job);
        self.ready.push_back(tenant.into());
        let needs_thread = self.threads < THREADS_MAX;
        self.threads += usize::from(needs_thread);
        needs_thread
    }

    /// Returns the next job for a thread that has finished one of `previous`. The thread ends after `None`.
    fn next(&mut self, previous: Option<String>) -> Option<(String, Job)> {
        self.ready.extend(previous);
        while let Some(tenant) = self.ready.pop_front() {
            match self.jobs.get_mut(&tenant).and_then(|jobs| jobs.iter_mut().find_map(VecDeque::pop_front)) {
                Some(job) => return Some((tenant, job)),
                None => _ = self.jobs.remove(&tenant),
            }
        }
        self.threads -= 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_take_turns_and_use_one_thread_each() {
        let mut queues = Queues::default();
        let started =
            ["a", "a", "a", "b", "c"].map(|tenant| queues.push(tenant, Priority::Normal, Box::new(|| {})));
        assert_eq!(started, [true, false, false, true, false]);
        let next = |previous: Option<&str>| {
            queues.next(previous.map(String::from)).map_or("-".into(), |(tenant, _)| tenant)
        };
        let served = [None, None, Some("a"), Some("b"), Some("c"), Some("a"), Some("a")].map(next);
        assert_eq!(served, ["a", "b", "c", "a", "-", "a", "-"]);
        assert!(queues.jobs.is_empty() && queues.threads == 0);
    }
}
