//! Recognizes a secret that a user has put in the place of a path, a setting or a command, so that
//! the error does not repeat it.

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};

/// The length of the 32 random bytes of a cluster secret or an API key, in base64.
const RANDOM_CHARS: usize = 43;
/// The length of the shortest secret in base64.
const ENCODED_CHARS_MIN: usize = 60;
/// The first byte of a private key in DER.
const DER_SEQUENCE: u8 = 0x30;

/// Returns whether `text` contains a cluster secret, a generated API key, a private key, or a URL
/// with a password. Each may be in base64, as in a Secret of Kubernetes.
#[must_use]
pub fn looks_like_secret(text: &str) -> bool {
    let is_base64 = |letter: char| letter.is_ascii_alphanumeric() || "+/".contains(letter);
    let words = text.split(|letter| !is_base64(letter));
    let mut decoded = words
        .filter(|word| word.len() >= ENCODED_CHARS_MIN)
        .filter_map(|word| BASE64_STANDARD_NO_PAD.decode(word).ok());

    has_plain_secret(text)
        || decoded.any(|bytes| {
            bytes[0] == DER_SEQUENCE || has_plain_secret(&String::from_utf8_lossy(&bytes))
        })
}

fn has_plain_secret(text: &str) -> bool {
    let has_password = text.split("://").skip(1).any(|rest| {
        let credentials = rest.split_once('@');
        credentials.is_some_and(|(credentials, _)| credentials.contains(':'))
            || rest.contains("password=")
    });

    let is_base64url = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    let starts_random = |rest: &str| {
        let random = rest
            .split(|letter| !is_base64url(letter))
            .next()
            .unwrap_or_default();
        // A hash or a UUID in a path has letters of only one case.
        let has_both_cases =
            random.contains(char::is_uppercase) && random.contains(char::is_lowercase);
        random.len() == RANDOM_CHARS && has_both_cases
    };
    let mut candidates = [".", super::secret::PREFIX]
        .into_iter()
        .flat_map(|prefix| text.split(prefix).skip(1));

    has_password || text.contains("PRIVATE KEY-----") || candidates.any(starts_random)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;
    use crate::{Grant, Secret};

    #[test]
    fn secrets_are_found_within_a_text_and_paths_are_not() {
        let random = &mut StdRng::seed_from_u64(1);
        for secret in [
            Secret::generate(random).to_text(),
            Grant::issue("web.1", &[], &[], random).unwrap().0,
            "-----BEGIN EC PRIVATE KEY----- MHcC".into(),
            "redis://:password@cache".into(),
            "tcp://cache:8001?password=word".into(),
        ] {
            let encoded = BASE64_STANDARD_NO_PAD.encode(format!("{secret:48}"));
            assert!(looks_like_secret(&format!("--flag={encoded}=")), "{secret}");
            assert!(
                looks_like_secret(&format!("unknown '{secret}'")),
                "{secret}"
            );
        }

        let hashed = format!("/data/pvc.{}", "0a".repeat(22));
        for text in ["/etc/shoal-secret-file", "http://a:1/b", &hashed[..53], ""] {
            assert!(!looks_like_secret(text), "{text}");
        }
    }
}
