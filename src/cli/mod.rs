//! The command line: parses it, checks the environment, and runs the command; each command has its own file. Invariant: the exit
//! code tells how a command ended, even if its output cannot be written.

mod bench;
mod config;
mod delete;
mod demo;
mod doctor;
mod environment;
mod flush;
#[cfg(feature = "manual")]
mod generate;
mod get;
mod health;
mod hot;
mod init;
mod key;
mod leave;
mod list;
mod node;
mod nodes;
mod output;
mod proof;
mod put;
mod reload;
mod runtime;
mod secret;
mod settings;
mod systemd;
mod target;
#[cfg(feature = "top")]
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

/// Exit code for wrong usage, and for every other error that would occur again on a restart with the same flags and environment.
const UNUSABLE: u8 = 2;

/// A gossip-based peer-to-peer cache: equal nodes, one address each, HTTP and Redis from any of them.
#[derive(Debug, Parser)]
#[command(version, arg_required_else_help = true)]
#[command(after_help = "Exit codes: 0 done, 1 not found or refused, 2 usage, 3 unreachable.\n\n\
    Examples:\n  shoal demo\n  shoal node --listen 127.0.0.1:8001 --id node1\n  \
    shoal node --listen 127.0.0.1:8002 --id node2 --join 127.0.0.1:8001\n  \
    shoal put greeting hello && shoal get greeting --node 127.0.0.1:8002")]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node
    #[command(after_help = "Examples:\n  shoal node --listen 127.0.0.1:8001 --id node1\n  \
        shoal node --listen 127.0.0.1:8002 --id node2 --join 127.0.0.1:8001\n  \
        shoal node --listen 0.0.0.0:8001 --advertise 10.0.0.5:8001 --join cache.internal:8001 \
        --cluster-secret-file secret")]
    Node(Box<NodeArgs>),
    /// Print the settings that a node would have, with the source of each
    #[command(
        after_help = "Examples:\n  shoal config --config shoal.toml\n  shoal config --check shoal.toml"
    )]
    Config(Box<config::ConfigArgs>),
    /// Run several nodes on this machine, to try things out
    #[command(after_help = "Examples:\n  shoal demo\n  shoal demo --nodes 5 --port 9001")]
    Demo(demo::DemoArgs),
    /// Write a key's value to standard output
    #[command(after_help = "Examples:\n  shoal get greeting\n  shoal get 'photos/1 2.png' > 12.png")]
    Get(get::GetArgs),
    /// Store a value under a key
    #[command(after_help = "Examples:\n  shoal put greeting hello\n  shoal put greeting hello --ttl 60\n  \
        shoal put photo --content-type image/png - < photo.png")]
    Put(put::PutArgs),
    /// Remove a key
    #[command(after_help = "Example:\n  shoal delete greeting")]
    Delete(delete::DeleteArgs),
    /// Remove all keys with a prefix, at all nodes at once
    #[command(after_help = "Examples:\n  shoal flush user:\n  shoal flush ''")]
    Flush(flush::FlushArgs),
    /// Print the keys of the cluster, one per line, in no order
    #[command(after_help = "Examples:\n  shoal list\n  shoal list user:")]
    List(list::ListArgs),
    /// Put load on a cluster, and print how long its answers take
    #[command(
        after_help = "Examples:\n  shoal bench\n  shoal bench --rate 5000 --duration 1m --zipf 1 --reads 0.95 --json"
    )]
    Bench(bench::BenchArgs),
    /// Show the members of the cluster
    #[command(after_help = "Example:\n  shoal nodes --node 127.0.0.1:8002")]
    Nodes(Target),
    /// Show the keys that clients ask for most
    #[command(after_help = "Examples:\n  shoal hot\n  shoal hot --limit 5 --node 127.0.0.1:8002")]
    Hot(hot::HotArgs),
    /// Check whether a node is alive or ready, for health checks; needs no API key
    #[command(after_help = "Examples:\n  shoal health\n  shoal health --ready --node 127.0.0.1:8002")]
    Health(health::HealthArgs),
    /// Wait until a node is ready and enough nodes serve
    #[command(after_help = "Example:\n  shoal wait --healthy 3 --timeout 30s")]
    Wait(wait::WaitArgs),
    /// Look for faults at all nodes: network, clocks, settings, limits; and say how to mend them
    #[command(after_help = "Example:\n  shoal doctor --node 127.0.0.1:8002")]
    Doctor(Target),
    /// Have a node leave the cluster and stop, and wait until it has handed over its entries
    #[command(after_help = "Example:\n  shoal leave --node 127.0.0.1:8002")]
    Leave(Target),
    /// Have a node read its configuration file, secrets, certificates and keys again
    #[command(after_help = "Example:\n  shoal reload --node 127.0.0.1:8002")]
    Reload(Target),
    /// Make the files that the nodes of a new cluster share: its secret, API keys, and keys for you and for Prometheus
    #[command(after_help = "Example:\n  shoal init access\n  \
        shoal node --listen :8001 --cluster-secret-file access/cluster-secret --api-keys-file access/api-keys")]
    Init(init::InitArgs),
    /// Print a new cluster secret, for --cluster-secret-file of every node
    #[command(after_help = "Example:\n  (umask 077; shoal secret > cluster-secret)")]
    Secret,
    /// Make an API key for a client
    #[command(after_help = "Examples:\n  shoal key web --file api-keys\n  \
        shoal key reports --rights read --prefix report/ --file api-keys\n  \
        shoal key prometheus --rights metrics --file api-keys")]
    Key(key::KeyArgs),
    /// Print the header that authorizes one call of /internal, in a cluster that has a secret
    #[command(after_help = "Example:\n  \
        curl -H \"$(shoal proof --to node1 GET /internal/cluster/health)\" 127.0.0.1:8001/internal/cluster/health")]
    Proof(proof::ProofArgs),
    /// Show the events of the cluster, one per line
    #[command(after_help = "Example:\n  shoal watch --node 127.0.0.1:8002")]
    Watch(Target),
    /// Show members, rates, hot keys and events, and keep them up to date; q quits
    #[cfg(feature = "top")]
    #[command(after_help = "Example:\n  shoal top --node 127.0.0.1:8002")]
    Top(Target),
    /// Write manual pages and shell completions to a directory, for a package
    #[cfg(feature = "manual")]
    #[command(after_help = "Example:\n  shoal generate package")]
    Generate(generate::GenerateArgs),
}

