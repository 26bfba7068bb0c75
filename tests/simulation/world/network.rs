//! Fault injection for the simulated network. Drops or delays traffic between selected hosts.
//!
//! Blocked TCP segments are delayed until the fault ends, which models retransmission. Blocked
//! datagrams are dropped.
//!
//! Invariant: if a fault blocks only some traffic between two hosts, such as TCP, the remaining
//! traffic is delivered on the next tick.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use shoal::runtime::DatagramFaults;
use tokio::time::Duration;
use turmoil::Protocol;

use super::{PORT, World};

/// All active network faults. Hosts are identified by index, with the clients' host last. Each pair
/// is a directed link, `(from, to)`.
#[derive(Clone, Debug, Default)]
pub(crate) struct NetworkFaults {
    pub(crate) pairs: BTreeSet<(usize, usize)>,
    pub(crate) tcp: BTreeSet<(usize, usize)>,
    pub(crate) udp: BTreeSet<(usize, usize)>,
    /// Hosts that are cut off from all other hosts, including the clients.
    pub(crate) silent: BTreeSet<usize>,
    /// Hosts that black-hole inbound connections from other nodes.
    pub(crate) unreachable: BTreeSet<usize>,
    /// Hosts that reset inbound connections.
    pub(crate) refusing: BTreeSet<usize>,
}

impl NetworkFaults {
    /// Clears the faults of a node that has moved to a new host. Those faults affected only the old
    /// host.
    pub(super) fn clear_node(&mut self, node: usize) {
        for pairs in [&mut self.pairs, &mut self.tcp, &mut self.udp] {
            pairs.retain(|(from, to)| *from != node && *to != node);
        }
        self.unreachable.remove(&node);
        self.refusing.remove(&node);
    }

    fn is_blocked(&self, a: usize, b: usize) -> (bool, bool) {
        (self.pairs.contains(&(a, b)), self.pairs.contains(&(b, a)))
    }

    /// Returns `true` if a TCP-only fault blocks any traffic between hosts `a` and `b`.
    fn is_filtered(&self, a: usize, b: usize) -> bool {
        let is_black_holed = self.unreachable.contains(&a) || self.unreachable.contains(&b);
        is_black_holed || self.tcp.contains(&(a, b)) || self.tcp.contains(&(b, a))
    }
}

impl World {
    /// Replaces the active network faults.
    pub(crate) fn set_network_faults(&mut self, mut faults: NetworkFaults) {
        let ips: Vec<IpAddr> = self
            .hosts
            .iter()
            .map(|host| host.address.ip())
            .chain([self.clients])
            .collect();

        for &node in &faults.silent {
            let others = (0..ips.len()).filter(|other| *other != node);
            faults
                .pairs
                .extend(others.flat_map(|other| [(node, other), (other, node)]));
        }

        let nodes = self.hosts.len();
        for a in 0..ips.len() {
            for b in a + 1..ips.len() {
                let link_state = |state: &NetworkFaults| {
                    (state.is_blocked(a, b), b < nodes && state.is_filtered(a, b))
                };
                let [before, now] = [link_state(&self.network_faults), link_state(&faults)];
                if before != now {
                    self.set_blocked((ips[a], ips[b]), now.0);
                    if now == ((false, false), true) {
                        self.sim.hold(ips[a], ips[b]);
                    }
                }
            }
        }

        self.network_faults = faults;
        self.update_processes();
    }

    /// Delivers the messages that turmoil is holding but that no fault blocks.
    ///
    /// To block only TCP between two hosts, we make turmoil hold all of their messages, and deliver
    /// the UDP datagrams here. For an unreachable node, only TCP segments to or from its listening
    /// port stay blocked.
    pub(super) fn deliver_unfiltered(&self) {
        let faults = &self.network_faults;
        if faults.unreachable.is_empty() && faults.tcp.is_empty() {
            return;
        }

        let index_of = |ip| self.hosts.iter().position(|host| host.address.ip() == ip);
        let is_black_holed = |end: SocketAddr| {
            end.port() == PORT
                && index_of(end.ip()).is_some_and(|host| faults.unreachable.contains(&host))
        };

        self.sim.links(|links| {
            for link in links {
                let (a, b) = link.pair();
                let (Some(a), Some(b)) = (index_of(a), index_of(b)) else {
                    continue;
                };
                if faults.is_blocked(a, b) != (false, false) || !faults.is_filtered(a, b) {
                    continue;
                }

                for sent in link {
                    let (from, to) = sent.pair();
                    let route = index_of(from.ip()).zip(index_of(to.ip()));
                    let is_held = is_black_holed(from)
                        || is_black_holed(to)
                        || route.is_some_and(|route| faults.tcp.contains(&route));
                    if matches!(sent.protocol(), Protocol::Udp(_)) || !is_held {
                        sent.deliver();
                    }
                }
            }
        });
    }

    /// Sets the one-way latency between this node and all other nodes, in milliseconds.
    pub(crate) fn set_latency(&self, node: usize, ms: u64) {
        let ip = |host: usize| self.hosts[host].address.ip();
        for other in (0..self.hosts.len()).filter(|other| *other != node) {
            self.sim
                .set_link_latency(ip(node), ip(other), Duration::from_millis(ms));
        }
    }

    fn set_blocked(&self, (a, b): (IpAddr, IpAddr), blocked: (bool, bool)) {
        self.sim.release(a, b);
        if blocked == (false, false) {
            return;
        }
        self.sim.hold(a, b);
        let (open_from, open_to) = match blocked {
            (false, _) => (a, b),
            (_, false) => (b, a),
            _ => return,
        };
        self.sim.repair_oneway(open_from, open_to);
        self.sim.links(|links| {
            for sent in links
                .flatten()
                .filter(|sent| sent.pair().0.ip() == open_from)
            {
                if sent.pair().1.ip() == open_to {
                    sent.deliver();
                }
            }
        });
    }

    /// Tells each process which hosts are unreachable over UDP and which hosts refuse connections.
    pub(super) fn update_processes(&self) {
        let nodes = self.hosts.len();
        let ip = |host: usize| self.hosts[host].address.ip();
        for (number, host) in self.hosts.iter().enumerate() {
            let Some(running) = &host.process else {
                continue;
            };

            let from_here = self
                .network_faults
                .pairs
                .iter()
                .chain(&self.network_faults.udp);
            let from_here = from_here.filter(|(from, to)| *from == number && *to < nodes);
            let unreachable = from_here.map(|(_, to)| ip(*to)).collect();
            running.process.set_datagram_faults(DatagramFaults {
                unreachable,
                ..self.datagrams.clone()
            });

            let refusing = self
                .network_faults
                .refusing
                .iter()
                .filter(|node| **node != number);
            running
                .process
                .set_refusing(refusing.map(|node| ip(*node)).collect());
        }
    }
}
