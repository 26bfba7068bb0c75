//! Serves an HTTP connection with hyper: authorizes each request and dispatches it to its handler.
//!
//! Connection limits and timeouts come from the `edge` module. Invariant: every response passes
//! through [`Http::handle`] or `or_cache_error`, which add the browser security headers.

use std::future::poll_fn;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::IntoResponse;
use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::{BodyExt, Either, Full};
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderValue, ORIGIN, TRANSFER_ENCODING};
use hyper::server::conn::http1;
use hyper::service::{HttpService, service_fn};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tower_service::Service as _;
use tracing::{info, warn};

use super::admin::proxy;
use super::client::{batch, keys};
use super::credentials::{AccessRules, Admitted};
use super::host::AllowedHosts;
use super::shared::error::{ApiError, HEAD_BYTES_MAX, excerpt};
use super::shared::paths::{INTERNAL_PREFIX, PREFIX, RING};
use super::shared::record::{self, Listed, Requester};
use super::shared::response::HttpResponse;
use super::shared::state::{HttpConfig, HttpEdge, LogKind};
use super::shared::stream::{HttpStream, WriteBuffer};
use super::shared::{bodies, request, response};
use super::{console, headers, internal, routes};
use crate::edge::{
    Caller, ConnectionState, Edge, Principal, Protocol, Rejection, Routing, TimeoutStream,
};
use crate::link::LinkConfig;
use crate::membership::Readiness;
use crate::node::PeerAdminRequest;
use crate::runtime::SMALL_VALUE_BYTES;
use crate::security::{self, Security};
use crate::telemetry::{Limit, traces};

/// Size and time limits for discarding the body of a rejected request. The size limit is low
/// because hyper grows its read buffer for a large body, and the connection then keeps that memory.
const DRAIN_BYTES_MAX: u64 = SMALL_VALUE_BYTES as u64;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The HTTP server of a node.
pub(crate) struct Http {
    edge: HttpEdge,
    access: AccessRules,
    router: Router,
}

impl Protocol for Http {
    async fn serve(
        &self,
        stream: TimeoutStream,
        caller: &Caller,
        state: &ConnectionState,
    ) -> io::Result<()> {
        let io = HttpStream::new(stream, self.edge.node.metrics.clone());
        let client = &Listed::new(&self.edge, caller);
        if traces::is_enabled() {
            // Box this branch's future. Otherwise it would make every connection's future larger,
            // even with tracing disabled.
            let service =
                service_fn(|request| or_cache_error(self.handle_traced(client, state, request)));
            return Box::pin(self.serve_with(service, io, caller, state)).await;
        }
        self.serve_with(
            service_fn(|request| or_cache_error(self.handle(client, state, request))),
            io,
            caller,
            state,
        )
        .await
    }

    fn rejection(rejection: Rejection, _: u8) -> Vec<u8> {
        ApiError::from(rejection).to_bytes()
    }
}

impl Http {
    /// Creates the server. `link` configures the connections that are upgraded to node-to-node
    /// links.
    pub(crate) fn new(
        edge: Edge,
        config: HttpConfig,
        link: LinkConfig,
        security: &Security,
    ) -> Http {
        let edge = HttpEdge::new(edge, &config, link);
        let access = AccessRules::new(
            security,
            &edge.link.cluster,
            edge.node.id(),
            AllowedHosts::new(config.hosts),
        );
        Http {
            router: routes::router(edge.clone()),
            access,
            edge,
        }
    }

    /// Serves the admin requests that other members forward to this node.
    pub(crate) fn serve_admin_requests(
        &self,
        requests: mpsc::Receiver<PeerAdminRequest>,
    ) -> impl Future<Output = ()> + use<> {
        proxy::serve_forwarded(self.router.clone(), requests)
    }

