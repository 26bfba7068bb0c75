//! HyperLogLogs (Flajolet et al. 2007). Each is a string with the format and the hash function of
//! Redis, so that a copied one keeps working in both directions.
//!
//! A header of 16 bytes has `HYLL`, the encoding, and a cached count. The *dense* encoding has 2^14
//! registers of six bits, lowest bit first. The *sparse* one has runs of equal registers.
//!
//! Invariant: a value that a command has changed is dense, and its cached count is marked as stale.

use std::ops::Range;

use bytes::Bytes;
use shoal_types::{Key, Splice};

use crate::table::commands;
use crate::{Call, Draft, Error, Reply};

commands! {
    "pfadd"   -2 [READ WRITE]          FIRST pfadd;
    "pfcount" -2 [READ]                ALL   pfcount;
    "pfmerge" -2 [READ WRITE COMBINES] ALL   pfmerge;
}

const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
const REGISTER_BITS: usize = 6;
const REGISTER_MASK: u16 = (1 << REGISTER_BITS) - 1;
/// The highest rank that a hash can have.
const RANK_MAX: usize = (u64::BITS - INDEX_BITS) as usize + 1;

/// The header of a dense value. The last bit of the cached count marks it as stale.
const HEADER: &[u8; 16] = b"HYLL\0\0\0\0\0\0\0\0\0\0\0\x80";
const DENSE_BYTES: usize = HEADER.len() + REGISTERS * REGISTER_BITS / 8;
/// The work of visiting all registers; see [`Draft::work_bytes`].
const VISIT_WORK_BYTES: usize = 16 * REGISTERS;

const NOT_VALID: Error =
    Error::from_static("WRONGTYPE", "Key is not a valid HyperLogLog string value.");
const CORRUPT: Error = Error::from_static("INVALIDOBJ", "Corrupted HLL object detected");

/// A stored HyperLogLog, with its header.
enum Sketch {
    Dense(Bytes),
    Sparse(Bytes),
}

/// For each index, the highest rank of the hashes with that index.
struct Registers(Vec<u8>);

impl Sketch {
    fn open(draft: &Draft, key: &Key) -> Result<Option<Sketch>, Error> {
        let check = |value: &Bytes| match value.strip_prefix(b"HYLL") {
            Some([0, ..]) if value.len() == DENSE_BYTES => Ok(Sketch::Dense(value.clone())),
            Some([1, ..]) if value.len() >= HEADER.len() => Ok(Sketch::Sparse(value.clone())),
            _ => Err(NOT_VALID),
        };
        draft.string(key)?.map(check).transpose()
    }
}

impl Registers {
    /// Returns the union of the HyperLogLogs in `keys`. A missing one is empty.
    fn of(draft: &mut Draft, keys: &[Key]) -> Result<Registers, Error> {
        let mut union = Registers(vec![0; REGISTERS]);
        for key in keys {
            draft.spend(VISIT_WORK_BYTES)?;
            match Sketch::open(draft, key)? {
                Some(Sketch::Sparse(value)) => union.add_runs(&value[HEADER.len()..])?,
                Some(Sketch::Dense(value)) => {
                    for index in 0..REGISTERS {
                        union.raise(index, get(&value, index));
                    }
                }
                None => {}
            }
        }
        Ok(union)
    }

    fn add_runs(&mut self, mut runs: &[u8]) -> Result<(), Error> {
        let mut start = 0;
        while let Some(&code) = runs.split_off_first() {
            let (rank, further) = match code >> 6 {
                0 => (0, usize::from(code)),
                1 => {
                    let low = runs.split_off_first().ok_or(CORRUPT)?;
                    (0, usize::from(u16::from_be_bytes([code & 0x3f, *low])))
                }
                _ => ((code >> 2 & 0x1f) + 1, usize::from(code & 3)),
            };
            for register in self.0.get_mut(start..=start + further).ok_or(CORRUPT)? {
                *register = rank.max(*register);
            }
            start += further + 1;
        }
        (start == REGISTERS).then_some(()).ok_or(CORRUPT)
    }

    /// Returns whether the register was lower.
    fn raise(&mut self, index: usize, rank: u8) -> bool {
        let register = &mut self.0[index];
        std::mem::replace(register, rank.max(*register)) < rank
    }

    fn to_dense(&self) -> Bytes {
        let mut value = Vec::with_capacity(DENSE_BYTES);
        value.extend(HEADER);
        for four in self.0.chunks(4) {
            let append = |bits: u32, rank: &u8| bits << REGISTER_BITS | u32::from(*rank);
            value.extend(&four.iter().rev().fold(0, append).to_le_bytes()[..3]);
        }
        value.into()
    }

    /// The improved raw estimator of Ertl 2017, "New cardinality estimation algorithms for
    /// HyperLogLog sketches", algorithm 6.
    fn estimate(&self) -> i64 {
        let mut counts = [0.0; 1 << REGISTER_BITS];
        for rank in &self.0 {
            counts[usize::from(*rank)] += 1.0;
        }

        let m = REGISTERS as f64;
        let highest = m * tau((m - counts[RANK_MAX]) / m);
        let between = counts[1..RANK_MAX].iter().rev();
        let sum =
            between.fold(highest, |sum, count| (sum + count) / 2.0) + m * sigma(counts[0] / m);
        (0.5 / std::f64::consts::LN_2 * m * m / sum).round() as i64
    }
}

