//! HyperLogLogs (Flajolet et al. 2007). Each is a string with the format and the hash function of
//! Redis, so that a copied one keeps working in both directions.
//!
//! A header of 16 bytes has `HYLL`, the encoding, and a cached count. The *dense* encoding has 2^14
//! registers of six bits, lowest bit first. The *sparse* one has runs of equal registers.
//!
//! Invariant: a value that a command has changed has its cached count marked as stale. It is sparse
//! if its sources were, and that encoding can hold it.

use std::cmp::Reverse;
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
/// The place of the encoding in the header, and its value for the sparse one.
const ENCODING: usize = 4;
const SPARSE: u8 = 1;
/// The largest sparse value: the default of Redis' `hll-sparse-max-bytes`.
const SPARSE_BYTES_MAX: usize = 3000;
/// The highest rank, and the longest runs of a rank and of zeros, that one sparse byte can hold.
const SPARSE_RANK_MAX: u8 = 32;
const RANK_RUN_MAX: usize = 4;
const ZERO_RUN_MAX: usize = 64;
/// The work of visiting one register or run; see [`Draft::work_bytes`].
const VISIT_WORK_BYTES: usize = 16;

const NOT_VALID: Error =
    Error::from_static("WRONGTYPE", "Key is not a valid HyperLogLog string value.");
const CORRUPT: Error = Error::from_static("INVALIDOBJ", "Corrupted HLL object detected");

/// A stored HyperLogLog, with its header.
enum Sketch {
    Dense(Bytes),
    Sparse(Bytes),
}

/// For each index, the highest rank of the hashes with that index.
enum Registers {
    /// Those that are not zero, by index.
    Few(Vec<Register>),
    All(Vec<u8>),
}

/// An index and a rank.
type Register = (usize, u8);

impl Sketch {
    fn open(draft: &Draft, key: &Key) -> Result<Option<Sketch>, Error> {
        let check = |value: &Bytes| match value.strip_prefix(b"HYLL") {
            Some([0, ..]) if value.len() == DENSE_BYTES => Ok(Sketch::Dense(value.clone())),
            Some([SPARSE, ..]) if value.len() >= HEADER.len() => Ok(Sketch::Sparse(value.clone())),
            _ => Err(NOT_VALID),
        };
        draft.string(key)?.map(check).transpose()
    }
}

impl Registers {
    /// Returns the union of the HyperLogLogs in `keys`. A missing one is empty.
    fn of(draft: &mut Draft, keys: &[Key]) -> Result<Registers, Error> {
        let mut union = Registers::Few(Vec::new());
        for key in keys {
            match Sketch::open(draft, key)? {
                Some(Sketch::Sparse(value)) => {
                    draft.spend(VISIT_WORK_BYTES * (value.len() + union.sorted_len()))?;
                    union.raise(decode_runs(&value[HEADER.len()..])?);
                }
                Some(Sketch::Dense(value)) => {
                    draft.spend(VISIT_WORK_BYTES * REGISTERS)?;
                    union = Registers::All(union.into_all());
                    union.raise((0..REGISTERS).map(|index| (index, get(&value, index))));
                }
                None => {}
            }
        }
        Ok(union)
    }

    /// The number of registers that [`Registers::raise`] has to sort.
    fn sorted_len(&self) -> usize {
        match self {
            Registers::Few(few) => few.len(),
            Registers::All(_) => 0,
        }
    }

    /// Returns whether any register was lower.
    fn raise(&mut self, registers: impl IntoIterator<Item = Register>) -> bool {
        match self {
            Registers::Few(few) => {
                let before = few.clone();
                few.extend(registers);
                few.sort_by_key(|&(index, rank)| (index, Reverse(rank)));
                few.dedup_by_key(|(index, _)| *index);
                *few != before
            }
            Registers::All(all) => {
                let mut has_changed = false;
                for (index, rank) in registers {
                    has_changed |= all[index] < rank;
                    all[index] = all[index].max(rank);
                }
                has_changed
            }
        }
    }

    fn into_all(self) -> Vec<u8> {
        match self {
            Registers::All(all) => all,
            Registers::Few(few) => {
                let mut all = vec![0; REGISTERS];
                for (index, rank) in few {
                    all[index] = rank;
                }
                all
            }
        }
    }

    fn into_value(self) -> Bytes {
        if let Registers::Few(few) = &self
            && let Some(value) = encode_sparse(few)
        {
            return value;
        }

        let mut value = Vec::with_capacity(DENSE_BYTES);
        value.extend(HEADER);
        for four in self.into_all().chunks(4) {
            let append = |bits: u32, rank: &u8| bits << REGISTER_BITS | u32::from(*rank);
            value.extend(&four.iter().rev().fold(0, append).to_le_bytes()[..3]);
        }
        value.into()
    }

