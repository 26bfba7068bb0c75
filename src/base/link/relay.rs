//! Requests that take a detour of one hop, through another node, because their peer cannot be called directly.
//!
//! [`Pool::set_detours`] says which requests, and through which node. A relay is a slow wire: it changes neither the deadline
//! nor what the request says about its sender. Invariant: a relayed request is never relayed again, and no failure on the
//! detour is reported as [`LinkError::Refused`], which means that the peer's process is gone.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::error::LinkError;
use super::frame;
use super::message::{LinkReply, Message};
use super::party::Called;
use super::pool::Pool;
use shoal_model::NodeId;

/// By the address that is called: the relay's name and address.
pub(super) type Detours = BTreeMap<SocketAddr, (NodeId, SocketAddr)>;

impl<M: Message> Pool<M> {
    /// Sends requests to the members at these addresses through the given relays, and all other requests directly. What still waits
    /// for a direct answer of such a member fails at once, so that it can be asked again: some requests would wait for seconds.
    pub fn set_detours(&self, detours: BTreeMap<SocketAddr, (NodeId, SocketAddr)>) {
        let former = self.detours.load_full();
        if *former != detours {
            let new: Vec<SocketAddr> =
                detours.keys().filter(|address| !former.contains_key(address)).copied().collect();
            self.detours.store(Arc::new(detours));
            let peers = self.peers.read();
            new.iter().filter_map(|address| peers.get(address)).for_each(|peer| peer.abandon());
        }
    }

    /// Whether requests to that address take a detour.
    pub fn has_detour(&self, address: SocketAddr) -> bool {
        self.detours.load().contains_key(&address)
    }

    pub(super) async fn call_through(
        &self,
        (relay, at): &(NodeId, SocketAddr),
        called: Called<'_>,
        request: &M,
        deadline: Instant,
    ) -> Result<M::Reply, LinkError> {
        let encoded = frame::encode_head(request, self.config.clock.now().ms());
        let (Some(to), Some((head, values))) = (called.node_id, encoded) else {
            return Err(LinkError::TooLong);
        };
        let values = if let [value] = &values[..] { value.clone() } else { values.concat().into() };
        self.metrics.link_relayed.inc();
        match self.call_directly((relay, *at), &request.relay(to, head, values), deadline).await {
            Ok(reply) => match M::link_reply(&reply) {
                Some(LinkReply::NotRelayed { may_be_done: true }) => Err(LinkError::Silent(called.address)),
                Some(LinkReply::NotRelayed { may_be_done: false }) => {
                    Err(LinkError::unreachable(called.address, format!("nor does {relay} reach it")))
                }
                _ => {
                    self.hear_through(called.address);
                    Ok(reply)
                }
            },
            Err(
                error @ (LinkError::Refused(_)
                | LinkError::Rejected { .. }
                | LinkError::Foreign { .. }
                | LinkError::Itself(_)),
            ) => Err(LinkError::unreachable(called.address, error.to_string())),
            Err(error) => Err(error),
        }
    }

    /// Sends a request on to a member, for another node that cannot call that member. The request comes as its head and its values.
    pub async fn relay(
        &self,
        called: (&NodeId, SocketAddr),
        head: &[u8],
        values: Bytes,
        deadline: Instant,
    ) -> M::Reply {
        let request = match frame::decode_head::<M>(head, Some(values), self.config.clock.now().ms()) {
            Ok(request) if request.is_relayable() => request,
            _ => return LinkReply::NotRelayable.into(),
        };
        match self.call_directly(called, &request, deadline).await {
            Ok(reply) => reply,
            Err(LinkError::Overloaded(_)) => LinkReply::Overloaded.into(),
            Err(error) => LinkReply::NotRelayed { may_be_done: error.may_be_done() }.into(),
        }
    }
}
