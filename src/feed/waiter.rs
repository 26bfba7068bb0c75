//! A client that is blocked in a pop, and its place in the queues of this node's waiters.
//!
//! A waiter *probes* a key, which is a read, and pops only if an element is due to it. An empty pop
//! would be a write, which every replica must acknowledge. Only the first waiter of a queue watches
//! its key, so a push wakes one client and not all.
//!
//! Invariant: the first waiter of each queue watches the key, or is about to probe it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Instant;

use super::tickets::Ticket;
use super::watches::{Fired, Id, NoMemory, WATCH_BYTES};
use super::{Feed, State};
use crate::replication_driver::Probed;
use crate::runtime::{Account, MemoryPermit};
use crate::types::{Key, Kind, Version, is_injected};

/// How long an element is left to the older waiters of other nodes, and the delay after a failure.
const TURN_TIMEOUT: Duration = Duration::from_millis(20);
/// The memory of one key of a waiter besides its name: its watch, its queue and its place in that.
const SOURCE_BYTES: usize = 4 * WATCH_BYTES;

/// For each key and type, when each of its waiters began, in the order of their arrival.
pub(super) type Queues = BTreeMap<(Key, u8), BTreeMap<Id, u64>>;

/// A blocked client. Dropping it passes its turns on.
pub(crate) struct Waiter {
    feed: Arc<Feed>,
    id: Id,
    kind: Kind,
    /// In the order of the command.
    sources: Vec<Source>,
    _memory: MemoryPermit,
}

/// One of the keys that a waiter can pop.
struct Source {
    key: Key,
    /// When to probe it, even if its watch has not fired.
    probe_at: Option<Instant>,
    /// The version whose elements are due to others, and since when.
    refused: Option<(Version, Instant)>,
}

/// What a probe means for a waiter.
#[derive(Debug, PartialEq)]
pub(crate) enum Turn {
    Pop,
    /// The key has elements, but they are due to other waiters.
    Others,
    Empty,
    WrongType,
}

impl Feed {
    /// Adds a waiter for the first of `keys` that has an element. `since_us` is the present time; see
    /// [`Ticket::since_us`].
    ///
    /// # Errors
    /// [`NoMemory`] if there are many keys, and `account` has no room for them.
    pub(crate) fn waiter(
        self: &Arc<Self>,
        keys: &[Key],
        kind: Kind,
        since_us: u64,
        account: &Account,
    ) -> Result<Waiter, NoMemory> {
        let bytes = keys.iter().map(|key| SOURCE_BYTES + key.as_bytes().len());
        let memory = account.try_reserve(bytes.sum()).ok_or(NoMemory)?;

        let now = Instant::now();
        let mut state = self.state.lock();
        let id = state.watches.open(None, true);
        let mut sources = Vec::with_capacity(keys.len());
        for key in keys {
            let queue = state.queues.entry((key.clone(), kind as u8)).or_default();
            if queue.insert(id, since_us).is_none() {
                sources.push(Source {
                    key: key.clone(),
                    probe_at: Some(now),
                    refused: None,
                });
            }
        }

        Ok(Waiter {
            feed: self.clone(),
            id,
            kind,
            sources,
            _memory: memory,
        })
    }
}

impl Waiter {
    /// Returns the probes to send now, each with the index of its key. In the `last` round before
    /// its timeout, a waiter looks again at the elements that it has left to others.
    pub(crate) fn probes(&mut self, is_last: bool) -> Vec<(usize, Key, Ticket)> {
        let now = Instant::now();
        let state = &mut *self.feed.state.lock();
        let mut fired = Vec::new();
        while let Some(Fired::Keys(keys)) = state.watches.take(self.id) {
            fired.extend(keys);
        }
        fired.sort_unstable();

        let mut probes = Vec::new();
        for (index, source) in self.sources.iter_mut().enumerate() {
            let is_due = source.probe_at.take_if(|at| *at <= now).is_some()
                || fired.binary_search(&source.key).is_ok()
                || is_last && source.refused.is_some();
            if !is_due {
                continue;
            }

            let queue = &state.queues[&(source.key.clone(), self.kind as u8)];
            let (&first, &since_us) = queue.first_key_value().expect("queue should have a waiter");
            if first == self.id {
                state.watches.watch(self.id, &source.key);
                self.feed.want(state, source.key.slot());
            }

            let overdue = source
                .refused
                .filter(|(_, since)| *since + TURN_TIMEOUT <= now);
            let overdue = overdue.map(|(version, _)| version);
            probes.push((index, source.key.clone(), Ticket { since_us, overdue }));
        }
        probes
    }

    /// Takes what the probe of a key has found.
    pub(crate) fn record(&mut self, index: usize, probed: Option<Probed>) -> Turn {
        let source = &mut self.sources[index];
        let refused = source.refused.take();
        let probed = match probed {
            Some(probed) if probed.kind == self.kind => probed,
            Some(_) => return Turn::WrongType,
            None => return Turn::Empty,
        };

        let State {
            queues, watches, ..
        } = &mut *self.feed.state.lock();
        let queue = &queues[&(source.key.clone(), self.kind as u8)];
        let is_first = queue.keys().next() == Some(&self.id);
        let mut served = queue.keys().take(probed.available);
        if served.any(|id| *id == self.id) {
            // The other elements need not wait for this pop.
            for id in served.filter(|_| is_first) {
                watches.tell(*id, &source.key);
            }
            return Turn::Pop;
        }

        let now = Instant::now();
        let same = refused.filter(|(version, _)| *version == probed.version);
        source.refused = same.or(Some((probed.version, now)));
        if is_first {
            source.probe_at = Some(now + TURN_TIMEOUT);
        }
        Turn::Others
    }

    /// Probes a key again soon, because its probe or its pop has failed.
    pub(crate) fn retry(&mut self, index: usize) {
        self.sources[index].probe_at = Some(Instant::now() + TURN_TIMEOUT);
    }

    /// When the next probe is due, unless a watch fires first.
    pub(crate) fn next_probe(&self) -> Option<Instant> {
        let times = self.sources.iter().filter_map(|source| source.probe_at);
        times.min()
    }

    /// Waits until a key may have an element for this waiter.
    pub(crate) fn poll_woken(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.feed.state.lock();
        if state.watches.has_fired(self.id, context.waker()) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let State {
            queues, watches, ..
        } = &mut *self.feed.state.lock();
        watches.close(self.id);

        for Source { key, .. } in &self.sources {
            let name = (key.clone(), self.kind as u8);
            let Some(queue) = queues.get_mut(&name) else {
                continue;
            };
            queue.remove(&self.id);
            match queue.keys().next() {
                Some(_) if is_injected("turn-is-not-passed-on") => {}
                Some(next) if *next > self.id => watches.tell(*next, key),
                Some(_) => {}
                None => _ = queues.remove(&name),
            }
        }
    }
}
