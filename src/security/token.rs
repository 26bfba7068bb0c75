//! Access tokens: substitutes for an API key that only the issuing process accepts.
//!
//! A browser repeats a request on a new connection if the node dies, and another process may have
//! taken the port by then. A token is useless to that process.
//!
//! Invariant: a token has the current rights of its API key, and none once it expires or that key
//! is removed.

use std::sync::{Arc, OnceLock};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rand::CryptoRng;
use ring::hmac::{self, HMAC_SHA256};
use shoal_types::UptimeMs;

use super::api_key::{ApiKeys, Grant};
use super::signature::Hash;

/// A token is this much of its API key's hash, its expiration time, and the HMAC-SHA256 of the
/// whole hash and that time, in base64url.
const PREFIX_BYTES: usize = 8;
/// A working day, because the console has to ask the operator before it gets a new token.
const LIFETIME_MS: u64 = 8 * 3_600_000;

/// Issues and verifies access tokens. Its key is created with the first token, and never leaves the
/// process.
#[derive(Default)]
pub struct TokenIssuer(OnceLock<hmac::Key>);

impl TokenIssuer {
    /// Returns a token for the API key of `grant`. If `grant` is that of a token, the new one
    /// expires with it.
    pub fn issue(&self, grant: &Grant, now: UptimeMs, rng: &mut impl CryptoRng) -> String {
        let key = self.0.get_or_init(|| {
            let mut secret = Hash::default();
            rng.fill_bytes(&mut secret);
            hmac::Key::new(HMAC_SHA256, &secret)
        });
        let expires_at = grant.expires_at.min(now + LIFETIME_MS).0.to_be_bytes();
        let tag = hmac::sign(key, &[&grant.hash[..], &expires_at].concat());
        URL_SAFE_NO_PAD.encode([&grant.hash[..PREFIX_BYTES], &expires_at, tag.as_ref()].concat())
    }

    /// Returns the permissions of `token`, or `None` unless it was issued here for one of `keys`
    /// and has not expired.
    #[must_use]
    pub fn verify(&self, token: &str, keys: &ApiKeys, now: UptimeMs) -> Option<Arc<Grant>> {
        let token = URL_SAFE_NO_PAD.decode(token).ok()?;
        let (prefix, rest) = token.split_at_checked(PREFIX_BYTES)?;
        let (expires_at, tag) = rest.split_first_chunk()?;
        let hash = keys.find_hash_by_prefix(prefix)?;
        hmac::verify(self.0.get()?, &[&hash[..], expires_at].concat(), tag).ok()?;
        let mut grant = Arc::unwrap_or_clone(keys.grant_by_hash(&hash)?);
        grant.expires_at = UptimeMs(u64::from_be_bytes(*expires_at));
        (now < grant.expires_at).then(|| Arc::new(grant))
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;
    use crate::Right;

    #[test]
    fn token_is_valid_only_at_its_issuer_and_while_its_key_is() {
        let rng = &mut StdRng::seed_from_u64(1);
        let (_, grant) = Grant::issue("admin", &[Right::Operate], &[], rng).unwrap();
        let keys = ApiKeys::parse(&grant.to_string()).unwrap();
        let issuer = TokenIssuer::default();
        let now = UptimeMs(5);

        let token = issuer.issue(&grant, now, rng);
        let verified = issuer.verify(&token, &keys, now).unwrap();
        assert_eq!(verified.to_string(), grant.to_string());

        assert_eq!(
            issuer.verify(&TokenIssuer::default().issue(&grant, now, rng), &keys, now),
            None
        );
        assert!(
            (0..token.len()).all(|length| issuer.verify(&token[..length], &keys, now).is_none())
        );

        assert_eq!(issuer.verify(&token, &ApiKeys::default(), now), None);
        let reduced = ApiKeys::parse(&grant.to_string().replace("operate", "read")).unwrap();
        assert!(
            !issuer
                .verify(&token, &reduced, now)
                .unwrap()
                .has(Right::Operate)
        );

        let mut extended = URL_SAFE_NO_PAD.decode(&token).unwrap();
        extended[PREFIX_BYTES] = 1;
        assert_eq!(
            issuer.verify(&URL_SAFE_NO_PAD.encode(extended), &keys, now),
            None
        );
    }
}
