//! The parts of a `--data-dir` file of format 1 that later formats lack, for
//! [`Import`](crate::views::Import).
//!
//! Invariant: the order and the types of all fields are those of the released format, also where
//! nothing reads them.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use shoal_types::{NodeId, Scope};

use crate::logs::{self, RequestId, Subscription, Wire};
use crate::transaction::{self, CommitId, Mode, TransactionId};
use crate::{Epoch, Payload, Position, Row};

/// What a node has saved beside its replicas.
#[derive(Clone, Debug, Deserialize)]
pub struct Header {
    pub(crate) node: NodeId,
    pub(crate) _quorum: usize,
    /// The nodes that may have served while this one was down, each with a time.
    pub(crate) roster: BTreeMap<NodeId, u64>,
    pub(crate) rows: Vec<Option<Row>>,
}

/// What it has saved of one slot, except for the entries.
#[derive(Debug, Deserialize)]
#[serde(bound = "P: Wire")]
pub struct Saved<P: Payload> {
    epoch: Epoch,
    lineage: Lineage,
    position: Position,
    results: Vec<(RequestId, u64, Keys, P::Reply)>,
    intents: Vec<Intent<P>>,
    decisions: Vec<TransactionId>,
}

/// The newest epochs from which a replica descends.
pub type History = Vec<Epoch>;

#[derive(Debug, Deserialize)]
struct Lineage {
    history: History,
    _floor: Epoch,
    _tail: (u32, Option<Epoch>),
    _writes: Writes,
    _emptied: Option<(Epoch, Writes)>,
    whole_since: Epoch,
    _majority_epoch: Epoch,
}

type Writes = ([u64; 16], Vec<Scope>, Vec<Epoch>);

#[derive(Debug, Deserialize)]
#[serde(bound = "P: Wire")]
struct Intent<P: Payload> {
    commit: CommitId,
    locks: Vec<(P::Name, Mode)>,
    _written: Keys,
    effects: Option<P::Effects>,
    added_bytes: usize,
}

#[derive(Debug, Deserialize)]
#[expect(dead_code, reason = "it is only skipped")]
enum Keys {
    Hashes(Vec<u16>),
    Scopes(Vec<Scope>),
}

impl<P: Payload> Saved<P> {
    /// Returns the replica in the current format, and its history.
    pub fn migrate(self) -> (logs::Saved<P>, History) {
        let result = |(id, watermark, _, reply)| logs::Completion {
            id,
            watermark,
            reply,
        };
        let intent = |intent: Intent<P>| transaction::Intent {
            commit: intent.commit,
            locks: intent.locks.into_iter().collect(),
            effects: intent.effects,
            added_bytes: intent.added_bytes,
        };

        let saved = logs::Saved {
            epoch: self.epoch,
            whole_since: self.lineage.whole_since,
            state: Subscription {
                position: self.position,
                results: self.results.into_iter().map(result).collect(),
                intents: self.intents.into_iter().map(intent).map(Arc::new).collect(),
                decisions: self.decisions,
            },
        };
        (saved, self.lineage.history)
    }
}
