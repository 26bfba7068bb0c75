//! The command table and the helpers shared by command handlers.
//!
//! A handler takes a [`Call`] and returns a [`Plan`]. The handler may update the session directly, but does
//! no I/O. Invariant: a plan is returned only if the client is authorized for every operation in it.

pub(super) mod cluster;
mod expiry;
mod hashes;
mod keyspace;
pub(super) mod scripts;
mod sentinel;
mod server;
mod strings;
pub(super) mod transaction;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use smallvec::{SmallVec, smallvec};

use self::transaction::Watched;
use super::Port;
use super::error::{CommandResult, Error, excerpt};
use super::parser::Command;
use super::reply::Reply;
use super::requester::{Effect, Requester};
use super::session::Session;
use crate::node::{Operation, Readiness};
use crate::security::Right;
use crate::types::Key;
use crate::types::rmw::{self, Rmw, RmwError};

/// How to execute a command.
pub(super) enum Plan {
    /// Send this reply; there is nothing to execute.
    Reply(Reply),
    /// Execute these key operations, possibly in a batch with the operations of other commands.
    Keys(Operations, Finish),
    /// Run this multi-step job after all earlier commands have completed.
    Sequential(BoxFuture<'static, CommandResult>),
    /// Record the current versions of these keys (`WATCH`).
    Watch(Vec<Key>),
    /// Execute the queued commands of a transaction.
    Exec(Vec<Command>, Watched),
}

pub(super) type Operations = SmallVec<[Operation; 1]>;
/// A callback that builds a command's reply from the results of its operations.
pub(super) type Finish = Box<dyn FnOnce(&mut dyn Iterator<Item = Effect>) -> CommandResult + Send + Sync>;
type Planned = Result<Plan, Error>;

impl Plan {
    fn single(
        operation: Operation,
        finish: impl FnOnce(Effect) -> CommandResult + Send + Sync + 'static,
    ) -> Planned {
        Ok(Plan::Keys(smallvec![operation], Box::new(|effects| finish(effects.next().unwrap_or_default()))))
    }

    fn rmw(
        key: Key,
        rmw: Rmw,
        finish: impl FnOnce(Effect) -> CommandResult + Send + Sync + 'static,
    ) -> Planned {
        Plan::single(Operation::Rmw(key, Box::new(rmw)), finish)
    }

    /// Plans a command that executes `operations` and replies with the number of results that satisfy the
    /// predicate `counts`.
    fn count(operations: Operations, counts: impl Fn(&Effect) -> bool + Send + Sync + 'static) -> Planned {
        Ok(Plan::Keys(operations, Box::new(|effects| Ok(Reply::count(effects.filter(counts).count())))))
    }

    fn sequential(job: impl Future<Output = CommandResult> + Send + 'static) -> Planned {
        Ok(Plan::Sequential(Box::pin(job)))
    }

    pub(super) fn may_write(&self) -> bool {
        match self {
            Plan::Keys(operations, _) => operations.iter().any(Operation::is_write),
            Plan::Sequential(_) | Plan::Exec(..) => true,
            Plan::Reply(_) | Plan::Watch(_) => false,
        }
    }
}

fn reply(reply: Reply) -> Planned {
    Ok(Plan::Reply(reply))
}

/// Builds an `OK` reply, regardless of the operation's result.
fn ok(_: Effect) -> CommandResult {
    Ok(Reply::OK)
}

fn written(Effect { is_written, .. }: Effect) -> CommandResult {
    Ok(is_written.into())
}

fn number(Effect { number, .. }: Effect) -> CommandResult {
    Ok(Reply::Integer(number))
}

fn string(effect: Effect) -> CommandResult {
    effect.string().map(Reply::from)
}

/// A command and the session that received it.
struct Call<'a, 'b> {
    name: &'static str,
    command: &'a Command,
    session: &'a mut Session<'b>,
}

impl<'a> Call<'a, '_> {
    fn readiness(&self) -> Readiness {
        self.session.shared.edge.node.lifecycle.readiness()
    }

    /// Returns the replication role to report to clients. Health checks and Sentinel clients expect `master`.
    /// A node that is not serving reports `joining` or `stopping`. It never reports `slave`, because some
    /// clients cache that role and would keep treating the node as read-only.
    fn role(&self) -> &'static str {
        match self.readiness() {
            Readiness::Joining => "joining",
            Readiness::Serving => "master",
            Readiness::Stopping => "stopping",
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
        Ok(rmw::integer(self.get(index)).ok_or(RmwError::NotInteger)?)
    }