/// Why a command failed.
#[derive(Debug)]
enum Failure {
    /// The key was not found, or the node refused the request. Exit code 1.
    Refused(String),
    /// The command was used wrongly. Exit code 2.
    Usage(String),
    /// No node answered. Exit code 3.
    Unreachable(String),
    /// The reader of the output has closed it.
    NobodyReads,
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        match error {
            ClientError::Unreachable { .. }
            | ClientError::Interrupted { .. }
            | ClientError::Timeout { .. } => Failure::Unreachable(error.to_string()),
            _ => Failure::Refused(error.to_string()),
        }
    }
}

/// Parses the command line, runs the command, and returns its exit code.
#[must_use]
pub fn main() -> ExitCode {
    let command = environment::without_empty(Cli::command());
    let read = Settings::read(&command);
    let parsed = read.and_then(|settings| Ok((Cli::from_arg_matches(&settings.matches)?.command, settings)));
    let (parsed, settings) = match parsed {
        Ok(parsed) => parsed,
        Err(help) => return show(&help),
    };
    if matches!(parsed, Command::Node(_) | Command::Config(_))
        && let Err(reason) = environment::check(&Cli::command())
    {
        return fail(&reason);
    }
    if let Command::Node(args) = &parsed {
        return node::run(args, settings);
    }
    match runtime::of_command() {
        Ok(runtime) => {
            let code = runtime.block_on(run(parsed, &settings));
            // Does not wait for output that is still to be written, or names that are still being resolved.
            runtime.shutdown_background();
            code
        }
        Err(reason) => fail(&reason),
    }
}

/// Prints clap's message: help, the version, or what is wrong with the command line.
fn show(help: &clap::Error) -> ExitCode {
    match help.print() {
        Err(error) if !help.use_stderr() && error.kind() != ErrorKind::BrokenPipe => {
            fail(&format!("standard output: {error}"));
            ExitCode::FAILURE
        }
        _ => ExitCode::from(help.exit_code() as u8),
    }
}

/// Prints why the command could not start. The exit code tells it even if standard error cannot be written.
fn fail(reason: &str) -> ExitCode {
    let _ = writeln!(io::stderr(), "shoal: {reason}");
    ExitCode::from(UNUSABLE)
}

/// Runs any command except `node`.
async fn run(command: Command, settings: &Settings) -> ExitCode {
    // These commands print for a person, who may close the output early. For the others, output that is cut off is an error.
    let is_for_people =
        matches!(command, Command::Demo(_) | Command::List(_) | Command::Nodes(_) | Command::Watch(_));
    let done = match command {
        Command::Node(_) => unreachable!("a node has a runtime of its own"),
        Command::Config(args) => config::run(&args, settings).await,
        Command::Demo(args) => demo::run(&args).await,
        Command::Get(args) => get::run(&args).await,
        Command::Put(args) => put::run(args).await,
        Command::Delete(args) => delete::run(&args).await,
        Command::Flush(args) => flush::run(&args).await,
        Command::List(args) => list::run(&args).await,
        Command::Bench(args) => bench::run(&args).await,
        Command::Nodes(target) => nodes::run(&target).await,
        Command::Hot(args) => hot::run(&args).await,
        Command::Watch(target) => watch::run(&target).await,
        #[cfg(feature = "top")]
        Command::Top(target) => top::run(&target).await,
        Command::Health(args) => health::run(&args).await,
        Command::Wait(args) => wait::run(&args).await,
        Command::Doctor(target) => doctor::run(&target).await,
        Command::Reload(target) => reload::run(&target).await,
        Command::Leave(target) => leave::run(&target).await,
        Command::Init(args) => init::run(&args).await,
        Command::Secret => secret::run().await,
        Command::Key(args) => key::run(args).await,
        Command::Proof(args) => proof::run(args).await,
        #[cfg(feature = "manual")]
        Command::Generate(args) => generate::run(&args),
    };
    let (code, reason) = match done {
        Ok(()) => return ExitCode::SUCCESS,
        Err(Failure::NobodyReads) if is_for_people => return ExitCode::SUCCESS,
        Err(Failure::NobodyReads) => return ExitCode::FAILURE,
        Err(Failure::Refused(reason)) => (1, reason),
        Err(Failure::Usage(reason)) => (UNUSABLE, reason),
        Err(Failure::Unreachable(reason)) => (3, reason),
    };
    output::complain(&reason).await;
    ExitCode::from(code)
}
