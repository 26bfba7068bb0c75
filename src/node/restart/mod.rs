//! A warm restart: saves this node's replicas when it stops, loads them when it starts, and collects
//! the offers of its peers. [`crate::replication::restart`] decides which replicas return.
//!
//! Invariant: the file is deleted or renamed before this node votes, so a file proves that its node
//! has not voted since it was saved.

mod file;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod kept;
mod report;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use self::file::{ReadError, Reader, Salt, Summary, Writer};
use self::kept::KeptFiles;
pub use self::report::Report;
use super::message::{Links, Reply, Request};
use crate::gossip::{Member, Status};
use crate::link::LinkError;
use crate::membership::{Membership, SavedFile};
use crate::replication::Instance;
use crate::replication::restart::{Header, Offer, Rejection, Restore, Roster};
use crate::replication_driver::{Loaded, Replicas, Restored};
use crate::runtime::{Disk, NodeClock};
use crate::security::{Keyring, SharedKeyring};
use crate::telemetry::Metrics;
use crate::types::{Moment, NodeId, UnixMs, UptimeMs, is_injected};

/// An empty file that exists while the node loads. If it is there at the start, loading has crashed
/// the node, and would do so again.
const LOADING_MARKER: &str = "loading";
/// How long a starting node waits for one call to the disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_PERIOD: Duration = Duration::from_millis(20);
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

/// A starting node's answer to [`Request::Offer`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Answer {
    instance: Instance,
    /// `None` if the node has no file.
    offer: Option<Arc<Offer>>,
    /// Whether it keeps a file that an earlier start could not use.
    has_kept_files: bool,
}

/// The warm restart of one node. Without a [`DataDir`], it only tells its peers so.
pub struct Restart {
    data_dir: Option<DataDir>,
    replicas: Arc<Replicas>,
    membership: Arc<Membership<Request>>,
    links: Arc<Links>,
    clock: NodeClock,
    metrics: Arc<Metrics>,
    stage: Mutex<Stage>,
    roster: Mutex<Roster>,
    kept: KeptFiles,
    /// Set once the replicas have joined, with what has become of the file, if there was one.
    report: SetOnce<Option<Report>>,
}

enum Stage {
    Opening,
    /// There is no file that could be read, or the node has been admitted.
    NoFile,
    Waiting(Box<Waiting>),
}

struct Waiting {
    restore: Restore,
    saved_at: UnixMs,
    /// Whether this node or a peer keeps a file, which may belong with this one.
    are_files_kept: bool,
    /// The number of replicas in the file.
    slots: usize,
    /// The number of those that are in the store, until loading has ended.
    loading: Option<usize>,
    /// Since when this node would start a cluster if it had no file.
    since: Option<Instant>,
    /// The end of the last stall, which all answers follow.
    resumed_at: UptimeMs,
}

impl Restart {
    pub(super) fn new(
        data_dir: Option<DataDir>,
        replicas: Arc<Replicas>,
        membership: Arc<Membership<Request>>,
        links: Arc<Links>,
        clock: NodeClock,
        metrics: Arc<Metrics>,
    ) -> Restart {
        let stage = if data_dir.is_some() {
            Stage::Opening
        } else {
            Stage::NoFile
        };
        let restart = Restart {
            roster: Mutex::new(Roster::default()),
            kept: KeptFiles::default(),
            stage: Mutex::new(stage),
            report: SetOnce::new(),
            data_dir,
            replicas,
            membership,
            links,
            clock,
            metrics,
        };
        restart.review();
        restart
    }

    /// Returns what has become of the file, and how many milliseconds ago.
    pub fn report(&self) -> Option<Report> {
        Some(self.report.get()?.as_ref()?.as_of(self.clock.uptime_ms()))
    }

    /// Returns the names of the files in the data directory that a start could not use.
    pub fn kept_files(&self) -> Vec<String> {
        self.kept.names()
    }

