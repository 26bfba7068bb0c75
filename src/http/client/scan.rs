//! `GET /api/v1/keys`: lists the keys in the cluster, with pagination.

use axum::body::Body;
use axum::extract::{Extension, Query, State};
use bytes::Bytes;
use hyper::{Response, StatusCode, Uri};
use serde::Deserialize;
use serde_json::json;

use crate::edge::Principal;
use crate::http::shared::error::ApiError;
use crate::http::shared::request::key_text;
use crate::http::shared::response;
use crate::http::shared::state::HttpEdge;
use crate::node::NodeError;
use crate::runtime::block_in_place;
use crate::security::Right;
use crate::types::{Filter, Listing, Position, Scope};

/// The default page size.
const DEFAULT_LIMIT: usize = 1000;
const KEYS_MAX: usize = 50_000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Scan {
    #[serde(default)]
    prefix: String,
    /// The cursor returned with the previous page.
    #[serde(default)]
    cursor: u64,
    limit: Option<usize>,
}

pub(crate) async fn serve(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
    uri: Uri,
) -> Result<Response<Body>, ApiError> {
    let Query(Scan {
        prefix,
        cursor,
        limit,
    }) = Query::try_from_uri(&uri).map_err(|error| {
        ApiError::invalid(format!(
            "{error}; supported parameters: prefix=TEXT, cursor=CURSOR, limit=NUMBER"
        ))
    })?;
    // As with `SCAN`, an API key with prefixes lists its own keys. Only a prefix that has none of
    // them is an error.
    let filter = Filter {
        scopes: principal.scopes(Right::Read, Scope::new(prefix.as_bytes()))?,
        ..Scope::default().into()
    };
    if filter.scopes.is_empty() {
        principal.check_prefix(Right::Read, prefix.as_bytes())?;
    }

    let first = Position::new(cursor).ok_or_else(|| {
        ApiError::invalid(format!(
            "invalid cursor {cursor}: use the cursor returned with the previous page"
        ))
    })?;
    let limit = limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=KEYS_MAX).contains(&limit) {
        return Err(ApiError::invalid(format!(
            "invalid limit {limit}: must be between 1 and {KEYS_MAX}"
        )));
    }

    let tenant = edge.tenants.of(&principal);
    let _scanning = tenant.begin_scan().await?;
    // Reserve memory for two full pages of keys: one for the members' responses, one for the merged
    // result.
    let held = tenant
        .responses
        .reserve(2 * Listing::BYTES_MAX)
        .await
        .map_err(NodeError::from)?;

    let page = edge.node.keyspace.scan(&filter, first, limit).await?;

    let body = block_in_place(|| {
        // Clients expect `keys` to be a list of strings, so non-UTF-8 keys go in a separate list.
        let (texts, binary_keys): (Vec<_>, Vec<_>) = page
            .keys()
            .map(key_text)
            .partition(|(_, encoding)| encoding.is_none());
        let mut body = json!({
            "keys": texts.iter().map(|(key, _)| key).collect::<Vec<_>>(),
            "cursor": page.end(),
            "node_id": edge.node.id(),
        });
        if !binary_keys.is_empty() {
            let to_json = |(key, encoding)| json!({"key": key, "key_encoding": encoding});
            body["binary_keys"] = binary_keys.into_iter().map(to_json).collect();
        }
        Bytes::from(body.to_string())
    });

    let held = held.shrink_to(body.len());
    Ok(response::json(StatusCode::OK, held.attach_to(body)).map(Body::from))
}
