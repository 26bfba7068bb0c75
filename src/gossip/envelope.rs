//! The envelope that wraps every datagram. It carries the protocol version and identifies the
//! cluster.
//!
//! With a cluster secret, the payload is encrypted with XChaCha20-Poly1305 and a random nonce. The
//! cluster name is authenticated too, and an encrypted timestamp lets the receiver reject replayed
//! datagrams.
//!
//! Without a secret, the envelope holds a hash of the cluster name and a checksum. These detect
//! misconfiguration and corruption, but do not stop an attacker. UDP's own 16-bit checksum is too
//! weak: it misses one in 65536 corrupted datagrams, and a corrupted address would add a
//! nonexistent member.
//!
//! The payload is opaque to this module. Invariant: no payload is decoded before its envelope has
//! been verified.

use std::sync::Arc;

use chacha20poly1305::aead::{AeadInOut, Tag};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use shoal_security::{KeyId, Keyring, ReplayError, ReplayGuard, SharedKeyring};
use shoal_types::{ProtocolError, Protocols, UnixMs, splitmix};

/// The first byte of a plaintext datagram and of an encrypted one. No common UDP protocol starts
/// with either.
const PLAIN: u8 = 0xB5;
const ENCRYPTED: u8 = 0xB6;
/// Size of the header: the first byte, the sender's oldest and newest protocol versions, and a
/// four-byte ID. The ID is the secret's key ID if the datagram is encrypted, and the CRC of the
/// cluster name otherwise.
const HEADER_BYTES: usize = 7;
const CHECKSUM_BYTES: usize = 8;
const NONCE_BYTES: usize = 24;
const TIME_BYTES: usize = 8;
const TAG_BYTES: usize = 16;
/// Maximum number of bytes that the envelope adds to a payload.
pub(super) const OVERHEAD_BYTES: usize = HEADER_BYTES + NONCE_BYTES + TIME_BYTES + TAG_BYTES;

/// The reason a datagram was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    /// The datagram does not belong to the shoal protocol.
    #[error("not a shoal datagram")]
    Foreign,
    /// The sender supports none of this node's protocol versions.
    #[error("{0}")]
    Version(#[from] ProtocolError),
    /// The sender has a different cluster name.
    #[error("cluster mismatch: datagram is from a cluster with a different name")]
    Cluster,
    /// The checksum does not match the payload.
    #[error("checksum mismatch")]
    Corrupted,
    /// This node has a cluster secret, but the sender does not.
    #[error("datagram is not encrypted, but this node has a cluster secret")]
    Unencrypted,
    /// The sender has a cluster secret, but this node does not.
    #[error("datagram is encrypted, but this node has no cluster secret")]
    Encrypted,
    /// The sender used a secret that is not in this node's keyring.
    #[error("datagram is encrypted with an unknown cluster secret (key ID {0})")]
    UnknownKey(KeyId),
    /// Authentication failed: the datagram is forged, corrupted, or meant for a different cluster.
    #[error(
        "decryption failed: datagram is forged, corrupted, or from a cluster with a different name"
    )]
    Forged,
    /// The datagram may be a replay: its timestamp is too old or too far in the future, or its
    /// nonce was already used.
    #[error("{0}")]
    Stale(#[from] ReplayError),
    /// The sender exceeded the per-source rate limit.
    #[error("per-source datagram rate limit exceeded")]
    RateLimited,
}

impl Rejected {
    /// Every value that [`Rejected::kind`] can return.
    pub const KINDS: [&str; 12] = [
        "foreign",
        "version",
        "cluster",
        "corrupted",
        "unencrypted",
        "encrypted",
        "unknown_key",
        "forged",
        "outside_window",
        "replayed",
        "nonce_evicted",
        "rate_limited",
    ];

    /// Returns a short label for this reason, for use in metrics and logs.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Rejected::Foreign => "foreign",
            Rejected::Version(_) => "version",
            Rejected::Cluster => "cluster",
            Rejected::Corrupted => "corrupted",
            Rejected::Unencrypted => "unencrypted",
            Rejected::Encrypted => "encrypted",
            Rejected::UnknownKey(_) => "unknown_key",
            Rejected::Forged => "forged",
            Rejected::Stale(ReplayError::OutsideWindow(_)) => "outside_window",
            Rejected::Stale(ReplayError::Replayed) => "replayed",
            Rejected::Stale(ReplayError::Evicted) => "nonce_evicted",
            Rejected::RateLimited => "rate_limited",
        }
    }
}

/// Wraps and unwraps the datagrams of one cluster, encrypting them if there is a cluster secret.
#[derive(Debug)]
pub(super) struct Envelope {
    cluster: String,
    cluster_id: [u8; 4],
    keyring: SharedKeyring,
    nonces: StdRng,
    replay_guard: ReplayGuard,
}

impl Envelope {
    /// Creates an envelope that generates its nonces from `seed`. Never reuse a seed with the same
    /// cluster secret: the nonces would repeat, which breaks the encryption.
    pub(super) fn new(cluster: &str, keyring: SharedKeyring, seed: [u8; 32]) -> Envelope {
        // Hash the cluster name with a CRC, which is stable across releases. The hash only has to
        // tell clusters apart, so it need not be cryptographic.
        let crc = crc::Crc::<u32>::new(&crc::CRC_32_ISCSI).checksum(cluster.as_bytes());
        Envelope {
            cluster: cluster.into(),
            cluster_id: crc.to_le_bytes(),
            keyring,
            nonces: StdRng::from_seed(seed),
            replay_guard: ReplayGuard::default(),
        }
    }

