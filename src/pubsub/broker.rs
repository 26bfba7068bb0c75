//! Delivers messages to the subscribers on this node.
//!
//! The subscribers of one tenant share its memory for messages, in which a message counts once.
//! When that runs out, the one with the longest backlog is closed. Subscriptions have memory of
//! their own.
//!
//! While a tenant's [`Patterns`] have used up their quota, its messages wait in a backlog, in the
//! same memory. Only that tenant's subscribers are delayed.
//!
//! Invariant: a subscriber gets every matching message in order, until it is closed. A delivery
//! never waits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::time::{Instant, sleep};

use super::patterns::{Patterns, Unmatched};
use super::{Batch, Census, KEYSPACE_PREFIX, Message, Namespace, Refusal, Reply, is_keyspace};
use crate::runtime::{Account, MemoryPermit, NodeClock, spawn};
use crate::telemetry::Metrics;
use crate::types::{Events, Key, NodeId, allocated, glob, is_injected, packed};

/// The maximum number of distinct patterns of one tenant.
const PATTERNS_MAX: usize = 4096;
/// The steps that matching may take for one census.
const CENSUS_STEPS_MAX: usize = 4 << 20;
/// What listing a name costs besides its length, in steps.
const LISTING_STEPS: usize = 16;
/// The memory of one subscription besides its name: its places in two B-trees, whose nodes are
/// about half full.
const SUBSCRIPTION_BYTES: usize = 2 * size_of::<(Name, Ids, Name)>();
/// The reference counts of an `Arc`.
const ARC_BYTES: usize = 2 * size_of::<usize>();
/// The number of processes whose message numbers are tracked. A forgotten one counts as a gap.
const PUBLISHERS_MAX: usize = 4096;
/// How long a backlog is worked on at a time, and how long the pause after that is.
const BACKLOG_SLICE: Duration = Duration::from_millis(1);

/// The subscriptions of one node. Clones share the state.
#[derive(Clone)]
pub(crate) struct Broker(Arc<Mutex<State>>);

struct State {
    audiences: BTreeMap<Reader, Audience>,
    /// The next number that is expected of each node ID and boot ID.
    expected: LruCache<(NodeId, u64), u64>,
    last_id: u64,
    /// Whether a task works on the backlogs.
    is_catching_up: bool,
    clock: NodeClock,
    metrics: Arc<Metrics>,
}

/// The name of a tenant, and the prefixes of an API key. Keys of one name can differ in those.
type Reader = (String, Vec<String>);

/// The subscribers of one tenant that may read the same names.
struct Audience {
    /// For messages.
    ledger: Ledger,
    subscription_ledger: Ledger,
    all: BTreeMap<u64, Arc<Mutex<Inbox>>>,
    /// The prefixes of the names that they may read. Empty for all names.
    prefixes: Vec<String>,
    /// The subscribers of each name, indexed by [`Namespace`].
    topics: [BTreeMap<Name, Ids>; 3],
    /// The names in [`Namespace::Pattern`].
    patterns: Patterns,
    backlog: VecDeque<Deferred>,
}

/// A message in a backlog.
struct Deferred {
    message: Message,
    /// The ID of the last subscriber that was connected when the message arrived.
    last_id: u64,
    charge: Charge,
}

type Name = Arc<[u8]>;
/// The IDs of some subscribers, sorted. Most channels have one.
type Ids = SmallVec<u64, 1>;

/// The memory of one tenant's subscribers.
pub(crate) struct Accounts {
    pub(crate) subscriptions: Account,
    pub(crate) messages: Account,
}

#[derive(Default)]
struct Inbox {
    queue: VecDeque<Queued>,
    bytes: usize,
    /// The last message that has left the queue, until it has been sent.
    sending: Weak<Stored>,
    closed: Option<Closed>,
    waker: Option<Waker>,
}

/// Why a subscriber gets no more messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Closed {
    #[error("messages from another node were lost")]
    Gap,
    #[error("the subscriber reads too slowly (--max-body-memory)")]
    Slow,
    #[error("the patterns of this API key take too long to match")]
    Expensive,
}

/// A message for one subscription.
pub(crate) struct Delivery {
    /// The pattern that matched, unless the subscription names the channel.
    pub(crate) pattern: Option<Bytes>,
    pub(crate) message: Message,
}

/// The compact form of a [`Delivery`].
struct Queued {
    pattern: Option<Arc<Bytes>>,
    stored: Arc<Stored>,
}

