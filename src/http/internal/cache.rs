//! `/internal/cache/{key}`: GET, HEAD, PUT and DELETE at this node.
//!
//! At an owner of the key, PUT and DELETE are ordinary writes. Any other node keeps the value in a
//! small table that only this API reads. Invariant: a read never asks another node.

use std::fmt::Display;

use bytes::Bytes;
use hyper::Request;
use hyper::body::Body;

use crate::edge::{Caller, Principal, Routing};
use crate::http::client::keys;
use crate::http::shared::record::Requester;
use crate::http::shared::response::HttpResponse;
use crate::http::shared::state::HttpEdge;

/// Serves the request with the client API's handler, restricted to this node.
pub(crate) async fn serve<B>(
    edge: &HttpEdge,
    caller: &Caller,
    principal: &Principal,
    request: Request<B>,
) -> HttpResponse
where
    B: Body<Data = Bytes, Error: Display> + Unpin,
{
    let (head, body) = request.into_parts();
    let requester = Requester {
        caller,
        tenant: &edge.tenants.operators,
        batch: None,
        subject: None,
    };
    keys::serve(edge, requester, Routing::Local, principal, head, body).await
}
