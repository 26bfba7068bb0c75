//! The ring, which maps each slot to an ordered list of owners.
//!
//! A ring is immutable and holds no information about liveness or stored records. Invariant: a ring is a pure
//! function of the member set and the replication factor. Nodes with the same member set therefore agree on
//! the owners of every slot, regardless of the order in which they discovered the members.
//!
//! Owners are assigned in rounds: first the primary of every slot, then its second owner, and so on. Each
//! round is a stable matching (Gale and Shapley 1962):
//!
//! 1. Every (slot, node) pair has a score (rendezvous hashing; Thaler and Ravishankar 1998).
//! 2. Each slot tries the nodes in descending order of score, skipping the nodes that already own it.
//! 3. A node accepts at most 1.05 times the mean number of slots per round. A full node keeps its
//!    highest-scoring slots, and each rejected slot tries its next node.
//!
//! The result does not depend on the order in which slots are processed: slots and nodes rank each other by
//! the same score, so only one stable matching exists.
//!
//! If every node rejects a slot, the slot goes to the highest-scoring node that does not own it yet. This
//! happens in the last rounds if the cluster size is close to the replication factor.

#![forbid(unsafe_code)]

mod heartbeat;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fmt;
use std::num::NonZeroU8;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use shoal_types::{NodeId, Slot, SlotSet, splitmix};

pub use self::heartbeat::Heartbeat;

const SLOTS: usize = Slot::COUNT as usize;

/// The owners of each slot.
#[derive(Clone, Debug)]
pub struct Ring {
    /// The members, sorted and without duplicates.
    members: Box<[NodeId]>,
    copies: NonZeroU8,
    /// The owners of each slot, as indices into `members`. Each slot has `width` consecutive entries, primary
    /// first.
    owners: Box<[u16]>,
    width: usize,
    fingerprint: Fingerprint,
}

impl Ring {
    /// Builds the ring. This takes a few milliseconds for 100 members, so keep it off the request path.
    /// Duplicate members are ignored, and an empty ring has no owners. Only the first 65535 members are used,
    /// because indices are 16 bits wide.
    ///
    /// ```
    /// use shoal_ring::Ring;
    /// use shoal_types::{NodeId, Slot};
    /// use std::num::NonZeroU8;
    ///
    /// let copies = NonZeroU8::new(2).unwrap();
    /// let ring = |names: [&str; 3]| Ring::build(names.map(|name| NodeId::parse(name).unwrap()), copies);
    /// let (here, there) = (ring(["a", "b", "c"]), ring(["c", "a", "b"]));
    /// assert_eq!(here.fingerprint(), there.fingerprint());
    /// let slot = Slot::of(b"greeting");
    /// assert_eq!(here.primary(slot), there.primary(slot));
    /// assert_eq!(here.owners(slot).count(), 2);
    /// ```
    pub fn build(members: impl IntoIterator<Item = NodeId>, copies: NonZeroU8) -> Ring {
        let mut members: Vec<NodeId> = members.into_iter().collect();
        members.sort_unstable();
        members.dedup();
        members.truncate(usize::from(u16::MAX));

        let width = members.len().min(usize::from(copies.get()));
        let mut matching = Matching::new(&members, width);
        for rank in 0..width {
            matching.fill(rank);
        }
        let mut owners = matching.owners.into_boxed_slice();
        // For tests only: assign each slot to consecutive members. Some members of a small simulated cluster
        // then share no slots, which normally happens only in large clusters.
        if shoal_types::is_injected("few-co-owners") {
            for at in (0..owners.len()).filter(|at| at % width > 0) {
                owners[at] = (owners[at - 1] + 1) % members.len() as u16;
            }
        }
        let fingerprint = Fingerprint::of(&members, copies);
        Ring { members: members.into_boxed_slice(), copies, owners, width, fingerprint }
    }

    /// All members, sorted.
    pub fn members(&self) -> &[NodeId] {
        &self.members
    }

    /// Returns the replication factor, which is the number of owners per slot if the ring has enough members.
    pub fn copies(&self) -> NonZeroU8 {
        self.copies
    }

