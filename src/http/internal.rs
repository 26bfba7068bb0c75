//! What nodes, and people who debug, ask of one node: joining, leaving, health, and the link.

use std::mem::discriminant;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Extension, State};
use axum::response::{IntoResponse, Response};
use bytes::BytesMut;
use hyper::header::{CONNECTION, HeaderMap, HeaderValue, UPGRADE};
use hyper::{StatusCode, Version};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tracing::warn;

use super::error::ApiError;
use super::state::{Complaint, HttpEdge};
use super::stream::HttpStream;
use super::{admin, bodies, request};
use crate::edge::Caller;
use crate::link::{self, Answered, Line, Refused};
use crate::model::{NodeId, host_port};
use crate::runtime::{notice_loss, resolve, spawn_critical, timestamp};

/// A member as `/admin/nodes` shows it may be sent as it is; what else it says of itself is for people.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Join {
    node_id: String,
    address: String,
    #[serde(rename = "status")]
    _status: Option<IgnoredAny>,
    #[serde(rename = "last_seen")]
    _last_seen: Option<IgnoredAny>,
    #[serde(rename = "response_time")]
    _response_time: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Leave {
    node_id: String,
    #[serde(rename = "address")]
    _address: Option<IgnoredAny>,
    #[serde(rename = "status")]
    _status: Option<IgnoredAny>,
    #[serde(rename = "last_seen")]
    _last_seen: Option<IgnoredAny>,
    #[serde(rename = "response_time")]
    _response_time: Option<IgnoredAny>,
}

/// `POST /internal/cluster/join`
pub(super) async fn join(
    State(edge): State<HttpEdge>,
    request: axum::extract::Request,
) -> Result<Json<Value>, ApiError> {
    let Join { node_id, address, .. } = small_json(&edge, request, "{\"node_id\", \"address\"}").await?;
    let _under_way = edge.begin()?;
    let node_id = parse_node_id(&node_id)?;
    let resolved = resolve(&host_port(&address).unwrap_or_default())
        .await
        .ok()
        .and_then(|addresses| addresses.into_iter().next());
    let resolved = resolved
        .ok_or_else(|| ApiError::invalid(format!("\"address\" is {address:?}; it must be host:port")))?;
    edge.node
        .greet(&node_id, resolved)
        .await
        .map_err(|error| ApiError::internal("add_node_error", error.to_string()))?;
    Ok(Json(json!({"message": "joined", "node_id": node_id, "address": resolved, "timestamp": timestamp()})))
}

/// `POST /internal/cluster/leave`
pub(super) async fn leave(
    State(edge): State<HttpEdge>,
    request: axum::extract::Request,
) -> Result<Json<Value>, ApiError> {
    let Leave { node_id, .. } = small_json(&edge, request, "{\"node_id\"}").await?;
    let _under_way = edge.begin()?;
    let node_id = parse_node_id(&node_id)?;
    edge.node
        .remove(&node_id)
        .await
        .map_err(|error| ApiError::internal("remove_node_error", error.to_string()))?;
    Ok(Json(json!({"message": "leaving", "node_id": node_id, "timestamp": timestamp()})))
}

/// `GET /internal/cluster/health`
pub(super) async fn health(State(edge): State<HttpEdge>) -> Response {
    let counts = edge.node.members().counts();
    let more = json!({
        "total_nodes": counts.total(),
        "healthy_nodes": counts.healthy,
        "unhealthy_nodes": counts.total() - counts.healthy,
        "ring": edge.node.ring().fingerprint(),
    });
    admin::health_of(&edge.node, edge.node.why_joining(), more).map(Body::new)
}

/// `GET /internal/link`: from here on the connection belongs to the link. A refusal repeats the cluster's name if the
/// caller sent it. The caller then knows that a node of its own cluster has refused it.
pub(super) async fn upgrade(
    State(edge): State<HttpEdge>,
    Extension(caller): Extension<Caller>,
    request: axum::extract::Request,
) -> Response {
    let name = request.headers().get(link::CLUSTER_HEADER).cloned();
    let name = name.filter(|name| *name == *edge.link.cluster && request.headers().contains_key(UPGRADE));
    let mut response = link_or_refuse(edge, caller, request).into_response();
    if let Some(name) = name.filter(|_| response.status() != StatusCode::SWITCHING_PROTOCOLS) {
        response.headers_mut().insert(link::CLUSTER_HEADER, name);
    }
    response
}

