//! `shoal demo`: runs a local cluster and prints example commands.

use std::fs::{DirBuilder, File};
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{Failure, node, output, watch};
use crate::client::{Access, Cluster, NodeClient};

/// Timeout for the cluster to form.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(20);
/// Grace period for a node to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a node that saves its entries.
const SAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait for the shutdown message to be written to stdout.
const FINAL_MESSAGE_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
pub(super) struct DemoArgs {
    /// Number of nodes: 1 to 50
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=50))]
    nodes: u16,
    /// Number of zones to spread the nodes over: 1 to --nodes [default: none, so all nodes share a
    /// zone]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=50))]
    zones: Option<u16>,
    /// Port of the first node: 1 to 65000. Additional nodes use consecutive ports (PORT+1, PORT+2,
    /// ...)
    #[arg(long, value_name = "PORT", default_value_t = 8001)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=65000))]
    port: u16,
    /// Directory in which the nodes save their entries when the demo exits, so that the next demo
    /// starts with them [default: none]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Print the nodes' logs to the terminal instead of writing them to files
    #[arg(long)]
    logs: bool,
}

impl DemoArgs {
    fn address(&self, index: u16) -> String {
        format!("127.0.0.1:{}", self.port + index)
    }

    fn zone(&self, index: u16) -> Option<String> {
        self.zones.map(|zones| format!("zone{}", index % zones + 1))
    }

    /// Returns the command-line arguments for one node. `--join` lists all the other nodes, so that
    /// a restarted node can rejoin through any of them.
    fn arguments(&self, index: u16) -> Vec<String> {
        let others = (0..self.nodes)
            .filter(|other| *other != index)
            .map(|other| self.address(other));
        let mut arguments: Vec<String> = [
            "node",
            "--listen",
            &self.address(index),
            "--id",
            &format!("node{}", index + 1),
        ]
        .map(String::from)
        .into();
        arguments.extend(
            self.zone(index)
                .into_iter()
                .flat_map(|zone| ["--zone".into(), zone]),
        );

        let join = others.collect::<Vec<_>>().join(",");
        if !join.is_empty() {
            arguments.extend(["--join".to_string(), join]);
        }

        if let Some(directory) = &self.data_dir {
            let own = directory.join(format!("node{}", index + 1));
            arguments.extend(["--data-dir".into(), own.display().to_string()]);
            // Every node starts at once, so one that is missing was in an earlier, larger demo.
            arguments.extend(["--repair-delay", "5s"].map(String::from));
        }

        if std::env::var_os("SHOAL_MAX_MEMORY").is_none() {
            // In a container, `--max-memory` defaults to two thirds of the container's memory. With
            // that default, several nodes could run the container out of memory.
            arguments.extend(["--max-memory", "32MiB"].map(String::from));
        }
        arguments
    }
}

pub(super) async fn run(args: &DemoArgs) -> Result<(), Failure> {
    check_zones(args)?;
    check_ports(args)?;
    let logs = if args.logs {
        Logs::Terminal
    } else {
        Logs::Files(create_log_dir()?)
    };

    let mut nodes = Vec::new();
    let result = tokio::select! {
        // Poll `shutdown_signal` first, so that the signal handlers are installed before any node
        // starts.
        biased;
        () = shutdown_signal() => Ok(()),
        result = run_cluster(args, &mut nodes, &logs) => result,
    };

    // Print with a timeout and ignore errors, so that a closed or blocked terminal cannot keep the
    // demo from stopping the nodes.
    let _ = timeout(FINAL_MESSAGE_TIMEOUT, output::line("\nstopping the nodes")).await;
    stop(args, &mut nodes).await;
    if let (Ok(()), Logs::Files(dir)) = (&result, &logs) {
        // Best effort: a leftover directory is harmless.
        let _ = std::fs::remove_dir_all(dir);
    }
    result
}

/// Destination of the nodes' logs.
enum Logs {
    Terminal,
    Files(PathBuf),
}

impl Logs {
    fn stdio_for(&self, name: &str) -> io::Result<Stdio> {
        match self {
            Logs::Terminal => Ok(Stdio::inherit()),
            Logs::Files(dir) => Ok(File::create(dir.join(format!("{name}.log")))?.into()),
        }
    }

    /// Returns a hint that tells the user where to find the logs. It is appended to error messages.
    fn hint(&self) -> String {
        match self {
            Logs::Terminal => "see above".into(),
            Logs::Files(dir) => format!("see the logs in {}", dir.display()),
        }
    }
}

struct Node {
    name: String,
    process: Child,
    has_exited: bool,
}

async fn run_cluster(args: &DemoArgs, nodes: &mut Vec<Node>, logs: &Logs) -> Result<(), Failure> {
    for index in 0..args.nodes {
        nodes.push(start(args, index, logs)?);
    }
    wait_until_formed(args, nodes, logs).await?;
    output::write(introduction(args, nodes, logs)).await?;
    tokio::select! {
        failure = follow_events(args) => Err(failure),
        failure = report_exits(nodes) => Err(failure),
    }
}

