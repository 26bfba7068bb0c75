//! Parses the value to store from a PUT request or a batch operation. A value is sent as raw bytes
//! or as JSON.

use std::fmt;

use bytes::Bytes;
use hyper::body::Body;
use hyper::header::CONTENT_TYPE;
use hyper::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::ttl;
use super::ttl::JsonTtl;
use crate::edge::BodyLimiter;
use crate::http::shared::bodies;
use crate::http::shared::bodies::too_large;
use crate::http::shared::error::{ApiError, excerpt};
use crate::http::shared::request::{
    Format, decode, invalid_content_type, json_bytes_max, key_text, parse_json,
};
use crate::types::{Condition, ContentType, Key, Kind, NewValue};

/// Reads the value from the body of a PUT. Depending on the [`Format`], the body is raw bytes or a
/// JSON object.
pub(crate) async fn new_value<B>(
    key: &Key,
    format: Format,
    headers: &HeaderMap,
    query: Option<&str>,
    body: B,
    bytes_max: usize,
    bodies: &BodyLimiter,
) -> Result<NewValue, ApiError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: fmt::Display,
{
    match format {
        Format::Json => {
            let in_query = ttl::in_query(query)?;
            let (body, held) =
                bodies::read(bodies, headers, body, json_bytes_max(bytes_max)).await?;
            let new = from_json(&body, key, bytes_max)?;
            let ttl = match (new.ttl, in_query) {
                (Some(_), Some(_)) => {
                    return Err(ApiError::invalid(
                        "ttl is set in both the query and the body; send only one",
                    ));
                }
                (in_body, in_query) => in_body.or(in_query),
            };

            // The parsed value outlives the body. Attach the body's memory reservation to the
            // value, so that the value still counts against the memory limit.
            Ok(NewValue {
                value: held.attach_to(new.value),
                ttl,
                ..new
            })
        }
        Format::Form => Err(ApiError::invalid(
            "Content-Type application/x-www-form-urlencoded (the default for curl -d) is not supported; add -H 'Content-Type: application/json' to send JSON, or set another content type to store raw bytes",
        )),
        Format::Other | Format::Unspecified => {
            let ttl = ttl::in_query(query)?;
            let stored = headers
                .get(CONTENT_TYPE)
                .and_then(|value| value.to_str().ok());
            let content_type = Some(
                ContentType::parse(stored.unwrap_or(ContentType::OCTETS))
                    .map_err(|error| invalid_content_type(&error))?,
            );

            let (value, held) = bodies::read(bodies, headers, body, bytes_max).await?;
            Ok(NewValue {
                value: held.attach_to(value),
                kind: Kind::String,
                content_type,
                ttl,
            })
        }
    }
}

/// Whether a put that has failed with `error` must delete its key, as an oversized `SET` does. A
/// client that ignores the error would otherwise go on reading the old value.
pub(crate) fn is_stale(error: &ApiError, condition: &Condition) -> bool {
    error.status == StatusCode::PAYLOAD_TOO_LARGE && *condition == Condition::Always
}

/// The JSON body of a PUT. The fields of a GET response, such as `found`, are accepted and ignored,
/// so that a client can send such a response back. Any other unknown field is rejected.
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

pub(crate) struct JsonValue {
    pub(crate) value: Option<String>,
    pub(crate) ttl: Option<JsonTtl>,
    pub(crate) encoding: Option<String>,
}

impl JsonValue {
    pub(crate) fn into_value(self, bytes_max: usize) -> Result<NewValue, ApiError> {
        let text = self
            .value
            .ok_or_else(|| ApiError::invalid("missing \"value\": expected a string"))?;
        let value = match self.encoding.as_deref() {
            None => Bytes::from(text),
            Some(encoding) => decode(("value", &text), ("encoding", encoding))?.into(),
        };
        if value.len() > bytes_max {
            return Err(too_large(value.len(), bytes_max));
        }
        let ttl = self.ttl.map(JsonTtl::into_duration).transpose()?;
        Ok(NewValue::string(value, ttl))
    }
}

fn from_json(body: &[u8], key: &Key, bytes_max: usize) -> Result<NewValue, ApiError> {
    let expected = "{\"value\": \"…\"} with an optional \"ttl\" in seconds";
    let PutBody {
        value,
        ttl,
        encoding,
        key: body_key,
        ..
    } = parse_json(body, expected)?;
    if let Some(other) = body_key.filter(|body_key| *body_key != key_text(key.as_bytes()).0) {
        return Err(ApiError::invalid(format!(
            "the key in the body ({}) does not match the key in the path",
            excerpt(&other)
        )));
    }
    JsonValue {
        value,
        ttl,
        encoding,
    }
    .into_value(bytes_max)
}

#[cfg(test)]
mod tests;
