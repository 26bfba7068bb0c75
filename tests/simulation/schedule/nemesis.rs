//! Generates targeted fault schedules, like a Jepsen nemesis. The faults hit a key's owners, an
//! in-flight write, or a leaving node. Some of these fault types never occur in the `random`
//! module's schedules.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::index::sample;

use super::{ADMISSION_MS, Direction, Event, Fault, LEAVE_MS, Schedule, Traffic};

/// The keys that a schedule may target. They are all hot keys.
const KEYS: std::ops::Range<usize> = 0..4;

/// The common setup for faults that target one key: a schedule with no faults yet, and a random
/// start time and duration for the first fault.
struct Target {
    schedule: Schedule,
    /// The owners of the target key, primary first.
    owners: Vec<usize>,
    start_ms: u64,
    duration_ms: u64,
}

impl Target {
    fn new(random: &mut StdRng) -> Target {
        let nodes = random.random_range(3..=5);
        let copies = if nodes > 3 && random.random_bool(0.2) {
            3
        } else {
            2
        };
        let key = random.random_range(KEYS);
        let schedule = Schedule {
            nodes,
            copies,
            target_key: Some(key),
            ..Schedule::default()
        };

        let (start_ms, duration_ms) = (
            random.random_range(500..4_000),
            random.random_range(2_000..9_000),
        );
        Target {
            owners: schedule.owners(key),
            schedule,
            start_ms,
            duration_ms,
        }
    }
}

/// Partitions the cluster, but drops only TCP traffic or only UDP traffic.
pub(super) fn protocol_partition(random: &mut StdRng, _end_ms: u64) -> Schedule {
    let Target {
        mut schedule,
        start_ms,
        duration_ms,
        ..
    } = Target::new(random);
    let left = (0..random.random_range(1..=schedule.nodes / 2)).collect();
    let drops = if random.random() {
        Traffic::Tcp
    } else {
        Traffic::Udp
    };
    schedule.add(Fault::Partition { left, drops }, start_ms, duration_ms);
    schedule
}

/// Cuts off a minority of a strict cluster, or all nodes.
pub(super) fn loss_of_quorum(random: &mut StdRng, _end_ms: u64) -> Schedule {
    let Target {
        mut schedule,
        start_ms,
        duration_ms,
        ..
    } = Target::new(random);
    let nodes = schedule.nodes;

    match random.random_range(0..5) {
        0 => {
            // This outlasts several timeouts of a commit.
            let duration_ms = random.random_range(11_000..15_000);
            for node in 1..nodes {
                schedule.add(Fault::Isolate { node }, start_ms, duration_ms);
            }
        }
        1 => {
            // Each side has `--quorum` nodes, but only one has a majority.
            (schedule.nodes, schedule.copies) = (3, 2);
            for node in [3, 4] {
                schedule.add(Fault::Join { node }, 500, ADMISSION_MS);
            }
            let left = sample(random, 5, 2).into_iter().collect();
            let drops = Traffic::All;
            schedule.add(
                Fault::Partition { left, drops },
                start_ms + 3_000,
                duration_ms,
            );
        }
        2 => {
            for offset_ms in [0, random.random_range(0..duration_ms + 1_000)] {
                schedule.add(partition(random, nodes), start_ms + offset_ms, duration_ms);
            }
        }
        _ => schedule.add(partition(random, nodes), start_ms, duration_ms),
    }

    schedule
}

/// Repeatedly makes the primary unreachable for a short time. It does not notice, and keeps serving
/// its own clients.
pub(super) fn flapping_primary(random: &mut StdRng, end_ms: u64) -> Schedule {
    let Target {
        mut schedule,
        owners,
        start_ms,
        ..
    } = Target::new(random);
    schedule.repeat(start_ms, end_ms - 2_000, || {
        let fault = Fault::Unreachable { node: owners[0] };
        (
            fault,
            random.random_range(150..400),
            random.random_range(300..700),
        )
    });
    schedule
}

/// Pauses the owners of the target key, or blocks some of their traffic.
pub(super) fn fault_on_owners(random: &mut StdRng, end_ms: u64) -> Schedule {
    let Target {
        mut schedule,
        owners,
        start_ms,
        duration_ms,
    } = Target::new(random);

    match random.random_range(0..13) {
        0..3 => {
            let fault = broken_link(random, &owners);
            schedule.add(fault, start_ms, duration_ms);
        }
        3..5 => {
            let fault = Fault::Pair {
                from: owners[0],
                to: owners[1],
                drops: Traffic::Tcp,
                bidirectional: true,
            };
            let leave_ms = LEAVE_MS + random.random_range(0..3_000);
            schedule.add(fault, start_ms, leave_ms + 4_000);
            schedule.add(
                Fault::Leave { node: owners[0] },
                start_ms + random.random_range(500..3_000),
                leave_ms,
            );
        }
        5 => schedule.add(
            Fault::Refuse {
                node: owners[random.random_range(0..2)],
            },
            start_ms,
            duration_ms,
        ),
        6..8 => schedule.add(
            Fault::Unreachable { node: owners[0] },
            start_ms,
            duration_ms,
        ),
        8 => {
            let drops = if random.random() {
                Traffic::Tcp
            } else {
                Traffic::Udp
            };
            let direction =
                [Direction::In, Direction::Out, Direction::Both][random.random_range(0..3)];
            schedule.add(
                Fault::Filter {
                    node: owners[0],
                    drops,
                    direction,
                },
                start_ms,
                duration_ms,
            );
        }
        9..11 => schedule.repeat(start_ms, end_ms - 2_000, || {
            // Test pauses that are too short for the owner's read leases to expire (600 ms). Half
            // of them end just before the coordinator sends a read to another owner (100 ms), and
            // half end after.
            let range = if random.random() { 80..100 } else { 100..590 };
            let fault = Fault::Pause { node: owners[0] };
            (
                fault,
                random.random_range(range),
                random.random_range(400..1_000),
            )
        }),
        _ => {
            // Pause two of the target key's owners at the same time. The pause is long enough for
            // the other nodes to declare both dead and accept writes without them.
            let duration_ms = random.random_range(1_100..1_700);
            for at_ms in [start_ms, start_ms + 12_000] {
                for node in owners.iter().take(2) {
                    schedule.add(Fault::Pause { node: *node }, at_ms, duration_ms);
                }
            }
        }
    }
    schedule
}

