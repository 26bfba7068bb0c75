//! `shoal demo`: runs several nodes on this machine, and prints commands to try.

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

/// How long the nodes may take to find each other.
const FORMING_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node may take to stop before it is killed.
const STOPPING_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the demo waits for its last line to be written.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
pub(super) struct DemoArgs {
    /// Number of nodes, 1-50
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=50))]
    nodes: u16,
    /// Port of the first node, 1-65000; the others use the ports after it
    #[arg(long, value_name = "PORT", default_value_t = 8001)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=65000))]
    port: u16,
    /// Show the nodes' logs here instead of writing them to files
    #[arg(long)]
    logs: bool,
}

impl DemoArgs {
    fn address(&self, index: u16) -> String {
        format!("127.0.0.1:{}", self.port + index)
    }

    /// The arguments of one node. It joins all others, so that any node can be killed and started again.
    fn arguments(&self, index: u16) -> Vec<String> {
        let others = (0..self.nodes).filter(|other| *other != index).map(|other| self.address(other));
        let mut arguments: Vec<String> =
            ["node", "--listen", &self.address(index), "--id", &format!("node{}", index + 1)]
                .map(String::from)
                .into();
        let join = others.collect::<Vec<_>>().join(",");
        if !join.is_empty() {
            arguments.extend(["--join".to_string(), join]);
        }
        if std::env::var_os("SHOAL_MAX_MEMORY").is_none() {
            // By default, each node would take most of a container's memory.
            arguments.extend(["--max-memory", "32MiB"].map(String::from));
        }
        arguments
    }
}

pub(super) async fn run(args: &DemoArgs) -> Result<(), Failure> {
    check_ports(args)?;
    let logs = if args.logs { Logs::Shown } else { Logs::Kept(log_folder()?) };
    let mut nodes = Vec::new();
    let ended = tokio::select! {
        // The signal is polled first, so that no node starts before a signal would stop it.
        biased;
        () = stop_wanted() => Ok(()),
        ended = play(args, &mut nodes, &logs) => ended,
    };
    // The terminal may be closed or blocked. The nodes must stop even then.
    let _ = timeout(FAREWELL_TIMEOUT, output::line("\nstopping the nodes")).await;
    stop(&mut nodes).await;
    if let (Ok(()), Logs::Kept(folder)) = (&ended, &logs) {
        // A folder that stays does no harm.
        let _ = std::fs::remove_dir_all(folder);
    }
    ended
}

/// Where the nodes' logs go.
enum Logs {
    Shown,
    Kept(PathBuf),
}

impl Logs {
    fn of(&self, name: &str) -> io::Result<Stdio> {
        match self {
            Logs::Shown => Ok(Stdio::inherit()),
            Logs::Kept(folder) => Ok(File::create(folder.join(format!("{name}.log")))?.into()),
        }
    }

    /// Ends an error message with where to look.
    fn hint(&self) -> String {
        match self {
            Logs::Shown => "see above".into(),
            Logs::Kept(folder) => format!("see the logs in {}", folder.display()),
        }
    }
}

struct Node {
    name: String,
    process: Child,
    ended: bool,
}

async fn play(args: &DemoArgs, nodes: &mut Vec<Node>, logs: &Logs) -> Result<(), Failure> {
    for index in 0..args.nodes {
        nodes.push(start(args, index, logs)?);
    }
    wait_until_formed(args, nodes, logs).await?;
    output::write(introduction(args, nodes, logs)).await?;
    tokio::select! {
        failure = follow(args) => Err(failure),
        failure = report_deaths(nodes) => Err(failure),
    }
}

/// Shows the events until the output is closed, even after a time without any node.
async fn follow(args: &DemoArgs) -> Failure {
    for index in (0..args.nodes).cycle() {
        if let Err(Failure::NobodyReads) = watch::follow(&args.address(index), &Access::default()).await {
            break;
        }
        sleep(Duration::from_secs(1)).await;
    }
    Failure::NobodyReads
}

fn check_ports(args: &DemoArgs) -> Result<(), Failure> {
    for index in 0..args.nodes {
        let address = args.address(index);
        if TcpListener::bind(&address).is_err() || UdpSocket::bind(&address).is_err() {
            let port = args.port + index;
            return Err(Failure::Usage(format!("port {port} is in use; choose others with --port")));
        }
    }
    Ok(())
}

/// Makes a new folder with a random name. All users may write to the temporary folder, so another user could have made a folder
/// with a known name.
fn log_folder() -> Result<PathBuf, Failure> {
    let folder = std::env::temp_dir().join(format!("shoal-demo-{:08x}", rand::random::<u32>()));
    let made = DirBuilder::new().mode(0o700).create(&folder);
    made.map_err(|error| Failure::Usage(format!("cannot make {} for the logs: {error}", folder.display())))?;
    Ok(folder)
}

fn start(args: &DemoArgs, index: u16, logs: &Logs) -> Result<Node, Failure> {
    let name = format!("node{}", index + 1);
    let start = || {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(args.arguments(index)).args(["--log-format", "text"]);
        // These variables would give every node the same address, or lead it into another cluster.
        command.env_remove("SHOAL_ADVERTISE").env_remove("SHOAL_JOIN");
        // Each node has its own process group, so that Ctrl-C reaches only the demo, which then stops the nodes.
        command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(logs.of(&name)?)
            .kill_on_drop(true)
            .spawn()
    };
    let process =
        start().map_err(|error: io::Error| Failure::Usage(format!("cannot start {name}: {error}")))?;
    Ok(Node { name, process, ended: false })
}

