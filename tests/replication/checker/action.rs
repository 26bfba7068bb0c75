//! The steps of a schedule, and their text. Nodes are the letters from A, and keys the letters from
//! w.

use shoal_replication::views::Memory;

use crate::scenario::{Fault, Scenario};
use crate::set::Set;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Deliver(Label),
    Lose(Label),
    Duplicate(Label),
    /// Delivers everything among these nodes in the order of sending, until nothing is left.
    Settle(Set),
    /// Delivers one kind of packet from a node, to all of its receivers.
    Spread(u8, &'static str),
    /// Lets a proposer stop waiting for more promises. Nothing is delivered.
    Blink,
    /// Lets heartbeat periods pass. Only heartbeats are delivered, so that no node looks silent
    /// without a fault.
    Wait(u8),
    /// Lets them pass, and delivers everything that is sent meanwhile.
    Run(u8),
    /// Runs for 1.2 s. Halfway, gossip reaches all nodes.
    Stabilize,
    /// All nodes stall for ten minutes.
    Outage,
    /// A node gets an attempt of an operation.
    Submit {
        op: u8,
        node: u8,
    },
    /// The same, and everything that the attempt causes is delivered.
    Call {
        op: u8,
        node: u8,
    },
    /// The same, but the attempt stays in the network.
    Delay {
        op: u8,
        node: u8,
    },
    /// The same, but the node admits the attempt now, and finishes it later.
    Admit {
        op: u8,
        node: u8,
    },
    /// The coordinator of a transaction stops waiting for its slots to prepare.
    TimeOut(u8),
    /// It fails the client's request and frees its request numbers, but finishes a commit.
    GiveUp(u8),
    /// It sends a node the answer to a poll.
    Answer {
        op: u8,
        node: u8,
    },
    /// It crashes.
    Abandon(u8),
    /// A node begins an attempt without a reason.
    Propose(u8),
    /// The same, and it takes these nodes for dead, whatever the voters say.
    ProposeWithout(u8, Set),
    /// A node moves to the front of the ring, by changing its zone.
    Prefer(u8),
    /// These nodes learn who runs, and check their seeds.
    Gossip(Set),
    /// Gossip tells a node that another is dead, although they reach each other.
    Rumor {
        node: u8,
        about: u8,
    },
    /// It tells all nodes to exclude one from the ring.
    Exclude(u8),
    /// From now on, the messages between the threads of a node stay in flight like any others.
    Slow(u8),
    Evict {
        node: u8,
        key: u8,
    },
    Expire {
        node: u8,
        key: u8,
    },
    Memory(u8, Memory),
    /// A node multiplies its timeouts by this factor.
    Multiply(u8, u8),
    /// A node starts, with its file if it has one.
    Start(u8),
    Leave(u8),
    /// A leaving node gives up its handoff.
    Resign(u8),
    /// It exits, because it has left.
    Exit(u8),
    /// These nodes stop at once, and save their files.
    Save(Set),
    LoseFile(u8),
    /// A file loses its last replica.
    Truncate(u8),
    /// A process dies, and the kernel closes its lifelines.
    Kill(u8),
    /// A machine loses its power.
    Vanish(u8),
    /// The lifelines of a running node break.
    Reset(u8),
    Pause(u8),
    Resume(u8),
    /// Holds up the messages between two nodes.
    Break(u8, u8),
    /// The same in one direction.
    Block(u8, u8),
    /// The same between these nodes and all others, instead of any earlier cut.
    CutOff(Set),
    /// The same for the messages to one node, which can still send.
    Firewall(u8),
    Heal,
    /// Leaves the faults as they are for 12 s. In the last 3 s, no view may form.
    Endure,
    /// Ends all faults, starts all machines, and runs until the ring's owners serve and every
    /// operation is done. Only then do the packets that were in flight arrive.
    Recover,
}

/// Identifies a packet in a way that survives the removal of unrelated steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Label {
    pub(crate) from: u8,
    pub(crate) to: u8,
    pub(crate) name: &'static str,
    /// The number of older packets with the same ends and name.
    pub(crate) skip: usize,
}