/// A message that some queues share. It counts in its ledger until it is dropped.
struct Stored {
    /// The channel and the payload.
    text: Box<[u8]>,
    channel_bytes: u16,
    is_sharded: bool,
    charged_bytes: u32,
    ledger: Ledger,
}

/// One client's subscriptions, which end when it is dropped.
pub(crate) struct Subscriber {
    broker: Broker,
    reader: Reader,
    id: u64,
    inbox: Arc<Mutex<Inbox>>,
    /// Indexed by [`Namespace`].
    names: [BTreeSet<Name>; 3],
    ledger: Ledger,
}

/// Shows other tasks how far behind a subscriber is.
pub(crate) struct Backlog(Weak<Mutex<Inbox>>);

impl Backlog {
    /// The number of queued messages, and their memory in bytes.
    pub(crate) fn size(&self) -> (usize, usize) {
        let size = |inbox: &Inbox| (inbox.queue.len(), inbox.bytes);
        self.0
            .upgrade()
            .map(|inbox| size(&inbox.lock()))
            .unwrap_or_default()
    }
}

impl Broker {
    pub(crate) fn new(clock: NodeClock, metrics: Arc<Metrics>) -> Broker {
        Broker(Arc::new(Mutex::new(State {
            audiences: BTreeMap::new(),
            expected: LruCache::unbounded(),
            last_id: 0,
            is_catching_up: false,
            clock,
            metrics,
        })))
    }

    /// Adds a subscriber without subscriptions. `accounts` are those of its `tenant`, and `prefixes`
    /// those of its API key.
    pub(crate) fn connect(
        &self,
        tenant: &str,
        prefixes: &[String],
        accounts: &Accounts,
    ) -> Subscriber {
        let (mut state, inbox) = (self.0.lock(), Arc::<Mutex<Inbox>>::default());
        state.last_id += 1;
        let id = state.last_id;

        let empty = Audience {
            ledger: Ledger::new(&accounts.messages),
            subscription_ledger: Ledger::new(&accounts.subscriptions),
            all: BTreeMap::new(),
            prefixes: prefixes.to_vec(),
            topics: Default::default(),
            patterns: Patterns::default(),
            backlog: VecDeque::new(),
        };
        let reader = (tenant.to_owned(), prefixes.to_vec());
        let audience = state.audiences.entry(reader.clone()).or_insert(empty);
        audience.all.insert(id, inbox.clone());
        let ledger = audience.subscription_ledger.clone();

        Subscriber {
            broker: self.clone(),
            reader,
            id,
            inbox,
            names: Default::default(),
            ledger,
        }
    }

    /// Queues a message for each matching subscription, and returns their number. The patterns of a
    /// tenant that have yet to be matched count as one.
    pub(crate) fn deliver(&self, message: &Message) -> usize {
        self.deliver_locked(&mut self.0.lock(), message)
    }

    /// Delivers the keyspace notifications of a key.
    pub(crate) fn notify(&self, key: &Key, events: &Events) {
        for message in events
            .iter()
            .flat_map(|event| Message::of_event(key, event))
        {
            self.deliver(&message);
        }
    }

    pub(crate) fn has_keyspace_subscribers(&self) -> bool {
        let state = self.0.lock();
        let mut audiences = state.audiences.values();
        audiences.any(|audience| audience.keyspace_subscribers().next().is_some())
    }

    /// Closes the subscribers to keyspace notifications, which may have missed one.
    pub(crate) fn close_keyspace_subscribers(&self) {
        let state = self.0.lock();
        for inbox in state
            .audiences
            .values()
            .flat_map(Audience::keyspace_subscribers)
        {
            inbox.lock().close(Closed::Gap, &state.metrics);
        }
    }

    fn deliver_locked(&self, state: &mut State, message: &Message) -> usize {
        let State {
            audiences,
            last_id,
            is_catching_up,
            clock,
            metrics,
            ..
        } = state;
        let mut count = 0;
        for audience in audiences.values_mut() {
            count += audience.receive(message, *last_id, clock, metrics);
            if !audience.backlog.is_empty() && !std::mem::replace(is_catching_up, true) {
                spawn(self.clone().catch_up());
            }
        }
        count
    }

    /// Delivers the backlogs, until all are empty.
    async fn catch_up(self) {
        while self.0.lock().catch_up() {
            sleep(BACKLOG_SLICE).await;
        }
    }

