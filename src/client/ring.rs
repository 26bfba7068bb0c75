//! The client's view of the ring, which maps each slot to its primary. This module performs no I/O.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use shoal_types::Slot;

use super::connections::ConnectionPool;
use super::{ClientError, Result};

/// The node index that means "primary unknown". Node indexes are one byte, so a primary beyond the
/// first 255 nodes is also reported as unknown.
const UNKNOWN_PRIMARY: u8 = u8::MAX;

/// The body of `GET /api/v1/ring`.
#[derive(Debug, Deserialize)]
pub(super) struct RingResponse {
    pub(super) nodes: Vec<RingNode>,
    /// A base64-encoded array with one byte per slot. Each byte is the index of the slot's primary
    /// in `nodes`.
    primaries: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct RingNode {
    pub(super) address: String,
}

/// The known nodes, and the primary of each slot.
#[derive(Default)]
pub(super) struct Ring {
    /// The ring's `ETag`. Empty until the first ring is fetched.
    pub(super) version: String,
    /// The cluster members, in the order that the server listed them, followed by any seed nodes
    /// that are not members.
    pub(super) nodes: Vec<Arc<Node>>,
    /// The index in `nodes` of each slot's primary. Empty until the first ring is fetched.
    primaries: Vec<u8>,
}

/// The client's state for one node: a connection pool, and a flag that is set while the node is
/// failing.
pub(super) struct Node {
    pub(super) connections: ConnectionPool,
    is_failing: AtomicBool,
}

impl Node {
    pub(super) fn new(connections: ConnectionPool) -> Node {
        Node {
            connections,
            is_failing: AtomicBool::new(false),
        }
    }

    pub(super) fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }

    /// Sets whether the node is failing, and returns the previous value.
    pub(super) fn set_failing(&self, is_failing: bool) -> bool {
        self.is_failing.swap(is_failing, Ordering::Relaxed)
    }
}

impl RingResponse {
    pub(super) fn primaries(&self) -> Result<Vec<u8>> {
        let slots = BASE64
            .decode(&self.primaries)
            .ok()
            .filter(|slots| slots.len() == usize::from(Slot::COUNT));
        slots.ok_or_else(|| {
            ClientError::Protocol("ring response does not list a primary for every slot".into())
        })
    }
}

impl Ring {
    pub(super) fn new(version: String, nodes: Vec<Arc<Node>>, primaries: Vec<u8>) -> Ring {
        Ring {
            version,
            nodes,
            primaries,
        }
    }

    /// Returns the index in `nodes` of the slot's primary, if known.
    pub(super) fn primary_index(&self, slot: Slot) -> Option<u8> {
        self.primaries
            .get(slot.index())
            .copied()
            .filter(|index| *index != UNKNOWN_PRIMARY)
    }

    /// Returns the slot's primary, if known.
    pub(super) fn primary(&self, slot: Slot) -> Option<&Arc<Node>> {
        self.nodes.get(usize::from(self.primary_index(slot)?))
    }
}
