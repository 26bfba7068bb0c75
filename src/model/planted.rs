//! Faults in place of single rules, each of which the simulation must find: `make prove`. One name is no fault:
//! `few-co-owners` changes the ring, and the simulation must pass with it.

/// Whether the rule of this name is broken on purpose. The environment variable `PLANTED_FAULT` names it, and only builds for
/// tests (feature `testing`) read that.
#[cfg(feature = "testing")]
#[must_use]
pub fn is_planted(fault: &str) -> bool {
    static PLANTED: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("PLANTED_FAULT").ok());
    PLANTED.as_deref() == Some(fault)
}

/// No rule is ever broken.
#[cfg(not(feature = "testing"))]
#[must_use]
pub const fn is_planted(_: &str) -> bool {
    false
}
