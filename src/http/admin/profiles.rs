//! Caches each member's profile for `/admin/nodes`. A profile holds the member's shoal version,
//! replication factor and memory limit.
//!
//! Invariant: a profile cannot change at runtime, so it is refetched only after the member
//! restarts.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::timeout;

use crate::gossip::{Member, Members};
use crate::http::shared::paths;
use crate::node::Node;
use crate::types::NodeId;

/// Timeout for fetching a profile. A failed fetch is retried on the next `/admin/nodes` request.
const FETCH_TIMEOUT: Duration = Duration::from_millis(300);

/// The shoal version and settings of one member.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Profile {
    version: String,
    copies: u8,
    /// The memory limit for entries, in bytes.
    max_memory: usize,
}

/// The cached `Profile` of each member, with the member's boot ID. A restart changes the boot ID
/// and so invalidates the cached profile.
#[derive(Default)]
pub(crate) struct Profiles(Mutex<BTreeMap<NodeId, (u64, Profile)>>);

impl Profile {
    pub(crate) fn of(node: &Node) -> Profile {
        Profile {
            version: env!("CARGO_PKG_VERSION").into(),
            copies: node.copies(),
            max_memory: node.readings().bytes_max,
        }
    }

    /// Adds the profile's fields to the JSON object `object`.
    pub(crate) fn add_to(&self, object: &mut Value) {
        object["version"] = self.version.as_str().into();
        object["copies"] = self.copies.into();
        object["max_memory"] = self.max_memory.into();
    }
}

impl Profiles {
    /// Returns the profiles of all members, fetching those that are not cached. Members that have
    /// never responded are omitted.
    pub(crate) async fn fetch_all(
        &self,
        node: &Node,
        members: &Members,
    ) -> BTreeMap<NodeId, Profile> {
        let is_cached = |member: &&Member| {
            self.0
                .lock()
                .get(&member.node_id)
                .is_some_and(|(boot_id, _)| *boot_id == member.boot_id)
        };

        let requests = members
            .peers()
            .filter(|member| !is_cached(member))
            .map(async |member| {
                let response = timeout(
                    FETCH_TIMEOUT,
                    node.admin_request(&member.node_id, paths::ADMIN_METRICS),
                )
                .await
                .ok()?
                .ok()?;
                let profile = serde_json::from_slice(&response.1).ok()?;
                Some((member.node_id.clone(), (member.boot_id, profile)))
            });
        let responses = join_all(requests).await;

        let mut cached = self.0.lock();
        cached.extend(responses.into_iter().flatten());
        cached.retain(|node_id, _| members.get(node_id).is_some());

        let cached = cached
            .iter()
            .map(|(node_id, (_, profile))| (node_id.clone(), profile.clone()));
        cached
            .chain([(node.id().clone(), Profile::of(node))])
            .collect()
    }
}
