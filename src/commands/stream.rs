//! Streams, without consumer groups. A stream is one [`Sequence`](shoal_types::Sequence):
//!
//! | element | contents |
//! | --- | --- |
//! | the first | the last ID, and the number of entries that were ever added |
//! | each other | an entry's ID, that number before it was added, and its packed fields and values |
//!
//! IDs and numbers are big-endian. The number of an entry is a cursor that no change invalidates.
//!
//! Invariant: both grow from each entry to the next. A new ID is above the last one, whatever the
//! clock says. A stream without entries is still a key.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use bytes::{Buf, Bytes};
use shoal_types::{Database, Event, Key, Kind, integer, packed};

use crate::collection::{Collection, LOOKUP_WORK_BYTES, push_string};
use crate::table::commands;
use crate::{Call, Draft, Error, Layout, Reply};

commands! {
    "xadd"      -5 [READ WRITE LIST] FIRST   xadd;
    "xtrim"     -4 [READ WRITE LIST] FIRST   xtrim;
    "xdel"      -3 [READ WRITE LIST] FIRST   xdel;
    "xsetid"    -3 [READ WRITE LIST] FIRST   xsetid;
    "xlen"       2 [READ]            FIRST   |draft, call| Ok(Reply::count(Stream::open(draft, call, 0)?.len()));
    "xrange"    -4 [READ DATA]       FIRST   |draft, call| xrange(draft, call, false);
    "xrevrange" -4 [READ DATA]       FIRST   |draft, call| xrange(draft, call, true);
    "xread"     -4 [READ DATA]       STREAMS xread;
    "xinfo"     -2 [READ DATA]       SECOND  xinfo;
    "lastid"     2 [READ INTERNAL]   FIRST   |draft, call| Ok(Reply::Bulk(Stream::open(draft, call, 0)?.last_id.text()));
}

/// The size of an ID and a number.
const PREFIX_BYTES: usize = size_of::<u128>() + size_of::<u64>();
const INVALID_ID: Error = Error::from_static(
    "ERR",
    "Invalid stream ID specified as stream command argument",
);
/// Why the commands of consumer groups fail.
pub const NO_GROUPS: &str =
    "consumer groups are not supported; use XREAD, or a list with BLMOVE for a queue";

/// The milliseconds of an ID, followed by its sequence number.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id(u128);

/// One entry of a stream.
pub(crate) struct Item<'a> {
    pub(crate) id: Id,
    pub(crate) number: u64,
    /// A packed list of fields and values.
    pub(crate) fields: &'a [u8],
}

/// A private copy of a stream. Its changes take effect with [`Stream::save`].
pub(crate) struct Stream {
    elements: Collection,
    last_id: Id,
    added: u64,
}

impl Id {
    const MAX: Id = Id(u128::MAX);

    fn new(ms: u64, sequence: u64) -> Id {
        Id(u128::from(ms) << u64::BITS | u128::from(sequence))
    }

    /// Parses `ms-sequence`, or `ms` alone, which gets the `sequence`.
    fn parse(text: &[u8], sequence: u64) -> Result<Id, Error> {
        let text = str::from_utf8(text).map_err(|_| INVALID_ID)?;
        let number = |digits: &str| digits.parse().map_err(|_| INVALID_ID);
        Ok(match text.split_once('-') {
            Some((ms, sequence)) => Id::new(number(ms)?, number(sequence)?),
            None => Id::new(number(text)?, sequence),
        })
    }

    /// Parses the first or the last ID of a range: `-`, `+`, an ID, or after `(` one that is excluded.
    fn bound(text: &[u8], is_last: bool) -> Result<Id, Error> {
        let sequence = if is_last { u64::MAX } else { 0 };
        match text {
            b"-" => Ok(Id::default()),
            b"+" => Ok(Id::MAX),
            [b'(', rest @ ..] => {
                let (step, end) = if is_last { (-1, "end") } else { (1, "start") };
                let next = Id::parse(rest, sequence)?.0.checked_add_signed(step);
                next.map(Id)
                    .ok_or_else(|| Error::new(format!("invalid {end} ID for the interval")))
            }
            _ => Id::parse(text, sequence),
        }
    }

    fn ms(self) -> u64 {
        (self.0 >> u64::BITS) as u64
    }

    pub(crate) fn text(self) -> Bytes {
        self.to_string().into()
    }
}

