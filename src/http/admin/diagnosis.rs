//! `GET /admin/diagnosis` returns this node's diagnostic state, and `GET /admin/findings` what is
//! wrong according to that of all nodes.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Query, State};
use hyper::Uri;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::proxy::ask_peers;
use crate::client::{Diagnosis, Member};
use crate::findings::examine;
use crate::http::shared::error::ApiError;
use crate::http::shared::state::HttpEdge;
use crate::membership::rfc3339;
use crate::runtime::{AvailableMemory, block_in_place, open_files_max};
use crate::types::KeyText;

#[derive(Deserialize)]
struct Params {
    /// Whether to test the paths to the other members and to scan the store, which is too slow to
    /// repeat every few seconds. The default is to do so.
    probe: Option<bool>,
}

/// `GET /admin/diagnosis`
pub(crate) async fn serve(State(edge): State<HttpEdge>, uri: Uri) -> Result<Json<Value>, ApiError> {
    let Query(Params { probe }) = Query::try_from_uri(&uri)
        .map_err(|error| ApiError::invalid(format!("{error}; use probe=true or probe=false")))?;
    Ok(Json(diagnose(&edge, probe.unwrap_or(true)).await))
}

/// `GET /admin/findings`
pub(crate) async fn findings(State(edge): State<HttpEdge>) -> Result<Json<Value>, ApiError> {
    let node = &edge.node;
    let mut nodes: Vec<Diagnosis> = vec![convert(diagnose(&edge, false).await)?];
    let mut unanswered = Vec::new();
    for (member, answer) in ask_peers(node, "/admin/diagnosis?probe=false").await {
        match answer {
            Ok(diagnosis) => nodes.push(diagnosis),
            Err(reason) => unanswered.push((member.to_string(), reason)),
        }
    }

    let members = node.members();
    let members = members
        .iter()
        .map(|member| node.membership.describe(member));
    let members: Vec<Member> = convert(json!(Vec::from_iter(members)))?;
    // A member may have died meanwhile.
    unanswered.retain(|(name, _)| {
        let is_dead = |member: &Member| member.node_id == *name && member.status == "unhealthy";
        !members.iter().any(is_dead)
    });

    let now = node.clock.wall();
    let findings = examine(&members, &nodes, &unanswered, now.0);
    Ok(Json(
        json!({"findings": findings, "timestamp": rfc3339(now)}),
    ))
}

/// Reads a response of this node as a client would.
fn convert<T: DeserializeOwned>(response: Value) -> Result<T, ApiError> {
    serde_json::from_value(response).map_err(|error| ApiError::cache_error(error.to_string()))
}

async fn diagnose(edge: &HttpEdge, probes: bool) -> Value {
    let node = &edge.node;
    let members = node.members();
    let faults = if probes {
        node.membership.path_faults().await
    } else {
        node.membership.known_path_faults()
    };

    let offsets = members.peers().map(|member| {
        (
            &member.node_id,
            node.membership.clock_offset_ms(&member.node_id),
        )
    });
    let clocks: BTreeMap<_, _> = offsets
        .filter_map(|(member, offset)| Some((member, offset?)))
        .collect();

    let secrets = edge
        .link
        .keyring
        .as_ref()
        .map(|keyring| keyring.borrow().clone());
    let secrets: Vec<_> = secrets
        .iter()
        .flat_map(|keyring| keyring.ids())
        .map(|id| id.to_string())
        .collect();

    let memory = AvailableMemory::read();
    let slowest = edge
        .slow_commands()
        .into_iter()
        .max_by_key(|slow| slow.elapsed);

    let store = node.store();
    let percent = |bytes| 100 * bytes / store.limit_bytes();
    let mut tag = None;
    if probes && let Ok(_scanning) = edge.tenants.operators.begin_scan().await {
        tag = block_in_place(|| store.largest_tag(node.clock.uptime_ms()));
    }

    json!({
        "node_id": node.id(),
        "version": env!("CARGO_PKG_VERSION"),
        "joining": node.lifecycle().why_not_admitted(),
        "alone": node.lifecycle().why_alone(),
        "incompatible": node.lifecycle().why_incompatible(),
        "quorum": node.lifecycle().quorum().configured,
        "no_quorum": node.lifecycle().check_quorum().err().map(|error| error.to_string()),
        "losses": node.losses.recent(),
        "lost_percent": node.losses.lost_percent(),
        "awaited": node.replicas.views().watch().borrow().awaited,
        "lifeline_error": node.lifelines.why_unusable(),
        "restore": node.restart.report(),
        "kept_files": node.restart.kept_files(),
        "ring_members": node.ring().members().len(),
        "ring": node.ring().fingerprint(),
        "zones": node.ring().zone_count(),
        "single_zone_slots": node.ring().single_zone_slot_count(),
        "copies": node.copies(),
        "open_to": edge.open_to(),
        "max_value_size": edge.value_bytes_max,
        "certificate_expiry_ms": edge.certificate_expiry(),
        "secrets": secrets,
        "clock_offsets_ms": clocks,
        "faults": faults.iter().map(|fault| json!({
            "node_id": fault.node_id, "address": fault.address, "reason": fault.reason,
        })).collect::<Vec<_>>(),
        "open_files": {"wanted": edge.limits.open_files(), "max": open_files_max()},
        "memory": {"wanted": edge.process_bytes_max, "max": memory.bytes},
        "used_percent": percent(store.bytes()),
        "largest_tag": tag.map(|(tag, usage)| (KeyText(&tag).to_string(), percent(usage.bytes))),
        "excluded": node.membership.health().excluded(),
        "not_ready": node.why_not_ready(),
        "reload_error": *edge.reload_error.lock(),
        "problems": edge.problems.lock().recent(node.clock.uptime_ms()),
        "slowest_command": slowest.map(|slow| (slow.command, slow.elapsed.as_micros() as u64)),
        "repair_waiting_slots": node.readings().repair_waiting_slots,
        "repair_stopped_slots": node.replicas.stopped_slots(),
        "blocking_pops": node.metrics.blocking_pops.get(),
        "eviction_policy": node.config.store.policy.to_string(),
        "has_data_dir": node.restart.will_save(),
        "timestamp": rfc3339(node.clock.wall()),
    })
}
