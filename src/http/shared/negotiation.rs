//! Content negotiation: `Accept` and `Accept-Encoding` with quality values (RFC 9110, section 12).
//!
//! A key has two representations: a JSON document and the raw value. To request the raw value, a client lists
//! the value's content type or `application/octet-stream` in `Accept`.
//!
//! Invariant: if `Accept` lists neither representation, the response is JSON. For example,
//! `Accept: text/html` gets JSON for a key that holds an image. This is for backward compatibility, and RFC
//! 9110 permits it (section 12.5.1). A client can still refuse JSON with `q=0`.

use hyper::HeaderMap;
use hyper::header::{ACCEPT, HeaderName};

use super::error::ApiError;
use super::response::{JSON, TEXT};
use crate::types::ContentType;

const IDENTITY: &str = "identity";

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

/// Joins the values of a repeated header into one list (RFC 9110, section 5.3). Returns `None` if the header
/// is absent.
pub(crate) fn joined(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Box<str>>, ApiError> {
    let mut lines = headers
        .get_all(name)
        .iter()
        .map(|line| line.to_str().map_err(|_| ApiError::invalid(format!("the {name} header is not ASCII"))));
    let Some(first) = lines.next().transpose()? else { return Ok(None) };
    let mut all = String::from(first);
    for line in lines {
        all.push(',');
        all.push_str(line?);
    }
    Ok(Some(all.into()))
}

/// Selects the representation of a value. `stored` is the value's content type.
pub(crate) fn choose(accept: &str, stored: Option<&str>) -> Choice {
    let stored = essence(stored.unwrap_or(TEXT));
    let (mut raw, mut json) = (Weight::default(), Weight::default());
    for (range, weight) in elements(accept) {
        // A wildcard can select the raw bytes: for example, `image/*` does so for a stored image. The
        // exceptions are `*/*` and `application/*`, which select JSON.
        let top_level = range.strip_suffix("/*");
        if range == ContentType::OCTETS || range == stored {
            // A client can request raw bytes with either the stored content type or
            // `application/octet-stream`. If `Accept` lists both, use the higher weight.
            raw.update(2, weight, true);
        } else if top_level.is_some_and(|kind| kind != "application" && has_top_level_type(&stored, kind)) {
            raw.update(1, weight, false);
        }
        match &*range {
            JSON => json.update(3, weight, false),
            "application/*" => json.update(2, weight, false),
            "*/*" => json.update(1, weight, false),
            _ => {}
        }
    }
    match (raw.value, json.value) {
        (Some(raw), json) if raw > 0 && json.is_none_or(|json| raw >= json) => Choice::Raw,
        (_, Some(0)) => Choice::Neither,
        _ => Choice::Json,
    }
}

/// Returns `true` if an `Accept-Encoding` list forbids the `identity` encoding, that is, uncompressed
/// responses.
pub(crate) fn excludes_identity(codings: &str) -> bool {
    let mut identity = Weight::default();
    for (coding, weight) in elements(codings) {
        match &*coding {
            IDENTITY => identity.update(2, weight, false),
            "*" => identity.update(1, weight, false),
            _ => {}
        }
    }
    identity.value == Some(0)
}

/// The media type without parameters, in lowercase.
fn essence(text: &str) -> String {
    text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

fn has_top_level_type(stored: &str, kind: &str) -> bool {
    !kind.is_empty() && kind != "*" && stored.split('/').next() == Some(kind)
}

/// The client's preference for one representation, as a `q` value multiplied by 1000. The most specific match
/// applies: for example, `application/json` overrides `*/*`.
#[derive(Default)]
struct Weight {
    specificity: u8,
    value: Option<u32>,
}

impl Weight {
    fn update(&mut self, specificity: u8, weight: u32, keep_max: bool) {
        if specificity > self.specificity {
            (self.specificity, self.value) = (specificity, Some(weight));
        } else if specificity == self.specificity && keep_max {
            self.value = self.value.max(Some(weight));
        }
    }
}

/// Splits a comma-separated header value into (element, weight) pairs. Parameters are stripped from each
/// element.
fn elements(list: &str) -> impl Iterator<Item = (String, u32)> {
    list.split(',').map(|element| (essence(element), weight(element))).filter(|(name, _)| !name.is_empty())
}

/// Parses an element's `q` parameter and returns it in thousandths. An invalid value is treated as `q=1`,
/// because some clients send malformed headers.
fn weight(element: &str) -> u32 {
    let parameters = element.split(';').skip(1).filter_map(|parameter| parameter.split_once('='));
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
    fn raw_bytes_are_chosen_for_octet_stream_or_stored_type() {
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
            ("*/*", Choice::Json),
            ("", Choice::Json),
            ("text/html", Choice::Json),
            ("image/png;q=0", Choice::Json),
            ("image/png;q=0.0", Choice::Json),
            ("image/png;q=0.000", Choice::Json),
            ("image/png; q=0", Choice::Json),
            ("image/png;Q=0", Choice::Json),
            ("image/*;q=0", Choice::Json),
            ("image/*, image/png;q=0", Choice::Json),
            ("*; q=.2, */*; q=.2", Choice::Json),
            ("application/json;q=0, image/png", Choice::Raw),
            ("application/json;q=0", Choice::Neither),
            ("*/*;q=0", Choice::Neither),
            ("*/*;q=0.0, text/html", Choice::Neither),
            ("*/*;q=0, application/json", Choice::Json),
            ("*/*, application/json;q=0", Choice::Neither),
        ] {
            assert_eq!(choose(accept, Some("image/png; note=1")), choice, "{accept}");
        }
        assert_eq!(choose("text/plain", None), Choice::Raw);
        assert_eq!(choose("text/*", None), Choice::Raw);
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
