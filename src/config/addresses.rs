//! The address that a node listens on, and the address that it tells other nodes.
//!
//! Invariant: a node listens for the address family of the address that it tells others.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::str::FromStr;

use super::units::{HostName, HostPort, ValueError};
use super::{ConfigError, bad, host_name};

/// The default port.
const PORT: u16 = 8001;
/// Addresses to ask the system for a route to. They are from documentation prefixes (RFC 5737, RFC 3849), and nothing is sent
/// there.
const FAR: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// The address that a node listens on. `:8001` means every address of this machine, and a host alone gets the default port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listen(pub(super) HostPort);

impl Default for Listen {
    fn default() -> Listen {
        Listen(HostPort::of(SocketAddr::from((Ipv4Addr::LOCALHOST, PORT))))
    }
}

impl Listen {
    /// The address at which processes on this machine reach the node.
    #[must_use]
    pub fn from_here(&self) -> HostPort {
        match self.0.as_str().parse::<SocketAddr>() {
            // Who listens on every IPv6 address gets what is sent by IPv4, too; the other way round there may be no ::1.
            Ok(address) if address.ip().is_unspecified() => {
                HostPort::of(SocketAddr::from((Ipv4Addr::LOCALHOST, address.port())))
            }
            _ => self.0.clone(),
        }
    }
}

impl FromStr for Listen {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Listen, ValueError> {
        complete(text).parse().map(Listen)
    }
}

fn complete(listen: &str) -> String {
    let bare = listen.trim_start_matches('[').trim_end_matches(']');
    if let Ok(ip) = bare.parse::<IpAddr>() {
        return SocketAddr::new(ip, PORT).to_string();
    }
    if listen.starts_with(':') {
        // The system may be without IPv6.
        let has_ipv6 = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
        return if has_ipv6 { format!("[::]{listen}") } else { format!("0.0.0.0{listen}") };
    }
    // A number alone stays as it is, so that the error asks for host and port.
    let is_name = listen.parse::<HostName>().is_ok() && listen.contains(|c: char| c.is_ascii_alphabetic());
    if is_name { format!("{listen}:{PORT}") } else { listen.to_string() }
}

/// The address that a node tells other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Advertise {
    /// This machine's address on the route to the nodes that it joins.
    Auto,
    /// An address that an operator chose.
    At(HostPort),
    /// An IP address that an operator chose, with the port that the node listens on. Kubernetes gives a pod's address so.
    Ip(IpAddr),
}

impl FromStr for Advertise {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Advertise, ValueError> {
        if text == "auto" {
            return Ok(Advertise::Auto);
        }
        let ip = text.trim_matches(['[', ']']).parse().map(Advertise::Ip);
        ip.or_else(|_| text.parse().map(Advertise::At))
            .map_err(|ValueError(accepted)| ValueError(format!("{accepted}, or an IP address, or auto")))
    }
}

/// The address that other nodes are told. `None`: the address that the node listens on. Port 0 stands for the listener's real
/// port.
pub(super) fn advertised(
    advertise: Option<&Advertise>,
    listen: SocketAddr,
    seeds: &[String],
) -> Result<Option<SocketAddr>, ConfigError> {
    match advertise {
        None if !listen.ip().is_unspecified() => Ok(None),
        None | Some(Advertise::Auto) => Ok(Some(SocketAddr::new(towards(listen, seeds)?, 0))),
        Some(Advertise::At(address)) => told(address, listen).map(Some),
        Some(Advertise::Ip(ip)) => {
            told(&HostPort::of(SocketAddr::new(*ip, PORT)), listen).map(|_| Some(SocketAddr::new(*ip, 0)))
        }
    }
}

/// Resolves a given address, and takes the first result of a family that the node listens for.
fn told(address: &HostPort, listen: SocketAddr) -> Result<SocketAddr, ConfigError> {
    let (all, text) = (address.resolve("advertise")?, address.as_str());
    let Some(usable) = all.iter().find(|one| listens_for(listen, one.ip())) else {
        let found = all.iter().map(|one| one.ip().to_string()).collect::<Vec<_>>().join(", ");
        return Err(bad(
            "advertise",
            text,
            format!("is {found}, and a node that listens on {listen} is not there"),
        ));
    };
    if usable.ip().is_unspecified() || usable.port() == 0 {
        return Err(bad("advertise", text, "others could not reach that; name an address and port, or auto"));
    }
    Ok(*usable)
}

