//! Many operations in one request.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, State};
use axum::response::Response;
use bytes::Bytes;
use hyper::StatusCode;
use serde::de::{Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::edit::{self, JsonEdit, Step};
use super::error::ApiError;
use super::request::{self, JsonValue};
use super::state::HttpEdge;
use super::ttl::JsonTtl;
use super::{bodies, condition, json, reply};
use crate::edge::Principal;
use crate::link::BATCH_BYTES_MAX;
use crate::model::Condition;
use crate::node::{BATCH_OPERATIONS_MAX, Done, NodeError, Operation, Outcome, ReadBudget};
use crate::security::Right;
use crate::telemetry::{self, Limit, Route};

/// The longest body: half of what travels as one frame, with its escapes.
pub(super) const BODY_BYTES_MAX: usize = request::json_bytes_max(BATCH_BYTES_MAX / 2);

/// What an operation takes at most while it is done, and the shortest that it can be in JSON.
const WORK_BYTES: usize = 4 << 10;
const OPERATION_BYTES_LEAST: usize = 20;
/// What an error in an answer takes, roughly.
const ERROR_BYTES: usize = 200;
/// How long a batch waits for others to be done.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);

/// How many operations of batches are done at a time within the memory for bodies: one batch at least. Others wait, as they need
/// little until then.
pub(super) fn at_a_time(body_memory_bytes: usize) -> usize {
    (body_memory_bytes / WORK_BYTES).clamp(BATCH_OPERATIONS_MAX, Semaphore::MAX_PERMITS)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Batch {
    operations: Items,
}

/// As many as may be done, and how many there are: a body can hold a million small ones.
struct Items {
    first: Vec<Item>,
    count: usize,
}

impl<'de> Deserialize<'de> for Items {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Items, D::Error> {
        struct Taken;
        impl<'de> Visitor<'de> for Taken {
            type Value = Items;

            fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str("an array of operations")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Items, A::Error> {
                let mut first = Vec::new();
                while first.len() < BATCH_OPERATIONS_MAX {
                    match items.next_element()? {
                        Some(item) => first.push(item),
                        None => return Ok(Items { count: first.len(), first }),
                    }
                }
                let mut count = first.len();
                while items.next_element::<IgnoredAny>()?.is_some() {
                    count += 1;
                }
                Ok(Items { first, count })
            }
        }
        deserializer.deserialize_seq(Taken)
    }
}

struct Item {
    op: Op,
    key: String,
    key_encoding: Option<String>,
    by: Option<Step>,
    if_match: Option<String>,
    if_none_match: Option<String>,
    value: Option<String>,
    ttl: Option<JsonTtl>,
    encoding: Option<String>,
    /// The first field that means nothing: an error of this operation, not of the batch.
    unknown: Option<String>,
}

/// What an operation does.
#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "snake_case")]
enum Op {
    Get,
    Put,
    Delete,
    /// An edit, or an error of this operation and not of the batch.
    Other(String),
}

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "snake_case")]
enum Field {
    Op,
    Key,
    KeyEncoding,
    By,
    IfMatch,
    IfNoneMatch,
    Value,
    Ttl,
    Encoding,
    Other(String),
}

impl<'de> Deserialize<'de> for Item {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Item, D::Error> {
        struct Taken;
        impl<'de> Visitor<'de> for Taken {
            type Value = Item;

            fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str("an operation")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Item, A::Error> {
                let (mut op, mut key, mut value, mut ttl, mut encoding) = (None, None, None, None, None);
                let (mut if_match, mut if_none_match, mut unknown) = (None, None, None);
                let (mut key_encoding, mut by) = (None, None);
                while let Some(field) = fields.next_key()? {
                    match field {
                        Field::Op => once(&mut op, &mut fields, "op")?,
                        Field::Key => once(&mut key, &mut fields, "key")?,
                        Field::KeyEncoding => once(&mut key_encoding, &mut fields, "key_encoding")?,
                        Field::By => once(&mut by, &mut fields, "by")?,
                        Field::IfMatch => once(&mut if_match, &mut fields, "if_match")?,
                        Field::IfNoneMatch => once(&mut if_none_match, &mut fields, "if_none_match")?,
                        Field::Value => once(&mut value, &mut fields, "value")?,
                        Field::Ttl => once(&mut ttl, &mut fields, "ttl")?,
                        Field::Encoding => once(&mut encoding, &mut fields, "encoding")?,
                        Field::Other(name) => {
                            // Not kept, however long it is.
                            fields.next_value::<IgnoredAny>()?;
                            unknown.get_or_insert_with(|| request::shown(&name));
                        }
                    }
                }
                Ok(Item {
                    op: op.ok_or_else(|| A::Error::missing_field("op"))?,
                    key: key.ok_or_else(|| A::Error::missing_field("key"))?,
                    key_encoding: key_encoding.flatten(),
                    by: by.flatten(),
                    if_match: if_match.flatten(),
                    if_none_match: if_none_match.flatten(),
                    value: value.flatten(),
                    ttl: ttl.flatten(),
                    encoding: encoding.flatten(),
                    unknown,
                })
            }
        }
        deserializer.deserialize_map(Taken)
    }
}