/// Prints cluster events until stdout is closed. Never stops trying to reconnect, even if all nodes
/// are down.
async fn follow_events(args: &DemoArgs) -> Failure {
    for index in (0..args.nodes).cycle() {
        if let Err(Failure::OutputClosed) =
            watch::follow(&args.address(index), &Access::default()).await
        {
            break;
        }
        sleep(Duration::from_secs(1)).await;
    }
    Failure::OutputClosed
}

fn check_zones(&DemoArgs { nodes, zones, .. }: &DemoArgs) -> Result<(), Failure> {
    match zones {
        Some(zones) if zones > nodes => Err(Failure::Usage(format!(
            "--zones {zones} needs a node in each zone; use at most --zones {nodes}, or at least --nodes {zones}"
        ))),
        _ => Ok(()),
    }
}

fn check_ports(args: &DemoArgs) -> Result<(), Failure> {
    for index in 0..args.nodes {
        let address = args.address(index);
        if TcpListener::bind(&address).is_err() || UdpSocket::bind(&address).is_err() {
            let port = args.port + index;
            return Err(Failure::Usage(format!(
                "port {port} is in use; choose another range with --port"
            )));
        }
    }
    Ok(())
}

/// Creates a log directory in the world-writable temp directory. The name is random, so that
/// another user cannot predict it and create the directory first.
fn create_log_dir() -> Result<PathBuf, Failure> {
    let dir = std::env::temp_dir().join(format!("shoal-demo-{:08x}", rand::random::<u32>()));
    let created = DirBuilder::new().mode(0o700).create(&dir);
    created.map_err(|error| {
        Failure::Usage(format!(
            "cannot create log directory {}: {error}",
            dir.display()
        ))
    })?;
    Ok(dir)
}

fn start(args: &DemoArgs, index: u16, logs: &Logs) -> Result<Node, Failure> {
    let name = format!("node{}", index + 1);
    let start = || {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(args.arguments(index))
            .args(["--log-format", "text"]);

        // An inherited `SHOAL_ADVERTISE` would make all nodes advertise the same address. An
        // inherited `SHOAL_JOIN` could make them join another cluster, and only one could use an
        // inherited `SHOAL_DATA_DIR`.
        command
            .env_remove("SHOAL_DATA_DIR")
            .env_remove("SHOAL_ADVERTISE")
            .env_remove("SHOAL_JOIN");

        // Start each node in its own process group, so that Ctrl-C reaches only the demo process.
        // The demo then stops the nodes itself.
        command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(logs.stdio_for(&name)?)
            .kill_on_drop(true)
            .spawn()
    };

    let process = start()
        .map_err(|error: io::Error| Failure::Usage(format!("cannot start {name}: {error}")))?;
    Ok(Node {
        name,
        process,
        has_exited: false,
    })
}

