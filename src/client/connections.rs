//! A bounded pool of keep-alive connections to one node.
//!
//! An HTTP/1.1 connection handles one request at a time, so each concurrent call uses a separate
//! connection. If all connections are in use, new calls wait.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, HeaderName, HeaderValue};
use hyper::{Method, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

use super::call::{Call, JSON};
use super::encrypted_key::{self, RequestContext, SCHEME};
use super::response::RawResponse;
use super::{Access, ClientError, Result};

/// The health probe paths, which require no authentication.
const PROBES: [&str; 3] = ["/livez", "/readyz", "/api/v1/health"];
/// Maximum size of a response body.
const BODY_BYTES_MAX: usize = 1 << 30;

/// Maximum idle time of a pooled connection. This is shorter than the node's default idle timeout
/// (75 s), so that the client does not reuse a connection just as the node closes it.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// How long to wait for a connection attempt before also trying the next resolved address (Happy
/// Eyeballs; RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

pub(super) type Sender = SendRequest<Full<Bytes>>;

/// The connection pool for one node.
pub(super) struct ConnectionPool {
    address: String,
    /// The `Host` and `Authorization` headers for every request. Holds an error if the address or
    /// the API key contains invalid characters.
    headers: Result<Vec<(HeaderName, HeaderValue)>>,
    access: Access,
    /// The idle connections, each with the time it became idle. The most recently used connection
    /// is last.
    idle: Mutex<Vec<(Sender, Instant)>>,
    /// Limits the number of connections in use.
    permits: Semaphore,
}

/// A failed attempt to send a request on a connection.
struct Failure {
    error: ClientError,
    /// Whether the attempt failed before any part of the request was sent.
    is_unsent: bool,
}

impl ConnectionPool {
    /// Creates a connection pool for the node at `address` (`host:port`). The pool allows up to
    /// `max_connections` concurrent calls, and connects on first use.
    pub(super) fn new(address: &str, access: &Access, max_connections: usize) -> ConnectionPool {
        // Do not reject a malformed address here. The first call will fail with an error that
        // includes the address.
        let address = shoal_types::host_port(address).unwrap_or_else(|| address.into());
        ConnectionPool {
            headers: headers(
                &address,
                access.api_key.as_deref().filter(|_| !access.encrypts_key),
            ),
            address,
            access: access.clone(),
            idle: Mutex::default(),
            permits: Semaphore::new(max_connections),
        }
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Sends a request and reads the full response, regardless of its status code. The response
    /// headers must arrive by `head_deadline`, and the body by `deadline`.
    pub(super) async fn exchange(
        &self,
        call: &Call,
        head_deadline: Instant,
        deadline: Instant,
    ) -> Result<RawResponse> {
        let started = Instant::now();
        timeout_at(deadline, self.exchange_inner(call, head_deadline))
            .await
            .unwrap_or_else(|_| {
                let timeout = deadline.saturating_duration_since(started);
                Err(ClientError::Timeout {
                    address: self.address.clone(),
                    timeout,
                })
            })
    }

    async fn exchange_inner(&self, call: &Call, head_deadline: Instant) -> Result<RawResponse> {
        // If waiting for a permit times out, the request has not been sent, so report `Busy` rather
        // than `Timeout`.
        let permit = timeout_at(head_deadline, self.permits.acquire()).await;
        let _permit = permit.map_err(|_| ClientError::Busy {
            address: self.address.clone(),
        })?;

        // The node may close a pooled connection at any time, even just after the client has sent a
        // request on it. In that case, retry on another connection if the request is idempotent or
        // was never sent.
        while let Some(mut pooled) = self.take_idle() {
            match self.send(&mut pooled, call, head_deadline).await {
                Ok(response) => return self.finish(pooled, response).await,
                Err(failure) if !failure.is_unsent && !call.is_idempotent => {
                    return Err(failure.error);
                }
                Err(Failure {
                    error: error @ ClientError::Timeout { .. },
                    ..
                }) => return Err(error),
                Err(_) => {}
            }
        }

        let mut sender = self.connect(head_deadline).await?;
        let response = self
            .send(&mut sender, call, head_deadline)
            .await
            .map_err(|failure| failure.error)?;
        self.finish(sender, response).await
    }

    fn take_idle(&self) -> Option<Sender> {
        let mut idle = self.idle.lock();
        while let Some((sender, since)) = idle.pop() {
            if since.elapsed() > IDLE_MAX {
                // Discard all remaining connections, because they have been idle even longer than
                // this one.
                idle.clear();
            } else if !sender.is_closed() {
                return Some(sender);
            }
        }
        None
    }

    /// Reads the response body and returns the connection to the pool.
    async fn finish(&self, sender: Sender, response: Response<Incoming>) -> Result<RawResponse> {
        let received = read(response).await?;
        self.idle.lock().push((sender, Instant::now()));
        Ok(received)
    }

    async fn send(
        &self,
        sender: &mut Sender,
        call: &Call,
        head_deadline: Instant,
    ) -> std::result::Result<Response<Incoming>, Failure> {
        let unsent = |error| Failure {
            error,
            is_unsent: true,
        };
        let headers = self
            .headers
            .as_deref()
            .map_err(|error| unsent(error.clone()))?;
        let mut request = call.to_request(headers).map_err(unsent)?;

        if let Some(api_key) = self.access.api_key.as_deref()
            && self.access.encrypts_key
            && !PROBES.contains(&&*call.path)
        {
            let authorization =
                Box::pin(self.encrypted_key(sender, api_key, call, head_deadline)).await;
            request
                .headers_mut()
                .insert(AUTHORIZATION, authorization.map_err(unsent)?);
        }

        // Wait until the connection can accept a request. Even a healthy connection may not be
        // ready immediately after the previous response.
        sender
            .ready()
            .await
            .map_err(|error| unsent(self.unreachable(&error)))?;

        let started = Instant::now();
        match timeout_at(head_deadline, sender.try_send_request(request)).await {
            Ok(Ok(response)) if is_gateway_error(&response) => {
                let reason = format!("a proxy responded with {}", response.status());
                let error = ClientError::Interrupted {
                    address: self.address.clone(),
                    reason,
                };
                Err(Failure {
                    error,
                    is_unsent: false,
                })
            }
            Ok(Ok(response)) => Ok(response),
            Ok(Err(mut failed)) => {
                if failed.take_message().is_some() {
                    return Err(unsent(self.unreachable(failed.error())));
                }
                let (address, reason) = (self.address.clone(), cause(failed.error()));
                Err(Failure {
                    error: ClientError::Interrupted { address, reason },
                    is_unsent: false,
                })
            }
            Err(_) => {
                let timeout = head_deadline.saturating_duration_since(started);
                let error = ClientError::Timeout {
                    address: self.address.clone(),
                    timeout,
                };
                Err(Failure {
                    error,
                    is_unsent: false,
                })
            }
        }
    }

    /// Like [`ConnectionPool::exchange`], but uses a dedicated connection, so the call neither
    /// waits for nor blocks other calls.
    pub(super) async fn exchange_dedicated(
        &self,
        call: &Call,
        head_deadline: Instant,
        deadline: Instant,
    ) -> Result<RawResponse> {
        let (_sender, response) = self.open(call, head_deadline).await?;
        timeout_at(deadline, read(response))
            .await
            .unwrap_or_else(|_| {
                let timeout = deadline.saturating_duration_since(head_deadline);
                Err(ClientError::Timeout {
                    address: self.address.clone(),
                    timeout,
                })
            })
    }

    /// Sends a request on a dedicated connection, and returns the response without reading its
    /// body.
    pub(super) async fn open(
        &self,
        call: &Call,
        head_deadline: Instant,
    ) -> Result<(Sender, Response<Incoming>)> {
        let mut sender = self.connect(head_deadline).await?;
        let response = self
            .send(&mut sender, call, head_deadline)
            .await
            .map_err(|failure| failure.error)?;
        Ok((sender, response))
    }

    async fn connect(&self, deadline: Instant) -> Result<Sender> {
        let started = Instant::now();
        timeout_at(deadline, self.connect_inner())
            .await
            .unwrap_or_else(|_| {
                let waited = deadline.saturating_duration_since(started);
                Err(self.unreachable_with(format!(
                    "connection timed out after {:.1} s",
                    waited.as_secs_f64()
                )))
            })
    }

    async fn connect_inner(&self) -> Result<Sender> {
        let addresses = lookup_host(&self.address)
            .await
            .map_err(|error| self.unreachable(&error))?;
        let stream = connect_to_any(addresses)
            .await
            .map_err(|error| self.unreachable(&error))?;
        // `set_nodelay` fails only if the connection is already closed. In that case, the handshake
        // reports the error.
        let _ = stream.set_nodelay(true);

        let Some(tls) = &self.access.tls else {
            return self.handshake(stream).await;
        };

        let host = self
            .address
            .rsplit_once(':')
            .map_or(self.address.as_str(), |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        self.handshake(
            tls.connect(stream, host)
                .await
                .map_err(|error| self.unreachable(&error))?,
        )
        .await
    }

    async fn handshake(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<Sender> {
        let connected = http1::handshake(TokioIo::new(stream)).await;
        let (sender, connection) = connected.map_err(|error| self.unreachable(&error))?;
        tokio::spawn(async move {
            // Ignore connection errors here. The caller receives them as the result of its request.
            let _ = connection.await;
        });
        Ok(sender)
    }

    /// Encrypts the API key for one request. Encryption needs the receiving node's ID, so this
    /// method first fetches the ID over `sender`. The caller must send its request over `sender`
    /// too, because a load balancer could route another connection to a different node.
    async fn encrypted_key(
        &self,
        sender: &mut Sender,
        api_key: &str,
        call: &Call,
        deadline: Instant,
    ) -> Result<HeaderValue> {
        #[derive(Deserialize)]
        struct Alive {
            node_id: String,
        }

        let response = self
            .send(sender, &Call::new(Method::GET, PROBES[0], JSON), deadline)
            .await;
        let alive = timeout_at(deadline, read(response.map_err(|failure| failure.error)?)).await;
        let alive = alive
            .map_err(|_| self.unreachable_with("timed out waiting for a response".into()))??;

        // A node that is shutting down closes the connection after each response. In that case,
        // open a new connection for the caller's request.
        if alive
            .head
            .headers
            .get(CONNECTION)
            .is_some_and(|value| value == "close")
        {
            *sender = self.connect(deadline).await?;
        }

        let context = RequestContext {
            node: &alive.json::<Alive>()?.node_id,
            method: call.method.as_str(),
            target: &call.path,
            // If the system clock is before 1970, send 0. The node then reports clock skew.
            at_ms: UNIX_EPOCH
                .elapsed()
                .map_or(0, |since| since.as_millis() as u64),
            nonce: rand::random(),
        };
        let value = HeaderValue::try_from(format!(
            "{SCHEME} {}",
            encrypted_key::encrypt(api_key, context)
        ));
        value.map_err(|error| ClientError::Invalid(error.to_string()))
    }

    fn unreachable(&self, error: &dyn Error) -> ClientError {
        self.unreachable_with(cause(error))
    }

    fn unreachable_with(&self, reason: String) -> ClientError {
        ClientError::Unreachable {
            address: self.address.clone(),
            reason,
        }
    }
}

/// Tries each address and returns the first successful connection. Attempts start at short
/// intervals and run concurrently, so an unresponsive address causes only a brief delay.
pub(super) async fn connect_to_any(
    mut addresses: impl Iterator<Item = SocketAddr>,
) -> io::Result<TcpStream> {
    let mut attempts = FuturesUnordered::new();
    let mut last_error = None;
    loop {
        match addresses.next() {
            Some(address) => attempts.push(TcpStream::connect(address)),
            None if attempts.is_empty() => {
                let no_address = || {
                    io::Error::new(
                        io::ErrorKind::NotFound,
                        "host name resolved to no addresses",
                    )
                };
                return Err(last_error.unwrap_or_else(no_address));
            }
            None => {}
        }

        match timeout(ATTEMPT_DELAY, attempts.next()).await {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(error))) => last_error = Some(error),
            Ok(None) | Err(_) => {}
        }
    }
}

fn headers(address: &str, api_key: Option<&str>) -> Result<Vec<(HeaderName, HeaderValue)>> {
    let invalid = |what| {
        ClientError::Invalid(format!(
            "{what} contains characters that are invalid in an HTTP header"
        ))
    };
    let mut headers = vec![(
        HOST,
        HeaderValue::try_from(address).map_err(|_| invalid("address"))?,
    )];
    if let Some(api_key) = api_key {
        let mut value =
            HeaderValue::try_from(format!("Bearer {api_key}")).map_err(|_| invalid("API key"))?;
        value.set_sensitive(true);
        headers.push((AUTHORIZATION, value));
    }
    Ok(headers)
}

/// Whether a proxy reports that it could not reach the node, or lost it. A node's own 503 is JSON.
fn is_gateway_error(response: &Response<Incoming>) -> bool {
    match response.status() {
        StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => true,
        StatusCode::SERVICE_UNAVAILABLE => response
            .headers()
            .get(CONTENT_TYPE)
            .is_some_and(|kind| kind != JSON),
        _ => false,
    }
}

/// Returns the message of the error's source, or of the error itself if it has no source. This
/// exposes the OS errors that hyper wraps in its own error type.
fn cause(error: &dyn Error) -> String {
    error
        .source()
        .map_or_else(|| error.to_string(), ToString::to_string)
}

/// Reads the whole body of a response.
pub(super) async fn read(response: Response<Incoming>) -> Result<RawResponse> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
    let body = body.map_err(|error| {
        ClientError::Protocol(format!("failed to read the response body: {error}"))
    })?;
    Ok(RawResponse {
        head,
        body: body.to_bytes(),
    })
}
