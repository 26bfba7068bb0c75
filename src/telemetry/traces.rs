//! Exports request traces to an OpenTelemetry collector. Until [`Traces::init`] is called, tracing
//! is disabled and costs only a flag check per request.
//!
//! A request has one span on each node that handles it. Each peer request carries the
//! [`TraceContext`] to the next node. Within a node, the span is stored in `opentelemetry`'s
//! current context instead of being passed as an argument.

use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::Either;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{HeaderMap, Method, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use opentelemetry::context::FutureExt;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceContextExt, TraceFlags, TraceId, TraceState,
    Tracer, TracerProvider,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_http::{Bytes, HeaderExtractor, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};

// Use tokio's `TcpStream`, because this crate cannot depend on shoal's `runtime` wrapper. This
// bypasses the simulated network, which is safe: nodes in simulation tests do not export traces.
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tracing::warn;

use super::{LogLimiter, Route, TraceContext};
use shoal_types::NodeId;

/// Timeout for exporting one batch of spans.
const COLLECTOR_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a collector's response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// How long a node waits at shutdown for the remaining spans to be exported.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(300);

/// HTTP methods that are recorded by name. Any other method is recorded as `_OTHER`.
const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "DELETE", "POST"];

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// A guard for the process's trace exporter. Dropping it flushes pending spans.
pub struct Traces(SdkTracerProvider);

impl Traces {
    /// Starts exporting request spans to the collector at `endpoint`, using OTLP over HTTP. The
    /// standard variables `OTEL_TRACES_SAMPLER` and `OTEL_TRACES_SAMPLER_ARG` control sampling.
    /// Must be called from the node's runtime.
    ///
    /// # Errors
    /// Fails if the exporter cannot be built for `endpoint`.
    pub fn init(
        endpoint: &Uri,
        node_id: &NodeId,
    ) -> Result<Traces, opentelemetry_otlp::ExporterBuildError> {
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(CollectorClient {
                runtime: Handle::current(),
                log_limiter: LogLimiter::default(),
            })
            .with_endpoint(format!(
                "{}/v1/traces",
                endpoint.to_string().trim_end_matches('/')
            ))
            .build()?;

        let resource = Resource::builder()
            .with_service_name("shoal")
            .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
            .with_attribute(KeyValue::new("service.instance.id", node_id.to_string()))
            .build();
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_resource(resource)
            .build();

        TRACER.get_or_init(|| provider.tracer("shoal"));
        Ok(Traces(provider))
    }
}

impl Drop for Traces {
    fn drop(&mut self) {
        // Ignore shutdown errors: at worst, the spans that have not been exported yet are lost.
        let _ = self.0.shutdown_with_timeout(SHUTDOWN_TIMEOUT);
    }
}

/// A minimal HTTP client for the exporter. It avoids the HTTP/2 dependency that the
/// `opentelemetry-http` client would add. Batches are sent only every few seconds, so it opens a
/// new connection for each batch.
#[derive(Debug)]
struct CollectorClient {
    runtime: Handle,
    log_limiter: LogLimiter<()>,
}

#[async_trait::async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        // Spawn the request on the tokio runtime, because the exporter calls this method from a
        // non-tokio thread.
        let sending = self
            .runtime
            .spawn(async { timeout(COLLECTOR_TIMEOUT, send(request)).await });
        let response = sending.await?.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let failure = match &response {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(format!("collector returned {}", response.status())),
            Err(error) => Some(error.to_string()),
        };
        if let Some(reason) = failure
            && self.log_limiter.should_log(())
        {
            warn!(reason, log_rate_limited = true, "failed to export traces");
        }
        response
    }
}

async fn send(request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
    let (mut head, body) = request.into_parts();
    let collector = head
        .uri
        .authority()
        .ok_or("collector endpoint has no host")?
        .clone();
    let address = format!(
        "{}:{}",
        collector.host(),
        collector.port_u16().unwrap_or(80)
    );
    head.headers.insert(HOST, collector.as_str().parse()?);
    head.uri = head.uri.path().parse()?;

    let (mut sender, connection) =
        http1::handshake(TokioIo::new(TcpStream::connect(address).await?)).await?;
    let exchange = async move {
        let response = sender
            .send_request(Request::from_parts(head, Full::new(body)))
            .await?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX)
            .collect()
            .await?
            .to_bytes();
        Ok(Response::from_parts(head, body))
    };

    // Drive the connection alongside the request. The connection closes when `exchange` finishes
    // and drops `sender`.
    let (response, _) = tokio::join!(exchange, connection);
    response
}

