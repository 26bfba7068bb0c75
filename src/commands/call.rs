//! A command with its arguments.
//!
//! Invariant: a call has as many arguments and keys as its row of the command table requires, and
//! at least one key. Commands can therefore index them without checks.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shoal_types::{Database, Key, integer, wire};
use smallvec::SmallVec;

use crate::key::CopyOptions;
use crate::table::UNKNOWN;
use crate::{Error, Flags, Invocation, KeyPositions, Spec, accepts_arity, excerpt, stream, string};

/// A command with its keys and other arguments.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Unchecked")]
pub struct Call {
    pub(crate) spec: &'static Spec,
    keys: SmallVec<Key, 1>,
    /// The arguments after the name. Those that are keys are empty here.
    arguments: SmallVec<Argument, 1>,
    /// Whether the call is skipped if the previous one failed.
    pub(crate) is_dependent: bool,
    /// Whether a value exceeded the limit, and was left out.
    pub(crate) is_truncated: bool,
    /// The script that runs in place of the command.
    pub(crate) script: Option<Arc<Invocation>>,
}

/// An argument of a command. Between nodes, it is sent without a copy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Argument(#[serde(with = "wire::value")] pub Bytes);

/// A call from another node, before its invariant is checked.
#[derive(Deserialize)]
struct Unchecked {
    spec: &'static Spec,
    keys: SmallVec<Key, 1>,
    arguments: SmallVec<Argument, 1>,
    is_dependent: bool,
    is_truncated: bool,
    script: Option<Arc<Invocation>>,
}

impl Call {
    /// Creates the call that a client of `database` sent. `arguments` excludes the command's name.
    ///
    /// # Errors
    /// Fails if a key is invalid, or if the number of arguments is wrong.
    pub fn parse(
        spec: &'static Spec,
        database: Database,
        arguments: impl Iterator<Item = Bytes>,
    ) -> Result<Call, Error> {
        let arguments = arguments.map(Argument).collect();
        let mut call = Call {
            spec,
            keys: SmallVec::new(),
            arguments,
            is_dependent: false,
            is_truncated: false,
            script: None,
        };
        for index in spec.keys.indexes(call.len(), |index| call.get(index)) {
            let database = match (spec.name, index) {
                ("copy", 2) => CopyOptions::of(&call)?.database.unwrap_or(database),
                _ => database,
            };
            call.keys
                .push(database.key(&std::mem::take(&mut call.arguments[index - 1]).0)?);
        }
        call.checked()
    }

    /// Creates a call of a command whose only key is its first argument. `arguments` are those
    /// after the key.
    ///
    /// # Panics
    /// Panics if there is no such command, or if it takes a different number of arguments.
    pub fn new(name: &str, key: Key, arguments: impl IntoIterator<Item = Bytes>) -> Call {
        let spec = Spec::find(name).expect("command should exist");
        let arguments = std::iter::once(Bytes::new())
            .chain(arguments)
            .map(Argument)
            .collect();
        let call = Call {
            spec,
            keys: [key].into(),
            arguments,
            is_dependent: false,
            is_truncated: false,
            script: None,
        };
        call.checked().expect("arguments should match the command")
    }

    /// Creates the call of a script whose first command is on `key`.
    #[must_use]
    pub fn script(key: Key, invocation: Arc<Invocation>) -> Call {
        let name = if invocation.may_write() {
            "eval"
        } else {
            "eval_ro"
        };
        Call {
            script: Some(invocation),
            ..Call::new(name, key, [])
        }
    }

    /// Makes the call depend on the previous one in its program. If that one fails, this one is
    /// skipped and has the same error.
    #[must_use]
    pub fn if_ok(self) -> Call {
        Call {
            is_dependent: true,
            ..self
        }
    }

    /// Notes that a value has exceeded the limit, and was left out. The call then fails as it would
    /// with that value.
    #[must_use]
    pub fn truncated(self) -> Call {
        Call {
            is_truncated: true,
            ..self
        }
    }

    /// Whether the call runs a script.
    #[must_use]
    pub fn is_script(&self) -> bool {
        self.script.is_some()
    }

