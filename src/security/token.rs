//! Access tokens: substitutes for an API key that only the issuing process accepts.
//!
//! A browser repeats a request on a new connection if the node dies, and another process may have taken the port by
//! then. A token is useless to that process.
//!
//! Invariant: a token has the current rights of its API key, and none once that key is removed.

use std::sync::{Arc, OnceLock};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rand::CryptoRng;
use ring::hmac::{self, HMAC_SHA256};

use super::api_key::{ApiKeys, Grant};
use super::signature::Hash;

/// A token is this much of its API key's hash, followed by the HMAC-SHA256 of the whole hash, in base64url.
const PREFIX_BYTES: usize = 8;

/// Issues and verifies access tokens. Its key is created with the first token, and never leaves the process.
#[derive(Default)]
pub struct TokenIssuer(OnceLock<hmac::Key>);

impl TokenIssuer {
    /// Returns the token for the API key of `grant`.
    pub fn issue(&self, grant: &Grant, rng: &mut impl CryptoRng) -> String {
        let key = self.0.get_or_init(|| {
            let mut secret = Hash::default();
            rng.fill_bytes(&mut secret);
            hmac::Key::new(HMAC_SHA256, &secret)
        });
        URL_SAFE_NO_PAD.encode([&grant.hash[..PREFIX_BYTES], hmac::sign(key, &grant.hash).as_ref()].concat())
    }

    /// Returns the permissions of `token`, or `None` unless it was issued here for one of `keys`.
    #[must_use]
    pub fn verify(&self, token: &str, keys: &ApiKeys) -> Option<Arc<Grant>> {
        let (key, token) = (self.0.get()?, URL_SAFE_NO_PAD.decode(token).ok()?);
        let (prefix, tag) = token.split_at_checked(PREFIX_BYTES)?;
        let hash = keys.find_hash_by_prefix(prefix)?;
        hmac::verify(key, &hash, tag).ok()?;
        keys.grant_by_hash(&hash)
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
        let token = issuer.issue(&grant, rng);
        assert_eq!(issuer.verify(&token, &keys).as_deref(), Some(&grant));
        assert_eq!(issuer.verify(&TokenIssuer::default().issue(&grant, rng), &keys), None);
        assert!((0..token.len()).all(|length| issuer.verify(&token[..length], &keys).is_none()));
        assert_eq!(issuer.verify(&token, &ApiKeys::default()), None);
        let reduced = ApiKeys::parse(&grant.to_string().replace("operate", "read")).unwrap();
        assert!(!issuer.verify(&token, &reduced).unwrap().has(Right::Operate));
    }
}
