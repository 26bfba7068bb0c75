//! The Lua scripts that libraries send for locks, counters and caches. shoal runs no Lua: it knows each of these by its text, and does
//! what the text says, mostly as one edit.
//!
//! A text is known by the SHA-1 of its *normal form*, which has no comments, no white space, and single quotes in place of double
//! ones. Invariant: any other script is refused, counted, and logged once with that hash.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tracing::warn;

use super::expiry::{self, EX, PX, Unit, expiring, in_ms};
use super::keyspace::Search;
use super::strings::{change, create_all, delete_if, ok_or_null, put};
use super::{Call, Operations, Plan, Planned, number, reply, written};
use crate::model::edit::{Change, Edit, Guard, Ttl};
use crate::model::{Condition, Key, hash};
use crate::node::Operation;
use crate::resp::actor::Effect;
use crate::resp::error::{Answer, Error};
use crate::resp::reply::Reply;
use crate::security::Right;

/// How many texts a node remembers for `EVALSHA`, and how many unknown ones it logs. Clients send a text again when it is forgotten.
const TEXTS_MAX: usize = 1024;
/// No known text is nearly as long, so no longer one is hashed.
const TEXT_BYTES_MAX: usize = 64 << 10;

type Script = fn(&Run<'_, '_, '_>) -> Planned;

/// The hash of each normal form, the least number of arguments, and what the script does. `docs/redis.md` names the libraries.
const KNOWN: [(&str, usize, Script); 28] = [
    // aiocache, Laravel and redlock up to 3; redis-py, valkey-py and coredis; redlock from 4 on.
    ("588c09aae54753afd325984e748a4e18801f6735", 1, release),
    ("1179e693b29fda653472cdbc3d5eb3ba1316ffd4", 1, release),
    ("f61b2a53697bbfa6fc1bbafc1ddd82ceacf53870", 1, release),
    // redis-py, valkey-py, coredis.
    ("b423531ab259d391967bd7d60e409cd38bbf6d55", 3, extend),
    ("f74f76b5b5a8290bbcc17f740b44fdbe5a56ff72", 3, extend),
    ("1ad88f93d9e384124d59e2bea166319592f76446", 2, extend),
    // redis-py, valkey-py; redlock up to 3.
    ("bb65483f89683aae15c6bbadc31ea4d93ad1cce4", 2, reacquire),
    ("44f9927bdcb1e8eac2b677d9aff29ef04afdca7a", 2, |run| renew(run, PX)),
    ("54dbf8d5b825beba1c79c099bd30cabbb42c44b9", 2, |run| renew(run, PX)),
    ("6a0cc964ec938ab68f709cb8b32ae530c4b83d66", 2, |run| renew(run, EX)),
    // redlock up to 3, then from 4 on.
    ("e6f41852fce27ea1a8c913b314390df2ab983e52", 2, |run| create(run, PX)),
    ("3ac9b1605ceec8f81ac9dda56b369bc7c885365c", 2, lock_all),
    ("f92e9d39dc77a5d4a8cd739dafe6b8f0f5389c49", 2, lock_all),
    ("6611a362bd9669e3efe3f4c6393171afca7eca3a", 2, |run| renew(run, PX)),
    ("e0272c455b4ba8ad5cf08b0aa8cd4775bb704d26", 2, |run| renew(run, PX)),
    // aiocache; Laravel.
    ("918648e961b37c89c5d499ecd8462e35dc562689", 2, compare_and_set),
    ("1f48bc99f599ec436f59554fac670407787a8875", 2, |run| create(run, EX)),
    // django-redis.
    ("280c81bd93d75c279dc0f3c5cb43208a5421dd76", 1, |run| increment(run, vec![Guard::Present])),
    ("67d4d606295e3ec2d0af09176074a741d7204446", 1, |run| increment(run, Vec::new())),
    // ASP.NET.
    ("f630fde67e5faea236cdb55fe05fbc6fe8b743e4", 4, set_cache_entry),
    ("d58f536f21c39e4ef1853bdf1780c91464ffecd7", 4, set_cache_entry),
    // rate-limit-redis.
    ("b88da7adc64517db254eef4e44d8276acf383620", 2, count_hit),
    ("a63d127e71d0604b8276910151b2e9f34d1c4dbd", 2, count_hit),
    ("4f19d59998f347d321a4be3612740a82f0d9e7ec", 2, count_hit),
    ("c673fc23a254cb6a0dca7ab4caff0c9b654b9517", 0, read_hits),
    // rate-limiter-flexible; limits.
    ("4e43312e6f9e5719667467b613d1292163dbb99e", 2, |run| count_in_window(run, [0, 1], with_time_left)),
    ("e3b9b3ba6c28ea89764b84866ec05a10e6fdc5fc", 2, |run| count_in_window(run, [1, 0], number)),
    ("dfc5d6aa506fc6cd244f5ab37f6d0dc707c4657f", 0, delete_matching),
];

/// The scripts that clients have sent to this node.
#[derive(Default)]
pub(crate) struct Scripts {
    /// The row of each known text, by the SHA-1 of that text.
    loaded: Mutex<BTreeMap<String, usize>>,
    logged: Mutex<BTreeSet<String>>,
}

pub(super) fn eval(call: &mut Call<'_, '_>) -> Planned {
    run(call, load(call, call.get(1))?.1)
}

pub(super) fn evalsha(call: &mut Call<'_, '_>) -> Planned {
    let row = call.session.shared.scripts.loaded.lock().get(&call.word(1)).copied();
    run(call, row.ok_or(Error::fixed("NOSCRIPT", "No matching script. Please use EVAL."))?)
}

pub(super) fn script(call: &mut Call<'_, '_>) -> Planned {
    let loaded = &call.session.shared.scripts.loaded;
    match (&*call.word(1), call.len()) {
        ("load", 3) => reply(Reply::bulk(load(call, call.get(2))?.0)),
        ("exists", 3..) => {
            let loaded = loaded.lock();
            reply(Reply::Array(
                (2..call.len()).map(|number| loaded.contains_key(&call.word(number)).into()).collect(),
            ))
        }
        ("flush", 2 | 3) => {
            let actor = call.session.actor()?;
            actor.principal.check_any(Right::Write).map_err(|denial| actor.deny(&denial))?;
            loaded.lock().clear();
            reply(Reply::OK)
        }
        _ => Err(call.unknown_subcommand()),
    }
}

/// There are no functions, so all of them can be removed, as test suites do at their start.
pub(super) fn function(call: &mut Call<'_, '_>) -> Planned {
    if call.word(1) == "flush" { reply(Reply::OK) } else { Err(call.unknown_subcommand()) }
}

/// The SHA-1 of a known text, and its row.
fn load(call: &Call<'_, '_>, text: &[u8]) -> Result<(String, usize), Error> {
    let shared = call.session.shared;
    let normal = sha1(&normal_form(&text[..text.len().min(TEXT_BYTES_MAX)]));
    let Some(row) =
        KNOWN.iter().position(|(known, ..)| *known == normal).filter(|_| text.len() <= TEXT_BYTES_MAX)
    else {
        shared.edge.node.metrics().unknown_scripts.inc();
        let mut logged = shared.scripts.logged.lock();
        if logged.len() < TEXTS_MAX && logged.insert(normal.clone()) {
            let library = call.session.describe(|client| client.library.clone());
            warn!(peer = %call.session.caller.address, library, script = normal, "refused a Lua script that is not known");
        }
        return Err(Error::new(format!(
            "shoal runs no Lua but the scripts that docs/redis.md names; this one is {normal}"
        )));
    };
    let (name, mut loaded) = (sha1(text), shared.scripts.loaded.lock());
    if loaded.len() >= TEXTS_MAX {
        loaded.pop_first();
    }
    loaded.insert(name.clone(), row);
    Ok((name, row))
}

fn normal_form(text: &[u8]) -> Vec<u8> {
    let code = text
        .split(|byte| *byte == b'\n')
        .flat_map(|line| &line[..line.windows(2).position(|two| two == b"--").unwrap_or(line.len())]);
    code.filter(|byte| !byte.is_ascii_whitespace())
        .map(|byte| if *byte == b'"' { b'\'' } else { *byte })
        .collect()
}

/// In hexadecimal digits. It only names things, so its weakness does not matter.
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
        Some(given) if keys == 0 || given < arguments => {
            Err(Error::new(format!("this script takes a key and {arguments} arguments")))
        }
        Some(_) => script(&Run { call, first: 3 + keys }),
    }
}

