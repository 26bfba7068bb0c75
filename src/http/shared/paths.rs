//! Request paths that are used by more than one module.

/// The path prefix for key operations.
pub(crate) const PREFIX: &str = "/api/v1/cache/";
/// The batch endpoint.
pub(crate) const BATCH: &str = "/api/v1/batch";
/// The endpoint that returns the slot-to-node map, for client-side routing.
pub(crate) const RING: &str = "/api/v1/ring";
/// The OpenAPI specification.
pub(crate) const OPENAPI: &str = "/api/openapi.json";
/// The path prefix for key operations on this node's local store.
pub(crate) const INTERNAL_PREFIX: &str = "/internal/cache/";
/// The stream of cluster events.
pub(crate) const EVENTS: &str = "/admin/events";
/// The endpoint that declares the missing nodes gone.
pub(crate) const FORCE: &str = "/admin/cluster/force";
/// The endpoint that removes a member from the cluster.
pub(crate) const LEAVE: &str = "/admin/cluster/leave";
/// The endpoint that skips the repair delay, and waits until the slots are on their owners.
pub(crate) const REBALANCE: &str = "/admin/cluster/rebalance";
/// The endpoint that reloads the configuration and the files that the configuration refers to.
pub(crate) const RELOAD: &str = "/admin/reload";
/// The endpoint that exchanges an API key for a token.
pub(crate) const TOKEN: &str = "/admin/token";
/// Node metrics as JSON.
pub(crate) const ADMIN_METRICS: &str = "/admin/metrics";
/// Metrics in Prometheus format.
pub(crate) const METRICS: &str = "/metrics";
/// The health probes for load balancers and orchestrators. They require no credentials.
pub(crate) const PROBES: [&str; 3] = ["/api/v1/health", "/livez", "/readyz"];
