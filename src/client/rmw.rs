//! Atomic read-modify-write operations, and flushes. These operations are not idempotent, so the
//! client retries them only if it knows that the failed attempt had no effect.

use std::time::Duration;

use hyper::Method;
use percent_encoding::utf8_percent_encode;

use super::batch::{JsonOperation, JsonResult};
use super::call::{Call, ESCAPED, JSON};
use super::{Client, ClientError, Hit, Result};

impl Client {
    /// Atomically adds `by` to a key's integer value and returns the result. A missing key counts
    /// as 0.
    ///
    /// `ttl` is applied only if the counter has no TTL yet, so it defines a fixed window that
    /// starts at the first increment.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// assert_eq!(cache.increment("logins:alice", 1, Some(Duration::from_secs(60))).await?, 1);
    /// assert_eq!(cache.increment("logins:alice", 2, None).await?, 3);
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with `wrong_value` if the value is not an integer or the result
    /// overflows 64 bits.
    pub async fn increment(&self, key: &str, by: i64, ttl: Option<Duration>) -> Result<i64> {
        sum(self
            .call(&Call::rmw(&JsonOperation::increment(key, by, ttl)))
            .await?
            .hit()?)
    }

    /// Sets a key's TTL, or removes the TTL if `ttl` is `None`. Returns `false` if the key does not
    /// exist.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn expire(&self, key: &str, ttl: Option<Duration>) -> Result<bool> {
        let response = self
            .call(&Call::rmw(&JsonOperation::expire(key, ttl)))
            .await?;
        if response.is_miss() {
            Ok(false)
        } else {
            response.success().map(|_| true)
        }
    }

    /// Atomically deletes a key and returns its value. If several callers race, only one gets the
    /// value.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// cache.put("token:7", "alice").await?;
    /// assert_eq!(cache.take("token:7").await?.map(|hit| hit.value), Some("alice".into()));
    /// assert_eq!(cache.take("token:7").await?, None);
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn take(&self, key: &str) -> Result<Option<Hit>> {
        self.call(&Call::rmw(&JsonOperation::new("take", key)))
            .await?
            .hit()
    }

    /// Runs [`Client::increment`] on multiple keys, each with its own delta. Returns one result per
    /// key, in input order.
    pub async fn batch_increment<K: AsRef<str>>(
        &self,
        deltas: impl IntoIterator<Item = (K, i64)>,
        ttl: Option<Duration>,
    ) -> Vec<Result<i64>> {
        let deltas: Vec<(K, i64)> = deltas.into_iter().collect();
        let operations: Vec<_> = deltas
            .iter()
            .map(|(key, by)| JsonOperation::increment(key.as_ref(), *by, ttl))
            .collect();
        let single = async |index: usize| {
            self.increment(deltas[index].0.as_ref(), deltas[index].1, ttl)
                .await
        };
        self.run_batch(
            &operations,
            |outcome: JsonResult<'_>| sum(outcome.hit()?),
            single,
        )
        .await
    }

    /// Runs [`Client::expire`] on multiple keys. Returns one result per key, in input order.
    pub async fn batch_expire<K: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        ttl: Option<Duration>,
    ) -> Vec<Result<bool>> {
        let keys: Vec<K> = keys.into_iter().collect();
        let operations: Vec<_> = keys
            .iter()
            .map(|key| JsonOperation::expire(key.as_ref(), ttl))
            .collect();
        let parse = |outcome: JsonResult<'_>| outcome.found();
        self.run_batch(&operations, parse, async |index| {
            self.expire(keys[index].as_ref(), ttl).await
        })
        .await
    }

    /// Runs [`Client::take`] on multiple keys. Returns one result per key, in input order.
    pub async fn batch_take<K: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Vec<Result<Option<Hit>>> {
        let keys: Vec<K> = keys.into_iter().collect();
        let operations: Vec<_> = keys
            .iter()
            .map(|key| JsonOperation::new("take", key.as_ref()))
            .collect();
        let parse = |outcome: JsonResult<'_>| outcome.hit();
        self.run_batch(&operations, parse, async |index| {
            self.take(keys[index].as_ref()).await
        })
        .await
    }

    /// Deletes all keys that start with `prefix`, across the whole cluster. An empty prefix deletes
    /// everything.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// cache.put("user:7", "Alice").await?;
    /// cache.flush("user:").await?;
    /// assert_eq!(cache.get("user:7").await?, None);
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    ///
    /// # Errors
    /// See [`ClientError`]. A flush that times out may have removed some of the keys.
    pub async fn flush(&self, prefix: &str) -> Result<()> {
        let path = format!(
            "/api/v1/flush?prefix={}",
            utf8_percent_encode(prefix, ESCAPED)
        );
        let call = Call {
            is_idempotent: false,
            ..Call::new(Method::POST, path, JSON)
        };
        self.call(&call).await?.success().map(drop)
    }
}

fn sum(hit: Option<Hit>) -> Result<i64> {
    let sum = hit.and_then(|hit| shoal_types::integer(&hit.value));
    sum.ok_or_else(|| ClientError::Protocol("increment response is not an integer".into()))
}
