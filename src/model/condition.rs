//! Owns the conditions of conditional writes.
//!
//! It does not know HTTP headers. Invariant: whether a condition holds depends on the stored version alone.

use serde::{Deserialize, Serialize};

use super::version::Version;

/// What must be true of a key for a write to take place. The primary checks the condition under the
/// lock under which it writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The write has no condition.
    #[default]
    Always,
    /// The key has no live entry.
    Absent,
    /// The key has a live entry, of any version.
    Present,
    /// The key has a live entry of one of these versions. An empty list never holds.
    Versions(Vec<Version>),
}

impl Condition {
    /// Whether the condition holds when the key's live entry has the version `live`, or when the key has no live entry.
    pub fn holds(&self, live: Option<Version>) -> bool {
        match (self, live) {
            (Condition::Always, _) | (Condition::Absent, None) | (Condition::Present, Some(_)) => true,
            (Condition::Versions(wanted), Some(version)) => wanted.contains(&version),
            (Condition::Absent, Some(_)) | (Condition::Present | Condition::Versions(_), None) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_looks_at_the_live_version_alone() {
        let [old, new] = [1, 2].map(|time| Version::new(time, 1));
        let old_or_nothing = Condition::Versions(vec![old]);
        for (condition, nothing, at_old, at_new) in [
            (Condition::Always, true, true, true),
            (Condition::Absent, true, false, false),
            (Condition::Present, false, true, true),
            (old_or_nothing, false, true, false),
            (Condition::Versions(Vec::new()), false, false, false),
        ] {
            assert_eq!(condition.holds(None), nothing, "{condition:?}");
            assert_eq!(condition.holds(Some(old)), at_old, "{condition:?}");
            assert_eq!(condition.holds(Some(new)), at_new, "{condition:?}");
        }
    }
}
