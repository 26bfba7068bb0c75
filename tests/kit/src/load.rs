//! An open-loop load generator that detects stale reads.
//!
//! Requests are sent on a fixed schedule, even if earlier ones are still in flight, and latency is
//! measured from the scheduled time. Each key holds a counter and has at most one write in flight.
//! A read is stale if its result is less than the last value acknowledged before the read started.
//!
//! An unacknowledged write may take effect at any time. A read is therefore allowed to return that
//! write's value, and a conditional write to the same key is allowed to fail.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::http::{Connection, Response};
use crate::measurements::Measurements;
use crate::node::{batch, key_path};

/// The client timeout, which is longer than a node's request deadline.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of requests in flight. Further requests wait, and the wait counts toward
/// their latency. `make bench NAME=failure` can reach this limit.
const IN_FLIGHT_MAX: usize = 400;
const VALUE_BYTES: usize = 100;
/// The number of operations per batch request.
const BATCH: usize = 500;

#[derive(Clone, Copy)]
pub enum Kind {
    Get,
    Put,
    /// A PUT with `If-Match`.
    Replace,
}

use Kind::{Get, Put, Replace};

/// A mix of all request kinds.
pub const ALL_KINDS: &[Kind] = &[Get, Get, Put, Get, Replace, Get, Get, Put, Get, Get];

/// The outcome of a request.
#[derive(Debug)]
pub enum Outcome {
    Success,
    Degraded,
    Failed(String),
    /// A read returned stale data, or a conditional write was rejected because the node had stale
    /// data.
    Stale(String),
}

/// The result of one request. `due` is its scheduled time, relative to the start of the load.
pub struct Sample {
    /// The 1-based index of the target node.
    pub node: usize,
    pub due: Duration,
    pub took: Duration,
    pub outcome: Outcome,
}

impl Sample {
    /// Returns the error description if the request failed or returned stale data.
    pub fn fault(&self) -> Option<&str> {
        match &self.outcome {
            Outcome::Failed(reason) | Outcome::Stale(reason) => Some(reason),
            Outcome::Success | Outcome::Degraded => None,
        }
    }
}

/// Returns the latencies of the samples in milliseconds.
pub fn latencies<'a>(samples: impl IntoIterator<Item = &'a Sample>) -> Measurements {
    samples
        .into_iter()
        .map(|sample| sample.took.as_secs_f64() * 1e3)
        .collect()
}

/// The keys under load and their expected state.
pub struct Keys {
    known: Mutex<Vec<Key>>,
    /// The index of the key with the most recently acknowledged write.
    newest: AtomicUsize,
}

#[derive(Default)]
struct Key {
    /// The value of the latest acknowledged write. `etag` holds the version of that write.
    acknowledged: u32,
    etag: String,
    /// The value of the latest write sent, whether or not it was acknowledged.
    sent: u32,
    is_being_written: bool,
    /// Values that were sent but not acknowledged.
    in_doubt: Vec<u32>,
}

impl Key {
    /// Returns `true` if `found` is a valid result for a read. `least` is the newest value that had
    /// been acknowledged when the read started.
    fn is_valid_read(&self, found: Option<u32>, least: u32) -> bool {
        found.is_some_and(|found| found >= least || self.in_doubt.contains(&found))
    }
}

pub fn name(key: usize) -> String {
    format!("counted-{key}")
}

impl Keys {
    /// Creates `count` keys with an initial value.
    pub fn store(count: usize, node: SocketAddr) -> Arc<Keys> {
        let mut known = Vec::new();
        while known.len() < count {
            let names = (known.len()..count).take(BATCH).map(name);
            let puts = names.map(|key| json!({"op": "put", "key": key, "value": value(1)}));
            for stored in
                batch(node, &puts.collect::<Vec<_>>()).expect("initial writes should succeed")
            {
                assert_eq!(stored["status"], 200, "{stored}");
                // An ETag must be quoted, and `to_string` keeps the quotes of the JSON string.
                let etag = stored["etag"].to_string();
                known.push(Key {
                    acknowledged: 1,
                    sent: 1,
                    etag,
                    ..Key::default()
                });
            }
        }

        Arc::new(Keys {
            known: Mutex::new(known),
            newest: AtomicUsize::new(0),
        })
    }

