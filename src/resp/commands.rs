//! The table of all commands, and the helpers shared by command handlers. The data commands come
//! from [`crate::commands`]; the others need a session or the whole cluster.
//!
//! A handler takes a [`Call`] and returns a [`Plan`]. The handler may update the session directly,
//! but does no I/O. Invariant: a plan is returned only if the client is authorized for every
//! operation in it.

mod client;
pub(super) mod cluster;
pub(super) mod data;
pub(super) mod info;
mod keyspace;
pub(super) mod names;
mod pubsub;
mod scripts;
pub(super) mod sentinel;
mod server;
mod statistics;
mod tracking;
pub(super) mod transaction;

use std::sync::LazyLock;

use bytes::Bytes;

use super::Port;
use super::blocking::Blocking;
use super::error::CommandResult;
use super::parser::Command;
use super::requester::Requester;
use super::session::Session;
use super::subscriptions::Change;
use super::tracking::TrackingOptions;
use crate::commands::{self, Error, Flags, KeyPositions, Reply, accepts_arity, excerpt};
use crate::membership::Readiness;
use crate::node::{Action, Eval, Job, Operation};
use crate::security::Right;
use crate::types::{Key, Scope, UnixMs, integer};

/// The memory that a command, and each of its keys, takes for its operation, result and reply.
pub(super) const OPERATION_OVERHEAD_BYTES: usize = 224;

/// How to execute a command.
pub(super) enum Plan {
    /// Send this reply; there is nothing to execute.
    Reply(Reply),
    /// Run this in a batch with the other commands that have arrived.
    Run(Action, Finish),
    /// Run this multi-step job after all earlier commands have completed.
    Sequential(Job),
    /// Record the current versions of these keys (`WATCH`).
    Watch(Vec<Operation>),
    /// Delete these keys after all earlier commands have completed.
    Flush(Vec<Scope>),
    /// Run this script, by itself or in a transaction.
    Eval(Box<Eval>),
    /// Change the connection's subscriptions.
    Subscribe(Box<Change>),
    /// Wait for an element or an entry.
    Block(Box<Blocking>),
    /// Turn client tracking on, or add to it.
    Track(Box<TrackingOptions>),
}

/// A callback that builds a command's reply from the replies of its operations.
pub(super) type Finish =
    Box<dyn FnOnce(&mut dyn Iterator<Item = Reply>) -> CommandResult + Send + Sync>;
type Planned = Result<Plan, Error>;

impl Plan {
    fn single(operation: Operation) -> Planned {
        Ok(Plan::Run(Action::One(operation), Box::new(first)))
    }

    fn sequential(job: impl Future<Output = CommandResult> + Send + 'static) -> Planned {
        Ok(Plan::Sequential(Box::pin(job)))
    }
}

fn reply(reply: Reply) -> Planned {
    Ok(Plan::Reply(reply))
}

/// Takes the next of an operation's replies.
pub(super) fn first(replies: &mut dyn Iterator<Item = Reply>) -> CommandResult {
    replies.next().unwrap_or(Reply::Null).into_result()
}

/// A command and the session that received it.
struct Call<'a, 'b> {
    spec: &'static Spec,
    command: &'a Command,
    session: &'a mut Session<'b>,
}

