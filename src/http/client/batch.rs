//! `POST /api/v1/batch`: many operations in one request.

use std::fmt;
use std::time::Duration;

use axum::extract::{Extension, State};
use axum::response::Response;
use bytes::Bytes;
use hyper::StatusCode;
use serde::de::{Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::rmw::{Delta, JsonRmw};
use super::ttl::JsonTtl;
use super::value::JsonValue;
use super::{condition, json, reply, rmw, value};
use crate::edge::{Caller, Principal, is_degraded};
use crate::http::shared::error::{ApiError, excerpt};
use crate::http::shared::record::{self, Requester};
use crate::http::shared::state::HttpEdge;
use crate::http::shared::{bodies, request, response};
use crate::link::BATCH_BYTES_MAX;
use crate::node::{
    Action, BATCH_OPERATIONS_MAX, Done, Finished, NodeError, Operation, Order, Outcome, ReplyMemory,
};
use crate::security::Right;
use crate::telemetry::Limit;
use crate::types::{Condition, Key};

/// Maximum size of a batch request body. It leaves room for values totaling half of
/// `BATCH_BYTES_MAX`, even if JSON escaping doubles their size.
pub(crate) const BODY_BYTES_MAX: usize = request::json_bytes_max(BATCH_BYTES_MAX / 2);

/// Minimum size of one operation in a JSON request body, in bytes.
const OPERATION_BYTES_MIN: usize = 20;
/// Approximate size of one error in the response.
const ERROR_BYTES: usize = 200;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Batch {
    operations: Items,
}

/// The first `BATCH_OPERATIONS_MAX` operations of a batch, and the total number of operations. To
/// bound memory use, further operations are counted but not stored.
struct Items {
    first: Vec<Item>,
    count: usize,
}

impl<'de> Deserialize<'de> for Items {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Items, D::Error> {
        struct ItemsVisitor;
        impl<'de> Visitor<'de> for ItemsVisitor {
            type Value = Items;

            fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str("an array of operations")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Items, A::Error> {
                let mut first = Vec::new();
                while first.len() < BATCH_OPERATIONS_MAX {
                    match items.next_element()? {
                        Some(item) => first.push(item),
                        None => {
                            return Ok(Items {
                                count: first.len(),
                                first,
                            });
                        }
                    }
                }
                let mut count = first.len();
                while items.next_element::<IgnoredAny>()?.is_some() {
                    count += 1;
                }
                Ok(Items { first, count })
            }
        }
        deserializer.deserialize_seq(ItemsVisitor)
    }
}

struct Item {
    op: Op,
    key: String,
    key_encoding: Option<String>,
    by: Option<Delta>,
    if_match: Option<String>,
    if_none_match: Option<String>,
    value: Option<String>,
    ttl: Option<JsonTtl>,
    encoding: Option<String>,
    /// The name of the first unrecognized field, if any. An unrecognized field fails only this
    /// operation, not the whole batch.
    unknown: Option<String>,
}

/// The operation type.
#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "snake_case")]
enum Op {
    Get,
    Put,
    Delete,
    /// Any other operation name: either a read-modify-write such as `increment`, or an invalid
    /// name. An invalid name fails only this operation, not the whole batch.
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
        struct ItemVisitor;
        impl<'de> Visitor<'de> for ItemVisitor {
            type Value = Item;

            fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str("an operation")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Item, A::Error> {
                let (mut op, mut key, mut value, mut ttl, mut encoding) =
                    (None, None, None, None, None);
                let (mut if_match, mut if_none_match, mut unknown) = (None, None, None);
                let (mut key_encoding, mut by) = (None, None);
                while let Some(field) = fields.next_key()? {
                    match field {
                        Field::Op => read_field_once(&mut op, &mut fields, "op")?,
                        Field::Key => read_field_once(&mut key, &mut fields, "key")?,
                        Field::KeyEncoding => {
                            read_field_once(&mut key_encoding, &mut fields, "key_encoding")?;
                        }
                        Field::By => read_field_once(&mut by, &mut fields, "by")?,
                        Field::IfMatch => read_field_once(&mut if_match, &mut fields, "if_match")?,
                        Field::IfNoneMatch => {
                            read_field_once(&mut if_none_match, &mut fields, "if_none_match")?;
                        }
                        Field::Value => read_field_once(&mut value, &mut fields, "value")?,
                        Field::Ttl => read_field_once(&mut ttl, &mut fields, "ttl")?,
                        Field::Encoding => read_field_once(&mut encoding, &mut fields, "encoding")?,
                        Field::Other(name) => {
                            // Skip the unknown field's value without buffering it, since the value
                            // may be large.
                            fields.next_value::<IgnoredAny>()?;
                            unknown.get_or_insert_with(|| excerpt(&name));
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

        deserializer.deserialize_map(ItemVisitor)
    }
}

/// Reads and stores the value of the JSON field `name`. Fails if the field has already been read.
fn read_field_once<'de, T: Deserialize<'de>, A: MapAccess<'de>>(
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
pub(crate) async fn serve(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
    Extension(caller): Extension<Caller>,
    request: axum::extract::Request,
) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    request::check_is_json(&head.headers)?;
    let (tenant, bytes_max) = (
        edge.tenants.of(&principal),
        BODY_BYTES_MAX.min(edge.limits.body_memory_bytes / 2),
    );

    let (body, _held) = bodies::read(&tenant.bodies, &head.headers, body, bytes_max).await?;
    // Wait before parsing, because the parsed operations take more memory than the body.
    let _in_flight = tenant
        .begin((body.len() / OPERATION_BYTES_MIN).clamp(1, BATCH_OPERATIONS_MAX))
        .await?;
    let (parsed, count) = parse_body(&body, edge.value_bytes_max, &principal)?;
    // Free the raw body, but keep its memory reservation (`_held`) to cover the parsed operations.
    drop(body);

    if count > BATCH_OPERATIONS_MAX {
        edge.node.metrics.refuse(Limit::BatchSize);
        return Err(ApiError::too_large(format!(
            "batch too large: {count} operations, limit is {BATCH_OPERATIONS_MAX}"
        )));
    }

    let node = &edge.node;
    let serving = node.membership.check_serving(node.deadline()).await;
    serving.map_err(NodeError::from)?;

    // `errors` puts the invalid operations back in request order, each with whether a delete runs in
    // its place.
    let mut actions = Vec::with_capacity(parsed.len());
    let mut errors = Vec::with_capacity(parsed.len());
    for operation in parsed {
        let (operation, error) = match operation {
            Ok(valid) => (Some(valid), None),
            Err(Invalid { error, stale }) => {
                let delete = stale.map(|key| Operation::Delete(*key, Condition::Always));
                (delete, Some(error))
            }
        };
        errors.push(error.map(|error| (error, operation.is_some())));
        actions.extend(operation.map(Action::One));
    }

    let requester = Requester {
        caller: &caller,
        tenant: &tenant,
        batch: Some(node.clock.now()),
        subject: None,
    };
    let mut running = edge.run(&tenant, Order::ByKey, actions, 0);
    let mut results = Vec::with_capacity(errors.len());
    for error in errors {
        results.push(match error {
            Some((mut error, deletes)) => {
                if deletes && let Err(failure) = running.next().await.results.remove(0) {
                    error = failure.into();
                }
                requester.record(&edge, &record::OTHER, b"", Duration::ZERO, Err(&error));
                Err(error)
            }
            None => Served::record(&edge, &requester, running.next().await),
        });
    }

    let body = response_body(&edge, results, running.into_memory()).await?;
    Ok(response::json(StatusCode::OK, body).map(Into::into))
}

/// An operation that cannot run.
pub(crate) struct Invalid {
    pub(crate) error: ApiError,
    /// The key to delete instead; see [`value::is_stale`].
    stale: Option<Box<Key>>,
}

impl<E: Into<ApiError>> From<E> for Invalid {
    fn from(error: E) -> Invalid {
        Invalid {
            error: error.into(),
            stale: None,
        }
    }
}

/// An operation that has succeeded.
struct Served {
    operation: Operation,
    done: Done,
    is_degraded: bool,
}

impl Served {
    /// Records an operation, and returns its result.
    fn record(
        edge: &HttpEdge,
        requester: &Requester<'_>,
        mut finished: Finished,
    ) -> Result<Served, ApiError> {
        let operation = finished.operations.remove(0);
        let done = finished.results.remove(0);
        let is_degraded = done.as_ref().is_ok_and(|done| is_degraded(&done.outcome));
        let done = done
            .inspect_err(|error| edge.count_failure(error))
            .map_err(ApiError::from)
            .and_then(|mut done| rmw::convert_to_read(&mut done).map(|()| done));

        let name = record::name_of_operation(&operation);
        let effect = done
            .as_ref()
            .map(|done| record::effect(&operation, &done.outcome));
        requester.record(
            edge,
            name,
            operation.key().as_bytes(),
            finished.elapsed,
            effect,
        );

        Ok(Served {
            operation,
            done: done?,
            is_degraded,
        })
    }
}

/// Reserves memory for the response body, then serializes the results into it.
async fn response_body(
    edge: &HttpEdge,
    results: Vec<Result<Served, ApiError>>,
    mut memory: ReplyMemory<'_>,
) -> Result<Bytes, ApiError> {
    // If there is no memory for the response, fail with `overloaded`, which clients retry. However,
    // the operations have already run, so a retry would apply a read-modify-write twice. If the
    // batch contains one, fail with `forward_failed` ("may have been applied") instead.
    let has_rmw = results
        .iter()
        .flatten()
        .any(|served| matches!(served.operation, Operation::Run(_)));
    let out_of_memory = |error: NodeError| {
        let reason =
            format!("the operations were executed, but the response could not be built: {error}");
        ApiError::from(if has_rmw {
            NodeError::ForwardFailed(reason)
        } else {
            NodeError::Overloaded(reason)
        })
    };

    let (bytes_max, now) = (memory.bytes_max(), edge.node.clock.uptime_ms());
    let body_bytes = |result: &Result<Served, ApiError>| match result {
        Ok(Served {
            operation, done, ..
        }) => json::body_bytes(operation, done),
        Err(_) => ERROR_BYTES,
    };
    let bytes = results.iter().map(body_bytes).sum();
    memory.reserve(bytes).await.map_err(out_of_memory)?;

    let mut out = Vec::with_capacity(bytes);
    out.extend_from_slice(b"{\"results\":[");
    for (index, result) in results.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        match result {
            Ok(Served {
                operation: Operation::Get(_),
                done:
                    Done {
                        outcome: Outcome::Hit(entry),
                        ..
                    },
                ..
            }) if !json::fits(
                &entry.value.clone().into_bytes(),
                bytes_max.saturating_sub(out.len()),
            ) =>
            {
                let reason = format!("batch response exceeds {bytes_max} bytes");
                write_error(&mut out, &ApiError::too_large(reason));
            }
            Ok(Served {
                operation,
                done,
                is_degraded,
            }) => {
                let status = reply::status(&done.outcome).as_u16();
                json::write_body(
                    &mut out,
                    &operation,
                    &done,
                    is_degraded,
                    now,
                    Some(status),
                    None,
                );
            }
            Err(error) => write_error(&mut out, &error),
        }
    }

    out.extend_from_slice(b"],\"node_id\":\"");
    out.extend_from_slice(edge.node.id().as_str().as_bytes());
    out.extend_from_slice(b"\"}");

    memory
        .reserve(out.len().saturating_sub(bytes))
        .await
        .map_err(out_of_memory)?;
    Ok(memory.keep(out.len()).attach_to(out.into()))
}

/// Parses a batch body. Returns one result per operation, and the total operation count. Operations
/// beyond `BATCH_OPERATIONS_MAX` are only counted.
pub(crate) fn parse_body(
    body: &[u8],
    bytes_max: usize,
    principal: &Principal,
) -> Result<(Vec<Result<Operation, Invalid>>, usize), ApiError> {
    let batch: Batch = request::parse_json(body, "{\"operations\": [{\"op\", \"key\", …}, …]}")?;
    let Items { first, count } = batch.operations;
    Ok((
        first
            .into_iter()
            .map(|item| parse(item, bytes_max, principal))
            .collect(),
        count,
    ))
}

fn parse(item: Item, bytes_max: usize, principal: &Principal) -> Result<Operation, Invalid> {
    let Item {
        op,
        key,
        key_encoding,
        by,
        if_match,
        if_none_match,
        value,
        ttl,
        encoding,
        unknown,
    } = item;

    let key = request::json_key(&key, key_encoding.as_deref())?;
    let condition = condition::for_batch_item(if_match.as_deref(), if_none_match.as_deref())?;
    principal.check(
        if matches!(op, Op::Get) {
            Right::Read
        } else {
            Right::Write
        },
        &key,
    )?;

    if let Some(name) = unknown {
        return Err(ApiError::invalid(format!(
            "unknown field {name} in operation; expected \"op\", \"key\", \"key_encoding\", \"value\", \"ttl\", \"encoding\", \"by\", \"if_match\" or \"if_none_match\""
        )).into());
    }

    let has_value = value.is_some() || ttl.is_some() || encoding.is_some();
    match op {
        Op::Get | Op::Put | Op::Delete if by.is_some() => {
            Err(ApiError::invalid("\"by\" is only valid with \"increment\"").into())
        }
        Op::Get | Op::Delete if has_value => Err(ApiError::invalid(
            "\"value\", \"ttl\" and \"encoding\" are only valid with \"put\"",
        )
        .into()),
        Op::Get if condition != Condition::Always => Err(ApiError::invalid(
            "\"if_match\" and \"if_none_match\" are not valid with \"get\"",
        )
        .into()),
        Op::Get => Ok(Operation::Get(key)),
        Op::Delete => Ok(Operation::Delete(key, condition)),
        Op::Put => {
            let value = JsonValue {
                value,
                ttl,
                encoding,
            }
            .into_value(bytes_max);
            match value {
                Ok(value) => Ok(Operation::Put(key, value.into(), condition)),
                Err(error) => Err(Invalid {
                    stale: value::is_stale(&error, &condition).then(|| key.into()),
                    error,
                }),
            }
        }
        Op::Other(op) => {
            let rmw = JsonRmw { op, by, ttl }.into_operation(
                key,
                condition,
                r#""get", "put", "delete", "#,
            )?;
            if value.is_some() || encoding.is_some() {
                return Err(ApiError::invalid(
                    "\"value\" and \"encoding\" are only valid with \"put\"",
                )
                .into());
            }
            // A read-modify-write can return the key's value, so it also requires read permission.
            principal.check(Right::Read, rmw.key())?;
            Ok(rmw)
        }
    }
}

fn write_error(out: &mut Vec<u8>, error: &ApiError) {
    let mut body = error.body();
    body["status"] = error.status.as_u16().into();
    out.extend_from_slice(body.to_string().as_bytes());
}