    fn key(&self, index: usize) -> Result<Key, Error> {
        Ok(self.session.database.key(self.get(index))?)
    }

    /// Treats every argument as a key and builds an operation for each.
    fn each(&self, operation: impl Fn(Key) -> Operation) -> Result<Operations, Error> {
        // Collecting into a `Result` would lose the length and reallocate repeatedly.
        let mut operations = Operations::with_capacity(self.len() - 1);
        for index in 1..self.len() {
            operations.push(operation(self.key(index)?));
        }
        Ok(operations)
    }

    /// Plans a command that reads the key given as its first argument.
    fn read(&self, finish: impl FnOnce(Effect) -> CommandResult + Send + Sync + 'static) -> Planned {
        Plan::single(Operation::Get(self.key(1)?), finish)
    }

    fn requester(&self) -> Result<Requester, Error> {
        self.session.requester().cloned()
    }

    fn wrong_arity(&self) -> Error {
        Error::new(format!("wrong number of arguments for '{}' command", self.name))
    }

    fn unknown_subcommand(&self) -> Error {
        let (name, given) = (self.name.to_ascii_uppercase(), excerpt(self.get(1)));
        Error::new(format!(
            "unknown subcommand '{given}' or wrong number of arguments. See docs/redis.md for the supported {name} subcommands."
        ))
    }
}

