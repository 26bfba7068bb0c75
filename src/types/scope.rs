//! Key prefixes and Redis databases, which select the keys to list or flush.
//!
//! A database is implemented as a reserved key prefix, so other modules need no special handling
//! for databases. Every key belongs to exactly one database.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Key, KeyError};

/// One of the 16 databases available through `SELECT`. Keys in databases 1 to 15 are stored with a
/// prefix: the database number between two NUL bytes. Keys in database 0 have no prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u8")]
pub struct Database(u8);

impl TryFrom<u8> for Database {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Database, &'static str> {
        Database::new(number).ok_or("database number out of range")
    }
}

const PREFIXES: [&[u8]; Database::COUNT as usize] = [
    b"",
    b"\x001\0",
    b"\x002\0",
    b"\x003\0",
    b"\x004\0",
    b"\x005\0",
    b"\x006\0",
    b"\x007\0",
    b"\x008\0",
    b"\x009\0",
    b"\x0010\0",
    b"\x0011\0",
    b"\x0012\0",
    b"\x0013\0",
    b"\x0014\0",
    b"\x0015\0",
];

impl Database {
    /// The number of databases.
    pub const COUNT: u8 = 16;

    /// Returns the database with this number, or `None` if it is out of range.
    pub fn new(number: u8) -> Option<Database> {
        (number < Database::COUNT).then_some(Database(number))
    }

    /// All databases, in order.
    pub fn all() -> impl Iterator<Item = Database> {
        (0..Database::COUNT).map(Database)
    }

    /// Returns the database that a stored key belongs to.
    pub fn of(key: &[u8]) -> Database {
        if key.first() != Some(&0) {
            return Database(0);
        }
        Database::all()
            .skip(1)
            .find(|database| key.starts_with(database.prefix()))
            .unwrap_or_default()
    }

    /// Returns a stored key without its database prefix.
    pub fn strip(key: &[u8]) -> &[u8] {
        &key[Database::of(key).prefix().len()..]
    }

    /// Returns the database number as an array index, which is less than [`Database::COUNT`].
    pub fn index(self) -> usize {
        self.0.into()
    }

    /// Returns the prefix of this database's stored keys.
    pub fn prefix(self) -> &'static [u8] {
        PREFIXES[usize::from(self.0)]
    }

    /// Returns the key under which `name` is stored in this database.
    ///
    /// # Errors
    /// - [`KeyError::Reserved`] if a name in database 0 starts with another database's prefix.
    /// - Any error from [`Key::from_bytes`].
    pub fn key(self, name: &[u8]) -> Result<Key, KeyError> {
        match self {
            _ if name.is_empty() => Err(KeyError::Empty),
            _ if name.len() > Key::BYTES_MAX => Err(KeyError::TooLong { bytes: name.len() }),
            Database(0) if Database::of(name) != self => Err(KeyError::Reserved),
            Database(0) => Key::from_bytes(name),
            _ => Key::from_bytes(&[self.prefix(), name].concat()),
        }
    }

    /// Returns a scope that matches `prefix` within this database.
    pub fn scope(self, prefix: &[u8]) -> Scope {
        let scope = Scope::new(&[self.prefix(), prefix].concat());
        Scope {
            is_database_0_only: self == Database(0) && scope.may_include_other_databases(),
            ..scope
        }
    }
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The set of keys that start with a prefix. The default scope contains all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Scope {
    prefix: Box<[u8]>,
    /// Restricts the scope to database 0. Set only for prefixes that also match keys in other
    /// databases, such as the empty prefix.
    is_database_0_only: bool,
}

impl Scope {
    /// Creates a scope that contains all stored keys that start with `prefix`.
    pub fn new(prefix: &[u8]) -> Scope {
        Scope {
            prefix: prefix.into(),
            is_database_0_only: false,
        }
    }

    /// Returns the key prefix.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Returns the database if the scope is exactly one whole database.
    pub fn as_database(&self) -> Option<Database> {
        Some(Database::of(&self.prefix)).filter(|database| database.scope(b"") == *self)
    }

    /// Returns whether the scope includes this stored key.
    pub fn covers(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix)
            && (!self.is_database_0_only || Database::of(key) == Database(0))
    }

    /// Returns `true` if every key in `other` is guaranteed to be in this scope.
    pub fn contains(&self, other: &Scope) -> bool {
        other.prefix.starts_with(&self.prefix)
            && !(self.is_database_0_only && other.may_include_other_databases())
    }

    fn may_include_other_databases(&self) -> bool {
        !self.is_database_0_only && self.prefix.first().is_none_or(|first| *first == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_is_in_one_database() {
        for database in Database::all() {
            for name in [&b"k"[..], b"\0", b"\x000\0", b"\x0016\0k", b"\x001"] {
                let key = database.key(name).unwrap();
                let covering = Database::all().filter(|one| one.scope(b"").covers(key.as_bytes()));
                assert_eq!(covering.collect::<Vec<_>>(), [database], "{key}");
                assert!(Scope::default().covers(key.as_bytes()));
            }
        }
    }

    #[test]
    fn database_0_rejects_reserved_prefixes() {
        assert_eq!(Database(0).key(b"\x001\0k"), Err(KeyError::Reserved));
        assert_eq!(Database(1).key(b""), Err(KeyError::Empty));
    }
}
