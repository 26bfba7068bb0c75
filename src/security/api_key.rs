//! API keys. Each one authenticates a client and determines which cache entries the client may
//! access.
//!
//! An API key can be any unguessable string; `shoal key` generates one from the client name and 32
//! random bytes. The API keys file stores only the SHA-256 hash of each API key. Unlike a password,
//! a 256-bit random key needs no salt or slow hash function. Invariant: a plaintext API key is
//! never stored in the file or in this module's types.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rand::CryptoRng;
use shoal_types::{NodeId, UptimeMs};

use super::prefixes;
use super::redact::looks_like_secret;
use super::signature::{Hash, hash};

/// A word of an error is left out if it is longer than this, because it may be a secret.
const QUOTED_CHARS_MAX: usize = 16;

/// An error parsing the API keys file or generating a new key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiKeyError {
    /// The line has too few fields.
    #[error("expected NAME HASH RIGHTS [PREFIX]…, as printed by `shoal key NAME`")]
    MissingFields,
    /// The client name is invalid. For simplicity, client names follow the same rules as node IDs.
    #[error("invalid client name {0}: expected 1-64 letters, digits, '.', '_' or '-'")]
    Name(String),
    /// The hash field is malformed. The error message omits the field, because it might contain a
    /// plaintext API key.
    #[error(
        "invalid hash: expected the key's SHA-256 as 64 hex digits, as printed by `shoal key NAME`"
    )]
    Hash,
    /// The permission name is not recognized.
    #[error(
        "unknown right {0}: expected read, write, metrics or operate, separated by commas without spaces"
    )]
    Right(String),
    /// The API keys file cannot represent a prefix, for this reason.
    #[error("invalid prefix: {0}")]
    Prefix(&'static str),
    /// A prefix may be meant as this instead.
    #[error("a prefix looks like {0}. If it is meant literally, put it in double quotes")]
    AmbiguousPrefix(&'static str),
    /// The words after `#` may be meant as prefixes, without which the client gets all keys.
    #[error(
        "a comment may follow only a prefix; without a prefix, the API key may use all cache keys: if that is meant, move the comment to a line of its own"
    )]
    CommentAfterRights,
    /// The prefixes would not hide other keys from this client.
    #[error(
        "the operate right shows the names of all cache keys, and cannot be limited to prefixes; use two API keys"
    )]
    OperatorWithPrefixes,
    /// Two lines have the same API key.
    #[error("client {0} has the same API key as an earlier line")]
    Duplicate(String),
    /// An error on the given line of the file.
    #[error("line {0}: {1}")]
    Line(usize, Box<ApiKeyError>),
}

/// A permission that can be granted to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// Read entries and list keys.
    Read,
    /// Write and delete entries.
    Write,
    /// Read `/metrics` and `/admin/metrics`.
    Metrics,
    /// Use all `/admin` endpoints and `/metrics`.
    Operate,
}

impl Right {
    /// All rights.
    pub const ALL: [Right; 4] = [Right::Read, Right::Write, Right::Metrics, Right::Operate];

    /// Returns the name used in the API keys file.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Right::Read => "read",
            Right::Write => "write",
            Right::Metrics => "metrics",
            Right::Operate => "operate",
        }
    }
}

/// Formats the permission as a verb phrase, such as "read the metrics", for use in error messages.
impl fmt::Display for Right {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Right::Read | Right::Write => self.name(),
            Right::Metrics => "read the metrics",
            Right::Operate => "operate the cluster",
        })
    }
}

impl FromStr for Right {
    type Err = ApiKeyError;

    fn from_str(text: &str) -> Result<Right, ApiKeyError> {
        let right = Right::ALL
            .into_iter()
            .find(|right| right.name().eq_ignore_ascii_case(text));
        right.ok_or_else(|| ApiKeyError::Right(quoted(text)))
    }
}

