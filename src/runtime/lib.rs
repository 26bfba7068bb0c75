//! The node's interface to the operating system: sockets, clocks, files and task spawning.
//!
//! Other modules get their sockets from here, read the time from an injected [`NodeClock`], and
//! start tasks with [`spawn`] or [`task`]. This lets an unmodified node run on a simulated network
//! and clock, where it can be paused or killed like a process. With the `testing` feature, the
//! network is selected at run time: simulated sockets inside a simulation, and real ones otherwise.

#![forbid(unsafe_code)]

mod clock;
mod disk;
mod memory;
mod quota;
mod resource_limits;
#[cfg(feature = "testing")]
mod simulated;
mod stall;
mod standby;
mod threads;

use std::any::Any;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::timeout;

#[cfg(not(feature = "testing"))]
use tokio::net::lookup_host;
#[cfg(not(feature = "testing"))]
pub use tokio::net::{TcpListener, TcpStream, UdpSocket};

pub use self::clock::{NodeClock, Now, WallClock, timestamp};
pub use self::disk::{Directory, DirectoryError, Disk, DiskCall};
pub use self::memory::{
    Account, AccountRules, BudgetExhausted, MemoryBudget, MemoryPermit, Overdraft,
    SMALL_VALUE_BYTES, with_reservation,
};
pub use self::quota::TimeQuota;
pub use self::resource_limits::{AvailableMemory, open_files_max};
#[cfg(feature = "testing")]
use self::simulated::lookup_host;
#[cfg(feature = "testing")]
pub use self::simulated::{
    DatagramFaults, DiskFaults, Process, SimulatedDisk, Task, TcpListener, TcpStream, UdpSocket,
};
pub use self::stall::{StallDetector, stalled_for};
pub use self::standby::Standby;
pub use self::threads::Threads;

/// Timeout for DNS resolution.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Exit code used when a critical task panics or returns. It matches Rust's exit code for a panic.
const PANIC_EXIT_CODE: i32 = 101;

/// Spawns a task, like `tokio::spawn`. In a simulation, the task is paused and killed together with
/// the node that spawned it.
pub fn spawn<F>(future: F) -> tokio::task::JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    tokio::spawn(task(future))
}

/// Runs `future` on the current task, but moves it to a task of its own if the caller stops
/// waiting. The work therefore completes as if it had been spawned, without the cost of spawning in
/// the common case.
pub fn run_to_completion<F>(future: F) -> impl Future<Output = F::Output> + Send
where
    F: Future<Output: Send> + Send + 'static,
{
    struct Unfinished<F: Future<Output: Send> + Send + 'static>(Option<Pin<Box<F>>>);

    impl<F: Future<Output: Send> + Send + 'static> Future for Unfinished<F> {
        type Output = F::Output;

        fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
            // Take the future while polling it, so that it is not resumed after a panic.
            let mut future = self
                .0
                .take()
                .expect("future should not be polled after completion");
            let polled = future.as_mut().poll(context);
            self.0 = polled.is_pending().then_some(future);
            polled
        }
    }

    impl<F: Future<Output: Send> + Send + 'static> Drop for Unfinished<F> {
        fn drop(&mut self) {
            if let Some(future) = self.0.take()
                && let Ok(runtime) = Handle::try_current()
            {
                runtime.spawn(future);
            }
        }
    }

    // Boxed at once, so that the callers' futures hold only a pointer and are cheap to move.
    Unfinished(Some(Box::pin(task(future))))
}

/// Runs CPU-bound work that may take several milliseconds. On a multi-threaded runtime, the current
/// worker's other tasks are moved to another thread so that they are not blocked.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Spawns a [`critical`] task.
pub fn spawn_critical<F>(what: &'static str, future: F) -> tokio::task::JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    spawn(critical(what, future))
}

/// Runs a critical task. If the task panics, the process logs the panic and exits, so that a broken
/// node does not keep running and look healthy to its peers.
pub async fn critical<F: Future>(what: &'static str, future: F) -> F::Output {
    let result = AssertUnwindSafe(future).catch_unwind().await;
    result.unwrap_or_else(|panic| {
        exit_process(
            &format!("critical task {what:?} panicked; exiting"),
            Some(panic),
        )
    })
}

/// Runs a [`critical`] task that must never finish. The process exits if the task returns,
/// unless it has been aborted.
pub async fn critical_forever(what: &'static str, future: impl Future<Output = ()>) {
    critical(what, future).await;
    // When a node's tasks are aborted, one that is running can first see the others end.
    tokio::task::yield_now().await;
    exit_process(
        &format!("critical task {what:?} returned unexpectedly; exiting"),
        None,
    )
}

fn exit_process(reason: &str, panic: Option<Box<dyn Any + Send>>) -> ! {
    #[cfg(feature = "testing")]
    let panic = simulated::unwind(reason, panic);
    drop(panic);
    // Catch any panic from the logger, so that the process always exits.
    let _ = std::panic::catch_unwind(|| shoal_telemetry::log_fatal(reason));
    std::process::exit(PANIC_EXIT_CODE)
}

