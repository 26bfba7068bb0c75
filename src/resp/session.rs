//! Per-connection state: the client's identity, selected database, protocol version and
//! transaction.
//!
//! Invariant: changes to the API key file also apply to clients that have already authenticated.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::commands::cluster::Redirects;
use super::commands::transaction::MultiState;
use super::commands::{self, Plan, Spec};
use super::error::CANCELED;
use super::parser::{Command, CommandLimits};
use super::pipeline::ReplyMode;
use super::record::Received;
use super::reply::RespVersion;
use super::requester::Requester;
use super::subscriptions::Subscriptions;
use super::tracking::Tracking;
use super::{Port, Resp, Shared};
use crate::commands::{Error, Reply, Uncommitted};
use crate::edge::{Caller, Client, Denial, Principal, Tenant};
use crate::node::{self, Keyless, NodeError};
use crate::pubsub::Message;
use crate::runtime::Now;
use crate::security::Right;
use crate::telemetry::Limit;
use crate::types::{Database, UptimeMs};

pub(super) struct Session<'a> {
    pub(super) shared: &'a Arc<Shared>,
    pub(super) port: Port,
    pub(super) caller: &'a Caller,
    pub(super) client: Arc<Client>,
    /// The authenticated client, or the reason why access is denied.
    pub(super) requester: Result<Requester, Denial>,
    api_key: Option<String>,
    pub(super) database: Database,
    pub(super) resp_version: RespVersion,
    pub(super) replies: Replies,
    pub(super) transaction: MultiState,
    /// `None` while there is no subscription.
    pub(super) subscriptions: Option<Box<Subscriptions>>,
    /// `None` while client tracking is off.
    pub(super) tracking: Option<Box<Tracking>>,
    /// The name of the master that the client has asked this sentinel for.
    pub(super) master_name: Option<String>,
    pub(super) redirects: Redirects,
    /// The tenant's degraded writes before the first write that no `WAIT` has covered.
    degraded_before: Option<u64>,
    /// For a command in a transaction, the writes before it.
    pub(super) uncommitted: Option<Arc<Uncommitted>>,
    /// When the commands that are being served arrived.
    pub(super) arrived: Option<Now>,
    /// Cancels the scans in the pending transactions, once the client has gone.
    pub(super) gone: Option<CancellationToken>,
    /// Whether to close the connection after this command.
    pub(super) is_closing: bool,
}

/// A client apart from its connection, for whom a script or a transaction runs commands.
pub(super) struct Detached {
    shared: Arc<Shared>,
    port: Port,
    caller: Caller,
    requester: Requester,
    /// See [`Session::gone`]. A script has none, because its writes can depend on its scans.
    pub(super) gone: Option<CancellationToken>,
}

impl node::Client for Detached {
    fn plan(
        &self,
        database: Database,
        uncommitted: Uncommitted,
        command: &[Bytes],
    ) -> Result<Keyless, Error> {
        let requester = self.requester.clone();
        let mut session = Session::unlisted(&self.shared, self.port, &self.caller, Ok(requester));
        session.database = database;
        session.uncommitted = Some(Arc::new(uncommitted));
        let command = &Command::of(command);
        let spec = commands::validate(&mut session, Spec::find(command.get(0)), command)?;

        match commands::plan(&mut session, spec, command)? {
            Plan::Flush(scopes) => {
                let Requester {
                    edge, principal, ..
                } = self.requester.clone();
                let (flushed, caller) = (scopes.clone(), self.caller.clone());
                let flush = async move { edge.flush(flushed, &principal, &caller).await };
                Ok(Keyless::Flush(scopes, flush.boxed()))
            }
            Plan::Sequential(job) => {
                let gone = self.gone.clone().unwrap_or_default();
                let job = gone.run_until_cancelled_owned(job);
                let job = job.map(|result| result.unwrap_or(Ok(Reply::Error(CANCELED))));
                Ok(Keyless::Read(job.boxed()))
            }
            Plan::Reply(reply) => Ok(Keyless::Read(async { Ok(reply) }.boxed())),
            _ => Err(Error::new("internal error: unexpected plan")),
        }
    }

