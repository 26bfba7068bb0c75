//! Conditional requests: `If-Match` and `If-None-Match` in headers and batch operations (RFC 9110,
//! section 13).
//!
//! This module parses all preconditions, but evaluates them only for reads. For a write, the key's
//! primary evaluates them.
//!
//! Tags are always compared weakly, although RFC 9110 asks for a strong comparison in `If-Match`. A
//! node sends only strong tags, but a proxy that compresses a response adds `W/`. Such a tag still
//! names one exact version.
//!
//! Invariant: an entity tag that is not a shoal version, such as `"abc"`, is accepted but never
//! matches.

use hyper::HeaderMap;
use hyper::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};

use crate::http::shared::error::{ApiError, excerpt};
use crate::types::{Condition, Version};

/// The parsed value of an `If-Match` or `If-None-Match` header.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Tags {
    /// The wildcard `*`, which matches any version.
    Any,
    /// The text between the quotes of each tag. A client can send any text here, not just an entry
    /// version.
    Listed(Vec<Box<str>>),
}

/// The preconditions of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReadConditions {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

/// The result of evaluating a read's preconditions against the stored entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The preconditions passed. Respond with the value.
    Send,
    /// The client already has this version. Respond with 304.
    NotModified,
    /// `If-Match` did not match. Respond with 412.
    Failed,
}

impl ReadConditions {
    /// Parses the preconditions of a GET. Returns `None` if there are none.
    pub(crate) fn from_headers(
        headers: &HeaderMap,
    ) -> Result<Option<Box<ReadConditions>>, ApiError> {
        if !has_any(headers) {
            return Ok(None);
        }
        let (if_match, if_none_match) = (tags(headers, &IF_MATCH)?, tags(headers, &IF_NONE_MATCH)?);
        Ok(Some(Box::new(ReadConditions {
            if_match,
            if_none_match,
        })))
    }

    /// Whether there is an `If-None-Match`.
    pub(crate) fn has_known_version(&self) -> bool {
        self.if_none_match.is_some()
    }

    /// Evaluates the preconditions against an entry's version.
    pub(crate) fn evaluate(&self, version: Version) -> Verdict {
        let version = version.to_string();
        if self
            .if_match
            .as_ref()
            .is_some_and(|if_match| !if_match.matches(&version))
        {
            Verdict::Failed
        } else if self
            .if_none_match
            .as_ref()
            .is_some_and(|if_none_match| if_none_match.matches(&version))
        {
            Verdict::NotModified
        } else {
            Verdict::Send
        }
    }
}

/// Returns `true` if the request has `If-Match` or `If-None-Match`. Scanning the header names is
/// cheaper than two hash lookups.
fn has_any(headers: &HeaderMap) -> bool {
    headers
        .keys()
        .any(|name| matches!(*name, IF_MATCH | IF_NONE_MATCH))
}

/// Returns `true` if `If-None-Match` matches `version`, which means that the client already has
/// that version.
pub(crate) fn is_not_modified(headers: &HeaderMap, version: &str) -> Result<bool, ApiError> {
    Ok(tags(headers, &IF_NONE_MATCH)?.is_some_and(|tags| tags.matches(version)))
}

/// Parses the precondition of a PUT.
pub(crate) fn for_put(headers: &HeaderMap) -> Result<Condition, ApiError> {
    if !has_any(headers) {
        return Ok(Condition::Always);
    }
    match (tags(headers, &IF_MATCH)?, tags(headers, &IF_NONE_MATCH)?) {
        (None, None) => Ok(Condition::Always),
        (Some(if_match), None) => Ok(if_match.into_condition()),
        (None, Some(Tags::Any)) => Ok(Condition::Absent),
        (_, Some(Tags::Listed(_))) => Err(ApiError::invalid(
            "If-None-Match on a PUT must be \"*\" (store only if the key does not exist)",
        )),
        (Some(_), Some(Tags::Any)) => {
            // The two headers contradict each other: `If-Match` requires the key to exist, and
            // `If-None-Match: *` requires it not to.
            Err(ApiError::precondition_failed(
                "If-Match and If-None-Match are mutually exclusive; send only one",
            ))
        }
    }
}