/// Makes the kernel close the connection if the peer is unreachable for longer than `within`, using
/// TCP keepalive and `TCP_USER_TIMEOUT`. Without these options, the kernel keeps retransmitting for
/// about 15 minutes, at intervals of up to two minutes. See tcp(7).
///
/// # Errors
/// Fails if the connection is already closed.
pub fn set_dead_peer_timeout(stream: &TcpStream, within: Duration) -> io::Result<()> {
    use rustix::net::sockopt;
    // Skip simulated connections. They have no retransmission backoff, so they recover as soon as a
    // partition heals and do not need to be closed.
    #[cfg(feature = "testing")]
    let Some(stream) = stream.as_real() else {
        return Ok(());
    };
    sockopt::set_socket_keepalive(stream, true)?;
    // Start keepalive probes halfway through the timeout, so that several can be sent before it
    // expires.
    sockopt::set_tcp_keepidle(stream, within / 2)?;
    sockopt::set_tcp_keepintvl(stream, (within / 8).max(Duration::from_secs(1)))?;
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, within.as_millis() as u32)?;
    Ok(())
}

/// Returns the local address and the file descriptor of a connection, or `None` if it is simulated
/// or closed.
#[must_use]
pub fn local_socket(stream: &TcpStream) -> Option<(SocketAddr, i32)> {
    #[cfg(feature = "testing")]
    let stream = stream.as_real()?;
    Some((
        stream.local_addr().ok()?,
        std::os::fd::AsRawFd::as_raw_fd(stream),
    ))
}

/// Returns the local and the remote address of a connection. IPv4 addresses are in their plain form.
///
/// # Errors
/// Fails if the connection has been reset.
pub fn socket_addresses(stream: &TcpStream) -> io::Result<(SocketAddr, SocketAddr)> {
    #[cfg(feature = "testing")]
    let (here, there) = stream.addresses()?;
    #[cfg(not(feature = "testing"))]
    let (here, there) = (stream.local_addr()?, stream.peer_addr()?);
    let plain = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    Ok((plain(here), plain(there)))
}

/// Sets whether closing the connection resets it instead of sending a FIN, also if the kernel closes
/// it at the end of the process. See `SO_LINGER` in socket(7).
///
/// # Errors
/// Fails if the connection is already closed.
pub fn set_reset_on_close(stream: &TcpStream, resets: bool) -> io::Result<()> {
    #[cfg(feature = "testing")]
    let Some(stream) = stream.as_real() else {
        return stream.simulate_reset_on_close(resets);
    };
    let linger = resets.then_some(Duration::ZERO);
    Ok(rustix::net::sockopt::set_socket_linger(stream, linger)?)
}

/// Stops the kernel from growing the receive buffer to hold more than about `bytes` bytes.
///
/// # Errors
/// Fails if the connection is already closed.
pub fn set_receive_buffer(stream: &TcpStream, bytes: usize) -> io::Result<()> {
    #[cfg(feature = "testing")]
    let Some(stream) = stream.as_real() else {
        return Ok(());
    };
    Ok(rustix::net::sockopt::set_socket_recv_buffer_size(
        stream, bytes,
    )?)
}

/// Sets how many connections may wait to be accepted. The kernel caps `backlog` at
/// `net.core.somaxconn`.
///
/// # Errors
/// Returns the error of listen(2).
pub fn set_backlog(listener: &TcpListener, backlog: usize) -> io::Result<()> {
    #[cfg(feature = "testing")]
    let Some(listener) = listener.as_real() else {
        return Ok(());
    };
    Ok(rustix::net::listen(
        listener,
        backlog.try_into().unwrap_or(i32::MAX),
    )?)
}

/// Peeks at the first byte without consuming it. Returns `None` if the peer closes the connection
/// without sending any data.
///
/// # Errors
/// Fails on a connection error.
pub async fn peek_first_byte(stream: &mut TcpStream) -> io::Result<Option<u8>> {
    let mut first = [0];
    Ok((stream.peek(&mut first).await? == 1).then_some(first[0]))
}

/// Returns cryptographically secure random bytes.
#[must_use]
pub fn random_bytes<const N: usize>() -> [u8; N] {
    rand::random()
}

/// Resolves `host:port` to all of the host's addresses.
///
/// # Errors
/// Fails if the name does not resolve, or if the lookup times out after five seconds. A timeout can
/// mean that the resolver is unresponsive or that the lookup thread could not be spawned.
pub async fn resolve(name: &str) -> io::Result<Vec<SocketAddr>> {
    let lookup = timeout(RESOLVE_TIMEOUT, lookup_host(name)).await;
    let timed_out = || {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("DNS lookup timed out after {} s", RESOLVE_TIMEOUT.as_secs()),
        )
    };
    Ok(lookup.map_err(|_| timed_out())??.collect())
}

/// Returns the key used to track per-address limits for `address`. Public IPv6 addresses are
/// grouped by /64 prefix, because an ISP usually assigns a whole /64 to one customer. Private
/// addresses are not grouped, because many machines on a private network share a /64.
#[must_use]
pub fn limit_key(address: IpAddr) -> IpAddr {
    prefix(address, 4)
}

