//! Reports the keys that the cluster has lost, other than by eviction and expiration.
//!
//! Invariant: the node that deletes them logs and counts the loss. Every node that it reaches has
//! the event, and remembers it for `shoal doctor`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::message::{Links, Request};
use crate::membership::{EventPayload, Membership};
use crate::replication::Loss;
use crate::replication_driver::Replicas;
use crate::telemetry::Metrics;
use crate::types::{NodeId, Slot, SlotSet};

/// The interval between two reports of one node. A failure loses thousands of slots, one by one.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node remembers a loss.
const RETENTION: Duration = Duration::from_hours(1);

/// The recent losses of the cluster, as one node knows them.
pub struct Losses {
    membership: Arc<Membership<Request>>,
    /// The slots of each node and cause, and the time of the last report.
    recent: Mutex<BTreeMap<(NodeId, Loss), (SlotSet, Instant)>>,
}

/// Tells the other nodes of a loss.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LossReport {
    /// The node that has deleted the keys.
    pub node_id: NodeId,
    /// Why they are lost.
    pub cause: Loss,
    /// Their slots.
    pub slots: SlotSet,
}

/// The losses of one node that have one cause, in the format of the admin API.
#[derive(Debug, Serialize)]
pub struct RecentLoss {
    node_id: NodeId,
    cause: &'static str,
    slots: usize,
    /// The time since the last one.
    age_ms: u64,
}

impl Losses {
    pub(super) fn new(membership: Arc<Membership<Request>>) -> Losses {
        Losses {
            membership,
            recent: Mutex::default(),
        }
    }

    /// Returns the losses of the last hour.
    pub fn recent(&self) -> Vec<RecentLoss> {
        let recent = self.recent.lock();
        let retained = recent
            .iter()
            .filter(|(_, (_, at))| at.elapsed() < RETENTION);
        retained
            .map(|((node_id, cause), (slots, at))| RecentLoss {
                node_id: node_id.clone(),
                cause: cause.as_str(),
                slots: slots.len(),
                age_ms: at.elapsed().as_millis() as u64,
            })
            .collect()
    }

    /// Returns the share of all keys that have lost their replicas in the last hour, in percent.
    pub fn lost_percent(&self) -> f64 {
        let mut lost = SlotSet::empty();
        for ((_, cause), (slots, at)) in self.recent.lock().iter() {
            if *cause == Loss::Replicas && at.elapsed() < RETENTION {
                lost.add(slots);
            }
        }
        percent(&lost)
    }

    /// Notes a loss of this node or another.
    pub(super) fn record(&self, report: LossReport) {
        let LossReport {
            node_id,
            cause,
            slots,
        } = report;

        let now = Instant::now();
        let mut recent = self.recent.lock();
        recent.retain(|_, (_, at)| now - *at < RETENTION);
        let (total, at) = recent
            .entry((node_id.clone(), cause))
            .or_insert((SlotSet::empty(), now));
        total.add(&slots);
        *at = now;

        let cause = cause.as_str();
        let payload = EventPayload::KeysLost {
            node_id,
            cause,
            slots: slots.len(),
            percent: percent(&slots),
        };
        self.membership.publish("keys_lost", payload);
    }

    /// Reports the losses of this node's replicas. It never returns.
    pub(super) async fn report(&self, replicas: &Replicas, links: &Links, metrics: &Metrics) {
        // An alert notices the first loss only if the counter has been zero before.
        for cause in Loss::ALL {
            metrics.record_loss(cause.as_str(), 0);
        }

        loop {
            let losses = replicas.losses().await;
            let view = self.membership.view();
            let deadline = Instant::now() + REPORT_INTERVAL;

            let mut requests = Vec::new();
            for (cause, slots) in losses {
                let percent = percent(&slots);
                warn!(
                    cause = cause.as_str(),
                    slots = slots.len(),
                    percent,
                    "keys lost"
                );
                metrics.record_loss(cause.as_str(), slots.len());

                let report = LossReport {
                    node_id: view.me.clone(),
                    cause,
                    slots,
                };
                self.record(report.clone());
                requests.push(Request::Loss(report));
            }

            // A node that misses a report only lacks the event.
            let calls = requests.iter().flat_map(|request| {
                view.others()
                    .map(|member| links.call(member, request, deadline))
            });
            tokio::join!(join_all(Vec::from_iter(calls)), sleep(REPORT_INTERVAL));
        }
    }
}

/// Returns the share of the keys that are in `slots`, rounded up to a tenth of a percent.
fn percent(slots: &SlotSet) -> f64 {
    (1000 * slots.len()).div_ceil(Slot::used()) as f64 / 10.0
}
