//! The simulated runtime: turmoil sockets, processes that can be paused and killed, and datagram
//! fault injection. Outside a simulation, everything here delegates to the operating system.
//!
//! turmoil simulates hosts, links and clocks, but not processes, so this module adds them. Each of
//! a node's tasks belongs to a [`Process`], and a spawned task inherits the process of its parent.
//! The test controls partitions, latency and time. Invariant: a task is polled only while its
//! process is running.

mod disk;
mod tcp;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::future::Either;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub use self::disk::{DiskFaults, SimulatedDisk};
pub use self::tcp::{TcpListener, TcpStream};

tokio::task_local! {
    /// The process that owns the currently running task.
    static CURRENT: Process;
}

/// A handle to a simulated process. Clones refer to the same process.
#[derive(Clone)]
pub struct Process(Arc<Mutex<State>>);

struct State {
    run: RunState,
    /// The wakers of the process's live tasks, by task ID.
    wakers: BTreeMap<u64, Waker>,
    tasks_started: u64,
    datagrams: DatagramFaults,
    /// Hosts that reset connections from this process.
    refusing: BTreeSet<IpAddr>,
    rng: StdRng,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RunState {
    Running,
    Stopped,
    Killed,
}

/// Faults injected into the datagrams that a process sends.
#[derive(Clone, Debug, Default)]
pub struct DatagramFaults {
    /// Probability that a datagram is dropped.
    pub loss: f64,
    /// Probability that a datagram is delivered twice.
    pub duplication: f64,
    /// Probability that one byte of a datagram is corrupted.
    pub corruption: f64,
    /// The hosts that this process cannot reach. All datagrams sent to them are dropped.
    pub unreachable: BTreeSet<IpAddr>,
}

impl Process {
    /// Creates a running process with no tasks. `seed` determines which datagrams are affected by
    /// faults.
    #[must_use]
    pub fn new(seed: u64) -> Process {
        Process(Arc::new(Mutex::new(State {
            run: RunState::Running,
            wakers: BTreeMap::new(),
            tasks_started: 0,
            datagrams: DatagramFaults::default(),
            refusing: BTreeSet::new(),
            rng: StdRng::seed_from_u64(seed),
        })))
    }

    /// Wraps `future` as a task of this process.
    pub fn run<F: Future>(&self, future: F) -> Task<F> {
        let mut state = self.0.lock();
        state.tasks_started += 1;
        let registration = Registration {
            process: self.clone(),
            id: state.tasks_started,
        };
        Task {
            registration: Some(registration),
            future: Some(Box::pin(future)),
        }
    }

    /// Pauses the process, like SIGSTOP: its clock keeps running and its socket buffers fill up.
    pub fn stop(&self) {
        self.set_run_state(RunState::Stopped);
    }

    /// Resumes the process after [`Process::stop`].
    pub fn resume(&self) {
        self.set_run_state(RunState::Running);
    }

    /// Kills the process by dropping its tasks, which closes its sockets. This takes effect the
    /// next time the simulation runs the process's host.
    pub fn kill(&self) {
        self.set_run_state(RunState::Killed);
    }

    /// Sets the faults injected into this process's outgoing datagrams.
    pub fn set_datagram_faults(&self, faults: DatagramFaults) {
        self.0.lock().datagrams = faults;
    }

    /// Sets the hosts that reject connections from this process. This simulates a firewall that
    /// answers with a TCP reset while the server behind it is still running.
    pub fn set_refusing(&self, refusing: BTreeSet<IpAddr>) {
        // Wake tasks only if `refusing` has changed. Extra wakeups reorder tasks, which stops saved
        // random seeds from reproducing their simulation runs.
        if self.0.lock().refusing != refusing {
            self.change(|state| state.refusing = refusing);
        }
    }

    fn set_run_state(&self, run: RunState) {
        self.change(|state| {
            if state.run != RunState::Killed {
                state.run = run;
            }
        });
    }

    /// Updates the state and wakes all tasks so that they observe the change.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let wakers: Vec<Waker> = {
            let mut state = self.0.lock();
            change(&mut state);
            state.wakers.values().cloned().collect()
        };
        for waker in wakers {
            waker.wake();
        }
    }

    fn is_killed(&self) -> bool {
        self.0.lock().run == RunState::Killed
    }

    fn is_refused_by(&self, host: IpAddr) -> bool {
        self.0.lock().refusing.contains(&host)
    }

    /// Returns the run state, and registers `waker` to be woken on the next state change.
    fn check(&self, task: u64, waker: &Waker) -> RunState {
        let mut state = self.0.lock();
        let known = state
            .wakers
            .get(&task)
            .is_some_and(|known| known.will_wake(waker));
        if !known {
            state.wakers.insert(task, waker.clone());
        }
        state.run
    }

    /// Applies the configured faults to `datagram` and returns the datagrams that should actually
    /// be sent.
    fn inject_faults(&self, datagram: &[u8], to: IpAddr) -> Vec<Vec<u8>> {
        let mut state = self.0.lock();
        let DatagramFaults {
            loss,
            duplication,
            corruption,
            ..
        } = state.datagrams;
        if state.datagrams.unreachable.contains(&to) || state.rng.random_bool(loss) {
            return Vec::new();
        }
        let mut sent = datagram.to_vec();
        if state.rng.random_bool(corruption) && !sent.is_empty() {
            let at = state.rng.random_range(0..sent.len());
            sent[at] ^= state.rng.random_range(1..=255_u8);
        }
        let count = if state.rng.random_bool(duplication) {
            2
        } else {
            1
        };
        vec![sent; count]
    }
}

