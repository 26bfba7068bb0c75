//! Redis clients that know the exact reply to each of their commands, and never retry.
//!
//! Each [`Job`] has its own thread and its own keys, which it visits in turn. A reply depends only
//! on the number of earlier visits, so a write that is lost or applied twice shows at the next
//! visit. The visits also keep the keys from being evicted.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::full::SetOnDrop;
use crate::measurements::Measurements;
use crate::process::{WAIT_TIMEOUT, poll};
use crate::resp::Reply::{Array, Integer, Nil};
use crate::resp::{Client, PIPELINE_DEPTH, Reply};

/// A set of jobs, which continue with the same keys in each call of [`Workload::during`].
pub struct Workload {
    workers: Vec<Worker>,
}

impl Workload {
    /// All keys start with `prefix`, which can be a hash tag.
    pub fn new(prefix: &str, jobs: &[Job]) -> Workload {
        let worker = |(index, job): (usize, &Job)| Worker {
            job: *job,
            prefix: format!("{prefix}job{index}"),
            visits: 0,
            latency_ms: Measurements::default(),
            failures: BTreeMap::new(),
        };
        Workload {
            workers: jobs.iter().enumerate().map(worker).collect(),
        }
    }

    /// Runs the jobs against `nodes` while `event` runs. Every key is also visited before and after
    /// it.
    pub fn during<T>(&mut self, nodes: &[SocketAddr], event: impl FnOnce() -> T) -> T {
        let starting = AtomicUsize::new(self.workers.len());
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stop = SetOnDrop(&is_done);
            for worker in &mut self.workers {
                scope.spawn(|| {
                    let mut clients = Vec::from_iter(nodes.iter().copied().map(Client::connect));
                    worker.visit_all(&mut clients);
                    starting.fetch_sub(1, Ordering::Relaxed);
                    worker.visit_until(&mut clients, &is_done);
                    worker.visit_all(&mut clients);
                });
            }
            assert!(
                poll(WAIT_TIMEOUT, || starting.load(Ordering::Relaxed) == 0),
                "the jobs did not start"
            );
            event()
        })
    }

    /// Prints each job's latency since the last report. Returns the first failures of each job.
    #[must_use]
    pub fn report(&mut self, title: &str) -> Vec<String> {
        println!("  {title:28}   visits   p99 ms   max ms  failed keys");
        let mut examples = Vec::new();
        for Worker {
            job,
            latency_ms,
            failures,
            ..
        } in &mut self.workers
        {
            let latency_ms = std::mem::take(latency_ms);
            println!(
                "    {:26}{:9}{:9.1}{:9.0}{:13}",
                job.name,
                latency_ms.len(),
                latency_ms.quantile(0.99),
                latency_ms.max(),
                failures.len()
            );
            examples.extend(failures.values().take(3).cloned());
        }
        examples
    }

    /// Prints a report, and asserts that every reply so far was the expected one.
    #[track_caller]
    pub fn assert_exact(&mut self, title: &str) {
        let failures = self.report(title);
        assert!(failures.is_empty(), "{title}: {failures:#?}");
    }
}

/// One kind of request.
#[derive(Clone, Copy)]
pub struct Job {
    name: &'static str,
    keys: usize,
    /// The interval between visits. Latency counts from the scheduled time, so a stall delays many
    /// visits.
    interval: Option<Duration>,
    visit: Visit,
}

/// Returns the pipeline for a key that has been visited this many times.
type Visit = fn(&str, i64) -> Vec<Step>;

/// A command and its reply. `None` accepts any reply but an error.
type Step = (String, Option<Reply>);

impl Job {
    const fn new(name: &'static str, visit: Visit) -> Job {
        Job {
            name,
            keys: 100,
            interval: Some(Duration::from_millis(10)),
            visit,
        }
    }

    /// A job with a single key.
    const fn every(interval_ms: u64, name: &'static str, visit: Visit) -> Job {
        Job {
            name,
            keys: 1,
            interval: Some(Duration::from_millis(interval_ms)),
            visit,
        }
    }

    /// Makes the job have a request in flight at all times.
    pub const fn unpaced(self) -> Job {
        Job {
            interval: None,
            ..self
        }
    }
}

/// A job for each path that a request can take through a node, and [`CHURN`].
pub const ALL_JOBS: &[Job] = &[
    GET,
    SET,
    INCR,
    LOCK,
    SCRIPT,
    TRANSACTION,
    COLLECTIONS,
    CROSS_SLOT,
    KEYSPACE,
    PUBLISH,
    FLUSH,
    CHURN,
];

pub const GET: Job = Job::new("GET", |key, visits| match visits {
    0 => vec![step(format!("SET {key} kept EX 3600"), text("OK"))],
    _ => vec![step(format!("GET {key}"), text("kept"))],
});

pub const SET: Job = Job::new("GET, SET", |key, visits| {
    vec![
        step(format!("GET {key}"), previous(visits)),
        step(format!("SET {key} {visits} EX 3600"), text("OK")),
    ]
});

pub const INCR: Job = Job::new("INCR", |key, visits| {
    vec![step(format!("INCR {key}"), Integer(visits + 1))]
});

/// Takes a lock, fails to take it again, and releases it.
pub const LOCK: Job = Job::new("SET NX, DEL", |key, visits| {
    let take = format!("SET {key} held NX EX 3600");
    match visits % 3 {
        0 => vec![step(take, text("OK"))],
        1 => vec![step(take, Nil)],
        _ => vec![step(format!("DEL {key}"), Integer(1))],
    }
});

