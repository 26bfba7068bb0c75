//! How long a connection may be idle, send the head of a request, or take an answer.
//!
//! The connection's task looks at its state now and then; nothing here asks for the time when a request comes. Invariant: only
//! that task changes the state, so that nothing is lost between reading and writing it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};
use std::task::Poll;

use tokio::time::Instant;

use super::limits::Limits;
use crate::telemetry::{Limit, Metrics};

/// What a connection is doing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Nothing of the next request has arrived.
    Idle,
    /// The head of a request is arriving.
    Head,
    /// A request is being served.
    Busy,
    /// The head took too long, and the client has not been told yet.
    Late,
    /// Nothing more is read or written.
    Over,
}

const PHASES: [Phase; 5] = [Phase::Idle, Phase::Head, Phase::Busy, Phase::Late, Phase::Over];

/// What the task of a connection, its stream and its protocol know of each other.
pub(crate) struct ConnectionState {
    phase: AtomicU8,
    /// Grows with everything that happens.
    events: AtomicU32,
    /// Grows when the client does not take at once what is sent, and again when it has taken all of it: odd in between.
    blocked: AtomicU32,
    /// Whether the connection is to end after the request under way.
    is_closing: AtomicBool,
    /// Whether the head of the request counts on while the request is served.
    keeps_head: AtomicBool,
    may_have_long_head: AtomicBool,
    /// Whether the connection stays open however long it is idle.
    may_idle: AtomicBool,
    pub(super) metrics: Arc<Metrics>,
}

/// A request that is being served until this is dropped.
pub(crate) struct Serving<'a>(&'a ConnectionState);

