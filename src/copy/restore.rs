//! Writes keys to a server. No command creates a collection only if it is absent, so a collection
//! is built under a temporary key and then renamed. Both keys share a slot, which makes a
//! transaction atomic on shoal. A collection that would be too large to rename is renamed early, and
//! completed in place.
//!
//! Invariants:
//! - Outside a transaction, an incomplete value has a TTL, so a killed copy leaves nothing for long.
//!   One that is completed in place also has a *marker*, so the next copy replaces it.
//! - A copy succeeds only if the server lists all keys at its end. No counter would show an eviction
//!   at another node, or the loss of one.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use redis::{Pipeline, Value, cmd};
use shoal_types::{Database, Slot, splitmix};

use crate::connection::{Connection, multi};
use crate::record::{Entry, Key, Kind, Record, now_ms};
use crate::{Error, Options, Outcome, Progress, Server, Target};

pub(crate) const TEMPORARY_SUFFIX: &str = ".shoal-copy-partial";
const CHANGED: &str = "value was evicted or changed while it was being written";
/// Each page renews this TTL.
const TEMPORARY_TTL_MS: u64 = 120_000;
/// How much of a key its temporary key repeats, so that both are within the limit on key length.
const PREFIX_BYTES_MAX: usize = 512;
/// The size from which a collection is completed in place. shoal renames up to twice as much.
const RENAMED_BYTES_MAX: usize = 16 << 20;
/// An upper bound on what shoal stores for each item, apart from two copies of it.
const ITEM_OVERHEAD_BYTES: usize = 16;
/// A key that is missing this shortly before its time has expired, by the server's clock.
const EXPIRY_MARGIN_MS: u64 = 1000;

pub(crate) struct Restorer<'a> {
    connection: Connection<'a>,
    options: &'a Options,
    progress: &'a dyn Progress,
    /// How much of its key the temporary key of a transaction repeats. If the rights allow it, this
    /// is 0, so that the temporary key is short.
    prefix_bytes: usize,
    /// For each database, a hash of each key that it must have, and until when.
    expected: BTreeMap<u16, BTreeMap<u64, u64>>,
    hasher: RandomState,
    upload: Option<Upload>,
}

/// A value that is arriving in pages.
struct Upload {
    /// Where the pages go: a temporary key at first, and the value's own once that is too large.
    key: Vec<u8>,
    /// A key that exists from then on.
    marker: Vec<u8>,
    /// The number of bytes or members written so far.
    length: usize,
    /// An upper bound on their size in a collection.
    bytes: usize,
    /// Once this is known, further pages are ignored.
    outcome: Option<Outcome>,
}

impl<'a> Restorer<'a> {
    pub(crate) async fn open(
        server: &'a Server,
        options: &'a Options,
        progress: &'a dyn Progress,
    ) -> Result<Restorer<'a>, Error> {
        let mut connection = Connection::open(server, options, progress).await?;
        if connection.is_cluster().await? {
            return Err(Error::Usage(
                "the target must not be in cluster mode; for shoal, use its --listen port",
            ));
        }

        // A server that refuses `MULTI` would run the commands after it one by one.
        let reply = connection.exec(&mut multi()).await?;
        connection.parse::<()>(reply)?;

        let probe = connection.send(cmd("UNLINK").arg(TEMPORARY_SUFFIX)).await?;
        let prefix_bytes = if matches!(probe, Value::Int(_)) {
            0
        } else {
            PREFIX_BYTES_MAX
        };

        // The copy could not be verified.
        connection.scan(0, options).await?;

