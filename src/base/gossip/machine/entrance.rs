//! The entrance for datagrams: a sender that is no member must first echo a nonce from its address.
//!
//! To foca any datagram is a sign of life. A deaf node would become a member by what it sends, be declared dead for
//! what it does not answer, and become a member again. Invariant: foca sees a datagram of another node only if its
//! sender has this node's ring settings, and is a live member or has just shown that it hears this node.

use std::net::SocketAddr;

use super::super::path::Message;
use super::super::{GossipEvent, Identity, codec};
use super::{ClockReading, Machine};

impl Machine {
    pub(super) fn take_in(&mut self, payload: &[u8], now: ClockReading) {
        // News of its own death would make foca renew the identity, so a node that has just left would come back.
        if self.has_left {
            return;
        }
        if let Some(message) = Message::decode(payload) {
            return self.follow_path(&message, payload.len(), now);
        }
        // Foca itself refuses a payload that cannot be decoded.
        let Ok(header) = codec::decode_item::<foca::Header<Identity>>(payload) else {
            return self.hand_on(payload, now);
        };
        if header.src.ring != self.foca.identity().ring {
            return self.events.push(GossipEvent::Incompatible(header.src.address));
        }
        if is_answer(&header) {
            self.hear(now);
        }
        self.greet_who_asks_for_predecessor(&header, now);
        match self.unproven_sender(&header.src, now) {
            Some(sender) => {
                let me = self.foca.identity().address;
                if let Some(challenge) = self.paths.hold(payload, sender, me, now.instant) {
                    self.post(sender, &challenge, now);
                }
            }
            None => self.hand_on(payload, now),
        }
    }

    /// Notes that datagrams pass in both directions.
    fn hear(&mut self, now: ClockReading) {
        if self.health.hear(now.instant) {
            self.events.push(GossipEvent::HearsAgain);
        }
    }

    /// Hands a payload to foca.
    pub(super) fn hand_on(&mut self, payload: &[u8], now: ClockReading) {
        let result = self.foca.handle_data(payload, &mut self.runtime);
        self.settle("datagram", result, now);
    }

    /// The sender's address, if the sender must first echo a nonce.
    fn unproven_sender(&self, src: &Identity, now: ClockReading) -> Option<SocketAddr> {
        let is_mine = src.address == self.foca.identity().address;
        let is_proven = is_mine
            || self.foca.iter_members().any(|member| member.id() == src)
            || self.paths.is_valid(src.address, now.instant);
        (!is_proven).then_some(src.address)
    }

    fn follow_path(&mut self, message: &Message, bytes: usize, now: ClockReading) {
        let taken = self.paths.take(message, bytes, self.foca.identity().address, now.instant);
        if let Some((to, response)) = taken.response {
            self.post(to, &response, now);
        }
        if let Some(address) = taken.valid {
            self.hear(now);
            self.events.push(GossipEvent::Echoed { address, bytes });
        }
        for datagram in taken.released {
            self.hand_on(&datagram, now);
        }
    }

    /// Challenges the node at `address` to echo a payload of this length, or a short one if no length is given.
    pub(in super::super) fn challenge(
        &mut self,
        address: SocketAddr,
        bytes: Option<usize>,
        now: ClockReading,
    ) {
        let me = self.foca.identity().address;
        if let Some(challenge) = self.paths.challenge(address, me, bytes, now.instant) {
            self.post(address, &challenge, now);
        }
    }

    /// The length in bytes of the longest challenge that lately arrived from the node at `address`. Zero if none
    /// arrived.
    pub(in super::super) fn heard(&self, address: SocketAddr, now: ClockReading) -> usize {
        self.paths.heard(address, now.instant)
    }
}

/// Whether the datagram answers a message that this node has sent.
fn is_answer(header: &foca::Header<Identity>) -> bool {
    use foca::Message::{Ack, Feed, ForwardedAck};
    matches!(header.message, Ack(_) | ForwardedAck { .. } | Feed)
}
