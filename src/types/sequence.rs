//! A persistent sequence of byte strings, which every collection type is built on.
//!
//! It is a B+ tree with [`packed`] leaves, whose nodes count their elements (an order statistic
//! tree). A change copies only the path to its leaf (Driscoll et al., "Making Data Structures
//! Persistent", 1989), so a clone is a free snapshot. Nodes are merged only where they fit in one,
//! so the height follows the largest size so far.
//!
//! Invariant: all leaves have the same depth, only the root can be empty, and a leaf that exceeds
//! [`Sequence::LEAF_BYTES_MAX`] has one element.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::{allocated, packed};

const CHILDREN_MAX: usize = 16;
/// The reference counts of an `Arc`.
const COUNTS_BYTES: usize = 2 * size_of::<usize>();
/// The allocation of a root that is shared in an `Arc`.
const ROOT_BYTES: usize = allocated(COUNTS_BYTES + size_of::<Sequence>());

/// A list of byte strings with access, search, insertion and removal in O(log n), and cloning in
/// O(1).
#[derive(Clone, Debug)]
pub struct Sequence {
    node: Node,
    len: usize,
    packed_bytes: usize,
    /// What this node and all below it have allocated.
    heap_bytes: usize,
}

#[derive(Clone, Debug)]
enum Node {
    Leaf(Bytes),
    Branch(Arc<Vec<Sequence>>),
}

/// Neighboring nodes of the same height.
type Siblings = SmallVec<Sequence, 2>;

impl Sequence {
    /// The size up to which a sequence is a single buffer.
    pub const LEAF_BYTES_MAX: usize = 2048;

    /// Creates a sequence from a packed list, without any malformed tail. A large list is copied.
    pub fn new(packed: &Bytes) -> Sequence {
        match measure(packed, Sequence::LEAF_BYTES_MAX) {
            (len, bytes @ ..=Sequence::LEAF_BYTES_MAX) if bytes == packed.len() => {
                leaf(packed.clone(), len)
            }
            _ => root(leaves(packed)),
        }
    }

    /// The number of elements.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The length of [`Sequence::to_packed`].
    pub fn packed_bytes(&self) -> usize {
        self.packed_bytes
    }

    /// The memory that the nodes have allocated, in bytes.
    pub fn memory_bytes(&self) -> usize {
        ROOT_BYTES + self.heap_bytes
    }

    /// Returns the [`Sequence::memory_bytes`] of a packed list without building its sequence.
    pub fn memory_bytes_of(packed: &[u8]) -> usize {
        let mut bytes = ROOT_BYTES;
        let mut nodes = 0;
        for (leaf, _) in leaf_contents(packed) {
            bytes += leaf_bytes(leaf.len());
            nodes += 1;
        }

        while nodes > 1 {
            let children = children_per_branch(nodes);
            let firsts = (0..nodes).step_by(children);
            let sizes = firsts.map(|first| branch_bytes(children.min(nodes - first)));
            bytes += sizes.sum::<usize>();
            nodes = nodes.div_ceil(children);
        }
        bytes
    }

    /// Frees the root, and appends its children to `parts`, so that a large tree can be freed in
    /// steps. Returns the bytes that this has freed, which is none for a root that is shared.
    pub fn dismantle(self, parts: &mut Vec<Sequence>) -> usize {
        match self.node {
            Node::Leaf(packed) if packed.is_unique() => self.heap_bytes,
            Node::Leaf(_) => 0,
            Node::Branch(children) => Arc::into_inner(children).map_or(0, |mut children| {
                let bytes = branch_bytes(children.len());
                parts.append(&mut children);
                bytes
            }),
        }
    }

    /// Returns all elements as one packed list.
    pub fn to_packed(&self) -> Bytes {
        match &self.node {
            Node::Leaf(packed) => packed.clone(),
            Node::Branch(_) => self
                .chunks()
                .map(|chunk| &chunk[..])
                .collect::<Vec<_>>()
                .concat()
                .into(),
        }
    }

    /// Returns the parts of [`Sequence::to_packed`] without copying them.
    pub fn chunks(&self) -> impl Iterator<Item = &Bytes> {
        self.leaves_from(0).map(|(_, packed)| packed)
    }

    /// Returns the element at `index`.
    pub fn get(&self, index: usize) -> Option<&[u8]> {
        self.leaf_at(index)
            .and_then(|(range, leaf)| packed::iter(leaf).nth(index - range.start))
    }

    /// Iterates over the elements in `range` that exist.
    pub fn iter(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let leaves = self.leaves_from(range.start);
        leaves
            .flat_map(move |(own, leaf)| {
                packed::iter(leaf).skip(range.start.saturating_sub(own.start))
            })
            .take(range.end.saturating_sub(range.start))
    }

