//! The stream of cluster events.
//!
//! A slow subscriber never blocks the node. Instead, the subscriber loses the oldest events.
//!
//! Invariant: events are numbered consecutively and delivered in order, so a gap in the IDs means
//! lost events.

use std::collections::VecDeque;
use std::net::SocketAddr;

use parking_lot::Mutex;
use serde::{Serialize, Serializer};
use tokio::sync::broadcast;

use super::{MemberView, Membership};
use crate::link::Message;
use crate::ring::Fingerprint;
use crate::types::{NodeId, UnixMs};

/// The capacity of the event channel. A subscriber that falls further behind loses the oldest
/// events.
const CHANNEL_CAPACITY: usize = 1024;
/// The maximum number of past events that a new subscriber receives. These events show the
/// subscriber any failures that happened shortly before it connected.
const RECENT_EVENTS_MAX: usize = 200;

/// A cluster event with its ID and timestamp.
#[derive(Clone, Debug, Serialize)]
pub struct Event {
    /// A sequence number that increases by one with each event in this process. A `snapshot` event
    /// does not get a new number; it repeats the ID of the most recent event.
    pub id: u64,
    /// The event type that subscribers see, such as `member_up` or `ring_changed`.
    #[serde(skip)]
    pub kind: &'static str,
    /// The time on this node's wall clock, in Unix milliseconds.
    #[serde(rename = "time", serialize_with = "as_rfc3339")]
    time: UnixMs,
    #[serde(flatten)]
    payload: EventPayload,
}

/// The payload of an event.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum EventPayload {
    /// The cluster state at the time of subscription. Sent only to the new subscriber.
    Snapshot {
        node_id: NodeId,
        ring: Fingerprint,
        members: Vec<MemberView>,
        /// The most recent events, oldest first.
        recent: Vec<PastEvent>,
    },
    /// A membership change reported by gossip.
    Member {
        node_id: NodeId,
        address: SocketAddr,
        status: &'static str,
        #[serde(skip_serializing_if = "Option::is_none")]
        detail: Option<&'static str>,
    },
    /// A member became reachable or unreachable.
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
    /// A node has deleted keys whose latest values are lost.
    KeysLost {
        node_id: NodeId,
        cause: &'static str,
        slots: usize,
        /// Their share of all slots.
        percent: f64,
    },
}

/// Transfer statistics for a sync.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct SyncReport {
    /// The number of entries that this node has sent.
    pub keys: u64,
    /// The total size of the values in the acknowledged records, in bytes.
    pub bytes: u64,
    /// Duration in milliseconds.
    pub duration_ms: u64,
}

/// An entry in the `recent` list of a snapshot. Adds the event type, which `Event` does not
/// serialize.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct PastEvent {
    event: &'static str,
    #[serde(flatten)]
    data: Event,
}

impl<M: Message> Membership<M> {
    /// Returns a snapshot event and a receiver for all later events.
    #[must_use]
    pub fn events(&self) -> (Event, broadcast::Receiver<Event>) {
        // Subscribe before building the snapshot, so that no event is lost between the two steps.
        let (id, recent, later) = self.events.subscribe();
        let members = self
            .listed_members()
            .iter()
            .map(|member| self.describe(member))
            .collect();
        let ring = self.view().ring.fingerprint();
        let payload = EventPayload::Snapshot {
            node_id: self.id.clone(),
            ring,
            members,
            recent,
        };

        (
            Event {
                id,
                kind: "snapshot",
                time: self.clock.wall(),
                payload,
            },
            later,
        )
    }

    /// Returns the recent events from `time` on, oldest first.
    pub(crate) fn events_since(&self, time: UnixMs) -> Vec<PastEvent> {
        let (_, mut recent, _) = self.events.subscribe();
        recent.retain(|past| past.data.time >= time);
        recent
    }

    /// Sends an event to all subscribers.
    pub(crate) fn publish(&self, kind: &'static str, payload: EventPayload) {
        self.events.publish(kind, self.clock.wall(), payload);
    }
}

/// The event stream of one node.
#[derive(Debug)]
pub(crate) struct EventLog {
    /// The recent events and the last event ID. The lock is held while an event is sent, so that
    /// subscribers receive events in ID order.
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
        EventLog {
            past: Mutex::default(),
            sender: broadcast::channel(CHANNEL_CAPACITY).0,
        }
    }

    /// Returns the latest event ID, the recent event history, and a receiver for all later events.
    fn subscribe(&self) -> (u64, Vec<PastEvent>, broadcast::Receiver<Event>) {
        let past = self.past.lock();
        let recent = past.recent.iter().map(|data| PastEvent {
            event: data.kind,
            data: data.clone(),
        });
        (past.last_id, recent.collect(), self.sender.subscribe())
    }

    fn publish(&self, kind: &'static str, time: UnixMs, payload: EventPayload) {
        let mut past = self.past.lock();
        past.last_id += 1;
        let event = Event {
            id: past.last_id,
            kind,
            time,
            payload,
        };
        if past.recent.len() == RECENT_EVENTS_MAX {
            past.recent.pop_front();
        }
        past.recent.push_back(event.clone());
        // `send` fails if there are no subscribers, which is harmless.
        let _ = self.sender.send(event);
    }
}

fn as_rfc3339<S: Serializer>(time: &UnixMs, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&rfc3339(*time))
}

/// Formats Unix milliseconds as an RFC 3339 timestamp, the format used by the HTTP API.
#[must_use]
pub fn rfc3339(time: UnixMs) -> String {
    jiff::Timestamp::from_millisecond(time.0 as i64)
        .unwrap_or(jiff::Timestamp::MAX)
        .to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn started() -> EventPayload {
        let node_id = NodeId::parse("n1").unwrap();
        EventPayload::SyncStarted {
            node_id,
            ring: "00000000000000ff".parse().unwrap(),
            slots: 7,
        }
    }

    #[test]
    fn event_serializes_as_flat_object_with_timestamp() {
        let event = Event {
            id: 0,
            kind: "sync_started",
            time: UnixMs(1_764_000_000_000),
            payload: started(),
        };
        let time = "2025-11-24T16:00:00Z";
        let expected =
            json!({"id": 0, "time": time, "node_id": "n1", "ring": "00000000000000ff", "slots": 7});
        assert_eq!(json!(event), expected);
    }

    #[test]
    fn ids_are_consecutive_under_concurrent_publishing() {
        let log = EventLog::new();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..200 {
                        log.publish("sync_started", UnixMs(0), started());
                    }
                });
            }

            for _ in 0..20 {
                let (last_id, recent, mut later) = log.subscribe();
                assert!(
                    recent.len() <= RECENT_EVENTS_MAX
                        && recent.last().is_none_or(|last| last.data.id == last_id)
                );

                std::thread::yield_now();
                let ids: Vec<_> = std::iter::from_fn(|| later.try_recv().ok())
                    .map(|event| event.id)
                    .collect();
                assert!(
                    ids.iter().copied().eq((last_id + 1..).take(ids.len())),
                    "{last_id}, then {ids:?}"
                );
            }
        });
    }
}