/// Takes the value of a field that has not been there before.
fn once<'de, T: Deserialize<'de>, A: MapAccess<'de>>(
    slot: &mut Option<T>,
    fields: &mut A,
    name: &'static str,
) -> Result<(), A::Error> {
    if slot.is_some() {
        return Err(A::Error::duplicate_field(name));
    }
    *slot = Some(fields.next_value()?);
    Ok(())
}

/// `POST /api/v1/batch`
pub(super) async fn serve(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
    request: axum::extract::Request,
) -> Result<Response, ApiError> {
    let started = edge.node.now();
    let (head, body) = request.into_parts();
    request::check_is_json(&head.headers)?;
    let bytes_max = BODY_BYTES_MAX.min(edge.limits.body_memory_bytes);
    let (body, _held) = bodies::read(&edge.bodies, &head.headers, body, bytes_max).await?;
    let _under_way = edge.begin()?;
    let operations = (body.len() / OPERATION_BYTES_LEAST).clamp(1, BATCH_OPERATIONS_MAX) as u32;
    let Ok(Ok(_turn)) = timeout(TURN_TIMEOUT, edge.batches.acquire_many(operations)).await else {
        edge.node.metrics().refuse(Limit::BodyMemory);
        return Err(ApiError::overloaded("too many batches are under way"));
    };
    let (parsed, count) = parse_body(&body, edge.value_bytes_max, &principal)?;
    // What was in it takes its place.
    drop(body);
    let most = edge.limits.batch_operations;
    if count > most {
        edge.node.metrics().refuse(Limit::BatchSize);
        return Err(ApiError::too_large(format!("{count} operations, at most {most} are accepted")));
    }
    // The others have an error already, which keeps their place.
    let (mut operations, mut places) = (Vec::with_capacity(parsed.len()), Vec::with_capacity(parsed.len()));
    for one in parsed {
        places.push(one.map(|operation| operations.push(operation)));
    }
    let (operations, read) =
        (Arc::new(operations), Arc::new(edge.node.read_budget(edge.account.answers.clone())));
    let done = edge.node.perform_all(&operations, &read).await?;
    let mut done = operations.iter().zip(done);
    let lost = || ApiError::internal("decode_failed", "the operation got no answer");
    let results = places.into_iter().map(|place| {
        place?;
        let (operation, done) = done.next().ok_or_else(lost)?;
        edge.note_key(operation, done.as_ref().ok().map(|done| &done.outcome));
        let mut done = done?;
        edit::as_read(&mut done);
        Ok((operation, done))
    });
    let results: Vec<Result<(&Operation, Done), ApiError>> = results.collect();
    let body = answer(&edge, results, &read).await?;
    edge.node.metrics().request(telemetry::Operation::Batch, Route::Local, edge.node.now().since(started));
    Ok(reply::json(StatusCode::OK, body).map(Into::into))
}

