//! The Content-Type of a value that was uploaded over HTTP as raw bytes.
//!
//! The string is not parsed, and is returned exactly as the client sent it. Invariant: its length
//! is limited, so a value's metadata cannot grow without bound.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The Content-Type of a raw value, at most 256 bytes long.
#[derive(Clone, PartialEq, Eq)]
pub struct ContentType(Arc<str>);

impl ContentType {
    /// The maximum length in bytes, including any parameters. This is enough for the longest type
    /// and subtype that RFC 6838 (section 4.2) allows, which are 127 bytes each.
    pub const BYTES_MAX: usize = 256;

    /// The default Content-Type for raw values.
    pub const OCTETS: &str = "application/octet-stream";

    /// Marks a [placeholder](crate::Entry::is_placeholder). Clients cannot store it.
    pub const PLACEHOLDER: &str = "application/vnd.shoal.placeholder";

    /// Validates a string and converts it to a `ContentType`.
    ///
    /// # Errors
    /// Returns [`ContentTypeError`] if the string is longer than [`ContentType::BYTES_MAX`].
    pub fn parse(text: impl Into<Arc<str>>) -> Result<ContentType, ContentTypeError> {
        let text = text.into();
        ContentType::check(&text)?;
        Ok(ContentType(text))
    }

    /// Validates a string without allocating.
    ///
    /// # Errors
    /// Same as [`ContentType::parse`].
    pub fn check(text: &str) -> Result<(), ContentTypeError> {
        let bytes = text.len();
        if bytes > ContentType::BYTES_MAX {
            Err(ContentTypeError { bytes })
        } else {
            Ok(())
        }
    }

    /// Returns the default Content-Type, [`ContentType::OCTETS`].
    pub fn octets() -> ContentType {
        ContentType(ContentType::OCTETS.into())
    }

    /// Rebuilds a `ContentType` from its stored bytes.
    pub fn from_stored(bytes: &[u8]) -> ContentType {
        // The bytes came from a `str`, so the conversion is lossless.
        ContentType(String::from_utf8_lossy(bytes).into())
    }

    /// Returns the Content-Type as a string slice.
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

/// The error returned when a Content-Type is too long.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "Content-Type too long: {bytes} bytes (limit {})",
    ContentType::BYTES_MAX
)]
pub struct ContentTypeError {
    bytes: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_type_is_limited_to_256_bytes() {
        assert_eq!(
            ContentType::parse("image/png").unwrap().as_str(),
            "image/png"
        );
        assert!(ContentType::parse("t".repeat(256)).is_ok());
        let error = ContentType::parse("t".repeat(257)).unwrap_err();
        assert_eq!(
            error.to_string(),
            "Content-Type too long: 257 bytes (limit 256)"
        );
    }
}
