//! `GET /api/v1/ring`: lists the primary of each slot, so that clients can send each request
//! directly to the key's primary.
//!
//! The endpoint supports long polling. If a client sends the ring's current ETag in
//! `If-None-Match`, along with `Prefer: wait=SECONDS`, the response is delayed until the ring
//! changes or the wait times out.

use std::time::Duration;

use axum::extract::{Extension, State};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use hyper::header::{ETAG, HeaderMap, HeaderValue};
use hyper::{Response, StatusCode};
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use super::condition;
use super::wait::{WAIT_MAX, preferred_wait};
use crate::edge::Principal;
use crate::http::shared::error::ApiError;
use crate::http::shared::response;
use crate::http::shared::state::HttpEdge;
use crate::node::{Node, Routes};
use crate::security::Right;
use crate::types::Slot;

/// The response encodes each slot's primary as a one-byte index into the member list. This value
/// means that the slot has no owner, or that the primary's index does not fit in a byte.
const UNKNOWN_PRIMARY: u8 = u8::MAX;

pub(crate) async fn serve(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
    headers: HeaderMap,
) -> Result<axum::response::Response, ApiError> {
    principal
        .check_any(Right::Read)
        .or_else(|_| principal.check_any(Right::Write))?;
    let node = &edge.node;
    if let Some(reason) = node.lifecycle().why_not_admitted() {
        return Err(ApiError::joining(reason));
    }

    let deadline = Instant::now() + wait_duration(&headers);
    let mut changes = node.watch_ring();
    loop {
        let routes = node.routes();
        let version = format!("{:016x}", routes.version);
        if !condition::is_not_modified(&headers, &version)? {
            return Ok(ring_response(node, &routes, &version).map(Into::into));
        }

        let is_new = tokio::select! {
            biased;
            // `changed()` cannot fail, because the node keeps the watch sender alive.
            _ = changes.changed() => true,
            () = sleep_until(deadline) => false,
            () = edge.stopping.cancelled() => false,
        };
        if !is_new {
            let mut unchanged = Response::new(Bytes::new());
            *unchanged.status_mut() = StatusCode::NOT_MODIFIED;
            return Ok(with_version(unchanged, &version).map(Into::into));
        }
    }
}

/// Parses the long-poll duration from `Prefer: wait=SECONDS`.
fn wait_duration(headers: &HeaderMap) -> Duration {
    let seconds = preferred_wait(headers).and_then(|text| text.parse().ok());
    WAIT_MAX.min(Duration::from_secs(seconds.unwrap_or(0)))
}

fn ring_response(node: &Node, routes: &Routes, version: &str) -> Response<Bytes> {
    let primary_index = |slot: Slot| {
        routes
            .ring
            .owner_indices(slot)
            .first()
            .and_then(|index| u8::try_from(*index).ok())
    };
    let primaries: Vec<u8> = Slot::all()
        .map(|slot| primary_index(slot).unwrap_or(UNKNOWN_PRIMARY))
        .collect();

    let members = routes.members.iter();
    let members = members.map(|(node_id, address)| json!({"node_id": node_id, "address": address}));
    let body = json!({
        "ring": routes.ring.fingerprint(),
        "nodes": members.collect::<Vec<_>>(),
        "primaries": BASE64.encode(primaries),
        "node_id": node.id(),
    });

    with_version(
        response::json(StatusCode::OK, body.to_string().into_bytes()),
        version,
    )
}

fn with_version(mut response: Response<Bytes>, version: &str) -> Response<Bytes> {
    // Hex digits are always a valid header value.
    let version =
        HeaderValue::try_from(format!("\"{version}\"")).unwrap_or(HeaderValue::from_static("\"\""));
    response.headers_mut().insert(ETAG, version);
    response
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderName;

    use super::*;

    #[test]
    fn preferred_wait_is_parsed_and_capped() {
        for (preferences, seconds) in [
            ("wait=5", 5),
            ("return=minimal, Wait = 7", 7),
            ("wait=1000", 30),
            ("wait=soon", 0),
            ("", 0),
        ] {
            let headers = HeaderMap::from_iter([(
                HeaderName::from_static("prefer"),
                HeaderValue::from_static(preferences),
            )]);
            assert_eq!(
                wait_duration(&headers),
                Duration::from_secs(seconds),
                "{preferences}"
            );
        }
        assert_eq!(wait_duration(&HeaderMap::new()), Duration::ZERO);
    }
}