/// Whether a socket bound to `listen` receives what is sent to an address of this family.
fn listens_for(listen: SocketAddr, ip: IpAddr) -> bool {
    listen.is_ipv4() == ip.is_ipv4() || listen.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED)
}

/// This machine's address on the route to the seeds. Without a route to them, its address on any other route.
fn towards(listen: SocketAddr, seeds: &[String]) -> Result<IpAddr, ConfigError> {
    if !listen.ip().is_unspecified() {
        return Ok(listen.ip());
    }
    let known = seeds.iter().filter_map(|seed| seed.to_socket_addrs().ok()).flatten();
    // A name that resolves to loopback may be this node's own, and no other machine reaches that address.
    let (near, seeds): (Vec<_>, Vec<_>) = known.partition(|seed| seed.ip().is_loopback());
    let far = FAR.map(|ip| SocketAddr::new(ip, PORT));
    let mut own: Vec<_> =
        (host_name(), PORT).to_socket_addrs().into_iter().flatten().map(|own| own.ip()).collect();
    // All nodes of a network with both families choose the same one.
    own.sort_by_key(IpAddr::is_ipv6);
    let mut routes =
        seeds.into_iter().chain(far).filter_map(source).chain(own.into_iter().filter(|ip| !ip.is_loopback()));
    let found = routes.find(|ip| listens_for(listen, *ip));
    let is_near = |seed: &SocketAddr| listens_for(listen, seed.ip());
    found.or_else(|| near.iter().find(|seed| is_near(seed)).map(SocketAddr::ip)).ok_or_else(|| {
        let reason = "listens on every address, and none of this machine's leads anywhere: add --advertise HOST:PORT with \
                      the one that others can reach";
        bad("listen", &listen.to_string(), reason)
    })
}

/// The local address from which this machine would send to `to`.
fn source(to: SocketAddr) -> Option<IpAddr> {
    let any = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    socket.local_addr().ok().map(|from| from.ip()).filter(|ip| !ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_out_of_an_address_to_listen_on_is_the_usual() {
        for (given, whole) in [
            (":9001", "[::]:9001"),
            ("0.0.0.0", "0.0.0.0:8001"),
            ("::", "[::]:8001"),
            ("[::1]", "[::1]:8001"),
            ("node1", "node1:8001"),
            ("node1.example:9001", "node1.example:9001"),
            ("8001", "8001"),
            ("", ""),
        ] {
            assert_eq!(complete(given), whole);
        }
    }

    #[test]
    fn a_node_that_listens_on_every_address_is_reached_by_loopback() {
        for (listen, from_here) in [
            (":9001", "127.0.0.1:9001"),
            ("[::]:9001", "127.0.0.1:9001"),
            ("10.0.0.5", "10.0.0.5:8001"),
            ("node1:9001", "node1:9001"),
        ] {
            assert_eq!(listen.parse::<Listen>().unwrap().from_here().as_str(), from_here);
        }
    }

    #[test]
    fn only_what_is_listened_for_is_told() {
        let listen = |text: &str| text.parse::<SocketAddr>().unwrap();
        let told = |text: &str, at: &str| {
            advertised(Some(&text.parse().unwrap()), listen(at), &[]).map_err(|error| error.to_string())
        };
        assert_eq!(told("10.0.0.5:7", "0.0.0.0:8001").unwrap(), Some(listen("10.0.0.5:7")));
        assert_eq!(told("10.0.0.5:7", "[::]:8001").unwrap(), Some(listen("10.0.0.5:7")));
        let error = told("[fd00::5]:7", "0.0.0.0:8001").unwrap_err();
        assert!(
            error.contains("is fd00::5, and a node that listens on 0.0.0.0:8001 is not there"),
            "{error}"
        );
        assert!(told("0.0.0.0:8001", "0.0.0.0:8001").unwrap_err().contains("or auto"));
        assert_eq!(told("fd00::5", "[::]:8001").unwrap(), Some(listen("[fd00::5]:0")));
        assert_eq!(advertised(None, listen("10.0.0.5:8001"), &[]).unwrap(), None);
        assert_eq!(told("auto", "10.0.0.5:8001").unwrap(), Some(listen("10.0.0.5:0")));
    }

    #[test]
    fn a_seed_on_this_machine_is_reached_by_loopback() {
        assert_eq!(source("127.0.0.1:1".parse().unwrap()), Some(Ipv4Addr::LOCALHOST.into()));
    }
}
