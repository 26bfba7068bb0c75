//! Times scripts across slots on three full nodes: one that all clients run on the same keys, one
//! that computes many keys, and invalidations. `commands --base` has the CPU time of `MULTI` and
//! `MSET`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::full;
use shoal_kit::measurements::Measurements;
use shoal_kit::resp::{Client, Reply};

const CLIENTS: usize = 48;
const ROUND: Duration = Duration::from_secs(4);
const ENTRIES: usize = 100_000;

const TOKEN_BUCKET: &str = "local time = redis.call('time')
    local now = time[1] + time[2] / 1e6
    local tokens = redis.call('get', 'tokens') or 100
    tokens = math.min(100, tokens + 50 * (now - (redis.call('get', 'refilled') or now)))
    redis.call('setex', 'tokens', 60, tokens >= 1 and tokens - 1 or tokens)
    redis.call('setex', 'refilled', 60, now)
    return tokens >= 1 and 1 or 0";
const SEQUENCE: &str = "return redis.call('publish', 'bus', redis.call('incr', 'sequence'))";
const INVALIDATIONS: [(&str, &str); 3] = [
    (
        "by tag",
        "for _, key in ipairs(redis.call('smembers', 'tag')) do redis.call('del', key) end redis.call('del', 'tag')",
    ),
    (
        "with KEYS",
        "for _, key in ipairs(redis.call('keys', 'entry*')) do redis.call('del', key) end",
    ),
    (
        "with SCAN",
        "local cursor = '0' repeat
            local page = redis.call('scan', cursor, 'match', 'entry*')
            for _, key in ipairs(page[2]) do redis.call('del', key) end
            cursor = page[1]
        until cursor == '0'",
    ),
];

pub(super) fn run() -> bool {
    let cluster = Cluster::start(3);
    full::fill_with(&cluster, 10_000);
    let (rate, slowest) = contend(&cluster, "one token bucket in two keys", TOKEN_BUCKET);
    contend(&cluster, "one counter whose values are published", SEQUENCE);
    let mut passed = rate >= 500.0 && slowest <= Duration::from_millis(500);
    passed &= read_computed_keys(&cluster) <= 0.5;
    for (name, script) in INVALIDATIONS {
        passed &= invalidate(&cluster, name, script) <= Duration::from_secs(10);
    }
    passed
}

/// Returns the scripts per second, and the time of the slowest.
fn contend(cluster: &Cluster, name: &str, script: &str) -> (f64, Duration) {
    let restarts = || full::total(cluster, "shoal_transaction_restarts_total");
    let restarts_before = restarts();

    let started = Instant::now();
    let times: Vec<Duration> = thread::scope(|scope| {
        let start = |address| {
            let mut client = Client::connect(address);
            scope.spawn(move || {
                repeat(
                    || started.elapsed() < ROUND,
                    |_| _ = client.eval(script).integer(),
                )
            })
        };
        let clients = Vec::from_iter(
            cluster
                .addresses()
                .into_iter()
                .cycle()
                .take(CLIENTS)
                .map(start),
        );
        clients
            .into_iter()
            .flat_map(|client| client.join().expect("client should not panic"))
            .collect()
    });

    let rate = times.len() as f64 / started.elapsed().as_secs_f64();
    let slowest = times.iter().copied().max().unwrap_or_default();
    let restarts = (restarts() - restarts_before) as f64 / times.len() as f64;
    println!(
        "{CLIENTS} clients on {name}: {rate:.0} a second, at most {slowest:.0?}, {restarts:.3} restarts each"
    );
    (rate, slowest)
}

/// Returns the median time in seconds.
fn read_computed_keys(cluster: &Cluster) -> f64 {
    let mut client = Client::connect(cluster[1].address);
    client.retrying((1..=1000).map(|number| format!("HSET token{number} spam 1 ham 2")));
    let script = "local sum = 0 for i = 1, 1000 do sum = sum + (redis.call('hmget', 'token' .. i, 'spam', 'ham')[2] or 0) end return sum";
    let mut seconds = Measurements::default();
    for _ in 0..21 {
        let started = Instant::now();
        assert_eq!(client.eval(script).integer(), 2000);
        seconds.add(started.elapsed().as_secs_f64());
    }
    println!(
        "a script that reads 1000 computed keys: {:.1} ms",
        seconds.median() * 1e3
    );
    seconds.median()
}

/// Returns the time of the script. Panics if an old or untagged entry remains.
fn invalidate(cluster: &Cluster, name: &str, script: &str) -> Duration {
    let mut client = Client::connect(cluster[1].address);
    let keys = &full::keys("entry", 0..ENTRIES);
    client.set_all(keys, "old");
    client.add_all("SADD tag", keys.iter().cloned());

    let is_done = AtomicBool::new(false);
    let is_running = || !is_done.load(Ordering::Relaxed);
    let (elapsed, [refills, others]) = thread::scope(|scope| {
        let refill = |(first, address)| {
            let mut client = Client::connect(address);
            let fill = move |count: usize| {
                let key = &keys[(first + 7919 * count) % ENTRIES];
                client.pipeline(&[
                    "MULTI",
                    &format!("SET {key} new"),
                    &format!("SADD tag {key}"),
                    "EXEC",
                ])[3]
                    .array();
            };
            scope.spawn(move || repeat(is_running, fill))
        };

        let refills = Vec::from_iter(
            cluster
                .addresses()
                .repeat(2)
                .into_iter()
                .enumerate()
                .map(refill),
        );

        let mut other = Client::connect(cluster[1].address);
        let other = scope.spawn(move || {
            repeat(is_running, |count| {
                _ = other.query(&format!("INCR other{count}")).integer();
            })
        });

        let started = Instant::now();
        let reply = client.eval(script);
        let elapsed = started.elapsed();
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(reply, Reply::Nil);

        let slowest = [refills, vec![other]].map(|clients| {
            clients
                .into_iter()
                .flat_map(|client| client.join().expect("client should not panic"))
                .max()
                .unwrap_or_default()
        });
        (elapsed, slowest)
    });

    for key in client.existing(keys) {
        let replies = client.pipeline(&[format!("GET {key}"), format!("SISMEMBER tag {key}")]);
        assert!(
            replies[0].text() == "new" && replies[1].integer() == 1,
            "{key} remains: {replies:?}"
        );
    }

    println!(
        "deleting {ENTRIES} entries {name}: {elapsed:.2?}; refills wait at most {refills:.0?}, and other keys {others:.0?}"
    );
    elapsed
}

/// Returns the time of each `request`, which gets its number.
fn repeat(goes_on: impl Fn() -> bool, mut request: impl FnMut(usize)) -> Vec<Duration> {
    let timed = |count| {
        let started = Instant::now();
        request(count);
        started.elapsed()
    };
    (0..).take_while(|_| goes_on()).map(timed).collect()
}
