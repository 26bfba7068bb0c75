//! Convergence checks that run after all faults have healed: all nodes agree on the membership, and
//! all owners hold the same entries.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{CLIENTS, Workload, sleep_until};
use crate::client::{Client, HttpResponse};
use crate::operation::{Action, Outcome};

/// The hold-down time of a member that was excluded three times.
const HOLD_DOWN_MS: u64 = 20_000;
/// The time from the return of a member until its slots have moved.
const MOVE_MS: u64 = 3_000;

impl Workload {
    /// Waits until the final checks may start. A member that has flapped stays out of the ring for
    /// a hold-down time, and its return must not move slots in the middle of them.
    pub(super) async fn await_recovery(&self) {
        let mut client = Client::new(self.access.clone());
        for start_ms in (self.recovered_ms..=self.recovered_ms + HOLD_DOWN_MS).step_by(1000) {
            sleep_until(start_ms - MOVE_MS).await;
            let diagnosis = self.json(&mut client, 0, "/admin/diagnosis").await;
            if diagnosis.is_ok_and(|diagnosis| diagnosis["excluded"] == json!([])) {
                return sleep_until(start_ms).await;
            }
        }
        self.fail("a member is still excluded after its hold-down time".into());
    }

    /// Checks that the first `nodes` nodes all use the same ring, and that each reports exactly
    /// that many healthy members.
    pub(super) async fn check_agreement(&self, nodes: usize) -> Result<(), String> {
        let mut client = Client::new(self.access.clone());
        let mut rings = Vec::new();
        for node in 0..nodes {
            let cluster = self.json(&mut client, node, "/admin/cluster").await?;
            rings.push(cluster["ring"].to_string());
            let healthy = cluster["cluster_status"]["healthy_nodes"].as_u64();
            if healthy != Some(nodes as u64) {
                return Err(format!(
                    "node{} sees {healthy:?} of {nodes} healthy nodes: {cluster}",
                    node + 1
                ));
            }
        }
        if rings.iter().any(|ring| *ring != rings[0]) {
            return Err(format!("nodes use different rings: {rings:?}"));
        }
        Ok(())
    }

    /// Checks that all owners of `key` hold the same entry, that non-owners hold no entry, and that
    /// every node returns the owners' entry on a read.
    pub(super) async fn check_replicas(
        &self,
        client: &mut Client,
        key: usize,
    ) -> Result<(), String> {
        let located = self
            .json(client, 0, &format!("/admin/locate/k{key}"))
            .await?;
        let owners = located["owners"].as_array().cloned().unwrap_or_default();
        let owners: BTreeSet<&str> = owners
            .iter()
            .filter_map(|owner| owner["node_id"].as_str())
            .collect();

        let mut replicas = BTreeMap::new();
        let mut reads = BTreeSet::new();
        for node in 0..self.schedule.total_nodes() {
            let name = format!("node{}", node + 1);
            let replica = self
                .get(client, node, &format!("/internal/cache/k{key}"))
                .await?;
            let value = self.access.unpad(&replica.body);
            replicas.insert(
                name,
                (replica.status == 200).then_some((replica.etag, value)),
            );

            match self.perform(client, CLIENTS, node, key, Action::Get).await {
                Outcome::Found { value, version } => drop(reads.insert(Some((version, value)))),
                Outcome::Missing => drop(reads.insert(None)),
                other => {
                    return Err(format!(
                        "read failed after recovery: k{key} at node{}: {other:?}",
                        node + 1
                    ));
                }
            }
        }

        if reads.len() != 1 {
            return Err(format!(
                "reads diverge after recovery: k{key}: {reads:?}; replicas: {replicas:?}"
            ));
        }

        let agreed = reads.pop_first().flatten();
        for (name, replica) in &replicas {
            let is_owner = owners.contains(name.as_str());
            let expected = if is_owner { &agreed } else { &None };
            if replica != expected {
                let violation = if expected.is_none() {
                    "extra replica"
                } else {
                    "missing or stale replica"
                };
                return Err(format!(
                    "{violation} after recovery: k{key} at {name}, owners {owners:?}: {replicas:?}"
                ));
            }
        }
        Ok(())
    }

    async fn json(&self, client: &mut Client, node: usize, path: &str) -> Result<Value, String> {
        let response = self.get(client, node, path).await?;
        serde_json::from_slice(&response.body)
            .map_err(|error| format!("node{} at {path}: {error}", node + 1))
    }

    async fn get(
        &self,
        client: &mut Client,
        node: usize,
        path: &str,
    ) -> Result<HttpResponse, String> {
        let result = client.get(self.address(node), path).await;
        result.map_err(|failure| format!("node{} at {path}: {failure:?}", node + 1))
    }
}
