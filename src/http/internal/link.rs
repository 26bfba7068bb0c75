//! `GET /internal/link`: upgrades an HTTP connection to a node-to-node link.

use std::mem::discriminant;
use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::response::{IntoResponse, Response};
use bytes::BytesMut;
use hyper::header::{CONNECTION, HeaderMap, HeaderValue, UPGRADE};
use hyper::{StatusCode, Version};
use hyper_util::rt::TokioIo;
use tracing::warn;

use crate::edge::Caller;
use crate::http::shared::error::ApiError;
use crate::http::shared::state::{HttpEdge, LogKind};
use crate::http::shared::stream::HttpStream;
use crate::link::{self, Accepted, Lane, LinkRejection, Rejected, Responder};
use crate::replication::views::Input;
use crate::runtime::spawn_critical;
use crate::security::Stream;

/// `GET /internal/link`: upgrades the connection to a node-to-node link.
///
/// Error responses echo the request's cluster name header, provided that the name is correct. This
/// shows the connecting node that the error came from its own cluster and not from an unrelated
/// server.
pub(crate) async fn upgrade(
    State(edge): State<HttpEdge>,
    Extension(caller): Extension<Caller>,
    request: axum::extract::Request,
) -> Response {
    let name = request.headers().get(link::CLUSTER_HEADER).cloned();
    let name =
        name.filter(|name| *name == *edge.link.cluster && request.headers().contains_key(UPGRADE));
    let mut response = try_upgrade(edge, caller, request).into_response();
    if let Some(name) = name.filter(|_| response.status() != StatusCode::SWITCHING_PROTOCOLS) {
        response.headers_mut().insert(link::CLUSTER_HEADER, name);
    }
    response
}

fn try_upgrade(
    edge: HttpEdge,
    caller: Caller,
    request: axum::extract::Request,
) -> Result<Response, ApiError> {
    let headers = request.headers();
    let protocol = header(headers, UPGRADE.as_str());
    if protocol != Some(link::PROTOCOL) || request.version() != Version::HTTP_11 {
        let reason = format!(
            "this path requires a protocol upgrade (Upgrade: {})",
            link::PROTOCOL
        );
        return Err(ApiError::invalid(reason));
    }

    let is_lifeline = header(headers, Lane::HEADER) == Some(link::LIFELINE);
    let lane = if is_lifeline {
        Lane::Control
    } else {
        Lane::parse(header(headers, Lane::HEADER))
    };
    let frame_bytes = edge
        .link
        .peer_frame_bytes_max(header(headers, link::FRAME_HEADER));
    let channel = caller
        .session
        .as_ref()
        .map(|session| session.channel_binding());

    let handshake = link::respond(
        &edge.link,
        channel,
        edge.node.lifecycle().is_admitted(),
        |name| header(headers, name),
    );
    let handshake = match handshake {
        Ok(handshake) => handshake,
        Err(rejected) => return rejection_response(&edge, &caller, &rejected),
    };

    let mut response = StatusCode::SWITCHING_PROTOCOLS.into_response();
    response
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("upgrade"));
    response
        .headers_mut()
        .insert(UPGRADE, HeaderValue::from_static(link::PROTOCOL));
    add_headers(&mut response, &handshake.headers)?;

    caller.exempt_from_eviction();
    spawn_critical(
        "link",
        run_link(
            edge,
            caller,
            hyper::upgrade::on(request),
            (lane, frame_bytes),
            is_lifeline,
            handshake,
        ),
    );
    Ok(response)
}

/// Builds the response for a failed link handshake.
fn rejection_response(
    edge: &HttpEdge,
    caller: &Caller,
    rejected: &Rejected,
) -> Result<Response, ApiError> {
    let refused = &rejected.reason;
    // A node connects to itself if its own address is in the seed list. That is normal, so don't
    // log it.
    if *refused != LinkRejection::SelfConnection {
        log_rejected_link(
            edge,
            caller,
            LogKind::Refused(discriminant(refused)),
            refused,
        );
    }

    let error = match refused {
        LinkRejection::NoSecret
        | LinkRejection::UnknownSecret(_)
        | LinkRejection::Unauthenticated => ApiError::unauthorized,
        LinkRejection::MissingIdentity | LinkRejection::Protocols(_) => ApiError::invalid,
        LinkRejection::ClusterMismatch(_)
        | LinkRejection::RingMismatch { .. }
        | LinkRejection::UnexpectedSecret
        | LinkRejection::WrongTarget { .. }
        | LinkRejection::SelfConnection => ApiError::forbidden,
    };

    let mut response = error(rejected.message.clone()).into_response();
    add_headers(&mut response, &rejected.headers).map(|()| response)
}

