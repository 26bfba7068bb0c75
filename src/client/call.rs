//! HTTP API requests. A request is not tied to a node, so it can be retried on any node.

use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, Request};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use shoal_types::Slot;

use super::batch::JsonOperation;
use super::{ClientError, Result, Version};

/// The characters to percent-encode: everything except the unreserved characters of RFC 3986.
pub(super) const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
pub(super) const OCTETS: &str = "application/octet-stream";
pub(super) const JSON: &str = "application/json";
/// The `Prefer` header (RFC 7240).
pub(super) const PREFER: HeaderName = HeaderName::from_static("prefer");
/// The longest that a node holds a request.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// An API request that can be sent to any node.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) body: Bytes,
    /// The slot of the request's key, used to route the request to the primary.
    pub(super) slot: Option<Slot>,
    /// Whether the request is safe to execute more than once.
    pub(super) is_idempotent: bool,
    /// How long the node may hold the request on purpose.
    pub(super) wait: Duration,
}

/// The optional parameters of a write.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteOptions {
    pub(super) ttl: Option<Duration>,
    pub(super) content_type: Option<String>,
    pub(super) condition: Option<Condition>,
}

/// The precondition of a write.
#[derive(Clone, Debug)]
pub(super) enum Condition {
    Absent,
    Version(Version),
}

impl Call {
    pub(super) fn new(method: Method, path: impl Into<String>, accept: &'static str) -> Call {
        Call {
            method,
            path: path.into(),
            headers: vec![(ACCEPT, HeaderValue::from_static(accept))],
            body: Bytes::new(),
            slot: None,
            is_idempotent: true,
            wait: Duration::ZERO,
        }
    }

    fn for_key(method: Method, key: &str, accept: &'static str) -> Call {
        // A proxy may normalize the path, which would turn `a//b` into another key.
        let path = format!("/api/v1/cache/?key={}", utf8_percent_encode(key, ESCAPED));
        Call {
            slot: Some(Slot::of(key.as_bytes())),
            ..Call::new(method, path, accept)
        }
    }

    pub(super) fn get(key: &str) -> Call {
        Call::for_key(Method::GET, key, OCTETS)
    }

    pub(super) fn get_page(key: &str, cursor: u64) -> Call {
        let call = Call::get(key);
        Call {
            path: format!("{}&cursor={cursor}", call.path),
            ..call
        }
    }

    /// Builds a read that takes a lease of this duration if the key is absent.
    pub(super) fn fill(key: &str, lease: Duration) -> Call {
        let call = Call::get(key);
        Call {
            path: format!("{}&fill={}", call.path, lease.as_secs_f64()),
            ..call
        }
    }

    /// Lets the node hold a read for `wait`, in whole seconds and up to its limit.
    pub(super) fn waiting(mut self, wait: Duration) -> Result<Call> {
        let seconds = wait.min(WAIT_MAX).as_secs_f64().ceil() as u64;
        self.add_header(PREFER, &format!("wait={seconds}"))?;
        self.wait = Duration::from_secs(seconds);
        Ok(self)
    }

    pub(super) fn put(key: &str, value: Bytes, options: &WriteOptions) -> Result<Call> {
        let mut call = Call::for_key(Method::PUT, key, JSON);
        if let Some(ttl) = options.ttl {
            // Writing to a `String` cannot fail.
            let _ = write!(call.path, "&ttl={}", ttl.as_secs_f64());
        }
        let content_type = options.content_type.as_deref().unwrap_or(OCTETS);
        call.add_header(CONTENT_TYPE, content_type)?;
        call.body = value;
        call.add_condition(options.condition.as_ref())?;
        Ok(call)
    }

    pub(super) fn delete(key: &str, condition: Option<&Condition>) -> Result<Call> {
        let mut call = Call::for_key(Method::DELETE, key, JSON);
        call.add_condition(condition)?;
        Ok(call)
    }

    /// Builds a read-modify-write request. The response has the same format as a GET response.
    pub(super) fn rmw(rmw: &JsonOperation<'_>) -> Call {
        let mut call = Call::for_key(Method::PATCH, rmw.key, OCTETS);
        call.headers
            .push((CONTENT_TYPE, HeaderValue::from_static(JSON)));
        call.body = serde_json::json!({"op": rmw.op, "by": rmw.by, "ttl": rmw.ttl})
            .to_string()
            .into();
        Call {
            is_idempotent: false,
            ..call
        }
    }

    pub(super) fn post_json(path: &str, body: Vec<u8>) -> Call {
        let mut call = Call::new(Method::POST, path, JSON);
        call.headers
            .push((CONTENT_TYPE, HeaderValue::from_static(JSON)));
        call.body = body.into();
        call
    }

    pub(super) fn add_header(&mut self, name: HeaderName, value: &str) -> Result<()> {
        let value = HeaderValue::try_from(value).map_err(|_| {
            ClientError::Invalid(format!("invalid value {value:?} for header {name}"))
        })?;
        self.headers.push((name, value));
        Ok(())
    }

    fn add_condition(&mut self, condition: Option<&Condition>) -> Result<()> {
        match condition {
            None => return Ok(()),
            Some(Condition::Absent) => self.add_header(IF_NONE_MATCH, "*")?,
            Some(Condition::Version(version)) => self.add_header(IF_MATCH, &version.to_string())?,
        }
        // A conditional write is not idempotent: if the first attempt succeeded, a retry would fail
        // the precondition.
        self.is_idempotent = false;
        Ok(())
    }

    /// Builds the HTTP request, adding the per-node `headers`.
    pub(super) fn to_request(
        &self,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<Request<Full<Bytes>>> {
        let mut request = Request::new(Full::new(self.body.clone()));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self
            .path
            .parse()
            .map_err(|error| ClientError::Invalid(format!("{}: {error}", self.path)))?;
        request
            .headers_mut()
            .extend(headers.iter().chain(&self.headers).cloned());
        Ok(request)
    }
}
