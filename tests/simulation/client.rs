//! HTTP and Redis clients for the simulated network.
//!
//! The HTTP client keeps one connection per node. It connects on first use and reconnects if the
//! connection is lost.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{ACCEPT, CONTENT_TYPE, ETAG, HOST, HeaderName, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use shoal::security::{PROOF_HEADER, SignedRequest};
use shoal::types::{NodeId, UnixMs};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::{Duration, timeout};
use turmoil::net::TcpStream;

use crate::operation::{Action, Outcome};
use crate::world::{Access, CLUSTER, clock_ms};

/// How long a client waits for a response.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// The Redis reply for a missing key.
pub(crate) const NIL: &str = "$-1";

/// An HTTP response: the status, the `ETag` without its quotes, and the body.
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) etag: String,
    pub(crate) body: Bytes,
}

/// The reason a request got no response.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    NotSent,
    Unknown(String),
}

/// An HTTP client and its open connections.
pub(crate) struct Client {
    access: Access,
    nonce: u128,
    connections: BTreeMap<SocketAddr, SendRequest<Full<Bytes>>>,
}

impl Client {
    /// Creates a client with no open connections.
    pub(crate) fn new(access: Access) -> Client {
        // Give each client its own range of nonces, so that no request is rejected as a replay of
        // another client's request.
        static CLIENTS: AtomicU64 = AtomicU64::new(0);
        let nonce = u128::from(CLIENTS.fetch_add(1, Ordering::Relaxed)) << 64;
        Client {
            access,
            nonce,
            connections: BTreeMap::new(),
        }
    }

    /// Performs one operation on a key through the given node.
    pub(crate) async fn perform(
        &mut self,
        node: SocketAddr,
        key: usize,
        action: &Action,
    ) -> Outcome {
        let path = format!("/api/v1/cache/k{key}");
        let octets = (CONTENT_TYPE, "application/octet-stream".to_string());
        let result = match action {
            Action::Get => self.get(node, &path).await,
            Action::Put(value) => {
                self.send(node, Method::PUT, &path, &[octets], &self.access.pad(value))
                    .await
            }
            Action::PutWithTtl(value, ttl) => {
                self.send(
                    node,
                    Method::PUT,
                    &format!("{path}?ttl={ttl}"),
                    &[octets],
                    &self.access.pad(value),
                )
                .await
            }
            Action::Create(value) => {
                self.send(
                    node,
                    Method::PUT,
                    &path,
                    &[octets, (IF_NONE_MATCH, "*".into())],
                    &self.access.pad(value),
                )
                .await
            }
            Action::Replace(value, version) => {
                let condition = (IF_MATCH, format!("\"{version}\""));
                self.send(
                    node,
                    Method::PUT,
                    &path,
                    &[octets, condition],
                    &self.access.pad(value),
                )
                .await
            }
            Action::Delete => self.send(node, Method::DELETE, &path, &[], "").await,
        };
        self.outcome(action, result)
    }

    /// Flushes all keys with the given prefix. Returns the same outcomes as a delete.
    pub(crate) async fn flush(&mut self, node: SocketAddr, prefix: &str) -> Outcome {
        let result = self
            .send(
                node,
                Method::POST,
                &format!("/api/v1/flush?prefix={prefix}"),
                &[],
                "",
            )
            .await;
        self.outcome(&Action::Delete, result)
    }

    fn outcome(&self, action: &Action, result: Result<HttpResponse, Failure>) -> Outcome {
        match result {
            Ok(response) => to_outcome(action, response, &self.access),
            Err(Failure::NotSent) => Outcome::NotSent,
            Err(Failure::Unknown(reason)) => Outcome::Unknown(reason),
        }
    }

    /// Sends a GET that requests the value as raw bytes.
    pub(crate) async fn get(
        &mut self,
        node: SocketAddr,
        path: &str,
    ) -> Result<HttpResponse, Failure> {
        self.send(
            node,
            Method::GET,
            path,
            &[(ACCEPT, "application/octet-stream".into())],
            "",
        )
        .await
    }

    async fn send(
        &mut self,
        node: SocketAddr,
        method: Method,
        path: &str,
        headers: &[(HeaderName, String)],
        body: &str,
    ) -> Result<HttpResponse, Failure> {
        // Take the connection out of the map so that it is not reused if the response never
        // arrives.
        let connection = self
            .connections
            .remove(&node)
            .filter(|connection| !connection.is_closed());
        let exchange = async {
            let mut connection = match connection {
                Some(connection) => connection,
                None => connect(node).await?,
            };

            let mut request = Request::builder()
                .method(&method)
                .uri(path)
                .header(HOST, node.to_string());
            if let Some(keyring) = self
                .access
                .keyring
                .as_ref()
                .filter(|_| path.starts_with("/internal"))
            {
                self.nonce += 1;
                // The node ID is the host name up to the first dot.
                let name = turmoil::reverse_lookup(node.ip()).unwrap_or_default();
                let id =
                    NodeId::parse(name.split('.').next().unwrap_or_default()).map_err(unknown)?;
                let call = SignedRequest {
                    cluster: CLUSTER,
                    node: &id,
                    method: method.as_str(),
                    target: path,
                };
                request = request.header(
                    PROOF_HEADER,
                    call.sign(keyring, body.as_bytes(), UnixMs(clock_ms()), self.nonce),
                );
            }

            for (name, value) in headers {
                request = request.header(name, value);
            }
            let request = request
                .body(Full::from(body.to_string()))
                .map_err(unknown)?;

            let response = connection.send_request(request).await.map_err(unknown)?;
            let status = response.status().as_u16();
            let etag = response
                .headers()
                .get(ETAG)
                .and_then(|etag| etag.to_str().ok())
                .unwrap_or_default();
            let etag = etag.trim_matches('"').to_string();
            let body = response
                .into_body()
                .collect()
                .await
                .map_err(unknown)?
                .to_bytes();
            Ok((connection, HttpResponse { status, etag, body }))
        };

        let timed_out = |_| Failure::Unknown(format!("no answer within {} s", TIMEOUT.as_secs()));
        let (connection, response) = timeout(TIMEOUT, exchange).await.map_err(timed_out)??;
        self.connections.insert(node, connection);
        Ok(response)
    }
}

