//! Many keys in one call: split by the nodes that they belong to, sent at the same time, answered in the order of the keys.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::answer::Received;
use super::call::Call;
use super::{Client, ClientError, Hit, Result, Version};
use shoal_model::Slot;

const PATH: &str = "/api/v1/batch";
/// What one request carries at most: the interface takes no more operations, and long requests hold up short ones.
const OPERATIONS_MAX: usize = 1000;
const VALUE_BYTES_MAX: usize = 1 << 20;

#[derive(Serialize)]
struct Body<'a> {
    operations: &'a [&'a JsonOperation<'a>],
}

/// An operation as the interface takes it.
#[derive(Serialize)]
pub(super) struct JsonOperation<'a> {
    pub(super) op: &'static str,
    pub(super) key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) by: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ttl: Option<f64>,
}

#[derive(Deserialize)]
struct Answered<'a> {
    #[serde(borrow)]
    results: Vec<JsonResult<'a>>,
}

/// The answer to one operation.
#[derive(Deserialize)]
pub(super) struct JsonResult<'a> {
    status: u16,
    /// A string, or the object of a hash.
    value: Option<Value>,
    encoding: Option<&'a str>,
    etag: Option<&'a str>,
    ttl: Option<u64>,
    #[serde(default)]
    found: bool,
    error: Option<&'a str>,
    #[serde(borrow)]
    message: Option<Cow<'a, str>>,
}

impl Client {
    /// Reads many keys. The results are in the order of the keys, each with its own error.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// cache.batch_set([("a", "1"), ("b", "2")], None).await;
    /// let hits = cache.batch_get(["a", "b", "c"]).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    /// assert_eq!(hits[0].as_ref().map(|hit| &hit.value[..]), Some(&b"1"[..]));
    /// assert_eq!(hits[2], None);
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    pub async fn batch_get<K: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Vec<Result<Option<Hit>>> {
        let keys: Vec<K> = keys.into_iter().collect();
        let operations: Vec<_> = keys.iter().map(|key| JsonOperation::new("get", key.as_ref())).collect();
        let read = |outcome: JsonResult<'_>| outcome.hit();
        self.do_all(&operations, read, async |index| self.get(keys[index].as_ref()).await).await
    }

