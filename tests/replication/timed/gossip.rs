//! A model of gossip: each node learns of a death after 0.95 to 1.25 s, and of anything else within
//! 0.3 s.
//!
//! A change that is undone before a node has learned of it never reaches that node.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::rngs::SmallRng;
use shoal_replication::Instance;
use shoal_replication::timing::FORGET_MS;
use shoal_types::NodeId;

use crate::cluster::Setup;
use crate::{Host, Ms};

const SUSPICION_MS: Ms = 950;
const SPREAD_MS: Ms = 300;

/// The node that is known to be on a host, if any.
pub(crate) type Belief = Option<(Instance, Status)>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    Alive,
    Leaving,
    Dead,
}

#[derive(Clone)]
pub(crate) struct Gossip {
    /// What each host believes about each host.
    beliefs: Vec<Vec<Belief>>,
    /// What an observer will believe about a subject, and from when.
    rumors: BTreeMap<(Host, Host), (Belief, Ms)>,
    next_arrival: Ms,
}

impl Gossip {
    pub(crate) fn new(setup: Setup) -> Gossip {
        let beliefs = vec![vec![None; setup.hosts()]; setup.hosts()];
        Gossip {
            beliefs,
            rumors: BTreeMap::new(),
            next_arrival: Ms::MAX,
        }
    }

    /// Sets what a starting node knows.
    pub(crate) fn start(&mut self, observer: Host, beliefs: &[Belief]) {
        self.rumors.retain(|(other, _), _| *other != observer);
        self.beliefs[observer] = beliefs.to_vec();
    }

    /// Sends an observer the facts that differ from its beliefs.
    pub(crate) fn spread(&mut self, now: Ms, rng: &mut SmallRng, observer: Host, facts: &[Belief]) {
        let delay = rng.random_range(0..SPREAD_MS);
        for (subject, fact) in facts.iter().copied().enumerate() {
            let belief = self.beliefs[observer][subject];
            let pair = (observer, subject);
            match (is_dead(fact), belief) {
                (true, None) => _ = self.rumors.remove(&pair),
                (true, Some((_, Status::Dead))) => self.schedule(pair, None, now + FORGET_MS),
                (true, Some(_)) => self.schedule(pair, fact, now + SUSPICION_MS + delay),
                (false, _) if fact == belief => _ = self.rumors.remove(&pair),
                (false, _) if subject == observer => self.schedule(pair, fact, now),
                (false, _) => self.schedule(pair, fact, now + delay),
            }
        }
    }

    /// Returns the hosts whose beliefs change now.
    pub(crate) fn advance(&mut self, now: Ms) -> Vec<Host> {
        if now < self.next_arrival {
            return Vec::new();
        }

        let mut observers = Vec::new();
        self.rumors.retain(|&(observer, subject), rumor| {
            let (belief, arrival) = *rumor;
            if arrival <= now {
                observers.push(observer);
                self.beliefs[observer][subject] = belief;
                *rumor = (None, now + FORGET_MS);
            }
            arrival > now || is_dead(belief)
        });

        self.next_arrival = self
            .rumors
            .values()
            .map(|(_, arrival)| *arrival)
            .min()
            .unwrap_or(Ms::MAX);

        observers.dedup();
        observers
    }

    pub(crate) fn beliefs(&self, observer: Host) -> &[Belief] {
        &self.beliefs[observer]
    }

    /// Returns whether every node has learned of every change.
    pub(crate) fn has_converged(&self, now: Ms) -> bool {
        self.next_arrival > now + SUSPICION_MS + SPREAD_MS
    }

    fn schedule(&mut self, pair: (Host, Host), belief: Belief, arrival: Ms) {
        if self
            .rumors
            .get(&pair)
            .is_none_or(|(scheduled, _)| *scheduled != belief)
        {
            self.rumors.insert(pair, (belief, arrival));
            self.next_arrival = self.next_arrival.min(arrival);
        }
    }
}

fn is_dead(belief: Belief) -> bool {
    matches!(belief, Some((_, Status::Dead)))
}

pub(crate) fn node_id(host: Host) -> NodeId {
    NodeId::parse(&format!("node-{host:03}")).expect("a valid node ID")
}
