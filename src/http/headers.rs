//! Request header validation common to all paths, per RFC 9110 and RFC 9112. See `docs/http.md`.
//!
//! If a header affects the meaning of a request, either the handler honors the header or this
//! module rejects the request.
//!
//! Invariant: a validated request has one `Host`, an unambiguous body length, and no content
//! encoding.

use hyper::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_ENCODING, CONTENT_LANGUAGE, CONTENT_RANGE,
    CONTENT_TYPE, EXPECT, HOST, HeaderMap, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH,
    ORIGIN, TRANSFER_ENCODING,
};
use hyper::{Method, Request, Version};

use super::credentials::KEY_HEADER;
use super::host::Host;
use super::shared::error::{ApiError, excerpt};
use super::shared::negotiation;
use crate::security::PROOF_HEADER;

const CHUNKED: &str = "chunked";
const CONTINUE: &str = "100-continue";
/// Sent by browsers to indicate whether a request is cross-site.
const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The request headers that authentication and other later steps need. Validation collects them in
/// one pass, to avoid repeated hash lookups.
#[derive(Default)]
pub(super) struct Fields<'a> {
    /// The request's host. Only an HTTP/1.0 request may omit it.
    pub(super) host: Option<Host<'a>>,
    pub(super) authorization: Option<&'a HeaderValue>,
    pub(super) api_key: Option<&'a HeaderValue>,
    pub(super) origin: Option<&'a HeaderValue>,
    pub(super) fetch_site: Option<&'a HeaderValue>,
    pub(super) has_transfer_coding: bool,
}

/// Validates the request line and headers, and returns the headers that are needed to process the
/// request.
///
/// # Errors
/// 400, 406, 415, 417 or 501. The error message lists the supported values.
pub(super) fn check<B>(request: &Request<B>) -> Result<Fields<'_>, ApiError> {
    let headers = request.headers();
    // Most requests have only a few headers, so one pass over all of them is cheaper than a lookup
    // for each name.
    let (mut fields, mut host, mut has_accepted_codings) = (Fields::default(), None, false);
    let has_content = matches!(*request.method(), Method::PUT | Method::POST);
    for (name, value) in headers {
        match *name {
            HOST => host = Some(value),
            AUTHORIZATION => fields.authorization = Some(value),
            ORIGIN => fields.origin = Some(value),
            TRANSFER_ENCODING => {
                check_transfer_coding(value)?;
                fields.has_transfer_coding = true;
            }
            EXPECT => check_expectation(value)?,
            CONTENT_ENCODING if has_content => check_content_coding(value)?,
            CONTENT_RANGE if has_content => {
                let reason = "Content-Range is not supported: partial values cannot be written";
                return Err(ApiError::invalid(reason));
            }
            CONTENT_LANGUAGE if has_content => {
                let reason =
                    "Content-Language is not supported: only Content-Type is stored with a value";
                return Err(ApiError::unsupported(reason, None));
            }
            // Repeated `Accept-Encoding` headers form one list, so check them together after the
            // loop.
            ACCEPT_ENCODING => has_accepted_codings = true,
            _ if *name == KEY_HEADER => fields.api_key = Some(value),
            _ if *name == FETCH_SITE => fields.fetch_site = Some(value),
            _ => {}
        }
    }

    if has_accepted_codings {
        check_identity(headers)?;
    }
    if headers.keys_len() < headers.len() {
        check_duplicates(headers)?;
    }
    check_target(request)?;

    let from_header = match host {
        Some(value) => Some(Host::from_header(value).ok_or_else(|| bad_host(value))?),
        None if request.version() >= Version::HTTP_11 => {
            return Err(ApiError::invalid(
                "missing Host header, which HTTP/1.1 requires",
            ));
        }
        None => None,
    };
    fields.host = match request.uri().authority() {
        Some(authority) => {
            Some(Host::from_target(request.uri()).ok_or_else(|| bad_host(authority.as_str()))?)
        }
        None => from_header,
    };
    Ok(fields)
}

/// Rejects preconditions on a resource that has no version.
///
/// # Errors
/// 400 if the request has `If-Match` or `If-None-Match`, since neither can be evaluated.
pub(super) fn check_unconditional(headers: &HeaderMap) -> Result<(), ApiError> {
    match [IF_MATCH, IF_NONE_MATCH]
        .iter()
        .find(|name| headers.contains_key(*name))
    {
        None => Ok(()),
        Some(name) => Err(ApiError::invalid(format!(
            "{name} is not supported for this path, only for single-key requests. In a batch, set if_match or if_none_match on each operation"
        ))),
    }
}