/// An entry in the command table.
struct Spec {
    name: &'static str,
    /// The number of arguments, including the command name. As in Redis, `-n` means at least `n`.
    arity: i64,
    class: Class,
    keys: Keys,
    plan: fn(&mut Call<'_, '_>) -> Planned,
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

/// The key positions, as in `COMMAND INFO`: first key, last key (-1 for the last argument), and step.
type Keys = [i64; 3];
const NONE: Keys = [0, 0, 0];
const FIRST: Keys = [1, 1, 1];
const ALL: Keys = [1, -1, 1];
const PAIRS: Keys = [1, -1, 2];

/// Returns the indexes of the key arguments in a command that has `length` arguments.
fn key_indexes([first, last, step]: Keys, length: usize) -> impl Iterator<Item = usize> {
    (first as usize..=usize::try_from(last).unwrap_or(length).min(length - 1)).step_by(step as usize)
}

macro_rules! table {
    ($($name:literal $arity:literal $class:ident $keys:tt $plan:expr;)*) => {
        &[$(Spec { name: $name, arity: $arity, class: Class::$class, keys: $keys, plan: $plan }),*]
    };
}

const TABLE: &[Spec] = table! {
    "get"          2 Read   FIRST |call| call.read(string);
    "mget"        -2 Read   ALL   strings::mget;
    "strlen"       2 Read   FIRST strings::strlen;
    "getrange"     4 Read   FIRST strings::getrange;
    "substr"       4 Read   FIRST strings::getrange;
    "set"         -3 Write  FIRST strings::set;
    "setex"        4 Write  FIRST |call| strings::setex(call, expiry::EX);
    "psetex"       4 Write  FIRST |call| strings::setex(call, expiry::PX);
    "setnx"        3 Write  FIRST strings::setnx;
    "mset"        -3 Write  PAIRS strings::mset;
    "msetnx"      -3 Write  PAIRS strings::msetnx;
    "getset"       3 Write  FIRST strings::getset;
    "getdel"       2 Write  FIRST strings::getdel;
    "getex"       -2 Write  FIRST strings::getex;
    "delifeq"      3 Write  FIRST |call| Plan::rmw(call.key(1)?, strings::delete_if(call.value(2)), written);
    "append"       3 Write  FIRST strings::append;
    "setrange"     4 Write  FIRST strings::setrange;
    "incr"         2 Write  FIRST |call| strings::add(call, 1);
    "decr"         2 Write  FIRST |call| strings::add(call, -1);
    "incrby"       3 Write  FIRST |call| strings::add(call, call.integer(2)?);
    "decrby"       3 Write  FIRST strings::decrby;
    "incrbyfloat"  3 Write  FIRST strings::incrbyfloat;

    "ttl"          2 Read   FIRST |call| expiry::ttl(call, expiry::EX);
    "pttl"         2 Read   FIRST |call| expiry::ttl(call, expiry::PX);
    "expiretime"   2 Read   FIRST |call| expiry::ttl(call, expiry::EXAT);
    "pexpiretime"  2 Read   FIRST |call| expiry::ttl(call, expiry::PXAT);
    "expire"      -3 Write  FIRST |call| expiry::expire(call, expiry::EX);
    "pexpire"     -3 Write  FIRST |call| expiry::expire(call, expiry::PX);
    "expireat"    -3 Write  FIRST |call| expiry::expire(call, expiry::EXAT);
    "pexpireat"   -3 Write  FIRST |call| expiry::expire(call, expiry::PXAT);
    "persist"      2 Write  FIRST expiry::persist;

    "hget"         3 Read   FIRST hashes::hget;
    "hmget"       -3 Read   FIRST hashes::hmget;
    "hexists"      3 Read   FIRST hashes::hexists;
    "hlen"         2 Read   FIRST hashes::hlen;
    "hgetall"      2 Read   FIRST hashes::hgetall;
    "hkeys"        2 Read   FIRST |call| hashes::fields_or_values(call, 0);
    "hvals"        2 Read   FIRST |call| hashes::fields_or_values(call, 1);
    "hset"        -4 Write  FIRST |call| hashes::hset(call, number);
    "hmset"       -4 Write  FIRST |call| hashes::hset(call, ok);
    "hdel"        -3 Write  FIRST hashes::hdel;
    "hincrby"      4 Write  FIRST hashes::hincrby;

    "exists"      -2 Read   ALL   keyspace::exists;
    "touch"       -2 Read   ALL   keyspace::exists;
    "type"         2 Read   FIRST keyspace::kind;
    "object"      -2 Read   [2, 2, 1] keyspace::object;
    "del"         -2 Write  ALL   keyspace::del;
    "unlink"      -2 Write  ALL   keyspace::del;
    "dbsize"       1 Read   NONE  keyspace::dbsize;
    "scan"        -2 Read   NONE  keyspace::scan;
    "keys"         2 Read   NONE  keyspace::keys;
    "randomkey"    1 Read   NONE  keyspace::randomkey;
    "flushdb"     -1 Write  NONE  keyspace::flushdb;
    "flushall"    -1 Write  NONE  keyspace::flushall;

    "multi"        1 Write  NONE  transaction::multi;
    "exec"         1 Write  NONE  transaction::exec;
    "discard"      1 Write  NONE  transaction::discard;
    "watch"       -2 Read   ALL   transaction::watch;
    "unwatch"      1 Read   NONE  transaction::unwatch;

    "eval"        -3 Write  NONE  scripts::eval;
    "evalsha"     -3 Write  NONE  scripts::evalsha;
    "script"      -2 Write  NONE  scripts::script;
    "function"    -2 Write  NONE  scripts::function;

    "hello"       -1 NoAuth   NONE  server::hello;
    "auth"        -2 NoAuth   NONE  server::auth;
    "quit"        -1 NoAuth   NONE  server::quit;
    "reset"        1 NoAuth   NONE  server::reset;
    "ping"        -1 Server NONE  server::ping;
    "echo"         2 Server NONE  |call| reply(Reply::Bulk(call.value(1)));
    "select"       2 Server NONE  server::select;
    "client"      -2 Server NONE  server::client;
    "command"     -1 Server NONE  server::command;
    "config"      -2 Server NONE  server::config;
    "info"        -1 Server NONE  server::info;
    "time"         1 Server NONE  server::time;
    "role"         1 Server NONE  sentinel::role;
    "sentinel"    -2 Server NONE  sentinel::sentinel;
    "cluster"     -2 Server NONE  cluster::cluster;
    "readonly"     1 Server NONE  |_| reply(Reply::OK);
    "readwrite"    1 Server NONE  |_| reply(Reply::OK);
    "asking"       1 Server NONE  |_| reply(Reply::OK);
};

/// Redis features that shoal does not support. Each entry lists the feature's most common commands.
const UNSUPPORTED: [(&str, &str); 5] = [
    (
        "lists",
        "lpush rpush lpushx rpushx lpop rpop blpop brpop llen lrange lindex lset lrem ltrim linsert lpos lmove blmove rpoplpush brpoplpush",
    ),
    (
        "sets",
        "sadd srem smembers sismember smismember scard spop srandmember smove sscan sunion sinter sdiff sunionstore sinterstore sdiffstore",
    ),
    (
        "sorted sets",
        "zadd zrem zcard zcount zscore zincrby zrank zrevrank zrange zrevrange zrangebyscore zrevrangebyscore zremrangebyscore zremrangebyrank zpopmin zpopmax bzpopmin zscan",
    ),
    (
        "streams",
        "xadd xread xreadgroup xrange xrevrange xlen xdel xtrim xack xgroup xinfo xpending xclaim xautoclaim",
    ),
    (
        "pub/sub",
        "subscribe unsubscribe psubscribe punsubscribe ssubscribe sunsubscribe publish spublish pubsub",
    ),
];

/// Validates a command and returns a `Plan` for executing it. Inside a transaction, queues the command
/// instead.
pub(super) fn plan(session: &mut Session<'_>, command: Command) -> Planned {
    let spec = validate(session, &command).inspect_err(|_| session.transaction.fail())?;
    if session.transaction.is_open()
        && !["exec", "discard", "multi", "watch", "quit", "reset"].contains(&spec.name)
    {
        let bytes_max = session.command_limits().command_bytes;
        return session.transaction.queue(command, bytes_max).map(Plan::Reply);
    }
    let plan = (spec.plan)(&mut Call { name: spec.name, command: &command, session })?;
    if let Plan::Keys(operations, _) = &plan {
        let requester = session.requester()?;
        operations.iter().try_for_each(|operation| requester.check(operation))?;
    }
    Ok(plan)
}

/// Looks up a command and checks that it is available on this port, that it has the right number of
/// arguments, and that the client is authorized to run it.
fn validate(session: &mut Session<'_>, command: &Command) -> Result<&'static Spec, Error> {
    let Some(spec) = Spec::find(command.get(0)).filter(|spec| spec.is_available_on(session.port)) else {
        // Close the connection if the input looks like an HTTP request. This prevents cross-protocol
        // scripting, in which a web page makes a browser send a request whose body contains Redis commands.
        session.is_closing |=
            ["post", "host:"].iter().any(|word| command.get(0).eq_ignore_ascii_case(word.as_bytes()));
        return Err(unknown(command));
    };
    if !spec.accepts_arity(command.len()) {
        return Err(Call { name: spec.name, command, session }.wrong_arity());
    }
    if spec.class != Class::NoAuth {
        let requester = session.requester()?;
        // Inside a transaction, check permissions before queuing the command, so that a denial aborts the
        // whole transaction. If the check ran only at `EXEC`, the other commands would still execute.
        if session.transaction.is_open() && spec.keys != NONE {
            let right = if spec.class == Class::Write { Right::Write } else { Right::Read };
            let mut names = key_indexes(spec.keys, command.len()).map(|index| command.get(index));
            names
                .try_for_each(|name| requester.principal.check_prefix(right, name))
                .map_err(|denial| requester.deny(&denial))?;
        }
    }
    Ok(spec)
}

fn unknown(command: &Command) -> Error {
    let name = excerpt(command.get(0));
    let arguments: String =
        command.from(1).take(3).map(|argument| format!("'{:.40}' ", excerpt(argument))).collect();
    let unsupported = UNSUPPORTED
        .iter()
        .find(|(_, names)| names.split(' ').any(|candidate| name.eq_ignore_ascii_case(candidate)));
    let hint = unsupported
        .map_or(String::new(), |(feature, _)| format!("(shoal is a cache and does not support {feature})"));
    Error::new(format!("unknown command '{name}', with args beginning with: {arguments}{hint}"))
}

impl Spec {
    /// Looks up a command by name, ignoring case. A linear scan is fast enough, because frequent commands
    /// come first in the table and most comparisons fail on the length check.
    fn find(name: &[u8]) -> Option<&'static Spec> {
        TABLE.iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Returns whether the command is available on `port`. `SENTINEL` works only on the Sentinel port,
    /// because some clients use that command to detect whether a server is a sentinel.
    fn is_available_on(&self, port: Port) -> bool {
        match port {
            Port::Sentinel => matches!(self.class, Class::Server | Class::NoAuth),
            Port::Plain | Port::Cluster => self.name != "sentinel",
        }
    }

    fn accepts_arity(&self, arguments: usize) -> bool {
        if self.arity < 0 { arguments as i64 >= -self.arity } else { arguments as i64 == self.arity }
    }
}
