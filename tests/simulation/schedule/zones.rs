//! Generates schedules in which all nodes of one zone fail at once.
//!
//! Invariant: the zones are even, so every key keeps a replica. The checker counts the faults as
//! one failure.

use rand::RngExt;
use rand::rngs::StdRng;

use super::{Event, Fault, Memory, Schedule};

pub(super) fn outage(random: &mut StdRng, memory: Memory) -> Schedule {
    let (nodes, zones) = [(4, 2), (6, 3), (6, 3)][random.random_range(0..3)];
    let mut schedule = Schedule {
        nodes,
        zones,
        copies: 2,
        memory,
        ..Schedule::default()
    };

    let (kind, start_ms) = (
        random.random_range(0..4),
        random.random_range(3_000..10_000),
    );
    for node in (random.random_range(0..zones)..nodes).step_by(zones) {
        let (fault, duration_ms) = match kind {
            0 => (Fault::Crash { node }, 20..600),
            1 => (Fault::Crash { node }, 1_500..8_000),
            2 => (Fault::PowerLoss { node }, 1_500..8_000),
            _ => (Fault::Pause { node }, 100..6_000),
        };
        schedule.add(fault, start_ms, random.random_range(duration_ms));
    }
    schedule
}

impl Schedule {
    pub(crate) fn zone_of(&self, node: usize) -> usize {
        node.checked_rem(self.zones).unwrap_or(node)
    }

    /// Returns whether the events take down two nodes of one zone, and so are parts of one failure.
    pub(super) fn is_zone_outage(&self, one: &Event, other: &Event) -> bool {
        let nodes = one.fault.down_node().zip(other.fault.down_node());
        nodes.is_some_and(|(one, other)| one != other && self.zone_of(one) == self.zone_of(other))
    }
}
