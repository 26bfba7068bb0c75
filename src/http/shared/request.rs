//! Parses keys from request targets and values from request bodies, and enforces their size limits.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hyper::HeaderMap;
use hyper::header::{ACCEPT, CONTENT_TYPE, FORWARDED, HeaderName, VIA};
use percent_encoding::percent_decode_str;
use response::JSON;

use super::error::{ApiError, excerpt};
use super::response;
use crate::edge::Caller;
use crate::types::{ContentType, ContentTypeError, Key};

/// Maximum length of a JSON parser's error message, in characters. The message may quote client
/// input.
const REASON_CHARS_MAX: usize = 300;
/// The start of the query parameter that holds a key.
pub(crate) const KEY_PARAMETER: &str = "key=";
/// The `charset` values accepted for JSON.
const UTF8: [&str; 3] = ["utf-8", "utf8", "us-ascii"];
/// The headers by which a proxy identifies itself or its client.
static PROXY_HEADERS: [HeaderName; 4] = [
    FORWARDED,
    VIA,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-real-ip"),
];

/// Whether the client is on this node's machine. A proxy on this machine can have remote clients.
pub(crate) fn is_local(caller: &Caller, headers: &HeaderMap) -> bool {
    caller.address.ip().to_canonical().is_loopback()
        && !headers.keys().any(|name| PROXY_HEADERS.contains(name))
}

/// Parses the key of a request from the end of its path or, if that is empty, from the query
/// parameter `key`.
///
/// Proxies and browsers normalize a path, even a percent-encoded one: `a//b` and `a/./b` become
/// `a/b`. They leave a query as it is.
pub(crate) fn target_key(path_end: &str, query: Option<&str>) -> Result<Key, ApiError> {
    let Some(query) = query else {
        return key(path_end);
    };
    let mut in_query = query
        .split('&')
        .filter_map(|parameter| parameter.strip_prefix(KEY_PARAMETER));
    match (path_end, in_query.next(), in_query.next()) {
        (_, None, _) => key(path_end),
        ("", Some(encoded), None) => key(&encoded.replace('+', " ")),
        _ => Err(ApiError::invalid(
            "more than one key: send it either in the path or as key=",
        )),
    }
}

/// Parses a percent-encoded key.
pub(crate) fn key(encoded: &str) -> Result<Key, ApiError> {
    let key = match encoded.contains('%') {
        false => Key::parse(encoded),
        true => Key::from_bytes(&percent_decode_str(encoded).collect::<Vec<_>>()),
    };
    key.map_err(|error| ApiError::invalid(error.to_string()))
}

/// Parses the key of a batch operation.
pub(crate) fn json_key(text: &str, encoding: Option<&str>) -> Result<Key, ApiError> {
    let key = match encoding {
        None => Key::parse(text),
        Some(encoding) => Key::from_bytes(&decode(("key", text), ("key_encoding", encoding))?),
    };
    key.map_err(|error| ApiError::invalid(error.to_string()))
}

/// Encodes a key for a JSON response. Returns the text and the value of the `"key_encoding"` field,
/// which is set only if the key is not UTF-8.
pub(crate) fn key_text(key: &[u8]) -> (Cow<'_, str>, Option<&'static str>) {
    str::from_utf8(key).map_or_else(
        |_| (BASE64.encode(key).into(), Some("base64")),
        |text| (text.into(), None),
    )
}

/// Decodes a base64 field of a JSON body. Each argument is a field's name and value: first the
/// data, such as `("value", "aGk=")`, then its encoding, such as `("encoding", "base64")`.
pub(crate) fn decode(
    (name, text): (&str, &str),
    (field, encoding): (&str, &str),
) -> Result<Vec<u8>, ApiError> {
    if encoding != "base64" {
        return Err(ApiError::invalid(format!(
            "invalid value {} for \"{field}\": only \"base64\" is supported",
            excerpt(encoding)
        )));
    }
    BASE64
        .decode(text)
        .map_err(|error| ApiError::invalid(format!("\"{name}\" is not valid base64: {error}")))
}

