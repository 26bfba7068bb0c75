//! Emulates the Lua scripts that client libraries use for locks, counters and caches. There is no Lua
//! interpreter. Instead, shoal recognizes each script by its source and runs a native equivalent, usually a
//! single program.
//!
//! A script is identified by the SHA-1 of its *normal form*: the source with comments and whitespace removed,
//! and with double quotes replaced by single quotes. Invariant: an unrecognized script is rejected, counted
//! in the metrics, and logged once with its hash.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tracing::warn;

use super::data::{create_all, on_key};
use super::keyspace::Search;
use super::{Call, Plan, Planned, first, reply};
use crate::commands::{self, Error, Program, Reply};
use crate::node::Operation;
use crate::resp::error::{CommandResult, ErrorExt};
use crate::security::Right;
use crate::types::{Condition, Key};

/// Maximum number of scripts cached for `EVALSHA`. If a script is evicted, clients resend it. This constant
/// also limits how many distinct unsupported scripts are logged.
const SCRIPTS_MAX: usize = 1024;
/// Maximum size of a script. Larger scripts are rejected as unsupported; all supported scripts are far
/// smaller.
const SCRIPT_BYTES_MAX: usize = 64 << 10;

type Script = fn(&Run<'_, '_, '_>) -> Planned;

/// The supported scripts. Each row holds the hash of the normalized script source, the minimum number of
/// arguments, and the native implementation. See `docs/redis.md` for the supported libraries.
const KNOWN: [(&str, usize, Script); 28] = [
    // Lock release scripts used by aiocache, Laravel, redis-py, valkey-py, coredis and redlock.
    ("588c09aae54753afd325984e748a4e18801f6735", 1, release),
    ("1179e693b29fda653472cdbc3d5eb3ba1316ffd4", 1, release),
    ("f61b2a53697bbfa6fc1bbafc1ddd82ceacf53870", 1, release),
    // Lock extension scripts used by redis-py, valkey-py and coredis.
    ("b423531ab259d391967bd7d60e409cd38bbf6d55", 3, extend),
    ("f74f76b5b5a8290bbcc17f740b44fdbe5a56ff72", 3, extend),
    ("1ad88f93d9e384124d59e2bea166319592f76446", 2, extend),
    // Lock renewal scripts used by redis-py, valkey-py, and redlock 3 or earlier.
    ("bb65483f89683aae15c6bbadc31ea4d93ad1cce4", 2, |run| {
        run.on_each("lock.reacquire", &[run.value(0), run.value(1)])
    }),
    ("44f9927bdcb1e8eac2b677d9aff29ef04afdca7a", 2, |run| renew(run, 1)),
    ("54dbf8d5b825beba1c79c099bd30cabbb42c44b9", 2, |run| renew(run, 1)),
    ("6a0cc964ec938ab68f709cb8b32ae530c4b83d66", 2, |run| renew(run, 1000)),
    // Scripts used by the `redlock` library. The first row is for version 3 or earlier, and the rest are for
    // version 4 or later.
    ("e6f41852fce27ea1a8c913b314390df2ab983e52", 2, |run| create(run, "px")),
    ("3ac9b1605ceec8f81ac9dda56b369bc7c885365c", 2, lock_all),
    ("f92e9d39dc77a5d4a8cd739dafe6b8f0f5389c49", 2, lock_all),
    ("6611a362bd9669e3efe3f4c6393171afca7eca3a", 2, |run| renew(run, 1)),
    ("e0272c455b4ba8ad5cf08b0aa8cd4775bb704d26", 2, |run| renew(run, 1)),
    // The compare-and-set script used by aiocache, and the `add` script used by Laravel.
    ("918648e961b37c89c5d499ecd8462e35dc562689", 2, compare_and_set),
    ("1f48bc99f599ec436f59554fac670407787a8875", 2, |run| create(run, "ex")),
    // The `incr` scripts used by django-redis.
    ("280c81bd93d75c279dc0f3c5cb43208a5421dd76", 1, |run| {
        Plan::single(run.on_key("incrby.existing", &[run.value(0)])?)
    }),
    ("67d4d606295e3ec2d0af09176074a741d7204446", 1, |run| {
        Plan::single(run.on_key("incrby", &[run.value(0)])?)
    }),
    // Scripts used by ASP.NET's `RedisCache`.
    ("f630fde67e5faea236cdb55fe05fbc6fe8b743e4", 4, set_cache_entry),
    ("d58f536f21c39e4ef1853bdf1780c91464ffecd7", 4, set_cache_entry),
    // Scripts used by the `rate-limit-redis` library.
    ("b88da7adc64517db254eef4e44d8276acf383620", 2, count_hit),
    ("a63d127e71d0604b8276910151b2e9f34d1c4dbd", 2, count_hit),
    ("4f19d59998f347d321a4be3612740a82f0d9e7ec", 2, count_hit),
    ("c673fc23a254cb6a0dca7ab4caff0c9b654b9517", 0, read_hits),
    // Scripts used by the `rate-limiter-flexible` and `limits` libraries.
    ("4e43312e6f9e5719667467b613d1292163dbb99e", 2, |run| count_in_window(run, [0, 1], with_time_left)),
    ("e3b9b3ba6c28ea89764b84866ec05a10e6fdc5fc", 2, |run| count_in_window(run, [1, 0], first)),
    ("dfc5d6aa506fc6cd244f5ab37f6d0dc707c4657f", 0, delete_matching),
];

/// The scripts that clients have sent to this node.
#[derive(Default)]
pub(crate) struct Scripts {
    /// Maps the SHA-1 of each loaded script to its index in `KNOWN`.
    loaded: Mutex<BTreeMap<String, usize>>,
    logged: Mutex<BTreeSet<String>>,
}

pub(super) fn eval(call: &mut Call<'_, '_>) -> Planned {
    run(call, load(call, call.get(1))?.1)
}

pub(super) fn evalsha(call: &mut Call<'_, '_>) -> Planned {
    let row = call.session.shared.scripts.loaded.lock().get(&call.keyword(1)).copied();
    run(call, row.ok_or(Error::from_static("NOSCRIPT", "No matching script. Please use EVAL."))?)
}

pub(super) fn script(call: &mut Call<'_, '_>) -> Planned {
    let loaded = &call.session.shared.scripts.loaded;
    match (&*call.keyword(1), call.len()) {
        ("load", 3) => reply(Reply::bulk(load(call, call.get(2))?.0)),
        ("exists", 3..) => {
            let loaded = loaded.lock();
            reply(Reply::Array(
                (2..call.len()).map(|index| loaded.contains_key(&call.keyword(index)).into()).collect(),
            ))
        }
        ("flush", 2 | 3) => {
            let requester = call.session.requester()?;
            // All API keys share the scripts, so a key with prefixes must not remove them.
            requester.principal.check_name(Right::Write, b"").map_err(|denial| requester.deny(&denial))?;
            loaded.lock().clear();
            reply(Reply::OK)
        }
        _ => Err(call.unknown_subcommand()),
    }
}

/// Implements `FUNCTION`. Accepts `FUNCTION FLUSH` as a no-op, because the test suites of client libraries
/// call it during setup. Rejects all other subcommands.
pub(super) fn function(call: &mut Call<'_, '_>) -> Planned {
    if call.keyword(1) == "flush" { reply(Reply::OK) } else { Err(call.unknown_subcommand()) }
}

/// Caches a known script. Returns its SHA-1 and its index in `KNOWN`.
fn load(call: &Call<'_, '_>, text: &[u8]) -> Result<(String, usize), Error> {
    let shared = call.session.shared;
    let normal = sha1(&normal_form(&text[..text.len().min(SCRIPT_BYTES_MAX)]));
    let Some(row) =
        KNOWN.iter().position(|(known, ..)| *known == normal).filter(|_| text.len() <= SCRIPT_BYTES_MAX)
    else {
        shared.edge.node.metrics.unknown_scripts.inc();
        let mut logged = shared.scripts.logged.lock();
        if logged.len() < SCRIPTS_MAX && logged.insert(normal.clone()) {
            let library = call.session.with_client_info(|client| client.library.clone());
            warn!(peer = %call.session.caller.address, library, script = normal, "unsupported Lua script rejected");
        }
        return Err(Error::unsupported(format!(
            "unsupported Lua script (hash {normal}): shoal only supports the scripts listed in docs/redis.md"
        )));
    };
    let (name, mut loaded) = (sha1(text), shared.scripts.loaded.lock());
    if loaded.len() >= SCRIPTS_MAX {
        loaded.pop_first();
    }
    loaded.insert(name.clone(), row);
    Ok((name, row))
}

fn normal_form(text: &[u8]) -> Vec<u8> {
    let code = text
        .split(|byte| *byte == b'\n')
        .flat_map(|line| &line[..line.windows(2).position(|pair| pair == b"--").unwrap_or(line.len())]);
    code.filter(|byte| !byte.is_ascii_whitespace())
        .map(|byte| if *byte == b'"' { b'\'' } else { *byte })
        .collect()
}

/// Returns the SHA-1 of `bytes` in hex. The hash is used only as an identifier, so it does not need to be
/// cryptographically secure.
pub(super) fn sha1(bytes: &[u8]) -> String {
    digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// `EVAL script number-of-keys keys… arguments…`
fn run(call: &Call<'_, '_>, row: usize) -> Planned {
    let (_, arguments, script) = KNOWN[row];
    let keys =
        usize::try_from(call.integer(2)?).map_err(|_| Error::new("Number of keys can't be negative"))?;
    match (call.len() - 3).checked_sub(keys) {
        None => Err(Error::new("Number of keys can't be greater than number of args")),
        Some(given) if keys == 0 || given < arguments => Err(Error::new(format!(
            "too few keys or arguments: this script requires at least 1 key and {arguments} argument(s)"
        ))),
        Some(_) => script(&Run { call, first: 3 + keys }),
    }
}

/// A single script invocation. Keys and arguments are indexed from 0, not from 1 as in Lua.
struct Run<'a, 'b, 'c> {
    call: &'a Call<'b, 'c>,
    /// The position of the script's first non-key argument (`ARGV[1]` in Lua) in the `EVAL` command.
    first: usize,
}

impl Run<'_, '_, '_> {
    fn key(&self) -> Result<Key, Error> {
        self.call.key(3)
    }

    fn keys(&self) -> Result<Vec<Key>, Error> {
        (3..self.first).map(|index| self.call.key(index)).collect()
    }

    fn value(&self, index: usize) -> Bytes {
        self.call.value(self.first + index)
    }

    fn integer(&self, index: usize) -> Result<i64, Error> {
        self.call.integer(self.first + index)
    }

    /// Builds the operation that runs one command on the first key.
    fn on_key(&self, name: &str, arguments: &[Bytes]) -> Result<Operation, Error> {
        Ok(on_key(name, self.key()?, arguments, self.call.wall()))
    }

    /// Runs one command on each key, and replies with the number of keys modified.
    fn on_each(&self, name: &str, arguments: &[Bytes]) -> Planned {
        Plan::sum(
            self.keys()?.into_iter().map(|key| on_key(name, key, arguments, self.call.wall())).collect(),
        )
    }

    /// Runs commands on the first key atomically, until one fails.
    fn program(&self, commands: &[(&str, &[Bytes])], finish: Finish) -> Planned {
        let key = self.key()?;
        let call = |(index, (name, arguments)): (usize, &(&str, &[Bytes]))| {
            let call = commands::Call::new(name, key.clone(), arguments.iter().cloned());
            if index > 0 { call.if_ok() } else { call }
        };
        let program = Program::of(commands.iter().enumerate().map(call), self.call.wall())?;
        Ok(Plan::Keys([program.into()].into(), Box::new(finish)))
    }

    /// Builds the write that creates `key`. The first argument is the value, and the second is the TTL.
    fn create(&self, key: Key, unit: &'static str) -> Result<Operation, Error> {
        let call = commands::Call::new("set", key.clone(), [self.value(0), unit.into(), self.value(1)]);
        let (new, _) = call.as_put(self.call.wall()).ok_or(Error::new("invalid expire time in script"))?;
        Ok(Operation::Put(key, new, Condition::Absent))
    }
}