/// What the task saw when it last looked, and since when.
pub(super) struct Seen {
    phase: Phase,
    events: u32,
    since: Instant,
    blocked: u32,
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
            may_have_long_head: AtomicBool::new(false),
            may_idle: AtomicBool::new(false),
            metrics,
        })
    }

    /// The head of a request is here, and its answer is ready once the guard is dropped.
    pub(crate) fn begin(&self) -> Serving<'_> {
        self.enter(Phase::Busy);
        Serving(self)
    }

    /// So much has arrived at once that the head of the request may be long.
    pub(super) fn note_long_head(&self) {
        self.may_have_long_head.store(true, Ordering::Relaxed);
    }

    /// Whether the head of the request may be long. It is not looked at otherwise.
    pub(crate) fn may_have_long_head(&self) -> bool {
        self.may_have_long_head.load(Ordering::Relaxed)
    }

    /// The head of the request is long, and the parser keeps its buffer for as long as the connection is open. To be called right after
    /// [`ConnectionState::begin`], by a protocol that then makes this request the last one.
    pub(crate) fn keep_head(&self) {
        self.keeps_head.store(true, Ordering::Relaxed);
    }

    /// Sets whether the connection stays open however long it is idle. It still gives up its place when others need that more.
    pub(crate) fn set_may_idle(&self, may_idle: bool) {
        self.may_idle.store(may_idle, Ordering::Relaxed);
    }

    pub(super) fn keeps_head(&self) -> bool {
        self.keeps_head.load(Ordering::Relaxed)
    }

    /// Whether the connection was told to close since the last call. For a protocol that tells its client so; otherwise the
    /// client's requests end after the one under way.
    pub(crate) fn take_closing(&self) -> bool {
        let is_closing = self.is_closing();
        if is_closing {
            self.is_closing.store(false, Ordering::Relaxed);
        }
        is_closing
    }

    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    /// Has the connection end after the request under way. Takes effect when its protocol is next polled.
    pub(super) fn close(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    pub(super) fn see(&self) -> Seen {
        let now = Instant::now();
        Seen {
            phase: self.phase(),
            events: self.events.load(Ordering::Relaxed),
            since: now,
            blocked: self.blocked.load(Ordering::Relaxed),
            blocked_since: now,
        }
    }

    /// Ends the connection if nothing has happened for too long since `seen`. The stream notices when it is next read.
    pub(super) fn check(&self, seen: &mut Seen, limits: &Limits) {
        let now = self.see();
        // Bytes of a head do not count as something that happens, or it could be sent for ever; nor do bytes of an answer.
        if (now.phase, now.events) != (seen.phase, seen.events) {
            (seen.phase, seen.events, seen.since) = (now.phase, now.events, now.since);
        }
        if now.blocked != seen.blocked {
            (seen.blocked, seen.blocked_since) = (now.blocked, now.blocked_since);
        }
        let waited = now.since.duration_since(seen.since);
        let (limit, next) = match seen.phase {
            Phase::Late | Phase::Over => return,
            _ if is_odd(seen.blocked) => {
                if now.blocked_since.duration_since(seen.blocked_since) < limits.body_timeout {
                    return;
                }
                (Limit::AnswerTime, Phase::Over)
            }
            Phase::Idle if self.may_idle.load(Ordering::Relaxed) => return,
            Phase::Idle if waited >= limits.idle_timeout => (Limit::Idle, Phase::Over),
            Phase::Head if waited >= limits.head_timeout => (Limit::HeadTime, Phase::Late),
            Phase::Idle | Phase::Head | Phase::Busy => return,
        };
        self.metrics.refuse(limit);
        self.enter(next);
    }

    /// Notes what became of a write. A stream of events is written to now and then, so it is not idle.
    pub(super) fn note_write(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match self.phase() {
            Phase::Late | Phase::Over => return Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Phase::Idle if matches!(written, Poll::Ready(Ok(_))) => self.enter(Phase::Idle),
            Phase::Idle | Phase::Head | Phase::Busy => {}
        }
        self.note_blocked(written.is_pending(), false);
        written
    }

    /// Notes what became of a flush, which comes when there is nothing more to write. Under TLS, written bytes may still wait.
    pub(super) fn note_flush(&self, done: Poll<io::Result<()>>) -> Poll<io::Result<()>> {
        self.note_blocked(done.is_pending(), done.is_ready());
        match (done, self.phase()) {
            (Poll::Pending, Phase::Late | Phase::Over) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            (done, _) => done,
        }
    }

    fn note_blocked(&self, begins: bool, ends: bool) {
        let blocked = self.blocked.load(Ordering::Relaxed);
        if (begins && !is_odd(blocked)) || (ends && is_odd(blocked)) {
            self.blocked.store(blocked.wrapping_add(1), Ordering::Relaxed);
        }
    }

    pub(super) fn phase(&self) -> Phase {
        PHASES[usize::from(self.phase.load(Ordering::Relaxed))]
    }

    pub(super) fn enter(&self, phase: Phase) {
        self.events.store(self.events.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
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
    use crate::model::NodeId;

    const HEAD_TIMEOUT: Duration = Duration::from_secs(1);
    const BODY_TIMEOUT: Duration = Duration::from_secs(2);
    const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
    const LIMITS: Limits = Limits {
        head_bytes: 0,
        headers: 0,
        head_timeout: HEAD_TIMEOUT,
        body_timeout: BODY_TIMEOUT,
        idle_timeout: IDLE_TIMEOUT,
        body_memory_bytes: 0,
        connections: 0,
        connections_per_address: 0,
        requests: 0,
        event_streams: 0,
        batch_operations: 0,
    };

    /// Checks that the connection is left alone until `timeout` is over, and is in the phase `next` then.
    async fn assert_ends(state: &ConnectionState, timeout: Duration, next: Phase) {
        let (mut seen, phase) = (state.see(), state.phase());
        advance(timeout - Duration::from_millis(1)).await;
        state.check(&mut seen, &LIMITS);
        assert!(state.phase() == phase, "it has time left");
        advance(Duration::from_millis(1)).await;
        state.check(&mut seen, &LIMITS);
        assert!(state.phase() == next, "its time is up");
    }

    #[tokio::test(start_paused = true)]
    async fn idling_sending_a_head_and_taking_an_answer_each_have_a_timeout() {
        let new = || ConnectionState::new(Metrics::new(&NodeId::parse("test").unwrap()));
        assert_ends(&new(), IDLE_TIMEOUT, Phase::Over).await;

        let slow = new();
        slow.enter(Phase::Head);
        assert_ends(&slow, HEAD_TIMEOUT, Phase::Late).await;

        let blocked = new();
        let _serving = blocked.begin();
        assert!(blocked.note_write(Poll::Pending).is_pending());
        assert_ends(&blocked, BODY_TIMEOUT, Phase::Over).await;
        assert!(matches!(blocked.note_write(Poll::Pending), Poll::Ready(Err(_))), "nothing more is sent");
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_is_being_served_has_no_timeout_here() {
        let state = ConnectionState::new(Metrics::new(&NodeId::parse("test").unwrap()));
        let serving = state.begin();
        let mut seen = state.see();
        advance(10 * IDLE_TIMEOUT).await;
        state.check(&mut seen, &LIMITS);
        assert!(state.phase() == Phase::Busy);
        drop(serving);
        assert_ends(&state, IDLE_TIMEOUT, Phase::Over).await;
    }
}
