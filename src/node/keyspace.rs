//! Lists, counts and flushes the keys of many slots. Each primary does its slots, and says which
//! ones it has done. The others are retried, so an election delays only its own slot.
//!
//! A scan keeps no state in the cluster. Invariant: a key that exists throughout a scan is listed
//! exactly once, even if its slot moves.

use std::mem;
use std::sync::Arc;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::coordinator::{Backoff, Coordinator};
use super::error::{Failure, NodeError, unexpected};
use super::message::{Found, Query, Reply, Request, SlotsReply};
use super::scan::{self, Scanner};
use crate::link::SILENCE_TIMEOUT;
use crate::replication::{Instance, logs};
use crate::replication_driver::{Answer, Attempt, Replicas, Retry, Sink};
use crate::types::{Database, Filter, Listing, Position, Scope, Slot, SlotSet};

/// The page size for counting keys by scanning, when the per-database counters cannot be used.
const COUNTED_KEYS_PER_PAGE: usize = 20_000;
/// The maximum number of entries that a node checks for expiration before it counts its keys.
/// Checking this many takes about a millisecond. If the store has more entries, the count can
/// include expired keys.
const COUNT_VISITS_MAX: usize = 16_384;
/// The limit on the prefix of a flush, which every slot's record repeats.
const PREFIX_BYTES_MAX: usize = 256;
/// The number of records that a flush has in flight at one primary. Other writes queue behind them.
const FLUSHED_SLOTS_AT_ONCE: usize = 1024;

/// The commands on the whole keyspace.
pub struct Keyspace {
    coordinator: Arc<Coordinator>,
    replicas: Arc<Replicas>,
    scanner: Scanner,
    /// A flush writes to every slot, so a node coordinates one at a time.
    flushing: tokio::sync::Mutex<()>,
}

/// Reports the slots that have succeeded, once all have a result.
struct Successes(Mutex<SlotSet>, Option<oneshot::Sender<SlotSet>>);

impl Keyspace {
    pub(super) fn new(coordinator: Arc<Coordinator>, scanner: Scanner) -> Keyspace {
        Keyspace {
            replicas: coordinator.replicas.clone(),
            coordinator,
            scanner,
            flushing: <_>::default(),
        }
    }

    /// Lists up to `keys_max` keys that match the filter, starting at the position `first`. A
    /// partial or empty page does not mean that the scan is finished.
    ///
    /// # Errors
    /// [`NodeError::Joining`] or [`NodeError::NoQuorum`]. [`NodeError::Undecided`] or
    /// [`NodeError::ForwardFailed`] if no node serves one of the slots in time.
    pub async fn scan(
        &self,
        filter: &Filter,
        first: Position,
        keys_max: usize,
    ) -> Result<Listing, NodeError> {
        let deadline = self.begin().await?;
        let mut page = Listing::new(first, keys_max);
        let query = |slots| Query::Keys {
            filter: Filter {
                slots,
                ..filter.clone()
            },
            first,
            keys_max,
        };
        self.gather(&filter.slots, deadline, query, |found| {
            scan::merge(&found, &mut page);
        })
        .await
        .map_err(Failure::of_read)?;
        Ok(page)
    }

    /// Counts the keys in `slots` that belong to `scope`. Any scope but a whole database requires a
    /// scan. As in Redis, the count of a database may include some expired keys.
    ///
    /// # Errors
    /// Same as [`Keyspace::scan`].
    pub async fn count(&self, scope: Scope, slots: SlotSet) -> Result<u64, NodeError> {
        if let Some(database) = scope.as_database()
            && let Some(totals) = self.add_up(&slots, self.begin().await?).await?
        {
            return Ok(totals[database.index()][0]);
        }
        let filter = Filter {
            slots,
            ..scope.into()
        };
        let mut next = Some(Position::START);
        let mut keys = 0;
        while let Some(first) = next {
            let page = self.scan(&filter, first, COUNTED_KEYS_PER_PAGE).await?;
            next = page.end();
            keys += page.len() as u64;
        }
        Ok(keys)
    }