        Ok(Restorer {
            connection,
            options,
            progress,
            prefix_bytes,
            expected: BTreeMap::new(),
            hasher: RandomState::new(),
            upload: None,
        })
    }

    /// Writes a batch, and retries each failed key alone: one key can abort the transaction for
    /// all, and a failover fails the writes in flight.
    async fn write_batch(&mut self, entries: &[Entry]) -> Result<(), Error> {
        for (entry, mut outcome) in entries.iter().zip(self.create(entries, None).await?) {
            if matches!(outcome, Outcome::Failed(_)) {
                outcome = self.create_one(entry, None).await?;
            }
            self.report(entry, outcome);
        }
        Ok(())
    }

    fn report(&mut self, entry: &Entry, outcome: Outcome) {
        if matches!(outcome, Outcome::Copied | Outcome::Exists) {
            let keys = self.expected.entry(self.database(&entry.key)).or_default();
            let hash = self.hasher.hash_one(&entry.key.name);
            keys.insert(hash, entry.expires_at_ms.unwrap_or(u64::MAX));
        }
        self.progress.report(&entry.key, outcome);
    }

    async fn write_page(&mut self, page: &Entry) -> Result<(), Error> {
        let database = self.database(&page.key);
        let marker = self.marker(&page.key);
        let start = || Upload {
            marker,
            key: temporary_key(database, &page.key.name, PREFIX_BYTES_MAX, rand::random()),
            length: 0,
            bytes: 0,
            outcome: None,
        };
        let mut upload = self.upload.take().unwrap_or_else(start);
        if upload.outcome.is_none()
            && let Err(error) = self.append(&mut upload, page).await
        {
            upload.outcome = Some(error.into_outcome()?);
        }
        self.upload = Some(upload);
        Ok(())
    }

    async fn append(&mut self, upload: &mut Upload, page: &Entry) -> Result<(), Error> {
        self.connection.select(self.database(&page.key)).await?;
        if upload.length == 0 && self.is_kept(&page.key).await? {
            upload.outcome = Some(Outcome::Exists);
            return Ok(());
        }

        let sizes = page.items.iter().map(Vec::len);
        upload.bytes += sizes
            .map(|bytes| 2 * bytes + ITEM_OVERHEAD_BYTES)
            .sum::<usize>();
        let is_large = upload.bytes > RENAMED_BYTES_MAX && page.kind != Kind::String;
        if is_large && upload.length > 0 && upload.key != page.key.name {
            let mut commands = multi();
            commands
                .cmd("PSETEX")
                .arg((&upload.marker, TEMPORARY_TTL_MS, ""));
            self.queue_rename(&mut commands, &upload.key, &page.key.name, None);
            let reply = self.connection.exec(&mut commands).await?;
            match self.outcome(self.connection.parse(reply)?)? {
                Outcome::Copied => upload.key.clone_from(&page.key.name),
                outcome => {
                    upload.outcome = Some(outcome);
                    return Ok(());
                }
            }
        }
        self.add_items(upload, page).await
    }

    /// Returns whether the server has a value for the key that must not be replaced. Deletes what a
    /// killed copy has left of it.
    async fn is_kept(&mut self, key: &Key) -> Result<bool, Error> {
        let marker = self.marker(key);
        if self.connection.query(cmd("EXISTS").arg(&marker)).await? {
            self.connection
                .query::<()>(cmd("UNLINK").arg((&key.name, marker)))
                .await?;
        }
        Ok(!self.options.replaces && self.connection.query(cmd("EXISTS").arg(&key.name)).await?)
    }

    fn marker(&self, key: &Key) -> Vec<u8> {
        let id = splitmix::hash(0, &key.name);
        temporary_key(self.database(key), &key.name, PREFIX_BYTES_MAX, id)
    }

    async fn add_items(&mut self, upload: &mut Upload, page: &Entry) -> Result<(), Error> {
        let mut commands = multi();
        let entries = page.add_to(&mut commands, &upload.key, upload.length == 0);
        commands
            .cmd("PEXPIRE")
            .arg(&upload.key)
            .arg(TEMPORARY_TTL_MS);
        commands
            .cmd("PEXPIRE")
            .arg(&upload.marker)
            .arg(TEMPORARY_TTL_MS);
        commands.cmd(page.kind.length_command()).arg(&upload.key);
        let reply = self.connection.exec(&mut commands).await?;
        let replies: Vec<Value> = self.connection.parse(reply)?;
        let number = |reply: Option<&Value>| {
            self.connection
                .parse::<usize>(reply.cloned().unwrap_or(Value::Nil))
        };
        let length = number(replies.last())?;

        upload.length += match page.kind {
            Kind::String => page.items.iter().map(Vec::len).sum(),
            Kind::List => page.items.len(),
            Kind::Stream => entries,
            // A scan can repeat members.
            Kind::Set | Kind::Hash | Kind::SortedSet => number(replies.first())?,
        };
        if length != upload.length {
            return Err(self.connection.refused(CHANGED));
        }
        Ok(())
    }

    async fn commit(&mut self, entry: &Entry) -> Result<(), Error> {
        let outcome = match &self.upload {
            Some(Upload {
                outcome: Some(outcome),
                ..
            }) => outcome.clone(),
            Some(upload) if upload.key == entry.key.name => {
                let completed = self.complete_in_place(entry).await;
                completed.or_else(Error::into_outcome)?
            }
            Some(upload) => self.create_one(entry, Some(&upload.key.clone())).await?,
            None => Outcome::Failed("value is empty".into()),
        };
        self.report(entry, outcome);
        self.discard_upload().await
    }

    /// Gives an uploaded value its own TTL, and ends the upload if that succeeds.
    async fn complete_in_place(&mut self, entry: &Entry) -> Result<Outcome, Error> {
        let name = &entry.key.name;
        let mut commands = multi();
        match entry.ttl_ms() {
            Some(0) => return Ok(Outcome::Expired),
            Some(ttl_ms) => commands.cmd("PEXPIRE").arg(name).arg(ttl_ms),
            None => commands.cmd("PERSIST").arg(name),
        };
        commands.cmd(entry.kind.length_command()).arg(name);
        commands.cmd("UNLINK").arg(self.marker(&entry.key));
        let reply = self.connection.exec(&mut commands).await?;
        let ((), length, ()): ((), usize, ()) = self.connection.parse(reply)?;

        match self.upload.take_if(|upload| upload.length == length) {
            Some(_) => Ok(Outcome::Copied),
            None => Err(self.connection.refused(CHANGED)),
        }
    }

    async fn discard_upload(&mut self) -> Result<(), Error> {
        if let Some(upload) = self.upload.take() {
            self.connection
                .send(cmd("UNLINK").arg((upload.key, upload.marker)))
                .await?;
        }
        Ok(())
    }

    async fn create_one(
        &mut self,
        entry: &Entry,
        uploaded: Option<&[u8]>,
    ) -> Result<Outcome, Error> {
        Ok(self
            .create(std::slice::from_ref(entry), uploaded)
            .await?
            .remove(0))
    }

    /// Creates keys in one transaction, and returns the outcome of each. `uploaded` is the
    /// temporary key that already has the value.
    async fn create(
        &mut self,
        entries: &[Entry],
        uploaded: Option<&[u8]>,
    ) -> Result<Vec<Outcome>, Error> {
        let Some(first) = entries.first() else {
            return Ok(Vec::new());
        };
        let fail_all = |error: Error| Ok(vec![error.into_outcome()?; entries.len()]);
        if let Err(error) = self.connection.select(self.database(&first.key)).await {
            return fail_all(error);
        }
        let mut commands = multi();
        let counts: Vec<_> = entries
            .iter()
            .map(|entry| self.queue(&mut commands, entry, uploaded))
            .collect();
        let mut replies = match self.connection.exec(&mut commands).await? {
            Value::Array(replies) => replies.into_iter(),
            other => return fail_all(self.connection.unexpected(&other)),
        };
        counts
            .into_iter()
            .map(|count| self.outcome(replies.by_ref().take(count).collect()))
            .collect()
    }

    /// Adds the commands that create a key, and returns their number.
    fn queue(&self, commands: &mut Pipeline, entry: &Entry, uploaded: Option<&[u8]>) -> usize {
        let before = commands.len();
        let name = &entry.key.name;
        match (entry.ttl_ms(), uploaded) {
            (Some(0), _) => {}
            (ttl_ms, Some(temporary)) => {
                commands.cmd("PERSIST").arg(temporary);
                self.queue_rename(commands, temporary, name, ttl_ms);
            }
            (ttl_ms, None) if entry.kind == Kind::String => {
                commands.cmd("SET").arg(name).arg(&entry.items);
                commands
                    .arg(ttl_ms.map(|ttl_ms| ("PX", ttl_ms)))
                    .arg((!self.options.replaces).then_some("NX"));
            }
            (ttl_ms, None) => {
                let temporary =
                    temporary_key(self.database(&entry.key), name, self.prefix_bytes, 0);
                entry.add_to(commands, &temporary, true);
                self.queue_rename(commands, &temporary, name, ttl_ms);
            }
        }
        commands.len() - before
    }

    fn queue_rename(
        &self,
        commands: &mut Pipeline,
        temporary: &[u8],
        name: &[u8],
        ttl_ms: Option<u64>,
    ) {
        if let Some(ttl_ms) = ttl_ms {
            commands.cmd("PEXPIRE").arg(temporary).arg(ttl_ms);
        }
        commands
            .cmd(if self.options.replaces {
                "RENAME"
            } else {
                "RENAMENX"
            })
            .arg(temporary)
            .arg(name);
        commands.cmd("UNLINK").arg(temporary);
    }

    /// Interprets the replies to the commands of [`Self::queue`].
    fn outcome(&self, replies: Vec<Value>) -> Result<Outcome, Error> {
        let outcome = match replies[..] {
            [] => Outcome::Expired,
            // From `SET NX` and `RENAMENX`.
            [Value::Nil] | [.., Value::Int(0), _] => Outcome::Exists,
            _ => Outcome::Copied,
        };
        self.connection
            .parse(Value::Array(replies))
            .map(|()| outcome)
            .or_else(Error::into_outcome)
    }

    fn database(&self, key: &Key) -> u16 {
        self.connection.server.database.unwrap_or(key.database)
    }
}

