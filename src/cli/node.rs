//! `shoal node`: runs a node until a signal stops it.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use tracing::{info, warn};

use super::reload;
use super::runtime::{self, NodeRuntime};
use super::settings::Settings;
use super::systemd;
use crate::config::{Config, MemoryFlags, MemoryLimits, NodeArgs};
use crate::membership::Stop;
use crate::node::Node;
use crate::replication::views::Cause;
use crate::runtime::{AvailableMemory, NodeClock, Threads, critical, open_files_max};
use crate::security::{OpenTo, Security};
use crate::server;
use crate::store::Heap;
use crate::telemetry::{self, Logs, Traces};

/// Signals within this time are one request to stop. `timeout` and systemd send theirs both to a
/// process and to its group, and a wrapper forwards them too.
const REPEATED_SIGNAL_TIME: Duration = Duration::from_secs(1);

/// Is set for a process whose predecessor has started over with entries.
const HAS_LOST_KEYS: &str = "_SHOAL_HAS_LOST_KEYS";
/// Set for a process whose predecessor has started over because of `shoal force`.
const IS_FORCED: &str = "_SHOAL_IS_FORCED";

pub(super) fn run(
    args: &NodeArgs,
    settings: Settings,
    heap: Option<&'static dyn Heap>,
) -> ExitCode {
    // Start the non-blocking logger first, so that writing a log message never blocks the node.
    let logs = match Logs::start() {
        Ok(logs) => logs,
        Err(error) => return super::fail(&runtime::spawn_error_message(&error)),
    };
    let NodeRuntime {
        runtime,
        threads,
        shortage,
    } = match runtime::for_node(args.threads.map(crate::config::Count::get)) {
        Ok(started) => started,
        Err(reason) => return fail(&reason),
    };
    let code = runtime.block_on(critical(
        "main",
        serve(args, settings, &logs, threads, shortage, heap),
    ));
    // Exit without waiting for pending DNS lookups.
    runtime.shutdown_background();
    code
}

async fn serve(
    args: &NodeArgs,
    settings: Settings,
    logs: &Logs,
    threads: Threads,
    shortage: Option<String>,
    heap: Option<&'static dyn Heap>,
) -> ExitCode {
    // Install the SIGHUP handler first, because SIGHUP terminates the process by default.
    let hangup = signal(SignalKind::hangup()).expect("SIGHUP should be catchable");
    // Install the SIGTERM and SIGINT handlers before starting the node. Otherwise, either signal
    // would kill the process during startup, and the exit would look like a crash.
    let stop_requested = stop_signal();

    // Dropping `_traces` flushes the remaining spans and ends the export, so keep it until this
    // function returns.
    let (started, memory, _traces) = match start(args, logs, threads, shortage).await {
        Ok(started) => started,
        Err(reason) => return fail(&reason),
    };
    if let Some(heap) = heap {
        started.node().store().set_heap(heap);
    }

    if std::env::var_os(IS_FORCED).is_some() {
        started.node().lifecycle().record_force();
    }

    // Only the end of the process may close a lifeline without resetting it.
    std::mem::forget(started.node().lifelines.clone());

    let stop = tokio::select! {
        stop = started.stop_requested() => stop,
        () = stop_requested => Stop::Leave,
        never = systemd::notify_loop(started.node()) => match never {},
        never = memory.follow(&started) => match never {},
        never = report_lost_keys(started.node()) => match never {},
        never = reload::reload_loop(&started, logs, settings, hangup) => match never {},
    };
    if let Stop::StartOver(cause) = stop {
        return start_over(started, cause, logs).await;
    }
    systemd::stopping();

    if let Stop::Fatal(reason) = stop {
        started.abort().await;
        return fail(&reason);
    }
    let node = started.node().clone();
    tokio::select! {
        saved = started.shutdown() => match saved {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                telemetry::log_fatal(&format!("--data-dir: cannot save the replicas: {error}"));
                ExitCode::FAILURE
            }
        },
        () = until_aborted(&node) => {
            telemetry::log_fatal("second signal received; exiting before the handoff has ended");
            ExitCode::FAILURE
        }
    }
}

/// Replaces this process by a new one with the same arguments. Returns only if that fails.
async fn start_over(server: server::Server, cause: Cause, logs: &Logs) -> ExitCode {
    let is_forced = cause == Cause::NoQuorum && server.node().lifecycle().is_just_forced();
    let entries = match server.start_over(cause).await {
        Ok(entries) => entries,
        Err(error) => {
            return fail(&format!(
                "--data-dir: cannot rename the saved file: {error}"
            ));
        }
    };

    let mut arguments = std::env::args_os();
    let mut command = Command::new(arguments.next().unwrap_or_default());
    command
        .args(arguments)
        .env_remove(HAS_LOST_KEYS)
        .env_remove(IS_FORCED);
    if is_forced {
        command.env(IS_FORCED, "1");
    }
    if entries > 0 {
        command.env(HAS_LOST_KEYS, "1");
    }
    logs.flush();
    fail(&format!("cannot start over: {}", command.exec()))
}