impl Action {
    /// Returns the actions of a scenario, except those for single packets. Each group has a weight
    /// for random schedules.
    #[rustfmt::skip]
    pub(crate) fn groups(scenario: &Scenario) -> Vec<(u32, Vec<Action>)> {
        let budget = scenario.budget;
        let has = |fault| scenario.faults.contains(&fault);
        let nodes = scenario.nodes;
        let each = |count, action: fn(u8) -> Action| Vec::from_iter((0..count).map(action));
        let pairs = |count, action: fn(u8, u8) -> Action| {
            let pairs = (0..nodes).flat_map(|node| (0..count).map(move |other| (node, other)));
            Vec::from_iter(pairs.map(|(node, other)| action(node, other)))
        };
        let subsets = |count, action: fn(Set) -> Action| Vec::from_iter(Set::subsets(count).map(action));
        let mistakes = (0..nodes).flat_map(|node| Set::subsets(nodes).map(move |set| Action::ProposeWithout(node, set)));
        let spread = |node, kind: u8| Action::Spread(node, ["Prepare", "Promise", "Accept", "Accepted", "FIN"][usize::from(kind)]);
        let memory = |node, state: u8| Action::Memory(node, [Memory::Free, Memory::Evicting, Memory::Exhausted][usize::from(state)]);

        let ops = scenario.ops.len() as u8;
        let is_random = !scenario.is_exhaustive;
        let is_transactional = scenario.has_transactions();
        let has_cuts = has(Fault::Partition) || has(Fault::Suspicion);
        let has_links = has(Fault::Link) || has(Fault::Suspicion);
        let groups = [
            (is_random,             12, subsets(nodes, Action::Settle)),
            (is_random,             12, pairs(5, spread)),
            (true,                  10, vec![Action::Blink]),
            (is_random,              4, vec![Action::Wait(1)]),
            (is_random,              5, vec![Action::Wait(3)]),
            (is_random,              5, vec![Action::Stabilize]),
            (is_random,              4, vec![Action::Run(1), Action::Run(3)]),
            (is_random,              4, vec![Action::Wait(15), Action::Run(15)]),
            (has(Fault::Outage),     2, vec![Action::Outage]),
            (true,                  12, pairs(ops, |node, op| Action::Submit { op, node })),
            (is_random,             20, pairs(ops, |node, op| Action::Call { op, node })),
            (is_random,              3, pairs(ops, |node, op| Action::Delay { op, node })),
            (is_random,              2, pairs(ops, |node, op| Action::Admit { op, node })),
            (is_transactional,       1, each(ops, Action::TimeOut)),
            (is_transactional,       1, each(ops, Action::Abandon)),
            (is_transactional,       1, each(ops, Action::GiveUp)),
            (is_transactional,       2, pairs(ops, |node, op| Action::Answer { op, node })),
            (is_random,              3, each(nodes, Action::Propose)),
            (has(Fault::Mistake),    8, mistakes.collect()),
            (budget.rings > 0,       4, each(nodes, Action::Prefer)),
            (is_random,              8, vec![Action::Gossip(scenario.all())]),
            (is_random,              4, subsets(nodes, Action::Gossip)),
            (has(Fault::Rumor),      3, pairs(nodes, |node, about| Action::Rumor { node, about })),
            (has(Fault::Rumor),      1, each(nodes, Action::Exclude)),
            (is_random,              1, each(nodes, Action::Slow)),
            (budget.evictions > 0,   4, pairs(scenario.keys(), |node, key| Action::Evict { node, key })),
            (budget.evictions > 0,   1, pairs(scenario.keys(), |node, key| Action::Expire { node, key })),
            (has(Fault::Memory),     4, pairs(3, memory)),
            (has(Fault::Overload),   8, pairs(3, |node, doublings| Action::Multiply(node, 1 << doublings))),
            (budget.starts > 0,      8, each(nodes, Action::Start)),
            (budget.leaves > 0,      3, each(nodes, Action::Leave)),
            (budget.leaves > 0,     12, each(nodes, Action::Exit)),
            (has(Fault::Resignation), 3, each(nodes, Action::Resign)),
            (budget.saves > 0,       5, subsets(nodes, Action::Save)),
            (has(Fault::Disk),       4, each(nodes, Action::LoseFile)),
            (has(Fault::Disk),      12, each(nodes, Action::Truncate)),
            (has(Fault::Kill),       3, each(nodes, Action::Kill)),
            (has(Fault::Kill),       1, each(nodes, Action::Reset)),
            (has(Fault::Vanish),     2, each(nodes, Action::Vanish)),
            (has(Fault::Pause),      2, each(nodes, Action::Pause)),
            (has(Fault::Pause),      2, each(nodes, Action::Resume)),
            (has_links,              2, pairs(nodes, Action::Break)),
            (has_links,              1, pairs(nodes, Action::Block)),
            (has_cuts,               4, subsets(nodes - 1, Action::CutOff)),
            (has_cuts,               1, each(nodes, Action::Firewall)),
            (has_cuts || has_links,  3, vec![Action::Heal]),
        ];

        let used = groups.into_iter().filter(|(is_used, ..)| *is_used);
        used.map(|(_, weight, actions)| (weight, actions)).collect()
    }

