//! `GET /api/v1/keys`: the keys of the cluster, page by page.

use axum::body::Body;
use axum::extract::{Extension, Query, State};
use bytes::Bytes;
use hyper::{Response, StatusCode, Uri};
use serde::Deserialize;
use serde_json::json;

use super::error::ApiError;
use super::json::key_text;
use super::reply;
use super::state::HttpEdge;
use crate::edge::Principal;
use crate::model::{Listing, Position, Scope};
use crate::node::NodeError;
use crate::runtime::busy;
use crate::security::Right;

/// How many keys a page has at most, if the client does not say.
const KEYS: usize = 1000;
const KEYS_MAX: usize = 50_000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Scan {
    #[serde(default)]
    prefix: String,
    /// Where the page begins: the cursor in the page before.
    #[serde(default)]
    cursor: u64,
    limit: Option<usize>,
}

pub(super) async fn serve(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
    uri: Uri,
) -> Result<Response<Body>, ApiError> {
    let Query(Scan { prefix, cursor, limit }) = Query::try_from_uri(&uri).map_err(|error| {
        ApiError::invalid(format!("{error}; prefix=TEXT, cursor=CURSOR and limit=NUMBER are known here"))
    })?;
    principal.check_prefix(Right::Read, prefix.as_bytes())?;
    let first = Position::new(cursor)
        .ok_or_else(|| ApiError::invalid(format!("cursor is {cursor}, which no page has given")))?;
    let limit = limit.unwrap_or(KEYS);
    if !(1..=KEYS_MAX).contains(&limit) {
        return Err(ApiError::invalid(format!("limit is {limit}; it must be from 1 to {KEYS_MAX}")));
    }
    let _under_way = edge.begin()?;
    // Each member may fill a page of its own, until they are put together.
    let held = edge.account.answers.hold(2 * Listing::BYTES_MAX).await.map_err(NodeError::from)?;
    let page = edge.node.scan(&Scope::new(prefix.as_bytes()).into(), first, limit).await?;
    let body = busy(|| {
        // Clients take `keys` for a list of strings, so keys that are not UTF-8 have a list of their own.
        let (texts, others): (Vec<_>, Vec<_>) =
            page.keys().map(key_text).partition(|(_, encoding)| encoding.is_none());
        let mut body = json!({
            "keys": texts.iter().map(|(key, _)| key).collect::<Vec<_>>(),
            "cursor": page.end(),
            "node_id": edge.node.id(),
        });
        if !others.is_empty() {
            let other = |(key, encoding)| json!({"key": key, "key_encoding": encoding});
            body["binary_keys"] = others.into_iter().map(other).collect();
        }
        Bytes::from(body.to_string())
    });
    let held = held.shrunk_to(body.len());
    Ok(reply::json(StatusCode::OK, held.counting(body)).map(Body::from))
}
