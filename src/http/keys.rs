//! GET, HEAD, PUT, PATCH and DELETE of one key, for clients and for this node's own store.

use bytes::Bytes;
use http_body_util::Either;
use hyper::Method;
use hyper::body::Body;
use hyper::http::request::Parts;

use super::condition::{self, ReadConditions, Verdict};
use super::edit::{self, JsonEdit};
use super::error::ApiError;
use super::negotiation::{self, Choice};
use super::request::{Format, shown};
use super::routes::{INTERNAL_PREFIX, PREFIX};
use super::service::HttpResponse;
use super::state::HttpEdge;
use super::{bodies, json, reply, request};
use crate::edge::{Denial, Principal, Reach};
use crate::model::{ContentType, Entry, Key, UptimeMs};
use crate::node::{Done, NodeError, Operation, Outcome};
use crate::runtime::Now;
use crate::security::Right;

/// Serves a request whose path starts with the prefix of `reach`.
pub(super) async fn serve<B>(
    edge: &HttpEdge,
    reach: Reach,
    principal: &Principal,
    head: Parts,
    body: B,
) -> HttpResponse
where
    B: Body<Data = Bytes, Error: std::fmt::Display> + Unpin,
{
    let started = edge.node.now();
    let prefix = if reach == Reach::Cluster { PREFIX } else { INTERNAL_PREFIX };
    let answered = match request::key(&head.uri.path()[prefix.len()..]) {
        Ok(key) => match check_rights(principal, &head.method, &key) {
            Ok(()) => answer(edge, reach, key, (head, body), started).await,
            Err(denial) => Err(denial.into()),
        },
        Err(error) => Err(error),
    };
    answered.unwrap_or_else(|error| error.to_response().map(Either::Left))
}

fn check_rights(principal: &Principal, method: &Method, key: &Key) -> Result<(), Denial> {
    match *method {
        Method::GET | Method::HEAD => principal.check(Right::Read, key),
        // Its answer tells what the key had.
        Method::PATCH => principal.check(Right::Write, key).and_then(|()| principal.check(Right::Read, key)),
        _ => principal.check(Right::Write, key),
    }
}

async fn answer<B>(
    edge: &HttpEdge,
    reach: Reach,
    key: Key,
    request: (Parts, B),
    started: Now,
) -> Result<HttpResponse, ApiError>
where
    B: Body<Data = Bytes, Error: std::fmt::Display> + Unpin,
{
    let (operation, form, conditions) = read(edge, reach, key, request).await?;
    let conditions = conditions.as_deref();
    let is_wanted = |entry: &Entry| conditions.is_none_or(|only| only.judge(entry.version) == Verdict::Send);
    let mut performed = edge.perform(&operation, reach, started, is_wanted).await?;
    edit::as_read(&mut performed.done);
    let (done, now) = (&performed.done, performed.at.ms());
    if let Some(instead) = judge(done, conditions, now)? {
        return Ok(instead);
    }
    Ok(match (&done.outcome, form) {
        (Outcome::Hit(entry), form) if entry.is_hash() => {
            Box::pin(hash(edge, &operation, done, entry, &form, now)).await?
        }
        (Outcome::Hit(entry), Form::Accepted(accepted)) => {
            match negotiation::choose(&accepted, entry.content_type.as_ref().map(ContentType::as_str)) {
                Choice::Json => reply::to_response(&operation, done, now),
                Choice::Raw => reply::raw(entry, now).map(reply::whole),
                // An edit is done by now, which an error would deny.
                Choice::Neither if operation.is_write() => reply::to_response(&operation, done, now),
                Choice::Neither => return Err(not_acceptable(entry)),
            }
        }
        (Outcome::Stored { version, degraded }, Form::Raw) => {
            reply::stored_raw(*version, *degraded).map(reply::whole)
        }
        _ => reply::to_response(&operation, done, now),
    })
}

/// A hash as a JSON object: in the JSON about its key, or alone. It is written as a whole, and counts in that length.
async fn hash(
    edge: &HttpEdge,
    operation: &Operation,
    done: &Done,
    entry: &Entry,
    form: &Form,
    now: UptimeMs,
) -> Result<HttpResponse, ApiError> {
    let choice = if let Form::Accepted(accepted) = form {
        negotiation::choose(accepted, Some(ContentType::OCTETS))
    } else {
        Choice::Json
    };
    let held = edge.account.answers.hold(2 * entry.value.len()).await.map_err(NodeError::from)?;
    let mut body = Vec::new();
    match choice {
        Choice::Json => json::write_body(&mut body, operation, done, now, None, None),
        Choice::Raw => drop(json::write_hash(&mut body, &entry.value)),
        Choice::Neither => {
            return Err(ApiError::not_acceptable("Accept refuses application/json, which a hash is"));
        }
    }
    Ok(reply::with_headers(held.counting(body.into()), entry, now).map(reply::whole))
}

