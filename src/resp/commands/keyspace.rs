//! Keyspace-wide commands.
//!
//! They apply only to the selected database, and only to the keys that the client is authorized to
//! read or write. On the Redis Cluster port, commands that list or count keys cover only the slots
//! that this node advertises, because cluster clients combine the replies from all nodes.

use std::sync::Arc;

use bytes::Bytes;

use super::{Call, Plan, Planned, reply};
use crate::commands::{Error, Reply, Uncommitted};
use crate::node::NodeError;
use crate::resp::Port;
use crate::resp::error::read_error;
use crate::resp::requester::Requester;
use crate::runtime::MemoryPermit;
use crate::security::Right;
use crate::types::{
    Database, Filter, Key, Kind, Listing, Position, Scope, Slot, SlotSet, glob, integer, splitmix,
};

/// Minimum and maximum number of keys per `SCAN` page. Small pages are inefficient, because each
/// page requires a request to every member. Redis defines `COUNT` as a hint, so the requested count
/// can be clamped to this range.
const PAGE_KEYS: [usize; 2] = [1000, 50_000];
/// The number of slots that each attempt of `RANDOMKEY` searches, and the size of its pages.
const RANDOM_ATTEMPTS: [(usize, usize); 3] = [
    (2, SAMPLE_KEYS),
    (64, PAGE_KEYS[0]),
    (Slot::COUNT as usize, PAGE_KEYS[0]),
];

/// The size of a page that runs beside the tenant's other scans of that size.
const SAMPLE_KEYS: usize = 7;
/// The per-key memory overhead in a reply.
const KEY_OVERHEAD_BYTES: usize = 64;

pub(super) fn dbsize(call: &mut Call<'_, '_>) -> Planned {
    count(call, slots(call))
}

/// Counts the selected database's keys in `slots`. Skips keys that the client is not authorized to
/// read.
pub(super) fn count(call: &Call<'_, '_>, slots: SlotSet) -> Planned {
    let requester = call.requester()?;
    let scopes = scopes(&requester, Right::Read, call.session.database.scope(b""))?;

    let is_counted = |key: &Key| {
        slots.contains(key.slot()) && scopes.iter().any(|scope| scope.covers(key.as_bytes()))
    };
    let own = call
        .session
        .uncommitted
        .iter()
        .flat_map(|own| own.iter())
        .filter(|(key, _)| is_counted(key));
    let added: i64 = own
        .map(|(_, [before, after])| i64::from(after.is_some()) - i64::from(before.is_some()))
        .sum();

    Plan::sequential(async move {
        let (_in_flight, mut keys) = (requester.tenant.begin(1).await?, 0);
        for scope in scopes {
            // Anything but a whole database is counted by a scan.
            let _scanning = match scope.as_database() {
                Some(_) => None,
                None => Some(requester.tenant.begin_scan().await?),
            };
            keys += requester
                .edge
                .node
                .keyspace
                .count(scope, slots.clone())
                .await
                .map_err(read_error)?;
        }
        Ok(Reply::Integer(keys.saturating_add_signed(added) as i64))
    })
}

/// `SCAN cursor [MATCH pattern] [COUNT keys] [TYPE kind]`
pub(super) fn scan(call: &mut Call<'_, '_>) -> Planned {
    let cursor = Cursor::parse(call).ok_or(Error::from_static("ERR", "invalid cursor"))?;
    let (mut pattern, mut keys_max, mut kind) = (&b"*"[..], PAGE_KEYS[0], None);
    for index in (2..call.len()).step_by(2) {
        match &*call.keyword(index) {
            _ if index + 1 == call.len() => return Err(Error::SYNTAX),
            "match" => pattern = call.get(index + 1),
            "count" if call.integer(index + 1)? > 0 => keys_max = call.integer(index + 1)? as usize,
            "type" => kind = Some(call.keyword(index + 1)),
            _ => return Err(Error::SYNTAX),
        }
    }

    let page =
        |cursor: u64, keys| Reply::Array(vec![Reply::bulk(cursor.to_string()), Reply::Array(keys)]);
    let mut search = Search::new(call, pattern)?;
    if let Some(name) = kind {
        let Some(kind) = Kind::ALL.into_iter().find(|kind| kind.name() == name) else {
            return reply(page(0, Vec::new()));
        };
        search.filter.kind = Some(kind);
    }
    if let Some(age_ms) = cursor.age_ms(call) {
        search.filter.slots = call.session.shared.scanned_slots(age_ms);
    }

    Plan::sequential(async move {
        let (mut at, start) = (cursor.position, cursor.encode(cursor.position));
        let next = loop {
            // A cursor is rounded down, so keep going until it has moved.
            match search
                .page(at, keys_max.clamp(PAGE_KEYS[0], PAGE_KEYS[1]))
                .await?
            {
                Some(next) if cursor.encode(next) == start => at = next,
                next => break next,
            }
        };
        Ok(page(
            next.map_or(0, |next| cursor.encode(next)),
            search.into_replies(),
        ))
    })
}

