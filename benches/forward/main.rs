//! Measures CPU time per request in several setups (`Subject` in the code):
//!
//! - A request sent directly to the key's owner.
//! - A request forwarded through another node.
//! - Nodes with a cluster secret, and nodes with TLS.
//! - A bare hyper server.
//!
//! Every setup returns the same body and headers under the same load. The setups take turns in
//! short rounds, so that background noise affects them equally. CPU time is the user and system
//! time of all threads in the processes involved.
//!
//! Flags:
//!
//! - `--rounds N` and `--seconds S`: the number and duration of rounds.
//! - `--only TEXT`: run only the setups whose name contains `TEXT`.
//! - `--base BINARY`: also measure another build in the same rounds, for before-and-after
//!   comparisons.
//! - `--value-bytes N` and `--connections N`: change the load. Values of 64 KiB or more are sent as
//!   raw bytes, and the hyper and nginx baselines are skipped.

#[cfg(feature = "jemalloc")]
#[path = "../../src/allocator.rs"]
mod allocator;
mod baselines;
mod load;
mod secure;

use load::{Load, Round};
use shoal_kit::cluster::Cluster;
use shoal_kit::measurements::{Measurements, flag};
use shoal_kit::node::key_path;
use shoal_kit::process::{Process, binary};

const ONE_REPLICA: [&str; 2] = ["--copies", "1"];

/// The value size in bytes.
fn value_bytes() -> usize {
    flag("--value-bytes", 100)
}

fn main() {
    if let Some(response) = baselines::bare_response_from_args() {
        return baselines::serve_bare(response);
    }
    let (rounds, seconds) = (flag("--rounds", 7), flag("--seconds", 3));
    let load = Load::new(seconds);
    let this = Pair::start(&binary(), &[]);
    let mut subjects = this.subjects("");
    if !load.is_raw {
        subjects.insert(0, baselines::bare(&this.response));
    }
    let files = secure::Files::new();
    let with_secret = Pair::start(&binary(), &files.secret_flags());
    subjects.extend(with_secret.subjects("encrypted "));
    let tls = secure::start_tls(&files, &this);
    subjects.extend(tls.subjects("TLS "));
    if !load.is_raw {
        match baselines::nginx_pair(&this.response) {
            Some(nginx) => subjects.push(nginx),
            None => println!("nginx is not on PATH; skipping the nginx baseline"),
        }
    }
    let base = flag("--base", String::new());
    let mut bases = Vec::new();
    if !base.is_empty() {
        for (name, flags) in [
            ("base ", &[][..]),
            ("base encrypted ", &files.secret_flags()),
        ] {
            let pair = Pair::start(&base, flags);
            subjects.extend(pair.subjects(name));
            bases.push(pair);
        }
    }

    let only = flag("--only", String::new());
    subjects.retain(|subject| subject.name.contains(&only));
    for subject in &subjects {
        // Run a warm-up round, so that connection setup and page faults are not measured. The
        // warm-up also exposes a broken setup early.
        load.run(subject);
    }
    for round in 0..rounds {
        eprint!("\rround {} of {rounds}", round + 1);
        for subject in &mut subjects {
            let measured = load.run(subject);
            subject.rounds.push(measured);
        }
    }
    eprintln!();
    println!(
        "{rounds} rounds of {seconds} s, {} connections, {} B values",
        load.connections,
        value_bytes()
    );
    print_subjects(&subjects);
    print_ratios(&subjects);
}

/// A server setup and request type to benchmark.
pub(crate) struct Subject {
    name: String,
    method: &'static str,
    url: String,
    pids: Vec<u32>,
    rounds: Vec<Round>,
    /// Processes that must stay alive while the subject is measured.
    _processes: Vec<Process>,
}

impl Subject {
    pub(crate) fn new(
        name: impl Into<String>,
        method: &'static str,
        url: String,
        pids: Vec<u32>,
    ) -> Subject {
        Subject {
            name: name.into(),
            method,
            url,
            pids,
            rounds: Vec::new(),
            _processes: Vec::new(),
        }
    }

    pub(crate) fn with_processes(mut self, processes: Vec<Process>) -> Subject {
        self._processes = processes;
        self
    }

    fn cpu(&self) -> Measurements {
        self.rounds.iter().map(|round| round.cpu_us).collect()
    }
}