impl<'a> Call<'a, '_> {
    fn readiness(&self) -> Readiness {
        self.session.shared.edge.node.lifecycle().readiness()
    }

    /// Returns the replication role to report to clients. Health checks and Sentinel clients expect
    /// `master`. A node that is not serving reports its readiness instead. It never reports
    /// `slave`, because some clients cache that role and would keep treating the node as read-only.
    fn role(&self) -> &'static str {
        match self.readiness() {
            Readiness::Joining => "joining",
            Readiness::Serving => "master",
            Readiness::Stopping => "stopping",
            Readiness::NoQuorum => "no_quorum",
        }
    }

    fn len(&self) -> usize {
        self.command.len()
    }

    fn get(&self, index: usize) -> &'a [u8] {
        self.command.get(index)
    }

    fn value(&self, index: usize) -> Bytes {
        self.command.value(index)
    }

    /// Returns the argument at `index` in lowercase, for matching against keywords.
    fn keyword(&self, index: usize) -> String {
        excerpt(self.get(index)).to_ascii_lowercase()
    }

    fn integer(&self, index: usize) -> Result<i64, Error> {
        integer(self.get(index)).ok_or(Error::NOT_INTEGER)
    }

    fn key(&self, index: usize) -> Result<Key, Error> {
        Ok(self.session.database.key(self.get(index))?)
    }

    /// Treats every argument as a key and builds an operation for each.
    fn each(&self, operation: impl Fn(Key) -> Operation) -> Result<Vec<Operation>, Error> {
        // Collecting into a `Result` would lose the length and reallocate repeatedly.
        let mut operations = Vec::with_capacity(self.len() - 1);
        for index in 1..self.len() {
            operations.push(operation(self.key(index)?));
        }
        Ok(operations)
    }

    fn wall(&self) -> UnixMs {
        self.session.shared.edge.node.clock.wall()
    }

    fn requester(&self) -> Result<Requester, Error> {
        self.session.requester().cloned()
    }

    fn wrong_arity(&self) -> Error {
        Error::wrong_arity(self.spec.name)
    }

    fn unknown_subcommand(&self) -> Error {
        Error::unknown_subcommand(self.spec.name, self.get(1))
    }
}

/// An entry in the command table.
#[derive(Clone, Copy)]
pub(super) struct Spec {
    name: &'static str,
    /// The number of arguments, including the command name. As in Redis, `-n` means at least `n`.
    arity: i64,
    class: Class,
    keys: KeyPositions,
    plan: fn(&mut Call<'_, '_>) -> Planned,
    /// The row of a data command.
    data: Option<&'static commands::Spec>,
    /// The position in the table.
    index: usize,
    has_subcommands: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Read,
    Write,
    /// A connection or server command. Also available on the Sentinel port.
    Server,
    /// Like `Server`, but allowed before authentication.
    NoAuth,
}

macro_rules! table {
    ($($name:literal $arity:literal $class:ident $keys:ident $plan:expr;)*) => {
        &[$(Spec { name: $name, arity: $arity, class: Class::$class, keys: KeyPositions::$keys, plan: $plan, data: None, index: 0, has_subcommands: false }),*]
    };
}

static TABLE: LazyLock<Vec<Spec>> = LazyLock::new(|| {
    let data = commands::Spec::all()
        .filter(|spec| !spec.flags.contains(Flags::INTERNAL))
        .map(|spec| {
            let class = if spec.flags.contains(Flags::WRITE) {
                Class::Write
            } else {
                Class::Read
            };
            Spec {
                name: spec.name,
                arity: spec.arity,
                class,
                keys: spec.keys,
                plan: data::planner(spec),
                data: Some(spec),
                index: 0,
                has_subcommands: false,
            }
        });
    let rows = data.chain(OTHER_COMMANDS.iter().copied()).enumerate();
    rows.map(|(index, spec)| Spec {
        index,
        has_subcommands: names::has_subcommands(spec.name),
        ..spec
    })
    .collect()
});

/// The rows of the table by their first letter, which is faster than hashing a name.
static BY_INITIAL: LazyLock<Vec<Vec<&Spec>>> = LazyLock::new(|| {
    ('a'..='z')
        .map(|initial| {
            TABLE
                .iter()
                .filter(|spec| spec.name.starts_with(initial))
                .collect()
        })
        .collect()
});

