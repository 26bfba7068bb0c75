//! Commands for keys of any kind, and for all keys.
//!
//! "All keys" are those of the client's database that its API key may read or write. At the port for Redis Cluster, lists and counts
//! have only the slots that this node is listed with, because those clients add up the answers of all nodes.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{Call, Plan, Planned, reply};
use crate::model::edit::integer;
use crate::model::{Condition, Database, Filter, Listing, Position, Scope, Slot, SlotSet, splitmix};
use crate::node::{NodeError, Operation};
use crate::resp::actor::Actor;
use crate::resp::error::Error;
use crate::resp::reply::Reply;
use crate::resp::{Port, glob};
use crate::runtime::{Held, busy};
use crate::security::Right;

/// The bounds of a page. `COUNT` is a hint, and a page costs a message to each member, so short ones are not worth it.
const PAGE_KEYS: [usize; 2] = [100, 50_000];
/// How long a pattern may take for one page. A malicious one takes milliseconds for each key.
const MATCHING_MAX: Duration = Duration::from_secs(1);
/// What a key takes in a reply besides its bytes.
const KEY_BYTES: usize = 64;

pub(super) fn exists(call: &mut Call<'_, '_>) -> Planned {
    Plan::count(call.each(Operation::Get)?, |effect| effect.entry.is_some())
}

pub(super) fn del(call: &mut Call<'_, '_>) -> Planned {
    Plan::count(call.each(|key| Operation::Delete(key, Condition::Always))?, |effect| effect.is_written)
}

pub(super) fn kind(call: &mut Call<'_, '_>) -> Planned {
    call.read(|effect| {
        Ok(Reply::Status(
            effect.entry.map_or("none", |entry| if entry.is_hash() { "hash" } else { "string" }),
        ))
    })
}

/// The store keeps neither the time nor the number of reads, so both are 0.
pub(super) fn object(call: &mut Call<'_, '_>) -> Planned {
    let number = match (&*call.word(1), call.len()) {
        ("encoding", 3) => None,
        ("refcount", 3) => Some(1),
        ("idletime" | "freq", 3) => Some(0),
        _ => return Err(call.unknown_subcommand()),
    };
    Plan::one(Operation::Get(call.key(2)?), move |effect| {
        let Some(entry) = effect.entry else { return Ok(Reply::Null) };
        Ok(number
            .map_or_else(|| Reply::bulk(if entry.is_hash() { "listpack" } else { "raw" }), Reply::Integer))
    })
}

pub(super) fn dbsize(call: &mut Call<'_, '_>) -> Planned {
    count(call, slots(call))
}

/// Counts the keys in these slots.
pub(super) fn count(call: &Call<'_, '_>, slots: SlotSet) -> Planned {
    let actor = call.actor()?;
    let scopes = scopes(&actor, Right::Read, call.session.database)?;
    Plan::alone(async move {
        let (_under_way, mut keys) = (actor.edge.begin()?, 0);
        for scope in scopes {
            let filter = Filter { scope, slots: slots.clone(), is_hash: None };
            keys += actor.edge.node.count(&filter).await.map_err(Error::of_read)?;
        }
        Ok(Reply::Integer(keys as i64))
    })
}

/// `SCAN cursor [MATCH pattern] [COUNT keys] [TYPE kind]`
pub(super) fn scan(call: &mut Call<'_, '_>) -> Planned {
    let cursor = integer(call.get(1)).and_then(|number| Position::new(number.try_into().ok()?));
    let first = cursor.ok_or(Error::fixed("ERR", "invalid cursor"))?;
    let (mut pattern, mut keys_max, mut kind) = (&b"*"[..], PAGE_KEYS[0], None);
    for number in (2..call.len()).step_by(2) {
        match &*call.word(number) {
            _ if number + 1 == call.len() => return Err(Error::SYNTAX),
            "match" => pattern = call.get(number + 1),
            "count" if call.integer(number + 1)? > 0 => keys_max = call.integer(number + 1)? as usize,
            "type" => kind = Some(call.word(number + 1)),
            _ => return Err(Error::SYNTAX),
        }
    }
    let page = |cursor: Option<Position>, keys| {
        Reply::Array(vec![Reply::bulk(cursor.map_or(0, u64::from).to_string()), Reply::Array(keys)])
    };
    let mut search = Search::new(call, pattern)?;
    search.filter.is_hash = match kind.as_deref() {
        None => None,
        Some(kind @ ("string" | "hash")) => Some(kind == "hash"),
        Some(_) => return reply(page(None, Vec::new())),
    };
    Plan::alone(async move {
        let next = search.page(first, keys_max.clamp(PAGE_KEYS[0], PAGE_KEYS[1])).await?;
        Ok(page(next, search.into_replies()))
    })
}

pub(super) fn keys(call: &mut Call<'_, '_>) -> Planned {
    let mut search = Search::new(call, call.get(1))?;
    Plan::alone(async move { search.all().await.map(|()| Reply::Array(search.into_replies())) })
}

pub(super) fn randomkey(call: &mut Call<'_, '_>) -> Planned {
    let mut search = Search::new(call, b"*")?;
    let random = splitmix::mix(search.actor.edge.node.uptime().as_nanos() as u64);
    Plan::alone(async move {
        for first in [Position::new(random >> 12), Some(Position::START)] {
            let mut next = first;
            while let Some(first) = next.filter(|_| search.found.is_empty()) {
                next = search.page(first, PAGE_KEYS[0]).await?;
            }
        }
        let place = (random as usize).checked_rem(search.found.len());
        Ok(place.map(|place| search.found.swap_remove(place)).into())
    })
}

