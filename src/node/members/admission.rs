//! Admission: whether this node may answer for the cluster yet.
//!
//! A node is *admitted* once an admitted member has granted it a lease: both then have the same ring. A node *bootstraps*, which
//! begins a cluster, only if none of the nodes that it knows can be an admitted member, and they make up its quorum.
//! This module greets no node; [`super::join`] does. Invariant: until a node is admitted, it answers no request about a key; once
//! admitted, it stays admitted, even if it is alone.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{SetOnce, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::info;

use crate::model::is_planted;
use crate::node::{Node, NodeError};

/// How long a node without join addresses waits for members to find it: it may have been a member a moment ago. In that time,
/// members probe one another several times, and announce themselves once to the members that they believe dead.
const PROBED_WITHIN: Duration = Duration::from_secs(1);
/// How long a node that would bootstrap waits for its peers to agree.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two looks at the surroundings.
const LOOK_PERIOD: Duration = Duration::from_millis(20);

/// How far a node has joined the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// It calls the addresses that it is to join by.
    Joining,
    /// It has found no member there, and would begin a cluster.
    Bootstrapping,
    /// It is a member, and serves clients.
    Admitted,
}

/// Whether this node is admitted, and what it has found out so far.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// Set once the node is admitted.
    pub(super) admitted: SetOnce<()>,
    /// A node with other ring settings whose gossip reached this one. It counts as a join address: this node may have been
    /// a member of its cluster before a restart, and must not start a second one beside it.
    pub(super) incompatible: watch::Sender<Option<SocketAddr>>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    round: Option<Arc<Round>>,
    verdict: Verdict,
}

/// The results of greeting all join addresses once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Round {
    /// Every address that the names resolve to. An address has no greeting if none was needed.
    pub(crate) greeted: Vec<(SocketAddr, Option<Greeting>)>,
    /// An error for each name that does not resolve.
    pub(crate) unresolved: Vec<String>,
}

/// The result of greeting one address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Greeting {
    /// The node at the address knows this node now. It advertises this address, by which its peers know it.
    Welcomed(SocketAddr),
    /// A node answered, but this node cannot join through it.
    TurnedAway(String),
    /// A node answered over TCP, but datagrams do not pass between it and this node.
    Unheard(String),
    /// A node that is in no cluster yet cannot reach this one, or a node refuses it a link. The node without peers is the one at
    /// fault.
    Apart(String),
    /// No node of this cluster listens or answers there.
    Absent(String),
    /// The address leads back to this node.
    Itself,
    /// The node at the address has other ring settings, so the two can never share a cluster.
    Incompatible {
        /// Names the settings of both.
        reason: String,
        /// Whether that node is a member of a cluster, rather than joining.
        is_member: bool,
    },
}

impl Greeting {
    /// Why the node at the address does not welcome this one.
    fn reason(&self) -> Option<&str> {
        match self {
            Greeting::TurnedAway(reason)
            | Greeting::Unheard(reason)
            | Greeting::Apart(reason)
            | Greeting::Incompatible { reason, .. }
            | Greeting::Absent(reason) => Some(reason),
            Greeting::Welcomed(_) | Greeting::Itself => None,
        }
    }
}

impl Round {
    /// Why no node welcomed this one; `None` if one did, or if there was none to greet.
    pub(crate) fn failure(&self) -> Option<&str> {
        let greetings = || self.greeted.iter().filter_map(|(_, greeting)| greeting.as_ref());
        if greetings().any(|greeting| matches!(greeting, Greeting::Welcomed(_))) {
            return None;
        }
        let of_nodes = greetings().filter(|greeting| !matches!(greeting, Greeting::Absent(_)));
        let reason = of_nodes.chain(greetings()).find_map(Greeting::reason);
        reason.or(self.unresolved.first().map(String::as_str))
    }

    /// The nodes with other ring settings: for each the reason, and whether it is a member.
    fn incompatible(&self) -> impl Iterator<Item = (&String, bool)> {
        self.greeted.iter().filter_map(|(_, greeting)| match greeting {
            Some(Greeting::Incompatible { reason, is_member }) => Some((reason, *is_member)),
            _ => None,
        })
    }

    /// Whether this node is kept out because datagrams do not pass.
    pub(crate) fn is_unheard(&self) -> bool {
        let is = |wanted: fn(&Greeting) -> bool| {
            self.greeted.iter().any(|(_, greeting)| greeting.as_ref().is_some_and(wanted))
        };
        is(|greeting| matches!(greeting, Greeting::Unheard(_)))
            && !is(|greeting| matches!(greeting, Greeting::Welcomed(_)))
    }
}

/// Decides whether to bootstrap, by one look at the surroundings after another.
struct Judge {
    was_told: bool,
    /// See [`NodeConfig::join_timeout`](crate::node::NodeConfig::join_timeout).
    join_timeout: Duration,
    /// When this node last knew of a node that is, or may be, an admitted member.
    occupied_at: Instant,
    /// Since when this node would bootstrap.
    ready_at: Option<Instant>,
    /// Why a cluster with other ring settings has rejected this node. It then never bootstraps: that cluster may only be silent,
    /// and the two could never merge.
    rejected: Option<String>,
}

