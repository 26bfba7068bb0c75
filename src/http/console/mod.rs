//! Serves the web console, which shows the state of the cluster and its events.
//!
//! The static files are embedded in the binary and served without authentication. The data comes
//! from `/admin` and `/metrics`, which do require credentials. Invariant: the page loads no
//! third-party resources and sends requests only to cluster members.

use std::collections::BTreeSet;

use axum::body::Body;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, CACHE_CONTROL, CONTENT_SECURITY_POLICY,
    CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, VARY, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Method, Request, Response, StatusCode};

use crate::node::Node;

/// The path of the console page.
const PAGE: &str = "/console";
/// Maximum number of member ports listed in the console's content security policy.
const PORTS_MAX: usize = 50;

macro_rules! files {
    ($($name:literal: $kind:literal,)*) => {
        /// The embedded console files, as (path, content type, contents) tuples. Each path is
        /// relative to [`PAGE`].
        const FILES: &[(&str, &str, &[u8])] =
            &[$((concat!("/", $name), $kind, include_bytes!($name))),*];
    };
}

files! {
    "console.css": "text/css; charset=utf-8",
    "icon.svg": "image/svg+xml",
    "chart.js": "text/javascript; charset=utf-8",
    "cluster.js": "text/javascript; charset=utf-8",
    "dialog.js": "text/javascript; charset=utf-8",
    "dom.js": "text/javascript; charset=utf-8",
    "events.js": "text/javascript; charset=utf-8",
    "findings.js": "text/javascript; charset=utf-8",
    "history.js": "text/javascript; charset=utf-8",
    "key.js": "text/javascript; charset=utf-8",
    "main.js": "text/javascript; charset=utf-8",
    "members.js": "text/javascript; charset=utf-8",
    "metrics.js": "text/javascript; charset=utf-8",
    "ring.js": "text/javascript; charset=utf-8",
    "tables.js": "text/javascript; charset=utf-8",
    "texts.js": "text/javascript; charset=utf-8",
    "value.js": "text/javascript; charset=utf-8",
}

/// Serves a console file, or returns `None` if the request is for something else. `/` redirects to
/// the console.
pub(crate) fn serve<B>(node: &Node, request: &Request<B>, is_tls: bool) -> Option<Response<Body>> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return None;
    }

    let path = request.uri().path();
    if path == "/" {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
        // Like the page's own URLs, this one is relative, because a proxy may serve the node under
        // a prefix.
        response
            .headers_mut()
            .insert(LOCATION, HeaderValue::from_static(&PAGE[1..]));
        return Some(response);
    }

    let name = path.strip_prefix(PAGE)?;
    let (kind, bytes) = match name {
        "" => (
            "text/html; charset=utf-8",
            &include_bytes!("index.html")[..],
        ),
        _ => FILES
            .iter()
            .find(|file| file.0 == name)
            .map(|file| (file.1, file.2))?,
    };

    let mut response = Response::new(Body::from(bytes));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // The contents change between releases but the file names do not, so browsers must revalidate.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(
        CONTENT_SECURITY_POLICY,
        content_security_policy(node, is_tls),
    );
    Some(response)
}

/// Builds the content security policy. The policy allows requests to other members, so that the
/// console keeps working if this node goes down.
///
/// Members are listed as `http://*:PORT`, to avoid revealing their hosts to unauthenticated
/// clients.
fn content_security_policy(node: &Node, is_tls: bool) -> HeaderValue {
    let scheme = if is_tls { "https" } else { "http" };
    let members = node.members();
    let ports: BTreeSet<u16> = members
        .peers()
        .map(|member| member.address.port())
        .collect();
    let members = ports
        .iter()
        .take(PORTS_MAX)
        .map(|port| format!(" {scheme}://*:{port}"));
    let policy_text = format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'{}; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'",
        members.collect::<String>()
    );
    HeaderValue::try_from(policy_text).unwrap_or(HeaderValue::from_static("default-src 'none'"))
}

/// Returns the `Origin` header if it is the address of a cluster member.
pub(crate) fn member_origin(node: &Node, origin: Option<&HeaderValue>) -> Option<HeaderValue> {
    let origin = origin?;
    let (_, address) = origin.to_str().ok()?.split_once("://")?;
    let address = address.parse().ok()?;
    node.members()
        .iter()
        .any(|member| member.address == address)
        .then(|| origin.clone())
}

/// Whether this is a CORS preflight request.
pub(crate) fn is_preflight<B>(request: &Request<B>) -> bool {
    *request.method() == Method::OPTIONS
        && request
            .headers()
            .contains_key("access-control-request-method")
}

pub(crate) fn preflight() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    headers.insert(
        ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("GET, PUT, POST, DELETE"),
    );
    headers.insert(
        ACCESS_CONTROL_ALLOW_HEADERS,
        HeaderValue::from_static("authorization, accept, content-type, if-match, if-none-match"),
    );
    headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("600"));
    response
}

/// Adds the CORS headers that allow `origin` to read the response.
pub(crate) fn add_cors_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(
        ACCESS_CONTROL_EXPOSE_HEADERS,
        HeaderValue::from_static("etag, cache-control, shoal-type"),
    );
    headers.append(VARY, HeaderValue::from_static("origin"));
}
