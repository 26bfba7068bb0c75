//! Edits, which the owner of a key does in one step, and flushes. None of them is sent again if it may have been done.

use std::time::Duration;

use hyper::Method;
use percent_encoding::utf8_percent_encode;

use super::batch::{JsonOperation, JsonResult};
use super::call::{Call, ESCAPED, JSON};
use super::{Client, ClientError, Hit, Result};

impl Client {
    /// Adds to the integer of a key, and returns the sum. A key without a value counts as 0. A counter that has no time to live gets
    /// `ttl`, so it counts a window that begins with its first step.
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
    /// See [`ClientError`]. A value that is no integer, or a sum beyond 64 bits, is refused as `wrong_value`.
    pub async fn increment(&self, key: &str, by: i64, ttl: Option<Duration>) -> Result<i64> {
        sum(self.call(&Call::edit(&JsonOperation::increment(key, by, ttl))).await?.hit()?)
    }

    /// Gives a key a new time to live, or none. False if the key has no value.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn expire(&self, key: &str, ttl: Option<Duration>) -> Result<bool> {
        let answer = self.call(&Call::edit(&JsonOperation::expire(key, ttl))).await?;
        if answer.is_miss() { Ok(false) } else { answer.success().map(|_| true) }
    }

    /// Removes a key, and returns the value that it had. Of several callers, one gets the value.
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
        self.call(&Call::edit(&JsonOperation::new("take", key))).await?.hit()
    }

    /// [`Client::increment`] for many keys, each with its step. The results are in the order of the keys, each with its own error.
    pub async fn batch_increment<K: AsRef<str>>(
        &self,
        steps: impl IntoIterator<Item = (K, i64)>,
        ttl: Option<Duration>,
    ) -> Vec<Result<i64>> {
        let steps: Vec<(K, i64)> = steps.into_iter().collect();
        let operations: Vec<_> =
            steps.iter().map(|(key, by)| JsonOperation::increment(key.as_ref(), *by, ttl)).collect();
        let single = async |index: usize| self.increment(steps[index].0.as_ref(), steps[index].1, ttl).await;
        self.do_all(&operations, |outcome: JsonResult<'_>| sum(outcome.hit()?), single).await
    }

    /// [`Client::expire`] for many keys. The results are in the order of the keys, each with its own error.
    pub async fn batch_expire<K: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        ttl: Option<Duration>,
    ) -> Vec<Result<bool>> {
        let keys: Vec<K> = keys.into_iter().collect();
        let operations: Vec<_> = keys.iter().map(|key| JsonOperation::expire(key.as_ref(), ttl)).collect();
        let read = |outcome: JsonResult<'_>| outcome.found();
        self.do_all(&operations, read, async |index| self.expire(keys[index].as_ref(), ttl).await).await
    }

    /// [`Client::take`] for many keys. The results are in the order of the keys, each with its own error.
    pub async fn batch_take<K: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Vec<Result<Option<Hit>>> {
        let keys: Vec<K> = keys.into_iter().collect();
        let operations: Vec<_> = keys.iter().map(|key| JsonOperation::new("take", key.as_ref())).collect();
        let read = |outcome: JsonResult<'_>| outcome.hit();
        self.do_all(&operations, read, async |index| self.take(keys[index].as_ref()).await).await
    }

    /// Removes all keys that begin with `prefix`, at all nodes at once. An empty prefix removes everything.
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
    /// See [`ClientError`]. A cluster remembers 1000 flushes of different prefixes for a day, and refuses another as `too_many_flushes`.
    pub async fn flush(&self, prefix: &str) -> Result<()> {
        let path = format!("/api/v1/flush?prefix={}", utf8_percent_encode(prefix, ESCAPED));
        let call = Call { is_repeatable: false, ..Call::new(Method::POST, path, JSON) };
        self.call(&call).await?.success().map(drop)
    }
}

fn sum(hit: Option<Hit>) -> Result<i64> {
    let sum = hit.and_then(|hit| shoal_model::edit::integer(&hit.value));
    sum.ok_or_else(|| ClientError::Protocol("an answer to an increment without a number".into()))
}
