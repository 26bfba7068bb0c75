//! One process: what it writes, in memory, signals, its end, and what it takes of the processors.
//!
//! Invariant: a process does not outlive its handle, not even one that is stopped.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};
use serde_json::Value;

/// For steps that the tests have to wait for but say nothing about.
pub const PATIENCE: Duration = Duration::from_secs(20);

/// Whether `condition` came true in time. Asked often, so that a deadline means what it says.
pub fn poll(patience: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    loop {
        if condition() {
            return true;
        }
        if started.elapsed() > patience {
            return false;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The binary under test: the one that `TEST_BINARY` names, or that cargo has built beside the test. The variable cannot begin with
/// `SHOAL_`, as nodes refuse such variables that they do not know.
pub fn binary() -> String {
    // Not by `current_exe`, which needs /proc: a test hides it.
    let test = PathBuf::from(std::env::args_os().next().expect("the test has a path"));
    // The test is in target/PROFILE/deps.
    let built = || test.with_file_name("../shoal");
    let path = std::env::var_os("TEST_BINARY").map_or_else(built, PathBuf::from);
    let found = path.canonicalize().unwrap_or_else(|error| {
        panic!("{}: {error}; build the package shoal, or name a binary in TEST_BINARY", path.display())
    });
    found.into_os_string().into_string().expect("a path in UTF-8")
}

/// A running process, or one that has ended.
pub struct Process {
    child: Child,
    output: Log,
    log: Log,
}

impl Process {
    pub fn spawn<S: AsRef<std::ffi::OsStr>>(arguments: impl IntoIterator<Item = S>) -> Process {
        Process::spawn_with(&[], arguments)
    }

    /// The same, with these variables.
    pub fn spawn_with<S: AsRef<std::ffi::OsStr>>(
        variables: &[(&str, &str)],
        arguments: impl IntoIterator<Item = S>,
    ) -> Process {
        let mut command = Command::new(binary());
        command.args(arguments).envs(variables.iter().copied());
        Process::of(command.stdout(Stdio::piped()).stderr(Stdio::piped()))
    }

    /// Starts what `command` says; its output and log are followed where they are piped.
    pub fn of(command: &mut Command) -> Process {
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

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("the process is there to be signalled");
    }

    /// Kills it, unless it has ended by itself.
    pub fn kill(&mut self) {
        // Fails when it has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be waited for")
    }

    /// Waits for its end, and for everything it wrote.
    pub fn wait(&mut self, patience: Duration) -> ExitStatus {
        let ended = poll(patience, || {
            self.exit_status().is_some() && self.log.has_ended() && self.output.has_ended()
        });
        assert!(ended, "the process still runs after {patience:?}; its log ends\n{}", self.log.tail(20));
        self.exit_status().expect("it has ended")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The lines that a process has written so far.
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

    fn has_ended(&self) -> bool {
        self.0.lock().1
    }

    pub fn text(&self) -> String {
        self.tail(usize::MAX)
    }

    /// Whether it says that, now or soon: a thread of its own writes the log, so that a line may come after an answer.
    pub fn says(&self, text: &str) -> bool {
        poll(PATIENCE, || self.text().contains(text))
    }

    pub fn tail(&self, lines: usize) -> String {
        let log = self.0.lock();
        log.0[log.0.len().saturating_sub(lines)..].join("\n")
    }

    /// Where a node says that it listens.
    pub fn address(&self) -> Option<SocketAddr> {
        self.with_message("the node starts").first()?["address"].as_str()?.parse().ok()
    }

    /// The only line with this message, which may come after an answer.
    #[track_caller]
    pub fn only(&self, message: &str) -> Value {
        let is_there = || !self.with_message(message).is_empty();
        assert!(poll(PATIENCE, is_there), "{message:?} is missing in\n{}", self.tail(20));
        let mut lines = self.with_message(message);
        assert_eq!(lines.len(), 1, "{lines:?}");
        lines.remove(0)
    }

    /// The lines so far that are JSON with this message.
    pub fn with_message(&self, message: &str) -> Vec<Value> {
        let log = self.0.lock();
        let parsed = log.0.iter().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        parsed.filter(|line| line["message"] == message).collect()
    }
}

/// What `getconf CLK_TCK` says on every Linux: the unit of `/proc/<pid>/stat`.
const TICKS_PER_SECOND: f64 = 100.0;

/// User and system time of all threads of these processes.
pub fn cpu_seconds(pids: &[u32]) -> f64 {
    let ticks = |pid: &u32| -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process is there");
        // The name, in parentheses, may hold anything: count the fields after it.
        let behind = stat.rsplit(") ").next().unwrap_or_default();
        behind.split(' ').skip(11).take(2).map(|ticks| ticks.parse::<u64>().expect("a number")).sum()
    };
    pids.iter().map(ticks).sum::<u64>() as f64 / TICKS_PER_SECOND
}

/// How a command came out.
pub struct Ended {
    pub code: i32,
    pub output: String,
    pub errors: String,
}

/// Runs `shoal` to its end.
pub fn run(arguments: &[&str]) -> Ended {
    let mut process = Process::spawn(arguments);
    let code = process.wait(PATIENCE).code().expect("no signal ends it");
    Ended { code, output: process.output.text(), errors: process.log.text() }
}

/// A figure of a process in `/proc`: `VmRSS:` is its resident memory, and `VmHWM:` the most that it ever had.
pub fn status_bytes(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("a figure");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") << 10
}

/// A redis without persistence, to compare with. `None` if it is not installed.
pub fn start_redis() -> Option<(Process, SocketAddr)> {
    Command::new("redis-server").arg("--version").output().ok()?;
    let address = SocketAddr::from(([127, 0, 0, 1], 16_379));
    let flags = [
        "--bind",
        "127.0.0.1",
        "--save",
        "",
        "--logfile",
        "/dev/null",
        "--port",
        &address.port().to_string(),
    ];
    let redis = Process::of(Command::new("redis-server").args(flags));
    assert!(poll(PATIENCE, || crate::http::connect(address).is_ok()), "redis does not listen at {address}");
    Some((redis, address))
}
