//! Encrypts an API key, so that a client can send it to a node without first verifying the node's
//! identity.
//!
//! The encryption key is derived from the SHA-256 hash of the API key, which the nodes store. An
//! attacker who steals that hash also needs a captured request to recover the API key.
//!
//! An encrypted API key is bound to one node, method and path, and expires after 30 s. The request
//! body is not authenticated, so this scheme does not replace TLS.

use ::ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ::ring::{digest, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The scheme name in the `Authorization` header for encrypted API keys.
pub const SCHEME: &str = "Shoal-Key";
/// The length of an API key's ID, in bytes. The ID is a prefix of the API key's hash. The node uses
/// the ID to find the full hash, from which it derives the decryption key.
const ID_BYTES: usize = 8;

type Hash = [u8; 32];

/// The request that an API key is encrypted for. Decryption fails if any of these fields differs.
#[derive(Clone, Copy, Debug)]
pub struct RequestContext<'a> {
    /// The ID of the receiving node. Including it prevents an intercepted ciphertext from being
    /// replayed to other nodes.
    pub node: &'a str,
    /// The HTTP method.
    pub method: &'a str,
    /// The path and query.
    pub target: &'a str,
    /// When the request was created, in Unix milliseconds.
    pub at_ms: u64,
    /// A value that is unique to the request.
    pub nonce: u128,
}

/// Encrypts an API key. Returns the value for the `Authorization` header, without the scheme name.
#[must_use]
pub fn encrypt(api_key: &str, context: RequestContext<'_>) -> String {
    let hash = digest::digest(&digest::SHA256, api_key.as_bytes());
    let mut ciphertext = api_key.as_bytes().to_vec();
    let cipher = cipher(hash.as_ref(), context);
    cipher
        .seal_in_place_append_tag(nonce(), Aad::empty(), &mut ciphertext)
        .expect("API key should be within the cipher's size limit");
    let [id, ciphertext] =
        [&hash.as_ref()[..ID_BYTES], &ciphertext].map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
    format!("{id}.{}.{:x}.{ciphertext}", context.at_ms, context.nonce)
}

/// Decrypts an API key. Returns `(API key, request timestamp, nonce)`, or `None` if the API key is
/// unknown or was encrypted for a different request.
///
/// `hash_of` receives the first `ID_BYTES` bytes of an API key's hash, and returns the full hash.
pub fn decrypt(
    text: &str,
    (node, method, target): (&str, &str, &str),
    hash_of: impl FnOnce([u8; ID_BYTES]) -> Option<Hash>,
) -> Option<(String, u64, u128)> {
    let mut parts = text.split('.');
    let id = URL_SAFE_NO_PAD
        .decode(parts.next()?)
        .ok()?
        .try_into()
        .ok()?;
    let (at_ms, nonce_text) = (parts.next()?.parse().ok()?, parts.next()?);
    let context = RequestContext {
        node,
        method,
        target,
        at_ms,
        nonce: u128::from_str_radix(nonce_text, 16).ok()?,
    };

    let mut ciphertext = URL_SAFE_NO_PAD.decode(parts.next()?).ok()?;
    let plaintext = cipher(&hash_of(id)?, context)
        .open_in_place(nonce(), Aad::empty(), &mut ciphertext)
        .ok()?;
    Some((
        String::from_utf8(plaintext.to_vec()).ok()?,
        context.at_ms,
        context.nonce,
    ))
}

/// Derives the encryption key for one request. Each encryption key is used only once, so a constant
/// AEAD nonce is safe.
fn cipher(hash: &[u8], context: RequestContext<'_>) -> LessSafeKey {
    let RequestContext {
        node,
        method,
        target,
        at_ms,
        nonce,
    } = context;
    // No field can contain a newline, so joining the fields with newlines is unambiguous.
    let message = format!("shoal api key\n{node}\n{method}\n{target}\n{at_ms}\n{nonce}");
    let key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, hash), message.as_bytes());
    let key = UnboundKey::new(&CHACHA20_POLY1305, key.as_ref());
    LessSafeKey::new(key.expect("HMAC-SHA256 output should be a valid ChaCha20 key"))
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encrypted_key_decrypts_only_with_its_hash_and_request() {
        let key = "web.0123456789012345";
        let hash: Hash = digest::digest(&digest::SHA256, key.as_bytes())
            .as_ref()
            .try_into()
            .unwrap();
        let context = RequestContext {
            node: "n1",
            method: "GET",
            target: "/a?b",
            at_ms: 7,
            nonce: u128::MAX,
        };

        let text = encrypt(key, context);
        assert!(!text.contains("web") && !text.contains(&URL_SAFE_NO_PAD.encode(key)));

        let request = ("n1", "GET", "/a?b");
        let decrypt = |text: &str, request, hash: Hash| {
            decrypt(text, request, |id| hash.starts_with(&id).then_some(hash))
        };
        assert_eq!(
            decrypt(&text, request, hash),
            Some((key.into(), 7, u128::MAX))
        );

        for other in [
            ("n1", "PUT", "/a?b"),
            ("n1", "GET", "/a"),
            ("n2", "GET", "/a?b"),
        ] {
            assert_eq!(decrypt(&text, other, hash), None);
        }

        let mut forged = hash;
        forged[31] ^= 1;
        assert_eq!(decrypt(&text, request, forged), None);

        for wrong in [
            "",
            "a.b.c.d",
            &text[1..],
            &text[..text.len() - 1],
            &text.replace(".7.", ".8."),
        ] {
            assert_eq!(decrypt(wrong, request, hash), None, "{wrong}");
        }
    }
}
