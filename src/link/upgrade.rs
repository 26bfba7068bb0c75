//! Opens an outgoing link: connects over TCP (with TLS if configured), sends the HTTP upgrade
//! request, and performs the handshake.
//!
//! Redirects are not followed. Any response other than `101 Switching Protocols` is treated as a
//! rejection, and the returned error includes the peer's reason.

use std::io;
use std::net::SocketAddr;

use bytes::BytesMut;
use shoal_runtime::TcpStream;
use shoal_security::{KeyId, Session, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::config::{CLUSTER_HEADER, FRAME_HEADER, LinkConfig, configure_socket};
use super::error::LinkError;
use super::handshake::{Ciphers, Established, Initiator};
use super::identity::{PeerIdentity, Target};
use super::message::Lane;

/// Maximum size of the response to an upgrade request.
const RESPONSE_BYTES_MAX: usize = 8 << 10;

/// An upgraded connection.
pub(super) struct Upgraded {
    pub(super) stream: Stream,
    /// Bytes that were read past the end of the upgrade response.
    pub(super) buffered: BytesMut,
    /// The underlying TLS session, if any.
    pub(super) session: Option<Session>,
    /// The key ID of the cluster secret used in the handshake, and the peer's identity. `None` if
    /// the cluster has no secret.
    pub(super) authenticated: Option<(KeyId, PeerIdentity)>,
    pub(super) ciphers: Ciphers,
    /// The largest frame that the peer accepts.
    pub(super) peer_frame_bytes_max: usize,
    /// The negotiated protocol version.
    pub(super) protocol: u8,
}

/// Connects to a peer and upgrades the connection to a link.
pub(super) async fn upgrade(
    target: Target<'_>,
    lane: Lane,
    config: &LinkConfig,
) -> Result<Upgraded, LinkError> {
    upgrade_as(target, lane, lane.as_str(), config).await
}

/// The same for a connection that has the socket options of `lane`, and announces itself as `name`.
pub(super) async fn upgrade_as(
    target: Target<'_>,
    lane: Lane,
    name: &'static str,
    config: &LinkConfig,
) -> Result<Upgraded, LinkError> {
    let address = target.address;
    let io_error = |error: io::Error| LinkError::unreachable(address, error.to_string());
    let (mut stream, session) = connect(address, lane, config).await?;

    let channel = session.as_ref().map(Session::channel_binding);
    let (initiator, request) = Initiator::new(config, target, name, channel);
    stream
        .write_all(request.as_bytes())
        .await
        .map_err(io_error)?;
    stream.flush().await.map_err(io_error)?;

    let (head, buffered) = read_head(&mut stream, address).await?;
    if !head.starts_with("HTTP/1.1 101 ") {
        if initiator.looped_back() {
            return Err(LinkError::SelfConnection(address));
        }
        let status = head.lines().next().unwrap_or_default();
        let message = read_reason(&mut stream, buffered, &head).await;
        let (reason, is_member) = initiator.rejected(
            |name| header(&head, name),
            message.as_deref().unwrap_or(status),
        );

        let reason = format!("link rejected: {reason}");
        if let Some(is_member) = is_member {
            return Err(LinkError::Incompatible {
                address,
                reason,
                is_member,
            });
        }
        // If the response echoes this cluster's name, the peer is a node of the same cluster.
        // Otherwise, it belongs to another cluster or is not a shoal node.
        return Err(match header(&head, CLUSTER_HEADER) {
            Some(name) if name == config.cluster => LinkError::rejected(address, reason),
            _ => LinkError::Foreign { address, reason },
        });
    }

    let Established {
        protocol,
        authenticated,
        ciphers,
        confirmation,
    } = initiator
        .finish(|name| header(&head, name))
        .map_err(|error| LinkError::rejected(address, error.to_string()))?;
    stream.write_all(&confirmation).await.map_err(io_error)?;
    stream.flush().await.map_err(io_error)?;

    let peer_frame_bytes_max = config.peer_frame_bytes_max(header(&head, FRAME_HEADER));
    Ok(Upgraded {
        stream,
        buffered,
        session,
        authenticated,
        ciphers,
        peer_frame_bytes_max,
        protocol,
    })
}

/// Connects to `address`, with TLS if it is configured.
async fn connect(
    address: SocketAddr,
    lane: Lane,
    config: &LinkConfig,
) -> Result<(Stream, Option<Session>), LinkError> {
    let io_error = |error: io::Error| LinkError::unreachable(address, error.to_string());
    let stream = TcpStream::connect(address)
        .await
        .map_err(|error| match error.kind() {
            io::ErrorKind::ConnectionRefused => LinkError::Refused(address),
            _ => io_error(error),
        })?;
    stream.set_nodelay(true).map_err(io_error)?;
    configure_socket(&stream, lane, config).map_err(io_error)?;
    let Some(tls) = &config.tls else {
        return Ok((Stream::Plain(stream), None));
    };
    let (stream, session) = tls
        .connect(stream, address)
        .await
        .map_err(|error| LinkError::rejected(address, format!("TLS error: {error}")))?;
    Ok((stream, Some(session)))
}

/// Reads the status line and headers of the HTTP response. Also returns any bytes that were read
/// past the headers.
async fn read_head(
    stream: &mut Stream,
    address: SocketAddr,
) -> Result<(String, BytesMut), LinkError> {
    let mut response = BytesMut::with_capacity(1 << 10);
    loop {
        if let Some(end) = response.windows(4).position(|window| window == b"\r\n\r\n") {
            let head = response.split_to(end + 4);
            return Ok((String::from_utf8_lossy(&head).into_owned(), response));
        }
        if response.len() > RESPONSE_BYTES_MAX {
            return Err(LinkError::Foreign {
                address,
                reason: "response is not valid HTTP".into(),
            });
        }
        let read = stream.read_buf(&mut response).await;
        if read.map_err(|error| LinkError::unreachable(address, error.to_string()))? == 0 {
            return Err(LinkError::unreachable(
                address,
                "connection closed during the HTTP upgrade",
            ));
        }
    }
}

/// Reads the body of an error response and returns its `message` field. Returns `None` if the body
/// is not a JSON error from the HTTP API.
async fn read_reason(stream: &mut Stream, mut body: BytesMut, head: &str) -> Option<String> {
    let bytes: usize = header(head, "content-length")?.parse().ok()?;
    while body.len() < bytes.min(RESPONSE_BYTES_MAX) {
        if stream.read_buf(&mut body).await.ok()? == 0 {
            return None;
        }
    }
    let error: serde_json::Value = serde_json::from_slice(&body).ok()?;
    Some(error.get("message")?.as_str()?.to_string())
}

pub(super) fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    let fields = head.lines().skip(1).filter_map(|line| line.split_once(':'));
    fields
        .filter(|(field, _)| field.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.trim())
        .next()
}
