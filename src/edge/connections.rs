//! Limits on open connections, in total and per address.
//!
//! At the total limit, the node makes room for a new connection by closing (evicting) one from the
//! client with the most connections.
//!
//! Invariant: a connection counts toward the limits until its permit is dropped. This includes
//! connections from other nodes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::limits::Limits;
use super::protocol::Rejection;
use crate::runtime::{limit_key, prefix};
use crate::telemetry::Metrics;

/// The number of connections that cluster members may open beyond the connection limits. This
/// reserve keeps clients from locking out other nodes.
const RESERVED_FOR_MEMBERS: usize = 256;
/// Maximum number of evicted connections that may stay open while they finish an in-flight request.
const CLOSING_MAX: usize = 256;
/// The length of an IPv6 site prefix (/48), in 16-bit segments.
///
/// Eviction treats a /48 as one client, because an ISP may assign a whole /48 to one customer. That
/// customer could otherwise pose as 65,536 clients, one per /64.
const SITE_SEGMENTS: usize = 3;

/// Tracks and limits open connections. Clones share the state.
#[derive(Clone)]
pub(super) struct ConnectionLimiter(Arc<Inner>);

struct Inner {
    total_max: usize,
    per_address_max: usize,
    /// Canceled when the node shuts down. Each connection has a child token, so canceling this
    /// token closes all connections.
    stopping: CancellationToken,
    metrics: Arc<Metrics>,
    open: Mutex<Open>,
}

#[derive(Default)]
struct Open {
    total: usize,
    /// The number of evicted connections that are still open. They are included in `total`.
    closing: usize,
    last_number: u64,
    /// The open connections, by address and connection number, excluding evicted ones. Each value
    /// is the token that evicts the connection, or `None` for a node-to-node link, which is never
    /// evicted.
    by_address: BTreeMap<IpAddr, BTreeMap<u64, Option<CancellationToken>>>,
}

/// A guard that counts one open connection toward the connection limits.
pub(super) struct ConnectionPermit {
    limiter: ConnectionLimiter,
    address: IpAddr,
    number: u64,
    evicted: CancellationToken,
}

impl ConnectionLimiter {
    pub(super) fn new(
        limits: &Limits,
        metrics: Arc<Metrics>,
        stopping: CancellationToken,
    ) -> ConnectionLimiter {
        ConnectionLimiter(Arc::new(Inner {
            total_max: limits.connections,
            per_address_max: limits.connections_per_address,
            stopping,
            metrics,
            open: Mutex::default(),
        }))
    }

    /// Admits one more connection from `address`.
    ///
    /// # Errors
    /// Returns [`Rejection::Connections`] or [`Rejection::ConnectionsPerAddress`] if a limit is
    /// reached.
    pub(super) fn admit(
        &self,
        address: IpAddr,
        is_member: bool,
    ) -> Result<ConnectionPermit, Rejection> {
        let address = limit_key(address);
        let reserve = if is_member { RESERVED_FOR_MEMBERS } else { 0 };

        let mut open = self.0.open.lock();
        if open.by_address.get(&address).map_or(0, BTreeMap::len)
            >= self.0.per_address_max + reserve
        {
            return Err(Rejection::ConnectionsPerAddress);
        }
        if open.total - open.closing >= self.0.total_max + reserve && !open.evict_for(address) {
            return Err(Rejection::Connections);
        }

        open.total += 1;
        open.last_number += 1;
        let (number, evicted) = (open.last_number, self.0.stopping.child_token());
        open.by_address
            .entry(address)
            .or_default()
            .insert(number, Some(evicted.clone()));
        self.0.metrics.set_connections(open.total);

        Ok(ConnectionPermit {
            limiter: self.clone(),
            address,
            number,
            evicted,
        })
    }
}

impl Open {
    /// Tries to evict a connection to make room for a new connection from `address`. Returns `true`
    /// if a connection was evicted.
    ///
    /// Connections are grouped by site: an IPv4 address or an IPv6 /48. This method picks the site
    /// with the most connections, then the address with the most connections in that site. It
    /// evicts that address's newest connection.
    ///
    /// Evicts only if the chosen site has at least two more connections than the new client's site.
    /// With a difference of one, two sites could take turns evicting each other's connections.
    fn evict_for(&mut self, address: IpAddr) -> bool {
        if self.closing >= CLOSING_MAX {
            return false;
        }

        let mut sites = BTreeMap::<IpAddr, usize>::new();
        for (address, connections) in &self.by_address {
            *sites.entry(prefix(*address, SITE_SEGMENTS)).or_default() += connections.len();
        }
        let own_count = sites
            .get(&prefix(address, SITE_SEGMENTS))
            .copied()
            .unwrap_or_default();
        let Some((site, _)) = sites
            .into_iter()
            .max_by_key(|(_, count)| *count)
            .filter(|(_, count)| *count > own_count + 1)
        else {
            return false;
        };

        let addresses = self
            .by_address
            .iter_mut()
            .filter(|(address, _)| prefix(**address, SITE_SEGMENTS) == site);
        let busiest = addresses
            .map(|(_, connections)| connections)
            .max_by_key(|connections| connections.len());
        let Some(busiest) = busiest else { return false };
        let latest = busiest
            .iter()
            .rev()
            .find_map(|(number, evicted)| Some((*number, evicted.clone()?)));
        let Some((number, evicted)) = latest else {
            return false;
        };

        busiest.remove(&number);
        evicted.cancel();
        self.closing += 1;
        true
    }
}

