//! Parses and resolves a node's listen address and advertised address.
//!
//! Invariant: the listening socket accepts traffic in the address family (IPv4 or IPv6) of the
//! advertised address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::str::FromStr;

use super::units::{HostName, HostPort, ValueError};
use super::{ConfigError, host_name, invalid_flag};
use crate::security::looks_like_secret;

/// The default port.
const DEFAULT_PORT: u16 = 8001;
/// Dummy destinations, used to find the source address of the default route. These addresses are
/// reserved for documentation (RFC 5737, RFC 3849), and no packets are sent to them.
const ROUTE_PROBES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// A node's listen address. `:8001` means all interfaces, and a host without a port uses the
/// default port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listen(pub(super) HostPort);

impl Default for Listen {
    fn default() -> Listen {
        Listen(HostPort::from_address(SocketAddr::from((
            Ipv4Addr::LOCALHOST,
            DEFAULT_PORT,
        ))))
    }
}

impl Listen {
    /// Returns the address at which local processes can reach the node.
    #[must_use]
    pub fn local_address(&self) -> HostPort {
        match self.0.as_str().parse::<SocketAddr>() {
            // Use 127.0.0.1 for both `0.0.0.0` and `[::]`. A socket bound to `[::]` also accepts
            // IPv4 connections, and some hosts do not have `::1` configured.
            Ok(address) if address.ip().is_unspecified() => {
                HostPort::from_address(SocketAddr::from((Ipv4Addr::LOCALHOST, address.port())))
            }
            _ => self.0.clone(),
        }
    }
}

impl FromStr for Listen {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Listen, ValueError> {
        if !text.starts_with(':') || text.parse::<IpAddr>().is_ok() {
            return with_default_port(text).parse().map(Listen);
        }
        // Listen on the IPv6 wildcard address, or on 0.0.0.0 if IPv6 is disabled on this system.
        let has_ipv6 = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
        let host = if has_ipv6 { "[::]" } else { "0.0.0.0" };
        format!("{host}{text}").parse().map(Listen)
    }
}

/// The address of another node. A host without a port uses the default port. It can also be a URL
/// with a port, as `shoal demo` prints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddress(pub(crate) HostPort);

impl FromStr for NodeAddress {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<NodeAddress, ValueError> {
        let address = match text.strip_prefix("http://") {
            Some(url) => url.trim_suffix('/').parse(),
            // Without brackets, the end of an IPv6 address could be a port.
            None if text.contains(':') && !text.ends_with(']') => text.parse(),
            None => with_default_port(text).parse(),
        };
        address.map(NodeAddress)
    }
}

fn with_default_port(address: &str) -> String {
    let bare = address.trim_start_matches('[').trim_end_matches(']');
    if let Ok(ip) = bare.parse::<IpAddr>() {
        return SocketAddr::new(ip, DEFAULT_PORT).to_string();
    }
    // Require a letter, so that a bare port such as `8001` is not mistaken for a host name.
    let is_name =
        address.parse::<HostName>().is_ok() && address.contains(|c: char| c.is_ascii_alphabetic());
    if is_name && !looks_like_secret(address) {
        format!("{address}:{DEFAULT_PORT}")
    } else {
        address.to_string()
    }
}

/// The address that a node advertises to other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Advertise {
    /// Advertise the local IP address that this host uses to reach the seed nodes.
    Auto,
    /// An explicit host and port.
    At(HostPort),
    /// An explicit IP address, combined with the listen port. Kubernetes provides a pod's address
    /// in this form.
    Ip(IpAddr),
}

impl FromStr for Advertise {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Advertise, ValueError> {
        if text.eq_ignore_ascii_case("auto") {
            return Ok(Advertise::Auto);
        }
        let ip = text.trim_matches(['[', ']']).parse().map(Advertise::Ip);
        ip.or_else(|_| text.parse().map(Advertise::At))
            .map_err(|ValueError(accepted)| {
                ValueError(format!(
                    "{accepted}; an IP address or \"auto\" is also accepted"
                ))
            })
    }
}

/// Resolves the address to advertise. Returns `None` if the node should advertise its listen
/// address. Port 0 in the result is a placeholder for the actual listen port, which is known once
/// the socket is bound.
pub(super) fn advertised(
    advertise: Option<&Advertise>,
    listen: SocketAddr,
    seeds: &[String],
) -> Result<Option<SocketAddr>, ConfigError> {
    match advertise {
        None if !listen.ip().is_unspecified() => Ok(None),
        None | Some(Advertise::Auto) => {
            Ok(Some(SocketAddr::new(detect_address(listen, seeds)?, 0)))
        }
        Some(Advertise::At(address)) => resolve_explicit(address, listen).map(Some),
        Some(Advertise::Ip(ip)) => resolve_explicit(
            &HostPort::from_address(SocketAddr::new(*ip, DEFAULT_PORT)),
            listen,
        )
        .map(|_| Some(SocketAddr::new(*ip, 0))),
    }
}

/// Resolves an explicit `--advertise` address. Returns the first result in an address family (IPv4
/// or IPv6) that the listening socket accepts.
fn resolve_explicit(address: &HostPort, listen: SocketAddr) -> Result<SocketAddr, ConfigError> {
    let (all, text) = (address.resolve("advertise")?, address.as_str());
    let Some(usable) = all
        .iter()
        .find(|candidate| listens_for(listen, candidate.ip()))
    else {
        let found = all
            .iter()
            .map(|candidate| candidate.ip().to_string())
            .collect::<Vec<_>>()
            .join(", ");
        return Err(invalid_flag(
            "advertise",
            text,
            format!(
                "resolves to {found}, but the listen address {listen} is in a different address family"
            ),
        ));
    };

    if usable.ip().is_unspecified() || usable.port() == 0 {
        return Err(invalid_flag(
            "advertise",
            text,
            "not reachable by other nodes; specify a concrete address and port, or use \"auto\"",
        ));
    }
    Ok(*usable)
}