impl fmt::Display for Id {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{}", self.ms(), self.0 as u64)
    }
}

impl Item<'_> {
    fn decode(element: &[u8]) -> Item<'_> {
        let (mut prefix, fields) = element.split_at_checked(PREFIX_BYTES).unwrap_or_default();
        Item {
            id: Id(prefix.try_get_u128().unwrap_or_default()),
            number: prefix.try_get_u64().unwrap_or_default(),
            fields,
        }
    }

    /// Returns a packed list of one element.
    fn encode(&self) -> Vec<u8> {
        let (id, number) = (self.id.0.to_be_bytes(), self.number.to_be_bytes());
        let mut out = Vec::new();
        packed::push(&mut out, &[&id, &number, self.fields]);
        out
    }
}

impl Stream {
    pub(crate) fn new(elements: Collection) -> Stream {
        let header = Item::decode(elements.sequence.get(0).unwrap_or_default());
        Stream {
            last_id: header.id,
            added: header.number,
            elements,
        }
    }

    /// Opens the call's key number `index`. A missing one is empty.
    fn open(draft: &mut Draft, call: &Call, index: usize) -> Result<Stream, Error> {
        Collection::open_nth(draft, call, index, &[Kind::Stream]).map(Stream::new)
    }

    fn exists(&self) -> bool {
        !self.elements.is_empty()
    }

    /// The number of entries.
    pub(crate) fn len(&self) -> usize {
        self.elements.len().saturating_sub(1)
    }

    /// Returns the number of the first entries for which `is_before` holds.
    pub(crate) fn position(&self, is_before: impl Fn(Item<'_>) -> bool) -> usize {
        let is_before = |element: &[u8]| is_before(Item::decode(element));
        let entries = 1..self.elements.len();
        let end = self.elements.sequence.partition_point(entries, is_before);
        end.saturating_sub(1)
    }

    /// Iterates over a range of entries.
    pub(crate) fn items(
        &self,
        range: Range<usize>,
        is_reversed: bool,
    ) -> impl Iterator<Item = Item<'_>> {
        let elements = self
            .elements
            .members(range.start + 1..range.end + 1, is_reversed);
        elements.map(|(element, _)| Item::decode(element))
    }

    /// Returns the entries from the ID `first` to the ID `last`.
    fn between(&self, first: Id, last: Id) -> Range<usize> {
        let start = self.position(|item| item.id < first);
        start..self.position(|item| item.id <= last).max(start)
    }

    /// Appends an entry, and trims the stream. Returns the number of removed entries.
    fn push(&mut self, id: Id, fields: &[u8], options: &Options) -> usize {
        if !self.exists() {
            self.write_header(0);
        }
        let (end, number) = (self.elements.len(), self.added);
        let item = Item { id, number, fields };
        self.elements.splice(end..end, item.encode());
        self.last_id = id;
        self.added += 1;

        let excess = options.excess(self);
        self.write_header(excess);
        excess
    }

    /// Writes the first element, in place of the old one and of the first `trimmed` entries.
    fn write_header(&mut self, trimmed: usize) {
        let header = Item {
            id: self.last_id,
            number: self.added,
            fields: &[],
        };
        self.elements
            .splice(0..usize::from(self.exists()) + trimmed, header.encode());
    }

    /// Returns the number of removed entries.
    fn remove(&mut self, range: Range<usize>) -> usize {
        if !range.is_empty() {
            self.elements
                .splice(range.start + 1..range.end + 1, Vec::new());
        }
        range.len()
    }

    fn save(self, draft: &mut Draft, call: &Call) -> Result<(), Error> {
        self.elements.save(draft, call.key())
    }
}

fn entries<'a>(draft: &mut Draft, items: impl Iterator<Item = Item<'a>>) -> Result<Reply, Error> {
    let mut out = Vec::new();
    for item in items {
        push_string(draft, &mut out, &item.id.text())?;
        push_string(draft, &mut out, item.fields)?;
    }
    Ok(Reply::Packed(
        Layout::Entries,
        out.into_boxed_slice().into(),
    ))
}

/// The options of `XADD` and `XTRIM`: `[NOMKSTREAM] [MAXLEN | MINID [= | ~] threshold] [LIMIT count]`.
/// With `~`, trimming is exact too, up to the limit.
#[derive(Default)]
struct Options {
    needs_stream: bool,
    threshold: Option<Threshold>,
    is_approximate: bool,
    /// Zero means no limit.
    limit: Option<usize>,
    /// The index of the first argument that is no option.
    end: usize,
}

