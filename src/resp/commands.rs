//! The table of all commands, and what their functions share.
//!
//! A function gets a [`Call`] and returns a [`Plan`]. It changes the session at once, and does no I/O. Invariant: a plan with
//! operations is handed out only if the client has the rights for all of them.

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
use super::actor::{Actor, Effect};
use super::error::{Answer, Error, shown};
use super::parser::Command;
use super::reply::Reply;
use super::session::Session;
use crate::model::Key;
use crate::model::edit::{self, Edit, EditError};
use crate::node::{Operation, Readiness};
use crate::security::Right;

/// What is to be done for a command.
pub(super) enum Plan {
    /// Nothing: this is the reply.
    Reply(Reply),
    /// Operations on keys, which may be done together with those of other commands.
    Keys(Operations, Finish),
    /// Several steps, which begin when all earlier commands are done.
    Alone(BoxFuture<'static, Answer>),
    /// The versions of these keys are to be kept.
    Watch(Vec<Key>),
    /// The commands of a transaction.
    Exec(Vec<Command>, Watched),
}

pub(super) type Operations = SmallVec<[Operation; 1]>;
/// Makes the reply of what came of the operations.
pub(super) type Finish = Box<dyn FnOnce(&mut dyn Iterator<Item = Effect>) -> Answer + Send + Sync>;
type Planned = Result<Plan, Error>;

impl Plan {
    fn one(operation: Operation, finish: impl FnOnce(Effect) -> Answer + Send + Sync + 'static) -> Planned {
        Ok(Plan::Keys(smallvec![operation], Box::new(|effects| finish(effects.next().unwrap_or_default()))))
    }

    fn edit(key: Key, edit: Edit, finish: impl FnOnce(Effect) -> Answer + Send + Sync + 'static) -> Planned {
        Plan::one(Operation::Edit(key, Box::new(edit)), finish)
    }

    /// Replies with the number of operations for whose effects `counts` is true.
    fn count(operations: Operations, counts: impl Fn(&Effect) -> bool + Send + Sync + 'static) -> Planned {
        Ok(Plan::Keys(operations, Box::new(|effects| Ok(Reply::count(effects.filter(counts).count())))))
    }

    fn alone(job: impl Future<Output = Answer> + Send + 'static) -> Planned {
        Ok(Plan::Alone(Box::pin(job)))
    }

    pub(super) fn may_write(&self) -> bool {
        match self {
            Plan::Keys(operations, _) => operations.iter().any(Operation::is_write),
            Plan::Alone(_) | Plan::Exec(..) => true,
            Plan::Reply(_) | Plan::Watch(_) => false,
        }
    }
}

fn reply(reply: Reply) -> Planned {
    Ok(Plan::Reply(reply))
}

/// The replies that many writes have.
fn ok(_: Effect) -> Answer {
    Ok(Reply::OK)
}

fn written(Effect { is_written, .. }: Effect) -> Answer {
    Ok(is_written.into())
}

fn number(Effect { number, .. }: Effect) -> Answer {
    Ok(Reply::Integer(number))
}

fn string(effect: Effect) -> Answer {
    effect.string().map(Reply::from)
}

/// A command with the session that it came in.
struct Call<'a, 'b> {
    name: &'static str,
    command: &'a Command,
    session: &'a mut Session<'b>,
}

impl<'a> Call<'a, '_> {
    fn readiness(&self) -> Readiness {
        self.session.shared.edge.node.readiness()
    }

    /// The replication role. Health checks and Sentinel clients look for `master`. A node that does not serve is no `slave` either:
    /// some clients would remember that, and refuse to send it writes.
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

    fn get(&self, number: usize) -> &'a [u8] {
        self.command.get(number)
    }

    fn value(&self, number: usize) -> Bytes {
        self.command.value(number)
    }

    /// An argument that is one of a few words, in small letters.
    fn word(&self, number: usize) -> String {
        shown(self.get(number)).to_ascii_lowercase()
    }

    fn integer(&self, number: usize) -> Result<i64, Error> {
        Ok(edit::integer(self.get(number)).ok_or(EditError::NotInteger)?)
    }

    fn key(&self, number: usize) -> Result<Key, Error> {
        Ok(self.session.database.key(self.get(number))?)
    }

    /// An operation for each of the keys that all arguments are.
    fn each(&self, operation: impl Fn(Key) -> Operation) -> Result<Operations, Error> {
        (1..self.len()).map(|number| self.key(number).map(&operation)).collect()
    }

    /// Reads the key that the first argument is.
    fn read(&self, finish: impl FnOnce(Effect) -> Answer + Send + Sync + 'static) -> Planned {
        Plan::one(Operation::Get(self.key(1)?), finish)
    }

    fn actor(&self) -> Result<Actor, Error> {
        self.session.actor().cloned()
    }

    fn wrong_arity(&self) -> Error {
        Error::new(format!("wrong number of arguments for '{}' command", self.name))
    }

    fn unknown_subcommand(&self) -> Error {
        let (name, given) = (self.name.to_ascii_uppercase(), shown(self.get(1)));
        Error::new(format!(
            "unknown subcommand '{given}' or wrong number of arguments. docs/redis.md has what shoal knows of {name}."
        ))
    }
}

