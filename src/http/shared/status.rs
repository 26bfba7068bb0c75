//! The health and statistics fields shared by the client, internal and admin APIs.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{HeaderValue, RETRY_AFTER};
use hyper::{Response, StatusCode};
use serde_json::{Value, json};

use super::response;
use crate::membership::{Readiness, rfc3339};
use crate::node::Node;

/// Builds the health response: 200 while the node is serving, and otherwise 503 with the reason.
pub(crate) fn health_response(
    node: &Node,
    unhealthy_reason: Option<String>,
    extra: Value,
) -> Response<Full<Bytes>> {
    let readiness = node.lifecycle().readiness();
    let (code, status) = match readiness {
        Readiness::Joining => (StatusCode::SERVICE_UNAVAILABLE, "joining"),
        Readiness::Serving => (StatusCode::OK, "healthy"),
        Readiness::Stopping => (StatusCode::SERVICE_UNAVAILABLE, "stopping"),
        Readiness::NoQuorum => (StatusCode::SERVICE_UNAVAILABLE, "no_quorum"),
    };
    let mut body = json!({"status": status});
    if let Some(reason) = unhealthy_reason.filter(|_| readiness != Readiness::Serving) {
        body["reason"] = reason.into();
    }
    if let (Value::Object(body), Value::Object(extra)) = (&mut body, extra) {
        body.extend(extra);
    }
    probe_response(node, code, body)
}

/// Builds a probe response. A 503 includes `Retry-After`.
pub(crate) fn probe_response(
    node: &Node,
    code: StatusCode,
    mut body: Value,
) -> Response<Full<Bytes>> {
    body["node_id"] = json!(node.id());
    body["timestamp"] = now(node).into();
    let mut response = response::json(code, body.to_string().into_bytes()).map(Full::new);
    if code == StatusCode::SERVICE_UNAVAILABLE {
        response
            .headers_mut()
            .insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

pub(crate) fn cache_stats(node: &Node) -> Value {
    let (store, metrics) = (node.readings(), &node.metrics);
    json!({
        "total_Hits": metrics.commands.hits(),
        "total_Misses": metrics.commands.misses(),
        "total_Size": store.entries,
        "total_bytes": store.bytes,
        "max_bytes": store.bytes_max,
        "evictions": metrics.evictions.get(),
        "expirations": metrics.expirations.get(),
    })
}

pub(crate) fn cluster_stats(node: &Node) -> Value {
    let members = node.members();
    let counts = members.counts();
    let last_update = members
        .iter()
        .map(|member| member.since)
        .max()
        .unwrap_or_default();
    json!({
        "total_nodes": counts.total(),
        "healthy_nodes": counts.healthy,
        "unhealthy_nodes": counts.total() - counts.healthy,
        "nodes": members.iter().map(|member| node.membership.describe(member)).collect::<Vec<_>>(),
        "last_update": rfc3339(node.clock.wall_at(last_update)),
    })
}

pub(crate) fn now(node: &Node) -> String {
    rfc3339(node.clock.wall())
}