    /// An upper bound on the encoded size without the arguments' data, or `None` with a script.
    #[must_use]
    pub fn head_bytes_max(&self) -> Option<usize> {
        // No length or flag takes more.
        const FIELD_BYTES: usize = 5;
        let fields = 7 + self.keys.len() + self.arguments.len();
        let key_bytes: usize = self.keys.iter().map(|key| key.as_bytes().len()).sum();
        self.script
            .is_none()
            .then_some(FIELD_BYTES * fields + self.spec.name.len() + key_bytes)
    }

    /// Whether the keys are in more than one slot.
    #[must_use]
    pub fn spans_slots(&self) -> bool {
        self.keys[1..]
            .iter()
            .any(|key| key.slot() != self.key().slot())
    }

    fn checked(self) -> Result<Call, Error> {
        let is_complete = accepts_arity(self.spec.arity, self.len())
            && self.keys.len()
                == self
                    .spec
                    .keys
                    .indexes(self.len(), |index| self.get(index))
                    .count();
        let destinations = usize::from(self.spec.keys == KeyPositions::STORE);
        if let Some(index) = self.spec.keys.count
            && is_complete
            && self.keys.len() <= destinations
        {
            return Err(self.invalid_key_count(index));
        }
        match self.keys.len() {
            0 if is_complete && self.is_stream_read() => Err(stream::without_keys(&self)),
            0 if is_complete => Err(self.unknown_subcommand()),
            1.. if is_complete || *self.spec == UNKNOWN => Ok(self),
            _ => Err(self.wrong_arity()),
        }
    }

    /// The keys, in argument order and with their database prefix. A key can occur more than once.
    #[must_use]
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// The keys that the command may change.
    #[must_use]
    pub fn written_keys(&self) -> &[Key] {
        match self.spec.flags {
            flags if !flags.contains(Flags::WRITE) => &[],
            flags if flags.contains(Flags::COMBINES) => &self.keys[..1],
            _ => &self.keys[usize::from(self.spec.name == "copy")..],
        }
    }

    /// What the command does with these arguments.
    #[must_use]
    pub fn flags(&self) -> Flags {
        if self.spec.name == "set" {
            self.spec.flags.with(string::option_flags(self))
        } else {
            self.spec.flags
        }
    }

    /// The keys whose values the command needs. Of the others, it needs at most the type and the
    /// TTL.
    #[must_use]
    pub fn read_keys(&self) -> &[Key] {
        match (self.spec.name, self.flags()) {
            (_, flags) if !flags.contains(Flags::READ) => &[],
            ("exists" | "touch" | "type" | "ttl" | "pttl", _) => &[],
            ("rename" | "renamenx" | "copy", _) => &self.keys[..1],
            ("pfmerge", _) => &self.keys,
            (_, flags) if flags.contains(Flags::WRITE.with(Flags::COMBINES)) => &self.keys[1..],
            _ => &self.keys,
        }
    }

    /// Whether the command is `DEL` or `UNLINK`.
    #[must_use]
    pub fn is_delete(&self) -> bool {
        matches!(self.spec.name, "del" | "unlink")
    }

    /// Whether the command is `XREAD`.
    #[must_use]
    pub fn is_stream_read(&self) -> bool {
        self.spec.keys == KeyPositions::STREAMS
    }

    /// Returns a command with a list of keys for just one of them, unless that leaves too few
    /// arguments.
    pub(crate) fn narrowed_to(&self, key: &Key) -> Option<Call> {
        let mut arguments = self.arguments.clone();
        let first = self.spec.keys.count.unwrap_or(0);
        arguments.drain(first + 1..first + self.keys.len());
        if let Some(index) = self.spec.keys.count {
            arguments[index - 1] = Argument("1".into());
        }
        Call {
            keys: [key.clone()].into(),
            arguments,
            script: None,
            ..*self
        }
        .checked()
        .ok()
    }

    /// Returns the same command for one key, with other `arguments`, of which the key's is empty.
    pub(crate) fn with_arguments(&self, key: &Key, arguments: impl Iterator<Item = Bytes>) -> Call {
        let call = Call {
            keys: [key.clone()].into(),
            arguments: arguments.map(Argument).collect(),
            script: None,
            ..*self
        };
        call.checked().expect("arguments should match the command")
    }

    /// Replaces an argument on which no key's position depends.
    pub(crate) fn set(&mut self, index: usize, argument: Bytes) {
        self.arguments[index - 1] = Argument(argument);
    }

