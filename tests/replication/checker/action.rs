//! The steps of a schedule, and their text. Nodes are the letters from A, and keys the letters from
//! w.

use shoal_replication::control::Memory;

use crate::scenario::{Fault, Scenario};
use crate::set::Set;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Deliver(Label),
    Lose(Label),
    Duplicate(Label),
    /// Delivers everything among these nodes in the order of sending, until nothing is left.
    Settle(Set),
    /// Lets heartbeats pass. Only leases are delivered, so that no node looks silent without a
    /// fault.
    Wait(u8),
    /// Lets heartbeats pass, and delivers everything that is sent meanwhile.
    Run(u8),
    /// Runs for 1.2 s. Halfway, gossip reaches all nodes.
    Stabilize,
    /// Ten minutes pass, in which no node reaches another.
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
    /// A node calls an election for all slots, without a reason.
    Elect(u8),
    /// Moves a node to the front of the ring. Nodes learn that by gossip.
    Prefer(u8),
    /// These nodes learn the ring, and who runs.
    Gossip(Set),
    /// The same for one node, which only revises whether one other is dead.
    News {
        node: u8,
        about: u8,
    },
    /// Gossip tells a node that another is dead, although they reach each other.
    Rumor {
        node: u8,
        about: u8,
    },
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
    Start(u8),
    Leave(u8),
    Resign(u8),
    Exit(u8),
    Crash(u8),
    /// These nodes stop together, and save their files.
    Shutdown(Set),
    /// All running nodes crash.
    Blackout,
    /// A node starts, reads its file if it has one, and waits.
    Launch(u8),
    /// It asks its peers for their offers.
    Collect(u8),
    /// It is admitted.
    Enter(u8),
    /// These nodes take all three steps.
    Restart(Set),
    LoseFile(u8),
    /// A file loses its last replica.
    Truncate(u8),
    CopyFile(u8, u8),
    Pause(u8),
    Resume(u8),
    /// Holds up the messages between two nodes, which gossip does not notice.
    Break(u8, u8),
    /// The same in one direction.
    Block(u8, u8),
    /// The same between these nodes and all others, instead of any earlier cut. Gossip notices it
    /// if the scenario has partitions.
    CutOff(Set),
    /// The same for the messages to one node, which can still send.
    Firewall(u8),
    /// Restores one link of a partition.
    Reconnect(u8, u8),
    Heal,
    /// Leaves the faults as they are for 12 s. In the last 3 s, no node may commit a row.
    Endure,
    /// Ends all faults, and runs until the ring's owners serve and every operation is done. Only
    /// then do the packets that were in flight arrive.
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
    pub(crate) fn groups(scenario: &Scenario) -> Vec<(u32, Vec<Action>)> {
        let budget = scenario.budget;
        let has = |fault| scenario.faults.contains(&fault);
        let each = |action: fn(u8) -> Action| (0..scenario.nodes).map(action).collect::<Vec<_>>();
        let each_with = |count: u8, action: fn(u8, u8) -> Action| {
            (0..scenario.nodes)
                .flat_map(|node| (0..count).map(move |other| action(node, other)))
                .collect::<Vec<_>>()
        };
        let subsets =
            |count, action: fn(Set) -> Action| Set::subsets(count).map(action).collect::<Vec<_>>();
        let memory = |node, state: u8| {
            Action::Memory(
                node,
                [Memory::Free, Memory::Evicting, Memory::Exhausted][usize::from(state)],
            )
        };

        let ops = scenario.ops.len() as u8;
        let is_random = !scenario.is_exhaustive;
        let restarts = scenario.has_restarts();
        let groups = [
            (is_random, 12, subsets(scenario.nodes, Action::Settle)),
            (is_random, 4, vec![Action::Wait(1)]),
            (true, 5, vec![Action::Wait(3)]),
            (
                is_random,
                if has(Fault::Partition) { 8 } else { 2 },
                vec![Action::Stabilize],
            ),
            (is_random, 4, vec![Action::Run(1), Action::Run(3)]),
            (
                true,
                12,
                each_with(ops, |node, op| Action::Submit { op, node }),
            ),
            (
                is_random,
                20,
                each_with(ops, |node, op| Action::Call { op, node }),
            ),
            (
                budget.delays > 0,
                3,
                each_with(ops, |node, op| Action::Delay { op, node }),
            ),
            (
                is_random,
                2,
                each_with(ops, |node, op| Action::Admit { op, node }),
            ),
            (
                scenario.has_transactions(),
                1,
                (0..ops).map(Action::TimeOut).collect(),
            ),
            (
                scenario.has_transactions(),
                1,
                (0..ops).map(Action::Abandon).collect(),
            ),
            (
                scenario.has_transactions(),
                1,
                (0..ops).map(Action::GiveUp).collect(),
            ),
            (
                scenario.has_transactions(),
                2,
                each_with(ops, |node, op| Action::Answer { op, node }),
            ),
            (
                is_random && scenario.is_strict(),
                4,
                vec![Action::Wait(15), Action::Run(15)],
            ),
            (has(Fault::Outage), 2, vec![Action::Outage]),
            (budget.elections > 0, 6, each(Action::Elect)),
            (budget.rings > 0, 4, each(Action::Prefer)),
            (true, 8, vec![Action::Gossip(scenario.all())]),
            (is_random, 4, subsets(scenario.nodes, Action::Gossip)),
            (
                is_random,
                2,
                each_with(scenario.nodes, |node, about| Action::News { node, about }),
            ),
            (
                is_random && has(Fault::Partition),
                1,
                each_with(scenario.nodes, Action::Reconnect),
            ),
            (is_random, 1, each(Action::Slow)),
            (
                budget.evictions > 0,
                4,
                each_with(scenario.keys(), |node, key| Action::Evict { node, key }),
            ),
            (
                budget.evictions > 0,
                1,
                each_with(scenario.keys(), |node, key| Action::Expire { node, key }),
            ),
            (has(Fault::Memory), 4, each_with(3, memory)),
            (
                has(Fault::Overload),
                8,
                each_with(3, |node, doublings| Action::Multiply(node, 1 << doublings)),
            ),
            (budget.starts > 0, 3, each(Action::Start)),
            (budget.leaves > 0, 3, each(Action::Leave)),
            (budget.leaves > 0, 12, each(Action::Exit)),
            (has(Fault::Resignation), 3, each(Action::Resign)),
            (has(Fault::Crash), 2, each(Action::Crash)),
            (has(Fault::Pause), 2, each(Action::Pause)),
            (has(Fault::Pause), 2, each(Action::Resume)),
            (
                has(Fault::Rumor),
                3,
                each_with(scenario.nodes, |node, about| Action::Rumor { node, about }),
            ),
            (
                has(Fault::Link) || has(Fault::Suspicion),
                2,
                each_with(scenario.nodes, Action::Break),
            ),
            (
                is_random && (has(Fault::Link) || has(Fault::Suspicion)),
                1,
                each_with(scenario.nodes, Action::Block),
            ),
            (
                has(Fault::Partition) || has(Fault::Suspicion),
                4,
                subsets(scenario.nodes - 1, Action::CutOff),
            ),
            (
                is_random && has(Fault::Partition),
                2,
                each(Action::Firewall),
            ),
            (
                true,
                if has(Fault::Suspicion) { 5 } else { 2 },
                vec![Action::Heal],
            ),
            (restarts, 6, subsets(scenario.nodes, Action::Shutdown)),
            (restarts && has(Fault::Crash), 1, vec![Action::Blackout]),
            (restarts, 12, each(Action::Launch)),
            (restarts, 12, each(Action::Collect)),
            (restarts, 12, each(Action::Enter)),
            (restarts, 40, subsets(scenario.nodes, Action::Restart)),
            (has(Fault::Disk), 6, each(Action::LoseFile)),
            (has(Fault::Disk), 12, each(Action::Truncate)),
            (
                has(Fault::Disk),
                6,
                each_with(scenario.nodes, Action::CopyFile),
            ),
        ];

        groups
            .into_iter()
            .filter(|(is_used, ..)| *is_used)
            .map(|(_, weight, actions)| (weight, actions))
            .collect()
    }

    pub(crate) fn text(self, scenario: &Scenario) -> String {
        let name = Set::of;
        let operation = |number: u8| {
            let op = scenario.ops[usize::from(number)];
            let command = format!("{op:?}").to_uppercase();
            format!(
                "#{number} {} {}",
                command.split('(').next().unwrap_or_default(),
                key_name(op.key())
            )
        };

        match self {
            Action::Deliver(label) => label.text(),
            Action::Lose(label) => format!("{} is lost", label.text()),
            Action::Duplicate(label) => format!("{} is duplicated", label.text()),
            Action::Settle(nodes) => format!("settle {nodes}"),
            Action::Wait(beats) => format!("wait {} ms", u32::from(beats) * 200),
            Action::Run(beats) => format!("run {} ms", u32::from(beats) * 200),
            Action::Submit { op, node } => format!("{} gets {}", name(node), operation(op)),
            Action::Delay { op, node } => format!("{} to {} is delayed", operation(op), name(node)),
            Action::Call { op, node } => format!("{} handles {}", name(node), operation(op)),
            Action::News { node, about } => {
                format!("gossip tells {} about {}", name(node), name(about))
            }
            Action::Reconnect(from, to) => format!("link {}-{} heals", name(from), name(to)),
            Action::Admit { op, node } => format!("{} admits {}", name(node), operation(op)),
            Action::TimeOut(op) => format!("#{op} times out"),
            Action::GiveUp(op) => format!("coordinator of #{op} gives up"),
            Action::Answer { op, node } => format!("coordinator of #{op} answers {}", name(node)),
            Action::Abandon(op) => format!("coordinator of #{op} crashes"),
            Action::Elect(node) => format!("{} calls an election", name(node)),
            Action::Prefer(node) => format!("the ring prefers {}", name(node)),
            Action::Gossip(nodes) => format!("gossip reaches {nodes}"),
            Action::Rumor { node, about } => {
                format!("{} hears that {} is dead", name(node), name(about))
            }
            Action::Slow(node) => format!("the threads of {} slow down", name(node)),
            Action::Evict { node, key } => format!("{} evicts {}", name(node), key_name(key)),
            Action::Expire { node, key } => format!("{} expires at {}", key_name(key), name(node)),
            Action::Memory(node, memory) => format!("the memory of {} is {memory:?}", name(node)),
            Action::Multiply(node, factor) => format!("{} multiplies by {factor}", name(node)),
            Action::Start(node) => format!("{} starts", name(node)),
            Action::Leave(node) => format!("{} leaves the ring", name(node)),
            Action::Resign(node) => format!("{} resigns", name(node)),
            Action::Exit(node) => format!("{} exits", name(node)),
            Action::Crash(node) => format!("{} crashes", name(node)),
            Action::Shutdown(nodes) => format!("shut down {nodes}"),
            Action::Blackout => "all nodes crash".into(),
            Action::Launch(node) => format!("{} starts and waits", name(node)),
            Action::Collect(node) => format!("{} collects offers", name(node)),
            Action::Enter(node) => format!("{} is admitted", name(node)),
            Action::Restart(nodes) => format!("start {nodes} together"),
            Action::LoseFile(node) => format!("{} loses its file", name(node)),
            Action::Truncate(node) => format!("the file of {} is truncated", name(node)),
            Action::CopyFile(from, to) => format!("{} gets the file of {}", name(to), name(from)),
            Action::Pause(node) => format!("{} pauses", name(node)),
            Action::Resume(node) => format!("{} resumes", name(node)),
            Action::Break(from, to) => format!("link {}-{} breaks", name(from), name(to)),
            Action::Block(from, to) => format!("link {}>{} breaks", name(from), name(to)),
            Action::CutOff(nodes) => format!("cut off {nodes}"),
            Action::Firewall(node) => format!("{} receives nothing", name(node)),
            Action::Stabilize => "stabilize".into(),
            Action::Outage => "all stops for ten minutes".into(),
            Action::Heal => "the network heals".into(),
            Action::Endure => "endure".into(),
            Action::Recover => "recover".into(),
        }
    }
}

impl Label {
    fn text(self) -> String {
        let place = if self.skip > 0 {
            format!(" no. {}", self.skip + 1)
        } else {
            String::new()
        };
        format!(
            "{}>{} {}{place}",
            Set::of(self.from),
            Set::of(self.to),
            self.name
        )
    }
}

pub(crate) fn key_name(key: u8) -> char {
    char::from(b'w' + key)
}
