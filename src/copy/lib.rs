//! Copies keys between files and servers that speak the Redis protocol.
//!
//! The source (`scan` or `file`) sends `record`s through a bounded queue to the target (`restore`
//! or `file`).
//!
//! Invariant: a key appears in the target with its whole value and its TTL, or not at all. Unless
//! the copy ends with an [`Error`], each key that the source lists gets an [`Outcome`].

#![forbid(unsafe_code)]

mod connection;
mod endpoint;
mod file;
mod record;
mod reply;
mod restore;
mod scan;

use std::io;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use shoal_client::ClientTls;
use shoal_types::glob;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::time::{Instant, sleep_until, timeout};

use self::connection::{Connection, KEEPALIVE_PERIOD};
pub use self::endpoint::{Endpoint, Server};
pub use self::record::Key;
use self::record::Record;
use self::restore::Restorer;
use self::scan::Scanner;

/// A rate limit spreads each second's keys over this many writes.
const WRITES_PER_SECOND: u32 = 20;

/// What to copy, and how.
#[derive(Default)]
pub struct Options {
    /// Selects keys with a glob pattern, as `SCAN` does.
    pub pattern: Option<String>,
    /// Whether to overwrite the keys that the target has, or the target file.
    pub replaces: bool,
    /// The rate limit. Each page of a large value counts as a key.
    pub keys_per_second: Option<NonZeroU32>,
    /// Required for `rediss://` URLs.
    pub tls: Option<ClientTls>,
}

impl Options {
    /// Whether a key is to be copied. A source that lists another is not followed.
    fn selects(&self, name: &[u8]) -> bool {
        let pattern = self.pattern.as_ref();
        pattern.is_none_or(|pattern| glob::matches(pattern.as_bytes(), name))
    }
}

/// Observes a copy.
pub trait Progress {
    /// The source has about this many keys, whether or not they match the pattern.
    fn start(&self, keys: u64);
    /// A key is done. `SCAN` can list a key twice, which is then reported twice.
    fn report(&self, key: &Key, outcome: Outcome);
    /// The target may lack keys that cannot be named.
    fn warn(&self, message: &str);
}

/// The result for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The key was written.
    Copied,
    /// The target already has the key, and keeps its value.
    Exists,
    /// The key expired, or was deleted between being listed and being read.
    Expired,
    /// The key could not be read or written, for this reason.
    Failed(String),
}

/// Why a copy stopped. A target server keeps the keys copied so far. No message contains a
/// password.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The arguments are invalid. Nothing was written.
    #[error("{0}")]
    Usage(&'static str),
    /// A connection failed or timed out.
    #[error("{0}")]
    Unreachable(String),
    /// A server replied with an error, or with something unexpected.
    #[error("{0}")]
    Refused(String),
    /// A file is inaccessible, or corrupt. Its checksum is verified before anything is written.
    #[error("{}: {}", .0.display(), .1)]
    File(PathBuf, io::Error),
}

impl Error {
    /// A refused command fails only its key. Any other error stops the copy.
    fn into_outcome(self) -> Result<Outcome, Error> {
        match self {
            Error::Refused(reason) => Ok(Outcome::Failed(reason)),
            fatal => Err(fatal),
        }
    }
}

/// Copies the keys of `source` to `target`. If the future is dropped, no incomplete file remains.
///
/// # Errors
/// Fails if the copy cannot go on. The failure of one key is only reported to `progress`.
pub async fn copy(
    source: &Endpoint,
    target: &Endpoint,
    options: &Options,
    progress: &dyn Progress,
) -> Result<(), Error> {
    if target.database().is_some() && source.database().is_none() {
        return Err(Error::Usage(
            "the target URL can name a database only if the source URL does",
        ));
    }

    let (sender, records) = mpsc::channel(1);
    let read = async {
        let queue = Queue(sender);
        match source {
            Endpoint::Server(server) => {
                Scanner::open(server, options, progress, queue)
                    .await?
                    .run()
                    .await
            }
            Endpoint::File(path) => file::read(path, options, progress, queue)
                .await
                .map_err(file::at(path)),
        }
    };

    match target {
        Endpoint::Server(server) => {
            transfer(
                read,
                records,
                Restorer::open(server, options, progress).await?,
                options,
            )
            .await
        }
        Endpoint::File(path) => {
            transfer(
                read,
                records,
                file::Writer::create(path, options, progress).await?,
                options,
            )
            .await
        }
    }
}

/// The source's end of the queue.
struct Queue(Sender<Record>);

impl Queue {
    async fn send(&self, record: Record) {
        // The queue closes only if the target has failed, which also cancels the source.
        let _ = self.0.send(record).await;
    }

    /// Like `send`, and keeps the source's connection open while the queue is full.
    async fn send_from(&self, source: &mut Connection<'_>, record: Record) -> Result<(), Error> {
        while timeout(KEEPALIVE_PERIOD, self.0.reserve()).await.is_err() {
            source.keep_alive().await?;
        }
        self.send(record).await;
        Ok(())
    }
}

trait Target {
    async fn write(&mut self, record: Record) -> Result<(), Error>;
    /// Called regularly while no record is due.
    async fn keep_alive(&mut self) -> Result<(), Error> {
        Ok(())
    }
    /// Called only if the source was read to its end.
    async fn finish(self) -> Result<(), Error>;
}

/// Runs `read`, and meanwhile writes its records at the allowed rate.
async fn transfer(
    read: impl Future<Output = Result<(), Error>>,
    mut records: Receiver<Record>,
    mut target: impl Target,
    options: &Options,
) -> Result<(), Error> {
    let write = async {
        while let Some(record) = waiting(&mut target, records.recv()).await? {
            let Some(rate) = options.keys_per_second.map(NonZeroU32::get) else {
                target.write(record).await?;
                continue;
            };
            for part in record.split(rate.div_ceil(WRITES_PER_SECOND) as usize) {
                let next = Instant::now() + Duration::from_secs(part.entries().len() as u64) / rate;
                target.write(part).await?;
                waiting(&mut target, sleep_until(next)).await?;
            }
        }
        Ok(())
    };
    tokio::try_join!(read, write)?;
    target.finish().await
}

/// Keeps the target's connection open until `wait` has ended.
async fn waiting<T>(target: &mut impl Target, wait: impl Future<Output = T>) -> Result<T, Error> {
    let mut wait = std::pin::pin!(wait);
    loop {
        match timeout(KEEPALIVE_PERIOD, &mut wait).await {
            Ok(result) => return Ok(result),
            Err(_) => target.keep_alive().await?,
        }
    }
}

#[cfg(test)]
mod tests;