    /// Returns the keys for which `node` returns a stale value or no value.
    pub fn stale_at(&self, node: SocketAddr) -> Vec<usize> {
        let known = self.known.lock();
        let numbers: Vec<usize> = (0..known.len()).collect();
        let is_stale = |(key, result): (&usize, Value)| {
            let found = result["value"]
                .as_str()
                .and_then(|value| value.parse().ok());
            (!known[*key].is_valid_read(found, known[*key].acknowledged)).then_some(*key)
        };
        let read = |keys: &[usize]| -> Vec<usize> {
            let gets: Vec<_> = keys
                .iter()
                .map(|key| json!({"op": "get", "key": name(*key)}))
                .collect();
            let results = batch(node, &gets).unwrap_or_else(|_| vec![Value::Null; keys.len()]);
            keys.iter().zip(results).filter_map(is_stale).collect()
        };
        numbers.chunks(BATCH).flat_map(read).collect()
    }
}

fn value(number: u32) -> String {
    format!("{number:0>VALUE_BYTES$}")
}

/// A load generator running on a dedicated thread.
pub struct Load {
    shared: Arc<Shared>,
    started: Instant,
    thread: JoinHandle<()>,
}

struct Shared {
    keys: Arc<Keys>,
    nodes: Mutex<Vec<SocketAddr>>,
    /// The idle connections to each node. They are reused in FIFO order so that none stays idle
    /// long enough for the node to close it.
    idle: Mutex<HashMap<SocketAddr, VecDeque<Connection>>>,
    in_flight: Semaphore,
    samples: Mutex<Vec<Sample>>,
    stop: AtomicBool,
}

impl Load {
    /// Starts sending `per_second` requests per second, distributed round-robin across `nodes`. The
    /// requests to each node cycle through `kinds`.
    pub fn start(
        keys: &Arc<Keys>,
        nodes: &[SocketAddr],
        per_second: f64,
        kinds: &'static [Kind],
    ) -> Load {
        let shared = Arc::new(Shared {
            keys: keys.clone(),
            nodes: Mutex::new(nodes.to_vec()),
            idle: Mutex::default(),
            in_flight: Semaphore::new(IN_FLIGHT_MAX),
            samples: Mutex::default(),
            stop: AtomicBool::new(false),
        });
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("tokio runtime should start");
        let (started, running) = (Instant::now(), shared.clone());
        let run = move || runtime.block_on(running.run(started, per_second, kinds));
        Load {
            shared,
            started,
            thread: std::thread::spawn(run),
        }
    }

    /// Sets the target nodes for subsequent requests.
    pub fn set_targets(&self, nodes: &[SocketAddr]) {
        *self.shared.nodes.lock() = nodes.to_vec();
        // Discard the idle connections, which may have been closed by a node restart.
        self.shared.idle.lock().clear();
    }

    /// Returns the time since the load started.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Stops the load, waits for in-flight requests to finish or time out, and returns all samples.
    pub fn stop(self) -> Vec<Sample> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("load thread should not panic");
        std::mem::take(&mut self.shared.samples.lock())
    }
}

impl Shared {
    async fn run(self: Arc<Shared>, started: Instant, per_second: f64, kinds: &[Kind]) {
        let mut requests = JoinSet::new();
        for turn in 0.. {
            let due = Duration::from_secs_f64(f64::from(turn) / per_second);
            sleep_until(started + due).await;
            if self.stop.load(Ordering::Relaxed) {
                break;
            }

            let turn = turn as usize;
            let (index, address, kind) = {
                let nodes = self.nodes.lock();
                let index = turn % nodes.len();
                (index, nodes[index], kinds[turn / nodes.len() % kinds.len()])
            };

            let shared = self.clone();
            requests.spawn(async move {
                let _permit = shared.in_flight.acquire().await;
                let outcome = shared.send_request(address, turn, kind).await;
                let took = started.elapsed().saturating_sub(due);
                shared.samples.lock().push(Sample {
                    node: index + 1,
                    due,
                    took,
                    outcome,
                });
            });
            while requests.try_join_next().is_some() {}
        }

        requests.join_all().await;
    }

