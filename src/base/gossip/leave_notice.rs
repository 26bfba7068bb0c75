//! Owns the leave notices, which tell a member that left from a member that died.
//!
//! SWIM knows only "down". A leave notice travels with the gossip. It names a node that leaves, or a dead member that
//! an operator removes. This module does not decide a member's status. Invariant: only the latest [`REMEMBERED`]
//! notices are kept.

use std::num::NonZeroUsize;
use std::sync::Arc;

use foca::{BroadcastHandler, Invalidates};
use lru::LruCache;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::codec::{CodecError, decode_item, encode_item};
use super::identity::Identity;
use shoal_model::NodeId;

const REMEMBERED: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

/// Says that this process of this node will not come back.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct LeaveNotice {
    pub(super) node_id: NodeId,
    pub(super) boot: u64,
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

/// The leave notices that this node knows. Clones share them: foca has one clone and the machine has another.
#[derive(Clone)]
pub(super) struct LeaveNotices(Arc<Mutex<LruCache<LeaveNotice, ()>>>);

impl LeaveNotices {
    pub(super) fn new() -> LeaveNotices {
        LeaveNotices(Arc::new(Mutex::new(LruCache::new(REMEMBERED))))
    }

    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }

    /// Whether a leave notice names this process of the node.
    pub(super) fn has_left(&self, node_id: &NodeId, boot: u64) -> bool {
        self.0.lock().contains(&LeaveNotice { node_id: node_id.clone(), boot })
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
        let mut heard = self.0.lock();
        Ok(heard.put(notice.clone(), ()).is_none().then_some(notice))
    }
}
