//! Reading the settings of a running node again: `shoal reload` asks for it, and the node does it.
//!
//! A node also does it on SIGHUP, and when one of its files has changed. Invariant: a reload that fails changes nothing.

use std::convert::Infallible;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{CommandFactory, FromArgMatches};
use tokio::signal::unix::Signal;
use tokio::time::sleep;
use tracing::{error, info, warn};

use super::settings::Settings;
use super::{Cli, Failure, Target, environment, output, systemd};
use crate::config::NodeArgs;
use crate::server::Server;
use crate::telemetry::Logs;

/// The flags whose new values a running node takes, by their ids.
const APPLIED: [&str; 3] = ["log", "access_log", "quorum"];
/// The pause between two looks at the files. Kubernetes takes a minute to bring a changed secret to a pod.
const LOOK_PERIOD: Duration = Duration::from_secs(5);

/// `shoal reload`.
pub(super) async fn run(target: &Target) -> Result<(), Failure> {
    let node_id = target.only_client()?.reload().await?;
    output::line(&format!("{node_id} has read its settings and files again")).await
}

/// Reloads whenever a signal, a client or a changed file asks for it.
pub(super) async fn when_asked(
    server: &Server,
    logs: &Logs,
    mut settings: Settings,
    mut hangup: Signal,
) -> Infallible {
    let mut files = Files::new(server.files().into_iter().chain(settings.path()));
    loop {
        let asked = tokio::select! {
            _ = hangup.recv() => None,
            asked = server.reload_wanted() => Some(asked),
            () = files.changed() => None,
        };
        systemd::reloading();
        let reloaded = reload(server, logs, &settings);
        systemd::reloaded();
        match &reloaded {
            Ok(_) => info!("the settings, secrets, certificates and keys were read again"),
            Err(error) => error!(%error, "nothing was changed: settings and files are as they were"),
        }
        let result = reloaded.map(|new| settings = new);
        if let Some(asked) = asked {
            // Fails if the client has gone.
            let _ = asked.send(result);
        }
    }
}

fn reload(server: &Server, logs: &Logs, old: &Settings) -> Result<Settings, String> {
    let new =
        Settings::read(&environment::without_empty(Cli::command())).map_err(|error| error.to_string())?;
    let args = NodeArgs::from_arg_matches(new.of_command()).map_err(|error| error.to_string())?;
    server.reload().map_err(|error| error.to_string())?;
    logs.set_filter(&args.log);
    server.set_access_log(args.access_log);
    server.node().set_quorum(args.quorum.get());
    let waiting: Vec<_> = old.changed(&new).into_iter().filter(|id| !APPLIED.contains(&&**id)).collect();
    if !waiting.is_empty() {
        warn!(
            settings = waiting.join(", "),
            "these settings have changed, and take effect at the next start"
        );
    }
    Ok(new)
}

/// Files that may change, each with the stamp that it had at the last look.
struct Files(Vec<(PathBuf, Option<Stamp>)>);

/// A file that was written or replaced has another stamp: device, inode, length, and time of the last change of any kind.
type Stamp = (u64, u64, u64, (i64, i64));

impl Files {
    fn new(paths: impl Iterator<Item = PathBuf>) -> Files {
        Files(paths.map(|path| (path.clone(), stamp(&path))).collect())
    }

    /// Waits until a file has changed, and then until no file changes any more: several may belong together, such as a
    /// certificate and its key.
    async fn changed(&mut self) {
        let mut has_changed = false;
        loop {
            sleep(LOOK_PERIOD).await;
            let mut changes_now = false;
            for (path, last) in &mut self.0 {
                let now = stamp(path);
                changes_now |= now != std::mem::replace(last, now);
            }
            if has_changed && !changes_now {
                return;
            }
            has_changed |= changes_now;
        }
    }
}

/// `None` if there is no such file.
fn stamp(path: &Path) -> Option<Stamp> {
    let file = fs::metadata(path).ok()?;
    Some((file.dev(), file.ino(), file.len(), (file.ctime(), file.ctime_nsec())))
}
