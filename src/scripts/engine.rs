//! The threads and the Lua states on which scripts run.
//!
//! Invariants:
//! - A worker runs only scripts that are compiled, each for a few milliseconds, and all for a
//!   quarter of the time.
//! - A long script never keeps another tenant from getting a thread.
//! - A tenant uses one thread at a time, and never gets a state that another tenant has used.
//! - A job never outlives the wait of its caller, which holds the memory reserved for it, unless
//!   the caller is canceled while the job runs.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tracing::info;

use super::cache;
use crate::commands::Program;
use crate::lua::{TimeLimit, Vm};
use crate::runtime::{Threads, TimeQuota};
use crate::telemetry::LogLimiter;

/// With two threads, one tenant's slow scripts do not delay those of the others.
const THREADS_MAX: usize = 2;
/// The number of idle states that are kept. Each takes at most 1 MiB.
const IDLE_VMS_MAX: usize = 4;
/// Whatever `--max-body-memory` is, a script's heap may take an eighth of the store's memory, within
/// this range.
const HEAP_BYTES: [usize; 2] = [2 << 20, 16 << 20];

/// The period over which the time of the scripts on the workers is averaged.
const INLINE_PERIOD: Duration = Duration::from_millis(20);

type Job = Box<dyn FnOnce() + Send>;

/// Runs the scripts of all tenants.
pub(crate) struct Engine {
    threads: Threads,
    heap_bytes_max: usize,
    /// The CPU time that a script may take without having waited for its turn.
    short_time: Duration,
    /// The CPU time that any script may take.
    time_max: Duration,
    /// The time that scripts may take on the workers.
    pub(crate) inline_quota: TimeQuota,
    /// Shared with `queues`.
    is_wanted: Arc<AtomicBool>,
    queues: Arc<Mutex<Queues>>,
    /// With their tenants, the most recently used one last.
    idle: Mutex<VecDeque<(String, Vm)>>,
    log_limiter: LogLimiter<()>,
}

/// Whether a job has a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    AtOnce,
    /// It has to wait for other jobs.
    Later,
}

/// Why a job has no result.
pub(crate) enum JobError {
    /// It did not start before its deadline.
    Expired,
    Panicked,
}

#[derive(Default)]
struct Queues {
    /// For each tenant that has a job waiting or running, the waiting ones by their number in
    /// arrival order.
    jobs: BTreeMap<String, BTreeMap<u64, Job>>,
    last_number: u64,
    /// The tenants that wait for a thread.
    ready: VecDeque<String>,
    threads: usize,
    /// Whether a tenant has to wait for the job of another.
    is_wanted: Arc<AtomicBool>,
}

/// A job's place in its queue, which it leaves on drop.
struct Place<'a> {
    queues: &'a Mutex<Queues>,
    tenant: &'a str,
    number: u64,
}

/// Returns the memory that running and cached scripts may take, given the limit on one heap.
#[must_use]
pub fn script_memory_bytes(heap_bytes_max: usize) -> usize {
    THREADS_MAX * heap_bytes_max + (IDLE_VMS_MAX << 20) + cache::BYTES_MAX
}

/// Returns the limit on a script's heap, given the memory of the store and `--max-body-memory`.
#[must_use]
pub fn heap_bytes_max(store_bytes: usize, body_bytes: usize) -> usize {
    let least = (store_bytes / 8).clamp(HEAP_BYTES[0], HEAP_BYTES[1]);
    least.max(body_bytes / 3)
}

impl Engine {
    pub(crate) fn new(
        threads: Threads,
        heap_bytes_max: usize,
        short_time: Duration,
        time_max: Duration,
    ) -> Engine {
        let (idle, log_limiter) = Default::default();
        let queues = Queues::default();
        Engine {
            threads,
            heap_bytes_max,
            short_time,
            time_max,
            inline_quota: TimeQuota::new(INLINE_PERIOD),
            is_wanted: queues.is_wanted.clone(),
            queues: Arc::new(queues.into()),
            idle,
            log_limiter,
        }
    }

    /// Runs `work` on a script thread. A job that has a thread is awaited even after `deadline`.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        tenant: &str,
        deadline: Instant,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JobError> {
        let (sender, mut result) = oneshot::channel();
        let (start, number) = {
            let mut queues = self.queues.lock();
            let start = queues.start(tenant);
            // Sending fails only if the caller was canceled.
            (
                start,
                queues.push(tenant, Box::new(move || _ = sender.send(work()))),
            )
        };
        let place = Place {
            queues: &self.queues,
            tenant,
            number,
        };

        if start == Start::AtOnce {
            let queues = self.queues.clone();
            self.threads.spawn_blocking(move || drain(&queues));
        }

        let result = match timeout_at(deadline, &mut result).await {
            Ok(result) => result,
            Err(_) if start == Start::Later && place.leave().is_some() => {
                return Err(JobError::Expired);
            }
            Err(_) => result.await,
        };
        result.map_err(|_| JobError::Panicked)
    }

    /// Returns a state for `tenant`. Call this on a script thread.
    pub(crate) fn vm(&self, tenant: &str) -> Vm {
        let mut idle = self.idle.lock();
        let found = idle
            .iter()
            .rposition(|(owner, _)| owner == tenant)
            .and_then(|index| idle.remove(index));
        drop(idle);
        found.map_or_else(|| Vm::new(self.heap_bytes_max), |(_, vm)| vm)
    }