/// The surroundings of a node that is not admitted.
struct Surroundings<'a> {
    me: SocketAddr,
    round: Option<&'a Round>,
    /// The live peers, each with the admission that it last reported.
    peers: &'a [(SocketAddr, Option<Admission>)],
    quorum: usize,
}

impl Surroundings<'_> {
    fn is_peer(&self, address: &SocketAddr) -> bool {
        self.peers.iter().any(|(peer, _)| peer == address)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// The node goes on trying to join. The text says why it has not joined yet.
    Join(String),
    /// The node would bootstrap, but waits for peers that have not decided yet.
    Agree,
    /// The node begins a cluster, alone or together with its peers.
    Bootstrap,
}

impl Default for Verdict {
    fn default() -> Verdict {
        Verdict::Join("no node has been asked yet".into())
    }
}

impl Judge {
    fn new(was_told: bool, join_timeout: Duration, now: Instant) -> Judge {
        Judge { was_told, join_timeout, occupied_at: now, ready_at: None, rejected: None }
    }

    fn judge(&mut self, seen: &Surroundings<'_>, now: Instant) -> Verdict {
        if is_planted("hasty-bootstrap") {
            return Verdict::Bootstrap;
        }
        let mut incompatible = seen.round.into_iter().flat_map(Round::incompatible);
        if let Some((reason, _)) = incompatible.find(|(_, is_member)| *is_member) {
            self.rejected = Some(format!("{reason}; this node starts no cluster unless it is restarted"));
        }
        if let Some(reason) = self.rejected.clone().or_else(|| occupant(seen)) {
            (self.occupied_at, self.ready_at) = (now, None);
            return Verdict::Join(reason);
        }
        let alone_for = now.duration_since(self.occupied_at);
        let Some(round) = seen.round else { return Verdict::default() };
        if seen.peers.len() + 1 < seen.quorum {
            self.ready_at = None;
            let waiting = waiting_for_quorum(seen.peers.len() + 1, seen.quorum);
            return Verdict::Join(
                round.failure().map_or(waiting.clone(), |reason| format!("{reason}; {waiting}")),
            );
        }
        let is_other = |(address, greeting): &&(SocketAddr, Option<Greeting>)| {
            *address != seen.me && *greeting != Some(Greeting::Itself)
        };
        let others = round.greeted.iter().filter(is_other);
        let missing = others.clone().filter(|(address, greeting)| {
            let known_by =
                if let Some(Greeting::Welcomed(advertised)) = greeting { advertised } else { address };
            !seen.is_peer(known_by)
        });
        let all_are_here = round.unresolved.is_empty() && missing.count() == 0;
        // A node whose only join address is its own has no node to join.
        let knows_whom = self.was_told && others.count() > 0;
        let patience = match (all_are_here, knows_whom) {
            (true, true) => Duration::ZERO,
            (true, false) => PROBED_WITHIN,
            (false, _) => self.join_timeout,
        };
        if alone_for < patience {
            self.ready_at = None;
            let reason = round.failure().unwrap_or("no member is known yet");
            return Verdict::Join(format!(
                "{reason}; this node begins a cluster of its own if no node answers for {} s",
                patience.as_secs()
            ));
        }
        let ready_at = *self.ready_at.get_or_insert(now);
        // A node that has no node to join does not wait for its peers: they are about to join it.
        let all_agree = !knows_whom
            || seen.peers.iter().all(|(_, admission)| *admission == Some(Admission::Bootstrapping));
        if all_agree || now.duration_since(ready_at) >= AGREEMENT_TIMEOUT {
            Verdict::Bootstrap
        } else {
            Verdict::Agree
        }
    }
}

/// Why a node that has seen too few members is not ready.
pub(super) fn waiting_for_quorum(members: usize, quorum: usize) -> String {
    format!("waiting for quorum: {members} of {quorum} members seen (--quorum)")
}

/// Finds a node that is, or may be, an admitted member. Returns why this node has not joined through it.
fn occupant(seen: &Surroundings<'_>) -> Option<String> {
    let turned_away = seen.round.into_iter().flat_map(|round| &round.greeted).find_map(
        |(address, greeting)| match greeting {
            Some(Greeting::TurnedAway(reason) | Greeting::Unheard(reason)) => Some(reason.clone()),
            Some(Greeting::Apart(reason)) if seen.peers.is_empty() => Some(reason.clone()),
            Some(Greeting::Welcomed(advertised)) if !seen.is_peer(advertised) => {
                Some(format!("{address} answers over TCP, and has not been heard over UDP"))
            }
            _ => None,
        },
    );
    let unlike = seen.peers.iter().find_map(|(address, admission)| match admission {
        Some(Admission::Admitted) => {
            Some(format!("{address} is a member and does not have the same ring yet"))
        }
        None => Some(format!("{address} is a member, by its gossip, and has not answered over TCP")),
        Some(Admission::Joining | Admission::Bootstrapping) => None,
    });
    // Of nodes that start together with different ring settings, only the larger group bootstraps.
    let outnumbered = seen.round.and_then(|round| round.incompatible().nth(seen.peers.len()));
    turned_away.or(unlike).or(outnumbered.map(|(reason, _)| reason.clone()))
}

