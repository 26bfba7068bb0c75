//! Commands that carry data from a key in one slot to a key in another. They take several steps, each of which is
//! atomic, so other clients can see the state in between.
//!
//! Invariant: such a command never overwrites a concurrent change, unless it replaces the key in Redis too.

use bytes::Bytes;

use super::data::on_key;
use super::{Call, Plan, Planned, names};
use crate::commands::{self, CopyOptions, Error, Flags, Program, Reply};
use crate::node::{NodeError, Operation};
use crate::resp::error::{AMBIGUOUS, CommandResult, ErrorExt};
use crate::resp::requester::Requester;
use crate::telemetry::Protocol;
use crate::types::{Condition, Entry, Key, Kind, NewValue};

/// Plans a data command whose keys are in several slots.
pub(super) fn plan(call: &Call<'_, '_>, parsed: commands::Call) -> Planned {
    let (requester, name) = (call.requester()?, call.spec.name);
    requester.check_call(&parsed)?;
    let (source, destination) = (parsed.keys()[0].clone(), parsed.keys()[1].clone());
    let by_end = |index, [left, right]: [&'static str; 2]| match &*call.keyword(index) {
        "left" => Ok(left),
        "right" => Ok(right),
        _ => Err(Error::SYNTAX),
    };
    let (steps, member) = match name {
        _ if parsed.flags().contains(Flags::COMBINES) => return Plan::sequential(combine(requester, parsed)),
        "lmpop" | "zmpop" => return pop_first(call, &parsed),
        "smove" => (["srem", "sadd", "sadd"], Some(call.value(3))),
        "rpoplpush" => (["rpop", "lpush", "rpush"], None),
        "lmove" => (
            [by_end(3, ["lpop", "rpop"])?, by_end(4, ["lpush", "rpush"])?, by_end(3, ["lpush", "rpush"])?],
            None,
        ),
        "rename" | "renamenx" | "copy" => {
            let replaces = if name == "copy" { CopyOptions::of(&parsed)?.replaces } else { name == "rename" };
            let condition = if replaces { Condition::Always } else { Condition::Absent };
            return Plan::sequential(Transfer { requester, source, destination, condition }.run(name));
        }
        _ => return Err(Program::CROSS_SLOT),
    };
    Plan::sequential(move_member(requester, [source, destination], steps, member))
}

/// Runs one command on `key`.
async fn run(requester: &Requester, name: &str, key: &Key, arguments: &[Bytes]) -> CommandResult {
    requester.execute_one(on_key(name, key.clone(), arguments, requester.edge.node.clock.wall())).await
}

/// Sends copies of the other slots' keys to the owner of the first key, which runs the command.
async fn combine(requester: Requester, call: commands::Call) -> CommandResult {
    let wall = requester.edge.node.clock.wall();
    let exports = call.foreign_keys().map(|key| on_key("export", key.clone(), &[], wall));
    let (copies, _memory) = requester.execute_reserved(exports.collect()).await?;
    let operands = copies.into_iter().map(|copy| copy.into_entry().map(|entry| (entry.kind, entry.value)));
    requester.execute_one(Program::new(call.with_operands(operands), wall)?.into()).await
}

/// `LMPOP` and `ZMPOP`: tries one key after the other.
fn pop_first(call: &Call<'_, '_>, parsed: &commands::Call) -> Planned {
    let (requester, end) = (call.requester()?, 2 + parsed.keys().len());
    let on_one_key = |index| {
        // Three options are valid, and a fourth is as wrong as any number of them.
        let arguments = [index].into_iter().chain((end..call.len()).take(4)).map(|index| call.value(index));
        let spec = call.spec.data.expect("a data command should have a row in `commands`");
        let own =
            commands::Call::parse(spec, call.session.database, ["1".into()].into_iter().chain(arguments));
        Program::new(own.map_err(|_| Error::SYNTAX)?, call.wall())
    };
    let programs = (2..end).map(on_one_key).collect::<Result<Vec<_>, _>>()?;
    Plan::sequential(async move {
        for program in programs {
            match requester.execute_one(program.into()).await? {
                Reply::NullArray => {}
                popped => return Ok(popped),
            }
        }
        Ok(Reply::NullArray)
    })
}

