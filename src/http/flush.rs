//! `POST /api/v1/flush`: removes all keys with a prefix.

use axum::Json;
use axum::extract::{Extension, State};
use hyper::Uri;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::error::ApiError;
use super::request::shown;
use super::state::HttpEdge;
use crate::edge::{Caller, Principal};
use crate::model::Scope;
use crate::security::Right;

pub(super) async fn serve(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<Value>, ApiError> {
    let prefix = prefix(uri.query().unwrap_or_default())?;
    principal.check_prefix(Right::Write, &prefix)?;
    edge.flush(vec![Scope::new(&prefix)], &principal, &caller).await?;
    Ok(Json(json!({"message": "flushed", "node_id": edge.node.id()})))
}

/// The prefix in a query, which may be any bytes. It has to be there: a forgotten parameter must not remove everything.
fn prefix(query: &str) -> Result<Vec<u8>, ApiError> {
    match query.strip_prefix("prefix=").filter(|prefix| !prefix.contains('&')) {
        Some(prefix) => Ok(percent_decode_str(&prefix.replace('+', " ")).collect()),
        None => Err(ApiError::invalid(format!(
            "the query is {}; it must be prefix=TEXT, or prefix= to remove all keys",
            shown(query)
        ))),
    }
}
