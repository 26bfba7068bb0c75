//! `GET /admin/diagnosis`: returns this node's diagnostic state. `shoal doctor` compares the
//! responses of all nodes.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use serde_json::{Value, json};

use crate::http::shared::state::HttpEdge;
use crate::membership::rfc3339;
use crate::runtime::{AvailableMemory, block_in_place, open_files_max};
use crate::types::KeyText;

pub(crate) async fn serve(State(edge): State<HttpEdge>) -> Json<Value> {
    let node = &edge.node;
    let (members, faults) = (node.members(), node.membership.path_faults().await);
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
    let percent = |bytes| 100 * bytes / store.bytes_max();
    let scanning = edge.tenants.operators.begin_scan().await.ok();
    let tag =
        scanning.and_then(|_scanning| block_in_place(|| store.largest_tag(node.clock.uptime_ms())));

    Json(json!({
        "node_id": node.id(),
        "version": env!("CARGO_PKG_VERSION"),
        "joining": node.lifecycle().why_not_admitted(),
        "alone": node.lifecycle().why_alone(),
        "incompatible": node.lifecycle().why_incompatible(),
        "quorum": node.lifecycle().quorum().configured,
        "no_quorum": node.lifecycle().check_quorum().err().map(|error| error.to_string()),
        "losses": node.losses.recent(),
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
        "timestamp": rfc3339(node.clock.wall()),
    }))
}
