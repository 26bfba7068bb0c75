//! The inputs and outputs of [`Logs`](super::Logs), and its messages to other nodes.

use std::borrow::Borrow;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_types::{Demand, Slot, wire};

use crate::local::{Command, Event, Notice, Plan};
use crate::transaction::{CommitId, Intent, Open, Signal, TransactionId, Verdict};
use crate::{Epoch, Instance, Position};

/// The data that the protocol carries without looking into it.
pub trait Payload: Clone + Debug + Hash {
    /// The key of an entry.
    type Name: Clone + Debug + Hash + Ord;
    /// The same, with what the driver needs to know about the entry's eviction.
    type Key: Clone + Debug + Hash + Ord + Borrow<Self::Name>;
    /// What one request changes in one slot: whole entries, deltas, deletes or a flush.
    type Effects: Clone + Debug + Hash;
    /// The result of a request. It is cloned twice for each write.
    type Reply: Clone + Debug + Hash;
    /// What a learner already has in a range, so that a chunk can omit it. It must identify entries
    /// by versions that no two epochs share, not by their values: records reach the learner between
    /// its digest and the chunk.
    type Digest: Clone + Debug + Hash;
    /// All entries of a range.
    type Entries: Clone + Debug + Hash;

    /// Returns the keys that `effects` set or delete as a whole. A delta does not count.
    fn replaced_keys(effects: &Self::Effects) -> impl Iterator<Item = Self::Key>;
    /// Returns whether `effects` delete keys whatever their locks.
    fn is_flush(effects: &Self::Effects) -> bool;
    /// Takes out of an intent's `effects` the keys that a `flush` deletes.
    fn trim(effects: &mut Self::Effects, flush: &Self::Effects);
    /// Returns the reply to a step of a transaction.
    fn reply_of(verdict: Verdict) -> Self::Reply;
    /// Returns the memory that a key takes.
    fn key_bytes(key: &Self::Key) -> usize;
    /// Returns the memory that effects take.
    fn effects_bytes(effects: &Self::Effects) -> usize;
    /// Returns the memory that a reply takes.
    fn reply_bytes(reply: &Self::Reply) -> usize;
}

/// A payload whose [`Message`]s can be serialized.
pub trait Wire:
    Payload<
        Name: Serialize + DeserializeOwned,
        Key: Serialize + DeserializeOwned,
        Effects: Serialize + DeserializeOwned,
        Reply: Serialize + DeserializeOwned,
        Digest: Serialize + DeserializeOwned,
        Entries: Serialize + DeserializeOwned,
    >
{
}

/// What happens to a [`Logs`](super::Logs), apart from client requests.
#[derive(Clone, Debug)]
pub enum Input<P: Payload> {
    /// Due every [`HEARTBEAT_MS`](crate::timing::HEARTBEAT_MS), unless the shard is idle. Missed
    /// ticks are skipped, so that a stall of this node does not look like the lag of another.
    Tick,
    /// A message from another node.
    Message(Instance, Message<P>),
    /// A command from `Control`.
    Command(Slot, Command),
    /// A notice from `Control`.
    Notice(Notice),
    /// The store has dropped an entry to free memory.
    Evicted(Slot, P::Key),
    /// Deletes an entry that has expired, or that a follower has evicted. Only a primary does
    /// anything.
    Remove(Slot, P::Key),
    /// Sends an entry again, whole and unchanged, because a follower has evicted it but it is still
    /// in use.
    Restore(Slot, P::Effects),
    /// The answer to [`Output::Digest`].
    Digest(Slot, Cursor, P::Digest),
    /// The answer to [`Output::ReadChunk`], read under the same lock as this step.
    Chunk(Slot, Instance, Chunk<P>),
    /// A transaction releases its locks, unless it has prepared.
    Unlock(Slot, TransactionId),
    /// The answer to [`Output::Poll`].
    Open(Arc<Open>),
}

