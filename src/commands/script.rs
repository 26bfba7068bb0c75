//! A Lua script as one call of a program. The caller of [`Program::run`](crate::Program::run)
//! provides the engine.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shoal_types::{Database, Key, wire};

use crate::table::commands;
use crate::{Argument, Call, Error, Flags};

// The key is the first one that the script touches.
commands! {
    "eval"    2 [READ WRITE DATA INTERNAL] FIRST |_, _| Err(NO_SCRIPT);
    "eval_ro" 2 [READ DATA INTERNAL]       FIRST |_, _| Err(NO_SCRIPT);
}

const NO_SCRIPT: Error = Error::from_static("ERR", "internal error: the call has no script");

/// A script with its arguments, and with what it needs to know about its client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Invocation {
    /// The script's text. Compiled code never crosses a link.
    #[serde(with = "wire::value")]
    pub source: Bytes,
    /// `KEYS`, in which applications also pass things that are not keys.
    pub keys: Vec<Argument>,
    /// `ARGV`.
    pub arguments: Vec<Argument>,
    /// The client's database.
    pub database: Database,
    /// Whether the client speaks RESP3.
    pub is_resp3: bool,
    /// Whether the command was `EVAL_RO` or `EVALSHA_RO`.
    pub is_read_only: bool,
    /// The seed of `math.random`. Each run gets the same one, or running again would favor the
    /// choices that need no further run.
    pub seed: u32,
    /// What the client may do.
    pub rights: Rights,
}

/// A client's rights. They travel with a script, because its commands are known only where it runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Rights {
    /// The name of the client's API key. Empty for an anonymous client.
    pub tenant: String,
    /// Whether the client has the right `read`.
    pub may_read: bool,
    /// Whether the client has the right `write`.
    pub may_write: bool,
    /// The prefixes of the keys that the client may use in any database. Empty for all keys.
    pub prefixes: Vec<String>,
}

impl Invocation {
    /// Whether the script may change a key.
    #[must_use]
    pub fn may_write(&self) -> bool {
        !self.is_read_only && self.rights.may_write
    }
}

impl Rights {
    /// Whether `key` has one of the client's prefixes.
    #[must_use]
    pub fn covers(&self, key: &Key) -> bool {
        self.covers_name(Database::strip(key.as_bytes()))
    }

    /// Whether a channel, or a key within its database, has one of the client's prefixes.
    #[must_use]
    pub fn covers_name(&self, name: &[u8]) -> bool {
        self.prefixes.is_empty()
            || self
                .prefixes
                .iter()
                .any(|prefix| name.starts_with(prefix.as_bytes()))
    }

    /// Checks that the client may run `call`.
    ///
    /// # Errors
    /// `NOPERM`.
    pub fn check(&self, call: &Call) -> Result<(), Error> {
        let reason = match call.flags() {
            flags if flags.contains(Flags::WRITE) && !self.may_write => {
                "is not allowed to write".into()
            }
            flags if flags.contains(Flags::READ) && !self.may_read => {
                "is not allowed to read".into()
            }
            _ if call.keys().iter().all(|key| self.covers(key)) => return Ok(()),
            _ => format!(
                "has no access to the requested cache key; allowed prefixes: {:?}",
                self.prefixes
            ),
        };
        Err(Error::with_code(
            "NOPERM",
            format!("API key {:?} {reason}", self.tenant),
        ))
    }
}
