//! What has become of a node's file, for the log, the metrics and `shoal doctor`.
//!
//! Invariant: each slot of the file counts once, as restored or under one reason.

use std::collections::BTreeMap;

use serde::Serialize;
use tracing::{info, warn};

use super::file::ReadError;
use crate::replication::restart::Rejection;
use crate::replication_driver::Restored;
use crate::telemetry::Metrics;
use crate::types::UptimeMs;

const RUNNING_CLUSTER: &str = "running_cluster";

/// The result of a start with a file, in the format of the admin API.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    restored_slots: usize,
    /// The number of other slots for each reason that has any.
    discarded_slots: BTreeMap<&'static str, usize>,
    /// Why the file was not read to its end.
    error: Option<String>,
    /// The new name of the file, if it was kept.
    pub(super) kept_as: Option<String>,
    age_ms: u64,
    #[serde(skip)]
    at: UptimeMs,
}

impl Report {
    /// Describes a file of `slots` slots. A node that `is_late` has joined a running cluster, and
    /// may have stopped loading for that.
    pub(super) fn new(
        restored: &Restored,
        slots: usize,
        is_late: bool,
        error: Option<ReadError>,
        at: UptimeMs,
    ) -> Report {
        let loaded = restored.restored + restored.skipped + restored.rejected.len();
        let unread = if is_late { RUNNING_CLUSTER } else { "unread" };
        let mut discarded_slots = BTreeMap::from([
            (unread, slots.saturating_sub(loaded)),
            ("no_memory", restored.skipped),
        ]);
        for rejection in &restored.rejected {
            let reason = match rejection {
                Rejection::RunningCluster => RUNNING_CLUSTER,
                Rejection::MissingFiles => "missing_files",
                Rejection::OtherEpoch => "other_epoch",
            };
            *discarded_slots.entry(reason).or_default() += 1;
        }
        discarded_slots.retain(|_, slots| *slots > 0);

        Report {
            restored_slots: restored.restored,
            discarded_slots,
            error: error.map(|error| error.to_string()),
            kept_as: None,
            age_ms: 0,
            at,
        }
    }

    /// Describes a file that has no usable summary.
    pub(super) fn unreadable(error: ReadError, at: UptimeMs) -> Report {
        Report::new(&Restored::default(), 0, false, Some(error), at)
    }

    pub(super) fn as_of(&self, now: UptimeMs) -> Report {
        Report {
            age_ms: now.since(self.at),
            ..self.clone()
        }
    }

    /// Writes the log lines and sets the metrics.
    pub(super) fn publish(&self, metrics: &Metrics) {
        metrics.set_saved_slots("restored", self.restored_slots);
        if self.restored_slots > 0 {
            info!(slots = self.restored_slots, "saved replicas restored");
        }

        for (&reason, &slots) in &self.discarded_slots {
            metrics.set_saved_slots(reason, slots);
            if reason == RUNNING_CLUSTER {
                info!(reason, slots, "saved replicas discarded");
            } else {
                warn!(reason, slots, "saved replicas discarded");
            }
        }
    }
}