/// One row of the table.
struct Spec {
    name: &'static str,
    /// The number of arguments with the name. A negative one is the least.
    arity: i64,
    class: Class,
    keys: Keys,
    plan: fn(&mut Call<'_, '_>) -> Planned,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Read,
    Write,
    /// It is about the connection or the server, so the port for Sentinel has it, too.
    Server,
    /// The same, and it needs no API key.
    Open,
}

/// Which arguments are keys: the first, the last (-1 for the last of all), and the step between them.
type Keys = [i64; 3];
const NONE: Keys = [0, 0, 0];
const FIRST: Keys = [1, 1, 1];
const ALL: Keys = [1, -1, 1];
const PAIRS: Keys = [1, -1, 2];

/// The numbers of the keys in a command with so many arguments.
fn numbers([first, last, step]: Keys, length: usize) -> impl Iterator<Item = usize> {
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
    "delifeq"      3 Write  FIRST |call| Plan::edit(call.key(1)?, strings::delete_if(call.value(2)), written);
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
    "hkeys"        2 Read   FIRST |call| hashes::half(call, 0);
    "hvals"        2 Read   FIRST |call| hashes::half(call, 1);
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

    "hello"       -1 Open   NONE  server::hello;
    "auth"        -2 Open   NONE  server::auth;
    "quit"        -1 Open   NONE  server::quit;
    "reset"        1 Open   NONE  server::reset;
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

/// What Redis has and shoal has not, with the commands that clients try first.
const MISSING: [(&str, &str); 5] = [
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

/// Plans a command, or queues it if a transaction is open.
pub(super) fn plan(session: &mut Session<'_>, command: Command) -> Planned {
    let spec = admit(session, &command).inspect_err(|_| session.transaction.fail())?;
    if session.transaction.is_open()
        && !["exec", "discard", "multi", "watch", "quit", "reset"].contains(&spec.name)
    {
        let bytes_max = session.bounds().command_bytes;
        return session.transaction.queue(command, bytes_max).map(Plan::Reply);
    }
    let plan = (spec.plan)(&mut Call { name: spec.name, command: &command, session })?;
    if let Plan::Keys(operations, _) = &plan {
        let actor = session.actor()?;
        operations.iter().try_for_each(|operation| actor.check(operation))?;
    }
    Ok(plan)
}

/// The row of a command that this client may send at this port, with this number of arguments.
fn admit(session: &mut Session<'_>, command: &Command) -> Result<&'static Spec, Error> {
    let Some(spec) = Spec::find(command.get(0)).filter(|spec| spec.is_at(session.port)) else {
        // A web page can have a browser send these lines to a port that has no HTTP, and commands after them.
        session.is_over |=
            ["post", "host:"].iter().any(|word| command.get(0).eq_ignore_ascii_case(word.as_bytes()));
        return Err(unknown(command));
    };
    if !spec.takes(command.len()) {
        return Err(Call { name: spec.name, command, session }.wrong_arity());
    }
    if spec.class != Class::Open {
        let actor = session.actor()?;
        // Otherwise the rest of the transaction would be done without this command.
        if session.transaction.is_open() && spec.keys != NONE {
            let right = if spec.class == Class::Write { Right::Write } else { Right::Read };
            let mut names = numbers(spec.keys, command.len()).map(|number| command.get(number));
            names
                .try_for_each(|name| actor.principal.check_prefix(right, name))
                .map_err(|denial| actor.deny(&denial))?;
        }
    }
    Ok(spec)
}

fn unknown(command: &Command) -> Error {
    let name = shown(command.get(0));
    let arguments: String =
        command.from(1).take(3).map(|argument| format!("'{:.40}' ", shown(argument))).collect();
    let missing =
        MISSING.iter().find(|(_, names)| names.split(' ').any(|one| name.eq_ignore_ascii_case(one)));
    let why = missing.map_or(String::new(), |(what, _)| format!("(shoal is a cache, and has no {what})"));
    Error::new(format!("unknown command '{name}', with args beginning with: {arguments}{why}"))
}

impl Spec {
    /// The row of a name in any case. The most frequent commands are first in the table, and few names have the same length.
    fn find(name: &[u8]) -> Option<&'static Spec> {
        TABLE.iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Whether a port has the command. Some clients try `SENTINEL` everywhere, and take any answer as a yes.
    fn is_at(&self, port: Port) -> bool {
        match port {
            Port::Sentinel => matches!(self.class, Class::Server | Class::Open),
            Port::Plain | Port::Cluster => self.name != "sentinel",
        }
    }

    fn takes(&self, arguments: usize) -> bool {
        if self.arity < 0 { arguments as i64 >= -self.arity } else { arguments as i64 == self.arity }
    }
}