    /// Loads the file and waits for the peers, until the node is admitted. Then it restores what it
    /// may, and lets the replicas join.
    pub(super) async fn start(&self) {
        let lifecycle = self.membership.lifecycle();
        let Some(data_dir) = &self.data_dir else {
            lifecycle.until_admitted().await;
            return self.join(None);
        };

        let disk = &*data_dir.disk;
        self.kept.refresh(disk).await;

        // Even a node that is admitted at once must know whether the file is its own.
        let keyring = data_dir.keyring();
        let opened =
            within_timeout(Reader::open(disk, keyring.as_deref(), &data_dir.cluster)).await;
        let (opened, mut error) = match opened {
            Ok(opened) => (opened, None),
            Err(error) => {
                warn!(%error, slots = 0, "cannot load the saved replicas");
                (None, Some(error))
            }
        };

        let mut loaded = Loaded::default();
        if let Some((_, summary)) = &opened {
            self.begin_waiting(summary, &mut loaded);
        }
        let load = async {
            if let Err(failure) = self.load(disk, opened, &mut loaded).await {
                error = Some(failure);
            }
        };
        tokio::select! {
            biased;
            () = lifecycle.until_admitted() => {}
            (never, ..) = async { tokio::join!(self.wait(), self.collect_offers(), load) } => match never {},
        }

        // The last review drops the offers from before a stall.
        self.review();
        let stage = std::mem::replace(&mut *self.stage.lock(), Stage::NoFile);
        let waiting = match stage {
            Stage::Waiting(waiting) => Some(waiting),
            Stage::Opening | Stage::NoFile => None,
        };
        let outcome = waiting
            .as_ref()
            .map(|waiting| loaded.outcome(&waiting.restore));

        let is_kept = match waiting.as_ref().zip(outcome.as_ref()) {
            Some((waiting, outcome)) => self.may_restore_more(waiting, outcome, error.as_ref()),
            None => error.is_some(),
        };
        let kept_as = match self.consume(disk, is_kept).await {
            Ok(kept_as) => kept_as,
            Err(error) => {
                let _ = self.report.set(None);
                let reason = format!("--data-dir: cannot delete or rename the saved file: {error}");
                return lifecycle.fail(reason);
            }
        };
        self.kept.refresh(disk).await;

        let now = self.clock.uptime_ms();
        let mut report = if let Some((waiting, outcome)) = waiting.zip(outcome) {
            self.roster.lock().inherit(&waiting.restore, now);
            loaded.restore(&self.replicas, &waiting.restore);
            let is_late = !waiting.restore.is_ready();
            Some(Report::new(&outcome, waiting.slots, is_late, error, now))
        } else {
            error.map(|error| Report::unreadable(error, now))
        };
        if let Some(report) = &mut report {
            report.kept_as = kept_as;
            report.publish(&self.metrics);
        }
        self.join(report);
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

    /// Writes the file. A node that has not been admitted keeps the one that it has, and one that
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
        let Some(mut stopped) = self.replicas.stop().filter(|_| self.will_save()) else {
            return Ok(());
        };
        if stopped.slots() == 0 && is_injected("only-holders-save") {
            return Ok(());
        }

        let started = self.clock.uptime_ms();
        let node = self.membership.view().me.clone();
        let summary = Summary {
            cluster: data_dir.cluster.clone(),
            saved_at: self.clock.wall(),
            slots: stopped.slots(),
            store_bytes: self.replicas.store().bytes_max(),
            policy: self.replicas.store().policy().to_string(),
            header: Header {
                roster: self.roster.lock().save(&node, started),
                node,
                quorum: self.membership.lifecycle().quorum().configured,
                rows: std::mem::take(&mut stopped.rows),
            },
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

    /// Returns whether `node` is no member, but a restart would wait for it.
    pub(crate) fn expects(&self, node: &NodeId) -> bool {
        self.data_dir.is_some()
            && self.membership.members().get(node).is_none()
            && self.roster.lock().contains(node)
    }

    /// Takes such a node off the rosters of all members.
    ///
    /// # Errors
    /// If a member does not answer. This node then still [expects](Restart::expects) it.
    pub(crate) async fn forget(&self, node: &NodeId) -> Result<(), LinkError> {
        let (members, deadline) = (self.membership.members(), self.membership.deadline());
        let request = &Request::Forget(node.clone());
        let live = members
            .peers()
            .filter(|peer| peer.status != Status::Unhealthy);
        let calls = live.map(|peer| {
            self.links
                .call((&peer.node_id, peer.address), request, deadline)
        });
        try_join_all(calls).await?;
        self.remove_member(node);
        Ok(())
    }

    /// Answers a peer, unless this node does not know its file yet, or may have voted.
    pub(super) fn answer(&self) -> Option<Answer> {
        let offer = match &*self.stage.lock() {
            Stage::Opening => return None,
            Stage::NoFile => None,
            Stage::Waiting(waiting) => Some(waiting.restore.offer()),
        };
        let instance = self.replicas.me();
        (!self.membership.lifecycle().is_admitted()).then_some(Answer {
            instance,
            offer,
            has_kept_files: !self.kept.names().is_empty(),
        })
    }

    /// Puts a node on the roster.
    pub(super) fn add_member(&self, member: &NodeId) {
        let config = self.replicas.config();
        self.roster
            .lock()
            .note(member, self.clock.uptime_ms(), &config);
    }

    /// Takes a node off the roster.
    pub(super) fn remove_member(&self, member: &NodeId) {
        self.roster.lock().remove(member);
    }

    fn join(&self, report: Option<Report>) {
        self.replicas.join();
        // Only `start` sets it.
        let _ = self.report.set(report);
    }

    fn begin_waiting(&self, summary: &Summary, loaded: &mut Loaded) {
        let store = self.replicas.store();
        loaded.has_fit_before = summary.store_bytes <= store.bytes_max()
            && summary.policy == store.policy().to_string();

        let me = self.membership.view().me.clone();
        *self.stage.lock() = Stage::Waiting(Box::new(Waiting {
            restore: Restore::new(self.replicas.config(), me, summary.header.clone()),
            saved_at: summary.saved_at,
            are_files_kept: !self.kept.names().is_empty(),
            slots: summary.slots,
            loading: Some(0),
            since: None,
            resumed_at: self.membership.resumed_at(),
        }));
    }

    /// Reads as much of the file as it can.
    async fn load(
        &self,
        disk: &dyn Disk,
        opened: Option<(Reader<'_>, Summary)>,
        loaded: &mut Loaded,
    ) -> Result<(), ReadError> {
        let result = match opened {
            Some((reader, summary)) => self.read(disk, reader, summary, loaded).await,
            None => Ok(()),
        };
        if let Err(error) = &result {
            warn!(%error, slots = loaded.slots(), "cannot load the saved replicas");
        }

        // The marker may be there from an earlier crash too. If it stays, it costs only a warm start.
        let _ = within_timeout(disk.remove(LOADING_MARKER)).await;
        match &mut *self.stage.lock() {
            Stage::Waiting(waiting) => waiting.loading = None,
            stage => *stage = Stage::NoFile,
        }
        result
    }

    async fn read(
        &self,
        disk: &dyn Disk,
        mut reader: Reader<'_>,
        summary: Summary,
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
            let added = loaded.add(store, packet, saved_at, now);
            added.map_err(|_| ReadError::Damaged)?;

            let slots = loaded.slots();
            if let Stage::Waiting(waiting) = &mut *self.stage.lock() {
                waiting.loading = Some(slots);
            }
            if progress.is_due() {
                info!(slots, total, bytes = reader.bytes, "still loading replicas");
            }
        }

        let duration_ms = self.clock.uptime_ms().since(started);
        let bytes = reader.bytes;
        info!(slots = total, bytes, duration_ms, "saved replicas loaded");
        Ok(())
    }

    /// Returns whether another start could get more out of the file: with more memory, all nodes, the
    /// files that others keep, or a disk that works. Even a file without replicas vouches for others.
    fn may_restore_more(
        &self,
        waiting: &Waiting,
        outcome: &Restored,
        error: Option<&ReadError>,
    ) -> bool {
        let may_vouch_later = match waiting.restore.check_files() {
            // In a rolling restart, a peer has been running since the save, and has the keys.
            Err(Rejection::RunningCluster) => {
                let members = self.membership.members();
                let mut peers = members.peers();
                peers.all(|peer| peer.started_at() > waiting.saved_at)
            }
            Err(_) => true,
            Ok(()) => {
                waiting.are_files_kept && (waiting.slots == 0 || !outcome.rejected.is_empty())
            }
        };

        may_vouch_later
            || outcome.skipped > 0
            // What follows a damaged part is lost for good.
            || error.is_some_and(|error| !matches!(error, ReadError::Damaged))
    }

    /// Deletes the file, unless it `is_kept`. Then it returns its new name.
    async fn consume(&self, disk: &dyn Disk, is_kept: bool) -> io::Result<Option<String>> {
        if is_injected("file-is-reused") {
            return Ok(None);
        }

        let kept_as = if is_kept {
            self.kept.keep(disk, self.clock.wall()).await?
        } else {
            within_timeout(disk.remove(file::NAME)).await?;
            None
        };
        within_timeout(disk.remove(LOADING_MARKER)).await?;
        Ok(kept_as)
    }

    /// Keeps membership up to date, and logs for which nodes this one waits.
    async fn wait(&self) -> ! {
        let mut progress = Progress::new();
        loop {
            self.review();
            if progress.is_due()
                && let Stage::Waiting(waiting) = &*self.stage.lock()
                && let missing @ [_, ..] = &waiting.restore.missing()[..]
            {
                info!(nodes = names(missing), "waiting for nodes to return");
            }
            sleep(POLL_PERIOD).await;
        }
    }

    /// Drops the answers that are no longer valid, and ends the wait if that is due.
    fn review(&self) {
        let file = match &mut *self.stage.lock() {
            Stage::Opening => SavedFile::Waiting("opening the saved file (--data-dir)".into()),
            Stage::NoFile => SavedFile::Absent,
            Stage::Waiting(waiting) => self.advance(waiting),
        };
        self.membership.lifecycle().set_saved_file(file);
    }

    fn advance(&self, waiting: &mut Waiting) -> SavedFile {
        let lifecycle = self.membership.lifecycle();
        let peers = Vec::from_iter(self.membership.members().peers().map(instance_of));
        let resumed_at = self.membership.resumed_at();
        let has_stalled = std::mem::replace(&mut waiting.resumed_at, resumed_at) != resumed_at;
        let restore = &mut waiting.restore;
        restore.retain(|peer| !has_stalled && peers.contains(&peer));
        if restore.is_ready() {
            return SavedFile::Ready;
        }

        let could_bootstrap = lifecycle.could_bootstrap();
        if could_bootstrap {
            waiting.since.get_or_insert_with(Instant::now);
        } else if !lifecycle.has_quorum() {
            waiting.since = None;
        }
        let delay = Duration::from_millis(self.replicas.config().repair_delay_ms);
        let left = waiting.since.map(|at| delay.saturating_sub(at.elapsed()));

        let missing = restore.missing();
        let is_patient = left != Some(Duration::ZERO) && !is_injected("roster-is-not-awaited");
        SavedFile::Waiting(if !missing.is_empty() && is_patient {
            let limit =
                left.map(|left| format!(", for {} s more (--repair-delay)", left.as_secs()));
            format!(
                "waiting for {} to return with their saved replicas{}",
                names(&missing),
                limit.unwrap_or_default()
            )
        } else if let Some(slots) = waiting.loading {
            format!("loading saved replicas: {slots} of {} slots", waiting.slots)
        } else if could_bootstrap && peers.iter().all(|peer| restore.has_answer(*peer)) {
            restore.end_wait();
            return SavedFile::Ready;
        } else {
            "saved replicas are loaded".into()
        })
    }

    /// Asks each peer until it has answered.
    async fn collect_offers(&self) -> ! {
        loop {
            let members = self.membership.members();
            join_all(members.peers().map(|peer| self.ask(peer))).await;
            sleep(POLL_PERIOD).await;
        }
    }

    async fn ask(&self, peer: &Member) {
        let asked_after = match &*self.stage.lock() {
            Stage::Waiting(waiting) if !waiting.restore.has_answer(instance_of(peer)) => {
                waiting.resumed_at
            }
            _ => return,
        };

        let target = (&peer.node_id, peer.address);
        let deadline = Instant::now() + OFFER_TIMEOUT * self.membership.multiplier().timeouts();
        let reply = self.links.call(target, &Request::Offer, deadline).await;
        if let Ok(Reply::Offer(Some(answer))) = reply
            && let Stage::Waiting(waiting) = &mut *self.stage.lock()
            && waiting.resumed_at == asked_after
        {
            waiting.are_files_kept |= answer.has_kept_files;
            waiting
                .restore
                .record(answer.instance, peer.node_id.clone(), answer.offer);
        }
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

fn instance_of(member: &Member) -> Instance {
    Instance::new(&member.node_id, member.boot_id)
}

fn names(nodes: &[&NodeId]) -> String {
    Vec::from_iter(nodes.iter().map(|node| node.as_str())).join(", ")
}
