//! Proxies admin requests to other members (`GET /admin/…?node=ID` and `GET /metrics?node=ID`), so
//! that an operator can inspect the whole cluster through one address.
//!
//! The node that receives the request checks the operator's credential, then forwards the request
//! over its link to the target member. Invariant: the target member never proxies the request to a
//! third node.

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt, Limited};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, StatusCode, Uri};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tower_service::Service as _;

use super::metrics;
use crate::edge::Principal;
use crate::http::shared::error::ApiError;
use crate::http::shared::state::HttpEdge;
use crate::http::shared::{paths, response};
use crate::node::message::Reply;
use crate::node::{Node, PeerAdminRequest};
use crate::runtime::spawn;
use crate::types::NodeId;

/// The query parameter that selects the target member.
const NODE_PARAM: &str = "node=";
/// Maximum size of a proxied response. For comparison, a large cluster produces a few hundred KiB
/// of metrics.
const BYTES_MAX: usize = 4 << 20;

/// Returns the member to proxy the request to, or `None` if this node should handle the request.
///
/// # Errors
/// 400 if the node ID is invalid or the path cannot be proxied.
pub(crate) fn target_member<B>(
    edge: &HttpEdge,
    request: &Request<B>,
) -> Result<Option<NodeId>, ApiError> {
    let uri = request.uri();
    if !is_admin_path(uri.path()) || uri.path() == paths::LEAVE {
        return Ok(None);
    }
    let Some(node_id) = node_param(uri)?.filter(|node_id| node_id != edge.node.id()) else {
        return Ok(None);
    };
    if [
        paths::EVENTS,
        paths::FORCE,
        paths::REBALANCE,
        paths::RELOAD,
        paths::TOKEN,
    ]
    .contains(&uri.path())
    {
        return Err(ApiError::invalid(format!(
            "{} does not support the node= parameter; send the request directly to the target node",
            uri.path()
        )));
    }
    // Proxy only GET requests. Any other method goes to the local router, which returns 405.
    Ok((*request.method() == Method::GET).then_some(node_id))
}

/// Parses the `node=` query parameter.
///
/// # Errors
/// 400 if the node ID is invalid.
pub(crate) fn node_param(uri: &Uri) -> Result<Option<NodeId>, ApiError> {
    let name = uri
        .query()
        .into_iter()
        .flat_map(|query| query.split('&'))
        .find_map(|parameter| parameter.strip_prefix(NODE_PARAM));
    name.map(|name| NodeId::parse(name).map_err(|error| ApiError::invalid(error.to_string())))
        .transpose()
}

fn is_admin_path(path: &str) -> bool {
    path.starts_with("/admin/") || path == paths::METRICS
}

/// Forwards an admin request to `member` and returns its response.
pub(crate) async fn fetch(
    edge: &HttpEdge,
    member: &NodeId,
    uri: &Uri,
) -> Result<Response, ApiError> {
    let parameters = uri.query().into_iter().flat_map(|query| query.split('&'));
    let query: Vec<&str> = parameters
        .filter(|parameter| !parameter.starts_with(NODE_PARAM))
        .collect();
    let target = format!("{}?{}", uri.path(), query.join("&"));
    if edge.node.members().get(member).is_none() {
        return Err(ApiError::not_a_member(member));
    }
    let _in_flight = edge.tenants.operators.begin(1).await?;
    let (status, body) = edge.node.admin_request(member, &target).await?;
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    let mut response = response::json(status, body);
    if uri.path() == paths::METRICS && status.is_success() {
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static(metrics::TEXT));
    }
    Ok(response.map(Body::from))
}

/// Sends a GET request for `target` to each live peer. Returns its JSON response, or why there is
/// none.
pub(super) async fn ask_peers<T: DeserializeOwned>(
    node: &Node,
    target: &str,
) -> Vec<(NodeId, Result<T, String>)> {
    let ask = async |member: &NodeId| {
        let response = node.admin_request(member, target).await;
        let (status, body) = response.map_err(|error| error.to_string())?;
        serde_json::from_slice(&body)
            .map_err(|_| format!("unexpected response with status {status}"))
    };
    let members = node.members();
    let requests = members
        .peers()
        .map(async |member| (member.node_id.clone(), ask(&member.node_id).await));
    join_all(requests).await
}

/// Serves the admin requests that other members forward to this node.
pub(crate) async fn serve_forwarded(
    router: Router,
    mut requests: mpsc::Receiver<PeerAdminRequest>,
) {
    while let Some((target, mut reply_tx)) = requests.recv().await {
        let router = router.clone();
        spawn(async move {
            let (status, body) = tokio::select! {
                biased;
                response = handle(router, &target) => response,
                () = reply_tx.closed() => return,
            };
            // This fails only if the requester has stopped waiting.
            let _ = reply_tx.send(Reply::Admin {
                body,
                status: status.as_u16(),
            });
        });
    }
}

/// Handles a forwarded admin request. The forwarding node has already authorized the operator.
async fn handle(mut router: Router, target: &str) -> (StatusCode, Bytes) {
    let error_response = |error: ApiError| (error.status, error.body().to_string().into());
    let mut request = Request::new(Body::empty());
    match target.parse::<Uri>() {
        Ok(uri) if is_admin_path(uri.path()) && uri.path() != paths::EVENTS => {
            *request.uri_mut() = uri;
        }
        _ => return error_response(ApiError::not_found(target)),
    }
    request.extensions_mut().insert(Principal::Trusted);
    // This call cannot fail, because the router turns errors into responses.
    let Ok(response) = router.call(request).await;
    let (head, body) = response.into_parts();
    match Limited::new(body, BYTES_MAX).collect().await {
        Ok(body) => (head.status, body.to_bytes()),
        Err(_) => error_response(ApiError::too_large(format!(
            "admin response exceeds {BYTES_MAX} bytes"
        ))),
    }
}
