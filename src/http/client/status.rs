//! Health probes and `GET /api/v1/stats`.

use axum::Json;
use axum::body::Body;
use axum::extract::{Extension, State};
use hyper::{HeaderMap, Response, StatusCode};
use serde_json::{Value, json};

use crate::edge::{Caller, Principal};
use crate::http::shared::error::ApiError;
use crate::http::shared::request::is_local;
use crate::http::shared::state::HttpEdge;
use crate::http::shared::status::{
    cache_stats, cluster_stats, health_response, now, probe_response,
};
use crate::security::Right;

/// `GET /api/v1/health`
pub(crate) async fn health(
    State(edge): State<HttpEdge>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
) -> Response<Body> {
    let unhealthy_reason = edge
        .node
        .lifecycle()
        .why_not_serving()
        .map(|reason| redact_unless_local(&caller, &headers, reason));
    health_response(
        &edge.node,
        unhealthy_reason,
        json!({"uptime": edge.node.clock.uptime().as_secs()}),
    )
    .map(Body::new)
}

/// Redacts `reason` unless the client is local. Health probes are unauthenticated, and `reason` may
/// contain the addresses of cluster members.
fn redact_unless_local(caller: &Caller, headers: &HeaderMap, reason: String) -> String {
    if is_local(caller, headers) {
        reason
    } else {
        "hidden from remote clients; see the node's log or run `shoal health` on the node's host"
            .into()
    }
}

/// `GET /livez`: always succeeds. The process exits if a critical task fails, so any response shows
/// that the node is alive.
pub(crate) async fn alive(State(edge): State<HttpEdge>) -> Response<Body> {
    probe_response(&edge.node, StatusCode::OK, json!({"status": "alive"})).map(Body::new)
}

/// `GET /readyz`
pub(crate) async fn ready(
    State(edge): State<HttpEdge>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
) -> Response<Body> {
    let reasons = edge
        .node
        .why_not_ready()
        .into_iter()
        .map(|reason| redact_unless_local(&caller, &headers, reason));
    let reasons: Vec<_> = reasons.collect();
    let (code, status) = match &reasons[..] {
        [] => (StatusCode::OK, "ready"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "not ready"),
    };
    probe_response(
        &edge.node,
        code,
        json!({"status": status, "reasons": reasons}),
    )
    .map(Body::new)
}

/// `GET /api/v1/stats`
pub(crate) async fn stats(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
) -> Result<Json<Value>, ApiError> {
    principal.check_any(Right::Read)?;
    let node = &edge.node;
    let mut cache_stats = cache_stats(node);
    // A key with prefixes must not learn how many entries the others have.
    if !principal.prefixes().is_empty() {
        cache_stats["total_Size"] = Value::Null;
    }
    Ok(Json(json!({
        "node_id": node.id(),
        "cache_stats": cache_stats,
        "cluster_stats": cluster_stats(node),
        "timestamp": now(node),
    })))
}
