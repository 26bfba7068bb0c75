//! Runs the examples in the README and `docs/`, and checks that each command prints the documented
//! output.
//!
//! In documented output, `…` matches any text.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::cluster::Cluster;
use crate::files::TempDir;
use crate::needs::Need::Tool;
use crate::needs::skip_if_missing;
use crate::process::{Process, Signal, WAIT_TIMEOUT, binary, poll, run};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// The port of the first node in the docs.
const DOCUMENTED_PORT: u16 = 8001;
const NODES: u16 = 3;

/// A working directory for the example commands, and the actual ports to use in place of the ports
/// in the docs.
struct Terminal {
    dir: TempDir,
    first_port: u16,
}

impl Terminal {
    fn open() -> Terminal {
        // Use ports below the ephemeral range, so that the kernel does not assign them to other
        // tests. Use four-digit ports, as the docs do, so that printed tables have the same width
        // as in the docs.
        let mut ports = (8100..8990)
            .step_by(10)
            .map(|port| port + (std::process::id() % 7) as u16);
        let is_free = |port: &u16| {
            (0..NODES).all(|next| std::net::TcpListener::bind(("127.0.0.1", port + next)).is_ok())
        };

        // A copy, because a node refuses a file in a checkout that another user owns.
        let dir = TempDir::new();
        fs::create_dir(dir.path("deploy")).expect("working directory should be writable");
        dir.write("deploy/shoal.toml", include_str!("../../deploy/shoal.toml"));

        Terminal {
            dir,
            first_port: ports
                .find(is_free)
                .expect("three adjacent ports should be free"),
        }
    }

    /// Replaces the documented ports with the actual ones.
    fn to_actual_ports(&self, text: &str) -> String {
        with_ports(text, DOCUMENTED_PORT, self.first_port)
    }

    /// Replaces the actual ports with the documented ones.
    fn to_documented_ports(&self, text: &str) -> String {
        with_ports(text, self.first_port, DOCUMENTED_PORT)
    }

    /// Runs a program and returns its stdout, with the actual ports replaced by the ports in the
    /// docs.
    fn run(&self, program: &str, arguments: &[&str]) -> String {
        let shoal = binary();
        let binaries = Path::new(&shoal)
            .parent()
            .expect("binary should have a parent directory")
            .display();

        let output = Command::new(program)
            // Makes redis-cli format its output as it does on a TTY.
            .env("FAKETTY", "1")
            .args(arguments)
            .current_dir(self.dir.path(""))
            .env(
                "PATH",
                format!(
                    "{binaries}:{}",
                    std::env::var("PATH").expect("PATH should be set")
                ),
            )
            .env("SHOAL_NODE", format!("127.0.0.1:{}", self.first_port))
            .env("GOCACHE", Path::new(env!("CARGO_TARGET_TMPDIR")).join("go"))
            .output()
            .expect("program should start");

        let stderr_text = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success(),
            "{program} {arguments:?}: {stderr_text}"
        );
        self.to_documented_ports(&String::from_utf8_lossy(&output.stdout))
    }

    /// Runs a code block and returns its stdout, or `None` if the required tool is missing.
    fn run_block(&self, language: &str, program: &str) -> Option<String> {
        fs::write(
            self.dir.path(&format!("example.{language}")),
            self.to_actual_ports(program),
        )
        .expect("working directory should be writable");
        let (tool, arguments) = match language {
            "python" => ("python3", &["example.python"][..]),
            "go" => ("go", &["run", "example.go"][..]),
            other => panic!("unsupported code block language {other}"),
        };
        (!skip_if_missing(&[Tool(tool)])).then(|| self.run(tool, arguments))
    }
}

/// A running `shoal demo`. Dropping it sends SIGINT, because SIGKILL would orphan its nodes.
struct Demo(Process);