    async fn serve_with<S>(
        &self,
        service: S,
        (stream, write_buffer): (HttpStream, WriteBuffer),
        caller: &Caller,
        state: &ConnectionState,
    ) -> io::Result<()>
    where
        S: HttpService<Incoming, ResBody = Either<Full<Bytes>, Body>, Error = !>,
    {
        let mut connection = pin!(
            http1::Builder::new()
                .max_buf_size(HEAD_BYTES_MAX)
                // Keep responding to clients that half-close the connection after sending a
                // request, as `nc -N` does.
                .half_close(true)
                .serve_connection(TokioIo::new(stream), service)
                .with_upgrades()
        );
        let served = poll_fn(|cx| {
            if state.take_closing() {
                // Start a graceful shutdown. hyper adds `connection: close` to the final response.
                connection.as_mut().graceful_shutdown();
            }
            // A client that has left while it waited must not take a lease.
            let has_left =
                |cx: &mut Context<'_>| caller.is_blocked() && write_buffer.has_input_ended(cx);
            if has_left(cx) {
                return Poll::Ready(Ok(()));
            }
            let served = connection.as_mut().poll(cx);
            if has_left(cx) {
                return Poll::Ready(Ok(()));
            }
            // Flush the buffered responses. Ignore `Pending` (a slow client), so that hyper can
            // keep reading requests.
            if let Poll::Ready(Err(error)) = write_buffer.poll_send(cx) {
                return Poll::Ready(Err(error));
            }
            served.map_err(io::Error::other)
        });
        served.await?;
        poll_fn(|cx| write_buffer.poll_send(cx)).await
    }

    /// Calls [`Http::handle`], inside a span if the request is traced.
    async fn handle_traced(
        &self,
        client: &Listed<'_>,
        state: &ConnectionState,
        request: Request<Incoming>,
    ) -> Result<HttpResponse, !> {
        let route = routes::traced(request.uri().path());
        let span = route.and_then(|route| {
            traces::client_request_span(request.method(), route, request.headers())
        });
        let handling = self.handle(client, state, request);
        let Some(span) = span else {
            return handling.await;
        };
        let response = span.instrument(handling).await?;
        span.record_status(response.status());
        Ok(response)
    }

