//! What the SDK costs: one client for many callers, owners asked directly, and many keys in one call beside redis.
//!
//! The nodes are release binaries, which `make dist` makes. Rounds of all subjects alternate, so that whatever
//! else the machine does hits all of them.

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
const MANY: usize = 10_000;

/// What a subject has done in each round: seconds, calls, seconds on processors of servers, and of this process.
struct Subject {
    name: &'static str,
    rounds: Vec<[f64; 4]>,
}

impl Subject {
    fn new(name: &'static str) -> Subject {
        Subject { name, rounds: Vec::new() }
    }

    /// Measures one round; `work` returns how many keys it has read.
    async fn measure(&mut self, servers: &[u32], work: impl AsyncFnOnce() -> Result<usize>) -> Result<()> {
        let this = [std::process::id()];
        let (started, before, own) = (Instant::now(), cpu_seconds(servers), cpu_seconds(&this));
        let count = work().await?;
        let took = started.elapsed().as_secs_f64();
        self.rounds.push([took, count as f64, cpu_seconds(servers) - before, cpu_seconds(&this) - own]);
        Ok(())
    }

    fn median(&self, figure: impl Fn(&[f64; 4]) -> f64) -> f64 {
        // The first round opens connections.
        let mut figures: Vec<f64> = self.rounds.iter().skip(1).map(figure).collect();
        figures.sort_by(f64::total_cmp);
        figures[figures.len() / 2]
    }
}

