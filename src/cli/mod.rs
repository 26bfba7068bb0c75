//! The command-line interface: parses arguments, validates the environment and runs a subcommand.
//! Each subcommand has its own module.
//!
//! Invariant: a command exits with a meaningful exit code even if it cannot write to stdout or
//! stderr.

mod arguments;
mod bench;
mod config;
mod copy;
mod delete;
mod demo;
mod doctor;
mod environment;
mod flush;
mod force;
mod generate;
mod get;
mod health;
mod hot;
mod init;
mod key;
mod leave;
mod list;
mod memory;
mod node;
mod nodes;
mod output;
mod proof;
mod pubsub;
mod put;
mod reload;
mod runtime;
mod samples;
mod secret;
mod settings;
mod slowlog;
mod stats;
mod systemd;
mod target;
mod top;
mod wait;
mod watch;

use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use self::settings::Settings;
use self::target::Target;
use crate::client::ClientError;
use crate::config::NodeArgs;
use crate::store::Heap;

/// Exit code for usage errors, including problems with the environment that the user must fix.
const EXIT_USAGE: u8 = 2;
const VERSION: &str = concat!(
    env!("CARGO_PKG_VERSION"),
    " (",
    env!("BUILD_DESCRIPTION"),
    ")"
);

/// A gossip-based peer-to-peer cache. Every node serves HTTP and Redis on a single address.
#[derive(Debug, Parser)]
#[command(name = "shoal", version = VERSION, arg_required_else_help = true)]
#[command(
    after_help = "Exit codes: 0 success, 1 not found or rejected, 2 usage error, 3 node unreachable.\n\n\
    Examples:\n  shoal demo\n  shoal node --listen 127.0.0.1:8001 --id node1 --join 127.0.0.1:8002\n  \
    shoal node --listen 127.0.0.1:8002 --id node2 --join 127.0.0.1:8001\n  \
    shoal put greeting hello && shoal get greeting --node 127.0.0.1:8002"
)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node
    #[command(
        after_help = "Examples:\n  shoal node --listen 127.0.0.1:8001 --id node1 --join 127.0.0.1:8002\n  \
        shoal node --listen 127.0.0.1:8002 --id node2 --join 127.0.0.1:8001\n  \
        shoal node --listen 0.0.0.0:8001 --advertise 10.0.0.5:8001 --join cache.internal:8001 \
        --cluster-secret-file secret"
    )]
    Node(Box<NodeArgs>),
    /// Print the effective node configuration and the source of each setting
    #[command(
        after_help = "Examples:\n  shoal config --config shoal.toml\n  shoal config --check shoal.toml"
    )]
    Config(Box<config::ConfigArgs>),
    /// Run a local demo cluster
    #[command(after_help = "Examples:\n  shoal demo\n  shoal demo --nodes 5 --port 9001")]
    Demo(demo::DemoArgs),
    /// Print the value of a key
    #[command(
        after_help = "Examples:\n  shoal get greeting\n  shoal get 'photos/1 2.png' > 12.png"
    )]
    Get(get::GetArgs),
    /// Set the value of a key
    #[command(
        after_help = "Examples:\n  shoal put greeting hello\n  shoal put greeting hello --ttl 60\n  \
        shoal put photo --content-type image/png - < photo.png"
    )]
    Put(put::PutArgs),
    /// Delete a key
    #[command(after_help = "Example:\n  shoal delete greeting")]
    Delete(delete::DeleteArgs),
    /// Delete all keys with a prefix, cluster-wide
    #[command(after_help = "Examples:\n  shoal flush user:\n  shoal flush ''")]
    Flush(flush::FlushArgs),
    /// List keys, one per line, in no particular order
    #[command(after_help = "Examples:\n  shoal list\n  shoal list user:")]
    List(list::ListArgs),
    /// Copy keys with their TTLs between shoal, Redis and files
    #[command(
        after_help = "Examples:\n  shoal copy redis://old:6379 redis://cache:8001 --source-key-file password --target-key-file app-key\n  \
        shoal copy redis://127.0.0.1:8001 sessions.keys --match 'session:*'\n  \
        shoal copy sessions.keys rediss://cache:8001 --target-key-file app-key --tls-ca ca.pem"
    )]
    Copy(copy::CopyArgs),
    /// Publish a message, and print the number of its receivers
    #[command(after_help = "Example:\n  shoal publish news hello")]
    Publish(pubsub::PublishArgs),
    /// Print the channel and text of each message, one per line; fails if a message may have been
    /// lost
    #[command(
        after_help = "Examples:\n  shoal subscribe news\n  shoal subscribe --pattern 'changed:*'"
    )]
    Subscribe(pubsub::SubscribeArgs),
    /// Benchmark a cluster's throughput and latency
    #[command(
        after_help = "Examples:\n  shoal bench\n  shoal bench --rate 5000 --duration 1m --zipf 1 --reads 0.95 --json"
    )]
    Bench(bench::BenchArgs),
    /// List the cluster's members
    #[command(after_help = "Example:\n  shoal nodes --node 127.0.0.1:8002")]
    Nodes(Target),
    /// Show the most frequently requested keys
    #[command(after_help = "Examples:\n  shoal hot\n  shoal hot --limit 5 --node 127.0.0.1:8002")]
    Hot(hot::HotArgs),
    /// Show the hit ratio, evictions, latency and errors by node, by command and by API key
    #[command(after_help = "Examples:\n  shoal stats\n  shoal stats --interval 10s")]
    Stats(stats::StatsArgs),
    /// Show the slowest recent commands, with their keys and clients
    #[command(after_help = "Examples:\n  shoal slowlog\n  shoal slowlog --limit 5")]
    Slowlog(slowlog::SlowlogArgs),
    /// Show the key prefixes and the keys that take the most memory
    #[command(after_help = "Examples:\n  shoal memory\n  shoal memory session:")]
    Memory(memory::MemoryArgs),
    /// Check a node's liveness or readiness; no API key required
    #[command(
        after_help = "Examples:\n  shoal health\n  shoal health --ready --node 127.0.0.1:8002"
    )]
    Health(health::HealthArgs),
    /// Wait until a node is ready and a given number of nodes are serving
    #[command(after_help = "Example:\n  shoal wait --healthy 3 --timeout 30s")]
    Wait(wait::WaitArgs),
    /// Check all nodes for failing commands and for network, clock, configuration and resource
    /// problems, and suggest fixes. The exit code is 1 if a problem is critical
    #[command(after_help = "Example:\n  shoal doctor --node 127.0.0.1:8002")]
    Doctor(Target),
    /// Decommission a node: hand off its entries, leave the cluster and stop
    #[command(after_help = "Example:\n  shoal leave --node 127.0.0.1:8002")]
    Leave(Target),
    /// Stop waiting for nodes that are gone for good. Keys that only they had are lost, and all keys
    /// if most nodes are gone. Replies can be wrong if one of them still runs, or returns with its
    /// --data-dir
    #[command(after_help = "Example:\n  shoal force --node 127.0.0.1:8002")]
    Force(Target),
    /// Reload a node's configuration file, secrets, certificates and API keys
    #[command(after_help = "Example:\n  shoal reload --node 127.0.0.1:8002")]
    Reload(Target),
    /// Generate the cluster secret and initial API keys (admin and Prometheus) for a new cluster
    #[command(after_help = "Example:\n  shoal init access\n  \
        shoal node --listen :8001 --cluster-secret-file access/cluster-secret --api-keys-file access/api-keys")]
    Init(init::InitArgs),
    /// Generate a cluster secret for --cluster-secret-file
    #[command(after_help = "Example:\n  (umask 077; shoal secret > cluster-secret)")]
    Secret,
    /// Generate an API key for a client
    #[command(after_help = "Examples:\n  shoal key web --file api-keys\n  \
        shoal key reports --rights read --prefix report/ --file api-keys\n  \
        shoal key prometheus --rights metrics --file api-keys")]
    Key(key::KeyArgs),
    /// Print the header that signs a request to the node-to-node /internal API (required if the
    /// cluster has a secret)
    #[command(after_help = "Example:\n  \
        curl -H \"$(shoal proof --to node1 GET /internal/cluster/health)\" 127.0.0.1:8001/internal/cluster/health")]
    Proof(proof::ProofArgs),
    /// Stream cluster events, one per line
    #[command(after_help = "Example:\n  shoal watch --node 127.0.0.1:8002")]
    Watch(Target),
    /// Show a live view of members, hit ratios, latency, hot keys and events; press q to quit
    #[command(after_help = "Example:\n  shoal top --node 127.0.0.1:8002")]
    Top(Target),
    /// Generate man pages and shell completions for packaging
    #[command(after_help = "Example:\n  shoal generate package")]
    Generate(generate::GenerateArgs),
}