    /// Authorizes and dispatches one request.
    ///
    /// hyper moves the returned future several times per request. To keep the future small, rarely
    /// used handlers are boxed.
    async fn handle(
        &self,
        client: &Listed<'_>,
        state: &ConnectionState,
        request: Request<Incoming>,
    ) -> Result<HttpResponse, !> {
        let _serving = state.begin();
        let caller = &client.client.caller;
        let fields = headers::check(&request);

        // To prevent request smuggling, close the connection after any request that has
        // `Transfer-Encoding`. A proxy might ignore that header and use `Content-Length`. The proxy
        // and this node would then disagree about where the next request starts.
        let (mut should_close, origin) = match &fields {
            Ok(fields) => (fields.has_transfer_coding, fields.origin),
            Err(_) => (
                request.headers().contains_key(TRANSFER_ENCODING),
                request.headers().get(ORIGIN),
            ),
        };
        let console_origin = console::member_origin(&self.edge.node, origin);

        if state.may_have_large_head() && head_bytes(&request) > SMALL_VALUE_BYTES {
            state.keep_head();
            should_close = true;
        }
        should_close |= caller.rejection.is_some()
            || self.edge.node.lifecycle().readiness() == Readiness::Stopping;

        if caller.rejection.is_none()
            && let Some(mut response) =
                self.handle_console(caller, &request, console_origin.as_ref())
        {
            self.edge.tenants.unauthenticated.turn(&caller.cpu).await;
            response::add_security_headers(response.headers_mut());
            if should_close {
                response
                    .headers_mut()
                    .insert(CONNECTION, HeaderValue::from_static("close"));
            }
            return Ok(response.map(Either::Right));
        }

        let admitted =
            fields.and_then(|fields| self.access.admit(&request, &fields, caller, &self.edge));
        let tenant = match &admitted {
            Ok(Admitted::As(principal)) => self.edge.tenants.of(principal),
            Ok(Admitted::Signed(_)) => self.edge.tenants.operators.clone(),
            Ok(Admitted::Public) | Err(_) => self.edge.tenants.unauthenticated.clone(),
        };

        // A health probe or a link does not wait behind other clients, unless its connection floods
        // the node.
        if !matches!(admitted, Ok(Admitted::Public)) || state.count_probe() {
            tenant.turn(&caller.cpu).await;
        }

        let has_body = !request.body().is_end_stream();
        let is_for_key =
            matches!(admitted, Ok(Admitted::As(_))) && request.uri().path().starts_with(PREFIX);
        let command = record::name_of_request(request.method(), request.uri().path());
        if let Some(command) = command {
            client.note_request(command, &tenant);
        }
        // A request for one key is recorded by its handler, which knows the key.
        let recorded = command
            .filter(|_| !is_for_key)
            .map(|command| (command, self.edge.node.clock.now()));
        let subject = recorded.and_then(|_| record::subject_of_request(request.uri()));
        let requester = Requester {
            caller,
            tenant: &tenant,
            batch: None,
            subject: subject.as_ref(),
        };

        let (mut response, unread) = match admitted {
            Ok(Admitted::As(principal)) if is_for_key => {
                let (head, mut body) = request.into_parts();
                (
                    keys::serve(
                        &self.edge,
                        requester,
                        Routing::Cluster,
                        &principal,
                        head,
                        &mut body,
                    )
                    .await,
                    Some(body),
                )
            }
            Ok(Admitted::As(principal)) => (
                Box::pin(self.route(caller, principal, request)).await?,
                None,
            ),
            Ok(Admitted::Public) => (
                Box::pin(self.route(caller, Principal::Anonymous, request)).await?,
                None,
            ),
            Ok(Admitted::Signed(expected)) => (
                Box::pin(self.handle_signed(caller, request, expected)).await?,
                None,
            ),
            Err(error) => {
                self.log_auth_failure(caller, &request, &error);
                should_close |=
                    error.status == StatusCode::UNAUTHORIZED && state.count_unauthenticated();
                (
                    error.to_response().map(Either::Left),
                    Some(request.into_body()),
                )
            }
        };

        if let Some((command, started)) = recorded {
            let result = response.extensions().get().map_or(Ok(record::OK), Err);
            requester.record(
                &self.edge,
                command,
                b"",
                self.edge.node.clock.now().since(started),
                result,
            );
        }

        should_close |= match unread {
            Some(body) => !body.is_end_stream() && !Box::pin(drain_body(body)).await,
            // The body was moved into the handler, so it cannot be drained here. If the handler
            // failed, it may have left part of the body unread, so close the connection.
            None => has_body && !response.status().is_success(),
        };

        count_failure(&self.edge, &response);
        if let Some(console_origin) = console_origin {
            console::add_cors_headers(response.headers_mut(), console_origin);
        }
        response::add_security_headers(response.headers_mut());
        if should_close {
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }

    /// Logs an authentication failure, with rate limiting.
    fn log_auth_failure(&self, caller: &Caller, request: &Request<Incoming>, error: &ApiError) {
        if error.status == StatusCode::UNAUTHORIZED
            && self.edge.log_limiter.should_log(LogKind::Credential)
        {
            warn!(
                peer = %caller.address,
                path = excerpt(request.uri().path()),
                reason = error.message,
                log_rate_limited = true, "request rejected: missing or invalid credentials"
            );
        }
    }

    /// Serves the console's static files and responds to CORS preflight requests. A browser sends a
    /// preflight if it loaded the console from another member and now calls this node.
    fn handle_console(
        &self,
        caller: &Caller,
        request: &Request<Incoming>,
        console_origin: Option<&HeaderValue>,
    ) -> Option<Response<Body>> {
        match console_origin {
            Some(origin) if console::is_preflight(request) => {
                let mut response = console::preflight();
                console::add_cors_headers(response.headers_mut(), origin.clone());
                Some(response)
            }
            _ => console::serve(&self.edge.node, request, caller.session.is_some()),
        }
    }

    /// Handles a signed request from a member. The signature covers the body, so the body is read
    /// in full and verified first.
    async fn handle_signed(
        &self,
        caller: &Caller,
        request: Request<Incoming>,
        expected: security::Hash,
    ) -> Result<HttpResponse, !> {
        let (head, body) = request.into_parts();
        let bytes_max =
            request::json_bytes_max(self.edge.value_bytes_max).max(batch::BODY_BYTES_MAX);
        // Drop the memory reservation that `read` returns. The handler will call `read` again and
        // make its own reservation, so keeping this one would count the body twice.
        let read = bodies::read(
            &self.edge.tenants.operators.bodies,
            &head.headers,
            body,
            bytes_max,
        )
        .await;

        match read.map(|(body, _)| body) {
            Ok(body) if security::hash(&body) == expected => {
                let request = Request::from_parts(head, Full::new(body));
                self.route(caller, Principal::Trusted, request).await
            }
            Ok(_) => {
                let error = ApiError::unauthorized("request body does not match the signature");
                Ok(error.to_response().map(Either::Left))
            }
            Err(error) => Ok(error.to_response().map(Either::Left)),
        }
    }

    async fn route<B>(
        &self,
        caller: &Caller,
        principal: Principal,
        mut request: Request<B>,
    ) -> Result<HttpResponse, !>
    where
        B: hyper::body::Body<Data = Bytes, Error: std::error::Error + Send + Sync + 'static>
            + Send
            + Unpin
            + 'static,
    {
        if request.uri().path().starts_with(INTERNAL_PREFIX) {
            return Ok(internal::cache::serve(&self.edge, caller, &principal, request).await);
        }

        // Single-key requests never get this far. Of the remaining endpoints, only `/api/v1/ring`
        // accepts conditional requests.
        if request.uri().path() != RING
            && let Err(error) = headers::check_unconditional(request.headers())
        {
            return Ok(error.to_response().map(Either::Left));
        }

        match proxy::target_member(&self.edge, &request) {
            Ok(None) => {}
            Ok(Some(member)) => {
                let fetched = proxy::fetch(&self.edge, &member, request.uri()).await;
                return Ok(fetched
                    .unwrap_or_else(IntoResponse::into_response)
                    .map(Either::Right));
            }
            Err(error) => return Ok(error.to_response().map(Either::Left)),
        }

        // Write an audit log line for requests that change the cluster. Such requests are rare, and
        // only operators and members can send them.
        let path = request.uri().path();
        let is_action = ["/admin/", "/internal/cluster/"]
            .iter()
            .any(|start| path.starts_with(start));
        let action =
            (*request.method() == Method::POST && is_action).then(|| request.uri().to_string());
        let key = principal
            .key_name()
            .map(ToString::to_string)
            .filter(|_| action.is_some());

        request.extensions_mut().insert(principal);
        request.extensions_mut().insert(caller.clone());
        let response = self.router.clone().call(request).await?.map(Either::Right);
        if let Some(target) = action {
            info!(peer = %caller.address, key, target, status = response.status().as_u16(), "admin request completed");
        }
        Ok(response)
    }
}

/// Answers a request whose handler has panicked. A closed connection would look like a dead node,
/// and the client would try all others.
fn or_cache_error(
    handling: impl Future<Output = Result<HttpResponse, !>>,
) -> impl Future<Output = Result<HttpResponse, !>> {
    AssertUnwindSafe(handling).catch_unwind().map(|result| {
        result.unwrap_or_else(|_| {
            let error = ApiError::cache_error("internal error; see the node's log");
            let mut response = error.to_response().map(Either::Left);
            let headers = response.headers_mut();
            response::add_security_headers(headers);
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
            Ok(response)
        })
    })
}

/// The approximate size of the request head in bytes.
fn head_bytes<B>(request: &Request<B>) -> usize {
    let target = request
        .uri()
        .path_and_query()
        .map_or(0, |target| target.as_str().len());
    target
        + request
            .headers()
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len())
            .sum::<usize>()
}

