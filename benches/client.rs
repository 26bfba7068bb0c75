//! Benchmarks for the Rust client. They measure:
//!
//! - One client shared by many callers.
//! - Reads sent directly to the key's owner, compared with reads forwarded by another node.
//! - Batch reads, compared with Redis.
//! - Failover.
//!
//! The nodes run the release binary built by `make dist`. The benchmark alternates between setups
//! in short rounds, so that background noise affects all setups equally.

use std::error::Error;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use shoal_client::{Access, Client, ClientConfig, NodeClient};
use shoal_kit::cluster::Cluster;
use shoal_kit::node::Node;
use shoal_kit::process::{cpu_seconds, start_redis};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const ROUNDS: usize = 7;
const ROUND: Duration = Duration::from_secs(2);
const CALLERS: usize = 64;
const VALUE: &str = "a value of one hundred bytes, as many are: names, numbers, a session, a small piece of a page, a count..";
const KEYS: usize = 10_000;

/// A benchmark setup and its measurements. Each round is stored as `[elapsed time, keys read,
/// server CPU time, client CPU time]`, with times in seconds.
struct Subject {
    name: &'static str,
    rounds: Vec<[f64; 4]>,
}

impl Subject {
    fn new(name: &'static str) -> Subject {
        Subject {
            name,
            rounds: Vec::new(),
        }
    }

    /// Measures one round. `work` returns the number of keys that it read.
    async fn measure(
        &mut self,
        servers: &[u32],
        work: impl AsyncFnOnce() -> Result<usize>,
    ) -> Result<()> {
        let this = [std::process::id()];
        let (started, before, own) = (Instant::now(), cpu_seconds(servers), cpu_seconds(&this));
        let count = work().await?;
        let took = started.elapsed().as_secs_f64();
        self.rounds.push([
            took,
            count as f64,
            cpu_seconds(servers) - before,
            cpu_seconds(&this) - own,
        ]);
        Ok(())
    }

    fn median(&self, metric: impl Fn(&[f64; 4]) -> f64) -> f64 {
        // Skip the first round, which opens the connections.
        let mut values: Vec<f64> = self.rounds.iter().skip(1).map(metric).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    }
}

fn print(title: &str, subjects: &[Subject]) {
    println!(
        "\n{title}\n{:44}{:>10}{:>12}{:>16}{:>16}",
        "", "keys/s", "µs/key", "CPU: servers", "CPU: client"
    );
    for subject in subjects {
        println!(
            "{:44}{:>10.0}{:>12.2}{:>13.2} µs{:>13.2} µs",
            subject.name,
            subject.median(|[took, count, ..]| count / took),
            subject.median(|[took, count, ..]| took / count * 1e6),
            subject.median(|[_, count, servers, _]| servers / count * 1e6),
            subject.median(|[_, count, _, own]| own / count * 1e6),
        );
    }
}

/// Runs one round with `callers` concurrent callers, each of which issues one read at a time.
/// Returns the total number of reads.
async fn run_callers(
    callers: usize,
    read: impl AsyncFn(usize, usize) -> Result<()>,
) -> Result<usize> {
    let until = Instant::now() + ROUND;
    let tasks = (0..callers).map(async |caller| {
        let mut count = 0;
        while Instant::now() < until {
            read(caller, caller + count * callers).await?;
            count += 1;
        }
        Ok(count)
    });
    join_all(tasks).await.into_iter().sum()
}

fn key(number: usize) -> String {
    format!("key-{}", number % KEYS)
}

