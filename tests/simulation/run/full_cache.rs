//! The full-cache workload. It fills the cache, sends bursts of deletes, and reads a set of hot
//! keys.
//!
//! Most writes go to *fillers*: keys that only take up memory and are never read. For these writes,
//! the history records only the number of bytes. All other operations are recorded and checked as
//! usual.

use std::ops::Range;

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Duration, sleep};

use super::{CLIENTS, Workload, now_ms, sleep_until};
use crate::client::Client;
use crate::operation::Action;
use crate::schedule::{Event, Memory};

/// The client number under which this workload's operations are recorded in the history.
const CLIENT: usize = CLIENTS + 2;
/// The time allowed for the initial fill of the cache, from the start of the workload.
const FILLED_MS: u64 = 800;

const FILLER_BYTES: usize = 2_000;
/// The number of filler keys written in one pipeline. The checker assumes that a batch is stored as
/// soon as it is sent. This is accurate enough, because a batch is small relative to a node's
/// memory.
const FILLERS_PER_BATCH: usize = 12;
/// The pause between filler batches. At this rate, the contents of a three-node cluster are
/// replaced about every three seconds.
const FILLER_PAUSE_MS: u64 = 50;
const SHORT_LIVED_PER_BATCH: usize = 8;

/// Each fault starts a burst of deletes that lasts this long.
const DELETE_BURST_MS: u64 = 1_500;
const DELETES_PER_BATCH: usize = 200;
const DELETE_PAUSE_MS: u64 = 15;

/// Keys that are read continuously and rarely rewritten.
const HOT_SET: Range<usize> = 4_000..4_016;
const HOT_REWRITE_FRACTION: f64 = 0.002;
/// Keys that are created once, and not read until the end of the run.
const LOCKS: Range<usize> = 5_000..5_120;
/// The first of the keys that `invalidate` deletes or overwrites during a fault. Each fault has its
/// own range of keys.
const FIRST_INVALIDATED_KEY: usize = 6_000;
const INVALIDATED_PER_FAULT: usize = 48;

impl Workload {
    /// Runs the workload. Returns the keys that it has added to the history.
    pub(super) async fn use_full_cache(&self, mut random: StdRng) -> Vec<usize> {
        let mut fork = || StdRng::seed_from_u64(random.random());
        let keys_of = |number| {
            let first = FIRST_INVALIDATED_KEY + number * INVALIDATED_PER_FAULT;
            first..first + INVALIDATED_PER_FAULT
        };

        let faults = self.schedule.events.iter().enumerate();
        let invalidations =
            join_all(faults.map(|(number, event)| self.invalidate(event, keys_of(number), fork())));
        let bursts = join_all(
            self.schedule
                .events
                .iter()
                .map(|event| self.delete_absent_keys(event, fork())),
        );
        let locks = if self.schedule.memory == Memory::Full {
            LOCKS
        } else {
            0..0
        };

        tokio::join!(
            biased;
            self.fill(fork()),
            self.read_hot_set(fork()),
            self.take_locks(locks.clone(), fork()),
            invalidations,
            bursts
        );
        HOT_SET
            .chain(locks)
            .chain((0..self.schedule.events.len()).flat_map(keys_of))
            .collect()
    }

    /// Fills the cache with keys that are never read. With `Memory::TurningOver`, keeps writing
    /// such keys, some with short TTLs, until the workload ends.
    async fn fill(&self, mut random: StdRng) {
        // Write 1.5 times the capacity, so that every shard is full.
        let full_bytes = self.schedule.capacity_bytes(self.schedule.nodes) * 3 / 2;
        let batches = (0..full_bytes / FILLER_BYTES / FILLERS_PER_BATCH).map(|_| random.random());
        let batches = batches
            .collect::<Vec<u64>>()
            .into_iter()
            .zip((0..FILLED_MS).step_by(5));
        join_all(batches.map(async |(seed, at_ms)| {
            sleep_until(at_ms).await;
            self.write_fillers(&mut StdRng::seed_from_u64(seed), 0)
                .await;
        }))
        .await;
        while self.schedule.memory == Memory::TurningOver && now_ms() < self.until_ms {
            self.write_fillers(&mut random, SHORT_LIVED_PER_BATCH).await;
            sleep(Duration::from_millis(FILLER_PAUSE_MS)).await;
        }
    }