    fn check_message(&self, message: Message) -> Result<Message, NodeError> {
        let Requester {
            edge, principal, ..
        } = &self.requester;
        let checked = edge.check_message::<Error>(principal, message);
        checked.map_err(|error| NodeError::TooLarge(error.message.into()))
    }
}

/// Which commands get a reply (`CLIENT REPLY`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Replies {
    All,
    /// Skip this many replies, then return to `All`.
    Skip(u8),
    None,
}

impl<'a> Session<'a> {
    pub(super) fn new(Resp { shared, port }: &'a Resp, caller: &'a Caller) -> Session<'a> {
        let mut session = Session::unlisted(shared, *port, caller, identify(shared, caller, None));
        session.client = shared
            .edge
            .redis_clients
            .add(caller, shared.edge.node.clock.uptime_ms());
        session.redirects.known = (*port == Port::Cluster).then(|| shared.table());
        session
    }

    /// Creates a session that `CLIENT LIST` does not show, as for the commands of a script.
    fn unlisted(
        shared: &'a Arc<Shared>,
        port: Port,
        caller: &'a Caller,
        requester: Result<Requester, Denial>,
    ) -> Session<'a> {
        Session {
            shared,
            port,
            caller,
            client: Client::new(0, caller, UptimeMs::default()),
            requester,
            api_key: None,
            database: Database::default(),
            resp_version: RespVersion::default(),
            replies: Replies::All,
            transaction: MultiState::default(),
            subscriptions: None,
            tracking: None,
            master_name: None,
            redirects: Redirects::default(),
            degraded_before: None,
            uncommitted: None,
            arrived: None,
            gone: None,
            is_closing: false,
        }
    }

    /// Returns the authenticated client, or an error if access is denied.
    pub(super) fn detach(&self) -> Result<Detached, Error> {
        let requester = self.requester()?.clone();
        Ok(Detached {
            shared: self.shared.clone(),
            port: self.port,
            caller: self.caller.clone(),
            requester,
            gone: None,
        })
    }

    /// The authenticated client, or an error if access is denied.
    pub(super) fn requester(&self) -> Result<&Requester, Error> {
        self.requester.as_ref().map_err(|denial| {
            let limit = if matches!(denial, Denial::NoKeys) {
                Limit::Forbidden
            } else {
                Limit::Unauthorized
            };
            self.shared.edge.node.metrics.refuse(limit);
            denial.into()
        })
    }

    /// Authenticates the connection with an API key. `name` is the Redis username.
    pub(super) fn authenticate(&mut self, name: &[u8], api_key: &[u8]) -> Result<(), Error> {
        let api_key = String::from_utf8_lossy(api_key);
        match identify(self.shared, self.caller, Some(&api_key)) {
            Ok(requester)
                if self
                    .subscriptions
                    .as_ref()
                    .is_some_and(|own| !own.belongs_to(&requester)) =>
            {
                Err(Error::new(
                    "cannot change the API key of a connection that has subscriptions",
                ))
            }
            Ok(requester)
                if self
                    .tracking
                    .as_ref()
                    .is_some_and(|own| !own.is_for(&requester)) =>
            {
                Err(Error::new(
                    "cannot change the API key of a connection that tracks keys",
                ))
            }
            Ok(requester) if requester.principal.has_username(name) => {
                // If no API keys are configured, `AUTH` accepts any string. Do not store such a
                // string, because a client could waste memory by sending a very large one.
                self.api_key =
                    matches!(requester.principal, Principal::Client(_)).then(|| api_key.into());
                self.requester = Ok(requester);
                Ok(())
            }
            Err(denial @ Denial::NoKeys) => Err((&denial).into()),
            _ => {
                self.shared.edge.node.metrics.refuse(Limit::Unauthorized);
                if self.shared.log_limiter.should_log(()) {
                    let peer = self.caller.address;
                    warn!(%peer, log_rate_limited = true, "AUTH rejected: invalid API key");
                }
                Err(Error::from_static(
                    "WRONGPASS",
                    "invalid username-password pair or user is disabled.",
                ))
            }
        }
    }

    /// Re-authenticates the client if a reload of the API key file changed its permissions. Returns
    /// whether it did.
    pub(super) fn refresh_auth(&mut self) -> bool {
        let authorizer = &self.shared.edge.authorizer;
        let is_outdated = self
            .requester
            .as_ref()
            .is_ok_and(|requester| !authorizer.is_still_valid(&requester.principal));
        if is_outdated {
            self.requester = identify(self.shared, self.caller, self.api_key.as_deref());
        }
        is_outdated
    }

    /// Returns whether the client is an operator, that is, whether it may use the `/admin` HTTP
    /// API.
    pub(super) fn is_operator(&self) -> bool {
        let is_local = || is_local(self.caller);
        self.shared
            .edge
            .authorizer
            .operator(self.api_key.as_deref(), is_local, Right::Operate)
            .is_ok()
    }

    /// Resets the session to the state of a new connection.
    pub(super) fn reset(&mut self) {
        (self.requester, self.api_key) = (identify(self.shared, self.caller, None), None);
        (
            self.database,
            self.resp_version,
            self.transaction,
            self.subscriptions,
            self.tracking,
        ) = Default::default();
        self.replies = Replies::All;
        self.client.state.lock().name.clear();
    }

    /// The tenant that pays for the connection's work.
    pub(super) fn tenant(&self) -> &Arc<Tenant> {
        self.requester
            .as_ref()
            .map_or(&self.shared.edge.tenants.unauthenticated, |requester| {
                &requester.tenant
            })
    }

    /// Notes that a write is about to run, for [`Session::take_degraded`].
    pub(super) fn begin_write(&mut self) {
        if self.degraded_before.is_none() {
            self.degraded_before = Some(self.tenant().degraded_writes.load(Ordering::Relaxed));
        }
    }

    /// Returns whether a write since the previous call may have missed a replica.
    pub(super) fn take_degraded(&mut self) -> bool {
        let degraded = self.tenant().degraded_writes.load(Ordering::Relaxed);
        self.degraded_before
            .take()
            .is_some_and(|before| before != degraded)
    }

    /// The size limits for the next command.
    pub(super) fn command_limits(&self) -> CommandLimits {
        if self.requester.is_ok() {
            CommandLimits::new(
                self.shared.value_bytes_max,
                self.shared.edge.tenants.bytes_max(),
            )
        } else {
            CommandLimits::UNAUTHENTICATED
        }
    }

    /// Returns whether the next command can take the fast path or be redirected: the port serves
    /// keys, no transaction is open, and replies are enabled.
    pub(super) fn is_plain(&self) -> bool {
        self.port != Port::Sentinel
            && !self.transaction.is_open()
            && self.replies == Replies::All
            && !self.is_listening()
    }

    /// Whether the client could not tell a reply from a message, and may therefore send only a few
    /// commands.
    pub(super) fn is_listening(&self) -> bool {
        self.subscriptions.is_some() && self.resp_version == RespVersion::Resp2
    }

    /// Returns the reply mode for the current command, and advances the `CLIENT REPLY SKIP`
    /// counter.
    pub(super) fn next_reply_mode(&mut self, received: Option<Received>) -> ReplyMode {
        let is_muted = !matches!(self.replies, Replies::All | Replies::Skip(0));
        if let Replies::Skip(left) = self.replies {
            self.replies = left.checked_sub(1).map_or(Replies::All, Replies::Skip);
        }
        ReplyMode {
            resp_version: self.resp_version,
            is_muted,
            received,
        }
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.shared.edge.redis_clients.remove(&self.client);
    }
}

fn identify(shared: &Shared, caller: &Caller, api_key: Option<&str>) -> Result<Requester, Denial> {
    let principal = shared
        .edge
        .authorizer
        .client(api_key, || is_local(caller))?;
    Ok(Requester {
        tenant: shared.edge.tenants.of(&principal),
        principal,
        edge: shared.edge.clone(),
    })
}

fn is_local(caller: &Caller) -> bool {
    caller.address.ip().to_canonical().is_loopback()
}
