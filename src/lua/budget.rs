//! The limits of a running script.
//!
//! Reading a clock costs more than an iteration of a loop does, so a script checks its limits only
//! after each tick of a timer.
//!
//! Invariant: once a limit is exceeded, every check fails, and the script's next step is refused.
//! From the next tick on, a script that catches the error gets it again at once.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use shoal_commands::Abort;

use crate::ffi::ticks;

/// The deepest nesting of tables in a reply or an encoded value. It bounds the recursion on the
/// native stack.
pub(crate) const DEPTH_MAX: usize = 128;

/// The CPU time for which scripts keep their thread although it [is wanted](TimeLimit::is_wanted).
const GUARANTEED_TIME: Duration = Duration::from_millis(50);

thread_local! {
    static STOPWATCH: RefCell<Option<Stopwatch>> = const { RefCell::new(None) };
}

/// How long scripts may run on a thread.
pub struct TimeLimit {
    /// Their CPU time, after which they end with [`Limit::Time`].
    pub cpu: Duration,
    /// Their wall time, after which they end with [`Limit::Overload`].
    pub wall: Duration,
    /// Whether others wait for the thread. If so, they end with [`Limit::Overload`] after 50 ms of
    /// CPU time.
    pub is_wanted: Arc<AtomicBool>,
}

struct Stopwatch {
    limit: TimeLimit,
    started: Instant,
    cpu_started: Duration,
    /// The CPU time that other threads have used for the scripts.
    charged: Duration,
    /// The timer's count at the last reading of the clocks.
    ticks: u64,
    exceeded: Option<Limit>,
}

/// A limit that ends a script.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Limit {
    /// The CPU time is used up.
    #[error("script exceeded its time limit (a quarter of --request-timeout)")]
    Time,
    /// The script keeps others waiting. It can succeed when the node is less busy.
    #[error("node overloaded: the script keeps other requests waiting")]
    Overload,
    /// The script's heap, its commands or its reply would take more than this many bytes.
    #[error("script exceeded its memory limit of {0} bytes (a third of --max-body-memory)")]
    Memory(usize),
    /// A search could take too long, and cannot be interrupted.
    #[error(
        "script pattern too long: limit is 256 bytes, and less for a set such as [a-z] on a string over 128 KiB"
    )]
    Pattern,
    /// One of its commands has exceeded a limit, with this message.
    #[error("{0}")]
    Command(String),
}

/// What a script may still use. Clones share the state.
#[derive(Clone)]
pub(crate) struct Budget {
    pub(crate) bytes_max: usize,
    exceeded: Arc<Mutex<Option<Limit>>>,
}

impl From<Limit> for Abort {
    fn from(limit: Limit) -> Abort {
        if limit == Limit::Overload {
            Abort::Overloaded
        } else {
            Abort::TooLarge(limit.to_string())
        }
    }
}

impl TimeLimit {
    /// Applies the limit to all scripts that the calling thread runs from now on, together.
    pub fn start(self) {
        STOPWATCH.set(Some(Stopwatch {
            limit: self,
            started: Instant::now(),
            cpu_started: cpu_time(),
            charged: Duration::ZERO,
            ticks: ticks(),
            exceeded: None,
        }));
    }
}

impl Stopwatch {
    fn check(&mut self) -> Option<Limit> {
        if self.exceeded.is_none() && self.ticks != ticks() {
            self.ticks = ticks();
            let TimeLimit {
                cpu,
                wall,
                is_wanted,
            } = &self.limit;
            let used = cpu_time() - self.cpu_started + self.charged;
            if used >= *cpu {
                self.exceeded = Some(Limit::Time);
            } else if self.started.elapsed() >= *wall
                || (used >= GUARANTEED_TIME && is_wanted.load(Ordering::Relaxed))
            {
                self.exceeded = Some(Limit::Overload);
            }
        }
        self.exceeded.clone()
    }
}

impl Budget {
    pub(crate) fn new(bytes_max: usize) -> Budget {
        Budget {
            bytes_max,
            exceeded: Arc::default(),
        }
    }

    /// Fails if any limit is exceeded. Native loops must call this in each iteration.
    pub(crate) fn check(&self) -> mlua::Result<()> {
        let mut exceeded = self.exceeded.lock();
        *exceeded = exceeded.take().or_else(exceeded_time);
        exceeded
            .as_ref()
            .map_or(Ok(()), |limit| Err(mlua::Error::runtime(limit)))
    }

    /// Like `check`, before a buffer outside the script's heap grows to `bytes`.
    pub(crate) fn check_bytes(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > self.bytes_max {
            self.exceed_memory();
        }
        self.check()
    }

    pub(crate) fn exceed(&self, limit: Limit) {
        self.exceeded.lock().get_or_insert(limit);
    }

    pub(crate) fn exceed_memory(&self) {
        self.exceed(Limit::Memory(self.bytes_max));
    }

    pub(crate) fn exceeded(&self) -> Option<Limit> {
        self.exceeded.lock().clone()
    }

    /// Prepares for the next script.
    pub(crate) fn reset(&self) {
        *self.exceeded.lock() = None;
    }

    /// Returns the message of `error` without a traceback. A failed allocation counts as an
    /// exceeded limit.
    pub(crate) fn describe(&self, error: &mlua::Error) -> String {
        match error {
            mlua::Error::CallbackError { cause, .. } => self.describe(cause),
            mlua::Error::RuntimeError(message) | mlua::Error::SyntaxError { message, .. } => {
                message.clone()
            }
            mlua::Error::MemoryError(message) => {
                self.exceed_memory();
                message.clone()
            }
            other => other.to_string(),
        }
    }
}

/// Returns the part of its [`TimeLimit`] that this thread has exceeded. A thread without one has no
/// time.
pub(crate) fn exceeded_time() -> Option<Limit> {
    STOPWATCH.with_borrow_mut(|stopwatch| {
        stopwatch
            .as_mut()
            .map_or(Some(Limit::Time), Stopwatch::check)
    })
}

/// Counts the CPU `time` of another thread against the [`TimeLimit`] of this one.
pub(crate) fn charge(time: Duration) {
    STOPWATCH.with_borrow_mut(|stopwatch| {
        if let Some(stopwatch) = stopwatch {
            stopwatch.charged += time;
        }
    });
}

/// The CPU time that the calling thread has used.
pub(crate) fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}
