//! Copies the writes of an owner to the other owners, and decides which of them may be acknowledged.
//!
//! If an owner does not acknowledge its copy, the slot is marked as out of sync for that owner. The write is then acknowledged as
//! degraded, once that owner cannot answer alone any more. Sync sends its copies from here, too. Invariants: each write leaves here
//! with its copies or with its marks, whatever happens to the request; a copy is kept under the version that it was stamped with, and
//! never over a newer one.

use std::time::Duration;

use futures_util::future::join_all;
use smallvec::{SmallVec, smallvec};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, warn};

use crate::link::{BATCH_BYTES_MAX, LinkError, Room, Weight, cut};
use crate::model::{Basis, Fingerprint, Key, Leases, NodeId, Record, Slot, UptimeMs, Version, is_planted};
use crate::node::Node;
use crate::node::error::unexpected;
use crate::node::leases::placement::Placement;
use crate::node::message::{Item, Refusal, Reply, Request};

/// A write that this node has stored and has to copy to others.
pub(crate) struct Written<'a> {
    /// The index of its operation.
    pub(crate) index: usize,
    pub(crate) key: &'a Key,
    pub(crate) record: Record,
    /// Whether some owners lack the write.
    pub(crate) degraded: bool,
    /// Whether a member that may still answer for the key lacks the write.
    missed: bool,
    /// The basis of the decision, if the write has a condition.
    pub(crate) judged: Option<Judged>,
}

/// The basis on which a condition was decided.
#[derive(Clone, Copy)]
pub(crate) struct Judged {
    pub(crate) at: UptimeMs,
    /// The version that the key had then, if it had one.
    pub(crate) on: Option<Version>,
}

