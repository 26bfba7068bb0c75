//! Watches slots move to where the ring wants them: for the sync events, for a rebalance, and for a
//! node that leaves.
//!
//! Invariant: nothing here moves a slot. The protocol does that by itself.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::error::NodeError;
use super::message::Request;
use crate::membership::{EventPayload, Membership, SyncReport};
use crate::replication::views::{Input, Stage};
use crate::replication_driver::{Placement, Replicas};
use crate::runtime::NodeClock;
use crate::telemetry::{LogLimiter, Metrics};
use crate::types::UptimeMs;

const POLL_PERIOD: Duration = Duration::from_millis(50);
/// Each check visits every slot and holds up the control plane meanwhile, and no request waits for an
/// event.
const ANNOUNCE_PERIOD: Duration = Duration::from_millis(200);
/// A rebalance fails after this long without progress.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// A leaving node stops waiting for replacements after this long without progress. They lack the
/// free memory.
const RESIGN_AFTER: Duration = Duration::from_secs(2);
/// The part of the drain timeout that is left for resigning.
const RESIGN_TIME: Duration = Duration::from_millis(500);

/// The movement of one node's slots.
pub struct Moves {
    replicas: Arc<Replicas>,
    membership: Arc<Membership<Request>>,
    metrics: Arc<Metrics>,
    clock: NodeClock,
    moving_since: Mutex<Option<Instant>>,
    last: Mutex<Option<(UptimeMs, Duration)>>,
    /// See [`Moves::hurry`].
    is_hurried: AtomicBool,
}

/// What has moved since some point in time.
struct Progress<'a> {
    moves: &'a Moves,
    started: Instant,
    keys_before: u64,
    bytes_before: u64,
    /// The last observation, and since when it is unchanged.
    last: ((u64, Placement), Instant),
}

impl Moves {
    pub(super) fn new(
        replicas: Arc<Replicas>,
        membership: Arc<Membership<Request>>,
        metrics: Arc<Metrics>,
        clock: NodeClock,
    ) -> Moves {
        Moves {
            replicas,
            membership,
            metrics,
            clock,
            moving_since: Mutex::default(),
            last: Mutex::default(),
            is_hurried: false.into(),
        }
    }

    /// When this node's slots last finished moving, and how long that took.
    pub fn last(&self) -> Option<(UptimeMs, Duration)> {
        *self.last.lock()
    }

    /// Ends the repair delay at all nodes, and waits until this node's slots are where the ring
    /// wants them.
    ///
    /// # Errors
    /// Fails if the node is shutting down, or if the slots stop moving.
    pub async fn rebalance(&self) -> Result<SyncReport, NodeError> {
        let mut progress = Progress::new(self);
        loop {
            if self.membership.lifecycle().is_leaving() {
                return Err(NodeError::Overloaded("the node is shutting down".into()));
            }
            self.replicas.repair_now();
            let slots = self.replicas.placement().unsettled();
            if slots == 0 {
                self.record_end();
                return Ok(progress.report());
            }
            if progress.stalled_for() >= STALLED_AFTER {
                return Err(NodeError::ForwardFailed(format!(
                    "rebalance timed out after {} s without progress; sync will continue in the background ({slots} slots still need to be synced)",
                    (STALLED_AFTER * self.membership.multiplier().timeouts()).as_secs()
                )));
            }
            sleep(POLL_PERIOD).await;
        }
    }

    /// Leaves the cluster: announces the departure, and serves until the slots have moved, or for
    /// `timeout`. No service manager waits for a node that an operator removes, so there the timeout
    /// restarts whenever the handoff makes progress. A last replica outlasts the timeout, unless the node
    /// `will_save` it.
    ///
    /// Under `noeviction`, a node that an operator removes also waits until its slots have all their
    /// replicas again.
    pub async fn leave(&self, timeout: Duration, will_save: bool) {
        let entries = self.replicas.store().len();
        self.membership.begin_leave().await;
        let is_in_time = self.drain(timeout, will_save).await;
        if !is_in_time && will_save {
            self.announce_file().await;
        }
        if self.replicas.views().has_left() {
            self.replicas.end_changes().await;
        }
        self.membership.finish_leave().await;
        if !is_in_time {
            let slots = self.replicas.placement().moving;
            warn!(
                seconds = timeout.as_secs(),
                slots, "handoff timed out; stopping before all entries were transferred"
            );
        } else if !self.is_last() && self.membership.lifecycle().has_quorum() {
            info!("handoff complete");
        } else if !self.is_last() {
            warn!(entries, "leaving without a quorum; nothing is handed off");
        } else if entries == 0 || will_save {
            info!("last member is leaving; nothing to hand off");
        } else {
            warn!(entries, "last member is leaving; its entries will be lost");
        }
    }

    /// Ends the waits of a shutdown: the stop delay and the handoff.
    pub fn hurry(&self) {
        self.is_hurried.store(true, Relaxed);
    }

    /// Waits until the stop delay is of no use, because no member remains for clients to move to. A
    /// node without peers still serves through it, unless that puts its save at risk.
    pub async fn until_cluster_stops(&self, will_save: bool) {
        let mut view = self.membership.watch_view();
        let is_over = || {
            let is_alone = self.membership.members().live().count() <= 1;
            self.is_last()
                || self.is_hurried.load(Relaxed)
                || self.membership.are_peers_stopping() && (will_save || !is_alone)
        };
        while !is_over() {
            let _ = tokio::time::timeout(POLL_PERIOD, view.changed()).await;
        }
    }