/// A client's rights and the cache key prefixes that they apply to. The `Display` output is one
/// line of the API keys file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The client's name.
    pub name: String,
    rights: BTreeSet<Right>,
    /// The client may read and write only cache keys that start with one of these prefixes. An
    /// empty list means no restriction.
    prefixes: Vec<String>,
    /// The hash of the API key.
    pub(super) hash: Hash,
    /// When the token expires that the client has presented. [`UptimeMs::NEVER`] for the API key
    /// itself.
    pub expires_at: UptimeMs,
}

impl Grant {
    /// Generates a new API key. Returns the plaintext key for the client, and the `Grant` to add to
    /// the API keys file.
    ///
    /// # Errors
    /// Fails if the name or a prefix contains characters that the file format does not allow, or
    /// if [`Right::Operate`] has prefixes.
    pub fn issue(
        name: &str,
        rights: &[Right],
        prefixes: &[String],
        rng: &mut impl CryptoRng,
    ) -> Result<(String, Grant), ApiKeyError> {
        check_name(name)?;
        let prefixes = prefixes.iter().map(|text| prefixes::parse_argument(text));
        let prefixes = prefixes.collect::<Result<_, _>>()?;
        let mut secret = Hash::default();
        rng.fill_bytes(&mut secret);
        let key = format!("{name}.{}", URL_SAFE_NO_PAD.encode(secret));
        let grant = Grant {
            name: name.into(),
            rights: rights.iter().copied().collect(),
            prefixes,
            hash: hash(key.as_bytes()),
            expires_at: UptimeMs::NEVER,
        };
        Ok((key, grant.checked()?))
    }

    /// Returns whether the client has the permission `right` on the cache key `key`.
    #[must_use]
    pub fn allows(&self, right: Right, key: impl AsRef<[u8]>) -> bool {
        let matches_prefix = |prefix: &String| key.as_ref().starts_with(prefix.as_bytes());
        self.has(right) && (self.prefixes.is_empty() || self.prefixes.iter().any(matches_prefix))
    }

    /// Returns the cache key prefixes that the client may access. An empty list means that it may
    /// access all keys.
    #[must_use]
    pub fn prefixes(&self) -> &[String] {
        &self.prefixes
    }

    /// Returns whether the client has `right`, ignoring prefixes. `Operate` implies `Metrics`.
    #[must_use]
    pub fn has(&self, right: Right) -> bool {
        self.rights.contains(&right)
            || right == Right::Metrics && self.rights.contains(&Right::Operate)
    }

    /// Formats the prefixes for an error message.
    #[must_use]
    pub fn describe_prefixes(&self) -> String {
        let prefixes: Vec<String> = self
            .prefixes
            .iter()
            .map(|prefix| format!("{prefix:?}"))
            .collect();
        prefixes.join(" or ")
    }

    fn checked(self) -> Result<Grant, ApiKeyError> {
        if self.has(Right::Operate) && !self.prefixes.is_empty() {
            return Err(ApiKeyError::OperatorWithPrefixes);
        }
        Ok(self)
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} ", self.name)?;
        for byte in &self.hash {
            write!(out, "{byte:02x}")?;
        }
        let rights: Vec<&str> = self.rights.iter().map(|right| right.name()).collect();
        write!(out, " {}", rights.join(","))?;
        for prefix in &self.prefixes {
            write!(out, " {}", prefixes::format(prefix))?;
        }
        Ok(())
    }
}

impl FromStr for Grant {
    type Err = ApiKeyError;

    fn from_str(line: &str) -> Result<Grant, ApiKeyError> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (&[name, hash, rights], prefixes) = fields
            .split_first_chunk::<3>()
            .ok_or(ApiKeyError::MissingFields)?;
        check_name(name)?;
        let rights = rights
            .split(',')
            .map(Right::from_str)
            .collect::<Result<_, _>>()?;
        let prefixes = prefixes::parse(prefixes)?;
        let hash = parse_hash(hash).ok_or(ApiKeyError::Hash)?;
        let grant = Grant {
            name: name.into(),
            rights,
            prefixes,
            hash,
            expires_at: UptimeMs::NEVER,
        };
        grant.checked()
    }
}

