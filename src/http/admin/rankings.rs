//! The hottest and the largest keys, the largest prefixes, the slowest commands and the busiest
//! clients, for this node or the whole cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use futures_util::future::join_all;
use hyper::Uri;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::proxy::ask_peers;
use crate::client::{PrefixUsage, SlowCommand};
use crate::edge::{Client, HotKeys};
use crate::http::shared::error::ApiError;
use crate::http::shared::request::{json_key, key_text};
use crate::http::shared::state::HttpEdge;
use crate::membership::rfc3339;
use crate::node::Node;
use crate::runtime::block_in_place;
use crate::store::KeyGroup;
use crate::telemetry::Protocol;
use crate::types::{KeyText, UptimeMs};

const DEFAULT_LIMIT: usize = 20;
const KEYS_MAX: usize = 100;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Params {
    limit: Option<usize>,
    /// The prefix to break down.
    prefix: Option<String>,
    /// Whether to rank keys across all members.
    #[serde(default)]
    cluster: bool,
    /// Set by a member that merges the rankings of all.
    #[serde(default)]
    partial: bool,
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
    /// The memory of one replica. 0 for a hot key that does not exist.
    bytes: usize,
    /// For hot keys, the node that received the most requests for the key. For largest keys, a node
    /// that stores the key.
    node_id: String,
}

impl Ranked {
    fn new(key: &[u8], bytes: usize, node: &Node) -> Ranked {
        let (key, encoding) = key_text(key);
        let (key, key_encoding) = (key.into(), encoding.map(String::from));
        Ranked {
            key,
            key_encoding,
            rate: None,
            bytes,
            node_id: node.id().to_string(),
        }
    }
}

/// The open connections of one application on one host.
#[derive(Serialize, Deserialize)]
struct ClientGroup {
    #[serde(flatten)]
    identity: ClientIdentity,
    connections: usize,
    /// How many of the connections wait for a key.
    blocked: usize,
    /// How many have turned on client tracking.
    tracking: usize,
    commands: usize,
    last_command: String,
    idle_ms: u64,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct ClientIdentity {
    host: IpAddr,
    protocol: String,
    api_key: Option<String>,
    name: String,
    library: String,
}

impl ClientGroup {
    /// Returns `None` for a connection that has sent no command, such as a health check.
    fn of(client: &Client, protocol: Protocol, now: UptimeMs) -> Option<ClientGroup> {
        let state = client.state.lock();
        Some(ClientGroup {
            last_command: state.activity.last_command?.into(),
            identity: ClientIdentity {
                host: client.caller.address.ip().to_canonical(),
                protocol: protocol.as_str().into(),
                api_key: state.user.as_deref().map(String::from),
                name: state.name.clone(),
                library: state.library.clone(),
            },
            connections: 1,
            blocked: client.caller.is_blocked().into(),
            tracking: state.activity.tracking.is_some().into(),
            commands: state.activity.commands,
            idle_ms: now.since(state.activity.at),
        })
    }

