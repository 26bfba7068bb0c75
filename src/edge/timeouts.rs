//! Timeouts for idle connections, slow request heads and blocked response writes.
//!
//! Each connection's task checks for timeouts periodically, so request handling never needs to read
//! the clock.
//!
//! Invariant: only the connection's task modifies its [`ConnectionState`]. The atomic fields can
//! therefore be updated with a separate load and store, without a race.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};
use std::task::Poll;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::limits::Limits;
use super::principal::{Authorizer, Principal};
use crate::telemetry::{Limit, Metrics};

/// A connection is closed after this many requests without a valid credential. Some Redis clients
/// send about ten commands in their handshake, and need the replies to report that a password is
/// missing.
const UNAUTHENTICATED_MAX: u32 = 16;

/// The current activity of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// No bytes of the next request have arrived.
    Idle,
    /// The head of a request is arriving.
    Head,
    /// A request is being served.
    Busy,
    /// The request head did not arrive in time, and the error has not been sent to the client yet.
    HeadTimedOut,
    /// The connection is closed. No more bytes are read or written.
    Closed,
}

const PHASES: [Phase; 5] = [
    Phase::Idle,
    Phase::Head,
    Phase::Busy,
    Phase::HeadTimedOut,
    Phase::Closed,
];

/// Connection state that is shared by the connection's task, its stream and its protocol handler.
pub(crate) struct ConnectionState {
    phase: AtomicU8,
    /// An activity counter, incremented whenever the connection makes progress.
    events: AtomicU32,
    /// Incremented when a write blocks, and again when the output has been flushed. An odd value
    /// means that writes are blocked. Unlike a flag, a counter shows whether writes resumed between
    /// two timeout checks.
    blocked: AtomicU32,
    /// Whether to close the connection after the in-flight request.
    is_closing: AtomicBool,
    /// Whether the request head's memory stays reserved until the connection closes; see
    /// `keep_head`.
    keeps_head: AtomicBool,
    may_have_large_head: AtomicBool,
    /// Whether the connection was closed because there was no memory for its request head.
    lacks_head_memory: AtomicBool,
    /// The client that exempts the connection from the idle timeout, for as long as its API key is
    /// valid.
    idle_principal: Mutex<Option<Principal>>,
    /// The number of requests that came without a valid credential.
    unauthenticated: AtomicU32,
    /// The number of health probes since the last timeout check.
    probes: AtomicU32,
    pub(super) metrics: Arc<Metrics>,
}

/// A guard that marks the connection as busy until the guard is dropped.
pub(crate) struct Serving<'a>(&'a ConnectionState);

/// The connection state at the last timeout check.
pub(super) struct Snapshot {
    phase: Phase,
    events: u32,
    /// When a check first saw the current values of `phase` and `events`.
    since: Instant,
    blocked: u32,
    /// When a check first saw the current value of `blocked`.
    blocked_since: Instant,
}

impl ConnectionState {
    pub(super) fn new(metrics: Arc<Metrics>) -> Arc<ConnectionState> {
        Arc::new(ConnectionState {
            phase: AtomicU8::new(Phase::Idle as u8),
            events: AtomicU32::new(0),
            blocked: AtomicU32::new(0),
            is_closing: AtomicBool::new(false),
            keeps_head: AtomicBool::new(false),
            may_have_large_head: AtomicBool::new(false),
            lacks_head_memory: AtomicBool::new(false),
            idle_principal: Mutex::default(),
            unauthenticated: AtomicU32::new(0),
            probes: AtomicU32::new(0),
            metrics,
        })
    }

