//! A warm restart: saves this node's vote and replicas when it stops, and loads them when it starts.
//! Rule 6 of [`crate::replication::views`] decides which replicas return.
//!
//! Invariant: the file is renamed before this node votes, so a file proves that its node has not voted
//! since it was saved.

mod file;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod heir;
mod import;
mod kept;
mod report;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::info;

use self::file::{Salt, Summary, Writer};
use self::kept::KeptFiles;
pub use self::report::Report;
use super::lifelines::Lifelines;
use super::message::{Links, Request};
use crate::membership::Membership;
use crate::replication::views::{Header, OldFile};
use crate::replication_driver::{Replicas, Stopped};
use crate::runtime::{Disk, NodeClock};
use crate::security::{Keyring, SharedKeyring};
use crate::telemetry::Metrics;
use crate::types::is_injected;

/// An empty file that exists while the node loads. If it is there at the start, loading has crashed
/// the node, and would do so again.
const LOADING_MARKER: &str = "loading";
/// How long a starting node waits for one call to the disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between two log lines about the same work.
const PROGRESS_PERIOD: Duration = Duration::from_secs(5);

/// Where a node saves, and what identifies its file.
pub struct DataDir {
    /// `--data-dir`.
    pub disk: Box<dyn Disk>,
    /// `--cluster`.
    pub cluster: String,
    /// The cluster secrets.
    pub keyring: SharedKeyring,
    /// Random bytes, which give this run's file a key of its own.
    pub salt: Salt,
}

/// The warm restart of one node.
pub struct Restart {
    data_dir: Option<DataDir>,
    replicas: Arc<Replicas>,
    membership: Arc<Membership<Request>>,
    links: Arc<Links>,
    lifelines: Arc<Lifelines>,
    clock: NodeClock,
    metrics: Arc<Metrics>,
    kept: KeptFiles,
    old_file: Mutex<Option<Arc<OldFile>>>,
    /// Set once the start has ended, with what has become of the file, if there was one.
    report: SetOnce<Option<Report>>,
}

impl Restart {
    pub(super) fn new(
        data_dir: Option<DataDir>,
        replicas: Arc<Replicas>,
        membership: Arc<Membership<Request>>,
        (links, lifelines): (Arc<Links>, Arc<Lifelines>),
        clock: NodeClock,
        metrics: Arc<Metrics>,
    ) -> Restart {
        let activity = data_dir
            .as_ref()
            .map(|_| "opening the saved file (--data-dir)");
        membership
            .lifecycle()
            .set_restoring(activity.map(Into::into));
        Restart {
            kept: KeptFiles::default(),
            old_file: Mutex::default(),
            report: SetOnce::new(),
            data_dir,
            replicas,
            membership,
            links,
            lifelines,
            clock,
            metrics,
        }
    }

    /// Returns what has become of the file, and how many milliseconds ago.
    pub fn report(&self) -> Option<Report> {
        Some(self.report.get()?.as_ref()?.as_of(self.clock.uptime_ms()))
    }

    /// Returns the names of the files in the data directory that a start could not use.
    pub fn kept_files(&self) -> Vec<String> {
        self.kept.names()
    }

    /// Keeps [`Restart::kept_files`] current, until none is left.
    pub(super) async fn follow_kept_files(&self) {
        if let Some(data_dir) = &self.data_dir {
            self.kept.follow(&*data_dir.disk).await;
        }
    }

    /// Waits until an admitted node has restored its replicas, which it must not give up halfway.
    pub async fn finish_start(&self) {
        if self.membership.lifecycle().is_admitted() {
            self.report.wait().await;
        }
    }

    /// Writes the file. A node that has not voted keeps the one that it has, and one that
    /// is decommissioned writes none. The node's tasks must have ended.
    ///
    /// # Errors
    /// Those of the disk. The slots that are complete in the file can still be restored.
    pub async fn save(&self) -> io::Result<()> {
        let Some(data_dir) = &self.data_dir else {
            return Ok(());
        };
        let disk = &*data_dir.disk;
        within_timeout(disk.remove(LOADING_MARKER)).await?;
        if is_injected("waiting-drops-file") {
            disk.remove(file::NAME).await?;
        }
        if !self.will_save() {
            return Ok(());
        }
        let Some((header, leases_end, stopped)) = self.replicas.stop() else {
            return Ok(());
        };
        if stopped.slots() == 0 && is_injected("only-holders-save") {
            return Ok(());
        }

        self.lifelines.reset();
        // Even a part of the file lets an heir vote.
        sleep_until(self.clock.instant_at(leases_end)).await;
        self.write(data_dir, header, stopped).await?;
        disk.remove(heir::CONSUMED).await
    }

    async fn write(&self, data_dir: &DataDir, header: Header, stopped: Stopped) -> io::Result<()> {
        let disk = &*data_dir.disk;
        let started = self.clock.uptime_ms();
        let summary = Summary {
            cluster: data_dir.cluster.clone(),
            saved_at: self.clock.wall(),
            slots: stopped.slots(),
            store_bytes: self.replicas.store().bytes_max(),
            policy: self.replicas.store().policy().to_string(),
            header,
        };
        let total = summary.slots;
        info!(slots = total, "saving replicas");

        let keyring = data_dir.keyring();
        let mut writer = Writer::create(disk, keyring.as_deref(), data_dir.salt, &summary).await?;
        let mut progress = Progress::new();
        let mut slots = 0;
        for (packet, completed) in stopped.into_packets(self.replicas.store(), started) {
            writer.append(&packet).await?;
            slots += completed;
            if progress.is_due() {
                info!(slots, total, bytes = writer.bytes, "still saving replicas");
            }
        }
        writer.sync().await?;

        let duration_ms = self.clock.uptime_ms().since(started);
        info!(slots, bytes = writer.bytes, duration_ms, "replicas saved");
        Ok(())
    }

    /// Returns whether the replicas that this node does not hand off go into a file.
    pub fn will_save(&self) -> bool {
        self.data_dir.is_some() && !self.membership.lifecycle().is_decommissioned()
    }
}

impl DataDir {
    fn keyring(&self) -> Option<Arc<Keyring>> {
        Some(self.keyring.as_ref()?.borrow().clone())
    }
}

/// When the last log line about long work was written.
struct Progress(Instant);

impl Progress {
    fn new() -> Progress {
        Progress(Instant::now())
    }

    fn is_due(&mut self) -> bool {
        let is_due = self.0.elapsed() >= PROGRESS_PERIOD;
        if is_due {
            self.0 = Instant::now();
        }
        is_due
    }
}

async fn within_timeout<T, E: From<io::Error>>(
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    timeout(DISK_TIMEOUT, call).await.unwrap_or_else(|_| {
        let reason = format!("the disk did not respond for {} s", DISK_TIMEOUT.as_secs());
        Err(io::Error::new(io::ErrorKind::TimedOut, reason).into())
    })
}
