//! Admin endpoints that report cluster status, locate a key's owners, and run the leave, force, reload and
//! rebalance actions.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Extension, State};
use hyper::Uri;
use serde_json::{Map, Value, json};

use super::profiles::{Profile, Profiles};
use super::proxy;
use crate::gossip::Member;
use crate::http::shared::error::ApiError;
use crate::http::shared::request;
use crate::http::shared::state::HttpEdge;
use crate::http::shared::status::{cache_stats, cluster_stats, now};
use crate::membership::rfc3339;
use crate::node::{NodeError, Presence};
use crate::types::NodeId;

/// `GET /admin/cluster`
pub(crate) async fn cluster(State(edge): State<HttpEdge>) -> Json<Value> {
    let node = &edge.node;
    Json(json!({
        "cluster_status": cluster_stats(node),
        "current_node": node.id(),
        "ring": node.ring().fingerprint(),
        "timestamp": now(node),
    }))
}

/// `GET /admin/nodes`
pub(crate) async fn nodes(
    State(edge): State<HttpEdge>,
    Extension(profiles): Extension<Arc<Profiles>>,
) -> Json<Value> {
    let node = &edge.node;
    let members = node.members();
    let profiles = profiles.fetch_all(node, &members).await;
    let describe = |member: &Member| {
        let mut view = json!(node.membership.describe(member));
        view["reachable_from"] = json!(node.membership.reachable_from(member));
        if let Some(profile) = profiles.get(&member.node_id) {
            profile.add_to(&mut view);
        }
        (member.node_id.to_string(), view)
    };
    let nodes: Map<String, Value> = members.iter().map(describe).collect();
    Json(json!({"count": nodes.len(), "nodes": nodes, "timestamp": now(node)}))
}

/// `GET /admin/metrics`
pub(crate) async fn metrics(State(edge): State<HttpEdge>) -> Json<Value> {
    let node = &edge.node;
    let (last_sync, counts) = (node.moves.last(), node.members().counts());
    let mut body = json!({
        "node_id": node.id(),
        "cache_stats": cache_stats(node),
        "migration_stats": {
            "MigratedKeys": node.metrics.sync_keys.get(),
            "Duration": format!("{}ms", last_sync.map_or(0, |(_, took)| took.as_millis())),
            "LastMigration": last_sync.map(|(at, _)| rfc3339(node.clock.wall_at(at))),
            "under_replicated_slots": node.replicas.placement().moving,
            "bytes": node.metrics.sync_bytes.get(),
        },
        "cluster_stats": {
            "total_nodes": counts.total(),
            "healthy_nodes": counts.healthy,
            "unhealthy_nodes": counts.total() - counts.healthy,
        },
        "timestamp": now(node),
    });
    Profile::of(node).add_to(&mut body);
    Json(body)
}

/// `POST /admin/cluster/leave`: tells a node to leave the cluster and exit. `?node=` selects the
/// node, and defaults to this node.
pub(crate) async fn leave(State(edge): State<HttpEdge>, uri: Uri) -> Result<Json<Value>, ApiError> {
    let target = proxy::node_param(&uri)?.unwrap_or_else(|| edge.node.id().clone());
    let removed = edge.node.remove_member(&target).await;
    removed.map_err(|error| ApiError::internal("remove_node_error", error.to_string()))?;
    Ok(Json(
        json!({"message": "leaving", "node_id": target, "timestamp": now(&edge.node)}),
    ))
}

/// `POST /admin/cluster/force`: declares the nodes gone for which this one waits.
pub(crate) async fn force(State(edge): State<HttpEdge>) -> Result<Json<Value>, ApiError> {
    let node = &edge.node;
    let gone = node.force().await.ok_or_else(|| {
        let reason = format!("{} waits for no node", node.id());
        NodeError::PreconditionFailed(reason)
    })?;
    Ok(Json(
        json!({"message": "forced", "node_id": node.id(), "gone": gone, "timestamp": now(node)}),
    ))
}

/// `POST /admin/reload`: reloads the configuration file, secrets, certificates and API keys.
pub(crate) async fn reload(State(edge): State<HttpEdge>) -> Result<Json<Value>, ApiError> {
    edge.reload()
        .await
        .map_err(|reason| ApiError::internal("reload_failed", reason))?;
    Ok(Json(
        json!({"message": "reloaded", "node_id": edge.node.id(), "timestamp": now(&edge.node)}),
    ))
}

/// `POST /admin/cluster/rebalance`
pub(crate) async fn rebalance(State(edge): State<HttpEdge>) -> Result<Json<Value>, ApiError> {
    let _in_flight = edge.tenants.operators.begin(1).await?;
    let report = edge.node.moves.rebalance().await?;
    Ok(Json(json!({
        "message": "rebalance completed",
        "node_id": edge.node.id(),
        "moved": report,
        "timestamp": now(&edge.node),
    })))
}

/// `GET /admin/locate/{key}`
pub(crate) async fn locate(
    State(edge): State<HttpEdge>,
    uri: Uri,
) -> Result<Json<Value>, ApiError> {
    let key = request::target_key(
        uri.path()
            .strip_prefix("/admin/locate/")
            .unwrap_or_default(),
        uri.query(),
    )?;

    let _in_flight = edge.tenants.operators.begin(1).await?;
    let location = edge.node.locate(&key).await;

    let describe = |(node_id, presence): &(NodeId, Presence)| {
        let holds = (*presence != Presence::Unknown).then_some(*presence != Presence::Absent);
        json!({"node_id": node_id, "holds": holds})
    };
    let owners = Vec::from_iter(location.owners.iter().map(describe));
    let (key, encoding) = request::key_text(key.as_bytes());
    let mut located = json!({
        "key": key,
        "slot": location.slot,
        "owners": owners,
        "node_id": edge.node.id(),
        "timestamp": now(&edge.node),
    });
    if let Some(usage) = location.usage() {
        located["bytes"] = usage.bytes.into();
        located["idle_ms"] = usage.idle_ms.into();
    }
    if let Some(encoding) = encoding {
        located["key_encoding"] = encoding.into();
    }
    Ok(Json(located))
}
