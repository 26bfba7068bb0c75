//! Acquires locks for a transaction, or for operations that have found their keys locked. It drives
//! [`Locking`].

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::Stop;
use super::message::{LockReply, LockRequest, by_slot};
use crate::commands::Snapshot;
use crate::node::coordinator::Coordinator;
use crate::node::deadline::Deadline;
use crate::node::error::{Failure, NodeError, unexpected};
use crate::node::message::{Reply, Request};
use crate::node::operation::Operation;
use crate::node::router::{ByNode, Frame, Frames, Routed, Router};
use crate::replication::Instance;
use crate::replication::timing::HEARTBEAT_MS;
use crate::replication::transaction::{Grant, Locking, Mode};
use crate::replication_driver::{Claim, OpenTransaction, Refusal, Replicas};
use crate::types::{Key, NodeId, Slot};

/// The number of keys that are requested at once. It bounds the snapshots for which no memory is
/// reserved yet.
const CLAIMS_AT_ONCE: usize = 256;
/// The total length of those keys, at which a request still fits in a frame.
const KEY_BYTES_AT_ONCE: usize = 256 << 10;

/// The locks of one attempt. Dropping this releases those that no commit has taken over.
pub(in crate::node) struct Locks {
    pub(super) open: OpenTransaction,
    pub(super) locking: Locking,
    replicas: Arc<Replicas>,
    /// The slots that may have a claim of the attempt, each with its primary.
    pub(super) asked: Vec<(Slot, Instance)>,
    /// The last key for which the attempt has waited.
    pub(super) waited_for: Option<Key>,
    pub(super) is_large: bool,
}

/// The claims for which an attempt waits.
struct Acquiring<'a> {
    locks: &'a mut Locks,
    /// By slot. Those of a request in flight are not among them.
    missing: Vec<&'a [Claim]>,
    found: Vec<(Key, Snapshot)>,
}

impl Locks {
    /// See [`Replicas::open_transaction`].
    pub(super) fn new(coordinator: &Coordinator, began_us: u64, is_renewed: bool) -> Locks {
        Locks {
            open: coordinator.replicas.open_transaction(began_us, is_renewed),
            locking: Locking::default(),
            replicas: coordinator.replicas.clone(),
            asked: Vec::new(),
            waited_for: None,
            is_large: false,
        }
    }

    /// Begins without any locks, at the present time.
    pub(in crate::node) fn begin(coordinator: &Coordinator) -> Locks {
        Locks::new(
            coordinator,
            coordinator.executor.scripts.clock().now_us(),
            true,
        )
    }

    /// Locks the keys of operations, each with the key that it has found locked, so that they can
    /// run again.
    pub(in crate::node) async fn wait_for(
        &mut self,
        coordinator: &Coordinator,
        blocked: &[(&Operation, &Key)],
        deadline: &mut Deadline,
    ) -> Result<(), NodeError> {
        let mut claims = Vec::new();
        for (operation, key) in blocked {
            let mode = if operation.is_write() {
                Mode::Plain
            } else {
                Mode::Shared
            };
            claims.extend(operation.keys().chain([*key]).map(|key| Claim {
                key: key.clone(),
                mode,
                is_read: false,
            }));
        }
        merge(&mut claims);

        let mut remaining = chunks(&claims);
        while let Some(chunk) = remaining.next() {
            match self.acquire(coordinator, chunk, deadline).await {
                Ok(_) => {}
                Err(Stop::Failed(error)) => return Err(error),
                Err(Stop::Restart | Stop::Alone) => {
                    *self = Locks::new(coordinator, self.open.id.began_us, true);
                    remaining = chunks(&claims);
                }
            }
        }
        Ok(())
    }

    /// Waits for [merged](merge) `claims`, and returns the state of their keys.
    pub(super) async fn acquire(
        &mut self,
        coordinator: &Coordinator,
        claims: &[Claim],
        deadline: &mut Deadline,
    ) -> Result<Vec<(Key, Snapshot)>, Stop> {
        let mut router = Router::new(coordinator);
        let mut acquiring = Acquiring {
            locks: self,
            missing: by_slot(claims).collect(),
            found: Vec::with_capacity(claims.len()),
        };

        let mut has_waited = false;
        loop {
            let asked = router.run(&mut acquiring, deadline).await;
            asked.map_err(|failure| failure.of_write(false))?;
            if acquiring.missing.is_empty() {
                return Ok(acquiring.found);
            }

            if !has_waited && !acquiring.locks.locking.must_restart() {
                has_waited = true;
                coordinator.metrics.lock_waits.inc();
            }
            acquiring.locks.wait(*deadline).await?;
        }
    }

