//! Flushes: one version below which all keys of a scope are gone, at all members.
//!
//! A flush takes two rounds. In the first, each member stops deciding conditions and edits in the scope, and names the greatest
//! version that it has had. The second brings a version above all of those. Without the stop, an increment or a new time to live
//! could carry an old value above that version. A node that is no member now gets the flush with its first lease; see
//! `leases::lease`. Invariant: a flush is acknowledged only if all members of one complete placement have done both rounds, so no
//! other node can decide an edit or answer a read alone.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::route::Pauses;
use crate::model::{Basis, Fingerprint, Flush, Flushes, Key, NodeId, Scope, UptimeMs, Version, is_planted};
use crate::node::message::{Reply, Request};
use crate::node::{Node, NodeError};

/// How long a round waits for a member.
const ROUND: Duration = Duration::from_millis(400);
/// How long a member decides nothing in the scope if the second round does not come. Both rounds end within this time.
const HELD_MS: u64 = 1000;

/// One round of a flush.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FlushRound {
    /// Tells the flush from others that are under way.
    id: Version,
    /// A round without scopes ends the stop of a flush that is given up.
    scopes: Vec<Scope>,
    /// The version of the flush. The first round has none.
    version: Option<Version>,
}

/// The flushes between their two rounds, each with the time at which it is given up.
#[derive(Debug, Default)]
pub(crate) struct Holds(Mutex<Vec<(FlushRound, UptimeMs)>>);

impl Holds {
    fn scopes(&self, now: UptimeMs) -> BTreeSet<Scope> {
        let holds = self.0.lock();
        holds.iter().filter(|(_, until)| now < *until).flat_map(|(round, _)| round.scopes.clone()).collect()
    }

    /// Whether nothing may be decided about the key now.
    pub(crate) fn cover(&self, key: &Key, now: UptimeMs) -> bool {
        let holds = self.0.lock();
        let running = holds.iter().filter(|(_, until)| now < *until);
        running.flat_map(|(round, _)| &round.scopes).any(|scope| scope.covers(key.as_bytes()))
    }
}

impl Node {
    /// Removes all keys of these scopes that were written before, at all nodes. The time does not depend on the number of keys.
    ///
    /// # Errors
    /// [`NodeError::Joining`], [`NodeError::TooLarge`], [`NodeError::TooManyFlushes`] and [`NodeError::Undecided`] if nothing was
    /// done, and [`NodeError::ForwardFailed`] if some nodes may have the flush. It then reaches all of them.
    pub async fn flush(&self, scopes: Vec<Scope>) -> Result<(), NodeError> {
        let deadline = self.deadline();
        self.check_admitted(deadline).await?;
        self.check_room(&scopes)?;
        let (mut pauses, mut may_be_done) = (Pauses::until(deadline), false);
        loop {
            if !may_be_done {
                self.check_quorum(&self.ring())?;
            }
            let (began, id) = (self.uptime_ms(), self.stamp(1));
            let hold = FlushRound { id, scopes: scopes.clone(), version: None };
            let newest = self.ask_all(hold.clone(), deadline).await;
            // All flushes that have come as far are among this node's holds by now.
            let room = self.check_room(&scopes);
            if let (Some(newest), Ok(())) = (newest, &room) {
                let commit = FlushRound { version: Some(self.stamp_after(newest)), ..hold };
                may_be_done = true;
                if self.ask_all(commit, deadline).await.is_some() && self.uptime_ms() < began + HELD_MS {
                    return Ok(());
                }
            } else {
                // Edits need not wait for a flush that does not come.
                self.ask_all(FlushRound { scopes: Vec::new(), ..hold }, deadline).await;
            }
            if room.is_err() || !pauses.next().await {
                let undecided = || NodeError::Undecided("not all members answer; nothing was flushed".into());
                return Err(if may_be_done {
                    NodeError::ForwardFailed(
                        "the flush may have been done; not all members confirmed it".into(),
                    )
                } else {
                    room.err().unwrap_or_else(undecided)
                });
            }
        }
    }

    /// Checks that the nodes can remember a flush of these scopes, and those that are under way.
    fn check_room(&self, scopes: &[Scope]) -> Result<(), NodeError> {
        let (bytes, most) =
            (scopes.iter().map(|scope| scope.prefix().len()).max(), Flushes::PREFIX_BYTES_MAX);
        if let Some(bytes) = bytes.filter(|bytes| *bytes > most) {
            return Err(NodeError::TooLarge(format!(
                "the prefix has {bytes} bytes, at most {most} are accepted"
            )));
        }
        let mut all = self.0.local.holds.scopes(self.uptime_ms());
        all.extend(scopes.iter().cloned());
        let has_room = self.0.local.store.flushes().has_room_for(&Vec::from_iter(all));
        has_room.then_some(()).ok_or(NodeError::TooManyFlushes)
    }

    /// Has all nodes that may hold records do a round. Returns the greatest version that they have had, or none if a node that has
    /// not taken part may act alone.
    async fn ask_all(&self, round: FlushRound, deadline: Instant) -> Option<Version> {
        let placement = self.0.ownership.placement_full();
        let (ring, mut greatest) = (placement.ring.fingerprint(), round.id);
        let (request, deadline) = (Request::Flush(ring, round.clone()), deadline.min(Instant::now() + ROUND));
        let ask = async |member: &NodeId| {
            if member == self.id() {
                return Some(self.take_flush(ring, round.clone()));
            }
            self.call(member, &request, deadline).await.ok()
        };
        let members: BTreeSet<&NodeId> = placement.addresses.keys().chain([self.id()]).collect();
        let replies = join_all(members.iter().copied().map(ask)).await;
        for (member, reply) in members.into_iter().zip(replies) {
            match reply {
                Some(Reply::Flushed { newest, is_elsewhere })
                    if !is_elsewhere || !placement.is_member(member) =>
                {
                    greatest = greatest.max(newest.unwrap_or(greatest));
                }
                // A node outside a complete ring has no read leases.
                _ if !placement.is_member(member) || is_planted("flush-without-all") => {}
                _ => return None,
            }
        }
        (placement.is_complete() && self.check_quorum(&placement.ring).is_ok()).then_some(greatest)
    }

    /// Does a round of a flush whose coordinator goes by the ring `theirs`.
    pub(crate) fn take_flush(&self, theirs: Fingerprint, round: FlushRound) -> Reply {
        let (local, now) = (&self.0.local, self.uptime_ms());
        if let Some(version) = round.version {
            local.recent.note(version, Basis::Anything, now);
            let flush = |scope: &Scope| Flush::new(scope.clone(), version, now);
            self.learn_flushes(&round.scopes.iter().map(flush).collect::<Vec<_>>());
        }
        let mut holds = local.holds.0.lock();
        holds.retain(|(held, until)| held.id != round.id && now < *until);
        holds.extend((round.version.is_none() && !round.scopes.is_empty()).then_some((round, now + HELD_MS)));
        // A decision looks at the holds under the lock of its shard. So it has either stored its record by the next line, or will not.
        drop(holds);
        Reply::Flushed { newest: local.store.newest(), is_elsewhere: self.is_elsewhere(theirs) }
    }

    /// Takes flushes that this node may not have yet.
    pub(crate) fn learn_flushes(&self, flushes: &[Flush]) {
        let local = &self.0.local;
        local.store.flush(flushes, self.uptime_ms());
        if let Some(newest) = local.store.flushes().newest() {
            local.observe(newest.time(), self.wall());
        }
    }
}
