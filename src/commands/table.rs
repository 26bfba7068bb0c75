//! The command table. Its rows are in the files of the data types.

use std::fmt;
use std::iter::{Chain, StepBy};
use std::ops::Range;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use shoal_types::integer;

use crate::{
    Call, Draft, Error, Reply, bitmap, expiry, hash, hyperloglog, key, list, script, set, stream,
    string, zset,
};

/// A row of the command table.
pub struct Spec {
    /// The command's name, in lowercase.
    pub name: &'static str,
    /// The number of arguments, including the name. As in Redis, `-n` means at least `n`.
    pub arity: i64,
    /// What the command does, whatever its options; see also [`Call::flags`].
    pub flags: Flags,
    /// Which arguments are keys.
    pub keys: KeyPositions,
    pub(crate) run: fn(&mut Draft, &Call) -> Result<Reply, Error>,
}

/// Defines the rows of a data type: name, arity, flags, key positions and function.
macro_rules! commands {
    ($($name:literal $arity:literal [$($flag:ident)*] $keys:ident $run:expr;)*) => {
        pub(crate) const COMMANDS: &[$crate::Spec] = &[$($crate::Spec {
            name: $name,
            arity: $arity,
            flags: $crate::Flags::NONE$(.with($crate::Flags::$flag))*,
            keys: $crate::KeyPositions::$keys,
            run: $run,
        }),*];
    };
}
pub(crate) use commands;

impl Spec {
    /// Returns all rows, including those with [`Flags::INTERNAL`].
    pub fn all() -> impl Iterator<Item = &'static Spec> {
        [
            string::COMMANDS,
            expiry::COMMANDS,
            key::COMMANDS,
            hash::COMMANDS,
            set::COMMANDS,
            zset::COMMANDS,
            list::COMMANDS,
            stream::COMMANDS,
            bitmap::COMMANDS,
            hyperloglog::COMMANDS,
            script::COMMANDS,
        ]
        .into_iter()
        .flatten()
    }

    /// Whether only all owners of its key together can answer the command, given its first
    /// `argument`. It then runs like a command without keys, and not on a [`Draft`].
    #[must_use]
    pub fn asks_all_owners(&self, argument: &[u8]) -> bool {
        self.name == "object" && argument.eq_ignore_ascii_case(b"idletime")
    }

    /// Looks up a command by its lowercase name.
    #[must_use]
    pub fn find(name: &str) -> Option<&'static Spec> {
        Spec::all().find(|spec| spec.name == name)
    }
}

/// Returns whether a command with this [`Spec::arity`] accepts that many `arguments`, including its
/// name.
#[must_use]
pub fn accepts_arity(arity: i64, arguments: usize) -> bool {
    if arity < 0 {
        arguments as i64 >= -arity
    } else {
        arguments as i64 == arity
    }
}

/// What a command does with its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flags(u16);

impl Flags {
    /// No flag.
    pub const NONE: Flags = Flags(0);
    /// The reply or the effect depends on the stored value, so the client needs the `read` right.
    pub const READ: Flags = Flags(1);
    /// The command may change a key.
    pub const WRITE: Flags = Flags(2);
    /// The command's purpose is to remove a key.
    pub const DELETE: Flags = Flags(4);
    /// The reply contains stored data, so it can be much larger than the request.
    pub const DATA: Flags = Flags(8);
    /// The command is only for shoal's own use. Clients cannot call it.
    pub const INTERNAL: Flags = Flags(16);
    /// The command only reads its keys after the first.
    pub const COMBINES: Flags = Flags(32);
    /// The command writes only what does not exist yet, which is how a lock is taken.
    pub const LOCK: Flags = Flags(64);
    /// The command changes a list, a set, a sorted set or a stream, which often names other keys.
    pub const LIST: Flags = Flags(128);
    /// The command changes at most a TTL.
    pub const TTL: Flags = Flags(256);
    /// The command only describes a key, which does not count as a use.
    pub const PEEK: Flags = Flags(512);
    /// The command waits for an element, unless it is in a transaction or a script.
    pub const BLOCKING: Flags = Flags(1024);

    /// Returns the union of two sets of flags.
    #[must_use]
    pub const fn with(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }

    /// Returns whether all flags of `other` are set.
    #[must_use]
    pub const fn contains(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }
}

/// The positions of a command's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPositions {
    /// As in `COMMAND INFO`: first key, last key (-1 for the last argument), and step.
    pub fixed: [i64; 3],
    /// The argument that says how many further keys follow it.
    pub count: Option<usize>,
    /// Whether the keys are the first half of what follows the keyword `STREAMS`.
    follow_keyword: bool,
}

