//! What must hold at the end of every scenario.

use std::collections::{HashMap, HashSet};

use shoal_replication::timing::{HEARTBEAT_MS, SILENCE_MS};
use shoal_replication::{Instance, Logs};
use shoal_types::Slot;

use crate::control::{POLLS_PER_HEARTBEAT, is_lease};
use crate::network::{Frame, Packet};
use crate::run::Run;
use crate::{Ms, host_of};

/// For how many heartbeats the traffic of the idle cluster is captured.
const IDLE_HEARTBEATS: u64 = 5;

pub(crate) fn audit(run: &mut Run) {
    run.settle();
    run.unload();
    let settled = run.now();
    // Backlogs are trimmed, and a node that has just left becomes silent.
    run.wait(SILENCE_MS + HEARTBEAT_MS);
    assert_idle(run);
    assert!(
        run.report().last_election <= settled,
        "an election in an idle cluster"
    );
    assert_owners_serve_every_key(run);
}

fn assert_owners_serve_every_key(run: &mut Run) {
    let view = run.cluster.final_ring();
    assert_eq!(run.cluster.world.monitor.unavailable_slots(), 0);
    for slot in Slot::all() {
        for node in run.cluster.nodes() {
            assert_eq!(
                node.routes.row(slot).map(|row| &row.isr[..]),
                Some(view.owners(slot)),
                "{slot:?}"
            );
        }
    }
    for (key, count) in &run.expected {
        for host in view.owners(key.slot).iter().copied().map(host_of) {
            assert_eq!(
                run.cluster.node(host).read(run.now(), *key),
                Some(*count),
                "{key:?} on host {host}"
            );
        }
    }
}

fn assert_idle(run: &mut Run) {
    run.cluster.world.network.capture = Some(Vec::new());
    let start = run.now() + 1;
    for _ in 0..=IDLE_HEARTBEATS * HEARTBEAT_MS {
        run.wait(1);
        for node in run.cluster.nodes() {
            assert!(node.control.is_idle());
            assert!(node.shards.iter().all(Logs::is_idle));
        }
    }
    let packets = run.cluster.world.network.capture.take().unwrap_or_default();
    assert_only_leases(&packets, start, &co_owners(run));
}

/// In each heartbeat, a node may send one lease to each co-owner and its polls, and it may answer
/// those of others. The packets of the millisecond `start` only serve to recognize the first
/// answers.
fn assert_only_leases(
    packets: &[(Ms, Packet)],
    start: Ms,
    co_owners: &HashSet<(Instance, Instance)>,
) {
    let mut unanswered = HashSet::new();
    let mut counts = HashMap::new();
    for &(
        sent,
        Packet {
            from,
            to,
            ref frame,
        },
    ) in packets
    {
        assert!(
            matches!(frame, Frame::Control(message) if is_lease(message)),
            "an idle node sent {frame:?}"
        );

        if unanswered.remove(&(sent - 1, to, from)) {
            continue;
        }
        unanswered.insert((sent, from, to));
        if sent > start {
            let co_owner = co_owners.contains(&(from, to)).then_some(to);
            *counts.entry((from, co_owner)).or_insert(0) += 1;
        }
    }

    for ((from, co_owner), count) in counts {
        let each = co_owner.map_or(POLLS_PER_HEARTBEAT, |_| 1);
        assert!(
            count <= each * IDLE_HEARTBEATS,
            "{from:?} sent {count} leases to {co_owner:?}"
        );
    }
}

/// Returns the pairs of nodes that share a slot, in both orders.
fn co_owners(run: &mut Run) -> HashSet<(Instance, Instance)> {
    let view = run.cluster.final_ring();
    let mut pairs = HashSet::new();
    for owners in Slot::all().map(|slot| view.owners(slot)) {
        pairs.extend(
            owners
                .iter()
                .flat_map(|one| owners.iter().map(|other| (*one, *other))),
        );
    }
    pairs
}