/// Looks at the surroundings again and again until the node is admitted.
pub(crate) async fn run(node: &Node) {
    let mut judge = Judge::new(!node.0.config.join.is_empty(), node.0.config.join_timeout, Instant::now());
    while !node.is_admitted() {
        let verdict = node.look_about(&mut judge);
        if verdict == Verdict::Bootstrap {
            if judge.was_told {
                let peers = node.members().peers().count();
                info!(peers, "no member answered: this node begins a cluster");
            }
            node.admit();
        }
        node.0.lifecycle.admission.state.lock().verdict = verdict;
        sleep(LOOK_PERIOD).await;
    }
}

impl Progress {
    /// Notes a node with other ring settings. The latest one is kept, and only the first one starts a round early.
    pub(crate) fn note_incompatible(&self, address: SocketAddr) {
        let mut state = self.state.lock();
        if self.incompatible.send_if_modified(|known| known.replace(address).is_none()) {
            // The node does not bootstrap before that round has ended.
            state.round = None;
        }
    }

    /// Keeps the results of a round of greetings.
    pub(crate) fn note_round(&self, round: Round) {
        self.state.lock().round = Some(Arc::new(round));
    }
}

impl Node {
    /// Whether this node may answer for the cluster.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        self.0.lifecycle.admission.admitted.initialized()
    }

    /// Why this node may not answer for the cluster yet; `None` if it may.
    #[must_use]
    pub fn why_not_admitted(&self) -> Option<String> {
        (!self.is_admitted()).then(|| match &self.0.lifecycle.admission.state.lock().verdict {
            Verdict::Join(reason) => reason.clone(),
            Verdict::Agree | Verdict::Bootstrap => "it is about to begin a cluster with its peers".into(),
        })
    }

    /// Why no join address leads to a member, if this node has no peers although it was given addresses of other nodes.
    #[must_use]
    pub fn why_alone(&self) -> Option<String> {
        let round = self.0.lifecycle.admission.state.lock().round.clone()?;
        round.failure().filter(|_| self.members().peers().next().is_none()).map(str::to_owned)
    }

    /// Why this node cannot share a cluster with a node at one of its join addresses, if there is such a node.
    #[must_use]
    pub fn why_incompatible(&self) -> Option<String> {
        let round = self.0.lifecycle.admission.state.lock().round.clone()?;
        round.incompatible().next().map(|(reason, _)| reason.clone())
    }

    /// The admission that this node reports to its peers.
    pub(crate) fn admission(&self) -> Admission {
        if self.is_admitted() {
            return Admission::Admitted;
        }
        match self.0.lifecycle.admission.state.lock().verdict {
            Verdict::Join(_) => Admission::Joining,
            Verdict::Agree | Verdict::Bootstrap => Admission::Bootstrapping,
        }
    }

    /// Admits this node, for good.
    pub(crate) fn admit(&self) {
        // This fails if the node was admitted before.
        let _ = self.0.lifecycle.admission.admitted.set(());
    }

    /// Fails unless this node is admitted. A node without join addresses that has its quorum is about to be admitted, so the
    /// request waits for that.
    pub(crate) async fn check_admitted(&self, deadline: Instant) -> Result<(), NodeError> {
        if !self.is_admitted() && self.0.config.join.is_empty() && self.check_quorum(&self.ring()).is_ok() {
            // If the deadline passes first, the check below refuses the request.
            let _ = timeout_at(deadline, self.0.lifecycle.admission.admitted.wait()).await;
        }
        self.check_admitted_now()
    }

    /// Fails unless this node is admitted.
    pub(crate) fn check_admitted_now(&self) -> Result<(), NodeError> {
        self.why_not_admitted().map_or(Ok(()), |reason| {
            Err(NodeError::Joining(format!("this node has not joined a cluster yet: {reason}")))
        })
    }

    fn look_about(&self, judge: &mut Judge) -> Verdict {
        let members = self.members();
        let peers: Vec<_> = members
            .peers()
            .map(|peer| (peer.address, self.0.health.contact(&peer.node_id).admission))
            .collect();
        let round = self.0.lifecycle.admission.state.lock().round.clone();
        let seen = Surroundings {
            me: self.0.address,
            round: round.as_deref(),
            peers: &peers,
            quorum: self.quorum(),
        };
        judge.judge(&seen, Instant::now())
    }
}

#[cfg(test)]
mod tests;