const OTHER_COMMANDS: &[Spec] = table! {
    "dbsize"       1 Read   NONE  keyspace::dbsize;
    "scan"        -2 Read   NONE  keyspace::scan;
    "keys"         2 Read   NONE  keyspace::keys;
    "randomkey"    1 Read   NONE  keyspace::randomkey;
    "flushdb"     -1 Write  NONE  keyspace::flushdb;
    "flushall"    -1 Write  NONE  keyspace::flushall;

    "wait"         3 Read   NONE  server::wait;
    "waitaof"      4 Read   NONE  server::waitaof;

    "multi"        1 Write  NONE  transaction::multi;
    "exec"         1 Write  NONE  transaction::exec;
    "discard"      1 Write  NONE  transaction::discard;
    "watch"       -2 Read   ALL   transaction::watch;
    "unwatch"      1 Read   NONE  transaction::unwatch;

    "eval"        -3 Write  NONE  scripts::eval;
    "evalsha"     -3 Write  NONE  scripts::eval;
    "eval_ro"     -3 Read   NONE  scripts::eval;
    "evalsha_ro"  -3 Read   NONE  scripts::eval;
    "script"      -2 Write  NONE  scripts::script;
    "function"    -2 Write  NONE  scripts::function;

    "publish"       3 Write  NONE  pubsub::publish;
    "spublish"      3 Write  FIRST pubsub::publish;
    "pubsub"       -2 Read   NONE  pubsub::pubsub;
    "subscribe"    -2 Server NONE  pubsub::change;
    "psubscribe"   -2 Server NONE  pubsub::change;
    "ssubscribe"   -2 Read   ALL   pubsub::change;
    "unsubscribe"  -1 Server NONE  pubsub::change;
    "punsubscribe" -1 Server NONE  pubsub::change;
    "sunsubscribe" -1 Read   ALL   pubsub::change;

    "hello"       -1 NoAuth   NONE  server::hello;
    "auth"        -2 NoAuth   NONE  server::auth;
    "quit"        -1 NoAuth   NONE  server::quit;
    "reset"        1 NoAuth   NONE  server::reset;
    "ping"        -1 Server NONE  server::ping;
    "echo"         2 Server NONE  |call| reply(Reply::Bulk(call.value(1)));
    "select"       2 Server NONE  server::select;
    "client"      -2 Server NONE  client::client;
    "command"     -1 Server NONE  server::command;
    "config"      -2 Server NONE  server::config;
    "info"        -1 Server NONE  info::info;
    "slowlog"     -2 Server NONE  statistics::slowlog;
    "latency"     -2 Server NONE  statistics::latency;
    "time"         1 Server NONE  server::time;
    "role"         1 Server NONE  sentinel::role;
    "sentinel"    -2 Server NONE  sentinel::sentinel;
    "cluster"     -2 Server NONE  cluster::cluster;
    "readonly"     1 Server NONE  |_| reply(Reply::OK);
    "readwrite"    1 Server NONE  |_| reply(Reply::OK);
    "asking"       1 Server NONE  |_| reply(Reply::OK);
};

/// The common commands of Redis that shoal lacks, each group with what to use instead.
const UNSUPPORTED: [(&str, &str); 15] = [
    (
        "xreadgroup xack xgroup xpending xclaim xautoclaim xdelex xackdel",
        commands::NO_GROUPS,
    ),
    ("bitop", "use sets, and SINTERSTORE or SUNIONSTORE"),
    (
        "geoadd geodist geohash geopos geosearch geosearchstore georadius georadius_ro georadiusbymember georadiusbymember_ro",
        "shoal has no geospatial indexes; keep them on Redis",
    ),
    (
        "save bgsave bgrewriteaof lastsave dump restore migrate restore-asking sync psync replconf",
        "use `shoal copy` to copy keys to a file or another server",
    ),
    ("move swapdb", "use COPY with the option DB, and DEL"),
    (
        "hexpire hexpireat hexpiretime hpexpire hpexpireat hpexpiretime hpersist httl hpttl hgetex hsetex",
        "fields have no TTL; use EXPIRE, or a key for each field",
    ),
    ("delex digest hgetdel lcs msetex", "use MULTI or a script"),
    ("fcall fcall_ro", "shoal has no functions; use EVAL"),
    (
        "sort sort_ro",
        "use a sorted set, or sort in the application",
    ),
    (
        "monitor",
        "turn on the setting access-log, which needs no restart",
    ),
    ("acl", "use `shoal key` to create API keys"),
    (
        "failover replicaof slaveof",
        "nodes replicate and fail over by themselves; use --join",
    ),
    ("shutdown", "use `shoal leave`, or SIGTERM"),
    (
        "debug lolwut pfdebug pfselftest",
        "use INFO, or `shoal doctor`",
    ),
    ("module", "shoal has no modules; use EVAL"),
];

