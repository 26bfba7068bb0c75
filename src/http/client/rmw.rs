//! Read-modify-write operations in the HTTP API, sent as a `PATCH` body or as a batch operation. Responses
//! have the same format as GET responses.

use serde::Deserialize;
use serde_json::Number;

use super::ttl::JsonTtl;
use crate::http::shared::error::{ApiError, excerpt};
use crate::http::shared::request;
use crate::node::{Done, Outcome};
use crate::types::Condition;
use crate::types::rmw::{Change, Returning, Rmw, Ttl};

/// Maximum size of a `PATCH` body, in bytes. The body holds only an operation and its arguments.
pub(crate) const BODY_BYTES_MAX: usize = 4 << 10;
/// The valid operation names, for error messages.
pub(crate) const NAMES: &str = r#""increment", "expire", "persist" or "take""#;

/// A read-modify-write request as parsed from JSON, before validation. For example:
/// `{"op": "increment", "by": 2}`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct JsonRmw {
    pub(crate) op: String,
    pub(crate) by: Option<Delta>,
    pub(crate) ttl: Option<JsonTtl>,
}

/// The integer that an `increment` adds to the value.
///
/// JSON does not distinguish integers from floats, so whole floats such as `2.0` are accepted too, if their
/// absolute value is below 10^14.
#[derive(Deserialize)]
#[serde(try_from = "Number")]
pub(crate) struct Delta(i64);

impl TryFrom<Number> for Delta {
    type Error = String;

    fn try_from(number: Number) -> Result<Delta, String> {
        let is_integer = |float: &f64| float.fract() == 0.0 && float.abs() < 1e14;
        let integer =
            number.as_i64().or_else(|| number.as_f64().filter(is_integer).map(|float| float as i64));
        integer.map(Delta).ok_or_else(|| {
            format!("invalid value {number} for \"by\": must be a 64-bit integer. Write values of 10^14 or more without a decimal point or exponent")
        })
    }
}

impl JsonRmw {
    /// Parses a `PATCH` body.
    pub(crate) fn parse(body: &[u8], condition: Condition) -> Result<Rmw, ApiError> {
        let rmw: JsonRmw = request::parse_json(body, &format!("{{\"op\": {NAMES}, …}}"))?;
        rmw.into_rmw(condition, "")
    }

    /// Validates the operation and converts it to an `Rmw`. The error for an unknown `op` lists the valid
    /// names. Pass any additional names for that list in `others`, such as `get` for a batch.
    pub(crate) fn into_rmw(self, condition: Condition, others: &str) -> Result<Rmw, ApiError> {
        let ttl = self.ttl.map(JsonTtl::into_duration).transpose()?;
        let invalid = |requirement: &str| Err(ApiError::invalid(format!("\"{}\" {requirement}", self.op)));
        let (change, ttl, returning) = match (&*self.op, self.by, ttl) {
            ("increment", by, ttl) => (
                Change::Add(by.map_or(1, |by| by.0)),
                ttl.map_or(Ttl::Keep, Ttl::SetIfNone),
                Returning::After,
            ),
            ("expire", None, Some(ttl)) => (Change::Keep, Ttl::Set(Some(ttl)), Returning::Nothing),
            ("persist", None, None) => (Change::Keep, Ttl::Set(None), Returning::Nothing),
            ("take", None, None) => (Change::Delete, Ttl::Keep, Returning::Before),
            ("expire", ..) => return invalid("requires \"ttl\" in seconds and does not accept \"by\""),
            ("persist" | "take", ..) => return invalid("does not accept \"ttl\" or \"by\""),
            (other, ..) => {
                return Err(ApiError::invalid(format!(
                    "invalid value {} for \"op\": must be {others}{NAMES}",
                    excerpt(other)
                )));
            }
        };
        Ok(Rmw { condition, guards: Vec::new(), change, ttl, returning })
    }
}

/// Converts the outcome of a read-modify-write to that of a read, so that it can be serialized like a GET
/// response. A returned entry becomes `Hit`, and a missing key becomes `Miss`. Other outcomes are unchanged.
pub(crate) fn convert_to_read(done: &mut Done) {
    if let Outcome::Rmw(result) = &mut done.outcome {
        match result.entry.take() {
            Some(entry) => done.outcome = Outcome::Hit(entry),
            None if result.version.is_none() => done.outcome = Outcome::Miss(None),
            None => {}
        }
    }
}