#[derive(Clone, Copy)]
enum Threshold {
    Length(usize),
    FirstId(Id),
}

impl Options {
    fn parse(call: &Call) -> Result<Options, Error> {
        let mut options = Options::default();
        let mut index = 2;
        while index < call.len() {
            let has_argument = index + 1 < call.len();
            match &*call.keyword(index) {
                "nomkstream" if call.spec.name == "xadd" => options.needs_stream = true,
                "maxlen" | "minid" if has_argument => index = options.add_threshold(call, index)?,
                "limit" if has_argument => {
                    index += 1;
                    options.limit = Some(count(call, index, "LIMIT")?);
                }
                _ => break,
            }
            index += 1;
        }
        options.end = index;
        Ok(options)
    }

    /// Returns the index of the threshold's last argument.
    fn add_threshold(&mut self, call: &Call, keyword: usize) -> Result<usize, Error> {
        if self.threshold.is_some() {
            return Err(Error::new(
                "syntax error, MAXLEN and MINID options at the same time are not compatible",
            ));
        }
        let mut index = keyword + 1;
        if matches!(call.get(index)[..], [b'~' | b'=']) && index + 1 < call.len() {
            self.is_approximate = call.get(index) == "~";
            index += 1;
        }
        self.threshold = Some(match &*call.keyword(keyword) {
            "maxlen" => Threshold::Length(count(call, index, "MAXLEN")?),
            _ => Threshold::FirstId(Id::parse(call.get(index), 0)?),
        });
        Ok(index)
    }

    fn check(&self) -> Result<(), Error> {
        match self.limit {
            Some(1..) if self.threshold.is_none() => Err(Error::new(
                "syntax error, LIMIT cannot be used without specifying a trimming strategy",
            )),
            Some(_) if !self.is_approximate => Err(Error::new(
                "syntax error, LIMIT cannot be used without the special ~ option",
            )),
            _ => Ok(()),
        }
    }

    /// Returns how many of the first entries are to be removed.
    fn excess(&self, stream: &Stream) -> usize {
        let excess = match self.threshold {
            Some(Threshold::Length(length)) => stream.len().saturating_sub(length),
            Some(Threshold::FirstId(id)) => stream.position(|item| item.id < id),
            None => 0,
        };
        let limit = self.limit.filter(|limit| *limit > 0);
        limit.map_or(excess, |limit| limit.min(excess))
    }
}

fn count(call: &Call, index: usize, option: &str) -> Result<usize, Error> {
    usize::try_from(call.integer(index)?)
        .map_err(|_| Error::new(format!("The {option} argument must be >= 0.")))
}

/// The ID that a client asks for.
enum NewId {
    Any,
    /// The next one in this millisecond.
    At(u64),
    Exactly(Id),
}

impl NewId {
    fn parse(text: &[u8]) -> Result<NewId, Error> {
        Ok(match text {
            b"*" => NewId::Any,
            [ms @ .., b'-', b'*'] if !ms.contains(&b'-') => NewId::At(Id::parse(ms, 0)?.ms()),
            _ => NewId::Exactly(Id::parse(text, 0)?),
        })
    }

    fn after(&self, last: Id, now_ms: u64) -> Result<Id, Error> {
        let next = last.0.checked_add(1).map(Id).ok_or(Error::new(
            "The stream has exhausted the last possible ID, unable to add more items",
        ))?;
        let id = match *self {
            NewId::Any => Some(next.max(Id::new(now_ms, 0))),
            NewId::At(ms) => Some(next.max(Id::new(ms, 0))).filter(|id| id.ms() == ms),
            NewId::Exactly(id) => Some(id).filter(|id| *id >= next),
        };
        id.ok_or(Error::new(
            "The ID specified in XADD is equal or smaller than the target stream top item",
        ))
    }
}

