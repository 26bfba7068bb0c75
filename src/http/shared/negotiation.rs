//! Content negotiation: `Accept` and `Accept-Encoding` with quality values (RFC 9110, section 12).
//!
//! A key has two representations: a JSON document and the raw value. `application/octet-stream`
//! stands for any raw value.
//!
//! Invariants:
//! - A client without a preference gets a value as it was stored: raw if it has a content type, and
//!   otherwise JSON.
//! - If `Accept` matches neither representation, the response is JSON, as RFC 9110 permits (section
//!   12.5.1). For example, `Accept: text/html` gets JSON for an image. A client can still refuse
//!   JSON with `q=0`.

use std::cmp::Ordering;

use hyper::HeaderMap;
use hyper::header::{ACCEPT, HeaderName};

use super::error::ApiError;
use super::response::{JSON, TEXT};
use crate::types::ContentType;

const IDENTITY: &str = "identity";
/// The specificity of a match without a wildcard.
const EXACT: u8 = 3;

/// The representation selected for a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    Json,
    Raw,
    /// The client accepts neither representation.
    Neither,
}

/// The combined value of the `Accept` headers, if there are any.
///
/// # Errors
/// 400 if a value is not ASCII.
pub(crate) fn accept_header(headers: &HeaderMap) -> Result<Option<Box<str>>, ApiError> {
    joined(headers, &ACCEPT)
}

