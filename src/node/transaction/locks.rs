//! Acquires locks for a transaction, or for operations that have found their keys locked. It drives
//! [`Locking`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};

use super::Stop;
use super::message::{LockReply, LockRequest, by_slot};
use crate::commands::Snapshot;
use crate::node::coordinator::{Backoff, Coordinator};
use crate::node::error::{Failure, NodeError, unexpected};
use crate::node::message::{Reply, Request};
use crate::node::operation::Operation;
use crate::replication::timing::HEARTBEAT_MS;
use crate::replication::transaction::{Grant, Locking, Mode};
use crate::replication::{Instance, Row};
use crate::replication_driver::{Claim, OpenTransaction, Replicas, Retry};
use crate::types::{Key, Slot};

/// The number of keys that are requested at once. It bounds the snapshots for which no memory is
/// reserved yet.
pub(super) const CLAIMS_AT_ONCE: usize = 256;
/// The limit on a wait for bulk scripts, which may follow each other.
const BULK_WAIT_MAX: Duration = Duration::from_secs(30);

/// The locks of one attempt. Dropping this releases those that no commit has taken over.
pub(in crate::node) struct Locks {
    pub(super) open: OpenTransaction,
    pub(super) locking: Locking,
    pub(super) router: Router,
    /// The slots that may have a claim of the attempt, each with its primary.
    pub(super) asked: Vec<(Slot, Instance)>,
    /// The last key for which the attempt has waited.
    pub(super) waited_for: Option<Key>,
    pub(super) is_large: bool,
}

/// This node's slot table, and the rows that refusals have brought.
pub(super) struct Router {
    replicas: Arc<Replicas>,
    reported: BTreeMap<Slot, Row>,
}

