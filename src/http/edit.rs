//! Edits as HTTP has them: the body of a `PATCH`, or an operation of a batch. They are answered as a GET is.

use serde::Deserialize;
use serde_json::Number;

use super::error::ApiError;
use super::request::{self, shown};
use super::ttl::JsonTtl;
use crate::model::Condition;
use crate::model::edit::{Change, Edit, Show, Ttl};
use crate::node::{Done, Outcome};

/// The longest body of a `PATCH`.
pub(super) const BODY_BYTES_MAX: usize = 4 << 10;
/// The names of the edits, for an error.
pub(super) const NAMES: &str = r#""increment", "expire", "persist" or "take""#;

/// An edit as a client writes it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct JsonEdit {
    pub(super) op: String,
    pub(super) by: Option<Step>,
    pub(super) ttl: Option<JsonTtl>,
}

/// What an increment adds. JSON has one kind of number, so `2.0` is as good as `2`, as far as it is read without rounding.
#[derive(Deserialize)]
#[serde(try_from = "Number")]
pub(super) struct Step(i64);

impl TryFrom<Number> for Step {
    type Error = String;

    fn try_from(number: Number) -> Result<Step, String> {
        let is_whole = |float: &f64| float.fract() == 0.0 && float.abs() < 1e14;
        let whole = number.as_i64().or_else(|| number.as_f64().filter(is_whole).map(|float| float as i64));
        whole.map(Step).ok_or_else(|| {
            format!("\"by\" is {number}; it must be a whole number of 64 bits, from 10^14 on in plain digits")
        })
    }
}

impl JsonEdit {
    /// The edit in the body of a `PATCH`.
    pub(super) fn parse(body: &[u8], condition: Condition) -> Result<Edit, ApiError> {
        let edit: JsonEdit = request::parse_json(body, &format!("{{\"op\": {NAMES}, …}}"))?;
        edit.into_edit(condition, "")
    }

    /// `others` names the further operations that would have been accepted.
    pub(super) fn into_edit(self, condition: Condition, others: &str) -> Result<Edit, ApiError> {
        let ttl = self.ttl.map(JsonTtl::into_duration).transpose()?;
        let wrong = |takes: &str| Err(ApiError::invalid(format!("\"{}\" takes {takes}", self.op)));
        let (change, ttl, show) = match (&*self.op, self.by, ttl) {
            ("increment", by, ttl) => {
                (Change::Add(by.map_or(1, |by| by.0)), ttl.map_or(Ttl::Keep, Ttl::OrSet), Show::After)
            }
            ("expire", None, Some(ttl)) => (Change::Keep, Ttl::Set(Some(ttl)), Show::Nothing),
            ("persist", None, None) => (Change::Keep, Ttl::Set(None), Show::Nothing),
            ("take", None, None) => (Change::Delete, Ttl::Keep, Show::Before),
            ("expire", ..) => return wrong("a \"ttl\" in seconds, and no \"by\""),
            ("persist" | "take", ..) => return wrong("neither \"ttl\" nor \"by\""),
            (other, ..) => {
                return Err(ApiError::invalid(format!(
                    "\"op\" is {}; it must be {others}{NAMES}",
                    shown(other)
                )));
            }
        };
        Ok(Edit { condition, guards: Vec::new(), change, ttl, show })
    }
}

/// Makes a hit of an edit that shows an entry, and a miss of one that found none.
pub(super) fn as_read(done: &mut Done) {
    if let Outcome::Edited(edited) = &mut done.outcome {
        match edited.entry.take() {
            Some(entry) => done.outcome = Outcome::Hit(entry),
            None if edited.version.is_none() => done.outcome = Outcome::Miss(None),
            None => {}
        }
    }
}