/// What the driver must do, in this order, before it releases the shard's lock.
#[derive(Clone, Debug, Hash)]
pub enum Output<P: Payload> {
    /// Send a message to that very instance. Loss and reordering cost time, but are safe.
    Send(Instance, Lane, Message<P>),
    /// Pass an event to `Control`.
    Event(Slot, Event),
    /// Apply a record to the store. A delta to an entry that is absent or has another version drops
    /// the entry.
    Apply(Slot, Arc<Record<P>>),
    /// Every member has a record of [`Output::Apply`], so no read can miss it any more. Only the
    /// primary reports this, before the reply.
    Committed(Slot, Arc<Record<P>>),
    /// Like [`Output::Committed`], for the records that this node had in flight as the primary. The
    /// next group has continued its log, and is active.
    HandedOver(Slot, Vec<Arc<Record<P>>>),
    /// This node does not know what has become of those records, and never reports them.
    Abandoned(Slot),
    /// Answer a write.
    Reply(Slot, RequestId, P::Reply),
    /// Answer the request that waits for a [barrier](super::Logs::barrier).
    Passed(Slot, RequestId),
    /// A view has interrupted a request. Its coordinator must send it again, with the same ID.
    Retry(Slot, RequestId),
    /// A follower has evicted a key. Answer with [`Input::Remove`] or [`Input::Restore`].
    EvictionRequested(Slot, P::Key),
    /// Summarize the entries from the cursor on, and answer with [`Input::Digest`].
    Digest(Slot, Cursor),
    /// Read the next entries for a learner, and answer with [`Input::Chunk`]. This one may wait for
    /// a rate limit.
    ReadChunk(Slot, Instance, Cursor, P::Digest),
    /// Replace the chunk's range in the store. Keys that the chunk does not mention are removed.
    Install(Slot, Chunk<P>),
    /// The slot's entries are no longer a replica. They are only good for shortening a later
    /// transfer.
    Release(Slot),
    /// Send a signal to a transaction's coordinator.
    Signal(Slot, TransactionId, Signal),
    /// Ask a coordinator that has locks or decisions here for its [open](Input::Open) transactions.
    /// Each tick repeats this.
    Poll(Instance),
    /// The coordinator of an intent is silent. Run a [`Commit`](crate::transaction::Commit) in its
    /// place. Each tick repeats this.
    Recover(Slot, CommitId),
}

/// The connection for a message. A slot's messages follow its large ones, so that they arrive in
/// order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// For small records, which must not queue behind large ones of other slots.
    Small,
    /// For large records and transfers.
    Bulk,
}

/// Why a request was not accepted. This attempt has changed nothing, but an earlier one may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    /// Retry with the later of the two nodes' rows, or once the group is active.
    #[error("this node is not the slot's active primary in the request's epoch")]
    NotPrimary,
    /// Retry after the next acknowledgment.
    #[error("the replication backlog is full")]
    Backlog,
    /// A write that does not grow would be accepted.
    #[error("a replica is out of memory (--max-memory)")]
    Full,
    /// A delayed attempt, for which nobody waits.
    #[error("the request's coordinator has already finished it")]
    Finished,
}

/// Identifies a request across all of its attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// The node that the client called.
    pub coordinator: Instance,
    /// It grows with each request of that node. The slots of one flush can share a number.
    pub number: u64,
}

/// One attempt of a request in one slot.
#[derive(Clone, Copy, Debug, Hash)]
pub struct Request {
    /// The slot of its keys.
    pub slot: Slot,
    /// The epoch of the row by which it was routed.
    pub epoch: Epoch,
    /// The request.
    pub id: RequestId,
    /// The lowest number that the coordinator may still retry.
    pub watermark: u64,
}

/// What running a request has produced. The store has not changed yet.
#[derive(Clone, Debug)]
pub struct Write<P: Payload> {
    /// What it changes, if anything.
    pub effects: Option<P::Effects>,
    /// The memory that the effects need.
    pub demand: Demand,
    /// The result for the client.
    pub reply: P::Reply,
}

/// What a replica keeps of a write until its coordinator has the reply: RIFL's completion record.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
#[serde(bound = "P: Wire")]
pub struct Completion<P: Payload> {
    pub(crate) id: RequestId,
    pub(crate) watermark: u64,
    pub(crate) reply: P::Reply,
}

/// One element of a slot's log.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
#[serde(bound = "P: Wire")]
pub struct Record<P: Payload> {
    /// Its place in the log.
    pub position: Position,
    /// What it does to the store.
    pub change: Change<P>,
    /// Present if a client asked for the change.
    pub(super) completion: Option<Completion<P>>,
}

impl<P: Payload> Record<P> {
    /// Whether the change is the whole of a client's request. The effects of a transaction across
    /// slots are not.
    pub fn completes_request(&self) -> bool {
        self.completion.is_some()
    }
}

