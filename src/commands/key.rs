//! Commands for keys of any type.

use shoal_types::{Database, Entry, Kind, Value};

use crate::table::commands;
use crate::{Call, Draft, Error, Page, Reply};

commands! {
    "del"       -2 [WRITE DELETE]  ALL    del;
    "unlink"    -2 [WRITE DELETE]  ALL    del;
    "exists"    -2 [READ PEEK]     ALL    exists;
    "touch"     -2 [READ]          ALL    exists;
    "type"       2 [READ PEEK]     FIRST  kind;
    "rename"     3 [READ WRITE]    TWO    |draft, call| rename(draft, call, true).map(|_| Reply::OK);
    "renamenx"   3 [READ WRITE]    TWO    |draft, call| rename(draft, call, false).map(Reply::from);
    "copy"      -3 [READ WRITE]    TWO    copy;
    "object"    -2 [READ PEEK]     SECOND object;
    "memory"    -2 [READ PEEK]     SECOND memory;
    "metadata"   2 [READ INTERNAL] FIRST  metadata;
    "page"       3 [READ DATA INTERNAL]       FIRST page;
    "export"     2 [READ DATA INTERNAL]       FIRST export;
}

fn del(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    Ok(Reply::count(
        call.keys().iter().filter(|key| draft.delete(key)).count(),
    ))
}

fn exists(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    Ok(Reply::count(
        call.keys().iter().filter_map(|key| draft.get(key)).count(),
    ))
}

fn kind(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    Ok(Reply::status(
        draft
            .get(call.key())
            .map_or("none", |entry| entry.kind.name()),
    ))
}

/// Returns whether the key was renamed.
fn rename(draft: &mut Draft, call: &Call, replaces: bool) -> Result<bool, Error> {
    let (source, destination) = (call.key(), &call.keys()[1]);
    let entry = draft.get(source).cloned().ok_or(Error::NO_SUCH_KEY)?;
    if source == destination || !replaces && draft.get(destination).is_some() {
        return Ok(false);
    }
    hold_whole(draft, entry.value.len())?;
    draft.insert(destination, entry)?;
    Ok(draft.delete(source))
}

/// Returns the encoded value of a key of any type.
fn export(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let value = draft.get(call.key()).map(|entry| entry.value.clone());
    if let Some(Value::Tree(tree)) = &value {
        hold_whole(draft, tree.packed_bytes())?;
    }
    Ok(value.map(Value::into_bytes).into())
}

/// Accounts for a value that is about to travel in one record or reply.
fn hold_whole(draft: &mut Draft, bytes: usize) -> Result<(), Error> {
    draft.check_whole(bytes)?;
    draft.spend(bytes)?;
    draft.hold(bytes)
}

/// `page key cursor`: returns an encoded [`Page`] of a collection, other than the first.
fn page(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let cursor = call.at_least(2, 1, "invalid cursor")? as u64;
    let Some(entry) = draft.get(call.key()) else {
        return Ok(Reply::Null);
    };
    let page = Page::at(entry, cursor).ok_or(Error::new(
        "cursor is no longer valid: the key was replaced, or the items of the list have moved",
    ))?;
    draft.spend(page.len()).map(|()| Reply::Bulk(page))
}

/// The options of `COPY source destination [DB number] [REPLACE]`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CopyOptions {
    /// The destination's database, if it is not the client's.
    pub(crate) database: Option<Database>,
    /// Whether an existing destination is overwritten.
    replaces: bool,
}

impl CopyOptions {
    /// Parses the options of a call of `COPY`.
    pub(crate) fn of(call: &Call) -> Result<CopyOptions, Error> {
        let (mut options, mut indexes) = (CopyOptions::default(), 3..call.len());
        while let Some(index) = indexes.next() {
            match &*call.keyword(index) {
                "replace" => options.replaces = true,
                "db" => {
                    let number = call.integer(indexes.next().ok_or(Error::SYNTAX)?)?;
                    let database = u8::try_from(number).ok().and_then(Database::new);
                    options.database =
                        Some(database.ok_or(Error::new("DB index is out of range"))?);
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(options)
    }
}

fn copy(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (source, destination, options) = (call.key(), &call.keys()[1], CopyOptions::of(call)?);
    if source == destination {
        return Err(Error::new("source and destination objects are the same"));
    }
    match draft
        .get(source)
        .filter(|_| options.replaces || draft.get(destination).is_none())
        .cloned()
    {
        Some(entry) => {
            hold_whole(draft, entry.value.len())?;
            draft.insert(destination, entry).map(|()| true.into())
        }
        None => Ok(false.into()),
    }
}

fn object(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let describe: fn(&Entry) -> Reply = match (&*call.keyword(1), call.len()) {
        ("encoding", 3) => |entry| Reply::bulk(encoding(entry)),
        ("refcount", 3) => |_| Reply::Integer(1),
        ("freq", 3) => {
            return Err(Error::unsupported(
                "OBJECT FREQ is not supported; run `shoal hot` to find the busiest keys",
            ));
        }
        _ => return Err(call.unknown_subcommand()),
    };
    Ok(draft.get(call.key()).map_or(Reply::Null, describe))
}

/// The name of the closest encoding in Redis.
fn encoding(entry: &Entry) -> &'static str {
    match (entry.kind, &entry.value) {
        (Kind::String, _) => "raw",
        (Kind::Stream, _) => "stream",
        (_, Value::Flat(_)) => "listpack",
        (Kind::List, _) => "quicklist",
        (Kind::SortedSet, _) => "skiplist",
        (Kind::Hash | Kind::Set, _) => "hashtable",
    }
}

/// `MEMORY USAGE key [SAMPLES count]`: the bytes that one replica takes.
fn memory(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    if call.keyword(1) != "usage" {
        return Err(call.unknown_subcommand());
    }
    for index in (3..call.len()).step_by(2) {
        if call.keyword(index) != "samples"
            || index + 1 == call.len()
            || call.integer(index + 1)? < 0
        {
            return Err(Error::SYNTAX);
        }
    }

    Ok(draft
        .memory_of(call.key())
        .map_or(Reply::Null, Reply::count))
}

/// Returns a key's version, TTL and types, for `WATCH` and for HTTP responses.
fn metadata(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    Ok(draft.get(call.key()).map_or(Reply::Null, |entry| {
        Reply::Metadata(entry.without_value().into())
    }))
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
            OBJECT FREQ b => UNSUPPORTED OBJECT FREQ is not supported; run `shoal hot`…
            OBJECT HELP => UNSUPPORTED unknown subcommand 'HELP'…
            MEMORY USAGE a SAMPLES 0 => 101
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