fn add_headers(
    response: &mut Response,
    headers: &[(&'static str, String)],
) -> Result<(), ApiError> {
    for (name, value) in headers {
        let value =
            HeaderValue::from_str(value).map_err(|error| ApiError::invalid(error.to_string()))?;
        response.headers_mut().insert(*name, value);
    }
    Ok(())
}

/// Counts and logs a rejected link. Logging is rate-limited, because unauthenticated peers can
/// retry indefinitely.
fn log_rejected_link(
    edge: &HttpEdge,
    caller: &Caller,
    kind: LogKind,
    reason: &impl std::fmt::Display,
) {
    edge.node.metrics.link_rejected.inc();
    if edge.log_limiter.should_log(kind) {
        warn!(peer = %caller.address, %reason, log_rate_limited = true, "link rejected");
    }
}

async fn run_link(
    edge: HttpEdge,
    caller: Caller,
    upgrade: hyper::upgrade::OnUpgrade,
    (lane, frame_bytes): (Lane, usize),
    is_lifeline: bool,
    handshake: Responder,
) {
    // Recover the underlying stream from the HTTP wrappers.
    let parts = match upgrade
        .await
        .map(hyper::upgrade::Upgraded::downcast::<TokioIo<HttpStream>>)
    {
        Ok(Ok(parts)) => parts,
        Ok(Err(_)) => {
            return warn!("internal error: upgraded connection has an unexpected stream type");
        }
        Err(error) => return log_rejected_link(&edge, &caller, LogKind::Upgrade, &error),
    };
    let Some(mut stream) = parts.io.into_inner().into_inner() else {
        return;
    };

    // Ignore the error: it means that the connection is already closed, so the first read will fail
    // too.
    let _ = link::configure_socket(stream.tcp(), lane, &edge.link);

    let mut buffered = BytesMut::from(&parts.read_buf[..]);
    let accepted = match handshake.authenticate(&mut stream, &mut buffered).await {
        Ok(accepted) => accepted,
        Err(reason) => {
            return log_rejected_link(
                &edge,
                &caller,
                LogKind::AuthFailed(discriminant(&reason)),
                &reason,
            );
        }
    };

    if lane == Lane::Control
        && let Err(error) = edge.link.threads.move_to_control(stream.tcp_mut())
    {
        return log_rejected_link(&edge, &caller, LogKind::Upgrade, &error);
    }

    let serving = serve_link(
        edge.clone(),
        caller,
        (stream, buffered),
        (lane, frame_bytes),
        is_lifeline,
        accepted,
    );
    edge.link.on_lane(lane, || spawn_critical("link", serving));
}

async fn serve_link(
    edge: HttpEdge,
    caller: Caller,
    (stream, buffered): (Stream, BytesMut),
    (lane, frame_bytes): (Lane, usize),
    is_lifeline: bool,
    accepted: Accepted,
) {
    let close = |reason: String| {
        edge.node.metrics.link_rejected.inc();
        warn!(peer = %caller.address, reason, "link closed");
    };

    let Accepted { key, ciphers } = accepted;
    let serving = async {
        if is_lifeline {
            if let Some(vote) = edge.node.lifelines.watch(stream, buffered, ciphers).await {
                edge.node.replicas.views().tell(Input::Proof(vote));
            }
            return Ok(());
        }
        let service = Arc::new(edge.node.clone());
        link::serve(
            stream,
            &buffered,
            (lane, frame_bytes),
            service,
            ciphers,
            &edge.link,
            &edge.node.metrics,
        )
        .await
    };

    tokio::select! {
        biased;
        () = edge.stopping.cancelled() => {}
        () = link::until_revoked(&edge.link, key) => close("the cluster secret used by the link was removed".into()),
        () = edge.until_untrusted(&caller) => close("the certificate authority that signed the peer's certificate was removed".into()),
        served = serving => if let Err(reason) = served {
            close(reason.to_string());
        },
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}
