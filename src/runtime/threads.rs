//! The node's two runtimes. The *workers* serve clients and move data. The *control thread* runs gossip, leases
//! and liveness pings, so that client load never delays them.
//!
//! Invariant: the control thread does not run while the workers are stuck. A deadlocked node therefore looks like
//! a stopped process to its peers, and is removed like one.

use std::io;
use std::os::fd::AsFd;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::net::{TcpStream as RealStream, UdpSocket as RealSocket};
use tokio::runtime::{Builder, Handle};

use crate::{TcpStream, UdpSocket};

/// How often the control thread checks that the workers run, and how long they may take to show progress.
const WATCHDOG_PERIOD: Duration = Duration::from_millis(150);

/// Handles to the runtimes. By default, everything runs on the caller's runtime, as in a simulation.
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
        let watchdog =
            Mutex::new(Watchdog { workers: workers.clone(), checked_at: Instant::now(), progress: None });
        let runtime = Builder::new_current_thread()
            .enable_all()
            .on_thread_unpark(move || watchdog.lock().check())
            .build()?;
        let control = runtime.handle().clone();
        thread::Builder::new()
            .name("control".into())
            .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        Ok(Threads { workers: Some(workers), control: Some(control) })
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

    /// Runs `work` on a thread of its own, or at once if [`Threads::is_inline`]. It may spawn tasks.
    pub fn spawn_blocking(&self, work: impl FnOnce() + Send + 'static) {
        match &self.workers {
            Some(workers) => drop(workers.spawn_blocking(work)),
            None => work(),
        }
    }

    /// Makes the control thread poll `stream`. A socket is otherwise polled by the runtime that created it.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors. The stream is unchanged in that case.
    pub fn move_to_control(&self, stream: &mut TcpStream) -> io::Result<()> {
        #[cfg(feature = "testing")]
        let Some(stream) = stream.as_real_mut() else { return Ok(()) };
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
        let Some(socket) = socket.as_real_mut() else { return Ok(()) };
        let duplicate = socket.as_fd().try_clone_to_owned()?;
        *socket = self.on_control(|| RealSocket::from_std(duplicate.into()))?;
        Ok(())
    }
}

/// Blocks the control thread while the workers are stuck.
struct Watchdog {
    workers: Handle,
    checked_at: Instant,
    /// The value of [`Watchdog::progress`] at the last check.
    progress: Option<(u64, Duration)>,
}

impl Watchdog {
    /// Called whenever the control thread wakes up.
    fn check(&mut self) {
        if self.checked_at.elapsed() < WATCHDOG_PERIOD {
            return;
        }
        while Some(self.progress()) == self.progress {
            thread::sleep(Duration::from_millis(1));
        }
        (self.checked_at, self.progress) = (Instant::now(), Some(self.progress()));
        // Give idle workers something to make progress on.
        self.workers.spawn(async {});
    }

    /// Returns counters that a worker advances when it parks, and after every 61 tasks. Unlike the latency of
    /// a task, they do not depend on the length of the workers' queues.
    fn progress(&self) -> (u64, Duration) {
        let metrics = self.workers.metrics();
        let workers = 0..metrics.num_workers();
        let parks = workers.clone().map(|worker| metrics.worker_park_count(worker)).sum();
        (parks, workers.map(|worker| metrics.worker_total_busy_duration(worker)).sum())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn control_thread_runs_beside_busy_workers_but_not_beside_stuck_ones() {
        let workers = Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (threads, (tick, ticks)) = (Threads::start(workers.handle().clone()).unwrap(), mpsc::channel());
        threads.on_control(|| {
            tokio::spawn(async move {
                while tick.send(()).is_ok() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            })
        });
        let pauses_within =
            |ticks_max: usize| (0..ticks_max).any(|_| ticks.recv_timeout(Duration::from_secs(1)).is_err());
        // Three seconds of queued work.
        for _ in 0..3000 {
            workers.spawn(async {
                tokio::task::yield_now().await;
                thread::sleep(Duration::from_millis(1));
            });
        }
        assert!(!pauses_within(100));
        let (unblock, blocked) = mpsc::channel::<()>();
        workers.spawn(async move { blocked.recv() });
        assert!(pauses_within(500));
        drop(unblock);
        assert!(!pauses_within(10));
    }
}
