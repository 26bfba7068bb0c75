//! Builds JSON responses, and sets the security headers that every response carries.

use axum::body::Body;
use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue,
    X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Response, StatusCode};

/// The content type of most responses and request bodies.
pub(crate) const JSON: &str = "application/json";

/// The default content type of a raw response. It applies to values stored without a content type,
/// such as those written as JSON strings.
pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

/// Headers that stop browsers from rendering stored values as active content (stored XSS). They
/// disable MIME sniffing, scripts and subresource loading, and forbid embedding by other origins.
pub(crate) const SECURITY_HEADERS: [(HeaderName, HeaderValue); 3] = [
    (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (
        CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("default-src 'none'; sandbox"),
    ),
    (
        HeaderName::from_static("cross-origin-resource-policy"),
        HeaderValue::from_static("same-origin"),
    ),
];

/// The header that every response without an end needs. By default, nginx holds a response back
/// until it fills a buffer, so a client would receive neither events nor keep-alives.
pub(crate) const UNBUFFERED: [(&str, &str); 1] = [("x-accel-buffering", "no")];

/// Adds [`SECURITY_HEADERS`], unless the response already has a content security policy. The web
/// console sets its own policy.
pub(crate) fn add_security_headers(headers: &mut HeaderMap) {
    if headers.contains_key(CONTENT_SECURITY_POLICY) {
        return;
    }
    for (name, value) in SECURITY_HEADERS {
        headers.insert(name, value);
    }
    headers
        .entry(CACHE_CONTROL)
        .or_insert(const { HeaderValue::from_static("no-store") });
}

pub(crate) fn json(status: StatusCode, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, const { HeaderValue::from_static(JSON) });
    response
}

/// Wraps a fully buffered body.
pub(crate) fn buffered(body: Bytes) -> Either<Full<Bytes>, Body> {
    Either::Left(Full::new(body))
}

pub(crate) type HttpResponse = Response<Either<Full<Bytes>, Body>>;