impl KeyPositions {
    /// No keys.
    pub const NONE: KeyPositions = KeyPositions {
        fixed: [0, 0, 0],
        count: None,
        follow_keyword: false,
    };
    /// The first argument.
    pub const FIRST: KeyPositions = KeyPositions {
        fixed: [1, 1, 1],
        ..KeyPositions::NONE
    };
    /// The argument after a subcommand.
    pub const SECOND: KeyPositions = KeyPositions {
        fixed: [2, 2, 1],
        ..KeyPositions::NONE
    };
    /// A source and a destination.
    pub const TWO: KeyPositions = KeyPositions {
        fixed: [1, 2, 1],
        ..KeyPositions::NONE
    };
    /// Every argument.
    pub const ALL: KeyPositions = KeyPositions {
        fixed: [1, -1, 1],
        ..KeyPositions::NONE
    };
    /// Every argument but the last.
    pub const INITIAL: KeyPositions = KeyPositions {
        fixed: [1, -2, 1],
        ..KeyPositions::NONE
    };
    /// The first of each pair of arguments.
    pub const PAIRS: KeyPositions = KeyPositions {
        fixed: [1, -1, 2],
        ..KeyPositions::NONE
    };
    /// The number of keys, and the keys.
    pub const COUNTED: KeyPositions = KeyPositions {
        count: Some(1),
        ..KeyPositions::NONE
    };
    /// A timeout, the number of keys, and the keys.
    pub const TIMED: KeyPositions = KeyPositions {
        count: Some(2),
        ..KeyPositions::NONE
    };
    /// A destination, the number of sources, and the sources.
    pub const STORE: KeyPositions = KeyPositions {
        count: Some(2),
        ..KeyPositions::FIRST
    };
    /// The number of keys after a script.
    pub const SCRIPT: KeyPositions = KeyPositions::TIMED;
    /// Options with one argument each, `STREAMS`, the keys, and as many IDs.
    pub const STREAMS: KeyPositions = KeyPositions {
        follow_keyword: true,
        ..KeyPositions::NONE
    };

    /// Whether the positions depend on the arguments.
    #[must_use]
    pub fn are_movable(self) -> bool {
        self.count.is_some() || self.follow_keyword
    }

    /// Returns the indexes of the keys in a command that has `length` arguments, including its
    /// name. An invalid number of keys counts as zero.
    pub fn indexes<'a>(
        self,
        length: usize,
        argument: impl Fn(usize) -> &'a [u8],
    ) -> Chain<StepBy<Range<usize>>, Range<usize>> {
        let [first, last, step] = self.fixed;
        let end = match usize::try_from(last) {
            Ok(last) => length.min(last + 1),
            Err(_) => length.saturating_add_signed(last as isize + 1),
        };
        let counted = self.count.and_then(|index| {
            let count = usize::try_from(integer(argument(index))?).ok()?;
            (index + count < length).then_some(index + 1..index + 1 + count)
        });
        let is_keyword = |index: &usize| argument(*index).eq_ignore_ascii_case(b"streams");
        let halved = || {
            let start = (1..length).step_by(2).find(is_keyword)? + 1;
            let rest = length - start;
            rest.is_multiple_of(2).then_some(start..start + rest / 2)
        };
        let movable = if self.follow_keyword {
            halved()
        } else {
            counted
        };
        (first.max(1) as usize..end)
            .step_by(step.max(1) as usize)
            .chain(movable.unwrap_or_default())
    }
}

impl PartialEq for Spec {
    fn eq(&self, other: &Spec) -> bool {
        self.name == other.name
    }
}

impl fmt::Debug for Spec {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name)
    }
}

/// A command travels as its name, so a new command needs no new link protocol.
impl Serialize for Spec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name)
    }
}

impl<'de> Deserialize<'de> for &'static Spec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<&'static Spec, D::Error> {
        deserializer.deserialize_str(NameVisitor)
    }
}

struct NameVisitor;

impl de::Visitor<'_> for NameVisitor {
    type Value = &'static Spec;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("the name of a command")
    }

    /// An unknown name is not a decoding error, which would close the link. It may come from a
    /// newer release.
    fn visit_str<E: de::Error>(self, name: &str) -> Result<&'static Spec, E> {
        Ok(Spec::find(name).unwrap_or(&UNKNOWN))
    }
}

pub(crate) static UNKNOWN: Spec = Spec {
    name: "unknown",
    arity: -1,
    flags: Flags::READ.with(Flags::WRITE),
    keys: KeyPositions::NONE,
    run: |_, _| {
        Err(Error::unsupported(
            "the key's owner does not support this command; upgrade all nodes",
        ))
    },
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_lowercase() {
        for spec in Spec::all() {
            assert_eq!(
                Spec::all().filter(|other| other.name == spec.name).count(),
                1,
                "{spec:?}"
            );
            assert_eq!(spec.name, spec.name.to_ascii_lowercase());
        }
    }

    #[test]
    fn key_positions_stop_at_the_last_argument() {
        let indexes =
            |keys: KeyPositions, length| keys.indexes(length, |_| b"2").collect::<Vec<_>>();
        assert_eq!(indexes(KeyPositions::PAIRS, 5), [1, 3]);
        assert_eq!(
            [4, 6].map(|length| indexes(KeyPositions::STORE, length)),
            [vec![1], vec![1, 3, 4]]
        );
        assert_eq!(indexes(KeyPositions::TWO, 5), [1, 2]);
        assert!(
            indexes(KeyPositions::SECOND, 2).is_empty()
                && indexes(KeyPositions::NONE, 2).is_empty()
        );
    }
}
