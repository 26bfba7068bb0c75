//! Reads the keys of a server. Their sizes are requested first, to bound the replies. Small keys
//! are read in pipelined batches. A key that is large, or that fails in a batch, is read alone and
//! in pages.
//!
//! Invariant: a value is one that its key had at some moment. It is read by one command, or under
//! `WATCH`.

use std::mem::take;

use redis::{Cmd, Pipeline, Value, cmd};

use crate::connection::{Connection, multi};
use crate::record::{Entry, Key, Kind, Record, now_ms};
use crate::restore::TEMPORARY_SUFFIX;
use crate::{Error, Options, Outcome, Progress, Queue, Server};

/// The size of a batch or a page, in the server's memory. Tiny members take up to 50 times as much
/// here.
const RECORD_BYTES: u64 = 256 << 10;
/// The number of keys or members to request at a time.
const COUNT: u64 = 1000;
/// The assumed size of a member if the server refuses `MEMORY USAGE`.
const UNKNOWN_MEMBER_BYTES: u64 = 8 << 10;
/// The reply to `PTTL` for a missing key.
const MISSING: i64 = -2;

pub(crate) struct Scanner<'a> {
    connection: Connection<'a>,
    pattern: &'a str,
    progress: &'a dyn Progress,
    queue: Queue,
}

