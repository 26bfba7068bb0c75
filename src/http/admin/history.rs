//! `GET /admin/history`: the traffic and the events of the last ten minutes.

use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use hyper::Uri;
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
    /// The events that the node has seen which has run longest. One that has restarted does not know
    /// of its own death.
    events: Value,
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
    let mut others = Vec::new();
    if params.cluster {
        let answers = ask_peers::<Report>(node, &format!("{}?seconds={seconds}", uri.path())).await;
        others.extend(answers.into_iter().filter_map(|(_, report)| report.ok()));
    }

    let now = node.clock.uptime_ms();
    let since = UnixMs(node.clock.wall().0.saturating_sub(seconds * 1000));
    let mut report = Report {
        nodes: vec![Samples {
            node_id: node.id().clone(),
            uptime_ms: now.0,
            samples: edge.history.recent(Duration::from_secs(seconds), now),
        }],
        latency_bounds_us: LATENCY_BOUNDS_US.into(),
        events: json!(node.membership.events_since(since)),
    };
    for other in others {
        if other.uptime_ms() > report.uptime_ms() {
            report.events = other.events;
        }
        report.nodes.extend(other.nodes);
    }
    Ok(Json(report))
}

impl Report {
    fn uptime_ms(&self) -> Option<u64> {
        self.nodes.iter().map(|node| node.uptime_ms).max()
    }
}