impl Locks {
    /// See [`Replicas::open_transaction`].
    pub(super) fn new(coordinator: &Coordinator, began_us: u64, is_renewed: bool) -> Locks {
        Locks {
            open: coordinator.replicas.open_transaction(began_us, is_renewed),
            locking: Locking::default(),
            router: Router {
                replicas: coordinator.replicas.clone(),
                reported: BTreeMap::new(),
            },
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
        deadline: &mut Instant,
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

        let mut chunks = claims.chunks(CLAIMS_AT_ONCE);
        while let Some(chunk) = chunks.next() {
            match self.acquire(coordinator, chunk, deadline).await {
                Ok(_) => {}
                Err(Stop::Failed(error)) => return Err(error),
                Err(Stop::Restart) => {
                    *self = Locks::new(coordinator, self.open.id.began_us, true);
                    chunks = claims.chunks(CLAIMS_AT_ONCE);
                }
            }
        }
        Ok(())
    }

    /// Waits for [merged](merge) `claims`, and returns the state of their keys. A bulk script holds
    /// its locks for longer than a request timeout, so `deadline` moves on while one runs.
    pub(super) async fn acquire(
        &mut self,
        coordinator: &Coordinator,
        claims: &[Claim],
        deadline: &mut Instant,
    ) -> Result<Vec<(Key, Snapshot)>, Stop> {
        let mut missing = Vec::from_iter(by_slot(claims));
        let mut found = Vec::with_capacity(claims.len());
        let mut backoff = Backoff::until(*deadline);
        let mut has_waited = false;
        let started = Instant::now();

        loop {
            if coordinator.replicas.has_bulk_script() && started.elapsed() < BULK_WAIT_MAX {
                *deadline = coordinator.membership.deadline();
                backoff.extend(*deadline);
            }

            match self
                .ask_all(coordinator, &mut missing, &mut found, *deadline)
                .await
            {
                Ok(()) if missing.is_empty() => return Ok(found),
                Ok(()) => {
                    if !has_waited {
                        has_waited = true;
                        coordinator.metrics.lock_waits.inc();
                    }
                    self.wait(*deadline).await?;
                }
                Err(failure) if failure.is_transient() && backoff.wait().await => {
                    for claims in &missing {
                        let row = self.router.row(claims[0].key.slot());
                        let available = coordinator.check_available(row.as_ref());
                        available.map_err(|failure| failure.of_write(false))?;
                    }
                }
                Err(failure) => return Err(failure.of_write(false).into()),
            }

            while let Ok((slot, signal)) = self.open.signals.try_recv() {
                self.locking.signal(slot, signal);
            }
            if self.locking.must_restart() {
                return Err(Stop::Restart);
            }
        }
    }

    /// Waits for a signal or the next heartbeat.
    async fn wait(&mut self, deadline: Instant) -> Result<(), Stop> {
        if self.locking.must_restart() {
            return Err(Stop::Restart);
        }
        let tick = deadline.min(Instant::now() + Duration::from_millis(HEARTBEAT_MS));
        match timeout_at(tick, self.open.signals.recv()).await {
            Ok(Some((slot, signal))) => self.locking.signal(slot, signal),
            _ => self.locking.tick(),
        }
        match self
            .waited_for
            .as_ref()
            .filter(|_| Instant::now() >= deadline)
        {
            Some(key) => Err(NodeError::Locked(key.clone()).into()),
            None => Ok(()),
        }
    }

    /// Asks once for those `missing` slots in which the attempt is not queued, and moves the
    /// granted ones to `found`.
    async fn ask_all(
        &mut self,
        coordinator: &Coordinator,
        missing: &mut Vec<&[Claim]>,
        found: &mut Vec<(Key, Snapshot)>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let mut result = Ok(());
        let mut groups = BTreeMap::<Instance, Vec<&[Claim]>>::new();
        for claims in std::mem::take(missing) {
            let slot = claims[0].key.slot();
            if self.locking.is_queued(slot) {
                missing.push(claims);
            } else if let Some(row) = self.router.row(slot) {
                self.asked.push((slot, row.primary()));
                groups.entry(row.primary()).or_default().push(claims);
            } else {
                missing.push(claims);
                result = Err(Retry::NotServing(None).into());
            }
        }

        let asked = groups
            .iter()
            .map(|(to, slots)| self.ask(coordinator, *to, slots.concat(), deadline));
        let replies = join_all(Vec::from_iter(asked)).await;

        for (slots, reply) in groups.into_values().zip(replies) {
            let LockReply {
                grants,
                snapshots,
                time_us,
            } = match reply {
                Ok(reply) => reply,
                Err(failure) => {
                    missing.extend(slots);
                    result = Err(failure);
                    continue;
                }
            };

            coordinator.executor.scripts.clock().observe(time_us);
            let mut snapshots = snapshots.into_iter();
            for (claims, grant) in slots.into_iter().zip(grants) {
                let slot = claims[0].key.slot();
                if let Ok(grant) = &grant {
                    self.locking.record(slot, grant);
                }
                if !matches!(grant, Ok(Grant::Held(_))) {
                    missing.push(claims);
                }
                match grant {
                    Ok(Grant::Held(_)) => {
                        found.extend(
                            claims
                                .iter()
                                .map(|claim| claim.key.clone())
                                .zip(&mut snapshots),
                        );
                    }
                    Ok(Grant::Queued(key)) => self.waited_for = Some(key),
                    Err(retry) => result = Err(self.router.note(slot, retry)),
                }
            }
        }
        result
    }

    async fn ask(
        &self,
        coordinator: &Coordinator,
        to: Instance,
        claims: Vec<Claim>,
        deadline: Instant,
    ) -> Result<LockReply, Failure> {
        let slots = by_slot(&claims).count();
        let request = LockRequest {
            id: self.open.id,
            claims,
            is_large: self.is_large,
        };
        if to == coordinator.replicas.me() {
            return request
                .serve(&coordinator.executor)
                .map_err(|refusal| Failure::Permanent(refusal.into()));
        }
        match coordinator
            .call(to, &Request::Lock(request), deadline)
            .await?
        {
            (_, Reply::Locked(reply)) if reply.grants.len() == slots => Ok(reply),
            (node_id, other) => Err(Failure::Permanent(unexpected(&node_id, &other))),
        }
    }
}

impl Drop for Locks {
    fn drop(&mut self) {
        self.asked.sort_unstable();
        self.asked.dedup();
        for (slot, primary) in &self.asked {
            self.router.replicas.unlock(*primary, *slot, self.open.id);
        }
    }
}

impl Router {
    pub(super) fn row(&self, slot: Slot) -> Option<Row> {
        self.replicas
            .row(slot)
            .into_iter()
            .chain(self.reported.get(&slot).cloned())
            .max_by_key(|row| row.epoch)
    }

    pub(super) fn note(&mut self, slot: Slot, retry: Retry) -> Failure {
        if let Retry::NotServing(Some(row)) = &retry {
            self.reported.insert(slot, row.clone());
        }
        retry.into()
    }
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
