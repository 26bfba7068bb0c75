//! Lists, counts and flushes the keys of many slots. Each primary does its slots, and says which
//! ones it has done. The others are retried, so a failover delays only its own slots.
//!
//! A scan keeps no state in the cluster. Invariant: a key that exists throughout a scan is listed
//! exactly once, even if its slot moves.

use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::coordinator::Coordinator;
use super::deadline::Deadline;
use super::error::{Failure, NodeError, unexpected};
use super::message::{Found, Query, Reply, Request, SlotsReply};
use super::router::{Frame, Frames, Routed, Router};
use super::scan::{self, Scanner};
use super::share::Share;
use crate::link::SILENCE_TIMEOUT;
use crate::membership::Membership;
use crate::replication::logs;
use crate::replication_driver::{Answer, Attempt, Replicas, Sink};
use crate::types::{Database, Filter, Listing, NodeId, Position, Scope, Slot, SlotSet};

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
    /// A flush writes to every slot, so a node coordinates one at a time.
    flushing: tokio::sync::Mutex<()>,
}

/// Answers queries as the primary of their slots.
pub(super) struct Queries {
    pub(super) replicas: Arc<Replicas>,
    pub(super) membership: Arc<Membership<Request>>,
    pub(super) scanner: Scanner,
}

/// Sends each primary a query for its part of some slots.
struct Gathering<Q, M> {
    remaining: SlotSet,
    query: Q,
    merge: M,
}

/// Reports the slots that have succeeded, once all have a result.
struct Successes(Mutex<SlotSet>, Option<oneshot::Sender<SlotSet>>);

impl Keyspace {
    pub(super) fn new(coordinator: Arc<Coordinator>) -> Keyspace {
        Keyspace {
            replicas: coordinator.replicas.clone(),
            coordinator,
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
        let deadline = self.coordinator.timeouts.start();
        let deadline = deadline.at_most(Instant::now() + SILENCE_TIMEOUT);
        self.add_up(slots, deadline).await.ok()?
    }

    /// Deletes all keys in these scopes. The time that it takes does not depend on their number.
    ///
    /// # Errors
    /// - [`NodeError::Joining`], [`NodeError::TooLarge`], [`NodeError::Overloaded`],
    ///   [`NodeError::NoQuorum`] or
    ///   [`NodeError::Undecided`]: nothing was flushed.
    /// - [`NodeError::ForwardFailed`]: some slots may have been flushed.
    pub async fn flush(&self, share: &Share, scopes: Vec<Scope>) -> Result<(), NodeError> {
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

        let start_by = deadline.at() - (deadline.at() - Instant::now()) / 2;
        // Each tenant has at most one flush in the node's queue.
        let _turn = share.turn.take(start_by).await?;
        let _flushing = timeout_at(start_by, self.flushing.lock())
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

    async fn begin(&self) -> Result<Deadline, NodeError> {
        let deadline = self.coordinator.timeouts.start();
        let membership = &self.coordinator.membership;
        membership.check_serving(deadline.at()).await?;
        Ok(deadline)
    }

    /// Returns `None` if a primary's counters include flushed keys.
    async fn add_up(
        &self,
        slots: &SlotSet,
        deadline: Deadline,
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
        mut deadline: Deadline,
        query: impl Fn(SlotSet) -> Query,
        merge: impl FnMut(Found),
    ) -> Result<(), Failure> {
        let mut gathering = Gathering {
            remaining: self.replicas.slots().intersection(slots),
            query,
            merge,
        };
        let mut router = Router::new(&self.coordinator);
        router.run(&mut gathering, &mut deadline).await
    }
}

impl<Q: Fn(SlotSet) -> Query, M: FnMut(Found)> Routed for Gathering<Q, M> {
    type Sent = SlotSet;

    fn requests(&mut self, router: &Router<'_>) -> Result<Frames<SlotSet>, Failure> {
        // One slot stands for all, because the request needs each of them.
        if let Some(first) = self.remaining.iter().next() {
            router.available_row(first)?;
        }

        let groups = router.coordinator.replicas.by_primary(&self.remaining);
        let frames = groups.into_iter().map(|(to, slots)| Frame {
            to,
            request: Request::Slots(Box::new((self.query)(slots.clone()))),
            sent: slots,
        });
        Ok(frames.collect())
    }

    fn record(
        &mut self,
        _: &mut Router<'_>,
        mut sent: SlotSet,
        reply: Result<(NodeId, Reply), Failure>,
    ) -> Result<(), Failure> {
        let SlotsReply { done, found } = match reply? {
            (_, Reply::Slots(reply)) => reply,
            (node_id, other) => return Err(Failure::Permanent(unexpected(&node_id, &other))),
        };
        (self.merge)(found);
        self.remaining.subtract(&done);

        sent.subtract(&done);
        if sent.is_empty() {
            Ok(())
        } else {
            Err(Failure::UNSENT)
        }
    }

    fn is_finished(&self) -> bool {
        self.remaining.is_empty()
    }
}

impl Queries {
    pub(super) async fn serve(&self, query: Query) -> Reply {
        Reply::Slots(match query {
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
        })
    }

    fn flush_slot(&self, request: logs::Request, scopes: Arc<[Scope]>, sink: Arc<dyn Sink>) {
        let answer = Answer::new(sink, request.slot.index());
        self.replicas.when_free(request.slot, move |shard| {
            shard.flush(request, scopes, answer);
        });
    }

    async fn list(&self, filter: Filter, first: Position, keys_max: usize) -> SlotsReply {
        let since = self.replicas.activations();
        let primaries = self.membership.view().ring.members().len();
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
