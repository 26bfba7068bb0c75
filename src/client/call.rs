//! Requests of the HTTP API as values, so that one can be sent several times and to several nodes.

use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, Request};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::batch::JsonOperation;
use super::{ClientError, Result, Version};
use shoal_model::Slot;

/// Escapes all but the unreserved characters of RFC 3986.
pub(super) const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
pub(super) const OCTETS: &str = "application/octet-stream";
pub(super) const JSON: &str = "application/json";

/// One request. It names no node.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) body: Bytes,
    /// The slot of the key that it is for. Its primary is the best node to ask.
    pub(super) slot: Option<Slot>,
    /// Whether doing it twice comes to the same as doing it once.
    pub(super) is_repeatable: bool,
}

/// What a write takes besides its key and value.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteOptions {
    pub(super) ttl: Option<Duration>,
    pub(super) content_type: Option<String>,
    pub(super) condition: Option<Condition>,
}

/// When a write is to be done.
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
            is_repeatable: true,
        }
    }

    fn of_key(method: Method, key: &str, accept: &'static str) -> Call {
        let path = format!("/api/v1/cache/{}", utf8_percent_encode(key, ESCAPED));
        Call { slot: Some(Slot::of(key.as_bytes())), ..Call::new(method, path, accept) }
    }

    pub(super) fn get(key: &str) -> Call {
        Call::of_key(Method::GET, key, OCTETS)
    }

    pub(super) fn put(key: &str, value: Bytes, options: &WriteOptions) -> Result<Call> {
        let mut call = Call::of_key(Method::PUT, key, JSON);
        if let Some(ttl) = options.ttl {
            // Into a string: this does not fail.
            let _ = write!(call.path, "?ttl={}", ttl.as_secs_f64());
        }
        let content_type = options.content_type.as_deref().unwrap_or(OCTETS);
        call.add(CONTENT_TYPE, content_type)?;
        call.body = value;
        call.add_condition(options.condition.as_ref())?;
        Ok(call)
    }

    pub(super) fn delete(key: &str, condition: Option<&Condition>) -> Result<Call> {
        let mut call = Call::of_key(Method::DELETE, key, JSON);
        call.add_condition(condition)?;
        Ok(call)
    }

    /// An edit, whose answer is that of a GET.
    pub(super) fn edit(edit: &JsonOperation<'_>) -> Call {
        let mut call = Call::of_key(Method::PATCH, edit.key, OCTETS);
        call.headers.push((CONTENT_TYPE, HeaderValue::from_static(JSON)));
        call.body = serde_json::json!({"op": edit.op, "by": edit.by, "ttl": edit.ttl}).to_string().into();
        Call { is_repeatable: false, ..call }
    }

    pub(super) fn post_json(path: &str, body: Vec<u8>) -> Call {
        let mut call = Call::new(Method::POST, path, JSON);
        call.headers.push((CONTENT_TYPE, HeaderValue::from_static(JSON)));
        call.body = body.into();
        call
    }

    pub(super) fn add(&mut self, name: HeaderName, value: &str) -> Result<()> {
        let value = HeaderValue::try_from(value)
            .map_err(|_| ClientError::Invalid(format!("{value:?} cannot be the header {name}")))?;
        self.headers.push((name, value));
        Ok(())
    }

    fn add_condition(&mut self, condition: Option<&Condition>) -> Result<()> {
        match condition {
            None => return Ok(()),
            Some(Condition::Absent) => self.add(IF_NONE_MATCH, "*")?,
            Some(Condition::Version(version)) => self.add(IF_MATCH, &version.to_string())?,
        }
        // The second time, the condition would fail on what the first time has written.
        self.is_repeatable = false;
        Ok(())
    }

    /// The request, with headers of the connection that it goes by.
    pub(super) fn to_request(&self, headers: &[(HeaderName, HeaderValue)]) -> Result<Request<Full<Bytes>>> {
        let mut request = Request::new(Full::new(self.body.clone()));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() =
            self.path.parse().map_err(|error| ClientError::Invalid(format!("{}: {error}", self.path)))?;
        request.headers_mut().extend(headers.iter().chain(&self.headers).cloned());
        Ok(request)
    }
}