/// Waits until every node sees all of them, in a ring that has slots for each.
async fn wait_until_formed(args: &DemoArgs, nodes: &mut [Node], logs: &Logs) -> Result<(), Failure> {
    let deadline = Instant::now() + FORMING_TIMEOUT;
    for index in 0..args.nodes {
        let client = NodeClient::new(args.address(index), &Access::default());
        while !is_up(&client, nodes.len()).await {
            let ended = nodes.iter_mut().find_map(|node| Some((node.process.try_wait().ok()??, &node.name)));
            if let Some((status, name)) = ended {
                return Err(Failure::Refused(format!("{name} ended with {status}; {}", logs.hint())));
            }
            if Instant::now() > deadline {
                return Err(Failure::Unreachable(format!(
                    "the nodes did not find each other; {}",
                    logs.hint()
                )));
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

/// Whether the node serves, and sees `count` members.
async fn is_up(client: &NodeClient, count: usize) -> bool {
    client.cluster().await.is_ok_and(|cluster| is_whole(&cluster, count))
        && client.health().await.is_ok_and(|health| health.status == "healthy")
}

fn is_whole(cluster: &Cluster, count: usize) -> bool {
    let nodes = &cluster.cluster_status.nodes;
    nodes.len() == count && nodes.iter().all(|node| node.status == "healthy" && node.slots > 0)
}

fn introduction(args: &DemoArgs, nodes: &[Node], logs: &Logs) -> String {
    let pid = |node: &Node| node.process.id().map_or_else(|| "?".into(), |pid| pid.to_string());
    let greeting = match nodes.len() {
        1 => "1 node is up:".to_string(),
        count => format!("{count} nodes are up and see each other:"),
    };
    let mut text = format!("The console: http://{}/\n\n{greeting}\n\n", args.address(0));
    for (index, node) in (0..).zip(nodes) {
        text.push_str(&format!("  {:7} http://{}   pid {}\n", node.name, args.address(index), pid(node)));
    }
    if let Logs::Kept(folder) = logs {
        text.push_str(&format!("\nTheir logs are in {} until the demo ends.\n", folder.display()));
    }
    let last = args.nodes - 1;
    let [first, second, third] = [0, 1, 2].map(|index: u16| args.address(index.min(last)));
    let port = args.port;
    let Node { name, .. } = &nodes[usize::from(last)];
    let (pid, program, arguments) =
        (pid(&nodes[usize::from(last)]), program(), args.arguments(last).join(" "));
    text.push_str(&format!(
        r#"
Try, in another terminal:

  curl -X PUT http://{first}/api/v1/cache/greeting -H 'Content-Type: application/json' \
       -d '{{"value":"hello"}}'
  curl http://{second}/api/v1/cache/greeting
  curl http://{third}/api/v1/cache/greeting
  redis-cli -p {port} get greeting
  curl -X DELETE http://{second}/api/v1/cache/greeting
  {program} nodes --node {first}

Kill {name}, and see below how the others notice:

  kill -9 {pid}

Start it again. This node does not end with the demo:

  {program} {arguments}

What happens, as `shoal watch` shows it (Ctrl-C stops the nodes):

"#
    ));
    text
}

/// The name that this program was called by, for commands that can be pasted.
fn program() -> String {
    std::env::args().next().unwrap_or_else(|| "shoal".into())
}

/// Prints how each node ended, until the output is closed.
async fn report_deaths(nodes: &mut [Node]) -> Failure {
    loop {
        for node in nodes.iter_mut().filter(|node| !node.ended) {
            if let Ok(Some(status)) = node.process.try_wait() {
                node.ended = true;
                let line = format!("              the process of {} ended: {status}", node.name);
                if let Err(failure) = output::line(&line).await {
                    return failure;
                }
            }
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Waits for Ctrl-C, SIGTERM, or the end of the terminal. The last one would not reach the nodes' own process groups.
async fn stop_wanted() {
    // Fails only for signals that cannot be caught.
    let mut hangup = signal(SignalKind::hangup()).expect("SIGHUP can be caught");
    tokio::select! {
        () = node::signalled() => {}
        _ = hangup.recv() => {}
    }
}

/// Stops all nodes at once. If they stopped one after another, each would hand its entries to the next one to stop.
async fn stop(nodes: &mut [Node]) {
    let deadline = Instant::now() + STOPPING_TIMEOUT;
    for node in nodes.iter() {
        // A node that has ended and was waited for has no process id.
        if let Some(pid) = node.process.id().and_then(|pid| Pid::from_raw(pid as i32)) {
            // Fails if the process has just ended, which does no harm.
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
    fn every_node_joins_all_others_so_that_any_may_be_started_again() {
        let args = DemoArgs { nodes: 3, port: 8001, logs: false };
        assert_eq!(
            args.arguments(1).join(" "),
            "node --listen 127.0.0.1:8002 --id node2 --join 127.0.0.1:8001,127.0.0.1:8003 --max-memory 32MiB"
        );
    }

    #[test]
    fn a_port_in_use_is_named() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let Err(Failure::Usage(reason)) = check_ports(&DemoArgs { nodes: 1, port, logs: false }) else {
            panic!("port {port} is taken");
        };
        assert_eq!(reason, format!("port {port} is in use; choose others with --port"));
    }
}
