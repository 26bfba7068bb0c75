//! The event stream: a snapshot, followed by live events.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::http;
use crate::process::WAIT_TIMEOUT;
use crate::timing::{Timing, with_timing};

/// The kind and data of each event received from one node so far.
#[derive(Clone, Default)]
pub(crate) struct Stream(Arc<Mutex<Vec<(String, Value)>>>);

impl Stream {
    pub(crate) fn open(address: SocketAddr) -> Stream {
        let mut connection = http::connect(address).expect("connect should succeed");
        connection
            .write_all(b"GET /admin/events HTTP/1.1\r\nhost: localhost\r\n\r\n")
            .expect("write should succeed");
        let stream = Stream::default();
        let events = stream.clone();
        std::thread::spawn(move || events.follow(BufReader::new(connection)));
        stream
    }

    /// Collects the server-sent events and skips the HTTP framing between them.
    fn follow(&self, lines: impl BufRead) {
        let (mut kind, mut id) = (String::new(), String::new());
        for line in lines.lines().map_while(Result::ok) {
            match line.split_once(": ") {
                Some(("event", text)) => kind = text.to_string(),
                Some(("id", text)) => id = text.to_string(),
                Some(("data", text)) => {
                    let data: Value =
                        serde_json::from_str(text).expect("event data should be JSON");
                    assert_eq!(data["id"].to_string(), id);
                    self.0.lock().push((kind.clone(), data));
                }
                _ => {}
            }
        }
    }

    fn all(&self) -> Vec<(String, Value)> {
        self.0.lock().clone()
    }

    /// Returns `true` if an event of this kind was received. If `node_id` is given, only events
    /// about that node count.
    pub(crate) fn has(&self, kind: &str, node_id: Option<&str>) -> bool {
        let about = |data: &Value| node_id.is_none_or(|id| data["node_id"] == id);
        self.all()
            .iter()
            .any(|(event_kind, data)| event_kind == kind && about(data))
    }
}

with_timing!(event_stream_sends_a_snapshot_then_membership_and_ring_changes);
fn event_stream_sends_a_snapshot_then_membership_and_ring_changes(timing: Timing) {
    let mut cluster = Cluster::start(3);
    let stream = Stream::open(cluster[1].address);
    cluster.wait_until("the snapshot arrives", WAIT_TIMEOUT, || {
        !stream.all().is_empty()
    });

    let (kind, snapshot) = stream.all().remove(0);
    assert_eq!(kind, "snapshot");
    assert_eq!(snapshot["node_id"], "n1");
    assert_eq!(
        snapshot["ring"],
        cluster[1]
            .view()
            .expect("node should report its cluster view")
            .ring
    );
    assert_eq!(snapshot["members"].as_array().map(Vec::len), Some(3));

    cluster.add(&[]);
    cluster.wait_until("member_up arrives for n4", WAIT_TIMEOUT, || {
        stream.has("member_up", Some("n4"))
    });
    cluster.wait_until("ring_changed arrives", WAIT_TIMEOUT, || {
        stream.has("ring_changed", None)
    });
    cluster.wait_until("all nodes agree on the membership", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });

    cluster.kill(3);
    cluster.wait_until(
        "member_suspect and member_down arrive for n3",
        timing.timeout(Duration::from_secs(5)),
        || stream.has("member_suspect", Some("n3")) && stream.has("member_down", Some("n3")),
    );

    cluster.terminate(2);
    cluster.wait_until("member_left arrives for n2", WAIT_TIMEOUT, || {
        stream.has("member_left", Some("n2"))
    });

    cluster.wait_until(
        "the last ring_changed matches the current ring",
        WAIT_TIMEOUT,
        || {
            let events = stream.all();
            let last = events.iter().rfind(|(kind, _)| kind == "ring_changed");
            last.is_some_and(|(_, data)| {
                data["ring"]
                    == cluster[1]
                        .view()
                        .expect("node should report its cluster view")
                        .ring
            })
        },
    );

    let late = Stream::open(cluster[1].address);
    cluster.wait_until(
        "the second stream receives its snapshot",
        WAIT_TIMEOUT,
        || !late.all().is_empty(),
    );
    let recent = late.all()[0].1["recent"]
        .as_array()
        .expect("recent events should be an array")
        .clone();
    let death = recent
        .iter()
        .find(|event| event["event"] == "member_down")
        .expect("recent events should include member_down");
    assert!(
        death["node_id"] == "n3" && http::is_time(&death["time"]),
        "{death}"
    );

    let events = stream.all();
    let ids: Vec<_> = events
        .iter()
        .map(|(_, data)| data["id"].as_u64().expect("ID should be present"))
        .collect();
    assert!(ids.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{ids:?}");
    assert!(
        events.iter().all(|(_, data)| http::is_time(&data["time"])),
        "{events:?}"
    );
    assert!(
        !stream.has("member_down", Some("n2")),
        "a graceful leave should not emit member_down"
    );

    let mut announced_ring = Value::Null;
    for (kind, data) in &events {
        match kind.as_str() {
            "snapshot" | "ring_changed" => announced_ring = data["ring"].clone(),
            "sync_started" => {
                assert_eq!(
                    data["ring"], announced_ring,
                    "ring_changed should precede sync_started"
                );
            }
            _ => {}
        }
    }
}
