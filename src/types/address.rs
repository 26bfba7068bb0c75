//! Parses node addresses in the formats used by operators, DNS and Kubernetes.

use std::net::{Ipv4Addr, SocketAddr};

/// Normalizes an address to `host:port`, the format that resolvers and the `Host` header expect.
/// Returns `None` if the address is invalid.
///
/// The host is a DNS name (with an optional trailing dot), an IPv4 address, or an IPv6 address in
/// brackets. Two Kubernetes formats are also accepted:
///
/// - `tcp://host:port`, as found in a Service's environment variable.
/// - An IPv4 address in brackets, which results from `[$(POD_IP)]:8001` on an IPv4 cluster.
///
/// ```
/// assert_eq!(shoal_types::host_port(" tcp://[10.0.0.5]:8001").as_deref(), Some("10.0.0.5:8001"));
/// assert_eq!(shoal_types::host_port("fd00::5:8001"), None);
/// ```
pub fn host_port(text: &str) -> Option<String> {
    let text = text.trim();
    let text = text.trim_prefix("tcp://");
    let (host, port) = text.rsplit_once(':')?;
    port.parse::<u16>().ok()?;
    match host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
    {
        Some(ip) if ip.parse::<Ipv4Addr>().is_ok() => Some(format!("{ip}:{port}")),
        Some(_) => text.parse::<SocketAddr>().is_ok().then(|| text.into()),
        None => (!host.is_empty() && !host.contains([':', '[', ']', '/', ',', ' ']))
            .then(|| text.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_dns_and_kubernetes_address_formats() {
        for text in [
            "node1:1",
            "127.0.0.1:8001",
            "[::1]:8001",
            "[fe80::1%3]:1",
            "a_b.default.svc.cluster.local.:1",
        ] {
            assert_eq!(host_port(text).as_deref(), Some(text));
        }

        for (text, normalized) in [
            ("tcp://[fd00::5]:1", "[fd00::5]:1"),
            ("[10.0.0.5]:1", "10.0.0.5:1"),
            (" a:1\n", "a:1"),
        ] {
            assert_eq!(host_port(text).as_deref(), Some(normalized));
        }

        for text in [
            "::1:8001",
            "[::1:8001",
            "[node1]:1",
            ":8001",
            "node1",
            "node1:65536",
            "http://a:1",
            "a,b:1",
        ] {
            assert_eq!(host_port(text), None, "{text}");
        }
    }
}