fn print(title: &str, subjects: &[Subject]) {
    println!(
        "\n{title}\n{:44}{:>10}{:>12}{:>16}{:>16}",
        "", "keys/s", "µs a key", "CPU: servers", "CPU: client"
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

/// Has each caller read keys, one after another, until the round is over.
async fn call(callers: usize, read: impl AsyncFn(usize, usize) -> Result<()>) -> Result<usize> {
    let until = Instant::now() + ROUND;
    let calling = (0..callers).map(async |caller| {
        let mut count = 0;
        while Instant::now() < until {
            read(caller, caller + count * callers).await?;
            count += 1;
        }
        Ok(count)
    });
    join_all(calling).await.into_iter().sum()
}

fn key(number: usize) -> String {
    format!("key-{}", number % MANY)
}

async fn fill(client: &Client) -> Result<()> {
    for stored in client.batch_set((0..MANY).map(|number| (key(number), VALUE)), None).await {
        stored?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    many_callers().await?;
    many_keys().await?;
    a_death().await
}

fn addresses(cluster: &Cluster) -> Vec<String> {
    cluster.addresses().iter().map(ToString::to_string).collect()
}

fn pids(cluster: &Cluster) -> Vec<u32> {
    cluster.running().map(Node::pid).collect()
}

/// What callers notice of a node that is killed: how long the calls took that began within two seconds of that.
async fn a_death() -> Result<()> {
    let (mut took, mut failed) = (Vec::new(), 0);
    for _ in 0..ROUNDS {
        let mut nodes = Cluster::start(3);
        let client = Client::new(addresses(&nodes));
        fill(&client).await?;
        // Connections are open and the ring is known.
        call(CALLERS, async |_, turn| read(&client, turn).await).await?;
        nodes.kill(3);
        let killed = Instant::now();
        let calling = (0..CALLERS).map(async |caller| {
            let mut calls = Vec::new();
            while killed.elapsed() < ROUND {
                let (started, key) = (Instant::now(), key(caller + calls.len() * CALLERS));
                let is_done = match calls.len() % 5 {
                    0 => client.put(&key, VALUE).await.is_ok(),
                    _ => client.get(&key).await.is_ok_and(|hit| hit.is_some()),
                };
                calls.push((started.elapsed(), is_done));
            }
            calls
        });
        for (duration, is_done) in join_all(calling).await.into_iter().flatten() {
            took.push(duration);
            failed += usize::from(!is_done);
        }
    }
    took.sort_unstable();
    let at = |part: f64| took[((took.len() - 1) as f64 * part) as usize].as_secs_f64() * 1e3;
    println!(
        "\nOne of three nodes killed, {ROUNDS} times, 64 callers, the first 2 s after it: {} calls, {failed} failed; \
         p50 {:.1} ms, p99 {:.1} ms, p99.9 {:.1} ms, longest {:.0} ms",
        took.len(),
        at(0.5),
        at(0.99),
        at(0.999),
        at(1.0)
    );
    Ok(())
}

async fn many_callers() -> Result<()> {
    let cluster = Cluster::start(3);
    let (nodes, addresses) = (pids(&cluster), addresses(&cluster));
    let shared = Client::new(&addresses);
    fill(&shared).await?;
    let own: Vec<Client> = (0..CALLERS).map(|_| Client::new(&addresses)).collect();
    let narrow = Client::with_config(ClientConfig {
        addresses: addresses.clone(),
        connections_per_node: 1,
        ..ClientConfig::default()
    });
    let mut subjects = ["one client", "one client for each caller", "one client, one connection to a node"]
        .map(Subject::new);
    for _ in 0..=ROUNDS {
        let [one, each, queued] = &mut subjects;
        one.measure(&nodes, async || call(CALLERS, async |_, turn| read(&shared, turn).await).await).await?;
        each.measure(&nodes, async || {
            call(CALLERS, async |caller, turn| read(&own[caller], turn).await).await
        })
        .await?;
        queued
            .measure(&nodes, async || call(CALLERS, async |_, turn| read(&narrow, turn).await).await)
            .await?;
    }
    print("Three nodes, 64 callers, GET", &subjects);

    let first = NodeClient::new(&addresses[0], &Access::default());
    let mut elsewhere = Vec::new();
    for number in 0..MANY / 10 {
        if cluster[1].get(&format!("/internal/cache/{}", key(number))).status != 200 {
            elsewhere.push(number);
        }
    }
    let mut subjects = ["asked of its owner", "asked of a node that has to forward it"].map(Subject::new);
    for _ in 0..=ROUNDS {
        let [direct, forwarded] = &mut subjects;
        let number = |turn| elsewhere[turn % elsewhere.len()];
        direct
            .measure(&nodes, async || call(8, async |_, turn| read(&shared, number(turn)).await).await)
            .await?;
        let ask = async |_, turn| found(first.get(&key(number(turn))).await?.is_some());
        forwarded.measure(&nodes, async || call(8, ask).await).await?;
    }
    print("Three nodes, 8 callers, GET of keys that the first node does not have", &subjects);
    Ok(())
}

async fn read(client: &Client, number: usize) -> Result<()> {
    found(client.get(&key(number)).await?.is_some())
}

fn found(is_found: bool) -> Result<()> {
    if is_found { Ok(()) } else { Err("a key is missing".into()) }
}

async fn many_keys() -> Result<()> {
    let cluster = Cluster::start(5);
    let (nodes, client) = (pids(&cluster), Client::new(addresses(&cluster)));
    fill(&client).await?;
    let keys: Vec<String> = (0..MANY).map(key).collect();
    let redis = start_redis();
    let mut connection = match &redis {
        Some((_, address)) => {
            let client = redis::Client::open(format!("redis://{address}"))?;
            let mut connection = client.get_multiplexed_async_connection().await?;
            let pairs: Vec<(&String, &str)> = keys.iter().map(|key| (key, VALUE)).collect();
            redis::cmd("MSET").arg(pairs).exec_async(&mut connection).await?;
            Some(connection)
        }
        None => None,
    };
    let mut subjects = vec![Subject::new("batch_get"), Subject::new("single gets, 64 callers")];
    subjects.extend(redis.is_some().then(|| Subject::new("MGET, one redis")));
    for _ in 0..=ROUNDS {
        subjects[0]
            .measure(&nodes, async || {
                let mut count = 0;
                for _ in 0..10 {
                    for hit in client.batch_get(&keys).await {
                        found(hit?.is_some())?;
                        count += 1;
                    }
                }
                Ok(count)
            })
            .await?;
        subjects[1]
            .measure(&nodes, async || call(CALLERS, async |_, turn| read(&client, turn).await).await)
            .await?;
        if let (Some((redis, _)), Some(connection)) = (&redis, &mut connection) {
            subjects[2]
                .measure(&[redis.id()], async || {
                    let mut count = 0;
                    for _ in 0..10 {
                        let values: Vec<Vec<u8>> =
                            redis::cmd("MGET").arg(&keys).query_async(connection).await?;
                        found(values.iter().all(|value| value.len() == VALUE.len()))?;
                        count += values.len();
                    }
                    Ok(count)
                })
                .await?;
        }
    }
    print("Five nodes, 10000 keys in one call", &subjects);
    if redis.is_none() {
        println!("redis-server is not installed: no row for MGET");
    }
    Ok(())
}
