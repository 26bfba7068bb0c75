//! What each member says of itself in `/admin/nodes`: its release, and the settings that all nodes should share.
//!
//! Invariant: a process is asked until it has answered once, because these settings do not change while it runs.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::timeout;

use super::routes;
use crate::model::{Member, Members, NodeId};
use crate::node::Node;

/// A member that takes longer is asked again for the next page.
const PATIENCE: Duration = Duration::from_millis(300);

/// The release and the settings of one process.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Profile {
    version: String,
    copies: u8,
    /// The maximum for its entries, in bytes.
    max_memory: usize,
}

/// The profiles that are known, by member. The number tells a process from the one before it.
#[derive(Default)]
pub(super) struct Profiles(Mutex<BTreeMap<NodeId, (u64, Profile)>>);

impl Profile {
    pub(super) fn of(node: &Node) -> Profile {
        Profile {
            version: env!("CARGO_PKG_VERSION").into(),
            copies: node.copies(),
            max_memory: node.readings().bytes_max,
        }
    }

    /// Adds the fields to a JSON object.
    pub(super) fn add_to(&self, object: &mut Value) {
        object["version"] = self.version.as_str().into();
        object["copies"] = self.copies.into();
        object["max_memory"] = self.max_memory.into();
    }
}

impl Profiles {
    /// The profiles of the members, without those that do not answer. Only members that are new are asked.
    pub(super) async fn of(&self, node: &Node, members: &Members) -> BTreeMap<NodeId, Profile> {
        let is_known = |member: &&Member| {
            self.0.lock().get(&member.node_id).is_some_and(|(boot, _)| *boot == member.boot)
        };
        let asking = members.peers().filter(|member| !is_known(member)).map(async |member| {
            let page = timeout(PATIENCE, node.page(&member.node_id, routes::FIGURES)).await.ok()?.ok()?;
            let profile = serde_json::from_slice(&page.1).ok()?;
            Some((member.node_id.clone(), (member.boot, profile)))
        });
        let answers = join_all(asking).await;
        let mut known = self.0.lock();
        known.extend(answers.into_iter().flatten());
        known.retain(|node_id, _| members.get(node_id).is_some());
        let known = known.iter().map(|(node_id, (_, profile))| (node_id.clone(), profile.clone()));
        known.chain([(node.id().clone(), Profile::of(node))]).collect()
    }
}