    fn add(&mut self, other: ClientGroup) {
        self.connections += other.connections;
        self.blocked += other.blocked;
        self.tracking += other.tracking;
        self.commands += other.commands;
        if other.idle_ms < self.idle_ms {
            self.idle_ms = other.idle_ms;
            self.last_command = other.last_command;
        }
    }
}

/// `GET /admin/hot-keys`
pub(crate) async fn hot(State(edge): State<HttpEdge>, uri: Uri) -> Result<Json<Value>, ApiError> {
    let params = parse_params(&uri, false)?;
    let local = edge.hot_keys(KEYS_MAX).into_iter().map(|hot_key| Ranked {
        rate: Some((hot_key.rate * 100.0).round() / 100.0),
        ..Ranked::new(&hot_key.key, 0, &edge.node)
    });
    let mut keys = rank(&edge.node, uri.path(), &params, local.collect(), |key| {
        key.rate.unwrap_or_default()
    })
    .await;

    // Only a key's owners know its size.
    let measure = async |ranked: &mut Ranked| {
        if let Ok(key) = json_key(&ranked.key, ranked.key_encoding.as_deref()) {
            let usage = edge.node.locate(&key).await.usage();
            ranked.bytes = usage.map_or(0, |usage| usage.bytes);
        }
    };
    if !params.partial {
        join_all(keys.iter_mut().map(measure)).await;
    }

    let window = HotKeys::WINDOW_MS as f64 / 1000.0;
    Ok(Json(
        json!({"keys": keys, "window_s": window, "timestamp": rfc3339(edge.node.clock.wall())}),
    ))
}

/// `GET /admin/largest-keys`: scans the entire store.
pub(crate) async fn largest(
    State(edge): State<HttpEdge>,
    uri: Uri,
) -> Result<Json<Value>, ApiError> {
    let params = parse_params(&uri, false)?;
    let scanning = edge.tenants.operators.begin_scan().await?;
    let local = edge
        .node
        .largest_keys(KEYS_MAX)
        .into_iter()
        .map(|(key, bytes)| Ranked::new(key.as_bytes(), bytes, &edge.node));
    // Do not hold the lock while asking the other members, which may be waiting for this node in
    // turn.
    drop(scanning);
    let keys = rank(&edge.node, uri.path(), &params, local.collect(), |key| {
        key.bytes as f64
    })
    .await;
    Ok(Json(
        json!({"keys": keys, "timestamp": rfc3339(edge.node.clock.wall())}),
    ))
}

/// `GET /admin/largest-prefixes`: samples the store.
pub(crate) async fn prefixes(
    State(edge): State<HttpEdge>,
    uri: Uri,
) -> Result<Json<Value>, ApiError> {
    let params = parse_params(&uri, true)?;
    let node = &edge.node;
    let parent = params.prefix.as_deref().unwrap_or_default().as_bytes();

    let scanning = edge.tenants.operators.begin_scan().await?;
    let local = block_in_place(|| node.store().usage_by_prefix(parent, node.clock.uptime_ms()));
    drop(scanning);

    let local = local.into_iter().map(|(group, usage)| {
        let (KeyGroup::Prefix(name) | KeyGroup::Key(name)) = &group;
        PrefixUsage {
            prefix: KeyText(name).to_string(),
            is_key: matches!(group, KeyGroup::Key(_)),
            bytes: usage.bytes as u64,
            entries: usage.entries.round() as u64,
        }
    });
    let mut prefixes =
        Vec::from_iter(local.chain(from_peers(node, uri.path(), &params, "prefixes").await));
    prefixes.sort_by(|left, right| (left.is_key, &left.prefix).cmp(&(right.is_key, &right.prefix)));

    let total = |same: &[PrefixUsage]| PrefixUsage {
        bytes: same.iter().map(|usage| usage.bytes).sum(),
        entries: same.iter().map(|usage| usage.entries).sum(),
        ..same[0].clone()
    };
    let mut totals = Vec::from_iter(
        prefixes
            .chunk_by(|left, right| (left.is_key, &left.prefix) == (right.is_key, &right.prefix))
            .map(total),
    );
    totals.sort_by_key(|usage| Reverse(usage.bytes));
    totals.truncate(params.limit.unwrap_or(DEFAULT_LIMIT));

    Ok(Json(
        json!({"prefixes": totals, "timestamp": rfc3339(node.clock.wall())}),
    ))
}

/// `GET /admin/slow-commands`
pub(crate) async fn slow(State(edge): State<HttpEdge>, uri: Uri) -> Result<Json<Value>, ApiError> {
    let params = parse_params(&uri, false)?;
    let local = edge.slow_commands().into_iter().map(|entry| SlowCommand {
        node_id: edge.node.id().to_string(),
        time: rfc3339(entry.at),
        duration_us: entry.elapsed.as_micros() as u64,
        protocol: entry.protocol.as_str().into(),
        command: entry.command.into(),
        calls: entry.calls,
        key: KeyText(&entry.key).to_string(),
        subject: KeyText(&entry.subject).to_string(),
        client: entry.address.to_string(),
        client_name: entry.client_name,
        api_key: entry.api_key.as_deref().map(String::from),
    });
    let mut commands =
        Vec::from_iter(local.chain(from_peers(&edge.node, uri.path(), &params, "commands").await));
    commands.sort_by_key(|command| Reverse(command.duration_us));
    commands.truncate(params.limit.unwrap_or(DEFAULT_LIMIT));
    Ok(Json(
        json!({"commands": commands, "timestamp": rfc3339(edge.node.clock.wall())}),
    ))
}

/// `GET /admin/clients`
pub(crate) async fn clients(
    State(edge): State<HttpEdge>,
    uri: Uri,
) -> Result<Json<Value>, ApiError> {
    let params = parse_params(&uri, false)?;
    let node = &edge.node;
    let mut all = from_peers(node, uri.path(), &params, "clients").await;
    let now = node.clock.uptime_ms();
    for (protocol, clients) in [
        (Protocol::Redis, &edge.redis_clients),
        (Protocol::Http, &edge.http_clients),
    ] {
        let describe = |client: Arc<Client>| ClientGroup::of(&client, protocol, now);
        all.extend(clients.all().into_iter().filter_map(describe));
    }

    let mut groups = BTreeMap::<_, ClientGroup>::new();
    for group in all {
        match groups.entry(group.identity.clone()) {
            Entry::Occupied(same) => same.into_mut().add(group),
            Entry::Vacant(new) => _ = new.insert(group),
        }
    }
    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(|group| Reverse(group.commands));
    groups.truncate(params.limit.unwrap_or(DEFAULT_LIMIT));
    Ok(Json(
        json!({"clients": groups, "timestamp": rfc3339(node.clock.wall())}),
    ))
}

/// With `cluster=true`, returns the items in `field` of the other members' rankings. Skips members
/// that do not respond.
async fn from_peers<T: DeserializeOwned>(
    node: &Node,
    path: &str,
    params: &Params,
    field: &str,
) -> Vec<T> {
    let prefix = params
        .prefix
        .as_ref()
        .map(|text| format!("&prefix={}", utf8_percent_encode(text, NON_ALPHANUMERIC)));
    let target = format!(
        "{path}?partial=true&limit={KEYS_MAX}{}",
        prefix.unwrap_or_default()
    );

    let mut items = Vec::new();
    if params.cluster {
        for (_, ranking) in ask_peers::<Value>(node, &target).await {
            let parsed = ranking.map(|ranking| Vec::<T>::deserialize(&ranking[field]));
            items.extend(parsed.into_iter().flatten().flatten());
        }
    }
    items
}

fn parse_params(uri: &Uri, takes_prefix: bool) -> Result<Params, ApiError> {
    let invalid = |reason: &dyn std::fmt::Display| {
        let prefix = if takes_prefix { ", prefix=TEXT" } else { "" };
        ApiError::invalid(format!(
            "{reason}; supported parameters: limit=NUMBER, cluster=true{prefix}"
        ))
    };
    let Query(params) = Query::<Params>::try_from_uri(uri).map_err(|error| invalid(&error))?;
    if params.prefix.is_some() && !takes_prefix {
        return Err(invalid(&"unknown field `prefix`"));
    }
    match params.limit {
        Some(limit) if !(1..=KEYS_MAX).contains(&limit) => Err(ApiError::invalid(format!(
            "invalid limit {limit}: must be between 1 and {KEYS_MAX}"
        ))),
        _ => Ok(params),
    }
}

/// Returns the top keys by size or request rate. A cluster-wide ranking adds up the rates that the
/// members report for each key. Members that do not respond are skipped.
async fn rank(
    node: &Node,
    path: &str,
    params: &Params,
    local: Vec<Ranked>,
    by: fn(&Ranked) -> f64,
) -> Vec<Ranked> {
    let others = from_peers(node, path, params, "keys").await;

    let mut keys: BTreeMap<(String, bool), (Ranked, f64)> = BTreeMap::new();
    for entry in local.into_iter().chain(others) {
        let (score, name) = (
            by(&entry),
            (entry.key.clone(), entry.key_encoding.is_some()),
        );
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
