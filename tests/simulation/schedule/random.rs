//! The random schedule generator, which injects random faults at random times.

use rand::RngExt;
use rand::rngs::StdRng;

use super::{Event, Fault, LEAVE_MS, MOVE_FRACTION, RECOVERY_MS, Schedule, Traffic};

/// Generates a schedule of faults within `0..end_ms`.
pub(super) fn generate(random: &mut StdRng, end_ms: u64) -> Schedule {
    let nodes = random.random_range(2..=5);
    let copies = match random.random_range(0..10) {
        0 => 1,
        1..3 if nodes > 3 => 3,
        _ => 2,
    };
    let mut schedule = Schedule {
        nodes,
        copies,
        ..Schedule::default()
    };

    let pattern = random.random_range(0..12);
    if pattern == 10 && nodes > 2 {
        schedule.add_leaves(random, end_ms);
        return schedule;
    }
    if pattern >= 10 {
        let start_ms = random.random_range(500..2_500);
        schedule.add_rolling_restart(random, start_ms, end_ms);
        return schedule;
    }

    // Choose one of three patterns: one fault, two faults with time to recover in between, or
    // several faults that may overlap.
    let (faults, spacing_ms) = match pattern {
        0..3 => (1, end_ms),
        3..6 => (2, RECOVERY_MS),
        _ => (random.random_range(2..=5), 0),
    };

    let mut from_ms = 500;
    for _ in 0..faults {
        let start_ms = if spacing_ms == 0 {
            random.random_range(500..end_ms * 3 / 4)
        } else {
            from_ms + random.random_range(0..2000)
        };
        let Some(event) = schedule.random_event(random, start_ms, end_ms) else {
            continue;
        };
        from_ms = event.end_ms + spacing_ms;
        schedule.events.push(event);
        if from_ms + 2000 > end_ms && spacing_ms > 0 {
            break;
        }
    }

    schedule.events.sort_by_key(|event| event.start_ms);
    schedule
}

impl Schedule {
    /// Makes several nodes leave within one second, so that a node may hand off its keys to another
    /// node that is also leaving.
    fn add_leaves(&mut self, random: &mut StdRng, end_ms: u64) {
        let (first_ms, leavers) = (
            random.random_range(500..end_ms / 2),
            random.random_range(2..self.nodes),
        );
        for node in 0..leavers {
            let start_ms = first_ms + random.random_range(0..1000);
            let end_ms = start_ms + LEAVE_MS + random.random_range(0..3000);
            self.events.push(Event {
                fault: Fault::Leave { node },
                start_ms,
                end_ms,
            });
        }
        self.events.sort_by_key(|event| event.start_ms);
    }

    fn random_event(&self, random: &mut StdRng, start_ms: u64, end_ms: u64) -> Option<Event> {
        let node = random.random_range(0..self.nodes);
        let mut duration_ms = random.random_range(1_500..8_000);
        let fault = match random.random_range(0..100) {
            // Half of the crashed nodes restart before the other nodes detect the crash.
            0..20 => {
                if random.random_bool(0.5) {
                    duration_ms = random.random_range(20..600);
                }
                if random.random_bool(MOVE_FRACTION) {
                    Fault::Move { node }
                } else {
                    Fault::Crash { node }
                }
            }
            20..28 => Fault::PowerLoss { node },
            28..46 => {
                duration_ms = random.random_range(100..6_000);
                Fault::Pause { node }
            }
            46..54 => {
                let left =
                    (0..self.nodes).filter(|other| *other != node && random.random_bool(0.4));
                Fault::Partition {
                    left: left.chain([node]).collect(),
                    drops: Traffic::All,
                }
            }
            54..60 => Fault::Isolate { node },
            60..66 => Fault::OneWayPartition {
                from: node,
                to: (node + random.random_range(1..self.nodes)) % self.nodes,
            },
            66..76 => Fault::Datagrams {
                loss: random.random_range(0.0..0.1),
                duplication: random.random_range(0.0..0.2),
                corruption: random.random_range(0.0..0.1),
            },
            76..82 => Fault::Skew {
                node,
                ms: random.random_range(-300_000..=300_000),
            },
            // `total_nodes` includes the nodes that join during the run.
            82..86 => Fault::Unreachable {
                node: random.random_range(0..self.total_nodes()),
            },
            86..92 => Fault::Join {
                node: self.nodes + self.joined(),
            },
            _ => {
                duration_ms = LEAVE_MS + random.random_range(0..5_000);
                Fault::Leave { node }
            }
        };

        let event = Event {
            fault,
            start_ms,
            end_ms: (start_ms + duration_ms).min(end_ms),
        };

        let down = event.fault.down_node();
        let conflicts = |earlier: &Event| {
            down.is_some()
                && earlier.fault.down_node() == down
                && earlier.overlaps(start_ms.saturating_sub(500), event.end_ms + 500)
        };
        let impossible = self.events.iter().any(conflicts)
            || matches!(event.fault, Fault::Leave { .. }) && event.end_ms < start_ms + LEAVE_MS;
        (!impossible).then_some(event)
    }
}