/// Parses the precondition of a DELETE.
pub(crate) fn for_delete(headers: &HeaderMap) -> Result<Condition, ApiError> {
    if headers.contains_key(IF_NONE_MATCH) {
        return Err(ApiError::invalid(
            "If-None-Match is not supported for DELETE; use If-Match",
        ));
    }
    Ok(tags(headers, &IF_MATCH)?.map_or(Condition::Always, Tags::into_condition))
}

/// Parses the precondition of a batch operation. Quotes around an entity tag are optional here,
/// although HTTP headers require them.
pub(crate) fn for_batch_item(
    if_match: Option<&str>,
    if_none_match: Option<&str>,
) -> Result<Condition, ApiError> {
    match (if_match, if_none_match) {
        (None, None) => Ok(Condition::Always),
        (Some("*"), None) => Ok(Condition::Present),
        (Some(text), None) => {
            let version = parse_tag(text)
                .filter(|(_, rest)| rest.is_empty())
                .map_or(text, |(tag, _)| tag);
            Ok(Condition::Versions(version.parse().into_iter().collect()))
        }
        (None, Some("*")) => Ok(Condition::Absent),
        (None, Some(other)) => Err(ApiError::invalid(format!(
            "invalid value {} for \"if_none_match\": must be \"*\"",
            excerpt(other)
        ))),
        (Some(_), Some(_)) => Err(ApiError::precondition_failed(
            "\"if_match\" and \"if_none_match\" are mutually exclusive; send only one",
        )),
    }
}

impl Tags {
    fn matches(&self, version: &str) -> bool {
        match self {
            Tags::Any => true,
            Tags::Listed(tags) => tags.iter().any(|tag| **tag == *version),
        }
    }

    fn into_condition(self) -> Condition {
        match self {
            Tags::Any => Condition::Present,
            Tags::Listed(tags) => {
                Condition::Versions(tags.iter().filter_map(|tag| tag.parse().ok()).collect())
            }
        }
    }
}

/// Parses the entity tags in a header. Returns `None` if the header is absent.
fn tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, ApiError> {
    let mut listed = Vec::new();
    let mut any = false;
    let mut is_present = false;
    for value in headers.get_all(name) {
        is_present = true;
        let text = value.to_str().ok();
        if text.is_some_and(|text| text.trim() == "*") {
            any = true;
        } else {
            let parsed = text.and_then(parse_list).ok_or_else(|| {
                ApiError::invalid(format!(
                    "invalid {} header {}: expected \"*\" or a comma-separated list of quoted ETag values",
                    if *name == IF_MATCH { "If-Match" } else { "If-None-Match" },
                    excerpt(value)
                ))
            })?;
            listed.extend(parsed);
        }
    }
    Ok(is_present.then_some(if any { Tags::Any } else { Tags::Listed(listed) }))
}

/// Parses a list such as `"a", W/"b"`. Returns `None` if it is malformed.
fn parse_list(text: &str) -> Option<Vec<Box<str>>> {
    let mut tags = Vec::new();
    let mut rest = text.trim();
    loop {
        let (tag, after) = parse_tag(rest)?;
        tags.push(tag.into());
        let after = after.trim_start();
        if after.is_empty() {
            return Some(tags);
        }
        rest = after.strip_prefix(',')?.trim_start();
    }
}