/// The correction for the registers that are zero. `x` is their share.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut sum, mut weight) = (x, 1.0);
    loop {
        x *= x;
        let next = sum + x * weight;
        if next == sum {
            return sum;
        }
        (sum, weight) = (next, 2.0 * weight);
    }
}

/// The correction for the registers that have the highest rank. `x` is the share of the others.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut sum, mut weight) = (1.0 - x, 0.5);
    loop {
        x = x.sqrt();
        let next = sum - (1.0 - x).powi(2) * weight;
        if next == sum {
            return sum / 3.0;
        }
        (sum, weight) = (next, weight / 2.0);
    }
}

/// Returns two bytes of a dense value that have a register, and the place of its lowest bit in them.
fn locate(index: usize) -> (Range<usize>, usize) {
    let bit = 8 * HEADER.len() + index * REGISTER_BITS;
    let start = (bit / 8).min(DENSE_BYTES - 2);
    (start..start + 2, bit - 8 * start)
}

fn word(dense: &[u8], bytes: &Range<usize>) -> u16 {
    u16::from_le_bytes([dense[bytes.start], dense[bytes.start + 1]])
}

fn get(dense: &[u8], index: usize) -> u8 {
    let (bytes, shift) = locate(index);
    (word(dense, &bytes) >> shift & REGISTER_MASK) as u8
}

/// Returns the register of an element, and its rank.
fn place(element: &[u8]) -> (usize, u8) {
    let hash = murmur64a(element);
    let rest = hash >> INDEX_BITS | 1 << (RANK_MAX - 1);
    (hash as usize % REGISTERS, rest.trailing_zeros() as u8 + 1)
}

/// Austin Appleby's MurmurHash64A, with the seed of Redis.
fn murmur64a(bytes: &[u8]) -> u64 {
    const SEED: u64 = 0xadc8_3b19;
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    let mix = |word: u64| word ^ word >> 47;

    let (words, tail) = bytes.as_chunks();
    let mut hash = SEED ^ (bytes.len() as u64).wrapping_mul(FACTOR);
    for word in words {
        let word = mix(u64::from_le_bytes(*word).wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
        hash = (hash ^ word).wrapping_mul(FACTOR);
    }
    if !tail.is_empty() {
        let append = |word, byte: &u8| word << 8 | u64::from(*byte);
        hash = (hash ^ tail.iter().rev().fold(0, append)).wrapping_mul(FACTOR);
    }
    mix(mix(hash).wrapping_mul(FACTOR))
}

/// `PFADD key element…`. Replies whether it has changed the key.
fn pfadd(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let key = call.key();
    let places = call.from(2).map(|element| place(element));
    if matches!(Sketch::open(draft, key)?, Some(Sketch::Dense(_))) {
        return raise_dense(draft, key, places).map(Reply::from);
    }

    let mut registers = Registers::of(draft, call.keys())?;
    let mut has_changed = draft.get(key).is_none();
    for (index, rank) in places {
        has_changed |= registers.raise(index, rank);
    }
    if has_changed {
        draft.update(key, registers.to_dense())?;
    }
    Ok(has_changed.into())
}

/// Changes only the bytes of the registers that rise, so that replicas get a small delta. Returns
/// whether there are any.
fn raise_dense(
    draft: &mut Draft,
    key: &Key,
    places: impl Iterator<Item = (usize, u8)>,
) -> Result<bool, Error> {
    let mut has_changed = false;
    for (index, rank) in places {
        draft.check_time()?;
        let dense = draft.string(key)?.expect("a dense value should exist");
        if get(dense, index) < rank {
            let (bytes, shift) = locate(index);
            let new = word(dense, &bytes) & !(REGISTER_MASK << shift) | u16::from(rank) << shift;
            draft.splice(key, Splice::new(bytes, new.to_le_bytes().to_vec().into()))?;
            has_changed = true;
        }
    }

    if has_changed {
        let last = HEADER.len() - 1..HEADER.len();
        draft.splice(key, Splice::new(last.clone(), HEADER[last].into()))?;
    }
    Ok(has_changed)
}

/// Unlike in Redis, this is a read, so it does not cache the count.
fn pfcount(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let union = Registers::of(draft, call.keys())?;
    Ok(Reply::Integer(union.estimate()))
}

/// `PFMERGE destination source…`. The destination is a source too.
fn pfmerge(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let union = Registers::of(draft, call.keys())?;
    draft.update(call.key(), union.to_dense())?;
    Ok(Reply::OK)
}

#[cfg(test)]
mod tests {
    use crate::testing::{Keyspace, expect};

    #[test]
    fn elements_count_once() {
        expect(
            r#"PFCOUNT a => 0
            PFADD a => 1
            PFADD a => 0
            PFADD a x y z => 1
            PFADD a x => 0
            PFADD b z w => 1
            PFCOUNT a b none => 4
            EXPIRE b 9 => 1
            PFMERGE b a => OK
            PFCOUNT b => 4
            TTL b => 9
            SET s HYLL => OK
            PFADD s x => WRONGTYPE Key is not a valid HyperLogLog string value."#,
        );
    }

    #[test]
    fn new_element_is_a_small_delta() {
        let mut keyspace = Keyspace::default();
        keyspace.expect("PFADD a x => 1");
        let delta = keyspace.writes("PFADD a y").remove(0).delta;
        assert_eq!(delta.unwrap().value_bytes(), 3);
    }
}
