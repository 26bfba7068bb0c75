//! Shares the workers' CPU time between tenants, and between the connections of one tenant.
//!
//! tokio runs tasks in arrival order, so a thousand busy connections would delay every other task
//! by a thousand polls. Instead, a connection waits for its *turn* before it starts new work. Once
//! a tenant has used a quantum, its connections queue until the other tasks have run (deficit round
//! robin; Shreedhar and Varghese 1995).
//!
//! Invariant: an operation that has started never waits for a turn, because others may depend on
//! it.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::yield_now;
use tokio::time::Instant;

/// The CPU time that a tenant may use on each worker before it yields, in nanoseconds.
const QUANTUM_NS: u64 = 2_000_000;

/// A tenant's claim on the CPU.
pub(super) struct CpuShare {
    /// One queue for each worker, so that a single tenant can keep all workers busy.
    queues: Box<[Arc<RunQueue>]>,
}

#[derive(Default)]
struct RunQueue {
    /// The CPU time that the connections have used since one of them last yielded.
    used_ns: AtomicU64,
    /// Held while yielding. The lock is fair, so the connections that wait for it resume in order.
    yielding: tokio::sync::Mutex<()>,
}

/// Measures the CPU time of one connection. Only the connection's task uses it.
pub(crate) struct CpuMeter {
    /// Selects the connection's queue.
    hash: usize,
    /// The queue to charge, and since when the current poll has not been charged.
    running: Mutex<(Arc<RunQueue>, Instant)>,
}

impl CpuShare {
    pub(super) fn new() -> CpuShare {
        let workers = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        CpuShare {
            queues: (0..workers).map(|_| Arc::default()).collect(),
        }
    }

    fn queue(&self, hash: usize) -> &Arc<RunQueue> {
        &self.queues[hash % self.queues.len()]
    }
}

impl CpuMeter {
    /// Creates a meter that charges `share` until the first turn.
    pub(super) fn new(share: &CpuShare, hash: usize) -> CpuMeter {
        CpuMeter {
            hash,
            running: Mutex::new((share.queue(hash).clone(), Instant::now())),
        }
    }

    /// Runs the connection's future, and charges the time spent in polling it.
    pub(super) async fn measure<F: Future>(&self, mut connection: Pin<&mut F>) -> F::Output {
        poll_fn(|context| {
            self.running.lock().1 = Instant::now();
            let polled = connection.as_mut().poll(context);
            self.charge(None);
            polled
        })
        .await
    }

    /// Waits until the connection may start new work, which is charged to `share`.
    pub(super) async fn turn(&self, share: &CpuShare) {
        let queue = share.queue(self.hash);
        self.charge(Some(queue));
        if queue.used_ns.load(Ordering::Relaxed) >= QUANTUM_NS {
            // Boxed to keep the fast path's future small.
            Box::pin(queue.wait()).await;
        }
    }

    /// Charges the time since the last call, then switches to the queue `next`.
    fn charge(&self, next: Option<&Arc<RunQueue>>) {
        let ((queue, since), now) = (&mut *self.running.lock(), Instant::now());
        let used: Duration = now - std::mem::replace(since, now);
        queue
            .used_ns
            .fetch_add(used.as_nanos() as u64, Ordering::Relaxed);
        if let Some(next) = next.filter(|next| !Arc::ptr_eq(next, queue)) {
            *queue = next.clone();
        }
    }
}

impl RunQueue {
    async fn wait(&self) {
        let used_ns = || self.used_ns.load(Ordering::Relaxed);
        let _yielding = match self.yielding.try_lock() {
            Ok(yielding) => yielding,
            // Another connection is yielding. Unless the node is overloaded, it resumes within a
            // second quantum, so the others need not pay for queuing.
            Err(_) if used_ns() < 2 * QUANTUM_NS => return,
            Err(_) => self.yielding.lock().await,
        };
        if used_ns() >= QUANTUM_NS {
            yield_now().await;
            self.used_ns.store(0, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    /// Spawns a connection that is always ready, and counts its turns. Each turn uses a whole
    /// quantum.
    fn spawn_busy(share: &Arc<CpuShare>) -> Arc<AtomicU64> {
        let (share, turns) = (share.clone(), Arc::<AtomicU64>::default());
        let counted = turns.clone();
        tokio::spawn(async move {
            let meter = CpuMeter::new(&share, 0);
            let working = pin!(async {
                loop {
                    meter.turn(&share).await;
                    share
                        .queue(0)
                        .used_ns
                        .fetch_add(QUANTUM_NS, Ordering::Relaxed);
                    counted.fetch_add(1, Ordering::Relaxed);
                }
            });
            meter.measure(working).await;
        });
        turns
    }

    #[tokio::test(start_paused = true)]
    async fn share_of_a_tenant_does_not_grow_with_its_connections() {
        let [greedy, modest] = [(); 2].map(|()| Arc::new(CpuShare::new()));
        let (many, one) = (
            Vec::from_iter((0..100).map(|_| spawn_busy(&greedy))),
            spawn_busy(&modest),
        );
        while one.load(Ordering::Relaxed) < 1000 {
            yield_now().await;
        }
        let turns: Vec<u64> = many
            .iter()
            .map(|turns| turns.load(Ordering::Relaxed))
            .collect();
        assert!(turns.iter().sum::<u64>() <= 2100, "{turns:?}");
        assert!(
            turns.iter().max() <= turns.iter().min().map(|least| least + 3).as_ref(),
            "{turns:?}"
        );
    }
}
