//! How the asking end comes by a link: a connection, under TLS if that is spoken, an HTTP request, and the handshake.
//!
//! Follows nothing: an answer other than the upgrade is a refusal, which is quoted.

use std::io;
use std::net::SocketAddr;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::config::{
    CLUSTER_HEADER, FRAME_HEADER, LOSS_TIMEOUT, LinkConfig, PATH, PROTOCOL, RING_HEADER, RING_MEMBER,
};
use super::error::LinkError;
use super::handshake::{Asked, Introduction, Seals};
use super::message::Line;
use super::party::{Called, Party};
use super::protocols::Protocols;
use crate::runtime::{TcpStream, notice_loss};
use crate::security::{KeyId, Session, Stream};

/// The longest answer to an upgrade request.
const RESPONSE_BYTES_MAX: usize = 8 << 10;

/// An upgraded connection.
pub(super) struct Upgraded {
    pub(super) stream: Stream,
    /// What arrived on it already.
    pub(super) early: BytesMut,
    /// The TLS connection below.
    pub(super) session: Option<Session>,
    /// The secret that both ends have proved to hold, and the node at the other end; none if the cluster has no secret.
    pub(super) proved: Option<(KeyId, Party)>,
    pub(super) seals: Seals,
    /// The longest frame that the other end takes.
    pub(super) taken: usize,
    /// The number of the protocol that both ends use; see [`Protocols`].
    pub(super) protocol: u16,
}

/// Connects to a peer and asks it for a link.
pub(super) async fn upgrade(
    called: Called<'_>,
    line: Line,
    config: &LinkConfig,
) -> Result<Upgraded, LinkError> {
    let address = called.address;
    let failed = |error: io::Error| LinkError::unreachable(address, error.to_string());
    let (mut stream, session) = connect(address, config).await?;
    let asked = Asked::new(config, called).ok_or_else(|| Introduction::new(config));
    let request = format!(
        "GET {PATH} HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade\r\nupgrade: {PROTOCOL}\r\n\
         {CLUSTER_HEADER}: {}\r\n{RING_HEADER}: {}\r\n{FRAME_HEADER}: {}\r\n{}: {}\r\n{}: {}\r\n{}\r\n",
        config.cluster,
        config.ring,
        config.frame_bytes_max(),
        Protocols::HEADER,
        config.protocols,
        Line::HEADER,
        line.as_str(),
        asked.as_ref().map_or_else(|plain| plain.headers(config), |asked| asked.headers(config)),
    );
    stream.write_all(request.as_bytes()).await.map_err(failed)?;
    stream.flush().await.map_err(failed)?;
    let (head, early) = read_head(&mut stream, address).await?;
    if !head.starts_with("HTTP/1.1 101 ") {
        if asked.as_ref().map_or_else(Introduction::came_back, Asked::came_back) {
            return Err(LinkError::Itself(address));
        }
        let status = head.lines().next().unwrap_or_default();
        let reason = read_reason(&mut stream, early, &head).await;
        let reason = format!("it refused the link: {}", reason.as_deref().unwrap_or(status));
        if let Some(state) = header(&head, RING_HEADER) {
            return Err(LinkError::Incompatible { address, reason, is_member: state == RING_MEMBER });
        }
        // Only a node of this cluster repeats the name.
        return Err(match header(&head, CLUSTER_HEADER) {
            Some(name) if name == config.cluster => LinkError::rejected(address, reason),
            _ => LinkError::Foreign { address, reason },
        });
    }
    let protocol = config.protocols.share(header(&head, Protocols::HEADER));
    let protocol = protocol.map_err(|error| LinkError::rejected(address, error.to_string()))?;
    let channel = session.as_ref().map(Session::channel);
    let proved = asked.ok().map(|asked| asked.check(config, line, channel, |name| header(&head, name)));
    let proved = proved.transpose().map_err(|error| LinkError::rejected(address, error.to_string()))?;
    if let Some(proved) = &proved {
        stream.write_all(&proved.shown).await.map_err(failed)?;
        stream.flush().await.map_err(failed)?;
    }
    let taken = config.frame_bytes_taken(header(&head, FRAME_HEADER));
    let (proved, seals) = proved.map(|proved| ((proved.key, proved.peer), proved.seals)).unzip();
    Ok(Upgraded { stream, early, session, proved, seals: seals.flatten(), taken, protocol })
}

/// A connection to the port at `address`, under TLS if links go over it.
async fn connect(address: SocketAddr, config: &LinkConfig) -> Result<(Stream, Option<Session>), LinkError> {
    let failed = |error: io::Error| LinkError::unreachable(address, error.to_string());
    let stream = TcpStream::connect(address).await.map_err(|error| match error.kind() {
        io::ErrorKind::ConnectionRefused => LinkError::Refused(address),
        _ => failed(error),
    })?;
    stream.set_nodelay(true).map_err(failed)?;
    notice_loss(&stream, LOSS_TIMEOUT).map_err(failed)?;
    let Some(tls) = &config.tls else { return Ok((Stream::Plain(stream), None)) };
    let (stream, session) = tls
        .connect(stream, address)
        .await
        .map_err(|error| LinkError::rejected(address, format!("its TLS: {error}")))?;
    Ok((stream, Some(session)))
}

/// The head of the peer's answer, and the bytes that arrived behind it.
async fn read_head(stream: &mut Stream, address: SocketAddr) -> Result<(String, BytesMut), LinkError> {
    let mut response = BytesMut::with_capacity(1 << 10);
    loop {
        if let Some(end) = response.windows(4).position(|four| four == b"\r\n\r\n") {
            let head = response.split_to(end + 4);
            return Ok((String::from_utf8_lossy(&head).into_owned(), response));
        }
        if response.len() > RESPONSE_BYTES_MAX {
            return Err(LinkError::Foreign { address, reason: "it does not speak HTTP".into() });
        }
        let read = stream.read_buf(&mut response).await;
        if read.map_err(|error| LinkError::unreachable(address, error.to_string()))? == 0 {
            return Err(LinkError::unreachable(address, "it closed the connection instead of upgrading it"));
        }
    }
}

/// What the answer's body says, if it is an error in the interface's shape.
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
    fields.filter(|(field, _)| field.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim()).next()
}
