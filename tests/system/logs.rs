//! Tests that logging failures (a full disk, a closed pipe or a stalled reader) do not affect
//! normal operation, and that clients cannot forge lines.

use std::fs::File;
use std::io::{PipeReader, PipeWriter, Read, Write, pipe};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use shoal_kit::resp::{Client, encode};

use crate::cluster::Cluster;
use crate::files::TempDir;
use crate::needs::Need::Tool;
use crate::needs::skip_if_missing;
use crate::node::{Node, cluster_name};
use crate::ports::unused_address;
use crate::process::{Process, Signal, WAIT_TIMEOUT, binary, poll, run};
use crate::timing::{Timing, with_timing};

const DROPPED_LINES: &str = "shoal_log_lines_dropped_total";
/// Flags for the most verbose logging.
const VERBOSE: [&str; 3] = ["--log", "trace", "--access-log"];
/// The maximum time that a graceful shutdown may take, even if log writes are blocked.
const EXIT_TIMEOUT: Duration = Duration::from_secs(6);

/// A reason why the log cannot be written.
#[derive(Clone, Copy, Debug)]
enum LogFault {
    FullDisk,
    ReaderGone,
    ReaderStalled,
}

/// Returns a stderr handle on which writes fail or block, depending on `fault`. For
/// `ReaderStalled`, also returns the read end of the pipe, which the caller must keep open.
fn faulty_stderr(fault: LogFault) -> (Stdio, Option<PipeReader>) {
    match fault {
        LogFault::FullDisk => (
            File::options()
                .write(true)
                .open("/dev/full")
                .expect("/dev/full should be writable")
                .into(),
            None,
        ),
        LogFault::ReaderGone => {
            let (reader, writer) = pipe().expect("pipe should be created");
            drop(reader);
            (writer.into(), None)
        }
        LogFault::ReaderStalled => {
            let (reader, writer) = pipe().expect("pipe should be created");
            fill(&writer);
            (writer.into(), Some(reader))
        }
    }
}

/// Keeps a pipe full until its reader is dropped.
fn fill(pipe: &PipeWriter) {
    let mut pipe = pipe.try_clone().expect("pipe should be cloned");
    std::thread::spawn(move || while pipe.write_all(&[b'\n'; 4096]).is_ok() {});
    // Give the thread time to fill the pipe. A fixed sleep is enough, because the tests also work
    // with a nearly full pipe.
    std::thread::sleep(Duration::from_millis(50));
}

fn start_with_log_fault(
    cluster: &mut Cluster,
    fault: LogFault,
    flags: &[&str],
) -> Option<PipeReader> {
    let (log, reader) = faulty_stderr(fault);
    let id = format!("n{}", cluster.running().count() + 1);
    let seed = cluster
        .running()
        .next()
        .map(|node| node.address.to_string());
    let join = seed.as_deref().map_or(vec![], |seed| vec!["--join", seed]);
    cluster.adopt(Node::start_logging_to(
        log,
        &id,
        unused_address(),
        &[flags, &join].concat(),
    ));
    reader
}

