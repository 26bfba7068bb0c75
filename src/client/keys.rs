//! Lists keys, page by page.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hyper::Method;
use percent_encoding::utf8_percent_encode;
use serde::Deserialize;

use super::call::{Call, ESCAPED, JSON};
use super::{Client, ClientError, Result};

/// The longest page: each one makes the nodes read a part of their stores.
const PAGE_KEYS: usize = 50_000;

/// The keys of a cluster that begin with a prefix, in no order; see [`Client::keys`].
#[derive(Debug)]
pub struct Keys {
    client: Client,
    prefix: String,
    ready: std::vec::IntoIter<Vec<u8>>,
    /// Where the next page begins. `None` after the last one.
    cursor: Option<u64>,
}

#[derive(Deserialize)]
struct KeyList {
    keys: Vec<String>,
    #[serde(default)]
    binary_keys: Vec<BinaryKey>,
    cursor: Option<u64>,
}

/// A key that is not UTF-8, in base64.
#[derive(Deserialize)]
struct BinaryKey {
    key: String,
}

impl Client {
    /// Lists the keys that begin with `prefix`, in no order. Fetches them page by page, while other calls go on. A key that exists all
    /// the time is listed once. One that is written or removed meanwhile may be listed or not.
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
        Keys { client: self.clone(), prefix: prefix.into(), ready: Vec::new().into_iter(), cursor: Some(0) }
    }
}

impl Keys {
    /// The next key that is UTF-8, as all keys of this client are. `None` after the last one.
    ///
    /// # Errors
    /// See [`ClientError`]. The next call tries again, and loses no key.
    pub async fn next(&mut self) -> Result<Option<String>> {
        while let Some(key) = self.next_bytes().await? {
            if let Ok(text) = String::from_utf8(key) {
                return Ok(Some(text));
            }
        }
        Ok(None)
    }

    /// The next key, whatever its bytes. `None` after the last one.
    ///
    /// # Errors
    /// As [`Keys::next`].
    pub async fn next_bytes(&mut self) -> Result<Option<Vec<u8>>> {
        loop {
            if let Some(key) = self.ready.next() {
                return Ok(Some(key));
            }
            let Some(cursor) = self.cursor else { return Ok(None) };
            let prefix = utf8_percent_encode(&self.prefix, ESCAPED);
            let path = format!("/api/v1/keys?prefix={prefix}&cursor={cursor}&limit={PAGE_KEYS}");
            let page: KeyList = self.client.call(&Call::new(Method::GET, path, JSON)).await?.json()?;
            let binary = page.binary_keys.into_iter().map(|binary| {
                BASE64
                    .decode(binary.key)
                    .map_err(|error| ClientError::Protocol(format!("a key that is not base64: {error}")))
            });
            let keys = page.keys.into_iter().map(|key| Ok(key.into_bytes())).chain(binary);
            (self.ready, self.cursor) = (keys.collect::<Result<Vec<_>>>()?.into_iter(), page.cursor);
        }
    }
}
