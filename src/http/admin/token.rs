//! `POST /admin/token`: exchanges an API key for a token that only this process accepts.

use axum::extract::State;
use axum::{Extension, Json};
use serde_json::{Value, json};

use crate::edge::Principal;
use crate::http::shared::state::HttpEdge;

pub(crate) async fn issue(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
) -> Json<Value> {
    Json(json!({"token": edge.authorizer.token_for(&principal)}))
}
