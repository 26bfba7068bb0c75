//! What takes the cluster's time and memory.

use hyper::Method;
use percent_encoding::utf8_percent_encode;
use serde::{Deserialize, Serialize};

use super::call::{Call, ESCAPED, JSON};
use super::{Client, Result};

/// An entry of the slow log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlowCommand {
    /// The node that received the command.
    pub node_id: String,
    /// When the command ended, in RFC 3339 format.
    pub time: String,
    /// How long it took, in microseconds.
    pub duration_us: u64,
    /// `redis` or `http`.
    pub protocol: String,
    /// The command's name, in lowercase.
    pub command: String,
    /// How many calls of the command were slow, in a pipeline, a transaction or a batch. The other
    /// fields describe the slowest.
    pub calls: u64,
    /// The first key, or the one that has made a transaction slow, with `\xNN` for bytes that are
    /// not UTF-8. Empty if there is none.
    pub key: String,
    /// The SHA-1 of a script, the pattern of a scan, or the prefix of a flush. Empty if there is
    /// none.
    pub subject: String,
    /// The client's address.
    pub client: String,
    /// The name from `CLIENT SETNAME`, or empty.
    pub client_name: String,
    /// The name of the client's API key.
    pub api_key: Option<String>,
}

/// The estimated total of the keys that share a prefix. Each key counts once, with one replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PrefixUsage {
    /// The prefix, with `*` in the place of IDs, and `\xNN` for bytes that are not UTF-8.
    pub prefix: String,
    /// Whether this is just one large key, whose name is `prefix`.
    pub is_key: bool,
    /// The memory of the entries, in bytes.
    pub bytes: u64,
    /// The number of entries.
    pub entries: u64,
}

impl Client {
    /// Returns up to `limit` (1 to 100) entries from the slow logs of all reachable members,
    /// slowest first. Requires the `operate` right.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn slow_commands(&self, limit: usize) -> Result<Vec<SlowCommand>> {
        #[derive(Deserialize)]
        struct Ranking {
            commands: Vec<SlowCommand>,
        }
        let path = format!("/admin/slow-commands?cluster=true&limit={limit}");
        Ok(self
            .call(&Call::new(Method::GET, path, JSON))
            .await?
            .json::<Ranking>()?
            .commands)
    }

    /// Groups the keys that start with `parent` by their next part, and returns up to `limit` (1
    /// to 100) groups, largest first. Keys without a further part are listed under `parent`,
    /// unless they are large. Requires the `operate` right.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn largest_prefixes(&self, parent: &str, limit: usize) -> Result<Vec<PrefixUsage>> {
        #[derive(Deserialize)]
        struct Ranking {
            prefixes: Vec<PrefixUsage>,
        }
        let parent = utf8_percent_encode(parent, ESCAPED);
        let path = format!("/admin/largest-prefixes?cluster=true&limit={limit}&prefix={parent}");
        Ok(self
            .call(&Call::new(Method::GET, path, JSON))
            .await?
            .json::<Ranking>()?
            .prefixes)
    }
}
