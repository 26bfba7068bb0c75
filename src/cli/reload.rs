//! Configuration reload: the `shoal reload` command, and the task that performs reloads in a
//! running node.
//!
//! A node also reloads on SIGHUP and when a watched file changes. Invariant: if a reload fails, the
//! node keeps its previous configuration.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::FromArgMatches;
use tokio::signal::unix::Signal;
use tokio::time::sleep;
use tracing::{error, info, warn};

use super::settings::Settings;
use super::{Failure, Target, arguments, output, systemd};
use crate::config::NodeArgs;
use crate::server::Server;
use crate::telemetry::Logs;

/// IDs of the flags that can change without a restart.
const RELOADABLE: [&str; 4] = ["log", "access_log", "slow_log_threshold", "quorum"];
/// Interval between checks for changed files. Polling faster would gain little, because Kubernetes
/// takes about a minute to propagate a changed secret to a pod.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Runs `shoal reload`.
pub(super) async fn run(target: &Target) -> Result<(), Failure> {
    let node_id = target.single_node_client()?.reload().await?;
    output::line(&format!("{node_id} reloaded its configuration")).await
}

/// Reloads the configuration on SIGHUP, when a client requests a reload, or when a watched file
/// changes.
pub(super) async fn reload_loop(
    server: &Server,
    logs: &Logs,
    mut settings: Settings,
    mut hangup: Signal,
) -> ! {
    let mut files = WatchedFiles::new(server.files().into_iter().chain(settings.path()));
    loop {
        let responder = tokio::select! {
            _ = hangup.recv() => None,
            responder = server.reload_requested() => Some(responder),
            () = files.changed() => None,
        };

        systemd::reloading();
        let reloaded = reload(server, logs, &settings);
        systemd::reloaded();
        server.set_reload_error(reloaded.as_ref().err().cloned());
        match &reloaded {
            Ok(_) => info!("configuration reloaded"),
            Err(error) => error!(%error, "reload failed; keeping the previous configuration"),
        }

        let result = match reloaded {
            Ok(new) => {
                settings = new;
                Ok(())
            }
            Err(error) => Err(error),
        };
        if let Some(responder) = responder {
            // Sending fails only if the client has disconnected, so ignore the error.
            let _ = responder.send(result);
        }
    }
}

fn reload(server: &Server, logs: &Logs, old: &Settings) -> Result<Settings, String> {
    let new = Settings::read(&arguments::command()).map_err(|error| error.to_string())?;
    let args =
        NodeArgs::from_arg_matches(new.subcommand_matches()).map_err(|error| error.to_string())?;
    server.reload().map_err(|error| error.to_string())?;
    logs.set_filter(&args.log);
    server.set_access_log(args.access_log);
    server.set_slow_log_threshold(args.limits.slow_log_threshold.duration());
    server.node().set_quorum(args.quorum.get());
    let need_restart: Vec<_> = old
        .changed(&new)
        .into_iter()
        .filter(|id| !RELOADABLE.contains(&&**id))
        .collect();
    if !need_restart.is_empty() {
        warn!(
            settings = need_restart.join(", "),
            "changed settings require a restart to take effect"
        );
    }
    Ok(new)
}

/// The watched files, each with its state at the last poll.
struct WatchedFiles(Vec<(PathBuf, Option<FileState>)>);

/// A file's device, inode, size and ctime. At least one of these changes when the file is modified
/// or replaced.
type FileState = (u64, u64, u64, (i64, i64));

impl WatchedFiles {
    fn new(paths: impl Iterator<Item = PathBuf>) -> WatchedFiles {
        WatchedFiles(
            paths
                .map(|path| (path.clone(), file_state(&path)))
                .collect(),
        )
    }

    /// Waits for a watched file to change, then keeps polling until a poll finds no more changes.
    /// The extra wait avoids a reload in the middle of an update, for example with a new
    /// certificate but the old private key.
    async fn changed(&mut self) {
        let mut has_changed = false;
        loop {
            sleep(POLL_INTERVAL).await;
            let mut changed_this_poll = false;
            for (path, last) in &mut self.0 {
                let now = file_state(path);
                changed_this_poll |= now != std::mem::replace(last, now);
            }
            if has_changed && !changed_this_poll {
                return;
            }
            has_changed |= changed_this_poll;
        }
    }
}

/// Returns the state of the file at `path`, or `None` if the file does not exist.
fn file_state(path: &Path) -> Option<FileState> {
    let file = fs::metadata(path).ok()?;
    Some((
        file.dev(),
        file.ino(),
        file.len(),
        (file.ctime(), file.ctime_nsec()),
    ))
}
