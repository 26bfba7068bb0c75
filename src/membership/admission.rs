//! Admission: decides when this node may start serving requests.
//!
//! A node is *admitted* once a view has made it a member, of a running cluster or of a new one. It
//! offers to *bootstrap*, that is, to found a cluster, only if it finds no sign of an existing one and has
//! enough peers to meet its quorum. A node that loads its file holds that up.
//!
//! [`super::join`] contacts the seeds; this module only evaluates the results.
//!
//! Invariants: a node serves no key requests until it is admitted. Once admitted, it stays
//! admitted, even if it loses all its peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{SetOnce, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::info;

use super::lifecycle::Lifecycle;
use super::message::{Admission, JoinResult};
use super::seeds::Seeds;
use super::{Dependents, Membership, MembershipError};
use crate::link::Message;
use crate::replication::views::Input;

/// How long a node waits before it starts a new cluster, if it has no seeds or all of them are
/// starting too. If they have just restarted, their former cluster should find them within this
/// time, because every node calls its missing seeds four times a second.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node that is ready to start a new cluster waits for its peers to become ready too.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a seed that has failed to join through this node is not called. It tries again sooner.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an operator's word that nodes are gone holds for the node's next process.
const FORCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a starting node checks whether it should start a new cluster.
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// Whether this node has joined or started a cluster, and the results of its join attempts so far.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// Set once this node has joined or started a cluster.
    pub(super) admitted: SetOnce<()>,
    /// The address of a node that sent gossip with incompatible ring settings. This node uses the
    /// address as an extra seed.
    ///
    /// If this node was restarted with new settings, the gossip may come from its former cluster.
    /// Contacting the sender keeps this node from starting a second cluster.
    pub(super) incompatible: watch::Sender<Option<SocketAddr>>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    round: Option<Arc<JoinRound>>,
    /// The seeds that have asked to join, but could not be reached, and when.
    refused: BTreeMap<SocketAddr, Instant>,
    verdict: Verdict,
    /// What this node still does with the file from its last run.
    restoring: Option<String>,
    /// When an operator has last declared the absent nodes gone, and so the absent seeds.
    forced_at: Option<Instant>,
}

/// The results of one round of join attempts across all seeds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct JoinRound {
    /// Each resolved seed address, with the result of the join attempt. The result is `None` if no
    /// attempt was needed, for example because the address is already a peer.
    pub(crate) attempts: Vec<(SocketAddr, Option<JoinResult>)>,
    /// One error message for each seed that failed to resolve.
    pub(crate) unresolved: Vec<String>,
}

impl JoinRound {
    /// Returns the reason that this join round failed, or `None` if it succeeded or there was no
    /// seed to contact.
    pub(crate) fn failure(&self) -> Option<&str> {
        let results = || {
            self.attempts
                .iter()
                .filter_map(|(_, result)| result.as_ref())
        };
        if results().any(|result| matches!(result, JoinResult::Accepted(_))) {
            return None;
        }
        let from_nodes = results()
            .filter(|result| !matches!(result, JoinResult::Absent(_) | JoinResult::Silent(_)));
        let reason = from_nodes.chain(results()).find_map(JoinResult::reason);
        reason.or(self.unresolved.first().map(String::as_str))
    }

    /// Returns one pair for each seed with incompatible ring settings: a description of the
    /// mismatch, and whether the seed is already a cluster member.
    fn incompatible(&self) -> impl Iterator<Item = (&String, bool)> {
        self.attempts.iter().filter_map(|(_, result)| match result {
            Some(JoinResult::Incompatible { reason, is_member }) => Some((reason, *is_member)),
            _ => None,
        })
    }