    /// Marks the connection as busy. Call this when a request head is complete, and drop the guard
    /// when the response is ready.
    pub(crate) fn begin(&self) -> Serving<'_> {
        self.enter(Phase::Busy);
        Serving(self)
    }

    /// Records that more than `SMALL_VALUE_BYTES` arrived while the request head was being read.
    /// The head itself may be smaller, because some of those bytes may belong to the body.
    pub(super) fn record_large_head(&self) {
        self.may_have_large_head.store(true, Ordering::Relaxed);
    }

    /// Returns `true` if the request head may be larger than `SMALL_VALUE_BYTES`. The caller must
    /// then measure the head to be sure.
    pub(crate) fn may_have_large_head(&self) -> bool {
        self.may_have_large_head.load(Ordering::Relaxed)
    }

    /// Keeps a large request head's memory reserved until the connection closes, because the HTTP
    /// parser holds its buffer until then.
    ///
    /// Call this right after [`ConnectionState::begin`], and close the connection after the
    /// request.
    pub(crate) fn keep_head(&self) {
        self.keeps_head.store(true, Ordering::Relaxed);
    }

    /// Exempts the connection from the idle timeout until the API key of `principal` is revoked.
    /// `None` ends the exemption. An exempt connection can still be evicted. Its earlier
    /// unauthenticated requests are forgiven.
    pub(crate) fn allow_idling(&self, principal: Option<Principal>) {
        if principal.is_some() {
            self.unauthenticated.store(0, Ordering::Relaxed);
        }
        *self.idle_principal.lock() = principal;
    }

    /// Ends the exemption from the idle timeout if its API key has been revoked.
    pub(super) fn check_revocation(&self, authorizer: &Authorizer) {
        self.idle_principal
            .lock()
            .take_if(|principal| authorizer.is_revoked(principal));
    }

    /// Counts a request that came without a valid credential. Returns `true` if the caller must
    /// close the connection after it, which makes guessing keys slow and limits the work that
    /// untrusted clients can cause.
    pub(crate) fn count_unauthenticated(&self) -> bool {
        self.unauthenticated.fetch_add(1, Ordering::Relaxed) + 1 >= UNAUTHENTICATED_MAX
    }

    /// Counts a request that needs no credential. Returns `true` if they come faster than health
    /// probes do.
    pub(crate) fn count_probe(&self) -> bool {
        self.probes.fetch_add(1, Ordering::Relaxed) >= UNAUTHENTICATED_MAX
    }

    pub(super) fn record_lack_of_head_memory(&self) {
        self.metrics.refuse(Limit::HeadMemory);
        self.lacks_head_memory.store(true, Ordering::Relaxed);
    }

    pub(super) fn lacks_head_memory(&self) -> bool {
        self.lacks_head_memory.load(Ordering::Relaxed)
    }

    pub(super) fn keeps_head(&self) -> bool {
        self.keeps_head.load(Ordering::Relaxed)
    }

    /// Clears the `is_closing` flag and returns its previous value. If the result is `true`, the
    /// caller must close the connection.
    pub(crate) fn take_closing(&self) -> bool {
        let is_closing = self.is_closing();
        if is_closing {
            self.is_closing.store(false, Ordering::Relaxed);
        }
        is_closing
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    /// Marks the connection to be closed after the in-flight request. This takes effect the next
    /// time the protocol handler is polled.
    pub(super) fn close(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        let now = Instant::now();
        Snapshot {
            phase: self.phase(),
            events: self.events.load(Ordering::Relaxed),
            since: now,
            blocked: self.blocked.load(Ordering::Relaxed),
            blocked_since: now,
        }
    }

    /// Checks whether the connection has timed out. `previous` holds the state from the last check.
    ///
    /// On a timeout, sets the phase to `Phase::HeadTimedOut` or `Phase::Closed`. The stream detects
    /// the new phase on its next read or write.
    pub(super) fn check(&self, previous: &mut Snapshot, limits: &Limits) {
        let now = self.snapshot();
        self.probes.store(0, Ordering::Relaxed);

        // Receiving part of a request head or sending part of a response does not reset the
        // timeout. Otherwise a client could keep the connection open forever by trickling bytes.
        if (now.phase, now.events) != (previous.phase, previous.events) {
            (previous.phase, previous.events, previous.since) = (now.phase, now.events, now.since);
        }
        if now.blocked != previous.blocked {
            (previous.blocked, previous.blocked_since) = (now.blocked, now.blocked_since);
        }

        let waited = now.since.duration_since(previous.since);
        let (limit, next) = match previous.phase {
            Phase::HeadTimedOut | Phase::Closed => return,
            _ if is_odd(previous.blocked) => {
                if now.blocked_since.duration_since(previous.blocked_since) < limits.body_timeout {
                    return;
                }
                (Limit::ResponseTime, Phase::Closed)
            }
            Phase::Idle if self.idle_principal.lock().is_some() => return,
            Phase::Idle if waited >= limits.idle_timeout => (Limit::Idle, Phase::Closed),
            Phase::Head if waited >= limits.head_timeout => (Limit::HeadTime, Phase::HeadTimedOut),
            Phase::Idle | Phase::Head | Phase::Busy => return,
        };

        self.metrics.refuse(limit);
        self.enter(next);
    }

    /// Records the result of a write. A successful write resets the idle timer, so an active event
    /// stream does not time out.
    pub(super) fn record_write(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match self.phase() {
            Phase::HeadTimedOut | Phase::Closed => {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            Phase::Idle if matches!(written, Poll::Ready(Ok(_))) => self.enter(Phase::Idle),
            Phase::Idle | Phase::Head | Phase::Busy => {}
        }
        self.record_blocked(written.is_pending(), false);
        written
    }

    /// Records the result of a flush. Flushes are tracked as well as writes because TLS may buffer
    /// written bytes until the stream is flushed.
    pub(super) fn record_flush(&self, done: Poll<io::Result<()>>) -> Poll<io::Result<()>> {
        self.record_blocked(done.is_pending(), done.is_ready());
        match (done, self.phase()) {
            (Poll::Pending, Phase::HeadTimedOut | Phase::Closed) => {
                Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
            }
            (done, _) => done,
        }
    }

    fn record_blocked(&self, begins: bool, ends: bool) {
        let blocked = self.blocked.load(Ordering::Relaxed);
        if (begins && !is_odd(blocked)) || (ends && is_odd(blocked)) {
            self.blocked
                .store(blocked.wrapping_add(1), Ordering::Relaxed);
        }
    }

    pub(super) fn phase(&self) -> Phase {
        PHASES[usize::from(self.phase.load(Ordering::Relaxed))]
    }

    pub(super) fn enter(&self, phase: Phase) {
        self.events.store(
            self.events.load(Ordering::Relaxed).wrapping_add(1),
            Ordering::Relaxed,
        );
        self.phase.store(phase as u8, Ordering::Relaxed);
    }
}

impl Drop for Serving<'_> {
    fn drop(&mut self) {
        self.0.enter(Phase::Idle);
    }
}

