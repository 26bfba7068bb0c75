//! Preconditions for conditional writes.
//!
//! Invariant: whether a condition holds depends only on the key's stored version.

use serde::{Deserialize, Serialize};

use super::version::Version;

/// The precondition of a write. The key's primary checks it and applies the write in one atomic
/// step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The write is unconditional.
    #[default]
    Always,
    /// The key does not exist. An expired or deleted key counts as absent.
    Absent,
    /// The key exists, with any version.
    Present,
    /// The key exists and has one of these versions. An empty list never matches.
    Versions(Vec<Version>),
}

impl Condition {
    /// Evaluates the condition. `live` is the key's current version, or `None` if the key does not
    /// exist.
    pub fn holds(&self, live: Option<Version>) -> bool {
        match (self, live) {
            (Condition::Always, _) | (Condition::Absent, None) | (Condition::Present, Some(_)) => {
                true
            }
            (Condition::Versions(wanted), Some(version)) => wanted.contains(&version),
            (Condition::Absent, Some(_)) | (Condition::Present | Condition::Versions(_), None) => {
                false
            }
        }
    }

    /// Like [`Condition::holds`], but explains a failure.
    ///
    /// # Errors
    /// A message that says what was expected and what was found.
    pub fn check(&self, live: Option<Version>) -> Result<(), String> {
        let expected = match self {
            _ if self.holds(live) => return Ok(()),
            Condition::Absent => "the key must not exist",
            Condition::Present => "the key must exist",
            Condition::Always | Condition::Versions(_) => "the key must have the given version",
        };
        Err(match live {
            Some(version) => format!("{expected}; its version is \"{version}\""),
            None => format!("{expected}; it does not exist"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn condition_depends_only_on_live_version() {
        let [old, new] = [1, 2].map(|time| Version::new(time, 1));
        let only_old = Condition::Versions(vec![old]);
        for (condition, when_absent, at_old, at_new) in [
            (Condition::Always, true, true, true),
            (Condition::Absent, true, false, false),
            (Condition::Present, false, true, true),
            (only_old, false, true, false),
            (Condition::Versions(Vec::new()), false, false, false),
        ] {
            assert_eq!(condition.holds(None), when_absent, "{condition:?}");
            assert_eq!(condition.holds(Some(old)), at_old, "{condition:?}");
            assert_eq!(condition.holds(Some(new)), at_new, "{condition:?}");
        }
    }
}
