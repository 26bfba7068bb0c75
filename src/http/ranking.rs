//! `GET /admin/hot-keys` and `GET /admin/largest-keys`: the keys with the most requests, and those with the longest values, of this
//! node or of the whole cluster.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Query, State};
use futures_util::future::join_all;
use hyper::Uri;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::ApiError;
use super::state::HttpEdge;
use crate::edge::HotKeys;
use crate::node::{Node, rfc3339};

const KEYS: usize = 20;
const KEYS_MAX: usize = 100;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wish {
    limit: Option<usize>,
    /// Whether the keys of all members are ranked together.
    #[serde(default)]
    cluster: bool,
    /// The member to ask, which is this node by now.
    #[serde(rename = "node")]
    _node: Option<String>,
}

/// A key in a ranking.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Ranked {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<String>,
    /// Requests for each second; only of hot keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    rate: Option<f64>,
    bytes: usize,
    /// The node that got the most requests for it, or that has it.
    node_id: String,
}

impl Ranked {
    fn new(key: &[u8], bytes: usize, node: &Node) -> Ranked {
        let (key, encoding) = super::json::key_text(key);
        let (key, key_encoding) = (key.into(), encoding.map(String::from));
        Ranked { key, key_encoding, rate: None, bytes, node_id: node.id().to_string() }
    }
}

/// What another member says.
#[derive(Deserialize)]
struct Ranking {
    keys: Vec<Ranked>,
}

/// `GET /admin/hot-keys`
pub(super) async fn hot(State(edge): State<HttpEdge>, uri: Uri) -> Result<Json<Value>, ApiError> {
    let wish = wish(&uri)?;
    let own = edge.hot_keys(KEYS_MAX).into_iter().map(|one| Ranked {
        rate: Some((one.rate * 100.0).round() / 100.0),
        ..Ranked::new(&one.key, one.value_bytes as usize, &edge.node)
    });
    let keys = rank(&edge.node, uri.path(), &wish, own.collect(), |key| key.rate.unwrap_or_default()).await;
    let window = HotKeys::WINDOW_MS as f64 / 1000.0;
    Ok(Json(json!({"keys": keys, "window_s": window, "timestamp": rfc3339(edge.node.wall())})))
}

/// `GET /admin/largest-keys`: goes through the whole store.
pub(super) async fn largest(State(edge): State<HttpEdge>, uri: Uri) -> Result<Json<Value>, ApiError> {
    let wish = wish(&uri)?;
    let _under_way = edge.begin()?;
    let own = edge
        .node
        .largest_keys(KEYS_MAX)
        .into_iter()
        .map(|(key, bytes)| Ranked::new(key.as_bytes(), bytes, &edge.node));
    let keys = rank(&edge.node, uri.path(), &wish, own.collect(), |key| key.bytes as f64).await;
    Ok(Json(json!({"keys": keys, "timestamp": rfc3339(edge.node.wall())})))
}

fn wish(uri: &Uri) -> Result<Wish, ApiError> {
    let Query(wish) = Query::<Wish>::try_from_uri(uri).map_err(|error| {
        ApiError::invalid(format!("{error}; limit=NUMBER and cluster=true are known here"))
    })?;
    match wish.limit {
        Some(limit) if !(1..=KEYS_MAX).contains(&limit) => {
            Err(ApiError::invalid(format!("limit is {limit}; it must be from 1 to {KEYS_MAX}")))
        }
        _ => Ok(wish),
    }
}

/// The first keys by their size or rate. The rates of a key at several nodes are added. A member that does not answer is left out.
async fn rank(node: &Node, path: &str, wish: &Wish, own: Vec<Ranked>, by: fn(&Ranked) -> f64) -> Vec<Ranked> {
    let mut pages = vec![own];
    if wish.cluster {
        let members = node.members();
        let target = format!("{path}?limit={KEYS_MAX}");
        let asking = members.peers().map(async |member| {
            let (_, body) = node.page(&member.node_id, &target).await.ok()?;
            serde_json::from_slice::<Ranking>(&body).ok().map(|page| page.keys)
        });
        pages.extend(join_all(asking).await.into_iter().flatten());
    }
    let mut keys: BTreeMap<(String, bool), (Ranked, f64)> = BTreeMap::new();
    for one in pages.into_iter().flatten() {
        let (most, name) = (by(&one), (one.key.clone(), one.key_encoding.is_some()));
        match keys.get_mut(&name) {
            None => drop(keys.insert(name, (one, most))),
            Some((known, known_most)) => {
                let rate = known.rate.zip(one.rate).map(|(one, other)| one + other);
                if most > *known_most {
                    (*known, *known_most) = (one, most);
                }
                known.rate = rate;
            }
        }
    }
    let mut keys: Vec<Ranked> = keys.into_values().map(|(key, _)| key).collect();
    keys.sort_by(|one, other| by(other).total_cmp(&by(one)));
    keys.truncate(wish.limit.unwrap_or(KEYS));
    keys
}
