//! `GET /admin/history`: the traffic and the events of the last ten minutes.

use std::cmp::Reverse;
use std::mem::take;
use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use hyper::Uri;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::proxy::ask_peers;
use crate::edge::{History, Sample};
use crate::http::shared::error::ApiError;
use crate::http::shared::state::HttpEdge;
use crate::telemetry::LATENCY_BOUNDS_US;
use crate::types::{NodeId, UnixMs};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Params {
    /// How far to go back.
    seconds: Option<u64>,
    #[serde(default)]
    cluster: bool,
    /// Accepted but unused. The proxy has already handled `node=`.
    #[serde(rename = "node")]
    _node: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    nodes: Vec<Samples>,
    latency_bounds_us: Vec<u64>,
    /// Oldest first.
    events: Vec<Value>,
}

#[derive(Serialize, Deserialize)]
struct Samples {
    node_id: NodeId,
    uptime_ms: u64,
    samples: Vec<Sample>,
}

pub(crate) async fn serve(
    State(edge): State<HttpEdge>,
    uri: Uri,
) -> Result<Json<Report>, ApiError> {
    let seconds_max = History::RETENTION.as_secs();
    let invalid = |reason: &dyn std::fmt::Display| {
        ApiError::invalid(format!(
            "{reason}; supported parameters: seconds=1 to {seconds_max}, cluster=true"
        ))
    };
    let Query(params) = Query::<Params>::try_from_uri(&uri).map_err(|error| invalid(&error))?;
    let seconds = params.seconds.unwrap_or(seconds_max);
    if !(1..=seconds_max).contains(&seconds) {
        return Err(invalid(&format!("invalid seconds {seconds}")));
    }

    let node = &edge.node;
    let mut reports = Vec::new();
    if params.cluster {
        let answers = ask_peers::<Report>(node, &format!("{}?seconds={seconds}", uri.path())).await;
        reports.extend(answers.into_iter().filter_map(|(_, report)| report.ok()));
    }

    let now = node.clock.uptime_ms();
    let since = UnixMs(node.clock.wall().0.saturating_sub(seconds * 1000));
    let events = node.membership.events_since(since);
    reports.push(Report {
        nodes: vec![Samples {
            node_id: node.id().clone(),
            uptime_ms: now.0,
            samples: edge.history.recent(Duration::from_secs(seconds), now),
        }],
        latency_bounds_us: LATENCY_BOUNDS_US.into(),
        events: events.iter().map(|event| json!(event)).collect(),
    });
    Ok(Json(merge(reports)))
}

/// Merges the reports of single nodes, the one that has run longest first. The events are those that
/// it has seen. It does not know when it was taken for dead, so the next one adds that.
fn merge(mut reports: Vec<Report>) -> Report {
    reports.sort_by_key(|report| Reverse(report.nodes.first().map(|node| node.uptime_ms)));
    let nodes = Vec::from_iter(
        reports
            .iter_mut()
            .flat_map(|report| take(&mut report.nodes)),
    );

    let mut logs = reports.into_iter().map(|report| report.events);
    let mut events = logs.next().unwrap_or_default();
    let is_about_first = |event: &Value| {
        let is_status = event.get("status").is_some();
        is_status && event["node_id"] == nodes[0].node_id.as_str()
    };
    events.extend(logs.next().into_iter().flatten().filter(is_about_first));
    events.sort_by_key(|event| event["time"].as_str()?.parse::<Timestamp>().ok());

    Report {
        nodes,
        latency_bounds_us: LATENCY_BOUNDS_US.into(),
        events,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_of_the_oldest_node_is_reported_by_the_next() {
        let down = |name: &str, second: u32| json!({"event": "member_down", "node_id": name, "status": "unhealthy", "time": format!("2027-01-01T00:00:0{second}Z")});
        let report = |name: &str, uptime_ms: u64, events: Value| {
            let node = json!({"node_id": name, "uptime_ms": uptime_ms, "samples": []});
            let report = json!({"nodes": [node], "latency_bounds_us": [], "events": events});
            serde_json::from_value(report).unwrap()
        };
        let merged = merge(vec![
            report("b", 8, json!([down("a", 1), down("c", 3)])),
            report("a", 9, json!([down("c", 2)])),
        ]);
        assert_eq!(merged.events, [down("a", 1), down("c", 2)]);
    }
}