/// What a record does to the store.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
#[serde(bound = "P: Wire")]
pub enum Change<P: Payload> {
    /// Nothing.
    None,
    /// Apply these effects.
    Effects(P::Effects),
    /// Delete an entry that was evicted or has expired.
    Remove(P::Key),
    /// Delete all entries of a slot that has lost its replicas, and report that.
    Restart,
    /// Delete the keys of a transaction whose decision is lost, and report that.
    Purge(Vec<P::Name>),
    /// Nothing yet.
    Prepare(Arc<Intent<P>>),
    /// Ends an intent. [`Output::Apply`] has what that does to the store instead.
    End(TransactionId, Verdict),
}

/// Why a slot has lost keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Loss {
    /// See [`Change::Restart`].
    Replicas,
    /// See [`Change::Purge`].
    Transaction,
}

impl Loss {
    /// Every cause.
    pub const ALL: [Loss; 2] = [Loss::Replicas, Loss::Transaction];

    /// Returns the cause's name in logs, events and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Loss::Replicas => "replicas",
            Loss::Transaction => "transaction",
        }
    }
}

/// Where a transfer continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cursor {
    pub(super) transfer: u64,
    /// The start of the next range, in an order of keys that all nodes share. The first range
    /// starts at 0.
    pub from: u64,
}

/// The state of one range of a slot's keys.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
#[serde(bound = "P: Wire")]
pub struct Chunk<P: Payload> {
    /// The start of the range.
    pub cursor: Cursor,
    /// The start of the next range, or `None` if this one extends to the end.
    pub next: Option<u64>,
    /// Its entries.
    pub entries: P::Entries,
}

/// All that a replica has of a slot, except for the entries.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
#[serde(bound = "P: Wire")]
pub struct Subscription<P: Payload> {
    /// The position after which records follow.
    pub(crate) position: Position,
    pub(crate) results: Vec<Completion<P>>,
    pub(crate) intents: Vec<Arc<Intent<P>>>,
    pub(crate) decisions: Vec<TransactionId>,
}

/// What a member keeps of a slot across a restart, except for the entries.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
#[serde(bound = "P: Wire")]
pub struct Saved<P: Payload> {
    pub(crate) epoch: Epoch,
    pub(crate) whole_since: Epoch,
    pub(crate) state: Subscription<P>,
}

impl<P: Payload> Saved<P> {
    /// Returns the last epoch that the replica has started.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }
}

/// A message between the shards of one slot on two nodes.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
#[serde(bound = "P: Wire")]
pub struct Message<P: Payload> {
    /// The slot, which selects the receiving shard.
    pub slot: Slot,
    /// The epoch to which the message belongs.
    pub epoch: Epoch,
    /// The rest.
    pub body: Body<P>,
}

/// The kinds of [`Message`]. A *follower* is a learner, or a member other than the primary.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
#[serde(bound = "P: Wire")]
pub enum Body<P: Payload> {
    /// The next record, and the sequence number up to which every other follower has the log.
    Append(
        #[serde(deserialize_with = "wire::shared")] Arc<Record<P>>,
        u64,
    ),
    /// The follower has the log up to this sequence number.
    Ack(u64),
    /// Like `Ack`, but the follower has missed the next record.
    Resend(u64),
    /// The log ends at this sequence number, and an acknowledgment is overdue.
    Probe(u64),
    /// Every follower has the log up to this sequence number.
    Trim(u64),
    /// The follower has evicted a key.
    Evict(P::Key),
    /// From the holder with the longest log: the plan, a position, and the records after that.
    Start(Arc<Plan>, Position, Vec<Arc<Record<P>>>),
    /// A learner begins the transfer with this ID.
    Subscribe(u64),
    /// The answer, with that ID.
    Subscribed(u64, Box<Subscription<P>>),
    /// The sender has given up its transfer, so the primary need not keep records for it.
    Unsubscribe,
    /// The primary does not have the records that the learner needs, so the transfer must begin
    /// again.
    Unsubscribed,
    /// Asks for the next chunk.
    Fetch(Cursor, P::Digest),
    /// A chunk, and the sequence number at which it was read.
    Chunk(Chunk<P>, u64),
    /// The learner has all chunks.
    Learned,
}
