//! Runs the cluster in `deploy/compose.yaml` and injects container faults.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use shoal_kit::process::{WAIT_TIMEOUT, poll};

use crate::{DEBIAN, IMAGE, NODES, Report, docker, http, output};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/compose.yaml");
const PROJECT: &str = "shoal-test";
/// The open file limit for the containers: enough for a node, and low enough for restricted test
/// hosts.
const OPEN_FILES: &str = "OPEN_FILES=10000";
/// The grace period for `docker stop`, in seconds. It matches the value in the Compose file.
const GRACE: &str = "25";
/// How long each injected fault lasts. This must exceed the failure detector's timeout.
const FAULT_DURATION: Duration = Duration::from_secs(8);

/// A Compose project. Its containers are removed on drop.
pub(crate) struct Compose {
    /// The image used for new containers.
    pub(crate) image: String,
}

impl Compose {
    /// Starts `nodes` nodes from `image` and waits until they form a cluster.
    pub(crate) fn start(image: &str, nodes: usize) -> Compose {
        let compose = Compose {
            image: image.into(),
        };
        compose.call(&["down"]);
        compose.call(&["up", "--no-build", "init"]);
        let access = format!("{PROJECT}_access:/run/shoal");
        http::set_api_key(
            docker(&[
                "run",
                "--rm",
                "--volume",
                &access,
                DEBIAN,
                "cat",
                "/run/shoal/admin-key",
            ])
            .trim(),
        );
        compose.scale(nodes);
        compose
    }

    /// Runs a `docker-compose` command on the project.
    #[track_caller]
    fn call(&self, arguments: &[&str]) {
        let image = format!("IMAGE={}", self.image);
        output(
            "env",
            &[
                &[
                    &*image,
                    OPEN_FILES,
                    "docker-compose",
                    "-p",
                    PROJECT,
                    "-f",
                    FILE,
                ],
                arguments,
            ]
            .concat(),
        );
    }

    /// Scales the cluster to `nodes` nodes and waits until it is healthy. Existing containers are
    /// not recreated.
    pub(crate) fn scale(&self, nodes: usize) {
        self.call(&[
            "up",
            "--detach",
            "--no-recreate",
            "--no-build",
            "--scale",
            &format!("node={nodes}"),
        ]);
        self.wait_until_healthy(nodes);
    }

    /// Starts Prometheus alongside the nodes and returns its address.
    pub(crate) fn start_prometheus(&self, image: &str) -> SocketAddr {
        let variable = format!("PROMETHEUS_IMAGE={image}");
        let up = [
            "-p",
            PROJECT,
            "-f",
            FILE,
            "up",
            "--detach",
            "--no-deps",
            "prometheus",
        ];
        output(
            "env",
            &[&[&*variable, OPEN_FILES, "docker-compose"], &up[..]].concat(),
        );
        "127.0.0.1:9090".parse().expect("address should be valid")
    }

    /// Returns the IDs of the nodes' containers, keyed by Compose container number.
    pub(crate) fn containers(&self) -> BTreeMap<usize, String> {
        let project = format!("label=com.docker.compose.project={PROJECT}");
        let format = r#"{{.Label "com.docker.compose.container-number"}} {{.ID}}"#;
        let nodes = [
            "--filter",
            &project,
            "--filter",
            "label=com.docker.compose.service=node",
        ];
        let listed = docker(&[&["ps"], &nodes[..], &["--format", format]].concat());
        let container = |line: &str| {
            let (number, id) = line.split_once(' ')?;
            Some((number.parse().ok()?, id.to_string()))
        };
        listed.lines().filter_map(container).collect()
    }

