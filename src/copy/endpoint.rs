//! Parses the source and the target.
//!
//! Invariant: a password is never displayed, so an error does not repeat its input.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use hyper::Uri;
use percent_encoding::percent_decode_str;

use crate::Error;

const DEFAULT_PORT: u16 = 6379;

/// One side of a copy.
pub enum Endpoint {
    /// `redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]`, or the same with `valkey`.
    Server(Server),
    /// A path. If it has a colon, it starts with `.` or `/`, so that a mistyped URL does not become
    /// a file.
    File(PathBuf),
}

impl Endpoint {
    pub(crate) fn database(&self) -> Option<u16> {
        match self {
            Endpoint::Server(server) => server.database,
            Endpoint::File(_) => None,
        }
    }
}

impl FromStr for Endpoint {
    type Err = Error;

    fn from_str(text: &str) -> Result<Endpoint, Error> {
        if text.starts_with(['.', '/']) || !text.contains(':') && text != "-" {
            return Ok(Endpoint::File(text.into()));
        }
        Server::parse(text).map(Endpoint::Server).ok_or(Error::Usage(
            "expected redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE] with a percent-encoded password, \
             or a path such as ./FILE",
        ))
    }
}

/// A server's address and credentials. It is displayed as `host:port`.
pub struct Server {
    /// Whether the scheme is `rediss`.
    pub uses_tls: bool,
    /// The password or API key, or empty.
    pub password: Vec<u8>,
    pub(crate) user: Vec<u8>,
    /// An IPv6 address has brackets.
    pub(crate) host: String,
    port: u16,
    pub(crate) database: Option<u16>,
}

impl Server {
    /// The parser of the `redis` crate does not tell database 0 from none, and links large Unicode
    /// tables.
    fn parse(url: &str) -> Option<Server> {
        let uri: Uri = url.parse().ok().filter(|_| !url.contains(['?', '#']))?;
        let authority = uri.authority()?.as_str();
        let (credentials, address) = authority.rsplit_once('@').unwrap_or((":", authority));
        let (user, password) = credentials.split_once(':')?;
        let host = uri.host().filter(|host| !host.is_empty())?;

        Some(Server {
            uses_tls: match &*uri.scheme_str()?.to_ascii_lowercase() {
                "redis" | "valkey" => false,
                "rediss" | "valkeys" => true,
                _ => return None,
            },
            password: percent_decode_str(password).collect(),
            user: percent_decode_str(user).collect(),
            host: host.into(),
            port: if address == host {
                DEFAULT_PORT
            } else {
                uri.port_u16()?
            },
            database: match uri.path().trim_start_matches('/') {
                "" => None,
                number => Some(number.parse().ok()?),
            },
        })
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_needs_only_a_host() {
        let short = Server::parse("redis://cache").unwrap();
        assert_eq!(
            (&*short.to_string(), short.database, short.uses_tls),
            ("cache:6379", None, false)
        );
        assert!(Server::parse("Valkeys://cache").unwrap().uses_tls);
        let long = Server::parse("rediss://app:a%2Fb:c@[::1]:8001/0").unwrap();
        assert_eq!(
            (&*long.to_string(), long.database, long.uses_tls),
            ("[::1]:8001", Some(0), true)
        );
        assert_eq!((long.user, long.password), ("app".into(), "a/b:c".into()));
    }

    #[test]
    fn mistyped_url_is_neither_a_file_nor_another_server() {
        let texts = "- a:8001 http://a redis:/:pw@a redis://pw@a redis://a:pw redis://u:1#2@a redis://u:1/2@a";
        for text in texts.split(' ') {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
        assert!(matches!("./12:00.keys".parse(), Ok(Endpoint::File(_))));
    }
}
