//! How long a command may wait.
//!
//! Invariant: progress never moves a deadline past its fixed end.

use std::time::Duration;

use tokio::time::Instant;

/// The time limits of commands.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long a command may go without progress: `--request-timeout`.
    pub request: Duration,
    /// How long one that makes progress may take: `--body-timeout`.
    pub total: Duration,
}

/// The time at which a command stops waiting for other nodes, for locks, or for its turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    at: Instant,
    end: Instant,
    timeout: Duration,
}

impl Timeouts {
    /// Returns the deadline of a command that starts now.
    pub(super) fn start(self) -> Deadline {
        self.start_after(Duration::ZERO)
    }

    /// The same for a command that has `waited` to be admitted, which counts toward its timeout. It
    /// keeps a fifth, or an overloaded node would admit only commands that are about to time out.
    pub(super) fn start_after(self, waited: Duration) -> Deadline {
        let now = Instant::now();
        Deadline {
            at: now + self.request.saturating_sub(waited).max(self.request / 5),
            end: now + self.total.max(self.request),
            timeout: self.request,
        }
    }
}

impl Deadline {
    pub(super) fn at(self) -> Instant {
        self.at
    }

    pub(super) fn has_passed(self) -> bool {
        Instant::now() >= self.at
    }

    /// Whether the command has taken as long as any may.
    pub(super) fn has_ended(self) -> bool {
        Instant::now() >= self.end
    }

    /// Notes that the command has got a part of its work done, which gives it another request
    /// timeout.
    pub(super) fn progress(&mut self) {
        self.at = self.end.min(Instant::now() + self.timeout);
    }

    /// Waits behind other commands of the tenant. That time does not count, but it is no progress
    /// either, so the time before it still does.
    pub(super) async fn excluding<T>(&mut self, wait: impl Future<Output = T>) -> T {
        let started = Instant::now();
        let result = wait.await;
        self.at = self.end.min(self.at + started.elapsed());
        result
    }

    /// Returns the same deadline, unless it comes after `at`.
    pub(super) fn at_most(self, at: Instant) -> Deadline {
        Deadline {
            at: self.at.min(at),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn progress_moves_a_deadline_up_to_its_end() {
        let timeouts = Timeouts {
            request: Duration::from_secs(2),
            total: Duration::from_secs(4),
        };
        let started = Instant::now();
        let mut deadline = timeouts.start();

        for seconds in [3, 4, 4] {
            sleep(Duration::from_secs(1)).await;
            deadline.progress();
            assert_eq!(deadline.at() - started, Duration::from_secs(seconds));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_admission_takes_up_to_four_fifths_of_the_timeout() {
        let timeouts = Timeouts {
            request: Duration::from_secs(2),
            total: Duration::from_secs(30),
        };
        for (waited_ms, left_ms) in [(0, 2000), (500, 1500), (1900, 400), (5000, 400)] {
            let deadline = timeouts.start_after(Duration::from_millis(waited_ms));
            assert_eq!((deadline.at() - Instant::now()).as_millis(), left_ms);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wait_moves_a_deadline_only_by_its_own_time() {
        let timeouts = Timeouts {
            request: Duration::from_secs(2),
            total: Duration::from_secs(30),
        };
        let started = Instant::now();
        let mut deadline = timeouts.start();

        sleep(Duration::from_secs(1)).await;
        deadline.excluding(sleep(Duration::from_secs(3))).await;
        assert_eq!(deadline.at() - started, Duration::from_secs(5));
    }
}