impl Node {
    /// Copies the writes to all other owners. Returns the indexes of those that must not be acknowledged, with the reasons.
    pub(crate) async fn replicate(
        &self,
        placement: &Placement,
        written: &mut [Written<'_>],
        deadline: Instant,
    ) -> Vec<(usize, Refusal)> {
        let targets = targets(placement, &self.0.id, written);
        if targets.is_empty() {
            return Vec::new();
        }
        let mut unacknowledged: SmallVec<[Unacknowledged<'_>; 1]> = targets
            .iter()
            .map(|(member, indexes)| {
                let slots = indexes.iter().map(|&index| written[index].key.slot());
                Unacknowledged { node: self, member, slots: slots.collect() }
            })
            .collect();
        let patience = deadline.saturating_duration_since(Instant::now()) / 2;
        let copy = async |(member, indexes): &Target| {
            let records = indexes.iter().map(|&index| {
                let Written { key, record, judged, .. } = &written[index];
                let basis = judged.map_or(Basis::Anything, |judged| Basis::decided_on(judged.on));
                ((*key).clone(), record.clone(), Some(basis))
            });
            self.copy_to(member, placement.ring.fingerprint(), records, Instant::now() + patience).await
        };
        let copied: SmallVec<[Copied; 1]> = match &targets[..] {
            // Most writes go to one other owner, and need no list of futures.
            [only] => smallvec![copy(only).await],
            several => join_all(several.iter().map(copy)).await.into(),
        };
        let (mut failed, mut free_at) = (Vec::new(), UptimeMs::default());
        for ((unacknowledged, copied), (member, indexes)) in
            unacknowledged.iter_mut().zip(copied).zip(&targets)
        {
            match copied {
                Copied::Held { is_elsewhere, met } => {
                    unacknowledged.slots.clear();
                    for (place, &index) in indexes.iter().enumerate() {
                        let one = &written[index];
                        let is_elsewhere = is_elsewhere && placement.ring.owns(member, one.key.slot());
                        let other = met.iter().find(|(at, _)| *at == place as u32).map(|(_, other)| *other);
                        if self.is_lost(placement, one, is_elsewhere, other) {
                            failed.push((one.index, one.unconfirmed()));
                        }
                    }
                }
                // This includes a member whose port refuses connections, since its process may be alive. The wait for its
                // lease happens only once.
                Copied::Rejected(_) | Copied::Late | Copied::Failed => {
                    free_at = free_at.max(unacknowledged.mark());
                    for &index in indexes {
                        self.note_missed(placement, member, &mut written[index]);
                    }
                }
            }
        }
        // A conditional write is never acknowledged as degraded.
        let degraded = written.iter().filter(|written| written.degraded && written.judged.is_none()).count();
        if degraded > 0 {
            self.0.metrics.degraded_writes.inc_by(degraded as u64);
        }
        // This includes a member that does not own the slot in this ring: it may answer by the former one.
        if free_at > UptimeMs::default() && !is_planted("no-wait") {
            let free_at = self.instant_at(free_at);
            sleep_until(free_at.min(deadline)).await;
            let late = written.iter().filter(|one| free_at > deadline && one.missed);
            failed.extend(late.map(|one| (one.index, one.unconfirmed())));
        }
        failed
    }

    /// Notes that a member lacks a write.
    fn note_missed(&self, placement: &Placement, member: &NodeId, one: &mut Written<'_>) {
        one.missed = true;
        one.degraded |= placement.ring.owns(member, one.key.slot());
        // A record that was evicted before its slot was marked has left no tombstone. This call makes up for it.
        self.0.local.store.note_evicted(one.key, one.record.version(), self.uptime_ms());
    }

    /// Whether all owners have a conditional write, and no other node can have acted in this one's place since `judged`. The
    /// leases count under which it was copied, even if the ring has changed meanwhile; see [`Leases::is_bound_elsewhere`].
    pub(crate) fn is_held_by_all(&self, placement: &Placement, one: &Written<'_>, judged: Judged) -> bool {
        !one.degraded && self.rules_alone(placement, one.key.slot()) && self.woke_at() <= judged.at
    }

    /// Whether a write must not be acknowledged, according to the answer of an owner that took its copy. `met` is the version that
    /// the owner has named against it. The owner goes by another ring, or is bound by one, if it `is_elsewhere`.
    fn is_lost(
        &self,
        placement: &Placement,
        one: &Written<'_>,
        is_elsewhere: bool,
        met: Option<Version>,
    ) -> bool {
        if !is_elsewhere && met.is_none() {
            return false;
        }
        let evidence = Evidence {
            is_elsewhere,
            met,
            is_met_known: met.is_some_and(|met| self.0.local.holds_since(one.key, met, self.uptime_ms())),
            has_leases: match one.judged {
                Some(_) => self.rules_alone(placement, one.key.slot()),
                None => self.may_answer(placement, one.key.slot()),
            },
        };
        evidence.rules_out(one)
    }
}

/// What speaks against a write after an owner has taken its copy.
#[derive(Clone, Copy)]
struct Evidence {
    /// The owner goes by another ring, or another member may still rely on a lease that it gave under a former one.
    is_elsewhere: bool,
    /// The version that the owner has named against the write; see [`Reply::Copied`].
    met: Option<Version>,
    /// This node holds that version, or a newer one.
    is_met_known: bool,
    /// No other node can have acted in the slot: this one has the leases that the write takes.
    has_leases: bool,
}

impl Evidence {
    /// Whether the write must not be acknowledged. If this node still has its leases, a newer version was written here after this one, or
    /// at the same time. If not, other nodes may have acted in its place while it was stalled, and this write must not pass for the later
    /// one. An older version that was not in view when a condition was decided would be a lost update.
    fn rules_out(self, one: &Written<'_>) -> bool {
        let is_newer = self.met.is_some_and(|met| met > one.record.version());
        let is_unseen = one.judged.is_some_and(|judged| !is_newer && self.met > judged.on);
        // A newer version that this node does not know comes from a clock far ahead, and hides this write.
        let is_hidden = is_newer && !self.is_met_known;
        is_unseen || is_hidden || (self.is_elsewhere || is_newer) && !self.has_leases
    }
}

impl<'a> Written<'a> {
    pub(crate) fn new(index: usize, key: &'a Key, record: Record, judged: Option<Judged>) -> Written<'a> {
        Written { index, key, record, degraded: false, missed: false, judged }
    }

    /// The refusal of a write that this node has done, but that must not be acknowledged.
    fn unconfirmed(&self) -> Refusal {
        if self.judged.is_some() { Refusal::Unsure } else { Refusal::Unconfirmed }
    }
}

/// A member that must get copies, and the indexes of its writes.
pub(crate) type Target = (NodeId, SmallVec<[usize; 1]>);

/// The members that must get copies. These are the other owners and, after a ring change, the members that have not reported
/// under the new ring: they may still answer by the former one.
pub(crate) fn targets(placement: &Placement, me: &NodeId, written: &[Written<'_>]) -> SmallVec<[Target; 1]> {
    let mut targets: SmallVec<[Target; 1]> = SmallVec::new();
    let also_told = placement.without_report();
    for (index, one) in written.iter().enumerate() {
        let owners = placement.ring.owners(one.key.slot());
        let also = also_told.iter().filter(|member| !placement.ring.owns(member, one.key.slot()));
        for member in owners.chain(also).filter(|member| *member != me) {
            match targets.iter_mut().find(|(target, _)| target == member) {
                Some((_, indexes)) => indexes.push(index),
                None => targets.push((member.clone(), [index].into())),
            }
        }
    }
    targets
}

/// The slots that become out of sync for a member unless it acknowledges its copies. They do so even if the request is dropped half way.
struct Unacknowledged<'a> {
    node: &'a Node,
    member: &'a NodeId,
    slots: SmallVec<[Slot; 1]>,
}

impl Unacknowledged<'_> {
    /// Marks the slots as out of sync. Returns when the last lease of the member ends: from then on it cannot answer alone.
    fn mark(&mut self) -> UptimeMs {
        let slots = std::mem::take(&mut self.slots);
        let lease_end = self.node.update_sync(|state, placement| {
            // A member that lost the slot needs no copy. The ring change has marked the slot for its new owners.
            let owned = slots.into_iter().filter(|slot| placement.ring.owns(self.member, *slot));
            owned.for_each(|slot| state.out_of_sync.mark(slot, self.member));
            state.leases.end_of(self.member)
        });
        self.node.0.ownership.want_sync();
        lease_end
    }
}

impl Drop for Unacknowledged<'_> {
    fn drop(&mut self) {
        if !self.slots.is_empty() {
            self.mark();
        }
    }
}

/// The result of a request to keep copies.
pub(crate) enum Copied {
    /// The member has all the records, in this or a newer version. `met` has the versions that speak against a record, by its
    /// index, and `is_elsewhere` says whether it may go by another ring; see [`Reply::Copied`].
    Held { is_elsewhere: bool, met: Vec<(u32, Version)> },
    /// The member answers, but cannot keep some of the records.
    Rejected(String),
    /// The member answers, but was not done in time.
    Late,
    /// The member may be alive, without the copies.
    Failed,
}

/// The most that one request carries of the copies that a write waits for.
pub(crate) const ROOM: Room = Room { items: usize::MAX, value_bytes: BATCH_BYTES_MAX };
/// How long a member may take to answer a ping after its connection broke twice.
const SIGN_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Has a member keep records, for a write under `ring` that waits. A new write comes with its basis. Any result but [`Copied::Held`]
    /// means that the member may lack some of them.
    pub(crate) async fn copy_to(
        &self,
        member: &NodeId,
        ring: Fingerprint,
        items: impl Iterator<Item = Item>,
        deadline: Instant,
    ) -> Copied {
        let (mut is_elsewhere, mut all_met, mut sent) = (false, Vec::new(), 0);
        for batch in cut(items, ROOM, Weight::of) {
            let count = batch.len() as u32;
            match self.copy_batch(member, Some(ring), batch, deadline).await {
                Copied::Held { is_elsewhere: now_elsewhere, met } => {
                    is_elsewhere |= now_elsewhere;
                    all_met.extend(met.into_iter().map(|(index, version)| (sent + index, version)));
                    sent += count;
                }
                failed => return failed,
            }
        }
        Copied::Held { is_elsewhere, met: all_met }
    }

