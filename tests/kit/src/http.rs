//! A minimal HTTP client that does not retry or normalize requests. [`request`] blocks and opens a
//! new connection for each call. [`Connection`] sends multiple requests over one connection.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The socket timeout. It is longer than the slowest response that any test expects.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The API key sent with every request, for tests whose nodes require one.
static API_KEY: Mutex<Option<String>> = Mutex::new(None);

/// Sets the API key for all subsequent requests from this process.
pub fn set_api_key(api_key: &str) {
    *API_KEY.lock().expect("API key lock should not be poisoned") = Some(api_key.into());
}

/// A complete HTTP response.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    headers: HashMap<String, String>,
    pub body: Vec<u8>,
}

impl Response {
    /// Parses the body as JSON. Panics if it is not valid JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error} in {self:?}"))
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    fn length(&self) -> Option<usize> {
        self.header("content-length")?.parse().ok()
    }

    /// Asserts the status code and returns the JSON body.
    #[track_caller]
    pub fn expect(&self, status: u16) -> Value {
        assert_eq!(self.status, status, "{}", self.text());
        self.json()
    }

    /// Asserts that this is a well-formed error response with the given status and code, and
    /// returns its message.
    #[track_caller]
    pub fn expect_error(&self, status: u16, code: &str) -> String {
        let body = self.expect(status);
        assert_eq!(body["error"], code, "{body}");
        assert!(is_time(&body["timestamp"]), "{body}");
        assert_eq!(self.header("content-type"), Some("application/json"));
        let message = body["message"].as_str().unwrap_or_default().to_string();
        assert!(!message.is_empty(), "{body}");
        message
    }
}

/// Returns whether `value` is an RFC 3339 UTC timestamp in this century.
pub fn is_time(value: &Value) -> bool {
    let text = value.as_str().unwrap_or_default();
    let date = text.get(..19).unwrap_or_default();
    let shape: String = date
        .chars()
        .map(|c| if c.is_ascii_digit() { '0' } else { c })
        .collect();
    shape == "0000-00-00T00:00:00" && date.starts_with("20") && text.ends_with('Z')
}

/// Sends one request on a new connection.
pub fn request(
    to: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> io::Result<Response> {
    exchange(
        to,
        &encode_request(
            to,
            method,
            path,
            &[&[("connection", "close")], headers].concat(),
            body,
        ),
    )
}

fn encode_request(
    to: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Vec<u8> {
    let mut head = format!("{method} {path} HTTP/1.1\r\nhost: {to}\r\n");
    for (name, value) in headers {
        head += &format!("{name}: {value}\r\n");
    }
    if let Some(api_key) = &*API_KEY.lock().expect("API key lock should not be poisoned") {
        head += &format!("authorization: Bearer {api_key}\r\n");
    }
    if !body.is_empty() || matches!(method, "PUT" | "POST") {
        head += &format!("content-length: {}\r\n", body.len());
    }
    head += "\r\n";
    [head.as_bytes(), body].concat()
}

/// Sends raw bytes and reads the response until the server closes the connection.
pub fn exchange(to: SocketAddr, bytes: &[u8]) -> io::Result<Response> {
    let mut stream = connect(to)?;
    // The write can fail if the server rejects the request early and closes the connection. Read
    // the response anyway, and report the write error only if there is no complete response.
    let sent = stream.write_all(bytes);
    let mut response = Vec::new();
    let received = stream.read_to_end(&mut response);
    parse(&response).ok_or_else(|| {
        let truncated = || {
            io::Error::other(format!(
                "incomplete response: {}",
                String::from_utf8_lossy(&response)
            ))
        };
        sent.err().or(received.err()).unwrap_or_else(truncated)
    })
}

pub fn connect(to: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Parses a response from all the bytes received before the connection closed.
pub fn parse(response: &[u8]) -> Option<Response> {
    // Skip an interim `100 Continue` response.
    let response = response
        .strip_prefix(b"HTTP/1.1 100 Continue\r\n\r\n")
        .unwrap_or(response);
    let (mut parsed, end) = parse_head(response)?;
    parsed.body = response[end..].to_vec();
    // Detect truncation by comparing the body length with `Content-Length`. Allow an empty body,
    // because responses to HEAD have none.
    let is_complete = parsed
        .length()
        .is_none_or(|length| parsed.body.len() == length || parsed.body.is_empty());
    is_complete.then_some(parsed)
}

/// Parses the status line and headers. Returns the response without its body, and the offset of the
/// body.
fn parse_head(response: &[u8]) -> Option<(Response, usize)> {
    let end = response.windows(4).position(|four| four == b"\r\n\r\n")?;
    let head = std::str::from_utf8(&response[..end]).ok()?;
    let mut lines = head.split("\r\n");
    let status = lines.next()?.split(' ').nth(1)?.parse().ok()?;
    let headers = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_string()))
        .collect();
    Some((
        Response {
            status,
            headers,
            body: Vec::new(),
        },
        end + 4,
    ))
}

/// A keep-alive connection for sequential requests. It cannot be reused after an error.
pub struct Connection {
    to: SocketAddr,
    stream: tokio::net::TcpStream,
    buffer: Vec<u8>,
}

impl Connection {
    pub async fn open(to: SocketAddr) -> io::Result<Connection> {
        let stream = tokio::net::TcpStream::connect(to).await?;
        stream.set_nodelay(true)?;
        Ok(Connection {
            to,
            stream,
            buffer: Vec::new(),
        })
    }

    pub async fn request(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> io::Result<Response> {
        self.stream
            .write_all(&encode_request(self.to, method, path, headers, body))
            .await?;
        loop {
            if let Some((mut response, start)) = parse_head(&self.buffer) {
                let end = start + response.length().unwrap_or(0);
                if self.buffer.len() >= end {
                    response.body = self.buffer[start..end].to_vec();
                    self.buffer.drain(..end);
                    return Ok(response);
                }
            }
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

/// Percent-encodes everything but letters and digits.
pub fn encode(key: &str) -> String {
    key.bytes().fold(String::new(), |mut out, byte| {
        if byte.is_ascii_alphanumeric() {
            out.push(byte as char);
        } else {
            out += &format!("%{byte:02X}");
        }
        out
    })
}
