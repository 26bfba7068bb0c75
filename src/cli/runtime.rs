//! Builds the tokio runtime without exceeding the system's thread limit.
//!
//! If tokio cannot spawn a thread, it panics or leaves a task waiting forever. To avoid both, this
//! module checks at startup how many threads the system allows. It also starts one thread in
//! tokio's blocking pool right away, so that later DNS lookups always have a thread to run on.

use std::fs;
use std::io;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use super::EXIT_USAGE;
use crate::runtime::{Standby, Threads};
use crate::telemetry::log_fatal;

/// An effectively infinite keep-alive time, so that idle threads never exit.
const FOREVER: Duration = Duration::from_secs(1 << 32);
/// The limit on threads for DNS lookups, long scans and scripts. Idle threads are kept, so tokio's
/// default of 512 would let a burst of requests take their stacks and allocator caches for good.
const BLOCKING_THREADS_MAX: usize = 32;
/// How long to wait for a new thread to run its first task.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for the kernel to reap exited threads. Until they are reaped, they count
/// against the system's thread limit.
const THREAD_REAP_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct NodeRuntime {
    pub(super) runtime: Runtime,
    pub(super) threads: Threads,
    /// A message that explains why the runtime has fewer worker threads than requested. `None` if
    /// all requested threads started.
    pub(super) shortage: Option<String>,
}

/// Builds a node's runtime with that many `workers`, or fewer if the system's thread limit is too
/// low. By default, it has one for each CPU that its cgroup allows.
pub(super) fn for_node(workers: Option<usize>) -> Result<NodeRuntime, String> {
    let wanted = workers.unwrap_or_else(|| thread::available_parallelism().map_or(1, usize::from));
    // Reserve one extra thread for DNS lookups, and one for the control plane.
    let (allowed, error) = probe_thread_limit(wanted + 2);
    let workers = allowed.saturating_sub(2);
    let shortage = match error {
        Some(error) if workers == 0 => return Err(spawn_error_message(&error)),
        Some(error) => Some(format!(
            "started only {workers} of {wanted} worker threads: {error}; {HINT}"
        )),
        None => None,
    };
    let mut builder = Builder::new_multi_thread();
    Standby::install(&mut builder, workers);
    let runtime = build(builder)?;
    let threads =
        Threads::start(runtime.handle().clone()).map_err(|error| spawn_error_message(&error))?;
    Ok(NodeRuntime {
        runtime,
        threads,
        shortage,
    })
}

/// Builds the single-threaded runtime used by every command except `node`.
pub(super) fn for_command() -> Result<Runtime, String> {
    match probe_thread_limit(1).1 {
        Some(error) => Err(spawn_error_message(&error)),
        None => build(Builder::new_current_thread()),
    }
}

const HINT: &str = "check the limit on processes and threads (ulimit -u, or the cgroup's pids.max)";

/// Formats the error message for a failure to spawn the required threads.
pub(super) fn spawn_error_message(error: &io::Error) -> String {
    format!("cannot spawn the required threads: {error}; {HINT}")
}

fn build(mut builder: Builder) -> Result<Runtime, String> {
    // Spawning a thread can fail even though `probe_thread_limit` succeeded. tokio then panics, and
    // may hang while unwinding. Install a panic hook that exits the process before unwinding
    // starts.
    std::panic::set_hook(Box::new(|_| {
        log_fatal(&spawn_error_message(&io::ErrorKind::WouldBlock.into()));
        std::process::exit(EXIT_USAGE.into());
    }));

    let runtime = builder
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_keep_alive(FOREVER)
        .build();
    let runtime = runtime.map_err(|error| format!("cannot create the tokio runtime: {error}"))?;
    let started = runtime
        .block_on(async { timeout(START_TIMEOUT, tokio::task::spawn_blocking(|| ())).await })
        .map_err(|elapsed| spawn_error_message(&elapsed.into()));
    drop(std::panic::take_hook());

    match started {
        Ok(_) => Ok(runtime),
        Err(reason) => {
            // Shut down without waiting for the runtime's threads. A plain `drop` waits, and could
            // hang.
            runtime.shutdown_background();
            Err(reason)
        }
    }
}

/// Tries to spawn `wanted` threads. Returns how many started, and the first error, if any.
fn probe_thread_limit(wanted: usize) -> (usize, Option<io::Error>) {
    let before = thread_count();
    let gate = Arc::new(Mutex::new(()));
    let closed = gate.lock();

    let mut started = Vec::new();
    let mut spawn_error = None;
    while started.len() < wanted && spawn_error.is_none() {
        let gate = gate.clone();
        match thread::Builder::new().spawn(move || drop(gate.lock())) {
            Ok(thread) => started.push(thread),
            Err(error) => spawn_error = Some(error),
        }
    }

    drop(closed);
    let count = started.len();
    // Ignore the results of `join`, because the threads cannot panic.
    for thread in started {
        let _ = thread.join();
    }

    // Wait for the kernel to reap the exited threads. Until then, they still count against the
    // thread limit.
    let polls = (0..THREAD_REAP_TIMEOUT.as_millis()).take_while(|_| thread_count() > before);
    for _ in polls {
        thread::sleep(Duration::from_millis(1));
    }
    (count, spawn_error)
}

/// The number of threads in this process, or 0 if `/proc` is unavailable.
fn thread_count() -> usize {
    fs::read_dir("/proc/self/task").map_or(0, Iterator::count)
}
