//! The paths of the interface and their handlers.
//!
//! Keys have none here: `service` dispatches them itself.

use axum::Router;
use axum::routing::{get, post};
use hyper::header::CONTENT_TYPE;

use super::error::ApiError;
use super::request::shown;
use super::state::HttpEdge;
use super::{admin, batch, diagnosis, events, flush, internal, metrics, ranking, reply, ring, scan};

/// Where clients find keys.
pub(super) const PREFIX: &str = "/api/v1/cache/";
/// Where clients send many operations at a time.
const BATCH: &str = "/api/v1/batch";
/// Where clients learn which node has which key.
pub(super) const RING: &str = "/api/v1/ring";
/// What the interface is, for programs.
pub(super) const OPENAPI: &str = "/api/openapi.json";
/// Where this node's own store is found.
pub(super) const INTERNAL_PREFIX: &str = "/internal/cache/";

/// What happens in the cluster, for as long as the caller listens.
pub(super) const EVENTS: &str = "/admin/events";
/// Takes a member out of the cluster.
pub(super) const LEAVE: &str = "/admin/cluster/leave";
/// Compares all copies.
pub(super) const REBALANCE: &str = "/admin/cluster/rebalance";
/// Reads settings and files again.
pub(super) const RELOAD: &str = "/admin/reload";
/// Figures of a node.
pub(super) const FIGURES: &str = "/admin/metrics";
/// Figures for Prometheus.
pub(super) const METRICS: &str = "/metrics";

/// The pattern of a path whose requests are traced: those for data.
pub(super) fn traced(path: &str) -> Option<&'static str> {
    match path {
        BATCH => Some(BATCH),
        _ if path.starts_with(PREFIX) => Some("/api/v1/cache/{key}"),
        _ => None,
    }
}

/// What load balancers and orchestrators ask, without any credential.
pub(super) const PROBES: [&str; 3] = ["/api/v1/health", "/livez", "/readyz"];

/// The router of all paths but those of keys.
pub(super) fn router(edge: HttpEdge) -> Router {
    Router::new()
        .route("/api/v1/health", get(admin::health))
        .route("/livez", get(admin::alive))
        .route("/readyz", get(admin::ready))
        .route("/api/v1/stats", get(admin::stats))
        .route(BATCH, post(batch::serve))
        .route(RING, get(ring::serve))
        .route(OPENAPI, get(async || ([(CONTENT_TYPE, reply::JSON)], include_str!("openapi.json"))))
        .route("/api/v1/keys", get(scan::serve))
        .route("/api/v1/flush", post(flush::serve))
        .route("/internal/cluster/join", post(internal::join))
        .route("/internal/cluster/leave", post(internal::leave))
        .route("/internal/cluster/health", get(internal::health))
        .route(crate::link::PATH, get(internal::upgrade))
        .route("/admin/cluster", get(admin::cluster))
        .route(LEAVE, post(admin::leave))
        .route(REBALANCE, post(admin::rebalance))
        .route("/admin/diagnosis", get(diagnosis::serve))
        .route(RELOAD, post(admin::reload))
        .route("/admin/nodes", get(admin::nodes))
        .route(FIGURES, get(admin::metrics))
        .route("/admin/locate/{*key}", get(admin::locate))
        .route("/admin/hot-keys", get(ranking::hot))
        .route("/admin/largest-keys", get(ranking::largest))
        .route(EVENTS, get(events::serve))
        .route(METRICS, get(metrics::serve))
        .fallback(async |request: axum::extract::Request| ApiError::not_found(request.uri().path()))
        .method_not_allowed_fallback(async |request: axum::extract::Request| {
            let message = format!("{} takes no {}", request.uri().path(), shown(request.method().as_str()));
            ApiError::method_not_allowed(message, None)
        })
        .with_state(edge)
}
