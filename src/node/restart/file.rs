//! The file that a node saves: a preamble, a summary, and the packets of its replicas.
//!
//! The preamble has a magic number, the format version, the ID of the cluster secret, and a salt.
//! Each packet follows as two sealed frames, its length and its bytes. Invariant: nothing is
//! decoded, and no memory is allocated for a length, before it has been authenticated.

use std::io::{self, ErrorKind};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::link::Packet;
use crate::replication::{format1, views};
use crate::replication_driver::Format;
use crate::runtime::Disk;
use crate::security::{FileCipher, KeyId, Keyring};
use crate::types::{Moment, UnixMs, UptimeMs};

pub(super) const NAME: &str = "replicas";

const MAGIC: &[u8] = b"shoal\0";
/// The version of the format, which includes the encoding of all that a packet contains. Every later
/// release must read each released one; see `tests/formats`.
pub(super) const FORMAT: u8 = 2;
/// Stands for the ID of the secret in a cluster that has none.
const NO_SECRET: KeyId = KeyId([0; 4]);
const PREAMBLE_BYTES: usize = MAGIC.len() + 1 + size_of::<KeyId>() + size_of::<Salt>();
/// A loss of power costs at most this much of a file.
const SYNC_BYTES: u64 = 32 << 20;

pub(super) type Salt = [u8; 32];

/// The first packet.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Summary<H> {
    pub(super) cluster: String,
    /// The times in all packets are relative to this.
    pub(super) saved_at: UnixMs,
    /// The number of replicas in a complete file.
    pub(super) slots: usize,
    /// The budget and the eviction policy of the store.
    pub(super) store_bytes: usize,
    pub(super) policy: String,
    pub(super) header: H,
}

/// The header of either format.
#[derive(Clone)]
pub(super) enum Header {
    First(format1::Header),
    Current(Box<views::Header>),
}

impl Header {
    pub(super) fn format(&self) -> Format {
        match self {
            Header::First(_) => Format::First,
            Header::Current(_) => Format::Current,
        }
    }
}

impl<H> Summary<H> {
    fn map<T>(self, convert: impl FnOnce(H) -> T) -> Summary<T> {
        Summary {
            cluster: self.cluster,
            saved_at: self.saved_at,
            slots: self.slots,
            store_bytes: self.store_bytes,
            policy: self.policy,
            header: convert(self.header),
        }
    }
}

/// Why a file, or the rest of it, cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error("{0}")]
    Disk(#[from] io::Error),
    #[error("the file is truncated or damaged")]
    Damaged,
    #[error("the file has format {0}, but this release reads only formats 1 to {FORMAT}")]
    Format(u8),
    #[error("the file was saved with another cluster secret")]
    Secret,
    #[error("the file belongs to the cluster {0:?} (--cluster)")]
    Cluster(String),
    #[error("the last attempt to load the file did not end")]
    Crashed,
}

pub(super) struct Writer<'a> {
    disk: &'a dyn Disk,
    cipher: FileCipher,
    pub(super) bytes: u64,
    synced_bytes: u64,
}

pub(super) struct Reader<'a> {
    disk: &'a dyn Disk,
    cipher: FileCipher,
    pub(super) bytes: u64,
}

impl<'a> Writer<'a> {
    /// Replaces the file, and syncs the summary. That alone lets an heir vote.
    pub(super) async fn create(
        disk: &'a dyn Disk,
        keyring: Option<&Keyring>,
        salt: Salt,
        summary: &Summary<views::Header>,
    ) -> io::Result<Writer<'a>> {
        let keys = keyring.map(Keyring::first);
        let secret = keys.map_or(NO_SECRET, |keys| keys.id);
        let preamble = [MAGIC, &[FORMAT], &secret.0, &salt].concat();
        let mut writer = Writer {
            disk,
            cipher: FileCipher::new(keys, &preamble),
            bytes: PREAMBLE_BYTES as u64,
            synced_bytes: 0,
        };
        disk.remove(NAME).await?;
        disk.append(NAME, preamble).await?;

