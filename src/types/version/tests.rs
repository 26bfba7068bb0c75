use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

fn clock() -> Clock {
    Clock::new(&NodeId::parse("node1").unwrap())
}

#[test]
fn version_contains_wall_clock_time() {
    let version = clock().next_version(UnixMs(1_764_000_000_000));
    assert_eq!(version.unix_ms(), UnixMs(1_764_000_000_000));
    assert_eq!(version.time() & 0xffff, 0);
}

#[test]
fn superseded_writes_get_distinct_versions() {
    let newer = clock().next_version(UnixMs(9));
    let writes = [(5, 1), (5, 2), (6, 1)].map(|(ms, node)| Version::new(ms << 16, node));
    let versions = BTreeSet::from(writes.map(|write| newer.previous(write)));
    assert!(versions.len() == 3 && versions.last() < Some(&newer), "{versions:?}");
}

#[test]
fn a_full_counter_carries_into_the_milliseconds() {
    let clock = clock();
    clock.observe((5 << 16) | 0xffff, UnixMs(5));
    assert_eq!(clock.next_version(UnixMs(5)).time(), 6 << 16);
}

#[test]
fn future_time_advances_clock_by_at_most_one_minute() {
    let clock = clock();
    assert!(clock.observe(61_000 << 16, UnixMs(1_000)));
    assert!(!clock.observe((61_000 << 16) + 1, UnixMs(1_000)));
    assert!(!clock.observe(u64::MAX, UnixMs(1_000)));
    assert_eq!(clock.latest(), 61_000 << 16);
}

#[test]
fn overwriting_far_future_version_does_not_advance_clock() {
    let clock = clock();
    let far = Version::new((61_000 << 16) + 2, 7);
    let before = Version::new(far.time() - 1, 7);
    let after = [far, far, before, before].map(|version| clock.next_version_after(UnixMs(1_000), version));
    assert!(after[0] > far && after[1] > far && after[2] > before);
    assert_eq!(clock.next_version(UnixMs(1_000)).unix_ms(), UnixMs(1_000));
    let later = [(); 4].map(|()| clock.next_version(UnixMs(61_000)));
    let all: BTreeSet<Version> = after.into_iter().chain(later).collect();
    assert_eq!(all.len(), 8, "versions should be unique across all keys");
}

#[test]
fn version_within_skew_limit_advances_clock() {
    let clock = clock();
    let near = Version::new(61_000 << 16, 7);
    assert!(clock.next_version_after(UnixMs(1_000), near) > near);
    assert!(clock.next_version(UnixMs(1_000)) > near);
}

#[test]
fn concurrent_versions_are_unique() {
    let clock = clock();
    let versions = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..4)
            .map(|_| scope.spawn(|| (0..10_000).map(|_| clock.next_version(UnixMs(7))).collect::<Vec<_>>()))
            .collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
    });
    assert_eq!(versions.iter().collect::<BTreeSet<_>>().len(), 40_000);
}

#[test]
fn reserved_versions_are_not_reused() {
    let clock = clock();
    let (three, next) = (clock.next_versions(UnixMs(7), 3), clock.next_version(UnixMs(7)));
    assert!(three < three.nth(1) && three.nth(1) < three.nth(2) && three.nth(2) < next);
}

#[test]
fn only_canonical_version_strings_are_parsed() {
    for bad in ["", "1-2", "+00000000000000f-00000001", "000000000000000F-00000001"] {
        assert_eq!(bad.parse::<Version>(), Err(VersionError), "{bad:?}");
    }
}

proptest! {
    #[test]
    fn versions_increase_monotonically(
        steps in prop::collection::vec((any::<bool>(), 0..200_000_u64, 0..200_000_u64), 1..200),
    ) {
        let clock = clock();
        let mut greatest = 0;
        for (is_local, now, seen_at) in steps {
            if is_local {
                let time = clock.next_version(UnixMs(now)).time();
                prop_assert!(time > greatest);
                greatest = time;
            } else if clock.observe(seen_at << 16, UnixMs(now)) {
                greatest = greatest.max(seen_at << 16);
            }
            prop_assert!(clock.latest() >= greatest);
            greatest = clock.latest();
        }
    }

    /// A version with a far-future timestamp must not make the clock jump ahead. The test compares the clock
    /// with a reference clock that never sees such versions.
    #[test]
    fn next_version_after_is_greater_and_does_not_skew_clock(
        steps in prop::collection::vec((0..200_000_u64, 0..400_000_u64), 1..100),
    ) {
        let (clock, reference) = (clock(), clock());
        let mut greatest = None;
        for (now, existing_ms) in steps {
            let existing = Version::new((existing_ms << 16) + 3, u32::MAX);
            let is_far = existing.time() > limit_at(UnixMs(now));
            let generated = clock.next_version_after(UnixMs(now), existing);
            if is_far { reference.next_version(UnixMs(now)) } else { reference.next_version_after(UnixMs(now), existing) };
            prop_assert_eq!(clock.latest(), reference.latest());
            prop_assert!(existing < generated);
            if !is_far {
                prop_assert!(greatest < Some(generated));
                greatest = Some(generated);
            }
        }
    }

    #[test]
    fn version_round_trips_through_text(time: u64, node: u32) {
        let version = Version::new(time, node);
        prop_assert_eq!(version.to_string().parse::<Version>(), Ok(version));
    }

    #[test]
    fn text_sorts_like_versions(a: (u64, u32), b: (u64, u32)) {
        let (a, b) = (Version::new(a.0, a.1), Version::new(b.0, b.1));
        prop_assert_eq!(a.cmp(&b), a.to_string().cmp(&b.to_string()));
    }
}
