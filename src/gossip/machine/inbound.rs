//! Inbound datagram handling. A non-member must echo a nonce (path validation) before its datagrams
//! are processed.
//!
//! Foca treats any datagram as evidence that its sender is alive. Without path validation, a node
//! that can send but not receive would flap: it would join, be declared dead for missing pings, and
//! join again.
//!
//! Invariant: a datagram from another node reaches foca only if both of these hold:
//! - The sender has the same replication factor as this node.
//! - The sender is a live member, or has recently echoed a nonce.

use std::net::SocketAddr;

use super::super::path::Message;
use super::super::{GossipEvent, Identity, codec};
use super::{ClockReading, Machine};

impl Machine {
    pub(super) fn handle_payload(&mut self, payload: &[u8], now: ClockReading) {
        // Ignore all datagrams after leaving. Peers now report this node as down, and foca would
        // react to such a report by rejoining the cluster with a new identity.
        if self.has_left {
            return;
        }
        if let Some(message) = Message::decode(payload) {
            return self.handle_path_message(&message, payload.len(), now);
        }

        // If the header cannot be decoded, pass the payload to foca, which rejects it.
        let Ok(header) = codec::decode_item::<foca::Header<Identity>>(payload) else {
            return self.pass_to_foca(payload, now);
        };
        if header.src.ring != self.foca.identity().ring {
            return self
                .events
                .push(GossipEvent::Incompatible(header.src.address));
        }

        if is_response(&header) {
            self.record_response(now);
        }
        self.announce_if_misaddressed(&header, now);

        match self.unvalidated_sender(&header.src, now) {
            Some(sender) => {
                let me = self.foca.identity().address;
                if let Some(challenge) = self.paths.buffer(payload, sender, me, now.instant) {
                    self.enqueue(sender, &challenge, now);
                }
            }
            None => self.pass_to_foca(payload, now),
        }
    }

    /// Records that a peer responded, which shows that UDP works in both directions.
    fn record_response(&mut self, now: ClockReading) {
        if self.health.record_response(now.instant) {
            self.events.push(GossipEvent::UdpRestored);
        }
    }

    /// Passes a payload to foca.
    pub(super) fn pass_to_foca(&mut self, payload: &[u8], now: ClockReading) {
        let result = self.foca.handle_data(payload, &mut self.runtime);
        self.collect_output("datagram", result, now);
    }

    /// Returns the sender's address if the sender has to echo a nonce before its datagrams are
    /// processed.
    fn unvalidated_sender(&self, src: &Identity, now: ClockReading) -> Option<SocketAddr> {
        let is_self = src.address == self.foca.identity().address;
        let is_validated = is_self
            || self.foca.iter_members().any(|member| member.id() == src)
            || self.paths.is_valid(src.address, now.instant);
        (!is_validated).then_some(src.address)
    }

    fn handle_path_message(&mut self, message: &Message, bytes: usize, now: ClockReading) {
        let outcome = self
            .paths
            .handle(message, bytes, self.foca.identity().address, now.instant);
        if let Some((to, response)) = outcome.response {
            self.enqueue(to, &response, now);
        }
        if let Some(address) = outcome.valid {
            self.record_response(now);
            self.events.push(GossipEvent::Echoed { address, bytes });
        }
        for datagram in outcome.released {
            self.pass_to_foca(&datagram, now);
        }
    }

    /// Sends a challenge, which asks the node at `address` to echo a nonce. If `bytes` is set, the
    /// challenge is padded to that size.
    pub(in super::super) fn challenge(
        &mut self,
        address: SocketAddr,
        bytes: Option<usize>,
        now: ClockReading,
    ) {
        let me = self.foca.identity().address;
        if let Some(challenge) = self.paths.challenge(address, me, bytes, now.instant) {
            self.enqueue(address, &challenge, now);
        }
    }

    /// Returns the size in bytes of the largest challenge (echo request) recently received from
    /// `address`, or zero if there was none.
    pub(in super::super) fn largest_challenge_from(
        &self,
        address: SocketAddr,
        now: ClockReading,
    ) -> usize {
        self.paths.largest_challenge_from(address, now.instant)
    }
}

/// Returns whether the datagram is a response to a message from this node.
fn is_response(header: &foca::Header<Identity>) -> bool {
    use foca::Message::{Ack, Feed, ForwardedAck};
    matches!(header.message, Ack(_) | ForwardedAck { .. } | Feed)
}
