//! Helpers to start a test node, send requests to it, and read its view of the cluster.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::{io, thread};

use serde_json::{Value, json};

use crate::http::{self, Response};
use crate::ports::unused_address;
use crate::process::{Log, Process, Signal, WAIT_TIMEOUT, binary, poll};

const SLOTS: u64 = 16384;

/// A node in a test cluster. Its process may have exited.
pub struct Node {
    pub id: String,
    pub address: SocketAddr,
    process: Process,
    /// The command that starts the node: an optional wrapper, followed by the binary. A wrapper can
    /// set up a network namespace or resource limits.
    command: Vec<String>,
    flags: Vec<String>,
    running: bool,
}

/// A node's view of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    pub ring: String,
    /// Each member's status and slot count, by node ID.
    pub members: BTreeMap<String, (String, u64)>,
}

impl Node {
    /// Starts a node on an unused port.
    pub fn start(id: &str, flags: &[&str]) -> Node {
        Node::start_at(id, unused_address(), flags)
    }

    /// Starts a node and waits until it accepts connections.
    pub fn start_at(id: &str, listen: SocketAddr, flags: &[&str]) -> Node {
        Node::start_with_command(&[&binary()], id, listen, flags)
    }

    /// Like `start_at`, but runs `command`, which is either the binary or a wrapper that execs it.
    pub fn start_with_command(
        command: &[&str],
        id: &str,
        listen: SocketAddr,
        flags: &[&str],
    ) -> Node {
        Node::spawn(command, Stdio::piped(), id, listen, flags).wait_for_port()
    }

    /// Starts a node that writes its log to `log`. `listen` must have a nonzero port, because the
    /// harness cannot read `log` to discover an ephemeral port.
    pub fn start_logging_to(
        log: impl Into<Stdio>,
        id: &str,
        listen: SocketAddr,
        flags: &[&str],
    ) -> Node {
        Node::spawn(&[&binary()], log.into(), id, listen, flags).wait_for_port()
    }

    /// Starts a node without waiting for it, for tests in which startup may fail.
    pub fn launch(id: &str, listen: SocketAddr, flags: &[&str]) -> Node {
        Node::spawn(&[&binary()], Stdio::piped(), id, listen, flags)
    }

    fn spawn(command: &[&str], log: Stdio, id: &str, listen: SocketAddr, flags: &[&str]) -> Node {
        let mut process = Command::new(command[0]);
        process
            .args(&command[1..])
            .args(["node", "--listen", &listen.to_string(), "--id", id]);
        process
            .args(["--log-format", "json"])
            .args(flags)
            .stdout(Stdio::piped())
            .stderr(log);

        // Set a constant mmap threshold. By default, the system allocator retains freed buffers of
        // up to 32 MiB, which distorts memory measurements. Release builds use a different
        // allocator that does not have this problem.
        process.env("MALLOC_MMAP_THRESHOLD_", "131072");
        // Give each test its own cluster name, so that clusters from concurrent tests cannot merge.
        // Members keep probing a dead node's address, and another test may reuse that address.
        process.env("SHOAL_CLUSTER", cluster_name());

        let owned = |args: &[&str]| args.iter().map(ToString::to_string).collect();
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
        let started = poll(WAIT_TIMEOUT, || {
            if self.address.port() == 0 {
                self.address = log.address().unwrap_or(self.address);
            }
            self.address.port() != 0 && http::connect(self.address).is_ok() || self.has_exited()
        });
        assert!(
            started && !self.has_exited(),
            "{} failed to start; last log lines:\n{}",
            self.id,
            log.tail(20)
        );
        self
    }

    fn has_exited(&mut self) -> bool {
        self.process.exit_status().is_some()
    }