    /// Delivers the messages of another node, apart from those that it has sent before.
    pub(super) fn receive(
        &self,
        Batch {
            node_id,
            boot_id,
            messages,
        }: &Batch,
    ) -> Reply {
        let deliver = |(number, message): &(u64, Message)| {
            let mut state = self.0.lock();
            let expected = state.advance((node_id.clone(), *boot_id), *number);
            let is_new = *expected == *number;
            if is_new {
                *expected += 1;
            }
            if is_new || is_injected("message-twice") {
                self.deliver_locked(&mut state, message) as u32
            } else {
                0
            }
        };
        Reply::Delivered(messages.iter().map(deliver).collect())
    }

    /// Learns from a heartbeat that another node sends no more messages below `number`. The control
    /// thread must not wait for a delivery, so this leaves a busy broker to the next heartbeat.
    pub(crate) fn observe(&self, node_id: &NodeId, boot_id: u64, number: u64) {
        if number > 0
            && let Some(mut state) = self.0.try_lock()
        {
            state.advance((node_id.clone(), boot_id), number);
        }
    }

    /// Counts the subscribers of the names in `census`.
    pub(super) fn census(&self, census: &Census) -> Reply {
        let refusal = || {
            Reply::Refused(Refusal::TooLarge(
                "too many channels to list; use a pattern with a longer prefix".into(),
            ))
        };
        self.0.lock().census(census).unwrap_or_else(refusal)
    }

    /// The number of names that have subscribers, counted once for each tenant, or only for
    /// the API keys with this name and these prefixes.
    pub(crate) fn len(&self, namespace: Namespace, only: Option<(&str, &[String])>) -> usize {
        let state = self.0.lock();
        let audiences = state
            .audiences
            .iter()
            .filter(|((name, prefixes), _)| only.is_none_or(|only| only == (name, prefixes)));
        audiences
            .map(|(_, audience)| audience.topics[namespace as usize].len())
            .sum()
    }
}

impl State {
    /// Delivers a part of each backlog. Returns whether any has more.
    fn catch_up(&mut self) -> bool {
        for audience in self.audiences.values_mut() {
            let started = Instant::now();
            while started.elapsed() < BACKLOG_SLICE
                && audience.deliver_deferred(&self.clock, &self.metrics)
            {}
        }
        self.is_catching_up = self
            .audiences
            .values()
            .any(|audience| !audience.backlog.is_empty());
        self.is_catching_up
    }

    /// Closes all subscribers if a message below `number` is missing. Returns the number that is
    /// expected now.
    fn advance(&mut self, publisher: (NodeId, u64), number: u64) -> &mut u64 {
        if self.expected.len() > PUBLISHERS_MAX {
            self.expected.pop_lru();
        }
        let expected = self.expected.get_or_insert_mut(publisher, || 0);
        if number > *expected && !is_injected("gap-is-ignored") {
            for inbox in self
                .audiences
                .values()
                .flat_map(|audience| audience.all.values())
            {
                inbox.lock().close(Closed::Gap, &self.metrics);
            }
        }
        *expected = number.max(*expected);
        expected
    }

    /// Returns `None` if the census takes too many steps. It never visits a name that the client
    /// may not see, so that not even this failure depends on one.
    fn census(
        &self,
        Census {
            namespace,
            names,
            is_glob,
            prefixes,
        }: &Census,
    ) -> Option<Reply> {
        let (mut found, mut counts, mut steps) = (Vec::new(), Vec::new(), CENSUS_STEPS_MAX);
        for wanted in BTreeSet::from_iter(packed::iter(names)) {
            for start in visible_within(
                if *is_glob {
                    glob::prefix(wanted)
                } else {
                    wanted
                },
                prefixes,
            ) {
                for audience in self.audiences.values() {
                    let candidates =
                        audience.topics[*namespace as usize].range(Name::from(start)..);
                    for (name, inboxes) in candidates.take_while(|(name, _)| {
                        if *is_glob {
                            name.starts_with(start)
                        } else {
                            name[..] == *wanted
                        }
                    }) {
                        if !is_glob || glob::matches_within(wanted, name, &mut steps)? {
                            steps = steps.checked_sub(LISTING_STEPS + name.len())?;
                            packed::push(&mut found, &[name]);
                            counts.push(inboxes.len() as u32);
                        }
                    }
                }
            }
        }
        Some(Reply::Subscriptions(found.into(), counts))
    }
}

