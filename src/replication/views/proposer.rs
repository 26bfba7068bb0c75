//! The proposer's side of an attempt to form a view (rule 1), and when one may begin.
//!
//! Invariant: no round waits for a node that is not needed for its quorum, beyond
//! [`GATHER_MS`] and a round trip.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_types::{UptimeMs, splitmix};

use super::context::Context;
use super::electorate::Electorate;
use super::message::{Message, Prepare, Promise};
use super::peers::Peers;
use super::promises::{Promises, Tally};
use super::view::View;
use crate::timing::{BACKOFF_DOUBLINGS_MAX, BACKOFF_MS, GATHER_MS, PING_MS, VIEW_INTERVAL_MS};
use crate::{Epoch, Instance};

/// All times are on the clock [`Context::running`].
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Proposer {
    attempt: Option<Attempt>,
    /// The highest epoch that any node is known to have promised.
    highest: Epoch,
    /// The last step of any node's attempt, and whether the attempt was this node's.
    last_step: Option<(UptimeMs, bool)>,
    /// The attempts since the last view, or since this node last needed none.
    failures: u32,
    needed_since: Option<UptimeMs>,
    /// When the next view may follow the last one, unless it is urgent.
    planned_at: UptimeMs,
}

#[derive(Clone, Debug, Hash)]
struct Attempt {
    asked: Vec<Instance>,
    round: Round,
}

#[derive(Clone, Debug, Hash)]
enum Round {
    /// The time is when the promises first sufficed for a decision.
    Prepare(Promises, Option<UptimeMs>),
    Accept(Arc<View>, Electorate, BTreeSet<Instance>),
}

/// How soon a node needs a view.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// The groups serve meanwhile.
    Planned,
    Urgent,
}

/// How the first round ends.
pub(super) enum Outcome {
    /// All nodes that were asked have promised without a record.
    Founders(Promises),
    /// With the view to build on.
    Quorum(Arc<View>, Promises, Electorate),
    Hopeless,
}

impl Proposer {
    pub(super) fn observe(&mut self, promised: Epoch) {
        self.highest = self.highest.max(promised);
    }

    /// Ends this node's attempt, because it has promised a later one.
    pub(super) fn abandon_below(&mut self, epoch: Epoch) {
        self.attempt.take_if(|attempt| attempt.epoch() < epoch);
    }

    /// Leaves the next step to the node that is proposing, which may be this one.
    pub(super) fn defer(&mut self, cx: &Context) {
        self.last_step = Some((cx.running, self.attempt.is_some()));
        self.needed_since = None;
    }

    /// Notes an attempt of any node. Each doubles the deferral, until one succeeds.
    pub(super) fn count_attempt(&mut self) {
        self.failures += 1;
    }

    /// Ends the backoff, because the next attempt would differ from those that have failed.
    pub(super) fn hurry(&mut self) {
        self.failures = 0;
    }

    /// Notes a view that this node has installed. Attempts on top of older ones end.
    pub(super) fn install(&mut self, cx: &Context) {
        self.attempt = None;
        self.needed_since = None;
        self.planned_at = cx.running + cx.timeout_ms(VIEW_INTERVAL_MS);
        if cx.state.installed >= cx.state.promise {
            self.last_step = None;
            self.failures = 0;
        }
    }

    /// Returns whether any node's attempt may be in progress. If not, this node's has ended.
    pub(super) fn is_deferred(&mut self, cx: &mut Context, peers: &Peers) -> bool {
        let Some((since, is_own)) = self.last_step else {
            return false;
        };
        // A proposer also waits for the voters' pings. That lets others go first after a failure.
        let waits_ms = BACKOFF_MS + if is_own { PING_MS } else { 0 };
        let backoff_ms = cx.timeout_ms(waits_ms) + 4 * peers.round_trip_ms();
        let doublings = self.failures.saturating_sub(1).min(BACKOFF_DOUBLINGS_MAX);

        if cx.has_run_until(since + (backoff_ms << doublings)) {
            (self.attempt, self.last_step) = (None, None);
        }
        self.last_step.is_some()
    }

    /// Returns whether this node should begin an attempt now. The delay is random, in waves of
    /// doubling size, so that few of the nodes with the same need compete, and none is waited for.
    pub(super) fn is_due(&mut self, cx: &mut Context, peers: &Peers, need: Option<Need>) -> bool {
        let Some(need) = need else {
            self.needed_since = None;
            self.failures = 0;
            return false;
        };
        let mut since = *self.needed_since.get_or_insert(cx.running);
        if need == Need::Planned {
            since = since.max(self.planned_at);
        }

        let nodes = peers.known().count() as u64 + 1;
        let rank = splitmix::mix(cx.me().0 ^ self.highest.to_bits()) % nodes;
        let wave_ms = 1 + peers.round_trip_ms();
        cx.has_run_until(since + u64::from((rank + 1).ilog2()) * wave_ms)
    }

