//! The counter workload. Each counter has one client, which increments it through random nodes. The
//! counters are in many slots, so any change to the cluster moves some of them.
//!
//! Invariant: an increment returns the previous count plus one, and at most one more for each
//! ambiguous increment.

use std::ops::Range;
use std::rc::Rc;

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Duration, sleep};

use super::rmw::to_outcome;
use super::{Workload, now_ms};
use crate::client::redis;
use crate::history::check_availability;
use crate::operation::Action;

/// No other client uses these keys, and they are never flushed.
const COUNTERS: Range<usize> = 8_000..8_016;
const PAUSE_MS: Range<u64> = 20..500;

impl Workload {
    /// Runs and checks the workload.
    pub(super) async fn increment_counters(self: Rc<Workload>, mut random: StdRng) {
        join_all(COUNTERS.map(|key| self.increment(key, StdRng::seed_from_u64(random.random()))))
            .await;
    }

    async fn increment(&self, key: usize, mut random: StdRng) {
        let anomalies = self.schedule.allowed_anomalies(key);
        let mut previous = 0;
        let mut previous_ms = 0;
        let mut ambiguous = 0;

        while now_ms() < self.until_ms {
            sleep(Duration::from_millis(random.random_range(PAUSE_MS))).await;
            let Some(node) = self.random_node(&mut random) else {
                continue;
            };

            let mut increment =
                self.begin_unrecorded(key, node, Action::Create("increment".into()));
            let reply = redis(self.address(node), &format!("INCR k{key}")).await;
            let count = reply
                .as_ref()
                .ok()
                .and_then(|reply| reply.strip_prefix(':')?.parse::<u64>().ok());
            let (outcome, is_applied) = to_outcome(reply);
            increment.end = Some((self.history.borrow_mut().next_time(now_ms()), outcome));
            self.record("increment", check_availability(&increment, &anomalies));
            if is_applied.is_none() {
                ambiguous += 1;
            }

            let Some(count) = count else { continue };
            let wrong = || format!("wrong count: {count} after {previous}: {increment}");
            match count.checked_sub(previous + 1) {
                Some(extra) if extra <= ambiguous => ambiguous -= extra,
                Some(_) => self.record("increment", Err(wrong())),
                None => {
                    let lost = anomalies.lost_write(previous_ms, now_ms());
                    self.record("increment", lost.map(Some).ok_or_else(wrong));
                }
            }
            previous = count;
            previous_ms = increment.start.ms;
        }
    }
}