/// Returns the memory that planning and executing `command` takes, in bytes. `spec` is its row in
/// the table.
pub(super) fn execution_bytes(
    session: &Session<'_>,
    spec: Option<&Spec>,
    command: &Command,
) -> usize {
    // Planning copies each key out of the command.
    let key_bytes = |index| OPERATION_OVERHEAD_BYTES + Key::heap_bytes(command.get(index).len());
    let argument_bytes = match spec {
        Some(Spec { name: "exec", .. }) => session.transaction.execution_bytes(),
        Some(spec) if spec.name.starts_with("eval") || spec.is_pubsub() => {
            OPERATION_OVERHEAD_BYTES * (command.len() - 1)
        }
        Some(spec) => spec.key_indexes(command).map(key_bytes).sum(),
        None => 0,
    };
    OPERATION_OVERHEAD_BYTES + argument_bytes
}

/// Whether a valid command waits for `EXEC`.
pub(super) fn is_queued(session: &Session<'_>, spec: &Spec) -> bool {
    session.transaction.is_open()
        && !["exec", "discard", "multi", "watch", "quit", "reset"].contains(&spec.name)
}

/// Returns how to execute a [valid](validate) command. `spec` is its row in the table.
pub(super) fn plan(session: &mut Session<'_>, spec: &'static Spec, command: &Command) -> Planned {
    if spec.is_write() {
        session.begin_write();
    }
    let plan = (spec.plan)(&mut Call {
        spec,
        command,
        session,
    })?;
    // The commands of an `Exec` are checked as they are added.
    let operations = match &plan {
        Plan::Run(action, _) => action.operations(),
        Plan::Watch(operations) => operations,
        _ => &[],
    };
    for operation in operations {
        session.requester()?.check(operation)?;
    }
    Ok(plan)
}

/// Checks that a command is available on this port, that it has the right number of
/// arguments, and that the client is authorized to run it.
pub(super) fn validate(
    session: &mut Session<'_>,
    spec: Option<&'static Spec>,
    command: &Command,
) -> Result<&'static Spec, Error> {
    let Some(spec) = spec.filter(|spec| spec.is_available_on(session.port)) else {
        // Close the connection if the input looks like an HTTP request. This prevents
        // cross-protocol scripting, in which a web page makes a browser send a request whose body
        // contains Redis commands.
        session.is_closing |= ["post", "host:"]
            .iter()
            .any(|word| command.get(0).eq_ignore_ascii_case(word.as_bytes()));
        return Err(unknown(command));
    };

    if !accepts_arity(spec.arity, command.len()) {
        let error = Error::wrong_arity(spec.name);
        return Err(match spec.name {
            "exec" => Error::with_code(
                "EXECABORT",
                format!("Transaction discarded because of: {}", error.message),
            ),
            _ => error,
        });
    }

    if session.is_listening()
        && !spec.name.ends_with("subscribe")
        && !["ping", "quit", "reset"].contains(&spec.name)
    {
        return Err(Error::new(format!(
            "Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
            spec.name
        )));
    }
    if session.transaction.is_open() && spec.name.ends_with("subscribe") {
        return Err(Error::unsupported(format!(
            "'{}' is not allowed in a transaction",
            spec.name
        )));
    }

    // The whole transaction runs, and is logged, for one API key.
    if session.transaction.is_open() && logs_in(spec, command) {
        return Err(Error::unsupported(
            "authentication is not allowed in a transaction; send it before MULTI",
        ));
    }

    if spec.class != Class::NoAuth {
        let requester = session.requester()?;
        // Inside a transaction, check permissions before queuing the command, so that a denial
        // aborts the whole transaction. If the check ran only at `EXEC`, the other commands would
        // still execute.
        if session.transaction.is_open() && spec.keys != KeyPositions::NONE {
            let right = if spec.class == Class::Write {
                Right::Write
            } else {
                Right::Read
            };
            for name in spec.key_indexes(command).map(|index| command.get(index)) {
                requester
                    .principal
                    .check_name(right, name)
                    .map_err(|denial| requester.deny(&denial))?;
            }
        }
    }
    Ok(spec)
}

