//! End-to-end tests for the files in `deploy/`. Run with `make test SUITE=containers`.
//!
//! Each test step disrupts one node or scales the cluster, while clients keep sending requests to
//! the other nodes. A step fails if a value is lost or a request fails.

mod compose;
mod machine;
mod monitoring;

use std::net::SocketAddr;
use std::process::{Command, Output};
use std::time::Instant;

use shoal_kit::http;
use shoal_kit::load::{ALL_KINDS, Keys, Load, Outcome, latencies};
use shoal_kit::node::key_path;

/// The image built from this source tree.
const IMAGE: &str = "shoal-cache";
/// A Debian 12 image, which provides the tools that the shoal image does not include.
const DEBIAN: &str = "shoal-debian:bookworm";
const NODES: usize = 3;
/// The number of values written before the first test step. They are read back after each step to
/// detect data loss.
const PRELOADED: usize = 2000;
/// The number of keys that the load generator uses.
const KEYS: usize = 300;
const PER_SECOND: f64 = 40.0;
/// Makes a command that never exits fail its test, instead of blocking the whole run.
const COMMAND_TIMEOUT: &str = "5m";

/// Runs a command, asserts that it succeeds in time, and returns its stdout.
#[track_caller]
fn output(program: &str, arguments: &[&str]) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = Command::new("timeout")
        .args(["--verbose", "--kill-after=10s", COMMAND_TIMEOUT, program])
        .args(arguments)
        .output()
        .expect("`timeout` should be installed");
    let text = String::from_utf8_lossy(&stdout).into_owned();
    assert!(
        status.success(),
        "{program} {arguments:?}: {text}{}",
        String::from_utf8_lossy(&stderr)
    );
    text
}

/// Runs `docker` and returns its stdout.
#[track_caller]
fn docker(arguments: &[&str]) -> String {
    output("docker", arguments)
}

/// Runs `docker` and ignores failures, for resources that may already exist or already be gone.
fn try_docker(arguments: &[&str]) {
    let _ = Command::new("docker").args(arguments).output();
}

/// The first block of shell commands in a section of `docs/deploy.md`.
fn commands(section: &str) -> String {
    let page = include_str!("../../../docs/deploy.md");
    let (_, after) = page
        .split_once(&format!("\n## {section}\n"))
        .expect("section should exist");
    let (_, block) = after
        .split_once("\n```sh\n")
        .expect("section should have a shell code block");
    block
        .split("```")
        .next()
        .expect("code block should be closed")
        .into()
}

fn preloaded_path(number: usize) -> String {
    key_path(&format!("kept-{number}"))
}

/// Returns the number of preloaded values that cannot be read from `node`.
fn lost_at(node: SocketAddr) -> usize {
    let is_present = |number: &usize| {
        http::request(node, "GET", &preloaded_path(*number), &[], b"")
            .is_ok_and(|response| response.status == 200)
    };
    PRELOADED - (0..PRELOADED).filter(is_present).count()
}

/// The failures recorded during a test's steps.
struct Report(Vec<String>);

impl Report {
    /// Writes the `PRELOADED` values through `node`, and prints the header of the results table.
    fn begin(node: SocketAddr) -> Report {
        for number in 0..PRELOADED {
            let stored = http::request(node, "PUT", &preloaded_path(number), &[], b"value")
                .expect("node should respond");
            assert_eq!(stored.status, 204, "{}", stored.text());
        }
        println!(
            "| step | duration | requests to other nodes | failed | stale | p99 | values lost |"
        );
        println!("| --- | --- | --- | --- | --- | --- | --- |");
        Report(Vec::new())
    }

    /// Runs `action` while sending client requests to the nodes in `loaded`, then prints the error
    /// counts and latency. `action` must return the addresses of the nodes that exist afterward.
    fn step(
        &mut self,
        name: &str,
        loaded: &[SocketAddr],
        action: impl FnOnce() -> Vec<SocketAddr>,
    ) {
        let keys = Keys::store(KEYS, loaded[0]);
        let load = Load::start(&keys, loaded, PER_SECOND * loaded.len() as f64, ALL_KINDS);
        let started = Instant::now();
        let nodes = action();
        let took = started.elapsed();
        let samples = load.stop();

        let reasons = |wanted: fn(&Outcome) -> Option<&String>| -> Vec<&String> {
            samples
                .iter()
                .filter_map(|sample| wanted(&sample.outcome))
                .collect()
        };
        let failed = reasons(|outcome| {
            if let Outcome::Failed(why) = outcome {
                Some(why)
            } else {
                None
            }
        });
        let stale = reasons(|outcome| {
            if let Outcome::Stale(why) = outcome {
                Some(why)
            } else {
                None
            }
        });

        let lost: usize = nodes
            .iter()
            .map(|node| lost_at(*node) + keys.stale_at(*node).len())
            .sum();

        println!(
            "| {name} | {:.1} s | {} | {} | {} | {:.0} ms | {lost} |",
            took.as_secs_f64(),
            samples.len(),
            failed.len(),
            stale.len(),
            latencies(&samples).quantile(0.99),
        );
        if failed.len() + stale.len() + lost > 0 {
            self.0
                .push(format!("{name}: {lost} lost, {failed:?}, {stale:?}"));
        }
    }

    fn end(self) {
        assert!(self.0.is_empty(), "{:#?}", self.0);
    }
}

#[test]
fn image_is_small_and_has_no_secret_shell_or_root_user() {
    let bytes: u64 = docker(&["inspect", "--format", "{{.Size}}", IMAGE])
        .trim()
        .parse()
        .expect("image size should be a number");
    println!("image size: {:.1} MB", bytes as f64 / 1e6);
    assert!(bytes < 50_000_000);

    let history = docker(&["history", "--no-trunc", "--format", "{{.CreatedBy}}", IMAGE]);
    println!("{history}");
    assert!(!history.to_lowercase().contains("secret"), "{history}");

    assert_eq!(
        docker(&["inspect", "--format", "{{.Config.User}}", IMAGE]).trim(),
        "65532:65532"
    );

    let files = docker(&["create", IMAGE]);
    let listed = output(
        "sh",
        &[
            "-c",
            &format!("docker export {} | tar --list", files.trim()),
        ],
    );
    docker(&["rm", files.trim()]);
    println!("{listed}");
    assert!(
        !listed
            .lines()
            .any(|file| file.ends_with("/sh") || file.starts_with("tmp")),
        "{listed}"
    );
}