    /// The improved raw estimator of Ertl 2017, "New cardinality estimation algorithms for
    /// HyperLogLog sketches", algorithm 6.
    fn estimate(&self) -> i64 {
        let mut counts = [0.0; 1 << REGISTER_BITS];
        match self {
            Registers::Few(few) => {
                counts[0] = (REGISTERS - few.len()) as f64;
                for (_, rank) in few {
                    counts[usize::from(*rank)] += 1.0;
                }
            }
            Registers::All(all) => {
                for rank in all {
                    counts[usize::from(*rank)] += 1.0;
                }
            }
        }

        let m = REGISTERS as f64;
        let highest = m * tau((m - counts[RANK_MAX]) / m);
        let between = counts[1..RANK_MAX].iter().rev();
        let sum =
            between.fold(highest, |sum, count| (sum + count) / 2.0) + m * sigma(counts[0] / m);
        (0.5 / std::f64::consts::LN_2 * m * m / sum).round() as i64
    }
}

/// Returns the registers of a sparse value that are not zero.
fn decode_runs(mut runs: &[u8]) -> Result<Vec<Register>, Error> {
    let mut registers = Vec::new();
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

        let end = start + further + 1;
        if end > REGISTERS {
            return Err(CORRUPT);
        }
        if rank > 0 {
            registers.extend((start..end).map(|index| (index, rank)));
        }
        start = end;
    }
    (start == REGISTERS).then_some(registers).ok_or(CORRUPT)
}

/// Returns the sparse value with these registers, or `None` if that encoding cannot hold them.
fn encode_sparse(registers: &[Register]) -> Option<Bytes> {
    let mut value = HEADER.to_vec();
    value[ENCODING] = SPARSE;
    let push_zeros = |value: &mut Vec<u8>, count: usize| match count {
        0 => {}
        1..=ZERO_RUN_MAX => value.push(count as u8 - 1),
        _ => value.extend((0x4000 | (count as u16 - 1)).to_be_bytes()),
    };

    let mut start = 0;
    let runs = registers.chunk_by(|&(index, rank), next| *next == (index + 1, rank));
    for run in runs.flat_map(|run| run.chunks(RANK_RUN_MAX)) {
        let (index, rank) = run[0];
        if rank > SPARSE_RANK_MAX {
            return None;
        }
        push_zeros(&mut value, index - start);
        value.push(0x80 | (rank - 1) << 2 | (run.len() as u8 - 1));
        start = index + run.len();
    }
    push_zeros(&mut value, REGISTERS - start);
    (value.len() <= SPARSE_BYTES_MAX).then(|| value.into())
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
    draft.spend(VISIT_WORK_BYTES * call.len())?;
    let has_changed = registers.raise(places) || draft.get(key).is_none();
    if has_changed {
        draft.update(key, registers.into_value())?;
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
    draft.update(call.key(), union.into_value())?;
    Ok(Reply::OK)
}

#[cfg(test)]
mod tests {
    use crate::testing::{Keyspace, expect};

    fn elements(numbers: std::ops::Range<usize>) -> String {
        String::from_iter(numbers.map(|number| format!(" {number}")))
    }

    /// The bytes are those that Redis stores.
    #[test]
    fn few_elements_are_sparse() {
        expect(
            r#"PFADD a a b c => 1
            GET a => "HYLL\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x80`\xf3\x80P\xb1\x84K\xfb\x80BZ""#,
        );
    }

    #[test]
    fn value_becomes_dense_when_it_outgrows_the_sparse_encoding_and_counts_the_same() {
        let mut keyspace = Keyspace::default();
        keyspace.expect(&format!("PFADD dense{} => 1", elements(0..3000)));
        let empty = format!("SETRANGE dense 16 {}", "\0".repeat(12_288));
        keyspace.expect(&format!("STRLEN dense => 12304\n{empty} => 12304"));

        let mut lengths = Vec::new();
        for first in (0..3000).step_by(100) {
            for key in ["sparse", "dense"] {
                keyspace.expect(&format!("PFADD {key}{} => 1", elements(first..first + 100)));
            }
            assert_eq!(
                keyspace.reply("PFCOUNT sparse"),
                keyspace.reply("PFCOUNT dense")
            );
            lengths.push(keyspace.reply("STRLEN sparse").parse::<usize>().unwrap());
        }
        lengths.retain(|length| *length != 12_304);
        assert!(lengths[0] < 400 && (2800..=3000).contains(lengths.last().unwrap()));
        assert_eq!(keyspace.reply("GET sparse"), keyspace.reply("GET dense"));
    }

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
    fn new_element_of_a_dense_value_is_a_small_delta() {
        let mut keyspace = Keyspace::default();
        keyspace.expect(&format!("PFADD a{} => 1", elements(0..3000)));
        let delta = keyspace.writes("PFADD a y").remove(0).delta;
        assert_eq!(delta.unwrap().value_bytes(), 3);
    }
}