    /// Like [`Sequence::iter`], in reverse.
    pub fn iter_back(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let (end, before) = (range.end.min(self.len), |end: usize| {
            self.leaf_at(end.checked_sub(1)?)
        });
        std::iter::successors(before(end), move |(own, _)| before(own.start))
            .flat_map(move |(own, leaf)| {
                Vec::from_iter(packed::iter(leaf).take(end - own.start))
                    .into_iter()
                    .rev()
            })
            .take(end.saturating_sub(range.start))
    }

    /// Returns the first index in `range` whose element is not `is_before`, or the end of `range`.
    /// As for [`slice::partition_point`], the elements in `range` must be partitioned.
    pub fn partition_point(&self, range: Range<usize>, is_before: impl Fn(&[u8]) -> bool) -> usize {
        let is_before =
            |index, element| index < range.start || index < range.end && is_before(element);
        let (mut tree, mut start) = (self, 0);
        while let Node::Branch(children) = &tree.node {
            let placed: SmallVec<_, CHILDREN_MAX> = with_starts(children, start).collect();
            let after = placed.partition_point(|(start, child)| {
                is_before(*start, child.get(0).unwrap_or_default())
            });
            (start, tree) = placed[after.saturating_sub(1)];
        }
        let elements = (start..).zip(tree.iter(0..tree.len));
        start
            + elements
                .take_while(|(index, element)| is_before(*index, element))
                .count()
    }

    /// Replaces the elements in `range`, which is cut off at the end of the sequence, with a packed
    /// list.
    pub fn splice(&mut self, range: Range<usize>, inserted: &[u8]) {
        let range = range.start.min(self.len)..range.end.max(range.start).min(self.len);
        *self = root(std::mem::take(self).spliced(range, inserted));
    }

    /// Moves the nodes to new allocations, one at a time. `copy` must return a leaf with the same
    /// contents. Branches that are shared with a snapshot are skipped, because copying them would
    /// free nothing.
    pub fn reallocate(&mut self, copy: &impl Fn(&Bytes) -> Bytes) {
        match &mut self.node {
            Node::Leaf(packed) => *packed = copy(packed),
            Node::Branch(children) => {
                let Some(old) = Arc::get_mut(children) else {
                    return;
                };
                let mut new = Vec::with_capacity(old.len());
                new.append(old);
                for child in &mut new {
                    child.reallocate(copy);
                }
                *children = Arc::new(new);
            }
        }
    }

    fn spliced(self, range: Range<usize>, inserted: &[u8]) -> Siblings {
        match self.node {
            // Never copy a large element for the sake of its neighbor.
            Node::Leaf(_) if self.packed_bytes > Sequence::LEAF_BYTES_MAX && range.is_empty() => {
                let mut all = leaves(inserted);
                all.insert(if range.start == 0 { all.len() } else { 0 }, self);
                all
            }
            Node::Leaf(packed) => {
                let (before, rest) = packed::split_at(&packed, range.start);
                let (added, bytes) = measure(inserted, usize::MAX);
                let parts = [
                    before,
                    &inserted[..bytes],
                    packed::split_at(rest, range.len()).1,
                ];

                // Joining the parts first would copy a large insertion twice.
                if bytes > Sequence::LEAF_BYTES_MAX {
                    return parts.into_iter().flat_map(leaves).collect();
                }
                let joined = parts.concat();
                match joined.len() {
                    1..=Sequence::LEAF_BYTES_MAX => {
                        SmallVec::from([leaf(joined.into(), self.len - range.len() + added)])
                    }
                    _ => leaves(&joined),
                }
            }
            Node::Branch(children) => {
                let (mut children, mut changed) = (Arc::unwrap_or_clone(children), Siblings::new());
                let (first, start) = child_at(&children, range.start);
                let (last, last_start) =
                    child_at(&children, range.end.saturating_sub(1).max(range.start));

                let mut affected = children.drain(first..=last);
                if let Some(child) = affected.next() {
                    let own = range.start - start..child.len.min(range.end - start);
                    changed = child.spliced(own, inserted);
                }
                changed.extend(
                    affected
                        .next_back()
                        .into_iter()
                        .flat_map(|child| child.spliced(0..range.end - last_start, &[])),
                );
                drop(affected);

                let seams = first.max(1)..=first + changed.len();
                children.splice(first..first, changed);
                for right in seams.rev() {
                    if let Some(both) = children
                        .get(right)
                        .and_then(|next| children[right - 1].merged(next))
                    {
                        children.splice(right - 1..=right, [both]);
                    }
                }
                branches(children)
            }
        }
    }

