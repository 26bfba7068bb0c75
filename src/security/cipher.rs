//! Encryption for links (connections between nodes): AES-256-GCM (NIST SP 800-38D), with separate keys for
//! each direction.
//!
//! As in TLS, data is encrypted in units called records. Both ends use a record counter as the nonce, so
//! nonces are never transmitted. Invariant: decryption fails if a record is out of sequence, or was not
//! encrypted by the other end for this link and direction.

use ring::aead::{
    AES_256_GCM, Aad, BoundKey, NONCE_LEN, Nonce, NonceSequence, OpeningKey, SealingKey, UnboundKey,
};
use ring::error::Unspecified;
use ring::hkdf::{HKDF_SHA256, Prk};

use super::signature::{Hash, expand};

/// Size of the authentication tag appended to each record, in bytes.
pub const TAG_BYTES: usize = 16;
/// Maximum number of bytes encrypted under one key. This is less than a quarter of the AES-GCM limit in RFC
/// 8446, section 5.5, which is 2^24.5 records of 16 KiB each.
const KEY_BYTES_MAX: u64 = 1 << 36;
/// Per-record overhead that counts toward `KEY_BYTES_MAX`: one 16-byte AES block for the authentication tag,
/// and one for rounding the record up to whole blocks.
const RECORD_EXTRA_BYTES: u64 = 32;

/// Decryption failed: data on the link was modified, dropped, injected, replayed, reordered or sent in
/// plaintext. The link must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("decryption failed: link data is corrupted, forged or out of sequence")]
pub struct CipherError;

/// Encrypts the outgoing records of a link.
pub struct Encryptor(KeySchedule<SealingKey<Counter>>);

/// Decrypts the incoming records of a link.
pub struct Decryptor(KeySchedule<OpeningKey<Counter>>);

impl Encryptor {
    pub(super) fn new(secret: Hash) -> Encryptor {
        Encryptor(KeySchedule::new(secret, KEY_BYTES_MAX))
    }

    /// Encrypts `record` in place and returns its tag. `length` is the record's length prefix, which is
    /// authenticated but not encrypted.
    ///
    /// # Errors
    /// Fails only after 2^64 records under one key, which cannot happen in practice.
    pub fn encrypt(&mut self, length: [u8; 4], record: &mut [u8]) -> Result<[u8; TAG_BYTES], CipherError> {
        let key = self.0.key_for(record.len());
        let tag = key.seal_in_place_separate_tag(Aad::from(length), record).map_err(|_| CipherError)?;
        tag.as_ref().try_into().map_err(|_| CipherError)
    }
}

impl Decryptor {
    pub(super) fn new(secret: Hash) -> Decryptor {
        Decryptor(KeySchedule::new(secret, KEY_BYTES_MAX))
    }

    /// Decrypts `record` in place. The last [`TAG_BYTES`] bytes of `record` are the authentication tag.
    ///
    /// # Errors
    /// Returns [`CipherError`] if authentication fails. The link must then be closed.
    pub fn decrypt(&mut self, length: [u8; 4], record: &mut [u8]) -> Result<(), CipherError> {
        let key = self.0.key_for(record.len().saturating_sub(TAG_BYTES));
        key.open_in_place(Aad::from(length), record).map(|_| ()).map_err(|_| CipherError)
    }
}

/// The key schedule for one direction of a link. The sender and the receiver both count the encrypted bytes,
/// so they rotate keys at the same point without exchanging messages.
struct KeySchedule<K> {
    secret: Hash,
    key: K,
    used_bytes: u64,
    key_bytes_max: u64,
}

impl<K: BoundKey<Counter>> KeySchedule<K> {
    fn new(secret: Hash, key_bytes_max: u64) -> KeySchedule<K> {
        let (key, secret) = ratchet(&secret);
        KeySchedule { secret, key, used_bytes: 0, key_bytes_max }
    }

    /// Returns the key to use for a record of size `bytes`. If the current key has reached its usage limit,
    /// it is rotated first.
    fn key_for(&mut self, bytes: usize) -> &mut K {
        if self.used_bytes >= self.key_bytes_max {
            (self.key, self.secret) = ratchet(&self.secret);
            self.used_bytes = 0;
        }
        self.used_bytes += bytes as u64 + RECORD_EXTRA_BYTES;
        &mut self.key
    }
}

/// Derives two values from `secret`: an encryption key, and the secret to use at the next key rotation.
fn ratchet<K: BoundKey<Counter>>(secret: &Hash) -> (K, Hash) {
    let secret = Prk::new_less_safe(HKDF_SHA256, secret);
    let key = expand(&secret, &[b"key"]);
    let key = UnboundKey::new(&AES_256_GCM, &key).expect("SHA-256 output should be a valid AES-256 key");
    (K::new(key, Counter(0)), expand(&secret, &[b"next"]))
}