type Finish = fn(&mut dyn Iterator<Item = Reply>) -> CommandResult;

/// Releases locks by deleting each key whose value equals the caller's lock token.
fn release(run: &Run<'_, '_, '_>) -> Planned {
    run.on_each("delifeq", &[run.value(0)])
}

/// Renews locks by setting a new TTL on each key whose value equals the caller's lock token.
fn renew(run: &Run<'_, '_, '_>, unit_ms: i64) -> Planned {
    run.on_each("lock.renew", &[run.value(0), run.integer(1)?.saturating_mul(unit_ms).to_string().into()])
}

/// Adds time to a lock's TTL. If the script's third argument is 1, replaces the TTL instead.
fn extend(run: &Run<'_, '_, '_>) -> Planned {
    let name = if run.value(2) == "1" { "lock.reset" } else { "lock.extend" };
    Plan::single(run.on_key(name, &[run.value(0), run.value(1)])?)
}

fn create(run: &Run<'_, '_, '_>, unit: &'static str) -> Planned {
    Plan::single(run.create(run.key()?, unit)?)
}

/// Acquires either all of the requested locks or none of them, and replies with the number of locks acquired.
fn lock_all(run: &Run<'_, '_, '_>) -> Planned {
    let locks = run.keys()?.into_iter().map(|key| run.create(key, "px")).collect::<Result<Vec<_>, _>>()?;
    let (requester, all) = (run.call.requester()?, locks.len());
    Plan::sequential(
        async move { Ok(Reply::count(if create_all(&requester, locks).await? { all } else { 0 })) },
    )
}

