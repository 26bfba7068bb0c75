//! Client tracking: a connection watches the keys that it reads, or all keys with some prefixes,
//! and is told when they change. See "Client-side caching" in the documentation of Redis.
//!
//! Invariants:
//! - A key is watched before it is read, and its invalidation follows the reply to that read.
//!   Clients ignore one for a read in flight.
//! - The invalidations that a connection's writes cause go out with the replies to those writes.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::mem;

use bytes::Bytes;

use super::reply::RespVersion;
use super::requester::Requester;
use super::session::Session;
use super::wire::Wire;
use crate::commands::{Error, Reply};
use crate::edge::{Edge, Invalidations, TrackingState};
use crate::feed::Fired;
use crate::node::{Action, NodeError, Redirect};
use crate::security::Right;
use crate::types::{Database, Key, Scope, Slot, SlotSet, is_injected};

/// The channel on which a RESP2 connection gets the invalidations of another.
pub(super) const INVALIDATE_CHANNEL: &str = "__redis__:invalidate";

/// Which keys a connection tracks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Those that it reads.
    Default,
    /// Those that it reads after `CLIENT CACHING YES`.
    OptIn,
    /// Those that it reads, except after `CLIENT CACHING NO`.
    OptOut,
    /// All with its prefixes.
    Broadcast,
}

/// The options of a valid `CLIENT TRACKING ON`.
pub(super) struct TrackingOptions {
    pub(super) mode: Mode,
    /// The prefixes to add. Empty unless the mode is [`Mode::Broadcast`].
    pub(super) prefixes: Vec<Box<[u8]>>,
    pub(super) redirect: Option<u64>,
}

/// The tracking of one connection.
pub(super) struct Tracking {
    pub(super) mode: Mode,
    /// As the client has given them.
    pub(super) prefixes: BTreeSet<Box<[u8]>>,
    /// The argument of a `CLIENT CACHING` that applies to the next command.
    pub(super) caching: Option<bool>,
    edge: Edge,
    own: Invalidations,
    target: Target,
    /// The keys that the pending commands read.
    reads: Vec<Key>,
    /// The slots that the connection has changed since it last sent invalidations.
    written: SlotSet,
}

/// The connection that gets the invalidations.
enum Target {
    Own,
    Local(u64),
    /// Its node watches every key that this connection could cache.
    Remote(u64),
    /// It has closed, and this connection has been told so.
    Broken(u64),
}

impl Tracking {
    /// Turns tracking on for a session, or changes its target and adds prefixes.
    pub(super) async fn turn_on(
        session: &mut Session<'_>,
        options: TrackingOptions,
    ) -> Result<(), Error> {
        let requester = session.requester()?.clone();
        let edge = &requester.edge;
        edge.node
            .lifecycle()
            .check_serving()
            .map_err(NodeError::from)?;

        let earlier = session.tracking.iter().flat_map(|own| &own.prefixes);
        let prefixes = BTreeSet::from_iter(earlier.chain(&options.prefixes).cloned());
        let readable = readable(&requester, &prefixes)?;
        let target = Target::find(&requester, options.redirect, &readable).await?;

        let was_off = session.tracking.is_none();
        let tracking = session.tracking.get_or_insert_with(|| {
            Box::new(Tracking {
                mode: options.mode,
                prefixes: BTreeSet::new(),
                caching: None,
                edge: edge.clone(),
                own: edge.invalidations(&requester.principal),
                target: Target::Own,
                reads: Vec::new(),
                written: SlotSet::empty(),
            })
        });

        if options.mode == Mode::Broadcast
            && !matches!(target, Target::Remote(_))
            && let Err(error) = tracking.own.watcher.watch_prefixes(&readable).await
        {
            session.tracking.take_if(|_| was_off);
            return Err(NodeError::from(error).into());
        }
        tracking.mode = options.mode;
        tracking.prefixes = prefixes;
        tracking.target = target;
        Ok(())
    }

    /// Notes what a command that is about to run reads.
    pub(super) fn note_reads(&mut self, action: &Action) {
        let is_tracked = match self.mode {
            Mode::Default => true,
            Mode::OptIn => self.caching == Some(true),
            Mode::OptOut => self.caching != Some(false),
            Mode::Broadcast => false,
        };
        if is_tracked && !matches!(self.target, Target::Remote(_)) {
            // The `KEYS` of a script have not been checked.
            let may_read = |key: &Key| self.own.principal.check(Right::Read, key).is_ok();
            let keys = action.tracked_keys().into_iter();
            self.reads.extend(keys.filter(may_read));
        }
    }

