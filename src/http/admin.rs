//! What people and dashboards ask: the cluster, its nodes, figures, and where a key lives.

use axum::Json;
use axum::body::Body;
use axum::extract::{Extension, State};
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{HeaderValue, RETRY_AFTER};
use hyper::{Response, StatusCode, Uri};
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::profiles::Profile;
use super::state::HttpEdge;
use super::{pages, reply, request};
use crate::edge::{Caller, Principal};
use crate::model::Member;
use crate::node::{Node, Readiness, rfc3339};
use crate::security::Right;

/// `GET /api/v1/health`
pub(super) async fn health(
    State(edge): State<HttpEdge>,
    Extension(caller): Extension<Caller>,
) -> Response<Body> {
    let why_not = edge.node.why_joining().map(|reason| for_operators(&caller, reason));
    health_of(&edge.node, why_not, json!({"uptime": edge.node.uptime().as_secs()})).map(Body::new)
}

/// A reason names addresses of the cluster. Probes need no credential, so only callers on this machine get it.
fn for_operators(caller: &Caller, reason: String) -> String {
    let is_here = caller.address.ip().to_canonical().is_loopback();
    if is_here { reason } else { "the log of the node says why, and `shoal health` on its machine".into() }
}

/// `GET /livez`: that the node answers is all there is to say, because its process exits when a critical task ends.
pub(super) async fn alive(State(edge): State<HttpEdge>) -> Response<Body> {
    report(&edge.node, StatusCode::OK, json!({"status": "alive"})).map(Body::new)
}

/// `GET /readyz`
pub(super) async fn ready(
    State(edge): State<HttpEdge>,
    Extension(caller): Extension<Caller>,
) -> Response<Body> {
    let reasons = edge.node.why_not_ready().into_iter().map(|reason| for_operators(&caller, reason));
    let reasons: Vec<_> = reasons.collect();
    let (code, status) = match &reasons[..] {
        [] => (StatusCode::OK, "ready"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "not ready"),
    };
    report(&edge.node, code, json!({"status": status, "reasons": reasons})).map(Body::new)
}

/// `GET /api/v1/stats`
pub(super) async fn stats(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
) -> Result<Json<Value>, ApiError> {
    principal.check_any(Right::Read)?;
    let node = &edge.node;
    Ok(Json(json!({
        "node_id": node.id(),
        "cache_stats": cache_stats(node),
        "cluster_stats": cluster_stats(node),
        "timestamp": now(node),
    })))
}

/// `GET /admin/cluster`
pub(super) async fn cluster(State(edge): State<HttpEdge>) -> Json<Value> {
    let node = &edge.node;
    Json(json!({
        "cluster_status": cluster_stats(node),
        "current_node": node.id(),
        "ring": node.ring().fingerprint(),
        "timestamp": now(node),
    }))
}

/// `GET /admin/nodes`
pub(super) async fn nodes(State(edge): State<HttpEdge>) -> Json<Value> {
    let node = &edge.node;
    let members = node.members();
    let profiles = edge.profiles.of(node, &members).await;
    let describe = |member: &Member| {
        let mut view = json!(node.describe(member));
        view["reachable_from"] = json!(node.reachable_from(member));
        if let Some(profile) = profiles.get(&member.node_id) {
            profile.add_to(&mut view);
        }
        (member.node_id.to_string(), view)
    };
    let nodes: Map<String, Value> = members.iter().map(describe).collect();
    Json(json!({"count": nodes.len(), "nodes": nodes, "timestamp": now(node)}))
}

/// `GET /admin/metrics`
pub(super) async fn metrics(State(edge): State<HttpEdge>) -> Json<Value> {
    let node = &edge.node;
    let (moved, counts) = (node.last_move(), node.members().counts());
    let mut page = json!({
        "node_id": node.id(),
        "cache_stats": cache_stats(node),
        "migration_stats": {
            "MigratedKeys": node.metrics().sync_keys.get(),
            "Duration": format!("{}ms", moved.map_or(0, |(_, took)| took.as_millis())),
            "LastMigration": moved.map(|(at, _)| rfc3339(node.wall_at(at))),
            "under_replicated_slots": node.under_replicated_slots(),
            "bytes": node.metrics().sync_bytes.get(),
            "failures": node.metrics().sync_failures.get(),
        },
        "cluster_stats": {
            "total_nodes": counts.total(),
            "healthy_nodes": counts.healthy,
            "unhealthy_nodes": counts.total() - counts.healthy,
        },
        "timestamp": now(node),
    });
    Profile::of(node).add_to(&mut page);
    Json(page)
}

