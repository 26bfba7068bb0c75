//! The diagnostic report that a node provides for `shoal doctor`, and what is found in those of
//! all nodes.

use std::collections::BTreeMap;
use std::fmt;

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::call::{Call, JSON};
use super::{Client, Result};

/// Something that is wrong with a cluster, or worth knowing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// How much it matters.
    pub severity: Severity,
    /// A fixed word for the kind of problem, such as `dead`, `lost_keys` or `refused`.
    pub kind: String,
    /// The node or the command that it concerns. Empty if there is none.
    pub subject: String,
    /// What is wrong.
    pub problem: String,
    /// What to do. Empty for a note.
    pub remedy: String,
}

/// How much a [`Finding`] matters. The most severe sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The cluster has lost nodes or keys, fails valid commands, or is set up to do so.
    Critical,
    /// The cluster works, but a client or a setting needs attention.
    Warning,
    /// Nothing is wrong.
    Note,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
            Severity::Note => "note",
        })
    }
}

impl Client {
    /// Returns what is wrong with the cluster, the most severe first. Requires the `operate` right.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn findings(&self) -> Result<Vec<Finding>> {
        #[derive(Deserialize)]
        struct Report {
            findings: Vec<Finding>,
        }
        let call = Call::new(Method::GET, "/admin/findings", JSON);
        Ok(self.call(&call).await?.json::<Report>()?.findings)
    }
}

/// A node's diagnostic report. It lists the problems that the node has detected, and the settings
/// that must match across nodes.
#[derive(Clone, Debug, Deserialize)]
pub struct Diagnosis {
    /// The ID of the node that responded.
    pub node_id: String,
    /// The shoal version that the node runs.
    pub version: String,
    /// The reason the node has not joined a cluster yet. `None` if it has joined.
    pub joining: Option<String>,
    /// Why the node could not join a cluster through its `--join` addresses. `None` if the node has
    /// peers or has no `--join` addresses.
    pub alone: Option<String>,
    /// Why this node is incompatible with one of its `--join` nodes. `None` if no incompatibility
    /// was found.
    pub incompatible: Option<String>,
    /// The node's `--quorum`.
    pub quorum: usize,
    /// Why the node lacks its quorum. `None` if it has the quorum.
    pub no_quorum: Option<String>,
    /// The keys that the cluster has lost in the last hour, as far as the node knows.
    #[serde(default)]
    pub losses: Vec<Loss>,
    /// The share of all keys that have lost their replicas in that time.
    #[serde(default)]
    pub lost_percent: f64,
    /// The dead nodes for which some slots wait.
    #[serde(default)]
    pub awaited: Vec<String>,
    /// Why the node would not notice at once that another's process has ended.
    pub lifeline_error: Option<String>,
    /// What has become of the file in `--data-dir` at the node's start. `None` if it had none.
    pub restore: Option<RestoreReport>,
    /// The files in the node's data directory that a start could not use, the oldest first.
    pub kept_files: Vec<String>,
    /// The number of members in the node's ring.
    pub ring_members: usize,
    /// The fingerprint (hash) of the node's ring. Nodes with the same ring report the same
    /// fingerprint.
    pub ring: String,
    /// The number of zones in the node's ring.
    pub zones: usize,
    /// The number of slots whose replicas are all in one zone.
    pub single_zone_slots: usize,
    /// The replication factor (`--copies`).
    pub copies: u8,
    /// A human-readable description of the node's access policy.
    pub open_to: String,
    /// The maximum value size, in bytes.
    pub max_value_size: u64,
    /// When the node's certificate or its CA certificate expires, whichever is earlier, in Unix
    /// milliseconds. `None` if TLS is disabled.
    pub certificate_expiry_ms: Option<u64>,
    /// The IDs of the cluster secrets that the node accepts. The node uses the first one to encrypt
    /// its own traffic.
    pub secrets: Vec<String>,
    /// The clock offset of each peer in milliseconds, by node ID. An offset is positive if the
    /// peer's clock is ahead of this node's clock.
    pub clock_offsets_ms: BTreeMap<String, i64>,
    /// Connectivity problems between this node and other members.
    pub faults: Vec<Fault>,
    /// The number of file descriptors that the node needs, and the system's limit on open files.
    pub open_files: ResourceLimit,
    /// The node's worst-case memory usage and the system's memory limit, in bytes.
    pub memory: ResourceLimit,
    /// How much of the memory for entries is in use.
    #[serde(default)]
    pub used_percent: u64,
    /// The hash tag, or the key without one, that takes the most of that memory, and its estimated
    /// percentage.
    pub largest_tag: Option<(String, u64)>,
    /// The members that are alive, but too slow or unreachable to own slots.
    pub excluded: Vec<String>,
    /// The reasons why the node is not ready.
    pub not_ready: Vec<String>,
    /// Why the last reload of the configuration failed. `None` if it succeeded.
    pub reload_error: Option<String>,
    /// The errors that the node's clients have got in the last five minutes.
    pub problems: Vec<Problem>,
    /// The slowest command in the slow log, and its duration in microseconds.
    pub slowest_command: Option<(String, u64)>,
    /// The number of slots that the node owns, but does not copy yet for lack of free memory.
    pub repair_waiting_slots: u64,
    /// How many of those wait for memory that no eviction can free.
    pub repair_stopped_slots: u64,
    /// The number of blocking commands that the node has received since its start.
    #[serde(default)]
    pub blocking_pops: u64,
    /// The node's `--eviction-policy`.
    #[serde(default)]
    pub eviction_policy: String,
    /// Whether the node has a `--data-dir`.
    #[serde(default)]
    pub has_data_dir: bool,
}