    /// Returns the distinct owners of a slot, primary first. A slot has `copies` owners, or fewer if the ring
    /// does not have that many members.
    pub fn owners(&self, slot: Slot) -> impl ExactSizeIterator<Item = &NodeId> + '_ {
        self.owner_indices(slot).iter().map(|member| &self.members[usize::from(*member)])
    }

    /// Returns the slot's primary, or `None` if the ring is empty. The primary is the first owner, and it
    /// orders the slot's writes.
    pub fn primary(&self, slot: Slot) -> Option<&NodeId> {
        self.owners(slot).next()
    }

    /// Returns whether `node` is an owner of `slot`.
    pub fn owns(&self, node: &NodeId, slot: Slot) -> bool {
        self.owners(slot).any(|owner| owner == node)
    }

    /// Returns whether `node` is a member of the ring.
    pub fn has_member(&self, node: &NodeId) -> bool {
        self.members.binary_search(node).is_ok()
    }

    /// Returns the slots that `node` owns.
    pub fn slots_owned(&self, node: &NodeId) -> SlotSet {
        let Ok(member) = self.members.binary_search(node) else { return SlotSet::empty() };
        Slot::all().filter(|slot| self.owner_indices(*slot).contains(&(member as u16))).collect()
    }

    /// Returns the slots owned by each member.
    pub fn slots_by_member(&self) -> BTreeMap<&NodeId, SlotSet> {
        let mut slots = vec![SlotSet::empty(); self.members.len()];
        for slot in Slot::all() {
            self.owner_indices(slot).iter().for_each(|member| slots[usize::from(*member)].insert(slot));
        }
        self.members.iter().zip(slots).collect()
    }

    /// Returns the number of slots for which `node` is the primary.
    pub fn primary_slot_count(&self, node: &NodeId) -> usize {
        let Ok(member) = self.members.binary_search(node) else { return 0 };
        self.owners.iter().step_by(self.width).filter(|primary| usize::from(**primary) == member).count()
    }

    /// Returns the ring's fingerprint. Nodes compare fingerprints to check that they use the same ring.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Returns the owners of a slot as indices into [`Ring::members`], primary first.
    pub fn owner_indices(&self, slot: Slot) -> &[u16] {
        &self.owners[slot.index() * self.width..][..self.width]
    }
}

/// The settings that determine how a ring is built from its members. Nodes with different settings can never
/// agree on a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingSettings {
    copies: NonZeroU8,
    algorithm: u8,
}

impl RingSettings {
    /// The version of the ring algorithm. Increment it whenever a code change makes [`Ring::build`] or the
    /// fingerprint produce a different result for the same input.
    const ALGORITHM: u8 = 1;

    /// Creates settings with the given replication factor and the current version of the ring algorithm.
    pub const fn new(copies: NonZeroU8) -> RingSettings {
        RingSettings { copies, algorithm: Self::ALGORITHM }
    }
}

/// Uses a replication factor of 2, the default for `--copies`.
impl Default for RingSettings {
    fn default() -> RingSettings {
        RingSettings::new(NonZeroU8::MIN.saturating_add(1))
    }
}

/// Formats the settings in human-readable form. This string is also part of the protocol: two nodes compare
/// it when they connect.
impl fmt::Display for RingSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--copies {} and ring algorithm {}", self.copies, self.algorithm)
    }
}

/// A 64-bit identifier for a ring: a hash of the sorted members and the replication factor.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint(u64);

impl Fingerprint {
    fn of(members: &[NodeId], copies: NonZeroU8) -> Fingerprint {
        let seed = u64::from(copies.get());
        Fingerprint(
            members.iter().fold(seed, |state, member| splitmix::hash(state, member.as_str().as_bytes())),
        )
    }

    /// Returns the raw bits, for seeding other hashes.
    pub fn to_bits(self) -> u64 {
        self.0
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Fingerprint {
    type Err = FingerprintError;

    fn from_str(text: &str) -> Result<Fingerprint, FingerprintError> {
        let bits = u64::from_str_radix(text, 16).map(Fingerprint).map_err(|_| FingerprintError)?;
        if bits.to_string() == text { Ok(bits) } else { Err(FingerprintError) }
    }
}

/// Serializes as hex in human-readable formats. Binary formats use the raw integer to save space, because
/// every forwarded request carries a fingerprint.
impl Serialize for Fingerprint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Fingerprint {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Fingerprint, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
        } else {
            u64::deserialize(deserializer).map(Fingerprint)
        }
    }
}

/// The error returned for an invalid fingerprint string.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid fingerprint: expected 16 lowercase hex digits")]
pub struct FingerprintError;

/// The rendezvous hashing score of a (slot, node) pair. The upper 48 bits are a hash. The lower 16 bits are
/// the bitwise complement of the node's index, and serve to break ties and to identify the node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Score(u64);

impl Score {
    /// A placeholder that is lower than any real score. A real score is never zero: node indices are below
    /// 65535, so their 16-bit complement is at least 1.
    const NONE: Score = Score(0);

    fn new(mixed: u64, node: u16) -> Score {
        Score((mixed | 0xffff) ^ u64::from(node))
    }

