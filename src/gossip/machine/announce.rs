//! Announcements, which are foca's join requests. A node sends them to discover members at startup
//! and to reconnect to members after losing contact.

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
    /// Foca stays idle until it hears from a peer, so without these requests it could wait forever.
    /// For example:
    /// - Two nodes lose contact and have no other peers. Neither sends anything, so they never
    ///   reconnect.
    /// - All members are declared dead at once and take new identities. No member knows the others'
    ///   new identities, and foca drops datagrams that are addressed to an old one.
    ///
    /// Foca also stays idle if all members die just as this node takes a new identity. They would
    /// then be listed as alive forever, and their IDs could not be reused. So probing resumes if a
    /// request has gone unanswered.
    pub(super) fn announce_if_idle(&mut self, now: ClockReading) {
        let has_announced = std::mem::replace(&mut self.has_announced, !self.is_active);
        if self.has_left || self.is_active {
            return;
        }

        let former = self
            .foca
            .iter_membership_state()
            .map(|member| member.id().address)
            .take(WATCHDOG_TARGETS_MAX);
        let mut addresses: Vec<_> = former.chain(self.seeds.iter().copied()).collect();
        addresses.sort_unstable();
        addresses.dedup();
        for address in addresses {
            self.announce_to(address, now);
        }

        let is_alone = !self
            .foca
            .iter_members()
            .any(|member| self.health.is_alive(member.id().address));
        if has_announced && is_alone {
            self.resume_probing(now);
        }
    }

    /// Reactivates foca, which goes idle after an identity change. Does nothing if there is no
    /// other member.
    pub(super) fn resume_probing(&mut self, now: ClockReading) {
        let result = self
            .foca
            .apply_many(std::iter::empty(), true, &mut self.runtime);
        self.collect_output("resume probing", result, now);
    }

    /// If foca is idle and a peer still addresses this node by an old identity, sends that peer a
    /// join request.
    ///
    /// The peer's reply is addressed to this node's current identity, which makes foca resume
    /// probing. Datagrams for an old identity cannot do that, because foca drops them.
    pub(super) fn announce_if_misaddressed(
        &mut self,
        header: &foca::Header<Identity>,
        now: ClockReading,
    ) {
        if self.is_active {
            return;
        }
        let me = self.foca.identity();
        if header.dst.address == me.address
            && header.dst != *me
            && header.message != foca::Message::Announce
        {
            self.announce_to(header.src.address, now);
        }
    }

    pub(super) fn announce_to(&mut self, address: SocketAddr, now: ClockReading) {
        // An announcement only needs the destination's address, so use a placeholder identity. The
        // response carries the destination's real identity.
        let destination = Identity {
            address,
            epoch: 0,
            boot_id: 0,
            ..self.foca.identity().clone()
        };
        let result = self.foca.announce(destination, &mut self.runtime);
        self.collect_output("announce", result, now);
    }
}