    /// Returns, for each database, its number of keys in `slots` and the number of those with a
    /// TTL. Returns `None` if a primary does not know them, or does not respond quickly.
    pub async fn totals(&self, slots: &SlotSet) -> Option<Vec<[u64; 2]>> {
        self.add_up(slots, Instant::now() + SILENCE_TIMEOUT)
            .await
            .ok()?
    }

    /// Deletes all keys in these scopes. The time that it takes does not depend on their number.
    ///
    /// # Errors
    /// - [`NodeError::Joining`], [`NodeError::TooLarge`], [`NodeError::Overloaded`],
    ///   [`NodeError::NoQuorum`] or
    ///   [`NodeError::Undecided`]: nothing was flushed.
    /// - [`NodeError::ForwardFailed`]: some slots may have been flushed.
    pub async fn flush(&self, scopes: Vec<Scope>) -> Result<(), NodeError> {
        let deadline = self.begin().await?;
        if let Some(bytes) = scopes
            .iter()
            .map(|scope| scope.prefix().len())
            .find(|bytes| *bytes > PREFIX_BYTES_MAX)
        {
            return Err(NodeError::TooLarge(format!(
                "prefix too long: {bytes} bytes (limit {PREFIX_BYTES_MAX})"
            )));
        }

        let start_by = deadline - (deadline - Instant::now()) / 2;
        let _turn = timeout_at(start_by, self.flushing.lock())
            .await
            .map_err(|_| NodeError::behind("flushes"))?;

        let scopes: Arc<[Scope]> = scopes.into();
        let numbers = self.replicas.numbers().reserve(1);
        let query = |slots: SlotSet| Query::Flush {
            scopes: scopes.clone(),
            epochs: slots
                .iter()
                .filter_map(|slot| Some((slot, self.replicas.row(slot)?.epoch)))
                .collect(),
            origin: self.coordinator.origin(),
            number: numbers.number(0),
        };

        self.gather(&SlotSet::full(), deadline, query, drop)
            .await
            .map_err(|failure| failure.of_write(true))
    }

    /// Answers a query as the primary of its slots.
    pub(super) async fn handle(&self, query: Query) -> SlotsReply {
        match query {
            Query::Keys {
                filter,
                first,
                keys_max,
            } => self.list(filter, first, keys_max).await,
            Query::Totals(slots) => {
                self.replicas.sweep(COUNT_VISITS_MAX);
                let done = self.replicas.current(&slots);
                SlotsReply {
                    found: Found::Totals(self.replicas.store().totals(&done).map(Vec::from)),
                    done,
                }
            }
            Query::Flush {
                scopes,
                epochs,
                origin,
                number,
            } => {
                let mut done = SlotSet::empty();
                for part in epochs.chunks(FLUSHED_SLOTS_AT_ONCE) {
                    let (sink, acknowledged) = Successes::channel();
                    for &(slot, epoch) in part {
                        self.flush_slot(
                            origin.request(slot, epoch, number),
                            scopes.clone(),
                            sink.clone(),
                        );
                    }
                    drop(sink);
                    tokio::task::yield_now().await;
                    done.add(&acknowledged.await.unwrap_or_default());
                }
                SlotsReply {
                    done,
                    found: Found::Nothing,
                }
            }
        }
    }

    fn flush_slot(&self, request: logs::Request, scopes: Arc<[Scope]>, sink: Arc<dyn Sink>) {
        let answer = Answer::new(sink, request.slot.index());
        self.replicas.when_free(request.slot, move |shard| {
            shard.flush(request, scopes, answer);
        });
    }

    async fn list(&self, filter: Filter, first: Position, keys_max: usize) -> SlotsReply {
        let since = self.replicas.activations();
        let primaries = self.coordinator.membership.view().ring.members().len();
        let page = self
            .scanner
            .list(
                self.replicas.store(),
                &filter,
                Listing::new(first, keys_max),
                primaries,
            )
            .await;

        let listed: SlotSet = filter
            .slots
            .within(scan::slots_between(first, page.end()))
            .collect();
        let (sink, passed) = Successes::channel();
        self.replicas.barrier(&listed, since, &sink);
        drop(sink);

        let mut done = filter.slots;
        done.subtract(&listed);
        done.add(&passed.await.unwrap_or_default());
        SlotsReply {
            found: scan::encode(&page, &done),
            done,
        }
    }

