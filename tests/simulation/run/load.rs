//! The workloads of [`Load`]: entries that make transfers slow, and heavy deletes among which
//! clients take locks.

use std::ops::Range;

use futures_util::future::{join, join_all};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{CLIENTS, Workload, sleep_until};
use crate::client::Client;
use crate::operation::{Action, slot_of};
use crate::schedule::Load;
use crate::world::SLOW_TRANSFER_BYTES_PER_SECOND;

/// The client number under which the locks are recorded in the history.
const CLIENT: usize = CLIENTS + 3;

/// How long each node needs to send a new node its entries. A request times out after 2 s.
const TRANSFER_SECONDS: usize = 3;
const FILLER_BYTES: usize = 1_000;
const FILLERS_PER_BATCH: usize = 100;

/// The deletes start this long before the first fault, and end this long after the last one.
const MARGIN_MS: u64 = 1_000;
const DELETES_PER_BATCH: usize = 100;
const DELETE_INTERVAL_MS: usize = 20;
/// The entries that are written first, so that a transfer of the slot overlaps many deletes.
const RESIDENT_ENTRIES: usize = 1_500;
const LOCKS: usize = 100;
const FIRST_LOCK_KEY: usize = 7_000_000;

impl Workload {
    /// Runs the schedule's load. Returns the keys that it has added to the history.
    pub(super) async fn add_load(&self, mut random: StdRng) -> Vec<usize> {
        match self.schedule.load {
            Load::Light => Vec::new(),
            Load::SlowTransfers => {
                self.write_entries_to_transfer(&mut random).await;
                Vec::new()
            }
            Load::Deletes => self.lock_among_deletes("", FIRST_LOCK_KEY.., random).await,
            Load::DeletesInSlotOf { key } => {
                let slot = slot_of(key);
                let locks = (FIRST_LOCK_KEY..).filter(|lock| slot_of(*lock) == slot);
                self.lock_among_deletes(&format!("{{k{key}}}"), locks, random)
                    .await
            }
        }
    }

    async fn write_entries_to_transfer(&self, random: &mut StdRng) {
        let nodes = self.schedule.total_nodes();
        let bytes_per_node = SLOW_TRANSFER_BYTES_PER_SECOND * TRANSFER_SECONDS * (nodes - 1);
        let bytes = bytes_per_node * nodes / usize::from(self.schedule.copies);
        let value = "x".repeat(FILLER_BYTES);
        for batch in 0..bytes.div_ceil(FILLER_BYTES * FILLERS_PER_BATCH) {
            let set = |number| format!("SET f{batch}:{number} {value}");
            self.send_unchecked(&Vec::from_iter((0..FILLERS_PER_BATCH).map(set)), random)
                .await;
        }
    }

    /// Deletes absent keys that start with `prefix`, and meanwhile creates and returns the first of
    /// `locks`.
    ///
    /// No request waits for an earlier one, so the load keeps its rate during a failover.
    async fn lock_among_deletes(
        &self,
        prefix: &str,
        locks: impl Iterator<Item = usize>,
        mut random: StdRng,
    ) -> Vec<usize> {
        let entries = (0..RESIDENT_ENTRIES).map(|number| format!("SET {prefix}f{number} x"));
        self.send_unchecked(&Vec::from_iter(entries), &mut random)
            .await;

        let delete = async |at_ms, mut random: StdRng| {
            sleep_until(at_ms).await;
            let keys = (0..DELETES_PER_BATCH).map(|number| format!(" {prefix}d{at_ms}:{number}"));
            self.send_unchecked(&[format!("DEL{}", String::from_iter(keys))], &mut random)
                .await;
        };

        let lock = async |key, mut random: StdRng| {
            sleep_until(random.random_range(self.around_faults_ms())).await;
            let mut client = Client::new(self.access.clone());
            let node = self.serving_node(&mut random);
            self.perform(
                &mut client,
                CLIENT,
                node,
                key,
                Action::Create("lock".into()),
            )
            .await;
            key
        };

        let mut fork = || StdRng::seed_from_u64(random.random());
        let times_ms = self.around_faults_ms().step_by(DELETE_INTERVAL_MS);
        let deletes = join_all(times_ms.map(|at_ms| delete(at_ms, fork())));
        join(
            deletes,
            join_all(locks.take(LOCKS).map(|key| lock(key, fork()))),
        )
        .await
        .1
    }

    fn around_faults_ms(&self) -> Range<u64> {
        let events = &self.schedule.events;
        let start_ms = events
            .iter()
            .map(|event| event.start_ms)
            .min()
            .unwrap_or_default();
        let end_ms = events
            .iter()
            .map(|event| event.end_ms)
            .max()
            .unwrap_or_default();
        start_ms.saturating_sub(MARGIN_MS)..end_ms + MARGIN_MS
    }
}
