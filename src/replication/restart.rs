//! Rule 12: which of the replicas that a node has saved may return when its cluster starts again.
//!
//! Invariant: a replica returns only if every later epoch would have needed a node whose file says
//! that it knows of none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_types::{NodeId, Slot, UptimeMs};

use crate::logs::Saved;
use crate::timing::ROSTER_MS;
use crate::{Condition, Config, Epoch, Instance, Payload, Row};

/// What a node saves when it stops, even if it holds no replica.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Header {
    /// Its node ID.
    pub node: NodeId,
    /// Its `--quorum`.
    pub quorum: usize,
    /// Its [`Roster`], with the milliseconds for which each node stays on it.
    pub roster: BTreeMap<NodeId, u64>,
    /// Its slot table; see [`Control::into_rows`](crate::Control::into_rows).
    pub rows: Vec<Option<Row>>,
}

/// The part of a [`Header`] with which a starting node vouches for the replicas of others.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Offer {
    node: NodeId,
    /// The epoch of each slot's row.
    epochs: Vec<Option<Epoch>>,
}

/// The nodes that have been members lately. Any of them may serve while this one is down.
#[derive(Clone, Debug, Default, Hash)]
pub struct Roster(BTreeMap<NodeId, UptimeMs>);

/// A node that has a file, from its start until it is admitted.
#[derive(Clone, Debug, Hash)]
pub struct Restore {
    config: Config,
    /// The present node ID, which can differ from the saved one.
    me: NodeId,
    header: Header,
    offer: Arc<Offer>,
    /// The peers that have answered, each with its present node ID, and its offer if it has a file.
    answers: BTreeMap<Instance, (NodeId, Option<Arc<Offer>>)>,
    is_ready: bool,
}

/// Why a saved replica may not return.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Rejection {
    /// The node has joined a cluster that was running without it.
    RunningCluster,
    /// Too few nodes of the roster have returned with their files.
    MissingFiles,
    /// Too few of those files have an epoch that the replica descends from.
    OtherEpoch,
}

impl Roster {
    /// Notes that `node` is an admitted member now.
    pub fn note(&mut self, node: &NodeId, now: UptimeMs, config: &Config) {
        let keeps_leavers = config.has(Condition::RosterKeepsLeavers);
        self.keep(node, now + if keeps_leavers { ROSTER_MS } else { 0 }, now);
    }

    /// Returns whether `node` is on the roster, or has been.
    #[must_use]
    pub fn contains(&self, node: &NodeId) -> bool {
        self.0.contains_key(node)
    }

    /// Takes off a node that has left for good.
    pub fn remove(&mut self, node: &NodeId) {
        self.0.remove(node);
    }

    /// Adds the roster of this node's file. A node that has returned under a new ID stays on it
    /// with that one.
    pub fn inherit(&mut self, restore: &Restore, now: UptimeMs) {
        if !restore.config.has(Condition::RosterIsInherited) {
            return;
        }
        let renamed = restore.renamed();
        for (node, left_ms) in &restore.header.roster {
            if !renamed.contains(&node) {
                self.keep(node, now + *left_ms, now);
            }
        }
        for (node, _) in restore.answers.values() {
            self.note(node, now, &restore.config);
        }
    }

    /// Returns [`Header::roster`] for the node `me`.
    pub fn save(&self, me: &NodeId, now: UptimeMs) -> BTreeMap<NodeId, u64> {
        let recent = self.0.iter().filter(|(_, until)| now <= **until);
        recent
            .map(|(node, until)| (node.clone(), until.since(now)))
            .chain([(me.clone(), ROSTER_MS)])
            .collect()
    }

    fn keep(&mut self, node: &NodeId, until: UptimeMs, now: UptimeMs) {
        if let Some(known) = self.0.get_mut(node) {
            *known = until.max(*known);
        } else {
            self.0.retain(|_, until| now <= *until);
            self.0.insert(node.clone(), until);
        }
    }
}

impl Restore {
    /// Begins with the header of the node's own file.
    pub fn new(config: Config, me: NodeId, header: Header) -> Restore {
        let epochs = header.rows.iter().map(|row| Some(row.as_ref()?.epoch));
        let offer = Arc::new(Offer {
            node: header.node.clone(),
            epochs: epochs.collect(),
        });
        Restore {
            config,
            me,
            header,
            offer,
            answers: BTreeMap::new(),
            is_ready: false,
        }
    }

    /// The answer to a peer that asks. An admitted node gives none, because it may vote.
    pub fn offer(&self) -> Arc<Offer> {
        self.offer.clone()
    }

    /// Returns whether a peer's answer is still valid.
    pub fn has_answer(&self, peer: Instance) -> bool {
        self.answers.contains_key(&peer)
    }

