//! Answers about keys: their status, their headers, and what keeps a client's bytes from being a page of the node.

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, HeaderMap, HeaderName, HeaderValue, VARY,
    X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Response, StatusCode};

use super::json::{LongJson, body_bytes, is_long, value, whole_seconds, write_body};
use super::service::HttpResponse;
use crate::model::{ContentType, Entry, UptimeMs, Version};
use crate::node::{Done, Operation, Outcome};
use crate::runtime::SHORT_BYTES;

/// What most answers are, and the bodies of most requests.
pub(super) const JSON: &str = "application/json";
/// What a value without a content type is when it leaves as raw bytes: it came in as a JSON string.
pub(super) const TEXT: &str = "text/plain; charset=utf-8";

thread_local! {
    /// The headers of an answer with an entry. A copy of this map costs half of what as many insertions do.
    static OF_ENTRY: HeaderMap = {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
        headers.insert(ETAG, HeaderValue::from_static(""));
        // A cache knows neither the rights of its clients nor the next write. It may keep the value for this client alone, and has to
        // ask each time whether the ETag is still right.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
        // Or a cache would answer with JSON where the bytes are wanted.
        headers.insert(VARY, HeaderValue::from_static("accept"));
        confine(&mut headers);
        headers
    };
}

/// What `"degraded": true` is in an answer without a body.
const DEGRADED: HeaderName = HeaderName::from_static("shoal-degraded");

/// What keeps an answer from being a page of the node's origin, whatever bytes of a client are in it: they are what their type
/// says, and as a document may load and run nothing, nor be a part of a page elsewhere.
pub(super) const CONFINED: [(HeaderName, HeaderValue); 3] = [
    (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (CONTENT_SECURITY_POLICY, HeaderValue::from_static("default-src 'none'; sandbox")),
    (HeaderName::from_static("cross-origin-resource-policy"), HeaderValue::from_static("same-origin")),
];

/// Confines an answer by [`CONFINED`], unless it has a policy of its own, as the console has.
pub(super) fn confine(headers: &mut HeaderMap) {
    if headers.contains_key(CONTENT_SECURITY_POLICY) {
        return;
    }
    for (name, value) in CONFINED {
        headers.insert(name, value);
    }
    headers.entry(CACHE_CONTROL).or_insert(const { HeaderValue::from_static("no-store") });
}

pub(super) fn json(status: StatusCode, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, const { HeaderValue::from_static(JSON) });
    response
}

/// A body that is there as a whole.
pub(super) fn whole(body: Bytes) -> Either<Full<Bytes>, axum::body::Body> {
    Either::Left(Full::new(body))
}

/// The answer to one operation, as a single call gives it.
pub(super) fn to_response(operation: &Operation, done: &Done, now: UptimeMs) -> HttpResponse {
    let value = value(operation, done).filter(|value| is_long(value));
    let mut gap = 0;
    let bytes = if value.is_some() { SHORT_BYTES } else { body_bytes(operation, done) };
    let mut body = Vec::with_capacity(bytes);
    write_body(&mut body, operation, done, now, None, value.map(|_| &mut gap));
    let response = match &done.outcome {
        Outcome::Hit(entry) => with_headers(body.into(), entry, now),
        outcome => {
            let mut response = json(status(outcome), body);
            if let Some(version) = outcome.version() {
                response.headers_mut().insert(ETAG, etag(version));
            }
            response
        }
    };
    response.map(|body| match value {
        Some(value) => Either::Right(axum::body::Body::new(LongJson::new(&body, gap, value.clone()))),
        None => whole(body),
    })
}

/// A hit as the raw bytes that were stored.
pub(super) fn raw(entry: &Entry, now: UptimeMs) -> Response<Bytes> {
    let mut response = with_headers(entry.value.clone(), entry, now);
    // A Redis client stores any bytes without a type.
    let untyped = || if str::from_utf8(&entry.value).is_ok() { TEXT } else { ContentType::OCTETS };
    let content_type = entry.content_type.as_ref().map_or_else(untyped, ContentType::as_str);
    // It was a header's value when it came in; a peer could send anything.
    let content_type =
        HeaderValue::from_str(content_type).unwrap_or(HeaderValue::from_static(ContentType::OCTETS));
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// The answer to a PUT of raw bytes.
pub(super) fn stored_raw(version: Version, degraded: bool) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response.headers_mut().insert(ETAG, etag(version));
    if degraded {
        response.headers_mut().insert(DEGRADED, HeaderValue::from_static("true"));
    }
    response
}

/// The answer to a client that has this version already.
pub(super) fn not_modified(entry: &Entry, now: UptimeMs) -> Response<Bytes> {
    let mut response = with_headers(Bytes::new(), entry, now);
    *response.status_mut() = StatusCode::NOT_MODIFIED;
    response.headers_mut().remove(CONTENT_TYPE);
    response
}

pub(super) fn status(outcome: &Outcome) -> StatusCode {
    match outcome {
        Outcome::Miss(_) | Outcome::Gone => StatusCode::NOT_FOUND,
        Outcome::Hit(_) | Outcome::Stored { .. } | Outcome::Deleted { .. } | Outcome::Edited(_) => {
            StatusCode::OK
        }
    }
}

/// An answer with the headers of an entry.
pub(super) fn with_headers(body: Bytes, entry: &Entry, now: UptimeMs) -> Response<Bytes> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    *headers = OF_ENTRY.with(Clone::clone);
    headers.insert(ETAG, etag(entry.version));
    if let Some(left) = entry.ttl_left(now) {
        // `max-age` only says when the value expires.
        let control = HeaderValue::from_str(&format!("private, no-cache, max-age={}", whole_seconds(left)));
        headers.insert(CACHE_CONTROL, control.unwrap_or(HeaderValue::from_static("no-store")));
    }
    response
}

fn etag(version: Version) -> HeaderValue {
    let mut quoted = [b'"'; Version::TEXT_BYTES + 2];
    quoted[1..=Version::TEXT_BYTES].copy_from_slice(&version.to_ascii());
    HeaderValue::from_bytes(&quoted).unwrap_or(HeaderValue::from_static("\"\""))
}