    /// The HTTP addresses of the nodes.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.containers()
            .values()
            .map(|container| address(container))
            .collect()
    }

    /// Waits until every node sees `nodes` healthy members and has no under-replicated slots. Uses
    /// only HTTP endpoints that exist in every shoal release.
    pub(crate) fn wait_until_healthy(&self, nodes: usize) {
        let is_node_healthy = |node: &SocketAddr| is_healthy(*node, nodes);
        let converged = poll(WAIT_TIMEOUT, || {
            let addresses = self.addresses();
            addresses.len() == nodes && addresses.iter().all(is_node_healthy)
        });
        assert!(
            converged,
            "{nodes} nodes did not form a cluster: {}",
            self.logs()
        );
    }

    fn logs(&self) -> String {
        let containers = self.containers();
        containers
            .values()
            .map(|container| docker(&["logs", "--tail", "5", container]))
            .collect()
    }

    /// The name of the project's Docker network.
    fn network(&self) -> String {
        format!("{PROJECT}_default")
    }

    /// Stops a node and asserts that it exits cleanly.
    pub(crate) fn stop(container: &str) {
        docker(&["stop", "--time", GRACE, container]);
        assert_eq!(
            docker(&["inspect", "--format", "{{.State.ExitCode}}", container]).trim(),
            "0"
        );
    }
}

impl Drop for Compose {
    fn drop(&mut self) {
        // Ignore errors: the test result is already determined.
        let _ = Command::new("docker-compose")
            .args(["-p", PROJECT, "-f", FILE, "down", "--volumes", "-t", "1"])
            .output();
    }
}

/// The HTTP address of the node in a container.
pub(crate) fn address(container: &str) -> SocketAddr {
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = docker(&["inspect", "--format", format, container]);
    SocketAddr::new(
        address
            .trim()
            .parse()
            .expect("container should have an IP address"),
        8001,
    )
}