/// Sends a Redis command on a new connection. Returns the content of a bulk string reply, or the
/// first line of any other reply.
pub(crate) async fn redis(node: SocketAddr, command: &str) -> Result<String, Failure> {
    Ok(redis_pipeline(node, &[command.into()])
        .await?
        .concat()
        .concat())
}

/// Like [`Connection::pipeline`], on a new connection.
pub(crate) async fn redis_pipeline(
    node: SocketAddr,
    commands: &[String],
) -> Result<Vec<Vec<String>>, Failure> {
    let exchange = async { Connection::open(node).await?.pipeline(commands).await };
    timeout(TIMEOUT, exchange).await.map_err(unknown)?
}

/// A Redis connection.
pub(crate) struct Connection {
    stream: BufReader<TcpStream>,
    /// The keys of the invalidations that have arrived. `None` stands for all keys.
    pub(crate) invalidated: Vec<Option<String>>,
}

impl Connection {
    pub(crate) async fn open(node: SocketAddr) -> Result<Connection, Failure> {
        let stream = TcpStream::connect(node).await;
        Ok(Connection {
            stream: BufReader::new(stream.map_err(|_| Failure::NotSent)?),
            invalidated: Vec::new(),
        })
    }

    /// Sends commands in one pipeline. Each is split into arguments at spaces. Returns the elements
    /// of each reply, in the format of [`redis`]. Nested arrays are flattened.
    pub(crate) async fn pipeline(
        &mut self,
        commands: &[impl AsRef<str>],
    ) -> Result<Vec<Vec<String>>, Failure> {
        let mut request = String::new();
        for command in commands {
            let arguments: Vec<_> = command
                .as_ref()
                .split(' ')
                .map(|text| format!("${}\r\n{text}\r\n", text.len()))
                .collect();
            request += &format!("*{}\r\n{}", arguments.len(), arguments.concat());
        }
        self.stream
            .write_all(request.as_bytes())
            .await
            .map_err(unknown)?;

        let mut replies = Vec::new();
        while replies.len() < commands.len() {
            let is_push = self
                .stream
                .fill_buf()
                .await
                .map_err(unknown)?
                .starts_with(b">");
            let elements = self.read_elements().await?;
            if is_push {
                let keys = elements.into_iter().skip(1);
                self.invalidated
                    .extend(keys.map(|key| (key != NIL).then_some(key)));
            } else {
                replies.push(elements);
            }
        }
        Ok(replies)
    }

    /// Reads the next reply or message.
    pub(crate) async fn read_elements(&mut self) -> Result<Vec<String>, Failure> {
        let mut lines = (&mut self.stream).lines();
        let mut next_line = async || {
            let line = lines.next_line().await.map_err(unknown)?;
            line.ok_or_else(|| unknown("connection closed"))
        };

        let (mut elements, mut pending) = (Vec::new(), 1);
        while pending > 0 {
            pending -= 1;
            let line = next_line().await?;
            let count = line.get(1..).and_then(|count| count.parse::<usize>().ok());
            match (line.chars().next(), count) {
                (Some('*' | '>'), Some(count)) => pending += count,
                (Some('%'), Some(count)) => pending += 2 * count,
                (Some('$'), Some(_)) => elements.push(next_line().await?),
                (Some('_'), _) => elements.push(NIL.into()),
                _ => elements.push(line),
            }
        }
        Ok(elements)
    }
}

async fn connect(node: SocketAddr) -> Result<SendRequest<Full<Bytes>>, Failure> {
    let stream = TcpStream::connect(node)
        .await
        .map_err(|_| Failure::NotSent)?;
    let (connection, task) = handshake(TokioIo::new(stream)).await.map_err(unknown)?;
    tokio::spawn(async move {
        // Ignore connection errors here, because the pending request also receives them.
        let _ = task.await;
    });
    Ok(connection)
}

fn unknown(error: impl std::fmt::Display) -> Failure {
    Failure::Unknown(error.to_string())
}

fn to_outcome(action: &Action, response: HttpResponse, access: &Access) -> Outcome {
    let text = || access.unpad(&response.body);
    match (action, response.status) {
        (Action::Get, 200) => Outcome::Found {
            value: text(),
            version: response.etag,
        },
        (Action::Get, 404) => Outcome::Missing,
        (
            Action::Put(_) | Action::PutWithTtl(..) | Action::Create(_) | Action::Replace(..),
            200 | 204,
        ) => Outcome::Stored {
            version: response.etag,
        },
        (Action::Delete, 200) => Outcome::Deleted,
        (_, 412) => Outcome::ConditionFailed,
        (_, status) => {
            // Keep only the error code and message. The timestamp in the body comes from the real
            // clock, so it is not deterministic.
            let error: serde_json::Value =
                serde_json::from_slice(&response.body).unwrap_or_default();
            if error["error"] == "joining" {
                return Outcome::Joining;
            }
            Outcome::Unknown(format!("{status} {} {}", error["error"], error["message"]))
        }
    }
}
