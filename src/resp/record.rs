//! Describes Redis commands and their replies to [`Edge::record`].
//!
//! Commands count as in Redis: those of a transaction when `EXEC` runs them, and those of a script
//! beside the script. The commands of a transaction all take as long as it does, unless one key is
//! known to be the cause.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;

use super::commands::{Spec, names};
use super::parser::Command;
use super::session::Session;
use crate::commands::{Error, Lookups, Reply, Tally, TallyRow};
use crate::edge::{Answered, Cause, Edge, Failure, Sender, Subject, Tenant};
use crate::telemetry::{Access, CommandName, Protocol};

/// shoal's error codes. A script can return any other, which counts as `OTHER`.
const CODES: [(&str, Option<Cause>); 17] = [
    ("ERR", None),
    ("EXECABORT", None),
    ("LOADING", None),
    ("MOVED", None),
    ("NOPROTO", None),
    ("NOQUORUM", None),
    ("NOSCRIPT", None),
    ("NOTBUSY", None),
    ("WRONGTYPE", None),
    (Error::TOO_LARGE, Some(Cause::Refused)),
    (Error::UNSUPPORTED, Some(Cause::Refused)),
    ("NOAUTH", Some(Cause::Denied)),
    ("NOPERM", Some(Cause::Denied)),
    ("WRONGPASS", Some(Cause::Denied)),
    (Error::AMBIGUOUS, Some(Cause::Failed)),
    ("OOM", Some(Cause::Failed)),
    (Error::TRY_AGAIN, Some(Cause::Failed)),
];

/// What is kept of a command until its reply is known.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) command: &'static CommandName,
    /// The first key, or the one that has made a transaction slow. Empty if there is none.
    pub(super) key: Bytes,
    /// Boxed, because few commands have one.
    subject: Option<Box<Subject>>,
    /// The number of arguments after the name.
    arguments: u32,
    /// Whether the command was refused before it was planned.
    pub(super) is_rejected: bool,
    pub(super) elapsed: Duration,
    /// For `EXEC`, the commands of the transaction.
    pub(super) queued: Vec<Received>,
}

impl Received {
    /// `spec` is the command's row in the table.
    pub(super) fn new(spec: Option<&Spec>, command: Command) -> Received {
        let key = spec.and_then(|spec| spec.first_key(&command));
        Received {
            command: names::of(spec, &command),
            subject: spec.and_then(|spec| subject(spec, &command)).map(Box::new),
            arguments: command.len() as u32 - 1,
            key: key
                .map(|index| command.into_value(index))
                .unwrap_or_default(),
            is_rejected: false,
            elapsed: Duration::ZERO,
            queued: Vec::new(),
        }
    }

    /// Like `new`, for a valid `GET`.
    pub(super) fn get(command: Command) -> Received {
        let (subject, is_rejected, elapsed, queued) = Default::default();
        Received {
            command: *names::GET,
            key: command.into_value(1),
            subject,
            arguments: 1,
            is_rejected,
            elapsed,
            queued,
        }
    }

    /// Describes a rejected command of which only the name is known.
    pub(super) fn rejected(command: &'static CommandName) -> Received {
        let (key, subject, arguments, elapsed, queued) = Default::default();
        Received {
            command,
            key,
            subject,
            arguments,
            is_rejected: true,
            elapsed,
            queued,
        }
    }

    /// Copies the key, so that it does not keep the connection's input buffer alive.
    pub(super) fn detach(&mut self) {
        self.key = Bytes::copy_from_slice(&self.key);
    }

    /// Records the command. `tenant` is the one that has sent it, which a later `AUTH` does not
    /// change.
    pub(super) fn record(&self, session: &Session<'_>, tenant: &Tenant, reply: &Reply) {
        if let Reply::Array(replies) = reply {
            let is_cause = |queued: &Received| !self.key.is_empty() && queued.key == self.key;
            let has_cause = self.queued.iter().any(is_cause);
            for (queued, reply) in self.queued.iter().zip(replies) {
                let elapsed = if has_cause && !is_cause(queued) {
                    Duration::ZERO
                } else {
                    self.elapsed
                };
                record(session, tenant, &queued.answered(reply, elapsed));
            }
        }
        record(session, tenant, &self.answered(reply, self.elapsed));
    }

    fn answered<'a>(&'a self, reply: &'a Reply, elapsed: Duration) -> Answered<'a> {
        let lookups = Lookups::in_reply(self.command.name, self.arguments as usize, reply);
        let result = match reply {
            Reply::Error(error) => Err(self.failure(error)),
            _ => Ok(status(self.command, lookups, reply)),
        };
        Answered {
            command: self.command,
            key: &self.key,
            subject: self.subject.as_deref(),
            elapsed,
            lookups,
            result,
        }
    }

