//! The node's Redis connections, as `CLIENT LIST` shows them.
//!
//! Invariant: a connection updates its entry before it sends replies, and before it starts a long
//! command.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::reply::RespVersion;
use crate::edge::Caller;
use crate::pubsub::Backlog;
use crate::types::{Database, UptimeMs};

/// The open connections.
#[derive(Default)]
pub(super) struct Clients {
    pub(super) last_id: AtomicU64,
    pub(super) open: Mutex<BTreeMap<u64, Arc<Client>>>,
}

/// One connection.
pub(super) struct Client {
    pub(super) id: u64,
    pub(super) caller: Caller,
    pub(super) since: UptimeMs,
    is_killed: AtomicBool,
    pub(super) state: Mutex<ClientState>,
}

/// What a connection has last said about itself.
#[derive(Default)]
pub(super) struct ClientState {
    pub(super) name: String,
    pub(super) library: String,
    pub(super) library_version: String,
    /// The name of the API key.
    pub(super) user: Option<Arc<str>>,
    pub(super) activity: Activity,
    pub(super) buffers: Buffers,
}

#[derive(Default)]
pub(super) struct Activity {
    pub(super) at: UptimeMs,
    pub(super) last_command: Option<&'static str>,
    pub(super) commands: usize,
    pub(super) database: Database,
    pub(super) resp_version: RespVersion,
    /// The number of channels, patterns and sharded channels, and the messages that wait to be
    /// sent.
    pub(super) subscriptions: Option<([usize; 3], Backlog)>,
    /// The number of commands in the open transaction.
    pub(super) queued: Option<usize>,
    pub(super) transaction_bytes: usize,
}

/// The sizes of a connection's buffers, in bytes.
#[derive(Default)]
pub(super) struct Buffers {
    pub(super) input: usize,
    pub(super) input_free: usize,
    /// The parsed arguments of an incomplete command.
    pub(super) arguments: usize,
    pub(super) output_capacity: usize,
    pub(super) output_peak: usize,
    /// The replies that wait because the client does not read.
    pub(super) blocked: usize,
}

impl Clients {
    /// Adds a connection.
    pub(super) fn add(&self, caller: &Caller, now: UptimeMs) -> Arc<Client> {
        let client = Client::new(
            self.last_id.fetch_add(1, Ordering::Relaxed) + 1,
            caller,
            now,
        );
        self.open.lock().insert(client.id, client.clone());
        client
    }

    /// Returns the connections, oldest first.
    pub(super) fn all(&self) -> Vec<Arc<Client>> {
        self.open.lock().values().cloned().collect()
    }

    /// Closes a connection. It starts no further command.
    pub(super) fn kill(&self, client: &Client) {
        self.open.lock().remove(&client.id);
        client.is_killed.store(true, Ordering::Relaxed);
        client.caller.evict();
    }
}

impl Client {
    pub(super) fn new(id: u64, caller: &Caller, now: UptimeMs) -> Arc<Client> {
        let (is_killed, state) = Default::default();
        Arc::new(Client {
            id,
            caller: caller.clone(),
            since: now,
            is_killed,
            state,
        })
    }

    pub(super) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Relaxed)
    }

    /// The node's end of the connection.
    pub(super) fn local_address(&self) -> String {
        self.caller
            .socket
            .map(|(address, _)| address.to_string())
            .unwrap_or_default()
    }

    /// Returns the connection's line in `CLIENT LIST`: the fields of Redis 7.2, and `tot-cmds` of
    /// later versions.
    pub(super) fn describe(&self, now: UptimeMs) -> String {
        let state = self.state.lock();
        let ClientState {
            name,
            library,
            library_version,
            activity,
            buffers,
            ..
        } = &*state;
        let Activity {
            commands,
            database,
            transaction_bytes,
            subscriptions,
            queued,
            ..
        } = activity;
        let Buffers {
            input,
            input_free,
            arguments,
            output_capacity,
            output_peak,
            blocked,
        } = buffers;

        let ([sub, psub, ssub], (messages, message_bytes)) = subscriptions
            .as_ref()
            .map(|(counts, backlog)| (*counts, backlog.size()))
            .unwrap_or_default();
        let flags = match (subscriptions, queued) {
            (None, None) => "N",
            (None, Some(_)) => "x",
            (Some(_), None) => "P",
            (Some(_), Some(_)) => "Px",
        };

        format!(
            "id={id} addr={addr} laddr={laddr} fd={fd} name={name} age={age} idle={idle} flags={flags} db={database} \
             sub={sub} psub={psub} ssub={ssub} multi={multi} qbuf={input} qbuf-free={input_free} argv-mem={arguments} \
             multi-mem={transaction_bytes} rbs={output_capacity} rbp={output_peak} obl={blocked} oll={messages} \
             omem={omem} tot-mem={total} events={events} cmd={cmd} user={user} redir=-1 resp={resp} \
             lib-name={library} lib-ver={library_version} tot-cmds={commands}\n",
            id = self.id,
            addr = self.caller.address,
            laddr = self.local_address(),
            fd = self.caller.socket.map_or(-1, |(_, descriptor)| descriptor),
            age = now.since(self.since) / 1000,
            idle = now.since(activity.at.max(self.since)) / 1000,
            multi = queued.map_or(-1, |count| count as i64),
            omem = blocked + message_bytes,
            total = input
                + input_free
                + arguments
                + transaction_bytes
                + blocked.max(output_capacity)
                + message_bytes,
            events = if *blocked > 0 { "rw" } else { "r" },
            cmd = activity.last_command.unwrap_or("NULL"),
            user = state.user(),
            resp = activity.resp_version as u8,
        )
    }
}

impl ClientState {
    /// The Redis username.
    pub(super) fn user(&self) -> &str {
        self.user.as_deref().unwrap_or("default")
    }
}