impl Demo {
    fn start(terminal: &Terminal, flags: &[&str]) -> Demo {
        let port = terminal.first_port.to_string();
        let demo = Process::spawn([&["demo", "--port", &port], flags].concat());
        let is_up = poll(WAIT_TIMEOUT, || {
            demo.output().text().contains("Ctrl-C stops the nodes")
        });
        assert!(is_up, "{}{}", demo.output().text(), demo.log().text());
        Demo(demo)
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        if self.0.exit_status().is_none() {
            self.0.signal(Signal::INT);
            poll(WAIT_TIMEOUT, || self.0.exit_status().is_some());
        }
    }
}

fn with_ports(text: &str, from: u16, to: u16) -> String {
    let port = |text: String, node: u16| {
        text.replace(&(from + node).to_string(), &(to + node).to_string())
    };
    (0..NODES).fold(text.into(), port)
}

/// Returns the language and contents of each code block in a page.
fn blocks(page: &str) -> Vec<(&str, &str)> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks
        .map(|block| {
            block
                .split_once('\n')
                .expect("code block should have a language line")
        })
        .collect()
}

/// Returns each command in a console block with its documented output.
fn commands(block: &str) -> impl Iterator<Item = (&str, &str)> {
    let whole = block
        .strip_prefix("$ ")
        .expect("console block should start with a command");
    whole
        .split("\n$ ")
        .map(|command| command.split_once('\n').unwrap_or((command, "")))
}

/// Replaces consecutive spaces with a single space, because column widths vary between test runs.
fn collapse_spaces(text: &str) -> String {
    text.split(' ')
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}

#[track_caller]
fn assert_output_matches(page: &Path, command: &str, printed: &str, expected: &str) {
    let (printed, expected) = (collapse_spaces(printed), collapse_spaces(expected));
    // Replace process IDs with a wildcard, because they vary between runs.
    let mut expected_parts = expected.trim().split("pid ");
    let mut expected = expected_parts.next().unwrap_or_default().to_string();
    for part in expected_parts {
        expected.push_str("pid …");
        expected.push_str(part.trim_start_matches(|c: char| c.is_ascii_digit()));
    }

    let mut parts: Vec<_> = expected.split('…').collect();
    let last = parts.pop().expect("split should yield at least one part");
    let mut rest = Some(printed.trim());
    for (number, part) in parts.iter().enumerate() {
        rest = rest.and_then(|rest| match number {
            0 => rest.strip_prefix(part),
            _ => rest.split_once(part).map(|(_, after)| after),
        });
    }
    let is_match = rest.is_some_and(|rest| {
        if parts.is_empty() {
            rest == last
        } else {
            rest.ends_with(last)
        }
    });

    assert!(
        is_match,
        "{}: {command}\nactual output:\n{printed}\ndocumented output:\n{expected}",
        page.display()
    );
}

#[test]
fn demo_with_a_data_directory_starts_with_its_keys() {
    let _heavy = crate::run_with_all_slots();
    let terminal = Terminal::open();
    let directory = terminal.dir.path("demo-data");
    let flags = ["--data-dir", directory.to_str().unwrap()];

    let demo = Demo::start(&terminal, &flags);
    terminal.run("shoal", &["put", "greeting", "hello"]);
    drop(demo);

    let _demo = Demo::start(&terminal, &flags);
    assert_eq!(terminal.run("shoal", &["get", "greeting"]).trim(), "hello");
}

