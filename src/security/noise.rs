//! Authentication and encryption for links, with the Noise Protocol Framework (Perrin 2018) as
//! implemented by `snow`.
//!
//! In the `NNpsk0` pattern, each end sends one message with an ephemeral X25519 key, and both prove
//! that they have the cluster secret. The ephemeral keys give forward secrecy: a leaked secret does
//! not reveal recorded traffic. The first message can be replayed, so the responder must not trust
//! the initiator until it has decrypted a transport message.
//!
//! Invariant: each direction of a link has exactly one [`Encryptor`], so no nonce is used twice.

use std::sync::Arc;

use bytes::{Buf, BytesMut};
use snow::resolvers::{DefaultResolver, FallbackResolver, RingResolver};
use snow::{Builder, HandshakeState, StatelessTransportState};

use super::secret::Keys;

const PROTOCOL: &str = "Noise_NNpsk0_25519_AESGCM_SHA256";
const PUBLIC_KEY_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
/// Noise leaves framing to the application. Each transport message follows its length, a
/// little-endian `u16`.
const LENGTH_BYTES: usize = size_of::<u16>();
/// The limit for one AES-GCM key in section 14 of the specification. The link then closes, and is
/// reopened.
const KEY_BYTES_MAX: u64 = 1 << 56;

/// A message was not produced by the other end of this link, or is out of sequence. The link must
/// be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("decryption failed: link data is corrupted, forged or out of sequence")]
pub struct NoiseError;

impl From<snow::Error> for NoiseError {
    fn from(_: snow::Error) -> NoiseError {
        NoiseError
    }
}

/// The initiator's state between the two handshake messages.
pub struct Handshake(Box<HandshakeState>);

impl Handshake {
    /// Starts a handshake, and returns its first message. Both ends must pass the same `prologue`.
    ///
    /// # Panics
    /// Panics if the operating system provides no random numbers.
    #[must_use]
    pub fn initiate(keys: &Keys, prologue: &[u8]) -> (Handshake, Vec<u8>) {
        let start = || {
            let mut state = builder(keys, prologue)?.build_initiator()?;
            write(&mut state, &[]).map(|first| (Handshake(Box::new(state)), first))
        };
        start().expect("ephemeral key should be generated")
    }

    /// Responds to the `first` message. Returns the second message, which carries `payload`, and
    /// the ciphers.
    ///
    /// # Errors
    /// Fails if the initiator has a different secret or prologue.
    pub fn respond(
        keys: &Keys,
        prologue: &[u8],
        first: &[u8],
        payload: &[u8],
    ) -> Result<(Vec<u8>, (Encryptor, Decryptor)), NoiseError> {
        let mut state = builder(keys, prologue)?.build_responder()?;
        state.read_message(first, &mut [])?;
        Ok((write(&mut state, payload)?, split(state)?))
    }

    /// Reads the `second` message. Returns its payload, and the ciphers.
    ///
    /// # Errors
    /// Fails unless a holder of the secret sent the message in response to this handshake.
    pub fn finish(
        mut self,
        second: &[u8],
    ) -> Result<(Vec<u8>, (Encryptor, Decryptor)), NoiseError> {
        let mut payload = vec![0; second.len()];
        let bytes = self.0.read_message(second, &mut payload)?;
        payload.truncate(bytes);
        Ok((payload, split(*self.0)?))
    }
}

fn builder<'a>(keys: &'a Keys, prologue: &'a [u8]) -> Result<Builder<'a>, snow::Error> {
    // `ring` provides everything except X25519 with a key that snow can store.
    let resolver = FallbackResolver::new(Box::new(RingResolver), Box::new(DefaultResolver));
    Builder::with_resolver(PROTOCOL.parse()?, Box::new(resolver))
        .psk(0, &keys.links)?
        .prologue(prologue)
}

fn write(state: &mut HandshakeState, payload: &[u8]) -> Result<Vec<u8>, snow::Error> {
    let mut message = vec![0; PUBLIC_KEY_BYTES + payload.len() + TAG_BYTES];
    state.write_message(payload, &mut message).map(|_| message)
}

/// Uses snow's stateless mode, so that a link's reader and writer need no lock.
fn split(state: HandshakeState) -> Result<(Encryptor, Decryptor), snow::Error> {
    let keys = Arc::new(state.into_stateless_transport_mode()?);
    let encryptor = Encryptor {
        keys: keys.clone(),
        nonce: 0,
        sent_bytes: 0,
        message: Vec::new(),
    };
    Ok((encryptor, Decryptor { keys, nonce: 0 }))
}

/// Encrypts the outgoing bytes of a link.
pub struct Encryptor {
    keys: Arc<StatelessTransportState>,
    nonce: u64,
    sent_bytes: u64,
    message: Vec<u8>,
}

impl Encryptor {
    /// The most plaintext that fits in one Noise message, in bytes.
    pub const PLAINTEXT_BYTES_MAX: usize = u16::MAX as usize - TAG_BYTES;

