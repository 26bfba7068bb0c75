//! How the nodes of one run stop and start, and which of those ways may lose keys.
//!
//! Invariant: that depends only on the plan. It follows the table in `docs/restart.md`.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::world::SMALL_NODE_BYTES;

/// `--repair-delay`.
pub(super) const REPAIR_DELAY_MS: u64 = 12_000;
const ROUNDS: usize = 3;

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) nodes: usize,
    pub(super) copies: u8,
    /// A majority, or 0.
    pub(super) quorum: usize,
    pub(super) stop_delay_ms: u64,
    pub(super) has_secret: bool,
    /// Whether other keys fill so much of the cache that a handoff can evict.
    pub(super) is_full: bool,
    pub(super) rounds: Vec<Round>,
}

/// One restart of the whole cluster.
#[derive(Debug)]
pub(super) struct Round {
    /// The order in which the nodes stop. The first one has the fault, or is late.
    pub(super) order: Vec<usize>,
    pub(super) stop: Stop,
    pub(super) start: Start,
    pub(super) fault: Option<DiskFault>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// All get their signal within the stop delay.
    Together,
    /// Each gets it at any point of the handoff of the one before.
    Staggered,
    /// Each gets it once the one before has exited, and clients have written more.
    InTurn,
    /// All machines lose power.
    Blackout,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    Together,
    /// In any order, within the repair delay.
    Staggered,
    /// One node starts and stops alone, before all do.
    OneAloneFirst,
    /// Each starts as soon as it has exited, while others are still stopping.
    AtExit,
    /// One starts after the join timeout, but within the repair delay.
    OneJustInTime,
    /// One starts after the repair delay.
    OneLate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskFault {
    Full,
    /// The machine loses power in the end.
    SaveStalls,
    LoadStalls,
    /// Loading takes longer than the nodes wait for each other without a file.
    Slow,
    Truncated,
    Corrupt,
    Lost,
    /// The node has the file of another one.
    Cloned,
    /// The node has its file of the round before.
    Older,
}

impl Plan {
    pub(super) fn generate(random: &mut StdRng) -> Plan {
        let nodes = pick(random, &[1, 2, 3, 3, 3, 4, 5]);
        let has_floor = nodes > 1 && random.random();
        let mut plan = Plan {
            nodes,
            copies: pick(random, &[1, 2, 2, 2, 3]),
            quorum: if has_floor { nodes / 2 + 1 } else { 0 },
            stop_delay_ms: pick(random, &[0, 2_000]),
            has_secret: random.random(),
            is_full: random.random_ratio(1, 4),
            rounds: Vec::new(),
        };
        plan.rounds = Vec::from_iter((0..ROUNDS).map(|_| plan.round(random)));
        plan
    }

    /// Returns the size of the entries that take two thirds of a full cluster's memory.
    pub(super) fn filler_bytes(&self) -> usize {
        let capacity = SMALL_NODE_BYTES * self.nodes / self.nodes.min(self.copies.into());
        if self.is_full { capacity * 2 / 3 } else { 0 }
    }

    pub(super) fn may_lose(&self, round: &Round) -> bool {
        let has_fault = round.fault.is_some_and(|fault| fault != DiskFault::Slow);
        let is_one_missing = has_fault || round.start == Start::OneLate;
        let tolerates_one = self.nodes > 2 && self.copies > 1 && round.stop == Stop::Together;

        round.stop == Stop::Blackout
            || (is_one_missing && !tolerates_one)
            || (self.is_full && round.stop != Stop::Together)
    }

    fn round(&self, random: &mut StdRng) -> Round {
        let mut order = Vec::from_iter(0..self.nodes);
        order.shuffle(random);

        let stops = [
            Stop::Together,
            Stop::Together,
            Stop::Together,
            Stop::Staggered,
            Stop::InTurn,
            Stop::Blackout,
        ];
        let stop = pick(random, &stops);
        let mut starts = vec![Start::Together, Start::Staggered];
        if self.nodes > 1 && stop != Stop::Blackout {
            starts.extend([Start::OneAloneFirst, Start::OneJustInTime, Start::OneLate]);
        }
        // Otherwise, this is a rolling restart that does not wait for readiness.
        if stop == Stop::Together {
            starts.push(Start::AtExit);
        }
        let start = pick(random, &starts);

        let mut faults = vec![
            DiskFault::Full,
            DiskFault::SaveStalls,
            DiskFault::LoadStalls,
            DiskFault::Slow,
            DiskFault::Truncated,
            DiskFault::Corrupt,
            DiskFault::Lost,
        ];
        if self.nodes > 1 {
            faults.push(DiskFault::Cloned);
        }
        // A file that is put back is an exception of the guarantees, unless later files outvote it.
        if self.nodes > 2 && stop == Stop::Together {
            faults.push(DiskFault::Older);
        }
        let has_fault =
            matches!(start, Start::Together | Start::Staggered) && random.random_ratio(2, 3);
        Round {
            order,
            stop,
            start,
            fault: has_fault.then(|| pick(random, &faults)),
        }
    }
}

impl Start {
    /// The longest time between the starts of two nodes.
    pub(super) fn gap_ms(self, nodes: usize) -> u64 {
        match self {
            Start::Staggered => REPAIR_DELAY_MS / nodes as u64,
            _ => 20,
        }
    }
}

fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(random).expect("there should be a choice")
}
