//! README and the pages in `docs/`, followed to the letter: every command there prints what the page says.
//!
//! In what a page shows, `…` stands for anything.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::needs::Need::Tool;
use crate::needs::lacks;
use crate::process::{PATIENCE, Process, Signal, binary, poll, run};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// The port of the first node on the pages.
const SHOWN_PORT: u16 = 8001;
const NODES: u16 = 3;

/// A folder to type commands in, and the ports that stand for those on the pages.
struct Terminal {
    folder: PathBuf,
    first_port: u16,
}

impl Terminal {
    fn open() -> Terminal {
        // Ports below those that the system gives out, so that no other test gets in between, and as long as those on the pages, so
        // that tables are as wide.
        let mut ports = (8100..8990).step_by(10).map(|port| port + (std::process::id() % 7) as u16);
        let is_free = |port: &u16| {
            (0..NODES).all(|next| std::net::TcpListener::bind(("127.0.0.1", port + next)).is_ok())
        };
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("pages");
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).expect("it can be written");
        symlink(Path::new(ROOT).join("deploy"), folder.join("deploy")).expect("it can be written");
        Terminal { folder, first_port: ports.find(is_free).expect("free ports") }
    }

    /// The text with the ports of this terminal.
    fn to_here(&self, text: &str) -> String {
        with_ports(text, SHOWN_PORT, self.first_port)
    }

    /// The text with the ports of the pages.
    fn to_page(&self, text: &str) -> String {
        with_ports(text, self.first_port, SHOWN_PORT)
    }

    /// What a program prints.
    fn run(&self, program: &str, arguments: &[&str]) -> String {
        let shoal = binary();
        let binaries = Path::new(&shoal).parent().expect("a folder").display();
        let output = Command::new(program)
            // redis-cli then prints what it prints in a terminal.
            .env("FAKETTY", "1")
            .args(arguments)
            .current_dir(&self.folder)
            .env("PATH", format!("{binaries}:{}", std::env::var("PATH").expect("a path")))
            .env("SHOAL_NODE", format!("127.0.0.1:{}", self.first_port))
            .env("GOCACHE", self.folder.with_file_name("go"))
            .output()
            .expect("it starts");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{program} {arguments:?}: {said}");
        self.to_page(&String::from_utf8_lossy(&output.stdout))
    }

    /// Runs the program of a block, and gives what it prints; `None` if it is skipped.
    fn run_block(&self, language: &str, program: &str) -> Option<String> {
        fs::write(self.folder.join(format!("example.{language}")), self.to_here(program))
            .expect("it can be written");
        let (tool, arguments) = match language {
            "python" => ("python3", &["example.python"][..]),
            "go" => ("go", &["run", "example.go"][..]),
            other => panic!("no way to run {other}"),
        };
        (!lacks(&[Tool(tool)])).then(|| self.run(tool, arguments))
    }
}

/// A running demo. Dropping it stops its nodes, which would outlive a demo that is killed.
struct Demo(Process);

impl Drop for Demo {
    fn drop(&mut self) {
        if self.0.exit_status().is_none() {
            self.0.signal(Signal::INT);
            poll(PATIENCE, || self.0.exit_status().is_some());
        }
    }
}

fn with_ports(text: &str, from: u16, to: u16) -> String {
    let port = |text: String, node: u16| text.replace(&(from + node).to_string(), &(to + node).to_string());
    (0..NODES).fold(text.into(), port)
}

/// The code blocks of a page, each with its language.
fn blocks(page: &str) -> Vec<(&str, &str)> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks.map(|block| block.split_once('\n').expect("a language")).collect()
}

/// The commands of a block, each with what the page says that it prints.
fn commands(block: &str) -> impl Iterator<Item = (&str, &str)> {
    let whole = block.strip_prefix("$ ").expect("a command comes first");
    whole.split("\n$ ").map(|command| command.split_once('\n').unwrap_or((command, "")))
}

