//! Checks that UDP works between this node and a joining node, and diagnoses failures.
//!
//! This node runs the check when a joining node contacts it over TCP. If the check fails, this node
//! uses TCP to ask the joining node which datagrams arrived. Invariant: the error message names the
//! failing protocol and the direction of the failure.

use std::fmt;
use std::net::SocketAddr;

use tokio::time::Instant;

use super::{Membership, Reply, Request};
use crate::gossip::{DATAGRAM_BYTES_MAX, PAYLOAD_BYTES_MAX, PathStatus};
use crate::link::Carries;
use crate::security::WINDOW_MS;
use crate::types::NodeId;

/// A failed UDP check.
#[derive(Debug)]
pub(crate) struct UdpFailure {
    here: SocketAddr,
    there: SocketAddr,
    /// Whether the joining node echoed full-size datagrams, only small ones, or none.
    passage: PathStatus,
    /// What the joining node reported over TCP, or `None` if it did not respond. The first value is
    /// the size of the largest UDP payload that it received from this node. The second is the clock
    /// skew between the two nodes, in milliseconds.
    received: Option<(usize, u64)>,
    is_encrypted: bool,
}

impl<M: Carries<Request, Reply>> Membership<M> {
    /// Tests the UDP path to the node at `address` in both directions, with both small and
    /// maximum-size datagrams.
    pub(super) async fn check_udp(
        &self,
        node_id: &NodeId,
        address: SocketAddr,
        deadline: Instant,
    ) -> Result<(), UdpFailure> {
        let passage = self.lifecycle.gossip.check_path(address).await;
        if passage == PathStatus::Open {
            return Ok(());
        }

        let request = Request::UdpReceived {
            address: self.address,
        };
        let received = match self
            .call((node_id, address).into(), request, deadline)
            .await
        {
            Ok(Some(Reply::UdpReceived { bytes, now })) => {
                Some((bytes as usize, now.0.abs_diff(self.clock.wall().0)))
            }
            _ => None,
        };

        let is_encrypted = self.lifecycle.gossip.is_encrypted();
        Err(UdpFailure {
            here: self.address,
            there: address,
            passage,
            received,
            is_encrypted,
        })
    }
}

impl fmt::Display for UdpFailure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let UdpFailure { here, there, .. } = self;
        let Some((received, skew_ms)) = self.received else {
            return write!(
                out,
                "TCP works, but UDP from {here} to {there} gets no response; check the firewall"
            );
        };

        if self.is_encrypted && skew_ms > WINDOW_MS {
            let (skew, window) = ((skew_ms + 500) / 1000, WINDOW_MS / 1000);
            return write!(
                out,
                "the clocks of {here} and {there} differ by {skew} s; encrypted datagrams allow at most {window} s of clock skew"
            );
        }

        let (large_arrived, small_echoed) = (
            received >= PAYLOAD_BYTES_MAX,
            self.passage == PathStatus::SmallOnly,
        );
        let (from, to) = if received > 0 && (large_arrived || !small_echoed) {
            (there, here)
        } else {
            (here, there)
        };
        if small_echoed {
            write!(
                out,
                "UDP datagrams of {DATAGRAM_BYTES_MAX} bytes from {from} to {to} do not arrive, but small ones do; check the path MTU (VPNs often reduce it)"
            )
        } else {
            write!(
                out,
                "TCP works, but UDP from {from} to {to} does not arrive; check the firewall"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(passage: PathStatus, received: Option<(usize, u64)>) -> String {
        let [here, there] = [1, 2].map(|last| SocketAddr::from(([10, 0, 0, last], 8001)));
        UdpFailure {
            here,
            there,
            passage,
            received,
            is_encrypted: true,
        }
        .to_string()
    }

    #[test]
    fn diagnosis_names_protocol_and_direction() {
        let large = PAYLOAD_BYTES_MAX;
        for (passage, received, expected) in [
            (
                PathStatus::Blocked,
                Some((0, 0)),
                "UDP from 10.0.0.1:8001 to 10.0.0.2:8001 does not arrive; check the firewall",
            ),
            (
                PathStatus::Blocked,
                Some((large, 0)),
                "UDP from 10.0.0.2:8001 to 10.0.0.1:8001 does not arrive",
            ),
            (
                PathStatus::Blocked,
                Some((20, 0)),
                "UDP from 10.0.0.2:8001 to 10.0.0.1:8001 does not arrive",
            ),
            (
                PathStatus::SmallOnly,
                Some((20, 0)),
                "bytes from 10.0.0.1:8001 to 10.0.0.2:8001 do not arrive",
            ),
            (
                PathStatus::SmallOnly,
                Some((large, 0)),
                "bytes from 10.0.0.2:8001 to 10.0.0.1:8001 do not arrive",
            ),
            (
                PathStatus::Blocked,
                Some((0, 40_100)),
                "differ by 40 s; encrypted datagrams allow at most 30 s",
            ),
            (
                PathStatus::Blocked,
                None,
                "UDP from 10.0.0.1:8001 to 10.0.0.2:8001 gets no response",
            ),
        ] {
            let message = reason(passage, received);
            assert!(message.contains(expected), "{message}");
        }
    }
}
