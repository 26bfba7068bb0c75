//! Handles GET, HEAD, PUT, PATCH and DELETE for a single key. A request is either routed to the
//! key's owners or served from this node's local store.

use bytes::Bytes;
use http_body_util::Either;
use hyper::Method;
use hyper::body::Body;
use hyper::header::{CACHE_CONTROL, ETAG, HeaderName, HeaderValue};
use hyper::http::request::Parts;

use super::condition::{ReadConditions, Verdict};
use super::rmw::JsonRmw;
use super::wait::{Wait, Waiting};
use super::{condition, json, reply, rmw, value};
use crate::commands::{Call, Page, Program};
use crate::edge::{Denial, Principal, Routing, Tenant, is_degraded};
use crate::http::shared::error::{ApiError, excerpt};
use crate::http::shared::negotiation::Choice;
use crate::http::shared::paths::{INTERNAL_PREFIX, PREFIX};
use crate::http::shared::record::{self, Effect, Requester};
use crate::http::shared::request::Format;
use crate::http::shared::response::HttpResponse;
use crate::http::shared::state::HttpEdge;
use crate::http::shared::{bodies, negotiation, request, response};
use crate::node::{Done, NodeError, Operation, Outcome};
use crate::runtime::Now;
use crate::security::Right;
use crate::types::{Condition, ContentType, Entry, Key, Kind, UnixMs, UptimeMs};

/// The headers of a collection's page.
const TYPE: HeaderName = HeaderName::from_static("shoal-type");
const ENCODING: HeaderName = HeaderName::from_static("shoal-encoding");
const NEXT_CURSOR: HeaderName = HeaderName::from_static("shoal-next-cursor");

/// What the statistics need to know about a request.
struct Notes {
    /// When it started, or last stopped waiting.
    started: Now,
    effect: Effect,
}

/// Serves a request for a single key. The path must start with [`PREFIX`] if `reach` is
/// `Routing::Cluster`, and with [`INTERNAL_PREFIX`] otherwise.
pub(crate) async fn serve<B>(
    edge: &HttpEdge,
    requester: Requester<'_>,
    reach: Routing,
    principal: &Principal,
    head: Parts,
    body: B,
) -> HttpResponse
where
    B: Body<Data = Bytes, Error: std::fmt::Display> + Unpin,
{
    let prefix = if reach == Routing::Cluster {
        PREFIX
    } else {
        INTERNAL_PREFIX
    };
    let command = record::name_of_method(&head.method);
    let key = request::target_key(&head.uri.path()[prefix.len()..], head.uri.query());

    let mut notes = Notes {
        started: edge.node.clock.now(),
        effect: record::OK,
    };
    let result = match &key {
        Ok(key) => match check_rights(principal, &head.method, key) {
            Ok(()) => {
                handle(
                    edge,
                    (requester, principal),
                    reach,
                    key.clone(),
                    (head, body),
                    &mut notes,
                )
                .await
            }
            Err(denial) => Err(denial.into()),
        },
        Err(error) => Err(error.clone()),
    };

    let elapsed = edge.node.clock.now().since(notes.started);
    requester.record(
        edge,
        command,
        key.as_ref().map_or(&[], Key::as_bytes),
        elapsed,
        result.as_ref().map(|_| notes.effect),
    );
    result.unwrap_or_else(|error| error.to_response().map(Either::Left))
}

fn check_rights(principal: &Principal, method: &Method, key: &Key) -> Result<(), Denial> {
    match *method {
        Method::GET | Method::HEAD => principal.check(Right::Read, key),
        // A PATCH can return the key's value, so it also requires read permission.
        Method::PATCH => principal
            .check(Right::Write, key)
            .and_then(|()| principal.check(Right::Read, key)),
        _ => principal.check(Right::Write, key),
    }
}