/// Reads and discards an unused request body, so that the connection can be reused. Returns `false`
/// if the body is too large, too slow or unreadable. In that case hyper will close the connection,
/// so the caller must add `connection: close` to the response.
async fn drain_body(mut body: Incoming) -> bool {
    if body
        .size_hint()
        .upper()
        .is_some_and(|bytes| bytes > DRAIN_BYTES_MAX)
    {
        return false;
    }
    let reading = async {
        let mut bytes = 0;
        while let Some(frame) = body.frame().await {
            let Ok(frame) = frame else { return false };
            bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
            if bytes > DRAIN_BYTES_MAX {
                return false;
            }
        }
        true
    };
    timeout(DRAIN_TIMEOUT, reading).await.unwrap_or(false)
}

fn count_failure(edge: &Edge, response: &HttpResponse) {
    let (metrics, status) = (&edge.node.metrics, response.status());
    // A 501 is not counted as a server error, because the client caused it by requesting an
    // unsupported feature.
    let is_server_fault = status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED;
    if let Some(ApiError { code, .. }) = response.extensions().get().filter(|_| is_server_fault) {
        metrics.record_error(code);
    }
    match status {
        StatusCode::SERVICE_UNAVAILABLE => edge.count_unavailable(),
        StatusCode::UNAUTHORIZED => metrics.refuse(Limit::Unauthorized),
        StatusCode::FORBIDDEN => metrics.refuse(Limit::Forbidden),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panic_of_a_handler_is_a_cache_error() {
        let Ok(response) = or_cache_error(async { panic!("a bug") }).await;
        let error: &ApiError = response.extensions().get().unwrap();
        assert_eq!(
            (response.status().as_u16(), error.code),
            (500, "cache_error")
        );
    }
}
