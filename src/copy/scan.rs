//! Reads the keys of a server. Their sizes are requested first, to bound the replies. Small keys
//! are read in pipelined batches. A key that is large, or that fails in a batch, is read alone and
//! sent in pages.
//!
//! It sends only read commands, and no `MULTI` or `WATCH`. Those need further rights, fail in a full
//! server, and take the renewal of a TTL for a change.
//!
//! Invariant: a value is one that its key had at some moment. It is read by one command, or twice
//! with the same result (double collect; Afek et al. 1993, "Atomic Snapshots of Shared Memory").

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::mem::take;
use std::slice;

use redis::{Cmd, Pipeline, Value, cmd};
use shoal_types::packed;

use crate::connection::Connection;
use crate::record::{Entry, Key, Kind, Record, now_ms};
use crate::restore::TEMPORARY_SUFFIX;
use crate::{Error, Options, Outcome, Progress, Queue, Server};

/// The size of a batch or a page, in the server's memory. Tiny members take up to 50 times as much
/// here.
const RECORD_BYTES: u64 = 256 << 10;
/// The number of members to request at a time.
const COUNT: u64 = 1000;
/// The assumed size of a member if the server refuses `MEMORY USAGE`.
const UNKNOWN_MEMBER_BYTES: u64 = 8 << 10;
/// A value of up to this size, and with up to this many members, is read by one command.
const WHOLE_BYTES_MAX: u64 = 8 << 20;
const WHOLE_MEMBERS_MAX: u64 = 50_000;
/// How often a larger value, or a database, is read if it changes meanwhile.
const ATTEMPTS: usize = 3;
/// The reply to `PTTL` for a missing key.
const MISSING: i64 = -2;

pub(crate) struct Scanner<'a> {
    connection: Connection<'a>,
    options: &'a Options,
    /// Whether the server may have TTLs for the fields of a hash, as from Redis 7.4 on.
    has_field_ttls: bool,
    hasher: RandomState,
    progress: &'a dyn Progress,
    queue: Queue,
}

/// How one attempt to read a value has ended.
enum Reading {
    /// Its pages were sent. The entry commits them.
    Complete(Entry),
    Gone,
    Changed,
}

