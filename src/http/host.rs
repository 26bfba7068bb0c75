//! Parses the `Host` of a request (RFC 9110 section 7.2, RFC 9112 section 3.2) and checks it
//! against the node's allowed host names.
//!
//! The check defends against DNS rebinding. In this attack, the attacker's domain resolves to the
//! node's address, so a browser treats the node as having the same origin as the attacker's page.
//! The node can detect the attack only from the `Host` header, which contains the attacker's
//! domain.
//!
//! Invariant: IP addresses are always allowed, because DNS rebinding requires a host name.

use std::net::{Ipv4Addr, Ipv6Addr};

use hyper::Uri;
use hyper::header::HeaderValue;

/// `localhost` is always allowed. Browsers resolve it without a DNS query (RFC 6761, section 6.3),
/// so it cannot be used for DNS rebinding.
const LOCALHOST: &str = "localhost";

/// The host that a request is addressed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Host<'a> {
    /// The host as the client sent it, including any port.
    pub(super) text: &'a str,
    name: &'a str,
    is_address: bool,
}

impl<'a> Host<'a> {
    /// Parses a `Host` header. Returns `None` if it is malformed.
    pub(super) fn from_header(value: &'a HeaderValue) -> Option<Host<'a>> {
        Host::parse(value.to_str().ok()?)
    }

    /// Parses the host from an absolute request URI. This host takes precedence over the `Host`
    /// header. Returns `None` if the authority is malformed or contains userinfo.
    pub(super) fn from_target(target: &'a Uri) -> Option<Host<'a>> {
        Host::parse(target.authority()?.as_str())
    }

    fn parse(text: &'a str) -> Option<Host<'a>> {
        let (name, rest, is_address) = match text.strip_prefix('[') {
            Some(bracketed) => {
                let (address, rest) = bracketed.split_once(']')?;
                // Strip the zone ID of a link-local address.
                address.split('%').next()?.parse::<Ipv6Addr>().ok()?;
                (address, rest, true)
            }
            None => {
                let end = text
                    .bytes()
                    .position(|byte| byte == b':')
                    .unwrap_or(text.len());
                let (name, rest) = text.split_at(end);
                let is_address = name.parse::<Ipv4Addr>().is_ok();
                if !is_address && !name.bytes().all(is_reg_name_char) {
                    return None;
                }
                (name, rest, is_address)
            }
        };

        let port = if rest.is_empty() {
            rest
        } else {
            rest.strip_prefix(':')?
        };
        let is_port = port.len() <= 5 && port.bytes().all(|byte| byte.is_ascii_digit());
        is_port.then_some(Host {
            text,
            name,
            is_address,
        })
    }
}

/// Whether `byte` is valid in a registered name (`reg-name` in RFC 3986).
fn is_reg_name_char(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~%!$&'()*+,;=".contains(&byte)
}

/// The host names allowed in the `Host` header or URI of an unauthenticated request. IP addresses
/// and `localhost` are always allowed.
#[derive(Clone, Debug)]
pub(super) struct AllowedHosts(Vec<String>);

impl AllowedHosts {
    pub(super) fn new(names: Vec<String>) -> AllowedHosts {
        AllowedHosts(names)
    }

    /// Whether `host` is allowed.
    pub(super) fn allows(&self, host: Host<'_>) -> bool {
        // Ignore the trailing dot of a fully qualified name.
        let is_same = |name: &String| {
            name.trim_end_matches('.')
                .eq_ignore_ascii_case(host.name.trim_end_matches('.'))
        };
        host.is_address || host.name.eq_ignore_ascii_case(LOCALHOST) || self.0.iter().any(is_same)
    }

    /// Lists the allowed hosts, for error messages.
    pub(super) fn accepted(&self) -> String {
        let names = self.0.iter().map(|name| format!(", {name}"));
        format!(
            "an IP address or an allowed name ({LOCALHOST}{})",
            names.collect::<String>()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_a_name_or_address_with_optional_port() {
        for (text, name) in [
            ("localhost", "localhost"),
            ("10.0.0.1:8001", "10.0.0.1"),
            ("[::1]:8001", "::1"),
            ("[::1]", "::1"),
            ("node-1.example:", "node-1.example"),
            ("", ""),
        ] {
            assert_eq!(
                Host::parse(text).map(|host| host.name),
                Some(name),
                "{text}"
            );
        }

        for text in [
            "a b",
            "a/b",
            "user@a",
            "a:b",
            "a:1:2",
            "::1",
            "[::1",
            "[::1]8001",
            "[a]",
            "a:123456",
            "a,b c",
            "ä",
        ] {
            assert_eq!(Host::parse(text), None, "{text}");
        }
    }

    #[test]
    fn ip_addresses_and_configured_names_are_allowed() {
        let hosts = AllowedHosts::new(vec!["node1".into(), "cache.example.".into()]);
        for text in [
            "127.0.0.1",
            "192.0.2.7:80",
            "[2001:db8::1]:8001",
            "LocalHost:1",
            "node1",
            "NODE1:8001",
            "node1.:8001",
            "cache.example",
            "[fe80::1%3]:1",
        ] {
            assert!(
                Host::parse(text).is_some_and(|host| hosts.allows(host)),
                "{text}"
            );
        }

        for text in [
            "",
            "evil.example",
            "node1.evil.example",
            "localhost.",
            "127.0.0.1.evil.example",
            "0x7f.1",
            "1.2.3",
        ] {
            assert!(
                Host::parse(text).is_some_and(|host| !hosts.allows(host)),
                "{text}"
            );
        }
    }
}