    /// Returns the addresses at which seeds would be members, except those that have refused this
    /// node.
    fn seed_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.attempts
            .iter()
            .filter_map(|(address, result)| match result {
                Some(JoinResult::Accepted(advertised)) => Some(*advertised),
                Some(JoinResult::Absent(_) | JoinResult::Silent(_)) | None => Some(*address),
                Some(_) => None,
            })
    }

    /// Whether blocked UDP traffic is keeping this node from joining.
    pub(crate) fn is_udp_blocked(&self) -> bool {
        let has_result = |wanted: fn(&JoinResult) -> bool| {
            self.attempts
                .iter()
                .any(|(_, result)| result.as_ref().is_some_and(wanted))
        };
        has_result(|result| matches!(result, JoinResult::UdpBlocked(_)))
            && !has_result(|result| matches!(result, JoinResult::Accepted(_)))
    }
}

/// Decides whether to start a new cluster, based on successive snapshots of the seeds and peers.
struct Bootstrapper {
    has_seeds: bool,
    /// See [`super::MembershipConfig::join_timeout`].
    join_timeout: Duration,
    /// When this node last saw a sign that a cluster may already exist.
    member_seen_at: Instant,
    /// When this node became ready to start a new cluster.
    ready_at: Option<Instant>,
    /// Why an existing cluster rejected this node's ring settings. After a rejection, this node
    /// never starts a new cluster, even if the existing one stops responding. The two clusters
    /// could never unite, because their settings would differ.
    rejected: Option<String>,
}

/// What a starting node knows about its seeds and peers.
struct Observation<'a> {
    me: SocketAddr,
    round: Option<&'a JoinRound>,
    /// The live peers, each with its last reported progress in joining the cluster.
    peers: &'a [(SocketAddr, Option<Admission>)],
    quorum: usize,
    /// Whether this node is [`Admission::Restoring`].
    is_restoring: bool,
}

impl Observation<'_> {
    fn is_peer(&self, address: &SocketAddr) -> bool {
        self.peers.iter().any(|(peer, _)| peer == address)
    }

    fn restoring_node(&self) -> Option<SocketAddr> {
        let mut peers = self.peers.iter();
        let peer = peers.find(|(_, admission)| *admission == Some(Admission::Restoring));
        let me = self.is_restoring.then_some(self.me);
        me.or(peer.map(|(address, _)| *address))
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// Keep trying to join. The string explains why the node has not joined yet.
    Join(String),
    /// This node is ready to start a new cluster, but it or this peer is still restoring.
    AwaitRestore(SocketAddr),
    /// This node is ready to start a new cluster, but is waiting for its peers to become ready too.
    AwaitPeers,
    /// This node is ready to start a new cluster, but not all of its seeds are, for this reason.
    AwaitSeeds(String),
    /// Start a new cluster, either alone or with the other nodes that are starting.
    Bootstrap,
}

impl Default for Verdict {
    fn default() -> Verdict {
        Verdict::Join("no seed has been contacted yet".into())
    }
}

impl Bootstrapper {
    fn new(has_seeds: bool, join_timeout: Duration, now: Instant) -> Bootstrapper {
        Bootstrapper {
            has_seeds,
            join_timeout,
            member_seen_at: now,
            ready_at: None,
            rejected: None,
        }
    }