impl<'a> Scanner<'a> {
    pub(crate) async fn open(
        server: &'a Server,
        options: &'a Options,
        progress: &'a dyn Progress,
        queue: Queue,
    ) -> Result<Scanner<'a>, Error> {
        let mut connection = Connection::open(server, options, progress).await?;
        if connection.is_cluster().await? {
            progress.warn(
                "the source is in cluster mode and lists only its own keys; copy from each primary",
            );
        }
        let command = connection
            .send(cmd("COMMAND").arg(("INFO", "HPTTL")))
            .await?;
        Ok(Scanner {
            connection,
            options,
            has_field_ttls: command != Value::Array(vec![Value::Nil]),
            hasher: RandomState::new(),
            progress,
            queue,
        })
    }

    pub(crate) async fn run(mut self) -> Result<(), Error> {
        self.check_replication().await?;
        let databases = self.databases().await?;
        let keys_before = total_keys(&databases);
        self.progress.start(keys_before);

        // Also those that seem to be empty, because the `DBSIZE` of Kvrocks is only a cached estimate.
        for (database, _) in databases {
            self.scan(database).await?;
        }

        // Only a warning, because no server says which of these has happened.
        let keys_after = total_keys(&self.databases().await?);
        if keys_after < keys_before - keys_before / 100 {
            self.progress.warn(&format!(
                "the source has shrunk from {keys_before} to {keys_after} keys; the copy may lack those that have expired, or were deleted, evicted or lost"
            ));
        }
        self.check_replication().await
    }

    /// Reads the keys of one database. It starts over if the server has loaded its data meanwhile, as
    /// a replica does, because the cursor would then skip keys.
    async fn scan(&mut self, database: u16) -> Result<(), Error> {
        self.connection.select(database).await?;
        for _ in 0..ATTEMPTS {
            self.connection.has_loaded = false;
            let mut cursor = Some(0);
            while let Some(position) = cursor {
                let (next, mut names) = self.connection.scan(position, self.options).await?;
                names.retain(|name| {
                    self.options.selects(name) && !name.ends_with(TEMPORARY_SUFFIX.as_bytes())
                });
                let keys = names.into_iter().map(|name| Key { database, name });
                self.read_keys(keys.collect()).await?;
                cursor = next;
            }
            if !self.connection.has_loaded {
                return Ok(());
            }
        }
        Err(self
            .connection
            .refused("the source keeps loading its data again, so keys may be missing"))
    }

    /// Fails if the server is a replica that may lack its primary's writes.
    async fn check_replication(&mut self) -> Result<(), Error> {
        let connection = &mut self.connection;
        match connection.info("replication", "master_link_status").await?.as_deref() {
            Some("up") => Ok(()),
            Some(_) => Err(connection.refused(
                "the source is a replica that has no link to its primary, so its keys may be stale; copy from the primary",
            )),
            None if connection.hello("role").await?.as_deref() == Some("replica") => Err(connection.refused(
                "the source is a replica, and only INFO tells whether it is in sync; allow INFO, or copy from the primary",
            )),
            None => Ok(()),
        }
    }

    /// Returns each database with its number of keys. `INFO keyspace` is empty for some API keys.
    async fn databases(&mut self) -> Result<Vec<(u16, u64)>, Error> {
        let numbers = self
            .connection
            .server
            .database
            .map_or(0..=u16::MAX, |only| only..=only);
        self.connection.select(*numbers.start()).await?;
        let mut databases = Vec::new();
        for number in numbers {
            if !self.connection.try_select(number.into()).await? {
                break;
            }
            databases.push((number, self.connection.query(&cmd("DBSIZE")).await?));
        }

        if self.connection.server.database.is_none()
            && let used = self.connection.used_databases().await?
            && let Some(number) = used
                .iter()
                .find(|number| **number as usize >= databases.len())
        {
            return Err(self.connection.refused(format!(
                "database {number} has keys, but cannot be selected; end the source URL in /0 to copy only database 0"
            )));
        }
        Ok(databases)
    }

    async fn read_keys(&mut self, keys: Vec<Key>) -> Result<(), Error> {
        let mut commands = Pipeline::new();
        for key in &keys {
            commands
                .cmd("TYPE")
                .arg(&key.name)
                .add_command(memory_usage(key));
        }
        let replies = self.connection.read_all(&commands).await?;

        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for (key, (kind, bytes)) in keys.into_iter().zip(pairs(replies)) {
            let kind = self
                .connection
                .parse::<String>(kind)
                .ok()
                .and_then(|name| Kind::from_name(&name))
                // It takes a further command.
                .filter(|kind| *kind != Kind::Stream);
            let (Some(kind), Ok(bytes @ ..=RECORD_BYTES)) = (kind, self.connection.parse(bytes))
            else {
                self.read_alone(&key).await?;
                continue;
            };

            if batch_bytes + bytes > RECORD_BYTES {
                self.read_batch(take(&mut batch)).await?;
                batch_bytes = 0;
            }
            batch.push((key, kind));
            batch_bytes += bytes;
        }

        self.read_batch(batch).await
    }

    async fn read_batch(&mut self, keys: Vec<(Key, Kind)>) -> Result<(), Error> {
        let mut commands = Pipeline::new();
        for (key, kind) in &keys {
            commands.add_command(read_whole(key, *kind));
            commands.cmd("PTTL").arg(&key.name);
        }

        let sent_ms = now_ms();
        let replies = self.connection.read_all(&commands).await?;

        let mut entries = Vec::with_capacity(keys.len());
        for ((key, kind), (value, ttl)) in keys.into_iter().zip(pairs(replies)) {
            match (self.entry(&key, kind, value), ttl) {
                (Ok(Some(entry)), Value::Int(ttl)) if ttl != MISSING => entries.push(Entry {
                    expires_at_ms: expiration(sent_ms, ttl),
                    ..entry
                }),
                _ => self.read_alone(&key).await?,
            }
        }

        let checks = self.check_fields(&entries).await?;
        let mut batch = Vec::with_capacity(entries.len());
        for (entry, check) in entries.into_iter().zip(checks) {
            match check {
                Ok(()) => batch.push(entry),
                Err(error) => self.progress.report(&entry.key, error.into_outcome()?),
            }
        }
        self.send(Record::Batch(batch)).await
    }

    /// Checks for each entry that none of its fields has a TTL, without which it would live forever.
    async fn check_fields(&mut self, entries: &[Entry]) -> Result<Vec<Result<(), Error>>, Error> {
        let has_field_ttls = self.has_field_ttls;
        let is_checked = |entry: &&Entry| has_field_ttls && entry.kind == Kind::Hash;
        let mut commands = Pipeline::new();
        for Entry { key, items, .. } in entries.iter().filter(is_checked) {
            let fields = Vec::from_iter(items.iter().step_by(2));
            commands
                .cmd("HPTTL")
                .arg((&key.name, "FIELDS", fields.len(), fields));
        }

        let mut replies = self.connection.read_all(&commands).await?.into_iter();
        let check = |reply| match self.connection.parse::<Vec<i64>>(reply) {
            Ok(ttls) if ttls.iter().any(|ttl| *ttl >= 0) => Err(Error::Refused(
                "fields have TTLs, which cannot be copied".into(),
            )),
            // The server has refused to say which commands it has.
            Err(Error::Refused(reason)) if reason.contains("unknown command") => Ok(()),
            result => result.map(drop),
        };
        let reply = |entry| is_checked(&entry).then(|| replies.next()).flatten();
        let replies = entries.iter().map(reply);
        Ok(replies.map(|reply| reply.map_or(Ok(()), check)).collect())
    }

    async fn read_alone(&mut self, key: &Key) -> Result<(), Error> {
        let mut outcome = Outcome::Failed("value changed while it was being read".into());
        for _ in 0..ATTEMPTS {
            let reading = self.read_value(key).await;
            if let Ok(Reading::Complete(entry)) = reading {
                return self.send(Record::Commit(entry)).await;
            }

            self.send(Record::Abort).await?;
            outcome = match reading {
                Ok(Reading::Changed) => continue,
                Ok(_) => Outcome::Expired,
                Err(error) => error.into_outcome()?,
            };
            break;
        }
        self.progress.report(key, outcome);
        Ok(())
    }

    async fn read_value(&mut self, key: &Key) -> Result<Reading, Error> {
        let name: String = self.connection.query(cmd("TYPE").arg(&key.name)).await?;
        let kind = match Kind::from_name(&name) {
            Some(kind) => kind,
            None if name == "none" => return Ok(Reading::Gone),
            None => return Err(Error::Refused(format!("unsupported type {name}"))),
        };

        let length = self.length(key, kind).await?;
        let bytes = self.bytes(key, kind, length).await?;
        // How many bytes, or members of the average size, fill a page.
        let page_length = match kind {
            Kind::String => RECORD_BYTES,
            _ => (RECORD_BYTES.saturating_mul(length) / bytes.max(1)).clamp(1, COUNT),
        };

        if bytes <= WHOLE_BYTES_MAX && (kind == Kind::String || length <= WHOLE_MEMBERS_MAX) {
            let reply = self.connection.send(&read_whole(key, kind)).await?;
            let items = match self.entry(key, kind, reply)? {
                Some(entry) => entry.items,
                None if kind == Kind::Stream => Vec::new(),
                None => return Ok(Reading::Gone),
            };
            for items in items.chunks(page_length as usize * kind.width()) {
                self.send_page(Entry::new(key, kind, items.into())).await?;
            }
        } else {
            let sent = self.read_pages(key, kind, page_length, true).await?;
            if self.read_pages(key, kind, page_length, false).await? != sent {
                return Ok(Reading::Changed);
            }
        }

        if kind == Kind::Stream {
            let Some(id) = self.last_id(key).await? else {
                return Ok(Reading::Gone);
            };
            self.send_page(Entry::new(key, kind, vec![id, Vec::new()]))
                .await?;
        }

        let sent_ms = now_ms();
        Ok(
            match self.connection.query(cmd("PTTL").arg(&key.name)).await? {
                MISSING => Reading::Gone,
                ttl => Reading::Complete(Entry {
                    expires_at_ms: expiration(sent_ms, ttl),
                    ..Entry::new(key, kind, Vec::new())
                }),
            },
        )
    }

    /// Reads a value in pages, and passes them on if it `sends`. Returns a hash of the value.
    async fn read_pages(
        &mut self,
        key: &Key,
        kind: Kind,
        count: u64,
        sends: bool,
    ) -> Result<u64, Error> {
        if kind == Kind::Stream {
            return self.read_stream(key, count, sends).await;
        }
        let is_ordered = matches!(kind, Kind::String | Kind::List);
        let length = self.length(key, kind).await?;
        let mut hash = 0_u64;

        let mut cursor = Some(0_u64);
        while let Some(position) = cursor {
            let mut command = cmd(kind.page_command());
            command.arg((&key.name, position));
            let page = if is_ordered {
                cursor = Some(position + count).filter(|next| *next < length);
                self.connection
                    .query(command.arg(position + count - 1))
                    .await?
            } else {
                let (next, page) = self.connection.query(command.arg(("COUNT", count))).await?;
                cursor = (next != 0).then_some(next);
                page
            };
            let Some(page) = self.entry(key, kind, page)? else {
                continue;
            };

            // A sum does not depend on the order, in which two scans can differ.
            for (index, member) in page.items.chunks(kind.width()).enumerate() {
                let place = is_ordered.then_some((position, index));
                hash = hash.wrapping_add(self.hasher.hash_one((place, member)));
            }
            if sends {
                self.send_page(page).await?;
            }
        }
        Ok(hash)
    }

    /// Like [`Scanner::read_pages`]. It reads no more entries than the stream had at first, which
    /// may be added to all the time.
    async fn read_stream(&mut self, key: &Key, count: u64, sends: bool) -> Result<u64, Error> {
        let mut hash = 0;
        let mut start = b"-".to_vec();
        for _ in 0..self.length(key, Kind::Stream).await?.div_ceil(count) {
            let mut command = cmd(Kind::Stream.page_command());
            command.arg((&key.name, &start, "+", "COUNT", count));
            let reply = self.connection.send(&command).await?;
            let Some(page) = self.entry(key, Kind::Stream, reply)? else {
                break;
            };

            start = [b"(", &page.items[page.items.len() - 2][..]].concat();
            hash = self.hasher.hash_one((hash, &page.items));
            if sends {
                self.send_page(page).await?;
            }
        }
        Ok(hash)
    }

    /// Returns the last ID that a stream has had, or `None` if it is gone.
    async fn last_id(&mut self, key: &Key) -> Result<Option<Vec<u8>>, Error> {
        let command = cmd("XINFO").arg(("STREAM", &key.name)).clone();
        let mut info: HashMap<String, Value> = match self.connection.query(&command).await {
            Err(Error::Refused(reason)) if reason.contains("no such key") => return Ok(None),
            info => info?,
        };
        match (info.remove("groups"), info.remove("last-generated-id")) {
            (Some(Value::Int(0)), Some(Value::BulkString(id))) => Ok(Some(id)),
            (Some(Value::Int(1..)), _) => Err(Error::Refused(
                "the stream has consumer groups, which cannot be copied".into(),
            )),
            _ => Err(self.connection.refused("unexpected reply")),
        }
    }

    async fn send_page(&mut self, page: Entry) -> Result<(), Error> {
        if !page.has_valid_items() {
            return Err(self.connection.refused("unexpected reply"));
        }
        self.check_fields(slice::from_ref(&page)).await?.remove(0)?;
        self.send(Record::Page(page)).await
    }

    async fn send(&mut self, record: Record) -> Result<(), Error> {
        self.queue.send_from(&mut self.connection, record).await
    }

    async fn length(&mut self, key: &Key, kind: Kind) -> Result<u64, Error> {
        self.connection
            .query(cmd(kind.length_command()).arg(&key.name))
            .await
    }

    /// Estimates the size of a value that has this `length`.
    async fn bytes(&mut self, key: &Key, kind: Kind, length: u64) -> Result<u64, Error> {
        if kind == Kind::String {
            return Ok(length);
        }
        let reply = self.connection.send(&memory_usage(key)).await?;
        let assumed = length.saturating_mul(UNKNOWN_MEMBER_BYTES);
        Ok(self.connection.parse(reply).unwrap_or(assumed))
    }

    /// Converts a value, or a part of one. Returns `None` if it has no items.
    fn entry(&self, key: &Key, kind: Kind, reply: Value) -> Result<Option<Entry>, Error> {
        let mut items = match reply {
            entries if kind == Kind::Stream => {
                let entries: Vec<Value> = self.connection.parse(entries)?;
                let mut items = Vec::with_capacity(2 * entries.len());
                for entry in entries {
                    let (id, fields): (Vec<u8>, Vec<Vec<u8>>) = self.connection.parse(entry)?;
                    items.extend([id, packed::from_iter(fields)]);
                }
                items
            }
            Value::BulkString(string) => vec![string],
            members => self.connection.parse(members)?,
        };
        if kind == Kind::SortedSet {
            // `ZADD` takes the score first. It stays text, so it loses no precision.
            for pair in items.as_chunks_mut::<2>().0 {
                pair.reverse();
            }
        }

        let entry = Entry::new(key, kind, items);
        if !entry.items.is_empty() && !entry.has_valid_items() {
            return Err(self.connection.refused("unexpected reply"));
        }
        Ok((!entry.items.is_empty()).then_some(entry))
    }
}