/// One run of a script. Its keys and its arguments count from 0 here.
struct Run<'a, 'b, 'c> {
    call: &'a Call<'b, 'c>,
    /// Where its arguments begin in the command.
    first: usize,
}

impl Run<'_, '_, '_> {
    fn key(&self) -> Result<Key, Error> {
        self.call.key(3)
    }

    fn keys(&self) -> Result<Vec<Key>, Error> {
        (3..self.first).map(|number| self.call.key(number)).collect()
    }

    fn value(&self, number: usize) -> Bytes {
        self.call.value(self.first + number)
    }

    fn integer(&self, number: usize) -> Result<i64, Error> {
        self.call.integer(self.first + number)
    }

    fn time(&self, number: usize, unit: Unit) -> Result<Duration, Error> {
        expiry::left(self.call, self.first + number, unit)
    }

    /// The guard of a lock whose token is the first argument.
    fn is_held(&self) -> Guard {
        Guard::Equals(self.value(0))
    }

    /// Applies an edit to each key, and replies how many it changed.
    fn edit_each(&self, edit: &Edit) -> Planned {
        let edits: Operations =
            self.keys()?.into_iter().map(|key| Operation::Edit(key, Box::new(edit.clone()))).collect();
        Plan::count(edits, |effect| effect.is_written)
    }
}