/// Returns a word of the file for an error.
fn quoted(word: &str) -> String {
    if word.len() <= QUOTED_CHARS_MAX {
        format!("{word:?}")
    } else {
        format!("of {} bytes", word.len())
    }
}

fn parse_hash(text: &str) -> Option<Hash> {
    let (mut hash, digits) = (Hash::default(), text.as_bytes());
    if digits.len() != 2 * hash.len() || !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    for (index, byte) in hash.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&text[2 * index..][..2], 16).ok()?;
    }
    Some(hash)
}

fn check_name(name: &str) -> Result<(), ApiKeyError> {
    // A name is in the log, so a key must not pass for one.
    if NodeId::parse(name).is_err() || looks_like_secret(name) {
        return Err(ApiKeyError::Name(quoted(name)));
    }
    Ok(())
}

/// All API keys, indexed by hash. Lookups need not be constant-time, because their timing reveals
/// information only about a key's hash, not about the key itself.
#[derive(Debug, Default)]
pub struct ApiKeys(BTreeMap<Hash, Arc<Grant>>);

impl ApiKeys {
    /// Parses an API keys file, which has one key per line: `NAME HASH RIGHTS [PREFIX]… [# COMMENT]`. A
    /// client can have several keys, so that it can rotate them.
    ///
    /// # Errors
    /// Returns an error for the first invalid line.
    pub fn parse(text: &str) -> Result<ApiKeys, ApiKeyError> {
        let mut keys = BTreeMap::new();
        for (index, line) in text.lines().map(str::trim).enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let at_line = |error| ApiKeyError::Line(index + 1, Box::new(error));
            let grant = line.parse::<Grant>().map_err(at_line)?;
            let name = grant.name.clone();
            if keys.insert(grant.hash, Arc::new(grant)).is_some() {
                return Err(at_line(ApiKeyError::Duplicate(name)));
            }
        }
        Ok(ApiKeys(keys))
    }

    /// Returns the client name and permissions for an API key, or `None` if the key is unknown.
    #[must_use]
    pub fn grant(&self, key: &str) -> Option<Arc<Grant>> {
        self.grant_by_hash(&hash(key.as_bytes()))
    }

    pub(super) fn grant_by_hash(&self, hash: &Hash) -> Option<Arc<Grant>> {
        self.0.get(hash).cloned()
    }

    /// Returns the first key hash that starts with `prefix`, if any.
    #[must_use]
    pub fn find_hash_by_prefix(&self, prefix: &[u8]) -> Option<Hash> {
        let mut lower_bound = Hash::default();
        lower_bound.get_mut(..prefix.len())?.copy_from_slice(prefix);
        self.0
            .range(lower_bound..)
            .next()
            .map(|(hash, _)| *hash)
            .filter(|hash| hash.starts_with(prefix))
    }

    /// Returns whether the API key of `grant` is still in this set, with the same client name and
    /// permissions.
    #[must_use]
    pub fn is_current(&self, grant: &Grant) -> bool {
        let Grant {
            name,
            rights,
            prefixes,
            hash,
            expires_at: _,
        } = grant;
        self.0.get(hash).is_some_and(|key| {
            key.name == *name && key.rights == *rights && key.prefixes == *prefixes
        })
    }

    /// Returns whether the API key of `grant` is still in this set, with any permissions.
    #[must_use]
    pub fn has_key_of(&self, grant: &Grant) -> bool {
        self.0.contains_key(&grant.hash)
    }

    /// Returns a short hash of all API keys and their permissions, regardless of their order in the
    /// file. Used to check whether two sets of API keys are identical.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        let mut lines: Vec<String> = self.0.values().map(ToString::to_string).collect();
        lines.sort_unstable();
        hash(lines.join("\n").as_bytes())[..4]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn issue(seed: u64, name: &str, prefixes: &[&str]) -> Result<(String, Grant), ApiKeyError> {
        let prefixes: Vec<String> = prefixes.iter().map(ToString::to_string).collect();
        Grant::issue(
            name,
            &[Right::Read],
            &prefixes,
            &mut StdRng::seed_from_u64(seed),
        )
    }

    #[test]
    fn only_the_exact_key_identifies_a_client() {
        let (web, web_grant) = issue(1, "web.1", &["page/", "image/"]).unwrap();
        let (batch, batch_grant) = issue(2, "batch", &[]).unwrap();
        let keys = ApiKeys::parse(&format!("# clients\n{web_grant}\n\n{batch_grant}\n")).unwrap();
        assert_eq!(keys.grant(&web).as_deref(), Some(&web_grant));
        assert_eq!(keys.grant(&batch).as_deref(), Some(&batch_grant));

        let swapped = format!("web.1.{}", batch.rsplit_once('.').unwrap().1);
        for wrong in [
            "",
            ".",
            "web.1",
            "web.1.",
            &swapped,
            &web[1..],
            &format!("{web}A"),
            &web_grant.to_string(),
        ] {
            assert_eq!(keys.grant(wrong), None, "{wrong}");
        }

        let secret = web.rsplit_once('.').unwrap().1;
        assert!(!format!("{web_grant} {keys:?}").contains(secret));

        let reordered = ApiKeys::parse(&format!("{batch_grant}\n{web_grant}")).unwrap();
        assert_eq!(keys.fingerprint(), reordered.fingerprint());
        assert_ne!(
            keys.fingerprint(),
            ApiKeys::parse(&batch_grant.to_string())
                .unwrap()
                .fingerprint()
        );

        assert!(
            keys.is_current(&web_grant) && !keys.is_current(&issue(3, "web.1", &[]).unwrap().1)
        );
    }

    /// The hash format must not change, because Helm charts and scripts compute it themselves with
    /// `printf %s KEY | sha256sum`.
    #[test]
    fn stored_hash_is_sha256_of_key() {
        let line = "any 2c70e12b7a0646f92279f427c7b38e7334d8e5389cff167a1dc30e73f826b683 read";
        assert!(ApiKeys::parse(line).unwrap().grant("key").is_some());
    }

    #[test]
    fn operator_cannot_have_prefixes() {
        let line = format!("admin {} read,operate app:", "0".repeat(64));
        assert_eq!(
            line.parse::<Grant>(),
            Err(ApiKeyError::OperatorWithPrefixes)
        );
        let issued = Grant::issue("admin", &Right::ALL, &["app:".into()], &mut rand::rng());
        assert_eq!(issued, Err(ApiKeyError::OperatorWithPrefixes));
    }

    #[test]
    fn rights_apply_only_to_matching_prefixes() {
        let (_, grant) = issue(1, "web", &["page/", "image/"]).unwrap();
        assert!(grant.allows(Right::Read, "page/1") && grant.allows(Right::Read, "image/1"));
        assert!(!grant.allows(Right::Read, "pages"));
        assert!(!grant.allows(Right::Write, "page/1"));
    }

    #[test]
    fn invalid_line_reports_number_and_expected_format() {
        let line = issue(1, "web", &[]).unwrap().1.to_string();
        for (text, error) in [
            ("web".to_string(), "line 1: expected NAME HASH RIGHTS"),
            (
                format!("#\n{line},admin"),
                "line 2: unknown right \"admin\": expected read, write, metrics",
            ),
            (
                line.replace(" read", "0 read"),
                "line 1: invalid hash: expected the key's SHA-256 as 64 hex digits",
            ),
            (
                line.replace("web", "w/b"),
                "line 1: invalid client name \"w/b\"",
            ),
            (
                format!("{line}\n{line}"),
                "line 2: client web has the same API key",
            ),
            (
                format!("{line}\n{}", line.replace("web", "other")),
                "line 2: client other has the same API key as an earlier line",
            ),
        ] {
            let actual = ApiKeys::parse(&text).unwrap_err();
            assert!(actual.to_string().starts_with(error), "{actual}");
        }

        assert!(
            issue(1, "a b", &[]).is_err()
                && issue(1, "ab", &["p q"]).is_err()
                && issue(1, "ab", &[""]).is_err()
        );
    }
}