async fn preload(client: &Client) -> Result<()> {
    for stored in client
        .batch_set((0..KEYS).map(|number| (key(number), VALUE)), None)
        .await
    {
        stored?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    many_callers().await?;
    many_keys().await?;
    node_failure().await
}

fn addresses(cluster: &Cluster) -> Vec<String> {
    cluster
        .addresses()
        .iter()
        .map(ToString::to_string)
        .collect()
}

fn pids(cluster: &Cluster) -> Vec<u32> {
    cluster.running().map(Node::pid).collect()
}

/// Kills a node, then measures latency and counts failures for the calls that start in the next two
/// seconds.
async fn node_failure() -> Result<()> {
    let (mut latencies, mut failed) = (Vec::new(), 0);
    for _ in 0..ROUNDS {
        let mut nodes = Cluster::start(3);
        let client = Client::new(addresses(&nodes));
        preload(&client).await?;
        // Warm up: open the connections and fetch the ring.
        run_callers(CALLERS, async |_, iteration| read(&client, iteration).await).await?;
        nodes.kill(3);
        let killed = Instant::now();
        let tasks = (0..CALLERS).map(async |caller| {
            let mut calls = Vec::new();
            while killed.elapsed() < ROUND {
                let (started, key) = (Instant::now(), key(caller + calls.len() * CALLERS));
                let succeeded = match calls.len() % 5 {
                    0 => client.put(&key, VALUE).await.is_ok(),
                    _ => client.get(&key).await.is_ok_and(|hit| hit.is_some()),
                };
                calls.push((started.elapsed(), succeeded));
            }
            calls
        });
        for (duration, succeeded) in join_all(tasks).await.into_iter().flatten() {
            latencies.push(duration);
            failed += usize::from(!succeeded);
        }
    }
    latencies.sort_unstable();
    let percentile_ms = |quantile: f64| {
        latencies[((latencies.len() - 1) as f64 * quantile) as usize].as_secs_f64() * 1e3
    };
    println!(
        "\nKill 1 of 3 nodes ({ROUNDS} trials, 64 callers), first 2 s: {} calls, {failed} failed; \
         p50 {:.1} ms, p99 {:.1} ms, p99.9 {:.1} ms, max {:.0} ms",
        latencies.len(),
        percentile_ms(0.5),
        percentile_ms(0.99),
        percentile_ms(0.999),
        percentile_ms(1.0)
    );
    Ok(())
}

async fn many_callers() -> Result<()> {
    let cluster = Cluster::start(3);
    let (nodes, addresses) = (pids(&cluster), addresses(&cluster));
    let shared = Client::new(&addresses);
    preload(&shared).await?;
    let per_caller_clients: Vec<Client> = (0..CALLERS).map(|_| Client::new(&addresses)).collect();
    let single_connection = Client::with_config(ClientConfig {
        addresses: addresses.clone(),
        connections_per_node: 1,
        ..ClientConfig::default()
    });
    let mut subjects = [
        "one client",
        "one client per caller",
        "one client, one connection per node",
    ]
    .map(Subject::new);
    for _ in 0..=ROUNDS {
        let [shared_subject, per_caller_subject, queued] = &mut subjects;
        shared_subject
            .measure(&nodes, async || {
                run_callers(CALLERS, async |_, iteration| read(&shared, iteration).await).await
            })
            .await?;
        per_caller_subject
            .measure(&nodes, async || {
                run_callers(CALLERS, async |caller, iteration| {
                    read(&per_caller_clients[caller], iteration).await
                })
                .await
            })
            .await?;
        queued
            .measure(&nodes, async || {
                run_callers(CALLERS, async |_, iteration| {
                    read(&single_connection, iteration).await
                })
                .await
            })
            .await?;
    }
    print("Three nodes, 64 callers, GET", &subjects);

    let first = NodeClient::new(&addresses[0], &Access::default());
    let mut remote_keys = Vec::new();
    for number in 0..KEYS / 10 {
        if cluster[1]
            .get(&format!("/internal/cache/{}", key(number)))
            .status
            != 200
        {
            remote_keys.push(number);
        }
    }
    let mut subjects = ["sent to the owner", "forwarded by a non-owner"].map(Subject::new);
    for _ in 0..=ROUNDS {
        let [direct, forwarded] = &mut subjects;
        let number = |iteration| remote_keys[iteration % remote_keys.len()];
        direct
            .measure(&nodes, async || {
                run_callers(8, async |_, iteration| {
                    read(&shared, number(iteration)).await
                })
                .await
            })
            .await?;
        let read_forwarded =
            async |_, iteration| expect_found(first.get(&key(number(iteration))).await?.is_some());
        forwarded
            .measure(&nodes, async || run_callers(8, read_forwarded).await)
            .await?;
    }
    print(
        "Three nodes, 8 callers, GET of keys that the first node does not own",
        &subjects,
    );
    Ok(())
}

async fn read(client: &Client, number: usize) -> Result<()> {
    expect_found(client.get(&key(number)).await?.is_some())
}

fn expect_found(is_found: bool) -> Result<()> {
    if is_found {
        Ok(())
    } else {
        Err("a key is missing".into())
    }
}

async fn many_keys() -> Result<()> {
    let cluster = Cluster::start(5);
    let (nodes, client) = (pids(&cluster), Client::new(addresses(&cluster)));
    preload(&client).await?;
    let keys: Vec<String> = (0..KEYS).map(key).collect();
    let redis = start_redis();
    let mut connection = match &redis {
        Some((_, address)) => {
            let client = redis::Client::open(format!("redis://{address}"))?;
            let mut connection = client.get_multiplexed_async_connection().await?;
            let pairs: Vec<(&String, &str)> = keys.iter().map(|key| (key, VALUE)).collect();
            redis::cmd("MSET")
                .arg(pairs)
                .exec_async(&mut connection)
                .await?;
            Some(connection)
        }
        None => None,
    };
    let mut subjects = vec![
        Subject::new("batch_get"),
        Subject::new("single gets, 64 callers"),
    ];
    subjects.extend(redis.is_some().then(|| Subject::new("MGET, one redis")));
    for _ in 0..=ROUNDS {
        subjects[0]
            .measure(&nodes, async || {
                let mut count = 0;
                for _ in 0..10 {
                    for hit in client.batch_get(&keys).await {
                        expect_found(hit?.is_some())?;
                        count += 1;
                    }
                }
                Ok(count)
            })
            .await?;
        subjects[1]
            .measure(&nodes, async || {
                run_callers(CALLERS, async |_, iteration| read(&client, iteration).await).await
            })
            .await?;
        if let (Some((redis, _)), Some(connection)) = (&redis, &mut connection) {
            subjects[2]
                .measure(&[redis.id()], async || {
                    let mut count = 0;
                    for _ in 0..10 {
                        let values: Vec<Vec<u8>> = redis::cmd("MGET")
                            .arg(&keys)
                            .query_async(connection)
                            .await?;
                        expect_found(values.iter().all(|value| value.len() == VALUE.len()))?;
                        count += values.len();
                    }
                    Ok(count)
                })
                .await?;
        }
    }
    print("Five nodes, 10000 keys in one call", &subjects);
    if redis.is_none() {
        println!("redis-server is not installed; skipping MGET");
    }
    Ok(())
}