/// Deletes the keys that have the token.
fn release(run: &Run<'_, '_, '_>) -> Planned {
    run.edit_each(&delete_if(run.value(0)))
}

/// Gives the keys that have the token a new time to live.
fn renew(run: &Run<'_, '_, '_>, unit: Unit) -> Planned {
    run.edit_each(&Edit { guards: vec![run.is_held()], ..expiring(Ttl::Set(Some(run.time(1, unit)?))) })
}

/// As [`renew`], but a time of zero changes nothing.
fn reacquire(run: &Run<'_, '_, '_>) -> Planned {
    run.edit_each(&Edit {
        guards: vec![run.is_held()],
        ttl: unless_zero(run.time(1, PX)?),
        ..Edit::default()
    })
}

/// Adds to the time that a lock has left, or replaces it if the third argument is 1.
fn extend(run: &Run<'_, '_, '_>) -> Planned {
    let time = run.time(1, PX)?;
    let ttl = if run.value(2) == "1" { unless_zero(time) } else { Ttl::Extend(time) };
    let guards = vec![run.is_held(), Guard::EndsWithin(Duration::MAX)];
    Plan::edit(run.key()?, Edit { guards, ttl, ..Edit::default() }, written)
}

fn unless_zero(time: Duration) -> Ttl {
    if time.is_zero() { Ttl::Keep } else { Ttl::Set(Some(time)) }
}

/// Stores the first argument for the time in the second, unless the key has a value.
fn create(run: &Run<'_, '_, '_>, unit: Unit) -> Planned {
    let ttl = expiry::positive(run.call, run.first + 1, unit)?;
    Plan::one(put(run.key()?, run.value(0), Some(ttl), Condition::Absent), ok_or_null)
}

/// Takes all locks or none, and replies how many.
fn lock_all(run: &Run<'_, '_, '_>) -> Planned {
    let (actor, ttl) = (run.call.actor()?, expiry::positive(run.call, run.first + 1, PX)?);
    let locks: Vec<_> = run.keys()?.into_iter().map(|key| (key, run.value(0))).collect();
    let all = locks.len();
    Plan::alone(
        async move { Ok(Reply::count(if create_all(&actor, locks, Some(ttl)).await? { all } else { 0 })) },
    )
}