/// Returns `true` if `node` is ready, sees `nodes` healthy members, and has no under-replicated
/// slots.
pub(crate) fn is_healthy(node: SocketAddr, nodes: usize) -> bool {
    let get_json = |path: &str| {
        let response = http::request(node, "GET", path, &[], b"").ok()?;
        (response.status == 200).then(|| response.json())
    };
    let health = get_json("/api/v1/health");
    let readiness = http::request(node, "GET", "/readyz", &[], b"");
    let Some((cluster, metrics)) = get_json("/admin/cluster").zip(get_json("/admin/metrics"))
    else {
        return false;
    };

    let members = cluster["cluster_status"]["nodes"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    health.is_some()
        && readiness.is_ok_and(|response| response.status == 200)
        && members
            .iter()
            .filter(|member| member["status"] == "healthy")
            .count()
            == nodes
        && metrics["migration_stats"]["under_replicated_slots"] == 0
}

/// A test step: its name, the number of nodes that receive client requests, and an action. The
/// action scales the cluster or injects a fault into the container whose ID it is given.
type Step = (&'static str, usize, fn(&Compose, &str));

const STEPS: &[Step] = &[
    ("scaled to five", NODES, |compose, _| compose.scale(5)),
    ("scaled back to three", NODES, |compose, _| {
        compose.scale(NODES);
    }),
    ("killed and restarted", NODES - 1, |_, last| {
        docker(&["kill", last]);
        sleep(FAULT_DURATION);
        docker(&["start", last]);
    }),
    ("paused for 8 s", NODES - 1, |_, last| {
        docker(&["pause", last]);
        sleep(FAULT_DURATION);
        docker(&["unpause", last]);
    }),
    ("partitioned for 8 s", NODES - 1, |compose, last| {
        docker(&["network", "disconnect", &compose.network(), last]);
        sleep(FAULT_DURATION);
        docker(&["network", "connect", &compose.network(), last]);
    }),
    (
        "recreated with a new address",
        NODES - 1,
        |compose, last| {
            let before = address(last);
            docker(&["rm", "--force", last]);
            // Start a placeholder container that takes the freed IP address, so that the recreated
            // node gets a different one.
            let network = compose.network();
            let wait = ["wait", "--timeout", "1h"];
            let other = docker(
                &[
                    &["run", "--detach", "--rm", "--network", &network, IMAGE],
                    &wait[..],
                ]
                .concat(),
            );
            compose.scale(NODES);
            docker(&["kill", other.trim()]);
            assert!(!compose.addresses().contains(&before));
        },
    ),
    ("restarted", NODES - 1, |_, last| {
        Compose::stop(last);
        docker(&["start", last]);
    }),
];

#[test]
fn documented_commands_start_a_cluster() {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("page");
    output(
        "sh",
        &[
            "-euc",
            &format!("rm -rf {0}; mkdir {0}; cp -r deploy {0}", dir.display()),
        ],
    );

    let file = dir.join("deploy/compose.yaml");
    let commands = crate::commands("Containers").replace("docker compose", "docker-compose");
    // Pass `-T` to `exec`, because tests run without a TTY.
    let commands = commands.replace(" exec ", " exec -T ");
    let stdout = output(
        "env",
        &[
            OPEN_FILES,
            "sh",
            "-euc",
            &format!("cd {}; {commands}", dir.display()),
        ],
    );

    output(
        "docker-compose",
        &[
            "-f",
            file.to_str().expect("path should be UTF-8"),
            "down",
            "--volumes",
            "-t",
            "1",
        ],
    );

    assert_eq!(stdout.matches("  healthy  ").count(), 3, "{stdout}");
    assert!(
        stdout.lines().any(|line| line.starts_with("web.")),
        "output should contain an API key: {stdout}"
    );
}

#[test]
fn persistent_cluster_keeps_its_keys_through_down() {
    let compose = |script: &str| {
        let script = format!(
            "compose() {{ docker-compose -p {PROJECT} -f deploy/compose.persistent.yaml \"$@\"; }}
             shoal() {{ compose exec -T node1 /shoal \"$@\"; }}
             {script}"
        );
        output("env", &[OPEN_FILES, "sh", "-euc", &script])
    };
    let value = compose(
        "trap 'compose down --volumes -t 1 >&2' EXIT
         {
             compose up --detach && shoal wait --healthy 3
             shoal put greeting hello
             compose down
             compose up --detach && shoal wait --healthy 3
         } >&2
         shoal get greeting",
    );
    assert_eq!(value.trim(), "hello");
}

#[test]
fn docker_kill_from_five_nodes_down_to_one_fails_no_request_and_loses_no_key() {
    let compose = Compose::start(IMAGE, 5);
    let last = compose.addresses()[2];
    let containers = compose.containers();

    let mut report = Report::begin(last);
    for (victim, left) in [1, 5, 2, 4].into_iter().zip([4, 3, 2, 1]) {
        report.step(&format!("killed down to {left}"), &[last], || {
            docker(&["kill", &containers[&victim]]);
            compose.wait_until_healthy(left);
            compose.addresses()
        });
    }
    report.end();
}

#[test]
fn container_faults_cause_no_failed_requests_or_data_loss() {
    let started = Instant::now();
    let compose = Compose::start(IMAGE, NODES);
    println!(
        "three nodes formed a cluster {:.1} s after `up`",
        started.elapsed().as_secs_f64()
    );

    let mut report = Report::begin(compose.addresses()[0]);
    for (name, loaded_nodes, action) in STEPS {
        let containers = compose.containers();
        report.step(name, &compose.addresses()[..*loaded_nodes], || {
            action(
                &compose,
                containers
                    .values()
                    .last()
                    .expect("cluster should have a node"),
            );
            compose.wait_until_healthy(if *name == "scaled to five" { 5 } else { NODES });
            compose.addresses()
        });
    }

    // Lower the memory limit of a running container, and check that `shoal doctor` reports the new
    // limit.
    let (_, limited) = compose
        .containers()
        .pop_first()
        .expect("cluster should have a node");
    docker(&[
        "update",
        "--memory",
        "100m",
        "--memory-swap",
        "100m",
        &limited,
    ]);

    let doctor = Command::new("docker")
        .args(["exec", &limited, "/shoal", "doctor"])
        .output()
        .expect("docker should run");
    let stdout = String::from_utf8_lossy(&doctor.stdout);
    assert!(
        stdout.contains("is limited to 100MiB") && stdout.contains("--max-memory"),
        "{stdout}"
    );

    let stopping = Instant::now();
    compose.call(&["stop"]);
    println!(
        "all nodes stopped in {:.1} s",
        stopping.elapsed().as_secs_f64()
    );
    report.end();
}
