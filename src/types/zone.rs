//! Failure domains. Invariant: a zone name is short printable ASCII, so it is safe in datagrams and
//! logs.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The name of a group of nodes that can fail together, such as a machine, a rack or an
/// availability zone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Zone(Arc<str>);

impl Zone {
    /// The maximum length of a name, in bytes.
    pub const BYTES_MAX: usize = 64;
}

/// The default zone of a node that advertises this IP address.
impl From<IpAddr> for Zone {
    fn from(host: IpAddr) -> Zone {
        Zone(host.to_canonical().to_string().into())
    }
}

impl FromStr for Zone {
    type Err = ZoneError;

    fn from_str(text: &str) -> Result<Zone, ZoneError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte);
        let is_valid = (1..=Zone::BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed);
        if is_valid {
            Ok(Zone(text.into()))
        } else {
            Err(ZoneError(text.into()))
        }
    }
}

impl TryFrom<String> for Zone {
    type Error = ZoneError;

    fn try_from(text: String) -> Result<Zone, ZoneError> {
        text.parse()
    }
}

impl From<Zone> for String {
    fn from(zone: Zone) -> String {
        zone.to_string()
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The error returned for an invalid zone name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid zone {0:?}: must be 1 to 64 letters, digits, '.', '_', '-' or ':'")]
pub struct ZoneError(Box<str>);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_zone_can_also_be_named() {
        for (host, name) in [
            ("10.0.0.1", "10.0.0.1"),
            ("::ffff:10.0.0.1", "10.0.0.1"),
            ("fd00::1", "fd00::1"),
        ] {
            assert_eq!(
                Ok(Zone::from(host.parse::<IpAddr>().unwrap())),
                name.parse()
            );
        }
    }

    #[test]
    fn invalid_name_is_rejected_when_decoded() {
        for name in ["", "two words", "a,b", "ä", &"z".repeat(65)] {
            assert!(
                serde_json::from_value::<Zone>(name.into()).is_err(),
                "{name:?}"
            );
        }
    }
}