    /// Watches the keys of [`Tracking::note_reads`]. Call this before their commands run.
    pub(super) async fn watch(&mut self) {
        if !self.reads.is_empty() && !is_injected("read-before-watch") {
            self.watch_reads().await;
        }
    }

    /// Whether the tracking would be the same for `requester`.
    pub(super) fn is_for(&self, requester: &Requester) -> bool {
        self.own.are_for(&requester.principal)
    }

    pub(super) fn state(&self) -> TrackingState {
        let (redirect, is_broken) = match &self.target {
            Target::Own => (0, false),
            Target::Local(id) | Target::Remote(id) => (*id, false),
            Target::Broken(id) => (*id, true),
        };
        TrackingState {
            is_broadcast: self.mode == Mode::Broadcast,
            redirect,
            is_broken,
        }
    }

    async fn watch_reads(&mut self) {
        let keys = mem::take(&mut self.reads);
        let slots = keys.iter().map(Key::slot).collect();
        self.edge.node.feed.cover(slots).await;
        self.own.watcher.watch(&keys);
    }

    /// Sends what has fired to the target.
    async fn send(&mut self, outlet: Outlet, wire: &mut Wire) -> io::Result<()> {
        if is_injected("read-before-watch") {
            self.watch_reads().await;
        }
        if !self.written.is_empty() && !is_injected("own-write-is-late") {
            let written = mem::take(&mut self.written);
            self.edge.node.feed.catch_up(&written).await;
        }

        for fired in self.own.watcher.drain() {
            match &self.target {
                Target::Own => outlet.send(fired, self.mode, wire).await?,
                Target::Local(id) => {
                    let target = self.edge.redis_clients.get(*id);
                    if let Some(other) = target.as_ref().and_then(|other| other.redirected.get()) {
                        other.watcher.tell(&fired);
                    } else {
                        outlet.report_broken(*id, wire).await?;
                        self.target = Target::Broken(*id);
                    }
                }
                Target::Remote(_) | Target::Broken(_) => {}
            }
        }
        Ok(())
    }
}

impl Target {
    /// Finds the client with the ID `redirect`. One at another node gets the invalidations of all
    /// keys with `prefixes`.
    async fn find(
        requester: &Requester,
        redirect: Option<u64>,
        prefixes: &[Box<[u8]>],
    ) -> Result<Target, Error> {
        let Some(id) = redirect else {
            return Ok(Target::Own);
        };

        let (edge, tenant) = (&requester.edge, requester.tenant_name());
        let target = if let Some(client) = edge.redis_clients.get(id) {
            let is_allowed = edge.redirect_to(&client, tenant, prefixes).is_some();
            is_allowed.then_some(Target::Local(id))
        } else {
            let redirect = Redirect {
                client: id,
                tenant: tenant.into(),
                prefixes: prefixes.into(),
            };
            let _in_flight = requester.tenant.begin(1).await?;
            let is_found = edge.node.redirects.send(redirect).await;
            is_found.then_some(Target::Remote(id))
        };
        target.ok_or(Error::new(
            "The client ID you want redirect to does not exist",
        ))
    }
}

/// How a connection can be sent an invalidation.
#[derive(Clone, Copy)]
enum Outlet {
    Push,
    /// As a message on [`INVALIDATE_CHANNEL`].
    Message,
    /// Its client could not tell one from a reply. As in Redis, it gets none.
    None,
}

impl Outlet {
    fn of(session: &Session<'_>) -> Outlet {
        match session.resp_version {
            RespVersion::Resp3 => Outlet::Push,
            RespVersion::Resp2 if session.is_listening() => Outlet::Message,
            RespVersion::Resp2 => Outlet::None,
        }
    }

    /// As in Redis, only a broadcast names several keys at once. One that is redirected does not.
    async fn send(self, fired: Fired, mode: Mode, wire: &mut Wire) -> io::Result<()> {
        let Fired::Keys(keys) = fired else {
            return self.invalidate(Reply::NullArray, wire).await;
        };
        let name = |key: &Key| Reply::Bulk(Bytes::copy_from_slice(Database::strip(key.as_bytes())));
        for keys in keys.chunks(if mode == Mode::Broadcast {
            keys.len()
        } else {
            1
        }) {
            let names = Reply::Array(keys.iter().map(name).collect());
            self.invalidate(names, wire).await?;
        }
        Ok(())
    }