    /// Waits for a signal or the next heartbeat.
    async fn wait(&mut self, deadline: Deadline) -> Result<(), Stop> {
        if self.locking.must_restart() {
            return Err(Stop::Restart);
        }
        let tick = Instant::now() + Duration::from_millis(HEARTBEAT_MS);
        match timeout_at(tick.min(deadline.at()), self.open.signals.recv()).await {
            Ok(Some((slot, signal))) => self.locking.signal(slot, signal),
            _ => self.locking.tick(),
        }

        match &self.waited_for {
            Some(key) if deadline.has_passed() => {
                Err(NodeError::from(Refusal::Locked(key.clone())).into())
            }
            _ => Ok(()),
        }
    }
}

impl<'a> Routed for Acquiring<'a> {
    /// The claims of each slot.
    type Sent = Vec<&'a [Claim]>;

    /// Asks for the slots in which the attempt is not queued.
    fn requests(&mut self, router: &Router<'_>) -> Result<Frames<Self::Sent>, Failure> {
        let locks = &mut *self.locks;
        while let Ok((slot, signal)) = locks.open.signals.try_recv() {
            locks.locking.signal(slot, signal);
        }
        if locks.locking.must_restart() {
            return Ok(Frames::new());
        }

        let mut groups = ByNode::new();
        let mut unsent = Vec::new();
        for &claims in &self.missing {
            let slot = claims[0].key.slot();
            match router.available_row(slot)? {
                Some(row) if !locks.locking.is_queued(slot) => {
                    locks.asked.push((slot, row.primary()));
                    groups.push(row.primary(), claims);
                }
                _ => unsent.push(claims),
            }
        }
        self.missing = unsent;

        let frames = groups.into_groups().map(|(to, sent)| Frame {
            to,
            request: Request::Lock(LockRequest {
                id: locks.open.id,
                claims: sent.concat(),
                is_large: locks.is_large,
            }),
            sent,
        });
        Ok(frames.collect())
    }

    fn record(
        &mut self,
        router: &mut Router<'_>,
        sent: Self::Sent,
        reply: Result<(NodeId, Reply), Failure>,
    ) -> Result<(), Failure> {
        let failure = match reply {
            Ok((_, Reply::Locked(reply))) if reply.grants.len() == sent.len() => {
                return self.record_grants(router, sent, reply);
            }
            Ok((node_id, other)) => Failure::Permanent(unexpected(&node_id, &other)),
            Err(failure) => failure,
        };
        self.missing.extend(sent);
        Err(failure)
    }

    fn is_finished(&self) -> bool {
        let locking = &self.locks.locking;
        let is_queued = |claims: &&[Claim]| locking.is_queued(claims[0].key.slot());
        locking.must_restart() || self.missing.iter().all(is_queued)
    }

    /// A bulk transaction holds its locks for longer than a request timeout.
    fn has_progressed(&mut self) -> bool {
        self.locks.replicas.has_bulk_transaction()
    }
}

impl<'a> Acquiring<'a> {
    fn record_grants(
        &mut self,
        router: &mut Router<'_>,
        sent: Vec<&'a [Claim]>,
        reply: LockReply,
    ) -> Result<(), Failure> {
        let clock = router.coordinator.executor.scripts.clock();
        clock.observe(reply.time_us);

        let mut result = Ok(());
        let mut snapshots = reply.snapshots.into_iter();
        for (claims, grant) in sent.into_iter().zip(reply.grants) {
            let slot = claims[0].key.slot();
            if let Ok(grant) = &grant {
                self.locks.locking.record(slot, grant);
            }
            match grant {
                Ok(Grant::Held(_)) => {
                    let keys = claims.iter().map(|claim| claim.key.clone());
                    self.found.extend(keys.zip(&mut snapshots));
                    continue;
                }
                Ok(Grant::Queued(key)) => self.locks.waited_for = Some(key),
                Err(retry) => result = Err(router.learn(slot, retry)),
            }
            self.missing.push(claims);
        }
        result
    }
}

impl Drop for Locks {
    fn drop(&mut self) {
        self.asked.sort_unstable();
        self.asked.dedup();
        for (slot, primary) in &self.asked {
            self.replicas.unlock(*primary, *slot, self.open.id);
        }
    }
}

/// Splits claims into those that are requested at once.
pub(super) fn chunks(mut claims: &[Claim]) -> impl Iterator<Item = &[Claim]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |claim: &&Claim| {
            bytes += claim.key.as_bytes().len();
            bytes <= KEY_BYTES_AT_ONCE
        };
        let count = claims.iter().take(CLAIMS_AT_ONCE).take_while(fits).count();
        claims.split_off(..count).filter(|chunk| !chunk.is_empty())
    })
}

/// Sorts claims, and leaves the strongest for each key.
pub(super) fn merge(claims: &mut Vec<Claim>) {
    claims.sort_unstable_by(|one, other| one.key.cmp(&other.key));
    claims.dedup_by(|later, first| {
        if later.key == first.key {
            first.mode = first.mode.max(later.mode);
            first.is_read |= later.is_read;
        }
        later.key == first.key
    });
}