/// Returns disjoint prefixes for the names that start both with `start` and with one of `allowed`,
/// if there are any.
fn visible_within<'a>(start: &'a [u8], allowed: &'a [String]) -> Vec<&'a [u8]> {
    let allowed = allowed.iter().map(String::as_bytes);
    if allowed.len() == 0 || allowed.clone().any(|prefix| start.starts_with(prefix)) {
        return vec![start];
    }
    let mut longer = Vec::from_iter(allowed.filter(|prefix| prefix.starts_with(start)));
    longer.sort_unstable();
    longer.dedup_by(|later, earlier| later.starts_with(earlier));
    longer
}

impl Audience {
    /// Delivers a new message, or adds it to the backlog. Returns the number of its subscriptions.
    fn receive(
        &mut self,
        message: &Message,
        last_id: u64,
        clock: &NodeClock,
        metrics: &Metrics,
    ) -> usize {
        if message.key().is_some_and(|key| !self.may_read(key)) {
            return 0;
        }
        let count = match self.matching(message, self.backlog.is_empty(), clock, metrics) {
            Some(patterns) if self.backlog.is_empty() => {
                return self.deliver(message, &patterns, last_id, metrics);
            }
            Some(patterns) => self.subscriptions(message, &patterns, last_id).count(),
            None => self.subscriptions(message, &[], last_id).count() + 1,
        };
        if count == 0 {
            return 0;
        }

        if self.ledger.charge(message.memory_bytes(), 0) {
            let charge = Charge(self.ledger.clone(), message.memory_bytes());
            self.backlog.push_back(Deferred {
                message: message.detached(),
                last_id,
                charge,
            });
            return count;
        }

        // The patterns cannot keep up. Without them, the backlog is quick to deliver.
        self.close_patterns(metrics);
        while self.deliver_deferred(clock, metrics) {}
        self.deliver(message, &[], last_id, metrics)
    }

    /// Delivers the first message of the backlog. Returns `false` if there is none, or if it has to
    /// wait longer.
    fn deliver_deferred(&mut self, clock: &NodeClock, metrics: &Metrics) -> bool {
        let Some(first) = self.backlog.pop_front() else {
            self.backlog.shrink_to_fit();
            return false;
        };
        let Some(patterns) = self.matching(&first.message, true, clock, metrics) else {
            self.backlog.push_front(first);
            return false;
        };
        let Deferred {
            message,
            last_id,
            charge,
        } = first;
        drop(charge);
        self.deliver(&message, &patterns, last_id, metrics);
        true
    }

    /// Returns the patterns that match `message`, or `None` if that has to wait; see
    /// [`Patterns::matching`].
    fn matching(
        &mut self,
        message: &Message,
        may_charge: bool,
        clock: &NodeClock,
        metrics: &Metrics,
    ) -> Option<Vec<Bytes>> {
        if message.is_sharded {
            return Some(Vec::new());
        }
        match self.patterns.matching(&message.channel, may_charge, clock) {
            Ok(patterns) => Some(patterns),
            Err(Unmatched::Later) => None,
            Err(Unmatched::TooSlow) => {
                self.close_patterns(metrics);
                Some(Vec::new())
            }
        }
    }

    fn may_read(&self, name: &[u8]) -> bool {
        let has_prefix = |prefix: &String| name.starts_with(prefix.as_bytes());
        self.prefixes.is_empty() || self.prefixes.iter().any(has_prefix)
    }

    fn keyspace_subscribers(&self) -> impl Iterator<Item = &Mutex<Inbox>> {
        let [channels, patterns, _] = &self.topics;
        let topics = [channels, patterns].into_iter().flat_map(|topics| {
            let later = topics.range(Name::from(KEYSPACE_PREFIX)..);
            later.take_while(|(name, _)| name.starts_with(KEYSPACE_PREFIX))
        });
        let ids = topics
            .filter(|(name, _)| is_keyspace(name))
            .flat_map(|(_, ids)| ids);
        ids.map(|id| &*self.all[id])
    }

    fn close_patterns(&mut self, metrics: &Metrics) {
        for (pattern, ids) in std::mem::take(&mut self.topics[Namespace::Pattern as usize]) {
            self.patterns.remove(&Bytes::from_owner(pattern));
            for id in &ids {
                self.all[id].lock().close(Closed::Expensive, metrics);
            }
        }
    }