    async fn invalidate(self, names: Reply, wire: &mut Wire) -> io::Result<()> {
        let word = |text: &'static str| Reply::Bulk(text.into());
        match self {
            Outlet::Push => {
                let push = [word("invalidate"), names];
                wire.push(&push, RespVersion::Resp3).await
            }
            Outlet::Message => {
                let message = [word("message"), word(INVALIDATE_CHANNEL), names];
                wire.push(&message, RespVersion::Resp2).await
            }
            Outlet::None => Ok(()),
        }
    }

    async fn report_broken(self, id: u64, wire: &mut Wire) -> io::Result<()> {
        let Outlet::Push = self else {
            return Ok(());
        };
        let push = [
            Reply::bulk("tracking-redir-broken"),
            Reply::Integer(id as i64),
        ];
        wire.push(&push, RespVersion::Resp3).await
    }
}

/// Notes the slots that a command of any connection has changed.
pub(super) fn note_writes<S: Iterator<Item = Slot>>(
    session: &mut Session<'_>,
    slots: impl Fn() -> S,
) {
    session.shared.edge.node.feed.note_writes(slots());
    if let Some(tracking) = &mut session.tracking {
        for slot in slots() {
            tracking.written.insert(slot);
        }
    }
}

/// Waits until there is something for [`send`] to do.
pub(super) async fn ready(session: &Session<'_>) {
    let until_ready = async |invalidations: &Invalidations| {
        let authorizer = &session.shared.edge.authorizer;
        tokio::select! {
            biased;
            () = invalidations.watcher.fired() => {}
            () = authorizer.until_changed(&invalidations.principal) => {}
        }
    };
    let own = async {
        match &session.tracking {
            Some(tracking) => until_ready(&tracking.own).await,
            None => pending().await,
        }
    };
    let redirected = async { until_ready(session.client.redirected.wait().await).await };

    tokio::select! {
        biased;
        () = own => {}
        () = redirected => {}
    }
}

/// Buffers the invalidations that have fired so far. No command may be pending.
///
/// # Errors
/// Fails if the API key has changed. The connection must then close, which empties its client's
/// cache.
pub(super) async fn send(session: &mut Session<'_>, wire: &mut Wire) -> io::Result<()> {
    let own = session.tracking.as_ref().map(|tracking| &tracking.own);
    for invalidations in own.into_iter().chain(session.client.redirected.get()) {
        check_api_key(session, invalidations)?;
    }

    let outlet = Outlet::of(session);
    if let Some(tracking) = &mut session.tracking {
        tracking.send(outlet, wire).await?;
    }
    if let Some(redirected) = session.client.redirected.get() {
        for fired in redirected.watcher.drain() {
            outlet.send(fired, Mode::Default, wire).await?;
        }
    }
    Ok(())
}

fn check_api_key(session: &Session<'_>, invalidations: &Invalidations) -> io::Result<()> {
    const REASON: &str = "the API key of a client that gets invalidations has changed";
    let edge = &session.shared.edge;
    let requester = session.requester.as_ref();
    let is_same = requester.is_ok_and(|own| invalidations.are_for(&own.principal));
    if is_same && edge.authorizer.is_still_valid(&invalidations.principal) {
        return Ok(());
    }
    edge.report_closed(
        session.tenant(),
        session.caller.address,
        "client|tracking",
        REASON,
    );
    Err(io::Error::other(REASON))
}

/// Returns the parts of `prefixes` that the client may read. Without any, it returns all that it may.
fn readable(
    requester: &Requester,
    prefixes: &BTreeSet<Box<[u8]>>,
) -> Result<Vec<Box<[u8]>>, Error> {
    let everything = prefixes.is_empty().then(Box::default);
    let principal = &requester.principal;
    let mut readable = Vec::new();
    for prefix in prefixes.iter().chain(&everything) {
        // In database 1, because no prefix there can name another database.
        let database = Database::new(1).unwrap_or_default();
        let scopes = principal.scopes(Right::Read, database.scope(prefix));
        let scopes = scopes.map_err(|denial| requester.deny(&denial))?;
        if scopes.is_empty() {
            let denied = principal.check_name(Right::Read, prefix);
            denied.map_err(|denial| requester.deny(&denial))?;
        }
        let name = |scope: &Scope| Database::strip(scope.prefix()).into();
        readable.extend(scopes.iter().map(name));
    }
    Ok(readable)
}
