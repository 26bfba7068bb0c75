//! Reads and writes files of keys. Numbers are big-endian, and `bytes` is a `u64` length and that
//! many bytes.
//!
//! ```text
//! file   = "shoal keys 1\n"  (record: bytes)*  keys: u64  CRC-64/XZ of all that precedes: u64
//! record = ("B" | "P" | "C" | "A")  entry*
//! entry  = database: u16  key: bytes  type: u8  Unix expiration time in ms, or 0: u64  items: u64  bytes*
//! ```
//!
//! Invariant: a file gets its name only when it is complete, and is verified before any of it is
//! used.

use std::io::{self, ErrorKind, SeekFrom};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut};
use crc::{CRC_64_XZ, Crc, Digest, Table};
use tokio::fs::{self, File};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt, BufReader};

use crate::record::{Entry, Key, Kind, Record};
use crate::reply::REPLIES_BYTES_MAX;
use crate::{Error, Options, Outcome, Progress, Queue, Target};

const HEADER: &[u8] = b"shoal keys 1\n";
/// What the headers of all formats start with.
const MAGIC: &[u8] = b"shoal keys ";
const TRAILER_BYTES: u64 = 16;
/// A record is smaller than the replies from which it was made.
const RECORD_BYTES_MAX: u64 = 2 * REPLIES_BYTES_MAX;
const BUFFER_BYTES: usize = 1 << 20;
static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_XZ);

pub(crate) struct Writer<'a> {
    path: &'a Path,
    /// The file's name until it is complete.
    partial: PathBuf,
    file: File,
    checksum: Digest<'static, u64, Table<16>>,
    keys: u64,
    progress: &'a dyn Progress,
}

impl<'a> Writer<'a> {
    pub(crate) async fn create(
        path: &'a Path,
        options: &Options,
        progress: &'a dyn Progress,
    ) -> Result<Writer<'a>, Error> {
        match fs::symlink_metadata(path).await {
            Ok(found) if !found.is_file() => {
                return Err(Error::Usage("the target is not a regular file"));
            }
            Ok(_) if !options.replaces => {
                return Err(Error::Usage("the target file exists; use --replace"));
            }
            _ => {}
        }

        let partial = path.with_extension(format!("{:08x}.partial", rand::random::<u32>()));
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&partial)
            .await;
        let file = file.map_err(at(path))?;

        let mut writer = Writer {
            path,
            partial,
            file,
            checksum: CRC.digest(),
            keys: 0,
            progress,
        };
        writer.append(HEADER).await.map_err(at(path))?;
        Ok(writer)
    }

    async fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.update(bytes);
        self.file.write_all(bytes).await
    }

    async fn complete(&mut self) -> io::Result<()> {
        self.append(&self.keys.to_be_bytes()).await?;
        self.file
            .write_u64(self.checksum.clone().finalize())
            .await?;
        // `sync_all` does not report the error of a write in flight.
        self.file.flush().await?;
        self.file.sync_all().await?;
        fs::rename(&self.partial, self.path).await?;
        File::open(self.path.with_file_name("."))
            .await?
            .sync_all()
            .await
    }
}

impl Target for Writer<'_> {
    async fn write(&mut self, record: Record) -> Result<(), Error> {
        let mut bytes = Vec::new();
        put_bytes(&mut bytes, &encode(&record));
        self.append(&bytes).await.map_err(at(self.path))?;
        if !matches!(record, Record::Page(_)) {
            for entry in record.entries() {
                self.keys += 1;
                self.progress.report(&entry.key, Outcome::Copied);
            }
        }
        Ok(())
    }

    async fn finish(mut self) -> Result<(), Error> {
        self.complete().await.map_err(at(self.path))
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        // This fails if the file was completed.
        let _ = std::fs::remove_file(&self.partial);
    }
}

/// Sends the keys of a file that match the pattern.
pub(crate) async fn read(
    path: &Path,
    options: &Options,
    progress: &dyn Progress,
    queue: Queue,
) -> io::Result<()> {
    let mut file = File::open(path).await?;
    let (record_bytes, keys) = verify(&mut file).await?;
    progress.start(keys);

    file.seek(SeekFrom::Start(HEADER.len() as u64)).await?;
    let mut records = BufReader::with_capacity(BUFFER_BYTES, file).take(record_bytes);
    let matches = |entry: &Entry| options.selects(&entry.key.name);
    // The value whose pages have begun.
    let mut open = None;

    while records.limit() > 0 {
        let length = records.read_u64().await?;
        if length > records.limit().min(RECORD_BYTES_MAX) {
            return Err(corrupt());
        }
        let mut bytes = vec![0; length as usize];
        records.read_exact(&mut bytes).await?;
        let record = decode(&bytes).filter(|record| may_follow(record, &mut open));
        let mut record = record.ok_or_else(corrupt)?;

        match &mut record {
            Record::Batch(entries) => entries.retain(matches),
            Record::Page(entry) | Record::Commit(entry) if !matches(entry) => continue,
            _ => {}
        }
        queue.send(record).await;
    }
    open.map_or(Ok(()), |_| Err(corrupt()))
}

