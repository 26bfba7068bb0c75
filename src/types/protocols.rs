//! The protocol version. One number covers everything that nodes must agree on: gossip datagrams,
//! the link handshake, link messages and the ring algorithm.
//!
//! A build supports a range of versions, and sends that range in each datagram and link handshake.
//! A link uses the newest version that both ends support. Datagrams and the ring are not
//! negotiated, so they must be the same in all versions of a range.
//!
//! Invariant: two nodes communicate exactly if their ranges overlap.

use std::fmt;
use std::str::FromStr;

use crate::is_injected;

/// An inclusive range of protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Protocols {
    /// The oldest supported version.
    pub oldest: u8,
    /// The newest supported version.
    pub newest: u8,
}

impl Protocols {
    /// Increment `newest` when a release sends messages that the previous release cannot parse.
    /// Leave `oldest` unchanged in that release, so that a rolling upgrade works. See
    /// `docs/release.md`.
    const RELEASED: Protocols = Protocols {
        oldest: 2,
        newest: 2,
    };

    /// Returns the versions that this build supports.
    pub fn supported() -> Protocols {
        let newest = Protocols::RELEASED.newest + u8::from(is_injected("next-protocol"));
        Protocols {
            newest,
            ..Protocols::RELEASED
        }
    }

    /// Returns the newest version in both ranges.
    ///
    /// # Errors
    /// Fails if the ranges do not overlap.
    pub fn negotiate(self, theirs: Protocols) -> Result<u8, ProtocolError> {
        let newest = self.newest.min(theirs.newest);
        let is_shared = newest >= self.oldest.max(theirs.oldest);
        is_shared
            .then_some(newest)
            .ok_or(ProtocolError::Disjoint { ours: self, theirs })
    }
}

impl fmt::Display for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Protocols { oldest, newest } = self;
        if oldest == newest {
            write!(f, "{newest}")
        } else {
            write!(f, "{oldest}-{newest}")
        }
    }
}

impl FromStr for Protocols {
    type Err = ProtocolError;

    fn from_str(text: &str) -> Result<Protocols, ProtocolError> {
        let (oldest, newest) = text.split_once('-').unwrap_or((text, text));
        let version = |text: &str| text.parse().map_err(|_| ProtocolError::Malformed);
        Ok(Protocols {
            oldest: version(oldest)?,
            newest: version(newest)?,
        })
    }
}

/// The reason two nodes cannot agree on a protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The peer did not state its versions.
    #[error("missing or invalid protocol version: expected a number, or a range such as 1-2")]
    Malformed,
    /// The releases of the two nodes are too far apart.
    #[error(
        "no common protocol version: this node supports {ours}, the peer supports {theirs}; upgrade the cluster \
         one release at a time, or restart all nodes together if the changelog says so"
    )]
    Disjoint {
        /// The versions of this node.
        ours: Protocols,
        /// The versions of the peer.
        theirs: Protocols,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_negotiate_the_newest_common_version() {
        let negotiate = |theirs: &str| {
            Protocols {
                oldest: 1,
                newest: 3,
            }
            .negotiate(theirs.parse()?)
        };
        assert_eq!(["2", "2-4", "0-2"].map(negotiate), [Ok(2), Ok(3), Ok(2)]);
        for theirs in ["4-5", "0", "3-1", "", "two"] {
            assert!(negotiate(theirs).is_err(), "{theirs:?}");
        }
        let error = negotiate("4-5").unwrap_err().to_string();
        assert!(
            error.contains("this node supports 1-3, the peer supports 4-5"),
            "{error}"
        );
    }
}