/// `XADD key options id field value…`
fn xadd(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let options = Options::parse(call)?;
    let has_id = options.end < call.len();
    let wanted = has_id
        .then(|| NewId::parse(call.get(options.end)))
        .transpose()?;
    options.check()?;
    let fields = call.from(options.end + 1);
    let wanted = match wanted {
        _ if fields.len() == 0 || fields.len() % 2 == 1 => return Err(call.wrong_arity()),
        None | Some(NewId::Exactly(Id(0))) => {
            return Err(Error::new(
                "The ID specified in XADD must be greater than 0-0",
            ));
        }
        Some(wanted) => wanted,
    };

    let mut stream = Stream::open(draft, call, 0)?;
    if options.needs_stream && !stream.exists() {
        return Ok(Reply::Null);
    }
    let id = wanted.after(stream.last_id, draft.wall().0)?;
    let trimmed = stream.push(id, &packed::from_iter(fields), &options);
    stream.save(draft, call)?;

    draft.note(call.key(), Event::XAdd);
    if trimmed > 0 {
        draft.note(call.key(), Event::XTrim);
    }
    Ok(Reply::Bulk(id.text()))
}

fn xtrim(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let options = Options::parse(call)?;
    if options.end < call.len() {
        return Err(Error::SYNTAX);
    }
    if options.threshold.is_none() && options.limit == Some(0) {
        return Err(Error::new(
            "syntax error, XTRIM must be called with a trimming strategy",
        ));
    }
    options.check()?;

    let mut stream = Stream::open(draft, call, 0)?;
    let trimmed = stream.remove(0..options.excess(&stream));
    stream.save(draft, call).map(|()| Reply::count(trimmed))
}

fn xdel(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let mut stream = Stream::open(draft, call, 0)?;
    if !stream.exists() {
        return Ok(Reply::Integer(0));
    }
    draft.spend(3 * LOOKUP_WORK_BYTES * call.from(2).len())?;
    stream.elements.hold_changes(draft, call.from(2).len())?;

    let mut removed = 0;
    for id in call.from(2) {
        draft.check_time()?;
        let id = Id::parse(id, 0)?;
        removed += stream.remove(stream.between(id, id));
    }
    stream.save(draft, call).map(|()| Reply::count(removed))
}

/// `XSETID key id`. Unlike in Redis, it cannot lower the last ID to that of the last entry.
fn xsetid(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let id = Id::parse(call.get(2), 0)?;
    if call.len() > 3 {
        return Err(Error::unsupported(format!(
            "XSETID has no options, because {NO_GROUPS}"
        )));
    }
    let mut stream = Stream::open(draft, call, 0)?;
    if !stream.exists() {
        return Err(Error::NO_SUCH_KEY);
    }
    if id < stream.last_id {
        return Err(Error::new(
            "The ID specified in XSETID is smaller than the target stream top item",
        ));
    }
    stream.last_id = id;
    stream.write_header(0);
    stream.save(draft, call).map(|()| Reply::OK)
}

/// `XRANGE key first last [COUNT count]`, and `XREVRANGE`, which has the last ID first.
fn xrange(draft: &mut Draft, call: &Call, is_reversed: bool) -> Result<Reply, Error> {
    let [first, last] = if is_reversed { [3, 2] } else { [2, 3] };
    let first = Id::bound(call.get(first), false)?;
    let last = Id::bound(call.get(last), true)?;
    let mut count = usize::MAX;
    for index in (4..call.len()).step_by(2) {
        if call.keyword(index) != "count" || index + 1 == call.len() {
            return Err(Error::SYNTAX);
        }
        count = call.integer(index + 1)?.max(0) as usize;
    }

    let stream = Stream::open(draft, call, 0)?;
    if count == 0 && stream.exists() {
        return Ok(Reply::NullArray);
    }
    let items = stream.items(stream.between(first, last), is_reversed);
    entries(draft, items.take(count))
}

/// A valid `XREAD [COUNT count] [BLOCK ms] STREAMS key… id…`. As a function, it never blocks.
#[derive(Debug)]
pub struct StreamRead {
    /// Whether it has the option `BLOCK`.
    pub is_blocking: bool,
    /// How long it then waits, or `None` for no limit.
    pub timeout: Option<Duration>,
    count: usize,
    call: Call,
}

impl StreamRead {
    /// Checks the options of an `XREAD`, and copies its arguments out of the request's buffer.
    ///
    /// # Errors
    /// The error of Redis for the first invalid option.
    pub fn new(call: &Call) -> Result<StreamRead, Error> {
        let (count, block_ms) = read_options(call)?;
        Ok(StreamRead {
            is_blocking: block_ms.is_some(),
            timeout: block_ms.filter(|ms| *ms > 0).map(Duration::from_millis),
            count,
            call: call.detached(),
        })
    }

