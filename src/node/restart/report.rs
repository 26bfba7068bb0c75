//! What has become of a node's file, for the log, the metrics and `shoal doctor`.
//!
//! Invariant: each slot of the file counts once, as restored or under one reason.

use std::collections::BTreeMap;

use serde::Serialize;
use tracing::{info, warn};

use crate::telemetry::Metrics;
use crate::types::UptimeMs;

/// Why a saved slot is not restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reason {
    /// Some nodes have not returned with their files of format 1.
    MissingFiles,
    /// Its keys that may not be evicted do not fit.
    NoMemory,
    /// Those files show that it may have changed.
    OtherEpoch,
    /// It continues from the replica of a node that has been running.
    RunningCluster,
    /// The file ends before it.
    Unread,
}

/// The result of a start with a file, in the format of the admin API.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    restored_slots: usize,
    /// The number of other slots for each reason that has any.
    discarded_slots: BTreeMap<Reason, usize>,
    /// Why the file was not read to its end.
    pub(super) error: Option<String>,
    /// The new name of the file, if it was kept.
    pub(super) kept_as: Option<String>,
    age_ms: u64,
    #[serde(skip)]
    pub(super) at: UptimeMs,
}

impl Report {
    /// Describes a file of that many `slots`, all of which are restored.
    pub(super) fn new(slots: usize) -> Report {
        Report {
            restored_slots: slots,
            ..Report::default()
        }
    }

    /// Counts some of the restored slots as discarded.
    pub(super) fn discard(&mut self, slots: usize, reason: Reason) {
        let slots = slots.min(self.restored_slots);
        if slots > 0 {
            self.restored_slots -= slots;
            *self.discarded_slots.entry(reason).or_default() += slots;
        }
    }

    pub(super) fn has(&self, reason: Reason) -> bool {
        self.discarded_slots.contains_key(&reason)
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

        for (&cause, &slots) in &self.discarded_slots {
            let reason = cause.as_str();
            metrics.set_saved_slots(reason, slots);
            if cause == Reason::RunningCluster {
                info!(reason, slots, "saved replicas discarded");
            } else {
                warn!(reason, slots, "saved replicas discarded");
            }
        }
    }
}

impl Reason {
    fn as_str(self) -> &'static str {
        match self {
            Reason::MissingFiles => "missing_files",
            Reason::NoMemory => "no_memory",
            Reason::OtherEpoch => "other_epoch",
            Reason::RunningCluster => "running_cluster",
            Reason::Unread => "unread",
        }
    }
}
