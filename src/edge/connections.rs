//! The limit on open connections, in all and for each address.
//!
//! Connections are shared fairly: when all are taken, the clients with the most of them give one up. Invariant: a connection counts
//! until everything that holds its permit is gone, a link that was upgraded from it too.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::limits::Limits;
use super::protocol::Rejection;
use crate::runtime::{counted_as, prefix};
use crate::telemetry::Metrics;

/// Connections beyond the limit that members get, so that clients cannot keep members from each other by opening many.
const RESERVED_FOR_MEMBERS: usize = 256;
/// How many connections that were given up may still be open: a request under way is finished.
const CLOSING_MAX: usize = 256;
/// Providers give one customer up to a /48, which has 65 536 of the networks that count as one address.
const SITE_SEGMENTS: usize = 3;

/// Counts the open connections. Clones share the count.
#[derive(Clone)]
pub(super) struct ConnectionLimiter(Arc<Inner>);

struct Inner {
    total_max: usize,
    per_address_max: usize,
    /// Cancelled when the node stops, and with it the token of every connection.
    stopping: CancellationToken,
    metrics: Arc<Metrics>,
    open: Mutex<Open>,
}

#[derive(Default)]
struct Open {
    total: usize,
    /// Those of the total that were given up.
    closing: usize,
    last_number: u64,
    /// The others, by address and number. Links have no token, and are never given up.
    by_address: BTreeMap<IpAddr, BTreeMap<u64, Option<CancellationToken>>>,
}

/// One open connection.
pub(super) struct ConnectionPermit {
    limiter: ConnectionLimiter,
    address: IpAddr,
    number: u64,
    given_up: CancellationToken,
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

    /// Permits one more connection from `address`.
    ///
    /// # Errors
    /// [`Rejection::Connections`] or [`Rejection::ConnectionsPerAddress`].
    pub(super) fn admit(&self, address: IpAddr, is_member: bool) -> Result<ConnectionPermit, Rejection> {
        let address = counted_as(address);
        let reserve = if is_member { RESERVED_FOR_MEMBERS } else { 0 };
        let mut open = self.0.open.lock();
        if open.by_address.get(&address).map_or(0, BTreeMap::len) >= self.0.per_address_max + reserve {
            return Err(Rejection::ConnectionsPerAddress);
        }
        if open.total - open.closing >= self.0.total_max + reserve && !open.make_room(address) {
            return Err(Rejection::Connections);
        }
        open.total += 1;
        open.last_number += 1;
        let (number, given_up) = (open.last_number, self.0.stopping.child_token());
        open.by_address.entry(address).or_default().insert(number, Some(given_up.clone()));
        self.0.metrics.set_connections(open.total);
        Ok(ConnectionPermit { limiter: self.clone(), address, number, given_up })
    }
}

impl Open {
    /// Has the site with the most connections give up its latest one, unless `address` belongs to it or would have as many then.
    fn make_room(&mut self, address: IpAddr) -> bool {
        if self.closing >= CLOSING_MAX {
            return false;
        }
        let mut sites = BTreeMap::<IpAddr, usize>::new();
        for (address, connections) in &self.by_address {
            *sites.entry(prefix(*address, SITE_SEGMENTS)).or_default() += connections.len();
        }
        let own = sites.get(&prefix(address, SITE_SEGMENTS)).copied().unwrap_or_default();
        let Some((site, _)) =
            sites.into_iter().max_by_key(|(_, count)| *count).filter(|(_, count)| *count > own + 1)
        else {
            return false;
        };
        let addresses =
            self.by_address.iter_mut().filter(|(address, _)| prefix(**address, SITE_SEGMENTS) == site);
        let most = addresses.map(|(_, connections)| connections).max_by_key(|connections| connections.len());
        let Some(most) = most else { return false };
        let latest = most.iter().rev().find_map(|(number, given_up)| Some((*number, given_up.clone()?)));
        let Some((number, given_up)) = latest else { return false };
        most.remove(&number);
        given_up.cancel();
        self.closing += 1;
        true
    }
}

impl ConnectionPermit {
    /// Never gives the place up from now on, unless that has happened.
    pub(super) fn keep(&self) {
        let mut open = self.limiter.0.open.lock();
        if let Some(given_up) =
            open.by_address.get_mut(&self.address).and_then(|here| here.get_mut(&self.number))
        {
            *given_up = None;
        }
    }

    /// Waits until others need the place more, or the node stops.
    pub(super) async fn given_up(&self) {
        self.given_up.cancelled().await;
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = self.limiter.0.open.lock();
        open.total -= 1;
        self.limiter.0.metrics.set_connections(open.total);
        let here = open.by_address.get_mut(&self.address);
        let (was_counted, is_empty) =
            here.map_or((false, false), |here| (here.remove(&self.number).is_some(), here.is_empty()));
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
    use crate::model::NodeId;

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
    fn connections_are_counted_in_all_and_by_address_until_they_close() {
        let limiter = limiter(3, 2);
        let first = limiter.admit(ip("10.0.0.1"), false).ok().unwrap();
        let _second = limiter.admit(ip("::ffff:10.0.0.1"), false).ok().unwrap();
        assert_eq!(limiter.admit(ip("10.0.0.1"), false).err(), Some(Rejection::ConnectionsPerAddress));
        drop(first);
        assert!(limiter.admit(ip("10.0.0.1"), false).is_ok());
    }

    #[test]
    fn when_all_connections_are_taken_those_with_the_most_give_one_up() {
        let limiter = limiter(4, 4);
        let admit = |address: &str| limiter.admit(ip(address), false);
        // Two networks of one customer, and somebody else.
        let greedy =
            ["2001:db8:1:1::1", "2001:db8:1:2::1", "2001:db8:1:2::2"].map(|one| admit(one).ok().unwrap());
        let _modest = admit("10.0.0.1").ok().unwrap();
        let _newcomer = admit("10.0.0.2").ok().unwrap();
        assert_eq!(greedy.each_ref().map(|permit| permit.given_up.is_cancelled()), [false, false, true]);
        assert_eq!(
            admit("2001:db8:1:3::1").err(),
            Some(Rejection::Connections),
            "the greedy one gets none back"
        );
        assert_eq!(admit("10.0.0.1").err(), Some(Rejection::Connections), "it would have as many then");
        assert!(limiter.admit(ip("10.0.0.1"), true).is_ok(), "a member gets in");
        drop(greedy);
        assert_eq!(limiter.0.open.lock().closing, 0);
        assert!(admit("10.0.0.1").is_ok());
    }

    #[test]
    fn all_addresses_of_an_ipv6_customer_are_one() {
        let limiter = limiter(10, 1);
        let _first = limiter.admit(ip("2001:db8:1:2::1"), false).ok().unwrap();
        assert!(limiter.admit(ip("2001:db8:1:2:ffff::2"), false).is_err());
        assert!(limiter.admit(ip("2001:db8:1:3::1"), false).is_ok());
        // Pods of one machine have private addresses in one /64.
        let _private = limiter.admit(ip("fd00::1"), false).ok().unwrap();
        assert!(limiter.admit(ip("fd00::2"), false).is_ok());
    }
}