    /// Has a member keep records that fit one frame. If a write waits for the copies, `ring` is this node's ring.
    pub(crate) async fn copy_batch(
        &self,
        member: &NodeId,
        ring: Option<Fingerprint>,
        batch: Vec<Item>,
        deadline: Instant,
    ) -> Copied {
        let request = Request::Copy(ring, batch);
        let mut reply = self.call(member, &request, deadline).await;
        if matches!(reply, Err(LinkError::Broken(_))) {
            // Either the process has ended, or only the connection broke: a second try tells. Copies may arrive twice.
            reply = self.call(member, &request, deadline).await;
        }
        match reply {
            Err(LinkError::Refused(_)) if is_planted("refused-is-gone") => {
                Copied::Held { is_elsewhere: false, met: Vec::new() }
            }
            Ok(Reply::Copied { is_elsewhere, met }) => Copied::Held { is_elsewhere, met },
            Ok(Reply::Refused(refusal @ (Refusal::Invalid(_) | Refusal::TooLarge(_)))) => {
                Copied::Rejected(refusal.to_string())
            }
            Err(LinkError::TooLong) => Copied::Rejected(LinkError::TooLong.to_string()),
            Err(error @ LinkError::Broken(_)) if self.answers(member, deadline).await => {
                Copied::Rejected(format!("{error} twice, and not otherwise"))
            }
            Ok(Reply::Refused(Refusal::Overloaded)) | Err(LinkError::Late(_) | LinkError::Overloaded(_)) => {
                Copied::Late
            }
            Ok(other) => {
                if self.0.complaints.is_due("copy") {
                    warn!(%member, error = %unexpected(member, &other), "a copy was refused; more like it are not logged for a minute");
                }
                Copied::Failed
            }
            Err(error) => {
                debug!(%member, %error, "a copy was not written");
                Copied::Failed
            }
        }
    }

