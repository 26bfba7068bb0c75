//! The node's two runtimes. The *workers* serve clients and move data. The *control thread* runs
//! gossip, leases and liveness pings, so that client load never delays them.
//!
//! Invariant: the control thread stops while the workers are stuck, and not while they are busy. A
//! deadlocked node therefore looks like a stopped process to its peers, and is removed like one.

use std::cell::Cell;
use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::time::ClockId;
use tokio::net::{TcpStream as RealStream, UdpSocket as RealSocket};
use tokio::runtime::{Builder, Handle};

use crate::{TcpStream, UdpSocket, clock, task};

/// How often the control thread checks that the workers run, and how long they may take to show
/// progress.
const WATCHDOG_PERIOD: Duration = Duration::from_millis(150);
/// Workers that finish no poll are still busy if the process uses this much CPU time in a period.
const BUSY_CPU_MIN: Duration = Duration::from_millis(5);
/// Workers that finish no poll for this long are in an endless loop.
const POLL_TIME_MAX: Duration = Duration::from_secs(3);

/// Whether a worker has finished a poll since the watchdog last looked.
static HAS_POLLED: AtomicBool = AtomicBool::new(true);

thread_local! {
    static IS_CONTROL_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Handles to the runtimes. By default, everything runs on the caller's runtime, as in a
/// simulation.
#[derive(Clone, Debug, Default)]
pub struct Threads {
    workers: Option<Handle>,
    control: Option<Handle>,
}

impl Threads {
    /// Starts the control thread, which runs until the process exits.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub fn start(workers: Handle) -> io::Result<Threads> {
        let watchdog = Mutex::new(Watchdog::new(workers.clone()));
        let runtime = Builder::new_current_thread()
            .enable_all()
            .on_thread_unpark(move || watchdog.lock().check())
            .build()?;
        let control = runtime.handle().clone();
        thread::Builder::new()
            .name("control".into())
            .spawn(move || {
                IS_CONTROL_THREAD.set(true);
                runtime.block_on(std::future::pending::<()>());
            })?;
        Ok(Threads {
            workers: Some(workers),
            control: Some(control),
        })
    }

    /// Calls `start`. The tasks that it spawns run on the control thread.
    pub fn on_control<T>(&self, start: impl FnOnce() -> T) -> T {
        let _entered = self.control.as_ref().map(Handle::enter);
        start()
    }

    /// Calls `start`. The tasks that it spawns run on the workers.
    pub fn on_workers<T>(&self, start: impl FnOnce() -> T) -> T {
        let _entered = self.workers.as_ref().map(Handle::enter);
        start()
    }

    /// Whether everything runs on the caller's runtime.
    #[must_use]
    pub fn is_inline(&self) -> bool {
        self.workers.is_none()
    }

    /// Runs `work` on a thread of its own, or at once if [`Threads::is_inline`]. It may spawn
    /// tasks.
    pub fn spawn_blocking(&self, work: impl FnOnce() + Send + 'static) {
        match &self.workers {
            Some(workers) => drop(workers.spawn_blocking(work)),
            None => work(),
        }
    }

    /// Makes the control thread poll `stream`. A socket is otherwise polled by the runtime that
    /// created it.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors. The stream is unchanged in that case.
    pub fn move_to_control(&self, stream: &mut TcpStream) -> io::Result<()> {
        #[cfg(feature = "testing")]
        let Some(stream) = stream.as_real_mut() else {
            return Ok(());
        };
        // A duplicate, because the stream may be inside a TLS session, which cannot be taken apart.
        let socket = stream.as_fd().try_clone_to_owned()?;
        *stream = self.on_control(|| RealStream::from_std(socket.into()))?;
        Ok(())
    }

    /// Like [`Threads::move_to_control`], for a UDP socket.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors.
    pub fn move_udp_to_control(&self, socket: &mut UdpSocket) -> io::Result<()> {
        #[cfg(feature = "testing")]
        let Some(socket) = socket.as_real_mut() else {
            return Ok(());
        };
        let duplicate = socket.as_fd().try_clone_to_owned()?;
        *socket = self.on_control(|| RealSocket::from_std(duplicate.into()))?;
        Ok(())
    }
}