impl ConnectionPermit {
    /// Exempts the connection from eviction. Has no effect if the connection was already evicted.
    pub(super) fn exempt_from_eviction(&self) {
        let mut open = self.limiter.0.open.lock();
        if let Some(evicted) = open
            .by_address
            .get_mut(&self.address)
            .and_then(|connections| connections.get_mut(&self.number))
        {
            *evicted = None;
        }
    }

    pub(super) fn evict(&self) {
        self.evicted.cancel();
    }

    /// Waits until the connection is evicted or the node shuts down.
    pub(super) async fn evicted(&self) {
        self.evicted.cancelled().await;
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = self.limiter.0.open.lock();
        open.total -= 1;
        self.limiter.0.metrics.set_connections(open.total);
        let connections = open.by_address.get_mut(&self.address);
        let (was_counted, is_empty) = connections.map_or((false, false), |connections| {
            (
                connections.remove(&self.number).is_some(),
                connections.is_empty(),
            )
        });
        if !was_counted {
            open.closing -= 1;
        }
        if is_empty {
            open.by_address.remove(&self.address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    fn limiter(total_max: usize, per_address_max: usize) -> ConnectionLimiter {
        let metrics = Metrics::new(&NodeId::parse("test").unwrap());
        let stopping = CancellationToken::new();
        ConnectionLimiter(Arc::new(Inner {
            total_max,
            per_address_max,
            stopping,
            metrics,
            open: Mutex::default(),
        }))
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn connections_count_toward_the_limits_until_they_close() {
        let limiter = limiter(3, 2);
        let first = limiter.admit(ip("10.0.0.1"), false).ok().unwrap();
        let _second = limiter.admit(ip("::ffff:10.0.0.1"), false).ok().unwrap();
        assert_eq!(
            limiter.admit(ip("10.0.0.1"), false).err(),
            Some(Rejection::ConnectionsPerAddress)
        );
        drop(first);
        assert!(limiter.admit(ip("10.0.0.1"), false).is_ok());
    }

    #[test]
    fn busiest_site_is_evicted_at_the_connection_limit() {
        let limiter = limiter(4, 4);
        let admit = |address: &str| limiter.admit(ip(address), false);

        // One client opens connections from two /64 networks in the same /48.
        let greedy = ["2001:db8:1:1::1", "2001:db8:1:2::1", "2001:db8:1:2::2"]
            .map(|address| admit(address).ok().unwrap());
        let _modest = admit("10.0.0.1").ok().unwrap();

        let _newcomer = admit("10.0.0.2").ok().unwrap();
        assert_eq!(
            greedy
                .each_ref()
                .map(|permit| permit.evicted.is_cancelled()),
            [false, false, true]
        );

        assert_eq!(
            admit("2001:db8:1:3::1").err(),
            Some(Rejection::Connections),
            "the greedy site should not regain a connection"
        );
        assert_eq!(
            admit("10.0.0.1").err(),
            Some(Rejection::Connections),
            "evicting would only swap the two sites' counts"
        );
        assert!(
            limiter.admit(ip("10.0.0.1"), true).is_ok(),
            "a member should be admitted"
        );

        drop(greedy);
        assert_eq!(limiter.0.open.lock().closing, 0);
        assert!(admit("10.0.0.1").is_ok());
    }

    #[test]
    fn public_ipv6_network_counts_as_one_address() {
        let limiter = limiter(10, 1);
        let _first = limiter.admit(ip("2001:db8:1:2::1"), false).ok().unwrap();
        assert!(limiter.admit(ip("2001:db8:1:2:ffff::2"), false).is_err());
        assert!(limiter.admit(ip("2001:db8:1:3::1"), false).is_ok());
        // Private IPv6 addresses are not grouped by /64. Otherwise, all pods on one machine would
        // share one connection limit.
        let _private = limiter.admit(ip("fd00::1"), false).ok().unwrap();
        assert!(limiter.admit(ip("fd00::2"), false).is_ok());
    }
}