    /// Stores many values, all with the same time to live. The results are in the order of the values, each with its own error.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// let names = [("user:7", "Alice"), ("user:8", "Bob")];
    /// for ((key, _), stored) in names.iter().zip(cache.batch_set(names, Some(Duration::from_secs(60))).await) {
    ///     if let Err(error) = stored {
    ///         println!("{key} was not stored: {error}");
    ///     }
    /// }
    /// assert!(cache.batch_delete(["user:7", "user:8"]).await.into_iter().all(|found| found.is_ok_and(|found| found)));
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    pub async fn batch_set<K: AsRef<str>, V: Into<Bytes>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
        ttl: Option<Duration>,
    ) -> Vec<Result<Version>> {
        let entries: Vec<(K, Bytes)> = entries.into_iter().map(|(key, value)| (key, value.into())).collect();
        let operations: Vec<_> =
            entries.iter().map(|(key, value)| JsonOperation::put(key.as_ref(), value, ttl)).collect();
        let single = async |index: usize| {
            let (key, value) = &entries[index];
            self.put(key.as_ref(), value.clone()).ttl(ttl).await
        };
        self.do_all(&operations, |outcome: JsonResult<'_>| outcome.version(), single).await
    }

    /// Removes many keys, and tells of each whether it had a value. The results are in the order of the keys, each with its own
    /// error.
    pub async fn batch_delete<K: AsRef<str>>(&self, keys: impl IntoIterator<Item = K>) -> Vec<Result<bool>> {
        let keys: Vec<K> = keys.into_iter().collect();
        let operations: Vec<_> = keys.iter().map(|key| JsonOperation::new("delete", key.as_ref())).collect();
        let read = |outcome: JsonResult<'_>| outcome.found();
        self.do_all(&operations, read, async |index| self.delete(keys[index].as_ref()).await).await
    }

    /// Has each operation done by the primary of its key. `single` does the one at an index by itself.
    pub(super) async fn do_all<T>(
        &self,
        operations: &[JsonOperation<'_>],
        read: impl Fn(JsonResult<'_>) -> Result<T>,
        single: impl AsyncFn(usize) -> Result<T>,
    ) -> Vec<Result<T>> {
        let ring = self.ring();
        let mut groups: BTreeMap<Option<u8>, Vec<usize>> = BTreeMap::new();
        for (index, operation) in operations.iter().enumerate() {
            groups.entry(ring.place(operation.slot())).or_default().push(index);
        }
        let chunks: Vec<&[usize]> = groups.values().flat_map(|group| cut(operations, group)).collect();
        let asking = chunks.iter().map(|chunk| self.do_together(operations, chunk, &read, &single));
        let done = join_all(asking).await;
        let mut results: Vec<(usize, Result<T>)> =
            chunks.into_iter().zip(done).flat_map(|(chunk, done)| chunk.iter().copied().zip(done)).collect();
        results.sort_unstable_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Has operations done by one request. There is a result for each.
    async fn do_together<T>(
        &self,
        operations: &[JsonOperation<'_>],
        chunk: &[usize],
        read: &impl Fn(JsonResult<'_>) -> Result<T>,
        single: &impl AsyncFn(usize) -> Result<T>,
    ) -> Vec<Result<T>> {
        let chosen: Vec<_> = chunk.iter().map(|index| &operations[*index]).collect();
        // Strings and numbers: this does not fail.
        let body = serde_json::to_vec(&Body { operations: &chosen }).unwrap_or_default();
        let (slot, is_repeatable) =
            (chosen.first().map(|one| one.slot()), chosen.iter().all(|one| one.is_repeatable()));
        let call = Call { slot, is_repeatable, ..Call::post_json(PATH, body) };
        let answer = match self.call(&call).await.and_then(Received::success) {
            // The node takes fewer at a time than others do.
            Err(error) if error.is_too_large() && chunk.len() > 1 => {
                let (first, second) = chunk.split_at(chunk.len() / 2);
                let mut results = Box::pin(self.do_together(operations, first, read, single)).await;
                results.extend(Box::pin(self.do_together(operations, second, read, single)).await);
                return results;
            }
            Err(error) => return chunk.iter().map(|_| Err(error.clone())).collect(),
            Ok(answer) => answer,
        };
        let answered = serde_json::from_slice::<Answered<'_>>(&answer.body).map(|answered| answered.results);
        let Some(outcomes) = answered.ok().filter(|outcomes| outcomes.len() == chunk.len()) else {
            let error = ClientError::Protocol("an answer that does not fit the batch".into());
            return chunk.iter().map(|_| Err(error.clone())).collect();
        };
        let mut results: Vec<Result<T>> = outcomes.into_iter().map(read).collect();
        for (result, index) in results.iter_mut().zip(chunk) {
            // What a batch has no room for, a single call has.
            let may_pass = |error: &ClientError| error.is_too_large() || error.is_passing();
            if result.as_ref().is_err_and(|error| may_pass(error) && (is_repeatable || !error.may_be_done()))
            {
                *result = single(*index).await;
            }
        }
        results
    }
}

impl<'a> JsonOperation<'a> {
    pub(super) fn new(op: &'static str, key: &'a str) -> JsonOperation<'a> {
        JsonOperation { op, key, by: None, value: None, encoding: None, ttl: None }
    }

    pub(super) fn increment(key: &'a str, by: i64, ttl: Option<Duration>) -> JsonOperation<'a> {
        JsonOperation {
            by: Some(by),
            ttl: ttl.map(|ttl| ttl.as_secs_f64()),
            ..JsonOperation::new("increment", key)
        }
    }

    pub(super) fn expire(key: &'a str, ttl: Option<Duration>) -> JsonOperation<'a> {
        let op = if ttl.is_some() { "expire" } else { "persist" };
        JsonOperation { ttl: ttl.map(|ttl| ttl.as_secs_f64()), ..JsonOperation::new(op, key) }
    }

    fn is_repeatable(&self) -> bool {
        matches!(self.op, "get" | "put" | "delete")
    }

    fn put(key: &'a str, value: &'a [u8], ttl: Option<Duration>) -> JsonOperation<'a> {
        let (value, encoding) = match std::str::from_utf8(value) {
            Ok(text) => (text.into(), None),
            Err(_) => (BASE64.encode(value).into(), Some("base64")),
        };
        let ttl = ttl.map(|ttl| ttl.as_secs_f64());
        JsonOperation { value: Some(value), encoding, ttl, ..JsonOperation::new("put", key) }
    }

    fn slot(&self) -> Slot {
        Slot::of(self.key.as_bytes())
    }

    fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, |value| value.len())
    }
}

/// Splits the operations for one node into those that go together.
fn cut<'a>(operations: &[JsonOperation<'_>], group: &'a [usize]) -> Vec<&'a [usize]> {
    let (mut chunks, mut rest) = (Vec::new(), group);
    while !rest.is_empty() {
        let mut bytes = 0;
        let fits = |index: &&usize| {
            bytes += operations[**index].value_bytes();
            bytes <= VALUE_BYTES_MAX
        };
        // One operation goes, however long it is.
        let count = rest.iter().take(OPERATIONS_MAX).take_while(fits).count().max(1);
        let (chunk, later) = rest.split_at(count);
        chunks.push(chunk);
        rest = later;
    }
    chunks
}

impl JsonResult<'_> {
    fn done(self) -> Result<Self> {
        if (200..300).contains(&self.status) || self.status == 404 && self.error.is_none() {
            return Ok(self);
        }
        let message = self.message.unwrap_or_default().into_owned();
        Err(ClientError::Refused {
            status: self.status,
            error: self.error.unwrap_or_default().into(),
            message,
            retry_after: None,
        })
    }

    pub(super) fn found(self) -> Result<bool> {
        self.done().map(|outcome| outcome.found)
    }

    pub(super) fn hit(self) -> Result<Option<Hit>> {
        let mut outcome = self.done()?;
        let value = match (outcome.value.take().filter(|_| outcome.found), outcome.encoding) {
            (None, _) => return Ok(None),
            (Some(Value::String(text)), None) => text.into(),
            (Some(Value::String(text)), Some(_)) => BASE64
                .decode(text)
                .map_err(|error| ClientError::Protocol(format!("a value that is not base64: {error}")))?
                .into(),
            (Some(hash), _) => hash.to_string().into(),
        };
        let ttl = outcome.ttl.map(Duration::from_secs);
        Ok(Some(Hit { value, content_type: None, ttl, version: outcome.version()? }))
    }

    fn version(self) -> Result<Version> {
        let outcome = self.done()?;
        let version = outcome.etag.map(|etag| Version(format!("\"{etag}\"").into()));
        version.ok_or_else(|| ClientError::Protocol("an answer without the version of the value".into()))
    }
}
