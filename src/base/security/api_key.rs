//! API keys: which client may do what, and with which keys of the cache.
//!
//! An API key is any text that nobody can guess; `shoal key` makes one of the client's name and 32 random bytes. The file has its
//! SHA-256 hash. A salt and a slow hash, which protect passwords, would add nothing to 256 random bits. Invariant: neither the file
//! nor this module's types hold what a client has to send.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rand::CryptoRng;

use super::proof::{Hash, hash};
use shoal_model::NodeId;

/// Why a line of the file of API keys, or a new key, is not valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiKeyError {
    /// The line has too few words.
    #[error("it must be NAME HASH RIGHTS [PREFIX]…, as `shoal key NAME` prints it")]
    Words,
    /// The client's name. Names of clients follow the rule for node names, so that there is one rule to remember.
    #[error("the name {0:?} must be 1-64 of letters, digits, '.', '_' and '-'")]
    Name(String),
    /// The hash has another form. The error does not repeat it: it may be the key itself.
    #[error("the hash must be 64 hex digits, the SHA-256 of the key, as `shoal key NAME` prints it")]
    Hash,
    /// An unknown right.
    #[error("{0:?} is no right; the rights are read, write, metrics and operate")]
    Right(String),
    /// The prefix has characters that the file's format does not allow.
    #[error("the prefix {0:?} must be without spaces")]
    Prefix(String),
    /// Two lines have the same name, or the same key.
    #[error("{0} is there twice")]
    Twice(String),
    /// The line with this number is not valid.
    #[error("line {0}: {1}")]
    Line(usize, Box<ApiKeyError>),
}

/// What a client may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// Read entries, and list their keys.
    Read,
    /// Store and remove entries.
    Write,
    /// Read the figures in `/metrics` and `/admin/metrics`.
    Metrics,
    /// Call everything below `/admin`, and `/metrics`.
    Operate,
}

impl Right {
    /// All rights.
    pub const ALL: [Right; 4] = [Right::Read, Right::Write, Right::Metrics, Right::Operate];

    /// The name in the file.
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

/// As a verb: "may not …".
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
        let right = Right::ALL.into_iter().find(|right| right.name() == text);
        right.ok_or_else(|| ApiKeyError::Right(text.into()))
    }
}

/// A client's rights, and the keys of the cache that they apply to. Written as its line in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The client's name.
    pub name: String,
    rights: BTreeSet<Right>,
    /// Reading and writing apply only to keys that begin with one of these; to all if there is none.
    prefixes: Vec<String>,
    /// The hash of the API key.
    hash: Hash,
}

impl Grant {
    /// Makes a new API key. Returns the key, which the client has to send, and what it grants.
    ///
    /// # Errors
    /// When the name or a prefix has characters that the file's format does not allow.
    pub fn issue(
        name: &str,
        rights: &[Right],
        prefixes: &[String],
        random: &mut impl CryptoRng,
    ) -> Result<(String, Grant), ApiKeyError> {
        check_name(name)?;
        if let Some(prefix) = prefixes.iter().find(|prefix| prefix.split_whitespace().count() != 1) {
            return Err(ApiKeyError::Prefix(prefix.clone()));
        }
        let mut secret = Hash::default();
        random.fill_bytes(&mut secret);
        let key = format!("{name}.{}", URL_SAFE_NO_PAD.encode(secret));
        let (rights, prefixes) = (rights.iter().copied().collect(), prefixes.to_vec());
        let grant = Grant { name: name.into(), rights, prefixes, hash: hash(key.as_bytes()) };
        Ok((key, grant))
    }

    /// Whether the client has this right for `key`.
    #[must_use]
    pub fn allows(&self, right: Right, key: impl AsRef<[u8]>) -> bool {
        let is_in_reach = |prefix: &String| key.as_ref().starts_with(prefix.as_bytes());
        self.has(right) && (self.prefixes.is_empty() || self.prefixes.iter().any(is_in_reach))
    }

    /// The prefixes of the keys that it may read or write. Without any, all keys are in its reach.
    #[must_use]
    pub fn prefixes(&self) -> &[String] {
        &self.prefixes
    }

