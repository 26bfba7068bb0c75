//! `POST /api/v1/publish`, and `GET /api/v1/subscribe`, which streams messages as Server-Sent
//! Events.
//!
//! Invariant: a stream that could miss a message ends instead.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::response::IntoResponse;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use hyper::Uri;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::json::json_bytes;
use crate::edge::{Caller, Principal};
use crate::http::shared::bodies;
use crate::http::shared::error::{ApiError, excerpt};
use crate::http::shared::response::UNBUFFERED;
use crate::http::shared::state::HttpEdge;
use crate::node::NodeError;
use crate::pubsub::{Closed, Delivery, Message, Namespace, Subscriber};
use crate::security::Right;

/// The maximum interval between comments on an idle stream.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

pub(crate) async fn publish(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
    request: Request,
) -> Result<Json<Value>, ApiError> {
    let (head, body) = request.into_parts();
    let Ok([(Namespace::Channel, channel)]) = <[_; 1]>::try_from(topics(&head.uri)?) else {
        return Err(ApiError::invalid(
            "invalid query: expected one channel=NAME",
        ));
    };
    principal.check_name(Right::Write, &channel)?;

    let (payload, _memory) = bodies::read(
        &edge.tenants.of(&principal).bodies,
        &head.headers,
        body,
        edge.payload_bytes_max(),
    )
    .await?;
    let message = edge.check_message::<ApiError>(
        &principal,
        Message {
            is_sharded: false,
            channel,
            payload,
        },
    )?;

    let tenant = edge.tenants.of(&principal);
    let receivers = edge.node.publish(&tenant.share, message).await?;
    Ok(Json(
        json!({"receivers": receivers, "node_id": edge.node.id()}),
    ))
}

pub(crate) async fn subscribe(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<impl IntoResponse, ApiError> {
    let mut subscriber = edge.subscriber(edge.node.pubsub.broker(), &principal);
    for (namespace, name) in topics(&uri)? {
        edge.check_subscriptions::<ApiError>(&principal, namespace, std::slice::from_ref(&name))?;
        let needs_confirmation = namespace.has_notifications(&name);
        subscriber
            .subscribe(namespace, &[name])
            .map_err(NodeError::from)?;
        if needs_confirmation {
            let confirmed = edge.node.notifications.confirm().await;
            confirmed.map_err(|error| NodeError::Overloaded(error.to_string()))?;
        }
    }

    let first = event("subscribed", &json!({"node_id": edge.node.id()}));
    let rest = stream::unfold(
        Some(Listener {
            edge,
            principal,
            caller,
            subscriber,
        }),
        async |listener| {
            Some(match listener.as_ref()?.next().await {
                Ok(chunk) => (chunk, listener),
                Err(reason) => (event("closed", &json!({"message": reason})), None),
            })
        },
    );

    let body = Body::from_stream(stream::iter([first]).chain(rest).map(Ok::<_, !>));
    Ok((
        [
            (CONTENT_TYPE, "text/event-stream"),
            (CACHE_CONTROL, "no-cache"),
        ],
        UNBUFFERED,
        body,
    ))
}

/// Parses a query of at least one `channel=NAME` or `pattern=GLOB`.
fn topics(uri: &Uri) -> Result<Vec<(Namespace, Bytes)>, ApiError> {
    let decode = |name: &str| percent_decode_str(&name.replace('+', " ")).collect();
    let topic = |parameter: &str| match parameter.split_once('=') {
        Some(("channel", name)) => Ok((Namespace::Channel, decode(name))),
        Some(("pattern", name)) => Ok((Namespace::Pattern, decode(name))),
        _ => Err(ApiError::invalid(format!(
            "invalid query parameter {}: expected channel=NAME or, to subscribe, pattern=GLOB",
            excerpt(parameter)
        ))),
    };
    uri.query()
        .unwrap_or_default()
        .split('&')
        .map(topic)
        .collect()
}

struct Listener {
    edge: HttpEdge,
    principal: Principal,
    caller: Caller,
    subscriber: Subscriber,
}

impl Listener {
    /// Waits for the next chunk of the stream, or for the reason why it ends.
    async fn next(&self) -> Result<Bytes, String> {
        let Listener {
            edge,
            principal,
            caller,
            subscriber,
        } = self;

        let next = poll_fn(|context| match subscriber.poll_closed(context) {
            Poll::Ready(closed) => Poll::Ready(Err(closed.to_string())),
            Poll::Pending => subscriber.pop().map(Ok).map_or(Poll::Pending, Poll::Ready),
        });
        let next = edge
            .stopping
            .run_until_cancelled(timeout(KEEP_ALIVE.min(edge.limits.idle_timeout / 3), next));

        let next = tokio::select! {
            biased;
            next = next => next.ok_or("the node is shutting down")?,
            () = edge.node.lifecycle().until_quorum(false) => {
                return Err("the node has lost its quorum (--quorum)".into());
            }
        };

        let delivery = match next {
            _ if !edge.authorizer.is_still_valid(principal) => {
                return Err("the API key has changed".into());
            }
            Ok(delivery) => delivery.inspect_err(|reason| {
                edge.report_closed(
                    &edge.tenants.of(principal),
                    caller.address,
                    "subscribe",
                    reason,
                );
            })?,
            Err(_) => return Ok(": alive\n\n".into()),
        };

        let tenant = edge.tenants.of(principal);
        tenant.turn(&caller.cpu).await;
        let memory = tenant
            .responses
            .reserve(2 * delivery.message.payload.len())
            .await;
        Ok(memory
            .map_err(|_| Closed::Slow.to_string())?
            .attach_to(event("message", &render(&delivery))))
    }
}

/// A string is base64 if it is not UTF-8, or if escaping would more than double its size.
fn render(delivery: &Delivery) -> Value {
    let (
        Message {
            channel, payload, ..
        },
        mut object,
    ) = (&delivery.message, json!({}));
    let pattern = delivery
        .pattern
        .as_ref()
        .map(|pattern| ("pattern", "pattern_encoding", pattern));

    for (field, encoding, bytes) in [
        ("channel", "channel_encoding", channel),
        ("data", "encoding", payload),
    ]
    .into_iter()
    .chain(pattern)
    {
        match str::from_utf8(bytes) {
            Ok(text) if json_bytes(bytes) <= 2 * bytes.len() => object[field] = text.into(),
            _ => (object[field], object[encoding]) = (BASE64.encode(bytes).into(), "base64".into()),
        }
    }
    object
}

fn event(kind: &str, data: &Value) -> Bytes {
    format!("event: {kind}\ndata: {data}\n\n")
        .into_bytes()
        .into_boxed_slice()
        .into()
}