    fn evaluate(&mut self, observation: &Observation<'_>, now: Instant) -> Verdict {
        let mut incompatible = observation
            .round
            .into_iter()
            .flat_map(JoinRound::incompatible);
        if let Some((reason, _)) = incompatible.find(|(_, is_member)| *is_member) {
            self.rejected = Some(format!(
                "{reason}; this node will not start a new cluster unless it is restarted"
            ));
        }
        if let Some(reason) = self
            .rejected
            .clone()
            .or_else(|| possible_member(observation))
        {
            (self.member_seen_at, self.ready_at) = (now, None);
            return Verdict::Join(reason);
        }

        let alone_for = now.duration_since(self.member_seen_at);
        let Some(round) = observation.round else {
            return Verdict::default();
        };
        if observation.peers.len() + 1 < observation.quorum {
            self.ready_at = None;
            let waiting = waiting_for_quorum(observation.peers.len() + 1, observation.quorum);
            return Verdict::Join(
                round
                    .failure()
                    .map_or(waiting.clone(), |reason| format!("{reason}; {waiting}")),
            );
        }

        let is_other = |(address, result): &&(SocketAddr, Option<JoinResult>)| {
            *address != observation.me && *result != Some(JoinResult::Itself)
        };
        let others = round.attempts.iter().filter(is_other);
        let missing = others.clone().filter(|(address, result)| {
            let peer_address = if let Some(JoinResult::Accepted(advertised)) = result {
                advertised
            } else {
                address
            };
            !observation.is_peer(peer_address)
        });
        let all_are_peers = round.unresolved.is_empty() && missing.count() == 0;

        // Ignore seeds that point to this node itself, because they cannot lead to an existing
        // cluster.
        let has_other_seeds = self.has_seeds && others.count() > 0;
        let timeout = if all_are_peers {
            DISCOVERY_TIMEOUT
        } else {
            self.join_timeout
        };
        if alone_for < timeout {
            self.ready_at = None;
            let reason = round.failure().unwrap_or("no member found yet");
            return Verdict::Join(format!(
                "{reason}; this node will try to start a new cluster if no member responds for {} s",
                timeout.as_secs()
            ));
        }

        if let Some(address) = observation.restoring_node() {
            self.ready_at = None;
            return Verdict::AwaitRestore(address);
        }

        let ready_at = *self.ready_at.get_or_insert(now);
        // A node without seeds starts the cluster without waiting for its peers to be ready. The
        // peers join afterward.
        let all_agree = !has_other_seeds
            || observation
                .peers
                .iter()
                .all(|(_, admission)| *admission == Some(Admission::Bootstrapping));
        if all_agree || now.duration_since(ready_at) >= AGREEMENT_TIMEOUT {
            Verdict::Bootstrap
        } else {
            Verdict::AwaitPeers
        }
    }
}

/// Formats the message that a node reports while it has too few members for a quorum.
fn waiting_for_quorum(members: usize, quorum: usize) -> String {
    format!("waiting for quorum: {members} of {quorum} members seen (--quorum)")
}

/// Looks for signs that a cluster already exists. Returns a message that says why this node has not
/// joined that cluster yet, or `None` if there are no such signs.
fn possible_member(observation: &Observation<'_>) -> Option<String> {
    let rejection = observation
        .round
        .into_iter()
        .flat_map(|round| &round.attempts)
        .find_map(|(address, result)| match result {
            Some(JoinResult::Rejected(reason) | JoinResult::UdpBlocked(reason)) => {
                Some(reason.clone())
            }
            Some(JoinResult::Isolated(reason)) if observation.peers.is_empty() => {
                Some(reason.clone())
            }
            Some(JoinResult::Accepted(advertised)) if !observation.is_peer(advertised) => {
                Some(format!(
                    "{address} responds over TCP, but nothing has been received from it over UDP"
                ))
            }
            _ => None,
        });

    let peer_reason = observation
        .peers
        .iter()
        .find_map(|(address, admission)| match admission {
            Some(Admission::Admitted) => Some(format!(
                "waiting to be admitted by the cluster of {address}, which needs a quorum for that"
            )),
            None => Some(format!(
                "{address} is a member according to gossip, but has not responded over TCP"
            )),
            Some(Admission::Joining | Admission::Bootstrapping | Admission::Restoring) => None,
        });

    // Nodes that start at the same time with different ring settings must not form two clusters.
    // This node therefore starts a cluster only if it and its peers outnumber the seeds with
    // incompatible settings.
    let outnumbered = observation
        .round
        .and_then(|round| round.incompatible().nth(observation.peers.len()));
    rejection
        .or(peer_reason)
        .or(outnumbered.map(|(reason, _)| reason.clone()))
}

impl Progress {
    /// Records the address of a node with incompatible ring settings, replacing any earlier
    /// address. If there was no earlier address, also starts a new join round immediately.
    pub(super) fn record_incompatible(&self, address: SocketAddr) {
        let mut state = self.state.lock();
        if self
            .incompatible
            .send_if_modified(|known| known.replace(address).is_none())
        {
            // Do not start a new cluster before trying this address. Clearing `round` makes the
            // node wait for the next join round to finish.
            state.round = None;
        }
    }