    /// Copies the arguments, so that they do not keep a request's buffer alive.
    pub(crate) fn detached(&self) -> Call {
        let copy = |argument: &Bytes| Argument(Bytes::copy_from_slice(argument));
        Call {
            arguments: self.from(1).map(copy).collect(),
            ..self.clone()
        }
    }

    /// The first key.
    pub(crate) fn key(&self) -> &Key {
        &self.keys[0]
    }

    /// The number of arguments, including the command's name.
    pub(crate) fn len(&self) -> usize {
        self.arguments.len() + 1
    }

    /// The total size of the arguments, without the keys.
    #[must_use]
    pub fn argument_bytes(&self) -> usize {
        self.from(1).map(Bytes::len).sum()
    }

    /// The argument at `index`, where 1 follows the name. Empty if out of range.
    pub(crate) fn get(&self, index: usize) -> &Bytes {
        static EMPTY: Bytes = Bytes::new();
        self.arguments
            .get(index - 1)
            .map_or(&EMPTY, |argument| &argument.0)
    }

    /// The arguments from `first` on.
    pub(crate) fn from(
        &self,
        first: usize,
    ) -> impl ExactSizeIterator<Item = &Bytes> + DoubleEndedIterator {
        (first..self.len()).map(|index| self.get(index))
    }

    /// The argument at `index` in lowercase, for matching against keywords.
    pub(crate) fn keyword(&self, index: usize) -> String {
        excerpt(self.get(index)).to_ascii_lowercase()
    }

    pub(crate) fn integer(&self, index: usize) -> Result<i64, Error> {
        integer(self.get(index)).ok_or(Error::NOT_INTEGER)
    }

    /// Parses an integer of at least `min`. Anything else fails with `message`.
    pub(crate) fn at_least(
        &self,
        index: usize,
        min: i64,
        message: &'static str,
    ) -> Result<usize, Error> {
        integer(self.get(index))
            .filter(|number| *number >= min)
            .map(|number| number as usize)
            .ok_or(Error::new(message))
    }

    /// Returns whether the argument at `index` is the second of two keywords.
    pub(crate) fn choice(&self, index: usize, keywords: [&str; 2]) -> Result<bool, Error> {
        let position = keywords
            .iter()
            .position(|keyword| self.get(index).eq_ignore_ascii_case(keyword.as_bytes()));
        Ok(position.ok_or(Error::SYNTAX)? == 1)
    }

    fn invalid_key_count(&self, index: usize) -> Error {
        match (self.spec.name, integer(self.get(index))) {
            ("sintercard", Some(1..)) => {
                Error::new("Number of keys can't be greater than number of args")
            }
            (_, Some(1..)) => Error::SYNTAX,
            ("sintercard" | "lmpop" | "zmpop" | "blmpop" | "bzmpop", _) => {
                Error::new("numkeys should be greater than 0")
            }
            (_, None) => Error::NOT_INTEGER,
            (name, _) => Error::new(format!(
                "at least 1 input key is needed for '{name}' command"
            )),
        }
    }

    pub(crate) fn wrong_arity(&self) -> Error {
        Error::wrong_arity(self.spec.name)
    }

    pub(crate) fn unknown_subcommand(&self) -> Error {
        Error::unknown_subcommand(self.spec.name, self.get(1))
    }
}

impl TryFrom<Unchecked> for Call {
    type Error = Error;

    fn try_from(
        Unchecked {
            spec,
            keys,
            arguments,
            is_dependent,
            is_truncated,
            script,
        }: Unchecked,
    ) -> Result<Call, Error> {
        Call {
            spec,
            keys,
            arguments,
            is_dependent,
            is_truncated,
            script,
        }
        .checked()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn call_from_a_peer_must_have_its_keys() {
        let decode = |name, keys: &[&str], arguments: &[u32]| {
            let text = json!({"spec": name, "keys": keys, "arguments": arguments, "is_dependent": false, "is_truncated": false});
            serde_json::from_str::<Call>(&text.to_string())
                .map(|call| call.spec.name)
                .ok()
        };
        assert_eq!(decode("rename", &["a", "b"], &[0, 0]), Some("rename"));
        assert_eq!(decode("rename", &["a"], &[0, 0]), None);
        assert_eq!(decode("rename", &["a"], &[0]), None);
        assert_eq!(decode("newer", &["a"], &[0]), Some("unknown"));
        assert_eq!(decode("newer", &[], &[]), None);
    }
}
