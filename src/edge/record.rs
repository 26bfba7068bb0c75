//! Records what clients have asked for: in the statistics, the slow log, the access log and the
//! recent problems.
//!
//! Invariant: each command is recorded once, at the node that received it, whether or not it
//! succeeds. No value is.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tracing::{info, warn};

use super::problems::{Cause, Problem};
use super::slow_log::SlowCommand;
use super::{Edge, Tenant};
use crate::commands::Lookups;
use crate::lua::sha1;
use crate::runtime::Now;
use crate::security::looks_like_secret;
use crate::telemetry::{ACCESS_LOG, CommandName, Protocol};
use crate::types::KeyText;

/// The logs have only this much of a key.
const LOGGED_KEY_BYTES_MAX: usize = 1024;

/// Who has sent a command.
#[derive(Clone, Copy)]
pub(crate) struct Sender<'a> {
    pub(crate) protocol: Protocol,
    pub(crate) address: SocketAddr,
    pub(crate) tenant: &'a Tenant,
    /// When the command's pipeline or batch arrived, if it can have one.
    pub(crate) batch: Option<Now>,
    /// Returns the name from `CLIENT SETNAME`. Only a slow command needs it.
    pub(crate) name: &'a (dyn Fn() -> String + Sync),
}

/// A command that has been answered.
pub(crate) struct Answered<'a> {
    pub(crate) command: &'static CommandName,
    /// The first key. Empty if there is none.
    pub(crate) key: &'a [u8],
    pub(crate) subject: Option<&'a Subject>,
    pub(crate) elapsed: Duration,
    pub(crate) lookups: Lookups,
    /// The status for the access log, such as `hit` or `stored`.
    pub(crate) result: Result<&'static str, Failure<'a>>,
}

/// What tells the calls of a command apart in the slow log, other than their keys.
#[derive(Debug)]
pub(crate) enum Subject {
    /// A pattern, a prefix, or the SHA-1 of a script.
    Text(Bytes),
    /// The text of a script. The log has its SHA-1, because it can contain values.
    Script(Bytes),
}

impl Subject {
    fn logged(&self) -> Box<[u8]> {
        match self {
            Subject::Text(text) => text[..text.len().min(LOGGED_KEY_BYTES_MAX)].into(),
            Subject::Script(source) => sha1(source).as_bytes().into(),
        }
    }
}

/// The error that a client has got.
#[derive(Clone, Copy)]
pub(crate) struct Failure<'a> {
    pub(crate) code: &'static str,
    pub(crate) message: &'a str,
    /// Whether the command has not started.
    pub(crate) is_rejected: bool,
    /// `None` for an error that concerns only the application, such as `WRONGTYPE`.
    pub(crate) cause: Option<Cause>,
}

impl Edge {
    /// Records a command.
    pub(crate) fn record(&self, sender: Sender<'_>, answered: &Answered<'_>) {
        let Answered {
            command,
            key,
            subject,
            elapsed,
            lookups,
            result,
        } = *answered;
        let key = &key[..key.len().min(LOGGED_KEY_BYTES_MAX)];

        let stats = self.node.metrics.commands.of(sender.protocol, command);
        stats.add_lookups(lookups.hits, lookups.misses);
        if !result.is_err_and(|failure| failure.is_rejected) {
            stats.add_calls(1, elapsed);
        }
        if let Err(failure) = result {
            stats.add_errors(failure.code, 1, failure.is_rejected);
            self.report(sender.tenant, Some(sender.address), command.name, failure);
        }

        if elapsed >= self.slow_log_threshold() {
            self.node.metrics.slow_commands.inc();
            sender.tenant.slow_log.lock().add(
                command.name,
                sender.address,
                sender.batch,
                elapsed,
                || SlowCommand {
                    id: self.next_slow_id.fetch_add(1, Ordering::Relaxed),
                    at: self.node.clock.wall(),
                    uptime: self.node.clock.uptime_ms(),
                    elapsed,
                    protocol: sender.protocol,
                    command: command.name,
                    calls: 1,
                    batch: sender.batch,
                    key: key.into(),
                    subject: subject.map(Subject::logged).unwrap_or_default(),
                    address: sender.address,
                    client_name: (sender.name)(),
                    api_key: sender.tenant.name.clone(),
                },
            );
        }

        if self.has_access_log.load(Ordering::Relaxed) {
            info!(
                target: ACCESS_LOG,
                operation = command.name.to_ascii_uppercase(),
                key = %KeyText(key),
                duration = format!("{}ms", elapsed.as_millis()),
                status = result.unwrap_or("error"),
                error = result.err().map(|failure| failure.code),
                protocol = sender.protocol.as_str(),
                peer = %sender.address,
                api_key = sender.tenant.name.as_deref(),
                "request"
            );
        }
    }

    /// Tells the operator that `command` has failed for a client, if `failure` has a [`Cause`].
    pub(crate) fn report(
        &self,
        tenant: &Tenant,
        client: Option<SocketAddr>,
        command: &'static str,
        Failure {
            code,
            message,
            cause,
            ..
        }: Failure<'_>,
    ) {
        let cause = match cause {
            None => return,
            Some(Cause::Failed) if self.node.lifecycle().check_serving().is_err() => Cause::Unready,
            Some(cause) => cause,
        };
        if cause == Cause::Refused {
            // A port scanner is not an application.
            if std::ptr::eq(tenant, &*self.tenants.unauthenticated) {
                return;
            }
            self.node.metrics.refused_commands.inc();
        }

        // An error can repeat the arguments of a command, such as those of a misspelled `AUTH`.
        let message = if looks_like_secret(message) {
            "the message is withheld, because it repeats a secret that the client has sent".into()
        } else {
            format!("{message:.300}")
        };
        let problem = Problem {
            cause,
            command,
            code,
            message,
            client,
            api_key: tenant.name.clone(),
        };
        let due = self
            .problems
            .lock()
            .add(problem, self.node.clock.uptime_ms())
            .cloned();

        if let Some(Problem {
            message, api_key, ..
        }) = due
        {
            let peer = client.map(tracing::field::display);
            let api_key = api_key.as_deref();
            warn!(
                command,
                code,
                reason = message,
                peer,
                api_key,
                log_rate_limited = true,
                "{}",
                cause.as_str()
            );
        }
    }

    /// Tells the operator that the node has closed a connection because of a limit, or a lost
    /// message.
    pub(crate) fn report_closed(
        &self,
        tenant: &Tenant,
        client: SocketAddr,
        command: &'static str,
        message: &str,
    ) {
        let failure = Failure {
            code: "closed",
            message,
            is_rejected: true,
            cause: Some(Cause::Closed),
        };
        self.report(tenant, Some(client), command, failure);
    }

    /// Returns the slow commands of all tenants, newest first.
    pub(crate) fn slow_commands(&self) -> Vec<SlowCommand> {
        let mut all = Vec::new();
        self.tenants
            .for_each(|tenant| all.extend(tenant.slow_log.lock().iter().cloned()));
        all.sort_unstable_by_key(|entry| std::cmp::Reverse(entry.id));
        all
    }
}