/// The state of a `SCAN` between pages. It has at most 53 bits, so that JavaScript clients can keep
/// it in a number.
///
/// On the Redis Cluster port, it includes the time when the scan began. The slots of a node change
/// with the membership, and a long scan would otherwise skip those that the node has given up
/// since.
#[derive(Clone, Copy)]
struct Cursor {
    position: Position,
    /// The node's uptime in minutes, modulo `MINUTES`.
    began: Option<u64>,
}

impl Cursor {
    const MINUTE_MS: u64 = 60_000;
    /// About eleven days.
    const MINUTES: u64 = 1 << 14;
    /// The low bits of the position that give way to the time. Rounding down can only repeat keys.
    const DROPPED_BITS: u32 = Cursor::MINUTES.ilog2() - 1;

    fn parse(call: &Call<'_, '_>) -> Option<Cursor> {
        let number = u64::try_from(integer(call.get(1))?).ok()?;
        if call.session.port != Port::Cluster {
            return Some(Cursor {
                position: Position::new(number)?,
                began: None,
            });
        }
        let position = Position::new((number / Cursor::MINUTES) << Cursor::DROPPED_BITS)?;
        let began = if number == 0 {
            Cursor::minute(call)
        } else {
            number
        };
        Some(Cursor {
            position,
            began: Some(began % Cursor::MINUTES),
        })
    }

    /// Returns the cursor that continues this scan at `position`.
    fn encode(self, position: Position) -> u64 {
        let position = u64::from(position);
        self.began.map_or(position, |began| {
            (position >> Cursor::DROPPED_BITS) * Cursor::MINUTES + began
        })
    }

    fn age_ms(self, call: &Call<'_, '_>) -> Option<u64> {
        Some(Cursor::minute(call).wrapping_sub(self.began?) % Cursor::MINUTES * Cursor::MINUTE_MS)
    }

    fn minute(call: &Call<'_, '_>) -> u64 {
        call.session.shared.edge.node.clock.uptime_ms().0 / Cursor::MINUTE_MS
    }
}

pub(super) fn keys(call: &mut Call<'_, '_>) -> Planned {
    let mut search = Search::new(call, call.get(1))?;
    Plan::sequential(async move {
        search
            .all()
            .await
            .map(|()| Reply::Array(search.into_replies()))
    })
}

pub(super) fn randomkey(call: &mut Call<'_, '_>) -> Planned {
    let mut search = Search::new(call, b"*")?;
    let random = splitmix::mix(search.requester.edge.node.clock.uptime().as_nanos() as u64);
    Plan::sequential(async move {
        let start = Position::new(random >> 12).unwrap_or(Position::START);
        let all = search.filter.slots.clone();

        // In a full cache, a few slots have a key.
        for (count, keys_max) in RANDOM_ATTEMPTS {
            if !search.found.is_empty() {
                break;
            }
            search.filter.slots = all
                .within(start.slot()..usize::MAX)
                .chain(all.iter())
                .take(count)
                .collect();
            for first in [Some(start), Some(Position::START)] {
                let mut next = first;
                while let Some(first) = next.filter(|_| search.found.is_empty()) {
                    next = search.page(first, keys_max).await?;
                }
            }
        }

        let index = (random as usize).checked_rem(search.found.len());
        Ok(index.map(|index| search.found.swap_remove(index)).into())
    })
}

pub(super) fn flushdb(call: &mut Call<'_, '_>) -> Planned {
    flush(
        call,
        scopes(
            &call.requester()?,
            Right::Write,
            call.session.database.scope(b""),
        )?,
    )
}

pub(super) fn flushall(call: &mut Call<'_, '_>) -> Planned {
    let requester = call.requester()?;
    let each =
        Database::all().map(|database| scopes(&requester, Right::Write, database.scope(b"")));
    let each = each.collect::<Result<Vec<_>, _>>()?.concat();
    flush(
        call,
        if requester.principal.prefixes().is_empty() {
            vec![Scope::default()]
        } else {
            each
        },
    )
}

/// Implements `FLUSHDB` and `FLUSHALL`. The `ASYNC` and `SYNC` options have no effect, because
/// memory is always freed in the background.
fn flush(call: &Call<'_, '_>, scopes: Vec<Scope>) -> Planned {
    if !matches!(
        (call.len(), &*call.keyword(1)),
        (1, _) | (2, "async" | "sync")
    ) {
        return Err(Error::SYNTAX);
    }
    Ok(Plan::Flush(scopes))
}

