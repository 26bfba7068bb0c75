//! Signs and verifies HTTP requests with the cluster secret. This module also contains shared
//! hashing helpers.
//!
//! Signatures are HMAC-SHA256 (RFC 2104) and are verified in constant time. A signature covers the
//! cluster name, target node, method, path, body and timestamp, and is accepted only once.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest;
use ring::hkdf::{HKDF_SHA256, Prk};
use ring::hmac::{self, HMAC_SHA256};
use shoal_types::{NodeId, UnixMs};

use super::replay::{ReplayError, ReplayGuard};
use super::secret::{KeyId, Keyring};

/// The header that carries a request's signature.
pub const PROOF_HEADER: &str = "shoal-proof";
/// Version of the header format.
const FORMAT_VERSION: &str = "v1";
const HASH_BYTES: usize = 32;

/// A SHA-256 hash.
pub type Hash = [u8; HASH_BYTES];

/// The parts of an `/internal` request, other than the body, that its signature covers.
#[derive(Clone, Copy, Debug)]
pub struct SignedRequest<'a> {
    /// The name of the target cluster.
    pub cluster: &'a str,
    /// The target node. It is included in the signature so that an attacker cannot replay a
    /// captured request against another node.
    pub node: &'a NodeId,
    /// The HTTP method.
    pub method: &'a str,
    /// The path and query string, exactly as sent.
    pub target: &'a str,
}

/// An error verifying a request signature.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// The header is missing or malformed.
    #[error(
        "missing or malformed {PROOF_HEADER} header: use `shoal proof` to sign the request with the cluster secret"
    )]
    Missing,
    /// The request was signed with a secret that is not in this node's keyring.
    #[error(
        "request is signed with an unknown cluster secret (key ID {0}): sign it with this node's secret"
    )]
    UnknownKey(KeyId),
    /// The signature does not match the request.
    #[error(
        "invalid signature: check that the request was signed for this node and cluster, with the same method, path and body"
    )]
    Mismatch,
    /// The request failed the replay check: its timestamp is out of range, or its nonce may have
    /// been used before.
    #[error("{0}")]
    Stale(#[from] ReplayError),
}

impl SignedRequest<'_> {
    /// Signs this request and `body`, and returns the value of the signature header. `now` is the
    /// current Unix time. `nonce` must be unique.
    #[must_use]
    pub fn sign(self, keyring: &Keyring, body: &[u8], now: UnixMs, nonce: u128) -> String {
        let keys = keyring.first();
        let body = hash(body);
        let mac = mac(&keys.requests, &self.message(&body, now, nonce));
        format!(
            "{FORMAT_VERSION} {} {} {nonce:032x} {} {}",
            keys.id,
            now.0,
            encode_hash(&body),
            encode_hash(&mac)
        )
    }

    /// Verifies the signature header without reading the request body. Returns the hash that the
    /// body must have. The caller must check the body against this hash.
    ///
    /// # Errors
    /// See [`SignatureError`].
    pub fn verify(
        self,
        keyring: &Keyring,
        header: Option<&str>,
        replay_guard: &mut ReplayGuard,
        now: UnixMs,
    ) -> Result<Hash, SignatureError> {
        let parsed = header.and_then(parse).ok_or(SignatureError::Missing)?;
        let keys = keyring
            .get(parsed.key)
            .ok_or(SignatureError::UnknownKey(parsed.key))?;
        if !verify_mac(
            &parsed.mac,
            &keys.requests,
            &self.message(&parsed.body, parsed.timestamp, parsed.nonce),
        ) {
            return Err(SignatureError::Mismatch);
        }
        replay_guard.admit(parsed.timestamp, parsed.nonce, now)?;
        Ok(parsed.body)
    }

    /// Builds the message to be signed.
    fn message(self, body: &Hash, timestamp: UnixMs, nonce: u128) -> Vec<u8> {
        let mut message = Vec::new();
        for text in [self.cluster, self.node.as_str(), self.method, self.target] {
            // Length-prefix each field so that the encoding is unambiguous.
            message.extend_from_slice(&(text.len() as u64).to_be_bytes());
            message.extend_from_slice(text.as_bytes());
        }
        message.extend_from_slice(body);
        message.extend_from_slice(&timestamp.0.to_be_bytes());
        message.extend_from_slice(&nonce.to_be_bytes());
        message
    }
}

struct ParsedHeader {
    key: KeyId,
    timestamp: UnixMs,
    nonce: u128,
    body: Hash,
    mac: Hash,
}

fn parse(header: &str) -> Option<ParsedHeader> {
    let mut fields = header
        .strip_prefix(FORMAT_VERSION)?
        .strip_prefix(' ')?
        .split(' ');
    let parsed = ParsedHeader {
        key: KeyId::parse(fields.next()?)?,
        timestamp: UnixMs(fields.next()?.parse().ok()?),
        nonce: u128::from_str_radix(fields.next()?, 16).ok()?,
        body: decode_hash(fields.next()?)?,
        mac: decode_hash(fields.next()?)?,
    };
    fields.next().is_none().then_some(parsed)
}

/// Returns the SHA-256 hash of `body`, for comparison with the result of [`SignedRequest::verify`].
#[must_use]
pub fn hash(body: &[u8]) -> Hash {
    to_hash(digest::digest(&digest::SHA256, body).as_ref())
}

