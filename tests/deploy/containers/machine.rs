//! Tests the Debian package on simulated machines: containers that run their own systemd.

use std::net::SocketAddr;
use std::time::Duration;

use shoal_kit::process::{WAIT_TIMEOUT, poll};

use crate::compose::{address, is_healthy};
use crate::{DEBIAN, NODES, Report, docker, http, output, try_docker};

/// The machine images: Debian 12 (systemd 252) and Debian 13 (systemd 257). The newer systemd
/// supports `Type=notify-reload`.
const IMAGES: [&str; 2] = [DEBIAN, "shoal-debian:trixie"];
const NETWORK: &str = "shoal-machines";
/// The `docker run` options for running systemd in a container. They let systemd mount file systems
/// and see all processes. `INIT` also makes `/` a shared mount, which systemd requires.
const DOCKER_OPTIONS: &[&str] = &[
    "--cap-add=SYS_ADMIN",
    "--cap-add=SYS_PTRACE",
    "--security-opt=seccomp=unconfined",
    "--security-opt=apparmor=unconfined",
    "--volume=/sys/fs/cgroup:/sys/fs/cgroup",
    "--tmpfs=/run",
    "--tmpfs=/tmp",
    "--env=container=docker",
];
const INIT: &str = "mount --make-rshared / && exec /sbin/init";

/// A container that is removed on drop.
struct Machine(String);

impl Machine {
    fn start(number: usize) -> Machine {
        let name = &format!("machine-{number}");
        let identity = [
            "run",
            "--detach",
            "--name",
            name,
            "--hostname",
            name,
            "--network",
            NETWORK,
        ];
        let image = IMAGES[number % IMAGES.len()];
        docker(&[&identity, DOCKER_OPTIONS, &[image, "sh", "-c", INIT]].concat());
        let machine = Machine(name.clone());
        let is_up = || machine.shell("systemctl is-system-running || true").trim() == "running";
        assert!(poll(WAIT_TIMEOUT, is_up), "{}", docker(&["logs", name]));
        machine
    }

    /// Runs a shell script, asserts that it succeeds, and returns its stdout.
    #[track_caller]
    fn shell(&self, script: &str) -> String {
        docker(&["exec", &self.0, "sh", "-euc", script])
    }

    fn install(&self, package: &str) {
        docker(&["cp", package, &format!("{}:/tmp.deb", self.0)]);
        self.shell("dpkg --install /tmp.deb");
    }

    fn address(&self) -> SocketAddr {
        address(&self.0)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        try_docker(&["rm", "--force", &self.0]);
    }
}

#[test]
fn documented_commands_start_a_service() {
    try_docker(&["network", "create", NETWORK]);
    let machine = Machine::start(1);
    machine.shell("mkdir /target");
    docker(&["cp", "target/debian", &format!("{}:/target", machine.0)]);
    machine.shell(&crate::commands("systemd"));
    let nodes = machine.shell("shoal nodes");
    assert_eq!(nodes.matches("  healthy  ").count(), 1, "{nodes}");

    // With the setting that the file suggests, a key outlasts the process, but not a purge.
    machine.shell(
        "sed --in-place 's/^#data-dir/data-dir/' /etc/shoal/shoal.toml; systemctl restart shoal
         shoal put greeting hello; systemctl restart shoal",
    );
    assert_eq!(machine.shell("shoal get greeting").trim(), "hello");
    machine.shell("dpkg --purge shoal; test -z \"$(find /var/lib -name replicas)\"");
}