impl Target for Restorer<'_> {
    async fn keep_alive(&mut self) -> Result<(), Error> {
        self.connection.keep_alive().await
    }

    async fn write(&mut self, record: Record) -> Result<(), Error> {
        match record {
            Record::Batch(entries) => self.write_batch(&entries).await,
            Record::Page(page) => self.write_page(&page).await,
            Record::Commit(entry) => self.commit(&entry).await,
            Record::Abort => self.discard_upload().await,
        }
    }

    async fn finish(mut self) -> Result<(), Error> {
        let mut missing = 0;
        for (database, mut keys) in std::mem::take(&mut self.expected) {
            self.connection.select(database).await?;
            let mut cursor = Some(0);
            while let Some(position) = cursor {
                let (next, names) = self.connection.scan(position, self.options).await?;
                for name in names {
                    keys.remove(&self.hasher.hash_one(name));
                }
                cursor = next;
            }
            let now_ms = now_ms() + EXPIRY_MARGIN_MS;
            missing += keys
                .values()
                .filter(|expires_at_ms| **expires_at_ms > now_ms)
                .count();
        }

        if missing > 0 {
            return Err(Error::Refused(format!(
                "the target has evicted, lost or deleted {missing} of the source's keys; give it more memory, keep clients away from it, and use --replace if its own keys expire"
            )));
        }
        Ok(())
    }
}

