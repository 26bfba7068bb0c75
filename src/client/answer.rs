//! A node's answers as values: hits, the cluster, and the reasons why a call failed. No I/O.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, HeaderName, RETRY_AFTER};
use hyper::http::response::Parts;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{ClientError, Result};

/// A value that was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hit {
    /// The value's bytes.
    pub value: Bytes,
    /// The media type it was stored with. `None` in answers to batches, which do not tell.
    pub content_type: Option<String>,
    /// The value's version.
    pub version: Version,
    /// The remaining time to live in whole seconds. `None` if the value does not expire.
    pub ttl: Option<Duration>,
}

/// The version of a value, for conditional writes. It changes with every write of the key, and says nothing else.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Version(pub(super) Box<str>);

impl fmt::Display for Version {
    /// As in the `ETag` header, with its quotes.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The cluster as one node sees it.
#[derive(Clone, Debug, Deserialize)]
pub struct Cluster {
    /// The node that answered.
    pub current_node: String,
    /// The fingerprint of the node's ring.
    pub ring: String,
    /// The members that the node sees.
    pub cluster_status: ClusterStatus,
}

/// The members, and how many there are.
#[derive(Clone, Debug, Deserialize)]
pub struct ClusterStatus {
    /// The number of visible members.
    pub total_nodes: usize,
    /// The number of members that answer.
    pub healthy_nodes: usize,
    /// Every visible member.
    pub nodes: Vec<Member>,
}

/// One member.
#[derive(Clone, Debug, Deserialize)]
pub struct Member {
    /// The member's name.
    pub node_id: String,
    /// The member's address.
    pub address: String,
    /// `healthy`, `suspect` or `unhealthy`.
    pub status: String,
    /// When it was last seen, if ever.
    pub last_seen: Option<String>,
    /// The last round trip to it in microseconds.
    #[serde(default)]
    pub rtt_us: u64,
    /// How many slots it is the primary of.
    #[serde(default)]
    pub slots: usize,
    /// `joining`, `serving` or `stopping`, as the member last reported. `None` if it has not reported yet, or is dead.
    pub readiness: Option<String>,
    /// The fingerprint of the member's ring, if it has reported one.
    pub ring: Option<String>,
}

/// A key that clients ask for often.
#[derive(Clone, Debug, Deserialize)]
pub struct HotKey {
    /// The key.
    pub key: String,
    /// How many requests there are for it in a second.
    pub rate: f64,
    /// The length of its value.
    pub bytes: u64,
    /// The node that gets most of the requests.
    pub node_id: String,
}

/// A node's health.
#[derive(Clone, Debug, Deserialize)]
pub struct Health {
    /// `healthy`, or the state that keeps the node from serving.
    pub status: String,
    /// The node that answered.
    pub node_id: String,
    /// Whole seconds since its process started.
    pub uptime: u64,
}

/// A whole response, whatever its status.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) head: Parts,
    pub(super) body: Bytes,
}

impl Received {
    /// Returns the answer itself, unless the node refused.
    pub(super) fn success(self) -> Result<Received> {
        if self.head.status.is_success() { Ok(self) } else { Err(self.refusal()) }
    }

    /// Parses the body, unless the node refused.
    pub(super) fn json<T: DeserializeOwned>(self) -> Result<T> {
        let body = self.success()?.body;
        serde_json::from_slice(&body)
            .map_err(|error| ClientError::Protocol(format!("an answer that makes no sense: {error}")))
    }

    /// Parses the answer to a probe. A node that does not serve sends it with an error's status.
    pub(super) fn probe<T: DeserializeOwned>(self) -> Result<T> {
        serde_json::from_slice(&self.body).or_else(|_| self.json())
    }

    /// The value. `None` if the key is missing; a missing path is an error.
    pub(super) fn hit(self) -> Result<Option<Hit>> {
        if self.is_miss() {
            return Ok(None);
        }
        let answer = self.success()?;
        let ttl = answer.text(CACHE_CONTROL).and_then(|directives| {
            let age =
                directives.split(',').find_map(|directive| directive.trim().strip_prefix("max-age="))?;
            age.parse().ok().map(Duration::from_secs)
        });
        let content_type = answer.text(CONTENT_TYPE).map(str::to_string);
        Ok(Some(Hit { content_type, version: answer.version()?, ttl, value: answer.body }))
    }

    /// The version of a value that was read or written.
    pub(super) fn version(&self) -> Result<Version> {
        let version = self.text(ETAG).map(|etag| Version(etag.into()));
        version.ok_or_else(|| ClientError::Protocol("an answer without the version of the value".into()))
    }

    /// Whether the key, and not the path, was not found.
    pub(super) fn is_miss(&self) -> bool {
        #[derive(Deserialize)]
        struct Miss {
            found: bool,
        }
        self.head.status == StatusCode::NOT_FOUND
            && serde_json::from_slice::<Miss>(&self.body).is_ok_and(|miss| !miss.found)
    }

    pub(super) fn text(&self, name: HeaderName) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    pub(super) fn refusal(&self) -> ClientError {
        #[derive(Deserialize)]
        struct Refused {
            error: String,
            message: String,
        }
        let status = self.head.status;
        match serde_json::from_slice::<Refused>(&self.body) {
            Ok(Refused { message, .. }) if status == StatusCode::PRECONDITION_FAILED => {
                ClientError::PreconditionFailed(message)
            }
            Ok(Refused { error, message }) => {
                let after =
                    self.head.headers.get(RETRY_AFTER).and_then(|after| after.to_str().ok()?.parse().ok());
                let retry_after = after.map(Duration::from_secs);
                ClientError::Refused { status: status.as_u16(), error, message, retry_after }
            }
            Err(_) => {
                ClientError::Protocol(format!("an answer with status {status} that no shoal node gives"))
            }
        }
    }
}