pin_project_lite::pin_project! {
    /// A task whose polls the watchdog sees. tokio's own counters advance only after 61 polls,
    /// which can take seconds.
    pub(crate) struct Watched<F> {
        #[pin]
        pub(crate) future: F,
    }
}

impl<F: Future> Future for Watched<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let polled = self.project().future.poll(context);
        // Reading first keeps the cache line shared between the workers.
        if !HAS_POLLED.load(Relaxed) && !IS_CONTROL_THREAD.get() {
            HAS_POLLED.store(true, Relaxed);
        }
        polled
    }
}

/// Blocks the control thread while the workers are stuck.
struct Watchdog {
    workers: Handle,
    checked_at: Instant,
    /// The last check at which a worker had finished a poll.
    polled_at: Instant,
    /// The value of [`others_cpu_time`] at the last check.
    cpu_time: Duration,
}

impl Watchdog {
    fn new(workers: Handle) -> Watchdog {
        workers.spawn(task(async {}));
        let now = Instant::now();
        Watchdog {
            workers,
            checked_at: now,
            polled_at: now,
            cpu_time: Duration::ZERO,
        }
    }

    /// Called whenever the control thread wakes up.
    fn check(&mut self) {
        if self.checked_at.elapsed() < WATCHDOG_PERIOD {
            return;
        }
        while !self.has_progressed() {
            thread::sleep(Duration::from_millis(1));
        }
        self.checked_at = Instant::now();
        self.cpu_time = others_cpu_time();
        // Give idle workers something to poll.
        self.workers.spawn(task(async {}));
    }

    /// Whether the workers have run since the last check. Unlike the latency of a task, this does
    /// not depend on the length of their queues.
    fn has_progressed(&mut self) -> bool {
        if HAS_POLLED.swap(false, Relaxed) {
            self.polled_at = Instant::now();
            return true;
        }
        others_cpu_time() > self.cpu_time + BUSY_CPU_MIN && self.polled_at.elapsed() < POLL_TIME_MAX
    }
}

/// The CPU time that the process has used on other threads than this one.
fn others_cpu_time() -> Duration {
    clock::read(ClockId::ProcessCPUTime).saturating_sub(clock::read(ClockId::ThreadCPUTime))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::task::JoinHandle;

    use super::*;

    #[test]
    #[ignore = "bounds real time; run make test SUITE=timing"]
    fn control_thread_runs_beside_busy_workers_but_not_beside_stuck_ones() {
        let workers = Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        let (threads, (tick, ticks)) = (
            Threads::start(workers.handle().clone()).unwrap(),
            mpsc::channel(),
        );
        threads.on_control(|| {
            tokio::spawn(async move {
                while tick.send(()).is_ok() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            })
        });

        // Runs `polls` polls of `work`, and returns the longest pause of the control thread
        // meanwhile.
        let longest_pause = |polls: usize, work: fn()| {
            let tasks =
                Vec::from_iter((0..polls).map(|_| workers.spawn(task(async move { work() }))));
            let mut longest = Duration::ZERO;
            while !tasks.iter().all(JoinHandle::is_finished) {
                let started = Instant::now();
                ticks.recv().unwrap();
                longest = longest.max(started.elapsed());
            }
            longest
        };

        let second = Duration::from_secs(1);
        assert!(
            longest_pause(3000, || thread::sleep(Duration::from_micros(500))) < second,
            "a long queue"
        );
        assert!(
            longest_pause(70, || thread::sleep(Duration::from_millis(30))) < second,
            "slow polls"
        );
        assert!(
            longest_pause(1, || spin(Duration::from_secs(2))) < second,
            "a long poll"
        );

        assert!(
            longest_pause(1, || thread::sleep(Duration::from_secs(2))) > second,
            "a deadlock"
        );
        assert!(
            longest_pause(1, || spin(POLL_TIME_MAX + Duration::from_secs(2))) > second,
            "an endless loop"
        );
    }

    fn spin(duration: Duration) {
        let started = Instant::now();
        while started.elapsed() < duration {
            std::hint::spin_loop();
        }
    }
}
