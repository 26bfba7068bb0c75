//! Batch operations. The client groups the keys by primary node, sends the groups concurrently, and
//! returns the results in input order.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use shoal_types::Slot;

use super::call::Call;
use super::response::RawResponse;
use super::{Client, ClientError, Hit, Result, Version};

const PATH: &str = "/api/v1/batch";
/// The API's limit on the number of operations in one batch request.
const OPERATIONS_MAX: usize = 1000;
/// The client's limit on the total size of the values in one batch request. Larger requests would
/// delay other, small requests.
const VALUE_BYTES_MAX: usize = 1 << 20;

#[derive(Serialize)]
struct Body<'a> {
    operations: &'a [&'a JsonOperation<'a>],
}

/// An operation in the API's JSON format.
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
struct BatchResponse<'a> {
    #[serde(borrow)]
    results: Vec<JsonResult<'a>>,
}

/// The result of one operation.
#[derive(Deserialize)]
pub(super) struct JsonResult<'a> {
    status: u16,
    /// The value as a JSON string, or the first page of a collection.
    value: Option<Value>,
    next_cursor: Option<u64>,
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
    /// Reads multiple keys. Returns one result per key, in input order.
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
        let operations: Vec<_> = keys
            .iter()
            .map(|key| JsonOperation::new("get", key.as_ref()))
            .collect();
        let parse = |outcome: JsonResult<'_>| outcome.hit();
        self.run_batch(&operations, parse, async |index| {
            self.get(keys[index].as_ref()).await
        })
        .await
    }

    /// Stores multiple values with the same TTL. Returns one result per entry, in input order.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// let names = [("user:7", "Alice"), ("user:8", "Bob")];
    /// let results = cache.batch_set(names, Some(Duration::from_secs(60))).await;
    /// for ((key, _), stored) in names.iter().zip(results) {
    ///     if let Err(error) = stored {
    ///         println!("{key} was not stored: {error}");
    ///     }
    /// }
    /// let deleted = cache.batch_delete(["user:7", "user:8"]).await;
    /// assert!(deleted.into_iter().all(|found| found.is_ok_and(|found| found)));
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    pub async fn batch_set<K: AsRef<str>, V: Into<Bytes>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
        ttl: Option<Duration>,
    ) -> Vec<Result<Version>> {
        let entries: Vec<(K, Bytes)> = entries
            .into_iter()
            .map(|(key, value)| (key, value.into()))
            .collect();
        let operations: Vec<_> = entries
            .iter()
            .map(|(key, value)| JsonOperation::put(key.as_ref(), value, ttl))
            .collect();
        let single = async |index: usize| {
            let (key, value) = &entries[index];
            self.put(key.as_ref(), value.clone()).ttl(ttl).await
        };
        self.run_batch(
            &operations,
            |outcome: JsonResult<'_>| outcome.version(),
            single,
        )
        .await
    }

    /// Deletes multiple keys. Returns one result per key, in input order. A result is `Ok(true)` if
    /// the key existed.
    pub async fn batch_delete<K: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Vec<Result<bool>> {
        let keys: Vec<K> = keys.into_iter().collect();
        let operations: Vec<_> = keys
            .iter()
            .map(|key| JsonOperation::new("delete", key.as_ref()))
            .collect();
        let parse = |outcome: JsonResult<'_>| outcome.found();
        self.run_batch(&operations, parse, async |index| {
            self.delete(keys[index].as_ref()).await
        })
        .await
    }

    /// Groups the operations by primary node and sends them in batches. `single(index)` retries one
    /// operation as an individual request.
    pub(super) async fn run_batch<T>(
        &self,
        operations: &[JsonOperation<'_>],
        parse: impl Fn(JsonResult<'_>) -> Result<T>,
        single: impl AsyncFn(usize) -> Result<T>,
    ) -> Vec<Result<T>> {
        let ring = self.ring();
        let mut groups: BTreeMap<Option<u8>, Vec<usize>> = BTreeMap::new();
        for (index, operation) in operations.iter().enumerate() {
            groups
                .entry(ring.primary_index(operation.slot()))
                .or_default()
                .push(index);
        }
        let chunks: Vec<&[usize]> = groups
            .values()
            .flat_map(|group| split_into_chunks(operations, group))
            .collect();

        let requests = chunks
            .iter()
            .map(|chunk| self.run_chunk(operations, chunk, &parse, &single));
        let done = join_all(requests).await;

        let mut results: Vec<(usize, Result<T>)> = chunks
            .into_iter()
            .zip(done)
            .flat_map(|(chunk, done)| chunk.iter().copied().zip(done))
            .collect();
        results.sort_unstable_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Sends a chunk of operations in one request, and returns one result per operation.
    async fn run_chunk<T>(
        &self,
        operations: &[JsonOperation<'_>],
        chunk: &[usize],
        parse: &impl Fn(JsonResult<'_>) -> Result<T>,
        single: &impl AsyncFn(usize) -> Result<T>,
    ) -> Vec<Result<T>> {
        let selected: Vec<_> = chunk.iter().map(|index| &operations[*index]).collect();
        // Serializing strings and numbers cannot fail.
        let body = serde_json::to_vec(&Body {
            operations: &selected,
        })
        .unwrap_or_default();
        let (slot, is_idempotent) = (
            selected.first().map(|operation| operation.slot()),
            selected.iter().all(|operation| operation.is_idempotent()),
        );
        let call = Call {
            slot,
            is_idempotent,
            ..Call::post_json(PATH, body)
        };

        let response = match self.call(&call).await.and_then(RawResponse::success) {
            // The batch exceeded the node's size limit, so split the chunk in half and retry each
            // half.
            Err(error) if error.is_too_large() && chunk.len() > 1 => {
                let (first, second) = chunk.split_at(chunk.len() / 2);
                let mut results = Box::pin(self.run_chunk(operations, first, parse, single)).await;
                results.extend(Box::pin(self.run_chunk(operations, second, parse, single)).await);
                return results;
            }
            Err(error) => return chunk.iter().map(|_| Err(error.clone())).collect(),
            Ok(response) => response,
        };

        let parsed = serde_json::from_slice::<BatchResponse<'_>>(&response.body)
            .map(|parsed| parsed.results);
        let Some(outcomes) = parsed.ok().filter(|outcomes| outcomes.len() == chunk.len()) else {
            let error = ClientError::Protocol("malformed batch response".into());
            return chunk.iter().map(|_| Err(error.clone())).collect();
        };

        let mut results: Vec<Result<T>> = outcomes.into_iter().map(parse).collect();
        for (result, index) in results.iter_mut().zip(chunk) {
            // An operation that is too large for a batch may still succeed as an individual
            // request.
            let is_retryable = |error: &ClientError| error.is_too_large() || error.is_transient();
            if result
                .as_ref()
                .is_err_and(|error| is_retryable(error) && (is_idempotent || !error.is_ambiguous()))
            {
                *result = single(*index).await;
            }
        }
        results
    }
}

impl<'a> JsonOperation<'a> {
    pub(super) fn new(op: &'static str, key: &'a str) -> JsonOperation<'a> {
        JsonOperation {
            op,
            key,
            by: None,
            value: None,
            encoding: None,
            ttl: None,
        }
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
        JsonOperation {
            ttl: ttl.map(|ttl| ttl.as_secs_f64()),
            ..JsonOperation::new(op, key)
        }
    }

    fn is_idempotent(&self) -> bool {
        matches!(self.op, "get" | "put" | "delete")
    }

    fn put(key: &'a str, value: &'a [u8], ttl: Option<Duration>) -> JsonOperation<'a> {
        let (value, encoding) = match std::str::from_utf8(value) {
            Ok(text) => (text.into(), None),
            Err(_) => (BASE64.encode(value).into(), Some("base64")),
        };
        let ttl = ttl.map(|ttl| ttl.as_secs_f64());
        JsonOperation {
            value: Some(value),
            encoding,
            ttl,
            ..JsonOperation::new("put", key)
        }
    }

    fn slot(&self) -> Slot {
        Slot::of(self.key.as_bytes())
    }

    fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, |value| value.len())
    }
}

