//! The node's client connections, as `CLIENT LIST` and the console show them.
//!
//! Invariant: a connection updates its entry before it sends replies, and before it starts a long
//! command.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::SetOnce;

use super::{Caller, Invalidations, Principal};
use crate::pubsub::Backlog;
use crate::replication::Instance;
use crate::types::{Database, UptimeMs, splitmix};

/// The open connections of one protocol.
#[derive(Default)]
pub(crate) struct Clients {
    /// The IDs follow this one.
    first_id: u64,
    /// The number of connections so far.
    pub(crate) total: AtomicU64,
    pub(crate) open: Mutex<BTreeMap<u64, Arc<Client>>>,
}

/// One connection.
pub(crate) struct Client {
    pub(crate) id: u64,
    pub(crate) caller: Caller,
    pub(crate) since: UptimeMs,
    is_killed: AtomicBool,
    pub(crate) state: Mutex<ClientState>,
    /// Set once another connection sends its invalidations to this one.
    pub(crate) redirected: SetOnce<Invalidations>,
}

/// What a connection has last said about itself.
#[derive(Default)]
pub(crate) struct ClientState {
    pub(crate) name: String,
    pub(crate) library: String,
    pub(crate) library_version: String,
    /// The name of the API key.
    pub(crate) user: Option<Arc<str>>,
    /// Who an authenticated Redis client is.
    pub(crate) principal: Option<Principal>,
    pub(crate) activity: Activity,
    pub(crate) buffers: Buffers,
}

#[derive(Default)]
pub(crate) struct Activity {
    pub(crate) at: UptimeMs,
    pub(crate) last_command: Option<&'static str>,
    pub(crate) commands: usize,
    pub(crate) database: Database,
    /// 2 or 3 for a Redis client.
    pub(crate) resp_version: u8,
    /// The number of channels, patterns and sharded channels, and the messages that wait to be
    /// sent.
    pub(crate) subscriptions: Option<([usize; 3], Backlog)>,
    /// The number of commands in the open transaction.
    pub(crate) queued: Option<usize>,
    pub(crate) transaction_bytes: usize,
    pub(crate) tracking: Option<TrackingState>,
}

/// How a Redis client tracks keys.
#[derive(Clone, Copy)]
pub(crate) struct TrackingState {
    pub(crate) is_broadcast: bool,
    /// The ID of the client that gets the invalidations, or 0 for this one.
    pub(crate) redirect: u64,
    /// Whether that client has closed.
    pub(crate) is_broken: bool,
}

/// The sizes of a connection's buffers, in bytes.
#[derive(Default)]
pub(crate) struct Buffers {
    pub(crate) input: usize,
    pub(crate) input_free: usize,
    /// The parsed arguments of an incomplete command.
    pub(crate) arguments: usize,
    pub(crate) output_capacity: usize,
    pub(crate) output_peak: usize,
    /// The replies that wait because the client does not read.
    pub(crate) blocked: usize,
}

impl Clients {
    /// Creates a list whose IDs no other node has, unless by a rare chance. They stay below 2^53,
    /// which JavaScript can count to.
    pub(super) fn of(node: Instance) -> Clients {
        Clients {
            first_id: splitmix::mix(node.0) >> 12,
            ..Clients::default()
        }
    }

    /// Adds a connection.
    pub(crate) fn add(&self, caller: &Caller, now: UptimeMs) -> Arc<Client> {
        let client = Client::new(
            self.first_id + self.total.fetch_add(1, Ordering::Relaxed) + 1,
            caller,
            now,
        );
        self.open.lock().insert(client.id, client.clone());
        client
    }

    /// Returns the connections, oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<Client>> {
        self.open.lock().values().cloned().collect()
    }

    pub(crate) fn get(&self, id: u64) -> Option<Arc<Client>> {
        self.open.lock().get(&id).cloned()
    }

    /// Counts the connections that meet a condition.
    pub(crate) fn count(&self, condition: impl Fn(&Client) -> bool) -> usize {
        self.all().iter().filter(|client| condition(client)).count()
    }

    /// Removes a connection that has ended.
    pub(crate) fn remove(&self, client: &Client) {
        self.open.lock().remove(&client.id);
    }

    /// Closes a connection. It starts no further command.
    pub(crate) fn kill(&self, client: &Client) {
        self.remove(client);
        client.is_killed.store(true, Ordering::Relaxed);
        client.caller.evict();
    }
}

impl Client {
    pub(crate) fn new(id: u64, caller: &Caller, now: UptimeMs) -> Arc<Client> {
        let (is_killed, state, redirected) = Default::default();
        Arc::new(Client {
            id,
            caller: caller.clone(),
            since: now,
            is_killed,
            state,
            redirected,
        })
    }

    pub(crate) fn is_tracking(&self) -> bool {
        self.state.lock().activity.tracking.is_some()
    }

    pub(crate) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Relaxed)
    }
}
