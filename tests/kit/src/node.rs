//! One member of a test's cluster: how it is started, asked, and what it believes.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::{io, thread};

use serde_json::{Value, json};

use crate::http::{self, Answer};
use crate::process::{Log, PATIENCE, Process, Signal, binary, poll};

const SLOTS: u64 = 16384;

/// A node, running or not; one of a test's cluster.
pub struct Node {
    pub id: String,
    pub address: SocketAddr,
    process: Process,
    /// The binary, and the words in front of it, by which a node gets a network or limits of its own.
    command: Vec<String>,
    flags: Vec<String>,
    running: bool,
}

/// What a node says of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    pub ring: String,
    /// Status and slots by node id.
    pub members: BTreeMap<String, (String, u64)>,
}

impl Node {
    /// Starts a node on a port of its choice.
    pub fn start(id: &str, flags: &[&str]) -> Node {
        Node::start_at(id, ([127, 0, 0, 1], 0).into(), flags)
    }

    /// Starts a node and waits until it can be talked to.
    pub fn start_at(id: &str, listen: SocketAddr, flags: &[&str]) -> Node {
        Node::start_by(&[&binary()], id, listen, flags)
    }

    /// The same by a command that is or becomes a node.
    pub fn start_by(command: &[&str], id: &str, listen: SocketAddr, flags: &[&str]) -> Node {
        Node::spawn(command, Stdio::piped(), id, listen, flags).wait_for_port()
    }

    /// Starts a node whose log goes to `log`, at an address that is known: its log cannot be read here.
    pub fn start_logging_to(log: impl Into<Stdio>, id: &str, listen: SocketAddr, flags: &[&str]) -> Node {
        Node::spawn(&[&binary()], log.into(), id, listen, flags).wait_for_port()
    }

    /// Starts a node that may not get far.
    pub fn launch(id: &str, listen: SocketAddr, flags: &[&str]) -> Node {
        Node::spawn(&[&binary()], Stdio::piped(), id, listen, flags)
    }

    fn spawn(command: &[&str], log: Stdio, id: &str, listen: SocketAddr, flags: &[&str]) -> Node {
        let mut process = Command::new(command[0]);
        process.args(&command[1..]).args(["node", "--listen", &listen.to_string(), "--id", id]);
        process.args(["--log-format", "json"]).args(flags).stdout(Stdio::piped()).stderr(log);
        // The system's allocator keeps freed buffers of up to 32 MiB for later ones, unless it is told a bound. With one, tests see
        // what a node holds. A release has an allocator that keeps none.
        process.env("MALLOC_MMAP_THRESHOLD_", "131072");
        // Members look for dead ones at their addresses, where a node of another test may listen by then.
        process.env("SHOAL_CLUSTER", cluster_name());
        let owned = |words: &[&str]| words.iter().map(ToString::to_string).collect();
        Node {
            id: id.into(),
            address: listen,
            process: Process::of(&mut process),
            command: owned(command),
            flags: owned(flags),
            running: true,
        }
    }

    fn wait_for_port(mut self) -> Node {
        let log = self.process.log().clone();
        let started = poll(PATIENCE, || {
            if self.address.port() == 0 {
                self.address = log.address().unwrap_or(self.address);
            }
            self.address.port() != 0 && http::connect(self.address).is_ok() || self.has_ended()
        });
        assert!(started && !self.has_ended(), "{} does not start; its log ends\n{}", self.id, log.tail(20));
        self
    }

    fn has_ended(&mut self) -> bool {
        self.process.exit_status().is_some()
    }

    /// Starts it anew with the address, name and flags it had.
    pub fn restart(&mut self) {
        // A process that still ran would hold the port against the new one.
        self.process.kill();
        let (command, flags) = (strs(&self.command), strs(&self.flags));
        *self = Node::start_by(&command, &self.id, self.address, &flags);
    }

    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Whether it is meant to answer.
    pub fn is_running(&self) -> bool {
        self.running
    }

    pub fn set_running(&mut self, running: bool) {
        self.running = running;
    }

    pub fn log(&self) -> &Log {
        self.process.log()
    }

