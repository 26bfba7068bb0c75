//! Cluster secrets and the keys derived from them.
//!
//! A secret is 32 random bytes, encoded as text. It is never used directly: a separate key is
//! derived for each purpose with HKDF-SHA256 (RFC 5869). Invariant: secrets and keys never appear
//! in `Debug` output or errors. A [`KeyId`] is safe to log.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use rand::CryptoRng;
use ring::hkdf::{HKDF_SHA256, Salt};

use super::signature::expand;

const SECRET_BYTES: usize = 32;
/// Prefix of every secret, so that operators and secret scanners can recognize it.
pub(super) const PREFIX: &str = "shoal-secret-";
const SALT: &[u8] = b"shoal cluster secret 1";
/// Maximum number of secrets in a keyring. Rotation needs only two, and each additional secret
/// increases the risk of a leak.
const SECRETS_MAX: usize = 8;

/// A cluster secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; SECRET_BYTES]);

/// An error parsing a list of cluster secrets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// The given line is not a valid secret. The error message omits the line's text, because it
    /// might be a real secret with a typo.
    #[error(
        "line {0} is not a valid cluster secret: expected only shoal-secret- and 43 characters, without quotes; \
         copy it again, or for a new cluster generate one with `shoal secret`"
    )]
    InvalidLine(usize),
    /// The input contains only blank lines and comments.
    #[error("no cluster secret found; generate one with `shoal secret`")]
    Empty,
    /// The input contains more secrets than a keyring can hold.
    #[error("too many cluster secrets (limit {SECRETS_MAX})")]
    TooMany,
}

impl Secret {
    /// Generates a new secret.
    pub fn generate(rng: &mut impl CryptoRng) -> Secret {
        let mut bytes = [0; SECRET_BYTES];
        rng.fill_bytes(&mut bytes);
        Secret(bytes)
    }

    /// Encodes the secret for storage in a file or environment variable.
    #[must_use]
    pub fn to_text(&self) -> String {
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(self.0))
    }

    fn parse(text: &str) -> Option<Secret> {
        let bytes = URL_SAFE_NO_PAD.decode(text.strip_prefix(PREFIX)?).ok()?;
        bytes.try_into().ok().map(Secret)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Secret(…)")
    }
}

/// Identifies a secret without revealing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyId(pub [u8; 4]);

impl KeyId {
    /// Parses the output of `Display`.
    #[must_use]
    pub fn parse(text: &str) -> Option<KeyId> {
        let is_hex = text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u32::from_str_radix(text, 16).ok().filter(|_| is_hex)?;
        Some(KeyId(number.to_be_bytes()))
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:08x}", u32::from_be_bytes(self.0))
    }
}

/// The keys derived from one secret.
pub struct Keys {
    /// Identifies the secret.
    pub id: KeyId,
    /// The key that encrypts gossip datagrams.
    pub gossip: XChaCha20Poly1305,
    /// The key that signs `/internal` requests.
    pub(super) requests: [u8; 32],
    /// The pre-shared key of link handshakes.
    pub(super) links: [u8; 32],
    /// The key from which that of each saved file is derived.
    pub(super) files: [u8; 32],
}

impl Keys {
    fn derive(secret: &Secret) -> Keys {
        let secret = Salt::new(HKDF_SHA256, SALT).extract(&secret.0);
        let derive = |purpose: &str| expand(&secret, &[purpose.as_bytes()]);
        let [a, b, c, d, ..] = derive("key id");
        Keys {
            id: KeyId([a, b, c, d]),
            gossip: XChaCha20Poly1305::new(&derive("gossip").into()),
            requests: derive("internal calls"),
            links: derive("links"),
            files: derive("files"),
        }
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Keys({})", self.id)
    }
}

/// The keys of all active secrets. The first secret is used to encrypt and sign, and all secrets
/// are accepted for decryption and verification. A keyring is never empty.
#[derive(Debug)]
pub struct Keyring(Vec<Keys>);