async fn handle<B>(
    edge: &HttpEdge,
    (requester, principal): (Requester<'_>, &Principal),
    reach: Routing,
    key: Key,
    (head, body): (Parts, B),
    notes: &mut Notes,
) -> Result<HttpResponse, ApiError>
where
    B: Body<Data = Bytes, Error: std::fmt::Display> + Unpin,
{
    let tenant = requester.tenant;
    let wait = match head.method {
        Method::GET | Method::HEAD if reach == Routing::Cluster => {
            Wait::parse(&head.headers, head.uri.query())?
        }
        _ => None,
    };
    let (operation, response_format, conditions) =
        parse_request(edge, tenant, reach, key, (head, body)).await?;
    let conditions = conditions.as_deref();
    let is_wanted = |entry: &Entry| {
        conditions.is_none_or(|expected| expected.evaluate(entry.version) == Verdict::Send)
    };

    let (mut performed, lease) = if let Some(wait) = wait {
        let waiting = Waiting {
            edge,
            requester,
            principal,
            read: &operation,
            conditions,
        };
        // Boxed to keep the future of other requests small.
        Box::pin(waiting.run(wait, &mut notes.started)).await?
    } else {
        (
            edge.perform(tenant, &operation, reach, is_wanted).await?,
            None,
        )
    };
    let is_degraded = is_degraded(&performed.done.outcome);
    rmw::convert_to_read(&mut performed.done)?;
    notes.effect = record::effect(&operation, &performed.done.outcome);

    let (done, now) = (&performed.done, performed.at.ms());
    if let Some(response) = check_preconditions(done, conditions, now)? {
        return Ok(response);
    }

    Ok(match (&done.outcome, response_format) {
        (Outcome::Hit(entry), response_format) if entry.kind != Kind::String => {
            Box::pin(page_response(
                tenant,
                &operation,
                done,
                entry,
                &response_format,
                now,
            ))
            .await?
        }
        (Outcome::Hit(entry), ResponseFormat::Negotiated(accepted)) => {
            match negotiation::choose(
                accepted.as_deref(),
                entry.content_type.as_ref().map(ContentType::as_str),
            ) {
                Choice::Json => reply::to_response(&operation, done, is_degraded, now),
                Choice::Raw => reply::mark_degraded(reply::raw(entry, now), is_degraded)
                    .map(response::buffered),
                // The client accepts neither JSON nor the value's content type. Send JSON anyway:
                // this PATCH has already been applied, and a 406 would suggest that it failed.
                Choice::Neither if operation.is_write() => {
                    reply::to_response(&operation, done, is_degraded, now)
                }
                Choice::Neither => return Err(not_acceptable(entry)),
            }
        }
        (Outcome::Miss, _) if wait.is_some() => {
            let mut response = reply::to_response(&operation, done, false, now);
            // An HTTP cache must not hand one lease to several clients.
            let headers = response.headers_mut();
            headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
            headers.extend(lease.map(|version| (ETAG, reply::etag(version))));
            response
        }
        (Outcome::Stored { version, .. }, ResponseFormat::Raw) => {
            reply::mark_degraded(reply::stored_raw(*version), is_degraded).map(response::buffered)
        }
        _ => reply::to_response(&operation, done, is_degraded, now),
    })
}

/// Builds the response for a page of a collection. By default, the page is wrapped in the same JSON
/// envelope as any other value. With `Accept: application/octet-stream`, it is sent as bare JSON.
///
/// The body is fully buffered and counts against the response memory budget.
async fn page_response(
    tenant: &Tenant,
    operation: &Operation,
    done: &Done,
    entry: &Entry,
    response_format: &ResponseFormat,
    now: UptimeMs,
) -> Result<HttpResponse, ApiError> {
    let choice = if let ResponseFormat::Negotiated(accepted) = response_format {
        negotiation::choose(accepted.as_deref(), None)
    } else {
        Choice::Json
    };

    let held = tenant
        .responses
        .reserve(json::page_bytes_max(entry))
        .await
        .map_err(NodeError::from)?;

    let (encoded, mut body) = (entry.value.clone().into_bytes(), Vec::new());
    let (page, mut is_base64) = (Page::decode(&encoded), false);
    match choice {
        Choice::Json => json::write_body(&mut body, operation, done, false, now, None, None),
        Choice::Raw => is_base64 = json::write_page(&mut body, entry.kind, page),
        Choice::Neither => {
            return Err(ApiError::not_acceptable(
                "no acceptable representation; a collection is only available as application/json",
            ));
        }
    }

    let mut response = reply::with_headers(held.attach_to(body.into()), entry, now);
    response
        .headers_mut()
        .insert(TYPE, HeaderValue::from_static(entry.kind.name()));
    if is_base64 {
        response
            .headers_mut()
            .append(ENCODING, HeaderValue::from_static("base64"));
    }
    if let Some(cursor) = page.next_cursor {
        response.headers_mut().append(NEXT_CURSOR, cursor.into());
    }
    Ok(response.map(response::buffered))
}

/// Evaluates a read's preconditions. Returns `None` if they pass, or a 304 response if the client
/// already has this version. Fails with 412 if `If-Match` does not match.
fn check_preconditions(
    done: &Done,
    conditions: Option<&ReadConditions>,
    now: UptimeMs,
) -> Result<Option<HttpResponse>, ApiError> {
    let (Outcome::Hit(entry), Some(conditions)) = (&done.outcome, conditions) else {
        return Ok(None);
    };
    match conditions.evaluate(entry.version) {
        Verdict::Send => Ok(None),
        Verdict::NotModified => Ok(Some(
            reply::not_modified(entry, now).map(response::buffered),
        )),
        Verdict::Failed => {
            let reason = format!(
                "precondition failed: the key's current version is \"{}\"",
                entry.version
            );
            Err(NodeError::PreconditionFailed(reason).into())
        }
    }
}

fn not_acceptable(entry: &Entry) -> ApiError {
    ApiError::not_acceptable(format!(
        "no acceptable representation; available: application/json, {} or {}",
        entry
            .content_type
            .as_ref()
            .map_or(response::TEXT, ContentType::as_str),
        ContentType::OCTETS
    ))
}

/// The format of the response.
enum ResponseFormat {
    /// A JSON body.
    Json,
    /// An empty body. Used to respond to a PUT of raw bytes.
    Raw,
    /// JSON or raw bytes, depending on the request's `Accept` header and the stored content type.
    /// Holds the value of the `Accept` header.
    Negotiated(Option<Box<str>>),
}

/// Parses a request into an operation. Takes the request by value in order to drop it early, which
/// lets hyper reuse the connection's read buffer.
async fn parse_request<B>(
    edge: &HttpEdge,
    tenant: &Tenant,
    reach: Routing,
    key: Key,
    (head, body): (Parts, B),
) -> Result<(Operation, ResponseFormat, Option<Box<ReadConditions>>), ApiError>
where
    B: Body<Data = Bytes, Error: std::fmt::Display> + Unpin,
{
    match head.method {
        Method::GET | Method::HEAD => {
            check_query(head.uri.query())?;
            let response_format =
                ResponseFormat::Negotiated(negotiation::accept_header(&head.headers)?);
            Ok((
                read(key, head.uri.query().filter(|_| reach == Routing::Cluster))?,
                response_format,
                ReadConditions::from_headers(&head.headers)?,
            ))
        }
        Method::DELETE => {
            check_query(head.uri.query())?;
            Ok((
                Operation::Delete(key, condition::for_delete(&head.headers)?),
                ResponseFormat::Json,
                None,
            ))
        }
        Method::PUT => {
            let format = request::format(&head.headers)?;
            let (bytes_max, bodies) = (edge.value_bytes_max, &tenant.bodies);
            // Box the `new_value` future. Otherwise it would make this function's future larger for
            // every request, including GETs.
            let query = head.uri.query();
            let new = Box::pin(value::new_value(
                &key,
                format,
                &head.headers,
                query,
                body,
                bytes_max,
                bodies,
            ))
            .await;
            let condition = condition::for_put(&head.headers)?;
            if new
                .as_ref()
                .is_err_and(|error| value::is_stale(error, &condition))
            {
                let delete = Operation::Delete(key.clone(), Condition::Always);
                Box::pin(edge.perform(tenant, &delete, reach, |_| false)).await?;
            }
            Ok((
                Operation::Put(key, new?.into(), condition),
                if format == Format::Json {
                    ResponseFormat::Json
                } else {
                    ResponseFormat::Raw
                },
                None,
            ))
        }
        // `/internal/cache/` does not support PATCH, because this node may not own the key.
        Method::PATCH if reach == Routing::Cluster => {
            check_query(head.uri.query())?;
            request::check_is_json(&head.headers)?;
            let response_format =
                ResponseFormat::Negotiated(negotiation::accept_header(&head.headers)?);
            let (body, _) = Box::pin(bodies::read(
                &tenant.bodies,
                &head.headers,
                body,
                rmw::BODY_BYTES_MAX,
            ))
            .await?;
            Ok((
                JsonRmw::parse(&body, key, condition::for_put(&head.headers)?)?,
                response_format,
                None,
            ))
        }
        other => {
            let allowed = if reach == Routing::Cluster {
                "GET, HEAD, PUT, PATCH, DELETE"
            } else {
                "GET, HEAD, PUT, DELETE"
            };
            Err(ApiError::method_not_allowed(
                format!(
                    "method {} is not allowed for a key; use {allowed}",
                    excerpt(other.as_str())
                ),
                Some(allowed),
            ))
        }
    }
}

/// Builds a read. The query parameter `cursor` selects a page of a collection.
fn read(key: Key, query: Option<&str>) -> Result<Operation, ApiError> {
    // A client that pages by offset would otherwise get the first page again and again.
    if query.is_some_and(|query| query.split('&').any(|part| part.starts_with("offset="))) {
        return Err(ApiError::invalid(
            "there is no offset parameter; pass the next_cursor of the previous page as cursor",
        ));
    }

    let Some(text) = query.and_then(|query| {
        query
            .split('&')
            .find_map(|part| part.strip_prefix("cursor="))
    }) else {
        return Ok(Operation::Get(key));
    };

    let cursor: u64 = text
        .parse()
        .ok()
        .filter(|cursor| *cursor <= Page::CURSOR_MAX)
        .ok_or_else(|| {
            ApiError::invalid(format!(
                "invalid cursor {}: use the next_cursor of the previous page",
                excerpt(text)
            ))
        })?;
    if cursor == 0 {
        return Ok(Operation::Get(key));
    }

    let calls = [
        Call::new("metadata", key.clone(), []),
        Call::new("page", key, [cursor.to_string().into()]),
    ];
    Ok(Program::of(calls, UnixMs::default())
        .expect("calls should have one key")
        .into())
}

/// Rejects the `ttl` query parameter. Called for methods other than PUT. Other parameters are
/// ignored, because some clients add one for cache busting.
fn check_query(query: Option<&str>) -> Result<(), ApiError> {
    let is_ttl = |parameter: &str| parameter.split('=').next() == Some("ttl");
    if query.is_some_and(|query| query.split('&').any(is_ttl)) {
        return Err(ApiError::invalid(
            "the ttl parameter is only valid for PUT; to change a key's TTL, use PATCH with \"ttl\" in the body",
        ));
    }
    Ok(())
}
