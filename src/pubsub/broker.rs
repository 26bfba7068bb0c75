//! Delivers messages to the subscribers on this node.
//!
//! The subscribers of one tenant share its memory, in which a message counts once. When that runs out, the one
//! with the longest backlog is closed.
//!
//! While a tenant's [`Patterns`] have used up their quota, its messages wait in a backlog, in the same memory. Only that
//! tenant's subscribers are delayed.
//!
//! Invariant: a subscriber gets every matching message in order, until it is closed. A delivery never waits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::patterns::{Patterns, Unmatched};
use super::{Batch, Census, Message, Namespace, Refusal, Reply};
use crate::runtime::{Account, MemoryPermit, NodeClock, spawn};
use crate::telemetry::Metrics;
use crate::types::{NodeId, glob, is_injected, packed};

/// The maximum number of distinct patterns of one tenant.
const PATTERNS_MAX: usize = 4096;
/// The steps that matching may take for one census.
const CENSUS_STEPS_MAX: usize = 4 << 20;
/// What listing a name costs besides its length, in steps.
const LISTING_STEPS: usize = 16;
/// The memory of one subscription besides its name. Most of it is the smallest node of a B-tree.
const SUBSCRIPTION_BYTES: usize = 448;
/// The number of processes whose message numbers are tracked. A forgotten one counts as a gap.
const PUBLISHERS_MAX: usize = 4096;
/// How long a backlog is worked on at a time, and how long the pause after that is.
const BACKLOG_SLICE: Duration = Duration::from_millis(1);

/// The subscriptions of one node. Clones share the state.
#[derive(Clone)]
pub(crate) struct Broker(Arc<Mutex<State>>);

struct State {
    /// By the name of the tenant.
    audiences: BTreeMap<String, Audience>,
    /// The next number that is expected of each node ID and boot ID.
    expected: LruCache<(NodeId, u64), u64>,
    last_id: u64,
    /// Whether a task works on the backlogs.
    is_catching_up: bool,
    clock: NodeClock,
    metrics: Arc<Metrics>,
}

