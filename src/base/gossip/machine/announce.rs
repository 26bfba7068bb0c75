//! Announcements: how this node finds the members, at first and after it has lost them.

use std::net::SocketAddr;

use super::{ClockReading, Machine, WATCHDOG_CALLS_MAX};
use crate::gossip::Identity;

impl Machine {
    pub(in crate::gossip) fn announce(&mut self, addresses: &[SocketAddr], now: ClockReading) {
        for &address in addresses {
            if address == self.foca.identity().address {
                continue;
            }
            if !self.seeds.contains(&address) && self.seeds.len() < WATCHDOG_CALLS_MAX {
                self.seeds.push(address);
            }
            self.greet(address, now);
        }
    }

    /// Announces this node while foca is idle.
    ///
    /// Without an active member foca goes idle and stops its timers, so two nodes that lost each other would stay
    /// apart. Foca is also idle after a renewal, until a member writes to the new identity. If all members were renewed
    /// at once, none of them does.
    pub(super) fn call_out_if_idle(&mut self, now: ClockReading) {
        if self.has_left || self.is_active {
            return;
        }
        let former =
            self.foca.iter_membership_state().map(|member| member.id().address).take(WATCHDOG_CALLS_MAX);
        let mut addresses: Vec<_> = former.chain(self.seeds.iter().copied()).collect();
        addresses.sort_unstable();
        addresses.dedup();
        for address in addresses {
            self.greet(address, now);
        }
    }

    /// Announces an idle node to the sender of a datagram that is meant for a former process at this address. Foca
    /// drops such a datagram, but its sender can tell this node who the members are.
    pub(super) fn greet_who_asks_for_predecessor(
        &mut self,
        header: &foca::Header<Identity>,
        now: ClockReading,
    ) {
        if self.is_active {
            return;
        }
        let me = self.foca.identity();
        if header.dst.address == me.address && header.dst != *me && header.message != foca::Message::Announce
        {
            self.greet(header.src.address, now);
        }
    }

    pub(super) fn greet(&mut self, address: SocketAddr, now: ClockReading) {
        // Only the address of an announcement's destination counts. The answer names the identity there.
        let anyone = Identity { address, epoch: 0, boot: 0, ..self.foca.identity().clone() };
        let result = self.foca.announce(anyone, &mut self.runtime);
        self.settle("announce", result, now);
    }
}
