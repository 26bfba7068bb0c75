//! The node's client connections, as `CLIENT LIST` and the console show them.
//!
//! Invariant: a connection updates its entry before it sends replies, and before it starts a long
//! command.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::Caller;
use crate::pubsub::Backlog;
use crate::types::{Database, UptimeMs};

/// The open connections of one protocol.
#[derive(Default)]
pub(crate) struct Clients {
    pub(crate) last_id: AtomicU64,
    pub(crate) open: Mutex<BTreeMap<u64, Arc<Client>>>,
}

/// One connection.
pub(crate) struct Client {
    pub(crate) id: u64,
    pub(crate) caller: Caller,
    pub(crate) since: UptimeMs,
    is_killed: AtomicBool,
    pub(crate) state: Mutex<ClientState>,
}

/// What a connection has last said about itself.
#[derive(Default)]
pub(crate) struct ClientState {
    pub(crate) name: String,
    pub(crate) library: String,
    pub(crate) library_version: String,
    /// The name of the API key.
    pub(crate) user: Option<Arc<str>>,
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
    /// Adds a connection.
    pub(crate) fn add(&self, caller: &Caller, now: UptimeMs) -> Arc<Client> {
        let client = Client::new(
            self.last_id.fetch_add(1, Ordering::Relaxed) + 1,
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
        let (is_killed, state) = Default::default();
        Arc::new(Client {
            id,
            caller: caller.clone(),
            since: now,
            is_killed,
            state,
        })
    }

    pub(crate) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Relaxed)
    }
}