/// Returns the network prefix of a public IPv6 address. `segments` is the prefix length in 16-bit
/// groups, and the remaining groups are set to zero. Other addresses are not truncated.
#[must_use]
pub fn prefix(address: IpAddr, segments: usize) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6)
            if !(v6.is_loopback() || v6.is_unique_local() || v6.is_unicast_link_local()) =>
        {
            let mut kept = v6.segments();
            kept[segments..].fill(0);
            IpAddr::V6(kept.into())
        }
        other => other,
    }
}

/// Lets the watchdog see the progress of `future`, and lets a simulation pause and kill it together
/// with its node. Call it on every future that is spawned on a `JoinSet`; [`spawn`] calls it
/// automatically.
pub fn task<F: Future>(future: F) -> impl Future<Output = F::Output> {
    #[cfg(feature = "testing")]
    let future = simulated::attach(future);
    threads::Watched { future }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::process::{Command, Stdio};

    use super::*;

    const CHILD: &str = "SHOAL_TEST_ENDS";

    async fn panics() {
        panic!("out of order")
    }

    /// The entry point of the child process. Starts only the logger and one critical task.
    fn run_child(mode: &str) {
        let logs = shoal_telemetry::Logs::start().expect("log thread should start");
        let id = shoal_types::NodeId::parse("n1").expect("node ID should be valid");
        let off = "off".parse().expect("log filter should be valid");
        logs.init(Some(shoal_telemetry::LogFormat::Json), &off, &id)
            .expect("logging should not be initialized yet");
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()
            .expect("runtime should start");
        runtime.block_on(async {
            match mode {
                "panics" => drop(spawn_critical("gossip", panics())),
                "panics, endless" => drop(spawn(critical_forever("gossip", panics()))),
                _ => drop(spawn(critical_forever("gossip", async {}))),
            }
            std::future::pending::<()>().await;
        });
    }

    /// Builds a command that runs the named test in a child process, where it can exit without
    /// terminating the test runner.
    fn child(test: &str, mode: &str) -> Command {
        let mut command =
            Command::new(std::env::current_exe().expect("test binary path should be available"));
        command
            .args(["--exact", &format!("tests::{test}"), "--nocapture"])
            .env(CHILD, mode);
        command
    }

    #[test]
    fn critical_task_failure_is_logged_and_exits_process() {
        if let Ok(mode) = std::env::var(CHILD) {
            return run_child(&mode);
        }

        let name = "critical_task_failure_is_logged_and_exits_process";
        for (mode, expected) in [
            ("panics", "panicked: out of order"),
            ("panics, endless", "panicked; exiting"),
            ("returns", "returned unexpectedly; exiting"),
        ] {
            let child = child(name, mode).output().unwrap();
            assert_eq!(child.status.code(), Some(PANIC_EXIT_CODE), "{mode}");

            let log = String::from_utf8(child.stderr).unwrap();
            let lines: Vec<serde_json::Value> = log
                .lines()
                .map(|line| serde_json::from_str(line).expect(line))
                .collect();
            assert!(
                lines
                    .iter()
                    .any(|line| line["message"].as_str().unwrap().contains(expected)),
                "{log}"
            );
        }
    }

    #[tokio::test]
    async fn critical_task_that_is_aborted_while_it_runs_may_return() {
        let (sender, receiver) = tokio::sync::oneshot::channel::<tokio::task::AbortHandle>();
        let aborts_itself = async { receiver.await.unwrap().abort() };
        let task = spawn(critical_forever("gossip", aborts_itself));
        sender.send(task.abort_handle()).unwrap();
        assert!(task.await.unwrap_err().is_cancelled());
    }

    #[test]
    fn critical_task_failure_exits_even_if_logging_fails() {
        if let Ok(mode) = std::env::var(CHILD) {
            return run_child(&mode);
        }

        let name = "critical_task_failure_exits_even_if_logging_fails";
        let full = || {
            std::fs::File::options()
                .write(true)
                .open("/dev/full")
                .unwrap()
        };

        for mode in ["panics", "returns"] {
            let (reader, writer) = io::pipe().unwrap();
            drop(reader);
            let (stalled, mut stuck) = io::pipe().unwrap();
            let other = stuck.try_clone().unwrap();
            std::thread::spawn(move || while stuck.write_all(&[b'\n'; 4096]).is_ok() {});

            for log in [Stdio::from(full()), writer.into(), other.into()] {
                let mut child = child(name, mode)
                    .stdout(Stdio::null())
                    .stderr(log)
                    .spawn()
                    .unwrap();
                let status = (0..500).find_map(|_| {
                    std::thread::sleep(Duration::from_millis(20));
                    child.try_wait().unwrap()
                });

                // Ignore the result, because the child has normally exited by now.
                let _ = child.kill();
                assert_eq!(
                    status.and_then(|status| status.code()),
                    Some(PANIC_EXIT_CODE),
                    "{mode}"
                );
            }
            drop(stalled);
        }
    }
}
