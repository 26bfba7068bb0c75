//! The start of a node that may have a file: it inherits the vote and the replicas.
//!
//! Invariant: the file has another name before its heir's first vote leaves the node, and is deleted
//! only once that node is a member.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::file::{self, Header, ReadError, Reader, Summary};
use super::report::{Reason, Report};
use super::{DataDir, LOADING_MARKER, Progress, Restart, within_timeout};
use crate::replication::views::Inheritance;
use crate::replication_driver::Loaded;
use crate::runtime::Disk;
use crate::types::{Moment, Slot, UnixMs, is_injected};
use crate::wording::{self, START_OR_FORCE};

const POLL_PERIOD: Duration = Duration::from_millis(20);
/// How long an heir waits for a heartbeat that says whether its peers are stopping.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// The name of the file from its heir's first vote until it is a member. A later process finds it if
/// that heir has been killed or has started over.
pub(super) const CONSUMED: &str = "replicas.consumed";

/// What a node has read of its file.
#[derive(Default)]
struct File {
    summary: Option<Summary<Header>>,
    loaded: Loaded,
    error: Option<ReadError>,
}

impl Restart {
    /// Loads the file, starts the control plane, and waits until this node is admitted.
    pub(in crate::node) async fn start(&self) {
        let lifecycle = self.membership.lifecycle();
        let report = if let Some(data_dir) = &self.data_dir {
            self.inherit(data_dir).await.unwrap_or_else(|error| {
                lifecycle.fail(format!(
                    "--data-dir: cannot delete or rename the saved file: {error}"
                ));
                None
            })
        } else {
            self.replicas.views().begin(None);
            None
        };
        // Only this task sets it.
        let _ = self.report.set(report);
        lifecycle.until_admitted().await;
    }

    /// Keeps the next process from loading the file, because this node starts over.
    pub(crate) async fn give_up_file(&self) -> io::Result<()> {
        match &self.data_dir {
            Some(data_dir) => consume(&*data_dir.disk).await,
            None => Ok(()),
        }
    }

    async fn inherit(&self, data_dir: &DataDir) -> io::Result<Option<Report>> {
        let disk = &*data_dir.disk;
        let views = self.replicas.views();
        self.kept
            .keep_file(disk, CONSUMED, self.clock.wall())
            .await?;
        self.kept.refresh(disk).await;

        let mut file = self.load_file(data_dir).await;
        let slots = file.summary.as_ref().map_or(0, |summary| summary.slots);
        let mut report = Report::new(slots);
        report.discard(slots.saturating_sub(file.loaded.slots()), Reason::Unread);
        let skipped = file.loaded.slots() - file.loaded.epochs().len();
        report.discard(skipped, Reason::NoMemory);

        let inheritance = self.unpack(&mut file, &mut report).await;
        let saved_at = file.summary.map(|summary| summary.saved_at);
        if let Some(inheritance) = inheritance {
            let saved = file.loaded.inherit(&self.replicas);
            let inherited = Vec::from_iter(saved.keys().copied());
            views.begin(Some((inheritance, saved)));

            // What follows a damaged part is lost for good.
            let is_kept = !matches!(file.error, None | Some(ReadError::Damaged))
                || report.has(Reason::NoMemory)
                || report.has(Reason::OtherEpoch);
            report.kept_as = tokio::select! {
                biased;
                kept_as = self.vote(disk, is_kept) => kept_as?,
                never = self.describe_wait() => match never {},
            };
            if saved_at.is_some_and(|time| self.has_run_since(time)) {
                report.discard(self.count_replaced(&inherited), Reason::RunningCluster);
            }
        } else {
            Loaded::default().inherit(&self.replicas);
            report.discard(slots, Reason::MissingFiles);
            report.kept_as = self.kept.keep(disk, self.clock.wall()).await?;
            self.membership.lifecycle().set_restoring(None);
            views.begin(None);
        }
        self.kept.refresh(disk).await;

        if saved_at.is_none() && file.error.is_none() {
            return Ok(None);
        }
        report.error = file.error.map(|error| error.to_string());
        report.at = self.clock.uptime_ms();
        report.publish(&self.metrics);
        Ok(Some(report))
    }