/// Encodes a nonce or signature for use in a header, as unpadded base64url.
#[must_use]
pub fn encode_hash(bytes: &Hash) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Decodes the output of [`encode_hash`].
#[must_use]
pub fn decode_hash(text: &str) -> Option<Hash> {
    URL_SAFE_NO_PAD.decode(text).ok()?.try_into().ok()
}

/// Computes the HMAC-SHA256 of `message`.
fn mac(key: &[u8], message: &[u8]) -> Hash {
    to_hash(hmac::sign(&hmac::Key::new(HMAC_SHA256, key), message).as_ref())
}

/// Returns whether `tag` is the HMAC-SHA256 of `message`, comparing in constant time.
fn verify_mac(tag: &[u8], key: &[u8], message: &[u8]) -> bool {
    hmac::verify(&hmac::Key::new(HMAC_SHA256, key), message, tag).is_ok()
}

/// Derives a purpose-specific key from `secret` with HKDF-Expand (RFC 5869).
pub(super) fn expand(secret: &Prk, purpose: &[&[u8]]) -> Hash {
    let mut key = Hash::default();
    let expanded = secret
        .expand(purpose, HKDF_SHA256)
        .and_then(|expanded| expanded.fill(&mut key));
    expanded.expect("32 bytes should be within HKDF's output limit");
    key
}

fn to_hash(hash: &[u8]) -> Hash {
    hash.try_into().expect("SHA-256 output should be 32 bytes")
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::super::secret::Secret;
    use super::*;

    const NOW: u64 = 1_000_000;
    static NODE: LazyLock<NodeId> = LazyLock::new(|| NodeId::parse("node1").unwrap());
    static REQUEST: LazyLock<SignedRequest<'static>> = LazyLock::new(|| SignedRequest {
        cluster: "shoal",
        node: &NODE,
        method: "PUT",
        target: "/internal/cache/a",
    });

    fn keyring(seed: u64) -> Keyring {
        Keyring::parse(&Secret::generate(&mut StdRng::seed_from_u64(seed)).to_text()).unwrap()
    }

    fn verify(request: SignedRequest<'_>, header: &str) -> Result<Hash, SignatureError> {
        request.verify(
            &keyring(1),
            Some(header),
            &mut ReplayGuard::default(),
            UnixMs(NOW),
        )
    }

    #[test]
    fn signature_is_stable_across_releases() {
        let secret = format!("shoal-secret-{}", encode_hash(&[7; 32]));
        let header = REQUEST.sign(&Keyring::parse(&secret).unwrap(), b"value", UnixMs(NOW), 7);
        let expected = "v1 62dcf4e3 1000000 00000000000000000000000000000007 \
                        zUJATVKtVcz6mspK3IKKpYAK2dOFoGcfvL9yQRgyBhk HwqBQbVMV_i-FQ1BBBUiBckY6ntixn6WEdI9ffxJ1hE";
        assert_eq!(header, expected);
    }

    #[test]
    fn signature_is_single_use_and_bound_to_its_request() {
        let header = REQUEST.sign(&keyring(1), b"value", UnixMs(NOW), 7);
        let mut replay_guard = ReplayGuard::default();
        assert_eq!(
            REQUEST.verify(&keyring(1), Some(&header), &mut replay_guard, UnixMs(NOW)),
            Ok(hash(b"value"))
        );
        assert_eq!(
            REQUEST.verify(&keyring(1), Some(&header), &mut replay_guard, UnixMs(NOW)),
            Err(SignatureError::Stale(ReplayError::Replayed))
        );

        for other in [
            SignedRequest {
                method: "DELETE",
                ..*REQUEST
            },
            SignedRequest {
                target: "/internal/cache/b",
                ..*REQUEST
            },
            SignedRequest {
                target: "/internal/cache/a?ttl=1",
                ..*REQUEST
            },
            SignedRequest {
                cluster: "herring",
                ..*REQUEST
            },
            SignedRequest {
                node: &NodeId::parse("node2").unwrap(),
                ..*REQUEST
            },
            SignedRequest {
                cluster: "shoalnode1",
                ..*REQUEST
            },
        ] {
            assert_eq!(
                verify(other, &header),
                Err(SignatureError::Mismatch),
                "{other:?}"
            );
        }

        let late = NOW + 30_001;
        assert_eq!(
            REQUEST.verify(
                &keyring(1),
                Some(&header),
                &mut ReplayGuard::default(),
                UnixMs(late)
            ),
            Err(SignatureError::Stale(ReplayError::OutsideWindow(30_001)))
        );

        assert_eq!(
            REQUEST.verify(
                &keyring(2),
                Some(&header),
                &mut ReplayGuard::default(),
                UnixMs(NOW)
            ),
            Err(SignatureError::UnknownKey(keyring(1).first().id))
        );
    }

    #[test]
    fn modified_signature_header_is_rejected() {
        let header = REQUEST.sign(&keyring(1), b"value", UnixMs(NOW), 7);
        assert!(verify(*REQUEST, &header).is_ok());
        for index in 0..header.len() {
            let mut changed = header.clone().into_bytes();
            changed[index] = if changed[index] == b'0' { b'1' } else { b'0' };
            let changed = String::from_utf8(changed).unwrap();
            assert!(verify(*REQUEST, &changed).is_err(), "{changed}");
        }
        for other in [
            "",
            "v1",
            "v2 x",
            &header[..header.len() - 1],
            &format!("{header} x"),
        ] {
            assert_eq!(
                verify(*REQUEST, other),
                Err(SignatureError::Missing),
                "{other}"
            );
        }
    }
}
