//! Pods that start together form one cluster, although DNS gives them stale answers for 30 s.
//!
//! After an install, the cached answer is NXDOMAIN. After all pods were deleted, it lists their old addresses. `ROUNDS` sets the
//! number of releases that go through both, and `HELM_FLAGS` adds flags to their installs. With
//! `HELM_FLAGS="--set settings.quorum=0,settings.join-timeout=5s"`, these tests must fail.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::clients::Redis;
use crate::namespace::{Namespace, SMALL};

/// Releases that run at the same time.
const CONCURRENT: usize = 5;
/// Connections that ask for each lock. The Service spreads them over the ready pods.
const CONTENDERS: usize = 6;
const PAUSE: Duration = Duration::from_millis(200);
/// Locks that must be granted once the cluster is complete, so that a test cannot pass without any.
const GRANTS_AFTER: usize = 5;

#[test]
fn three_pods_that_start_together_grant_no_lock_twice() {
    let rounds: usize =
        std::env::var("ROUNDS").map_or(1, |rounds| rounds.parse().expect("ROUNDS is a number"));
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..CONCURRENT {
            scope.spawn(|| {
                let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                numbers
                    .take_while(|number| *number < rounds)
                    .for_each(|number| round(&format!("locks-{number}"), 3));
            });
        }
    });
}

/// Two replicas have no quorum, and rely on the join timeout.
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
    for (event, script) in [("install", "true"), ("deletion", "kubectl delete pods --all")] {
        let started = Instant::now();
        let grants = contend_during(service, &password, event, || {
            namespace.run(script);
            namespace.wait_for(replicas);
        });
        let count = |wanted: fn(usize) -> bool| grants.iter().filter(|grants| wanted(**grants)).count();
        let (once, twice) = (count(|grants| grants == 1), count(|grants| grants > 1));
        println!(
            "{name}, {event}: {:.0?}, {once} locks granted once, {twice} more than once",
            started.elapsed()
        );
        granted_twice += twice;
    }
    assert_eq!(granted_twice, 0, "{name}: locks were granted more than once");
}

/// Asks for one new lock after another until `event` has returned. Returns how often each lock was granted.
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
    let granted = (0..20 * GRANTS_AFTER).filter(|_| next_lock() > 0).take(GRANTS_AFTER).count();
    assert_eq!(granted, GRANTS_AFTER, "the complete cluster grants no locks");
    grants
}

/// All connections are open before the first one asks. So all grants come from processes that ran at the same time, and none comes
/// from a new cluster that has rightly lost the lock with the old one.
fn contend(service: SocketAddr, password: &str, lock: &str) -> usize {
    let mut connections: Vec<_> =
        (0..CONTENDERS).map_while(|_| Redis::connect(service, password).ok()).collect();
    let replies = connections.iter_mut().map(|redis| redis.call(&format!("SET {lock} held NX")));
    replies.filter(|reply| reply.as_ref().is_ok_and(|reply| reply[0].is_some())).count()
}
