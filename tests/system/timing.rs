//! Bounds on real time. Only the timing suite checks them, because it runs one test at a time on
//! the optimized binary: `make test SUITE=timing`.
//!
//! A test whose subject is time is `#[ignore]`d, which puts it in that suite. A test of behavior
//! that also has a bound takes a [`Timing`], and is declared by [`with_timing`].

use std::time::Duration;

use shoal_kit::load::{Outcome, Sample};

use crate::process::WAIT_TIMEOUT;

/// Whether this run of a test checks its bounds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timing {
    Checked,
    Unchecked,
}

impl Timing {
    /// Returns how long to wait for a condition that must hold within `bound`.
    pub(crate) fn timeout(self, bound: Duration) -> Duration {
        match self {
            Timing::Checked => bound,
            Timing::Unchecked => WAIT_TIMEOUT,
        }
    }

    /// Returns the flags for a node whose requests must succeed. Its default timeout is a bound.
    pub(crate) fn node_flags(self) -> &'static [&'static str] {
        match self {
            Timing::Checked => &[],
            Timing::Unchecked => &["--request-timeout=20s"],
        }
    }

    #[track_caller]
    pub(crate) fn assert_below(self, elapsed: Duration, bound: Duration) {
        if self == Timing::Checked {
            assert!(elapsed < bound, "took {elapsed:?}; the bound is {bound:?}");
        }
    }

    /// Asserts that no request of a load has failed or was stale. The load does not slow down with
    /// the machine, so a failure near the end of `--request-timeout` is a bound on real time.
    #[track_caller]
    pub(crate) fn assert_no_faults(self, samples: &[Sample]) {
        let is_timeout = |sample: &Sample| {
            matches!(sample.outcome, Outcome::Failed(_))
                && sample.took > Duration::from_millis(1_500)
        };
        let checked = samples
            .iter()
            .filter(|sample| self == Timing::Checked || !is_timeout(sample));
        assert_eq!(Vec::from_iter(checked.filter_map(Sample::fault)), [""; 0]);
    }
}

/// Declares the tests `$test::untimed` for `make test`, and `$test::timed` for the timing suite.
macro_rules! with_timing {
    ($test:ident) => {
        mod $test {
            use crate::timing::Timing;

            #[test]
            fn untimed() {
                super::$test(Timing::Unchecked);
            }

            #[test]
            #[ignore = "bounds real time; run make test SUITE=timing"]
            fn timed() {
                super::$test(Timing::Checked);
            }
        }
    };
}

pub(crate) use with_timing;
