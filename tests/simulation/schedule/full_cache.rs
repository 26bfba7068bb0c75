//! Generates fault schedules for a full cache, in which nodes evict entries.
//!
//! Invariant: the cluster is designed to tolerate every fault in these schedules. A stale read or
//! the loss of a recently used key is therefore always a bug.

use rand::RngExt;
use rand::rngs::StdRng;

use super::nemesis::broken_link;
use super::{Fault, LEAVE_MS, Memory, Schedule};

/// The earliest time at which a fault can start. This leaves time for the workload to fill the
/// cache.
const FIRST_FAULT_MS: u64 = 2_500;
/// The time reserved between the last fault and the end of the workload, so that reads can expose
/// the fault's effects.
const TAIL_MS: u64 = 3_000;

/// Pauses one node repeatedly. Some schedules break one of its links instead.
pub(super) fn pauses(random: &mut StdRng, end_ms: u64) -> Schedule {
    const PAUSE_MS_MAX: u64 = 4_000;
    let mut schedule = cluster(random, Memory::TurningOver);
    let (nodes, start_ms) = (
        schedule.nodes,
        FIRST_FAULT_MS + random.random_range(0..2_000),
    );
    let node = random.random_range(0..nodes);
    // Break a link only if there are at least three nodes. With two, it would partition the
    // cluster.
    let link = (nodes > 2 && random.random_bool(0.2))
        .then(|| broken_link(random, &[node, (node + 1) % nodes]));
    schedule.repeat(start_ms, end_ms - TAIL_MS - PAUSE_MS_MAX, || {
        // Vary the duration, so that the node is declared dead in some pauses but not in others.
        let fault = link.clone().unwrap_or(Fault::Pause { node });
        (
            fault,
            random.random_range(500..PAUSE_MS_MAX),
            random.random_range(3_000..5_000),
        )
    });
    schedule
}

/// Crashes one node late in the run, after eviction has replaced most entries. The hot keys are in
/// constant use, so they must survive both eviction and the crash.
pub(super) fn crash(random: &mut StdRng, end_ms: u64) -> Schedule {
    let mut schedule = cluster(random, Memory::TurningOver);
    let node = schedule
        .hot_reader
        .unwrap_or_else(|| random.random_range(0..schedule.nodes));
    let (fault, duration_ms) = match random.random_range(0..4) {
        0 => (Fault::PowerLoss { node }, random.random_range(1_500..5_000)),
        1 => (Fault::Crash { node }, random.random_range(20..600)),
        _ => (Fault::Crash { node }, random.random_range(1_500..5_000)),
    };
    schedule.add(
        fault,
        random.random_range(8_000..end_ms - TAIL_MS - duration_ms),
        duration_ms,
    );
    schedule
}

/// Lets one node of a strict cluster return, and begins a second fault before its slots are back.
pub(super) fn second_fault(random: &mut StdRng, _end_ms: u64) -> Schedule {
    let mut schedule = Schedule {
        nodes: 3,
        copies: 2,
        memory: Memory::TurningOver,
        ..Schedule::default()
    };

    let node = random.random_range(0..3);
    let other = (node + 1) % 3;
    let (first, second) = match random.random_range(0..3) {
        0 => (Fault::Pause { node }, Fault::Pause { node: other }),
        1 => (Fault::Isolate { node }, Fault::Isolate { node }),
        _ => (Fault::Isolate { node }, Fault::Crash { node }),
    };

    let [first_ms, second_ms] = [(); 2].map(|()| random.random_range(2_500..7_000));
    let between_ms = random.random_range(1..1_500);
    schedule.add(first, FIRST_FAULT_MS, first_ms);
    schedule.add(second, FIRST_FAULT_MS + first_ms + between_ms, second_ms);
    schedule
}

/// Makes one node join, or leave and restart.
pub(super) fn join_or_leave(random: &mut StdRng, end_ms: u64) -> Schedule {
    let mut schedule = cluster(random, Memory::TurningOver);
    let (fault, duration_ms) = match random.random() {
        true => (
            Fault::Join {
                node: schedule.nodes,
            },
            1_500,
        ),
        false => (
            Fault::Leave {
                node: random.random_range(0..schedule.nodes),
            },
            LEAVE_MS,
        ),
    };
    schedule.add(
        fault,
        random.random_range(FIRST_FAULT_MS..end_ms - TAIL_MS - duration_ms),
        duration_ms,
    );
    schedule
}

/// Restarts the nodes one after another. Most runs have few client writes, in order to test the
/// evictions that occur when a full node receives data from other nodes.
pub(super) fn rolling_restart(random: &mut StdRng, end_ms: u64) -> Schedule {
    let memory = if random.random_bool(0.75) {
        Memory::Full
    } else {
        Memory::TurningOver
    };
    let mut schedule = cluster(random, memory);
    schedule.add_rolling_restart(random, FIRST_FAULT_MS, end_ms);
    schedule
}

fn cluster(random: &mut StdRng, memory: Memory) -> Schedule {
    let nodes = [2, 3, 3, 4][random.random_range(0..4)];
    let copies = if nodes > 3 && random.random_bool(0.2) {
        3
    } else {
        2
    };
    let hot_reader = random
        .random_bool(0.7)
        .then(|| random.random_range(0..nodes));
    Schedule {
        nodes,
        copies,
        memory,
        hot_reader,
        ..Schedule::default()
    }
}
