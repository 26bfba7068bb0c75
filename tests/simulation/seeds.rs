//! The seeds that a run tries.
//!
//! Invariant: a seed that ever failed stays in the list, and `make simulate` tries it. `make soak` runs that; CI does not.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

/// How many new seeds a run tries, unless `SEEDS` says it.
const FRESH: u64 = 60;

/// Seeds that failed once. The causes were: a pause with one copy, writes done twice, and the holes that partial failures showed.
const FAILED_ONCE: &[u64] = &[
    24,
    57,
    117,
    129,
    182,
    10_031,
    10_067,
    10_116,
    10_117,
    10_151,
    10_183,
    263,
    2130,
    2179,
    2748,
    164,
    10_102,
    10_105,
    10_152,
    10_180,
    10_061,
    10_077,
    10_020,
    10_035,
    10_104,
    10_109,
    10_110,
    10_134,
    10_138,
    10_148,
    10_108,
    10_083,
    29_929_530_025,
    29_929_530_038,
    29_929_584_049,
    29_929_692_020,
    29_929_692_025,
    29_929_692_033,
    10,
    122,
    10_016,
    10_051,
    10_185,
    10_195,
    40_136,
    40_138,
    40_397,
    50_215,
    50_223,
    50_381,
    50_461,
    60_355,
    60_429,
    60_733,
    29_929_779_446,
    29_929_780_016,
    29_929_879_112,
    29_929_782_392,
    10_121,
    29_930_431_734,
    29_930_432_471,
    29_930_432_816,
    29_930_433_397,
    29_930_435_171,
    29_930_625_129,
    29_930_816_283,
    103,
    413,
    2609,
    29_930_976_292,
    29_931_201_005,
    29_931_229_246,
    29_931_230_017,
    29_931_286_110,
    29_931_700_592,
    29_958_830_927,
    10_044,
    10_142,
    14_011,
    50_225,
    50_743,
    49,
    29_969_330_494,
    29_969_330_723,
    29_969_392_235,
    29_969_394_233,
    29_969_490_025,
    29_969_557_020,
    29_969_557_887,
    29_969_594_232,
    29_969_598_875,
    29_969_609_215,
    29_969_811_492,
    29_970_384_870,
    29_971_241_026,
    29_971_358_784,
    29_971_360_083,
];

/// The seeds of one run: the list, and `seeds` others from `first` on, which are new ones if nobody requests a first one. A search
/// for a planted fault leaves out the list, because it measures how soon the fault is found. With a `step` of 16, all seeds have
/// one kind of aimed fault.
pub(crate) fn choose(first: Option<u64>, seeds: Option<u64>, step: usize, with_list: bool) -> Vec<u64> {
    let first = first.unwrap_or_else(|| {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        since_epoch.as_secs() / 60 * 1000
    });
    let count = seeds.unwrap_or(FRESH);
    let again = format!("FIRST={first} SEEDS={count} STEP={step} make simulate");
    eprintln!("seeds from {first} on; again: {again}");
    let mut known = BTreeSet::new();
    let all =
        FAILED_ONCE.iter().filter(|_| with_list).copied().chain((first..).step_by(step).take(count as usize));
    all.filter(|seed| known.insert(*seed)).collect()
}

#[test]
fn the_list_comes_first_and_no_seed_twice() {
    let seeds = choose(Some(260), Some(5), 1, true);
    assert_eq!(seeds[..FAILED_ONCE.len()], *FAILED_ONCE);
    assert_eq!(seeds.iter().collect::<BTreeSet<_>>().len(), seeds.len());
    assert_eq!(choose(Some(260), Some(5), 1, false), [260, 261, 262, 263, 264]);
    assert_eq!(choose(Some(260), Some(3), 16, false), [260, 276, 292]);
}