with_timing!(nodes_keep_working_when_logs_are_unwritable);
fn nodes_keep_working_when_logs_are_unwritable(timing: Timing) {
    const HEALTHY: usize = 1;
    const KEYS: usize = 60;
    let mut cluster = Cluster::start(HEALTHY);
    let faults = [
        LogFault::FullDisk,
        LogFault::ReaderGone,
        LogFault::ReaderStalled,
    ];
    let _reader = faults.map(|fault| start_with_log_fault(&mut cluster, fault, &VERBOSE));
    let faulty_nodes = HEALTHY + 1..=HEALTHY + faults.len();
    cluster.wait_until("all nodes agree on the membership", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });

    for index in 0..KEYS {
        cluster[1 + index % 4].put(&format!("key-{index}"), "value");
    }

    let late = cluster.add(&[]);
    cluster.wait_until("the new node joins", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });
    cluster.kill(late);
    cluster.wait_until("the survivors declare the node dead", WAIT_TIMEOUT, || {
        let alive = ["n1", "n2", "n3", "n4"].map(|id| (id, "healthy"));
        cluster.agrees_on(&[&alive[..], &[("n5", "unhealthy")]].concat())
    });

    for node in cluster.running() {
        for index in 0..KEYS {
            assert_eq!(
                node.value(&format!("key-{index}")).as_deref(),
                Some("value"),
                "at {}",
                node.id
            );
        }
    }

    let long_key = "k".repeat(900);
    for number in faulty_nodes.clone() {
        cluster.wait_until("the node counts dropped log lines", WAIT_TIMEOUT, || {
            for _ in 0..100 {
                cluster[number].put(&long_key, "value");
            }
            cluster[number].metric(DROPPED_LINES) > 0
        });
    }

    for number in faulty_nodes {
        cluster.request_shutdown(number);
        let node = cluster.node(number);
        node.set_running(false);
        assert_eq!(
            node.process().wait(timing.timeout(EXIT_TIMEOUT)).code(),
            Some(0),
            "{:?}",
            faults[number - HEALTHY - 1]
        );
    }

    for index in 0..KEYS {
        assert_eq!(
            cluster[HEALTHY].value(&format!("key-{index}")).as_deref(),
            Some("value")
        );
    }
}

#[test]
fn dropped_log_lines_are_reported_when_the_reader_resumes() {
    let mut cluster = Cluster::default();
    let (mut reader, writer) = pipe().expect("pipe should be created");
    cluster.adopt(Node::start_logging_to(
        writer,
        "n1",
        unused_address(),
        &["--access-log"],
    ));

    let key = "k".repeat(900);
    let mut requests = 0;
    cluster.wait_until("log lines are dropped", WAIT_TIMEOUT, || {
        for _ in 0..100 {
            cluster[1].put(&key, "value");
        }
        requests += 100;
        cluster[1].metric(DROPPED_LINES) > 0
    });

    // Add a node, so that n1 has something to log besides requests. n1 must write those log lines
    // even while it is dropping access log lines.
    let other = cluster.add(&[]);
    cluster.wait_until("the new node joins", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });

    let dropped = cluster[1].metric(DROPPED_LINES);
    let reading = std::thread::spawn(move || {
        let mut text = String::new();
        reader
            .read_to_string(&mut text)
            .expect("log should be UTF-8");
        text
    });

    // Let the reader catch up before stopping the node, so that the shutdown lines are not dropped.
    std::thread::sleep(Duration::from_millis(500));
    assert!(cluster.terminate(1).success());

    let text = reading.join().expect("log reader should not panic");
    let parsed = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}")));
    let lines: Vec<Value> = parsed.collect();
    let with = |message: &str| {
        lines
            .iter()
            .filter(|line| line["message"] == message)
            .collect::<Vec<_>>()
    };

    assert_eq!(
        with("request").len() as u64 + dropped,
        requests,
        "every line should be written or counted as dropped"
    );

    let warnings = with("log lines dropped");
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert_eq!(
        (&warnings[0]["lines"], &warnings[0]["level"]),
        (&dropped.into(), &"WARN".into())
    );
    assert_eq!(with("stopped").len(), 1, "shutdown lines should be flushed");
    assert_eq!(
        with("member up").len(),
        1,
        "{}",
        cluster[other].log().tail(5)
    );
}

with_timing!(startup_failure_sets_exit_code_even_if_log_is_unwritable);
fn startup_failure_sets_exit_code_even_if_log_is_unwritable(timing: Timing) {
    let cluster = Cluster::start(1);
    let taken = cluster[1].address.to_string();
    for fault in [
        LogFault::FullDisk,
        LogFault::ReaderGone,
        LogFault::ReaderStalled,
    ] {
        let free = unused_address().to_string();
        let name = cluster_name();
        let other = [
            "node",
            "--id",
            "n1",
            "--listen",
            &*free,
            "--join",
            &*taken,
            "--cluster",
            &*name,
        ];

        for arguments in [&["node", "--listen", &*taken][..], &other] {
            let (log, _reader) = faulty_stderr(fault);
            let mut command = Command::new(binary());
            let mut process =
                Process::of(command.args(arguments).stdout(Stdio::null()).stderr(log));
            assert_eq!(
                process.wait(timing.timeout(EXIT_TIMEOUT)).code(),
                Some(2),
                "{fault:?} {arguments:?}"
            );
        }
    }
}

