//! Node identities in the handshake, and detection of connections from a node to itself.
//!
//! Node IDs and addresses are authenticated by the handshake.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_runtime::random_bytes;
use shoal_security::Hash;
use shoal_types::NodeId;

/// Identifies a node's process. The identity changes when the node restarts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The advertised address.
    pub address: SocketAddr,
    /// The node ID.
    pub node_id: NodeId,
    /// The boot ID, which changes each time the node restarts.
    pub boot_id: u64,
}

impl PeerIdentity {
    pub(super) fn parse(text: &str) -> Option<PeerIdentity> {
        let mut fields = text.split(' ');
        let (address, node_id, boot_id) = (fields.next()?, fields.next()?, fields.next()?);
        let identity = PeerIdentity {
            address: address.parse().ok()?,
            node_id: NodeId::parse(node_id).ok()?,
            boot_id: u64::from_str_radix(boot_id, 16).ok()?,
        };
        fields.next().is_none().then_some(identity)
    }

    /// Returns `true` if this identity has the node ID and address of `target`.
    ///
    /// A target without a node ID, such as a seed, matches any node. Its address is not compared,
    /// because a seed's configured address may differ from the one it advertises.
    pub(super) fn matches_target(&self, target: Target<'_>) -> bool {
        target.node_id.is_none_or(|node_id| {
            self.node_id == *node_id && is_same_address(self.address, target.address)
        })
    }
}

impl fmt::Display for PeerIdentity {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{} {} {:016x}",
            self.address, self.node_id, self.boot_id
        )
    }
}

/// The intended recipient of a link or request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target<'a> {
    /// The address to connect to.
    pub address: SocketAddr,
    /// The member expected at the address. `None` accepts any node.
    pub node_id: Option<&'a NodeId>,
}

impl From<SocketAddr> for Target<'_> {
    fn from(address: SocketAddr) -> Self {
        Target {
            address,
            node_id: None,
        }
    }
}

impl<'a> From<(&'a NodeId, SocketAddr)> for Target<'a> {
    fn from((node_id, address): (&'a NodeId, SocketAddr)) -> Self {
        Target {
            address,
            node_id: Some(node_id),
        }
    }
}

impl fmt::Display for Target<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node_id {
            None => write!(out, "{}", self.address),
            Some(node_id) => write!(out, "{} {node_id}", self.address),
        }
    }
}

/// Parses `text` as a [`Target`] and returns whether it matches `me`. Returns `None` if `text` is
/// malformed.
pub(super) fn is_target(text: &str, me: &PeerIdentity) -> Option<bool> {
    let (address, node_id) = match text.split_once(' ') {
        None => (text, None),
        Some((address, node_id)) => (address, Some(NodeId::parse(node_id).ok()?)),
    };
    let target = Target {
        address: address.parse().ok()?,
        node_id: node_id.as_ref(),
    };
    Some(me.matches_target(target))
}

fn is_same_address(a: SocketAddr, b: SocketAddr) -> bool {
    (a.ip().to_canonical(), a.port()) == (b.ip().to_canonical(), b.port())
}

/// The nonces of this node's unfinished outgoing handshakes. Each nonce maps to `true` once it has
/// appeared in an incoming request, which means that the node has connected to itself.
#[derive(Debug, Default)]
pub struct Nonces(Mutex<BTreeMap<Hash, bool>>);

impl Nonces {
    /// Returns whether `nonce` belongs to one of this node's outgoing handshakes. If it does,
    /// [`OwnNonce::looped_back`] returns `true` for that nonce from now on.
    pub(super) fn mark_if_own(&self, nonce: &Hash) -> bool {
        let mut nonces = self.0.lock();
        let Some(looped_back) = nonces.get_mut(nonce) else {
            return false;
        };
        *looped_back = true;
        true
    }
}

/// The nonce of an outgoing handshake. The nonce stays registered in [`Nonces`] until this value is
/// dropped, so that the node can detect a connection to itself.
pub(super) struct OwnNonce {
    registry: Arc<Nonces>,
    nonce: Hash,
}

impl OwnNonce {
    pub(super) fn new(registry: &Arc<Nonces>) -> OwnNonce {
        let nonce = random_bytes();
        registry.0.lock().insert(nonce, false);
        OwnNonce {
            registry: registry.clone(),
            nonce,
        }
    }

    pub(super) fn as_hash(&self) -> &Hash {
        &self.nonce
    }

    /// Returns whether this nonce came back in an incoming request, which means that the node
    /// connected to itself.
    pub(super) fn looped_back(&self) -> bool {
        self.registry
            .0
            .lock()
            .get(&self.nonce)
            .is_some_and(|looped_back| *looped_back)
    }
}

impl Drop for OwnNonce {
    fn drop(&mut self) {
        self.registry.0.lock().remove(&self.nonce);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(address: &str, node_id: &str) -> PeerIdentity {
        PeerIdentity {
            address: address.parse().unwrap(),
            node_id: NodeId::parse(node_id).unwrap(),
            boot_id: 7,
        }
    }

    #[test]
    fn identity_round_trips_through_text() {
        for identity in [
            identity("127.0.0.1:8001", "n1"),
            identity("[fe80::1%3]:1", "a.b_c-d"),
        ] {
            assert_eq!(PeerIdentity::parse(&identity.to_string()), Some(identity));
        }
        for text in [
            "",
            "127.0.0.1:1",
            "127.0.0.1:1 n1",
            "127.0.0.1:1 n1 7 8",
            "n1 127.0.0.1:1 7",
            "127.0.0.1:1  7",
        ] {
            assert_eq!(PeerIdentity::parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn target_matches_by_id_and_address_unless_it_has_no_id() {
        let me = identity("10.0.0.1:8001", "n1");
        for (text, expected) in [
            ("10.0.0.1:8001 n1", Some(true)),
            ("[::ffff:10.0.0.1]:8001 n1", Some(true)),
            ("10.0.0.1:8001 n2", Some(false)),
            ("10.0.0.1:8002 n1", Some(false)),
            ("10.0.0.2:8001 n1", Some(false)),
            ("10.0.0.2:9", Some(true)),
            ("10.0.0.1", None),
            ("10.0.0.1:8001 n1 n1", None),
            ("", None),
        ] {
            assert_eq!(is_target(text, &me), expected, "{text:?}");
        }
        let target = Target::from((&me.node_id, me.address));
        assert_eq!(is_target(&target.to_string(), &me), Some(true));
    }

    #[test]
    fn own_nonce_is_recognized_until_dropped() {
        let registry = Arc::<Nonces>::default();
        let own = OwnNonce::new(&registry);
        let nonce = *own.as_hash();
        assert!(!registry.mark_if_own(&[0; 32]) && !own.looped_back());
        assert!(registry.mark_if_own(&nonce) && own.looped_back());
        drop(own);
        assert!(!registry.mark_if_own(&nonce));
    }
}