impl Keyring {
    /// Parses one secret per line, skipping blank lines and lines that start with `#`.
    ///
    /// # Errors
    /// See [`SecretError`].
    pub fn parse(text: &str) -> Result<Keyring, SecretError> {
        let lines = text.lines().map(str::trim).enumerate();
        let secrets = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let keys: Vec<Keys> = secrets
            .map(|(index, line)| Secret::parse(line).ok_or(SecretError::InvalidLine(index + 1)))
            .map(|secret| secret.map(|secret| Keys::derive(&secret)))
            .collect::<Result<_, _>>()?;
        match keys.len() {
            0 => Err(SecretError::Empty),
            1..=SECRETS_MAX => Ok(Keyring(keys)),
            _ => Err(SecretError::TooMany),
        }
    }

    /// Returns the keys of the first secret, which is used to encrypt and sign.
    #[must_use]
    pub fn first(&self) -> &Keys {
        &self.0[0]
    }

    /// Returns the keys derived from the secret `id`, or `None` if the keyring does not contain
    /// that secret.
    #[must_use]
    pub fn get(&self, id: KeyId) -> Option<&Keys> {
        self.0.iter().find(|keys| keys.id == id)
    }

    /// Returns the IDs of all secrets, in input order.
    pub fn ids(&self) -> impl Iterator<Item = KeyId> {
        self.0.iter().map(|keys| keys.id)
    }
}

#[cfg(test)]
mod tests {
    use chacha20poly1305::aead::AeadInOut;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn secret(seed: u64) -> Secret {
        Secret::generate(&mut StdRng::seed_from_u64(seed))
    }

    #[test]
    fn keyring_preserves_line_order() {
        let (old, new) = (secret(1), secret(2));
        let text = format!("# since May\n{}\n\n  {}  \n", new.to_text(), old.to_text());
        let keyring = Keyring::parse(&text).unwrap();
        assert_eq!(keyring.first().id, Keys::derive(&new).id);
        assert_eq!(
            keyring.ids().collect::<Vec<_>>(),
            [Keys::derive(&new).id, Keys::derive(&old).id]
        );
        assert!(keyring.get(Keys::derive(&old).id).is_some());
        assert!(keyring.get(Keys::derive(&secret(3)).id).is_none());
    }

    /// Key derivation must not change, because nodes running different releases communicate during
    /// a rolling upgrade.
    #[test]
    fn derived_keys_are_stable_across_releases() {
        let keys = Keys::derive(&Secret([7; 32]));
        let tag = keys
            .gossip
            .encrypt_inout_detached(&[0; 24].into(), b"", (&mut [][..]).into())
            .unwrap();
        let keys = [&keys.id.0[..], &keys.requests, &keys.links, &tag]
            .map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
        let expected = [
            "Ytz04w",
            "EC4yiWxW1SzZIYXTHcqAqlNCYFxz3VS9NvsbbQGnWO8",
            "vc0ShvuqBItn8xduskjXPr035HYLAUBbJFolwY3hMnA",
            "UQkcfUrcwOLseRa3U5y1qQ",
        ];
        assert_eq!(keys, expected);
    }

    #[test]
    fn invalid_secret_is_rejected_without_echoing_it() {
        let good = secret(1).to_text();
        let truncated = &good[..good.len() - 1];
        for (text, error) in [
            (format!("{good}\n{truncated}"), SecretError::InvalidLine(2)),
            ("hunter2".into(), SecretError::InvalidLine(1)),
            (String::new(), SecretError::Empty),
            ("# nothing\n".into(), SecretError::Empty),
            (format!("{good}\n").repeat(9), SecretError::TooMany),
        ] {
            let actual = Keyring::parse(&text).unwrap_err();
            assert_eq!(actual, error);
            assert!(!actual.to_string().contains("hunter2"));
        }
    }

    #[test]
    fn debug_output_redacts_secrets() {
        let secret = secret(1);
        let text = secret.to_text();
        let keyring = Keyring::parse(&text).unwrap();
        let output = format!("{secret:?} {keyring:?}");
        assert_eq!(
            output,
            format!("Secret(…) Keyring([Keys({})])", keyring.first().id)
        );
    }

    #[test]
    fn key_id_round_trips() {
        let id = KeyId([0, 1, 0xab, 0xff]);
        assert_eq!(id.to_string(), "0001abff");
        assert_eq!(KeyId::parse("0001abff"), Some(id));
        for other in ["", "1abff", "0001abfg", "+001abff", "0001abff0"] {
            assert_eq!(KeyId::parse(other), None, "{other}");
        }
    }
}