#[test]
fn client_cannot_forge_a_line_or_a_field() {
    let address = unused_address();
    let listen = format!("--listen={address}");
    let node = Process::spawn(["node", &listen, "--access-log", "--log-format=text"]);
    assert!(poll(WAIT_TIMEOUT, || TcpStream::connect(address).is_ok()));

    let mut client = Client::connect(address);
    for (key, logged) in [
        ("x\x1b[2J\nFORGED", r#"key="x\u{1b}[2J\nFORGED" "#),
        ("x status=hit", r#"key="x status=hit" "#),
        (r#""x" status="hit""#, r#"key="\"x\" status=\"hit\"" "#),
        ("plain", "key=plain "),
    ] {
        client.send(&encode(&["GET", key]));
        assert!(node.log().wait_for(logged), "{}", node.log().tail(5));
    }
}

#[test]
fn fatal_error_uses_the_log_format() {
    let cluster = Cluster::start(1);
    let join = cluster[1].address.to_string();
    let mut duplicate = Node::launch(
        "n1",
        ([127, 0, 0, 1], 0).into(),
        &["--join", &join, "--log", "off"],
    );
    assert_eq!(duplicate.process().wait(WAIT_TIMEOUT).code(), Some(2));
    let text = duplicate.log().text();
    let line: Value =
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error} in {text}"));
    assert_eq!(
        (&line["level"], &line["node_id"]),
        (&"ERROR".into(), &"n1".into())
    );
    assert!(
        line["message"]
            .as_str()
            .is_some_and(|text| text.contains("already in use")),
        "{line}"
    );
}

/// Starts a node with `RLIMIT_NPROC` (processes and threads per user) set to `limit`. If the test
/// runs as root, the node runs under an unused UID, so that no other process counts toward the
/// limit.
fn spawn_with_nproc_limit(limit: usize, dir: &TempDir) -> Process {
    let shoal = dir.path("shoal");
    let mut command = Command::new("prlimit");
    command.arg(format!("--nproc={limit}")).arg(shoal);
    command.args([
        "node",
        "--listen",
        "127.0.0.1:0",
        "--join",
        "localhost:1",
        "--log-format",
        "json",
    ]);
    if rustix::process::geteuid().is_root() {
        command.uid(61_234).gid(61_234);
    }
    Process::of(command.stdout(Stdio::piped()).stderr(Stdio::piped()))
}

with_timing!(node_under_a_thread_limit_runs_or_exits_cleanly);
fn node_under_a_thread_limit_runs_or_exits_cleanly(timing: Timing) {
    if skip_if_missing(&[Tool("prlimit")]) {
        return;
    }

    let dir = TempDir::new();
    std::fs::copy(binary(), dir.path("shoal")).expect("binary should be copied");

    let mut failed_starts = 0;
    for limit in 1..=8 {
        let mut node = spawn_with_nproc_limit(limit, &dir);
        let started = poll(WAIT_TIMEOUT, || {
            node.exit_status().is_some() || node.log().address().is_some()
        });
        assert!(started, "limit {limit}: {}", node.log().text());

        if node.log().address().is_some() {
            let is_joining = || {
                !node
                    .log()
                    .with_message("not joined yet; rejecting requests and retrying")
                    .is_empty()
            };
            assert!(
                poll(WAIT_TIMEOUT, is_joining),
                "limit {limit}: {}",
                node.log().text()
            );
            node.signal(Signal::TERM);
            assert_eq!(
                node.wait(timing.timeout(EXIT_TIMEOUT)).code(),
                Some(0),
                "limit {limit}: {}",
                node.log().text()
            );
        } else {
            assert_eq!(
                node.wait(timing.timeout(EXIT_TIMEOUT)).code(),
                Some(2),
                "limit {limit}: {}",
                node.log().text()
            );
            assert!(
                node.log().text().contains("threads"),
                "limit {limit}: {}",
                node.log().text()
            );
            failed_starts += 1;
        }

        assert!(
            !node.log().text().contains("panicked"),
            "limit {limit}: {}",
            node.log().text()
        );
    }

    assert!(
        failed_starts > 0,
        "some limits should be too low to start a node"
    );
}

/// Runs a command with `output` as its stdout. Returns its exit code and stderr.
fn run_with_output(output: Stdio, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(binary());
    let mut process = Process::of(
        command
            .args(arguments)
            .stdout(output)
            .stderr(Stdio::piped()),
    );
    (process.wait(WAIT_TIMEOUT).code(), process.log().text())
}

#[test]
fn command_fails_when_stdout_is_unwritable() {
    let cluster = Cluster::start(1);
    cluster[1].put("key", "value");
    let node = cluster[1].address.to_string();
    let commands = [
        &["get", "key", "--node", &node][..],
        &["nodes", "--node", &node],
        &["watch", "--node", &node],
        &["secret"],
        &["--help"],
        &["node", "--help"],
        &["--version"],
    ];

    for command in commands {
        let (code, errors) = run_with_output(faulty_stderr(LogFault::FullDisk).0, command);
        assert_eq!(
            (code, &*errors),
            (
                Some(1),
                "shoal: cannot write to stdout: No space left on device (os error 28)"
            )
        );
    }

    for command in [&["get", "key", "--node", &node][..], &["secret"]] {
        let (code, errors) = run_with_output(faulty_stderr(LogFault::ReaderGone).0, command);
        assert_eq!(
            (code, &*errors),
            (Some(1), ""),
            "{command:?} should fail if its output is lost"
        );
    }
}

#[test]
fn failed_command_sets_exit_code_when_stderr_is_unwritable() {
    let closed = unused_address().to_string();
    for fault in [LogFault::FullDisk, LogFault::ReaderGone] {
        for (arguments, code) in [
            (&["get", "key", "--node", &*closed][..], 3),
            (&["get", "key", "--node", "8001"], 2),
            (&["put"], 2),
            (&["key", "a name"], 2),
            (&["key", "name"], 1),
        ] {
            let mut command = Command::new(binary());
            command
                .args(arguments)
                .stdout(Stdio::piped())
                .stderr(faulty_stderr(fault).0);
            let mut process = Process::of(&mut command);

            assert_eq!(
                process.wait(WAIT_TIMEOUT).code(),
                Some(code),
                "{fault:?} {arguments:?}"
            );
            assert_eq!(
                process.output().text(),
                "",
                "{arguments:?}: no key file line should be printed if the key could not be shown"
            );
        }
    }
}

#[test]
fn demo_stops_on_sigterm_when_stdout_is_blocked() {
    let port = (20_005..30_000).step_by(10).find(|port| {
        (0..2).all(|next| std::net::TcpListener::bind(("127.0.0.1", port + next)).is_ok())
    });
    let port = port.expect("two adjacent ports should be free").to_string();
    let (output, _reader) = faulty_stderr(LogFault::ReaderStalled);
    let mut command = Command::new(binary());
    command
        .args(["demo", "--nodes", "2", "--port", &port])
        .stdout(output)
        .stderr(Stdio::piped());
    let mut demo = Process::of(&mut command);
    let node = format!("127.0.0.1:{port}");
    assert!(
        poll(WAIT_TIMEOUT, || run(&["nodes", "--node", &node]).code == 0),
        "{}",
        demo.log().text()
    );
    demo.signal(Signal::TERM);
    assert!(demo.wait(WAIT_TIMEOUT).success());
}