    /// The subscriptions to the message's channel and to `patterns`, of the subscribers up to
    /// `last_id`.
    fn subscriptions<'a>(
        &'a self,
        message: &Message,
        patterns: &'a [Bytes],
        last_id: u64,
    ) -> impl Iterator<Item = (Option<&'a Bytes>, &'a Mutex<Inbox>)> + Clone + use<'a> {
        let [channels, by_pattern, sharded] = &self.topics;
        let named = if message.is_sharded {
            sharded
        } else {
            channels
        }
        .get(&message.channel[..]);
        // A pattern for notifications need not start with a prefix, but can match other channels.
        let is_notification = message.key().is_some();
        let is_readable = is_notification || self.may_read(&message.channel);
        let matched = patterns
            .iter()
            .filter(move |pattern| {
                if is_keyspace(pattern) {
                    is_readable
                } else {
                    !is_notification
                }
            })
            .map(|pattern| (Some(pattern), &by_pattern[&pattern[..]]));
        let all = named.map(|ids| (None, ids)).into_iter().chain(matched);
        all.flat_map(move |(pattern, ids)| {
            ids.iter()
                .take_while(move |id| **id <= last_id)
                .map(move |id| (pattern, &*self.all[id]))
        })
    }

    fn deliver(
        &self,
        message: &Message,
        patterns: &[Bytes],
        last_id: u64,
        metrics: &Metrics,
    ) -> usize {
        let subscriptions = self.subscriptions(message, patterns, last_id);
        let count = subscriptions.clone().count();
        if count == 0 {
            return 0;
        }

        let text = [&message.channel[..], &message.payload]
            .concat()
            .into_boxed_slice();
        // A queue grows by a quarter at a time.
        let bytes = allocated(text.len())
            + allocated(ARC_BYTES + size_of::<Stored>())
            + count * size_of::<Queued>() * 5 / 4
            + patterns.len() * allocated(ARC_BYTES + size_of::<Bytes>());
        let Some(charged_bytes) = u32::try_from(bytes)
            .ok()
            .filter(|_| self.make_room(bytes, metrics))
        else {
            for (_, inbox) in subscriptions {
                inbox.lock().close(Closed::Slow, metrics);
            }
            return 0;
        };

        let stored = Arc::new(Stored {
            text,
            channel_bytes: message.channel.len() as u16,
            is_sharded: message.is_sharded,
            charged_bytes,
            ledger: self.ledger.clone(),
        });

        let mut shared: Option<Arc<Bytes>> = None;
        let push = |(pattern, inbox): &(Option<&Bytes>, &Mutex<Inbox>)| {
            if shared.as_deref() != *pattern {
                shared = pattern.cloned().map(Arc::new);
            }
            inbox.lock().push(Queued {
                pattern: shared.clone(),
                stored: stored.clone(),
            })
        };
        subscriptions.filter(push).count()
    }

    /// Reserves `bytes`, at the expense of the slowest subscribers.
    fn make_room(&self, bytes: usize, metrics: &Metrics) -> bool {
        if self.ledger.charge(bytes, 0) {
            return true;
        }
        let mut behind = Vec::from_iter(
            self.all
                .values()
                .filter(|inbox| inbox.lock().unread_bytes() > 0),
        );
        behind.sort_by_cached_key(|inbox| {
            let inbox = inbox.lock();
            (inbox.closed.is_some(), inbox.unread_bytes())
        });
        // A closed subscriber frees the message that it is sending only once its task has run.
        let mut due_bytes = 0;
        behind.into_iter().rev().any(|slowest| {
            let mut slowest = slowest.lock();
            slowest.close(Closed::Slow, metrics);
            due_bytes += slowest.unread_bytes() / slowest.sending.strong_count().max(1);
            self.ledger.charge(bytes, due_bytes)
        })
    }
}

impl Inbox {
    fn unread_bytes(&self) -> usize {
        self.bytes
            + self
                .sending
                .upgrade()
                .map_or(0, |stored| stored.charged_bytes as usize)
    }

    /// Returns whether the inbox is open.
    fn push(&mut self, queued: Queued) -> bool {
        if self.closed.is_none() {
            self.bytes += queued.stored.charged_bytes as usize;
            if self.queue.len() == self.queue.capacity() {
                self.queue.reserve_exact(self.queue.len() / 4 + 4);
            }
            self.queue.push_back(queued);
            if let Some(waker) = self.waker.take() {
                waker.wake();
            }
        }
        self.closed.is_none()
    }

    fn close(&mut self, reason: Closed, metrics: &Metrics) {
        if self.closed.is_none() {
            if reason == Closed::Gap {
                metrics.subscriber_gaps.inc();
            } else {
                metrics.slow_subscribers.inc();
            }
            let before = std::mem::replace(
                self,
                Inbox {
                    closed: Some(reason),
                    ..Inbox::default()
                },
            );
            self.sending = before.sending;
            if let Some(waker) = before.waker {
                waker.wake();
            }
        }
    }
}

