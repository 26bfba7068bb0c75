//! The HTTP server: translates requests into calls on [`crate::node::Node`].
//!
//! | directory | paths | callers |
//! | --- | --- | --- |
//! | `client` | `/api/v1/*`, `/livez`, `/readyz` | applications and load balancers |
//! | `internal` | `/internal/*` | other nodes, and operators who debug one node |
//! | `admin` | `/admin/*`, `/metrics` | operators and monitoring |
//! | `console` | `/console` | browsers |
//! | `shared` | | errors, request parsing and state for all handlers |
//!
//! `service` validates a request's headers (`headers`, `host`), authenticates it (`credentials`)
//! and dispatches it (`routes`). Connections and limits are handled by [`crate::edge`].
//!
//! Single-key requests bypass axum's router, because it boxes a future and a body for every
//! request. With a trivial handler, a request cost 8.2 us of CPU with the router and 6.9 us without
//! it.

mod admin;
mod client;
mod console;
mod credentials;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod headers;
mod host;
mod internal;
mod routes;
mod service;
mod shared;

pub(crate) use self::service::Http;
pub use self::shared::state::HttpConfig;