    /// Notes the answer of a peer that is starting too.
    pub fn record(&mut self, peer: Instance, node: NodeId, offer: Option<Arc<Offer>>) {
        self.answers.insert(peer, (node, offer));
    }

    /// Drops the answers of the peers that have been out of contact, and may have served meanwhile.
    /// After a stall, those are all. The node then waits again.
    pub fn retain(&mut self, is_in_contact: impl Fn(Instance) -> bool) {
        if self.config.has(Condition::LiveOffers) {
            let count = self.answers.len();
            self.answers.retain(|peer, _| is_in_contact(*peer));
            self.is_ready &= self.answers.len() == count;
        }
    }

    /// Returns the nodes of the roster that have not answered, with or without a file.
    pub fn missing(&self) -> Vec<&NodeId> {
        let mut present = self.vouchers(|_| true);
        present.extend(self.answers.values().map(|(node, _)| node));
        present.push(&self.me);
        let roster = self.header.roster.keys();
        roster.filter(|node| !present.contains(node)).collect()
    }

    /// Ends the wait for answers. The node must have found no running cluster.
    pub fn end_wait(&mut self) {
        self.is_ready = true;
    }

    /// Returns whether the wait has ended, so that the cluster may start.
    pub fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Checks, at the node's admission, that a saved replica may return.
    ///
    /// # Errors
    ///
    /// See [`Rejection`].
    pub fn check<P: Payload>(&self, slot: Slot, saved: &Saved<P>) -> Result<(), Rejection> {
        self.check_files()?;

        // The floor does not count, because only wall clocks keep the epochs of a later cluster
        // above it.
        let vouches = |offer: &Offer| {
            let epoch = offer.epochs.get(slot.index()).copied().flatten();
            epoch.is_some_and(|epoch| saved.history().lists(epoch))
                || !self.config.has(Condition::VouchByHistory)
        };
        if vouches(&self.offer) && self.are_enough(&self.vouchers(vouches)) {
            Ok(())
        } else {
            Err(Rejection::OtherEpoch)
        }
    }

    /// Returns the saved rows with which the node starts; see
    /// [`Input::Row`](crate::control::Input::Row).
    pub fn rows(&self) -> impl Iterator<Item = (Slot, Row)> {
        let has_rows = self.has_strict_quorum()
            && self.check_files().is_ok()
            && self.config.has(Condition::RowsReturn);
        let slots = Slot::all().take(if has_rows { self.config.slots } else { 0 });
        slots
            .zip(&self.header.rows)
            .filter_map(|(slot, row)| Some((slot, row.clone()?)))
    }

    /// The part of [`Restore::check`] that is the same for all slots.
    ///
    /// # Errors
    ///
    /// [`Rejection::RunningCluster`] or [`Rejection::MissingFiles`].
    pub fn check_files(&self) -> Result<(), Rejection> {
        if !self.is_ready && self.config.has(Condition::NeverLate) {
            Err(Rejection::RunningCluster)
        } else if self.are_enough(&self.vouchers(|_| true)) {
            Ok(())
        } else {
            Err(Rejection::MissingFiles)
        }
    }

    /// Returns the saved node IDs of the files that `vouch`, including this node's.
    fn vouchers(&self, vouches: impl Fn(&Offer) -> bool) -> Vec<&NodeId> {
        let others = self.answers.values().flat_map(|(_, offer)| offer);
        let offers = others.chain([&self.offer]).filter(|offer| vouches(offer));
        offers.map(|offer| &offer.node).collect()
    }

    /// Returns the saved node IDs of the files whose nodes have new IDs. If another node of the roster
    /// has a file, it may be a copy, and the node that saved it may still return.
    fn renamed(&self) -> Vec<&NodeId> {
        let answers = self.answers.values();
        let others = answers.filter_map(|(node, offer)| Some((node, offer.as_ref()?)));
        others
            .chain([(&self.me, &self.offer)])
            .filter(|(node, _)| !self.header.roster.contains_key(node))
            .map(|(_, offer)| &offer.node)
            .collect()
    }

    /// Returns whether no later epoch can have served without one of these nodes.
    fn are_enough(&self, vouchers: &[&NodeId]) -> bool {
        let roster = &self.header.roster;
        let known = vouchers.iter().filter(|node| roster.contains_key(node));
        let count = if self.config.has(Condition::CountOnce) {
            BTreeSet::from_iter(known).len()
        } else {
            known.count()
        };

        if self.has_strict_quorum() {
            count >= self.header.quorum || !self.config.has(Condition::QuorumVouches)
        } else if self.config.has(Condition::RosterVouches) {
            count >= roster.len()
        } else {
            2 * count > roster.len()
        }
    }

    fn has_strict_quorum(&self) -> bool {
        self.header.quorum > 1 && 2 * self.header.quorum > self.header.roster.len()
    }
}
