//! The blocking pops. As functions they never block, which is how they run in a transaction or a
//! script. For a client that can wait, [`BlockingPop`] says what to wait for, and what to run then.

use std::time::Duration;

use shoal_types::{Entry, Key, Kind};

use crate::collection::{self, Collection};
use crate::string::float;
use crate::{Call, Error, Flags, list, zset};

/// A valid call of a command with [`Flags::BLOCKING`].
#[derive(Debug)]
pub struct BlockingPop {
    /// The type of the keys that it pops.
    pub kind: Kind,
    /// How long it waits, or `None` for no limit.
    pub timeout: Option<Duration>,
    call: Call,
}

impl BlockingPop {
    /// Checks the arguments of a blocking command, and copies them out of the request's buffer.
    ///
    /// # Errors
    /// The error of Redis for the first invalid argument.
    pub fn new(call: &Call) -> Result<BlockingPop, Error> {
        let timeout = timeout(call)?;
        Ok(BlockingPop {
            kind: kind(call),
            timeout,
            call: call.detached(),
        })
    }

    /// The whole command.
    #[must_use]
    pub fn call(&self) -> &Call {
        &self.call
    }

    /// The keys that it waits for, in the order of their priority.
    #[must_use]
    pub fn sources(&self) -> &[Key] {
        if is_move(&self.call) {
            &self.call.keys()[..1]
        } else {
            self.call.keys()
        }
    }

    /// Returns the command for just one of the sources. Its reply is a null if that is empty.
    #[must_use]
    pub fn pop(&self, source: &Key) -> Call {
        let narrowed = (!is_move(&self.call)).then(|| self.call.narrowed_to(source));
        narrowed.flatten().unwrap_or_else(|| self.call.clone())
    }
}

/// Returns the number of members of a collection, and 0 for a string.
#[must_use]
pub fn member_count(entry: &Entry) -> usize {
    match entry.kind {
        Kind::String => 0,
        kind => Collection::new(kind, entry.value.to_sequence()).len(),
    }
}

/// Checks the options of a blocking command in the order of Redis, and returns its timeout. Any
/// other command has none.
pub(crate) fn timeout(call: &Call) -> Result<Option<Duration>, Error> {
    if !call.spec.flags.contains(Flags::BLOCKING) {
        return Ok(None);
    }
    match call.spec.name {
        "blmove" => _ = [call.choice(3, list::ENDS)?, call.choice(4, list::ENDS)?],
        "blmpop" => _ = collection::pop_options(call, list::ENDS)?,
        "bzmpop" => _ = collection::pop_options(call, zset::ENDS)?,
        _ => {}
    }

    let index = match call.spec.keys.count {
        Some(_) => 1,
        None => call.len() - 1,
    };
    let seconds = float(call.get(index));
    let ms = (1000.0 * seconds.ok_or(Error::new("timeout is not a float or out of range"))?).ceil();
    if ms < 0.0 {
        return Err(Error::new("timeout is negative"));
    }
    if ms >= i64::MAX as f64 {
        return Err(Error::new("timeout is out of range"));
    }
    Ok((ms > 0.0).then(|| Duration::from_millis(ms as u64)))
}

fn kind(call: &Call) -> Kind {
    if call.spec.name.starts_with("bz") {
        Kind::SortedSet
    } else {
        Kind::List
    }
}

fn is_move(call: &Call) -> bool {
    matches!(call.spec.name, "blmove" | "brpoplpush")
}