    /// Whether the client has this right for some keys. Operators may see the metrics, too.
    #[must_use]
    pub fn has(&self, right: Right) -> bool {
        self.rights.contains(&right) || right == Right::Metrics && self.rights.contains(&Right::Operate)
    }

    /// The prefixes in words.
    #[must_use]
    pub fn reach(&self) -> String {
        let prefixes: Vec<String> = self.prefixes.iter().map(|prefix| format!("{prefix:?}")).collect();
        prefixes.join(" or ")
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} ", self.name)?;
        self.hash.iter().try_for_each(|byte| write!(out, "{byte:02x}"))?;
        let rights: Vec<&str> = self.rights.iter().map(|right| right.name()).collect();
        write!(out, " {}", rights.join(","))?;
        self.prefixes.iter().try_for_each(|prefix| write!(out, " {prefix}"))
    }
}

impl FromStr for Grant {
    type Err = ApiKeyError;

    fn from_str(line: &str) -> Result<Grant, ApiKeyError> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (&[name, hash, rights], prefixes) = words.split_first_chunk::<3>().ok_or(ApiKeyError::Words)?;
        check_name(name)?;
        let rights = rights.split(',').map(Right::from_str).collect::<Result<_, _>>()?;
        let prefixes = prefixes.iter().map(ToString::to_string).collect();
        Ok(Grant { name: name.into(), rights, prefixes, hash: parse_hash(hash).ok_or(ApiKeyError::Hash)? })
    }
}

/// Whether this may be an API key that was given instead of the path of its file: then no error may repeat it.
#[must_use]
pub fn is_like_a_key(text: &str) -> bool {
    let is_of_a_key = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    text.rsplit_once('.').is_some_and(|(_, secret)| secret.len() >= 40 && secret.bytes().all(is_of_a_key))
}

fn parse_hash(text: &str) -> Option<Hash> {
    let (mut hash, digits) = (Hash::default(), text.as_bytes());
    if digits.len() != 2 * hash.len() || !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    for (place, byte) in hash.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&text[2 * place..][..2], 16).ok()?;
    }
    Some(hash)
}

fn check_name(name: &str) -> Result<(), ApiKeyError> {
    NodeId::parse(name).map(drop).map_err(|_| ApiKeyError::Name(name.into()))
}

/// The API keys of all clients, by their hashes. What a lookup's duration tells of a hash does not help to find its key.
#[derive(Debug, Default)]
pub struct ApiKeys(BTreeMap<Hash, Arc<Grant>>);

