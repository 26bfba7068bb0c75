//! No-op replacement for the `traces` module in builds without the `traces` feature.

use hyper::{HeaderMap, Method, StatusCode, Uri};
use shoal_types::NodeId;

use super::{Route, TraceContext};

/// A stub for the trace exporter. This type is never instantiated.
pub enum Traces {}

/// Trace export was requested, but this build does not support it.
#[derive(Debug, thiserror::Error)]
#[error("trace export is not supported: this binary was built without the `traces` feature")]
pub struct NotBuilt;

impl Traces {
    /// A stub for starting the trace exporter.
    ///
    /// # Errors
    /// Always fails, because this build does not support traces.
    pub fn init(_: &Uri, _: &NodeId) -> Result<Traces, NotBuilt> {
        Err(NotBuilt)
    }
}

/// A stub for a request span. This type is never instantiated.
#[derive(Clone)]
pub enum Span {}

#[expect(missing_docs, reason = "documented in the `traces` module")]
impl Span {
    pub fn enter<T>(&self, run: impl FnOnce() -> T) -> T {
        run()
    }

    pub fn instrument<F: Future>(&self, future: F) -> F {
        future
    }

    pub fn record_status(&self, _: StatusCode) {}
}

/// Returns `future` unchanged.
pub fn in_current_span<F: Future>(future: F) -> F {
    future
}

/// Always returns `false`.
pub fn is_enabled() -> bool {
    false
}

/// Always returns `None`.
pub fn client_request_span(_: &Method, _: &'static str, _: &HeaderMap) -> Option<Span> {
    None
}

/// Always returns `None`.
pub fn peer_request_span(_: TraceContext, _: &'static str) -> Option<Span> {
    None
}

/// Always returns `None`.
pub fn current() -> Option<TraceContext> {
    None
}

/// Does nothing.
pub fn record_route(_: Route) {}