    async fn send_request(&self, node: SocketAddr, turn: usize, kind: Kind) -> Outcome {
        // Pick a pseudorandom key with a multiplicative hash.
        let first = ((turn as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize;
        let count = self.keys.known.lock().len();

        if let Get = kind {
            // Half of the reads target the most recently written key.
            let newest = self.keys.newest.load(Ordering::Relaxed);
            return self
                .read(
                    node,
                    if first & 1 == 0 {
                        newest
                    } else {
                        first / 2 % count
                    },
                )
                .await;
        }

        let free = {
            let mut keys = self.keys.known.lock();
            let mut candidates = (first..first + count).map(|key| key % count);
            candidates.find(|key| !std::mem::replace(&mut keys[*key].is_being_written, true))
        };
        let Some(key) = free else {
            return Outcome::Failed("every key has a write in flight".into());
        };
        self.write(node, key, kind).await
    }

    async fn read(&self, node: SocketAddr, key: usize) -> Outcome {
        let (name, before) = (name(key), self.keys.known.lock()[key].acknowledged);
        let octets = [("accept", "application/octet-stream")];
        let response = match self.exchange(node, "GET", &name, &octets, "").await {
            Ok(response) => response,
            Err(error) => return Outcome::Failed(format!("GET {name}: {error}")),
        };
        let found = response.text().parse().ok();
        match response.status {
            200 if self.keys.known.lock()[key].is_valid_read(found, before) => Outcome::Success,
            200 => Outcome::Stale(format!(
                "GET {name}: got {found:?} after {before} was acknowledged"
            )),
            404 => Outcome::Stale(format!(
                "GET {name}: not found after {before} was acknowledged"
            )),
            status => Outcome::Failed(format!("GET {name}: {status} {}", body_prefix(&response))),
        }
    }

    /// Writes the next value to a key. The caller must have marked the key as having a write in
    /// flight.
    async fn write(&self, node: SocketAddr, number: usize, kind: Kind) -> Outcome {
        let (new, etag) = {
            let key = &mut self.keys.known.lock()[number];
            key.sent += 1;
            (key.sent, key.etag.clone())
        };
        let (what, condition) = match kind {
            Replace => ("PUT if-match", &[("if-match", &*etag)][..]),
            Get | Put => ("PUT", &[][..]),
        };

        let name = name(number);
        let response = self
            .exchange(node, "PUT", &name, condition, &value(new))
            .await;

        let key = &mut self.keys.known.lock()[number];
        key.is_being_written = false;

        let failure = match response {
            Ok(response) if response.status == 204 => {
                key.acknowledged = new;
                key.etag = response.header("etag").unwrap_or_default().to_string();
                self.keys.newest.store(number, Ordering::Relaxed);
                let degraded = response.header("shoal-degraded").is_some();
                return if degraded {
                    Outcome::Degraded
                } else {
                    Outcome::Success
                };
            }
            Ok(response) if response.status == 412 && !key.in_doubt.is_empty() => {
                return Outcome::Success;
            }
            Ok(response) if response.status == 412 => {
                return Outcome::Stale(format!(
                    "{what} {name}: 412 for {etag}: {}",
                    body_prefix(&response)
                ));
            }
            Ok(response) => format!(
                "{what} {name}: {} {}",
                response.status,
                body_prefix(&response)
            ),
            Err(error) => format!("{what} {name}: {error}"),
        };

        key.in_doubt.push(new);
        Outcome::Failed(failure)
    }

    async fn exchange(
        &self,
        node: SocketAddr,
        method: &str,
        key: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> io::Result<Response> {
        let idle = self.idle.lock().entry(node).or_default().pop_front();
        let round_trip = async {
            let mut connection = match idle {
                Some(connection) => connection,
                None => Connection::open(node).await?,
            };
            let response = connection
                .request(method, &key_path(key), headers, body.as_bytes())
                .await?;
            self.idle
                .lock()
                .entry(node)
                .or_default()
                .push_back(connection);
            Ok(response)
        };
        timeout(REQUEST_TIMEOUT, round_trip)
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

fn body_prefix(response: &Response) -> String {
    response.text().chars().take(160).collect()
}
