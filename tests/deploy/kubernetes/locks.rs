//! Checks that pods form a single cluster when they start together, despite stale DNS results.
//!
//! DNS results are cached for 30 s, so they are stale in two cases. Just after `helm install`,
//! lookups can miss some pods. Just after all pods are deleted, lookups still return the old pods'
//! addresses.
//!
//! The `ROUNDS` environment variable sets the number of Helm releases to test, and `HELM_FLAGS`
//! adds flags to `helm install`. To verify that the tests detect a split cluster, set
//! `HELM_FLAGS="--set settings.quorum=0,settings.join-timeout=5s"` and check that they fail.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::clients::Redis;
use crate::namespace::{Namespace, SMALL};

/// The number of Helm releases that are tested concurrently.
const CONCURRENT: usize = 5;
/// Number of connections that contend for each lock. The Service distributes them across the ready
/// pods.
const CONTENDERS: usize = 6;
const PAUSE: Duration = Duration::from_millis(200);
/// The number of locks that the cluster must grant after it has formed. Without this minimum, a
/// cluster that grants no locks at all would pass the test.
const GRANTS_AFTER: usize = 5;

#[test]
fn three_pods_that_start_together_grant_no_lock_twice() {
    let rounds: usize = std::env::var("ROUNDS").map_or(1, |rounds| {
        rounds.parse().expect("ROUNDS should be a number")
    });
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..CONCURRENT {
            scope.spawn(|| {
                let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                for number in numbers.take_while(|number| *number < rounds) {
                    round(&format!("locks-{number}"), 3);
                }
            });
        }
    });
}

/// With two pods, the chart does not set `--quorum`. Instead, it sets a `--join-timeout` that
/// outlasts the DNS cache, so that the pods find each other before either starts its own cluster.
#[test]
fn two_pods_that_start_together_grant_no_lock_twice() {
    round("locks-pair", 2);
}

fn round(name: &str, replicas: usize) {
    let namespace = Namespace::new(name);
    namespace.run(&format!(
        "helm install shoal deploy/helm/shoal {SMALL} --set replicaCount={replicas} ${{HELM_FLAGS:-}}"
    ));
    let (service, password) = (namespace.service(6379), namespace.password());

    let mut granted_twice = 0;
    for (event, script) in [
        ("install", "true"),
        ("deletion", "kubectl delete pods --all"),
    ] {
        let started = Instant::now();
        let grants = contend_during(service, &password, event, || {
            namespace.run(script);
            namespace.wait_for(replicas);
        });

        let count = |predicate: fn(usize) -> bool| {
            grants.iter().filter(|grants| predicate(**grants)).count()
        };
        let (once, twice) = (count(|grants| grants == 1), count(|grants| grants > 1));
        println!(
            "{name}, {event}: {:.0?}, {once} locks granted once, {twice} more than once",
            started.elapsed()
        );
        granted_twice += twice;
    }

    assert_eq!(
        granted_twice, 0,
        "{name}: locks were granted more than once"
    );
}

/// Runs `event` while several clients compete for one lock after another. The clients continue
/// briefly after `event` returns. Returns the number of times each lock was granted.
fn contend_during(
    service: SocketAddr,
    password: &str,
    prefix: &str,
    event: impl FnOnce() + Send,
) -> Vec<usize> {
    let mut grants = Vec::new();
    let mut next_lock = || {
        thread::sleep(PAUSE);
        let count = contend(service, password, &format!("{prefix}-{}", grants.len()));
        grants.push(count);
        count
    };

    thread::scope(|scope| {
        let event = scope.spawn(event);
        while !event.is_finished() {
            next_lock();
        }
    });

    let granted = (0..20 * GRANTS_AFTER)
        .filter(|_| next_lock() > 0)
        .take(GRANTS_AFTER)
        .count();
    assert_eq!(
        granted, GRANTS_AFTER,
        "cluster should grant locks after it has formed"
    );
    grants
}

/// Tries to acquire `lock` over several connections and returns the number of attempts that
/// succeeded.
///
/// A restarted cluster has lost its locks and may legitimately grant `lock` again. To avoid
/// counting that grant, all connections are opened before the first attempt, so that a restart
/// breaks them.
fn contend(service: SocketAddr, password: &str, lock: &str) -> usize {
    let mut connections: Vec<_> = (0..CONTENDERS)
        .map_while(|_| Redis::connect(service, password).ok())
        .collect();
    let replies = connections
        .iter_mut()
        .map(|redis| redis.call(&format!("SET {lock} held NX")));
    replies
        .filter(|reply| reply.as_ref().is_ok_and(|reply| reply[0].is_some()))
        .count()
}