    /// Restarts the node with the same address, ID and flags.
    pub fn restart(&mut self) {
        // Kill the old process first so that it releases the port.
        self.process.kill();
        let (command, flags) = (strs(&self.command), strs(&self.flags));
        *self = Node::start_with_command(&command, &self.id, self.address, &flags);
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

    /// Returns whether the node is expected to respond to requests.
    pub fn is_running(&self) -> bool {
        self.running
    }

    pub fn set_running(&mut self, running: bool) {
        self.running = running;
    }

    pub fn log(&self) -> &Log {
        self.process.log()
    }

    /// Sends a request and returns the response, whatever its status. Panics if there is no
    /// response.
    #[track_caller]
    pub fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Response {
        self.try_request(method, path, headers, body)
            .unwrap_or_else(|error| {
                panic!(
                    "{method} {path} at {}: {error}\n{}",
                    self.id,
                    self.log().tail(20)
                )
            })
    }

    /// Like `request`, but returns an error instead of panicking if there is no response.
    pub fn try_request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> io::Result<Response> {
        http::request(self.address, method, path, headers, body)
    }

    #[track_caller]
    pub fn get(&self, path: &str) -> Response {
        self.request("GET", path, &[], b"")
    }

    #[track_caller]
    pub fn post(&self, path: &str, body: &Value) -> Response {
        let json = [("content-type", "application/json")];
        self.request("POST", path, &json, body.to_string().as_bytes())
    }

    #[track_caller]
    pub fn put_json(&self, key: &str, body: &Value) -> Response {
        let json = [("content-type", "application/json")];
        self.request("PUT", &key_path(key), &json, body.to_string().as_bytes())
    }

    /// Stores a string.
    #[track_caller]
    pub fn put(&self, key: &str, value: &str) {
        self.put_json(key, &json!({"value": value})).expect(200);
    }

    /// Reads a key as JSON, however it was stored.
    #[track_caller]
    pub fn read(&self, key: &str) -> Response {
        self.request(
            "GET",
            &key_path(key),
            &[("accept", "application/json")],
            b"",
        )
    }

    /// Returns the key's string value, or `None` on a miss. Panics on any other response.
    #[track_caller]
    pub fn value(&self, key: &str) -> Option<String> {
        let response = self.read(key);
        match response.status {
            200 => Some(
                response.json()["value"]
                    .as_str()
                    .expect("value should be a string")
                    .to_string(),
            ),
            404 if response.json()["found"] == false => None,
            _ => panic!(
                "GET {key} at {}: {} {}\n{}",
                self.id,
                response.status,
                response.text(),
                self.log().tail(20)
            ),
        }
    }

    /// Returns whether the node's health check succeeds.
    pub fn is_healthy(&self) -> bool {
        self.try_request("GET", "/api/v1/health", &[], b"")
            .is_ok_and(|response| response.status == 200)
    }

    /// Returns whether all slots of the node are at their owners.
    pub fn is_ready(&self) -> bool {
        self.try_request("GET", "/readyz", &[], b"")
            .is_ok_and(|response| response.status == 200)
    }

    /// Returns a metric from `/metrics`, summed over its labels.
    #[track_caller]
    pub fn metric(&self, name: &str) -> u64 {
        self.metric_with(&[], name)
    }

    /// Like `metric`, but with request headers, such as an API key.
    #[track_caller]
    pub fn metric_with(&self, headers: &[(&str, &str)], name: &str) -> u64 {
        let text = self.request("GET", "/metrics", headers, b"").text();
        let is_match = |line: &&str| {
            line.strip_prefix(name)
                .is_some_and(|rest| rest.starts_with(['{', ' ']))
        };
        let values: Vec<u64> = text
            .lines()
            .filter(is_match)
            .map(|line| {
                line.rsplit(' ')
                    .next()
                    .and_then(|value| value.parse().ok())
                    .expect("metric value should be an integer")
            })
            .collect();
        assert!(!values.is_empty(), "metric {name} not found in {text}");
        values.iter().sum()
    }

    /// Returns the node's view of the cluster, or `None` if it does not respond.
    pub fn view(&self) -> Option<View> {
        let body = self
            .try_request("GET", "/admin/cluster", &[], b"")
            .ok()?
            .json();
        let member = |node: &Value| {
            let text = |name: &str| node[name].as_str().unwrap_or_default().to_string();
            (
                text("node_id"),
                (text("status"), node["slots"].as_u64().unwrap_or(u64::MAX)),
            )
        };
        let members = body["cluster_status"]["nodes"]
            .as_array()?
            .iter()
            .map(member)
            .collect();
        Some(View {
            ring: body["ring"].as_str()?.to_string(),
            members,
        })
    }
}

impl Drop for Node {
    /// Prints the end of the node's log if the test fails, because a rare failure may not recur.
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("log of {}:\n{}", self.id, self.log().tail(200));
        }
    }
}

impl View {
    pub fn statuses(&self) -> Vec<(&str, &str)> {
        self.members
            .iter()
            .map(|(id, (status, _))| (&**id, &**status))
            .collect()
    }

    pub fn healthy(&self) -> Vec<&str> {
        let healthy = self
            .members
            .iter()
            .filter(|(_, (status, _))| status == "healthy");
        healthy.map(|(id, _)| &**id).collect()
    }

    pub fn has_suspect(&self) -> bool {
        self.members.values().any(|(status, _)| status == "suspect")
    }

    /// Returns `true` if the ring contains exactly the live members. After a membership change, the
    /// ring can lag behind briefly.
    pub fn is_settled(&self) -> bool {
        let fits = |(status, slots): &(String, u64)| (status == "unhealthy") == (*slots == 0);
        self.members.values().all(fits)
            && self.members.values().map(|(_, slots)| slots).sum::<u64>() == SLOTS
    }
}

fn strs(args: &[String]) -> Vec<&str> {
    args.iter().map(String::as_str).collect()
}

/// Returns a cluster name that is unique to the test running on this thread.
pub fn cluster_name() -> String {
    let mut hasher = DefaultHasher::new();
    thread::current().name().hash(&mut hasher);
    format!("test-{:x}", hasher.finish())
}

pub fn key_path(key: &str) -> String {
    format!("/api/v1/cache/{}", http::encode(key))
}

/// Sends a batch request and returns the result of each operation.
///
/// # Errors
/// Fails if the node does not respond or rejects the whole batch.
pub fn batch(node: SocketAddr, operations: &[Value]) -> io::Result<Vec<Value>> {
    let body = json!({"operations": operations}).to_string();
    let json = [("content-type", "application/json")];
    let response = http::request(node, "POST", "/api/v1/batch", &json, body.as_bytes())?;
    match response.json()["results"].take() {
        Value::Array(results) => Ok(results),
        _ => Err(io::Error::other(response.text())),
    }
}

/// Parses a node's startup log and returns the memory limit of the process in MiB, as long as it
/// runs no scripts.
pub fn memory_limit_mib(log: &str) -> usize {
    let mib = |name: &str| {
        log.split_once(name)?
            .1
            .split_once("MiB")?
            .0
            .parse::<usize>()
            .ok()
    };
    let process = mib("whole process ").expect("log should contain the process memory limit");
    process - mib("including scripts ").unwrap_or(0)
}
