//! The events of the cluster, as a stream for listeners.
//!
//! A slow listener holds up nothing: it loses the oldest events. Invariant: ids grow by one, and listeners get the events in that
//! order.

use std::collections::VecDeque;
use std::net::SocketAddr;

use parking_lot::Mutex;
use serde::{Serialize, Serializer};
use tokio::sync::broadcast;

use super::ring_change::MemberView;
use crate::model::{Fingerprint, NodeId, UnixMs};
use crate::node::Node;
use crate::node::repair::sync::SyncReport;

/// Listeners that fall behind this far lose the oldest events.
const EVENTS_KEPT: usize = 1024;
/// A listener gets as many earlier events, so that one who comes after a death learns of it.
const RECENT: usize = 200;

/// An event, with its number and its time.
#[derive(Clone, Debug, Serialize)]
pub struct Event {
    /// Grows by one with each event of this process. A snapshot has the number of the last event before it.
    pub id: u64,
    /// The name of the event for listeners: `member_up`, `ring_changed` …
    #[serde(skip)]
    pub kind: &'static str,
    /// Unix milliseconds, by this node's clock.
    #[serde(rename = "time", serialize_with = "as_rfc3339")]
    time: UnixMs,
    #[serde(flatten)]
    news: News,
}

/// What an event says.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum News {
    /// The state at the moment when a listener subscribed. Only that listener gets it.
    Snapshot {
        node_id: NodeId,
        ring: Fingerprint,
        members: Vec<MemberView>,
        /// The events before it, the oldest first.
        recent: Vec<PastEvent>,
    },
    /// A change that gossip reports of a member.
    Member {
        node_id: NodeId,
        address: SocketAddr,
        status: &'static str,
        #[serde(skip_serializing_if = "Option::is_none")]
        detail: Option<&'static str>,
    },
    /// A change that the links report of the path to a member.
    Path {
        node_id: NodeId,
        address: SocketAddr,
        protocol: &'static str,
    },
    RingChanged {
        ring: Fingerprint,
        previous: Fingerprint,
        members: usize,
        slots_moved: usize,
    },
    SyncStarted {
        node_id: NodeId,
        ring: Fingerprint,
        slots: usize,
    },
    SyncDone {
        node_id: NodeId,
        #[serde(flatten)]
        report: SyncReport,
    },
}

/// An earlier event, with its name, which other events have beside them.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct PastEvent {
    event: &'static str,
    #[serde(flatten)]
    data: Event,
}

impl Node {
    /// Returns a snapshot event, and a receiver of all events after it.
    #[must_use]
    pub fn events(&self) -> (Event, broadcast::Receiver<Event>) {
        // First of all: an event that comes while the state is read is then in the stream, if not in the snapshot.
        let (id, recent, later) = self.0.lifecycle.events.subscribe();
        let members = self.members().iter().map(|member| self.describe(member)).collect();
        let ring = self.ring().fingerprint();
        let news = News::Snapshot { node_id: self.id().clone(), ring, members, recent };
        (Event { id, kind: "snapshot", time: self.wall(), news }, later)
    }

    /// Sends an event to all listeners.
    pub(crate) fn publish(&self, kind: &'static str, news: News) {
        self.0.lifecycle.events.publish(kind, self.wall(), news);
    }
}

/// The stream of events of one node.
#[derive(Debug)]
pub(crate) struct EventLog {
    /// Locked while an event is sent, so that listeners get the ids in order.
    past: Mutex<Past>,
    sender: broadcast::Sender<Event>,
}

#[derive(Debug, Default)]
struct Past {
    last_id: u64,
    recent: VecDeque<Event>,
}

impl EventLog {
    pub(crate) fn new() -> EventLog {
        EventLog { past: Mutex::default(), sender: broadcast::channel(EVENTS_KEPT).0 }
    }

    /// Returns the id of the last event, the last events, and a receiver of all events after them.
    fn subscribe(&self) -> (u64, Vec<PastEvent>, broadcast::Receiver<Event>) {
        let past = self.past.lock();
        let recent = past.recent.iter().map(|data| PastEvent { event: data.kind, data: data.clone() });
        (past.last_id, recent.collect(), self.sender.subscribe())
    }

    fn publish(&self, kind: &'static str, time: UnixMs, news: News) {
        let mut past = self.past.lock();
        past.last_id += 1;
        let event = Event { id: past.last_id, kind, time, news };
        if past.recent.len() == RECENT {
            past.recent.pop_front();
        }
        past.recent.push_back(event.clone());
        // This fails if there is no listener, which is fine.
        let _ = self.sender.send(event);
    }
}

fn as_rfc3339<S: Serializer>(time: &UnixMs, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&rfc3339(*time))
}

/// Formats Unix milliseconds as the HTTP interface writes times.
#[must_use]
pub fn rfc3339(time: UnixMs) -> String {
    jiff::Timestamp::from_millisecond(time.0 as i64).unwrap_or(jiff::Timestamp::MAX).to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn started() -> News {
        let node_id = NodeId::parse("n1").unwrap();
        News::SyncStarted { node_id, ring: "00000000000000ff".parse().unwrap(), slots: 7 }
    }

    #[test]
    fn an_event_is_one_flat_object_with_its_time() {
        let event = Event { id: 0, kind: "sync_started", time: UnixMs(1_764_000_000_000), news: started() };
        let time = "2025-11-24T16:00:00Z";
        let expected =
            json!({"id": 0, "time": time, "node_id": "n1", "ring": "00000000000000ff", "slots": 7});
        assert_eq!(json!(event), expected);
    }

    #[test]
    fn ids_grow_by_one_from_the_snapshot_on_while_several_threads_publish() {
        let log = EventLog::new();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..200).for_each(|_| log.publish("sync_started", UnixMs(0), started())));
            }
            for _ in 0..20 {
                let (last_id, recent, mut later) = log.subscribe();
                assert!(recent.len() <= RECENT && recent.last().is_none_or(|last| last.data.id == last_id));
                std::thread::yield_now();
                let ids: Vec<_> =
                    std::iter::from_fn(|| later.try_recv().ok()).map(|event| event.id).collect();
                assert!(ids.iter().copied().eq((last_id + 1..).take(ids.len())), "{last_id}, then {ids:?}");
            }
        });
    }
}