/// Returns `true` if a socket bound to `listen` accepts traffic in the address family of `ip`.
fn listens_for(listen: SocketAddr, ip: IpAddr) -> bool {
    listen.is_ipv4() == ip.is_ipv4() || listen.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED)
}

/// Returns the local IP address that this host uses to reach the seed nodes. If there is no route
/// to a seed, falls back to another usable local address.
fn detect_address(listen: SocketAddr, seeds: &[String]) -> Result<IpAddr, ConfigError> {
    if !listen.ip().is_unspecified() {
        return Ok(listen.ip());
    }

    let known = seeds
        .iter()
        .filter_map(|seed| seed.to_socket_addrs().ok())
        .flatten();
    // Advertise a loopback address only as a last resort, because other machines cannot reach it. A
    // seed can resolve to loopback if, for example, the seed is this node's own host name.
    let (loopback_seeds, seeds): (Vec<_>, Vec<_>) = known.partition(|seed| seed.ip().is_loopback());

    let route_probes = ROUTE_PROBES.map(|ip| SocketAddr::new(ip, DEFAULT_PORT));
    let mut own: Vec<_> = (host_name(), DEFAULT_PORT)
        .to_socket_addrs()
        .into_iter()
        .flatten()
        .map(|own| own.ip())
        .collect();
    // Prefer IPv4, so that all nodes in a dual-stack network choose the same family.
    own.sort_by_key(IpAddr::is_ipv6);

    let mut routes = seeds
        .into_iter()
        .chain(route_probes)
        .filter_map(source_address)
        .chain(own.into_iter().filter(|ip| !ip.is_loopback()));
    let found = routes.find(|ip| listens_for(listen, *ip));
    let is_usable = |seed: &SocketAddr| listens_for(listen, seed.ip());
    found.or_else(|| loopback_seeds.iter().find(|seed| is_usable(seed)).map(SocketAddr::ip)).ok_or_else(|| {
        let reason = "cannot determine an address to advertise because this host has no routable address; set --advertise \
                      HOST:PORT to an address that other nodes can reach";
        invalid_flag("listen", &listen.to_string(), reason)
    })
}

/// Returns the source IP address that the OS would choose for packets sent to the given address.
fn source_address(to: SocketAddr) -> Option<IpAddr> {
    let any = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        IpAddr::V6(Ipv6Addr::UNSPECIFIED)
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    socket
        .local_addr()
        .ok()
        .map(|from| from.ip())
        .filter(|ip| !ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_listen_address_gets_defaults() {
        for (given, expected) in [
            (":9001", "[::]:9001"),
            ("0.0.0.0", "0.0.0.0:8001"),
            ("::", "[::]:8001"),
            ("[::1]", "[::1]:8001"),
            ("node1", "node1:8001"),
            ("node1.example:9001", "node1.example:9001"),
        ] {
            assert_eq!(given.parse::<Listen>().unwrap().0.as_str(), expected);
        }
        assert!("8001".parse::<Listen>().is_err() && "".parse::<Listen>().is_err());
    }

    #[test]
    fn wildcard_listener_is_reached_through_loopback() {
        for (listen, expected) in [
            (":9001", "127.0.0.1:9001"),
            ("[::]:9001", "127.0.0.1:9001"),
            ("10.0.0.5", "10.0.0.5:8001"),
            ("node1:9001", "node1:9001"),
        ] {
            assert_eq!(
                listen.parse::<Listen>().unwrap().local_address().as_str(),
                expected
            );
        }
    }

    #[test]
    fn advertised_address_must_match_the_listen_family() {
        let listen = |text: &str| text.parse::<SocketAddr>().unwrap();
        let resolve = |text: &str, at: &str| {
            advertised(Some(&text.parse().unwrap()), listen(at), &[])
                .map_err(|error| error.to_string())
        };

        assert_eq!(
            resolve("10.0.0.5:7", "0.0.0.0:8001").unwrap(),
            Some(listen("10.0.0.5:7"))
        );
        assert_eq!(
            resolve("10.0.0.5:7", "[::]:8001").unwrap(),
            Some(listen("10.0.0.5:7"))
        );

        let error = resolve("[fd00::5]:7", "0.0.0.0:8001").unwrap_err();
        assert!(
            error.contains(
                "resolves to fd00::5, but the listen address 0.0.0.0:8001 is in a different address family"
            ),
            "{error}"
        );
        assert!(
            resolve("0.0.0.0:8001", "0.0.0.0:8001")
                .unwrap_err()
                .contains("or use \"auto\"")
        );

        assert_eq!(
            resolve("fd00::5", "[::]:8001").unwrap(),
            Some(listen("[fd00::5]:0"))
        );
        assert_eq!(
            advertised(None, listen("10.0.0.5:8001"), &[]).unwrap(),
            None
        );
        assert_eq!(
            resolve("auto", "10.0.0.5:8001").unwrap(),
            Some(listen("10.0.0.5:0"))
        );
    }

    #[test]
    fn local_seed_is_reached_through_loopback() {
        assert_eq!(
            source_address("127.0.0.1:1".parse().unwrap()),
            Some(Ipv4Addr::LOCALHOST.into())
        );
    }
}