impl TraceContext {
    fn of(span: &SpanContext) -> TraceContext {
        let mut bytes = [0; TraceContext::BYTES];
        bytes[..16].copy_from_slice(&span.trace_id().to_bytes());
        bytes[16..24].copy_from_slice(&span.span_id().to_bytes());
        bytes[24] = span.trace_flags().to_u8();
        TraceContext(bytes)
    }

    fn span(&self) -> Option<SpanContext> {
        let (trace_id, rest) = self.0.split_first_chunk()?;
        let (span_id, flags) = rest.split_first_chunk()?;
        let (trace_id, span_id) = (TraceId::from_bytes(*trace_id), SpanId::from_bytes(*span_id));
        let span = SpanContext::new(
            trace_id,
            span_id,
            TraceFlags::new(flags[0]),
            true,
            TraceState::default(),
        );
        span.is_valid().then_some(span)
    }
}

/// Attaches the current span to a future that will run on another task.
pub fn in_current_span<F: Future>(future: F) -> impl Future<Output = F::Output> {
    if is_enabled() {
        Either::Left(future.with_current_context())
    } else {
        Either::Right(future)
    }
}

/// A request span. It ends when the last clone of its context is dropped.
#[derive(Clone)]
pub struct Span(Context);

impl Span {
    /// Runs a closure inside the span.
    pub fn enter<T>(&self, run: impl FnOnce() -> T) -> T {
        let _current = self.0.clone().attach();
        run()
    }

    /// Wraps a future so that it runs inside the span.
    pub fn instrument<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        future.with_context(self.0.clone())
    }

    /// Records the response status on the span.
    pub fn record_status(&self, status: StatusCode) {
        let span = self.0.span();
        span.set_attribute(KeyValue::new(
            "http.response.status_code",
            i64::from(status.as_u16()),
        ));
        if status.is_server_error() {
            span.set_status(Status::error(status.to_string()));
        }
    }
}

/// Returns whether tracing is enabled.
pub fn is_enabled() -> bool {
    TRACER.get().is_some()
}

/// Starts the span for a client request, if tracing is enabled. `route` is the matched path
/// pattern.
pub fn client_request_span(
    method: &Method,
    route: &'static str,
    headers: &HeaderMap,
) -> Option<Span> {
    let tracer = TRACER.get()?;
    let extracted = TraceContextPropagator::new()
        .extract_with_context(&Context::new(), &HeaderExtractor(headers));

    // Keep only the IDs and flags from the client's trace context, and drop `tracestate`. Spans
    // stay in memory until they are exported, so a client could waste memory by sending a large
    // `tracestate`.
    let parent = TraceContext::of(extracted.span().span_context()).span();
    let parent = parent.map_or_else(Context::new, |parent| {
        Context::new().with_remote_span_context(parent)
    });

    let method = METHODS
        .into_iter()
        .find(|known| method == known)
        .unwrap_or("_OTHER");
    let attributes = [
        KeyValue::new("http.request.method", method),
        KeyValue::new("http.route", route),
    ];

    let span = tracer
        .span_builder(format!("{method} {route}"))
        .with_kind(SpanKind::Server);
    Some(Span(
        parent.with_span(
            span.with_attributes(attributes)
                .start_with_context(tracer, &parent),
        ),
    ))
}

/// Starts the span for a peer request, if tracing is enabled.
pub fn peer_request_span(trace: TraceContext, name: &'static str) -> Option<Span> {
    let tracer = TRACER.get()?;
    let parent = Context::new().with_remote_span_context(trace.span()?);
    let span = tracer
        .span_builder(name)
        .with_kind(SpanKind::Server)
        .start_with_context(tracer, &parent);
    Some(Span(parent.with_span(span)))
}

/// Returns the trace context of the current request, for propagation to a peer.
pub fn current() -> Option<TraceContext> {
    TRACER.get()?;
    Context::map_current(|context| {
        context
            .has_active_span()
            .then(|| TraceContext::of(context.span().span_context()))
    })
}

/// Records on the current span whether the operation was served locally or forwarded.
pub fn record_route(route: Route) {
    if is_enabled() {
        let route = KeyValue::new("shoal.route", Route::TEXTS[route as usize]);
        Context::map_current(|context| context.span().set_attribute(route));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_context_round_trips_and_rejects_zeros() {
        let bytes = std::array::from_fn(|at| at as u8 + 1);
        let span = TraceContext(bytes).span().unwrap();
        assert_eq!(
            span.trace_id().to_string(),
            "0102030405060708090a0b0c0d0e0f10"
        );
        assert_eq!(span.span_id().to_string(), "1112131415161718");
        assert_eq!(TraceContext::of(&span), TraceContext(bytes));
        assert!(TraceContext([0; TraceContext::BYTES]).span().is_none());
    }
}
