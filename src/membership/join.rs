//! Joins the cluster and keeps the member list up to date.
//!
//! This node contacts the seeds (`--join`) until it has peers. It is normal for a seed to be
//! unavailable at first. [`super::admission`] decides when to stop waiting and start a new cluster.
//!
//! Gossip alone converges slowly, because each SWIM update describes only one member. This node
//! therefore pulls a full member list from a peer when it joins, and periodically afterward.
//!
//! Invariants:
//! - A seed accepts a join only if TCP and UDP work in both directions.
//! - A node rejects any member list that maps its own ID to another address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, stream};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info, warn};

use super::admission::JoinRound;
use super::message::{JoinResult, Reply, Request};
use super::{Dependents, Membership};
use crate::gossip::live_identities;
use crate::link::{Carries, LinkError};
use crate::runtime::resolve;
use crate::types::{NodeId, is_injected};

/// The interval between join attempts, and between member list pulls, until this node has joined.
///
/// A node that reuses a failed node's ID is rejected until the failed node is declared dead. The
/// short interval lets it join soon afterward.
const UNADMITTED_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between join rounds while this node is serving without peers.
const ALONE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between join rounds in two cases:
/// - This node has joined and has peers. It still tries the other seeds, in case they have formed a
///   separate cluster.
/// - UDP is blocked, which makes each attempt expensive for the seed.
const SLOW_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between two announcements to a node that should be a member.
pub(super) const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum interval between member list pulls.
const PULL_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The minimum and maximum delay between detecting a ring mismatch and pulling a member list.
/// Gossip usually resolves the mismatch within the minimum delay.
const MISMATCH_BACKOFF: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];
/// Once the node has run for this long, a failed join is logged as a warning. Earlier failures are
/// expected, because the other nodes may still be starting.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// The timeout for fetching a peer's member list, and for a join request to a seed.
const PULL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a join attempt before also trying the seed's next address. An attempt can
/// hang until its timeout if the address belongs to a machine that no longer exists.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(100);
/// The maximum number of concurrent join attempts per seed.
const CONCURRENT_ADDRESSES_MAX: usize = 8;
/// The time reserved for a seed's response to reach the joining node. The seed stops probing the
/// joining node this long before the join request times out.
const CALL_MARGIN: Duration = Duration::from_millis(500);

impl<M: Carries<Request, Reply>> Membership<M> {
    /// Joins or starts a cluster, and keeps the member list up to date.
    pub(crate) async fn join(self: Arc<Self>, dependents: impl Dependents) {
        if self.config.join.is_empty() {
            info!(
                "no --join address configured; starting a new cluster unless an existing cluster contacts this node"
            );
        }
        tokio::join!(
            self.join_loop(),
            self.pull_loop(),
            self.admission_loop(&dependents),
            self.announce_loop()
        );
    }

    /// Calls the seeds that are not members, and the nodes that the view misses. The first node of a
    /// cluster often has no seed itself, so after a restart it starts a second cluster unless it is
    /// found within a second.
    async fn announce_loop(&self) {
        loop {
            sleep(ANNOUNCE_INTERVAL).await;
            let members = self.members();
            let mut missing = self.lifecycle.admission.seed_addresses(Instant::now());
            missing.retain(|seed| {
                self.lifecycle.is_admitted()
                    && !members.live().any(|member| member.address == *seed)
            });
            missing.extend(self.absent.lock().iter());

            if !missing.is_empty() && !self.lifecycle.is_leaving() && !is_injected("seeds-uncalled")
            {
                self.lifecycle.gossip.announce(missing).await;
            }
        }
    }