    /// Returns `false` if it has timed out.
    async fn drain(&self, timeout: Duration, will_save: bool) -> bool {
        let mut progress = Progress::new(self);
        let mut has_resigned = false;
        let mut view = self.membership.watch_view();

        let is_decommissioned = self.membership.lifecycle().is_decommissioned();
        let keeps_keys = !self.replicas.store().policy().evicts(true);
        let may_resign = !(keeps_keys && is_decommissioned);
        let mut warn_at = progress.started + timeout;

        // Slots move by views, which need the quorum.
        let can_hand_off = || !self.is_last() && self.membership.lifecycle().has_quorum();
        while can_hand_off() && !(self.has_left_ring() && self.replicas.views().has_left()) {
            let stalled_for = progress.stalled_for();
            let waited = if is_decommissioned {
                // Repeated, because a member starts its delay only when it sees the new ring.
                self.replicas.repair_now();
                stalled_for
            } else {
                progress.started.elapsed()
            };

            let is_due = stalled_for >= RESIGN_AFTER || waited + RESIGN_TIME >= timeout;
            if is_due && may_resign && !has_resigned {
                info!(
                    slots = self.replicas.placement().moving,
                    "leaving the remaining slots to their other replicas"
                );
                self.replicas.views().tell(Input::Stage(Stage::Resigning));
                has_resigned = true;
            }
            // After resigning, a node has only last replicas, which nothing but a file can keep.
            let may_time_out = will_save || self.replicas.placement().moving == 0;
            if waited >= timeout && may_time_out || self.is_hurried.load(Relaxed) {
                return false;
            }
            // Also if some slots still move, because the service manager is about to kill the node.
            if Instant::now() >= warn_at {
                warn!(
                    slots = self.replicas.placement().moving,
                    "handoff outlasts --drain-timeout; if the other nodes are full, add a node or delete keys"
                );
                warn_at = Instant::now() + STALLED_AFTER;
            }

            // A new ring can end the wait at once.
            let _ = tokio::time::timeout(POLL_PERIOD, view.changed()).await;
        }
        true
    }

    /// Leaves with the slots that this node still holds, so that the others wait for its file.
    async fn announce_file(&self) {
        let views = self.replicas.views();
        views.tell(Input::Stage(Stage::Saving));
        let deadline = Instant::now() + RESIGN_TIME * self.membership.multiplier().timeouts();
        while !views.has_left() && Instant::now() < deadline {
            sleep(POLL_PERIOD).await;
        }
    }

    /// A rebalance can see the end before [`Moves::announce`] does, and its caller expects current
    /// statistics.
    fn record_end(&self) {
        if let Some(since) = self.moving_since.lock().take() {
            *self.last.lock() = Some((self.clock.uptime_ms(), since.elapsed()));
        }
    }

    fn has_left_ring(&self) -> bool {
        let view = self.membership.view();
        !view.is_member(&view.me)
    }

    fn is_last(&self) -> bool {
        self.membership.view().ring.members().is_empty()
    }

    /// Publishes an event whenever slots start and finish moving.
    pub(super) async fn announce(self: Arc<Self>) {
        let log_limiter = LogLimiter::default();
        let node_id = self.membership.view().me.clone();
        self.membership.lifecycle().until_admitted().await;

        loop {
            let mut progress = Progress::new(&self);
            self.replicas.changed().await;
            progress.started = Instant::now();
            let slots = self.replicas.placement().unsettled();
            if slots == 0 {
                sleep(POLL_PERIOD * self.membership.multiplier().timeouts()).await;
                continue;
            }

            *self.moving_since.lock() = Some(progress.started);
            let ring = self.membership.view().ring.fingerprint();
            self.membership.publish(
                "sync_started",
                EventPayload::SyncStarted {
                    node_id: node_id.clone(),
                    ring,
                    slots,
                },
            );

            while self.replicas.placement().unsettled() > 0 {
                let period = ANNOUNCE_PERIOD * self.membership.multiplier().timeouts();
                tokio::join!(sleep(period), self.replicas.changed());
            }

            let report = progress.report();
            self.record_end();
            // A flapping member causes many small syncs.
            if report.keys >= 100 || report.keys > 0 && log_limiter.should_log(()) {
                info!(
                    keys = report.keys,
                    bytes = report.bytes,
                    duration_ms = report.duration_ms,
                    "sync complete"
                );
            }

            self.membership.publish(
                "sync_done",
                EventPayload::SyncDone {
                    node_id: node_id.clone(),
                    report,
                },
            );
        }
    }
}

impl Progress<'_> {
    fn new(moves: &Moves) -> Progress<'_> {
        let started = Instant::now();
        let keys_before = moves.metrics.sync_keys.get();
        let bytes_before = moves.metrics.sync_bytes.get();
        Progress {
            moves,
            started,
            keys_before,
            bytes_before,
            last: (Default::default(), started),
        }
    }

    /// Returns the time without progress. It passes more slowly in an overloaded cluster.
    fn stalled_for(&mut self) -> Duration {
        let observed = (
            self.moves.metrics.sync_keys.get(),
            self.moves.replicas.placement(),
        );
        if observed != self.last.0 {
            self.last = (observed, Instant::now());
        }
        self.last.1.elapsed() / self.moves.membership.multiplier().timeouts()
    }

    fn report(&self) -> SyncReport {
        SyncReport {
            keys: self.moves.metrics.sync_keys.get() - self.keys_before,
            bytes: self.moves.metrics.sync_bytes.get() - self.bytes_before,
            duration_ms: self.started.elapsed().as_millis() as u64,
        }
    }
}
