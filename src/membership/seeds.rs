//! Tells the control plane what is at the addresses of this node's seeds, on which founding a cluster
//! depends.
//!
//! Invariant: a seed counts as refusing only if something at its address has answered.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::admission::JoinRound;
use super::message::JoinResult;
use crate::gossip::Members;
use crate::replication::Instance;
use crate::replication::views::Seed;
use crate::types::UptimeMs;
use crate::wording::START_OR_FORCE;

/// What has been at each seed, by its address or by the error of its lookup.
#[derive(Default)]
pub(super) struct Seeds(BTreeMap<String, Seed>);

impl Seeds {
    /// Notes the results of the last join round of the node at `me`.
    pub(super) fn update(
        &mut self,
        me: SocketAddr,
        round: &JoinRound,
        members: &Members,
        now: UptimeMs,
    ) {
        let silent = Seed::Silent { since: now };
        let node_at = |address: &SocketAddr| {
            let peer = members.peers().find(|peer| peer.address == *address);
            peer.map(|peer| Seed::Node(Instance::new(&peer.node_id, peer.boot_id)))
        };

        let others = round.attempts.iter().filter(|(address, _)| *address != me);
        let resolved = others.filter_map(|(address, result)| {
            let seed = match result {
                Some(JoinResult::Itself) => return None,
                Some(JoinResult::Accepted(advertised)) => node_at(advertised).unwrap_or(silent),
                Some(JoinResult::Silent(_)) | None => node_at(address).unwrap_or(silent),
                Some(_) => node_at(address).unwrap_or(Seed::Refused { since: now }),
            };
            Some((address.to_string(), seed))
        });
        let unresolved = round.unresolved.iter().map(|error| (error.clone(), silent));

        let continued = |(name, seed): (String, Seed)| match (self.0.get(&name), seed) {
            (Some(old @ Seed::Silent { .. }), Seed::Silent { .. })
            | (Some(old @ Seed::Refused { .. }), Seed::Refused { .. }) => (name, *old),
            _ => (name, seed),
        };
        self.0 = resolved.chain(unresolved).map(continued).collect();
    }

    pub(super) fn forget_absent(&mut self) {
        self.0.retain(|_, seed| matches!(seed, Seed::Node(_)));
    }

    pub(super) fn all(&self) -> Vec<Seed> {
        self.0.values().copied().collect()
    }

    /// Describes the seeds at which no node runs, if there are any.
    pub(super) fn describe_absent(&self) -> Option<String> {
        let absent = self.0.iter().filter_map(|(name, seed)| match seed {
            Seed::Node(_) => None,
            Seed::Refused { .. } => Some(format!("{name} (no node)")),
            Seed::Silent { .. } => Some(format!("{name} (no response)")),
        });
        let absent = Vec::from_iter(absent).join(", ");
        (!absent.is_empty()).then(|| {
            format!(
                "waiting for the seeds {absent}, which may be members of a running cluster; {START_OR_FORCE}"
            )
        })
    }
}