/// Splits one node's operations into chunks. Each chunk fits in a single request.
fn split_into_chunks<'a>(operations: &[JsonOperation<'_>], group: &'a [usize]) -> Vec<&'a [usize]> {
    let (mut chunks, mut rest) = (Vec::new(), group);
    while !rest.is_empty() {
        let mut bytes = 0;
        let fits = |index: &&usize| {
            bytes += operations[**index].value_bytes();
            bytes <= VALUE_BYTES_MAX
        };
        // Always take at least one operation, even if its value exceeds `VALUE_BYTES_MAX`.
        let count = rest
            .iter()
            .take(OPERATIONS_MAX)
            .take_while(fits)
            .count()
            .max(1);
        let (chunk, remaining) = rest.split_at(count);
        chunks.push(chunk);
        rest = remaining;
    }
    chunks
}

impl JsonResult<'_> {
    fn success(self) -> Result<Self> {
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
        self.success().map(|outcome| outcome.found)
    }

    pub(super) fn hit(self) -> Result<Option<Hit>> {
        let mut outcome = self.success()?;
        let value = match (
            outcome.value.take().filter(|_| outcome.found),
            outcome.encoding,
        ) {
            (None, _) => return Ok(None),
            (Some(Value::String(text)), None) => text.into(),
            (Some(Value::String(text)), Some(_)) => BASE64
                .decode(text)
                .map_err(|error| {
                    ClientError::Protocol(format!("invalid base64 value in response: {error}"))
                })?
                .into(),
            (Some(page), _) => page.to_string().into(),
        };

        let ttl = outcome.ttl.map(Duration::from_secs);
        Ok(Some(Hit {
            value,
            content_type: None,
            ttl,
            next_cursor: outcome.next_cursor,
            version: outcome.version()?,
        }))
    }

    fn version(self) -> Result<Version> {
        let outcome = self.success()?;
        let version = outcome
            .etag
            .map(|etag| Version(format!("\"{etag}\"").into()));
        version
            .ok_or_else(|| ClientError::Protocol("batch result is missing the etag field".into()))
    }
}
