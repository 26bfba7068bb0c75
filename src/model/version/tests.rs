use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

fn clock() -> Clock {
    Clock::new(&NodeId::parse("node1").unwrap())
}

#[test]
fn a_stamp_carries_the_time_it_was_given() {
    let stamp = clock().stamp(UnixMs(1_764_000_000_000));
    assert_eq!(stamp.unix_ms(), UnixMs(1_764_000_000_000));
    assert_eq!(stamp.time() & 0xffff, 0);
}

#[test]
fn overtaken_writes_of_one_millisecond_keep_versions_of_their_own() {
    let newer = clock().stamp(UnixMs(9));
    let writes = [(5, 1), (5, 2), (6, 1)].map(|(ms, node)| Version::new(ms << 16, node));
    let versions = BTreeSet::from(writes.map(|write| newer.previous(write)));
    assert!(versions.len() == 3 && versions.last() < Some(&newer), "{versions:?}");
}

#[test]
fn a_full_counter_carries_into_the_milliseconds() {
    let clock = clock();
    clock.observe((5 << 16) | 0xffff, UnixMs(5));
    assert_eq!(clock.stamp(UnixMs(5)).time(), 6 << 16);
}

#[test]
fn a_time_far_ahead_moves_the_clock_by_a_minute_at_most() {
    let clock = clock();
    assert!(clock.observe(61_000 << 16, UnixMs(1_000)));
    assert!(!clock.observe((61_000 << 16) + 1, UnixMs(1_000)));
    assert!(!clock.observe(u64::MAX, UnixMs(1_000)));
    assert_eq!(clock.latest(), 61_000 << 16);
}

#[test]
fn a_key_far_ahead_is_overwritten_without_dragging_the_clock_along() {
    let clock = clock();
    let far = Version::new((61_000 << 16) + 2, 7);
    let before = Version::new(far.time() - 1, 7);
    let after = [far, far, before, before].map(|version| clock.stamp_after(UnixMs(1_000), version));
    assert!(after[0] > far && after[1] > far && after[2] > before);
    assert_eq!(clock.stamp(UnixMs(1_000)).unix_ms(), UnixMs(1_000));
    let later = [(); 4].map(|()| clock.stamp(UnixMs(61_000)));
    let all: BTreeSet<Version> = after.into_iter().chain(later).collect();
    assert_eq!(all.len(), 8, "no two writes have one version, whatever their keys");
}

#[test]
fn a_version_that_is_near_is_seen() {
    let clock = clock();
    let near = Version::new(61_000 << 16, 7);
    assert!(clock.stamp_after(UnixMs(1_000), near) > near);
    assert!(clock.stamp(UnixMs(1_000)) > near);
}

#[test]
fn threads_never_get_the_same_stamp() {
    let clock = clock();
    let stamps = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..4)
            .map(|_| scope.spawn(|| (0..10_000).map(|_| clock.stamp(UnixMs(7))).collect::<Vec<_>>()))
            .collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
    });
    assert_eq!(stamps.iter().collect::<BTreeSet<_>>().len(), 40_000);
}

#[test]
fn versions_that_are_stamped_together_are_no_others() {
    let clock = clock();
    let (three, next) = (clock.stamp_many(UnixMs(7), 3), clock.stamp(UnixMs(7)));
    assert!(three < three.nth(1) && three.nth(1) < three.nth(2) && three.nth(2) < next);
}

#[test]
fn only_the_exact_text_is_a_version() {
    for bad in ["", "1-2", "+00000000000000f-00000001", "000000000000000F-00000001"] {
        assert_eq!(bad.parse::<Version>(), Err(VersionError), "{bad:?}");
    }
}

proptest! {
    #[test]
    fn stamps_only_grow(
        steps in prop::collection::vec((any::<bool>(), 0..200_000_u64, 0..200_000_u64), 1..200),
    ) {
        let clock = clock();
        let mut greatest = 0;
        for (stamps, now, seen_at) in steps {
            if stamps {
                let time = clock.stamp(UnixMs(now)).time();
                prop_assert!(time > greatest);
                greatest = time;
            } else if clock.observe(seen_at << 16, UnixMs(now)) {
                greatest = greatest.max(seen_at << 16);
            }
            prop_assert!(clock.latest() >= greatest);
            greatest = clock.latest();
        }
    }

    /// A clock that meets versions far ahead stays exactly where one is that does not meet them.
    #[test]
    fn stamps_after_what_exists_are_greater_and_the_clock_is_not_poisoned(
        steps in prop::collection::vec((0..200_000_u64, 0..400_000_u64), 1..100),
    ) {
        let (clock, unharmed) = (clock(), clock());
        let mut greatest = None;
        for (now, existing_ms) in steps {
            let existing = Version::new((existing_ms << 16) + 3, u32::MAX);
            let is_far = existing.time() > limit_at(UnixMs(now));
            let stamp = clock.stamp_after(UnixMs(now), existing);
            if is_far { unharmed.stamp(UnixMs(now)) } else { unharmed.stamp_after(UnixMs(now), existing) };
            prop_assert_eq!(clock.latest(), unharmed.latest());
            prop_assert!(existing < stamp);
            if !is_far {
                prop_assert!(greatest < Some(stamp));
                greatest = Some(stamp);
            }
        }
    }

    #[test]
    fn text_and_version_are_the_same(time: u64, node: u32) {
        let version = Version::new(time, node);
        prop_assert_eq!(version.to_string().parse::<Version>(), Ok(version));
    }

    #[test]
    fn text_sorts_like_versions(a: (u64, u32), b: (u64, u32)) {
        let (a, b) = (Version::new(a.0, a.1), Version::new(b.0, b.1));
        prop_assert_eq!(a.cmp(&b), a.to_string().cmp(&b.to_string()));
    }
}
