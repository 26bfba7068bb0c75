//! The lock workload. Throughout the run, clients on all nodes contend for locks that are never
//! released.
//!
//! Locks need a separate check, because the history checker can miss a change of holder. For
//! example, client A acquires a lock, and client B's request times out. If the lock later contains
//! B's token, B has stolen it. But the history checker accepts this, because a request that timed
//! out may have succeeded.

use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Duration, sleep};

use super::Workload;
use crate::client::{Client, redis};
use crate::operation::{Action, Outcome};

/// The interval between rounds. In each round, the clients contend for a new lock.
const PERIOD_MS: u64 = 100;
/// All requests for one lock start within this window, so that some are concurrent.
const SPREAD_MS: u64 = 20;
/// The index of the first lock key. No other client uses these keys, and they are never flushed.
const FIRST_KEY: usize = 2000;

/// The key of a lock, and the unique value (token) written by each request that acquired the lock.
pub(super) type Lock = (usize, Vec<String>);

impl Workload {
    /// Tries to acquire each lock once through every node.
    pub(super) async fn contend_for_locks(&self, mut random: StdRng) -> Vec<Lock> {
        let request = async |key: usize, node: usize, at_ms: u64| {
            sleep(Duration::from_millis(at_ms)).await;
            let (token, mut client) = (
                format!("node{}", node + 1),
                Client::new(self.access.clone()),
            );
            let outcome = client
                .perform(self.address(node), key, &Action::Create(token.clone()))
                .await;
            matches!(outcome, Outcome::Stored { .. }).then_some(token)
        };

        let contend = |(key, at_ms): (usize, u64)| {
            let start = |node| request(key, node, at_ms + random.random_range(0..SPREAD_MS));
            let requests = join_all((0..self.schedule.nodes).map(start).collect::<Vec<_>>());
            async move { (key, requests.await.into_iter().flatten().collect()) }
        };

        join_all(
            (FIRST_KEY..)
                .zip((0..self.until_ms).step_by(PERIOD_MS as usize))
                .map(contend),
        )
        .await
    }

    /// Checks that no lock was granted twice, and that each granted lock still contains its
    /// holder's token, unless its slot may be lost.
    pub(super) async fn check_locks(&self, locks: &[Lock]) {
        for (key, granted) in locks {
            if !self
                .injected
                .borrow()
                .allowed_anomalies(*key)
                .is_linearizable()
            {
                continue;
            }

            let holder = redis(self.address(0), &format!("GET k{key}"))
                .await
                .unwrap_or_default();
            match &granted[..] {
                [] => {}
                [only] if *only == holder => {}
                [only] => self.fail(format!(
                    "lock holder changed: k{key}, from {only} to {holder}"
                )),
                _ => self.fail(format!("lock granted twice: k{key}, to {granted:?}")),
            }
        }
    }
}