fn link_or_refuse(
    edge: HttpEdge,
    caller: Caller,
    request: axum::extract::Request,
) -> Result<Response, ApiError> {
    let headers = request.headers();
    let protocol = header(headers, UPGRADE.as_str());
    if protocol != Some(link::PROTOCOL) || request.version() != Version::HTTP_11 {
        let mut reason = format!("this path takes only an upgrade to {}", link::PROTOCOL);
        if let Some(other) = protocol.filter(|protocol| protocol.starts_with(link::PROTOCOL_FAMILY)) {
            reason = format!(
                "this node speaks {}, not {other}: nodes of one cluster must run versions that link by the same protocol",
                link::PROTOCOL
            );
            complain(&edge, &caller, Complaint::Protocol, &reason);
        }
        return Err(ApiError::invalid(reason));
    }
    let line = Line::parse(header(headers, Line::HEADER));
    let taken = edge.link.frame_bytes_taken(header(headers, link::FRAME_HEADER));
    let channel = caller.session.as_ref().map(|session| session.channel());
    let answered = link::answer(&edge.link, line, channel, |name| header(headers, name));
    let answered = match answered {
        Ok(answered) => answered,
        Err(refused) => return Ok(refuse(&edge, &caller, &refused)),
    };
    let mut response = StatusCode::SWITCHING_PROTOCOLS.into_response();
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(link::PROTOCOL));
    response.headers_mut().insert(link::FRAME_HEADER, HeaderValue::from(edge.link.frame_bytes_max()));
    for (name, value) in &answered.headers {
        let value = HeaderValue::from_str(value).map_err(|error| ApiError::invalid(error.to_string()))?;
        response.headers_mut().insert(*name, value);
    }
    caller.keep_place();
    spawn_critical("link", run_link(edge, caller, hyper::upgrade::on(request), (line, taken), answered));
    Ok(response)
}

/// The response to a request for a link that the handshake has refused.
fn refuse(edge: &HttpEdge, caller: &Caller, refused: &Refused) -> Response {
    // A node meets itself whenever a join address is one of its own.
    if *refused != Refused::Itself {
        complain(edge, caller, Complaint::Refused(discriminant(refused)), refused);
    }
    let error = match refused {
        Refused::NoSecret | Refused::UnknownSecret(_) => ApiError::unauthorized,
        Refused::Unnamed | Refused::Protocols(_) => ApiError::invalid,
        Refused::Cluster(_)
        | Refused::Ring { .. }
        | Refused::SecretNotWanted
        | Refused::NotCalled { .. }
        | Refused::Itself => ApiError::forbidden,
    };
    let mut response = error(refused.to_string()).into_response();
    if let Refused::Ring { .. } = refused {
        let state = if edge.node.is_admitted() { link::RING_MEMBER } else { "joining" };
        response.headers_mut().insert(link::RING_HEADER, HeaderValue::from_static(state));
    }
    response
}

/// Of somebody who is not let in, as anybody may try again and again.
fn complain(edge: &HttpEdge, caller: &Caller, kind: Complaint, reason: &impl std::fmt::Display) {
    edge.node.metrics().link_rejected.inc();
    if edge.complaints.is_due(kind) {
        warn!(peer = %caller.address, %reason, "refused a link; more like this are counted, not logged, for a minute");
    }
}

async fn run_link(
    edge: HttpEdge,
    caller: Caller,
    upgrade: hyper::upgrade::OnUpgrade,
    (line, taken): (Line, usize),
    answered: Answered,
) {
    // The stream itself, without the layers that it wore as an HTTP connection.
    let parts = match upgrade.await.map(hyper::upgrade::Upgraded::downcast::<TokioIo<HttpStream>>) {
        Ok(Ok(parts)) => parts,
        Ok(Err(_)) => return warn!("an upgraded connection is not one of this edge"),
        Err(error) => return complain(&edge, &caller, Complaint::Upgrade, &error),
    };
    let Some(mut stream) = parts.io.into_inner().into_inner() else { return };
    // Fails on a connection that is already gone, which the first read then says.
    let _ = notice_loss(stream.tcp(), link::LOSS_TIMEOUT);
    let mut early = BytesMut::from(&parts.read_buf[..]);
    let seals = match answered.admit(&mut stream, &mut early).await {
        Ok(seals) => seals,
        Err(reason) => {
            return complain(&edge, &caller, Complaint::Unproved(discriminant(&reason)), &reason);
        }
    };
    let close = |reason: String| {
        edge.node.metrics().link_rejected.inc();
        warn!(peer = %caller.address, reason, "closed a link");
    };
    let (node, lane) = (&edge.node, (line.lane, taken));
    let serving = async {
        if line.is_reversed {
            node.links().ask_over(stream, early, lane, &answered, seals).await;
            return Ok(());
        }
        link::serve(stream, &early, lane, Arc::new(node.clone()), seals, &edge.link, node.metrics()).await
    };
    tokio::select! {
        biased;
        () = edge.stopping.cancelled() => {}
        () = link::until_revoked(&edge.link, answered.key) => close("its secret was removed".into()),
        () = edge.until_disowned(&caller) => close("the authority of its certificate was removed".into()),
        served = serving => if let Err(reason) = served {
            close(reason.to_string());
        },
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn parse_node_id(text: &str) -> Result<NodeId, ApiError> {
    NodeId::parse(text).map_err(|error| ApiError::invalid(error.to_string()))
}

async fn small_json<T: serde::de::DeserializeOwned>(
    edge: &HttpEdge,
    request: axum::extract::Request,
    expected: &str,
) -> Result<T, ApiError> {
    let (head, body) = request.into_parts();
    request::check_is_json(&head.headers)?;
    let (body, _) = bodies::read(&edge.bodies, &head.headers, body, 16 << 10).await?;
    request::parse_json(&body, expected)
}
