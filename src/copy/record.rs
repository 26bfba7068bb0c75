//! What a source sends to a target.
//!
//! Invariant: the pages of a value are consecutive, and are followed by a commit or an abort.

use std::sync::LazyLock;
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{fmt, iter, slice};

use redis::Pipeline;
use shoal_types::packed;

pub(crate) enum Record {
    /// Whole keys of one database.
    Batch(Vec<Entry>),
    /// The next items of a large value.
    Page(Entry),
    /// The pages are complete. The entry has the expiration time, and no items.
    Commit(Entry),
    /// Discards the pages, if any. The source has reported their key.
    Abort,
}

impl Record {
    pub(crate) fn entries(&self) -> &[Entry] {
        match self {
            Record::Batch(entries) => entries,
            Record::Page(entry) | Record::Commit(entry) => slice::from_ref(entry),
            Record::Abort => &[],
        }
    }

    /// Divides a batch into batches of at most `keys_max` keys.
    pub(crate) fn split(self, keys_max: usize) -> Vec<Record> {
        let Record::Batch(entries) = self else {
            return vec![self];
        };
        let count = entries.len().div_ceil(keys_max);
        let mut entries = entries.into_iter();
        iter::repeat_with(|| Record::Batch(entries.by_ref().take(keys_max).collect()))
            .take(count)
            .collect()
    }
}

pub(crate) struct Entry {
    pub(crate) key: Key,
    pub(crate) kind: Kind,
    /// A time of [`now_ms`], so the clocks of the servers do not matter.
    pub(crate) expires_at_ms: Option<u64>,
    /// The arguments of [`Kind::add_command`]. In a stream, each ID is followed by a
    /// [`packed`] list of fields and values, which is empty for the last ID of the stream.
    pub(crate) items: Vec<Vec<u8>>,
}

impl Entry {
    /// Creates an entry without a TTL.
    pub(crate) fn new(key: &Key, kind: Kind, items: Vec<Vec<u8>>) -> Entry {
        Entry {
            key: key.clone(),
            kind,
            expires_at_ms: None,
            items,
        }
    }

    /// Whether the items are data of the entry's type. Any others could become options of the command
    /// that writes them, such as `NX`.
    pub(crate) fn has_valid_items(&self) -> bool {
        let is_score =
            |text: &Vec<u8>| str::from_utf8(text).is_ok_and(|text| text.parse::<f64>().is_ok());
        let is_id = |text: &Vec<u8>| {
            let parts = str::from_utf8(text)
                .ok()
                .and_then(|text| text.split_once('-'));
            parts.is_some_and(|(ms, number)| ms.parse::<u64>().and(number.parse::<u64>()).is_ok())
        };
        let is_complete =
            !self.items.is_empty() && self.items.len().is_multiple_of(self.kind.width());
        match self.kind {
            Kind::String => self.items.len() == 1,
            Kind::SortedSet => is_complete && self.items.iter().step_by(2).all(is_score),
            Kind::Stream => is_complete && self.items.iter().step_by(2).all(is_id),
            Kind::List | Kind::Set | Kind::Hash => is_complete,
        }
    }

    /// Queues the commands that add the items to `key`, and returns how many entries of a stream
    /// that makes. `is_empty` says that the key has no items so far.
    pub(crate) fn add_to(&self, commands: &mut Pipeline, key: &[u8], is_empty: bool) -> usize {
        if self.kind != Kind::Stream {
            commands
                .cmd(self.kind.add_command())
                .arg(key)
                .arg(&self.items);
            return 0;
        }

        let mut entries = 0;
        for [id, fields] in self.items.as_chunks().0 {
            if !fields.is_empty() {
                let fields = Vec::from_iter(packed::iter(fields));
                commands.cmd("XADD").arg((key, id, fields));
                entries += 1;
            } else if is_empty && entries == 0 {
                commands.cmd("XADD").arg((key, "MAXLEN", 0, id, "", ""));
            } else {
                commands.cmd("XSETID").arg((key, id));
            }
        }
        entries
    }

    /// The remaining TTL, which is 0 if the key has expired.
    pub(crate) fn ttl_ms(&self) -> Option<u64> {
        self.expires_at_ms.map(|time| time.saturating_sub(now_ms()))
    }
}

/// A key of the source. It is displayed with escapes, as `redis-cli` accepts it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    pub(crate) database: u16,
    pub(crate) name: Vec<u8>,
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "\"{}\" in database {}",
            self.name.escape_ascii(),
            self.database
        )
    }
}

/// A data type. The numbers are part of the file format.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    String = 0,
    List = 1,
    Set = 2,
    Hash = 3,
    SortedSet = 4,
    Stream = 5,
}

impl Kind {
    pub(crate) const ALL: [Kind; 6] = [
        Kind::String,
        Kind::List,
        Kind::Set,
        Kind::Hash,
        Kind::SortedSet,
        Kind::Stream,
    ];

    /// Parses the reply to `TYPE`.
    pub(crate) fn from_name(name: &str) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| {
            ["string", "list", "set", "hash", "zset", "stream"][*kind as usize] == name
        })
    }

    /// The number of items for each member.
    pub(crate) fn width(self) -> usize {
        [1, 1, 1, 2, 2, 2][self as usize]
    }

    fn add_command(self) -> &'static str {
        ["APPEND", "RPUSH", "SADD", "HSET", "ZADD", "XADD"][self as usize]
    }

    pub(crate) fn length_command(self) -> &'static str {
        ["STRLEN", "LLEN", "SCARD", "HLEN", "ZCARD", "XLEN"][self as usize]
    }

    pub(crate) fn page_command(self) -> &'static str {
        ["GETRANGE", "LRANGE", "SSCAN", "HSCAN", "ZSCAN", "XRANGE"][self as usize]
    }
}

/// The Unix time in milliseconds. The wall clock is read once, so adjusting it during a copy
/// changes no TTL.
pub(crate) fn now_ms() -> u64 {
    static START: LazyLock<(Duration, Instant)> =
        LazyLock::new(|| (UNIX_EPOCH.elapsed().unwrap_or_default(), Instant::now()));
    let (wall, monotonic) = *START;
    (wall + monotonic.elapsed()).as_millis() as u64
}
