//! Types and parsers for a node's responses: cache hits, cluster state and errors. This module
//! performs no I/O.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, HeaderName, RETRY_AFTER};
use hyper::http::response::Parts;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{ClientError, Result};

/// A value found in the cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hit {
    /// The value's bytes. For a hash, list, set or sorted set, this is one page of it as JSON.
    pub value: Bytes,
    /// The media type that the value was stored with. Always `None` in batch results.
    pub content_type: Option<String>,
    /// The value's version.
    pub version: Version,
    /// The remaining TTL, in whole seconds. `None` if the value does not expire.
    pub ttl: Option<Duration>,
    /// Where the next page of a large collection starts; see
    /// [`Client::get_page`](crate::Client::get_page).
    pub next_cursor: Option<u64>,
}

/// An opaque version identifier, used in conditional writes. Every write to a key produces a new
/// version.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Version(pub(super) Box<str>);

impl fmt::Display for Version {
    /// Formats the version as in the `ETag` header, including the quotes.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// One node's view of the cluster.
#[derive(Clone, Debug, Deserialize)]
pub struct Cluster {
    /// The ID of the node that responded.
    pub current_node: String,
    /// The fingerprint (hash) of the node's ring. Nodes with the same ring report the same
    /// fingerprint.
    pub ring: String,
    /// The members known to the node.
    pub cluster_status: ClusterStatus,
}

/// The list of members, with summary counts.
#[derive(Clone, Debug, Deserialize)]
pub struct ClusterStatus {
    /// The number of known members.
    pub total_nodes: usize,
    /// The number of healthy members.
    pub healthy_nodes: usize,
    /// All known members.
    pub nodes: Vec<Member>,
}

/// A cluster member.
#[derive(Clone, Debug, Deserialize)]
pub struct Member {
    /// The member's node ID.
    pub node_id: String,
    /// The member's address.
    pub address: String,
    /// The member's failure domain (`--zone`).
    #[serde(default)]
    pub zone: String,
    /// `healthy`, `suspect` or `unhealthy`.
    pub status: String,
    /// When the member was last seen, if ever.
    pub last_seen: Option<String>,
    /// The last measured round-trip time to the member, in microseconds.
    #[serde(default)]
    pub rtt_us: u64,
    /// The number of slots for which the member is the primary.
    #[serde(default)]
    pub slots: usize,
    /// Whether the member is alive, but too slow or unreachable to own slots.
    #[serde(default)]
    pub excluded: bool,
    /// The state that the member last announced: `joining`, `serving`, `no_quorum` or `stopping`.
    /// `None` if the member is dead or its state is not known yet.
    pub readiness: Option<String>,
    /// The fingerprint of the member's ring, if known.
    pub ring: Option<String>,
}

/// A frequently requested key.
#[derive(Clone, Debug, Deserialize)]
pub struct HotKey {
    /// The key.
    pub key: String,
    /// The request rate, in requests per second.
    pub rate: f64,
    /// The memory of one replica in bytes, or 0 if the key does not exist.
    pub bytes: u64,
    /// The ID of the node that received the most requests for this key.
    pub node_id: String,
}

/// A node's health.
#[derive(Clone, Debug, Deserialize)]
pub struct Health {
    /// `healthy` if the node is serving requests. Otherwise, the node's current state.
    pub status: String,
    /// The ID of the node that responded.
    pub node_id: String,
    /// The uptime of the process, in whole seconds.
    pub uptime: u64,
}

/// An HTTP response whose body has been read in full. The status code may indicate an error.
#[derive(Debug)]
pub(super) struct RawResponse {
    pub(super) head: Parts,
    pub(super) body: Bytes,
}

impl RawResponse {
    /// Returns the response if its status code indicates success, and an error otherwise.
    pub(super) fn success(self) -> Result<RawResponse> {
        if self.head.status.is_success() {
            Ok(self)
        } else {
            Err(self.to_error())
        }
    }

    /// Parses the body of a successful response as JSON.
    pub(super) fn json<T: DeserializeOwned>(self) -> Result<T> {
        let body = self.success()?.body;
        serde_json::from_slice(&body)
            .map_err(|error| ClientError::Protocol(format!("malformed response: {error}")))
    }

    /// Parses the response to a health probe, even if it has an error status. A node that is not
    /// serving returns an error status together with the usual JSON body.
    pub(super) fn probe<T: DeserializeOwned>(self) -> Result<T> {
        serde_json::from_slice(&self.body).or_else(|_| self.json())
    }

    /// Parses the response to a read. Returns `None` if the key does not exist. A 404 with any
    /// other cause is an error.
    pub(super) fn hit(self) -> Result<Option<Hit>> {
        if self.is_miss() {
            return Ok(None);
        }
        let response = self.success()?;
        let ttl = response.header(CACHE_CONTROL).and_then(|directives| {
            let age = directives
                .split(',')
                .find_map(|directive| directive.trim().strip_prefix("max-age="))?;
            age.parse().ok().map(Duration::from_secs)
        });
        let content_type = response.header(CONTENT_TYPE).map(str::to_string);
        let next_cursor = response
            .header(HeaderName::from_static("shoal-next-cursor"))
            .and_then(|cursor| cursor.parse().ok());
        Ok(Some(Hit {
            content_type,
            next_cursor,
            version: response.version()?,
            ttl,
            value: response.body,
        }))
    }

    /// Returns the version of the value that was read or written.
    pub(super) fn version(&self) -> Result<Version> {
        let version = self.header(ETAG).map(|etag| Version(etag.into()));
        version.ok_or_else(|| ClientError::Protocol("response has no ETag header".into()))
    }

    /// Returns `true` if the response is a 404 for a missing key. Returns `false` for a 404 caused
    /// by an unknown URL path.
    pub(super) fn is_miss(&self) -> bool {
        #[derive(Deserialize)]
        struct Miss {
            found: bool,
        }
        self.head.status == StatusCode::NOT_FOUND
            && serde_json::from_slice::<Miss>(&self.body).is_ok_and(|miss| !miss.found)
    }

    pub(super) fn header(&self, name: HeaderName) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    pub(super) fn to_error(&self) -> ClientError {
        #[derive(Deserialize)]
        struct ErrorBody {
            error: String,
            message: String,
        }

        let status = self.head.status;
        match serde_json::from_slice::<ErrorBody>(&self.body) {
            Ok(ErrorBody { message, .. }) if status == StatusCode::PRECONDITION_FAILED => {
                ClientError::PreconditionFailed(message)
            }
            Ok(ErrorBody { error, message }) => {
                let after = self
                    .head
                    .headers
                    .get(RETRY_AFTER)
                    .and_then(|after| after.to_str().ok()?.parse().ok());
                let retry_after = after.map(Duration::from_secs);
                ClientError::Refused {
                    status: status.as_u16(),
                    error,
                    message,
                    retry_after,
                }
            }
            Err(_) => ClientError::Protocol(format!(
                "unexpected response with status {status}; the server may not be a shoal node"
            )),
        }
    }
}