fn is_odd(count: u32) -> bool {
    count % 2 == 1
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::advance;

    use super::*;
    use crate::types::NodeId;

    const HEAD_TIMEOUT: Duration = Duration::from_secs(1);
    const BODY_TIMEOUT: Duration = Duration::from_secs(2);
    const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
    const LIMITS: Limits = Limits {
        head_timeout: HEAD_TIMEOUT,
        body_timeout: BODY_TIMEOUT,
        idle_timeout: IDLE_TIMEOUT,
        ..Limits::FOR_TESTS
    };

    /// Asserts that the phase is unchanged just before `timeout`, and becomes `next` at `timeout`.
    async fn assert_times_out(state: &ConnectionState, timeout: Duration, next: Phase) {
        let (mut previous, phase) = (state.snapshot(), state.phase());
        advance(timeout - Duration::from_millis(1)).await;
        state.check(&mut previous, &LIMITS);
        assert!(state.phase() == phase, "should not time out early");
        advance(Duration::from_millis(1)).await;
        state.check(&mut previous, &LIMITS);
        assert!(state.phase() == next, "should have timed out");
    }

    #[tokio::test(start_paused = true)]
    async fn idle_head_and_write_timeouts_are_enforced() {
        let new = || ConnectionState::new(Metrics::new(&NodeId::parse("test").unwrap()));
        assert_times_out(&new(), IDLE_TIMEOUT, Phase::Closed).await;

        let slow = new();
        slow.enter(Phase::Head);
        assert_times_out(&slow, HEAD_TIMEOUT, Phase::HeadTimedOut).await;

        let blocked = new();
        let _serving = blocked.begin();
        assert!(blocked.record_write(Poll::Pending).is_pending());
        assert_times_out(&blocked, BODY_TIMEOUT, Phase::Closed).await;
        assert!(
            matches!(blocked.record_write(Poll::Pending), Poll::Ready(Err(_))),
            "writes should fail after the timeout"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn busy_connection_does_not_time_out() {
        let state = ConnectionState::new(Metrics::new(&NodeId::parse("test").unwrap()));
        let serving = state.begin();
        let mut previous = state.snapshot();
        advance(10 * IDLE_TIMEOUT).await;
        state.check(&mut previous, &LIMITS);
        assert!(state.phase() == Phase::Busy);
        drop(serving);
        assert_times_out(&state, IDLE_TIMEOUT, Phase::Closed).await;
    }
}