fn logs_in(spec: &Spec, command: &Command) -> bool {
    let is_auth = |word: &[u8]| word.eq_ignore_ascii_case(b"auth");
    spec.class == Class::NoAuth && command.from(0).any(is_auth)
}

fn unknown(command: &Command) -> Error {
    let name = excerpt(command.get(0));
    let arguments: String = command
        .from(1)
        .take(3)
        .map(|argument| format!("'{:.40}' ", excerpt(argument)))
        .collect();
    // A mistyped command gets the same `ERR` as from Redis.
    let (code, hint) = match alternative(command.get(0)) {
        Some(alternative) => (Error::UNSUPPORTED, format!("({alternative})")),
        None => ("ERR", String::new()),
    };
    Error::with_code(
        code,
        format!("unknown command '{name}', with args beginning with: {arguments}{hint}"),
    )
}

/// Returns what to use instead of a command of Redis that shoal lacks.
fn alternative(name: &[u8]) -> Option<&'static str> {
    // The names of module commands have a dot.
    let name = if name.contains(&b'.') {
        b"module"
    } else {
        name
    };
    let is_listed = |names: &str| {
        names
            .split(' ')
            .any(|listed| name.eq_ignore_ascii_case(listed.as_bytes()))
    };
    UNSUPPORTED
        .into_iter()
        .find(|(names, _)| is_listed(names))
        .map(|(_, alternative)| alternative)
}

impl Spec {
    /// Looks up a command by name, ignoring case.
    pub(super) fn find(name: &[u8]) -> Option<&'static Spec> {
        let candidates = BY_INITIAL.get(usize::from(
            name.first()?.to_ascii_lowercase().checked_sub(b'a')?,
        ))?;
        candidates
            .iter()
            .copied()
            .find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
    }

    /// The indexes of the arguments of `command` that are keys.
    fn key_indexes(&self, command: &Command) -> impl Iterator<Item = usize> + use<> {
        self.keys.indexes(command.len(), |index| command.get(index))
    }

    /// The arguments that a cluster client treats as keys. They include the `KEYS` of a script.
    fn declared_keys(&self) -> KeyPositions {
        if self.name.starts_with("eval") {
            KeyPositions::SCRIPT
        } else {
            self.keys
        }
    }

    /// The index of the first argument of `command` that is a key, or one of the `KEYS` of a
    /// script.
    pub(super) fn first_key(&self, command: &Command) -> Option<usize> {
        match self.keys.fixed {
            [1, ..] => Some(1),
            _ => self
                .declared_keys()
                .indexes(command.len(), |index| command.get(index))
                .next(),
        }
    }

    /// Whether planning the command is what executes it.
    pub(super) fn is_immediate(&self) -> bool {
        matches!(self.class, Class::Server | Class::NoAuth)
    }

    pub(super) fn name(&self) -> &'static str {
        self.name
    }

    /// Whether the command only reads, so that it may be abandoned.
    pub(super) fn is_read(&self) -> bool {
        self.class == Class::Read
    }

    /// See [`commands::Spec::asks_all_owners`].
    fn asks_all_owners(&self, command: &Command) -> bool {
        self.data
            .is_some_and(|data| data.asks_all_owners(command.get(1)))
    }

    fn is_pubsub(&self) -> bool {
        self.name.ends_with("subscribe") || matches!(self.name, "publish" | "spublish" | "pubsub")
    }

    pub(super) fn is_write(&self) -> bool {
        self.class == Class::Write
    }

    /// Returns whether the command is available on `port`. `SENTINEL` works only on the Sentinel
    /// port, because some clients use that command to detect whether a server is a sentinel.
    fn is_available_on(&self, port: Port) -> bool {
        match port {
            Port::Sentinel => matches!(self.class, Class::Server | Class::NoAuth),
            Port::Plain | Port::Cluster => self.name != "sentinel",
        }
    }
}