    /// The whole command.
    #[must_use]
    pub fn call(&self) -> &Call {
        &self.call
    }

    /// Returns a command for each ID that is `$`, which replies with what that stands for now.
    pub fn lookups(&self) -> impl Iterator<Item = Call> {
        let open = streams(&self.call).filter(|(_, id)| *id == "$");
        open.map(|(key, _)| Call::new("lastid", key.clone(), []))
    }

    /// Replaces each `$` with the reply to its [lookup](StreamRead::lookups). A key of another type has
    /// no entries so far, and the read will report it.
    pub fn resolve(&mut self, mut replies: impl Iterator<Item = Reply>) {
        for index in self.call.len() - self.call.keys().len()..self.call.len() {
            if self.call.get(index) == "$" {
                let id = match replies.next() {
                    Some(Reply::Bulk(id)) => Bytes::copy_from_slice(&id),
                    _ => Id::default().text(),
                };
                self.call.set(index, id);
            }
        }
    }

    /// Returns the command for each stream alone.
    pub fn parts(&self) -> impl Iterator<Item = Call> {
        let count = Bytes::from(self.count.min(i64::MAX as usize).to_string());
        streams(&self.call).map(move |(key, id)| {
            let options = [
                "COUNT".into(),
                count.clone(),
                "STREAMS".into(),
                Bytes::new(),
            ];
            self.call
                .with_arguments(key, options.into_iter().chain([id.clone()]))
        })
    }

    /// Combines the replies to the [parts](StreamRead::parts).
    ///
    /// # Errors
    /// The first error among them.
    pub fn join(replies: impl Iterator<Item = Reply>) -> Result<Reply, Error> {
        let mut all = Vec::new();
        for reply in replies {
            if let Reply::Pairs(pair) = reply.into_result()? {
                all.extend(pair);
            }
        }
        Ok(if all.is_empty() {
            Reply::NullArray
        } else {
            Reply::Pairs(all)
        })
    }
}

/// Returns the count, and the milliseconds after `BLOCK`.
fn read_options(call: &Call) -> Result<(usize, Option<u64>), Error> {
    let (mut count, mut block_ms) = (usize::MAX, None);
    for index in (1..call.len()).step_by(2) {
        match &*call.keyword(index) {
            _ if index + 1 == call.len() => break,
            "streams" => return Ok((count, block_ms)),
            "count" => match call.integer(index + 1)? {
                number @ 1.. => count = number as usize,
                _ => count = usize::MAX,
            },
            "block" => match integer(call.get(index + 1)) {
                Some(ms @ 0..) => block_ms = Some(ms as u64),
                Some(_) => return Err(Error::new("timeout is negative")),
                None => return Err(Error::new("timeout is not an integer or out of range")),
            },
            "group" | "noack" => return Err(Error::unsupported(NO_GROUPS)),
            _ => break,
        }
    }
    Err(Error::SYNTAX)
}

/// The error of an `XREAD` in which [`KeyPositions::STREAMS`](crate::KeyPositions::STREAMS) finds no key.
pub(crate) fn without_keys(call: &Call) -> Error {
    read_options(call).err().unwrap_or(Error::new(
        "Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be specified.",
    ))
}

/// Each key of an `XREAD` with its ID.
fn streams(call: &Call) -> impl Iterator<Item = (&Key, &Bytes)> {
    let ids = call.from(call.len() - call.keys().len());
    call.keys().iter().zip(ids)
}

fn xread(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (count, _) = read_options(call)?;
    let (mut replies, mut bytes) = (Vec::new(), 0);
    for (index, (key, id)) in streams(call).enumerate() {
        let stream = Stream::open(draft, call, index)?;
        let start = match &id[..] {
            b"$" => stream.len(),
            b">" => return Err(Error::unsupported(NO_GROUPS)),
            text => {
                let id = Id::parse(text, 0)?;
                stream.position(|item| item.id <= id)
            }
        };

        if start < stream.len() {
            let items = stream.items(start..stream.len(), false).take(count);
            let name = Reply::bulk(Database::strip(key.as_bytes()));
            let reply = Reply::Pairs(vec![name, entries(draft, items)?]);
            bytes += reply.size().value_bytes;
            draft.check_reply(bytes)?;
            replies.push(reply);
        }
    }
    StreamRead::join(replies.into_iter())
}

