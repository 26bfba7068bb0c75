//! `GET /admin/hot-keys` and `GET /admin/largest-keys`: the most requested keys and the keys with the largest
//! values, for this node or the whole cluster.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Query, State};
use futures_util::future::join_all;
use hyper::Uri;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::edge::HotKeys;
use crate::http::shared::error::ApiError;
use crate::http::shared::request::key_text;
use crate::http::shared::state::HttpEdge;
use crate::node::{Node, rfc3339};

const DEFAULT_LIMIT: usize = 20;
const KEYS_MAX: usize = 100;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Params {
    limit: Option<usize>,
    /// Whether to rank keys across all members.
    #[serde(default)]
    cluster: bool,
    /// Accepted but unused. The proxy has already handled `node=` by the time this handler runs.
    #[serde(rename = "node")]
    _node: Option<String>,
}

/// One entry in the list of hottest or largest keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Ranked {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<String>,
    /// Requests per second. Set only for hot keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    rate: Option<f64>,
    bytes: usize,
    /// For hot keys, the node that received the most requests for the key. For largest keys, a node that
    /// stores the key.
    node_id: String,
}

impl Ranked {
    fn new(key: &[u8], bytes: usize, node: &Node) -> Ranked {
        let (key, encoding) = key_text(key);
        let (key, key_encoding) = (key.into(), encoding.map(String::from));
        Ranked { key, key_encoding, rate: None, bytes, node_id: node.id().to_string() }
    }
}

/// Another member's list of its hottest or largest keys.
#[derive(Deserialize)]
struct Ranking {
    keys: Vec<Ranked>,
}

/// `GET /admin/hot-keys`
pub(crate) async fn hot(State(edge): State<HttpEdge>, uri: Uri) -> Result<Json<Value>, ApiError> {
    let params = parse_params(&uri)?;
    let local = edge.hot_keys(KEYS_MAX).into_iter().map(|hot_key| Ranked {
        rate: Some((hot_key.rate * 100.0).round() / 100.0),
        ..Ranked::new(&hot_key.key, hot_key.value_bytes as usize, &edge.node)
    });
    let keys =
        rank(&edge.node, uri.path(), &params, local.collect(), |key| key.rate.unwrap_or_default()).await;
    let window = HotKeys::WINDOW_MS as f64 / 1000.0;
    Ok(Json(json!({"keys": keys, "window_s": window, "timestamp": rfc3339(edge.node.clock.wall())})))
}

/// `GET /admin/largest-keys`: scans the entire store.
pub(crate) async fn largest(State(edge): State<HttpEdge>, uri: Uri) -> Result<Json<Value>, ApiError> {
    let params = parse_params(&uri)?;
    let scanning = edge.tenants.operators.begin_scan().await?;
    let local = edge
        .node
        .largest_keys(KEYS_MAX)
        .into_iter()
        .map(|(key, bytes)| Ranked::new(key.as_bytes(), bytes, &edge.node));
    // Do not hold the lock while asking the other members, which may be waiting for this node in turn.
    drop(scanning);
    let keys = rank(&edge.node, uri.path(), &params, local.collect(), |key| key.bytes as f64).await;
    Ok(Json(json!({"keys": keys, "timestamp": rfc3339(edge.node.clock.wall())})))
}

fn parse_params(uri: &Uri) -> Result<Params, ApiError> {
    let Query(params) = Query::<Params>::try_from_uri(uri).map_err(|error| {
        ApiError::invalid(format!("{error}; supported parameters: limit=NUMBER, cluster=true"))
    })?;
    match params.limit {
        Some(limit) if !(1..=KEYS_MAX).contains(&limit) => {
            Err(ApiError::invalid(format!("invalid limit {limit}: must be between 1 and {KEYS_MAX}")))
        }
        _ => Ok(params),
    }
}

/// Returns the top keys by size or request rate. A cluster-wide ranking adds up the rates that the members
/// report for each key. Members that do not respond are skipped.
async fn rank(
    node: &Node,
    path: &str,
    params: &Params,
    local: Vec<Ranked>,
    by: fn(&Ranked) -> f64,
) -> Vec<Ranked> {
    let mut rankings = vec![local];
    if params.cluster {
        let members = node.members();
        let target = format!("{path}?limit={KEYS_MAX}");
        let requests = members.peers().map(async |member| {
            let (_, body) = node.admin_request(&member.node_id, &target).await.ok()?;
            serde_json::from_slice::<Ranking>(&body).ok().map(|ranking| ranking.keys)
        });
        rankings.extend(join_all(requests).await.into_iter().flatten());
    }
    let mut keys: BTreeMap<(String, bool), (Ranked, f64)> = BTreeMap::new();
    for entry in rankings.into_iter().flatten() {
        let (score, name) = (by(&entry), (entry.key.clone(), entry.key_encoding.is_some()));
        match keys.get_mut(&name) {
            None => drop(keys.insert(name, (entry, score))),
            Some((existing, best_score)) => {
                let rate = existing.rate.zip(entry.rate).map(|(a, b)| a + b);
                if score > *best_score {
                    (*existing, *best_score) = (entry, score);
                }
                existing.rate = rate;
            }
        }
    }
    let mut keys: Vec<Ranked> = keys.into_values().map(|(key, _)| key).collect();
    keys.sort_by(|a, b| by(b).total_cmp(&by(a)));
    keys.truncate(params.limit.unwrap_or(DEFAULT_LIMIT));
    keys
}