    /// Asks all known nodes for their promises. `record` is this node's.
    pub(super) fn begin(
        &mut self,
        cx: &mut Context,
        peers: &Peers,
        record: Option<Arc<View>>,
        doubted: Vec<Instance>,
    ) {
        self.highest = self.highest.max(cx.state.promise).next(cx.me());
        let promises = Promises::new(self.highest, record, &doubted);
        let prepare = Prepare {
            cluster: cx.state.cluster,
            epoch: self.highest,
            installed: cx.state.installed,
            doubted: doubted.into(),
        };

        let asked = Vec::from_iter(peers.known().chain([cx.me()]));
        for node in &asked {
            cx.send(*node, Message::Prepare(prepare.clone()));
        }
        self.attempt = Some(Attempt {
            asked,
            round: Round::Prepare(promises, None),
        });
        self.count_attempt();
        self.defer(cx);
    }

    pub(super) fn add_promise(&mut self, cx: &Context, installed: Option<&View>, promise: Promise) {
        if let Some(attempt) = &mut self.attempt
            && let Round::Prepare(promises, _) = &mut attempt.round
            && let Some(promised) = promises.add(cx, installed, promise)
        {
            self.observe(promised);
        }
    }

    /// Ends the first round, if it needs no more promises.
    pub(super) fn conclude(&mut self, cx: &mut Context, peers: &mut Peers) -> Option<Outcome> {
        let Attempt { asked, round } = self.attempt.as_mut()?;
        let Round::Prepare(promises, decided_at) = round else {
            return None;
        };
        let Some(base) = &promises.base else {
            let has_all = asked
                .iter()
                .all(|node| promises.statements.contains_key(node));
            return has_all.then(|| Outcome::Founders(promises.clone()));
        };

        let electorate = match promises.tally(cx, peers, base) {
            Tally::Quorum(electorate) => Some(electorate),
            Tally::Hopeless => None,
            Tally::Open => return None,
        };
        let gather_ms = cx.timeout_ms(GATHER_MS) + peers.round_trip_ms();
        let gathered_at = *decided_at.get_or_insert(cx.running) + gather_ms;
        let has_all = asked.iter().all(|node| promises.is_settled(*node));
        if !promises.statements.contains_key(&cx.me())
            || !(has_all || cx.has_run_until(gathered_at))
        {
            return None;
        }
        Some(match electorate {
            Some(electorate) => Outcome::Quorum(base.clone(), promises.clone(), electorate),
            None => Outcome::Hopeless,
        })
    }

    /// Begins the second round, or ends the attempt if there is no view to propose.
    pub(super) fn propose(&mut self, cx: &mut Context, proposal: Option<(View, Electorate)>) {
        let (Some(Attempt { asked, round }), Some((view, electorate))) =
            (self.attempt.take(), proposal)
        else {
            return;
        };
        let Round::Prepare(promises, _) = round else {
            return;
        };

        let mut diffs = BTreeMap::new();
        for node in &asked {
            let installed = promises.installed_at(*node).unwrap_or(cx.state.installed);
            let diff = diffs
                .entry(installed)
                .or_insert_with(|| view.since(installed));
            cx.send(*node, Message::Accept(Box::new(diff.clone())));
        }
        self.attempt = Some(Attempt {
            asked,
            round: Round::Accept(Arc::new(view), electorate, BTreeSet::new()),
        });
        self.defer(cx);
    }

    /// Returns the view once it is formed.
    pub(super) fn add_accepted(
        &mut self,
        cx: &Context,
        epoch: Epoch,
        names: Vec<Instance>,
    ) -> Option<Arc<View>> {
        let attempt = self.attempt.as_mut().filter(|own| own.epoch() == epoch)?;
        let Round::Accept(view, electorate, voters) = &mut attempt.round else {
            return None;
        };
        voters.extend(names);
        electorate.has_quorum(cx, voters).then(|| view.clone())
    }
}

impl Attempt {
    fn epoch(&self) -> Epoch {
        match &self.round {
            Round::Prepare(promises, _) => promises.epoch,
            Round::Accept(view, ..) => view.epoch(),
        }
    }
}