/// The reason a command failed, which determines its exit code.
#[derive(Debug)]
enum Failure {
    /// The key was not found, or the node rejected the request. Exit code 1.
    Refused(String),
    /// Invalid usage. Exit code 2.
    Usage(String),
    /// No node responded. Exit code 3.
    Unreachable(String),
    /// The process reading from stdout closed the pipe.
    OutputClosed,
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        match error {
            ClientError::Unreachable { .. }
            | ClientError::Interrupted { .. }
            | ClientError::Timeout { .. } => Failure::Unreachable(error.to_string()),
            ClientError::Refused { status: 401, .. } => Failure::Refused(format!(
                "{error}. This command reads the API key from --key-file"
            )),
            _ => Failure::Refused(error.to_string()),
        }
    }
}

/// Parses the command line, runs the command, and returns its exit code. A node defragments `heap`,
/// if given.
pub fn main(heap: Option<&'static dyn Heap>) -> ExitCode {
    let read = Settings::read(&arguments::command());
    let parsed =
        read.and_then(|settings| Ok((Cli::from_arg_matches(&settings.matches)?.command, settings)));
    let (parsed, settings) = match parsed {
        Ok(parsed) => parsed,
        Err(message) => return print_clap_message(&message),
    };

    if matches!(parsed, Command::Node(_) | Command::Config(_))
        && let Err(reason) = environment::check(&Cli::command())
    {
        return fail(&reason);
    }
    if let Command::Node(args) = &parsed {
        return node::run(args, settings, heap);
    }

    match runtime::for_command() {
        Ok(runtime) => {
            let code = runtime.block_on(run(parsed, &settings));
            // Exit without waiting for blocking tasks, such as pending writes to stdout or DNS
            // lookups.
            runtime.shutdown_background();
            code
        }
        Err(reason) => fail(&reason),
    }
}

