//! Owns the envelope of every datagram: a version, and the sign that the datagram belongs to this cluster.
//!
//! With a cluster secret the envelope is a seal: XChaCha20-Poly1305 with a random nonce. The seal covers the cluster's
//! name and the time, so a captured datagram is refused when it is sent again. Without a secret the envelope is the
//! cluster's name and a checksum. These catch mistakes and damage, but no attacker.
//!
//! The envelope does not know what the payload means. Invariant: no payload is decoded before its envelope has been
//! checked. UDP's own checksum of 16 bits lets one in 65536 damaged datagrams pass, and a flipped bit in an address
//! would create a member that does not exist.

use std::sync::Arc;

use chacha20poly1305::aead::{AeadInOut, Tag};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::security::{KeyId, Keyring, Replays, SharedKeyring, Stale};
use shoal_model::{UnixMs, splitmix};

/// The first byte of every shoal datagram. No common UDP protocol starts with it.
const MAGIC: u8 = 0xB5;
/// The versions of plain and of sealed datagrams. A version grows when another release can no longer read the
/// datagrams.
const VERSION: u8 = 4;
const SEALED_VERSION: u8 = 5;
/// The label: the magic byte, the version, and four bytes for the cluster's name or the secret's id.
const LABEL_BYTES: usize = 6;
const CHECKSUM_BYTES: usize = 8;
const NONCE_BYTES: usize = 24;
const TIME_BYTES: usize = 8;
const TAG_BYTES: usize = 16;
/// The most bytes that the envelope adds to a payload.
pub(super) const OVERHEAD_BYTES: usize = LABEL_BYTES + NONCE_BYTES + TIME_BYTES + TAG_BYTES;

/// Why a datagram was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    /// The datagram is not one of shoal's.
    #[error("not a shoal datagram")]
    Foreign,
    /// The sender speaks another version of the protocol.
    #[error("gossip protocol version {0}, this node speaks {VERSION} and {SEALED_VERSION}")]
    Version(u8),
    /// The sender's cluster has another name.
    #[error("from a cluster of another name")]
    Cluster,
    /// The checksum does not match the payload.
    #[error("damaged on its way")]
    Damaged,
    /// This node has a secret and the sender has none.
    #[error("not sealed; this cluster has a secret")]
    Unsealed,
    /// The sender has a secret and this node has none.
    #[error("sealed with a cluster secret; this node has none")]
    Sealed,
    /// The sender's secret is none of this node's.
    #[error("sealed with the secret {0}, which this node does not have")]
    UnknownKey(KeyId),
    /// The seal does not match. No holder of the secret made it for this cluster, or the datagram was damaged.
    #[error("forged, damaged, or from a cluster of another name")]
    Forged,
    /// The datagram was sealed at another time, or it is a replay, or it may be one.
    #[error("{0}")]
    Stale(#[from] Stale),
    /// The sender sends more than any member does.
    #[error("too many datagrams from one address")]
    TooMany,
}

impl Rejected {
    /// All values that [`Rejected::kind`] returns.
    pub const KINDS: [&str; 12] = [
        "foreign",
        "version",
        "cluster",
        "damaged",
        "unsealed",
        "sealed",
        "unknown_key",
        "forged",
        "out_of_time",
        "replayed",
        "forgotten",
        "too_many",
    ];

    /// The reason without its details, as a label for metrics and logs.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Rejected::Foreign => "foreign",
            Rejected::Version(_) => "version",
            Rejected::Cluster => "cluster",
            Rejected::Damaged => "damaged",
            Rejected::Unsealed => "unsealed",
            Rejected::Sealed => "sealed",
            Rejected::UnknownKey(_) => "unknown_key",
            Rejected::Forged => "forged",
            Rejected::Stale(Stale::OutOfTime(_)) => "out_of_time",
            Rejected::Stale(Stale::Replayed) => "replayed",
            Rejected::Stale(Stale::Forgotten) => "forgotten",
            Rejected::TooMany => "too_many",
        }
    }
}

/// Seals and opens the datagrams of one cluster.
#[derive(Debug)]
pub(super) struct Envelope {
    cluster: String,
    label: [u8; LABEL_BYTES],
    keyring: SharedKeyring,
    nonces: StdRng,
    replays: Replays,
}

impl Envelope {
    /// `seed` starts the sequence of nonces. Two envelopes with one secret must never have the same seed.
    pub(super) fn new(cluster: &str, keyring: SharedKeyring, seed: [u8; 32]) -> Envelope {
        // A CRC is enough instead of a keyed hash: it only has to tell names apart, and the label is the same in all
        // releases.
        let crc = crc::Crc::<u32>::new(&crc::CRC_32_ISCSI).checksum(cluster.as_bytes());
        Envelope {
            cluster: cluster.into(),
            label: label(VERSION, crc.to_le_bytes()),
            keyring,
            nonces: StdRng::from_seed(seed),
            replays: Replays::default(),
        }
    }