fn read_whole(key: &Key, kind: Kind) -> Cmd {
    let mut command = Cmd::new();
    match kind {
        Kind::String => command.arg(("GET", &key.name)),
        Kind::List => command.arg(("LRANGE", &key.name, 0, -1)),
        Kind::Set => command.arg(("SMEMBERS", &key.name)),
        Kind::Hash => command.arg(("HGETALL", &key.name)),
        Kind::SortedSet => command.arg(("ZRANGE", &key.name, 0, -1, "WITHSCORES")),
        Kind::Stream => command.arg(("XRANGE", &key.name, "-", "+")),
    };
    command
}

fn memory_usage(key: &Key) -> Cmd {
    let mut command = cmd("MEMORY");
    command.arg(("USAGE", &key.name, "SAMPLES", COUNT));
    command
}

/// Converts the reply to a `PTTL` that was sent at `sent_ms`.
fn expiration(sent_ms: u64, ttl_ms: i64) -> Option<u64> {
    u64::try_from(ttl_ms).ok().map(|ttl_ms| sent_ms + ttl_ms)
}

fn pairs(replies: Vec<Value>) -> impl Iterator<Item = (Value, Value)> {
    let mut replies = replies.into_iter();
    std::iter::from_fn(move || replies.next().zip(replies.next()))
}

fn total_keys(databases: &[(u16, u64)]) -> u64 {
    let sizes = databases.iter().map(|(_, keys)| *keys);
    sizes.fold(0, u64::saturating_add)
}