/// What a client gets instead of a value whose version it has, or does not want.
fn judge(
    done: &Done,
    conditions: Option<&ReadConditions>,
    now: UptimeMs,
) -> Result<Option<HttpResponse>, ApiError> {
    let (Outcome::Hit(entry), Some(conditions)) = (&done.outcome, conditions) else { return Ok(None) };
    match conditions.judge(entry.version) {
        Verdict::Send => Ok(None),
        Verdict::NotModified => Ok(Some(reply::not_modified(entry, now).map(reply::whole))),
        Verdict::Failed => {
            let reason = format!("the key has the version \"{}\"", entry.version);
            Err(NodeError::PreconditionFailed(reason).into())
        }
    }
}

fn not_acceptable(entry: &Entry) -> ApiError {
    ApiError::not_acceptable(format!(
        "Accept refuses what there is: application/json, and the bytes as {} or {}",
        entry.content_type.as_ref().map_or(reply::TEXT, ContentType::as_str),
        ContentType::OCTETS
    ))
}

/// What the answer is to look like.
enum Form {
    /// JSON.
    Json,
    /// No body: raw bytes were stored.
    Raw,
    /// JSON or the bytes, as the `Accept` header says of what is found.
    Accepted(Box<str>),
}

/// Takes what it needs out of a request and lets go of the rest: a request that is kept keeps the connection's read buffer
/// with it, and the connection then allocates another one.
async fn read<B>(
    edge: &HttpEdge,
    reach: Reach,
    key: Key,
    (head, body): (Parts, B),
) -> Result<(Operation, Form, Option<Box<ReadConditions>>), ApiError>
where
    B: Body<Data = Bytes, Error: std::fmt::Display> + Unpin,
{
    match head.method {
        Method::GET | Method::HEAD => {
            check_query(head.uri.query())?;
            let form = negotiation::wish(&head.headers)?.map_or(Form::Json, Form::Accepted);
            Ok((Operation::Get(key), form, ReadConditions::of(&head.headers)?))
        }
        Method::DELETE => {
            check_query(head.uri.query())?;
            Ok((Operation::Delete(key, condition::of_delete(&head.headers)?), Form::Json, None))
        }
        Method::PUT => {
            let format = request::format(&head.headers)?;
            let (bytes_max, bodies) = (edge.value_bytes_max, &edge.bodies);
            // In a box, so that reads do not carry what it needs.
            let query = head.uri.query();
            let new =
                Box::pin(request::new_value(&key, format, &head.headers, query, body, bytes_max, bodies))
                    .await?;
            let condition = condition::of_put(&head.headers)?;
            Ok((
                Operation::Put(key, new, condition),
                if format == Format::Json { Form::Json } else { Form::Raw },
                None,
            ))
        }
        // Only a primary may do an edit.
        Method::PATCH if reach == Reach::Cluster => {
            check_query(head.uri.query())?;
            request::check_is_json(&head.headers)?;
            let form = negotiation::wish(&head.headers)?.map_or(Form::Json, Form::Accepted);
            let (body, _) =
                Box::pin(bodies::read(&edge.bodies, &head.headers, body, edit::BODY_BYTES_MAX)).await?;
            let edit = JsonEdit::parse(&body, condition::of_put(&head.headers)?)?;
            Ok((Operation::Edit(key, Box::new(edit)), form, None))
        }
        other => {
            let allowed = if reach == Reach::Cluster {
                "GET, HEAD, PUT, PATCH, DELETE"
            } else {
                "GET, HEAD, PUT, DELETE"
            };
            Err(ApiError::method_not_allowed(
                format!("{}; a key takes {allowed}", shown(other.as_str())),
                Some(allowed),
            ))
        }
    }
}

/// Only a PUT has parameters. Others may stand there, as some clients add one against caches; but who sends a TTL means it.
fn check_query(query: Option<&str>) -> Result<(), ApiError> {
    let is_ttl = |parameter: &str| parameter.split('=').next() == Some("ttl");
    if query.is_some_and(|query| query.split('&').any(is_ttl)) {
        return Err(ApiError::invalid(
            "ttl is for PUT, and in the body of a PATCH: neither reading nor deleting a key changes how long it lives",
        ));
    }
    Ok(())
}
