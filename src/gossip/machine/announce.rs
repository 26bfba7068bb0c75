//! Announcements, which are foca's join requests. A node sends them to discover members at startup and to
//! reconnect to members after losing contact.

use std::net::SocketAddr;

use super::{ClockReading, Machine, WATCHDOG_TARGETS_MAX};
use crate::Identity;

impl Machine {
    pub(crate) fn announce(&mut self, addresses: &[SocketAddr], now: ClockReading) {
        for &address in addresses {
            if address == self.foca.identity().address {
                continue;
            }
            if !self.seeds.contains(&address) && self.seeds.len() < WATCHDOG_TARGETS_MAX {
                self.seeds.push(address);
            }
            self.announce_to(address, now);
        }
    }

    /// If foca is idle (not probing or gossiping), sends join requests to seeds and former members.
    ///
    /// Without these requests, foca could stay idle forever in two cases:
    /// - This node has no live peers. Two nodes that lost contact would never reconnect.
    /// - This node was declared dead and took a new identity. Foca then waits for a datagram addressed to
    ///   that identity. If this happened to all members at once, each would wait for the others.
    pub(super) fn announce_if_idle(&mut self, now: ClockReading) {
        if self.has_left || self.is_active {
            return;
        }
        let former =
            self.foca.iter_membership_state().map(|member| member.id().address).take(WATCHDOG_TARGETS_MAX);
        let mut addresses: Vec<_> = former.chain(self.seeds.iter().copied()).collect();
        addresses.sort_unstable();
        addresses.dedup();
        for address in addresses {
            self.announce_to(address, now);
        }
    }

    /// Sends a join request to a peer that still uses an old identity of this node. Foca drops that peer's
    /// datagrams without replying. The request makes the peer respond with its member list.
    ///
    /// Does nothing while foca is probing and gossiping.
    pub(super) fn announce_if_misaddressed(&mut self, header: &foca::Header<Identity>, now: ClockReading) {
        if self.is_active {
            return;
        }
        let me = self.foca.identity();
        if header.dst.address == me.address && header.dst != *me && header.message != foca::Message::Announce
        {
            self.announce_to(header.src.address, now);
        }
    }

    pub(super) fn announce_to(&mut self, address: SocketAddr, now: ClockReading) {
        // An announcement only needs the destination's address, so use a placeholder identity. The response
        // carries the destination's real identity.
        let destination = Identity { address, epoch: 0, boot_id: 0, ..self.foca.identity().clone() };
        let result = self.foca.announce(destination, &mut self.runtime);
        self.collect_output("announce", result, now);
    }
}
