//! What deploy/ has, as people use it: `make test-deploy`.
//!
//! Each step does to one node, or to the number of nodes, what happens in production, while clients ask the others all the time.
//! No request may fail there, and no value may be lost. A conditional write whose owner falls silent with it may be answered as in
//! doubt, as `docs/guarantees.md` says.

mod compose;
mod machine;
mod monitoring;

use std::net::SocketAddr;
use std::process::{Command, Output};
use std::time::Instant;

use shoal_kit::http;
use shoal_kit::load::{ALL_KINDS, Keys, Load, Outcome, latencies};
use shoal_kit::node::key_path;

/// The image of this tree.
const IMAGE: &str = "shoal";
/// Debian 12, which has tools that the other image lacks.
const DEBIAN: &str = "shoal-debian:bookworm";
const NODES: usize = 3;
/// Values that are stored once, before everything else.
const KEPT: usize = 2000;
/// How a node answers such a write.
const IN_DOUBT: &str = "the write may have been done before its owner fell silent";
/// Keys that are asked for all the time, and requests at each node.
const KEYS: usize = 300;
const PER_SECOND: f64 = 40.0;

/// Runs a command that must succeed, and gives what it prints.
#[track_caller]
fn output(program: &str, arguments: &[&str]) -> String {
    let Output { status, stdout, stderr } =
        Command::new(program).args(arguments).output().unwrap_or_else(|error| panic!("{program}: {error}"));
    let text = String::from_utf8_lossy(&stdout).into_owned();
    assert!(status.success(), "{program} {arguments:?}: {text}{}", String::from_utf8_lossy(&stderr));
    text
}

/// What `docker` prints.
#[track_caller]
fn docker(arguments: &[&str]) -> String {
    output("docker", arguments)
}

/// What may be there already, or gone.
fn try_docker(arguments: &[&str]) {
    let _ = Command::new("docker").args(arguments).output();
}

/// The commands of a section of `docs/deploy.md`.
fn commands(section: &str) -> String {
    let page = include_str!("../../docs/deploy.md");
    let (_, after) = page.split_once(&format!("\n## {section}\n")).expect("the section");
    let (_, block) = after.split_once("\n```sh\n").expect("commands");
    block.split("```").next().expect("an end").into()
}

fn kept(number: usize) -> String {
    key_path(&format!("kept-{number}"))
}

/// How many of the kept values a node does not give.
fn lost_at(node: SocketAddr) -> usize {
    let is_there = |number: &usize| {
        http::request(node, "GET", &kept(*number), &[], b"").is_ok_and(|answer| answer.status == 200)
    };
    KEPT - (0..KEPT).filter(is_there).count()
}

/// What the steps of a test have cost.
struct Report(Vec<String>);

impl Report {
    /// Stores the kept values, and prints the head of the table.
    fn begin(node: SocketAddr) -> Report {
        for number in 0..KEPT {
            let stored = http::request(node, "PUT", &kept(number), &[], b"value").expect("an answer");
            assert_eq!(stored.status, 204, "{}", stored.text());
        }
        println!("| step | took | requests at the others | in doubt | failed | stale | p99 | values lost |");
        println!("| --- | --- | --- | --- | --- | --- | --- | --- |");
        Report(Vec::new())
    }

    /// Does a step while these nodes are asked, and prints what it has cost them. The step gives all nodes that there are then.
    fn step(&mut self, name: &str, asked: &[SocketAddr], act: impl FnOnce() -> Vec<SocketAddr>) {
        let keys = Keys::store(KEYS, asked[0]);
        let load = Load::start(&keys, asked, PER_SECOND * asked.len() as f64, ALL_KINDS);
        let began = Instant::now();
        let nodes = act();
        let took = began.elapsed();
        let samples = load.stop();
        let reasons = |wanted: fn(&Outcome) -> Option<&String>| -> Vec<&String> {
            samples.iter().filter_map(|sample| wanted(&sample.outcome)).collect()
        };
        let failed = reasons(|outcome| if let Outcome::Failed(why) = outcome { Some(why) } else { None });
        let is_in_doubt = |why: &&String| why.starts_with("PUT if-match") && why.contains(IN_DOUBT);
        let (in_doubt, failed): (Vec<_>, Vec<_>) = failed.into_iter().partition(is_in_doubt);
        let stale = reasons(|outcome| if let Outcome::Stale(why) = outcome { Some(why) } else { None });
        let lost: usize = nodes.iter().map(|node| lost_at(*node) + keys.old_at(*node).len()).sum();
        println!(
            "| {name} | {:.1} s | {} | {} | {} | {} | {:.0} ms | {lost} |",
            took.as_secs_f64(),
            samples.len(),
            in_doubt.len(),
            failed.len(),
            stale.len(),
            latencies(&samples).quantile(0.99),
        );
        if failed.len() + stale.len() + lost > 0 {
            self.0.push(format!("{name}: {lost} lost, {failed:?}, {stale:?}"));
        }
    }

    fn end(self) {
        assert!(self.0.is_empty(), "{:#?}", self.0);
    }
}

#[test]
fn the_image_is_small_and_has_no_secret_no_shell_and_no_root() {
    let bytes: u64 = docker(&["inspect", "--format", "{{.Size}}", IMAGE]).trim().parse().expect("a number");
    println!("the image has {:.1} MB", bytes as f64 / 1e6);
    assert!(bytes < 15_000_000);
    let history = docker(&["history", "--no-trunc", "--format", "{{.CreatedBy}}", IMAGE]);
    println!("{history}");
    assert!(!history.to_lowercase().contains("secret"), "{history}");
    assert_eq!(docker(&["inspect", "--format", "{{.Config.User}}", IMAGE]).trim(), "65532:65532");
    let files = docker(&["create", IMAGE]);
    let listed = output("sh", &["-c", &format!("docker export {} | tar --list", files.trim())]);
    docker(&["rm", files.trim()]);
    println!("{listed}");
    assert!(!listed.lines().any(|file| file.ends_with("/sh") || file.starts_with("tmp")), "{listed}");
}