    /// Whether the member still answers a ping, whatever became of an earlier request.
    async fn answers(&self, member: &NodeId, deadline: Instant) -> bool {
        let deadline = deadline.min(Instant::now() + SIGN_TIMEOUT);
        let ping = Request::Ping;
        matches!(self.call(member, &ping, deadline).await, Ok(Reply::Pong { .. }))
    }

    /// Keeps the records that [`Node::copy_to`] sent.
    ///
    /// `theirs` is the ring of a writing owner that waits for the reply. If this node has another ring, the writer may not know
    /// the owners by that ring, which may answer clients already. So this node marks the slots out of sync for those owners
    /// before the writer can acknowledge the write.
    pub(crate) fn keep_copies(&self, theirs: Option<Fingerprint>, items: Vec<Item>) -> Reply {
        let mut met = Vec::new();
        for (index, (key, record, basis)) in items.into_iter().enumerate() {
            let (version, now) = (record.version(), self.uptime_ms());
            self.0.local.observe(version.time(), self.wall());
            if is_planted("no-versions")
                && let Some(held) = self.0.local.store.peek(&key, now)
            {
                self.0.local.store.remove_version(&key, held.version());
            }
            met.extend(self.0.local.keep(&key, record, basis, now).map(|other| (index as u32, other)));
            let placement = self.0.ownership.placement();
            let is_foreign = theirs.is_some_and(|theirs| theirs != placement.ring.fingerprint());
            if is_foreign || !placement.owns(key.slot()) {
                self.pass_on(key.slot());
            }
        }
        Reply::Copied { is_elsewhere: theirs.is_some_and(|theirs| self.is_elsewhere(theirs)), met }
    }