#[test]
fn documented_commands_print_the_documented_output() {
    let _heavy = crate::run_with_all_slots();
    if skip_if_missing(&[Tool("curl"), Tool("redis-cli")]) {
        return;
    }

    let terminal = Terminal::open();
    let mut demo = Demo::start(&terminal, &[]);

    let mut pages = vec![
        Path::new(ROOT).join("README.md"),
        Path::new(ROOT).join("README.zh-CN.md"),
    ];
    let docs = fs::read_dir(Path::new(ROOT).join("docs"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    pages.extend(docs.filter(|path| path.extension().is_some_and(|extension| extension == "md")));
    pages[2..].sort_unstable();

    let mut commands_run = 0;
    for page in &pages {
        let text = fs::read_to_string(page).unwrap();
        let blocks = blocks(&text);
        for (number, (language, block)) in blocks.iter().enumerate() {
            if *language == "console" {
                for (command, expected) in commands(block) {
                    let printed = match command {
                        "make demo" => terminal.to_documented_ports(&demo.0.output().text()),
                        _ => terminal.run("sh", &["-euc", &terminal.to_actual_ports(command)]),
                    };
                    assert_output_matches(page, command, &printed, expected);
                    commands_run += 1;
                }
            } else if let (true, Some(("text", expected))) =
                (["python", "go"].contains(language), blocks.get(number + 1))
                && let Some(printed) = terminal.run_block(language, block)
            {
                assert_output_matches(page, language, &printed, expected);
            }
        }
    }

    assert!(
        commands_run > 15,
        "found only {commands_run} commands in the docs"
    );

    demo.0.signal(Signal::INT);
    assert!(demo.0.wait(WAIT_TIMEOUT).success());
    for node in 0..NODES {
        let address = format!("127.0.0.1:{}", terminal.first_port + node);
        assert_eq!(
            run(&["nodes", "--node", &address]).code,
            3,
            "node at {address} is still running"
        );
    }

    let readme = fs::read_to_string(&pages[0]).unwrap();
    let nodes = readme
        .lines()
        .filter_map(|line| line.strip_prefix("shoal node "));
    let nodes: Vec<_> = nodes
        .map(|flags| {
            Process::spawn(
                terminal
                    .to_actual_ports(&format!("node {flags}"))
                    .split(' '),
            )
        })
        .collect();
    assert_eq!(nodes.len(), 2);

    let waited = run(&[
        "wait",
        "--healthy",
        "2",
        "--timeout",
        "15s",
        "--node",
        &format!("127.0.0.1:{}", terminal.first_port),
    ]);
    assert_eq!(waited.code, 0, "{}", waited.stderr);
}

#[test]
fn go_example_survives_a_kill_and_reuses_its_connections() {
    if skip_if_missing(&[Tool("go")]) {
        return;
    }
    let mut cluster = Cluster::start(3);
    let nodes = cluster
        .running()
        .map(|node| format!("\"http://{}\",", node.address));
    let rounds = format!(
        r#"func main() {{
            cache := NewCache({})
            for round := 0; ; round++ {{
                values := map[string]string{{"a": fmt.Sprint(round), "b": "", "c": "3"}}
                if err := cache.BatchSet(values, time.Minute); err != nil {{ panic(err) }}
                found, err := cache.BatchGet("a", "b", "c", "none")
                if err != nil || fmt.Sprint(found) != fmt.Sprint(values) {{ panic(fmt.Sprint(found, err)) }}
                fmt.Println(round)
            }}
        }}"#,
        String::from_iter(nodes)
    );

    let page = blocks(include_str!("../../docs/clients.md"));
    let (_, example) = page.iter().find(|(language, _)| *language == "go").unwrap();
    let (client, _) = example.split_once("func main()").unwrap();
    let terminal = Terminal::open();
    terminal
        .dir
        .write("rounds.go", &format!("{client}{rounds}"));
    terminal.run("go", &["build", "rounds.go"]);

    let connections = |cluster: &Cluster| cluster[1].metric("shoal_http_connections_total");
    let before = connections(&cluster);
    let program = Process::of(
        Command::new(terminal.dir.path("rounds"))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped()),
    );
    let run_100_rounds = || {
        let rounds = || program.output().text().lines().count();
        let wanted = rounds() + 100;
        assert!(
            poll(WAIT_TIMEOUT, || rounds() >= wanted),
            "{}",
            program.log().tail(9)
        );
    };
    run_100_rounds();
    assert!(connections(&cluster) - before < 20);
    cluster.kill(2);
    run_100_rounds();
}
