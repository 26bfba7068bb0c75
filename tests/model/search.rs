//! A breadth-first search over all reachable states. It finds the shortest sequence of events that violates
//! an invariant.
//!
//! Only a 64-bit hash of each visited state is stored, so a hash collision causes a state to be skipped. With
//! 40 million states, the probability of a collision is below 1 in 10,000.

use std::collections::HashSet;
use std::collections::VecDeque;
use std::hash::{BuildHasherDefault, Hash, Hasher};

use crate::rules::{Event, Model};
use crate::world::World;

/// The result of a search.
pub(crate) struct SearchResult {
    pub(crate) states: usize,
    /// Whether the search visited every state.
    pub(crate) is_exhaustive: bool,
    /// A description of the violation and the events that lead to it.
    pub(crate) violation: Option<(String, Vec<Event>)>,
}

/// Visits the reachable states in breadth-first order. Stops at the first violation, or after `limit` states.
pub(crate) fn search(model: &Model, limit: usize) -> SearchResult {
    let first = model.initial_state();
    let mut seen: HashSet<u64, BuildHasherDefault<IdentityHasher>> = HashSet::default();
    let mut parents: Vec<(u32, Event)> = vec![(0, Event::Tick)];
    let mut queue = VecDeque::from([(0u32, first.clone())]);
    seen.insert(hash(&first));
    while let Some((at, world)) = queue.pop_front() {
        for (event, next) in model.next(&world) {
            if !seen.insert(hash(&next)) {
                continue;
            }
            parents.push((at, event));
            let current = parents.len() as u32 - 1;
            if let Some(description) = model.violation(&next) {
                return SearchResult {
                    states: seen.len(),
                    is_exhaustive: false,
                    violation: Some((description, path(&parents, current))),
                };
            }
            queue.push_back((current, next));
        }
        if seen.len() > limit {
            return SearchResult { states: seen.len(), is_exhaustive: false, violation: None };
        }
    }
    SearchResult { states: seen.len(), is_exhaustive: true, violation: None }
}

fn path(parents: &[(u32, Event)], mut current: u32) -> Vec<Event> {
    let mut path = Vec::new();
    while current != 0 {
        let (from, event) = parents[current as usize];
        path.push(event);
        current = from;
    }
    path.reverse();
    path
}

/// Hashes a state. Two operations of the same kind are interchangeable, so the hash ignores their order.
fn hash(world: &World) -> u64 {
    let mut hasher = MixHasher(0);
    if let [a, b] = &world.ops[..]
        && a.kind == b.kind
        && a > b
    {
        let mut swapped = world.clone();
        swapped.ops.reverse();
        swapped.hash(&mut hasher);
    } else {
        world.hash(&mut hasher);
    }
    hasher.finish()
}

/// A fast, non-cryptographic hasher for states, which consist of small integers.
struct MixHasher(u64);

impl Hasher for MixHasher {
    fn finish(&self) -> u64 {
        let hash = (self.0 ^ self.0 >> 32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        hash ^ hash >> 29
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    fn write_u8(&mut self, byte: u8) {
        self.write_u64(byte.into());
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(23) ^ word).wrapping_mul(0xF135_7AEA_2E62_A9C5);
        self.0 ^= self.0 >> 31;
    }

    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }

    fn write_isize(&mut self, word: isize) {
        self.write_u64(word as u64);
    }
}

/// An identity hasher for keys that are already hashes.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {}

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }
}
