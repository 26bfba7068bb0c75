//! Paces transfers by the time that they take, at both ends. A primary delays reading its chunks,
//! and a learner delays asking for them.
//!
//! Invariant: while clients are active, a node's transfers take about a quarter of one core. They
//! have no limit otherwise.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use shoal_link::Lane;
use shoal_replication::{Instance, logs};
use shoal_runtime::TimeQuota;
use shoal_types::{Slot, UptimeMs};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::sleep;

use crate::context::Context;
use crate::outbox::Outbox;
use crate::payload::{Cache, DataMessage};
use crate::shard::Shards;
use crate::transfer::{CHUNK_BYTES, Fetch};

/// How long transfers wait for their quota, or for a congested stream.
const PAUSE: Duration = Duration::from_millis(1);
/// The period over which their time is averaged. A request can wait for a quarter of it at each hop.
const PERIOD: Duration = Duration::from_millis(4);
/// A transfer costs about this many times what its steps take. The rest is spent on other tasks: its
/// packets, its start, and the records of its evictions.
const TOTAL_PER_STEP: u32 = 2;
/// Clients count as active for this long after a request.
const ACTIVE_MS: u64 = 1000;

/// What the shards tell the task that paces their transfers.
pub(crate) struct Pacer {
    steps: UnboundedSender<Step>,
    /// The uptime until which clients count as active.
    active_until_ms: AtomicU64,
    /// How long the last chunk took to decode, to install and to make room for, in microseconds.
    install_us: AtomicU64,
}

/// A step of a transfer that waits for its turn.
pub(crate) enum Step {
    /// Sends a learner the chunk that it has asked for.
    Serve(Fetch),
    /// Sends a primary this node's request for a chunk.
    Ask(Instance, logs::Message<Cache>),
    /// Frees a slot that has moved away.
    Free(Slot),
}

impl Pacer {
    pub(crate) fn new(steps: UnboundedSender<Step>) -> Pacer {
        Pacer {
            steps,
            active_until_ms: 0.into(),
            install_us: 0.into(),
        }
    }

    pub(crate) fn push(&self, step: Step) {
        // Sending fails only once the node has stopped.
        let _ = self.steps.send(step);
    }

    /// Notes that a client reads or writes at this node.
    pub(crate) fn note_request(&self, now: UptimeMs) {
        // Most requests only load it, so the workers do not contend for its cache line.
        if self.active_until_ms.load(Relaxed) < now.0 + ACTIVE_MS {
            self.active_until_ms.store(now.0 + ACTIVE_MS, Relaxed);
        }
    }

    pub(crate) fn note_install(&self, time: Duration) {
        self.install_us.store(time.as_micros() as u64, Relaxed);
    }
}

/// Runs the steps. See
/// [`ReplicasConfig::simulated_transfer_rate`](crate::ReplicasConfig::simulated_transfer_rate).
pub(crate) async fn run(
    shards: Arc<Shards>,
    mut steps: UnboundedReceiver<Step>,
    simulated_rate: Option<usize>,
) {
    let Context { clock, outbox, .. } = &*shards.context;
    let pacer = &shards.pacer;
    let quota = TimeQuota::new(PERIOD);
    let mut waiting = VecDeque::new();
    loop {
        if waiting.is_empty() {
            let Some(step) = steps.recv().await else {
                return;
            };
            waiting.push_back(step);
        }
        while let Ok(step) = steps.try_recv() {
            enqueue(&mut waiting, step);
        }

        let started = clock.now();
        let is_paced = started.ms().0 < pacer.active_until_ms.load(Relaxed);
        let has_time = !is_paced || quota.has_capacity(started.uptime());
        let next = next_step(&waiting, outbox).filter(|_| has_time);
        let Some(step) = next.and_then(|index| waiting.remove(index)) else {
            sleep(PAUSE).await;
            continue;
        };

        let time = match step {
            Step::Serve(fetch) => {
                let bytes = shards.lock_for(fetch.slot, 0).send_chunk(&fetch);
                let time = clock.now().since(started);
                if let Some(rate) = simulated_rate {
                    sleep(Duration::from_secs_f64(bytes as f64 / rate as f64)).await;
                }
                time
            }
            // A learner has hundreds of requests in flight. If it paid for each chunk only on its
            // arrival, they would come in bursts.
            Step::Ask(primary, message) => {
                outbox.send(primary, Lane::Replication, &DataMessage::Protocol(message));
                Duration::from_micros(pacer.install_us.load(Relaxed))
            }
            Step::Free(slot) => {
                shards.lock_for(slot, 0).free(slot);
                clock.now().since(started)
            }
        };

        if is_paced {
            quota.charge(started.uptime(), started.uptime() + TOTAL_PER_STEP * time);
        }
        if clock.uptime_ms() > started.ms() {
            tokio::task::yield_now().await;
        }
    }
}

/// Returns the index of the step that is due. Chunks go first, so that they reach a learner as evenly
/// as it has asked for them. A slow learner does not hold up the others.
fn next_step(waiting: &VecDeque<Step>, outbox: &Outbox) -> Option<usize> {
    let has_room = |learner| outbox.queued_bytes(learner, Lane::Replication) < CHUNK_BYTES;
    let can_serve = |step: &Step| matches!(step, Step::Serve(fetch) if has_room(fetch.learner));
    let chunk = waiting.iter().position(can_serve);
    chunk.or_else(|| {
        waiting
            .iter()
            .position(|step| !matches!(step, Step::Serve(_)))
    })
}

/// A learner repeats a request that has no answer yet. That takes the place of the one that waits.
fn enqueue(waiting: &mut VecDeque<Step>, step: Step) {
    let Step::Ask(_, new) = &step else {
        return waiting.push_back(step);
    };
    let is_repeated =
        |other: &&mut Step| matches!(other, Step::Ask(_, old) if old.slot == new.slot);
    match waiting.iter_mut().find(is_repeated) {
        Some(place) => *place = step,
        None => waiting.push_back(step),
    }
}