/// Prints clap's output: help, the version or a usage error.
fn print_clap_message(message: &clap::Error) -> ExitCode {
    match message.print() {
        Err(error) if !message.use_stderr() && error.kind() != ErrorKind::BrokenPipe => {
            let _ = writeln!(io::stderr(), "shoal: cannot write to stdout: {error}");
            ExitCode::FAILURE
        }
        _ => ExitCode::from(message.exit_code() as u8),
    }
}

/// Prints a startup error to stderr and returns `EXIT_USAGE`. Write errors are ignored.
fn fail(reason: &str) -> ExitCode {
    let _ = writeln!(io::stderr(), "shoal: {reason}");
    ExitCode::from(EXIT_USAGE)
}

/// Runs any command except `node`.
async fn run(command: Command, settings: &Settings) -> ExitCode {
    // These commands exit successfully if stdout is closed, because users often pipe them into
    // `head`. Other commands treat a closed stdout as a failure.
    let is_interactive = matches!(
        command,
        Command::Demo(_)
            | Command::List(_)
            | Command::Nodes(_)
            | Command::Watch(_)
            | Command::Subscribe(_)
    );

    let result = match command {
        Command::Node(_) => unreachable!("`main` should have handled the `node` command"),
        Command::Config(args) => config::run(&args, settings).await,
        Command::Demo(args) => demo::run(&args).await,
        Command::Get(args) => get::run(&args).await,
        Command::Put(args) => put::run(args).await,
        Command::Delete(args) => delete::run(&args).await,
        Command::Flush(args) => flush::run(&args).await,
        Command::List(args) => list::run(&args).await,
        Command::Copy(args) => copy::run(args).await,
        Command::Publish(args) => pubsub::publish(args).await,
        Command::Subscribe(args) => pubsub::subscribe(&args).await,
        Command::Bench(args) => bench::run(&args).await,
        Command::Nodes(target) => nodes::run(&target).await,
        Command::Hot(args) => hot::run(&args).await,
        Command::Stats(args) => stats::run(&args).await,
        Command::Slowlog(args) => slowlog::run(&args).await,
        Command::Memory(args) => memory::run(&args).await,
        Command::Watch(target) => watch::run(&target).await,
        Command::Top(target) => top::run(&target).await,
        Command::Health(args) => health::run(&args).await,
        Command::Wait(args) => wait::run(&args).await,
        Command::Doctor(target) => doctor::run(&target).await,
        Command::Reload(target) => reload::run(&target).await,
        Command::Leave(target) => leave::run(&target).await,
        Command::Force(target) => force::run(&target).await,
        Command::Init(args) => init::run(&args).await,
        Command::Secret => secret::run().await,
        Command::Key(args) => key::run(args).await,
        Command::Proof(args) => proof::run(args).await,
        Command::Generate(args) => generate::run(&args),
    };

    let (code, reason) = match result {
        Ok(()) => return ExitCode::SUCCESS,
        Err(Failure::OutputClosed) if is_interactive => return ExitCode::SUCCESS,
        Err(Failure::OutputClosed) => return ExitCode::FAILURE,
        Err(Failure::Refused(reason)) => (1, reason),
        Err(Failure::Usage(reason)) => (EXIT_USAGE, reason),
        Err(Failure::Unreachable(reason)) => (3, reason),
    };
    output::print_error(&reason).await;
    ExitCode::from(code)
}
