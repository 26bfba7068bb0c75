//! The stage of this node between joining and leaving, and the members that gossip knows.
//!
//! `Lifecycle` sends no requests to peers. Invariant: a node that has begun to leave never comes back.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::sync::watch;

use super::admission::Progress;
use super::events::EventLog;
use super::quorum::Quorum;
use crate::gossip::Gossip;
use crate::model::Members;

/// Why a node asks to be stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The node was told to leave.
    Leave,
    /// The node cannot go on; the sentence says why.
    Fatal(String),
}

/// The part of a node that owns its place in the cluster.
pub(crate) struct Lifecycle {
    pub(crate) gossip: Gossip,
    /// The members, as gossip knows them.
    pub(crate) view: watch::Receiver<Arc<Members>>,
    pub(crate) admission: Progress,
    pub(crate) quorum: Quorum,
    pub(crate) leaving: AtomicBool,
    /// Told to stop. The node serves on until it leaves.
    pub(crate) stopping: AtomicBool,
    /// Why the node asks the process to stop it, if it does.
    pub(crate) stop: watch::Sender<Option<Stop>>,
    pub(crate) events: EventLog,
}

impl Lifecycle {
    pub(crate) fn new(gossip: Gossip, quorum: usize) -> Lifecycle {
        Lifecycle {
            view: gossip.view(),
            gossip,
            admission: Progress::default(),
            quorum: Quorum::new(quorum),
            leaving: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            stop: watch::channel(None).0,
            events: EventLog::new(),
        }
    }
}
