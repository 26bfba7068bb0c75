//! The one port of a node: the first line of a connection tells whether it speaks HTTP or Redis.
//!
//! No client of either protocol waits for the server to speak. Invariant: whatever a browser can be made to send is HTTP, so no web
//! page can have its request read as commands.

use std::io;

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::AsyncReadExt;

use crate::edge::{Caller, ConnectionState, Protocol, Rejection, TimeoutStream};
use crate::http::Http;
use crate::resp::Resp;
use crate::runtime::SHORT_BYTES;
use crate::security;

/// As much as hyper reads at first. It takes a second buffer for the rest of a request that it gets in smaller parts.
const READ_BYTES: usize = 8 << 10;

/// Both protocols.
pub(super) struct SharedPort {
    pub(super) http: Http,
    pub(super) resp: Resp,
}

impl Protocol for SharedPort {
    async fn serve(
        &self,
        mut stream: TimeoutStream,
        caller: &Caller,
        state: &ConnectionState,
    ) -> io::Result<()> {
        let mut first = BytesMut::new();
        let is_http = loop {
            let searched = first.len();
            first.reserve(READ_BYTES);
            if stream.read_buf(&mut (&mut first).limit(READ_BYTES)).await? == 0 {
                break true;
            }
            // Both protocols ignore empty lines before a request.
            first.advance(first.iter().take_while(|byte| b"\r\n".contains(byte)).count());
            if let Some(is_http) = is_http(&first, searched) {
                break is_http;
            }
        };
        stream.unread(first.freeze());
        if is_http {
            return self.http.serve(stream, caller, state).await;
        }
        // In a box, so that HTTP connections do not carry it.
        Box::pin(self.resp.serve(stream, caller, state)).await
    }

    fn rejection(rejection: Rejection, first: u8) -> Vec<u8> {
        if first == b'*' { Resp::rejection(rejection, first) } else { Http::rejection(rejection, first) }
    }
}

/// Whether a connection that begins so speaks HTTP. None if that takes more bytes. The `searched` ones have no end of a line.
fn is_http(first: &[u8], searched: usize) -> Option<bool> {
    match *first.first()? {
        b'*' => return Some(false),
        // A handshake of TLS at a port without it has no line, and is refused at once.
        security::FIRST_BYTE => return Some(true),
        _ => {}
    }
    match first[searched..].iter().position(|byte| *byte == b'\n') {
        Some(end) => Some(first[..searched + end].windows(6).any(|part| part == b" HTTP/")),
        // A line of this length is too long for any key. If a path follows its first word, HTTP has the better error.
        None if first.len() > SHORT_BYTES => {
            Some(first.split(|byte| *byte == b' ').nth(1).is_some_and(|target| target.starts_with(b"/")))
        }
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_tells_the_protocol() {
        let long = "x".repeat(SHORT_BYTES);
        for (first, wanted) in [
            ("*", Some(false)),
            ("PING\r\n", Some(false)),
            ("GET /a\r\nGET /a HTTP/1.1\r\n", Some(false)),
            ("GET /a HTTP/1.1\r\n", Some(true)),
            ("PRI * HTTP/2.0\r\n", Some(true)),
            ("GET /a", None),
            (&format!("POST /{long}"), Some(true)),
            (&format!("SET a {long}"), Some(false)),
        ] {
            assert_eq!(is_http(first.as_bytes(), 0), wanted, "{first:.40}");
        }
    }
}
