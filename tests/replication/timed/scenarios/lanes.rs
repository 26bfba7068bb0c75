//! Some lanes of a link are blocked, while the others work.

use shoal_replication::logs::{Body, Lane};
use shoal_replication::timing::{HEARTBEAT_MS, LAG_MS, LEASE_MS};

use crate::cluster::Setup;
use crate::coordinator::Operation;
use crate::harness::simulate;
use crate::network::{Fault, Frame};
use crate::run::Run;
use crate::store::{Increment, Key};
use crate::{HANDOVER_MS_MAX, Ms};

#[test]
fn lagging_member_is_removed_and_returns() {
    simulate(Setup::of(10), |run| {
        let laggard = run.pick_host();
        run.load(&run.slots_where(0, |isr| isr[1] == laggard), &[laggard]);
        run.cluster.impair(
            Fault::HoldData,
            &[laggard],
            &run.cluster.hosts_except(&[laggard]),
        );
        run.wait(6 * LAG_MS);
        run.assert_writes_met_elections();
        run.cluster.heal();
        run.settle();
        // Only the slots with clients count, because it takes a write to notice lag.
        let wait = run.report().write_wait;
        assert!(
            (LAG_MS..LAG_MS + HEARTBEAT_MS + HANDOVER_MS_MAX).contains(&wait),
            "a write waited {wait} ms"
        );
    });
}

/// The member never becomes silent, and without its leases the primary accepts no record that could
/// lag.
#[test]
fn member_whose_leases_arrive_expired_is_removed() {
    simulate(Setup::of(3), |run| {
        run.load(&run.slots_where(0, |isr| isr == [0, 1]), &[1]);
        run.cluster
            .impair(Fault::Delay(LEASE_MS / 2 + 10), &[1], &[0, 2]);
        run.wait(8 * LAG_MS);
        run.cluster.heal();
        run.wait(LAG_MS);
        run.settle();
        let outage = run.report().outage;
        assert!(
            outage < 5 * LAG_MS,
            "a slot was unavailable for {outage} ms"
        );
    });
}

#[test]
fn large_record_delays_only_its_own_slot() {
    const BLOCKED_MS: Ms = 500;
    simulate(Setup::of(3), |run| {
        let slots = run.slots_where(0, |isr| isr == [0, 1]);
        let key = Key {
            slot: slots[0],
            hash: 2,
        };
        let small = Increment::new(key, 1);
        let large = Increment {
            bytes: 100 << 10,
            ..small
        };
        run.load(&slots[1..], &[]);

        run.cluster.impair(Fault::HoldBulk, &[0], &[1]);
        assert_eq!(
            lanes_of(run, &[small, large, small]),
            [Lane::Small, Lane::Bulk, Lane::Bulk]
        );
        run.wait(BLOCKED_MS);
        assert_eq!(run.cluster.node(1).store.get(key), 1);

        run.cluster.heal();
        run.wait(HANDOVER_MS_MAX);
        assert_eq!(lanes_of(run, &[small]), [Lane::Small]);
        run.expected.insert(key, 4);
        run.assert_waits_within(HANDOVER_MS_MAX);
        assert_eq!(run.report().elections.len(), 0);
    });
}

/// Sends writes to one slot, and returns the lanes on which its primary replicates them.
fn lanes_of(run: &mut Run, writes: &[Increment]) -> Vec<Lane> {
    run.cluster.world.network.capture = Some(Vec::new());
    for write in writes {
        run.cluster.submit(0, Operation::Write(*write));
    }
    run.wait(10);
    let packets = run.cluster.world.network.capture.take().unwrap_or_default();
    let lanes = packets.into_iter().filter_map(|(_, packet)| {
        let Frame::Log(lane, message) = packet.frame else {
            return None;
        };
        (message.slot == writes[0].key.slot && matches!(message.body, Body::Append(..)))
            .then_some(lane)
    });
    lanes.collect()
}