/// Blocks TCP between two owners, then makes one of them leave with a short `--drain-timeout`. The
/// leaving owner has no time to send its latest writes through a third node, so the other owner
/// misses them.
pub(super) fn leave_with_short_drain(random: &mut StdRng, _end_ms: u64) -> Schedule {
    let Target {
        mut schedule,
        owners,
        start_ms,
        ..
    } = Target::new(random);
    (schedule.has_short_drain, schedule.target_key) = (true, None);

    let fault = Fault::Pair {
        from: owners[0],
        to: owners[1],
        drops: Traffic::Tcp,
        bidirectional: true,
    };
    let leave_ms = LEAVE_MS + random.random_range(0..6_000);
    let leaves_at_ms = start_ms + random.random_range(50..600);
    schedule.add(fault, start_ms, leaves_at_ms + leave_ms - start_ms);
    schedule.add(
        Fault::Leave {
            node: owners[random.random_range(0..2)],
        },
        leaves_at_ms,
        leave_ms,
    );
    schedule
}

/// Returns a fault that isolates at most half of the nodes, and usually just one.
fn partition(random: &mut StdRng, nodes: usize) -> Fault {
    let node = random.random_range(0..nodes);
    match random.random_range(0..6) {
        0 => Fault::Filter {
            node,
            drops: Traffic::Tcp,
            direction: [Direction::In, Direction::Out, Direction::Both][random.random_range(0..3)],
        },
        1 => Fault::Partition {
            left: (0..nodes / 2).collect(),
            drops: Traffic::All,
        },
        _ => Fault::Isolate { node },
    }
}

pub(super) fn broken_link(random: &mut StdRng, owners: &[usize]) -> Fault {
    let drops = [Traffic::All, Traffic::Tcp, Traffic::Tcp, Traffic::Udp][random.random_range(0..4)];
    let [from, to] = if random.random() {
        [owners[0], owners[1]]
    } else {
        [owners[1], owners[0]]
    };
    Fault::Pair {
        from,
        to,
        drops,
        bidirectional: random.random_bool(0.6),
    }
}

impl Schedule {
    /// Returns `true` if this schedule's pauses should start while a write is in flight.
    pub(crate) fn targets_writes(&self) -> bool {
        self.target_key.is_some() && self.has(|fault| matches!(fault, Fault::Pause { .. }))
    }

    /// Postpones the pauses due at `now_ms` by 1 ms, unless a write is in flight to a node that is
    /// about to be paused. Call this every millisecond, so that each pause interrupts a write.
    pub(crate) fn delay_pauses_until_write(
        &mut self,
        now_ms: u64,
        is_forwarded: impl Fn(&[usize]) -> bool,
    ) {
        let is_due = |event: &&mut Event| {
            matches!(event.fault, Fault::Pause { .. }) && event.start_ms == now_ms
        };
        let mut due: Vec<_> = self.events.iter_mut().filter(is_due).collect();
        let nodes: Vec<usize> = due
            .iter()
            .filter_map(|event| event.fault.down_node())
            .collect();
        if !nodes.is_empty() && !is_forwarded(&nodes) {
            for event in &mut due {
                event.start_ms += 1;
                event.end_ms += 1;
            }
        }
    }
}

#[test]
fn pause_is_delayed_until_a_write_is_in_transit() {
    let mut schedule = Schedule {
        nodes: 3,
        copies: 2,
        target_key: Some(0),
        ..Schedule::default()
    };
    schedule.add(Fault::Pause { node: 1 }, 100, 50);
    schedule.delay_pauses_until_write(99, |_| false);
    assert_eq!(schedule.events[0].start_ms, 100);
    schedule.delay_pauses_until_write(100, |nodes| nodes != [1]);
    assert_eq!(
        (schedule.events[0].start_ms, schedule.events[0].end_ms),
        (101, 151)
    );
    schedule.delay_pauses_until_write(101, |nodes| nodes == [1]);
    assert_eq!(schedule.events[0].start_ms, 101);
}
