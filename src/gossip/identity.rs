//! The identity of a node in the gossip protocol. An identity includes the process start time,
//! which the caller supplies because this module never reads a clock.
//!
//! A node that was wrongly declared dead *renews* its identity, so that it can rejoin without
//! restarting.
//!
//! Invariant: a renewed identity supersedes the previous one and keeps the same boot ID.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use shoal_ring::RingSettings;
use shoal_types::{NodeId, UnixMs, Zone};

/// Identifies a running node process in gossip.
///
/// A node that was wrongly declared dead rejoins with a higher `epoch` and the same `boot_id`. A
/// restart changes the `boot_id`, so peers can tell that the node's data is gone. Slot ownership
/// depends on `node_id` and `zone`, not on `epoch` or `boot_id`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The advertised address, for UDP and TCP.
    pub address: SocketAddr,
    /// The node ID.
    pub node_id: NodeId,
    /// The version number of this identity. It starts as the process start time in Unix
    /// milliseconds. It increases when the node needs a new identity, for example to rejoin after
    /// being declared dead. If two identities have the same address, the one with the higher epoch
    /// is newer.
    pub epoch: u64,
    /// Identifies one run of the node's process, and changes on every restart. The upper 48 bits
    /// hold the process start time in Unix milliseconds, and the lower 16 bits are random.
    pub boot_id: u64,
    /// Whether the node is leaving. A leaving node owns no slots and is handing off its data.
    pub is_leaving: bool,
    /// The settings used to build the ring. They must match on all members.
    pub ring: RingSettings,
    /// The value of `--zone`, if it is set. See [`Identity::effective_zone`].
    pub zone: Option<Zone>,
}

impl Identity {
    /// Creates the identity of a process started at `now`, with the default ring settings.
    #[must_use]
    pub fn new(node_id: NodeId, address: SocketAddr, now: UnixMs, random: u16) -> Identity {
        Identity {
            address,
            node_id,
            epoch: now.0,
            boot_id: (now.0 << 16) | u64::from(random),
            is_leaving: false,
            ring: RingSettings::default(),
            zone: None,
        }
    }

    /// Returns the node's zone, which defaults to its advertised IP address.
    #[must_use]
    pub fn effective_zone(&self) -> Zone {
        self.zone
            .clone()
            .unwrap_or_else(|| self.address.ip().into())
    }

    /// Returns a copy of this identity with an epoch greater than both `self.epoch` and `other`.
    #[must_use]
    pub fn superseding(&self, other: u64) -> Identity {
        Identity {
            epoch: self.epoch.max(other) + 1,
            ..self.clone()
        }
    }
}

impl foca::Identity for Identity {
    type Addr = SocketAddr;

    /// Returns this identity with its epoch incremented, so that the new identity supersedes the
    /// old one.
    ///
    /// A restarted process uses its start time in milliseconds as its epoch. Renewals happen far
    /// less often than once per millisecond, so a restart normally supersedes a renewed identity
    /// too.
    fn renew(&self) -> Option<Identity> {
        Some(self.superseding(self.epoch))
    }

    fn addr(&self) -> SocketAddr {
        self.address
    }

    fn win_addr_conflict(&self, other: &Identity) -> bool {
        (self.epoch, self.boot_id) > (other.epoch, other.boot_id)
    }
}

#[cfg(test)]
mod tests {
    use foca::Identity as _;

    use super::*;

    fn started_at(now: UnixMs) -> Identity {
        Identity::new(
            NodeId::parse("a").unwrap(),
            SocketAddr::from(([127, 0, 0, 1], 1)),
            now,
            7,
        )
    }

    #[test]
    fn renewal_wins_and_keeps_boot_id() {
        let old = started_at(UnixMs(1000));
        let new = old.renew().unwrap();
        assert!(new.win_addr_conflict(&old) && !old.win_addr_conflict(&new));
        assert_eq!(new.boot_id, old.boot_id);
    }

    #[test]
    fn restart_supersedes_frequently_renewed_process() {
        let mut old = started_at(UnixMs(1000));
        for _ in 0..50 {
            old = old.renew().unwrap();
        }
        let restarted = started_at(UnixMs(1100));
        assert!(restarted.win_addr_conflict(&old));
        assert_ne!(restarted.boot_id, old.boot_id);
    }

    #[test]
    fn restart_with_earlier_clock_can_supersede_predecessor() {
        let previous = started_at(UnixMs(5000));
        let restarted = started_at(UnixMs(1000)).superseding(previous.epoch);
        assert!(restarted.win_addr_conflict(&previous));
    }
}
