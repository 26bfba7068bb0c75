//! The watches of one client.
//!
//! Invariant: the slot of a watch is polled for as long as the watch lasts.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::Feed;
use super::watches::{Fired, Id, NoMemory, WATCH_BYTES};
use crate::runtime::{Account, MemoryPermit};
use crate::types::Key;

/// One client's watches, which end when it is dropped. One task waits for them.
pub(crate) struct Watcher {
    feed: Arc<Feed>,
    id: Id,
    _memory: MemoryPermit,
}

impl Feed {
    /// Adds a watcher whose watches count toward `account`. One with a single watch needs none.
    pub(crate) fn watcher(self: &Arc<Self>, account: Option<Account>) -> Watcher {
        Watcher {
            feed: self.clone(),
            id: self.state.lock().watches.open(account, false),
            _memory: MemoryPermit::default(),
        }
    }

    /// Adds a watcher that watches no other keys than these, again and again. Their memory is
    /// reserved, because a watch that fires for lack of it would keep its client busy.
    ///
    /// # Errors
    /// [`NoMemory`].
    pub(crate) fn watcher_of(
        self: &Arc<Self>,
        keys: &[Key],
        account: &Account,
    ) -> Result<Watcher, NoMemory> {
        let bytes = keys
            .iter()
            .map(|key| 2 * (WATCH_BYTES + key.as_bytes().len()));
        Ok(Watcher {
            _memory: account.try_reserve(bytes.sum()).ok_or(NoMemory)?,
            feed: self.clone(),
            id: self.state.lock().watches.open(None, true),
        })
    }
}

impl Watcher {
    /// Watches keys until they fire. Read them only afterwards.
    pub(crate) fn watch<'a>(&self, keys: impl IntoIterator<Item = &'a Key>) {
        let state = &mut *self.feed.state.lock();
        for key in keys {
            state.watches.watch(self.id, key);
            self.feed.want(state, key.slot());
        }
    }

    /// Watches the keys of all databases whose names start with one of `prefixes`.
    ///
    /// # Errors
    /// [`NoMemory`].
    pub(crate) async fn watch_prefixes(&self, prefixes: &[Box<[u8]>]) -> Result<(), NoMemory> {
        self.feed.cover(self.feed.replicas.slots().clone()).await;
        let mut state = self.feed.state.lock();
        state.watches.watch_prefixes(self.id, prefixes)
    }

    /// Passes on what has fired for another watcher.
    pub(crate) fn tell(&self, fired: &Fired) {
        let watches = &mut self.feed.state.lock().watches;
        match fired {
            Fired::All => watches.tell_all(self.id),
            Fired::Keys(keys) => {
                for key in keys {
                    watches.tell(self.id, key);
                }
            }
        }
    }

    /// Takes what has fired so far, in parts. What fires meanwhile cannot keep it going.
    pub(crate) fn drain(&self) -> impl Iterator<Item = Fired> {
        let mut left = Some(self.feed.state.lock().watches.backlog(self.id));
        std::iter::from_fn(move || {
            let count = left?;
            let fired = self.feed.state.lock().watches.take(self.id)?;
            left = match &fired {
                Fired::Keys(keys) if keys.len() < count => Some(count - keys.len()),
                _ => None,
            };
            Some(fired)
        })
    }

    /// Waits until there is something to take.
    pub(crate) async fn fired(&self) {
        poll_fn(|context| self.poll_fired(context)).await;
    }

    /// See [`Watcher::fired`].
    pub(crate) fn poll_fired(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.feed.state.lock();
        if state.watches.has_fired(self.id, context.waker()) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.feed.state.lock().watches.close(self.id);
    }
}
