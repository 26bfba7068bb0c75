//! Keeps a load that one worker can carry on one worker.
//!
//! tokio wakes an idle worker whenever two tasks are ready. Under a moderate load, that moves tasks
//! between CPUs and splits the batches that go to other nodes, and gains nothing. It wakes none
//! while another is still looking for work, so one worker that *stands by* instead of parking lets
//! all idle ones sleep.
//!
//! Invariant: a worker stands by only without tasks, and only if another one is left to poll the
//! sockets.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::time::ClockId;
use tokio::runtime::{Builder, Handle};

use crate::clock;

/// The load, in CPUs, at which a worker stands by. Below it, the checks would cost more than they
/// save. It ends above one CPU, because several workers need more CPU time than one for the same
/// requests.
const MODERATE_LOAD: Range<f64> = 0.1..1.25;
/// From this load on, one worker may not be enough. A *trial*, which is one period with all
/// workers, shows that.
const SATURATED_LOAD: f64 = 0.85;
/// The shortest time between two trials.
const TRIAL_INTERVAL: Duration = Duration::from_millis(200);
/// The period over which the load is measured. Other tasks wait about two periods behind a long
/// one.
const PERIOD: Duration = Duration::from_millis(20);
/// How often to look for a task that another thread has woken. An idle runtime overlooks one for up
/// to twice this long.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The same for [`ALERT_TIME`] after it has overlooked one. Always checking this often costs a few
/// percent of the CPU time.
const ALERT_CHECK_INTERVAL: Duration = Duration::from_millis(1);
const ALERT_TIME: Duration = Duration::from_millis(500);

/// The state that the workers of one runtime share.
pub struct Standby {
    running: AtomicUsize,
    /// The worker that stands by holds this lock.
    load: Mutex<Load>,
}

struct Load {
    measured_at: Instant,
    next_trial: Instant,
    alert_until: Instant,
    cpu_time: Duration,
    /// The workers' own count, which they update only between tasks.
    busy_time: Duration,
    is_moderate: bool,
}

impl Standby {
    /// Gives a multi-threaded runtime `workers` workers, and replaces its park and unpark hooks.
    pub fn install(builder: &mut Builder, workers: usize) {
        let standby = Arc::new(Standby {
            running: workers.into(),
            load: Mutex::new(Load::new()),
        });
        let shared = standby.clone();
        builder
            .worker_threads(workers)
            .on_thread_park(move || standby.before_park())
            .on_thread_unpark(move || _ = shared.running.fetch_add(1, SeqCst));
    }

    fn before_park(&self) {
        if self.running.fetch_sub(1, SeqCst) == 1 {
            return;
        }
        let Some(mut load) = self.load.try_lock() else {
            return;
        };

        let mut was_waiting = false;
        while load.is_moderate() {
            let is_alert = load.measured_at < load.alert_until;
            thread::sleep(if is_alert {
                ALERT_CHECK_INTERVAL
            } else {
                CHECK_INTERVAL
            });

            let is_waiting = self.running.load(SeqCst) == 0
                && Handle::current().metrics().global_queue_depth() > 0;
            // Scripts and elections wake many tasks from outside. A heartbeat wakes one, which can
            // wait for the next request.
            let is_repeated = std::mem::replace(&mut was_waiting, is_waiting);
            if is_waiting && (is_alert || is_repeated) {
                load.is_moderate = false;
                if !is_alert {
                    load.alert_until = load.measured_at + ALERT_TIME;
                }
                return;
            }
        }
    }
}

impl Load {
    fn new() -> Load {
        Load {
            measured_at: Instant::now(),
            next_trial: Instant::now(),
            alert_until: Instant::now(),
            cpu_time: Duration::ZERO,
            busy_time: Duration::ZERO,
            is_moderate: false,
        }
    }

    fn is_moderate(&mut self) -> bool {
        let now = Instant::now();
        if now >= self.measured_at + PERIOD {
            let metrics = Handle::current().metrics();
            let workers = 0..metrics.num_workers();
            let busy_time = workers
                .map(|worker| metrics.worker_total_busy_duration(worker))
                .sum();
            self.record(now, clock::read(ClockId::ProcessCPUTime), busy_time);
        }
        self.is_moderate
    }

    fn record(&mut self, now: Instant, cpu_time: Duration, busy_time: Duration) {
        let cpus = cpu_time
            .saturating_sub(self.cpu_time)
            .div_duration_f64(now - self.measured_at);
        let next_trial = if self.is_moderate {
            self.next_trial
        } else {
            now + TRIAL_INTERVAL
        };
        let is_trial_due = cpus >= SATURATED_LOAD && now >= next_trial;
        // On a busy machine, one long task can block a worker although it gets little CPU time.
        let is_blocked = busy_time == self.busy_time;
        let is_moderate = MODERATE_LOAD.contains(&cpus) && !is_trial_due && !is_blocked;
        *self = Load {
            measured_at: now,
            next_trial,
            cpu_time,
            busy_time,
            is_moderate,
            ..*self
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state of two workers, under a moderate load that is not measured again for a
    /// minute.
    fn moderate(running: usize) -> Standby {
        let measured_at = Instant::now() + Duration::from_secs(60);
        let load = Load {
            measured_at,
            is_moderate: true,
            ..Load::new()
        };
        Standby {
            running: running.into(),
            load: Mutex::new(load),
        }
    }

    #[test]
    fn worker_stands_by_until_a_task_waits_for_sleeping_workers() {
        let runtime = Builder::new_current_thread().build().unwrap();
        let standby = moderate(2);
        let started = Instant::now();
        thread::scope(|scope| {
            let first = scope.spawn(|| {
                let _entered = runtime.enter();
                standby.before_park();
            });
            while !standby.load.is_locked() {
                assert!(!first.is_finished());
                thread::yield_now();
            }
            standby.before_park();
            runtime.spawn(async {});
        });
        assert!(started.elapsed() < Duration::from_secs(30));
    }

    /// Returns in how many of 22 periods a worker stands by, given the load while it does and while
    /// it does not.
    fn periods_on_standby(alone: f64, together: f64, finished: Duration) -> usize {
        let mut load = Load::new();
        let stands_by = |_: &u8| {
            let used = PERIOD.mul_f64(if load.is_moderate { alone } else { together });
            load.record(
                load.measured_at + PERIOD,
                load.cpu_time + used,
                load.busy_time + finished,
            );
            load.is_moderate
        };
        (0..22).filter(stands_by).count()
    }

    #[test]
    fn other_workers_run_only_if_they_add_throughput_or_one_is_blocked() {
        assert_eq!(periods_on_standby(0.5, 0.6, PERIOD), 22);
        assert_eq!(periods_on_standby(1.0, 1.1, PERIOD), 20);
        assert_eq!(periods_on_standby(1.0, 1.9, PERIOD), 0);
        assert_eq!(periods_on_standby(0.5, 0.6, Duration::ZERO), 0);
    }

    #[test]
    fn last_worker_parks_at_once() {
        let started = Instant::now();
        moderate(1).before_park();
        assert!(started.elapsed() < Duration::from_secs(30));
    }
}