impl From<Queued> for Delivery {
    fn from(queued: Queued) -> Delivery {
        let pattern = queued.pattern.as_deref().cloned();
        let Stored {
            channel_bytes,
            is_sharded,
            ..
        } = *queued.stored;
        let mut payload = Bytes::from_owner(queued);
        let channel = payload.split_to(channel_bytes.into());
        Delivery {
            pattern,
            message: Message {
                is_sharded,
                channel,
                payload,
            },
        }
    }
}

impl AsRef<[u8]> for Queued {
    fn as_ref(&self) -> &[u8] {
        &self.stored.text
    }
}

impl Drop for Stored {
    fn drop(&mut self) {
        self.ledger.release(self.charged_bytes as usize);
    }
}

/// A pattern is also in [`Patterns`].
fn subscription_bytes(namespace: Namespace, name: &[u8]) -> usize {
    allocated(ARC_BYTES + name.len())
        + SUBSCRIPTION_BYTES
            * if namespace == Namespace::Pattern {
                3
            } else {
                1
            }
}

impl Subscriber {
    /// Subscribes to all of `names` or to none.
    ///
    /// # Errors
    /// [`Refusal::TooLarge`] if the tenant has too many subscriptions.
    pub(crate) fn subscribe(
        &mut self,
        namespace: Namespace,
        names: &[Bytes],
    ) -> Result<(), Refusal> {
        let (mut state, own) = (self.broker.0.lock(), &mut self.names[namespace as usize]);
        let Audience {
            topics, patterns, ..
        } = state
            .audiences
            .get_mut(&self.reader)
            .expect("a subscriber should have an audience");
        let topics = &mut topics[namespace as usize];

        let new = BTreeSet::from_iter(
            names
                .iter()
                .map(|name| &name[..])
                .filter(|name| !own.contains(*name)),
        );
        if namespace == Namespace::Pattern
            && topics.len()
                + new
                    .iter()
                    .filter(|name| !topics.contains_key(**name))
                    .count()
                > PATTERNS_MAX
        {
            return Err(Refusal::TooLarge(format!(
                "too many patterns: an API key may have {PATTERNS_MAX} on one node"
            )));
        }

        if !self.ledger.charge(
            new.iter()
                .map(|name| subscription_bytes(namespace, name))
                .sum(),
            0,
        ) {
            return Err(Refusal::TooLarge(
                "no memory for more subscriptions (--max-body-memory)".into(),
            ));
        }

        for name in new {
            let topic = topics.entry(name.into());
            own.insert(topic.key().clone());
            if namespace == Namespace::Pattern {
                patterns.insert(&Bytes::from_owner(topic.key().clone()));
            }
            let ids = topic.or_default();
            ids.insert(ids.partition_point(|id| *id < self.id), self.id);
        }
        Ok(())
    }

    /// Ends a subscription. Its messages so far stay in the queue.
    pub(crate) fn unsubscribe(&mut self, namespace: Namespace, name: &[u8]) {
        let Some(name) = self.names[namespace as usize].take(name) else {
            return;
        };
        self.ledger.release(subscription_bytes(namespace, &name));
        if let Some(audience) = self.broker.0.lock().audiences.get_mut(&self.reader)
            && let Some(ids) = audience.topics[namespace as usize].get_mut(&name)
            && let Ok(index) = ids.binary_search(&self.id)
        {
            ids.remove(index);
            if ids.is_empty() {
                audience.topics[namespace as usize].remove(&name);
                if namespace == Namespace::Pattern {
                    audience.patterns.remove(&Bytes::from_owner(name));
                }
            } else if ids.len() < ids.capacity() / 4 {
                ids.shrink_to_fit();
            }
        }
    }

    pub(crate) fn names(&self, namespace: Namespace) -> impl ExactSizeIterator<Item = Bytes> {
        self.names[namespace as usize]
            .iter()
            .cloned()
            .map(Bytes::from_owner)
    }

    pub(crate) fn has(&self, namespace: Namespace, name: &[u8]) -> bool {
        self.names[namespace as usize].contains(name)
    }

    /// Whether there is no subscription.
    pub(crate) fn is_empty(&self) -> bool {
        self.names.iter().all(BTreeSet::is_empty)
    }

    /// The number of queued messages.
    pub(crate) fn backlog(&self) -> usize {
        self.inbox.lock().queue.len()
    }

    pub(crate) fn watch_backlog(&self) -> Backlog {
        Backlog(Arc::downgrade(&self.inbox))
    }

