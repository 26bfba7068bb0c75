//! Tests for clock skew and clock jumps. TTLs must be unaffected, and the members must detect the
//! skew.

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;
use shoal_kit::http::Response;
use shoal_kit::net::{Net, NetOptions, is_in_private_network};
use shoal_kit::process::{WAIT_TIMEOUT, run};

/// The number of the node that runs with a fake wall clock.
const SKEWED_NODE: usize = 3;
/// The number of keys that each call to `put_with_ttl` writes.
const KEYS: usize = 30;
/// How long to wait for a clock change to take effect. The fake clock reloads its setting only once
/// per second.
const CLOCK_CHANGE_DELAY: Duration = Duration::from_millis(1500);

/// A key that was written with a TTL.
struct ExpiringKey {
    key: String,
    ttl: Duration,
    /// When the write was sent, and when it was acknowledged.
    written: (Instant, Instant),
}

impl ExpiringKey {
    /// Reads the key from a node. Returns a description of the problem if the response is
    /// inconsistent with the TTL.
    fn check(&self, net: &Net, node: usize) -> Option<String> {
        let started = Instant::now();
        let response = net.cluster[node].read(&self.key);
        let ended = Instant::now();
        let (min_elapsed, max_elapsed) = (started - self.written.1, ended - self.written.0);
        let is_hit = response.status == 200;
        let problem = match is_hit {
            false => (max_elapsed < self.ttl).then(|| "unexpected miss".to_string()),
            true if min_elapsed > self.ttl => Some("unexpected hit".to_string()),
            true => self.check_ttl(&response, min_elapsed, max_elapsed),
        };
        problem.map(|problem| {
            format!(
                "{problem} at n{node}, {max_elapsed:?} after {} was written with TTL {:?}",
                self.key, self.ttl
            )
        })
    }

    fn check_ttl(
        &self,
        response: &Response,
        min_elapsed: Duration,
        max_elapsed: Duration,
    ) -> Option<String> {
        let ceil_secs = |remaining: Duration| remaining.as_millis().div_ceil(1000) as u64;
        let expected = ceil_secs(self.ttl.saturating_sub(max_elapsed))
            ..=ceil_secs(self.ttl.saturating_sub(min_elapsed));
        let reported = response.json()["ttl"].as_u64();
        let max_age = response.header("cache-control").map(str::to_owned);
        let is_correct = reported.is_some_and(|reported| expected.contains(&reported))
            && max_age == reported.map(|reported| format!("private, no-cache, max-age={reported}"));
        (!is_correct).then(|| {
            format!("TTL {reported:?} and Cache-Control {max_age:?} (expected TTL {expected:?})")
        })
    }
}

fn put_with_ttl(net: &Net, name: &str, ttl: u64) -> Vec<ExpiringKey> {
    let put = |number: usize| {
        let (key, started) = (format!("{name}-{number}"), Instant::now());
        let response =
            net.cluster[1 + number % 3].put_json(&key, &json!({"value": "v", "ttl": ttl}));
        response.expect(200);
        ExpiringKey {
            key,
            ttl: Duration::from_secs(ttl),
            written: (started, Instant::now()),
        }
    };
    (0..KEYS).map(put).collect()
}

/// Reads every key from every node, and asserts that all responses are consistent with the TTLs.
#[track_caller]
fn assert_ttls(net: &Net, when: &str, keys: &[ExpiringKey]) {
    let reads = keys
        .iter()
        .flat_map(|key| net.numbers().map(move |node| (key, node)));
    let problems: Vec<String> = reads
        .filter_map(|(key, node)| key.check(net, node))
        .collect();
    println!(
        "{when}: {} of {} reads were wrong",
        problems.len(),
        3 * keys.len()
    );
    assert!(problems.is_empty(), "{when}: {problems:#?}");
}

fn offset_ms(net: &Net, observer: usize, member: usize) -> Option<i64> {
    let nodes = net.cluster[observer].get("/admin/nodes").expect(200);
    nodes["nodes"][format!("n{member}")]["clock_offset_ms"].as_i64()
}

#[test]
fn clock_skew_is_reported_and_does_not_affect_ttls() {
    if !is_in_private_network("clocks::clock_skew_is_reported_and_does_not_affect_ttls") {
        return;
    }

    let net = Net::start(
        3,
        NetOptions {
            clock: Some(SKEWED_NODE),
            ..NetOptions::default()
        },
    );

    for ahead in [20, -20] {
        net.set_clock(ahead);
        let is_near = |offset: Option<i64>, expected: i64| {
            offset.is_some_and(|off| (off - expected * 1000).abs() < 500)
        };
        net.cluster
            .wait_until("both nodes report the clock offset", WAIT_TIMEOUT, || {
                is_near(offset_ms(&net, 1, SKEWED_NODE), ahead.into())
                    && is_near(offset_ms(&net, SKEWED_NODE, 1), (-ahead).into())
            });
        assert_eq!(offset_ms(&net, SKEWED_NODE, SKEWED_NODE), Some(0));

        let doctor = run(&["doctor", "--node", &net.address(SKEWED_NODE).to_string()]);
        assert!(
            doctor.stdout.contains("s ahead of n") && doctor.stdout.contains("NTP"),
            "{}",
            doctor.stdout
        );

        // Use a TTL shorter than the clock skew, so that uncorrected skew would fail the test.
        let keys = put_with_ttl(&net, &format!("off-by-{ahead}"), 6);
        assert_ttls(&net, "immediately", &keys);
        sleep(Duration::from_secs(4));
        assert_ttls(&net, "after four seconds", &keys);
        sleep(Duration::from_secs(4));
        assert_ttls(&net, "after all keys expired", &keys);

        net.set_clock(0);
        net.cluster
            .wait_until("the clocks agree again", WAIT_TIMEOUT, || {
                is_near(offset_ms(&net, 1, SKEWED_NODE), 0)
            });
    }

    let log = net.cluster[1].log();
    for direction in [r#""direction":"ahead""#, r#""direction":"behind""#] {
        let is_match = |line: &&str| line.contains(r#""member":"n3""#) && line.contains(direction);
        assert_eq!(
            log.text().lines().filter(is_match).count(),
            1,
            "{}",
            log.text()
        );
    }

    let metrics = net.cluster[1].get("/metrics").text();
    assert!(
        metrics.contains(r#"shoal_clock_offset_seconds{member="n3",node="n1"}"#),
        "{metrics}"
    );
}

#[test]
fn clock_jump_does_not_affect_ttls() {
    if !is_in_private_network("clocks::clock_jump_does_not_affect_ttls") {
        return;
    }

    // Run without a cluster secret. A secret enables timestamp checks on messages, and those checks
    // would fail after the clock jumps.
    let net = Net::start(
        3,
        NetOptions {
            clock: Some(SKEWED_NODE),
            without_secret: true,
            ..NetOptions::default()
        },
    );

    for (name, ahead) in [("forward", 120), ("back", -3600)] {
        net.set_clock(0);
        sleep(CLOCK_CHANGE_DELAY);
        let mut keys = put_with_ttl(&net, &format!("long-{name}"), 60);
        keys.extend(put_with_ttl(&net, &format!("short-{name}"), 6));

        net.set_clock(ahead);
        sleep(CLOCK_CHANGE_DELAY);
        assert_ttls(&net, &format!("after the clock jumped {name}"), &keys);

        sleep(Duration::from_secs(6));
        assert_ttls(
            &net,
            &format!("six seconds after the clock jumped {name}"),
            &keys,
        );
    }
}