    async fn write_fillers(&self, random: &mut StdRng, short_lived: usize) {
        let value = "x".repeat(FILLER_BYTES);
        let mut commands: Vec<String> = (0..FILLERS_PER_BATCH)
            .map(|_| format!("SET f{} {value}", random.random::<u32>()))
            .collect();
        commands.extend((0..short_lived).map(|_| {
            format!(
                "SET s{} x PX {}",
                random.random::<u32>(),
                random.random_range(50..500)
            )
        }));
        self.history
            .borrow_mut()
            .written
            .record(now_ms(), FILLERS_PER_BATCH, FILLER_BYTES);
        self.history
            .borrow_mut()
            .written
            .record(now_ms(), short_lived, 1);
        self.send_unchecked(&commands, random).await;
    }

    async fn delete_absent_keys(&self, fault: &Event, mut random: StdRng) {
        sleep_until(fault.start_ms).await;
        while now_ms() < fault.start_ms + DELETE_BURST_MS {
            let keys: Vec<_> = (0..DELETES_PER_BATCH)
                .map(|_| format!("d{}", random.random::<u32>()))
                .collect();
            self.send_unchecked(&[format!("DEL {}", keys.join(" "))], &mut random)
                .await;
            sleep(Duration::from_millis(DELETE_PAUSE_MS)).await;
        }
    }

    async fn read_hot_set(&self, mut random: StdRng) {
        sleep_until(FILLED_MS).await;
        let mut client = Client::new(self.access.clone());
        for (sequence, key) in HOT_SET
            .cycle()
            .enumerate()
            .take_while(|_| now_ms() < self.until_ms)
        {
            let is_write = sequence < HOT_SET.len() || random.random_bool(HOT_REWRITE_FRACTION);
            let action = if is_write {
                Action::Put(format!("hot-{sequence}"))
            } else {
                Action::Get
            };
            let node = self
                .schedule
                .hot_reader
                .filter(|node| self.is_serving(*node));
            let node = node.unwrap_or_else(|| self.serving_node(&mut random));
            self.perform(&mut client, CLIENT, node, key, action).await;
            sleep(Duration::from_millis(random.random_range(5..15))).await;
        }
    }

    async fn take_locks(&self, locks: Range<usize>, mut random: StdRng) {
        sleep_until(FILLED_MS).await;
        let mut client = Client::new(self.access.clone());
        for key in locks {
            let node = self.serving_node(&mut random);
            self.perform(
                &mut client,
                CLIENT,
                node,
                key,
                Action::Create("lock".into()),
            )
            .await;
        }
    }

    /// Checks for stale values after `fault`. Writes `keys` just before the fault, deletes or
    /// overwrites most of them during the fault, and reads all of them afterwards. No other client
    /// writes these keys, so nothing overwrites a stale value before it is read.
    async fn invalidate(&self, fault: &Event, keys: Range<usize>, mut random: StdRng) {
        let lifecycle = async |key: usize, mut random: StdRng| {
            let change = match random.random_range(0..8) {
                0..4 => Some(Action::Delete),
                4 => Some(Action::Put("new".into())),
                5 => Some(Action::PutWithTtl("new".into(), 1)),
                _ => None,
            };
            let steps = [
                (
                    fault.start_ms.saturating_sub(random.random_range(50..300)),
                    Some(Action::Put("old".into())),
                ),
                (
                    fault.start_ms + random.random_range(0..DELETE_BURST_MS * 2 / 3),
                    change,
                ),
                // The first read comes before repair has finished, and the second one after.
                (
                    fault.end_ms + random.random_range(0..300),
                    Some(Action::Get),
                ),
                (
                    fault.end_ms + random.random_range(1_000..2_500),
                    Some(Action::Get),
                ),
            ];

            let mut client = Client::new(self.access.clone());
            for (at_ms, action) in steps {
                let Some(action) = action else { continue };
                sleep_until(at_ms).await;
                self.perform(
                    &mut client,
                    CLIENT,
                    self.serving_node(&mut random),
                    key,
                    action,
                )
                .await;
            }
        };

        join_all(keys.map(|key| lifecycle(key, StdRng::seed_from_u64(random.random())))).await;
    }
}