    /// Periodically pulls the member list from a peer. This keeps the membership up to date even on
    /// a node that receives no gossip.
    ///
    /// A ring mismatch triggers an early pull, because gossip may have missed a member.
    async fn pull_loop(&self) {
        let mut random = StdRng::seed_from_u64(self.config.random_seed);
        let mut members = self.lifecycle.members.clone();
        let mut other_ring = self.health.other_ring.subscribe();
        let (mut pause, mut mismatch_delay) = (UNADMITTED_INTERVAL, MISMATCH_BACKOFF[0]);
        let (mut differing, mut differed_at): (Option<NodeId>, Option<Instant>) = (None, None);

        loop {
            let mut peers: Vec<_> = members.borrow_and_update().peers().cloned().collect();
            if peers.is_empty() {
                pause = UNADMITTED_INTERVAL;
                if members.changed().await.is_err() {
                    return;
                }
                continue;
            }

            peers.shuffle(&mut random);
            // Pull first from the member that reported a different ring. The other peers may be as
            // out of date as this node.
            //
            // Try that member even if gossip has declared it dead. If only UDP is blocked, the pull
            // still works, because it uses TCP.
            if let Some(differing) = differing
                .take()
                .and_then(|member| self.members().get(&member).cloned())
            {
                peers.retain(|peer| peer.node_id != differing.node_id);
                peers.insert(0, differing);
            }

            for peer in peers {
                // If the pull fails, the peer may have just died, so try the next peer.
                if self.pull(peer.address).await.is_ok() {
                    break;
                }
            }

            pause = pause.min(if self.lifecycle.is_admitted() {
                PULL_INTERVAL_MAX
            } else {
                UNADMITTED_INTERVAL
            });
            tokio::select! {
                biased;
                () = sleep(pause) => pause *= 2,
                // If a member uses a different ring, pull a member list early. The mismatch may
                // persist, so back off exponentially between these early pulls.
                //
                // `changed` cannot fail, because this node owns the sender.
                _ = other_ring.changed() => {
                    let is_ongoing = differed_at.is_some_and(|at| at.elapsed() < 2 * MISMATCH_BACKOFF[1]);
                    mismatch_delay = if is_ongoing { (mismatch_delay * 2).min(MISMATCH_BACKOFF[1]) } else { MISMATCH_BACKOFF[0] };
                    sleep(mismatch_delay.min(pause)).await;
                    differing = other_ring.borrow_and_update().clone();
                    differed_at = Some(Instant::now());
                }
            }
        }
    }

    async fn join_loop(&self) {
        let mut members = self.lifecycle.members.clone();
        let mut incompatible = self.lifecycle.admission.incompatible.subscribe();
        loop {
            let peers: Vec<SocketAddr> = members
                .borrow_and_update()
                .peers()
                .map(|peer| peer.address)
                .collect();
            let is_alone = peers.is_empty();
            let found = incompatible
                .borrow_and_update()
                .filter(|_| is_alone || !self.lifecycle.is_admitted());

            let round = self.join_round(found, &peers).await;
            if let Some(reason) = round.failure().filter(|_| is_alone) {
                self.log_join_failure(reason);
            }

            let pause = match (is_alone, self.lifecycle.is_admitted()) {
                // Retry slowly, because each attempt makes the seed spend half a second probing
                // UDP.
                (true, _) if round.is_udp_blocked() => SLOW_INTERVAL,
                (_, false) => UNADMITTED_INTERVAL,
                (true, true) => ALONE_INTERVAL,
                (false, true) => SLOW_INTERVAL,
            };
            self.lifecycle.admission.record_round(round);

            let first_peer =
                members.wait_for(|members| is_alone && members.peers().next().is_some());
            tokio::select! {
                biased;
                // Start the next round when the first peer appears or the pause ends.
                _ = timeout(pause, first_peer) => {}
                // `changed` cannot fail, because this node owns the sender.
                _ = incompatible.changed() => {}
            }
        }
    }

    fn log_join_failure(&self, reason: &str) {
        let seeds = self.config.join.join(",");
        let message = if self.lifecycle.is_admitted() && !self.lifecycle.has_quorum() {
            "no peers found; rejecting requests and still trying to join"
        } else if self.lifecycle.is_admitted() {
            "no peers found; serving as a single node and still trying to join"
        } else {
            "not joined yet; rejecting requests and retrying"
        };
        if self.clock.uptime() >= WARN_AFTER && self.log_limiter.should_log("still alone") {
            let status = self.lifecycle.why_not_admitted();
            warn!(seeds, reason, status, "{message}");
        } else if self.log_limiter.should_log("alone") {
            info!(seeds, reason, "{message}");
        }
    }