fn bad_host(sent: impl AsRef<[u8]>) -> ApiError {
    ApiError::invalid(format!(
        "invalid host {}: expected a host name or IP address with an optional port",
        excerpt(sent)
    ))
}

/// Rejects any `Transfer-Encoding` other than `chunked`, the only one that the node can decode. If
/// the node accepted `gzip`, for example, it would store the compressed bytes as the value.
fn check_transfer_coding(value: &HeaderValue) -> Result<(), ApiError> {
    let text = value.to_str().unwrap_or_default();
    let codings: Vec<&str> = text
        .split(',')
        .map(str::trim)
        .filter(|coding| !coding.is_empty())
        .collect();

    match codings.as_slice() {
        [only] if only.eq_ignore_ascii_case(CHUNKED) => Ok(()),
        all if !all.is_empty()
            && all
                .iter()
                .all(|coding| coding.eq_ignore_ascii_case(CHUNKED)) =>
        {
            Err(ApiError::invalid(
                "Transfer-Encoding lists \"chunked\" more than once",
            ))
        }
        _ => Err(ApiError::not_implemented(format!(
            "unsupported Transfer-Encoding {}: only \"{CHUNKED}\" is supported",
            excerpt(value)
        ))),
    }
}

fn check_expectation(value: &HeaderValue) -> Result<(), ApiError> {
    if value.is_empty() || value.as_bytes().eq_ignore_ascii_case(CONTINUE.as_bytes()) {
        return Ok(());
    }
    Err(ApiError::expectation_failed(format!(
        "unsupported Expect header {}: only \"{CONTINUE}\" is supported",
        excerpt(value)
    )))
}

/// Rejects any `Content-Encoding` other than `identity`. The store does not keep a value's
/// encoding, so an encoded value would later be returned without its `Content-Encoding` header.
fn check_content_coding(value: &HeaderValue) -> Result<(), ApiError> {
    let text = value.to_str().unwrap_or("?");
    let mut codings = text
        .split(',')
        .map(str::trim)
        .filter(|coding| !coding.is_empty());
    if codings.all(|coding| coding.eq_ignore_ascii_case("identity")) {
        return Ok(());
    }
    let reason = format!(
        "unsupported Content-Encoding {}: only \"identity\" is supported. To store compressed data, omit this header and set a Content-Type such as application/gzip",
        excerpt(value)
    );
    Err(ApiError::unsupported(
        reason,
        Some((ACCEPT_ENCODING, "identity")),
    ))
}

fn check_identity(headers: &HeaderMap) -> Result<(), ApiError> {
    let codings = negotiation::joined(headers, &ACCEPT_ENCODING)?;
    if codings
        .is_some_and(|codings| codings.contains('=') && negotiation::excludes_identity(&codings))
    {
        return Err(ApiError::not_acceptable(
            "Accept-Encoding must allow \"identity\", because responses are never compressed",
        ));
    }
    Ok(())
}

/// Rejects a request that repeats a single-valued header, because it would be ambiguous which value
/// applies.
fn check_duplicates(headers: &HeaderMap) -> Result<(), ApiError> {
    const SINGLE: [HeaderName; 8] = [
        HOST,
        CONTENT_TYPE,
        AUTHORIZATION,
        ORIGIN,
        KEY_HEADER,
        FETCH_SITE,
        HeaderName::from_static(PROOF_HEADER),
        TRANSFER_ENCODING,
    ];
    for name in &SINGLE {
        if headers.get_all(name).iter().nth(1).is_some() {
            return Err(ApiError::invalid(format!("duplicate {name} header")));
        }
    }
    Ok(())
}

/// Checks that the request target is a path or an absolute URI (RFC 9112, section 3.2). The other
/// target forms are used only by `CONNECT` and `OPTIONS *`, which are not supported.
fn check_target<B>(request: &Request<B>) -> Result<(), ApiError> {
    let (target, method) = (request.uri(), request.method());
    if *method == Method::CONNECT || (*method == Method::OPTIONS && target.path() == "*") {
        return Err(ApiError::method_not_allowed(
            format!("method {} is not supported", excerpt(method.as_str())),
            Some(""),
        ));
    }
    let is_http = target
        .scheme_str()
        .is_none_or(|scheme| scheme == "http" || scheme == "https");
    if !is_http || !target.path().starts_with('/') {
        return Err(ApiError::invalid(format!(
            "invalid request target {}: expected a path or an http URI",
            excerpt(target.to_string())
        )));
    }
    Ok(())
}
