//! A node's wall clock and monotonic clock.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};
use shoal_types::{Elapsed, UnixMs, UptimeMs};
use tokio::time::Instant;

/// The wall clock, used for record versions and for timestamps shown to operators. It can jump, so
/// measure durations with [`NodeClock::now`] instead.
#[derive(Clone)]
pub struct WallClock(Arc<dyn Fn() -> Duration + Send + Sync>);

impl WallClock {
    /// Creates a clock that calls the function `now` to get the current time.
    pub fn new(now: impl Fn() -> UnixMs + Send + Sync + 'static) -> WallClock {
        WallClock(Arc::new(move || Duration::from_millis(now().0)))
    }

    /// Returns the system wall clock.
    #[must_use]
    pub fn system() -> WallClock {
        // Use 0 if the system time is before 1970. The versions of a slot still increase.
        WallClock(Arc::new(|| {
            SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
        }))
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(&self) -> UnixMs {
        UnixMs((self.0)().as_millis() as u64)
    }
}

impl std::fmt::Debug for WallClock {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "WallClock({:?})", self.now())
    }
}

/// A node's two clocks: wall clock time and monotonic uptime.
#[derive(Clone, Debug)]
pub struct NodeClock {
    wall: WallClock,
    started: MonotonicInstant,
}

/// An instant on a monotonic clock.
#[derive(Clone, Copy, Debug)]
enum MonotonicInstant {
    System(Duration),
    Tokio(Instant),
}

/// Reads the system's monotonic clock. On Linux it includes time spent suspended.
fn system_uptime() -> Duration {
    #[cfg(target_os = "linux")]
    const CLOCK: ClockId = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    const CLOCK: ClockId = ClockId::Monotonic;
    read(CLOCK)
}

pub(crate) fn read(clock: ClockId) -> Duration {
    let now = clock_gettime(clock);
    // The casts are lossless, because `tv_sec` and `tv_nsec` are never negative.
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// A reading of the node's monotonic clock. Each request reads the clock once when it starts, and
/// reuses that reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Now(Duration);

impl Now {
    /// Returns the process uptime at the time the clock was read, including time spent suspended.
    #[must_use]
    pub fn uptime(self) -> Duration {
        self.0
    }

    /// Returns the uptime truncated to milliseconds.
    #[must_use]
    pub fn ms(self) -> UptimeMs {
        UptimeMs(self.0.as_millis() as u64)
    }

    /// Returns the time elapsed between `earlier` and this reading.
    #[must_use]
    pub fn since(self, earlier: Now) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// Returns the current wall clock time in RFC 3339 format, for human-readable output.
#[must_use]
pub fn timestamp() -> String {
    jiff::Timestamp::now().to_string()
}

impl NodeClock {
    /// Creates a `NodeClock` backed by the system clocks. Uptime is measured from this call.
    #[must_use]
    pub fn system() -> NodeClock {
        NodeClock {
            wall: WallClock::system(),
            started: MonotonicInstant::System(system_uptime()),
        }
    }

    /// Creates a `NodeClock` for a simulated node. Uptime is measured from this call on tokio's
    /// clock, which the simulation advances.
    #[must_use]
    pub fn simulated(wall: WallClock) -> NodeClock {
        NodeClock {
            wall,
            started: MonotonicInstant::Tokio(Instant::now()),
        }
    }

    /// Reads the wall clock, which can jump in either direction.
    #[must_use]
    pub fn wall(&self) -> UnixMs {
        self.wall.now()
    }

    /// Like [`NodeClock::wall`], in Unix microseconds.
    #[must_use]
    pub fn wall_us(&self) -> u64 {
        (self.wall.0)().as_micros() as u64
    }

    /// Reads the monotonic clock.
    #[must_use]
    pub fn now(&self) -> Now {
        Now(match self.started {
            MonotonicInstant::System(started) => system_uptime().saturating_sub(started),
            MonotonicInstant::Tokio(started) => started.elapsed(),
        })
    }

    /// Milliseconds since the process started. This clock is monotonic, so it is used for expiry
    /// times such as TTLs.
    #[must_use]
    pub fn uptime_ms(&self) -> UptimeMs {
        self.now().ms()
    }

    /// Microseconds since the process started.
    #[must_use]
    pub fn uptime_us(&self) -> u64 {
        self.uptime().as_micros() as u64
    }

    /// Converts `uptime`, a time on the [`NodeClock::uptime_ms`] clock, to an `Instant`. Returns
    /// the current instant if `uptime` is in the past.
    #[must_use]
    pub fn instant_at(&self, uptime: UptimeMs) -> Instant {
        // Read the uptime first. A stall between the two readings then makes the result late
        // instead of early, so a wait for a lease never ends before the lease does.
        let remaining = Duration::from_millis(uptime.0).saturating_sub(self.uptime());
        Instant::now() + remaining
    }

    /// How long the process has been running.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.now().uptime()
    }

    /// Returns a function that reads the clocks of the calling thread. In a simulation, work takes
    /// no time.
    #[must_use]
    pub fn work_clock(&self) -> fn() -> Elapsed {
        match self.started {
            MonotonicInstant::System(_) => || Elapsed {
                cpu: read(ClockId::ThreadCPUTime),
                wall: system_uptime(),
            },
            MonotonicInstant::Tokio(_) => Elapsed::default,
        }
    }

    /// Converts an uptime to Unix milliseconds, using the current wall clock.
    #[must_use]
    pub fn wall_at(&self, uptime: UptimeMs) -> UnixMs {
        self.wall() - self.uptime_ms().since(uptime)
    }
}
