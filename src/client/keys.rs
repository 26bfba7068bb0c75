//! Paginated key listing.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hyper::Method;
use percent_encoding::utf8_percent_encode;
use serde::Deserialize;

use super::call::{Call, ESCAPED, JSON};
use super::{Client, ClientError, Result};

/// The number of keys to request per page. This is the API's maximum. Every page request makes the
/// nodes scan part of their stores, so fewer, larger pages are cheaper.
const PAGE_KEYS: usize = 50_000;

/// An unordered listing of the keys that start with a prefix; see [`Client::keys`].
#[derive(Debug)]
pub struct Keys {
    client: Client,
    prefix: String,
    ready: std::vec::IntoIter<Vec<u8>>,
    /// The cursor of the next page. `None` after the last page.
    cursor: Option<u64>,
}

#[derive(Deserialize)]
struct KeyList {
    keys: Vec<String>,
    #[serde(default)]
    binary_keys: Vec<BinaryKey>,
    cursor: Option<u64>,
}

/// A key that is not valid UTF-8 and is therefore sent as base64.
#[derive(Deserialize)]
struct BinaryKey {
    key: String,
}

impl Client {
    /// Lists the keys that start with `prefix`, in no particular order. Pages are fetched on demand
    /// and do not block other calls.
    ///
    /// A key that exists throughout the listing is returned exactly once. A key that is written or
    /// deleted during the listing may or may not be returned.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// cache.put("user:7", "Alice").await?;
    /// cache.put("page:1", "hello").await?;
    /// let mut users = cache.keys("user:");
    /// while let Some(key) = users.next().await? {
    ///     assert_eq!(key, "user:7");
    /// }
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    #[must_use]
    pub fn keys(&self, prefix: impl Into<String>) -> Keys {
        Keys {
            client: self.clone(),
            prefix: prefix.into(),
            ready: Vec::new().into_iter(),
            cursor: Some(0),
        }
    }
}

impl Keys {
    /// Returns the next key, or `None` at the end of the listing. Skips keys that are not valid
    /// UTF-8, such as binary keys written by a Redis client. Use `next_bytes` to include them.
    ///
    /// # Errors
    /// See [`ClientError`]. After an error, calling this method again retries the failed page
    /// request, so no keys are lost.
    pub async fn next(&mut self) -> Result<Option<String>> {
        while let Some(key) = self.next_bytes().await? {
            if let Ok(text) = String::from_utf8(key) {
                return Ok(Some(text));
            }
        }
        Ok(None)
    }

    /// Returns the next key as raw bytes, or `None` at the end.
    ///
    /// # Errors
    /// Same as [`Keys::next`].
    pub async fn next_bytes(&mut self) -> Result<Option<Vec<u8>>> {
        loop {
            if let Some(key) = self.ready.next() {
                return Ok(Some(key));
            }
            let Some(cursor) = self.cursor else {
                return Ok(None);
            };

            let prefix = utf8_percent_encode(&self.prefix, ESCAPED);
            let path = format!("/api/v1/keys?prefix={prefix}&cursor={cursor}&limit={PAGE_KEYS}");
            let page: KeyList = self
                .client
                .call(&Call::new(Method::GET, path, JSON))
                .await?
                .json()?;

            let binary = page.binary_keys.into_iter().map(|binary| {
                BASE64.decode(binary.key).map_err(|error| {
                    ClientError::Protocol(format!("invalid base64 key in response: {error}"))
                })
            });
            let keys = page
                .keys
                .into_iter()
                .map(|key| Ok(key.into_bytes()))
                .chain(binary);
            (self.ready, self.cursor) =
                (keys.collect::<Result<Vec<_>>>()?.into_iter(), page.cursor);
        }
    }
}