/// `XINFO STREAM key`, with the fields that do not describe the memory layout of Redis.
fn xinfo(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    match (&*call.keyword(1), call.len()) {
        ("stream", 3) => {}
        ("stream", _) => {
            return Err(Error::unsupported(
                "XINFO STREAM has no options; use XRANGE",
            ));
        }
        ("groups" | "consumers", _) => return Err(Error::unsupported(NO_GROUPS)),
        _ => return Err(call.unknown_subcommand()),
    }
    let stream = Stream::open(draft, call, 0)?;
    if !stream.exists() {
        return Err(Error::NO_SUCH_KEY);
    }

    let mut end = |is_reversed| {
        let Some(item) = stream.items(0..stream.len(), is_reversed).next() else {
            return Ok(Reply::Null);
        };
        draft.spend(item.fields.len())?;
        draft.hold(item.fields.len())?;
        let fields = Reply::Packed(Layout::Array, Bytes::copy_from_slice(item.fields));
        Ok::<_, Error>(Reply::Array(vec![Reply::Bulk(item.id.text()), fields]))
    };
    Ok(Reply::map([
        ("length", Reply::count(stream.len())),
        ("last-generated-id", Reply::Bulk(stream.last_id.text())),
        ("entries-added", Reply::Integer(stream.added as i64)),
        ("groups", Reply::Integer(0)),
        ("first-entry", end(false)?),
        ("last-entry", end(true)?),
    ]))
}

#[cfg(test)]
mod tests {
    use crate::testing::{Keyspace, expect};

    #[test]
    fn ids_grow_whatever_the_clock_says() {
        expect(
            r#"XADD s NOMKSTREAM * f v => nil
            XADD s 0-* f v => "0-1"
            XADD s * f v => "1000000000-0"
            XADD s * f v => "1000000000-1"
            XADD s 5-* f v => ERR The ID specified in XADD is equal or smaller…
            XADD s MAXLEN 0 2000000000-7 f v => "2000000000-7"
            XLEN s => 0
            TYPE s => stream
            XADD s * f v => "2000000000-8"
            XSETID s 2000000000-7 => ERR The ID specified in XSETID is smaller…
            XSETID s 18446744073709551615-18446744073709551615 => OK
            XADD s * f v => ERR The stream has exhausted…"#,
        );
    }

    #[test]
    fn entries_are_read_trimmed_and_deleted_by_id() {
        expect(
            r#"XADD s 1 a 1 => "1-0"
            XADD s 1-1 a 2 b 3 => "1-1"
            XADD s 2 a 4 => "2-0"
            XRANGE s (1-0 1 => [["1-1" ["a" "2" "b" "3"]]]
            XREVRANGE s + - COUNT 1 => [["2-0" ["a" "4"]]]
            XREAD COUNT 1 STREAMS none s 0 1-1 => ["{tag}s" [["2-0" ["a" "4"]]]]
            XREAD BLOCK 0 STREAMS s $ => NullArray
            XREAD STREAMS s s 0 => ERR Unbalanced…
            XDEL s 1-1 1-1 9 => 1
            XTRIM s MINID ~ 3 LIMIT 1 => 1
            XRANGE s - + => [["2-0" ["a" "4"]]]
            LLEN s => WRONGTYPE…"#,
        );
    }

    #[test]
    fn limit_on_a_reply_holds_for_all_of_its_streams() {
        expect(&format!(
            "XADD s 1 f {} => \"1-0\"
            XREAD STREAMS s s s 0 0 0 => TOOLARGE reply exceeds…",
            "v".repeat(15_000)
        ));
    }

    #[test]
    fn capped_stream_changes_by_a_small_delta_and_keeps_its_encoding() {
        let mut keyspace = Keyspace::default();
        let first = keyspace.writes("XADD s 1-2 f v").remove(0).entry.unwrap();
        let id = "\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0";
        assert_eq!(
            first.value,
            format!("\x18{id}\x01\x1c{id}\0\x01f\x01v").into()
        );

        for _ in 0..400 {
            keyspace.reply("XADD s * f v");
        }
        let write = keyspace.writes("XADD s MAXLEN ~ 300 * f v").remove(0);
        assert!(write.delta.unwrap().value_bytes() < 60);
    }
}