/// Returns a key in the slot of `name`. It starts like `name`, because rights are granted by
/// prefix.
fn temporary_key(database: u16, name: &[u8], prefix_bytes: usize, id: u64) -> Vec<u8> {
    let database = u8::try_from(database)
        .ok()
        .and_then(Database::new)
        .unwrap_or_default();
    let slot_of = |name: &[u8]| Slot::of(&[database.prefix(), name].concat());
    let slot = slot_of(name);
    let suffix = format!("{{{}}}{id:x}{TEMPORARY_SUFFIX}", HASH_TAGS[slot.index()]);
    let prefix = &name[..name.len().min(prefix_bytes)];
    let mut key = [prefix, suffix.as_bytes()].concat();
    // An unclosed or empty pair of braces hides the suffix's hash tag.
    if let Some(brace) = prefix.iter().position(|byte| *byte == b'{')
        && slot_of(&key) != slot
    {
        key.drain(brace..prefix.len());
    }
    key
}

/// A hash tag for each slot. The numbers below 110,000 hash to all of them.
static HASH_TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let mut tags = vec![0; Slot::COUNT.into()];
    for tag in 0..110_000_u32 {
        tags[Slot::of(tag.to_string().as_bytes()).index()] = tag;
    }
    tags
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_a_hash_tag() {
        assert!(
            HASH_TAGS
                .iter()
                .map(|tag| Slot::of(tag.to_string().as_bytes()))
                .eq(Slot::all())
        );
    }

    proptest::proptest! {
        #[test]
        fn temporary_key_keeps_slot_and_prefix(name in "app:[a{}]{0,5}(x{1010})?[a{}]{0,5}", number in 0..3_u8) {
            let key = temporary_key(number.into(), name.as_bytes(), PREFIX_BYTES_MAX, u64::MAX);
            let slot_of = |name| Database::new(number).unwrap().key(name).unwrap().slot();
            assert_eq!(slot_of(&key), slot_of(name.as_bytes()));
            assert!(key.starts_with(b"app:"));
        }
    }
}
