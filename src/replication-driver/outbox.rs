//! The streams to other nodes, one for each peer and lane. A message is appended to its stream's
//! open packet, which is sent once the other tasks have had their turn.
//!
//! Invariant: sending never waits. A stream keeps its order, and drops what it cannot deliver,
//! because the protocol sends that again.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_link::{BATCH_BYTES_MAX, Lane, LinkError, Packet};
use shoal_replication::Instance;
use shoal_replication::views::{Member, Vote};
use shoal_runtime::{NodeClock, run_to_completion, spawn_critical};
use shoal_types::NodeId;
use tokio::sync::Notify;
use tokio::time::sleep;

/// A packet of this size takes no further message.
const PACKET_BYTES: usize = 16 << 10;
/// A stream drops further messages while it has this much queued.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// The longest that a piggybacked message waits.
const PIGGYBACK_TIME: Duration = Duration::from_millis(20);
const LANES: [Lane; 3] = [Lane::Control, Lane::Requests, Lane::Replication];

/// A known node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its node ID.
    pub id: NodeId,
    /// Its current process.
    pub instance: Instance,
    /// Its advertised address.
    pub address: SocketAddr,
}

impl From<&Member> for Peer {
    fn from(member: &Member) -> Peer {
        Peer {
            id: member.id.clone(),
            instance: member.instance,
            address: member.address,
        }
    }
}

/// Messages from one process to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Envelope {
    /// The sender.
    pub from: Instance,
    /// The receiver.
    pub to: Instance,
    /// The lane on which the envelope travels.
    pub lane: Lane,
    /// [`ControlMessage`](crate::ControlMessage)s on the control lane, and otherwise
    /// [`DataMessage`](crate::DataMessage)s.
    pub packet: Packet,
}

/// Carries envelopes to [`Replicas::receive`](crate::Replicas::receive) at other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Queues an envelope on the connection of its lane, once that has room.
    fn send<'a>(&'a self, to: &'a Peer, envelope: Envelope)
    -> BoxFuture<'a, Result<(), LinkError>>;

    /// Returns the size of the largest value that can be sent to a peer, if that is known.
    fn value_bytes_max(&self, to: &Peer) -> Option<usize>;

    /// Writes this node's vote to its lifelines, without waiting.
    fn write_vote(&self, vote: &Vote);
}

pub(crate) struct Outbox {
    me: Instance,
    transport: Arc<dyn Transport>,
    clock: NodeClock,
    /// The streams of the request lane that have a packet to send in this turn.
    due: Mutex<Vec<Arc<Stream>>>,
    is_due: Notify,
    /// Notified for each piggybacked message.
    is_waiting: Notify,
    /// Indexed like [`LANES`].
    streams: ArcSwap<BTreeMap<Instance, [Arc<Stream>; 3]>>,
}

struct Stream {
    from: Instance,
    to: Peer,
    lane: Lane,
    transport: Arc<dyn Transport>,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    packets: VecDeque<Packet>,
    bytes: usize,
    is_scheduled: bool,
}

impl Outbox {
    pub(crate) fn new(me: Instance, transport: Arc<dyn Transport>, clock: NodeClock) -> Outbox {
        Outbox {
            me,
            transport,
            clock,
            due: Mutex::default(),
            is_due: Notify::new(),
            is_waiting: Notify::new(),
            streams: ArcSwap::default(),
        }
    }

    /// Sets the nodes to which messages can be sent.
    pub(crate) fn set_peers(&self, peers: impl Iterator<Item = Peer>) {
        let old = self.streams.load();
        let streams_to = |peer: Peer| {
            let new = |lane| {
                let transport = self.transport.clone();
                Arc::new(Stream {
                    from: self.me,
                    to: peer.clone(),
                    lane,
                    transport,
                    queue: Mutex::default(),
                })
            };
            (
                peer.instance,
                old.get(&peer.instance)
                    .cloned()
                    .unwrap_or_else(|| LANES.map(new)),
            )
        };
        self.streams
            .store(Arc::new(peers.map(streams_to).collect()));
    }

    pub(crate) fn write_vote(&self, vote: &Vote) {
        self.transport.write_vote(vote);
    }