/// Waits until every node reports that all members are healthy and have been assigned slots.
async fn wait_until_formed(
    args: &DemoArgs,
    nodes: &mut [Node],
    logs: &Logs,
) -> Result<(), Failure> {
    let deadline = Instant::now() + FORMATION_TIMEOUT;
    for index in 0..args.nodes {
        let client = NodeClient::new(args.address(index), &Access::default());
        while !is_up(&client, nodes.len()).await {
            let exited = nodes
                .iter_mut()
                .find_map(|node| Some((node.process.try_wait().ok()??, &node.name)));
            if let Some((status, name)) = exited {
                return Err(Failure::Refused(format!(
                    "{name} exited ({status}); {}",
                    logs.hint()
                )));
            }

            if Instant::now() > deadline {
                return Err(Failure::Unreachable(format!(
                    "timed out waiting for the cluster to form; {}",
                    logs.hint()
                )));
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

/// Whether the node is ready and sees `count` healthy members.
async fn is_up(client: &NodeClient, count: usize) -> bool {
    client
        .cluster()
        .await
        .is_ok_and(|cluster| is_fully_formed(&cluster, count))
        && client
            .why_not_ready()
            .await
            .is_ok_and(|reasons| reasons.is_empty())
}

fn is_fully_formed(cluster: &Cluster, count: usize) -> bool {
    let nodes = &cluster.cluster_status.nodes;
    nodes.len() == count
        && nodes
            .iter()
            .all(|node| node.status == "healthy" && node.slots > 0)
}

fn introduction(args: &DemoArgs, nodes: &[Node], logs: &Logs) -> String {
    let pid = |node: &Node| {
        node.process
            .id()
            .map_or_else(|| "?".into(), |pid| pid.to_string())
    };

    let greeting = match nodes.len() {
        1 => "1 node is up:".to_string(),
        count => format!("{count} nodes are up and have formed a cluster:"),
    };
    let mut text = format!("Web console: http://{}/\n\n{greeting}\n\n", args.address(0));
    for (index, node) in (0..).zip(nodes) {
        let zone = args
            .zone(index)
            .map(|zone| format!("   {zone}"))
            .unwrap_or_default();
        text.push_str(&format!(
            "  {:7} http://{}{zone}   pid {}\n",
            node.name,
            args.address(index),
            pid(node)
        ));
    }

    if let Logs::Files(dir) = logs {
        text.push_str(&format!(
            "\nLogs are in {} until the demo exits.\n",
            dir.display()
        ));
    }

    if let Some(directory) = &args.data_dir {
        text.push_str(&format!(
            "\nCtrl-C saves the keys in {}. Run the same command again to get them back.\n",
            directory.display()
        ));
    }

    let last = args.nodes - 1;
    let [first, second, third] = [0, 1, 2].map(|index: u16| args.address(index.min(last)));
    let port = args.port;
    let Node { name, .. } = &nodes[usize::from(last)];
    let (pid, program, arguments) = (
        pid(&nodes[usize::from(last)]),
        program(),
        args.arguments(last).join(" "),
    );
    text.push_str(&format!(
        r#"
Try these commands in another terminal:

  curl -X PUT http://{first}/api/v1/cache/greeting -H 'Content-Type: application/json' \
       -d '{{"value":"hello"}}'
  curl http://{second}/api/v1/cache/greeting
  curl http://{third}/api/v1/cache/greeting
  redis-cli -p {port} get greeting
  curl -X DELETE http://{second}/api/v1/cache/greeting
  {program} nodes --node {first}

Kill {name}, and watch the other nodes detect it in the events below:

  kill -9 {pid}

Restart it (the restarted node keeps running after the demo exits):

  {program} {arguments}

Cluster events, as shown by `shoal watch` (Ctrl-C stops the nodes):

"#
    ));
    text
}

/// Returns the name that this program was invoked with, so that the example commands can be run
/// exactly as printed.
fn program() -> String {
    std::env::args().next().unwrap_or_else(|| "shoal".into())
}

/// Prints the exit status of each node that exits. Runs until stdout is closed.
async fn report_exits(nodes: &mut [Node]) -> Failure {
    loop {
        for node in nodes.iter_mut().filter(|node| !node.has_exited) {
            if let Ok(Some(status)) = node.process.try_wait() {
                node.has_exited = true;
                let line = format!("              {} exited ({status})", node.name);
                if let Err(failure) = output::line(&line).await {
                    return failure;
                }
            }
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Waits for Ctrl-C, SIGTERM or SIGHUP. The demo must handle SIGHUP and stop the nodes itself: they
/// run in separate process groups, so they do not receive SIGHUP when the terminal closes.
async fn shutdown_signal() {
    // Registering a handler fails only for signals that cannot be caught.
    let mut hangup = signal(SignalKind::hangup()).expect("SIGHUP should be catchable");
    tokio::select! {
        () = node::stop_signal() => {}
        _ = hangup.recv() => {}
    }
}

/// Stops all nodes concurrently. Stopping them one by one would waste time: each node would hand
/// off its entries to another node that is about to stop.
async fn stop(args: &DemoArgs, nodes: &mut [Node]) {
    let saves = args.data_dir.is_some();
    let deadline = Instant::now() + if saves { SAVE_TIMEOUT } else { STOP_TIMEOUT };
    for node in nodes.iter() {
        // A process that has exited and been reaped has no PID.
        if let Some(pid) = node.process.id().and_then(|pid| Pid::from_raw(pid as i32)) {
            // Ignore the error, which can only mean that the process has just exited.
            let _ = kill_process(pid, Signal::TERM);
        }
    }
    for node in nodes {
        if timeout_at(deadline, node.process.wait()).await.is_err() {
            let _ = node.process.kill().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_uses_all_others_as_seeds() {
        let args = DemoArgs {
            nodes: 3,
            zones: Some(2),
            port: 8001,
            data_dir: None,
            logs: false,
        };
        assert_eq!(
            args.arguments(1).join(" "),
            "node --listen 127.0.0.1:8002 --id node2 --zone zone2 --join 127.0.0.1:8001,127.0.0.1:8003 \
             --max-memory 32MiB"
        );
    }

    #[test]
    fn every_zone_needs_a_node() {
        let check = |zones| {
            check_zones(&DemoArgs {
                nodes: 2,
                zones: Some(zones),
                port: 8001,
                data_dir: None,
                logs: false,
            })
        };
        assert!(check(2).is_ok());
        assert!(
            matches!(check(3), Err(Failure::Usage(reason)) if reason.contains("at most --zones 2"))
        );
    }

    #[test]
    fn error_names_the_port_in_use() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let Err(Failure::Usage(reason)) = check_ports(&DemoArgs {
            nodes: 1,
            zones: None,
            port,
            data_dir: None,
            logs: false,
        }) else {
            panic!("port {port} should be reported as in use");
        };
        assert_eq!(
            reason,
            format!("port {port} is in use; choose another range with --port")
        );
    }
}