/// A task's registration with its process, removed on drop.
struct Registration {
    process: Process,
    id: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.process.0.lock().wakers.remove(&self.id);
    }
}

/// A future that is polled only while its simulated process is running. If the process is killed,
/// the future never completes.
pub struct Task<F> {
    registration: Option<Registration>,
    future: Option<Pin<Box<F>>>,
}

/// Attaches `future` to the current simulated process.
pub(crate) fn attach<F: Future>(future: F) -> Task<F> {
    match CURRENT.try_with(Process::clone) {
        Ok(process) => process.run(future),
        Err(_) => Task {
            registration: None,
            future: Some(Box::pin(future)),
        },
    }
}

impl<F: Future> Future for Task<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.get_mut();
        let Some(future) = &mut this.future else {
            return Poll::Pending;
        };
        let Some(Registration { process, id }) = &this.registration else {
            return future.as_mut().poll(context);
        };
        match process.check(*id, context.waker()) {
            RunState::Running => {
                CURRENT.sync_scope(process.clone(), || future.as_mut().poll(context))
            }
            RunState::Stopped => Poll::Pending,
            RunState::Killed => {
                this.future = None;
                Poll::Pending
            }
        }
    }
}

/// In a simulation, panics so that the test can catch the fatal error. All simulated nodes share
/// one OS process, so a failing node must not exit. Outside a simulation, returns `panic`
/// unchanged.
pub(super) fn unwind(
    reason: &str,
    panic: Option<Box<dyn Any + Send>>,
) -> Option<Box<dyn Any + Send>> {
    match panic {
        _ if !turmoil::in_simulation() => panic,
        Some(panic) => std::panic::resume_unwind(panic),
        None => panic!("{reason}"),
    }
}

/// Resolves `host:port`.
pub(super) async fn lookup_host(name: &str) -> io::Result<impl Iterator<Item = SocketAddr>> {
    let found: Vec<SocketAddr> = if turmoil::in_simulation() {
        turmoil::net::lookup_host(name).await?.collect()
    } else {
        tokio::net::lookup_host(name).await?.collect()
    };
    Ok(found.into_iter())
}

/// A UDP socket. In a simulation, outgoing datagrams are subject to the process's
/// [`DatagramFaults`].
pub struct UdpSocket(Either<tokio::net::UdpSocket, turmoil::net::UdpSocket>);

impl UdpSocket {
    /// Binds a socket to `address`.
    ///
    /// # Errors
    /// Fails if the port is in use.
    pub async fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
        Ok(UdpSocket(if turmoil::in_simulation() {
            Either::Right(turmoil::net::UdpSocket::bind(address).await?)
        } else {
            Either::Left(tokio::net::UdpSocket::bind(address).await?)
        }))
    }

    /// Returns the real socket, or `None` if it is simulated.
    pub(crate) fn as_real_mut(&mut self) -> Option<&mut tokio::net::UdpSocket> {
        if let Either::Left(socket) = &mut self.0 {
            Some(socket)
        } else {
            None
        }
    }

    /// Waits until the socket is readable.
    ///
    /// # Errors
    /// Returns any I/O error from the socket.
    pub async fn readable(&self) -> io::Result<()> {
        match &self.0 {
            Either::Left(socket) => socket.readable().await,
            Either::Right(socket) => socket.readable().await,
        }
    }

    /// Receives a datagram without waiting.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no datagram is available.
    pub fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        match &self.0 {
            Either::Left(socket) => socket.try_recv_from(buffer),
            Either::Right(socket) => socket.try_recv_from(buffer),
        }
    }

    /// Sends a datagram without waiting.
    ///
    /// # Errors
    /// Fails if the host does not exist.
    pub fn try_send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<usize> {
        let socket = match &self.0 {
            Either::Left(socket) => return socket.try_send_to(datagram, to),
            Either::Right(socket) => socket,
        };
        let sent = CURRENT
            .try_with(|process| process.inject_faults(datagram, to.ip()))
            .unwrap_or_else(|_| vec![datagram.to_vec()]);
        for packet in sent {
            socket.try_send_to(&packet, to)?;
        }
        Ok(datagram.len())
    }
}