        let mut packet = Packet::new(UptimeMs::default());
        packet.push(summary);
        writer.append(&packet).await?;
        writer.sync().await?;
        Ok(writer)
    }

    pub(super) async fn append(&mut self, packet: &Packet) -> io::Result<()> {
        let mut sealed = Vec::new();
        let length = packet.len() as u64;
        self.cipher.seal(&length.to_le_bytes(), &mut sealed);
        self.cipher.seal(&packet.to_bytes(), &mut sealed);

        self.bytes += sealed.len() as u64;
        self.disk.append(NAME, sealed).await?;
        if self.bytes >= self.synced_bytes + SYNC_BYTES {
            self.sync().await?;
        }
        Ok(())
    }

    pub(super) async fn sync(&mut self) -> io::Result<()> {
        self.synced_bytes = self.bytes;
        self.disk.sync(NAME).await
    }
}

impl<'a> Reader<'a> {
    /// Reads up to the end of the summary. Returns `None` if there is no file.
    pub(super) async fn open(
        disk: &'a dyn Disk,
        keyring: Option<&Keyring>,
        cluster: &str,
    ) -> Result<Option<(Reader<'a>, Summary<Header>)>, ReadError> {
        let preamble = match disk.read(NAME, 0, PREAMBLE_BYTES).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let (cipher, format) = cipher_for(&preamble, keyring)?;
        let mut reader = Reader {
            disk,
            cipher,
            bytes: PREAMBLE_BYTES as u64,
        };

        let summary = match format {
            FORMAT => reader.summary(cluster).await?.map(Header::Current),
            _ => reader.summary(cluster).await?.map(Header::First),
        };
        Ok(Some((reader, summary)))
    }

    async fn summary<H: DeserializeOwned>(
        &mut self,
        cluster: &str,
    ) -> Result<Summary<H>, ReadError> {
        let packet = self.next(Moment::EARLIEST).await?;
        let summary = packet
            .decode::<Summary<H>>()
            .ok()
            .and_then(|mut all| all.pop());
        let summary = summary.ok_or(ReadError::Damaged)?;
        if summary.cluster != cluster {
            return Err(ReadError::Cluster(summary.cluster));
        }
        Ok(summary)
    }

    /// Reads the next packet, whose times count from `saved_at`.
    pub(super) async fn next(&mut self, saved_at: Moment) -> Result<Packet, ReadError> {
        let length = self.frame(size_of::<u64>()).await?.try_into();
        let length = u64::from_le_bytes(length.map_err(|_| ReadError::Damaged)?);
        let length = usize::try_from(length).map_err(|_| ReadError::Damaged)?;
        let bytes = self.frame(length).await?;
        Ok(Packet::from_bytes(saved_at, bytes.into()))
    }

    async fn frame(&mut self, bytes: usize) -> Result<Vec<u8>, ReadError> {
        let sealed_bytes = bytes.saturating_add(FileCipher::TAG_BYTES);
        let sealed = self.disk.read(NAME, self.bytes, sealed_bytes).await?;
        self.bytes += sealed.len() as u64;
        self.cipher.open(sealed).ok_or(ReadError::Damaged)
    }
}

/// A node that has a secret accepts no file without one, because anyone could have written it.
fn cipher_for(preamble: &[u8], keyring: Option<&Keyring>) -> Result<(FileCipher, u8), ReadError> {
    let Some(&[format, a, b, c, d, ..]) = preamble.strip_prefix(MAGIC) else {
        return Err(ReadError::Damaged);
    };
    if !(1..=FORMAT).contains(&format) {
        return Err(ReadError::Format(format));
    }

    let secret = KeyId([a, b, c, d]);
    let keys = match keyring {
        Some(keyring) => Some(keyring.get(secret).ok_or(ReadError::Secret)?),
        None if secret == NO_SECRET => None,
        None => return Err(ReadError::Secret),
    };
    Ok((FileCipher::new(keys, preamble), format))
}
