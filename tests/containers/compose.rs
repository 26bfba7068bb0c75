//! The nodes of `deploy/compose.yaml`, and what happens to containers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use shoal_kit::process::{PATIENCE, poll};

use crate::{DEBIAN, IMAGE, NODES, Report, docker, http, output};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/compose.yaml");
const PROJECT: &str = "shoal-test";
/// As many as a node asks for, where the machine that runs the tests permits no more.
const OPEN_FILES: &str = "OPEN_FILES=10000";
/// How long Docker waits for a node that it stops, as in the compose file.
const GRACE: &str = "25";
/// How long a fault lasts, which is longer than the detector's patience.
const LASTS: Duration = Duration::from_secs(8);

/// A project of compose. Its containers are gone with it.
pub(crate) struct Compose {
    /// The image that new containers have.
    pub(crate) image: String,
}

impl Compose {
    /// Starts so many nodes of this image, and waits until they are one cluster.
    pub(crate) fn start(image: &str, nodes: usize) -> Compose {
        let compose = Compose { image: image.into() };
        compose.call(&["down"]);
        compose.call(&["up", "--no-build", "init"]);
        let access = format!("{PROJECT}_access:/run/shoal");
        http::show(
            docker(&["run", "--rm", "--volume", &access, DEBIAN, "cat", "/run/shoal/admin-key"]).trim(),
        );
        compose.scale(nodes);
        compose
    }

    /// Has compose do something with the project.
    #[track_caller]
    fn call(&self, arguments: &[&str]) {
        let image = format!("IMAGE={}", self.image);
        output(
            "env",
            &[&[&*image, OPEN_FILES, "docker-compose", "-p", PROJECT, "-f", FILE], arguments].concat(),
        );
    }

    /// Starts or stops nodes until there are so many, and waits until they are one cluster. Those that stay are left as they are.
    pub(crate) fn scale(&self, nodes: usize) {
        self.call(&["up", "--detach", "--no-recreate", "--no-build", "--scale", &format!("node={nodes}")]);
        self.wait_until_whole(nodes);
    }

    /// Starts Prometheus beside the nodes, and gives where it answers.
    pub(crate) fn start_prometheus(&self, image: &str) -> SocketAddr {
        let variable = format!("PROMETHEUS_IMAGE={image}");
        let up = ["-p", PROJECT, "-f", FILE, "up", "--detach", "--no-deps", "prometheus"];
        output("env", &[&[&*variable, OPEN_FILES, "docker-compose"], &up[..]].concat());
        "127.0.0.1:9090".parse().expect("an address")
    }

    /// The containers of the nodes by their numbers.
    pub(crate) fn containers(&self) -> BTreeMap<usize, String> {
        let project = format!("label=com.docker.compose.project={PROJECT}");
        let format = r#"{{.Label "com.docker.compose.container-number"}} {{.ID}}"#;
        let nodes = ["--filter", &project, "--filter", "label=com.docker.compose.service=node"];
        let listed = docker(&[&["ps"], &nodes[..], &["--format", format]].concat());
        let container = |line: &str| {
            let (number, id) = line.split_once(' ')?;
            Some((number.parse().ok()?, id.to_string()))
        };
        listed.lines().filter_map(container).collect()
    }

    /// Where the nodes answer.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.containers().values().map(|container| address(container)).collect()
    }

    /// Waits until each node sees so many healthy members, and no entry lacks a copy. Asks for what all releases answer.
    pub(crate) fn wait_until_whole(&self, nodes: usize) {
        let is_whole = |node: &SocketAddr| is_whole(*node, nodes);
        let is_reached = poll(PATIENCE, || {
            let addresses = self.addresses();
            addresses.len() == nodes && addresses.iter().all(is_whole)
        });
        assert!(is_reached, "{nodes} nodes are no cluster: {}", self.logs());
    }

    fn logs(&self) -> String {
        let containers = self.containers();
        containers.values().map(|container| docker(&["logs", "--tail", "5", container])).collect()
    }

    /// The network of the project.
    fn network(&self) -> String {
        format!("{PROJECT}_default")
    }

    /// Stops a node, which must end well.
    pub(crate) fn stop(container: &str) {
        docker(&["stop", "--time", GRACE, container]);
        assert_eq!(docker(&["inspect", "--format", "{{.State.ExitCode}}", container]).trim(), "0");
    }
}

impl Drop for Compose {
    fn drop(&mut self) {
        // The test has failed or passed before.
        let _ = Command::new("docker-compose")
            .args(["-p", PROJECT, "-f", FILE, "down", "--volumes", "-t", "1"])
            .output();
    }
}