    /// Wraps `payload` and writes the resulting datagram to `out`. `now` is the send timestamp.
    pub(super) fn encode(&mut self, payload: &[u8], now: UnixMs, out: &mut Vec<u8>) {
        out.clear();
        let Some(keyring) = self.keyring() else {
            out.extend_from_slice(&header(PLAIN, self.cluster_id));
            out.extend_from_slice(&checksum(payload));
            out.extend_from_slice(payload);
            return;
        };

        let (keys, mut nonce) = (keyring.first(), [0; NONCE_BYTES]);
        self.nonces.fill_bytes(&mut nonce);
        let header = header(ENCRYPTED, keys.id.0);
        out.extend_from_slice(&header);
        out.extend_from_slice(&nonce);
        let ciphertext_start = out.len();
        out.extend_from_slice(&now.0.to_be_bytes());
        out.extend_from_slice(payload);

        let associated_data = self.associated_data(header);
        let tag = keys.gossip.encrypt_inout_detached(
            &XNonce::from(nonce),
            &associated_data,
            (&mut out[ciphertext_start..]).into(),
        );
        let tag = tag.expect("datagram should be within the cipher's size limit");
        out.extend_from_slice(&tag);
    }

    /// Verifies a datagram received at `now` and writes its payload to `out`.
    ///
    /// # Errors
    /// Returns [`Rejected`] if verification fails. The contents of `out` are then unspecified.
    pub(super) fn decode(
        &mut self,
        datagram: &[u8],
        now: UnixMs,
        out: &mut Vec<u8>,
    ) -> Result<(), Rejected> {
        out.clear();
        let (header, rest) = datagram
            .split_first_chunk::<HEADER_BYTES>()
            .ok_or(Rejected::Foreign)?;
        let [kind @ (PLAIN | ENCRYPTED), oldest, newest, id @ ..] = *header else {
            return Err(Rejected::Foreign);
        };
        Protocols::supported().negotiate(Protocols { oldest, newest })?;
        match (kind == ENCRYPTED, self.keyring()) {
            (false, Some(_)) => Err(Rejected::Unencrypted),
            (true, None) => Err(Rejected::Encrypted),
            (true, Some(keyring)) => self.decrypt(&keyring, KeyId(id), *header, rest, now, out),
            (false, None) if id != self.cluster_id => Err(Rejected::Cluster),
            (false, None) => match rest.split_first_chunk::<CHECKSUM_BYTES>() {
                Some((sum, payload)) if *sum == checksum(payload) => {
                    out.extend_from_slice(payload);
                    Ok(())
                }
                _ => Err(Rejected::Corrupted),
            },
        }
    }

    fn decrypt(
        &mut self,
        keyring: &Keyring,
        id: KeyId,
        header: [u8; HEADER_BYTES],
        rest: &[u8],
        now: UnixMs,
        out: &mut Vec<u8>,
    ) -> Result<(), Rejected> {
        let keys = keyring.get(id).ok_or(Rejected::UnknownKey(id))?;
        let (nonce, rest) = rest
            .split_first_chunk::<NONCE_BYTES>()
            .ok_or(Rejected::Forged)?;
        let (ciphertext, tag) = rest
            .split_last_chunk::<TAG_BYTES>()
            .ok_or(Rejected::Forged)?;

        out.extend_from_slice(ciphertext);
        let tag = Tag::<XChaCha20Poly1305>::from(*tag);
        let decrypted = keys.gossip.decrypt_inout_detached(
            &XNonce::from(*nonce),
            &self.associated_data(header),
            out.as_mut_slice().into(),
            &tag,
        );
        decrypted.map_err(|_| Rejected::Forged)?;

        let sent_at = out.first_chunk::<TIME_BYTES>().ok_or(Rejected::Forged)?;
        let sent_at = u64::from_be_bytes(*sent_at);
        out.drain(..TIME_BYTES);
        let (nonce_prefix, _) = nonce.split_first_chunk::<16>().ok_or(Rejected::Forged)?;
        Ok(self
            .replay_guard
            .admit(UnixMs(sent_at), u128::from_be_bytes(*nonce_prefix), now)?)
    }

    fn keyring(&self) -> Option<Arc<Keyring>> {
        self.keyring
            .as_ref()
            .map(|keyring| keyring.borrow().clone())
    }

    /// Returns the AEAD associated data, which is authenticated but not encrypted.
    fn associated_data(&self, header: [u8; HEADER_BYTES]) -> Vec<u8> {
        [&header[..], self.cluster.as_bytes()].concat()
    }
}

fn header(kind: u8, [a, b, c, d]: [u8; 4]) -> [u8; HEADER_BYTES] {
    let Protocols { oldest, newest } = Protocols::supported();
    [kind, oldest, newest, a, b, c, d]
}

fn checksum(payload: &[u8]) -> [u8; CHECKSUM_BYTES] {
    splitmix::hash(0, payload).to_le_bytes()
}

#[cfg(test)]
mod tests;
