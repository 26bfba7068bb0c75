//! Lists and counts keys, page by page, each slot as its primary holds it.
//!
//! A scan remembers nothing in the cluster: the next page begins at a position. Invariant: a key that exists from the first page to
//! the last one is listed exactly once, whatever happens to the ring in between, because a primary lists only slots that it answers
//! for alone.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::route::Pauses;
use crate::model::{Filter, Key, Listing, NodeId, Position, Ring, Slot, SlotSet};
use crate::node::error::unexpected;
use crate::node::message::{Refusal, Reply, Request};
use crate::node::{Node, NodeError};
use crate::runtime::busy;

/// How long a node reads its store for one page. A page that finds little in that time ends early.
const READING: Duration = Duration::from_millis(50);
/// How long it reads until others have their turn. No lock is held for so long.
const TURN: Duration = Duration::from_millis(1);

impl Node {
    /// Lists the keys that pass the filter, from the position `first` on, at most `keys_max` of them. The page can be shorter, or
    /// empty, while more follow.
    ///
    /// # Errors
    /// [`NodeError::Joining`], and [`NodeError::ForwardFailed`] if a slot has no node that answers for it.
    pub async fn scan(
        &self,
        filter: &Filter,
        first: Position,
        keys_max: usize,
    ) -> Result<Listing, NodeError> {
        let mut whole = Listing::new(first, keys_max);
        for ((member, _), reply) in self.ask_primaries(filter, first, Some(keys_max)).await? {
            busy(|| read(&member, reply, Listing::new(first, keys_max)).map(|page| whole.merge(&page)))?;
        }
        Ok(whole)
    }

    /// Counts the keys that pass the filter. Each primary reads all keys of its slots for that.
    ///
    /// # Errors
    /// As [`Node::scan`].
    pub async fn count(&self, filter: &Filter) -> Result<u64, NodeError> {
        let (mut all, mut left) = (0, vec![(filter.clone(), Position::START)]);
        while !left.is_empty() {
            let asking = left.iter().map(|(filter, first)| self.count_page(filter, *first));
            let pages: Vec<_> = try_join_all(asking).await?.into_iter().flatten().collect();
            all += pages.iter().map(|(keys, _)| keys).sum::<u64>();
            left = pages.into_iter().filter_map(|(_, rest)| rest).collect();
        }
        Ok(all)
    }

    /// Has each primary count for a while. Returns what each has counted, and what it has left.
    async fn count_page(
        &self,
        filter: &Filter,
        first: Position,
    ) -> Result<Vec<(u64, Option<Rest>)>, NodeError> {
        let replies = self.ask_primaries(filter, first, None).await?;
        let page = |((member, filter), reply)| match reply {
            Reply::Counted { keys, end } => Ok((keys, end.map(|end| (filter, end)))),
            other => Err(unexpected(&member, &other)),
        };
        replies.into_iter().map(page).collect()
    }

    /// Asks each primary about its own slots, until all of them answer under one ring.
    async fn ask_primaries(
        &self,
        filter: &Filter,
        first: Position,
        keys_max: Option<usize>,
    ) -> Result<Vec<((NodeId, Filter), Reply)>, NodeError> {
        let deadline = self.deadline();
        self.check_admitted(deadline).await?;
        let keys_max = keys_max.map(|most| most.try_into().unwrap_or(u32::MAX));
        let ask = async |(member, slots): (NodeId, SlotSet)| {
            let filter = Filter { slots, scope: filter.scope.clone(), is_hash: filter.is_hash };
            let reply = if member == *self.id() {
                self.list(&filter, first, keys_max).await
            } else {
                self.call(&member, &Request::Keys { filter: filter.clone(), first, keys_max }, deadline)
                    .await?
            };
            match reply {
                Reply::Refused(refusal) => Err(NodeError::from(refusal)),
                reply => Ok(((member, filter), reply)),
            }
        };
        let mut pauses = Pauses::until(deadline);
        loop {
            let replies = try_join_all(by_primary(&self.ring(), &filter.slots).into_iter().map(ask)).await;
            if replies.is_ok() || !pauses.next().await {
                return replies;
            }
        }
    }