    /// Takes the next message.
    pub(crate) fn pop(&self) -> Option<Delivery> {
        let mut inbox = self.inbox.lock();
        let queued = inbox.queue.pop_front()?;
        inbox.bytes -= queued.stored.charged_bytes as usize;
        inbox.sending = Arc::downgrade(&queued.stored);
        if inbox.queue.capacity() > 2 * inbox.queue.len() + 16 {
            inbox.queue.shrink_to_fit();
        }
        Some(queued.into())
    }

    /// Waits until the subscriber is closed. The task is also woken by the next message.
    pub(crate) fn poll_closed(&self, context: &Context<'_>) -> Poll<Closed> {
        let mut inbox = self.inbox.lock();
        inbox.waker = Some(context.waker().clone());
        inbox.closed.map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        for namespace in [Namespace::Channel, Namespace::Pattern, Namespace::Sharded] {
            while let Some(name) = self.names[namespace as usize].first().cloned() {
                self.unsubscribe(namespace, &name);
            }
        }
        if let Some(audience) = self.broker.0.lock().audiences.get_mut(&self.reader) {
            audience.all.remove(&self.id);
        }
    }
}

/// Adds up many small charges in one reservation, because each of its own would be rounded up.
#[derive(Clone)]
struct Ledger(Arc<(Account, Mutex<(usize, MemoryPermit)>)>);

/// Bytes that count in a [`Ledger`] until they are dropped.
struct Charge(Ledger, usize);

impl Ledger {
    fn new(account: &Account) -> Ledger {
        Ledger(Arc::new((account.clone(), Mutex::default())))
    }

    /// Adds `bytes` if they fit once `due_bytes` have been released.
    fn charge(&self, bytes: usize, due_bytes: usize) -> bool {
        let (account, reserved) = &*self.0;
        let (total, permit) = &mut *reserved.lock();
        let fits = account.try_charge(permit, (*total + bytes).saturating_sub(due_bytes));
        if fits {
            *total += bytes;
        }
        fits
    }

