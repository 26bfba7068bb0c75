//! Protocol version negotiation, which lets nodes that run consecutive releases work together.
//!
//! The connecting node sends its range of versions in a handshake header, and the peer picks the newest
//! version that both support. If there is none, the peer rejects the link with an error that lists both
//! ranges.
//!
//! Security must never depend on the negotiated version, because a man in the middle can force a downgrade to
//! version 1 by removing the header. The handshake signatures detect only a modified header, not a missing
//! one.

use std::fmt;
use std::str::FromStr;

/// The inclusive range of protocol versions that a node supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Protocols {
    oldest: u16,
    newest: u16,
}

impl Protocols {
    /// The handshake header for version negotiation. In the request, it holds the initiator's supported
    /// versions. In the response, it holds the chosen version.
    pub const HEADER: &str = "shoal-protocols";

    /// The versions that this release supports. Increment `newest` when a release sends messages that the
    /// previous release cannot parse. Leave `oldest` unchanged in that release, so that old and new nodes
    /// still share a version during a rolling upgrade.
    pub const SUPPORTED: Protocols = Protocols { oldest: 1, newest: 1 };

    /// The version range assumed for a peer that does not send `Protocols::HEADER`.
    const IMPLICIT: Protocols = Protocols { oldest: 1, newest: 1 };

    /// Returns the newest protocol version that both this node and the peer support. `header` holds the
    /// peer's version range.
    ///
    /// # Errors
    /// Fails if there is no common version or the header is malformed.
    pub(super) fn negotiate(self, header: Option<&str>) -> Result<u16, NoCommonProtocol> {
        let theirs = header.map_or(Ok(Protocols::IMPLICIT), str::parse);
        let shared = theirs.as_ref().ok().and_then(|theirs| {
            let newest = self.newest.min(theirs.newest);
            (newest >= self.oldest.max(theirs.oldest)).then_some(newest)
        });
        shared.ok_or_else(|| NoCommonProtocol {
            ours: self,
            theirs: header
                .map_or_else(|| Protocols::IMPLICIT.to_string(), |text| text.chars().take(20).collect()),
        })
    }
}

impl fmt::Display for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Protocols { oldest, newest } = self;
        if oldest == newest { write!(f, "{newest}") } else { write!(f, "{oldest}-{newest}") }
    }
}

impl FromStr for Protocols {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Protocols, Self::Err> {
        let (oldest, newest) = text.split_once('-').unwrap_or((text, text));
        Ok(Protocols { oldest: oldest.parse()?, newest: newest.parse()? })
    }
}

/// Two nodes have no protocol version in common, because their releases are too far apart.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "no common link protocol version: this node supports {ours}, the peer supports {theirs}; upgrade the cluster one release at a time"
)]
pub struct NoCommonProtocol {
    ours: Protocols,
    theirs: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_negotiate_the_newest_common_version() {
        let ours = Protocols { oldest: 1, newest: 3 };
        for (theirs, shared) in [
            (None, Some(1)),
            (Some("2"), Some(2)),
            (Some("2-4"), Some(3)),
            (Some("0-2"), Some(2)),
            (Some("4-5"), None),
            (Some("0"), None),
            (Some("3-1"), None),
            (Some(""), None),
            (Some("two"), None),
        ] {
            assert_eq!(ours.negotiate(theirs).ok(), shared, "{theirs:?}");
        }
        let error = ours.negotiate(Some("4-5")).unwrap_err().to_string();
        assert!(
            error.contains("this node supports 1-3") && error.contains("the peer supports 4-5"),
            "{error}"
        );
    }
}