    /// Fetches and applies the member list of the node at `address`. Fails if the list maps this
    /// node's ID to another address.
    async fn pull(&self, address: SocketAddr) -> Result<(), JoinResult> {
        let missing = |reason: String| {
            JoinResult::Rejected(format!(
                "failed to fetch the member list from {address}: {reason}"
            ))
        };

        let reply = self
            .call(
                address.into(),
                Request::Members,
                Instant::now() + PULL_TIMEOUT,
            )
            .await?;
        let Some(Reply::Members(list)) = reply else {
            return Err(missing("unexpected response".into()));
        };
        let identities = live_identities(&list).map_err(|error| missing(error.to_string()))?;

        let duplicate = identities
            .iter()
            .find(|id| id.node_id == self.id && id.address != self.address);
        if let Some(duplicate) = duplicate {
            // If the other node is leaving, the ID will soon be free, so there is no need to stop
            // this node.
            if !duplicate.is_leaving {
                self.check_duplicate_id(duplicate.address).await;
            }
            let duplicate = duplicate.address;
            let reason = format!(
                "duplicate node ID: the member at {duplicate} still uses this node's ID (reported by {address})"
            );
            return Err(JoinResult::Rejected(reason));
        }

        self.lifecycle.gossip.apply(list.into()).await;
        Ok(())
    }

    /// Stops this node if an older process with the same node ID is running at `address`.
    pub(super) async fn check_duplicate_id(&self, address: SocketAddr) {
        let reply = self
            .call(address.into(), Request::Ping, Instant::now() + PULL_TIMEOUT)
            .await;
        let Ok(Some(Reply::Pong {
            node_id, boot_id, ..
        })) = reply
        else {
            return;
        };
        if node_id != self.id || boot_id >= self.boot_id {
            return;
        }
        let (id, here) = (&self.id, self.address);
        warn!(id = %id, other = %address, "duplicate node ID");
        let reason = format!(
            "node ID {id:?} is already in use by the member at {address}; restart this node ({here}) with a different --id",
            id = id.as_str()
        );
        self.lifecycle.fail(reason);
    }

    /// Tries to join through all seeds concurrently, skipping those that are already peers. `found`
    /// is an extra seed that was discovered by gossip.
    async fn join_round(&self, found: Option<SocketAddr>, peers: &[SocketAddr]) -> JoinRound {
        let found = found.map(|address| address.to_string());
        let seeds = self.config.join.iter().chain(&found);
        let rounds = join_all(seeds.map(|seed| self.try_seed(seed, peers))).await;
        let mut all = JoinRound::default();
        for round in rounds {
            all.attempts.extend(round.attempts);
            all.unresolved.extend(round.unresolved);
        }
        all
    }

    /// Resolves a seed's hostname, and tries to join through each address until one attempt
    /// succeeds.
    async fn try_seed(&self, seed: &str, peers: &[SocketAddr]) -> JoinRound {
        let unresolved = |reason: String| JoinRound {
            attempts: Vec::new(),
            unresolved: vec![reason],
        };
        let addresses = match resolve(seed).await {
            Ok(addresses) => addresses,
            Err(error) => return unresolved(format!("{seed} cannot be resolved: {error}")),
        };
        let is_missing =
            |address: &SocketAddr| *address != self.address && !peers.contains(address);
        let missing: Vec<_> = addresses.iter().copied().filter(is_missing).collect();
        let mut results = first_accepted(missing, |address| self.try_join(address).boxed()).await;
        let attempts = addresses
            .into_iter()
            .map(|address| (address, results.remove(&address)))
            .collect();
        JoinRound {
            attempts,
            unresolved: Vec::new(),
        }
    }

    /// Tries to join the cluster through the seed at `address`. The seed first checks that it can
    /// reach this node over both TCP and UDP. A member with only one working protocol would disrupt
    /// the whole cluster.
    async fn try_join(&self, address: SocketAddr) -> JoinResult {
        let request = Request::CallBack {
            node_id: self.id.clone(),
            address: self.address,
        };
        let result = match self
            .call(address.into(), request, Instant::now() + PULL_TIMEOUT)
            .await
        {
            Ok(Some(Reply::JoinChecked(result))) => result,
            Ok(_) => JoinResult::Rejected(format!("unexpected response from {address}")),
            Err(error) => {
                if matches!(
                    error,
                    LinkError::Incompatible {
                        is_member: true,
                        ..
                    }
                ) && self.log_limiter.should_log("incompatible")
                {
                    error!(%error, "join rejected");
                }
                error.into()
            }
        };

        if let JoinResult::Accepted(advertised) = result {
            if let Err(failed) = self.pull(address).await {
                return failed;
            }
            self.lifecycle.gossip.announce(vec![advertised]).await;
        }
        result
    }

