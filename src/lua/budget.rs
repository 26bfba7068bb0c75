//! The limits of a running script.
//!
//! Invariant: once a limit is exceeded, every check fails. The engine checks at each call, return and loop
//! iteration, so a script that catches the error gets it again at once. Between those, a timer makes it check.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

/// The deepest nesting of tables in a reply or an encoded value. It bounds the recursion on the native stack.
pub(crate) const DEPTH_MAX: usize = 128;

thread_local! {
    /// The CPU time at which the script on this thread ends. Wall time would fail scripts on a busy machine.
    static CPU_DEADLINE: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// A limit that ends a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Limit {
    /// The CPU time is used up.
    #[error("script exceeded its time limit (--script-timeout)")]
    Time,
    /// The script's heap, its commands or its reply would take more than this many bytes.
    #[error("script exceeded its memory limit of {0} bytes (--max-memory)")]
    Memory(usize),
    /// A search could take too long, and cannot be interrupted.
    #[error(
        "script pattern too long: limit is 256 bytes, and less for a set such as [a-z] on a string over 128 KiB"
    )]
    Pattern,
}

/// What a script may still use. Clones share the state.
#[derive(Clone)]
pub(crate) struct Budget {
    pub(crate) bytes_max: usize,
    state: Arc<Mutex<State>>,
}

struct State {
    /// The earliest moment at which the time can be up. The CPU clock takes a system call, so it is read only then.
    check_at: Instant,
    exceeded: Option<Limit>,
}

impl Budget {
    pub(crate) fn new(bytes_max: usize) -> Budget {
        let state = State { check_at: Instant::now(), exceeded: None };
        Budget { bytes_max, state: Arc::new(Mutex::new(state)) }
    }

    /// Allows `time` from now on. The script must run on the calling thread.
    pub(crate) fn grant(&self, time: Duration) {
        self.state.lock().check_at = Instant::now() + time;
        CPU_DEADLINE.set(cpu_time() + time);
    }

    pub(crate) fn time_left(&self) -> Duration {
        CPU_DEADLINE.get().saturating_sub(cpu_time())
    }

    /// Fails if any limit is exceeded. Native loops must call this in each iteration.
    pub(crate) fn check(&self) -> mlua::Result<()> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if state.exceeded.is_none() && now >= state.check_at {
            match CPU_DEADLINE.get().checked_sub(cpu_time()) {
                Some(left) => state.check_at = now + left,
                None => state.exceeded = Some(Limit::Time),
            }
        }
        state.exceeded.map_or(Ok(()), |limit| Err(mlua::Error::runtime(limit)))
    }

    /// Like `check`, before a buffer outside the script's heap grows to `bytes`.
    pub(crate) fn check_bytes(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > self.bytes_max {
            self.exceed_memory();
        }
        self.check()
    }

    pub(crate) fn exceed(&self, limit: Limit) {
        self.state.lock().exceeded.get_or_insert(limit);
    }

    pub(crate) fn exceed_memory(&self) {
        self.exceed(Limit::Memory(self.bytes_max));
    }

    pub(crate) fn exceeded(&self) -> Option<Limit> {
        self.state.lock().exceeded
    }

    /// Returns the message of `error` without a traceback. A failed allocation counts as an exceeded limit.
    pub(crate) fn describe(&self, error: &mlua::Error) -> String {
        match error {
            mlua::Error::CallbackError { cause, .. } => self.describe(cause),
            mlua::Error::RuntimeError(message) | mlua::Error::SyntaxError { message, .. } => message.clone(),
            mlua::Error::MemoryError(message) => {
                self.exceed_memory();
                message.clone()
            }
            other => other.to_string(),
        }
    }
}

/// Whether the script on this thread has used up its time.
pub(crate) fn is_overdue() -> bool {
    cpu_time() > CPU_DEADLINE.get()
}

/// The CPU time that the calling thread has used.
pub(crate) fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}
