use super::*;
use crate::types::UptimeMs as Ms;

const REQUESTED_US: u64 = 50_000;

/// Returns the `Placement` of node "a" after it has received a lease from node "b". The lease says that "a"
/// may be missing writes in `slot`.
fn with_out_of_sync_slot(slot: Slot) -> (Placement, NodeId) {
    let [me, b] = ["a", "b"].map(|name| NodeId::parse(name).unwrap());
    let members = [&me, &b].map(|member| (member.clone(), SocketAddr::from(([127, 0, 0, 1], 1)))).into();
    let placement = Placement::without_zones(&me, &members, NonZeroU8::new(2).unwrap(), Ms(0));
    assert!(placement.renew(&b, [slot].into_iter().collect(), SlotSet::empty(), REQUESTED_US));
    placement.refresh(true, |_| false);
    assert!(placement.is_complete() && !placement.is_synced(slot));
    (placement, b)
}

#[test]
fn late_response_does_not_replace_report_or_shorten_lease() {
    let [out_of_sync, other] = [7, 8].map(|number| Slot::new(number).unwrap());
    let (placement, b) = with_out_of_sync_slot(out_of_sync);
    assert!(!placement.renew(&b, SlotSet::empty(), SlotSet::empty(), REQUESTED_US - 20_000));
    assert!(!placement.is_synced(out_of_sync), "the newer report from b still applies");
    assert!(placement.has_read_leases(other, Ms(REQUESTED_US / 1000 + Leases::LEASE_MS - 1)));
    assert!(!placement.has_read_leases(other, Ms(REQUESTED_US / 1000 + Leases::LEASE_MS)));
}

#[test]
fn identical_report_renews_lease_without_a_change() {
    let [out_of_sync, other] = [7, 8].map(|number| Slot::new(number).unwrap());
    let (placement, b) = with_out_of_sync_slot(out_of_sync);
    assert!(!placement.renew(
        &b,
        [out_of_sync].into_iter().collect(),
        SlotSet::empty(),
        REQUESTED_US + 150_000
    ));
    assert!(placement.has_read_leases(other, Ms(REQUESTED_US / 1000 + 150 + Leases::LEASE_MS - 1)));
    assert!(placement.renew(&b, SlotSet::empty(), SlotSet::empty(), REQUESTED_US + 300_000));
    assert!(placement.has_read_leases(out_of_sync, Ms(REQUESTED_US / 1000 + 150)));
}
