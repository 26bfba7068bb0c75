//! Keyspace notifications: while this node has a subscriber, it polls the journals of all members,
//! and publishes their events to its own [`Broker`].
//!
//! An event cannot be repeated like a wake-up, so there are no gaps here. [`Sources`] decides when
//! one may be missing.
//!
//! Invariant: from its confirmation on, a subscriber gets each event of the cluster once, or is closed.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};

use super::sources::Sources;
use super::{Feed, POLL_INTERVAL, RETRY_DELAY, TICK};
use crate::link::Carries;
use crate::membership::Peers;
use crate::pubsub::Broker;
use crate::replication::Instance;
use crate::replication::timing::SILENCE_MS;
use crate::replication_driver::{Change, Changes, Poll};

/// The polls go on for this long after the last subscriber, so that it can come back.
const LINGER: Duration = Duration::from_secs(10);
/// How long a new subscriber waits for the primaries. That includes the failover of a dead one.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Notifications {
    feed: Arc<Feed>,
    broker: Broker,
    sources: Mutex<Sources>,
    /// Mirrors [`Sources::is_complete`].
    is_complete: watch::Sender<bool>,
    has_subscriber: Notify,
}

/// A subscription cannot be confirmed.
#[derive(Debug, thiserror::Error)]
#[error("keyspace notifications are unavailable, because a primary does not answer")]
pub(crate) struct Unconfirmed;

impl Notifications {
    pub(crate) fn new(feed: Arc<Feed>, broker: Broker) -> Notifications {
        Notifications {
            feed,
            broker,
            sources: Mutex::default(),
            is_complete: watch::Sender::new(false),
            has_subscriber: Notify::new(),
        }
    }

    /// Waits until a subscription that the broker already has will miss no event.
    ///
    /// # Errors
    /// [`Unconfirmed`].
    pub(crate) async fn confirm(&self) -> Result<(), Unconfirmed> {
        self.has_subscriber.notify_one();
        let mut is_complete = self.is_complete.subscribe();
        let completed = timeout(CONFIRM_TIMEOUT, is_complete.wait_for(|is| *is)).await;
        completed.map(drop).map_err(|_| Unconfirmed)
    }

    /// Polls whenever there are subscribers. It never returns.
    pub(crate) async fn run<M: Carries<Poll, Changes>>(self: Arc<Self>, peers: Peers<M>) {
        loop {
            self.has_subscriber.notified().await;
            self.follow_members(&peers).await;
            self.update(|sources| *sources = Sources::default());
        }
    }

    async fn follow_members<M: Carries<Poll, Changes>>(&self, peers: &Peers<M>) {
        let mut polls = FuturesUnordered::new();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut wanted_at = Instant::now();
        while wanted_at.elapsed() < LINGER {
            tokio::select! {
                biased;
                _ = ticks.tick() => {}
                Some(()) = polls.next() => {}
            }
            if self.broker.has_keyspace_subscribers() {
                wanted_at = Instant::now();
            }

            let added = self
                .sources
                .lock()
                .set_members(&self.feed.replicas.running());
            polls.extend(added.into_iter().map(|member| self.follow(peers, member)));
            self.check_primaries();
        }
    }

    /// Polls one member, until it has ended or is gone.
    async fn follow<M: Carries<Poll, Changes>>(&self, peers: &Peers<M>, member: Instance) {
        while let Some(cursor) = { self.sources.lock().next_poll(member) } {
            let started = Instant::now();
            let poll = Poll {
                primary: member,
                slots: self.feed.replicas.slots().clone(),
                cursor,
                may_wait: true,
            };
            let Some(reply) = self
                .feed
                .call(peers, poll)
                .await
                .filter(|reply| !reply.is_foreign)
            else {
                let now = self.feed.clock.uptime_ms();
                let silence_ms = peers.multiplier().timeout_ms(SILENCE_MS);
                self.update(|sources| sources.record_failure(member, now, silence_ms));
                sleep(RETRY_DELAY).await;
                continue;
            };

            self.update(|sources| sources.record(member, &reply));
            if cursor.is_none() {
                self.check_primaries();
            }
            for change in &reply.changes {
                if let Change::Written(key, events) | Change::Removed(key, events) = change {
                    self.broker.notify(key, events);
                }
            }

            if !reply.has_more {
                let members = self.sources.lock().len() as u32;
                sleep_until(started + TICK.min(POLL_INTERVAL * members)).await;
            }
        }
    }

    fn check_primaries(&self) {
        let primaries = self.feed.primaries(self.feed.replicas.slots());
        self.update(|sources| sources.check_primaries(primaries.into_keys()));
    }

    /// Closes the subscribers if `change` has found that they may miss an event.
    fn update(&self, change: impl FnOnce(&mut Sources)) {
        let mut sources = self.sources.lock();
        let was_complete = sources.is_complete();
        change(&mut sources);
        if sources.is_complete() != was_complete {
            self.is_complete.send_replace(sources.is_complete());
            if was_complete {
                self.broker.close_keyspace_subscribers();
            }
        }
    }
}