/// Reports the keys that this process's predecessor has dropped, once other nodes can hear of it.
async fn report_lost_keys(node: &Node) -> ! {
    if std::env::var_os(HAS_LOST_KEYS).is_some() {
        node.lifecycle().joined().await;
        node.replicas.report_start_over();
    }
    std::future::pending().await
}

/// Waits for a further signal that ends a graceful shutdown. A node that saves never ends that way:
/// it only skips what comes before the save.
async fn until_aborted(node: &Node) {
    sleep(REPEATED_SIGNAL_TIME).await;
    stop_signal().await;
    if node.restart.will_save() {
        warn!("second signal received; saving without further delay or handoff");
        node.moves.hurry();
        std::future::pending::<()>().await;
    }
}

async fn start(
    args: &NodeArgs,
    logs: &Logs,
    threads: Threads,
    shortage: Option<String>,
) -> Result<(server::Server, MemoryWatch, Option<Traces>), String> {
    let config = Config::try_from(args).map_err(|error| error.to_string())?;
    let security = Security::load(config.security.clone()).map_err(|error| error.to_string())?;
    let bound = server::bind(&config, threads)
        .await
        .map_err(|error| error.to_string())?;

    let node_id = config.node_id(bound.address());
    logs.init(args.log_format, &args.log, &node_id)
        .map_err(|error| error.to_string())?;
    let traces = args
        .otlp_endpoint
        .as_ref()
        .map(|endpoint| Traces::init(endpoint, &node_id))
        .transpose();
    let traces = traces.map_err(|error| format!("--otlp-endpoint: {error}"))?;

    let open_to = (!config.listen.ip().is_loopback()).then_some(config.security.open_to);
    let (files, entry_memory) = (config.limits.open_files(), config.entry_memory);
    let memory = MemoryWatch {
        flags: config.memory_flags,
        limits: config.memory_limits,
    };
    let started = server::start(
        config,
        Arc::new(security),
        bound,
        NodeClock::system(),
        &mut rand::rng(),
    );

    info!(limits = %entry_memory, "memory limits configured");
    raise_file_limit(files);
    if let Some(shortage) = shortage {
        warn!(reason = %shortage, "running with fewer worker threads than CPUs");
    }

    match open_to {
        None | Some(OpenTo::OwnMachine) => {}
        Some(OpenTo::Clients) => {
            warn!(
                "anonymous access enabled (--anonymous-clients); any client that can reach this node can read and write all keys"
            );
        }
        Some(OpenTo::Everyone) => {
            warn!(
                "authentication disabled (--insecure); any client that can reach this node has full access"
            );
        }
    }

    Ok((started, memory, traces))
}

/// Keeps the default memory limits in step with the container's, which an orchestrator can change
/// in place.
struct MemoryWatch {
    flags: MemoryFlags,
    limits: MemoryLimits,
}

impl MemoryWatch {
    const POLL_INTERVAL: Duration = Duration::from_secs(5);

    async fn follow(mut self, server: &server::Server) -> ! {
        loop {
            sleep(MemoryWatch::POLL_INTERVAL).await;
            let Some(available) = AvailableMemory::try_read() else {
                continue;
            };
            let limits = self.flags.resolve(available);
            if std::mem::replace(&mut self.limits, limits) != limits {
                let (max_memory, max_body_memory) = (limits.entry_bytes, limits.body_bytes);
                info!(%available, max_memory, max_body_memory, "memory limits changed");
                server.set_memory(limits);
            }
        }
    }
}

/// Raises the soft limit on open files to the hard limit. The usual default of 1024 is too low for
/// a node's connections.
fn raise_file_limit(wanted: usize) {
    let limit = getrlimit(Resource::Nofile);
    // Ignore errors: if the limit is still too low, a warning is logged below.
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: limit.maximum,
            maximum: limit.maximum,
        },
    );
    if let Some(files) = open_files_max().filter(|files| *files < wanted as u64) {
        warn!(
            limit = files,
            required = wanted,
            "open file limit is too low for --max-connections"
        );
    }
}

fn fail(reason: &str) -> ExitCode {
    telemetry::log_fatal(reason);
    ExitCode::from(super::EXIT_USAGE)
}

/// Installs SIGTERM and SIGINT handlers immediately, and returns a future that completes when
/// either signal arrives.
pub(super) fn stop_signal() -> impl Future<Output = ()> {
    let mut signals = [SignalKind::terminate(), SignalKind::interrupt()].map(|kind| {
        // Installing a handler fails only for signals that cannot be caught.
        signal(kind).expect("SIGTERM and SIGINT should be catchable")
    });
    async move {
        let [terminate, interrupt] = &mut signals;
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    }
}