/// Where the node of a container answers.
pub(crate) fn address(container: &str) -> SocketAddr {
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = docker(&["inspect", "--format", format, container]);
    SocketAddr::new(address.trim().parse().expect("an address"), 8001)
}

/// Whether a node serves clients, sees so many healthy members, and has no entry that lacks a copy.
pub(crate) fn is_whole(node: SocketAddr, nodes: usize) -> bool {
    let ask = |path: &str| {
        let answer = http::request(node, "GET", path, &[], b"").ok()?;
        (answer.status == 200).then(|| answer.json())
    };
    let health = ask("/api/v1/health");
    let Some((cluster, metrics)) = ask("/admin/cluster").zip(ask("/admin/metrics")) else { return false };
    let members = cluster["cluster_status"]["nodes"].as_array().cloned().unwrap_or_default();
    health.is_some()
        && members.iter().filter(|member| member["status"] == "healthy").count() == nodes
        && metrics["migration_stats"]["under_replicated_slots"] == 0
}

/// Something that happens to a cluster of [`NODES`]: to its number, or to the last of its nodes while the others are asked.
type Step = (&'static str, usize, fn(&Compose, &str));

const STEPS: &[Step] = &[
    ("scaled to five", NODES, |compose, _| compose.scale(5)),
    ("scaled back to three", NODES, |compose, _| compose.scale(NODES)),
    ("killed, and started again", NODES - 1, |_, last| {
        docker(&["kill", last]);
        sleep(LASTS);
        docker(&["start", last]);
    }),
    ("paused for 8 s", NODES - 1, |_, last| {
        docker(&["pause", last]);
        sleep(LASTS);
        docker(&["unpause", last]);
    }),
    ("cut off for 8 s", NODES - 1, |compose, last| {
        docker(&["network", "disconnect", &compose.network(), last]);
        sleep(LASTS);
        docker(&["network", "connect", &compose.network(), last]);
    }),
    ("recreated with a new address", NODES - 1, |compose, last| {
        let before = address(last);
        docker(&["rm", "--force", last]);
        // Takes the address that has become free.
        let network = compose.network();
        let wait = ["wait", "--timeout", "1h"];
        let other = docker(&[&["run", "--detach", "--rm", "--network", &network, IMAGE], &wait[..]].concat());
        compose.scale(NODES);
        docker(&["kill", other.trim()]);
        assert!(!compose.addresses().contains(&before));
    }),
    ("restarted", NODES - 1, |_, last| {
        Compose::stop(last);
        docker(&["start", last]);
    }),
];

#[test]
fn the_commands_of_the_page_start_a_cluster() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("page");
    output("sh", &["-euc", &format!("rm -rf {0}; mkdir {0}; cp -r deploy {0}", folder.display())]);
    let file = folder.join("deploy/compose.yaml");
    let commands = crate::commands("Containers").replace("docker compose", "docker-compose");
    // Nobody is at a terminal here.
    let commands = commands.replace(" exec ", " exec -T ");
    let said = output("env", &[OPEN_FILES, "sh", "-euc", &format!("cd {}; {commands}", folder.display())]);
    output("docker-compose", &["-f", file.to_str().expect("a path"), "down", "--volumes", "-t", "1"]);
    assert_eq!(said.matches("  healthy  ").count(), 3, "{said}");
    assert!(said.lines().any(|line| line.starts_with("web.")), "it prints an API key: {said}");
}

#[test]
fn what_happens_to_one_container_costs_no_client_of_the_others_a_request_or_a_value() {
    let started = Instant::now();
    let compose = Compose::start(IMAGE, NODES);
    println!("three nodes are one cluster {:.1} s after `up` began", started.elapsed().as_secs_f64());
    let mut report = Report::begin(compose.addresses()[0]);
    for (name, asked, act) in STEPS {
        let containers = compose.containers();
        report.step(name, &compose.addresses()[..*asked], || {
            act(&compose, containers.values().last().expect("a node"));
            compose.wait_until_whole(if *name == "scaled to five" { 5 } else { NODES });
            compose.addresses()
        });
    }
    // The limit of a container can be lowered under a node that runs.
    let (_, outgrown) = compose.containers().pop_first().expect("a node");
    docker(&["update", "--memory", "100m", "--memory-swap", "100m", &outgrown]);
    let doctor =
        Command::new("docker").args(["exec", &outgrown, "/shoal", "doctor"]).output().expect("docker runs");
    let said = String::from_utf8_lossy(&doctor.stdout);
    assert!(said.contains("the system gives it 100MiB") && said.contains("--max-memory"), "{said}");
    let stopping = Instant::now();
    compose.call(&["stop"]);
    println!("all nodes have stopped after {:.1} s", stopping.elapsed().as_secs_f64());
    report.end();
}
