//! Owns the Content-Type that is stored with raw bytes.
//!
//! It does not parse media types: the text comes back as it was put. Invariant: a Content-Type is short, so the data
//! that travels with a value is bounded, as keys are.

use std::{fmt, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The Content-Type of raw bytes: at most 256 bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct ContentType(Arc<str>);

impl ContentType {
    /// The longest Content-Type, in bytes. RFC 6838 (section 4.2) allows 127 for each half of a media type; the rest is
    /// for parameters.
    pub const BYTES_MAX: usize = 256;

    /// The Content-Type of raw bytes whose type is unknown.
    pub const OCTETS: &str = "application/octet-stream";

    /// Marks a value as a hash; see [`crate::hash`]. No client can send it, because a header has no zero byte.
    pub(super) const HASH: &str = "\0";

    /// Makes a Content-Type of a text after checking its length.
    ///
    /// # Errors
    /// [`ContentTypeError`] if the text is longer than [`ContentType::BYTES_MAX`].
    pub fn parse(text: impl Into<Arc<str>>) -> Result<ContentType, ContentTypeError> {
        let text = text.into();
        ContentType::check(&text)?;
        Ok(ContentType(text))
    }

    /// Checks that a text can be a Content-Type, without keeping it.
    ///
    /// # Errors
    /// As [`ContentType::parse`].
    pub fn check(text: &str) -> Result<(), ContentTypeError> {
        let bytes = text.len();
        if bytes > ContentType::BYTES_MAX { Err(ContentTypeError { bytes }) } else { Ok(()) }
    }

    /// The Content-Type [`ContentType::OCTETS`].
    pub fn octets() -> ContentType {
        ContentType(ContentType::OCTETS.into())
    }

    /// The mark of a hash.
    pub(super) fn hash() -> ContentType {
        ContentType(ContentType::HASH.into())
    }

    /// Makes a Content-Type of the bytes that the store kept.
    pub(super) fn of_stored(bytes: &[u8]) -> ContentType {
        // The bytes come from a `str`, so nothing is lost.
        ContentType(String::from_utf8_lossy(bytes).into())
    }

    /// The text of the Content-Type.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<ContentType> for Arc<str> {
    fn from(content_type: ContentType) -> Arc<str> {
        content_type.0
    }
}

impl Serialize for ContentType {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.as_str().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ContentType {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ContentType, D::Error> {
        ContentType::parse(String::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

impl fmt::Debug for ContentType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A Content-Type that is too long.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the Content-Type has {bytes} bytes: at most {} are accepted", ContentType::BYTES_MAX)]
pub struct ContentTypeError {
    bytes: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_content_type_has_at_most_256_bytes() {
        assert_eq!(ContentType::parse("image/png").unwrap().as_str(), "image/png");
        assert!(ContentType::parse("t".repeat(256)).is_ok());
        let error = ContentType::parse("t".repeat(257)).unwrap_err();
        assert_eq!(error.to_string(), "the Content-Type has 257 bytes: at most 256 are accepted");
    }
}
