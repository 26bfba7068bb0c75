//! HTTP: turns requests into calls on [`crate::node::Node`], and answers into bytes.
//!
//! Connections, limits and credentials are those of [`crate::edge`]. `service` dispatches each request to its handler, and
//! `credentials` decides by the path which credential it takes. Requests about keys go to `keys` before axum's router, which boxes a future
//! and a body for each: the plainest handler behind it cost 8.2 us of CPU where hyper alone cost 6.9 (measured for the design).

mod admin;
mod batch;
mod bodies;
mod condition;
mod console;
mod credentials;
mod diagnosis;
mod edit;
mod error;
mod events;
mod fields;
mod flush;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod host;
mod internal;
mod json;
mod keys;
mod metrics;
mod negotiation;
mod pages;
mod profiles;
mod ranking;
mod reply;
mod request;
mod ring;
mod routes;
mod scan;
mod service;
mod state;
mod stream;
mod ttl;

pub(crate) use self::service::Http;
pub use self::state::HttpConfig;