    /// Returns this node and its right sibling as one, if they fit.
    fn merged(&self, next: &Sequence) -> Option<Sequence> {
        match (&self.node, &next.node) {
            (Node::Leaf(left), Node::Leaf(right))
                if left.len() + right.len() <= Sequence::LEAF_BYTES_MAX =>
            {
                Some(leaf(
                    [&left[..], right].concat().into(),
                    self.len + next.len,
                ))
            }
            (Node::Branch(left), Node::Branch(right))
                if left.len() + right.len() <= CHILDREN_MAX =>
            {
                Some(branch([&left[..], right].concat()))
            }
            _ => None,
        }
    }

    /// Returns the leaf that has the element at `index`, with the indexes of all its elements.
    fn leaf_at(&self, index: usize) -> Option<(Range<usize>, &Bytes)> {
        let (mut tree, mut start) = ((index < self.len).then_some(self)?, 0);
        loop {
            match &tree.node {
                Node::Leaf(packed) => return Some((start..start + tree.len, packed)),
                Node::Branch(children) => {
                    let (child, offset) = child_at(children, index - start);
                    (tree, start) = (&children[child], start + offset);
                }
            }
        }
    }

    fn leaves_from(&self, index: usize) -> impl Iterator<Item = (Range<usize>, &Bytes)> {
        std::iter::successors(self.leaf_at(index), |(range, _)| self.leaf_at(range.end))
    }
}

impl Default for Sequence {
    fn default() -> Sequence {
        leaf(Bytes::new(), 0)
    }
}

/// Pairs each child with the index of its first element.
fn with_starts(children: &[Sequence], start: usize) -> impl Iterator<Item = (usize, &Sequence)> {
    children.iter().scan(start, |next, child| {
        Some((std::mem::replace(next, *next + child.len), child))
    })
}

/// Returns the position and the first index of the child that has `index`, or else of the last
/// child.
fn child_at(children: &[Sequence], index: usize) -> (usize, usize) {
    let starts = with_starts(children, 0).map(|(start, _)| start);
    starts
        .take_while(|start| *start <= index)
        .enumerate()
        .last()
        .unwrap_or_default()
}

/// Returns the number and the size of the first elements that fit in `bytes_max`, but at least of
/// one.
fn measure(packed: &[u8], bytes_max: usize) -> (usize, usize) {
    let (mut len, mut rest) = (0, packed);
    while let Some((_, after)) = packed::split_first(rest)
        && (len == 0 || packed.len() - after.len() <= bytes_max)
    {
        (len, rest) = (len + 1, after);
    }
    (len, packed.len() - rest.len())
}

fn leaf(packed: Bytes, len: usize) -> Sequence {
    Sequence {
        len,
        packed_bytes: packed.len(),
        heap_bytes: leaf_bytes(packed.len()),
        node: Node::Leaf(packed),
    }
}

/// Copies a packed list into leaves of about equal size.
fn leaves(packed: &[u8]) -> Siblings {
    leaf_contents(packed)
        .map(|(own, len)| leaf(Bytes::copy_from_slice(own), len))
        .collect()
}

/// Splits a packed list into the parts for [`leaves`], each with its number of elements.
fn leaf_contents(mut packed: &[u8]) -> impl Iterator<Item = (&[u8], usize)> {
    std::iter::from_fn(move || {
        let count = packed.len().div_ceil(Sequence::LEAF_BYTES_MAX);
        let (len, bytes) = measure(packed, packed.len().checked_div(count)?);
        Some((packed.split_off(..bytes).filter(|_| len > 0)?, len))
    })
}

/// A shared buffer has a header of three words.
fn leaf_bytes(packed_bytes: usize) -> usize {
    allocated(packed_bytes) + allocated(3 * size_of::<usize>())
}

fn branch_bytes(children: usize) -> usize {
    allocated(children * size_of::<Sequence>())
        + allocated(COUNTS_BYTES + size_of::<Vec<Sequence>>())
}

/// Returns how to group at least one node under parents of about equal size.
fn children_per_branch(nodes: usize) -> usize {
    nodes.div_ceil(nodes.div_ceil(CHILDREN_MAX))
}

fn branch(mut children: Vec<Sequence>) -> Sequence {
    children.shrink_to_fit();
    let sum = |field: fn(&Sequence) -> usize| children.iter().map(field).sum::<usize>();
    Sequence {
        len: sum(Sequence::len),
        packed_bytes: sum(Sequence::packed_bytes),
        heap_bytes: branch_bytes(children.len()) + sum(|child| child.heap_bytes),
        node: Node::Branch(Arc::new(children)),
    }
}

/// Groups nodes under parents of about equal size.
fn branches(children: Vec<Sequence>) -> Siblings {
    match children.len() {
        0 => Siblings::new(),
        1..=CHILDREN_MAX => SmallVec::from([branch(children)]),
        count => children
            .chunks(children_per_branch(count))
            .map(|own| branch(own.into()))
            .collect(),
    }
}

