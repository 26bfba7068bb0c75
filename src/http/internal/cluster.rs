//! `/internal/cluster/*`: join, leave and health.

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::http::shared::error::ApiError;
use crate::http::shared::state::HttpEdge;
use crate::http::shared::{bodies, request, status};
use crate::runtime::{resolve, timestamp};
use crate::types::{NodeId, host_port};

/// The body of a join request. `status`, `last_seen` and `response_time` are accepted but ignored.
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
pub(crate) async fn join(
    State(edge): State<HttpEdge>,
    request: axum::extract::Request,
) -> Result<Json<Value>, ApiError> {
    let Join {
        node_id, address, ..
    } = read_json_body(&edge, request, "{\"node_id\", \"address\"}").await?;
    let _in_flight = edge.tenants.operators.begin(1).await?;

    let node_id = parse_node_id(&node_id)?;
    let resolved = resolve(&host_port(&address).unwrap_or_default())
        .await
        .ok()
        .and_then(|addresses| addresses.into_iter().next());
    let resolved = resolved.ok_or_else(|| {
        ApiError::invalid(format!(
            "invalid value {address:?} for \"address\": must be host:port, and the host must be resolvable"
        ))
    })?;

    edge.node
        .add_member(&node_id, resolved)
        .await
        .map_err(|error| ApiError::internal("add_node_error", error.to_string()))?;
    Ok(Json(
        json!({"message": "joined", "node_id": node_id, "address": resolved, "timestamp": timestamp()}),
    ))
}

/// `POST /internal/cluster/leave`
pub(crate) async fn leave(
    State(edge): State<HttpEdge>,
    request: axum::extract::Request,
) -> Result<Json<Value>, ApiError> {
    let Leave { node_id, .. } = read_json_body(&edge, request, "{\"node_id\"}").await?;
    let _in_flight = edge.tenants.operators.begin(1).await?;
    let node_id = parse_node_id(&node_id)?;
    edge.node
        .remove_member(&node_id)
        .await
        .map_err(|error| ApiError::internal("remove_node_error", error.to_string()))?;
    Ok(Json(
        json!({"message": "leaving", "node_id": node_id, "timestamp": timestamp()}),
    ))
}

/// `GET /internal/cluster/health`
pub(crate) async fn health(State(edge): State<HttpEdge>) -> Response {
    let counts = edge.node.members().counts();
    let extra = json!({
        "total_nodes": counts.total(),
        "healthy_nodes": counts.healthy,
        "unhealthy_nodes": counts.total() - counts.healthy,
        "ring": edge.node.ring().fingerprint(),
    });
    status::health_response(&edge.node, edge.node.lifecycle().why_not_serving(), extra)
        .map(Body::new)
}

fn parse_node_id(text: &str) -> Result<NodeId, ApiError> {
    NodeId::parse(text).map_err(|error| ApiError::invalid(error.to_string()))
}

async fn read_json_body<T: serde::de::DeserializeOwned>(
    edge: &HttpEdge,
    request: axum::extract::Request,
    expected: &str,
) -> Result<T, ApiError> {
    let (head, body) = request.into_parts();
    request::check_is_json(&head.headers)?;
    let (body, _) = bodies::read(
        &edge.tenants.operators.bodies,
        &head.headers,
        body,
        16 << 10,
    )
    .await?;
    request::parse_json(&body, expected)
}