    /// A request that must be answered, with whatever status.
    #[track_caller]
    pub fn request(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Answer {
        self.ask(method, path, headers, body).unwrap_or_else(|error| {
            panic!("{method} {path} at {}: {error}\n{}", self.id, self.log().tail(20))
        })
    }

    /// A request that may not be answered.
    pub fn ask(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> io::Result<Answer> {
        http::request(self.address, method, path, headers, body)
    }

    #[track_caller]
    pub fn get(&self, path: &str) -> Answer {
        self.request("GET", path, &[], b"")
    }

    #[track_caller]
    pub fn post(&self, path: &str, body: &Value) -> Answer {
        let json = [("content-type", "application/json")];
        self.request("POST", path, &json, body.to_string().as_bytes())
    }

    #[track_caller]
    pub fn put_json(&self, key: &str, body: &Value) -> Answer {
        let json = [("content-type", "application/json")];
        self.request("PUT", &key_path(key), &json, body.to_string().as_bytes())
    }

    /// Stores a string.
    #[track_caller]
    pub fn put(&self, key: &str, value: &str) {
        self.put_json(key, &json!({"value": value})).expect(200);
    }

    #[track_caller]
    pub fn read(&self, key: &str) -> Answer {
        self.get(&key_path(key))
    }

    /// The string that a hit gives, or `None` for a miss; anything else fails the test.
    #[track_caller]
    pub fn value(&self, key: &str) -> Option<String> {
        let answer = self.read(key);
        match answer.status {
            200 => Some(answer.json()["value"].as_str().expect("a value").to_string()),
            404 if answer.json()["found"] == false => None,
            _ => panic!(
                "GET {key} at {}: {} {}\n{}",
                self.id,
                answer.status,
                answer.text(),
                self.log().tail(20)
            ),
        }
    }

    /// Whether it says that it serves.
    pub fn is_healthy(&self) -> bool {
        self.ask("GET", "/api/v1/health", &[], b"").is_ok_and(|answer| answer.status == 200)
    }

    /// A figure from `/metrics`: the sum over its labels.
    #[track_caller]
    pub fn metric(&self, name: &str) -> u64 {
        let text = self.get("/metrics").text();
        let is_it = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']));
        let values: Vec<u64> = text
            .lines()
            .filter(is_it)
            .map(|line| line.rsplit(' ').next().and_then(|value| value.parse().ok()).expect("a number"))
            .collect();
        assert!(!values.is_empty(), "no {name} in {text}");
        values.iter().sum()
    }

    /// What it believes; `None` if it does not answer.
    pub fn view(&self) -> Option<View> {
        let body = self.ask("GET", "/admin/cluster", &[], b"").ok()?.json();
        let member = |node: &Value| {
            let text = |name: &str| node[name].as_str().unwrap_or_default().to_string();
            (text("node_id"), (text("status"), node["slots"].as_u64().unwrap_or(u64::MAX)))
        };
        let members = body["cluster_status"]["nodes"].as_array()?.iter().map(member).collect();
        Some(View { ring: body["ring"].as_str()?.to_string(), members })
    }
}

impl View {
    pub fn statuses(&self) -> Vec<(&str, &str)> {
        self.members.iter().map(|(id, (status, _))| (&**id, &**status)).collect()
    }

    pub fn healthy(&self) -> Vec<&str> {
        let healthy = self.members.iter().filter(|(_, (status, _))| status == "healthy");
        healthy.map(|(id, _)| &**id).collect()
    }

    pub fn has_suspect(&self) -> bool {
        self.members.values().any(|(status, _)| status == "suspect")
    }

    /// Whether the ring is the one of the members that are not dead: it follows the view a moment later.
    pub fn is_settled(&self) -> bool {
        let fits = |(status, slots): &(String, u64)| (status == "unhealthy") == (*slots == 0);
        self.members.values().all(fits) && self.members.values().map(|(_, slots)| slots).sum::<u64>() == SLOTS
    }
}

fn strs(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}

/// The name of the clusters of the test that runs in this thread.
pub fn cluster_name() -> String {
    let mut hasher = DefaultHasher::new();
    thread::current().name().hash(&mut hasher);
    format!("test-{:x}", hasher.finish())
}

pub fn key_path(key: &str) -> String {
    format!("/api/v1/cache/{}", http::encode(key))
}

/// What came of each operation.
///
/// # Errors
/// When the node does not answer, or refuses all of them.
pub fn batch(node: SocketAddr, operations: &[Value]) -> io::Result<Vec<Value>> {
    let body = json!({"operations": operations}).to_string();
    let json = [("content-type", "application/json")];
    let answer = http::request(node, "POST", "/api/v1/batch", &json, body.as_bytes())?;
    match answer.json()["results"].take() {
        Value::Array(results) => Ok(results),
        _ => Err(io::Error::other(answer.text())),
    }
}

/// What a node says at its start that the whole process takes at most.
pub fn promised_mib(log: &str) -> usize {
    let (_, behind) = log.split_once("the whole process ").expect("it says so");
    behind.split_once("MiB").and_then(|(mib, _)| mib.parse().ok()).expect("a number")
}