    fn failure<'a>(&self, error: &'a Error) -> Failure<'a> {
        let (code, cause) = classify(&error.code);
        let is_script = self.command.name.starts_with("eval");
        // The codes that this node produces are constants.
        let is_from_lua = matches!(error.code, Cow::Owned(_));
        let cause = match (code, self.command.name) {
            // Client libraries expect `ERR` for these.
            ("ERR", names::OTHER) => Some(Cause::Refused),
            // Health checks, and the handshakes of some libraries, come without a password. A
            // Sentinel client needs one, and reports only that it has found no master.
            ("NOAUTH", name) if self.key.is_empty() && !name.starts_with("sentinel") => None,
            // A script can raise any code. Its tally has the commands that really failed.
            _ if is_script && is_from_lua => None,
            _ => cause,
        };

        // The error for an unknown command quotes its arguments, which can be values.
        let message = error
            .message
            .split(", with args")
            .next()
            .unwrap_or_default();
        Failure {
            code,
            message,
            is_rejected: self.is_rejected || code == "NOPERM" && !is_script,
            cause,
        }
    }
}

/// Records a `GET` that has taken the fast path.
pub(super) fn record_get(session: &Session<'_>, key: &[u8], is_hit: bool, elapsed: Duration) {
    let lookups = Lookups::of(1, is_hit.into());
    let result = Ok(if is_hit { "hit" } else { "miss" });
    record(
        session,
        session.tenant(),
        &Answered {
            command: *names::GET,
            key,
            subject: None,
            elapsed,
            lookups,
            result,
        },
    );
}

/// Records the lookups of a program, and the commands of its scripts.
pub(super) fn record_tally(edge: &Edge, tenant: &Tenant, tally: &Tally) {
    let commands = &edge.node.metrics.commands;
    for TallyRow {
        command: name,
        error,
        script_calls,
        lookups,
    } in &tally.rows
    {
        let command = names::find(name.as_bytes());
        let stats = commands.of(
            if *script_calls > 0 {
                Protocol::Script
            } else {
                Protocol::Redis
            },
            command,
        );

        stats.add_lookups(lookups.hits, lookups.misses);
        let is_rejected = matches!(error.as_deref(), Some(Error::UNSUPPORTED | "NOPERM"));
        if *script_calls > 0 && !is_rejected {
            stats.add_calls((*script_calls).into(), Duration::ZERO);
        }

        if let Some((code, cause)) = error.as_deref().map(classify) {
            stats.add_errors(code, (*script_calls).into(), is_rejected);
            let message = &format!("'{name}' was called from a script");
            edge.report(
                tenant,
                None,
                command.name,
                Failure {
                    code,
                    message,
                    is_rejected,
                    cause,
                },
            );
        }
    }
}

fn record(session: &Session<'_>, tenant: &Tenant, answered: &Answered<'_>) {
    let client = &session.client;
    let name = &|| client.state.lock().name.clone();
    let sender = Sender {
        protocol: Protocol::Redis,
        address: session.caller.address,
        tenant,
        batch: session.arrived,
        name,
    };
    session.shared.edge.record(sender, answered);
}

fn subject(spec: &Spec, command: &Command) -> Option<Subject> {
    match spec.name() {
        "eval" | "eval_ro" => Some(Subject::Script(command.value(1))),
        "evalsha" | "evalsha_ro" | "keys" => Some(Subject::Text(command.value(1))),
        "scan" => {
            let is_match = |index: &usize| command.get(*index).eq_ignore_ascii_case(b"match");
            let option = (2..command.len()).step_by(2).rfind(is_match)?;
            Some(Subject::Text(command.value(option + 1)))
        }
        _ => None,
    }
}

fn classify(code: &str) -> (&'static str, Option<Cause>) {
    CODES
        .into_iter()
        .find(|(known, _)| *known == code)
        .unwrap_or(("OTHER", None))
}

/// Returns the status of a successful command in the access log. A read that returns nothing is a
/// miss there.
fn status(command: &CommandName, lookups: Lookups, reply: &Reply) -> &'static str {
    let is_null = |reply: &Reply| matches!(reply, Reply::Null | Reply::NullArray);
    match (command.access, reply) {
        _ if lookups.hits > 0 => "hit",
        _ if lookups.misses > 0 => "miss",
        (Access::Other, _) | (Access::Read, Reply::Integer(_) | Reply::Status(_)) => "ok",
        (Access::Read, Reply::Null | Reply::NullArray) => "miss",
        (Access::Read, Reply::Array(all) | Reply::Map(all)) if all.iter().all(is_null) => "miss",
        (Access::Read, Reply::Packed(_, all)) if all.is_empty() => "miss",
        (Access::Read, _) => "hit",
        (Access::Write, _) if matches!(command.name, "del" | "unlink") => "deleted",
        (Access::Write, Reply::Status(_)) if command.name.contains("set") => "stored",
        (Access::Write, _) => "ok",
    }
}
