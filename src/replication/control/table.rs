//! The slot table: the promise and the last committed row of every slot, with hashes to compare
//! tables by.
//!
//! Invariant: the promise and the row of a slot never go back, and the promise is never below the
//! row.

use shoal_types::{Slot, splitmix};

use crate::{Epoch, Row};

const BLOCKS_MAX: usize = 128;
/// A whole table travels in this many messages.
const PIECES: usize = 8;

#[derive(Clone, Debug, Hash)]
pub(super) struct Table {
    slots: Vec<(Epoch, Option<Row>)>,
    /// For each block of consecutive slots, the XOR of the hashes of its rows.
    blocks: Vec<u64>,
    hash: u64,
}

impl Table {
    pub(super) fn new(slots: usize) -> Table {
        Table {
            slots: vec![Default::default(); slots],
            blocks: vec![0; slots.min(BLOCKS_MAX)],
            hash: 0,
        }
    }

    pub(super) fn promised(&self, slot: Slot) -> Epoch {
        self.slots[slot.index()].0
    }

    pub(super) fn row(&self, slot: Slot) -> Option<&Row> {
        self.slots[slot.index()].1.as_ref()
    }

    /// Returns the epoch of the slot's row, or the default if it has none.
    pub(super) fn committed(&self, slot: Slot) -> Epoch {
        self.row(slot).map(|row| row.epoch).unwrap_or_default()
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Option<Row>> {
        self.slots.iter().map(|(_, row)| row.clone())
    }

    pub(super) fn promise(&mut self, slot: Slot, epoch: Epoch) {
        self.slots[slot.index()].0 = epoch.max(self.promised(slot));
    }

    pub(super) fn commit(&mut self, slot: Slot, row: Row) {
        let hash =
            |epoch: Epoch| splitmix::mix(splitmix::mix(epoch.to_bits()) ^ slot.index() as u64);
        let change = hash(self.committed(slot)) ^ hash(row.epoch);
        let block = slot.index() / self.block_slots();
        self.blocks[block] ^= change;
        self.hash ^= change;
        self.promise(slot, row.epoch);
        self.slots[slot.index()].1 = Some(row);
    }

    pub(super) fn hash(&self) -> u64 {
        self.hash
    }

    pub(super) fn block_hashes(&self) -> &[u64] {
        &self.blocks
    }

    /// Returns the rows of the first few blocks that differ, starting at block `from`, and the next
    /// such block.
    pub(super) fn piece(&self, from: usize, hashes: &[u64]) -> (Vec<(Slot, Row)>, Option<usize>) {
        let size = self.block_slots();
        let mut blocks =
            (from..self.blocks.len()).filter(|block| hashes.get(*block) != self.blocks.get(*block));
        let piece = blocks.by_ref().take(self.blocks.len().div_ceil(PIECES));
        let numbers = piece.flat_map(|block| block * size..(block + 1) * size);
        let rows = numbers
            .filter_map(|number| Slot::new(number as u16).zip(self.slots.get(number)?.1.clone()));
        (rows.collect(), blocks.next())
    }

    fn block_slots(&self) -> usize {
        self.slots.len().div_ceil(self.blocks.len())
    }
}