    pub(crate) fn peer(&self, instance: Instance) -> Option<Peer> {
        Some(self.streams.load().get(&instance)?[0].to.clone())
    }

    /// Returns whether a value of `bytes` bytes would block the stream to a node with a lower
    /// `--max-value-size`.
    pub(crate) fn is_too_large(&self, to: Instance, bytes: usize) -> bool {
        let limit = || self.transport.value_bytes_max(&self.peer(to)?);
        bytes > BATCH_BYTES_MAX && to != self.me && limit().is_some_and(|limit| bytes > limit)
    }

    pub(crate) fn send(&self, to: Instance, lane: Lane, message: &impl Serialize) {
        self.append(to, lane, message, 0);
    }

    /// Like `send`, but the message waits briefly for another one. No client may be waiting for it.
    pub(crate) fn piggyback(&self, to: Instance, lane: Lane, message: &impl Serialize) {
        self.append(to, lane, message, PACKET_BYTES);
        self.is_waiting.notify_one();
    }

    pub(crate) fn broadcast(&self, lane: Lane, message: &impl Serialize) {
        for to in self.streams.load().keys() {
            if *to != self.me {
                self.send(*to, lane, message);
            }
        }
    }

    /// Sends the packets of the request lane, once in each turn of the runtime.
    pub(crate) async fn flush(&self) {
        let mut due = Vec::new();
        loop {
            self.is_due.notified().await;
            tokio::task::yield_now().await;
            mem::swap(&mut due, &mut self.due.lock());
            for stream in due.drain(..) {
                run_to_completion(stream.drain()).now_or_never();
            }
        }
    }

    /// Sends the piggybacked messages that no other message has taken along.
    pub(crate) async fn flush_late(&self) {
        loop {
            self.is_waiting.notified().await;
            sleep(PIGGYBACK_TIME).await;
            for stream in self
                .streams
                .load()
                .values()
                .flatten()
                .filter(|stream| stream.lane != Lane::Control)
            {
                self.schedule(stream, 0, &mut stream.queue.lock());
            }
        }
    }

    pub(crate) fn queued_bytes(&self, to: Instance, lane: Lane) -> usize {
        self.streams
            .load()
            .get(&to)
            .map_or(0, |streams| streams[lane as usize].queue.lock().bytes)
    }

    fn append(&self, to: Instance, lane: Lane, message: &impl Serialize, waiting_bytes_max: usize) {
        let streams = self.streams.load();
        let Some(stream) = streams.get(&to).map(|streams| &streams[lane as usize]) else {
            return;
        };
        let queue = &mut *stream.queue.lock();
        if queue.bytes >= QUEUED_BYTES_MAX {
            return;
        }
        if queue
            .packets
            .back()
            .is_none_or(|packet| packet.len() >= PACKET_BYTES)
        {
            queue.packets.push_back(Packet::new(self.clock.uptime_ms()));
        }
        let packet = queue.packets.back_mut().expect("a packet should be open");
        let before = packet.len();
        packet.push(message);
        queue.bytes += packet.len() - before;
        self.schedule(stream, waiting_bytes_max, queue);
    }

    /// Has a stream sent if more than `bytes` bytes are queued.
    fn schedule(&self, stream: &Arc<Stream>, bytes: usize, queue: &mut Queue) {
        if queue.bytes <= bytes || mem::replace(&mut queue.is_scheduled, true) {
            return;
        }
        if stream.lane == Lane::Requests {
            let mut due = self.due.lock();
            due.push(stream.clone());
            if due.len() == 1 {
                self.is_due.notify_one();
            }
        } else {
            spawn_critical("replication", stream.clone().drain());
        }
    }
}

impl Stream {
    async fn drain(self: Arc<Self>) {
        while let Some(packet) = self.next_packet() {
            let envelope = Envelope {
                from: self.from,
                to: self.to.instance,
                lane: self.lane,
                packet,
            };
            if self.transport.send(&self.to, envelope).await.is_err() {
                *self.queue.lock() = Queue::default();
                return;
            }
        }
    }

    fn next_packet(&self) -> Option<Packet> {
        let mut queue = self.queue.lock();
        let packet = queue.packets.pop_front();
        queue.bytes -= packet.as_ref().map_or(0, Packet::len);
        queue.is_scheduled = packet.is_some();
        packet
    }
}
