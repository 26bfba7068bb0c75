//! Reading requests: keys from paths and values from bodies, each bounded and each with its own error.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use hyper::HeaderMap;
use hyper::body::Body;
use hyper::header::{ACCEPT, CONTENT_TYPE};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::bodies::{self, too_long};
use super::error::ApiError;
use super::json;
use super::reply::JSON;
use super::ttl::{self, JsonTtl};
use crate::edge::Bodies;
use crate::model::{ContentType, ContentTypeError, Key};
use crate::node::NewValue;

/// The longest part of an error that the client wrote.
const REASON_CHARS_MAX: usize = 300;
/// The longest part of one field or name in an error.
const SHOWN_CHARS: usize = 40;
/// The names of character sets that JSON may be said to be in.
const UTF8: [&str; 3] = ["utf-8", "utf8", "us-ascii"];

/// The key in the rest of a path.
pub(super) fn key(encoded: &str) -> Result<Key, ApiError> {
    let key = match encoded.contains('%') {
        false => Key::parse(encoded),
        true => Key::from_bytes(&percent_decode_str(encoded).collect::<Vec<_>>()),
    };
    key.map_err(|error| ApiError::invalid(error.to_string()))
}

/// The key in the JSON of a batch.
pub(super) fn json_key(text: String, encoding: Option<&str>) -> Result<Key, ApiError> {
    let key = match encoding {
        None => Key::parse(text),
        Some(encoding) => Key::from_bytes(&decode(("key", &text), ("key_encoding", encoding))?),
    };
    key.map_err(|error| ApiError::invalid(error.to_string()))
}

/// The bytes of a field in the encoding that another field names. Both come with their names.
fn decode((name, text): (&str, &str), (field, encoding): (&str, &str)) -> Result<Vec<u8>, ApiError> {
    if encoding != "base64" {
        return Err(ApiError::invalid(format!(
            "\"{field}\" is {}, only \"base64\" is known",
            shown(encoding)
        )));
    }
    BASE64.decode(text).map_err(|error| ApiError::invalid(format!("\"{name}\" is not base64: {error}")))
}

/// The value in a PUT's body: raw bytes or a JSON object, as the [`format()`] of the headers says.
pub(super) async fn new_value<B>(
    key: &Key,
    format: Format,
    headers: &HeaderMap,
    query: Option<&str>,
    body: B,
    bytes_max: usize,
    bodies: &Bodies,
) -> Result<NewValue, ApiError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: fmt::Display,
{
    match format {
        Format::Json => {
            let in_query = ttl::in_query(query)?;
            let (body, held) = bodies::read(bodies, headers, body, json_bytes_max(bytes_max)).await?;
            let new = from_json(&body, key, bytes_max)?;
            let ttl = match (new.ttl, in_query) {
                (Some(_), Some(_)) => {
                    return Err(ApiError::invalid("ttl is in the query and in the body; send one"));
                }
                (in_body, in_query) => in_body.or(in_query),
            };
            // Its value takes the place of the body, which goes now.
            Ok(NewValue { value: held.counting(new.value), ttl, ..new })
        }
        Format::Form => Err(ApiError::invalid(
            "Content-Type is application/x-www-form-urlencoded, which curl -d sends by itself; \
             add -H 'Content-Type: application/json', or another type for raw bytes",
        )),
        Format::Other | Format::Unnamed => {
            let ttl = ttl::in_query(query)?;
            let stored = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
            let content_type = Some(
                ContentType::parse(stored.unwrap_or(ContentType::OCTETS))
                    .map_err(|error| too_long_type(&error))?,
            );
            let (value, held) = bodies::read(bodies, headers, body, bytes_max).await?;
            Ok(NewValue { value: held.counting(value), content_type, ttl })
        }
    }
}

/// Escapes at most double an ordinary text.
pub(super) const fn json_bytes_max(value_bytes_max: usize) -> usize {
    2 * value_bytes_max + 4096
}

/// What a body is, by its `Content-Type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Json,
    /// What curl sends by itself.
    Form,
    /// The header is missing.
    Unnamed,
    Other,
}

/// The format of the body. Types and their parameters are compared without case (RFC 9110 section 8.3.1).
///
/// # Errors
/// 400 if it is not ASCII or too long, 415 if it is JSON in another character set than UTF-8.
pub(super) fn format(headers: &HeaderMap) -> Result<Format, ApiError> {
    let Some(value) = headers.get(CONTENT_TYPE) else { return Ok(Format::Unnamed) };
    let text = value.to_str().map_err(|_| ApiError::invalid("the Content-Type header is not ASCII"))?;
    ContentType::check(text).map_err(|error| too_long_type(&error))?;
    let mut parts = text.split(';').map(str::trim);
    let essence = parts.next().unwrap_or_default();
    if essence.eq_ignore_ascii_case("application/x-www-form-urlencoded") {
        return Ok(Format::Form);
    }
    if !essence.eq_ignore_ascii_case(JSON) {
        return Ok(Format::Other);
    }
    let charset = parts.filter_map(|parameter| parameter.split_once('=')).find_map(|(name, value)| {
        name.trim().eq_ignore_ascii_case("charset").then(|| value.trim().trim_matches('"'))
    });
    match charset {
        Some(other) if !UTF8.iter().any(|name| other.eq_ignore_ascii_case(name)) => {
            let message = format!("charset is {}; JSON is taken in UTF-8 only", shown(other));
            Err(ApiError::unsupported(message, Some((ACCEPT, JSON))))
        }
        _ => Ok(Format::Json),
    }
}