/// The subscribers of one tenant.
struct Audience {
    ledger: Ledger,
    all: Inboxes,
    /// The subscribers of each name, indexed by [`Namespace`].
    topics: [BTreeMap<Bytes, Inboxes>; 3],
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

type Inboxes = BTreeMap<u64, Arc<Mutex<Inbox>>>;

#[derive(Default)]
struct Inbox {
    queue: VecDeque<Delivery>,
    bytes: usize,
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
    shared: Arc<(Message, Charge)>,
}

/// One client's subscriptions, which end when it is dropped.
pub(crate) struct Subscriber {
    broker: Broker,
    tenant: String,
    id: u64,
    inbox: Arc<Mutex<Inbox>>,
    /// Indexed by [`Namespace`].
    names: [BTreeMap<Bytes, Charge>; 3],
}

/// Shows other tasks how far behind a subscriber is.
pub(crate) struct Backlog(std::sync::Weak<Mutex<Inbox>>);

impl Backlog {
    /// The number of queued messages, and their memory in bytes.
    pub(crate) fn size(&self) -> (usize, usize) {
        let size = |inbox: &Inbox| (inbox.queue.len(), inbox.bytes);
        self.0.upgrade().map(|inbox| size(&inbox.lock())).unwrap_or_default()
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

    /// Adds a subscriber without subscriptions. `account` is that of its `tenant`.
    pub(crate) fn connect(&self, tenant: &str, account: &Account) -> Subscriber {
        let (mut state, inbox) = (self.0.lock(), Arc::<Mutex<Inbox>>::default());
        state.last_id += 1;
        let (id, ledger) = (state.last_id, Ledger(Arc::new((account.clone(), Mutex::default()))));
        let empty = Audience {
            ledger,
            all: Inboxes::new(),
            topics: Default::default(),
            patterns: Patterns::default(),
            backlog: VecDeque::new(),
        };
        state.audiences.entry(tenant.into()).or_insert(empty).all.insert(id, inbox.clone());
        Subscriber { broker: self.clone(), tenant: tenant.into(), id, inbox, names: Default::default() }
    }

    /// Queues a message for each matching subscription, and returns their number. The patterns of a tenant that have yet
    /// to be matched count as one.
    pub(crate) fn deliver(&self, message: &Message) -> usize {
        self.deliver_locked(&mut self.0.lock(), message)
    }

    fn deliver_locked(&self, state: &mut State, message: &Message) -> usize {
        let State { audiences, last_id, is_catching_up, clock, metrics, .. } = state;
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
    pub(super) fn receive(&self, Batch { node_id, boot_id, messages }: &Batch) -> Reply {
        let deliver = |(number, message): &(u64, Message)| {
            let mut state = self.0.lock();
            let expected = state.advance((node_id.clone(), *boot_id), *number);
            let is_new = *expected == *number;
            *expected += u64::from(is_new);
            if is_new || is_injected("message-twice") {
                self.deliver_locked(&mut state, message) as u32
            } else {
                0
            }
        };
        Reply::Delivered(messages.iter().map(deliver).collect())
    }

    /// Learns from a heartbeat that another node sends no more messages below `number`. The control thread must
    /// not wait for a delivery, so this leaves a busy broker to the next heartbeat.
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

    /// The number of names that have subscribers, counted once for each tenant, or only for `tenant`.
    pub(crate) fn len(&self, namespace: Namespace, tenant: Option<&str>) -> usize {
        let state = self.0.lock();
        let audiences =
            state.audiences.iter().filter(|(name, _)| tenant.is_none_or(|tenant| tenant == *name));
        audiences.map(|(_, audience)| audience.topics[namespace as usize].len()).sum()
    }
}

impl State {
    /// Delivers a part of each backlog. Returns whether any has more.
    fn catch_up(&mut self) -> bool {
        for audience in self.audiences.values_mut() {
            let started = Instant::now();
            while started.elapsed() < BACKLOG_SLICE && audience.deliver_deferred(&self.clock, &self.metrics) {
            }
        }
        self.is_catching_up = self.audiences.values().any(|audience| !audience.backlog.is_empty());
        self.is_catching_up
    }

    /// Closes all subscribers if a message below `number` is missing. Returns the number that is expected now.
    fn advance(&mut self, publisher: (NodeId, u64), number: u64) -> &mut u64 {
        if self.expected.len() > PUBLISHERS_MAX {
            self.expected.pop_lru();
        }
        let expected = self.expected.get_or_insert_mut(publisher, || 0);
        if number > *expected && !is_injected("gap-is-ignored") {
            self.audiences.values().for_each(|audience| close_all(&audience.all, Closed::Gap, &self.metrics));
        }
        *expected = number.max(*expected);
        expected
    }

    /// Returns `None` if the census takes too many steps. It never visits a name that the client may not see, so that
    /// not even this failure depends on one.
    fn census(&self, Census { namespace, names, is_glob, prefixes }: &Census) -> Option<Reply> {
        let (mut found, mut counts, mut steps) = (Vec::new(), Vec::new(), CENSUS_STEPS_MAX);
        for wanted in BTreeSet::from_iter(packed::iter(names)) {
            for start in visible_within(if *is_glob { glob::prefix(wanted) } else { wanted }, prefixes) {
                for audience in self.audiences.values() {
                    let candidates =
                        audience.topics[*namespace as usize].range(Bytes::copy_from_slice(start)..);
                    for (name, inboxes) in candidates.take_while(|(name, _)| {
                        if *is_glob { name.starts_with(start) } else { *name == wanted }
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

/// Returns disjoint prefixes for the names that start both with `start` and with one of `allowed`, if there are any.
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
    fn receive(&mut self, message: &Message, last_id: u64, clock: &NodeClock, metrics: &Metrics) -> usize {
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
        if let Some(charge) = self.ledger.charge(message.memory_bytes()) {
            self.backlog.push_back(Deferred { message: message.detached(), last_id, charge });
            return count;
        }
        // The patterns cannot keep up. Without them, the backlog is quick to deliver.
        self.close_patterns(metrics);
        while self.deliver_deferred(clock, metrics) {}
        self.deliver(message, &[], last_id, metrics)
    }

    /// Delivers the first message of the backlog. Returns `false` if there is none, or if it has to wait longer.
    fn deliver_deferred(&mut self, clock: &NodeClock, metrics: &Metrics) -> bool {
        let Some(first) = self.backlog.pop_front() else {
            self.backlog.shrink_to_fit();
            return false;
        };
        let Some(patterns) = self.matching(&first.message, true, clock, metrics) else {
            self.backlog.push_front(first);
            return false;
        };
        let Deferred { message, last_id, charge } = first;
        drop(charge);
        self.deliver(&message, &patterns, last_id, metrics);
        true
    }

    /// Returns the patterns that match `message`, or `None` if that has to wait; see [`Patterns::matching`].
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

    fn close_patterns(&mut self, metrics: &Metrics) {
        for (pattern, inboxes) in std::mem::take(&mut self.topics[Namespace::Pattern as usize]) {
            self.patterns.remove(&pattern);
            close_all(&inboxes, Closed::Expensive, metrics);
        }
    }

    /// The subscriptions to the message's channel and to `patterns`, of the subscribers up to `last_id`.
    fn subscriptions<'a>(
        &'a self,
        message: &Message,
        patterns: &'a [Bytes],
        last_id: u64,
    ) -> impl Iterator<Item = (Option<&'a Bytes>, &'a Mutex<Inbox>)> + Clone + use<'a> {
        let [channels, by_pattern, sharded] = &self.topics;
        let named = if message.is_sharded { sharded } else { channels }.get(&message.channel);
        let matched = patterns.iter().map(|pattern| (Some(pattern), &by_pattern[pattern]));
        let all = named.map(|inboxes| (None, inboxes)).into_iter().chain(matched);
        all.flat_map(move |(pattern, inboxes)| {
            inboxes.range(..=last_id).map(move |(_, inbox)| (pattern, &**inbox))
        })
    }

    fn deliver(&self, message: &Message, patterns: &[Bytes], last_id: u64, metrics: &Metrics) -> usize {
        let subscriptions = self.subscriptions(message, patterns, last_id);
        let count = subscriptions.clone().count();
        if count == 0 {
            return 0;
        }
        let Some(charge) =
            self.make_room(message.memory_bytes() + 2 * count * size_of::<Delivery>(), metrics)
        else {
            subscriptions.for_each(|(_, inbox)| inbox.lock().close(Closed::Slow, metrics));
            return 0;
        };
        let shared = Arc::new((message.detached(), charge));
        let delivery =
            |pattern: Option<&Bytes>| Delivery { pattern: pattern.cloned(), shared: shared.clone() };
        subscriptions.filter(|(pattern, inbox)| inbox.lock().push(delivery(*pattern))).count()
    }

    /// Reserves `bytes`, at the expense of the slowest subscribers.
    fn make_room(&self, bytes: usize, metrics: &Metrics) -> Option<Charge> {
        self.ledger.charge(bytes).or_else(|| {
            let mut behind = Vec::from_iter(self.all.values().filter(|inbox| inbox.lock().bytes > 0));
            behind.sort_by_cached_key(|inbox| inbox.lock().bytes);
            behind.into_iter().rev().find_map(|slowest| {
                slowest.lock().close(Closed::Slow, metrics);
                self.ledger.charge(bytes)
            })
        })
    }
}

fn close_all(inboxes: &Inboxes, reason: Closed, metrics: &Metrics) {
    inboxes.values().for_each(|inbox| inbox.lock().close(reason, metrics));
}

impl Inbox {
    /// Returns whether the inbox is open.
    fn push(&mut self, delivery: Delivery) -> bool {
        if self.closed.is_none() {
            self.bytes += delivery.message().memory_bytes();
            self.queue.push_back(delivery);
            self.waker.take().into_iter().for_each(Waker::wake);
        }
        self.closed.is_none()
    }

    fn close(&mut self, reason: Closed, metrics: &Metrics) {
        if self.closed.is_none() {
            if reason == Closed::Gap { &metrics.subscriber_gaps } else { &metrics.slow_subscribers }.inc();
            let before = std::mem::replace(self, Inbox { closed: Some(reason), ..Inbox::default() });
            before.waker.into_iter().for_each(Waker::wake);
        }
    }
}

impl Delivery {
    pub(crate) fn message(&self) -> &Message {
        &self.shared.0
    }
}

impl Subscriber {
    /// Subscribes to all of `names` or to none.
    ///
    /// # Errors
    /// [`Refusal::TooLarge`] if the tenant has too many subscriptions.
    pub(crate) fn subscribe(&mut self, namespace: Namespace, names: &[Bytes]) -> Result<(), Refusal> {
        let (mut state, own) = (self.broker.0.lock(), &mut self.names[namespace as usize]);
        let Audience { ledger, topics, patterns, .. } =
            state.audiences.get_mut(&self.tenant).expect("a subscriber should have an audience");
        let (topics, new) =
            (&mut topics[namespace as usize], names.iter().filter(|name| !own.contains_key(*name)));
        if namespace == Namespace::Pattern
            && topics.len() + new.clone().filter(|name| !topics.contains_key(*name)).count() > PATTERNS_MAX
        {
            return Err(Refusal::TooLarge(format!(
                "too many patterns: an API key may have {PATTERNS_MAX} on one node"
            )));
        }
        let charged: Option<Vec<_>> = new
            .map(|name| Some((Bytes::copy_from_slice(name), ledger.charge(SUBSCRIPTION_BYTES + name.len())?)))
            .collect();
        // Subscriptions must leave room for messages, or any message would close its subscribers.
        let spare_bytes = SUBSCRIPTION_BYTES * (topics.len() + names.len()) / 2;
        for (name, charge) in charged
            .filter(|_| ledger.charge(spare_bytes).is_some())
            .ok_or_else(|| Refusal::TooLarge("no memory for more subscriptions (--max-body-memory)".into()))?
        {
            topics.entry(name.clone()).or_default().insert(self.id, self.inbox.clone());
            if namespace == Namespace::Pattern {
                patterns.insert(&name);
            }
            own.insert(name, charge);
        }
        Ok(())
    }

    /// Ends a subscription. Its messages so far stay in the queue.
    pub(crate) fn unsubscribe(&mut self, namespace: Namespace, name: &Bytes) {
        if self.names[namespace as usize].remove(name).is_some()
            && let Some(audience) = self.broker.0.lock().audiences.get_mut(&self.tenant)
            && let Some(inboxes) = audience.topics[namespace as usize].get_mut(name)
        {
            inboxes.remove(&self.id);
            if inboxes.is_empty() {
                audience.topics[namespace as usize].remove(name);
                if namespace == Namespace::Pattern {
                    audience.patterns.remove(name);
                }
            }
        }
    }

    pub(crate) fn names(&self, namespace: Namespace) -> impl ExactSizeIterator<Item = &Bytes> {
        self.names[namespace as usize].keys()
    }

    pub(crate) fn has(&self, namespace: Namespace, name: &[u8]) -> bool {
        self.names[namespace as usize].contains_key(name)
    }

    /// Whether there is no subscription.
    pub(crate) fn is_empty(&self) -> bool {
        self.names.iter().all(BTreeMap::is_empty)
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
        let delivery = inbox.queue.pop_front()?;
        inbox.bytes -= delivery.message().memory_bytes();
        if inbox.queue.is_empty() {
            inbox.queue.shrink_to(16);
        }
        Some(delivery)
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
            Vec::from_iter(self.names(namespace).cloned())
                .iter()
                .for_each(|name| self.unsubscribe(namespace, name));
        }
        if let Some(audience) = self.broker.0.lock().audiences.get_mut(&self.tenant) {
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
    fn charge(&self, bytes: usize) -> Option<Charge> {
        let (account, reserved) = &*self.0;
        let (total, permit) = &mut *reserved.lock();
        account.try_charge(permit, *total + bytes).then(|| {
            *total += bytes;
            Charge(self.clone(), bytes)
        })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let Charge(Ledger(ledger), bytes) = self;
        let (total, permit) = &mut *ledger.1.lock();
        *total -= *bytes;
        *permit = std::mem::take(permit).shrink_to(*total);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{AccountRules, MemoryBudget};
    use crate::telemetry::Limit;

    fn broker() -> (Broker, Account) {
        let metrics = Metrics::new(&NodeId::parse("test").unwrap());
        let rules =
            AccountRules { bytes_min: 0, bytes_max: usize::MAX, overdraft: None, limit: Limit::BodyMemory };
        (
            Broker::new(NodeClock::system(), metrics.clone()),
            MemoryBudget::new(3 << 20, metrics).account(rules),
        )
    }

    fn subscribe((broker, account): &(Broker, Account), tenant: &str, pattern: String) -> Subscriber {
        let mut subscriber = broker.connect(tenant, account);
        subscriber.subscribe(Namespace::Pattern, &[pattern.into()]).unwrap();
        subscriber
    }

    fn message(channel: String, bytes: usize) -> Message {
        Message { is_sharded: false, channel: channel.into(), payload: vec![0; bytes].into() }
    }

    #[test]
    fn slowest_subscriber_makes_room_for_the_others() {
        let node = broker();
        let (slow, fast) =
            (subscribe(&node, "", "*".into()), [(); 100].map(|()| subscribe(&node, "", "*".into())));
        for _ in 0..20 {
            node.0.deliver(&message("news".into(), 100_000));
            assert!(fast.iter().all(|subscriber| subscriber.pop().is_some()));
        }
        assert_eq!(slow.inbox.lock().closed, Some(Closed::Slow));
        drop((slow, fast));
        assert_eq!((node.1.reserved_bytes(), node.0.len(Namespace::Pattern, None)), (0, 0));
    }

    #[test]
    fn subscriptions_leave_room_for_messages() {
        let node = broker();
        let mut greedy = subscribe(&node, "", "*".into());
        (0..1_000_000)
            .find(|number| greedy.subscribe(Namespace::Channel, &[number.to_string().into()]).is_err())
            .unwrap();
        assert_eq!(node.0.deliver(&message("news".into(), 100_000)), 1);
    }

    #[test]
    fn backtracking_pattern_closes_only_its_own_tenant() {
        let node = broker();
        let (greedy, modest) =
            (subscribe(&node, "a", format!("*{}x", "[ab]".repeat(250))), subscribe(&node, "b", "*a".into()));
        assert_eq!(node.0.deliver(&message("a".repeat(1000), 0)), 1);
        assert!(greedy.inbox.lock().closed == Some(Closed::Expensive) && modest.pop().is_some());
    }

    /// Subscribes to patterns that are all matched against each channel that starts with `a/`.
    fn subscribe_slowly((broker, account): &(Broker, Account)) -> Subscriber {
        let mut subscriber = broker.connect("a", account);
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
        (0..1000).for_each(|number| assert_eq!(slow.pop().unwrap().message().channel, channel(number)));
        assert_eq!(late.backlog(), 0);
    }

    #[tokio::test]
    async fn full_backlog_closes_only_the_subscribers_of_patterns() {
        let node = broker();
        let slow = subscribe_slowly(&node);
        let channel = format!("a/{:040}", 0);
        let mut named = node.0.connect("a", &node.1);
        named.subscribe(Namespace::Channel, &["news".into()]).unwrap();
        for _ in 0..20 {
            (0..500).for_each(|_| _ = node.0.deliver(&message(channel.clone(), 0)));
            node.0.deliver(&message("news".into(), 0));
        }
        assert_eq!((slow.inbox.lock().closed, named.backlog()), (Some(Closed::Expensive), 20));
    }

    #[test]
    fn census_does_not_depend_on_names_that_the_client_may_not_see() {
        let (broker, account) = broker();
        let mut subscriber = broker.connect("", &account);
        let hidden = (0..100).map(|number| Bytes::from(format!("b/{number:01000}")));
        subscriber.subscribe(Namespace::Channel, &Vec::from_iter(hidden.chain(["a/1".into()]))).unwrap();
        let census = |name: &str, is_glob| {
            let names = packed::from_iter([name]).into();
            let prefixes = vec!["a/1".into(), "a/".into()];
            broker.census(&Census { namespace: Namespace::Channel, names, is_glob, prefixes })
        };
        let nothing = Reply::Subscriptions(Bytes::new(), Vec::new());
        assert_eq!(census(&format!("b/*[{}", "x".repeat(1000)), true), nothing);
        assert_eq!(census(&format!("b/{:01000}", 1), false), nothing);
        assert_eq!(census("a", false), nothing);
        assert_eq!(census("*", true), Reply::Subscriptions(packed::from_iter(["a/1"]).into(), vec![1]));
    }
}