    async fn load_file(&self, data_dir: &DataDir) -> File {
        let disk = &*data_dir.disk;
        let keyring = data_dir.keyring();
        let mut file = File::default();

        let opening = Reader::open(disk, keyring.as_deref(), &data_dir.cluster);
        let result = match within_timeout(opening).await {
            Ok(Some((reader, summary))) => {
                let store = self.replicas.store();
                file.loaded.has_fit_before = summary.store_bytes <= store.bytes_max()
                    && summary.policy == store.policy().to_string();
                let summary = file.summary.insert(summary);
                self.read(disk, reader, summary, &mut file.loaded).await
            }
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        if let Err(error) = &result {
            warn!(%error, slots = file.loaded.slots(), "cannot load the saved replicas");
        }

        // The marker may be there from an earlier crash too. If it stays, it costs only a warm start.
        let _ = within_timeout(disk.remove(LOADING_MARKER)).await;
        file.error = result.err();
        file
    }

    /// Reads as much of the file as it can.
    async fn read(
        &self,
        disk: &dyn Disk,
        mut reader: Reader<'_>,
        summary: &Summary<Header>,
        loaded: &mut Loaded,
    ) -> Result<(), ReadError> {
        let total = summary.slots;
        let started = self.clock.uptime_ms();
        let downtime_ms = self.clock.wall().0.checked_sub(summary.saved_at.0);
        info!(slots = total, downtime_ms, "loading saved replicas");

        if within_timeout(disk.read(LOADING_MARKER, 0, 0))
            .await
            .is_ok()
        {
            return Err(ReadError::Crashed);
        }
        // A full disk is no reason to give up the file.
        let _ = within_timeout(disk.append(LOADING_MARKER, Vec::new())).await;

        // If the clock has gone back, any TTL may have ended.
        let saved_at = Moment::from(started) - downtime_ms.unwrap_or(0);
        let ttls_from = downtime_ms.map_or(Moment::EARLIEST, |_| saved_at);
        if downtime_ms.is_none() {
            warn!("wall clock is behind the saved file; dropping entries with a TTL");
        }

        let store = self.replicas.store();
        let mut progress = Progress::new();
        while loaded.slots() < total {
            let packet = within_timeout(reader.next(ttls_from)).await?;
            let now = self.clock.uptime_ms();
            let added = loaded.add(store, (packet, summary.header.format()), saved_at, now);
            added.map_err(|_| ReadError::Damaged)?;

            let slots = loaded.slots();
            let activity = format!("loading saved replicas: {slots} of {total} slots");
            self.membership.lifecycle().set_restoring(Some(activity));
            if progress.is_due() {
                info!(slots, total, bytes = reader.bytes, "still loading replicas");
            }
        }

        let duration_ms = self.clock.uptime_ms().since(started);
        let bytes = reader.bytes;
        info!(slots = total, bytes, duration_ms, "saved replicas loaded");
        Ok(())
    }

    /// Returns what this node inherits, or `None` if it starts as a new one.
    async fn unpack(&self, file: &mut File, report: &mut Report) -> Option<Inheritance> {
        let inheritance = match file.summary.as_ref()?.header.clone() {
            Header::Current(header) => header.open(self.replicas.me(), Slot::used()),
            Header::First(header) => return self.import(header, &mut file.loaded, report).await,
        };
        if inheritance.is_none() {
            file.error = Some(ReadError::Damaged);
        }
        inheritance
    }

    /// Gives up the file for the first vote, and waits until this node is admitted. If another start
    /// could get more out of the file, it `is_kept`, and this returns its new name.
    async fn vote(&self, disk: &dyn Disk, is_kept: bool) -> io::Result<Option<String>> {
        let views = self.replicas.views();
        views.until_first_vote().await;

        // Nodes that stop together keep their slots, but would hand off all to one that joins them.
        // Their heartbeats pause as they leave gossip, so a stop is over only after a timeout.
        let mut deadline = Instant::now() + HEARTBEAT_TIMEOUT;
        let mut has_seen_stop = false;
        while Instant::now() < deadline {
            match self.membership.is_joining_a_stop() {
                Some(true) => {
                    (deadline, has_seen_stop) = (Instant::now() + HEARTBEAT_TIMEOUT, true);
                }
                Some(false) if !has_seen_stop => break,
                _ => {}
            }
            sleep(POLL_PERIOD).await;
        }

        let kept_as = if is_kept {
            self.kept.keep(disk, self.clock.wall()).await?
        } else {
            consume(disk).await?;
            None
        };
        views.allow_votes();

        self.membership.lifecycle().until_admitted().await;
        within_timeout(disk.remove(CONSUMED)).await?;
        Ok(kept_as)
    }

    /// Keeps the reason current for which this node is not admitted.
    async fn describe_wait(&self) -> ! {
        let lifecycle = self.membership.lifecycle();
        let mut progress = Progress::new();
        loop {
            let nodes = wording::names(lifecycle.missing());
            lifecycle.set_restoring(Some(if nodes.is_empty() {
                "saved replicas are loaded".into()
            } else {
                format!("waiting for {nodes} to return with their saved replicas; {START_OR_FORCE}")
            }));
            if progress.is_due() && !nodes.is_empty() {
                info!(nodes, "waiting for nodes to return");
            }
            sleep(POLL_PERIOD).await;
        }
    }

    /// Returns whether a peer has been running since `time`.
    fn has_run_since(&self, time: UnixMs) -> bool {
        let members = self.membership.members();
        members.peers().any(|peer| peer.started_at() <= time)
    }

    /// Returns how many of `slots` continue from the replica of another node.
    fn count_replaced(&self, slots: &[Slot]) -> usize {
        let routes = self.replicas.routes();
        let is_own = |slot: &&Slot| {
            let row = routes.row(**slot);
            row.is_some_and(|row| row.primary() == self.replicas.me())
        };
        slots.len() - slots.iter().filter(is_own).count()
    }
}

async fn consume(disk: &dyn Disk) -> io::Result<()> {
    if is_injected("file-is-reused") {
        return Ok(());
    }
    match within_timeout(disk.rename(file::NAME, CONSUMED)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        renamed => renamed,
    }
}