    /// Whether this node goes by another ring than `theirs`, or a lease that it granted under another one may still run.
    pub(crate) fn is_elsewhere(&self, theirs: Fingerprint) -> bool {
        let (placement, now) = (self.0.ownership.placement(), self.uptime_ms());
        // A lease under another ring was granted before this ring came into force, which was a moment after `since`. Every copy
        // gets here, so the cheap check is first.
        theirs != placement.ring.fingerprint()
            || now <= placement.since + 2 * Leases::LEASE_MS
                && self.0.ownership.is_bound_elsewhere(theirs, now)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::SocketAddr;
    use std::num::NonZeroU8;
    use std::sync::LazyLock;

    use super::*;
    use crate::model::{Clock, Key, Record, SlotSet, Tombstone, UnixMs};

    fn version(node: &str, at: u64) -> Version {
        Clock::new(&NodeId::parse(node).unwrap()).stamp(UnixMs(at))
    }

    /// A write that "a" has stamped at 100.
    fn written(judged: Option<Judged>) -> Written<'static> {
        static KEY: LazyLock<Key> = LazyLock::new(|| Key::parse("key").unwrap());
        let record = Record::Tombstone(Tombstone::of_delete(version("a", 100), UptimeMs(1000)));
        Written::new(0, &KEY, record, judged)
    }

    const NOTHING: Evidence =
        Evidence { is_elsewhere: false, met: None, is_met_known: true, has_leases: true };

    #[test]
    fn a_plain_write_gives_way_to_a_newer_one_only_if_this_node_may_have_stalled() {
        let newer = Evidence { met: Some(version("b", 200)), ..NOTHING };
        let is_lost = |evidence: Evidence| evidence.rules_out(&written(None));
        assert!(!is_lost(NOTHING) && !is_lost(newer), "both were written at the same time");
        assert!(is_lost(Evidence { has_leases: false, ..newer }));
        assert!(is_lost(Evidence { is_met_known: false, ..newer }), "a clock far ahead");
        assert!(!is_lost(Evidence { met: Some(version("b", 60)), has_leases: false, ..NOTHING }));
        assert!(is_lost(Evidence { is_elsewhere: true, has_leases: false, ..NOTHING }));
    }

    #[test]
    fn a_decision_is_lost_if_an_owner_had_another_version_than_the_one_in_its_view() {
        let judged = Judged { at: UptimeMs(5), on: Some(version("b", 50)) };
        let is_lost =
            |at| Evidence { met: Some(version("b", at)), ..NOTHING }.rules_out(&written(Some(judged)));
        assert!(!NOTHING.rules_out(&written(Some(judged))));
        assert!(!is_lost(50), "it was decided on that");
        assert!(is_lost(60), "an update would be lost");
        // Two writes of this node may arrive in the other order.
        assert!(!is_lost(200), "it was decided here, after this one");
        let newer = Evidence { met: Some(version("b", 200)), ..NOTHING };
        let is_lost = |evidence: Evidence| evidence.rules_out(&written(Some(judged)));
        assert!(is_lost(Evidence { is_met_known: false, ..newer }), "it was decided elsewhere");
        assert!(is_lost(Evidence { has_leases: false, ..newer }));
    }

    #[test]
    fn copies_go_to_the_other_owners_and_to_members_that_have_not_reported() {
        let [a, b, c] = ["a", "b", "c"].map(|name| NodeId::parse(name).unwrap());
        let members = [&a, &b, &c].map(|member| (member.clone(), SocketAddr::from(([127, 0, 0, 1], 1))));
        let copies = NonZeroU8::new(2).unwrap();
        let placement = Placement::new(&a, &members.into(), &BTreeMap::new(), copies, UptimeMs(0));
        let keys = (0..).map(|number| Key::parse(format!("key{number}").into_boxed_str()).unwrap());
        let is_of_a_and_b =
            |key: &Key| placement.ring.owns(&a, key.slot()) && placement.ring.owns(&b, key.slot());
        let key = keys.into_iter().find(is_of_a_and_b).unwrap();
        let record = Record::Tombstone(Tombstone::of_delete(Clock::new(&a).stamp(UnixMs(1)), UptimeMs(9)));
        let written = [Written::new(0, &key, record, None)];
        let told =
            || targets(&placement, &a, &written).into_iter().map(|(member, _)| member).collect::<Vec<_>>();
        assert_eq!(told(), [b.clone(), c.clone()], "c may still answer by a former ring");
        for member in [&b, &c] {
            placement.renew(member, SlotSet::empty(), 1000);
        }
        assert_eq!(told(), [b]);
    }
}