#[test]
fn package_installs_upgrades_without_data_loss_and_purges() {
    let package = output("sh", &["-c", "ls -t target/debian/*.deb | head -1"]);
    let package = package.trim();
    try_docker(&["network", "create", NETWORK]);
    let machines: Vec<_> = (1..=NODES).map(Machine::start).collect();

    for machine in &machines {
        machine.install(package);
        machine.shell("test -s /usr/share/man/man1/shoal-node.1.gz && ! systemctl is-active shoal");
    }

    // Distribute the first machine's cluster secret and API keys to all machines.
    let access =
        machines[0].shell("tar --create --gzip --directory /etc/shoal access | base64 --wrap=0");
    http::set_api_key(machines[0].shell("cat /etc/shoal/access/admin-key").trim());
    for machine in &machines {
        machine.shell(&format!(
            "echo {access} | base64 --decode | tar --extract --gzip --directory /etc/shoal; \
             echo 'join = [\"machine-1:8001\", \"machine-2:8001\", \"machine-3:8001\"]' >> /etc/shoal/shoal.toml; \
             chmod 644 /etc/shoal/shoal.toml"
        ));
    }

    // `systemctl start` blocks until the node has joined, so start all nodes concurrently.
    for machine in &machines {
        docker(&[
            "exec",
            "--detach",
            &machine.0,
            "systemctl",
            "start",
            "shoal",
        ]);
    }

    let nodes: Vec<_> = machines.iter().map(Machine::address).collect();
    let all_healthy = || nodes.iter().all(|node| is_healthy(*node, NODES));
    assert!(
        poll(WAIT_TIMEOUT, all_healthy),
        "{}",
        machines[0].shell("journalctl --unit shoal")
    );

    let mut report = Report::begin(nodes[0]);
    for machine in &machines {
        let others: Vec<_> = nodes
            .iter()
            .copied()
            .filter(|node| *node != machine.address())
            .collect();
        report.step(
            &format!("package upgrade on {}", machine.0),
            &others,
            || {
                let pid = machine.shell("systemctl show --property MainPID shoal");
                machine.install(package);
                assert_ne!(
                    machine.shell("systemctl show --property MainPID shoal"),
                    pid
                );
                assert!(
                    poll(WAIT_TIMEOUT, all_healthy),
                    "{}",
                    machine.shell("journalctl --unit shoal")
                );
                nodes.clone()
            },
        );
    }
    report.end();

    for machine in &machines[..IMAGES.len()] {
        println!(
            "{}: {}",
            machine.0,
            machine
                .shell("systemctl --version")
                .lines()
                .next()
                .unwrap_or_default()
        );
        reload_and_hang(machine, all_healthy);
        println!(
            "{}",
            machine.shell("systemd-analyze security --no-pager shoal.service | tail -1")
        );
        machine
            .shell("systemd-analyze security --no-pager --threshold=12 shoal.service > /dev/null");
    }

    machines[0].shell(
        "cd /etc/shoal && echo 'listen = \"127.0.0.1:8002\"' > b.toml && systemctl start shoal@b && rm b.toml",
    );

    for machine in &machines {
        machine.shell(
            "systemctl enable shoal; dpkg --purge shoal; \
             ! systemctl is-active shoal shoal@b \
             && ! test -L /etc/systemd/system/multi-user.target.wants/shoal.service \
             && ! test -e /etc/shoal && ! test -e /usr/bin/shoal",
        );
    }
}

/// Checks that `systemctl reload` works, and that the systemd watchdog restarts a hung node.
fn reload_and_hang(machine: &Machine, is_cluster_healthy: impl Fn() -> bool) {
    machine.shell(
        "sed --in-place 's/^listen/log = \"debug\"\\nlisten/' /etc/shoal/shoal.toml; systemctl reload shoal",
    );
    let has_reloaded = || {
        machine
            .shell("journalctl --unit shoal")
            .contains("configuration reloaded")
    };
    assert!(
        poll(WAIT_TIMEOUT, has_reloaded),
        "{}",
        machine.shell("journalctl --unit shoal")
    );
    machine.shell("systemctl is-active shoal");

    machine.shell(
        "mkdir -p /run/systemd/system/shoal.service.d; \
         printf '[Service]\\nWatchdogSec=2\\n' > /run/systemd/system/shoal.service.d/test.conf; \
         systemctl daemon-reload; systemctl restart shoal; kill -STOP $(systemctl show --property MainPID --value shoal)",
    );
    let has_restarted = || {
        machine
            .shell("systemctl show --property NRestarts --value shoal")
            .trim()
            == "1"
    };
    assert!(
        poll(Duration::from_secs(30), has_restarted),
        "{}",
        machine.shell("journalctl --unit shoal")
    );

    assert!(
        machine
            .shell("journalctl --unit shoal")
            .contains("Watchdog timeout")
    );
    assert!(
        poll(WAIT_TIMEOUT, is_cluster_healthy),
        "{}",
        machine.shell("journalctl --unit shoal")
    );
}