    /// Returns the next transport message, with its length prefix.
    ///
    /// # Errors
    /// Fails if `plaintext` exceeds [`Encryptor::PLAINTEXT_BYTES_MAX`], or after 2^56 bytes in
    /// total.
    pub fn encrypt(&mut self, plaintext: &[u8]) -> Result<&[u8], NoiseError> {
        let length = u16::try_from(plaintext.len() + TAG_BYTES).ok();
        let length = length
            .filter(|_| self.sent_bytes < KEY_BYTES_MAX)
            .ok_or(NoiseError)?;
        self.message.resize(LENGTH_BYTES + usize::from(length), 0);
        let (prefix, ciphertext) = self.message.split_at_mut(LENGTH_BYTES);
        prefix.copy_from_slice(&length.to_le_bytes());
        self.keys.write_message(self.nonce, plaintext, ciphertext)?;
        self.nonce += 1;
        self.sent_bytes += u64::from(length);
        Ok(&self.message)
    }
}

/// Decrypts the incoming bytes of a link.
pub struct Decryptor {
    keys: Arc<StatelessTransportState>,
    nonce: u64,
}

impl Decryptor {
    /// Removes the first transport message from `received`, and appends its contents to
    /// `plaintext`. If the message is incomplete, reserves space for the rest and returns `false`.
    ///
    /// # Errors
    /// See [`NoiseError`]. Nothing is appended.
    pub fn decrypt(
        &mut self,
        received: &mut BytesMut,
        plaintext: &mut BytesMut,
    ) -> Result<bool, NoiseError> {
        let Some(length) = received.first_chunk() else {
            return Ok(false);
        };
        let end = LENGTH_BYTES + usize::from(u16::from_le_bytes(*length));
        let Some(message) = received.get(LENGTH_BYTES..end) else {
            received.reserve(end - received.len());
            return Ok(false);
        };

        // Without room for the tag, snow decrypts into a temporary buffer. That is still cheaper
        // than growing the buffer of a large frame at its last message.
        let (start, spare) = (plaintext.len(), plaintext.capacity() - plaintext.len());
        plaintext.resize(
            start + spare.clamp(message.len().saturating_sub(TAG_BYTES), message.len()),
            0,
        );
        let decrypted = self
            .keys
            .read_message(self.nonce, message, &mut plaintext[start..]);
        plaintext.truncate(start + decrypted.as_ref().unwrap_or(&0));
        decrypted?;

        self.nonce += 1;
        received.advance(end);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Keyring, encode_hash};

    fn keyring(byte: u8) -> Keyring {
        Keyring::parse(&format!("shoal-secret-{}", encode_hash(&[byte; 32]))).unwrap()
    }

    /// Returns the ciphers of the initiator and of the responder.
    fn link() -> [(Encryptor, Decryptor); 2] {
        let (handshake, first) = Handshake::initiate(keyring(1).first(), b"");
        let (second, responder) = Handshake::respond(keyring(1).first(), b"", &first, b"").unwrap();
        [handshake.finish(&second).unwrap().1, responder]
    }

    #[test]
    fn handshake_requires_the_same_secret_and_prologue() {
        let (_, first) = Handshake::initiate(keyring(1).first(), b"a");
        let accepts = |secret, prologue| {
            Handshake::respond(keyring(secret).first(), prologue, &first, b"").is_ok()
        };
        assert_eq!(
            [accepts(1, b"a"), accepts(2, b"a"), accepts(1, b"b")],
            [true, false, false]
        );
    }

    #[test]
    fn replayed_skipped_and_reflected_messages_yield_no_plaintext() {
        for (order, is_reflected, expected) in [
            ([0, 1], false, "ab"),
            ([0, 0], false, "a"),
            ([1, 0], false, ""),
            ([0, 1], true, ""),
        ] {
            let [(mut encryptor, own), (_, other)] = link();
            let messages = [b"a", b"b"].map(|text| encryptor.encrypt(text).unwrap().to_vec());
            let mut received: BytesMut = order.iter().flat_map(|index| &messages[*index]).collect();
            let (mut decryptor, mut plaintext) =
                (if is_reflected { own } else { other }, BytesMut::new());
            let result =
                (0..2).try_for_each(|_| decryptor.decrypt(&mut received, &mut plaintext).map(drop));
            assert_eq!(
                (&plaintext[..], result.is_ok()),
                (expected.as_bytes(), expected == "ab")
            );
        }
    }

    #[test]
    fn message_shorter_than_a_tag_is_rejected() {
        let [(_, mut decryptor), _] = link();
        for length in 0..TAG_BYTES as u8 {
            let mut received = [length].iter().chain(&[0; 20]).collect();
            assert_eq!(
                decryptor.decrypt(&mut received, &mut BytesMut::new()),
                Err(NoiseError)
            );
        }
    }
}
