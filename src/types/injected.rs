//! Injects deliberate bugs to verify that the simulation tests catch them (`make soak PART=bugs`).
//! Each bug disables one protocol rule.
//!
//! The `INJECTED_BUG` environment variable selects the bug. Three values select a test scenario
//! instead, in which the tests must still pass. With `few-co-owners`, some pairs of nodes share no
//! slots, as in a large cluster. With `next-protocol`, the node supports one more protocol version,
//! as a later release would. With `full-request-lane`, every forwarded write is sent again on the
//! write lane, as under overload.

/// Returns `true` if the `INJECTED_BUG` environment variable is set to `bug`. The variable is read
/// only in builds with the `testing` feature.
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
