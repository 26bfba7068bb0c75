//! Encrypts and authenticates the frames of a saved file, with ChaCha20-Poly1305 (RFC 8439).
//!
//! Invariant: each file has a key of its own, and a frame's nonce is its number. So no frame is
//! valid in another place, or in another file.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};

use super::Keys;
use super::signature::expand;

/// Seals or opens the frames of one file, in order.
pub struct FileCipher {
    key: LessSafeKey,
    frames: u64,
}

impl FileCipher {
    /// How much longer a sealed frame is.
    pub const TAG_BYTES: usize = 16;

    /// Derives the key from `keys` and from the file's `preamble`, which must contain a random
    /// salt. Without `keys`, the cipher hides nothing, and only serves as a checksum.
    #[must_use]
    pub fn new(keys: Option<&Keys>, preamble: &[u8]) -> FileCipher {
        let secret = keys.map_or([0; 32], |keys| keys.files);
        let key = expand(&Salt::new(HKDF_SHA256, preamble).extract(&secret), &[]);
        let key = UnboundKey::new(&CHACHA20_POLY1305, &key).expect("key should have 32 bytes");
        FileCipher {
            key: LessSafeKey::new(key),
            frames: 0,
        }
    }

    /// Appends the next frame to `sealed`.
    pub fn seal(&mut self, frame: &[u8], sealed: &mut Vec<u8>) {
        let start = sealed.len();
        sealed.reserve(frame.len() + FileCipher::TAG_BYTES);
        sealed.extend_from_slice(frame);

        let nonce = self.next_nonce();
        let tag = self
            .key
            .seal_in_place_separate_tag(nonce, Aad::empty(), &mut sealed[start..]);
        sealed.extend_from_slice(tag.expect("frame should be below 256 GiB").as_ref());
    }

    /// Returns the contents of the next frame, or `None` if it is not as it was sealed.
    pub fn open(&mut self, mut sealed: Vec<u8>) -> Option<Vec<u8>> {
        let nonce = self.next_nonce();
        let opened = self.key.open_in_place(nonce, Aad::empty(), &mut sealed);
        let bytes = opened.ok()?.len();
        sealed.truncate(bytes);
        Some(sealed)
    }

    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.frames.to_le_bytes());
        self.frames += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}