/// `SMOVE` and `LMOVE`, from the commands that are named. The removal comes first, so that two clients never
/// move the same member. If adding it fails, even with an unknown outcome, it goes back to the source.
async fn move_member(
    requester: Requester,
    [source, destination]: [Key; 2],
    [remove, add, restore]: [&str; 3],
    member: Option<Bytes>,
) -> CommandResult {
    let kind = if member.is_some() { Kind::Set } else { Kind::List };
    // As in Redis, the type of the destination matters only if there is a source.
    if let Reply::Metadata(entry) = run(&requester, "metadata", &destination, &[]).await?
        && entry.kind != kind
        && run(&requester, "metadata", &source, &[]).await? != Reply::Null
    {
        return Err(Error::WRONG_TYPE);
    }
    let reply = run(&requester, remove, &source, member.as_slice()).await?;
    let ((Reply::Bulk(moved), _) | (Reply::Integer(1), Some(moved))) = (reply.clone(), member) else {
        return Ok(reply);
    };
    let Err(error) = run(&requester, add, &destination, std::slice::from_ref(&moved)).await else {
        return Ok(reply);
    };
    Err(match run(&requester, restore, &source, &[moved]).await {
        Ok(_) => error.non_retryable(),
        Err(_) => Error::with_code(
            AMBIGUOUS,
            format!("the member has left its source, and may be lost: {}", error.message),
        ),
    })
}

/// A `RENAME` or `COPY` between slots.
struct Transfer {
    requester: Requester,
    source: Key,
    destination: Key,
    /// The condition for writing the destination.
    condition: Condition,
}

enum Copied {
    NoSource,
    DestinationExists,
    /// The conditions that hold while source and destination are unchanged.
    Done {
        source: Condition,
        destination: Condition,
    },
}

impl Transfer {
    async fn run(self, name: &str) -> CommandResult {
        match name {
            "copy" => {
                let copied = self.copy().await?;
                let is_miss = matches!(copied, Copied::NoSource);
                let stats =
                    self.requester.edge.node.metrics.commands.of(Protocol::Redis, names::find(b"copy"));
                stats.add_lookups((!is_miss).into(), is_miss.into());
                Ok(matches!(copied, Copied::Done { .. }).into())
            }
            "rename" => self.rename().await.map(|_| Reply::OK),
            _ => self.rename().await.map(Reply::from),
        }
    }

    async fn copy(&self) -> Result<Copied, Error> {
        let read = run(&self.requester, "export", &self.source, &[]).await?;
        let Some(entry) = read.into_entry() else { return Ok(Copied::NoSource) };
        let source = Condition::Versions(vec![entry.version]);
        Ok(match self.write(entry).await? {
            None => Copied::DestinationExists,
            Some(destination) => Copied::Done { source, destination },
        })
    }

    /// Writes the destination. Returns the condition that holds while it is unchanged, or `None` if
    /// `self.condition` does not hold.
    async fn write(&self, entry: Entry) -> Result<Option<Condition>, NodeError> {
        let ttl = entry.ttl_left(self.requester.edge.node.clock.uptime_ms());
        let new = NewValue {
            value: entry.value.into_bytes(),
            kind: entry.kind,
            content_type: entry.content_type,
            ttl,
        };
        let put = Operation::Put(self.destination.clone(), new, self.condition.clone());
        match self.requester.perform(&put).await {
            Err(NodeError::PreconditionFailed(_)) => Ok(None),
            written => Ok(Some(Condition::Versions(written?.version().into_iter().collect()))),
        }
    }

    /// Deletes the source only once the destination has its value, so that no failure leaves neither key.
    /// Returns whether the key was renamed.
    async fn rename(mut self) -> Result<bool, Error> {
        self.requester.check_quorum()?;
        let (source, destination) = match self.copy().await? {
            Copied::NoSource => return Err(Error::NO_SUCH_KEY),
            Copied::DestinationExists => return Ok(false),
            Copied::Done { source, destination } => (source, destination),
        };
        if self.condition != Condition::Always {
            self.condition = destination;
        }
        let moved = match self.requester.perform(&Operation::Delete(self.source.clone(), source)).await {
            Err(NodeError::PreconditionFailed(_)) => self.move_changed_source().await,
            deleted => deleted.map(|_| ()).map_err(Error::from),
        };
        moved.map(|()| true).map_err(Error::non_retryable)
    }

    /// Completes a rename whose source has changed since it was copied. A busy key would change during every
    /// further copy, so this reads and deletes it in one step.
    async fn move_changed_source(&self) -> Result<(), Error> {
        let taken = run(&self.requester, "take", &self.source, &[]).await?;
        self.write(taken.into_entry().ok_or(Error::NO_SUCH_KEY)?).await?;
        Ok(())
    }
}
