//! Assigns the owners of each slot.
//!
//! The slots are divided into blocks of [`BLOCK_SLOTS`]. Each block is a circle, on which every
//! node has one pseudorandom token. A slot prefers the nodes whose tokens are nearest (consistent
//! hashing; Karger et al. 1997). A node therefore gets about one run of neighboring slots per
//! block, which keeps `CLUSTER SLOTS` short.
//!
//! Owners are assigned in rounds: first the primary of every slot, then its second owner, and so
//! on. Each round is a stable matching (Gale and Shapley 1962): a slot tries the nodes in order of
//! distance, and a full node keeps its nearest slots. The limit on a node's slots thus shortens its
//! runs instead of splitting them (Hoffman, Holroyd and Peres 2006). Slots that every eligible node
//! rejects are matched again under weaker constraints; see [`assign`].
//!
//! Invariant: the result does not depend on the order in which slots are processed. Slots and nodes
//! rank each other by the same score, so only one stable matching exists.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use shoal_types::{NodeId, Slot, is_injected, splitmix};

use crate::SLOTS;

/// Larger blocks make the slot table shorter. They also make the nodes' natural shares less even,
/// so that more slots move when the members change.
const BLOCK_SLOTS: usize = 128;
/// The number of top scores cached per slot. If a slot needs more, all of its scores are
/// recomputed.
const CACHED_SCORES: usize = 4;

/// Returns `width` distinct owners for each slot, primary first, as indices into `members`. `zones`
/// has the zone number of each member, and `width` is at most the number of members.
///
/// In order of preference, a slot's next owner is:
///
/// 1. in a new zone, and has at most 1.05 times the mean number of slots;
/// 2. in a new zone, and has at most its share of primaries plus twice its share of the other
///    replicas;
/// 3. in any zone, and has at most 1.05 times the mean;
/// 4. any other node. This happens only if the cluster size is close to the replication factor.
///
/// Without the bound in 2, the first node to return to a zone could be given a replica of every
/// slot, and would evict entries that the other nodes have room for.
pub(crate) fn assign(members: &[NodeId], zones: &[u16], width: usize) -> Vec<u16> {
    let mut matching = Matching::new(members, width);
    let nodes: Vec<u16> = (0..members.len() as u16).collect();
    let has_zones = zones.iter().any(|zone| *zone != zones[0]) && !is_injected("zones-are-ignored");
    let zones = if has_zones { zones } else { &nodes };
    for rank in 0..width {
        let replicas = (rank + 1) * Slot::used();
        let balanced = replicas
            .div_ceil(nodes.len())
            .max(replicas * 105 / (nodes.len() * 100));
        let stretched = ((1 + 2 * rank) * Slot::used()).div_ceil(nodes.len());
        let mut slots = Slot::all().take(Slot::used()).collect();
        for (domains, slots_max) in [
            (zones, balanced),
            (zones, stretched),
            (&nodes, balanced),
            (&nodes, SLOTS),
        ] {
            slots = matching.fill(slots, rank, domains, slots_max);
        }
    }
    matching.owners
}

/// The working state for building a ring.
struct Matching {
    /// For each block, the position of each node's token. The circumference is 2^64.
    tokens: Vec<Vec<u64>>,
    /// For each slot, the scores of its nearest nodes, in descending order.
    best: Vec<[Score; CACHED_SCORES]>,
    /// The number of slots that each node has been given so far.
    loads: Vec<usize>,
    owners: Vec<u16>,
    width: usize,
}

impl Matching {
    fn new(members: &[NodeId], width: usize) -> Matching {
        let seeds: Vec<u64> = members.iter().map(NodeId::hash64).collect();
        let blocks = (1..=(SLOTS / BLOCK_SLOTS) as u64).map(splitmix::mix);
        let tokens: Vec<Vec<u64>> = blocks
            .map(|block| {
                seeds
                    .iter()
                    .map(|seed| splitmix::mix(seed ^ block))
                    .collect()
            })
            .collect();
        let best = Slot::all()
            .take(Slot::used())
            .map(|slot| best_of(scores(&tokens, slot)))
            .collect();
        Matching {
            tokens,
            best,
            loads: vec![0; members.len()],
            owners: vec![0; SLOTS * width],
            width,
        }
    }

    /// Assigns the owner at position `rank` (0 is the primary) to as many of `slots` as possible,
    /// and returns the others. No node exceeds `slots_max`, and no slot gets a node whose entry in
    /// `domains` it already has.
    fn fill(
        &mut self,
        slots: Vec<Slot>,
        rank: usize,
        domains: &[u16],
        slots_max: usize,
    ) -> Vec<Slot> {
        let (mut held, mut unmatched) = (vec![BinaryHeap::new(); self.loads.len()], Vec::new());
        for slot in slots {
            // A slot without an owner, and the score of the last node that rejected it.
            let mut pending = Some((slot, None));
            while let Some((slot, rejected)) = pending.take() {
                let Some(score) = self.next_choice(slot, rank, domains, rejected) else {
                    unmatched.push(slot);
                    break;
                };

                let node = usize::from(score.node());
                self.owners[slot.index() * self.width + rank] = score.node();
                held[node].push(Reverse((score, slot)));
                if self.loads[node] < slots_max {
                    self.loads[node] += 1;
                } else {
                    pending = held[node]
                        .pop()
                        .map(|Reverse((score, slot))| (slot, Some(score)));
                }
            }
        }
        unmatched
    }

    /// Returns the highest score below `after` among the nodes that are eligible for `slot`.
    fn next_choice(
        &self,
        slot: Slot,
        rank: usize,
        domains: &[u16],
        after: Option<Score>,
    ) -> Option<Score> {
        let owners = &self.owners[slot.index() * self.width..][..rank];
        let domain = |node: u16| domains[usize::from(node)];
        let is_eligible = |score: &Score| {
            after.is_none_or(|after| *score < after)
                && owners
                    .iter()
                    .all(|owner| domain(*owner) != domain(score.node()))
        };
        let mut best = self.best[slot.index()]
            .into_iter()
            .filter(|score| *score != Score::NONE);
        best.find(is_eligible)
            .or_else(|| scores(&self.tokens, slot).filter(is_eligible).max())
    }
}

/// How much a slot and a node prefer each other. The upper 48 bits grow as their distance shrinks.
/// The lower 16 bits are the bitwise complement of the node's index, and serve to break ties and to
/// identify the node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Score(u64);

impl Score {
    /// A placeholder that is lower than any real score.
    const NONE: Score = Score(0);

    fn new(distance: u64, node: u16) -> Score {
        Score((!distance | 0xffff) ^ u64::from(node))
    }

    fn node(self) -> u16 {
        !(self.0 as u16)
    }
}

fn scores(tokens: &[Vec<u64>], slot: Slot) -> impl Iterator<Item = Score> + '_ {
    // A simulation spreads its few slots over the blocks.
    let index = slot.index() * (SLOTS / Slot::used());
    let position = (index % BLOCK_SLOTS) as u64 * (u64::MAX / BLOCK_SLOTS as u64);
    let distance = move |token: &u64| token.wrapping_sub(position).cast_signed().unsigned_abs();
    tokens[index / BLOCK_SLOTS]
        .iter()
        .zip(0..)
        .map(move |(token, node)| Score::new(distance(token), node))
}

/// Returns the top scores in descending order, padded with [`Score::NONE`] if there are too few.
fn best_of(scores: impl Iterator<Item = Score>) -> [Score; CACHED_SCORES] {
    let mut best = [Score::NONE; CACHED_SCORES];
    for score in scores {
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