/// Joins the values of a repeated header into one list (RFC 9110, section 5.3). Returns `None` if
/// the header is absent.
pub(crate) fn joined(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Box<str>>, ApiError> {
    let mut lines = headers.get_all(name).iter().map(|line| {
        line.to_str()
            .map_err(|_| ApiError::invalid(format!("the {name} header is not ASCII")))
    });
    let Some(first) = lines.next().transpose()? else {
        return Ok(None);
    };
    let mut all = String::from(first);
    for line in lines {
        all.push(',');
        all.push_str(line?);
    }
    Ok(Some(all.into()))
}

/// Selects the representation of a value. `stored` is the value's content type.
pub(crate) fn choose(accept: Option<&str>, stored: Option<&str>) -> Choice {
    let as_stored = if stored.is_some() {
        Choice::Raw
    } else {
        Choice::Json
    };
    let Some(accept) = accept.filter(|accept| *accept != "*/*") else {
        return as_stored;
    };

    let stored = essence(stored.unwrap_or(TEXT));
    let mut raw = Weight::default();
    let mut json = Weight::default();
    for (range, weight) in elements(accept) {
        raw.update(
            if range == ContentType::OCTETS {
                EXACT
            } else {
                specificity(&range, &stored)
            },
            weight,
        );
        json.update(specificity(&range, JSON), weight);
    }

    match raw.cmp(&json) {
        _ if raw.value.unwrap_or(0) == 0 && json.value == Some(0) => Choice::Neither,
        _ if raw.value.unwrap_or(0) == 0 => Choice::Json,
        Ordering::Greater => Choice::Raw,
        Ordering::Equal => as_stored,
        Ordering::Less => Choice::Json,
    }
}

/// Returns `true` if an `Accept-Encoding` list forbids the `identity` encoding, that is,
/// uncompressed responses.
pub(crate) fn excludes_identity(codings: &str) -> bool {
    let mut identity = Weight::default();
    for (coding, weight) in elements(codings) {
        match &*coding {
            IDENTITY => identity.update(EXACT, weight),
            "*" => identity.update(1, weight),
            _ => {}
        }
    }
    identity.value == Some(0)
}

/// The media type without parameters, in lowercase.
fn essence(text: &str) -> String {
    text.split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

/// How closely a media range matches a media type, from 0 for not at all to [`EXACT`].
fn specificity(range: &str, media_type: &str) -> u8 {
    match range.strip_suffix("/*") {
        Some("*") => 1,
        Some(kind) if media_type.split('/').next() == Some(kind) => 2,
        None if range == media_type => EXACT,
        _ => 0,
    }
}

/// The client's preference for one representation, as a `q` value multiplied by 1000. The most
/// specific match applies: for example, `application/json` overrides `*/*`. Specificity also breaks
/// a tie between two preferences.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Weight {
    value: Option<u32>,
    specificity: u8,
}

impl Weight {
    fn update(&mut self, specificity: u8, weight: u32) {
        if specificity > 0 && (specificity, Some(weight)) > (self.specificity, self.value) {
            *self = Weight {
                value: Some(weight),
                specificity,
            };
        }
    }
}

/// Splits a comma-separated header value into (element, weight) pairs. Parameters are stripped from
/// each element.
fn elements(list: &str) -> impl Iterator<Item = (String, u32)> {
    list.split(',')
        .map(|element| (essence(element), weight(element)))
        .filter(|(name, _)| !name.is_empty())
}

/// Parses an element's `q` parameter and returns it in thousandths. An invalid value is treated as
/// `q=1`, because some clients send malformed headers.
fn weight(element: &str) -> u32 {
    let parameters = element
        .split(';')
        .skip(1)
        .filter_map(|parameter| parameter.split_once('='));
    let mut weights = parameters.filter(|(name, _)| name.trim().eq_ignore_ascii_case("q"));
    let weight = weights.find_map(|(_, text)| text.trim().parse::<f64>().ok());
    // Round up, so that a tiny positive weight does not become 0, which means "not acceptable".
    weight
        .filter(|weight| (0.0..=1.0).contains(weight))
        .map_or(1000, |weight| (weight * 1000.0).ceil() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preferred_representation_is_chosen() {
        for (accept, choice) in [
            ("application/octet-stream", Choice::Raw),
            ("image/png", Choice::Raw),
            ("text/html, IMAGE/PNG;q=0.8", Choice::Raw),
            ("image/*", Choice::Raw),
            ("image/avif,image/*,*/*;q=0.8", Choice::Raw),
            ("application/json, application/octet-stream", Choice::Raw),
            ("application/octet-stream, */*", Choice::Raw),
            ("image/png;q=0.001", Choice::Raw),
            ("image/png;q=0, application/octet-stream", Choice::Raw),
            ("application/json, image/png;q=0.5", Choice::Json),
            ("image/png;q=0.5, */*", Choice::Json),
            ("application/json", Choice::Json),
            ("application/*", Choice::Json),
            ("*/*", Choice::Raw),
            ("text/html, */*;q=0.8", Choice::Raw),
            ("application/json, */*", Choice::Json),
            ("", Choice::Json),
            ("text/html", Choice::Json),
            ("image/png;q=0", Choice::Json),
            ("image/png;q=0.0", Choice::Json),
            ("image/png;q=0.000", Choice::Json),
            ("image/png; q=0", Choice::Json),
            ("image/png;Q=0", Choice::Json),
            ("image/*;q=0", Choice::Json),
            ("image/*, image/png;q=0", Choice::Json),
            ("*; q=.2, */*; q=.2", Choice::Raw),
            ("application/json;q=0, image/png", Choice::Raw),
            ("application/json;q=0", Choice::Neither),
            ("*/*;q=0", Choice::Neither),
            ("*/*;q=0.0, text/html", Choice::Neither),
            ("*/*;q=0, application/json", Choice::Json),
            ("*/*, application/json;q=0", Choice::Raw),
            ("*/*, application/json;q=0, image/*;q=0", Choice::Neither),
        ] {
            assert_eq!(
                choose(Some(accept), Some("image/png; note=1")),
                choice,
                "{accept}"
            );
        }

        for (accept, choice) in [
            ("text/plain", Choice::Raw),
            ("text/*", Choice::Raw),
            ("application/octet-stream, */*", Choice::Raw),
            ("text/html, */*;q=0.8", Choice::Json),
        ] {
            assert_eq!(choose(Some(accept), None), choice, "{accept}");
        }
    }

    #[test]
    fn only_zero_weight_excludes_identity_encoding() {
        for (codings, excluded) in [
            ("gzip, deflate, br", false),
            ("", false),
            ("gzip;q=1, identity;q=0.5", false),
            ("*;q=0, identity", false),
            ("*;q=0, identity;q=0.1", false),
            ("identity;q=0", true),
            ("gzip, identity; q=0.0", true),
            ("*;q=0", true),
            ("gzip, *;q=0", true),
            ("*, identity;q=0", true),
        ] {
            assert_eq!(excludes_identity(codings), excluded, "{codings}");
        }
    }
}
