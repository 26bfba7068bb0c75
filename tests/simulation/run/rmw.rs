//! The flush and read-modify-write workloads. One client flushes a prefix, and others append to a
//! single string, list or hash over the Redis protocol.
//!
//! A flush is recorded in the history as a delete of each key that it covers, and is checked like
//! any other delete.
//!
//! Each append adds a unique token, so the final value shows how often each append was applied.
//! Appends are sent in short pipelines, and replicated as deltas once the value is long enough.
//! They are allowed the same anomalies as conditional writes.

use std::collections::BTreeMap;
use std::iter::once;
use std::net::SocketAddr;
use std::rc::Rc;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Duration, sleep};

use super::{CLIENTS, Workload, now_ms};
use crate::client::{Client, Failure, redis_pipeline};
use crate::history::check_availability;
use crate::operation::{Action, Operation, Outcome};
use crate::schedule::Schedule;

/// The flushed prefix. It covers one hot key and a quarter of the other keys.
const FLUSH_PREFIX: &str = "k1";
const FLUSH_PAUSE_MS: std::ops::Range<u64> = 500..3_000;
const APPEND_PAUSE_MS: std::ops::Range<u64> = 5..40;

/// The key that the clients append to. No other client uses it, and it is never flushed.
const APPEND_KEY: usize = 3_000;

/// Returns `true` if the flush and append workloads run for this seed. They are disabled when the
/// cache is full: a paused node can block all appending clients, and the idle `APPEND_KEY` could
/// then be evicted.
pub(super) fn is_enabled(seed: u64, schedule: &Schedule) -> bool {
    (seed.is_multiple_of(3) || schedule.has_partition()) && !schedule.is_full_cache()
}

/// The type of the value that the clients append to.
#[derive(Clone, Copy)]
pub(super) enum Log {
    String,
    List,
    Hash,
}

impl Log {
    /// The kind of schedule depends on the seed modulo 12, so each type meets each kind.
    pub(super) fn of(seed: u64) -> Log {
        [Log::String, Log::List, Log::Hash][(seed / 12 % 3) as usize]
    }

    fn append(self, token: &str) -> String {
        match self {
            Log::String => format!("APPEND k{APPEND_KEY} {token},"),
            Log::List => format!("RPUSH k{APPEND_KEY} {token}"),
            Log::Hash => format!("HINCRBY k{APPEND_KEY} {token} 1"),
        }
    }

    /// Returns the tokens, separated by commas, each as often as it was appended.
    async fn read(self, node: SocketAddr) -> String {
        let command = match self {
            Log::String => format!("GET k{APPEND_KEY}"),
            Log::List => format!("LRANGE k{APPEND_KEY} 0 -1"),
            Log::Hash => format!("HGETALL k{APPEND_KEY}"),
        };
        let reply = redis_pipeline(node, &[command])
            .await
            .unwrap_or_default()
            .concat();
        let repeated = |[field, count]: &[String; 2]| {
            format!("{field},").repeat(count.parse().unwrap_or_default())
        };
        if let Log::Hash = self {
            reply.as_chunks().0.iter().map(repeated).collect()
        } else {
            reply.join(",")
        }
    }
}

/// An append, and whether it was applied (`None` if unknown). It is recorded as an `Action::Create`
/// of the appended string, so that the checker applies the rules for conditional writes.
pub(super) type Append = (Operation, Option<bool>);

impl Workload {
    /// Picks a random node. Returns `None` if that node has not started yet.
    pub(super) fn random_node(&self, random: &mut StdRng) -> Option<usize> {
        Some(random.random_range(0..self.schedule.total_nodes()))
            .filter(|node| self.is_started(*node))
    }

    pub(super) async fn flush_periodically(self: Rc<Workload>, mut random: StdRng) {
        let mut client = Client::new(self.access.clone());
        let covered: Vec<usize> = (0..self.keys())
            .filter(|key| format!("k{key}").starts_with(FLUSH_PREFIX))
            .collect();

        loop {
            sleep(Duration::from_millis(random.random_range(FLUSH_PAUSE_MS))).await;
            if now_ms() >= self.until_ms {
                return;
            }
            let Some(node) = self.random_node(&mut random) else {
                continue;
            };

            let begin = |key: &usize| {
                self.history
                    .borrow_mut()
                    .begin(now_ms(), CLIENTS + 1, node, *key, Action::Delete)
            };
            let deletes: Vec<usize> = covered.iter().map(begin).collect();
            let outcome = client.flush(self.address(node), FLUSH_PREFIX).await;

            let mut history = self.history.borrow_mut();
            for delete in &deletes {
                history.end(*delete, now_ms(), outcome.clone());
            }
        }
    }

