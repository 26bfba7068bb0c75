//! The faults of a cluster as data, each with a start and an end, made from a seed or written by hand.
//!
//! `schedule/excuses.rs` says what a schedule excuses. Invariant: the checker works from the schedule alone, never from the state
//! of the cluster.

mod draw;
mod excuses;
mod nemesis;

use std::collections::BTreeSet;
use std::fmt;

pub(crate) use self::excuses::{At, Excuses};

/// Maximum time for repair: this long after a fault has ended, nothing of it may be left.
pub(crate) const SETTLE_MS: u64 = 10_000;
/// Maximum time in which a starting node may refuse to serve, if there is no other fault. The other nodes first take up a ring
/// with it, and may have to wait for a lease under the former ring to run out.
pub(crate) const ADMISSION_MS: u64 = 1_500;
/// The same limit for a node that was moved. The cluster refuses its name until all members have declared its former process
/// dead.
const MOVED_MS: u64 = 4_000;
/// Maximum time for a node to leave.
pub(crate) const LEAVE_MS: u64 = 5_000;
/// Share of the crashes after which the node comes back at another address.
const MOVED: f64 = 0.25;
/// How long clients only read after a fault, if the nodes have little memory.
const READING_MS: u64 = 1_000;

/// A fault. Nodes are named by their index.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fault {
    /// The process is killed, and started again with an empty memory when the fault ends.
    Crash { node: usize },
    /// The process is killed, and started again under its name at another address when the fault ends.
    Move { node: usize },
    /// The machine and its connections fall silent, and it is started again when the fault ends.
    PowerCut { node: usize },
    /// The process is stopped, and resumes when the fault ends.
    Pause { node: usize },
    /// Traffic of one kind between these nodes and all others is lost.
    Halves { left: BTreeSet<usize>, drops: Traffic },
    /// The network between this node and all others is cut.
    OneAgainstAll { node: usize },
    /// Messages from one node to another are lost. The way back is open.
    OneWayCut { from: usize, to: usize },
    /// Traffic of one kind from one node to another is lost; with `both_ways` also the traffic back.
    Pair { from: usize, to: usize, drops: Traffic, both_ways: bool },
    /// Traffic of one kind between this node and all others is lost, in the given direction.
    Filter { node: usize, drops: Traffic, way: Way },
    /// Connections to this node's port are answered with a reset. Its own connections to others work.
    Refuse { node: usize },
    /// Connections to this node's port carry nothing. Datagrams, and its own connections to others, work.
    Unreachable { node: usize },
    /// Each message from or to this node is under way for so long.
    Slow { node: usize, ms: u64 },
    /// Datagrams of all nodes have these faults, each with its probability.
    Datagrams { loss: f64, duplication: f64, corruption: f64 },
    /// The clock of a node is wrong by `ms`.
    Skew { node: usize, ms: i64 },
    /// A new node starts, and stays.
    Join { node: usize },
    /// A node leaves, and is started again with an empty memory when the fault ends.
    Leave { node: usize },
}

/// The kinds of traffic that a network can lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    All,
    Tcp,
    Udp,
}

/// A direction of traffic, as seen from the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    In,
    Out,
    Both,
}

/// A fault with its time, in milliseconds since the load began.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Event {
    pub(crate) fault: Fault,
    pub(crate) start_ms: u64,
    pub(crate) end_ms: u64,
}

/// All faults of one simulation, and the cluster that they hit.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Schedule {
    /// The number of nodes at the start.
    pub(crate) nodes: usize,
    /// Copies of each entry.
    pub(crate) copies: u8,
    /// The `--quorum` of all nodes: a majority, or 0.
    pub(crate) quorum: usize,
    pub(crate) events: Vec<Event>,
    /// The key that most operations use. A pause waits for a write of this key that is on its way to the node to be paused.
    pub(crate) aim: Option<usize>,
    /// The nodes have memory for fewer values than are written, so that they evict.
    pub(crate) is_small: bool,
    /// A leaving node exits before its calls to an unreachable member have timed out.
    pub(crate) is_hasty: bool,
}

impl Fault {
    /// The ordered pairs of nodes, out of `nodes`, that the fault cuts.
    pub(crate) fn cuts(&self, nodes: usize) -> Vec<(usize, usize)> {
        match self {
            Fault::OneWayCut { from, to } => vec![(*from, *to)],
            Fault::OneAgainstAll { .. }
            | Fault::Halves { drops: Traffic::All, .. }
            | Fault::Pair { drops: Traffic::All, .. } => self.lost_ways(nodes),
            _ => Vec::new(),
        }
    }

    /// The kind of traffic that the fault loses, and the ordered pairs of nodes that are affected.
    pub(crate) fn filters(&self, nodes: usize) -> Option<(Traffic, Vec<(usize, usize)>)> {
        match self {
            Fault::Halves { drops, .. } | Fault::Pair { drops, .. } | Fault::Filter { drops, .. } => {
                Some((*drops, self.lost_ways(nodes)))
            }
            _ => None,
        }
    }

    fn lost_ways(&self, nodes: usize) -> Vec<(usize, usize)> {
        let across = |left: &dyn Fn(usize) -> bool| {
            let pairs = (0..nodes).flat_map(|a| (0..nodes).map(move |b| (a, b)));
            pairs.filter(|(a, b)| left(*a) != left(*b)).collect()
        };
        match self {
            Fault::Halves { left, .. } => across(&|node| left.contains(&node)),
            Fault::OneAgainstAll { node } => across(&|other| other == *node),
            Fault::Pair { from, to, both_ways: false, .. } => vec![(*from, *to)],
            Fault::Pair { from, to, .. } => vec![(*from, *to), (*to, *from)],
            Fault::Filter { node, way, .. } => {
                let others = (0..nodes).filter(|other| other != node);
                let ways = others.flat_map(|other| [(other, *node, Way::Out), (*node, other, Way::In)]);
                ways.filter(|(.., but)| way != but).map(|(from, to, _)| (from, to)).collect()
            }
            _ => Vec::new(),
        }
    }
}

impl Schedule {
    /// A schedule of faults within `0..end_ms`, from a seed.
    pub(crate) fn generate(seed: u64, end_ms: u64) -> Schedule {
        nemesis::draw(seed, end_ms).unwrap_or_else(|| draw::draw(seed, end_ms))
    }

    /// The number of nodes that ever run, including those that join.
    pub(crate) fn nodes_ever(&self) -> usize {
        self.nodes + self.joined()
    }

    /// Whether clients only read at that time. After a fault, writes would soon evict the old values that a node with little memory still
    /// holds, and nobody would see whether it answers with them.
    pub(crate) fn only_reads(&self, ms: u64) -> bool {
        self.is_small
            && self.events.iter().any(|event| (event.end_ms..event.end_ms + READING_MS).contains(&ms))
    }

    fn joined(&self) -> usize {
        self.events.iter().filter(|event| matches!(event.fault, Fault::Join { .. })).count()
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Schedule { nodes, copies, quorum, aim, is_small, is_hasty, .. } = self;
        let aim = aim.map(|key| format!(", aimed at k{key}")).unwrap_or_default();
        let [small, hasty] =
            [(is_small, ", small"), (is_hasty, ", hasty")].map(|(is, word)| if *is { word } else { "" });
        writeln!(out, "{nodes} nodes, {copies} copies, quorum {quorum}{small}{hasty}{aim}")?;
        for Event { fault, start_ms, end_ms } in &self.events {
            let [start, end] = [start_ms, end_ms].map(|ms| *ms as f64 / 1000.0);
            writeln!(out, "  {start:7.3} to {end:7.3} s  {fault:?}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
