//! `shoal node`: runs a node until a signal stops it.

use std::process::ExitCode;
use std::sync::Arc;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tracing::{info, warn};

use super::reload;
use super::runtime::{self, NodeRuntime};
use super::settings::Settings;
use super::systemd;
use crate::config::{Config, NodeArgs};
use crate::node::Stop;
use crate::runtime::{NodeClock, critical, open_files_max};
use crate::security::{OpenTo, Security};
use crate::server;
use crate::telemetry::{self, Logs, Traces};

pub(super) fn run(args: &NodeArgs, settings: Settings) -> ExitCode {
    // The log starts first, so that nothing a node does depends on whether its log can be written.
    let logs = match Logs::start() {
        Ok(logs) => logs,
        Err(error) => return super::fail(&runtime::too_few(&error)),
    };
    let NodeRuntime { runtime, shortage } = match runtime::of_node() {
        Ok(started) => started,
        Err(reason) => return fail(&reason),
    };
    let code = runtime.block_on(critical("main", serve(args, settings, &logs, shortage)));
    // Does not wait for names that are still being resolved.
    runtime.shutdown_background();
    code
}

async fn serve(args: &NodeArgs, settings: Settings, logs: &Logs, shortage: Option<String>) -> ExitCode {
    // SIGHUP must be caught before anything else, because it ends the process until then. Fails only for signals that cannot be
    // caught.
    let hangup = signal(SignalKind::hangup()).expect("SIGHUP can be caught");
    // Without this, a node that is told to stop while it starts ends as if it had crashed.
    let told_to_stop = signalled();
    // The last spans are sent when everything else is done.
    let (started, _traces) = match start(args, logs, shortage).await {
        Ok(started) => started,
        Err(reason) => return fail(&reason),
    };
    let stop = tokio::select! {
        stop = started.stop_wanted() => stop,
        () = told_to_stop => Stop::Leave,
        never = systemd::follow(started.node()) => match never {},
        never = reload::when_asked(&started, logs, settings, hangup) => match never {},
    };
    systemd::stopping();
    if let Stop::Fatal(reason) = stop {
        started.abandon().await;
        return fail(&reason);
    }
    tokio::select! {
        () = started.shutdown() => ExitCode::SUCCESS,
        // A second signal ends the process without waiting for the rest of the shutdown.
        () = signalled() => ExitCode::FAILURE,
    }
}

async fn start(
    args: &NodeArgs,
    logs: &Logs,
    shortage: Option<String>,
) -> Result<(server::Server, Option<Traces>), String> {
    let config = Config::try_from(args).map_err(|error| error.to_string())?;
    let security = Security::load(config.security.clone()).map_err(|error| error.to_string())?;
    let bound = server::bind(&config).await.map_err(|error| error.to_string())?;
    let node_id = config.node_id(bound.address());
    logs.begin(args.log_format, &args.log, &node_id).map_err(|error| error.to_string())?;
    let traces = args.otlp_endpoint.as_ref().map(|endpoint| Traces::begin(endpoint, &node_id)).transpose();
    let traces = traces.map_err(|error| format!("--otlp-endpoint: {error}"))?;
    let open_to = Some(config.security.open_to).filter(|_| !config.listen.ip().is_loopback());
    let (files, entry_memory) = (config.limits.open_files(), config.entry_memory);
    let started = server::start(config, Arc::new(security), bound, NodeClock::system(), &mut rand::rng());
    info!("{entry_memory}");
    raise_file_limit(files);
    if let Some(shortage) = shortage {
        warn!("this node has fewer threads than processors: {shortage}");
    }
    match open_to {
        None | Some(OpenTo::OwnMachine) => {}
        Some(OpenTo::Clients) => {
            warn!(
                "this node serves clients without API keys (--anonymous-clients): whoever reaches it may read and write everything"
            );
        }
        Some(OpenTo::Everyone) => {
            warn!("this node is open (--insecure): whoever reaches it may do everything");
        }
    }
    Ok((started, traces))
}

/// Raises the limit of open files as far as the system permits. The usual 1024 are too few for the connections of a node.
fn raise_file_limit(wanted: usize) {
    let limit = getrlimit(Resource::Nofile);
    // Fails where the system forbids it. The warning below then says what that means.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
    if let Some(files) = open_files_max().filter(|files| *files < wanted as u64) {
        warn!(
            files,
            wanted, "the system lets this process have fewer open files than --max-connections needs"
        );
    }
}

fn fail(reason: &str) -> ExitCode {
    telemetry::last_words(reason);
    ExitCode::from(super::UNUSABLE)
}

/// Catches SIGTERM and SIGINT from the call on, and is ready when one has come.
pub(super) fn signalled() -> impl Future<Output = ()> {
    let mut signals = [SignalKind::terminate(), SignalKind::interrupt()].map(|kind| {
        // Fails only for signals that cannot be caught.
        signal(kind).expect("SIGTERM and SIGINT can be caught")
    });
    async move {
        let [terminate, interrupt] = &mut signals;
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    }
}