    /// Lists a page of this node's own store. Without `keys_max` it only counts the keys.
    pub(crate) async fn list(&self, filter: &Filter, first: Position, keys_max: Option<u32>) -> Reply {
        let may_answer = || {
            let (placement, now) = (self.0.ownership.placement(), self.uptime_ms());
            let may_answer = |slot| self.0.ownership.may_answer(&placement, slot, now);
            self.is_admitted() && filter.slots.iter().all(may_answer)
        };
        // A link runs each request until its first wait. This yield keeps the scan from delaying the next requests.
        tokio::task::yield_now().await;
        if !may_answer() {
            return Reply::Refused(Refusal::NotSynced);
        }
        let (members, mut counted) = (self.ring().members().len(), 0);
        let mut page = Listing::new(first, keys_max.unwrap_or_default() as usize);
        let (started, mut at, mut read) = (Instant::now(), first.next_in(&filter.slots), 0);
        let mut read_on = |began: Instant| {
            while let Some(position) = at
                && page.end().is_none()
                && began.elapsed() < TURN
            {
                let mut keys: Vec<(Slot, Box<[u8]>)> = Vec::new();
                at = self.0.local.store.keys_at(position, filter, self.uptime_ms(), |slot, key| {
                    counted += 1;
                    keys.extend(keys_max.map(|_| (slot, key.into())));
                });
                keys.iter().for_each(|(slot, key)| page.add(*slot, key));
                read += 1;
                // The others find about as many keys each time. What does not fit the page would be read again for the next one.
                let is_full = page.keys().count() * members * (read + 1) > page.keys_max() * read;
                if let Some(next) = at.filter(|_| is_full || started.elapsed() > READING) {
                    page.end_at(next);
                }
            }
            at.is_some() && page.end().is_none()
        };
        loop {
            // All lists together take half of one processor at most, however many clients ask for them.
            let _turn = self.0.scanning.lock().await;
            let began = Instant::now();
            let goes_on = busy(|| read_on(began));
            sleep(began.elapsed()).await;
            if !goes_on {
                break;
            }
        }
        match keys_max {
            // Another node may have answered for a slot meanwhile.
            _ if !may_answer() => Reply::Refused(Refusal::NotSynced),
            Some(_) => to_reply(&page),
            None => Reply::Counted { keys: counted, end: page.end() },
        }
    }
}

/// The keys that are still to be counted, and where they begin.
type Rest = (Filter, Position);

/// The members that are the primaries of some of these slots, each with its own.
fn by_primary(ring: &Ring, slots: &SlotSet) -> Vec<(NodeId, SlotSet)> {
    let mut shares = vec![SlotSet::empty(); ring.members().len()];
    for slot in slots.iter() {
        if let Some(primary) = ring.owner_places(slot).first() {
            shares[usize::from(*primary)].insert(slot);
        }
    }
    ring.members().iter().cloned().zip(shares).filter(|(_, slots)| !slots.is_empty()).collect()
}

/// The reply with a page.
pub(crate) fn to_reply(page: &Listing) -> Reply {
    let lengths = page.keys().map(|key| key.len() as u16).collect();
    let text: Vec<u8> = page.keys().flatten().copied().collect();
    Reply::Keys { text: text.into(), lengths, end: page.end() }
}

/// Adds to a page what a member has listed.
fn read(member: &NodeId, reply: Reply, mut page: Listing) -> Result<Listing, NodeError> {
    let (mut text, lengths, end) = match reply {
        Reply::Keys { text, lengths, end } => (text, lengths, end),
        other => return Err(unexpected(member, &other)),
    };
    for length in lengths {
        let key = Key::from_bytes(&text.split_to(text.len().min(length.into())));
        let key = key.map_err(|error| NodeError::DecodeFailed(format!("{member}: {error}")))?;
        page.add(key.slot(), key.as_bytes());
    }
    if let Some(end) = end {
        page.end_at(end);
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_comes_back_from_its_wire_format() {
        let member = NodeId::parse("n1").unwrap();
        let mut page = Listing::new(Position::START, 2);
        for key in ["a", "\u{1f41f}", "abc"] {
            page.add(Slot::of(key.as_bytes()), key.as_bytes());
        }
        let empty = || Listing::new(Position::START, 3);
        let back = read(&member, to_reply(&page), empty()).unwrap();
        assert!(back.keys().eq(page.keys()) && back.end() == page.end() && page.end().is_some());
        let reply = |text: &[u8], lengths| Reply::Keys { text: text.to_vec().into(), lengths, end: None };
        assert!(read(&member, reply(b"abc", vec![3, 1]), empty()).is_err(), "a key too many");
    }
}