    fn release(&self, bytes: usize) {
        let (total, permit) = &mut *self.0.1.lock();
        *total -= bytes;
        *permit = std::mem::take(permit).shrink_to(*total);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.0.release(self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{AccountRules, MemoryBudget};
    use crate::telemetry::Limit;

    fn broker() -> (Broker, Accounts) {
        let metrics = Metrics::new(&NodeId::parse("test").unwrap());
        let rules = AccountRules {
            bytes_min: 0,
            bytes_max: usize::MAX,
            overdraft: None,
            limit: Limit::BodyMemory,
        };
        let budget = MemoryBudget::new(3 << 20, metrics.clone());
        let accounts = Accounts {
            subscriptions: budget.account(rules.clone()),
            messages: budget.account(rules),
        };
        (Broker::new(NodeClock::system(), metrics), accounts)
    }

    fn subscribe(
        (broker, account): &(Broker, Accounts),
        tenant: &str,
        pattern: String,
    ) -> Subscriber {
        let mut subscriber = broker.connect(tenant, &[], account);
        subscriber
            .subscribe(Namespace::Pattern, &[pattern.into()])
            .unwrap();
        subscriber
    }

    fn message(channel: String, bytes: usize) -> Message {
        Message {
            is_sharded: false,
            channel: channel.into(),
            payload: vec![0; bytes].into(),
        }
    }

    #[test]
    fn slowest_subscriber_makes_room_for_the_others() {
        let node = broker();
        let (slow, fast) = (
            subscribe(&node, "", "*".into()),
            [(); 100].map(|()| subscribe(&node, "", "*".into())),
        );
        for _ in 0..20 {
            node.0.deliver(&message("news".into(), 100_000));
            assert!(fast.iter().all(|subscriber| subscriber.pop().is_some()));
        }
        assert_eq!(slow.inbox.lock().closed, Some(Closed::Slow));
        drop((slow, fast));
        assert_eq!(
            (
                node.1.messages.reserved_bytes() + node.1.subscriptions.reserved_bytes(),
                node.0.len(Namespace::Pattern, None)
            ),
            (0, 0)
        );
    }

    #[test]
    fn subscribers_that_are_stuck_in_one_message_make_room_for_the_others() {
        let node = broker();
        let stuck = ["a", "b", "c", "d"].map(|name| {
            let subscriber = subscribe(&node, "", name.into());
            node.0.deliver(&message(name.into(), 250_000));
            (subscriber.pop(), subscriber)
        });
        let fast = subscribe(&node, "", "news".into());
        for _ in 0..3 {
            node.0.deliver(&message("news".into(), 200_000));
            assert!(fast.pop().is_some());
        }
        assert_eq!(
            stuck
                .iter()
                .filter(|(_, stuck)| stuck.inbox.lock().closed.is_some())
                .count(),
            1
        );
    }

    #[test]
    fn subscriptions_leave_room_for_messages() {
        let node = broker();
        let mut greedy = subscribe(&node, "", "*".into());
        (0..1_000_000)
            .find(|number| {
                greedy
                    .subscribe(Namespace::Channel, &[number.to_string().into()])
                    .is_err()
            })
            .unwrap();
        assert_eq!(node.0.deliver(&message("news".into(), 100_000)), 1);
    }

    #[test]
    fn backtracking_pattern_closes_only_its_own_tenant() {
        let node = broker();
        let (greedy, modest) = (
            subscribe(&node, "a", format!("*{}x", "[ab]".repeat(250))),
            subscribe(&node, "b", "*a".into()),
        );
        assert_eq!(node.0.deliver(&message("a".repeat(1000), 0)), 1);
        assert!(greedy.inbox.lock().closed == Some(Closed::Expensive) && modest.pop().is_some());
    }

    /// Subscribes to patterns that are all matched against each channel that starts with `a/`.
    fn subscribe_slowly((broker, account): &(Broker, Accounts)) -> Subscriber {
        let mut subscriber = broker.connect("a", &[], account);
        let patterns = Vec::from_iter((0..200).map(|number| Bytes::from(format!("a/*:{number}"))));
        subscriber.subscribe(Namespace::Pattern, &patterns).unwrap();
        subscriber
    }

    #[tokio::test]
    async fn burst_for_slow_patterns_is_delayed_in_order_and_only_for_their_tenant() {
        let node = broker();
        let slow = subscribe_slowly(&node);
        let other = subscribe(&node, "b", "a/*".into());
        let channel = |number: usize| format!("a/{number:040}:7");
        for number in 0..1000 {
            assert_eq!(node.0.deliver(&message(channel(number), 0)), 2);
            assert!(other.pop().is_some());
        }
        assert_eq!(node.0.deliver(&message("elsewhere".into(), 0)), 0);
        assert!(slow.backlog() < 1000, "the quota should be used up");
        let late = subscribe(&node, "a", "a/*".into());
        while slow.backlog() < 1000 {
            assert_eq!(slow.inbox.lock().closed, None);
            sleep(BACKLOG_SLICE).await;
        }
        for number in 0..1000 {
            assert_eq!(slow.pop().unwrap().message.channel, channel(number));
        }
        assert_eq!(late.backlog(), 0);
    }

    #[tokio::test]
    async fn full_backlog_closes_only_the_subscribers_of_patterns() {
        let node = broker();
        let slow = subscribe_slowly(&node);
        let channel = format!("a/{:040}", 0);
        let mut named = node.0.connect("a", &[], &node.1);
        named
            .subscribe(Namespace::Channel, &["news".into()])
            .unwrap();
        for _ in 0..20 {
            for _ in 0..500 {
                node.0.deliver(&message(channel.clone(), 0));
            }
            node.0.deliver(&message("news".into(), 0));
        }
        assert_eq!(
            (slow.inbox.lock().closed, named.backlog()),
            (Some(Closed::Expensive), 20)
        );
    }

    #[test]
    fn census_does_not_depend_on_names_that_the_client_may_not_see() {
        let (broker, account) = broker();
        let mut subscriber = broker.connect("", &[], &account);
        let hidden = (0..100).map(|number| Bytes::from(format!("b/{number:01000}")));
        subscriber
            .subscribe(
                Namespace::Channel,
                &Vec::from_iter(hidden.chain(["a/1".into()])),
            )
            .unwrap();

        let census = |name: &str, is_glob| {
            let names = packed::from_iter([name]).into();
            let prefixes = vec!["a/1".into(), "a/".into()];
            broker.census(&Census {
                namespace: Namespace::Channel,
                names,
                is_glob,
                prefixes,
            })
        };

        let nothing = Reply::Subscriptions(Bytes::new(), Vec::new());
        assert_eq!(census(&format!("b/*[{}", "x".repeat(1000)), true), nothing);
        assert_eq!(census(&format!("b/{:01000}", 1), false), nothing);
        assert_eq!(census("a", false), nothing);
        assert_eq!(
            census("*", true),
            Reply::Subscriptions(packed::from_iter(["a/1"]).into(), vec![1])
        );
    }
}