pub(super) fn flushdb(call: &mut Call<'_, '_>) -> Planned {
    flush(call, scopes(&call.actor()?, Right::Write, call.session.database)?)
}

pub(super) fn flushall(call: &mut Call<'_, '_>) -> Planned {
    let actor = call.actor()?;
    let each = Database::all().map(|database| scopes(&actor, Right::Write, database));
    let each = each.collect::<Result<Vec<_>, _>>()?.concat();
    flush(call, if actor.principal.prefixes().is_empty() { vec![Scope::default()] } else { each })
}

/// Memory is always freed afterwards, so `ASYNC` and `SYNC` are the same.
fn flush(call: &Call<'_, '_>, scopes: Vec<Scope>) -> Planned {
    if !matches!((call.len(), &*call.word(1)), (1, _) | (2, "async" | "sync")) {
        return Err(Error::SYNTAX);
    }
    let (Actor { edge, principal }, caller) = (call.actor()?, call.session.caller.clone());
    Plan::alone(async move {
        edge.flush(scopes, &principal, &caller).await.inspect_err(|error| edge.count_failure(error))?;
        Ok(Reply::OK)
    })
}

/// The keys of a database for which the client has a right. No two scopes have a key in common.
fn scopes(actor: &Actor, right: Right, database: Database) -> Result<Vec<Scope>, Error> {
    actor.principal.check_any(right).map_err(|denial| actor.deny(&denial))?;
    let mut scopes: Vec<Scope> =
        actor.principal.prefixes().iter().map(|one| database.scope(one.as_bytes())).collect();
    scopes.sort();
    scopes.dedup_by(|later, earlier| earlier.contains(later));
    Ok(if scopes.is_empty() { vec![database.scope(b"")] } else { scopes })
}

fn slots(call: &Call<'_, '_>) -> SlotSet {
    if call.session.port != Port::Cluster {
        return SlotSet::full();
    }
    let own = call.session.shared.table().own_slots();
    own.filter_map(Slot::new).collect()
}

/// The names of the keys that match a pattern, as far as they were found.
pub(super) struct Search {
    actor: Actor,
    database: Database,
    pattern: Box<[u8]>,
    filter: Filter,
    pub(super) found: Vec<Bytes>,
    bytes: usize,
    /// The memory of what was found.
    held: Held,
}

impl Search {
    pub(super) fn new(call: &Call<'_, '_>, pattern: &[u8]) -> Result<Search, Error> {
        let (actor, database) = (call.actor()?, call.session.database);
        let granted = scopes(&actor, Right::Read, database)?;
        if pattern.len() > glob::BYTES_MAX {
            return Err(Error::new(format!("a pattern has at most {} bytes", glob::BYTES_MAX)));
        }
        // A cursor tells whether there are keys in the scope, so the pattern alone chooses none that is not granted.
        let wanted = database.scope(glob::prefix(pattern));
        let within: Vec<&Scope> = granted.iter().filter(|one| wanted.contains(one)).collect();
        let scope = match within[..] {
            [only] => only.clone(),
            [] if !granted.iter().any(|one| one.contains(&wanted)) => granted[0].clone(),
            _ => wanted,
        };
        let filter = Filter { scope, slots: slots(call), is_hash: None };
        Ok(Search {
            actor,
            database,
            pattern: pattern.into(),
            filter,
            found: Vec::new(),
            bytes: 0,
            held: Held::default(),
        })
    }

    /// Adds the keys of one page. Returns where the next one begins.
    async fn page(&mut self, first: Position, keys_max: usize) -> Result<Option<Position>, Error> {
        let Actor { edge, principal } = &self.actor;
        let _under_way = edge.begin()?;
        // Each member may fill a page of its own, until they are put together.
        let room = self.bytes + 2 * Listing::BYTES_MAX.min(keys_max * crate::model::Key::BYTES_MAX);
        edge.account.answers.grow(&mut self.held, room).await.map_err(NodeError::from)?;
        let page = edge.node.scan(&self.filter, first, keys_max).await.map_err(Error::of_read)?;
        let names = page.keys().filter_map(|key| key.strip_prefix(self.database.prefix()));
        let (names, until) = (
            names.filter(|name| principal.check_prefix(Right::Read, name).is_ok()),
            Instant::now() + MATCHING_MAX,
        );
        let matching =
            names.take_while(|_| Instant::now() < until).filter(|name| glob::matches(&self.pattern, name));
        let matching: Vec<&[u8]> = busy(|| matching.collect());
        if Instant::now() >= until {
            return Err(Error::new(
                "the pattern takes too long to match; use a simpler one, or a lower COUNT",
            ));
        }
        for name in matching {
            self.bytes += name.len() + KEY_BYTES;
            self.found.push(Bytes::copy_from_slice(name));
        }
        Ok(page.end())
    }

    /// Finds all keys, unless they are more than one reply may have.
    pub(super) async fn all(&mut self) -> Result<(), Error> {
        let (mut next, bytes_max) = (Some(Position::START), self.actor.edge.node.batch_read_bytes_max());
        while let Some(first) = next {
            next = self.page(first, PAGE_KEYS[1]).await?;
            if self.bytes > bytes_max {
                return Err(Error::new(format!(
                    "the matching keys take more than {bytes_max} bytes; use SCAN"
                )));
            }
        }
        Ok(())
    }

    /// The keys, which keep their memory until the reply is sent.
    fn into_replies(mut self) -> Vec<Reply> {
        if let Some(last) = self.found.last_mut() {
            *last = self.held.shrunk_to(self.bytes).counting(std::mem::take(last));
        }
        self.found.into_iter().map(Reply::Bulk).collect()
    }
}