fn too_long_type(error: &ContentTypeError) -> ApiError {
    ApiError::invalid(error.to_string())
}

/// Checks the `Content-Type` of a body that can only be JSON. It may be missing, or be what curl and browsers send by
/// themselves, as clients of these calls always could.
pub(super) fn check_is_json(headers: &HeaderMap) -> Result<(), ApiError> {
    let text = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let essence = text.split(';').next().unwrap_or_default().trim();
    match format(headers)? {
        Format::Other if !essence.eq_ignore_ascii_case("text/plain") => {
            let message = format!("Content-Type is {}; the body is to be {JSON}", shown(essence));
            Err(ApiError::unsupported(message, Some((ACCEPT, JSON))))
        }
        _ => Ok(()),
    }
}

/// The body of a PUT. A field that is not known is refused, for it was meant to do something; those of an answer may come back
/// as they were, and say nothing new.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PutBody {
    value: Option<String>,
    ttl: Option<JsonTtl>,
    encoding: Option<String>,
    key: Option<String>,
    #[serde(rename = "key_encoding")]
    _key_encoding: Option<IgnoredAny>,
    #[serde(rename = "found")]
    _found: Option<IgnoredAny>,
    #[serde(rename = "node_id")]
    _node_id: Option<IgnoredAny>,
    #[serde(rename = "message")]
    _message: Option<IgnoredAny>,
    #[serde(rename = "degraded")]
    _degraded: Option<IgnoredAny>,
}

pub(super) struct JsonValue {
    pub(super) value: Option<String>,
    pub(super) ttl: Option<JsonTtl>,
    pub(super) encoding: Option<String>,
}

impl JsonValue {
    pub(super) fn into_value(self, bytes_max: usize) -> Result<NewValue, ApiError> {
        let text =
            self.value.ok_or_else(|| ApiError::invalid("\"value\" is missing; it must be a string"))?;
        let value = match self.encoding.as_deref() {
            None => Bytes::from(text),
            Some(encoding) => decode(("value", &text), ("encoding", encoding))?.into(),
        };
        if value.len() > bytes_max {
            return Err(too_long(value.len(), bytes_max));
        }
        // A value that came as base64 is octets; only a string is text.
        let content_type = self.encoding.map(|_| ContentType::octets());
        let ttl = self.ttl.map(JsonTtl::into_duration).transpose()?;
        Ok(NewValue { value, content_type, ttl })
    }
}

fn from_json(body: &[u8], key: &Key, bytes_max: usize) -> Result<NewValue, ApiError> {
    let expected = "{\"value\": \"…\"} with an optional \"ttl\" in seconds";
    let PutBody { value, ttl, encoding, key: named, .. } = parse_json(body, expected)?;
    if let Some(other) = named.filter(|named| *named != json::key_text(key.as_bytes()).0) {
        return Err(ApiError::invalid(format!(
            "\"key\" is {}, which is not the key of the path",
            shown(&other)
        )));
    }
    JsonValue { value, ttl, encoding }.into_value(bytes_max)
}

/// The beginning of what was sent, for an error: it may be as long as the head or the body.
pub(super) fn shown(sent: impl AsRef<[u8]>) -> String {
    let sent = sent.as_ref();
    // The longest character takes 4 bytes.
    let start = String::from_utf8_lossy(&sent[..sent.len().min(4 * SHOWN_CHARS)]);
    format!("{:?}", start.chars().take(SHOWN_CHARS).collect::<String>())
}

/// Parses a JSON body; `expected` completes the sentence of the error.
pub(super) fn parse_json<T: serde::de::DeserializeOwned>(body: &[u8], expected: &str) -> Result<T, ApiError> {
    let wrong =
        |reason| ApiError::invalid(format!("the body is not the JSON expected here ({expected}): {reason}"));
    // serde would read an array as the fields of the object in their order.
    if body.trim_ascii_start().starts_with(b"[") {
        return Err(wrong("it is an array".into()));
    }
    // The error may quote a name that is as long as the body.
    serde_json::from_slice(body)
        .map_err(|error| wrong(error.to_string().chars().take(REASON_CHARS_MAX).collect::<String>()))
}

#[cfg(test)]
mod tests;