    fn node(self) -> u16 {
        !(self.0 as u16)
    }
}

/// The number of top scores cached per slot. In the rare case that a slot needs more, all of its scores are
/// recomputed. A larger cache is slower: with 100 nodes and 3 replicas, caching eight scores makes a ring
/// take 1.5 times as long to build.
const CACHED_SCORES: usize = 4;

/// The working state for building a ring.
struct Matching {
    seeds: Vec<u64>,
    /// For each slot, the scores of its best candidate nodes, in descending order.
    best: Vec<[Score; CACHED_SCORES]>,
    owners: Vec<u16>,
    width: usize,
    cap: usize,
}

impl Matching {
    fn new(members: &[NodeId], width: usize) -> Matching {
        let seeds: Vec<u64> = members.iter().map(NodeId::hash64).collect();
        let best = Slot::all().map(|slot| best_of(&seeds, slot)).collect();
        let nodes = members.len().max(1);
        // Cap each node's slot count at 1.05 times the mean. The cap must be at least the mean rounded up, so
        // that every slot can be assigned.
        let cap = SLOTS.div_ceil(nodes).max(SLOTS * 105 / (nodes * 100));
        Matching { seeds, best, owners: vec![0; SLOTS * width], width, cap }
    }

    /// Assigns one more owner to every slot, at position `rank` in the slot's owner list (0 is the primary).
    /// All lower ranks must already be assigned.
    fn fill(&mut self, rank: usize) {
        let mut held: Vec<BinaryHeap<Reverse<(Score, Slot)>>> = vec![BinaryHeap::new(); self.seeds.len()];
        // Gale-Shapley stable matching: each slot tries the nodes in descending order of score. For each
        // slot, `last_proposal` holds the score of the last node tried.
        let mut last_proposal: Vec<Option<Score>> = vec![None; SLOTS];
        for start in Slot::all() {
            let mut next = Some(start);
            while let Some(slot) = next {
                let Some(score) = self.next_choice(slot, rank, last_proposal[slot.index()]) else {
                    self.owners[slot.index() * self.width + rank] = self.fallback_owner(slot, rank);
                    break;
                };
                last_proposal[slot.index()] = Some(score);
                let node = score.node();
                let keeps = &mut held[usize::from(node)];
                keeps.push(Reverse((score, slot)));
                self.owners[slot.index() * self.width + rank] = node;
                // If the node now has too many slots, it gives up the lowest-scoring one, possibly the slot
                // just added. The next iteration finds another node for that slot.
                next = (keeps.len() > self.cap).then(|| keeps.pop()).flatten().map(|Reverse((_, slot))| slot);
            }
        }
    }

    /// Returns the score of the next candidate owner for `slot`. This is the highest score below `after`,
    /// ignoring nodes that already own the slot.
    fn next_choice(&self, slot: Slot, rank: usize, after: Option<Score>) -> Option<Score> {
        let taken = &self.owners[slot.index() * self.width..][..rank];
        let open = |score: &Score| after.is_none_or(|after| *score < after) && !taken.contains(&score.node());
        let mut best = self.best[slot.index()].iter().copied().filter(|score| *score != Score::NONE);
        best.find(open).or_else(|| scores(&self.seeds, slot).filter(open).max())
    }

    /// Chooses an owner for a slot that every eligible node has rejected as full. Returns the highest-scoring
    /// node that does not own the slot yet, even though that node will exceed `cap`.
    fn fallback_owner(&self, slot: Slot, rank: usize) -> u16 {
        self.next_choice(slot, rank, None).map_or(0, Score::node)
    }
}

/// Returns a slot's top scores in descending order, padded with [`Score::NONE`] if there are too few nodes.
fn best_of(seeds: &[u64], slot: Slot) -> [Score; CACHED_SCORES] {
    let mut best = [Score::NONE; CACHED_SCORES];
    for score in scores(seeds, slot) {
        if score <= best[CACHED_SCORES - 1] {
            continue;
        }
        let mut at = CACHED_SCORES - 1;
        while at > 0 && score > best[at - 1] {
            best[at] = best[at - 1];
            at -= 1;
        }
        best[at] = score;
    }
    best
}

fn scores(seeds: &[u64], slot: Slot) -> impl Iterator<Item = Score> + '_ {
    // A slot index is a small number, so multiply it by a large odd constant to spread it over all 64 bits.
    let slot = (slot.index() as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    seeds.iter().zip(0..).map(move |(seed, node)| Score::new(splitmix::mix(seed ^ slot), node))
}

#[cfg(test)]
mod tests;
