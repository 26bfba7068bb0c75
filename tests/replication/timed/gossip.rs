//! A model of gossip: each node learns of a death after 0.95 to 1.25 s, and of anything else within
//! 0.3 s.
//!
//! A change that is undone before a node has learned of it never reaches that node.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use rand::RngExt;
use rand::rngs::SmallRng;
use shoal_replication::timing::FORGET_MS;
use shoal_replication::{Instance, Status, View};
use shoal_ring::Ring;
use shoal_types::NodeId;

use crate::cluster::Setup;
use crate::{Host, Ms, host_of};

const SUSPICION_MS: Ms = 950;
const SPREAD_MS: Ms = 300;

/// The node that is known to be on a host, if any.
pub(crate) type Belief = Option<(Instance, Status)>;

#[derive(Clone)]
pub(crate) struct Gossip {
    setup: Setup,
    /// What each host believes about each host.
    beliefs: Vec<Vec<Belief>>,
    /// What an observer will believe about a subject, and from when.
    rumors: BTreeMap<(Host, Host), (Belief, Ms)>,
    next_arrival: Ms,
    /// Nodes with equal beliefs share a view, because a ring takes milliseconds to build.
    views: HashMap<Vec<Belief>, Weak<View>>,
}

impl Gossip {
    pub(crate) fn new(setup: Setup) -> Gossip {
        let beliefs = vec![vec![None; setup.hosts()]; setup.hosts()];
        Gossip {
            setup,
            beliefs,
            rumors: BTreeMap::new(),
            next_arrival: Ms::MAX,
            views: HashMap::new(),
        }
    }

    /// Sets what a starting node knows, and returns its view.
    pub(crate) fn start(&mut self, observer: Host, beliefs: &[Belief]) -> Arc<View> {
        self.rumors.retain(|(other, _), _| *other != observer);
        self.beliefs[observer] = beliefs.to_vec();
        self.view(beliefs.to_vec())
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

    /// Returns the views that change now.
    pub(crate) fn advance(&mut self, now: Ms) -> Vec<(Host, Arc<View>)> {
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
            .into_iter()
            .map(|host| (host, self.view(self.beliefs[host].clone())))
            .collect()
    }

    /// Returns whether every node has learned of every change.
    pub(crate) fn has_converged(&self, now: Ms) -> bool {
        self.next_arrival > now + SUSPICION_MS + SPREAD_MS
    }

    pub(crate) fn view(&mut self, beliefs: Vec<Belief>) -> Arc<View> {
        if let Some(view) = self.views.get(&beliefs).and_then(Weak::upgrade) {
            return view;
        }
        let nodes: Vec<_> = beliefs.iter().flatten().copied().collect();
        let alive = nodes.iter().filter(|(_, status)| *status == Status::Alive);
        let members: BTreeMap<_, _> = alive
            .map(|(node, _)| (node_id(host_of(*node)), *node))
            .collect();
        let zones = members
            .iter()
            .map(|(id, node)| (id.clone(), self.setup.zone(host_of(*node))))
            .collect();
        let ring = Ring::with_zones(&zones, self.setup.copies());
        let view = Arc::new(View::of_ring(nodes, &ring, |id| members[id]));
        self.views.insert(beliefs, Arc::downgrade(&view));
        view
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

fn node_id(host: Host) -> NodeId {
    NodeId::parse(&format!("node-{host:03}")).expect("a valid node ID")
}