/// Returns the maximum size of a JSON body that holds a value of up to `value_bytes_max` bytes.
/// Assumes that escaping at most doubles the size of typical text.
pub(crate) const fn json_bytes_max(value_bytes_max: usize) -> usize {
    2 * value_bytes_max + 4096
}

/// The format of a request body, according to its `Content-Type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Json,
    /// URL-encoded form data, the default for `curl -d`.
    Form,
    /// The request has no `Content-Type` header.
    Unspecified,
    Other,
}

/// Determines the body format. Media types and parameters are case-insensitive (RFC 9110, section
/// 8.3.1).
///
/// # Errors
/// 400 if `Content-Type` is not ASCII or is too long, 415 for JSON in a charset other than UTF-8.
pub(crate) fn format(headers: &HeaderMap) -> Result<Format, ApiError> {
    let Some(value) = headers.get(CONTENT_TYPE) else {
        return Ok(Format::Unspecified);
    };
    let text = value
        .to_str()
        .map_err(|_| ApiError::invalid("the Content-Type header is not ASCII"))?;
    ContentType::check(text).map_err(|error| invalid_content_type(&error))?;

    if text == ContentType::PLACEHOLDER {
        return Err(ApiError::invalid(format!(
            "the Content-Type {text} is reserved; take a lease with GET and fill=SECONDS"
        )));
    }

    let mut parts = text.split(';').map(str::trim);
    let essence = parts.next().unwrap_or_default();
    if essence.eq_ignore_ascii_case("application/x-www-form-urlencoded") {
        return Ok(Format::Form);
    }
    if !essence.eq_ignore_ascii_case(JSON) {
        return Ok(Format::Other);
    }

    let charset = parts
        .filter_map(|parameter| parameter.split_once('='))
        .find_map(|(name, value)| {
            name.trim()
                .eq_ignore_ascii_case("charset")
                .then(|| value.trim().trim_matches('"'))
        });
    match charset {
        Some(other) if !UTF8.iter().any(|name| other.eq_ignore_ascii_case(name)) => {
            let message = format!("unsupported charset {}: JSON must be UTF-8", excerpt(other));
            Err(ApiError::unsupported(message, Some((ACCEPT, JSON))))
        }
        _ => Ok(Format::Json),
    }
}

pub(crate) fn invalid_content_type(error: &ContentTypeError) -> ApiError {
    ApiError::invalid(error.to_string())
}

/// Validates the `Content-Type` of a body that must be JSON. For backward compatibility, also
/// accepts a missing header, form data (curl's default) and `text/plain` (the browser default).
pub(crate) fn check_is_json(headers: &HeaderMap) -> Result<(), ApiError> {
    let text = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let essence = text.split(';').next().unwrap_or_default().trim();
    match format(headers)? {
        Format::Other if !essence.eq_ignore_ascii_case("text/plain") => {
            let message = format!(
                "unsupported Content-Type {}: expected {JSON}",
                excerpt(essence)
            );
            Err(ApiError::unsupported(message, Some((ACCEPT, JSON))))
        }
        _ => Ok(()),
    }
}

/// Parses a JSON body. `expected` describes the expected shape, for the error message.
pub(crate) fn parse_json<T: serde::de::DeserializeOwned>(
    body: &[u8],
    expected: &str,
) -> Result<T, ApiError> {
    let invalid =
        |reason| ApiError::invalid(format!("invalid JSON body (expected {expected}): {reason}"));
    // RFC 8259 lets a parser ignore a byte order mark.
    let body = body.trim_prefix("\u{feff}".as_bytes());
    // Reject a JSON array explicitly. Otherwise, serde would accept it and assign its elements to
    // the struct's fields in order.
    if body.trim_ascii_start().starts_with(b"[") {
        return Err(invalid("got an array".into()));
    }
    // Truncate the error message, because it may quote an arbitrarily long field name from the
    // body.
    serde_json::from_slice(body).map_err(|error| {
        invalid(
            error
                .to_string()
                .chars()
                .take(REASON_CHARS_MAX)
                .collect::<String>(),
        )
    })
}
