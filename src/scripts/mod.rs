//! Lua scripts: the threads that run them, their atomic run at the primary, and the cache of their
//! texts. [`crate::lua`] is the sandbox.
//!
//! Invariant: this module never writes to the store. A script's effects go into a transaction,
//! which the caller commits.

mod atomic;
mod cache;
mod engine;
mod time;

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

pub(crate) use self::atomic::{AtomicRun, LARGE_REPLY_BYTES};
use self::cache::Cache;
pub(crate) use self::cache::Reach;
pub use self::cache::{Script, ScriptRequest};
pub(crate) use self::engine::{Engine, JobError};
pub use self::engine::{heap_bytes_max, script_memory_bytes};
use self::time::ScriptClock;
pub(crate) use self::time::Times;
use crate::commands::Program;
use crate::link::{Carries, Message};
use crate::lua::Vm;
use crate::membership::Peers;
use crate::runtime::NodeClock;
use crate::types::{Entry, Key};

/// The number of members from which a joining node copies the scripts.
const SOURCES: usize = 2;

/// One node's script threads and cached scripts. `M` is the message type of the links.
pub(crate) struct Scripts<M: Message> {
    engine: Engine,
    cache: Cache,
    clock: ScriptClock,
    peers: Peers<M>,
}

impl<M: Carries<ScriptRequest, Vec<Script>>> Scripts<M> {
    pub(crate) fn new(engine: Engine, clock: NodeClock, peers: Peers<M>) -> Scripts<M> {
        Scripts {
            engine,
            cache: Cache::default(),
            clock: ScriptClock::new(clock),
            peers,
        }
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.engine
    }

    pub(crate) fn clock(&self) -> &ScriptClock {
        &self.clock
    }

    /// The scripts on this node.
    pub(crate) fn cache(&self) -> &Cache {
        &self.cache
    }

    /// Serves a request from another node.
    pub(crate) fn handle(&self, request: ScriptRequest) -> Vec<Script> {
        self.cache.handle(request)
    }

    /// Prepares to run the scripts of `program` within the time `wall`. `read` returns the entry of
    /// any key in its slot.
    pub(crate) fn begin<'a>(
        &'a self,
        program: &'a Program,
        read: &'a dyn Fn(&Key) -> Option<Entry>,
        wall: Duration,
        inline_vm: Option<Vm>,
    ) -> AtomicRun<'a> {
        let time_limit = Some(self.engine.time_limit_of(program, wall));
        AtomicRun {
            engine: &self.engine,
            program,
            read,
            time_limit,
            inline_vm,
        }
    }

    /// Reserves the times of `count` scripts.
    pub(crate) fn reserve_times(&self, count: usize) -> Times {
        let view = self.peers.view();
        let members = view.ring.members();
        let index = members
            .iter()
            .position(|member| member == self.peers.id())
            .unwrap_or_default();
        self.clock.reserve(index, members.len(), count)
    }

    /// Applies a `Store` or a `Flush` on all members that respond.
    pub(crate) async fn broadcast(&self, request: ScriptRequest) {
        self.cache.handle(request.clone());
        self.ask(usize::MAX, request).await;
    }

    /// Returns the text of a script that this node or any responding member has.
    pub(crate) async fn find(&self, tenant: &str, sha: &str) -> Option<Bytes> {
        let local = || self.cache.get(tenant, sha).map(|script| script.source);
        if let Some(source) = local() {
            return Some(source);
        }
        Box::pin(self.ask(usize::MAX, ScriptRequest::Find(tenant.into(), sha.into()))).await;
        local()
    }

    /// Copies the loaded scripts, so that they outlast a rolling restart. Call this once the node
    /// has joined.
    pub(crate) async fn copy_after_join(&self) {
        self.ask(SOURCES, ScriptRequest::Loaded).await;
    }

    /// Sends `request` to at most `count` other members, and stores the scripts that they return.
    async fn ask(&self, count: usize, request: ScriptRequest) {
        let ring = self.peers.view().ring.clone();
        let deadline = self.peers.deadline();
        let others = ring
            .members()
            .iter()
            .filter(|member| *member != self.peers.id())
            .take(count);
        let mut replies: FuturesUnordered<_> = others
            .map(|member| self.peers.call(member, request.clone(), deadline))
            .collect();
        while let Some(reply) = replies.next().await {
            if let Some(scripts) = reply {
                for script in scripts {
                    self.cache.insert(script);
                }
            }
        }
    }
}
