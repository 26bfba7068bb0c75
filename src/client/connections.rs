//! The connections to one node: kept between calls, and bounded.
//!
//! HTTP/1.1 answers one request at a time, so calls at the same time take a connection each, and wait for one when all are in use.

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
use hyper::header::{AUTHORIZATION, CONNECTION, HOST, HeaderName, HeaderValue};
use hyper::{Method, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

use super::answer::Received;
use super::call::{Call, JSON};
use super::sealed_key::{self, SCHEME, Sent};
use super::{Access, ClientError, Result};

/// What nodes answer to everyone.
const PROBES: [&str; 3] = ["/livez", "/readyz", "/api/v1/health"];
/// Maximum length of a response body: a value, or a description of the cluster.
const BODY_BYTES_MAX: usize = 1 << 30;

/// A connection that was idle for longer is closed and not used again: the node closes it after 75 s by default, perhaps while the next
/// request is on its way.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// How long an address of a name has for itself before the next one is tried as well: RFC 8305, section 5.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

pub(super) type Sender = SendRequest<Full<Bytes>>;

/// The way to one node.
pub(super) struct Connections {
    address: String,
    /// What each request says of the node and the client. An error if that cannot stand in a header.
    headers: Result<Vec<(HeaderName, HeaderValue)>>,
    access: Access,
    /// Open and without a request, each with the time since when. The last used one is at the end.
    idle: Mutex<Vec<(Sender, Instant)>>,
    /// A permit for each connection that may be in use.
    free: Semaphore,
}

/// How a request failed on a connection.
struct Failure {
    error: ClientError,
    /// Whether the request was not sent at all.
    is_unsent: bool,
}

impl Connections {
    /// For the node at `address`, `host:port`, and at most `most` calls at a time. Connects on first use.
    pub(super) fn new(address: &str, access: &Access, most: usize) -> Connections {
        // A malformed address fails when it is used, with an error that names it.
        let address = shoal_model::host_port(address).unwrap_or_else(|| address.into());
        Connections {
            headers: headers(&address, access.api_key.as_deref().filter(|_| !access.seals_key)),
            address,
            access: access.clone(),
            idle: Mutex::default(),
            free: Semaphore::new(most),
        }
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Sends a request and reads the whole response, whatever its status. The head of the response has to come until `head_by`, and
    /// the rest until `deadline`.
    pub(super) async fn exchange(
        &self,
        call: &Call,
        head_by: Instant,
        deadline: Instant,
    ) -> Result<Received> {
        let started = Instant::now();
        timeout_at(deadline, self.exchange_at_last(call, head_by)).await.unwrap_or_else(|_| {
            let timeout = deadline.saturating_duration_since(started);
            Err(ClientError::Timeout { address: self.address.clone(), timeout })
        })
    }

    async fn exchange_at_last(&self, call: &Call, head_by: Instant) -> Result<Received> {
        // A request that waits for a connection until then was surely not done.
        let permit = timeout_at(head_by, self.free.acquire()).await;
        let _permit = permit.map_err(|_| ClientError::Busy { address: self.address.clone() })?;
        // A node may close an idle connection at any moment, even while a request is on its way. It then goes on another one.
        while let Some(mut kept) = self.take_idle() {
            match self.send(&mut kept, call, head_by).await {
                Ok(response) => return self.finish(kept, response).await,
                Err(failure) if !failure.is_unsent && !call.is_repeatable => return Err(failure.error),
                Err(Failure { error: error @ ClientError::Timeout { .. }, .. }) => return Err(error),
                Err(_) => {}
            }
        }
        let mut sender = self.connect(head_by).await?;
        let response = self.send(&mut sender, call, head_by).await.map_err(|failure| failure.error)?;
        self.finish(sender, response).await
    }

    fn take_idle(&self) -> Option<Sender> {
        let mut idle = self.idle.lock();
        while let Some((sender, since)) = idle.pop() {
            if since.elapsed() > IDLE_MAX {
                // The others have been idle for longer.
                idle.clear();
            } else if !sender.is_closed() {
                return Some(sender);
            }
        }
        None
    }

    /// Reads the rest of a response, and keeps the connection.
    async fn finish(&self, sender: Sender, response: Response<Incoming>) -> Result<Received> {
        let answer = read(response).await?;
        self.idle.lock().push((sender, Instant::now()));
        Ok(answer)
    }

    async fn send(
        &self,
        sender: &mut Sender,
        call: &Call,
        head_by: Instant,
    ) -> std::result::Result<Response<Incoming>, Failure> {
        let unsent = |error| Failure { error, is_unsent: true };
        let headers = self.headers.as_deref().map_err(|error| unsent(error.clone()))?;
        let mut request = call.to_request(headers).map_err(unsent)?;
        let api_key = self.access.api_key.as_deref().filter(|_| self.access.seals_key);
        if let Some(api_key) = api_key.filter(|_| !PROBES.contains(&&*call.path)) {
            let sealed = Box::pin(self.sealed(sender, api_key, call, head_by)).await;
            request.headers_mut().insert(AUTHORIZATION, sealed.map_err(unsent)?);
        }
        // Just after a response, the connection is briefly not ready. It need not be closed for that.
        sender.ready().await.map_err(|error| unsent(self.unreachable(&error)))?;
        let started = Instant::now();
        match timeout_at(head_by, sender.try_send_request(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(mut failed)) => {
                if failed.take_message().is_some() {
                    return Err(unsent(self.unreachable(failed.error())));
                }
                let (address, reason) = (self.address.clone(), cause(failed.error()));
                Err(Failure { error: ClientError::Interrupted { address, reason }, is_unsent: false })
            }
            Err(_) => {
                let timeout = head_by.saturating_duration_since(started);
                let error = ClientError::Timeout { address: self.address.clone(), timeout };
                Err(Failure { error, is_unsent: false })
            }
        }
    }

    /// Does what [`Connections::exchange`] does, on a connection of its own: neither does the call wait for others, nor they for it.
    pub(super) async fn exchange_apart(
        &self,
        call: &Call,
        head_by: Instant,
        deadline: Instant,
    ) -> Result<Received> {
        let (_sender, response) = self.open(call, head_by).await?;
        timeout_at(deadline, read(response)).await.unwrap_or_else(|_| {
            let timeout = deadline.saturating_duration_since(head_by);
            Err(ClientError::Timeout { address: self.address.clone(), timeout })
        })
    }

    /// Opens a connection for one call that reads its response itself.
    pub(super) async fn open(&self, call: &Call, head_by: Instant) -> Result<(Sender, Response<Incoming>)> {
        let mut sender = self.connect(head_by).await?;
        let response = self.send(&mut sender, call, head_by).await.map_err(|failure| failure.error)?;
        Ok((sender, response))
    }

    async fn connect(&self, by: Instant) -> Result<Sender> {
        let started = Instant::now();
        timeout_at(by, self.connect_at_last()).await.unwrap_or_else(|_| {
            let waited = by.saturating_duration_since(started);
            Err(self.unreachable_for(format!("no connection within {:.1} s", waited.as_secs_f64())))
        })
    }

    async fn connect_at_last(&self) -> Result<Sender> {
        let addresses = lookup_host(&self.address).await.map_err(|error| self.unreachable(&error))?;
        let stream = connect_to_any(addresses).await.map_err(|error| self.unreachable(&error))?;
        // Fails if the connection is already closed. The handshake then reports that.
        let _ = stream.set_nodelay(true);
        let Some(tls) = &self.access.tls else { return self.shake_hands(stream).await };
        let host = self.address.rsplit_once(':').map_or(self.address.as_str(), |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        self.shake_hands(tls.connect(stream, host).await.map_err(|error| self.unreachable(&error))?).await
    }

    async fn shake_hands(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<Sender> {
        let connected = http1::handshake(TokioIo::new(stream)).await;
        let (sender, connection) = connected.map_err(|error| self.unreachable(&error))?;
        tokio::spawn(async move {
            // The request that an error interrupts reports it.
            let _ = connection.await;
        });
        Ok(sender)
    }

    /// The API key for one request to the node, which is asked for its name first. That happens on the request's own connection,
    /// because a load balancer may lead each connection to another node.
    async fn sealed(
        &self,
        sender: &mut Sender,
        api_key: &str,
        call: &Call,
        by: Instant,
    ) -> Result<HeaderValue> {
        #[derive(Deserialize)]
        struct Alive {
            node_id: String,
        }
        let response = self.send(sender, &Call::new(Method::GET, PROBES[0], JSON), by).await;
        let alive = timeout_at(by, read(response.map_err(|failure| failure.error)?)).await;
        let alive = alive.map_err(|_| self.unreachable_for("no response in time".into()))??;
        // A node that is stopping closes each connection after one response.
        if alive.head.headers.get(CONNECTION).is_some_and(|value| value == "close") {
            *sender = self.connect(by).await?;
        }
        let sent = Sent {
            node: &alive.json::<Alive>()?.node_id,
            method: call.method.as_str(),
            target: &call.path,
            // Before 1970, the node says that the clock is wrong.
            at_ms: UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64),
            nonce: rand::random(),
        };
        let value = HeaderValue::try_from(format!("{SCHEME} {}", sealed_key::seal(api_key, sent)));
        value.map_err(|error| ClientError::Invalid(error.to_string()))
    }

    fn unreachable(&self, error: &dyn Error) -> ClientError {
        self.unreachable_for(cause(error))
    }

    fn unreachable_for(&self, reason: String) -> ClientError {
        ClientError::Unreachable { address: self.address.clone(), reason }
    }
}

/// Connects to the first of these addresses that answers. One that does not answer delays the others only a little.
pub(super) async fn connect_to_any(mut addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let mut attempts = FuturesUnordered::new();
    let mut last_error = None;
    loop {
        match addresses.next() {
            Some(address) => attempts.push(TcpStream::connect(address)),
            None if attempts.is_empty() => {
                let no_address = || io::Error::new(io::ErrorKind::NotFound, "the name has no address");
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
    let invalid = |what| ClientError::Invalid(format!("the {what} has characters that HTTP cannot carry"));
    let mut headers = vec![(HOST, HeaderValue::try_from(address).map_err(|_| invalid("address"))?)];
    if let Some(api_key) = api_key {
        let mut value = HeaderValue::try_from(format!("Bearer {api_key}")).map_err(|_| invalid("API key"))?;
        value.set_sensitive(true);
        headers.push((AUTHORIZATION, value));
    }
    Ok(headers)
}

/// Hyper's error has the system's error as its source.
fn cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Reads the whole body of a response.
pub(super) async fn read(response: Response<Incoming>) -> Result<Received> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
    let body =
        body.map_err(|error| ClientError::Protocol(format!("the answer did not arrive whole: {error}")))?;
    Ok(Received { head, body: body.to_bytes() })
}
