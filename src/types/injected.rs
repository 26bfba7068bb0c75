//! Bug injection for testing the simulation. Each injected bug disables one protocol rule, and `make prove`
//! checks that the simulation detects the bug.
//!
//! The `INJECTED_BUG` environment variable selects the bug. `INJECTED_BUG=few-co-owners` is special: it
//! injects no bug, so the simulation must still pass. It changes the ring so that some pairs of nodes share
//! no slots, as in a large cluster.

/// Returns `true` if the `INJECTED_BUG` environment variable is set to `bug`. The variable is read only in
/// builds with the `testing` feature.
#[cfg(feature = "testing")]
#[must_use]
pub fn is_injected(bug: &str) -> bool {
    static INJECTED: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("INJECTED_BUG").ok());
    INJECTED.as_deref() == Some(bug)
}

/// Always returns `false`: bugs are injected only in test builds.
#[cfg(not(feature = "testing"))]
#[must_use]
pub const fn is_injected(_: &str) -> bool {
    false
}
