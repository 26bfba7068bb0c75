//! Maps the paths of the HTTP API to their handlers.
//!
//! Single-key requests bypass the router. The `service` module dispatches them directly.

use std::sync::Arc;

use axum::routing::{get, post};
use axum::{Extension, Router};
use hyper::header::CONTENT_TYPE;

use super::shared::error::{ApiError, excerpt};
use super::shared::paths::{
    ADMIN_METRICS, BATCH, EVENTS, FORCE, LEAVE, METRICS, OPENAPI, PREFIX, REBALANCE, RELOAD, RING,
    TOKEN,
};
use super::shared::response;
use super::shared::state::HttpEdge;
use super::{admin, client, internal};

/// Returns the route pattern for `path`, or `None` if the path is not traced. Only single-key and
/// batch requests are traced.
pub(super) fn traced(path: &str) -> Option<&'static str> {
    match path {
        BATCH => Some(BATCH),
        _ if path.starts_with(PREFIX) => Some("/api/v1/cache/{key}"),
        _ => None,
    }
}

/// Builds the router, which handles everything except single-key requests.
pub(super) fn router(edge: HttpEdge) -> Router {
    Router::new()
        .merge(client_api())
        .merge(internal_api())
        .merge(admin_api())
        .fallback(async |request: axum::extract::Request| ApiError::not_found(request.uri().path()))
        .method_not_allowed_fallback(async |request: axum::extract::Request| {
            let message = format!(
                "{} does not support method {}",
                request.uri().path(),
                excerpt(request.method().as_str())
            );
            ApiError::method_not_allowed(message, None)
        })
        .with_state(edge)
}

fn client_api() -> Router<HttpEdge> {
    Router::new()
        .route("/api/v1/health", get(client::status::health))
        .route("/livez", get(client::status::alive))
        .route("/readyz", get(client::status::ready))
        .route("/api/v1/stats", get(client::status::stats))
        .route(BATCH, post(client::batch::serve))
        .route(RING, get(client::ring::serve))
        .route(
            OPENAPI,
            get(async || {
                (
                    [(CONTENT_TYPE, response::JSON)],
                    include_str!("openapi.json"),
                )
            }),
        )
        .route("/api/v1/keys", get(client::scan::serve))
        .route("/api/v1/flush", post(client::flush::serve))
        .route("/api/v1/publish", post(client::pubsub::publish))
        .route("/api/v1/subscribe", get(client::pubsub::subscribe))
}

fn internal_api() -> Router<HttpEdge> {
    Router::new()
        .route("/internal/cluster/join", post(internal::cluster::join))
        .route("/internal/cluster/leave", post(internal::cluster::leave))
        .route("/internal/cluster/health", get(internal::cluster::health))
        .route(crate::link::PATH, get(internal::link::upgrade))
}

fn admin_api() -> Router<HttpEdge> {
    let profiles = Arc::new(admin::profiles::Profiles::default());
    Router::new()
        .route("/admin/cluster", get(admin::cluster::cluster))
        .route(FORCE, post(admin::cluster::force))
        .route(LEAVE, post(admin::cluster::leave))
        .route(REBALANCE, post(admin::cluster::rebalance))
        .route("/admin/diagnosis", get(admin::diagnosis::serve))
        .route("/admin/findings", get(admin::diagnosis::findings))
        .route(RELOAD, post(admin::cluster::reload))
        .route(TOKEN, post(admin::token::issue))
        .route(
            "/admin/nodes",
            get(admin::cluster::nodes).layer(Extension(profiles)),
        )
        .route(ADMIN_METRICS, get(admin::cluster::metrics))
        .route("/admin/locate/", get(admin::cluster::locate))
        .route("/admin/locate/{*key}", get(admin::cluster::locate))
        .route("/admin/hot-keys", get(admin::rankings::hot))
        .route("/admin/largest-keys", get(admin::rankings::largest))
        .route("/admin/largest-prefixes", get(admin::rankings::prefixes))
        .route("/admin/slow-commands", get(admin::rankings::slow))
        .route("/admin/clients", get(admin::rankings::clients))
        .route("/admin/history", get(admin::history::serve))
        .route(EVENTS, get(admin::events::serve))
        .route(METRICS, get(admin::metrics::serve))
}