/// Stores the first argument if the key has the second, with a unit and a time if those follow.
fn compare_and_set(run: &Run<'_, '_, '_>) -> Planned {
    let unit = Unit::named(&run.call.word(run.first + 2));
    let ttl = unit.map_or(Ok(Ttl::Set(None)), |unit| expiry::set_by(run.call, run.first + 3, unit))?;
    let edit = Edit { guards: vec![Guard::Equals(run.value(1))], ttl, ..change(Change::Set(run.value(0))) };
    Plan::edit(run.key()?, edit, |effect| Ok(if effect.is_written { Reply::OK } else { Reply::Integer(0) }))
}

fn increment(run: &Run<'_, '_, '_>, guards: Vec<Guard>) -> Planned {
    let edit = Edit { guards, ..change(Change::Add(run.integer(0)?)) };
    Plan::edit(run.key()?, edit, |effect| if effect.is_written { number(effect) } else { Ok(Reply::Null) })
}

/// The arguments are the absolute and the sliding expiry, the time to live in seconds or -1, and the data.
fn set_cache_entry(run: &Run<'_, '_, '_>) -> Planned {
    let values = [0, 1, 3].map(|number| run.value(number));
    let fields = [&b"absexp"[..], b"sldexp", b"data"].into_iter().zip(values.iter().map(|value| &value[..]));
    let ttl = if run.value(2) == "-1" { Ttl::Keep } else { Ttl::Set(Some(run.time(2, EX)?)) };
    Plan::edit(run.key()?, Edit { ttl, ..change(Change::SetFields(hash::encode(fields))) }, written)
}

/// Counts one hit in a window of so many milliseconds as the second argument says. It begins anew if the first one is 1.
fn count_hit(run: &Run<'_, '_, '_>) -> Planned {
    let window = run.time(1, PX)?;
    let ttl = if run.value(0) == "1" { Ttl::Set(Some(window)) } else { Ttl::OrSet(window) };
    Plan::edit(run.key()?, Edit { ttl, ..change(Change::Add(1)) }, with_time_left)
}

fn read_hits(run: &Run<'_, '_, '_>) -> Planned {
    Plan::one(Operation::Get(run.key()?), |effect| {
        let left = Reply::Integer(if effect.entry.is_some() { in_ms(effect.ttl) } else { -2 });
        Ok(Reply::Array(vec![effect.string()?.into(), left]))
    })
}

/// Adds the argument number `step` to a counter, which lives for the seconds in the argument number `window` from its first step on.
fn count_in_window(
    run: &Run<'_, '_, '_>,
    [step, window]: [usize; 2],
    finish: fn(Effect) -> Answer,
) -> Planned {
    let edit = Edit { ttl: Ttl::OrSet(run.time(window, EX)?), ..change(Change::Add(run.integer(step)?)) };
    Plan::edit(run.key()?, edit, finish)
}

fn with_time_left(Effect { number, ttl, .. }: Effect) -> Answer {
    Ok(Reply::Array(vec![Reply::Integer(number), Reply::Integer(in_ms(ttl))]))
}

/// Deletes the keys that match the pattern that stands in place of a key, and replies how many.
fn delete_matching(run: &Run<'_, '_, '_>) -> Planned {
    let (actor, database) = (run.call.actor()?, run.call.session.database);
    let mut search = Search::new(run.call, run.call.get(3))?;
    Plan::alone(async move {
        search.all().await?;
        let mut deleted = 0;
        for names in search.found.chunks(crate::resp::actor::OPERATIONS_MAX) {
            let deletes =
                names.iter().map(|name| Ok(Operation::Delete(database.key(name)?, Condition::Always)));
            let effects =
                actor.step(deletes.collect::<Result<_, Error>>()?).await.map_err(Error::not_to_repeat)?;
            deleted += effects.iter().filter(|effect| effect.is_written).count();
        }
        Ok(Reply::count(deleted))
    })
}