/// Joins nodes into a tree of the least height.
fn root(mut nodes: Siblings) -> Sequence {
    while nodes.len() > 1 {
        nodes = branches(nodes.into_vec());
    }
    let mut root = nodes.pop().unwrap_or_default();
    while let Node::Branch(children) = &root.node
        && let [only] = &children[..]
    {
        root = only.clone();
    }
    root
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    /// Checks the invariant, and returns the height.
    fn height(tree: &Sequence) -> usize {
        match &tree.node {
            Node::Leaf(packed) => {
                assert_eq!(
                    measure(packed, Sequence::LEAF_BYTES_MAX),
                    (tree.len, tree.packed_bytes)
                );
                0
            }
            Node::Branch(children) => {
                let heights: Vec<usize> = children.iter().map(height).collect();
                assert!(children.len() <= CHILDREN_MAX && !children.iter().any(Sequence::is_empty));
                assert_eq!(heights.iter().min(), heights.iter().max());
                heights[0] + 1
            }
        }
    }

    fn numbers(count: u32) -> Sequence {
        Sequence::new(&packed::from_iter((0..count).map(u32::to_be_bytes)).into())
    }

    proptest! {
        #[test]
        fn splices_match_a_vector_and_leave_snapshots_alone(
            changes in vec((any::<Index>(), prop_oneof![0_usize..3, 0_usize..300], vec((any::<u8>(), prop_oneof![0_usize..200, 0_usize..3000]), 0..120)), 0..20),
        ) {
            let (mut sequence, mut model) = (Sequence::default(), Vec::<Vec<u8>>::new());
            for (start, removed, inserted) in changes {
                let (snapshot, before) = (sequence.clone(), packed::from_iter(&model));
                let inserted = Vec::from_iter(inserted.into_iter().map(|(byte, length)| vec![byte; length]));
                let start = start.index(model.len() + 1);
                sequence.splice(start..start + removed, &packed::from_iter(&inserted));
                model.splice(start..model.len().min(start + removed), inserted);
                height(&sequence);
                prop_assert!(snapshot.to_packed() == before && sequence.to_packed() == packed::from_iter(&model));
                prop_assert!(sequence.iter(start..start + 50).eq(model[start..].iter().take(50)));
                prop_assert!(sequence.iter_back(start..start + 50).eq(model[start..].iter().take(50).rev()));
            }
        }

        #[test]
        fn search_stays_in_its_range(start in 0_usize..10_000, length in 0_usize..10_000, wanted in 0_u32..20_000) {
            let found = numbers(20_000).partition_point(start..start + length, |element| element < &wanted.to_be_bytes()[..]);
            prop_assert_eq!(found, (wanted as usize).clamp(start, start + length));
        }

        #[test]
        fn malformed_tail_is_dropped(bytes in vec(any::<u8>(), 0..3000)) {
            let mut sequence = Sequence::new(&bytes.clone().into());
            sequence.splice(0..0, &bytes);
            height(&sequence);
            prop_assert!(sequence.iter(0..usize::MAX).eq(packed::iter(&bytes).chain(packed::iter(&bytes))));
        }
    }

    #[test]
    fn change_copies_one_leaf() {
        let (before, mut after) = {
            let all = numbers(100_000);
            (all.clone(), all)
        };
        after.splice(50_000..50_001, &packed::from_iter(["four"]));
        assert_eq!(
            before
                .chunks()
                .zip(after.chunks())
                .filter(|(old, new)| old.as_ptr() != new.as_ptr())
                .count(),
            1
        );
    }

    #[test]
    fn dismantling_frees_what_is_charged_unless_it_is_shared() {
        let free = |sequence| {
            let (mut parts, mut bytes) = (vec![sequence], ROOT_BYTES);
            while let Some(part) = parts.pop() {
                bytes += Sequence::dismantle(part, &mut parts);
            }
            bytes
        };
        let sequence = numbers(100_000);
        let bytes = sequence.memory_bytes();
        assert_eq!(bytes, Sequence::memory_bytes_of(&sequence.to_packed()));
        assert!(bytes < sequence.packed_bytes() / 10 * 11, "{bytes}");
        assert_eq!(
            [free(sequence.clone()), free(sequence)],
            [ROOT_BYTES, bytes]
        );
    }

    #[test]
    fn scattered_removals_release_memory() {
        let mut sequence = numbers(100_000);
        for index in 0..1000 {
            sequence.splice(index..index + 99, &[]);
        }
        assert!(sequence.memory_bytes() < 3 * sequence.packed_bytes() && height(&sequence) <= 2);
    }
}