pub const SCRIPT: Job = Job::new("EVAL", |key, visits| {
    vec![step(
        format!("EVAL return(redis.call('incr',KEYS[1])) 1 {key}"),
        Integer(visits + 1),
    )]
});

const TRANSACTION: Job = Job::new("MULTI INCR EXPIRE EXEC", |key, visits| {
    vec![
        step("MULTI", text("OK")),
        step(format!("INCR {key}"), text("QUEUED")),
        step(format!("EXPIRE {key} 3600"), text("QUEUED")),
        step("EXEC", Array(vec![Integer(visits + 1), Integer(1)])),
    ]
});

const COLLECTIONS: Job = Job::new("HINCRBY, SADD, ZADD, RPUSH", |key, visits| {
    vec![
        step(format!("HINCRBY {key}:hash field 1"), Integer(visits + 1)),
        step(
            format!("SADD {key}:set {visits} {}", (visits - 1).max(0)),
            Integer(1),
        ),
        step(format!("ZADD {key}:zset INCR 1 member"), text(visits + 1)),
        step(format!("RPUSH {key}:list item"), Integer(visits + 1)),
    ]
});

const CROSS_SLOT: Job = Job::new("MGET, MSET, RENAME", |key, visits| {
    vec![
        step(
            format!("MGET {key}:a {key}:b {key}:c"),
            Array(vec![previous(visits), Nil, previous(visits)]),
        ),
        step(
            format!("MSET {key}:a {visits} {key}:b {visits}"),
            text("OK"),
        ),
        step(format!("RENAME {key}:b {key}:c"), text("OK")),
    ]
});

const KEYSPACE: Job = Job::every(200, "DBSIZE, SCAN", |_, _| {
    vec![("DBSIZE".into(), None), ("SCAN 0".into(), None)]
});

const PUBLISH: Job = Job::every(10, "PUBLISH", |key, _| {
    vec![step(format!("PUBLISH {key} news"), Integer(0))]
});

const FLUSH: Job = Job::every(5000, "FLUSHDB", |key, _| {
    vec![
        step("SELECT 1", text("OK")),
        step(format!("SET {key} old"), text("OK")),
        step("FLUSHDB", text("OK")),
        step(format!("GET {key}"), Nil),
    ]
});

/// Writes 1000 new keys per second. Half of them expire after a second, and the others keep a full
/// cache evicting.
pub const CHURN: Job = Job::every(20, "SET of 20 new keys", |key, visits| {
    let value = "v".repeat(100);
    let set = |number: usize| {
        format!(
            "SET {key}:{visits}:{number} {value} EX {}",
            [1, 3600][number % 2]
        )
    };
    (0..20)
        .map(|number| step(set(number), text("OK")))
        .collect()
});

/// Deletes absent keys as fast as the cluster can.
pub const DELETE_FLOOD: Job = Job::every(0, "DEL of 200 absent keys", |key, visits| {
    (0..PIPELINE_DEPTH)
        .map(|number| step(format!("DEL {key}:{visits}:{number}"), Integer(0)))
        .collect()
})
.unpaced();

fn step(command: impl Into<String>, reply: Reply) -> Step {
    (command.into(), Some(reply))
}

fn text(value: impl std::fmt::Display) -> Reply {
    Reply::Text(value.to_string())
}

/// The value of a key that each visit sets to the number of earlier visits.
fn previous(visits: i64) -> Reply {
    if visits == 0 { Nil } else { text(visits - 1) }
}

struct Worker {
    job: Job,
    prefix: String,
    /// The visits to all keys so far.
    visits: usize,
    latency_ms: Measurements,
    /// The first failure of each key. Later ones may only be its consequence.
    failures: BTreeMap<usize, String>,
}

impl Worker {
    fn visit_all(&mut self, clients: &mut [Client]) {
        for _ in 0..self.job.keys {
            self.visit(clients);
        }
    }

    fn visit_until(&mut self, clients: &mut [Client], is_done: &AtomicBool) {
        /// Bounds how long a job with a long interval takes to stop.
        const SLEEP_MAX: Duration = Duration::from_millis(20);
        let mut due = Instant::now() + self.job.interval.unwrap_or_default() / 4;
        while !is_done.load(Ordering::Relaxed) {
            if let Some(early) = due.checked_duration_since(Instant::now()) {
                thread::sleep(early.min(SLEEP_MAX));
                continue;
            }
            self.visit(clients);
            self.latency_ms.add(due.elapsed().as_secs_f64() * 1e3);
            due = self
                .job
                .interval
                .map_or_else(Instant::now, |interval| due + interval);
        }
    }

    /// Visits the next key, through another node than in its previous visit.
    fn visit(&mut self, clients: &mut [Client]) {
        let key = self.visits % self.job.keys;
        let earlier = self.visits / self.job.keys;
        self.visits += 1;
        let steps = (self.job.visit)(&format!("{}:{key}", self.prefix), earlier as i64);
        let client = &mut clients[(key + earlier) % clients.len()];
        let replies = client.pipeline(&Vec::from_iter(steps.iter().map(|(command, _)| command)));
        for ((command, expected), reply) in steps.into_iter().zip(replies) {
            let failure = match (reply, expected) {
                (Reply::Error(error), _) => error,
                (reply, Some(expected)) if reply != expected => {
                    format!("{reply:?} instead of {expected:?}")
                }
                _ => continue,
            };
            self.failures
                .entry(key)
                .or_insert_with(|| format!("{command:.70}: {failure}"));
        }
    }
}
