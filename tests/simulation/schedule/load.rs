//! Generates schedules in which a cache with ample memory has long transfers or heavy deletes.
//!
//! Invariant: nothing is evicted, and at most one node is down at a time. No key may therefore be
//! lost, and no request may fail at another node.

use rand::RngExt;
use rand::rngs::StdRng;

use super::{Fault, LEAVE_MS, Load, SYNC_MS, Schedule};

/// Adds a node or restarts one, while a transfer takes longer than a request may.
pub(super) fn slow_transfers(random: &mut StdRng, _end_ms: u64) -> Schedule {
    let nodes = random.random_range(2..=3);
    let mut schedule = Schedule {
        nodes,
        copies: 2,
        load: Load::SlowTransfers,
        ..Schedule::default()
    };

    let node = random.random_range(0..nodes);
    let start_ms = random.random_range(2_000..4_000);
    match random.random_range(0..5) {
        0 => schedule.add(
            Fault::Crash { node },
            start_ms,
            random.random_range(20..4_000),
        ),
        1..3 => schedule.add(Fault::Join { node: nodes }, start_ms, SYNC_MS),
        _ => {
            schedule.add(Fault::Leave { node }, start_ms, LEAVE_MS);
            schedule.add(
                Fault::Leave {
                    node: (node + 1) % nodes,
                },
                start_ms + LEAVE_MS + SYNC_MS,
                LEAVE_MS,
            );
        }
    }
    schedule
}

/// Pauses or restarts an owner of a slot, or adds a node, under thousands of deletes per second.
pub(super) fn heavy_deletes(random: &mut StdRng, _end_ms: u64) -> Schedule {
    let nodes = [2, 2, 3, 4][random.random_range(0..4)];
    let key = random.random_range(0..1_000);
    let load = if random.random_bool(0.7) {
        Load::DeletesInSlotOf { key }
    } else {
        Load::Deletes
    };
    let mut schedule = Schedule {
        nodes,
        copies: 2,
        load,
        ..Schedule::default()
    };

    let node = schedule.owners(key)[random.random_range(0..2)];
    let (fault, duration_ms) = match random.random_range(0..6) {
        0 => (Fault::Join { node: nodes }, 1_500),
        1 => (Fault::Leave { node }, LEAVE_MS),
        2 => (Fault::Crash { node }, random.random_range(20..3_000)),
        _ => (Fault::Pause { node }, random.random_range(500..4_000)),
    };
    // With one replica, a planned change replaces all owners of the slots that it moves.
    if fault.is_planned() && random.random() {
        schedule.copies = 1;
    }

    let start_ms = random.random_range(2_000..6_000);
    schedule.add(fault, start_ms, duration_ms);
    schedule.add(
        Fault::Slow {
            node,
            ms: random.random_range(1..25),
        },
        start_ms,
        duration_ms + 1_000,
    );
    schedule
}