/// The body of an answer. Counts before it is written.
async fn answer(
    edge: &HttpEdge,
    results: Vec<Result<(&Operation, Done), ApiError>>,
    read: &ReadBudget,
) -> Result<Bytes, ApiError> {
    // Clients send a batch again after `overloaded`, and an edit must not be done twice.
    let has_edit = results.iter().flatten().any(|(operation, _)| matches!(operation, Operation::Edit(..)));
    let full = |error: NodeError| {
        let reason = format!("the operations were done, but {error}");
        ApiError::from(if has_edit {
            NodeError::ForwardFailed(reason)
        } else {
            NodeError::Overloaded(reason)
        })
    };
    let (bytes_max, now) = (read.bytes_max(), edge.node.uptime_ms());
    let body_bytes = |result: &Result<(&Operation, Done), ApiError>| match result {
        Ok((operation, done)) => json::body_bytes(operation, done),
        Err(_) => ERROR_BYTES,
    };
    let bytes = results.iter().map(body_bytes).sum();
    read.hold(bytes).await.map_err(full)?;
    let mut out = Vec::with_capacity(bytes);
    out.extend_from_slice(b"{\"results\":[");
    for (index, result) in results.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        match result {
            Ok((Operation::Get(_), Done { outcome: Outcome::Hit(entry), .. }))
                if !json::fits(&entry.value, bytes_max.saturating_sub(out.len())) =>
            {
                let reason = format!("the answer to a batch is longer than {bytes_max} bytes");
                write_error(&mut out, &ApiError::too_large(reason));
            }
            Ok((operation, done)) => {
                let status = reply::status(&done.outcome).as_u16();
                json::write_body(&mut out, operation, &done, now, Some(status), None);
            }
            Err(error) => write_error(&mut out, &error),
        }
    }
    out.extend_from_slice(b"],\"node_id\":\"");
    out.extend_from_slice(edge.node.id().as_str().as_bytes());
    out.extend_from_slice(b"\"}");
    read.hold(out.len().saturating_sub(bytes)).await.map_err(full)?;
    Ok(read.keep(out.len()).counting(out.into()))
}

/// The first operations in a body, each by itself as it should be or not, and how many there are.
pub(super) fn parse_body(
    body: &[u8],
    bytes_max: usize,
    principal: &Principal,
) -> Result<(Vec<Result<Operation, ApiError>>, usize), ApiError> {
    let batch: Batch = request::parse_json(body, "{\"operations\": [{\"op\", \"key\", …}, …]}")?;
    let Items { first, count } = batch.operations;
    Ok((first.into_iter().map(|item| parse(item, bytes_max, principal)).collect(), count))
}

fn parse(item: Item, bytes_max: usize, principal: &Principal) -> Result<Operation, ApiError> {
    let Item { op, key, key_encoding, by, if_match, if_none_match, value, ttl, encoding, unknown } = item;
    let key = request::json_key(key, key_encoding.as_deref())?;
    let condition = condition::of_item(if_match.as_deref(), if_none_match.as_deref())?;
    principal.check(if matches!(op, Op::Get) { Right::Read } else { Right::Write }, &key)?;
    if let Some(name) = unknown {
        return Err(ApiError::invalid(format!(
            "there is no field {name} in an operation; known are op, key, key_encoding, value, ttl, encoding, by, if_match and if_none_match"
        )));
    }
    let has_value = value.is_some() || ttl.is_some() || encoding.is_some();
    match op {
        Op::Get | Op::Put | Op::Delete if by.is_some() => {
            Err(ApiError::invalid("\"by\" goes with \"increment\""))
        }
        Op::Get | Op::Delete if has_value => {
            Err(ApiError::invalid("\"value\", \"ttl\" and \"encoding\" go with \"put\""))
        }
        Op::Get if condition != Condition::Always => {
            Err(ApiError::invalid("\"if_match\" and \"if_none_match\" go with \"put\" and \"delete\""))
        }
        Op::Get => Ok(Operation::Get(key)),
        Op::Delete => Ok(Operation::Delete(key, condition)),
        Op::Put => {
            let value = JsonValue { value, ttl, encoding }.into_value(bytes_max)?;
            Ok(Operation::Put(key, value, condition))
        }
        Op::Other(op) => {
            let edit = JsonEdit { op, by, ttl }.into_edit(condition, r#""get", "put", "delete", "#)?;
            if value.is_some() || encoding.is_some() {
                return Err(ApiError::invalid("\"value\" and \"encoding\" go with \"put\""));
            }
            // Its answer tells what the key had.
            principal.check(Right::Read, &key)?;
            Ok(Operation::Edit(key, Box::new(edit)))
        }
    }
}

fn write_error(out: &mut Vec<u8>, error: &ApiError) {
    let mut body = error.body();
    body["status"] = error.status.as_u16().into();
    out.extend_from_slice(body.to_string().as_bytes());
}
