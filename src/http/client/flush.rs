//! `POST /api/v1/flush`: removes all keys with a prefix.

use axum::Json;
use axum::extract::{Extension, State};
use hyper::Uri;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::edge::{Caller, Principal};
use crate::http::shared::error::{ApiError, excerpt};
use crate::http::shared::state::HttpEdge;
use crate::security::Right;
use crate::types::Scope;

pub(crate) async fn serve(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<Value>, ApiError> {
    let prefix = prefix(uri.query().unwrap_or_default())?;
    principal.check_prefix(Right::Write, &prefix)?;
    edge.flush(vec![Scope::new(&prefix)], &principal, &caller)
        .await?;
    Ok(Json(
        json!({"message": "flushed", "node_id": edge.node.id()}),
    ))
}

/// Parses the `prefix` query parameter, which may contain arbitrary bytes. The parameter is
/// required, so that a client cannot flush every key by accidentally omitting it.
fn prefix(query: &str) -> Result<Vec<u8>, ApiError> {
    match query
        .strip_prefix("prefix=")
        .filter(|prefix| !prefix.contains('&'))
    {
        Some(prefix) => Ok(percent_decode_str(&prefix.replace('+', " ")).collect()),
        None => Err(ApiError::invalid(format!(
            "invalid query {}: expected prefix=TEXT (an empty prefix removes all keys)",
            excerpt(query)
        ))),
    }
}
