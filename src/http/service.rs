//! Serves a connection with hyper: authorizes each request and dispatches it to its handler.
//!
//! Limits and timeouts of the connection are those of the edge. Invariant: every answer passes [`Http::answer`], which keeps
//! browsers from taking it for a page of the node's.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::IntoResponse;
use bytes::Bytes;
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

use super::console;
use super::credentials::Admitted;
use super::error::{ApiError, ErrorCode};
use super::routes::{self, INTERNAL_PREFIX, PREFIX, RING};
use super::state::{Complaint, HttpConfig, HttpEdge};
use super::stream::{Gathered, HttpStream};
use super::{batch, bodies, fields, keys, pages, reply, request};
use crate::edge::{
    Caller, ConnectionState, Edge, Limits, Principal, Protocol, Reach, Rejection, TimeoutStream,
};
use crate::link::LinkConfig;
use crate::node::{Readiness, WantedPage};
use crate::runtime::SHORT_BYTES;
use crate::security::{self, Security};
use crate::telemetry::{Limit, traces};

/// As many headers as hyper keeps on the stack; asking for just these would cost an allocation each.
const HEADERS_ON_STACK: usize = 100;

/// The most that is read of a body after its request was refused, and the time for it. The parser would keep the buffer of a longer one.
const UNWANTED_BYTES_MAX: u64 = SHORT_BYTES as u64;
const UNWANTED_TIMEOUT: Duration = Duration::from_secs(1);

/// The HTTP interface of a node.
pub(crate) struct Http {
    edge: HttpEdge,
    router: Router,
}

pub(super) type HttpResponse = Response<Either<Full<Bytes>, Body>>;

impl Protocol for Http {
    async fn serve(&self, stream: TimeoutStream, caller: &Caller, state: &ConnectionState) -> io::Result<()> {
        let io = HttpStream::new(stream, self.edge.node.metrics().clone());
        if traces::are_on() {
            // In a box, so that the connections of a node without traces do not carry it.
            let answer = service_fn(|request| self.answer_traced(caller, state, request));
            return Box::pin(self.serve_by(answer, io, state)).await;
        }
        self.serve_by(service_fn(|request| self.answer(caller, state, request)), io, state).await
    }

    fn rejection(rejection: Rejection, _: u8) -> Vec<u8> {
        ApiError::from(rejection).to_bytes()
    }
}

fn parser(limits: &Limits) -> http1::Builder {
    let mut parser = http1::Builder::new();
    parser
        .max_buf_size(limits.head_bytes)
        // A client may close its side as soon as it has asked, as `nc -N` does; it is answered all the same.
        .half_close(true);
    if limits.headers != HEADERS_ON_STACK {
        parser.max_headers(limits.headers);
    }
    parser
}

impl Http {
    /// `link` is for connections that become links.
    pub(crate) fn new(edge: Edge, config: HttpConfig, link: LinkConfig, security: &Security) -> Http {
        let edge = HttpEdge::new(edge, config, link, security);
        Http { router: routes::router(edge.clone()), edge }
    }

    /// Answers the pages that other members want of this node.
    pub(crate) fn answer_pages(
        &self,
        wanted: mpsc::Receiver<WantedPage>,
    ) -> impl Future<Output = ()> + use<> {
        pages::answer_all(self.edge.clone(), wanted)
    }

    async fn serve_by<S>(
        &self,
        answer: S,
        (stream, gathered): (HttpStream, Gathered),
        state: &ConnectionState,
    ) -> io::Result<()>
    where
        S: HttpService<Incoming, ResBody = Either<Full<Bytes>, Body>, Error = Infallible>,
    {
        let mut connection =
            pin!(parser(&self.edge.limits).serve_connection(TokioIo::new(stream), answer).with_upgrades());
        let served = poll_fn(|cx| {
            if state.take_closing() {
                // The client is told by `connection: close`.
                connection.as_mut().graceful_shutdown();
            }
            let served = connection.as_mut().poll(cx);
            // Pending means that the client does not take it. hyper need not wait for that before it reads on.
            if let Poll::Ready(Err(error)) = gathered.poll_send(cx) {
                return Poll::Ready(Err(error));
            }
            served.map_err(io::Error::other)
        });
        served.await?;
        poll_fn(|cx| gathered.poll_send(cx)).await
    }