/// See [`Principal::scopes`](crate::edge::Principal::scopes).
fn scopes(requester: &Requester, right: Right, wanted: Scope) -> Result<Vec<Scope>, Error> {
    let scopes = requester.principal.scopes(right, wanted);
    scopes.map_err(|denial| requester.deny(&denial))
}

pub(super) fn slots(call: &Call<'_, '_>) -> SlotSet {
    if call.session.port != Port::Cluster {
        return SlotSet::full();
    }
    call.session.shared.table().own_slots.clone()
}

/// An in-progress search for the keys that match a pattern.
struct Search {
    requester: Requester,
    database: Database,
    filter: Filter,
    uncommitted: Arc<Uncommitted>,
    found: Vec<Bytes>,
    bytes: usize,
    /// The memory reservation for `found`.
    held: MemoryPermit,
}

impl Search {
    fn new(call: &Call<'_, '_>, pattern: &[u8]) -> Result<Search, Error> {
        let (requester, database) = (call.requester()?, call.session.database);
        if pattern.len() > glob::BYTES_MAX {
            return Err(Error::too_large(format!(
                "pattern too long: limit is {} bytes",
                glob::BYTES_MAX
            )));
        }

        // Narrow the scan to the pattern's literal prefix (`user:` for `user:*`). The owners must
        // match only keys that the client may read. Otherwise, the cursors would reveal something
        // about the others.
        let wanted = database.scope(glob::prefix(pattern));
        let scopes = scopes(&requester, Right::Read, wanted)?;

        let filter = Filter {
            scopes,
            slots: slots(call),
            kind: None,
            pattern: (pattern != b"*").then(|| pattern.into()),
        };
        let uncommitted = call.session.uncommitted.clone().unwrap_or_default();
        Ok(Search {
            requester,
            database,
            filter,
            uncommitted,
            found: Vec::new(),
            bytes: 0,
            held: MemoryPermit::default(),
        })
    }

    /// Fetches one page of keys and appends them to `found`. Returns the position of the next page,
    /// if any.
    async fn page(&mut self, first: Position, keys_max: usize) -> Result<Option<Position>, Error> {
        let Requester { edge, tenant, .. } = &self.requester;
        let _scanning = if keys_max <= SAMPLE_KEYS {
            tenant.begin_sample().await?
        } else {
            tenant.begin_scan().await?
        };

        // Reserve memory for two more pages of keys: one for the members' responses, and one for
        // the merged result.
        let capacity = self.bytes + 2 * Listing::BYTES_MAX.min(keys_max * Key::STORED_BYTES_MAX);
        tenant
            .responses
            .grow(&mut self.held, capacity)
            .await
            .map_err(NodeError::from)?;

        let page = edge
            .node
            .keyspace
            .scan(&self.filter, first, keys_max)
            .await
            .map_err(read_error)?;

        let own = &self.uncommitted;
        let is_own = |key: &&[u8]| {
            !own.is_empty() && Key::from_bytes(key).is_ok_and(|key| own.contains_key(&key))
        };
        let is_on_page = |key: &Key| {
            key.position() >= first && page.end().is_none_or(|end| key.position() < end)
        };
        let mut created = Vec::new();
        for (key, [_, kind]) in own.iter().filter(|(key, _)| is_on_page(key)) {
            if let Some(kind) = kind
                && self.filter.matches(key, *kind)
            {
                created.push(key.as_bytes());
            }
            // A pattern can take milliseconds for each key.
            tokio::task::yield_now().await;
        }

        let keys = page.keys().filter(|key| !is_own(key)).chain(created);
        for name in keys.filter_map(|key| key.strip_prefix(self.database.prefix())) {
            self.bytes += name.len() + KEY_OVERHEAD_BYTES;
            self.found.push(Bytes::copy_from_slice(name));
        }
        self.held = std::mem::take(&mut self.held).shrink_to(self.bytes);
        Ok(page.end())
    }

    /// Finds all matching keys. Fails if they exceed the reply size limit.
    async fn all(&mut self) -> Result<(), Error> {
        let (mut next, bytes_max) = (
            Some(Position::START),
            self.requester.edge.node.batch_read_bytes_max(),
        );
        while let Some(first) = next {
            next = self.page(first, PAGE_KEYS[1]).await?;
            if self.bytes > bytes_max {
                return Err(Error::too_large(format!(
                    "reply too large: the matching keys exceed {bytes_max} bytes (an eighth of --max-memory, up to 32 MiB); use SCAN instead"
                )));
            }
        }
        Ok(())
    }

    /// Converts the matching keys to bulk strings. The memory for the keys stays reserved until the
    /// reply is sent.
    fn into_replies(mut self) -> Vec<Reply> {
        if let Some(last) = self.found.last_mut() {
            *last = self.held.attach_to(std::mem::take(last));
        }
        self.found.into_iter().map(Reply::Bulk).collect()
    }
}