    pub(crate) fn text(self, scenario: &Scenario) -> String {
        let name = Set::of;
        let operation = |number: u8| {
            let op = scenario.ops[usize::from(number)];
            let command = format!("{op:?}").to_uppercase();
            let command = command.split('(').next().unwrap_or_default();
            format!("#{number} {command} {}", key_name(op.key()))
        };

        match self {
            Action::Deliver(label) => label.text(),
            Action::Lose(label) => format!("{} is lost", label.text()),
            Action::Duplicate(label) => format!("{} is duplicated", label.text()),
            Action::Settle(nodes) => format!("settle {nodes}"),
            Action::Spread(node, kind) => format!("{}>* {kind}", name(node)),
            Action::Blink => "a moment passes".into(),
            Action::Wait(beats) => format!("wait {} ms", u32::from(beats) * 200),
            Action::Run(beats) => format!("run {} ms", u32::from(beats) * 200),
            Action::Stabilize => "stabilize".into(),
            Action::Outage => "all stall for ten minutes".into(),
            Action::Submit { op, node } => format!("{} gets {}", name(node), operation(op)),
            Action::Call { op, node } => format!("{} handles {}", name(node), operation(op)),
            Action::Delay { op, node } => format!("{} to {} is delayed", operation(op), name(node)),
            Action::Admit { op, node } => format!("{} admits {}", name(node), operation(op)),
            Action::TimeOut(op) => format!("#{op} times out"),
            Action::GiveUp(op) => format!("coordinator of #{op} gives up"),
            Action::Answer { op, node } => format!("coordinator of #{op} answers {}", name(node)),
            Action::Abandon(op) => format!("coordinator of #{op} crashes"),
            Action::Propose(node) => format!("{} proposes", name(node)),
            Action::ProposeWithout(node, nodes) => {
                format!("{} proposes without {nodes}", name(node))
            }
            Action::Prefer(node) => format!("the ring prefers {}", name(node)),
            Action::Gossip(nodes) => format!("gossip reaches {nodes}"),
            Action::Rumor { node, about } => {
                format!("{} hears that {} is dead", name(node), name(about))
            }
            Action::Exclude(node) => format!("gossip excludes {}", name(node)),
            Action::Slow(node) => format!("the threads of {} slow down", name(node)),
            Action::Evict { node, key } => format!("{} evicts {}", name(node), key_name(key)),
            Action::Expire { node, key } => format!("{} expires at {}", key_name(key), name(node)),
            Action::Memory(node, memory) => format!("the memory of {} is {memory:?}", name(node)),
            Action::Multiply(node, factor) => format!("{} multiplies by {factor}", name(node)),
            Action::Start(node) => format!("{} starts", name(node)),
            Action::Leave(node) => format!("{} begins to leave", name(node)),
            Action::Resign(node) => format!("{} resigns", name(node)),
            Action::Exit(node) => format!("{} exits", name(node)),
            Action::Save(nodes) => format!("save and stop {nodes}"),
            Action::LoseFile(node) => format!("{} loses its file", name(node)),
            Action::Truncate(node) => format!("the file of {} is truncated", name(node)),
            Action::Kill(node) => format!("{} is killed", name(node)),
            Action::Vanish(node) => format!("{} loses its power", name(node)),
            Action::Reset(node) => format!("the lifelines of {} break", name(node)),
            Action::Pause(node) => format!("{} pauses", name(node)),
            Action::Resume(node) => format!("{} resumes", name(node)),
            Action::Break(from, to) => format!("link {}-{} breaks", name(from), name(to)),
            Action::Block(from, to) => format!("link {}>{} breaks", name(from), name(to)),
            Action::CutOff(nodes) => format!("cut off {nodes}"),
            Action::Firewall(node) => format!("{} receives nothing", name(node)),
            Action::Heal => "the network heals".into(),
            Action::Endure => "endure".into(),
            Action::Recover => "recover".into(),
        }
    }
}

impl Label {
    fn text(self) -> String {
        let (from, to) = (Set::of(self.from), Set::of(self.to));
        match self.skip {
            0 => format!("{from}>{to} {}", self.name),
            skip => format!("{from}>{to} {} no. {}", self.name, skip + 1),
        }
    }
}

pub(crate) fn key_name(key: u8) -> char {
    char::from(b'w' + key)
}