    /// Returns the addresses of the seeds, as the last join round has found them. Omits those that
    /// this node has just refused, which gossip would admit all the same.
    pub(super) fn seed_addresses(&self, now: Instant) -> Vec<SocketAddr> {
        let state = &mut *self.state.lock();
        state.refused.retain(|_, at| now < *at + REFUSAL_TIMEOUT);
        let seeds = state.round.iter().flat_map(|round| round.seed_addresses());
        Vec::from_iter(seeds.filter(|seed| !state.refused.contains_key(seed)))
    }

    /// Records that a node could not join through this one, which cannot reach its `address`.
    pub(super) fn record_refusal(&self, address: SocketAddr, now: Instant) {
        let state = &mut *self.state.lock();
        let mut seeds = state.round.iter().flat_map(|round| round.seed_addresses());
        if seeds.any(|seed| seed == address) {
            state.refused.insert(address, now);
        }
    }

    /// Records the results of a join round.
    pub(super) fn record_round(&self, round: JoinRound) {
        self.state.lock().round = Some(Arc::new(round));
    }
}

impl Lifecycle {
    /// Whether this node is *admitted*: it has joined or started a cluster, and may serve requests.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        self.admission.admitted.initialized()
    }

    pub(crate) async fn until_admitted(&self) {
        self.admission.admitted.wait().await;
    }

    /// Returns why this node has not joined or started a cluster yet, or `None` if it has.
    #[must_use]
    pub fn why_not_admitted(&self) -> Option<String> {
        if self.is_admitted() {
            return None;
        }
        let State {
            verdict, restoring, ..
        } = &*self.admission.state.lock();
        Some(match (restoring, verdict) {
            (Some(restore), Verdict::Join(join)) => format!("{restore}; {join}"),
            (Some(reason), _) | (_, Verdict::Join(reason) | Verdict::AwaitSeeds(reason)) => {
                reason.clone()
            }
            (_, Verdict::AwaitRestore(peer)) => {
                format!("waiting for {peer}, which is restoring its saved replicas")
            }
            (_, Verdict::AwaitPeers | Verdict::Bootstrap) => {
                "this node starts a new cluster once its peers have heard from their seeds".into()
            }
        })
    }

    /// If this node has seeds but no peers, returns the reason its join attempts failed.
    #[must_use]
    pub fn why_alone(&self) -> Option<String> {
        let round = self.admission.state.lock().round.clone()?;
        round
            .failure()
            .filter(|_| self.members.borrow().peers().next().is_none())
            .map(str::to_owned)
    }

    /// If a seed has incompatible ring settings, returns a description of the mismatch.
    #[must_use]
    pub fn why_incompatible(&self) -> Option<String> {
        let round = self.admission.state.lock().round.clone()?;
        round
            .incompatible()
            .next()
            .map(|(reason, _)| reason.clone())
    }

    /// This node's progress in joining the cluster, as reported to its peers.
    pub(crate) fn admission(&self) -> Admission {
        if self.is_admitted() {
            return Admission::Admitted;
        }
        let state = self.admission.state.lock();
        match (&state.restoring, &state.verdict) {
            (Some(_), _) => Admission::Restoring,
            (_, Verdict::Join(_)) => Admission::Joining,
            _ => Admission::Bootstrapping,
        }
    }

    /// Returns whether this node has found no cluster, and enough peers to start one.
    pub(crate) fn could_bootstrap(&self) -> bool {
        !self.is_admitted() && !matches!(self.admission.state.lock().verdict, Verdict::Join(_))
    }

    /// Says what this node still does with its file, if anything.
    pub(crate) fn set_restoring(&self, activity: Option<String>) {
        self.admission.state.lock().restoring = activity;
    }

    /// Returns whether this node would start a cluster, but for its absent seeds.
    pub(crate) fn awaits_seeds(&self) -> bool {
        !self.is_admitted() && matches!(self.admission.state.lock().verdict, Verdict::AwaitSeeds(_))
    }

    /// Notes that an operator has declared the absent nodes gone.
    pub(crate) fn record_force(&self) {
        self.admission.state.lock().forced_at = Some(Instant::now());
    }

    /// Returns whether that is so recent that it also holds after this node has started over.
    pub(crate) fn is_just_forced(&self) -> bool {
        let forced_at = self.admission.state.lock().forced_at;
        forced_at.is_some_and(|at| at.elapsed() < FORCE_TIMEOUT)
    }

    /// Marks this node as having joined or started a cluster. This cannot be undone.
    pub(crate) fn admit(&self) {
        // Ignore the error: `set` fails only if the node is already admitted.
        let _ = self.admission.admitted.set(());
    }
}

