//! Parses a TTL in seconds from the query or a JSON body.
//!
//! Invariant: only a positive number of seconds is accepted.

use std::fmt;
use std::time::Duration;

use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Number;

use crate::http::shared::error::{ApiError, excerpt};
use crate::http::shared::request::KEY_PARAMETER;

/// Maximum TTL: about 30 years.
const SECONDS_MAX: f64 = 1e9;

/// The `ttl` field of a JSON body. If the field is not a number, `Other` holds a short description
/// for the error message. The field itself is not kept, because it could be large.
pub(crate) enum JsonTtl {
    Seconds(Number),
    Other(String),
}

impl<'de> Deserialize<'de> for JsonTtl {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<JsonTtl, D::Error> {
        struct TtlVisitor;
        impl<'de> Visitor<'de> for TtlVisitor {
            type Value = JsonTtl;

            fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str("a number of seconds")
            }

            fn visit_f64<E>(self, seconds: f64) -> Result<JsonTtl, E> {
                let other = || JsonTtl::Other(seconds.to_string());
                Ok(Number::from_f64(seconds).map_or_else(other, JsonTtl::Seconds))
            }

            fn visit_u64<E>(self, seconds: u64) -> Result<JsonTtl, E> {
                Ok(JsonTtl::Seconds(seconds.into()))
            }

            fn visit_i64<E>(self, seconds: i64) -> Result<JsonTtl, E> {
                Ok(JsonTtl::Seconds(seconds.into()))
            }

            fn visit_bool<E>(self, value: bool) -> Result<JsonTtl, E> {
                Ok(JsonTtl::Other(value.to_string()))
            }

            fn visit_str<E>(self, text: &str) -> Result<JsonTtl, E> {
                Ok(JsonTtl::Other(excerpt(text)))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<JsonTtl, A::Error> {
                while items.next_element::<IgnoredAny>()?.is_some() {}
                Ok(JsonTtl::Other("an array".into()))
            }

            fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<JsonTtl, A::Error> {
                while fields.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
                Ok(JsonTtl::Other("an object".into()))
            }
        }
        deserializer.deserialize_any(TtlVisitor)
    }
}

impl JsonTtl {
    pub(crate) fn into_duration(self) -> Result<Duration, ApiError> {
        match self {
            JsonTtl::Seconds(number) => {
                let text = number.to_string();
                duration(number.as_f64().ok_or_else(|| invalid_ttl(&text))?, &text)
            }
            JsonTtl::Other(text) => Err(invalid_ttl(&text)),
        }
    }
}

/// Parses the TTL from a query string, which may also hold the key.
pub(crate) fn in_query(query: Option<&str>) -> Result<Option<Duration>, ApiError> {
    let Some(query) = query.filter(|query| !query.is_empty()) else {
        return Ok(None);
    };
    let mut parameters = query
        .split('&')
        .filter(|parameter| !parameter.starts_with(KEY_PARAMETER));
    let Some(first) = parameters.next() else {
        return Ok(None);
    };
    match (first.strip_prefix("ttl="), parameters.next()) {
        (Some(text), None) => {
            duration(text.parse().map_err(|_| invalid_ttl(text))?, text).map(Some)
        }
        _ => Err(ApiError::invalid(format!(
            "invalid query {query:?}; only ttl=SECONDS is supported"
        ))),
    }
}

fn duration(ttl: f64, text: &str) -> Result<Duration, ApiError> {
    // NaN fails both comparisons, so it is rejected too.
    if ttl > 0.0 && ttl <= SECONDS_MAX {
        Ok(Duration::from_secs_f64(ttl.max(0.001)))
    } else {
        Err(invalid_ttl(text))
    }
}

fn invalid_ttl(text: &str) -> ApiError {
    ApiError::invalid(format!(
        "invalid ttl {text}: must be a number of seconds greater than 0 and at most {SECONDS_MAX}"
    ))
}