/// Whether a server's scan could have produced `record` next. Anybody can compute a checksum.
fn may_follow(record: &Record, open: &mut Option<(Key, Kind)>) -> bool {
    let before = open.take();
    match record {
        Record::Batch(entries) => {
            let is_valid = |entry: &Entry| {
                entry.has_valid_items() && entry.key.database == entries[0].key.database
            };
            before.is_none() && entries.iter().all(is_valid)
        }
        Record::Page(page) => {
            *open = Some((page.key.clone(), page.kind));
            page.has_valid_items() && (before.is_none() || before == *open)
        }
        Record::Commit(entry) => {
            before.is_none_or(|value| value == (entry.key.clone(), entry.kind))
        }
        Record::Abort => true,
    }
}

/// Checks the header and the checksum. Returns the size of the records, and the number of keys.
async fn verify(file: &mut File) -> io::Result<(u64, u64)> {
    let invalid = |reason| Err(io::Error::new(ErrorKind::InvalidData, reason));
    let metadata = file.metadata().await?;
    if !metadata.is_file() {
        return invalid(
            "not a regular file; save the output of a pipe first, because it is verified before it is loaded",
        );
    }

    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    file.take(HEADER.len() as u64)
        .read_to_end(&mut buffer)
        .await?;
    match buffer.strip_prefix(MAGIC) {
        _ if buffer == HEADER => {}
        Some([b'1', b'\r']) => {
            return invalid("its line ends were converted; transfer it as a binary file");
        }
        Some([b'2'..=b'9', ..] | [b'1', b'0'..=b'9']) => {
            return invalid(
                "the file has a later format; load it with the release that has written it",
            );
        }
        _ => return invalid("not a file that `shoal copy` has written"),
    }

    let file_bytes = metadata.len();
    let record_bytes = file_bytes
        .checked_sub(HEADER.len() as u64 + TRAILER_BYTES)
        .ok_or_else(corrupt)?;
    let mut records = file.take(record_bytes);
    let mut checksum = CRC.digest();
    while !buffer.is_empty() {
        checksum.update(&buffer);
        buffer.clear();
        records.read_buf(&mut buffer).await?;
    }

    let keys = file.read_u64().await?;
    checksum.update(&keys.to_be_bytes());
    if file.read_u64().await? != checksum.finalize() {
        return Err(corrupt());
    }
    Ok((record_bytes, keys))
}

fn encode(record: &Record) -> Vec<u8> {
    let mut output = vec![match record {
        Record::Batch(_) => b'B',
        Record::Page(_) => b'P',
        Record::Commit(_) => b'C',
        Record::Abort => b'A',
    }];
    for entry in record.entries() {
        output.put_u16(entry.key.database);
        put_bytes(&mut output, &entry.key.name);
        output.put_u8(entry.kind as u8);
        output.put_u64(entry.expires_at_ms.unwrap_or(0));
        output.put_u64(entry.items.len() as u64);
        for item in &entry.items {
            put_bytes(&mut output, item);
        }
    }
    output
}

fn decode(mut input: &[u8]) -> Option<Record> {
    let tag = input.try_get_u8().ok()?;
    let mut entries = Vec::new();
    while !input.is_empty() {
        entries.push(Entry {
            key: Key {
                database: input.try_get_u16().ok()?,
                name: get_bytes(&mut input)?,
            },
            kind: *Kind::ALL.get(usize::from(input.try_get_u8().ok()?))?,
            expires_at_ms: Some(input.try_get_u64().ok()?).filter(|time| *time != 0),
            items: (0..input.try_get_u64().ok()?)
                .map(|_| get_bytes(&mut input))
                .collect::<Option<_>>()?,
        });
    }

    match (tag, entries.len()) {
        (b'B', _) => Some(Record::Batch(entries)),
        (b'P', 1) => entries.pop().map(Record::Page),
        (b'C', 1) => entries.pop().map(Record::Commit),
        (b'A', 0) => Some(Record::Abort),
        _ => None,
    }
}

fn put_bytes(output: &mut Vec<u8>, bytes: &[u8]) {
    output.put_u64(bytes.len() as u64);
    output.put_slice(bytes);
}

fn get_bytes(input: &mut &[u8]) -> Option<Vec<u8>> {
    let length = input.try_get_u64().ok()? as usize;
    input.split_off(..length).map(<[u8]>::to_vec)
}

fn corrupt() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "file is truncated or corrupt")
}

/// Adds the path to an error.
pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::File(path.into(), error)
}