    pub(super) async fn append(
        self: Rc<Workload>,
        number: usize,
        mut random: StdRng,
    ) -> Vec<Append> {
        let mut appends = Vec::new();
        while now_ms() < self.until_ms {
            if let Some(node) = self.random_node(&mut random) {
                let tokens = (appends.len()..)
                    .take(random.random_range(1..3))
                    .map(|count| format!("{number}-{count}"));
                let begin = |token| self.begin_unrecorded(APPEND_KEY, node, Action::Create(token));
                let begun: Vec<Operation> = tokens.map(begin).collect();

                let command =
                    |append: &Operation| self.log.append(append.action.value().unwrap_or_default());
                let replies = redis_pipeline(
                    self.address(node),
                    &Vec::from_iter(begun.iter().map(command)),
                )
                .await;

                for (index, mut append) in begun.into_iter().enumerate() {
                    let (outcome, is_applied) =
                        to_outcome(replies.clone().map(|replies| replies[index].concat()));
                    append.end = Some((self.history.borrow_mut().next_time(now_ms()), outcome));
                    appends.push((append, is_applied));
                }
            }

            sleep(Duration::from_millis(random.random_range(APPEND_PAUSE_MS))).await;
        }
        appends
    }

    /// Checks the appends and the final value:
    ///
    /// - No append is applied twice.
    /// - An append that failed with a retryable error is not applied.
    /// - An acknowledged append is in the final value, unless an allowed anomaly explains the loss.
    /// - All nodes return the same final value. Each owner reads its own replica.
    /// - An append fails only under the faults that allow a conditional write to fail.
    pub(super) async fn check_appends(&self, appends: &[Append]) {
        let mut read = self.begin_unrecorded(APPEND_KEY, 0, Action::Get);
        let value = self.log.read(self.address(0)).await;
        read.end = Some((
            self.history.borrow_mut().next_time(now_ms()),
            Outcome::Missing,
        ));

        for node in 1..self.schedule.total_nodes() {
            if self.log.read(self.address(node)).await != value {
                self.fail(format!(
                    "replicas of the appended value differ: node1 and node{}",
                    node + 1
                ));
            }
        }

        let mut counts = BTreeMap::<&str, usize>::new();
        for token in value.split(',') {
            *counts.entry(token).or_default() += 1;
        }
        let count = |append: &Operation| {
            *counts
                .get(append.action.value().unwrap_or_default())
                .unwrap_or(&0)
        };

        // Collect the operations that can explain a lost append by having missed it: the final
        // read, and the appends that are in the final value.
        let survivors = appends
            .iter()
            .map(|(append, _)| append)
            .filter(|append| count(append) > 0);
        let survivors: Vec<_> = once(&read).chain(survivors).collect();

        let schedule = self.injected.borrow();
        let anomalies = schedule.allowed_anomalies(APPEND_KEY);

        for (append, is_applied) in appends {
            let lost = || {
                survivors
                    .iter()
                    .find_map(|other| anomalies.lost_append(append.context(), other.context()))
            };
            let durability = match (count(append), is_applied) {
                (2.., _) => Err("append applied twice"),
                (1, Some(false)) => Err("rejected append was applied"),
                (0, Some(true)) => lost().map(Some).ok_or("acknowledged append lost"),
                _ => Ok(None),
            };

            let durability = durability.map_err(|violation| format!("{violation}: {append}"));
            let availability = check_availability(append, &anomalies)
                .map_err(|reason| format!("append with {reason}"));
            for verdict in [durability, availability] {
                if let Err(violation) = self.anomalies.borrow_mut().record(verdict) {
                    self.fail(violation);
                }
            }
        }
    }

    /// Starts an operation that is not added to the history, because the history checker does not
    /// model it.
    pub(super) fn begin_unrecorded(&self, key: usize, node: usize, action: Action) -> Operation {
        let start = self.history.borrow_mut().next_time(now_ms());
        Operation {
            client: CLIENTS + 1,
            node,
            key,
            action,
            start,
            end: None,
        }
    }
}

/// Returns the outcome of an append, and whether it was applied.
pub(super) fn to_outcome(reply: Result<String, Failure>) -> (Outcome, Option<bool>) {
    match reply {
        Ok(reply) if reply.starts_with(':') => (
            Outcome::Stored {
                version: String::new(),
            },
            Some(true),
        ),
        Ok(reply) if reply.starts_with("-TRYAGAIN this node has not joined") => {
            (Outcome::Joining, Some(false))
        }
        Ok(reply) if reply.starts_with("-TRYAGAIN") => (Outcome::Unknown(reply), Some(false)),
        Err(Failure::NotSent) => (Outcome::NotSent, Some(false)),
        Ok(reason) | Err(Failure::Unknown(reason)) => (Outcome::Unknown(reason), None),
    }
}
