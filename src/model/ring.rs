//! The ring: for each slot, the nodes that own it, in order.
//!
//! A ring does not know which nodes are alive or where records are. It is built from a set of members and then only read.
//! Invariant: it is a pure function of that set and the number of copies, so nodes that know the same members
//! agree on every slot, whatever order they learned them in.
//!
//! Every (slot, node) pair has a score (rendezvous hashing; Thaler and Ravishankar 1998), and no node may
//! hold more than 1.05 of the mean. That makes it a stable matching (Gale and Shapley 1962): each slot
//! proposes to the nodes in the order of its scores, a full node keeps its best-scoring slots, and the refused
//! slots propose on. Both sides rank by the same score, so there is exactly one result. The second copies are a
//! second matching without the nodes chosen in the first, and so on. A slot that every remaining node has
//! refused goes to the best-scoring of them in spite of the cap. So the owners of a slot are distinct, and there
//! are as many as possible. This happens to the later copies of a cluster with hardly more nodes than copies.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    fmt,
    num::NonZeroU8,
    str::FromStr,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{
    key::{NodeId, Slot},
    slots::SlotSet,
    splitmix,
};

const SLOTS: usize = Slot::COUNT as usize;

/// The owners of each slot.
#[derive(Clone, Debug)]
pub struct Ring {
    /// Sorted and distinct.
    members: Box<[NodeId]>,
    copies: NonZeroU8,
    /// Owners of each slot as indices into `members`, `width` to a slot, primary first.
    owners: Box<[u16]>,
    width: usize,
    fingerprint: Fingerprint,
}

impl Ring {
    /// Computes the ring. That takes some milliseconds for 100 members, so no request should wait for it. Duplicates
    /// are ignored. Without members the ring has no owners. (Members past the 65535th are left out: an index has
    /// 16 bits.)
    ///
    /// ```
    /// use shoal_model::{NodeId, Ring, Slot};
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
        // Only neighbours share slots, so a small simulated cluster has members that are no co-owners, as a large one has.
        if crate::is_planted("few-co-owners") {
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

    /// How many owners a slot has where there are enough members.
    pub fn copies(&self) -> NonZeroU8 {
        self.copies
    }

    /// The owners of a slot, all distinct, primary first: `copies` of them, or all members if those are
    /// fewer.
    pub fn owners(&self, slot: Slot) -> impl ExactSizeIterator<Item = &NodeId> + '_ {
        self.owner_places(slot).iter().map(|member| &self.members[usize::from(*member)])
    }

    /// The first owner, which orders the writes; none without members.
    pub fn primary(&self, slot: Slot) -> Option<&NodeId> {
        self.owners(slot).next()
    }

    /// Whether that node is among the owners.
    pub fn owns(&self, node: &NodeId, slot: Slot) -> bool {
        self.owners(slot).any(|owner| owner == node)
    }

    /// Whether that node is a member.
    pub fn has_member(&self, node: &NodeId) -> bool {
        self.members.binary_search(node).is_ok()
    }

    /// The slots that have that node among their owners.
    pub fn slots_owned(&self, node: &NodeId) -> SlotSet {
        let Ok(member) = self.members.binary_search(node) else { return SlotSet::empty() };
        Slot::all().filter(|slot| self.owner_places(*slot).contains(&(member as u16))).collect()
    }

    /// The slots that each member is an owner of.
    pub fn shares(&self) -> BTreeMap<&NodeId, SlotSet> {
        let mut shares = vec![SlotSet::empty(); self.members.len()];
        for slot in Slot::all() {
            self.owner_places(slot).iter().for_each(|member| shares[usize::from(*member)].insert(slot));
        }
        self.members.iter().zip(shares).collect()
    }

    /// For how many slots that node is the primary.
    pub fn slots_of(&self, node: &NodeId) -> usize {
        let Ok(member) = self.members.binary_search(node) else { return 0 };
        self.owners.iter().step_by(self.width).filter(|primary| usize::from(**primary) == member).count()
    }

    /// The fingerprints of two nodes are equal exactly when their rings are.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// The owners of a slot as places in [`Ring::members`], primary first.
    pub fn owner_places(&self, slot: Slot) -> &[u16] {
        &self.owners[slot.index() * self.width..][..self.width]
    }
}

/// Everything besides the members that determines a ring. Nodes that differ in it can never agree on one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingSettings {
    copies: NonZeroU8,
    algorithm: u8,
}

impl RingSettings {
    /// Increment this when [`Ring::build`] or the fingerprint gives another result for the same input.
    const ALGORITHM: u8 = 1;

    /// The settings of a node of this release.
    pub const fn new(copies: NonZeroU8) -> RingSettings {
        RingSettings { copies, algorithm: Self::ALGORITHM }
    }
}

/// Two replicas, as a node has without `--copies`.
impl Default for RingSettings {
    fn default() -> RingSettings {
        RingSettings::new(NonZeroU8::MIN.saturating_add(1))
    }
}