/// Compare-and-set. The first argument is the new value, and the second is the expected value. An expiry
/// option such as `EX 10` may follow.
fn compare_and_set(run: &Run<'_, '_, '_>) -> Planned {
    let arguments = [run.value(0), "ifeq".into(), run.value(1), run.value(2), run.value(3)];
    let arguments = &arguments[..if run.value(2).is_empty() { 3 } else { 5 }];
    run.program(&[("set", arguments)], |replies| {
        Ok(if first(replies)? == Reply::OK { Reply::OK } else { false.into() })
    })
}

/// Stores an ASP.NET cache entry as a hash. The arguments are the absolute expiry, the sliding expiry, the
/// TTL in seconds (or -1), and the data.
fn set_cache_entry(run: &Run<'_, '_, '_>) -> Planned {
    let fields = ["absexp".into(), run.value(0), "sldexp".into(), run.value(1), "data".into(), run.value(3)];
    let commands = [("hset", &fields[..]), ("expire", &[run.value(2)])];
    let finish: Finish =
        |replies| replies.map(Reply::into_result).try_fold(true.into(), |one, reply| reply.map(|_| one));
    run.program(&commands[..if run.integer(2)? == -1 { 1 } else { 2 }], finish)
}

/// Counts one hit in a rate-limit window. If the script's first argument is 1, each hit restarts the window.
/// The second argument is the window length in milliseconds.
fn count_hit(run: &Run<'_, '_, '_>) -> Planned {
    let window = [run.integer(1)?.to_string().into(), "nx".into()];
    let window = &window[..if run.value(0) == "1" { 1 } else { 2 }];
    run.program(&[("incr", &[]), ("pexpire", window), ("pttl", &[])], with_time_left)
}