/// The keys that one node has deleted for one cause, because their latest values are lost.
#[derive(Clone, Debug, Deserialize)]
pub struct Loss {
    /// The node's ID.
    pub node_id: String,
    /// `replicas` or `transaction`.
    pub cause: String,
    /// The number of slots that have lost keys.
    pub slots: u64,
    /// The time since the latest loss, in milliseconds.
    pub age_ms: u64,
}

/// The result of a node's start with a saved file.
#[derive(Clone, Debug, Deserialize)]
pub struct RestoreReport {
    /// The number of slots that have returned.
    pub restored_slots: u64,
    /// The number of the other slots, by reason: `running_cluster`, `missing_files`, `other_epoch`,
    /// `unread` or `no_memory`.
    pub discarded_slots: BTreeMap<String, u64>,
    /// Why the file was not read to its end.
    pub error: Option<String>,
    /// The new name of the file, if it was kept because another start could restore more.
    pub kept_as: Option<String>,
    /// The time since, in milliseconds.
    pub age_ms: u64,
}

/// The errors of one command that have the same code. The details are those of the latest.
#[derive(Clone, Debug, Deserialize)]
pub struct Problem {
    /// `refused`, `denied`, `failed`, `closed`, or `unready` for a failure at a node that had not
    /// joined or lacked the quorum.
    pub cause: String,
    /// The command's name in lowercase, or `other` if it is unknown.
    pub command: String,
    /// The Redis or HTTP error code.
    pub code: String,
    /// The error message.
    pub message: String,
    /// The client's address. `None` for a command that a script has called.
    pub client: Option<String>,
    /// The name of the client's API key.
    pub api_key: Option<String>,
    /// The number of errors since there was none for five minutes.
    pub count: u64,
    /// The time since the latest, in milliseconds.
    pub age_ms: u64,
}

/// A connectivity problem between two nodes.
#[derive(Clone, Debug, Deserialize)]
pub struct Fault {
    /// The other member's node ID.
    pub node_id: String,
    /// The other member's address.
    pub address: String,
    /// A human-readable description of the problem, such as which protocol is blocked and in which
    /// direction.
    pub reason: String,
}

/// The amount of a resource that a node needs, and the system's limit on that resource.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct ResourceLimit {
    /// The maximum amount of the resource that the node may need.
    pub wanted: u64,
    /// The system limit. `None` if unlimited.
    pub max: Option<u64>,
}