impl<M: Message> Membership<M> {
    /// Like [`Lifecycle::check_serving`].
    ///
    /// If this node has no seeds and already has a quorum, it is about to start its own cluster. In
    /// that case, this method first waits for the cluster to start, but not past `deadline`.
    pub(crate) async fn check_serving(&self, deadline: Instant) -> Result<(), MembershipError> {
        if !self.lifecycle.is_admitted()
            && self.config.join.is_empty()
            && self.lifecycle.has_quorum()
        {
            // Ignore a timeout here, because the check below returns the error.
            let _ = timeout_at(deadline, self.lifecycle.until_admitted()).await;
        }
        self.lifecycle.check_serving()
    }

    /// Periodically decides whether to start a new cluster, until this node has joined or started
    /// one.
    pub(super) async fn admission_loop(&self, dependents: &impl Dependents) {
        let mut bootstrapper = Bootstrapper::new(
            !self.config.join.is_empty(),
            self.config.join_timeout,
            Instant::now(),
        );
        let mut resumed_at = self.resumed_at();
        let mut seeds = Seeds::default();
        let mut reported = None;

        while !self.lifecycle.is_admitted() {
            // A stalled process hears from no member, so the stall must not count toward the
            // timeouts.
            if std::mem::replace(&mut resumed_at, self.resumed_at()) != resumed_at {
                (bootstrapper.member_seen_at, bootstrapper.ready_at) = (Instant::now(), None);
            }

            let mut verdict = self.evaluate_admission(&mut bootstrapper);
            if let State {
                round: Some(round),
                forced_at,
                ..
            } = &*self.lifecycle.admission.state.lock()
            {
                seeds.update(self.address, round, &self.members(), self.clock.uptime_ms());
                if forced_at.is_some() {
                    seeds.forget_absent();
                }
            }

            let is_ready = matches!(verdict, Verdict::AwaitPeers | Verdict::Bootstrap);
            let current = is_ready.then(|| seeds.all());
            let absent = seeds.describe_absent().filter(|_| is_ready);
            if reported.is_none() && is_ready && bootstrapper.has_seeds {
                let peers = self.members().peers().count();
                info!(peers, absent, "no running cluster found");
            }
            if std::mem::replace(&mut reported, current.clone()) != current {
                dependents.tell(Input::Seeds(current));
            }
            if let Some(reason) = absent {
                verdict = Verdict::AwaitSeeds(reason);
            }
            self.lifecycle.admission.state.lock().verdict = verdict;
            sleep(POLL_PERIOD).await;
        }
    }

    fn evaluate_admission(&self, bootstrapper: &mut Bootstrapper) -> Verdict {
        let members = self.members();
        let peers: Vec<_> = members
            .peers()
            .map(|peer| (peer.address, self.health.contact(&peer.node_id).admission))
            .collect();
        let round = self.lifecycle.admission.state.lock().round.clone();
        let observation = Observation {
            me: self.address,
            round: round.as_deref(),
            peers: &peers,
            quorum: self.lifecycle.quorum().configured,
            is_restoring: self.lifecycle.admission() == Admission::Restoring,
        };
        bootstrapper.evaluate(&observation, Instant::now())
    }
}

#[cfg(test)]
mod tests;