impl ApiKeys {
    /// Parses the file's text: one client per line, `NAME HASH RIGHTS [PREFIX]…`.
    ///
    /// # Errors
    /// Describes the first malformed line.
    pub fn parse(text: &str) -> Result<ApiKeys, ApiKeyError> {
        let (mut keys, mut names) = (BTreeMap::new(), BTreeSet::new());
        for (index, line) in text.lines().map(str::trim).enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let in_line = |error| ApiKeyError::Line(index + 1, Box::new(error));
            let grant = line.parse::<Grant>().map_err(in_line)?;
            let name = grant.name.clone();
            if !names.insert(name.clone()) || keys.insert(grant.hash, Arc::new(grant)).is_some() {
                return Err(in_line(ApiKeyError::Twice(name)));
            }
        }
        Ok(ApiKeys(keys))
    }

    /// What this API key grants; `None` if the key is unknown.
    #[must_use]
    pub fn grant(&self, shown: &str) -> Option<Arc<Grant>> {
        self.0.get(&hash(shown.as_bytes())).cloned()
    }

    /// The hash of an API key that begins with these bytes.
    #[must_use]
    pub fn hash_from(&self, first: &[u8]) -> Option<Hash> {
        let mut least = Hash::default();
        least.get_mut(..first.len())?.copy_from_slice(first);
        self.0.range(least..).next().map(|(hash, _)| *hash).filter(|hash| hash.starts_with(first))
    }

    /// Whether the grant still holds as it is.
    #[must_use]
    pub fn hold(&self, grant: &Grant) -> bool {
        self.0.get(&grant.hash).is_some_and(|now| **now == *grant)
    }

    /// The same for equal keys, in whatever order, and for no others.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        let mut lines: Vec<String> = self.0.values().map(ToString::to_string).collect();
        lines.sort_unstable();
        hash(lines.join("\n").as_bytes())[..4].iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn issue(seed: u64, name: &str, prefixes: &[&str]) -> Result<(String, Grant), ApiKeyError> {
        let prefixes: Vec<String> = prefixes.iter().map(ToString::to_string).collect();
        Grant::issue(name, &[Right::Read], &prefixes, &mut StdRng::seed_from_u64(seed))
    }

    #[test]
    fn a_client_is_known_by_its_key_and_by_nothing_else() {
        let (web, web_grant) = issue(1, "web.1", &["page/", "image/"]).unwrap();
        let (batch, batch_grant) = issue(2, "batch", &[]).unwrap();
        let keys = ApiKeys::parse(&format!("# clients\n{web_grant}\n\n{batch_grant}\n")).unwrap();
        assert_eq!(keys.grant(&web).as_deref(), Some(&web_grant));
        assert_eq!(keys.grant(&batch).as_deref(), Some(&batch_grant));
        let swapped = format!("web.1.{}", batch.rsplit_once('.').unwrap().1);
        for wrong in
            ["", ".", "web.1", "web.1.", &swapped, &web[1..], &format!("{web}A"), &web_grant.to_string()]
        {
            assert_eq!(keys.grant(wrong), None, "{wrong}");
        }
        let secret = web.rsplit_once('.').unwrap().1;
        assert!(!format!("{web_grant} {keys:?}").contains(secret));
        let others = ApiKeys::parse(&format!("{batch_grant}\n{web_grant}")).unwrap();
        assert_eq!(keys.fingerprint(), others.fingerprint());
        assert_ne!(keys.fingerprint(), ApiKeys::parse(&batch_grant.to_string()).unwrap().fingerprint());
        assert!(keys.hold(&web_grant) && !keys.hold(&issue(3, "web.1", &[]).unwrap().1));
    }

    /// Charts and scripts make such a line without shoal: `printf %s KEY | sha256sum`.
    #[test]
    fn the_hash_in_the_file_is_the_sha_256_of_the_key() {
        let line = "any 2c70e12b7a0646f92279f427c7b38e7334d8e5389cff167a1dc30e73f826b683 read";
        assert!(ApiKeys::parse(line).unwrap().grant("key").is_some());
    }

    #[test]
    fn rights_hold_for_keys_that_begin_with_a_prefix() {
        let (_, grant) = issue(1, "web", &["page/", "image/"]).unwrap();
        assert!(grant.allows(Right::Read, "page/1") && grant.allows(Right::Read, "image/1"));
        assert!(!grant.allows(Right::Read, "pages"));
        assert!(!grant.allows(Right::Write, "page/1"));
    }

    #[test]
    fn a_line_that_is_none_is_named_with_what_is_accepted() {
        let line = issue(1, "web", &[]).unwrap().1.to_string();
        for (text, error) in [
            ("web".to_string(), "line 1: it must be NAME HASH RIGHTS"),
            (
                format!("#\n{line},admin"),
                "line 2: \"admin\" is no right; the rights are read, write, metrics",
            ),
            (line.replace(" read", "0 read"), "line 1: the hash must be 64 hex digits"),
            (line.replace("web", "w/b"), "line 1: the name \"w/b\""),
            (format!("{line}\n{line}"), "line 2: web is there twice"),
            (format!("{line}\n{}", line.replace("web", "other")), "line 2: other is there twice"),
        ] {
            let refused = ApiKeys::parse(&text).unwrap_err();
            assert!(refused.to_string().starts_with(error), "{refused}");
        }
        assert!(
            issue(1, "a b", &[]).is_err()
                && issue(1, "ab", &["p q"]).is_err()
                && issue(1, "ab", &[""]).is_err()
        );
    }
}
