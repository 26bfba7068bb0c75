use super::*;

fn address(last: u8) -> SocketAddr {
    ([10, 0, 0, last], 8001).into()
}

/// Simulates joining through a seed that resolves to several addresses. The first `dead` addresses
/// do not respond, and the last one accepts the join.
async fn join_after_dead(dead: u8) -> (Duration, BTreeMap<SocketAddr, JoinResult>) {
    let started = Instant::now();
    let results = first_accepted((0..=dead).map(address), async |target| {
        if target == address(dead) {
            return JoinResult::Accepted(target);
        }
        sleep(Duration::from_secs(1)).await;
        JoinResult::Absent("no response within 1 s".into())
    });
    let results = results.await;
    (started.elapsed(), results)
}

#[tokio::test(start_paused = true)]
async fn unresponsive_addresses_are_tried_concurrently() {
    let (took, results) = join_after_dead(0).await;
    assert_eq!((took, results.len()), (Duration::ZERO, 1));
    // The first eight attempts start 100 ms apart. The remaining attempts start as earlier ones
    // time out.
    let (took, results) = join_after_dead(10).await;
    assert!(took <= Duration::from_millis(1250), "{took:?}");
    assert_eq!(
        results.get(&address(10)),
        Some(&JoinResult::Accepted(address(10)))
    );
}

#[tokio::test(start_paused = true)]
async fn attempts_stop_at_first_accepting_address() {
    let results = first_accepted((0..5).map(address), async |target| {
        match target == address(1) {
            true => JoinResult::Accepted(target),
            false => JoinResult::Rejected("duplicate node ID".into()),
        }
    });
    let tried: Vec<_> = results.await.into_keys().collect();
    assert_eq!(tried, [address(0), address(1)]);
}
