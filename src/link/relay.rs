//! Sends requests through another member (a relay) if this node cannot reach the target directly.
//!
//! [`Pool::set_relays`] assigns relays to peers. A relay forwards the request unchanged, with the
//! same deadline.
//!
//! Invariants:
//!
//! - A request passes through at most one relay.
//! - A relayed call never returns [`LinkError::Refused`]. If the relay refused the connection, that
//!   error would wrongly tell the caller that the target process has exited.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use shoal_types::{NodeId, UptimeMs};
use tokio::time::Instant;

use super::error::LinkError;
use super::frame;
use super::identity::Target;
use super::message::{LinkReply, Message};
use super::pool::Pool;

/// Maps a target's address to the node ID and address of its relay.
pub(super) type Relays = BTreeMap<SocketAddr, (NodeId, SocketAddr)>;

impl<M: Message> Pool<M> {
    /// Replaces the relay table. Requests to the addresses in `relays` go through the assigned
    /// relay, and all other requests are sent directly.
    ///
    /// When a member is first assigned a relay, in-flight direct requests to that member fail
    /// immediately. Callers can then retry through the relay instead of waiting for a timeout.
    pub fn set_relays(&self, relays: BTreeMap<SocketAddr, (NodeId, SocketAddr)>) {
        let previous = self.relays.load_full();
        if *previous != relays {
            let added: Vec<SocketAddr> = relays
                .keys()
                .filter(|address| !previous.contains_key(address))
                .copied()
                .collect();
            self.relays.store(Arc::new(relays));
            let peers = self.peers.read();
            for peer in added.iter().filter_map(|address| peers.get(address)) {
                peer.abandon();
            }
        }
    }

    /// Returns whether requests to `address` go through a relay.
    pub fn has_relay(&self, address: SocketAddr) -> bool {
        self.relays.load().contains_key(&address)
    }

    pub(super) async fn call_via_relay(
        &self,
        (relay, relay_address): &(NodeId, SocketAddr),
        target: Target<'_>,
        request: &M,
        deadline: Instant,
    ) -> Result<M::Reply, LinkError> {
        let request = self.wrap_for_relay(target, request)?;
        match self
            .call_via(None, (relay, *relay_address).into(), &request, deadline)
            .await
        {
            Ok(reply) => match M::link_reply(&reply) {
                Some(LinkReply::NotRelayed { is_ambiguous: true }) => {
                    Err(LinkError::Silent(target.address))
                }
                Some(LinkReply::NotRelayed {
                    is_ambiguous: false,
                }) => Err(LinkError::unreachable(
                    target.address,
                    format!("relay {relay} cannot reach it either"),
                )),
                _ => {
                    self.record_relayed_contact(target.address);
                    Ok(reply)
                }
            },
            Err(error) => Err(relay_error(target.address, error)),
        }
    }

    /// Returns the message that asks a relay to forward `request` to `target`.
    pub(super) fn wrap_for_relay(&self, target: Target<'_>, request: &M) -> Result<M, LinkError> {
        let encoded = frame::encode_head(request, self.config.clock.now().ms());
        let (Some(to), Some((head, values))) = (target.node_id, encoded) else {
            return Err(LinkError::TooLarge);
        };
        let values = if let [value] = &values[..] {
            value.clone()
        } else {
            values.concat().into()
        };
        self.metrics.link_relayed.inc();
        Ok(request.relay(to, head, values))
    }

    /// Forwards an encoded request to `target`, on behalf of a node that cannot reach `target`
    /// directly.
    ///
    /// `sent_at` is when that node sent the request. Times in the request are encoded relative to
    /// it, so the target learns of delays on both hops.
    ///
    /// A one-way request is queued on the first poll, which keeps such requests in order. It has no
    /// deadline.
    pub async fn relay(
        &self,
        target: (&NodeId, SocketAddr),
        head: &[u8],
        values: Bytes,
        sent_at: UptimeMs,
        deadline: Instant,
    ) -> M::Reply {
        let bytes = head.len() + values.len();
        let request = match frame::decode_head::<M>(head, Some(values), sent_at) {
            Ok(request) if request.is_relayable() => request,
            _ => return LinkReply::NotRelayable.into(),
        };
        if request.is_one_way() {
            self.forward(target.into(), request, bytes);
            // The target does not respond, and the server discards this reply.
            return LinkReply::NotRelayed { is_ambiguous: true }.into();
        }
        match self.call_directly(target, &request, deadline).await {
            Ok(reply) => reply,
            Err(LinkError::Overloaded(_)) => LinkReply::Overloaded.into(),
            Err(error) => LinkReply::NotRelayed {
                is_ambiguous: error.is_ambiguous(),
            }
            .into(),
        }
    }
}

/// Converts an error of the link to a relay, so that it makes no claim about the process at
/// `target`.
pub(super) fn relay_error(target: SocketAddr, error: LinkError) -> LinkError {
    match error {
        LinkError::Refused(_)
        | LinkError::Rejected { .. }
        | LinkError::Foreign { .. }
        | LinkError::SelfConnection(_) => LinkError::unreachable(target, error.to_string()),
        error => error,
    }
}
