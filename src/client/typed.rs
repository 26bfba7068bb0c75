//! A typed client that serializes and deserializes values with serde, using a pluggable codec.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Client, ClientError, Delete, Put, Result};

/// Serializes values to bytes and deserializes them again.
///
/// ```
/// # use serde::{Serialize, de::DeserializeOwned};
/// # use shoal_client::{Client, ClientError, Codec};
/// /// Pretty-printed JSON.
/// struct Pretty;
///
/// impl Codec for Pretty {
///     const CONTENT_TYPE: &'static str = "text/plain; charset=utf-8";
///     type Error = serde_json::Error;
///
///     fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, serde_json::Error> {
///         serde_json::to_vec_pretty(value)
///     }
///
///     fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, serde_json::Error> {
///         serde_json::from_slice(bytes)
///     }
/// }
///
/// # shoal::server::example(async |address| {
/// # let cache = Client::new([address]);
/// cache.typed::<Pretty>().put("point", &(1, 2)).await?;
/// assert_eq!(cache.get("point").await?.map(|hit| hit.value), Some("[\n  1,\n  2\n]".into()));
/// # Ok::<(), ClientError>(())
/// # });
/// ```
pub trait Codec {
    /// The media type that values are stored with.
    const CONTENT_TYPE: &'static str;
    /// The error type for encoding and decoding.
    type Error: std::fmt::Display;

    /// Serializes a value.
    ///
    /// # Errors
    /// Fails if the value cannot be represented in this format.
    fn encode<T: Serialize + ?Sized>(value: &T) -> std::result::Result<Vec<u8>, Self::Error>;

    /// Deserializes a stored value.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid encoding of `T`.
    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> std::result::Result<T, Self::Error>;
}

/// A codec that stores values as JSON text, with the media type `text/plain`.
#[derive(Clone, Copy, Debug)]
pub struct Json;

impl Codec for Json {
    // Do not use `application/json`. With that type, the server expects a body of the form
    // `{"value": ...}` and does not store the body verbatim.
    const CONTENT_TYPE: &'static str = "text/plain; charset=utf-8";
    type Error = serde_json::Error;

    fn encode<T: Serialize + ?Sized>(value: &T) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(value)
    }

    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<T> {
        serde_json::from_slice(bytes)
    }
}

/// A client that encodes and decodes values with a [`Codec`].
///
/// ```
/// # use shoal_client::{Client, ClientError};
/// # shoal::server::example(async |address| {
/// # let cache = Client::new([address]);
/// let scores = cache.json();
/// scores.put("alice", &[3, 5, 8]).await?;
/// let scores: Option<Vec<u32>> = scores.get("alice").await?;
/// assert_eq!(scores, Some(vec![3, 5, 8]));
/// # Ok::<(), ClientError>(())
/// # });
/// ```
#[derive(Clone, Debug)]
pub struct Typed<C> {
    client: Client,
    codec: std::marker::PhantomData<C>,
}

impl Client {
    /// Returns a typed client that stores values as JSON.
    #[must_use]
    pub fn json(&self) -> Typed<Json> {
        self.typed()
    }

    /// Returns a typed client that stores values with the codec `C`.
    #[must_use]
    pub fn typed<C: Codec>(&self) -> Typed<C> {
        Typed {
            client: self.clone(),
            codec: std::marker::PhantomData,
        }
    }
}

impl<C: Codec> Typed<C> {
    /// Reads and decodes a key. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`ClientError::Protocol`] if the value cannot be decoded as `T`. See [`ClientError`]
    /// for other errors.
    pub async fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>> {
        self.client
            .get(key)
            .await?
            .map(|hit| decode::<C, T>(key, &hit.value))
            .transpose()
    }

    /// Returns a builder that encodes and stores `value` when awaited. See [`Put`] for options.
    pub fn put<'a, T: Serialize + ?Sized>(&'a self, key: &'a str, value: &T) -> Put<'a> {
        Put::new(&self.client, key, encode::<C, T>(key, value)).content_type(C::CONTENT_TYPE)
    }

    /// Returns a builder that deletes the key when awaited. The output is `true` if the key
    /// existed.
    pub fn delete<'a>(&'a self, key: &'a str) -> Delete<'a> {
        self.client.delete(key)
    }

    /// Reads a key, or computes and stores its value on a miss; see [`Client::get_or_insert_with`].
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// let sum = cache.json().get_or_insert_with("sum", None, async || Ok::<i32, ClientError>(1 + 2)).await?;
    /// assert_eq!(sum, 3);
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    ///
    /// # Errors
    /// Returns any error from `compute`, and the errors of [`Client::get_or_insert_with`] and
    /// [`Typed::get`].
    pub async fn get_or_insert_with<T, E>(
        &self,
        key: &str,
        ttl: impl Into<Option<Duration>>,
        compute: impl AsyncFnOnce() -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E>
    where
        T: Serialize + DeserializeOwned,
        E: From<ClientError>,
    {
        let computed = self.client.get_or_insert_with(key, ttl, async || {
            let value = compute().await?;
            Ok::<Bytes, E>(encode::<C, T>(key, &value)?)
        });
        Ok(decode::<C, T>(key, &computed.await?)?)
    }
}

fn encode<C: Codec, T: Serialize + ?Sized>(key: &str, value: &T) -> Result<Bytes> {
    let encoded = C::encode(value).map(Bytes::from);
    encoded.map_err(|error| {
        ClientError::Invalid(format!("failed to encode the value for {key:?}: {error}"))
    })
}

fn decode<C: Codec, T: DeserializeOwned>(key: &str, bytes: &[u8]) -> Result<T> {
    let decoded = C::decode(bytes);
    decoded.map_err(|error| {
        ClientError::Protocol(format!("failed to decode the value of {key:?}: {error}"))
    })
}
