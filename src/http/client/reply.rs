//! Builds the HTTP responses for key operations. Security headers stop a browser from running a
//! stored value as a script or web page.

use bytes::Bytes;
use http_body_util::Either;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, HeaderMap, HeaderName, HeaderValue, VARY};
use hyper::{Response, StatusCode};

use super::json::{StreamingJson, body_bytes, ceil_seconds, is_large, value, write_body};
use crate::http::shared::response::{
    HttpResponse, JSON, TEXT, add_security_headers, buffered, json,
};
use crate::node::{Done, Operation, Outcome};
use crate::runtime::SMALL_VALUE_BYTES;
use crate::types::{ContentType, Entry, UptimeMs, Version};

thread_local! {
    /// The headers common to responses that return a cache entry. Cloning this map is twice as fast
    /// as inserting the headers one by one.
    static ENTRY_HEADERS: HeaderMap = {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
        headers.insert(ETAG, HeaderValue::from_static(""));
        // Entries are access-controlled and can change at any time, so forbid shared HTTP caches
        // and require ETag revalidation on every use.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
        // Without `Vary: accept`, an HTTP cache could serve JSON to a client that requested raw
        // bytes.
        headers.insert(VARY, HeaderValue::from_static("accept"));
        add_security_headers(&mut headers);
        headers
    };
}

/// The header that marks a write as degraded: its slot has fewer in-sync replicas than owners. JSON
/// responses use `"degraded": true` instead.
const DEGRADED: HeaderName = HeaderName::from_static("shoal-degraded");

/// Builds the JSON response for a single operation outside a batch.
pub(crate) fn to_response(
    operation: &Operation,
    done: &Done,
    is_degraded: bool,
    now: UptimeMs,
) -> HttpResponse {
    let value = value(operation, done).filter(|value| is_large(value));
    let mut gap = 0;
    let bytes = if value.is_some() {
        SMALL_VALUE_BYTES
    } else {
        body_bytes(operation, done)
    };
    let mut body = Vec::with_capacity(bytes);
    write_body(
        &mut body,
        operation,
        done,
        is_degraded,
        now,
        None,
        value.map(|_| &mut gap),
    );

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
        Some(value) => Either::Right(axum::body::Body::new(StreamingJson::new(
            &body,
            gap,
            value.clone(),
        ))),
        None => buffered(body),
    })
}

/// Builds a response that contains the entry's raw bytes.
pub(crate) fn raw(entry: &Entry, now: UptimeMs) -> Response<Bytes> {
    let mut response = with_headers(entry.value.clone().into_bytes(), entry, now);
    // A value written over the Redis protocol has no content type. Serve it as text if it is valid
    // UTF-8, and as binary otherwise.
    let untyped = || {
        if str::from_utf8(response.body()).is_ok() {
            TEXT
        } else {
            ContentType::OCTETS
        }
    };
    let content_type = entry
        .content_type
        .as_ref()
        .map_or_else(untyped, ContentType::as_str);
    // This node does not validate the content type of entries replicated from other nodes. If the
    // content type is not a valid header value, fall back to `application/octet-stream`.
    let content_type = HeaderValue::from_str(content_type)
        .unwrap_or(HeaderValue::from_static(ContentType::OCTETS));
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// Builds the response to a PUT of raw bytes.
pub(crate) fn stored_raw(version: Version) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response.headers_mut().insert(ETAG, etag(version));
    response
}

/// Adds the [`DEGRADED`] header to the raw response to a degraded write.
pub(crate) fn mark_degraded(mut response: Response<Bytes>, is_degraded: bool) -> Response<Bytes> {
    if is_degraded {
        response
            .headers_mut()
            .insert(DEGRADED, HeaderValue::from_static("true"));
    }
    response
}

/// Builds a 304 response.
pub(crate) fn not_modified(entry: &Entry, now: UptimeMs) -> Response<Bytes> {
    let mut response = with_headers(Bytes::new(), entry, now);
    *response.status_mut() = StatusCode::NOT_MODIFIED;
    response.headers_mut().remove(CONTENT_TYPE);
    response
}

pub(crate) fn status(outcome: &Outcome) -> StatusCode {
    match outcome {
        Outcome::Miss => StatusCode::NOT_FOUND,
        Outcome::Hit(_)
        | Outcome::Stored { .. }
        | Outcome::Deleted { .. }
        | Outcome::Ran { .. }
        | Outcome::Verdict(_)
        | Outcome::Watched(_)
        | Outcome::Probed(_)
        | Outcome::Acknowledged => StatusCode::OK,
    }
}

/// Builds a response with the entry's `ETag` and caching headers.
pub(crate) fn with_headers(body: Bytes, entry: &Entry, now: UptimeMs) -> Response<Bytes> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    *headers = ENTRY_HEADERS.with(Clone::clone);
    headers.insert(ETAG, etag(entry.version));
    if let Some(left) = entry.ttl_left(now) {
        // Report the remaining TTL as `max-age`. Because of `no-cache`, HTTP caches must still
        // revalidate on every use.
        let control = HeaderValue::from_str(&format!(
            "private, no-cache, max-age={}",
            ceil_seconds(left)
        ));
        headers.insert(
            CACHE_CONTROL,
            control.unwrap_or(HeaderValue::from_static("no-store")),
        );
    }
    response
}

pub(crate) fn etag(version: Version) -> HeaderValue {
    let mut quoted = [b'"'; Version::TEXT_BYTES + 2];
    quoted[1..=Version::TEXT_BYTES].copy_from_slice(&version.to_ascii());
    HeaderValue::from_bytes(&quoted).unwrap_or(HeaderValue::from_static("\"\""))
}