impl<'a> Scanner<'a> {
    pub(crate) async fn open(
        server: &'a Server,
        options: &'a Options,
        progress: &'a dyn Progress,
        queue: Queue,
    ) -> Result<Scanner<'a>, Error> {
        let mut connection = Connection::open(server, options).await?;
        if connection.info("cluster", "cluster_enabled").await? == 1 {
            progress.warn(
                "the source is in cluster mode and lists only its own keys; copy from each primary",
            );
        }
        Ok(Scanner {
            connection,
            pattern: options.pattern.as_deref().unwrap_or("*"),
            progress,
            queue,
        })
    }

    pub(crate) async fn run(mut self) -> Result<(), Error> {
        let databases = self.databases().await?;
        self.progress
            .start(databases.iter().map(|(_, keys)| keys).sum());

        for (database, _) in databases.into_iter().filter(|(_, keys)| *keys > 0) {
            self.connection.select(database).await?;
            let mut cursor = Some(0);
            while let Some(position) = cursor {
                let mut scan = cmd("SCAN");
                scan.arg((position, "MATCH", self.pattern, "COUNT", COUNT));
                let (next, mut names): (u64, Vec<Vec<u8>>) = self.connection.query(&scan).await?;

                names.retain(|name| !name.ends_with(TEMPORARY_SUFFIX.as_bytes()));
                self.read_keys(
                    names
                        .into_iter()
                        .map(|name| Key { database, name })
                        .collect(),
                )
                .await?;
                cursor = (next != 0).then_some(next);
            }
        }
        Ok(())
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
            if !self.connection.try_select(number).await? {
                break;
            }
            databases.push((number, self.connection.query(&cmd("DBSIZE")).await?));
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
        let replies = self.connection.pipeline(&commands).await?;

        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for (key, (kind, bytes)) in keys.into_iter().zip(pairs(replies)) {
            let kind = self
                .connection
                .parse::<String>(kind)
                .ok()
                .and_then(|name| Kind::from_name(&name));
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
        for (Key { name, .. }, kind) in &keys {
            match kind {
                Kind::String => commands.cmd("GET").arg(name),
                Kind::List => commands.cmd("LRANGE").arg((name, 0, -1)),
                Kind::Set => commands.cmd("SMEMBERS").arg(name),
                Kind::Hash => commands.cmd("HGETALL").arg(name),
                Kind::SortedSet => commands.cmd("ZRANGE").arg((name, 0, -1, "WITHSCORES")),
            };
            commands.cmd("PTTL").arg(name);
        }

        let sent_ms = now_ms();
        let replies = self.connection.pipeline(&commands).await?;

        let mut entries = Vec::with_capacity(keys.len());
        for ((key, kind), (value, ttl)) in keys.into_iter().zip(pairs(replies)) {
            match (self.items(kind, value), ttl) {
                (Ok(items), Value::Int(ttl)) if !items.is_empty() && ttl != MISSING => {
                    entries.push(Entry {
                        key,
                        kind,
                        expires_at_ms: expiration(sent_ms, ttl),
                        items,
                    });
                }
                _ => self.read_alone(&key).await?,
            }
        }

        self.queue.send(Record::Batch(entries)).await;
        Ok(())
    }

    async fn read_alone(&mut self, key: &Key) -> Result<(), Error> {
        let outcome = match self.read_watched(key).await {
            Ok(Some(entry)) => {
                self.queue.send(Record::Commit(entry)).await;
                return Ok(());
            }
            Ok(None) => Outcome::Expired,
            Err(error) => error.into_outcome()?,
        };
        self.progress.report(key, outcome);
        self.queue.send(Record::Abort).await;
        self.connection.send(&cmd("UNWATCH")).await.map(drop)
    }

    /// Sends the pages of a key. Returns the entry that commits them, or `None` if the key is gone.
    async fn read_watched(&mut self, key: &Key) -> Result<Option<Entry>, Error> {
        self.connection
            .query::<()>(cmd("WATCH").arg(&key.name))
            .await?;
        let name: String = self.connection.query(cmd("TYPE").arg(&key.name)).await?;
        let kind = match Kind::from_name(&name) {
            Some(kind) => kind,
            None if name == "none" => return Ok(None),
            None => return Err(Error::Refused(format!("unsupported type {name}"))),
        };

        self.read_pages(key, kind).await?;
        let sent_ms = now_ms();
        let reply = self
            .connection
            .exec(multi().cmd("PTTL").arg(&key.name))
            .await?;
        match self.connection.parse(reply)? {
            Some((ttl,)) if ttl != MISSING => {
                let expires_at_ms = expiration(sent_ms, ttl);
                Ok(Some(Entry {
                    key: key.clone(),
                    kind,
                    expires_at_ms,
                    items: Vec::new(),
                }))
            }
            None if self.connection.query(cmd("EXISTS").arg(&key.name)).await? => Err(
                Error::Refused("value changed while it was being read".into()),
            ),
            _ => Ok(None),
        }
    }

    async fn read_pages(&mut self, key: &Key, kind: Kind) -> Result<(), Error> {
        let length: u64 = self
            .connection
            .query(cmd(kind.length_command()).arg(&key.name))
            .await?;
        let count = self.page_length(key, kind, length).await?;

        let mut cursor = Some(0);
        while let Some(position) = cursor {
            let mut command = cmd(kind.page_command());
            command.arg((&key.name, position));
            let page = if matches!(kind, Kind::String | Kind::List) {
                cursor = Some(position + count).filter(|next| *next < length);
                self.connection
                    .query(command.arg(position + count - 1))
                    .await?
            } else {
                let (next, page) = self.connection.query(command.arg(("COUNT", count))).await?;
                cursor = (next != 0).then_some(next);
                page
            };

            let items = self.items(kind, page)?;
            if !items.is_empty() {
                self.queue
                    .send(Record::Page(Entry {
                        key: key.clone(),
                        kind,
                        expires_at_ms: None,
                        items,
                    }))
                    .await;
            }
        }
        Ok(())
    }

    /// Returns how many bytes, or members of the average size, fill a page.
    async fn page_length(&mut self, key: &Key, kind: Kind, length: u64) -> Result<u64, Error> {
        if kind == Kind::String {
            return Ok(RECORD_BYTES);
        }
        let reply = self.connection.send(&memory_usage(key)).await?;
        let bytes: u64 = self
            .connection
            .parse(reply)
            .unwrap_or(length * UNKNOWN_MEMBER_BYTES);
        Ok((RECORD_BYTES * length / bytes.max(1)).clamp(1, COUNT))
    }

    fn items(&self, kind: Kind, reply: Value) -> Result<Vec<Vec<u8>>, Error> {
        let mut items = match reply {
            Value::BulkString(string) => vec![string],
            members => self.connection.parse(members)?,
        };
        if kind == Kind::SortedSet {
            // `ZADD` takes the score first. It stays text, so it loses no precision.
            for pair in items.chunks_exact_mut(2) {
                pair.reverse();
            }
        }
        Ok(items)
    }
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
