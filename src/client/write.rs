//! Builders for put and delete requests. A request is sent when its builder is awaited.

use std::future::IntoFuture;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use serde::Deserialize;

use super::call::{Call, Condition, WriteOptions};
use super::{Client, Result, Version};

/// The boxed future that executes a put or delete request.
type WriteFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// A pending write, created by [`Client::put`]. Awaiting it stores the value and returns the new
/// version.
///
/// An unconditional write is retried if its response is lost. The retry can overwrite a value that
/// another client wrote after the first attempt.
#[must_use = "the value is not stored unless you `.await` the request"]
#[derive(Debug)]
pub struct Put<'a> {
    client: &'a Client,
    key: &'a str,
    value: Result<Bytes>,
    options: WriteOptions,
}

impl<'a> Put<'a> {
    pub(super) fn new(client: &'a Client, key: &'a str, value: Result<Bytes>) -> Put<'a> {
        Put {
            client,
            key,
            value,
            options: WriteOptions::default(),
        }
    }

    /// Sets the TTL. Without one, the value is kept until it is deleted or evicted.
    pub fn ttl(mut self, ttl: impl Into<Option<Duration>>) -> Put<'a> {
        self.options.ttl = ttl.into();
        self
    }

    /// Sets the value's media type, which is returned with the value on reads. Defaults to
    /// `application/octet-stream`.
    ///
    /// Do not use `application/json`. With that type, the server expects a body of the form
    /// `{"value": ...}` and does not store your bytes verbatim. To store JSON, use
    /// [`Client::json`].
    pub fn content_type(mut self, content_type: impl Into<String>) -> Put<'a> {
        self.options.content_type = Some(content_type.into());
        self
    }

    /// Stores the value only if the key does not exist. Otherwise the write fails with
    /// [`ClientError::PreconditionFailed`](super::ClientError::PreconditionFailed).
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// let lock = cache.put("lock:report", "worker-7").if_absent().ttl(Duration::from_secs(30));
    /// match lock.await {
    ///     Ok(_) => println!("lock acquired for 30 s"),
    ///     Err(ClientError::PreconditionFailed(_)) => println!("lock held by another worker"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    pub fn if_absent(mut self) -> Put<'a> {
        self.options.condition = Some(Condition::Absent);
        self
    }

    /// Stores the value only if the key still has this version.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// let version = cache.put("count", "1").await?;
    /// cache.put("count", "2").if_version(&version).await?;
    /// let late = cache.put("count", "3").if_version(&version).await;
    /// assert!(matches!(late, Err(ClientError::PreconditionFailed(_))));
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    pub fn if_version(mut self, version: &Version) -> Put<'a> {
        self.options.condition = Some(Condition::Version(version.clone()));
        self
    }
}

impl<'a> IntoFuture for Put<'a> {
    type Output = Result<Version>;
    type IntoFuture = WriteFuture<'a, Version>;

    fn into_future(self) -> WriteFuture<'a, Version> {
        Box::pin(async move {
            let call = Call::put(self.key, self.value?, &self.options)?;
            self.client.call(&call).await?.success()?.version()
        })
    }
}

/// A pending delete, created by [`Client::delete`]. Awaiting it deletes the key and returns `true`
/// if the key existed.
///
/// An unconditional delete is retried if its response is lost. If the first attempt deleted the
/// key, the retry returns `false`.
#[must_use = "the key is not deleted unless you `.await` the request"]
#[derive(Debug)]
pub struct Delete<'a> {
    client: &'a Client,
    key: &'a str,
    condition: Option<Condition>,
}

impl<'a> Delete<'a> {
    pub(super) fn new(client: &'a Client, key: &'a str) -> Delete<'a> {
        Delete {
            client,
            key,
            condition: None,
        }
    }

    /// Deletes the key only if its current version equals `version`. Otherwise the delete fails
    /// with [`ClientError::PreconditionFailed`](super::ClientError::PreconditionFailed).
    pub fn if_version(mut self, version: &Version) -> Delete<'a> {
        self.condition = Some(Condition::Version(version.clone()));
        self
    }
}

impl<'a> IntoFuture for Delete<'a> {
    type Output = Result<bool>;
    type IntoFuture = WriteFuture<'a, bool>;

    fn into_future(self) -> WriteFuture<'a, bool> {
        Box::pin(async move {
            let call = Call::delete(self.key, self.condition.as_ref())?;
            self.client
                .call(&call)
                .await?
                .json::<Deleted>()
                .map(|deleted| deleted.found)
        })
    }
}

/// The response body of a DELETE.
#[derive(Deserialize)]
pub(super) struct Deleted {
    pub(super) found: bool,
}
