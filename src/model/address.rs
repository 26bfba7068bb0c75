//! The forms in which operators, DNS and Kubernetes write the address of a node.

use std::net::{Ipv4Addr, SocketAddr};

/// Normalises an address to `host:port`, as resolvers and the `Host` header take it. `None` if the text is no address.
///
/// The host is a name, with or without a trailing dot, an IPv4 address, or an IPv6 address in brackets. Two forms of Kubernetes are
/// accepted, too: `tcp://host:port`, which it puts in the variable of a Service, and an IPv4 address in brackets, which
/// `[$(POD_IP)]:8001` yields on an IPv4 cluster.
///
/// ```
/// assert_eq!(shoal_model::host_port(" tcp://[10.0.0.5]:8001").as_deref(), Some("10.0.0.5:8001"));
/// assert_eq!(shoal_model::host_port("fd00::5:8001"), None);
/// ```
pub fn host_port(text: &str) -> Option<String> {
    let text = text.trim();
    let text = text.strip_prefix("tcp://").unwrap_or(text);
    let (host, port) = text.rsplit_once(':')?;
    port.parse::<u16>().ok()?;
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(ip) if ip.parse::<Ipv4Addr>().is_ok() => Some(format!("{ip}:{port}")),
        Some(_) => text.parse::<SocketAddr>().is_ok().then(|| text.into()),
        None => (!host.is_empty() && !host.contains([':', '[', ']', '/', ',', ' '])).then(|| text.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forms_of_dns_and_kubernetes_are_accepted() {
        for text in
            ["node1:1", "127.0.0.1:8001", "[::1]:8001", "[fe80::1%3]:1", "a_b.default.svc.cluster.local.:1"]
        {
            assert_eq!(host_port(text).as_deref(), Some(text));
        }
        for (text, normal) in
            [("tcp://[fd00::5]:1", "[fd00::5]:1"), ("[10.0.0.5]:1", "10.0.0.5:1"), (" a:1\n", "a:1")]
        {
            assert_eq!(host_port(text).as_deref(), Some(normal));
        }
        for text in
            ["::1:8001", "[::1:8001", "[node1]:1", ":8001", "node1", "node1:65536", "http://a:1", "a,b:1"]
        {
            assert_eq!(host_port(text), None, "{text}");
        }
    }
}
