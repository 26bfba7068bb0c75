//! Leave notices, which distinguish a member that left from one that died.
//!
//! SWIM marks a member as "down" in both cases, so shoal piggybacks leave notices on gossip
//! messages. A node sends its own notice when it leaves. Removing a dead member through the admin
//! API also sends a notice for that member.
//!
//! This module only stores and spreads the notices. Invariant: only the latest [`NOTICES_MAX`]
//! notices are kept.

use std::num::NonZeroUsize;
use std::sync::Arc;

use foca::{BroadcastHandler, Invalidates};
use lru::LruCache;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_types::NodeId;

use super::codec::{CodecError, decode_item, encode_item};
use super::identity::Identity;

const NOTICES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("capacity should be nonzero");

/// Announces that the process with this node ID and boot ID has permanently left the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct LeaveNotice {
    pub(super) node_id: NodeId,
    pub(super) boot_id: u64,
}

impl LeaveNotice {
    pub(super) fn encode(&self) -> Result<Vec<u8>, CodecError> {
        encode_item(self)
    }
}

impl Invalidates for LeaveNotice {
    fn invalidates(&self, other: &LeaveNotice) -> bool {
        self == other
    }
}

/// The leave notices received by this node. Clones share state: foca holds one clone and the state
/// machine holds another.
#[derive(Clone)]
pub(super) struct LeaveNotices(Arc<Mutex<LruCache<LeaveNotice, ()>>>);

impl LeaveNotices {
    pub(super) fn new() -> LeaveNotices {
        LeaveNotices(Arc::new(Mutex::new(LruCache::new(NOTICES_MAX))))
    }

    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns whether there is a leave notice for this node ID and boot ID.
    pub(super) fn has_left(&self, node_id: &NodeId, boot_id: u64) -> bool {
        self.0.lock().contains(&LeaveNotice {
            node_id: node_id.clone(),
            boot_id,
        })
    }
}

impl BroadcastHandler<Identity> for LeaveNotices {
    type Key = LeaveNotice;
    type Error = CodecError;

    fn receive_item(
        &mut self,
        data: &[u8],
        _from: Option<&Identity>,
    ) -> Result<Option<LeaveNotice>, CodecError> {
        let notice: LeaveNotice = decode_item(data)?;
        let mut notices = self.0.lock();
        Ok(notices.put(notice.clone(), ()).is_none().then_some(notice))
    }
}