/// The nonce sequence for one key.
struct Counter(u64);

impl NonceSequence for Counter {
    fn advance(&mut self) -> Result<Nonce, Unspecified> {
        let mut nonce = [0; NONCE_LEN];
        nonce[NONCE_LEN - 8..].copy_from_slice(&self.0.to_be_bytes());
        self.0 = self.0.checked_add(1).ok_or(Unspecified)?;
        Ok(Nonce::assume_unique_for_key(nonce))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: [u8; 4] = [5, 0, 0, 0];

    fn encrypted(encryptor: &mut Encryptor, text: &[u8]) -> Vec<u8> {
        let mut record = text.to_vec();
        let tag = encryptor.encrypt(LENGTH, &mut record).unwrap();
        record.extend(tag);
        record
    }

    fn decrypted(decryptor: &mut Decryptor, record: &[u8]) -> Result<Vec<u8>, CipherError> {
        let mut record = record.to_vec();
        decryptor.decrypt(LENGTH, &mut record)?;
        record.truncate(record.len() - TAG_BYTES);
        Ok(record)
    }

    fn records() -> [Vec<u8>; 3] {
        let mut encryptor = Encryptor::new([1; 32]);
        [b"first", b"other", b"third"].map(|text| encrypted(&mut encryptor, text))
    }

    #[test]
    fn ciphertext_is_stable_across_releases() {
        // A limit of zero forces a key rotation before the first record.
        let mut encryptor = Encryptor(KeySchedule::new([1; 32], 0));
        assert_eq!(
            encrypted(&mut encryptor, b"value"),
            [176, 114, 64, 215, 158, 113, 178, 57, 169, 8, 234, 130, 90, 97, 254, 199, 134, 79, 47, 45, 253,]
        );
    }

    #[test]
    fn records_decrypt_in_sending_order() {
        let mut decryptor = Decryptor::new([1; 32]);
        let texts = records().map(|record| decrypted(&mut decryptor, &record).unwrap());
        assert_eq!(texts, [b"first", b"other", b"third"]);
    }

    #[test]
    fn tampered_record_fails_to_decrypt() {
        let [first, ..] = records();
        for byte in 0..first.len() {
            for bit in 0..8 {
                let mut changed = first.clone();
                changed[byte] ^= 1 << bit;
                assert_eq!(
                    decrypted(&mut Decryptor::new([1; 32]), &changed),
                    Err(CipherError),
                    "byte {byte}"
                );
            }
            assert_eq!(
                decrypted(&mut Decryptor::new([1; 32]), &first[..byte]),
                Err(CipherError),
                "{byte} bytes"
            );
        }
        let mut decryptor = Decryptor::new([1; 32]);
        assert_eq!(
            decryptor.decrypt([6, 0, 0, 0], &mut first.clone()),
            Err(CipherError),
            "a wrong length should be rejected"
        );
        assert_eq!(
            decrypted(&mut Decryptor::new([2; 32]), &first),
            Err(CipherError),
            "a wrong key should be rejected"
        );
    }

    #[test]
    fn replayed_reordered_or_skipped_record_is_rejected() {
        let [first, second, third] = records();
        for order in
            [vec![&first, &first], vec![&second], vec![&first, &third], vec![&first, &third, &second]]
        {
            let mut decryptor = Decryptor::new([1; 32]);
            let results: Vec<_> =
                order.into_iter().map(|record| decrypted(&mut decryptor, record).is_ok()).collect();
            assert!(!results.last().unwrap(), "{results:?}");
        }
    }

    #[test]
    fn both_ends_rotate_keys_at_byte_limit() {
        let mut encryptor = Encryptor(KeySchedule::new([1; 32], 100));
        let mut decryptor = Decryptor(KeySchedule::new([1; 32], 100));
        let mut non_rotating = Decryptor::new([1; 32]);
        let mut accepted = 0;
        for _ in 0..20 {
            let record = encrypted(&mut encryptor, b"value");
            assert_eq!(decrypted(&mut decryptor, &record).unwrap(), b"value");
            accepted += usize::from(decrypted(&mut non_rotating, &record).is_ok());
        }
        // Each record counts as 37 bytes (5 + `RECORD_EXTRA_BYTES`), so the key reaches its 100-byte limit
        // after three records. `non_rotating` keeps the first key and can decrypt only those three.
        assert_eq!(accepted, 3);
    }

    #[test]
    fn nonce_counter_never_wraps() {
        let mut counter = Counter(u64::MAX - 1);
        assert!(counter.advance().is_ok());
        assert!(counter.advance().is_err());
        assert!(counter.advance().is_err());
    }
}