/// A two-node cluster, and a key that is stored only on the first node.
struct Pair {
    cluster: Cluster,
    scheme: &'static str,
    key: String,
    response: CannedResponse,
}

/// A GET response recorded from the node that owns the key. The baseline servers return the same
/// response.
pub(crate) struct CannedResponse {
    pub(crate) etag: String,
    pub(crate) body: String,
}

impl Pair {
    fn start(binary: &str, flags: &[&str]) -> Pair {
        let cluster = Cluster::start_with_binary(binary, 2, &[&ONE_REPLICA, flags].concat());
        let key = cluster.key_owned_by(1);
        cluster[1].put(&key, &"v".repeat(value_bytes()));
        let located = cluster[2].get(&format!("/admin/locate/{key}")).expect(200);
        assert_eq!(
            located["owners"],
            serde_json::json!([{"node_id": "n1", "holds": true}])
        );
        let hit = cluster[1].read(&key);
        let response = CannedResponse {
            etag: hit
                .header("etag")
                .expect("response should have an ETag")
                .into(),
            body: hit.text(),
        };
        Pair {
            cluster,
            scheme: "http",
            key,
            response,
        }
    }

    fn subjects(&self, prefix: &str) -> Vec<Subject> {
        let pids = [1, 2].map(|number| self.cluster[number].pid());
        let subject = |name: &str, method, number: usize, pids: &[u32]| {
            let url = format!(
                "{}://{}{}",
                self.scheme,
                self.cluster[number].address,
                key_path(&self.key)
            );
            Subject::new(format!("{prefix}{name}"), method, url, pids.to_vec())
        };
        vec![
            subject("local GET", "GET", 1, &pids[..1]),
            subject("forwarded GET", "GET", 2, &pids),
            subject("local PUT", "PUT", 1, &pids[..1]),
            subject("forwarded PUT", "PUT", 2, &pids),
        ]
    }
}

fn print_subjects(subjects: &[Subject]) {
    println!(
        "\n{:<28}{:>16}{:>16}{:>12}{:>10}{:>10}",
        "", "CPU µs/request", "min–max", "requests/s", "p50 µs", "p99 µs"
    );
    for subject in subjects {
        let median = |of: fn(&Round) -> f64| {
            subject
                .rounds
                .iter()
                .map(of)
                .collect::<Measurements>()
                .median()
        };
        let cpu = subject.cpu();
        println!(
            "{:<28}{:>16.2}{:>16}{:>12.0}{:>10.0}{:>10.0}",
            subject.name,
            cpu.median(),
            format!("{:.2}–{:.2}", cpu.min(), cpu.max()),
            median(|round| round.per_second),
            median(|round| round.p50_us),
            median(|round| round.p99_us),
        );
    }
}

/// Compares the CPU time of pairs of setups. For each pair, prints the median and range of the
/// per-round ratios.
fn print_ratios(subjects: &[Subject]) {
    println!(
        "\n{:<44}{:>8}{:>16}",
        "CPU ratio per round", "median", "min–max"
    );
    let pairs = [
        ("local GET", "bare hyper GET"),
        ("forwarded GET", "local GET"),
        ("forwarded PUT", "local PUT"),
        ("forwarded GET", "nginx to nginx GET"),
        ("encrypted local GET", "local GET"),
        ("encrypted forwarded GET", "forwarded GET"),
        ("encrypted local PUT", "local PUT"),
        ("encrypted forwarded PUT", "forwarded PUT"),
        ("TLS local GET", "local GET"),
        ("TLS forwarded GET", "forwarded GET"),
        ("TLS local PUT", "local PUT"),
        ("TLS forwarded PUT", "forwarded PUT"),
    ];
    let over_base = subjects.iter().map(|subject| &*subject.name);
    let over_base = over_base.filter_map(|name| Some((name.strip_prefix("base ")?, name)));
    let find = |name: &str| subjects.iter().find(|subject| subject.name == name);
    for (of, over) in pairs.into_iter().chain(over_base) {
        let (Some(of), Some(over)) = (find(of), find(over)) else {
            continue;
        };
        let ratio = of.cpu().divided_by(&over.cpu());
        let range = format!("{:.2}–{:.2}", ratio.min(), ratio.max());
        println!(
            "{:<44}{:>8.3}{:>16}",
            format!("{} ÷ {}", of.name, over.name),
            ratio.median(),
            range
        );
    }
}