    /// Checks that a joining node is reachable at `address` over both TCP and UDP. The error
    /// messages refer to the joining node as "this node", because they appear in its log.
    pub(super) async fn call_back(&self, node_id: &NodeId, address: SocketAddr) -> Reply {
        // The reply must arrive before the joining node's request times out.
        let (here, deadline) = (self.address, Instant::now() + PULL_TIMEOUT - CALL_MARGIN);
        let (has_tcp, reason) = match self.ping(node_id, address, deadline).await {
            Err(reason) => (false, reason),
            Ok(()) => match self.check_udp(node_id, address, deadline).await {
                Ok(()) => return Reply::JoinChecked(JoinResult::Accepted(here)),
                Err(failed) => (true, failed.to_string()),
            },
        };

        if !has_tcp {
            self.lifecycle
                .admission
                .record_refusal(address, Instant::now());
        }
        Reply::JoinChecked(if !self.lifecycle.is_admitted() {
            JoinResult::Isolated(format!(
                "{here} has not joined a cluster yet and cannot reach this node: {reason}"
            ))
        } else if has_tcp {
            if self.log_limiter.should_log("join refused") {
                warn!(member = %node_id, %address, reason, log_rate_limited = true, "rejected a joining node");
            }
            JoinResult::UdpBlocked(format!("{here} rejected this node: {reason}"))
        } else {
            JoinResult::Rejected(format!(
                "{here} cannot reach this node: {reason}. Other nodes must be able to reach {address} over TCP and UDP; if they \
                     need a different address, set --advertise"
            ))
        })
    }

    async fn ping(
        &self,
        node_id: &NodeId,
        address: SocketAddr,
        deadline: Instant,
    ) -> Result<(), String> {
        // The joining node has just contacted this node, so it is running. Reset the backoff from
        // earlier connection failures, so that the ping is sent immediately.
        self.links.reset_backoff(address);
        match self
            .call((node_id, address).into(), Request::Ping, deadline)
            .await
        {
            Ok(Some(Reply::Pong { node_id: other, .. })) if other == *node_id => Ok(()),
            Ok(Some(Reply::Pong { node_id: other, .. })) => {
                Err(format!("{address} belongs to a different node ({other})"))
            }
            Ok(_) => Err(format!("the process at {address} is not a shoal node")),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Tries the addresses concurrently, with staggered start times, until one of them accepts this
/// node.
async fn first_accepted<F: Future<Output = JoinResult>>(
    addresses: impl IntoIterator<Item = SocketAddr>,
    try_join: impl Fn(SocketAddr) -> F,
) -> BTreeMap<SocketAddr, JoinResult> {
    let attempts = addresses
        .into_iter()
        .enumerate()
        .map(async |(index, address)| {
            // Stagger only the first `CONCURRENT_ADDRESSES_MAX` attempts. The other attempts need
            // no delay, because each starts only when an earlier attempt finishes.
            if index < CONCURRENT_ADDRESSES_MAX {
                sleep(NEXT_ADDRESS_AFTER * index as u32).await;
            }
            (address, try_join(address).await)
        });
    let mut in_flight = stream::iter(attempts).buffer_unordered(CONCURRENT_ADDRESSES_MAX);
    let mut results = BTreeMap::new();
    while let Some((address, result)) = in_flight.next().await {
        let is_accepted = matches!(result, JoinResult::Accepted(_));
        results.insert(address, result);
        if is_accepted {
            break;
        }
    }
    results
}

impl From<LinkError> for JoinResult {
    fn from(error: LinkError) -> JoinResult {
        let reason = error.to_string();
        match error {
            // The seed address is one of this node's own addresses.
            LinkError::SelfConnection(_) => JoinResult::Itself,
            LinkError::Incompatible { is_member, .. } => {
                JoinResult::Incompatible { reason, is_member }
            }
            // The peer rejected the connection. It may use a different cluster secret, or may not
            // be a shoal node at all.
            LinkError::Rejected { .. } => JoinResult::Isolated(reason),
            LinkError::Foreign { .. } | LinkError::Refused(_) => JoinResult::Absent(reason),
            LinkError::Unreachable { .. }
            | LinkError::Broken(_)
            | LinkError::Silent(_)
            | LinkError::DeadlineExceeded(_) => JoinResult::Silent(reason),
            _ => JoinResult::Rejected(reason),
        }
    }
}

#[cfg(test)]
mod tests;