/// `POST /admin/cluster/leave`: this node, or the one in `?node=`, leaves the cluster, and its process ends.
pub(super) async fn leave(State(edge): State<HttpEdge>, uri: Uri) -> Result<Json<Value>, ApiError> {
    let named = pages::named(&uri)?.unwrap_or_else(|| edge.node.id().clone());
    edge.node
        .remove(&named)
        .await
        .map_err(|error| ApiError::internal("remove_node_error", error.to_string()))?;
    Ok(Json(json!({"message": "leaving", "node_id": named, "timestamp": now(&edge.node)})))
}

/// `POST /admin/reload`: reads the configuration file, secrets, certificates and keys again.
pub(super) async fn reload(State(edge): State<HttpEdge>) -> Result<Json<Value>, ApiError> {
    edge.reload().await.map_err(|reason| ApiError::internal("reload_failed", reason))?;
    Ok(Json(json!({"message": "reloaded", "node_id": edge.node.id(), "timestamp": now(&edge.node)})))
}

/// `POST /admin/cluster/rebalance`
pub(super) async fn rebalance(State(edge): State<HttpEdge>) -> Result<Json<Value>, ApiError> {
    let _under_way = edge.begin()?;
    let report = edge.node.rebalance().await?;
    Ok(Json(json!({
        "message": "rebalance completed",
        "node_id": edge.node.id(),
        "moved": report,
        "timestamp": now(&edge.node),
    })))
}

/// `GET /admin/locate/{key}`
pub(super) async fn locate(State(edge): State<HttpEdge>, uri: Uri) -> Result<Json<Value>, ApiError> {
    let key = request::key(uri.path().strip_prefix("/admin/locate/").unwrap_or_default())?;
    let _under_way = edge.begin()?;
    let location = edge.node.locate(&key).await;
    let owners: Vec<_> =
        location.owners.iter().map(|(node_id, holds)| json!({"node_id": node_id, "holds": holds})).collect();
    let (key, encoding) = super::json::key_text(key.as_bytes());
    let mut located = json!({
        "key": key,
        "slot": location.slot,
        "owners": owners,
        "node_id": edge.node.id(),
        "timestamp": now(&edge.node),
    });
    if let Some(encoding) = encoding {
        located["key_encoding"] = encoding.into();
    }
    Ok(Json(located))
}

/// The node's own health: 200 while it serves, 503 before it is admitted, with the reason, and while it stops.
pub(super) fn health_of(node: &Node, why_not: Option<String>, more: Value) -> Response<Full<Bytes>> {
    let readiness = node.readiness();
    let (code, status) = match readiness {
        Readiness::Joining => (StatusCode::SERVICE_UNAVAILABLE, "joining"),
        Readiness::Serving => (StatusCode::OK, "healthy"),
        Readiness::Stopping => (StatusCode::SERVICE_UNAVAILABLE, "stopping"),
    };
    let mut body = json!({"status": status});
    if let Some(reason) = why_not.filter(|_| readiness != Readiness::Serving) {
        body["reason"] = reason.into();
    }
    if let (Value::Object(body), Value::Object(more)) = (&mut body, more) {
        body.extend(more);
    }
    report(node, code, body)
}

/// An answer to a probe. A 503 says when to ask again.
fn report(node: &Node, code: StatusCode, mut body: Value) -> Response<Full<Bytes>> {
    body["node_id"] = json!(node.id());
    body["timestamp"] = now(node).into();
    let mut response = reply::json(code, body.to_string().into_bytes()).map(Full::new);
    if code == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

fn cache_stats(node: &Node) -> Value {
    let (store, metrics) = (node.readings(), node.metrics());
    json!({
        "total_Hits": metrics.hits.get(),
        "total_Misses": metrics.misses.get(),
        "total_Size": store.entries,
        "total_bytes": store.bytes,
        "max_bytes": store.bytes_max,
        "evictions": metrics.evictions.get(),
        "expirations": metrics.expirations.get(),
    })
}

fn cluster_stats(node: &Node) -> Value {
    let members = node.members();
    let counts = members.counts();
    let last_update = members.iter().map(|member| member.since).max().unwrap_or_default();
    json!({
        "total_nodes": counts.total(),
        "healthy_nodes": counts.healthy,
        "unhealthy_nodes": counts.total() - counts.healthy,
        "nodes": members.iter().map(|member| node.describe(member)).collect::<Vec<_>>(),
        "last_update": rfc3339(node.wall_at(last_update)),
    })
}

fn now(node: &Node) -> String {
    rfc3339(node.wall())
}
