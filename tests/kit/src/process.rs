//! Child process helpers: output capture, signals, exit status and resource usage.
//!
//! Invariant: a process is killed when its handle is dropped, even if it is paused.

use std::cell::Cell;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
pub use rustix::process::Signal;
use rustix::process::{Pid, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::Value;

/// The default timeout for waits in tests that do not check timing.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

thread_local! {
    /// The number of slots in the processes that this thread starts, unless `TEST_SLOTS` is set.
    /// Release builds always have all 16384. Electing that many would take most of the CPU time of
    /// a test with debug builds.
    static SLOTS: Cell<u16> = const { Cell::new(512) };
}

/// Gives this test's nodes all slots, because it depends on slot numbers or on the cost of
/// starting them.
pub fn use_all_slots() {
    SLOTS.set(16384);
}

/// Polls `condition` every 10 ms and returns whether it became true within `timeout`.
pub fn poll(timeout: Duration, condition: impl FnMut() -> bool) -> bool {
    poll_every(Duration::from_millis(10), timeout, condition)
}

/// Like `poll`, with a longer `pause` for a condition that would take CPU time from the nodes for
/// which it waits.
pub fn poll_every(pause: Duration, timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    loop {
        if condition() {
            return true;
        }
        if started.elapsed() > timeout {
            return false;
        }
        std::thread::sleep(pause);
    }
}

/// Returns the path of the binary under test. This is the value of the `TEST_BINARY` environment
/// variable if it is set, or else the `shoal` binary that cargo built. The variable is not prefixed
/// with `SHOAL_`, because nodes reject unknown `SHOAL_*` variables.
pub fn binary() -> String {
    let path = std::env::var_os("TEST_BINARY")
        .or_else(|| std::env::var_os("CARGO_BIN_EXE_shoal"))
        .map(PathBuf::from)
        .expect("TEST_BINARY should be set outside the integration tests of shoal-cache");
    let found = path.canonicalize().unwrap_or_else(|error| {
        panic!(
            "{}: {error}; build the shoal package or set TEST_BINARY",
            path.display()
        )
    });
    found
        .into_string()
        .expect("binary path should be valid UTF-8")
}

/// A child process, which may have exited.
pub struct Process {
    child: Child,
    output: Log,
    log: Log,
}

impl Process {
    pub fn spawn<S: AsRef<std::ffi::OsStr>>(arguments: impl IntoIterator<Item = S>) -> Process {
        Process::spawn_with(&[], arguments)
    }

    /// Like `spawn`, but with additional environment variables.
    pub fn spawn_with<S: AsRef<std::ffi::OsStr>>(
        variables: &[(&str, &str)],
        arguments: impl IntoIterator<Item = S>,
    ) -> Process {
        let mut command = Command::new(binary());
        command.args(arguments).envs(variables.iter().copied());
        Process::of(command.stdout(Stdio::piped()).stderr(Stdio::piped()))
    }

    /// Spawns `command` and captures its stdout and stderr if they are piped.
    pub fn of(command: &mut Command) -> Process {
        if std::env::var_os("TEST_SLOTS").is_none() {
            command.env("TEST_SLOTS", SLOTS.get().to_string());
        }
        let mut child = command
            .stdin(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}", command.get_program().display()));
        let (output, log) = (Log::default(), Log::default());
        output.follow(child.stdout.take());
        log.follow(child.stderr.take());
        Process { child, output, log }
    }

    pub fn output(&self) -> &Log {
        &self.output
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal. After `STOP`, waits until all threads have stopped: on a busy machine, some
    /// can still answer a request.
    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).expect("process should exist to receive the signal");
        if signal == Signal::STOP {
            let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(pid), options).expect("process should stop");
        }
    }

    /// Kills the process unless it has already exited.
    pub fn kill(&mut self) {
        // Ignore the error: `kill` can fail if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child
            .try_wait()
            .expect("polling the child process should succeed")
    }

    /// Waits for the process to exit and for all of its output to be read.
    pub fn wait(&mut self, timeout: Duration) -> ExitStatus {
        let exited = poll(timeout, || {
            self.exit_status().is_some() && self.log.is_closed() && self.output.is_closed()
        });
        assert!(
            exited,
            "process still running after {timeout:?}; last log lines:\n{}",
            self.log.tail(20)
        );
        self.exit_status().expect("process should have exited")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The lines that a process has written to one output stream so far, and whether that stream is
/// closed.
#[derive(Clone, Default)]
pub struct Log(Arc<Mutex<(Vec<String>, bool)>>);

impl Log {
    fn follow(&self, stream: Option<impl std::io::Read + Send + 'static>) {
        let log = self.clone();
        let Some(stream) = stream else {
            log.0.lock().1 = true;
            return;
        };
        std::thread::spawn(move || {
            for line in BufReader::new(stream).lines().map_while(Result::ok) {
                log.0.lock().0.push(line);
            }
            log.0.lock().1 = true;
        });
    }

    fn is_closed(&self) -> bool {
        self.0.lock().1
    }

    pub fn text(&self) -> String {
        self.tail(usize::MAX)
    }

    /// Waits for the log to contain `text`, and returns `false` on timeout. Nodes log
    /// asynchronously, so a request's log line may be written after the response is sent.
    pub fn wait_for(&self, text: &str) -> bool {
        poll(WAIT_TIMEOUT, || self.text().contains(text))
    }

    pub fn tail(&self, lines: usize) -> String {
        let log = self.0.lock();
        log.0[log.0.len().saturating_sub(lines)..].join("\n")
    }

    /// Returns the listen address from the node's startup log line.
    pub fn address(&self) -> Option<SocketAddr> {
        self.with_message("starting node").first()?["address"]
            .as_str()?
            .parse()
            .ok()
    }

    /// Waits for a log line with this message, asserts that there is exactly one, and returns it.
    #[track_caller]
    pub fn only(&self, message: &str) -> Value {
        let is_there = || !self.with_message(message).is_empty();
        assert!(
            poll(WAIT_TIMEOUT, is_there),
            "{message:?} not found in log:\n{}",
            self.tail(20)
        );
        let mut lines = self.with_message(message);
        assert_eq!(lines.len(), 1, "{lines:?}");
        lines.remove(0)
    }

    /// Returns the JSON log lines whose message is `message`, without waiting for more output.
    pub fn with_message(&self, message: &str) -> Vec<Value> {
        let log = self.0.lock();
        let parsed = log
            .0
            .iter()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        parsed.filter(|line| line["message"] == message).collect()
    }
}

/// The number of clock ticks per second, used to convert the CPU times in `/proc/<pid>/stat`.
/// `getconf CLK_TCK` is 100 on all Linux systems.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the total user and system CPU time of these processes in seconds.
pub fn cpu_seconds(pids: &[u32]) -> f64 {
    let ticks = |pid: &u32| -> u64 {
        let stat =
            std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("process should exist");
        // The process name is in parentheses and can contain any character, so count fields from
        // the closing parenthesis.
        let fields = stat.rsplit(") ").next().unwrap_or_default();
        fields
            .split(' ')
            .skip(11)
            .take(2)
            .map(|ticks| ticks.parse::<u64>().expect("CPU time should be an integer"))
            .sum()
    };
    pids.iter().map(ticks).sum::<u64>() as f64 / TICKS_PER_SECOND
}

/// The exit code and output of a finished command.
pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

/// Runs `shoal` to completion.
pub fn run(arguments: &[&str]) -> CommandOutput {
    let mut process = Process::spawn(arguments);
    let code = process
        .wait(WAIT_TIMEOUT)
        .code()
        .expect("process should not be killed by a signal");
    CommandOutput {
        code,
        stdout: process.output.text(),
        stderr: process.log.text(),
    }
}

/// Reads the field `name` from `/proc/<pid>/status` and returns its value in bytes. Examples are
/// `VmRSS:` (resident memory) and `VmHWM:` (peak resident memory).
pub fn status_bytes(pid: u32, name: &str) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{pid}/status")).expect("process should exist");
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .expect("status field should exist");
    line.trim()
        .trim_end_matches(" kB")
        .parse::<u64>()
        .expect("status field should be an integer")
        << 10
}

/// Returns the environment variables that let `faketime` set a process's wall clock.
pub fn faketime_variables() -> Vec<String> {
    let output = Command::new("faketime")
        .args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"])
        .output()
        .expect("faketime should be installed (Debian package faketime)");
    let [library, error] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "faketime: {error}");

    vec![
        format!("LD_PRELOAD={}", library.trim()),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".into(),
    ]
}
