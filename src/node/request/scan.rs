//! Lists keys, page by page, each slot as its primary holds it.
//!
//! A scan remembers nothing in the cluster: the next page begins at a position. Invariant: a key that exists from the first page to
//! the last one is listed exactly once, whatever happens to the ring in between, because a primary lists only slots that it answers
//! for alone.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::route::Pauses;
use crate::model::{Key, Listing, NodeId, Position, Slot, SlotSet};
use crate::node::error::unexpected;
use crate::node::message::{Refusal, Reply, Request};
use crate::node::{Node, NodeError};
use crate::runtime::busy;

/// How long a node reads its store for one page. A page that finds little in that time ends early.
const READING: Duration = Duration::from_millis(50);
/// How long it reads until others have their turn. No lock is held for so long.
const TURN: Duration = Duration::from_millis(1);

impl Node {
    /// Lists the keys that begin with `prefix`, from the position `first` on, at most `keys_max` of them. The page can be shorter, or
    /// empty, while more follow.
    ///
    /// # Errors
    /// [`NodeError::Joining`], and [`NodeError::ForwardFailed`] if a slot has no node that answers for it.
    pub async fn scan(&self, prefix: &str, first: Position, keys_max: usize) -> Result<Listing, NodeError> {
        let deadline = self.deadline();
        self.check_admitted(deadline).await?;
        let mut pauses = Pauses::until(deadline);
        loop {
            let page = self.scan_all(prefix, Listing::new(first, keys_max), deadline).await;
            if page.is_ok() || !pauses.next().await {
                return page;
            }
        }
    }

    /// Asks each primary for the page of its own slots, and puts them together.
    async fn scan_all(&self, prefix: &str, page: Listing, deadline: Instant) -> Result<Listing, NodeError> {
        let placement = self.0.ownership.placement_full();
        let ask = async |member: &NodeId| {
            let slots: SlotSet =
                Slot::all().filter(|slot| placement.ring.primary(*slot) == Some(member)).collect();
            if slots.is_empty() {
                return Ok(page.clone());
            }
            if member == self.id() {
                return self.list(prefix, &slots, page.clone()).await.map_err(NodeError::from);
            }
            let (first, keys_max) = (page.first(), page.keys_max().try_into().unwrap_or(u32::MAX));
            let request = Request::Keys { slots, prefix: prefix.into(), first, keys_max };
            let reply = self.call(member, &request, deadline).await?;
            busy(|| read(member, reply, page.clone()))
        };
        let mut whole = page.clone();
        for listed in join_all(placement.ring.members().iter().map(ask)).await {
            let listed = listed?;
            busy(|| whole.merge(&listed));
        }
        Ok(whole)
    }

    /// Fills a page from this node's own store with the keys of these slots.
    pub(crate) async fn list(
        &self,
        prefix: &str,
        slots: &SlotSet,
        mut page: Listing,
    ) -> Result<Listing, Refusal> {
        let check_may_answer = || {
            let (placement, now) = (self.0.ownership.placement(), self.uptime_ms());
            let may_answer = |slot| self.0.ownership.may_answer(&placement, slot, now);
            if self.is_admitted() && slots.iter().all(may_answer) { Ok(()) } else { Err(Refusal::NotSynced) }
        };
        // A link runs each request until its first wait. This yield keeps the scan from delaying the next requests.
        tokio::task::yield_now().await;
        check_may_answer()?;
        let members = self.ring().members().len();
        let (started, mut at, mut read) = (Instant::now(), Some(page.first()), 0);
        let mut read_on = |began: Instant| {
            while let Some(position) = at
                && page.end().is_none()
                && began.elapsed() < TURN
            {
                let (keys, next) = self.0.local.store.keys_at(position, prefix, self.uptime_ms());
                let wanted =
                    keys.iter().map(|key| (Slot::of(key), key)).filter(|(slot, _)| slots.contains(*slot));
                wanted.for_each(|(slot, key)| page.add(slot, key));
                (at, read) = (next, read + 1);
                // The others find about as many keys each time. What does not fit the page would be read again for the next one.
                let is_full = page.keys().count() * members * (read + 1) > page.keys_max() * read;
                if let Some(next) = next.filter(|_| is_full || started.elapsed() > READING) {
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
        // Another node may have answered for a slot meanwhile.
        check_may_answer()?;
        Ok(page)
    }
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
        Reply::Refused(refusal) => return Err(refusal.into()),
        other => return Err(unexpected(member, &other)),
    };
    for length in lengths {
        let key = Key::from_bytes(&text.split_to(text.len().min(length.into())));
        let key = key.map_err(|error| NodeError::DecodeFailed(format!("{member}: {error}")))?;
        page.add(key.slot(), key.as_str().as_bytes());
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
        assert!(read(&member, reply(&[0xff], vec![1]), empty()).is_err());
    }
}