/// Returns the text between the quotes of the tag at the start of `text`, and what follows the tag.
fn parse_tag(text: &str) -> Option<(&str, &str)> {
    text.strip_prefix("W/")
        .unwrap_or(text)
        .strip_prefix('"')?
        .split_once('"')
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    const TEXT: &str = "0000000000000001-00000002";
    const VERSION: Version = Version::new(1, 2);

    fn headers(pairs: &[(HeaderName, &str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| (name.clone(), HeaderValue::from_str(value).unwrap()))
            .collect()
    }

    #[test]
    fn write_condition_is_parsed_from_headers() {
        let ours = format!("\"{TEXT}\"");
        let list = format!("\"other\", {ours},W/\"other\"");
        let weak = format!("W/{ours}");

        for (name, value, condition) in [
            (IF_MATCH, "*", Condition::Present),
            (IF_MATCH, &*ours, Condition::Versions(vec![VERSION])),
            (IF_MATCH, &*list, Condition::Versions(vec![VERSION])),
            (IF_MATCH, &*weak, Condition::Versions(vec![VERSION])),
            (
                IF_MATCH,
                "\"other, with a comma\"",
                Condition::Versions(vec![]),
            ),
            (IF_NONE_MATCH, "*", Condition::Absent),
        ] {
            assert_eq!(
                for_put(&headers(&[(name.clone(), value)])).unwrap(),
                condition,
                "{name}: {value}"
            );
        }

        assert_eq!(for_put(&HeaderMap::new()).unwrap(), Condition::Always);
        assert_eq!(
            for_delete(&headers(&[(IF_MATCH, "*")])).unwrap(),
            Condition::Present
        );
    }

    #[test]
    fn malformed_header_error_states_the_expected_format() {
        for value in [TEXT, "", "\"open", "\"a\" \"b\"", "\"a\",", "w/\"a\""] {
            let error = for_put(&headers(&[(IF_MATCH, value)])).unwrap_err();
            assert_eq!(error.code, "invalid_request");
            assert!(
                error.message.starts_with("invalid If-Match header "),
                "{}",
                error.message
            );
            assert!(
                error.message.contains("quoted ETag values"),
                "{}",
                error.message
            );
        }

        let both = headers(&[(IF_MATCH, "*"), (IF_NONE_MATCH, "*")]);
        assert!(
            for_put(&both)
                .unwrap_err()
                .message
                .contains("mutually exclusive")
        );
        assert!(
            for_put(&headers(&[(IF_NONE_MATCH, "\"a\"")]))
                .unwrap_err()
                .message
                .contains("must be \"*\"")
        );
        assert!(
            for_delete(&headers(&[(IF_NONE_MATCH, "*")]))
                .unwrap_err()
                .message
                .contains("DELETE")
        );
    }

    #[test]
    fn read_conditions_are_evaluated_against_the_version() {
        let ours = format!("\"{TEXT}\"");
        let weak = format!("W/{ours}");
        for (name, value, verdict) in [
            (IF_NONE_MATCH, &*ours, Verdict::NotModified),
            (IF_NONE_MATCH, &*weak, Verdict::NotModified),
            (IF_NONE_MATCH, "*", Verdict::NotModified),
            (IF_NONE_MATCH, "\"other\"", Verdict::Send),
            (IF_MATCH, &*ours, Verdict::Send),
            (IF_MATCH, "*", Verdict::Send),
            (IF_MATCH, &*weak, Verdict::Send),
            (IF_MATCH, "\"other\"", Verdict::Failed),
        ] {
            let conditions = ReadConditions::from_headers(&headers(&[(name.clone(), value)]))
                .unwrap()
                .unwrap();
            assert_eq!(conditions.evaluate(VERSION), verdict, "{name}: {value}");
        }
        assert_eq!(
            ReadConditions::from_headers(&HeaderMap::new()).unwrap(),
            None
        );
    }

    #[test]
    fn quotes_are_optional_in_batch_conditions() {
        for text in [
            TEXT.to_string(),
            format!("\"{TEXT}\""),
            format!("W/\"{TEXT}\""),
        ] {
            assert_eq!(
                for_batch_item(Some(&text), None).unwrap(),
                Condition::Versions(vec![VERSION])
            );
        }

        assert_eq!(
            for_batch_item(Some("other"), None).unwrap(),
            Condition::Versions(vec![])
        );
        assert_eq!(for_batch_item(Some("*"), None).unwrap(), Condition::Present);
        assert_eq!(for_batch_item(None, Some("*")).unwrap(), Condition::Absent);

        assert!(
            for_batch_item(None, Some("x"))
                .unwrap_err()
                .message
                .contains("if_none_match")
        );
        assert!(for_batch_item(Some("*"), Some("*")).is_err());
    }
}