fn read_hits(run: &Run<'_, '_, '_>) -> Planned {
    run.program(&[("get", &[]), ("pttl", &[])], with_time_left)
}

/// Increments a fixed-window rate-limit counter. The window starts at the first increment.
///
/// `step` is the index of the argument that holds the increment. `window` is the index of the argument that
/// holds the window length in seconds.
fn count_in_window(run: &Run<'_, '_, '_>, [step, window]: [usize; 2], finish: Finish) -> Planned {
    let window = [run.integer(window)?.to_string().into(), "nx".into()];
    run.program(&[("incrby", &[run.value(step)]), ("expire", &window), ("pttl", &[])], finish)
}

/// Replies with the first and the last reply of a program.
fn with_time_left(replies: &mut dyn Iterator<Item = Reply>) -> CommandResult {
    Ok(Reply::Array(vec![first(replies)?, replies.last().unwrap_or(Reply::Null).into_result()?]))
}

/// Treats the script's key as a glob pattern, deletes all matching keys, and replies with the number deleted.
fn delete_matching(run: &Run<'_, '_, '_>) -> Planned {
    let (requester, database) = (run.call.requester()?, run.call.session.database);
    let mut search = Search::new(run.call, run.call.get(3))?;
    Plan::sequential(async move {
        search.all().await?;
        let mut deleted = 0;
        for names in search.found.chunks(crate::resp::requester::OPERATIONS_MAX) {
            let deletes =
                names.iter().map(|name| Ok(Operation::Delete(database.key(name)?, Condition::Always)));
            let replies = requester
                .execute(deletes.collect::<Result<_, Error>>()?)
                .await
                .map_err(Error::non_retryable)?;
            deleted += replies.iter().filter(|reply| **reply == true.into()).count();
        }
        Ok(Reply::count(deleted))
    })
}
