//! Commands for keys of any type.

use bytes::Bytes;
use shoal_types::{Database, Entry, Kind};

use crate::table::commands;
use crate::{Call, Error, Reply, Txn};

commands! {
    "del"       -2 [WRITE DELETE]  ALL    del;
    "unlink"    -2 [WRITE DELETE]  ALL    del;
    "exists"    -2 [READ]          ALL    exists;
    "touch"     -2 [READ]          ALL    exists;
    "type"       2 [READ]          FIRST  kind;
    "rename"     3 [READ WRITE]    TWO    |txn, call| rename(txn, call, true).map(|_| Reply::OK);
    "renamenx"   3 [READ WRITE]    TWO    |txn, call| rename(txn, call, false).map(Reply::from);
    "copy"      -3 [READ WRITE]    TWO    copy;
    "object"    -2 [READ]          SECOND object;
    "memory"    -2 [READ]          SECOND memory;
    "metadata"   2 [READ INTERNAL] FIRST  metadata;
    "take"       2 [READ WRITE DATA INTERNAL] FIRST take;
}

/// The memory that the store needs for an entry besides its key and value, before the allocator rounds it up.
const ENTRY_OVERHEAD_BYTES: usize = 72;

fn del(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    Ok(Reply::count(call.keys().iter().filter(|key| txn.delete(key)).count()))
}

fn exists(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    Ok(Reply::count(call.keys().iter().filter_map(|key| txn.get(key)).count()))
}

fn kind(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    Ok(Reply::status(txn.get(call.key()).map_or("none", |entry| entry.kind.name())))
}

/// Returns whether the key was renamed.
fn rename(txn: &mut Txn, call: &Call, replaces: bool) -> Result<bool, Error> {
    let (source, destination) = (call.key(), &call.keys()[1]);
    let entry = txn.get(source).cloned().ok_or(Error::NO_SUCH_KEY)?;
    if source == destination || !replaces && txn.get(destination).is_some() {
        return Ok(false);
    }
    txn.spend(entry.value.len())?;
    txn.insert(destination, entry)?;
    Ok(txn.delete(source))
}

/// Deletes a key of any type, and returns its metadata and its encoded value.
fn take(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    let taken = vec![metadata(txn, call)?, txn.get(call.key()).map(|entry| entry.value.clone()).into()];
    txn.delete(call.key());
    Ok(Reply::Array(taken))
}

/// The options of `COPY source destination [DB number] [REPLACE]`.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyOptions {
    /// The destination's database, if it is not the client's.
    pub database: Option<Database>,
    /// Whether an existing destination is overwritten.
    pub replaces: bool,
}

impl CopyOptions {
    /// Parses the options of a call of `COPY`.
    ///
    /// # Errors
    /// Fails if an option is invalid.
    pub fn of(call: &Call) -> Result<CopyOptions, Error> {
        let (mut options, mut indexes) = (CopyOptions::default(), 3..call.len());
        while let Some(index) = indexes.next() {
            match &*call.keyword(index) {
                "replace" => options.replaces = true,
                "db" => {
                    let number = call.integer(indexes.next().ok_or(Error::SYNTAX)?)?;
                    let database = u8::try_from(number).ok().and_then(Database::new);
                    options.database = Some(database.ok_or(Error::new("DB index is out of range"))?);
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(options)
    }
}

fn copy(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    let (source, destination, options) = (call.key(), &call.keys()[1], CopyOptions::of(call)?);
    if source == destination {
        return Err(Error::new("source and destination objects are the same"));
    }
    match txn.get(source).filter(|_| options.replaces || txn.get(destination).is_none()).cloned() {
        Some(entry) => {
            txn.spend(entry.value.len())?;
            txn.insert(destination, entry).map(|()| true.into())
        }
        None => Ok(false.into()),
    }
}

/// Commands cannot see access times or frequencies, so `IDLETIME` and `FREQ` are always 0.
fn object(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    let describe: fn(Kind) -> Reply = match (&*call.keyword(1), call.len()) {
        ("encoding", 3) => |kind| Reply::bulk(if kind == Kind::String { "raw" } else { "listpack" }),
        ("refcount", 3) => |_| Reply::Integer(1),
        ("idletime" | "freq", 3) => |_| Reply::Integer(0),
        _ => return Err(call.unknown_subcommand()),
    };
    Ok(txn.get(call.key()).map_or(Reply::Null, |entry| describe(entry.kind)))
}

/// `MEMORY USAGE key [SAMPLES count]`: the bytes that one replica takes.
fn memory(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    if call.keyword(1) != "usage" {
        return Err(call.unknown_subcommand());
    }
    for index in (3..call.len()).step_by(2) {
        if call.keyword(index) != "samples" || index + 1 == call.len() || call.integer(index + 1)? < 0 {
            return Err(Error::SYNTAX);
        }
    }
    let bytes = |entry: &Entry| ENTRY_OVERHEAD_BYTES + call.key().as_bytes().len() + entry.value.len();
    Ok(txn.get(call.key()).map_or(Reply::Null, |entry| Reply::count(bytes(entry))))
}

/// Returns a key's version, TTL and types, for `WATCH` and for HTTP responses.
fn metadata(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    let without_value = |entry: &Entry| Box::new(Entry { value: Bytes::new(), ..entry.clone() });
    Ok(txn.get(call.key()).map(without_value).map_or(Reply::Null, Reply::Metadata))
}

#[cfg(test)]
mod tests {
    use crate::testing::expect;

    #[test]
    fn keys_are_counted_as_often_as_they_match() {
        expect(
            r#"SET a v => OK
            HSET b f v => 1
            EXISTS a a b c => 3
            TYPE a => string
            TYPE b => hash
            TYPE c => none
            OBJECT ENCODING b => "listpack"
            OBJECT HELP => UNSUPPORTED unknown subcommand 'HELP'…
            MEMORY USAGE a SAMPLES 0 => 79
            MEMORY USAGE c => nil
            DEL a a b c => 2"#,
        );
    }

    #[test]
    fn rename_and_copy_carry_type_and_ttl() {
        expect(
            r#"RENAME a b => ERR no such key
            HSET a f v => 1
            EXPIRE a 9 => 1
            SET b v => OK
            RENAMENX a b => 0
            RENAME a a => OK
            COPY a b => 0
            COPY a a => ERR source and destination objects are the same
            RENAME a b => OK
            EXISTS a => 0
            COPY b a => 1
            HGET a f => "v"
            TTL a => 9
            COPY b a DB 1 => 1
            COPY b a DB 16 => ERR DB index is out of range
            COPY b a REPLACE => 1"#,
        );
    }
}