    /// [`Http::answer`], in a span if the request is traced.
    async fn answer_traced(
        &self,
        caller: &Caller,
        state: &ConnectionState,
        request: Request<Incoming>,
    ) -> Result<HttpResponse, Infallible> {
        let route = routes::traced(request.uri().path());
        let span = route.and_then(|route| traces::of_client(request.method(), route, request.headers()));
        let answer = self.answer(caller, state, request);
        let Some(span) = span else { return answer.await };
        let answer = span.around(answer).await?;
        span.answered(answer.status());
        Ok(answer)
    }

    /// Authorizes one request and has it answered. Rare paths are in boxes of their own: hyper moves this future several times
    /// for each request, so it had better be short.
    async fn answer(
        &self,
        caller: &Caller,
        state: &ConnectionState,
        request: Request<Incoming>,
    ) -> Result<HttpResponse, Infallible> {
        let _serving = state.begin();
        let fields = fields::check(&request);
        // A client that sends both lengths hopes that a proxy in between reads the other one: nothing may follow.
        let (mut is_last, origin) = match &fields {
            Ok(fields) => (fields.has_transfer_coding, fields.origin),
            Err(_) => (request.headers().contains_key(TRANSFER_ENCODING), request.headers().get(ORIGIN)),
        };
        let page = console::member_origin(&self.edge.node, origin);
        if state.may_have_long_head() && head_bytes(&request) > SHORT_BYTES {
            state.keep_head();
            is_last = true;
        }
        is_last |= caller.refused.is_some() || self.edge.node.readiness() == Readiness::Stopping;
        if caller.refused.is_none()
            && let Some(mut response) = self.answer_browser(caller, &request, page.as_ref())
        {
            reply::confine(response.headers_mut());
            if is_last {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            return Ok(response.map(Either::Right));
        }
        let admitted =
            fields.and_then(|fields| self.edge.access.admit(&request, &fields, caller, &self.edge));
        let has_body = !request.body().is_end_stream();
        let (mut response, unread) = match admitted {
            Ok(Admitted::As(principal)) if request.uri().path().starts_with(PREFIX) => {
                let (head, mut body) = request.into_parts();
                (keys::serve(&self.edge, Reach::Cluster, &principal, head, &mut body).await, Some(body))
            }
            Ok(Admitted::As(principal)) => (Box::pin(self.route(caller, principal, request)).await?, None),
            Ok(Admitted::Proved(expected)) => {
                (Box::pin(self.take_proved(caller, request, expected)).await?, None)
            }
            Err(error) => {
                self.note_refusal(caller, &request, &error);
                (error.to_response().map(Either::Left), Some(request.into_body()))
            }
        };
        is_last |= match unread {
            Some(body) => !body.is_end_stream() && !Box::pin(read_rest(body)).await,
            // The handler took the body, and may have left a part of it unread.
            None => has_body && !response.status().is_success(),
        };
        count_failure(&self.edge, &response);
        if let Some(page) = page {
            console::let_read(response.headers_mut(), page);
        }
        reply::confine(response.headers_mut());
        if is_last {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }

    /// Logs a request that was refused because of its credential.
    fn note_refusal(&self, caller: &Caller, request: &Request<Incoming>, error: &ApiError) {
        if error.status == StatusCode::UNAUTHORIZED && self.edge.complaints.is_due(Complaint::Credential) {
            warn!(
                peer = %caller.address,
                path = request::shown(request.uri().path()),
                reason = error.message,
                "refused a request without a right credential; more of these are counted, not logged, for a minute"
            );
        }
    }

    /// The console's files, and what a browser asks before the console of another member may send its request.
    fn answer_browser(
        &self,
        caller: &Caller,
        request: &Request<Incoming>,
        page: Option<&HeaderValue>,
    ) -> Option<Response<Body>> {
        match page {
            Some(origin) if console::is_preflight(request) => {
                let mut response = console::preflight();
                console::let_read(response.headers_mut(), origin.clone());
                Some(response)
            }
            _ => console::serve(&self.edge.node, request, caller.session.is_some()),
        }
    }

    /// Reads the body of a member's call as a whole before anything is done: the proof is for that body.
    async fn take_proved(
        &self,
        caller: &Caller,
        request: Request<Incoming>,
        expected: security::Hash,
    ) -> Result<HttpResponse, Infallible> {
        let (head, body) = request.into_parts();
        let bytes_max = request::json_bytes_max(self.edge.value_bytes_max).max(batch::BODY_BYTES_MAX);
        // Its memory goes with the guard, as the handler reads it again.
        let read = bodies::read(&self.edge.bodies, &head.headers, body, bytes_max).await;
        match read.map(|(body, _)| body) {
            Ok(body) if security::hash(&body) == expected => {
                let request = Request::from_parts(head, Full::new(body));
                self.route(caller, Principal::Trusted, request).await
            }
            Ok(_) => {
                let error = ApiError::unauthorized("the proof is not for this body");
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
    ) -> Result<HttpResponse, Infallible>
    where
        B: hyper::body::Body<Data = Bytes, Error: std::error::Error + Send + Sync + 'static>
            + Send
            + Unpin
            + 'static,
    {
        if request.uri().path().starts_with(INTERNAL_PREFIX) {
            let (head, body) = request.into_parts();
            return Ok(keys::serve(&self.edge, Reach::Here, &principal, head, body).await);
        }
        // Of what has no key, the ring alone has a version.
        if request.uri().path() != RING
            && let Err(error) = fields::check_unconditional(request.headers())
        {
            return Ok(error.to_response().map(Either::Left));
        }
        match pages::member(&self.edge, &request) {
            Ok(None) => {}
            Ok(Some(member)) => {
                let fetched = pages::fetch(&self.edge, &member, request.uri()).await;
                return Ok(fetched.unwrap_or_else(IntoResponse::into_response).map(Either::Right));
            }
            Err(error) => return Ok(error.to_response().map(Either::Left)),
        }
        // What changes the cluster leaves a trace. Such requests are rare, and only operators and members may make them.
        let path = request.uri().path();
        let is_action = ["/admin/", "/internal/cluster/"].iter().any(|start| path.starts_with(start));
        let action = (*request.method() == Method::POST && is_action).then(|| request.uri().to_string());
        let key = principal.key_name().map(ToString::to_string).filter(|_| action.is_some());
        request.extensions_mut().insert(principal);
        request.extensions_mut().insert(caller.clone());
        let response = self.router.clone().call(request).await?.map(Either::Right);
        if let Some(target) = action {
            info!(peer = %caller.address, key, target, status = response.status().as_u16(), "an operator's request was answered");
        }
        Ok(response)
    }
}

/// About how long the head of a request is.
fn head_bytes<B>(request: &Request<B>) -> usize {
    let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    target + request.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum::<usize>()
}

/// Reads the rest of a body that nobody wants, so that the connection can serve the next request. Returns false if the body is too long
/// or too slow. hyper then closes the connection, which the answer has to announce.
async fn read_rest(mut body: Incoming) -> bool {
    if body.size_hint().upper().is_some_and(|bytes| bytes > UNWANTED_BYTES_MAX) {
        return false;
    }
    let reading = async {
        let mut bytes = 0;
        while let Some(frame) = body.frame().await {
            let Ok(frame) = frame else { return false };
            bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
            if bytes > UNWANTED_BYTES_MAX {
                return false;
            }
        }
        true
    };
    timeout(UNWANTED_TIMEOUT, reading).await.unwrap_or(false)
}

fn count_failure(edge: &Edge, response: &HttpResponse) {
    let (metrics, status) = (edge.node.metrics(), response.status());
    // With 501, the client has asked for what no node can do.
    let is_ours = status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED;
    if let Some(ErrorCode(error)) = response.extensions().get().filter(|_| is_ours) {
        metrics.fail(error);
    }
    match status {
        StatusCode::SERVICE_UNAVAILABLE => edge.count_unavailable(),
        StatusCode::UNAUTHORIZED => metrics.refuse(Limit::Unauthorized),
        StatusCode::FORBIDDEN => metrics.refuse(Limit::Forbidden),
        _ => {}
    }
}