/// The text with single spaces: a column is as wide as the longest of its values, which differ between runs.
fn squeezed(text: &str) -> String {
    text.split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_shown(page: &Path, command: &str, printed: &str, shown: &str) {
    let (printed, shown) = (squeezed(printed), squeezed(shown));
    // Each run has other process ids.
    let mut shown_parts = shown.trim().split("pid ");
    let mut shown = shown_parts.next().unwrap_or_default().to_string();
    for part in shown_parts {
        shown.push_str("pid …");
        shown.push_str(part.trim_start_matches(|c: char| c.is_ascii_digit()));
    }
    let mut parts: Vec<_> = shown.split('…').collect();
    let last = parts.pop().expect("a text has a part");
    let mut rest = Some(printed.trim());
    for (number, part) in parts.iter().enumerate() {
        rest = rest.and_then(|rest| match number {
            0 => rest.strip_prefix(part),
            _ => rest.split_once(part).map(|(_, after)| after),
        });
    }
    let is_shown =
        rest.is_some_and(|rest| if parts.is_empty() { rest == last } else { rest.ends_with(last) });
    assert!(is_shown, "{}: {command}\nprints\n{printed}\nand not\n{shown}", page.display());
}

#[test]
fn every_command_on_the_pages_prints_what_they_say() {
    if lacks(&[Tool("curl"), Tool("redis-cli")]) {
        return;
    }
    let terminal = Terminal::open();
    let port = terminal.first_port.to_string();
    let mut demo = Demo(Process::spawn(["demo", "--port", &port]));
    let is_up = poll(PATIENCE, || demo.0.output().text().contains("Ctrl-C stops the nodes"));
    assert!(is_up, "{}{}", demo.0.output().text(), demo.0.log().text());

    let mut pages = vec![Path::new(ROOT).join("README.md"), Path::new(ROOT).join("README.zh-CN.md")];
    let docs = fs::read_dir(Path::new(ROOT).join("docs")).unwrap().map(|entry| entry.unwrap().path());
    pages.extend(docs.filter(|path| path.extension().is_some_and(|extension| extension == "md")));
    pages[2..].sort_unstable();
    let mut typed = 0;
    for page in &pages {
        let text = fs::read_to_string(page).unwrap();
        let blocks = blocks(&text);
        for (number, (language, block)) in blocks.iter().enumerate() {
            if *language == "console" {
                for (command, shown) in commands(block) {
                    let printed = match command {
                        "make demo" => terminal.to_page(&demo.0.output().text()),
                        _ => terminal.run("sh", &["-euc", &terminal.to_here(command)]),
                    };
                    assert_shown(page, command, &printed, shown);
                    typed += 1;
                }
            } else if let (true, Some(("text", shown))) =
                (["python", "go"].contains(language), blocks.get(number + 1))
                && let Some(printed) = terminal.run_block(language, block)
            {
                assert_shown(page, language, &printed, shown);
            }
        }
    }
    assert!(typed > 15, "only {typed} commands are on the pages");

    demo.0.signal(Signal::INT);
    assert!(demo.0.wait(PATIENCE).success());
    for node in 0..NODES {
        let address = format!("127.0.0.1:{}", terminal.first_port + node);
        assert_eq!(run(&["nodes", "--node", &address]).code, 3, "{address} still runs");
    }

    let readme = fs::read_to_string(&pages[0]).unwrap();
    let nodes = readme.lines().filter_map(|line| line.strip_prefix("shoal node "));
    let nodes: Vec<_> =
        nodes.map(|flags| Process::spawn(terminal.to_here(&format!("node {flags}")).split(' '))).collect();
    assert_eq!(nodes.len(), 2);
    let waited = run(&["wait", "--healthy", "2", "--timeout", "15s", "--node", &format!("127.0.0.1:{port}")]);
    assert_eq!(waited.code, 0, "{}", waited.errors);
}
