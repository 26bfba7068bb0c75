//! The state of one connection: who the client is, its database, its dialect and its transaction.
//!
//! Invariant: a client is served by its API key as the file has it now, not as it was at `AUTH`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tracing::warn;

use super::actor::Actor;
use super::commands::transaction::Transaction;
use super::error::Error;
use super::parser::Bounds;
use super::pipeline::Style;
use super::reply::Dialect;
use super::{Port, Resp, Shared};
use crate::edge::{Caller, Denial, Principal};
use crate::model::{Database, UptimeMs};
use crate::security::Right;
use crate::telemetry::Limit;

pub(super) struct Session<'a> {
    pub(super) shared: &'a Arc<Shared>,
    pub(super) port: Port,
    pub(super) caller: &'a Caller,
    pub(super) id: u64,
    /// Who the client is, or why it is not served.
    pub(super) actor: Result<Actor, Denial>,
    api_key: Option<String>,
    pub(super) database: Database,
    pub(super) dialect: Dialect,
    pub(super) replies: Replies,
    pub(super) transaction: Transaction,
    /// The table of slots that the client is believed to have; see `commands::cluster`.
    pub(super) table: u64,
    /// Whether the connection ends after this command.
    pub(super) is_over: bool,
}

/// Which commands get a reply (`CLIENT REPLY`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Replies {
    All,
    /// So many get none, then all get one.
    After(u8),
    None,
}

/// The connections that are open, for `CLIENT LIST`.
#[derive(Default)]
pub(super) struct Clients {
    last_id: AtomicU64,
    pub(super) open: Mutex<BTreeMap<u64, Client>>,
}

/// What a client has said of itself.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) address: SocketAddr,
    pub(super) since: UptimeMs,
    pub(super) name: String,
    pub(super) library: String,
    pub(super) library_version: String,
    pub(super) database: Database,
    pub(super) dialect: Dialect,
}

impl<'a> Session<'a> {
    pub(super) fn new(Resp { shared, port }: &'a Resp, caller: &'a Caller) -> Session<'a> {
        let id = shared.clients.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let (name, library, library_version, database, dialect) = Default::default();
        let (address, since) = (caller.address, shared.edge.node.uptime_ms());
        let client = Client { address, since, name, library, library_version, database, dialect };
        shared.clients.open.lock().insert(id, client);
        Session {
            shared,
            port: *port,
            caller,
            id,
            actor: identify(shared, caller, None),
            api_key: None,
            database,
            dialect,
            replies: Replies::All,
            transaction: Transaction::default(),
            table: if *port == Port::Cluster { shared.table().version } else { 0 },
            is_over: false,
        }
    }

    /// The client, unless it is not served.
    pub(super) fn actor(&self) -> Result<&Actor, Error> {
        self.actor.as_ref().map_err(|denial| {
            let limit = if matches!(denial, Denial::NoKeys) { Limit::Forbidden } else { Limit::Unauthorized };
            self.shared.edge.node.metrics().refuse(limit);
            denial.into()
        })
    }

    /// Serves the client by this API key from now on. `name` has to be that of the key, or `default`.
    pub(super) fn authenticate(&mut self, name: &[u8], api_key: &[u8]) -> Result<(), Error> {
        let api_key = String::from_utf8_lossy(api_key);
        let is_named =
            |actor: &Actor| name == b"default" || actor.principal.key_name().map(str::as_bytes) == Some(name);
        match identify(self.shared, self.caller, Some(&api_key)) {
            Ok(actor) if is_named(&actor) => {
                // Without API keys any text would do, however long it is.
                self.api_key = matches!(actor.principal, Principal::Client(_)).then(|| api_key.into());
                self.actor = Ok(actor);
                Ok(())
            }
            Err(denial @ Denial::NoKeys) => Err((&denial).into()),
            _ => {
                self.shared.edge.node.metrics().refuse(Limit::Unauthorized);
                if self.shared.complaints.is_due(()) {
                    let peer = self.caller.address;
                    warn!(%peer, "refused AUTH without a right API key; more of these are counted, not logged, for a minute");
                }
                Err(Error::fixed("WRONGPASS", "invalid username-password pair or user is disabled."))
            }
        }
    }

    /// Looks the API key up again if the file has changed what it grants.
    pub(super) fn follow_keys(&mut self) {
        if self.actor.as_ref().is_ok_and(|actor| !self.shared.edge.authorizer.admits_still(&actor.principal))
        {
            self.actor = identify(self.shared, self.caller, self.api_key.as_deref());
        }
    }

    /// Whether the client may call `/admin`, too.
    pub(super) fn is_operator(&self) -> bool {
        let is_local = || is_local(self.caller);
        self.shared.edge.authorizer.operator(self.api_key.as_deref(), is_local, Right::Operate).is_ok()
    }

    /// Goes back to the state of a new connection.
    pub(super) fn reset(&mut self) {
        (self.actor, self.api_key) = (identify(self.shared, self.caller, None), None);
        (self.database, self.dialect, self.transaction) = Default::default();
        self.replies = Replies::All;
        self.describe(|client| client.name.clear());
    }

    /// Reads or changes what `CLIENT LIST` says of this connection, and brings the rest of it up to date.
    pub(super) fn describe<T: Default>(&self, change: impl FnOnce(&mut Client) -> T) -> T {
        let mut open = self.shared.clients.open.lock();
        let Some(client) = open.get_mut(&self.id) else { return T::default() };
        (client.database, client.dialect) = (self.database, self.dialect);
        change(client)
    }

    /// How long the next command may be.
    pub(super) fn bounds(&self) -> Bounds {
        if self.actor.is_ok() { Bounds::new(self.shared.value_bytes_max) } else { Bounds::UNAUTHENTICATED }
    }

    /// Whether the next command cannot be redirected, queued or muted.
    pub(super) fn is_plain(&self) -> bool {
        self.port == Port::Plain && !self.transaction.is_open() && self.replies == Replies::All
    }

    /// The style of the reply to the command that was just planned.
    pub(super) fn next_style(&mut self) -> Style {
        let is_muted = !matches!(self.replies, Replies::All | Replies::After(0));
        if let Replies::After(left) = self.replies {
            self.replies = left.checked_sub(1).map_or(Replies::All, Replies::After);
        }
        Style { dialect: self.dialect, is_muted, is_in_transaction: false }
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.shared.clients.open.lock().remove(&self.id);
    }
}

fn identify(shared: &Shared, caller: &Caller, api_key: Option<&str>) -> Result<Actor, Denial> {
    Ok(Actor {
        principal: shared.edge.authorizer.client(api_key, || is_local(caller))?,
        edge: shared.edge.clone(),
    })
}

fn is_local(caller: &Caller) -> bool {
    caller.address.ip().to_canonical().is_loopback()
}