    /// Returns a restricted state if `program` may run on a worker at the uptime `now`. Changing
    /// threads costs more than most scripts do.
    pub(crate) fn inline_vm(&self, program: &Program, now: Duration) -> Option<Vm> {
        let mut scripts = program.scripts();
        let script = scripts.next()?;
        if scripts.next().is_some()
            || program.turn.is_some()
            || !self.inline_quota.has_capacity(now)
        {
            return None;
        }
        let mut idle = self.idle.lock();
        let index = idle.iter().rposition(|(owner, vm)| {
            *owner == script.rights.tenant && vm.has_compiled(&script.source)
        })?;
        let (_, mut vm) = idle.remove(index)?;
        vm.restrict();
        Some(vm)
    }

    /// Takes back a state whose script has ended, and logs what the script has logged.
    pub(crate) fn release(&self, tenant: &str, mut vm: Vm) {
        if let Some(text) = vm.take_log().filter(|_| self.log_limiter.should_log(())) {
            info!(
                key = tenant,
                text,
                log_rate_limited = true,
                "script called redis.log"
            );
        }
        if vm.reset() {
            let mut idle = self.idle.lock();
            if idle.len() == IDLE_VMS_MAX {
                idle.pop_front();
            }
            idle.push_back((tenant.into(), vm));
        }
    }

    /// The time of a script that holds no slot.
    pub(crate) fn time_limit(&self) -> TimeLimit {
        TimeLimit {
            cpu: self.time_max,
            wall: Duration::MAX,
            is_wanted: self.is_wanted.clone(),
        }
    }

    /// The time of the scripts of a program, which may hold its slot for `wall`. A simulation must
    /// not depend on how fast the machine is, so it has only the highest limit.
    pub(super) fn time_limit_of(&self, program: &Program, wall: Duration) -> TimeLimit {
        if self.threads.is_inline() {
            return self.time_limit();
        }
        let cpu = if program.turn.is_some() {
            self.time_max
        } else {
            self.short_time.min(self.time_max)
        };
        TimeLimit {
            cpu,
            wall,
            ..self.time_limit()
        }
    }
}

/// Runs jobs until no tenant is ready.
fn drain(queues: &Mutex<Queues>) {
    let mut previous = None;
    loop {
        let Some((tenant, job)) = queues.lock().next(previous) else {
            return;
        };
        // The panic hook has logged a panic, and the job's caller sees that there is no result.
        let _ = catch_unwind(AssertUnwindSafe(job));
        previous = Some(tenant);
    }
}

impl Place<'_> {
    /// Removes and returns the job, unless it has started.
    fn leave(&self) -> Option<Job> {
        self.queues
            .lock()
            .jobs
            .get_mut(self.tenant)?
            .remove(&self.number)
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}

impl Queues {
    /// When a further job of `tenant` would start.
    fn start(&self, tenant: &str) -> Start {
        if self.threads < THREADS_MAX && !self.jobs.contains_key(tenant) {
            Start::AtOnce
        } else {
            Start::Later
        }
    }

    /// Queues a job, and returns its number. If it can [start](Queues::start) at once, the caller
    /// must start a thread.
    fn push(&mut self, tenant: &str, job: Job) -> u64 {
        if self.start(tenant) == Start::AtOnce {
            self.threads += 1;
        }
        self.last_number += 1;
        if let Some(jobs) = self.jobs.get_mut(tenant) {
            jobs.insert(self.last_number, job);
        } else {
            self.jobs
                .insert(tenant.into(), [(self.last_number, job)].into());
            self.ready.push_back(tenant.into());
            self.publish();
        }
        self.last_number
    }

    /// Returns the next job for a thread that has finished one of `previous`. The thread ends after
    /// `None`.
    fn next(&mut self, previous: Option<String>) -> Option<(String, Job)> {
        self.ready.extend(previous);
        while let Some(tenant) = self.ready.pop_front() {
            match self.jobs.get_mut(&tenant).and_then(BTreeMap::pop_first) {
                Some((_, job)) => return Some((tenant, job)),
                None => _ = self.jobs.remove(&tenant),
            }
            self.publish();
        }
        self.threads -= 1;
        None
    }

    fn publish(&self) {
        self.is_wanted
            .store(self.jobs.len() > THREADS_MAX, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_take_turns_and_use_one_thread_each() {
        let mut queues = Queues::default();
        let started = ["a", "a", "a", "b", "c"].map(|tenant| {
            let start = queues.start(tenant);
            queues.push(tenant, Box::new(|| {}));
            start == Start::AtOnce
        });
        assert_eq!(started, [true, false, false, true, false]);

        let next = |previous: Option<&str>| {
            queues
                .next(previous.map(String::from))
                .map_or("-".into(), |(tenant, _)| tenant)
        };
        let served = [
            None,
            None,
            Some("a"),
            Some("b"),
            Some("c"),
            Some("a"),
            Some("a"),
        ]
        .map(next);
        assert_eq!(served, ["a", "b", "c", "a", "-", "a", "-"]);
        assert!(queues.jobs.is_empty() && queues.threads == 0);
    }

    #[tokio::test(start_paused = true)]
    async fn queued_job_is_dropped_at_its_deadline_or_with_its_caller() {
        let engine = Engine::new(Threads::default(), 0, Duration::ZERO, Duration::ZERO);
        // No thread ever takes this job, so the tenant stays busy.
        engine.queues.lock().push("a", Box::new(|| {}));
        let (arguments, timeout) = (Arc::new(()), Duration::from_secs(2));
        let run = || {
            let arguments = arguments.clone();
            engine.run("a", Instant::now() + timeout, move || drop(arguments))
        };
        assert!(matches!(run().await, Err(JobError::Expired)));
        assert!(tokio::time::timeout(timeout / 2, run()).await.is_err());
        assert_eq!(Arc::strong_count(&arguments), 1);
    }
}
