//! Serves HTTP and Redis on one port, by detecting the protocol from a connection's first line.
//! This works because the client sends first in both protocols.
//!
//! Invariant: anything that a browser can send is classified as HTTP, so a malicious web page
//! cannot run Redis commands.

use std::io;

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::AsyncReadExt;

use crate::edge::{Caller, ConnectionState, Protocol, Rejection, TimeoutStream};
use crate::http::Http;
use crate::resp::Resp;
use crate::runtime::SMALL_VALUE_BYTES;
use crate::security;

/// The size of the first read, which matches hyper's initial read size. With a smaller read, hyper
/// would allocate a second buffer for the rest of the request.
const READ_BYTES: usize = 8 << 10;

/// Dispatches each connection to the HTTP or the Redis handler.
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

            // Skip leading empty lines, which both protocols ignore.
            first.advance(
                first
                    .iter()
                    .take_while(|byte| b"\r\n".contains(byte))
                    .count(),
            );
            if let Some(is_http) = is_http(&first, searched) {
                break is_http;
            }
        };

        stream.unread(first.freeze());
        if is_http {
            return self.http.serve(stream, caller, state).await;
        }
        // Box the Redis handler's future so that HTTP connections do not have to allocate space for
        // it.
        Box::pin(self.resp.serve(stream, caller, state)).await
    }

    fn rejection(rejection: Rejection, first: u8) -> Vec<u8> {
        if first == b'*' {
            Resp::rejection(rejection, first)
        } else {
            Http::rejection(rejection, first)
        }
    }
}

/// Returns whether a connection is HTTP, based on the bytes received so far (`first`). Returns
/// `None` if more bytes are needed. `searched` is the number of leading bytes that are already
/// known to contain no newline.
fn is_http(first: &[u8], searched: usize) -> Option<bool> {
    match *first.first()? {
        b'*' => return Some(false),
        // The client is starting a TLS handshake on a plaintext port. Do not wait for a newline,
        // which may never arrive. The HTTP handler rejects the connection immediately.
        security::FIRST_BYTE => return Some(true),
        _ => {}
    }

    match first[searched..].iter().position(|byte| *byte == b'\n') {
        Some(end) => Some(
            first[..searched + end]
                .windows(6)
                .any(|part| part == b" HTTP/"),
        ),
        // The first line is too long to be valid, so stop waiting for a newline. If the second word
        // looks like a URL path, treat the connection as HTTP so that the client gets a more useful
        // error.
        None if first.len() > SMALL_VALUE_BYTES => Some(
            first
                .split(|byte| *byte == b' ')
                .nth(1)
                .is_some_and(|target| target.starts_with(b"/")),
        ),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_line_determines_the_protocol() {
        let long = "x".repeat(SMALL_VALUE_BYTES);
        for (first, expected) in [
            ("*", Some(false)),
            ("PING\r\n", Some(false)),
            ("GET /a\r\nGET /a HTTP/1.1\r\n", Some(false)),
            ("GET /a HTTP/1.1\r\n", Some(true)),
            ("PRI * HTTP/2.0\r\n", Some(true)),
            ("GET /a", None),
            (&format!("POST /{long}"), Some(true)),
            (&format!("SET a {long}"), Some(false)),
        ] {
            assert_eq!(is_http(first.as_bytes(), 0), expected, "{first:.40}");
        }
    }
}