    async fn begin(&self) -> Result<Instant, NodeError> {
        let deadline = self.coordinator.membership.deadline();
        self.coordinator.membership.check_serving(deadline).await?;
        Ok(deadline)
    }

    /// Returns `None` if a primary's counters include flushed keys.
    async fn add_up(
        &self,
        slots: &SlotSet,
        deadline: Instant,
    ) -> Result<Option<Vec<[u64; 2]>>, NodeError> {
        let mut sums = Some(vec![[0; 2]; Database::COUNT.into()]);
        let add = |found| match (&mut sums, found) {
            (Some(sums), Found::Totals(Some(totals))) => {
                let sums = sums.as_flattened_mut();
                for (sum, keys) in sums.iter_mut().zip(totals.as_flattened()) {
                    *sum += keys;
                }
            }
            _ => sums = None,
        };
        self.gather(slots, deadline, Query::Totals, add)
            .await
            .map_err(Failure::of_read)?;
        Ok(sums)
    }

    /// Sends each primary the `query` for its part of `slots`, until all are done.
    async fn gather(
        &self,
        slots: &SlotSet,
        deadline: Instant,
        query: impl Fn(SlotSet) -> Query,
        mut merge: impl FnMut(Found),
    ) -> Result<(), Failure> {
        let mut remaining = self.replicas.slots().intersection(slots);
        let mut backoff = Backoff::until(deadline);
        loop {
            let groups = self.replicas.by_primary(&remaining).into_iter();
            let asked = Vec::from_iter(
                groups.map(|(primary, slots)| self.ask(primary, query(slots), deadline)),
            );

            let mut failure = Failure::from(Retry::NotServing(None));
            for reply in join_all(asked).await {
                match reply {
                    Ok(SlotsReply { done, found }) => {
                        remaining.subtract(&done);
                        merge(found);
                    }
                    Err(error) => failure = error,
                }
            }

            if remaining.is_empty() {
                return Ok(());
            }
            // One slot stands for all, because the request needs each of them.
            let row = remaining
                .iter()
                .next()
                .and_then(|slot| self.replicas.row(slot));
            self.coordinator.check_available(row.as_ref())?;
            if !(failure.is_transient() && backoff.wait().await) {
                return Err(failure);
            }
        }
    }

    async fn ask(
        &self,
        primary: Instance,
        query: Query,
        deadline: Instant,
    ) -> Result<SlotsReply, Failure> {
        if primary == self.replicas.me() {
            return timeout_at(deadline, self.handle(query))
                .await
                .map_err(|_| Retry::Interrupted.into());
        }
        match self
            .coordinator
            .call(primary, &Request::Slots(Box::new(query)), deadline)
            .await?
        {
            (_, Reply::Slots(reply)) => Ok(reply),
            (node_id, other) => Err(Failure::Permanent(unexpected(&node_id, &other))),
        }
    }
}

impl Successes {
    fn channel() -> (Arc<dyn Sink>, oneshot::Receiver<SlotSet>) {
        let (sender, receiver) = oneshot::channel();
        (
            Arc::new(Successes(Mutex::default(), Some(sender))),
            receiver,
        )
    }
}

impl Sink for Successes {
    fn set(&self, index: usize, result: Attempt) {
        if let (Some(slot), Ok(Ok(_))) = (Slot::new(index as u16), result) {
            self.0.lock().insert(slot);
        }
    }
}

impl Drop for Successes {
    fn drop(&mut self) {
        if let Some(sender) = self.1.take() {
            // Sending fails if the request has timed out.
            let _ = sender.send(mem::take(self.0.get_mut()));
        }
    }
}
