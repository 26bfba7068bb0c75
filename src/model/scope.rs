//! Owns the parts of the key space that are listed and flushed: the keys with a prefix, and the databases of Redis clients.
//!
//! A database is a reserved prefix, so nothing else in a node knows of databases. Invariant: each key is in exactly one database.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Key, KeyError};

/// One of the 16 databases that `SELECT` chooses from. The keys of database 7 begin with a zero byte, `7` and another zero byte.
/// Database 0 has all keys that no other one has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Database(u8);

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

    /// The database with this number, if there is one.
    pub fn new(number: u8) -> Option<Database> {
        (number < Database::COUNT).then_some(Database(number))
    }

    /// All databases, in order.
    pub fn all() -> impl Iterator<Item = Database> {
        (0..Database::COUNT).map(Database)
    }

    /// The database of a stored key.
    pub fn of(key: &[u8]) -> Database {
        if key.first() != Some(&0) {
            return Database(0);
        }
        Database::all().skip(1).find(|database| key.starts_with(database.prefix())).unwrap_or_default()
    }

    /// The bytes with which its stored keys begin.
    pub fn prefix(self) -> &'static [u8] {
        PREFIXES[usize::from(self.0)]
    }

    /// The stored key that has this name in the database.
    ///
    /// # Errors
    /// Those of [`Key::from_bytes`], in which the prefix counts, and [`KeyError::Reserved`].
    pub fn key(self, name: &[u8]) -> Result<Key, KeyError> {
        match self {
            _ if name.is_empty() || name.len() > Key::BYTES_MAX => Key::from_bytes(name),
            Database(0) if Database::of(name) != self => Err(KeyError::Reserved),
            Database(0) => Key::from_bytes(name),
            _ => Key::from_bytes(&[self.prefix(), name].concat()),
        }
    }

    /// The keys of the database whose names begin with `prefix`.
    pub fn scope(self, prefix: &[u8]) -> Scope {
        let scope = Scope::new(&[self.prefix(), prefix].concat());
        Scope { is_of_database_0: self == Database(0) && scope.may_leave_database_0(), ..scope }
    }
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The keys that begin with a prefix. The default has all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Scope {
    prefix: Box<[u8]>,
    /// The keys of the other databases are left out. It is not set if the prefix does that.
    is_of_database_0: bool,
}

impl Scope {
    /// All stored keys that begin with `prefix`.
    pub fn new(prefix: &[u8]) -> Scope {
        Scope { prefix: prefix.into(), is_of_database_0: false }
    }

    /// The bytes with which its keys begin.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Whether it has this stored key.
    pub fn covers(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix) && (!self.is_of_database_0 || Database::of(key) == Database(0))
    }

    /// Whether it certainly has all keys of another scope.
    pub fn contains(&self, other: &Scope) -> bool {
        other.prefix.starts_with(&self.prefix) && !(self.is_of_database_0 && other.may_leave_database_0())
    }

    fn may_leave_database_0(&self) -> bool {
        !self.is_of_database_0 && self.prefix.first().is_none_or(|first| *first == 0)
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
    fn no_name_in_database_0_reaches_into_another_one() {
        assert_eq!(Database(0).key(b"\x001\0k"), Err(KeyError::Reserved));
        assert_eq!(Database(1).key(b""), Err(KeyError::Empty));
    }
}