    /// Writes the datagram for a payload that is sent at `now` into `out`.
    pub(super) fn seal(&mut self, payload: &[u8], now: UnixMs, out: &mut Vec<u8>) {
        out.clear();
        let Some(keyring) = self.keyring() else {
            out.extend_from_slice(&self.label);
            out.extend_from_slice(&checksum(payload));
            out.extend_from_slice(payload);
            return;
        };
        let (keys, mut nonce) = (keyring.first(), [0; NONCE_BYTES]);
        self.nonces.fill_bytes(&mut nonce);
        let label = label(SEALED_VERSION, keys.id.0);
        out.extend_from_slice(&label);
        out.extend_from_slice(&nonce);
        let sealed_from = out.len();
        out.extend_from_slice(&now.0.to_be_bytes());
        out.extend_from_slice(payload);
        let bound = self.bound(label);
        let tag = keys.gossip.encrypt_inout_detached(
            &XNonce::from(nonce),
            &bound,
            (&mut out[sealed_from..]).into(),
        );
        let tag = tag.expect("a datagram is far shorter than what the cipher takes");
        out.extend_from_slice(&tag);
    }

    /// Writes the payload of a datagram that arrived at `now` into `out`.
    ///
    /// # Errors
    /// See [`Rejected`]. `out` then holds nothing of use.
    pub(super) fn open(&mut self, datagram: &[u8], now: UnixMs, out: &mut Vec<u8>) -> Result<(), Rejected> {
        out.clear();
        let (label, rest) = datagram.split_first_chunk::<LABEL_BYTES>().ok_or(Rejected::Foreign)?;
        let keyring = self.keyring();
        match (label, keyring) {
            ([MAGIC, VERSION, ..], Some(_)) => Err(Rejected::Unsealed),
            ([MAGIC, SEALED_VERSION, ..], None) => Err(Rejected::Sealed),
            ([MAGIC, SEALED_VERSION, id @ ..], Some(keyring)) => {
                self.open_sealed(&keyring, KeyId(*id), *label, rest, now, out)
            }
            ([MAGIC, VERSION, ..], None) if *label == self.label => {
                match rest.split_first_chunk::<CHECKSUM_BYTES>() {
                    Some((sum, payload)) if *sum == checksum(payload) => {
                        out.extend_from_slice(payload);
                        Ok(())
                    }
                    _ => Err(Rejected::Damaged),
                }
            }
            ([MAGIC, VERSION, ..], None) => Err(Rejected::Cluster),
            ([MAGIC, other, ..], _) => Err(Rejected::Version(*other)),
            _ => Err(Rejected::Foreign),
        }
    }

    fn open_sealed(
        &mut self,
        keyring: &Keyring,
        id: KeyId,
        label: [u8; LABEL_BYTES],
        rest: &[u8],
        now: UnixMs,
        out: &mut Vec<u8>,
    ) -> Result<(), Rejected> {
        let keys = keyring.get(id).ok_or(Rejected::UnknownKey(id))?;
        let (nonce, rest) = rest.split_first_chunk::<NONCE_BYTES>().ok_or(Rejected::Forged)?;
        let (sealed, tag) = rest.split_last_chunk::<TAG_BYTES>().ok_or(Rejected::Forged)?;
        out.extend_from_slice(sealed);
        let tag = Tag::<XChaCha20Poly1305>::from(*tag);
        let opened = keys.gossip.decrypt_inout_detached(
            &XNonce::from(*nonce),
            &self.bound(label),
            out.as_mut_slice().into(),
            &tag,
        );
        opened.map_err(|_| Rejected::Forged)?;
        let sealed_at = out.first_chunk::<TIME_BYTES>().ok_or(Rejected::Forged)?;
        let sealed_at = u64::from_be_bytes(*sealed_at);
        out.drain(..TIME_BYTES);
        let (first, _) = nonce.split_first_chunk::<16>().ok_or(Rejected::Forged)?;
        Ok(self.replays.admit(UnixMs(sealed_at), u128::from_be_bytes(*first), now)?)
    }

    fn keyring(&self) -> Option<Arc<Keyring>> {
        self.keyring.as_ref().map(|keyring| keyring.borrow().clone())
    }

    /// The data that a seal covers besides the payload.
    fn bound(&self, label: [u8; LABEL_BYTES]) -> Vec<u8> {
        [&label[..], self.cluster.as_bytes()].concat()
    }
}

fn label(version: u8, [a, b, c, d]: [u8; 4]) -> [u8; LABEL_BYTES] {
    [MAGIC, version, a, b, c, d]
}

fn checksum(payload: &[u8]) -> [u8; CHECKSUM_BYTES] {
    splitmix::hash(0, payload).to_le_bytes()
}

#[cfg(test)]
mod tests;
