//! Read-modify-write operations in the HTTP API, sent as a `PATCH` body or as a batch operation.
//! Responses have the same format as GET responses.

use std::time::Duration;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Number;

use super::ttl::JsonTtl;
use crate::commands::{Call, Program, Reply};
use crate::http::shared::error::{ApiError, excerpt};
use crate::http::shared::request;
use crate::node::{Done, Operation, Outcome};
use crate::types::{Condition, Entry, Key, UnixMs};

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
/// JSON does not distinguish integers from floats, so whole floats such as `2.0` are accepted too,
/// if their absolute value is below 10^14.
#[derive(Deserialize)]
#[serde(try_from = "Number")]
pub(crate) struct Delta(i64);

impl TryFrom<Number> for Delta {
    type Error = String;

    fn try_from(number: Number) -> Result<Delta, String> {
        let is_integer = |float: &f64| float.fract() == 0.0 && float.abs() < 1e14;
        let integer = number
            .as_i64()
            .or_else(|| number.as_f64().filter(is_integer).map(|float| float as i64));
        integer.map(Delta).ok_or_else(|| {
            format!("invalid value {number} for \"by\": must be a 64-bit integer. Write values of 10^14 or more without a decimal point or exponent")
        })
    }
}

impl JsonRmw {
    /// Parses a `PATCH` body.
    pub(crate) fn parse(
        body: &[u8],
        key: Key,
        condition: Condition,
    ) -> Result<Operation, ApiError> {
        let rmw: JsonRmw = request::parse_json(body, &format!("{{\"op\": {NAMES}, …}}"))?;
        rmw.into_operation(key, condition, "")
    }

    /// Validates the operation and converts it to a program. The error for an unknown `op` lists
    /// the valid names. Pass any additional names for that list in `others`, such as `get` for a
    /// batch.
    pub(crate) fn into_operation(
        self,
        key: Key,
        condition: Condition,
        others: &str,
    ) -> Result<Operation, ApiError> {
        let ttl = self.ttl.map(JsonTtl::into_duration).transpose()?;
        let invalid =
            |requirement: &str| Err(ApiError::invalid(format!("\"{}\" {requirement}", self.op)));
        let call =
            |name, arguments: &[Bytes]| Call::new(name, key.clone(), arguments.iter().cloned());
        let ms = |ttl: Duration| Bytes::from(ttl.as_millis().max(1).to_string());
        let metadata = call("metadata", &[]);

        let calls = match (&*self.op, self.by, ttl) {
            ("increment", by, ttl) => {
                let increment = call("incrby", &[by.map_or(1, |by| by.0).to_string().into()]);
                let expire = ttl.map(|ttl| call("pexpire", &[ms(ttl), "nx".into()]).if_ok());
                [increment]
                    .into_iter()
                    .chain(expire)
                    .chain([metadata, call("get", &[])])
                    .collect()
            }
            ("expire", None, Some(ttl)) => vec![call("pexpire", &[ms(ttl)]), metadata],
            ("persist", None, None) => vec![call("persist", &[]), metadata],
            ("take", None, None) => vec![metadata, call("getdel", &[])],
            ("expire", ..) => {
                return invalid("requires \"ttl\" in seconds and does not accept \"by\"");
            }
            ("persist" | "take", ..) => return invalid("does not accept \"ttl\" or \"by\""),
            (other, ..) => {
                return Err(ApiError::invalid(format!(
                    "invalid value {} for \"op\": must be {others}{NAMES}",
                    excerpt(other)
                )));
            }
        };

        // No argument is a Unix time, so the wall clock does not matter.
        let mut program = Program::of(calls, UnixMs::default()).expect("calls should have one key");
        if condition != Condition::Always {
            program.watch(key, condition);
        }
        Ok(program.into())
    }
}

/// Converts the outcome of a read-modify-write to that of a read, so that it can be serialized like
/// a GET response. A returned value becomes `Hit`, and a missing key becomes `Miss`. Other outcomes
/// are unchanged. A read cannot be degraded, so call [`crate::edge::is_degraded`] first.
///
/// # Errors
/// `wrong_value` if the operation cannot be applied to the stored value.
pub(crate) fn convert_to_read(done: &mut Done) -> Result<(), ApiError> {
    let Outcome::Ran { replies, .. } = &done.outcome else {
        return Ok(());
    };
    done.outcome = match &replies[..] {
        [Reply::Error(error), ..] | [.., Reply::Error(error)] => return Err(error.into()),
        [.., Reply::Metadata(entry), Reply::Bulk(value)] => Outcome::Hit(Entry {
            value: value.clone().into(),
            ..Entry::clone(entry)
        }),
        [.., Reply::Metadata(_)] => return Ok(()),
        _ => Outcome::Miss,
    };
    Ok(())
}