/// Names each setting as an operator knows it. Links compare these texts.
impl fmt::Display for RingSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--copies {} and ring algorithm {}", self.copies, self.algorithm)
    }
}

/// 64 bits that stand for a whole ring: a hash of the sorted members and the number of copies.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint(u64);

impl Fingerprint {
    fn of(members: &[NodeId], copies: NonZeroU8) -> Fingerprint {
        let seed = u64::from(copies.get());
        Fingerprint(
            members.iter().fold(seed, |state, member| splitmix::hash(state, member.as_str().as_bytes())),
        )
    }

    /// The number itself, for other hashes to begin with.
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

/// Text formats get hex digits, nodes send each other the number itself: it goes with every forwarded request.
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

/// A text that is no fingerprint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a fingerprint is 16 lower-case hex digits")]
pub struct FingerprintError;

/// How strongly a slot and a node want each other: 48 bits of the mix, and below them the complement of the
/// node's index, which makes the scores of a slot distinct and says whose a score is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Score(u64);

impl Score {
    /// Below every score, because no node has the index 65535.
    const NONE: Score = Score(0);

    fn new(mixed: u64, node: u16) -> Score {
        Score((mixed | 0xffff) ^ u64::from(node))
    }

    fn node(self) -> u16 {
        !(self.0 as u16)
    }
}

/// How many of its best nodes a slot remembers. The few slots that propose further look through all nodes;
/// eight cost 1.5 times as long to build at 100 nodes with 3 copies.
const REMEMBERED: usize = 4;

/// The ring while it is computed.
struct Matching {
    seeds: Vec<u64>,
    /// The best scores of each slot.
    best: Vec<[Score; REMEMBERED]>,
    owners: Vec<u16>,
    width: usize,
    cap: usize,
}

impl Matching {
    fn new(members: &[NodeId], width: usize) -> Matching {
        let seeds: Vec<u64> = members.iter().map(NodeId::hash64).collect();
        let best = Slot::all().map(|slot| best_of(&seeds, slot)).collect();
        let nodes = members.len().max(1);
        // 1.05 of the mean in whole slots, but never so few that not all slots fit.
        let cap = SLOTS.div_ceil(nodes).max(SLOTS * 105 / (nodes * 100));
        Matching { seeds, best, owners: vec![0; SLOTS * width], width, cap }
    }

    /// Matches every slot with its owner of that rank, given those of the lower ranks.
    fn fill(&mut self, rank: usize) {
        let mut held: Vec<BinaryHeap<Reverse<(Score, Slot)>>> = vec![BinaryHeap::new(); self.seeds.len()];
        // The last node each slot has proposed to.
        let mut asked: Vec<Option<Score>> = vec![None; SLOTS];
        for start in Slot::all() {
            let mut next = Some(start);
            while let Some(slot) = next {
                let Some(score) = self.next_choice(slot, rank, asked[slot.index()]) else {
                    self.owners[slot.index() * self.width + rank] = self.favourite(slot, rank);
                    break;
                };
                asked[slot.index()] = Some(score);
                let node = score.node();
                let keeps = &mut held[usize::from(node)];
                keeps.push(Reverse((score, slot)));
                self.owners[slot.index() * self.width + rank] = node;
                // The refused slot proposes on; that may be the slot that has just proposed.
                next = (keeps.len() > self.cap).then(|| keeps.pop()).flatten().map(|Reverse((_, slot))| slot);
            }
        }
    }

    /// The best-scoring node below `after` that is not yet an owner.
    fn next_choice(&self, slot: Slot, rank: usize, after: Option<Score>) -> Option<Score> {
        let taken = &self.owners[slot.index() * self.width..][..rank];
        let open = |score: &Score| after.is_none_or(|after| *score < after) && !taken.contains(&score.node());
        let mut best = self.best[slot.index()].iter().copied().filter(|score| *score != Score::NONE);
        best.find(open).or_else(|| scores(&self.seeds, slot).filter(open).max())
    }

    /// The owner of a slot that all nodes have refused.
    fn favourite(&self, slot: Slot, rank: usize) -> u16 {
        self.next_choice(slot, rank, None).map_or(0, Score::node)
    }
}

/// The best scores of a slot, best first; [`Score::NONE`] where there are fewer nodes.
fn best_of(seeds: &[u64], slot: Slot) -> [Score; REMEMBERED] {
    let mut best = [Score::NONE; REMEMBERED];
    for score in scores(seeds, slot) {
        if score <= best[REMEMBERED - 1] {
            continue;
        }
        let mut at = REMEMBERED - 1;
        while at > 0 && score > best[at - 1] {
            best[at] = best[at - 1];
            at -= 1;
        }
        best[at] = score;
    }
    best
}

fn scores(seeds: &[u64], slot: Slot) -> impl Iterator<Item = Score> + '_ {
    // A multiple of an odd number spreads the slot's few bits over the word before the nodes' are mixed in.
    let slot = (slot.index() as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    seeds.iter().zip(0..).map(move |(seed, node)| Score::new(splitmix::mix(seed ^ slot), node))
}

#[cfg(test)]
mod tests;
