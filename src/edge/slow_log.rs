//! The slow commands of one tenant. Each tenant has its own log, so none can read or displace
//! another's.
//!
//! Half of the log has the latest commands, and half the slowest of the last hour. One slow command
//! delays many others, which must not displace it.
//!
//! Invariant: an entry has no argument but one key, and a pattern or the SHA-1 of a script.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::runtime::Now;
use crate::telemetry::Protocol;
use crate::types::{UnixMs, UptimeMs};

/// How long an entry is kept for being among the slowest.
const RETENTION_MS: u64 = 3_600_000;
/// How far back the entries of the same pipeline are looked for.
const BATCH_ENTRIES_MAX: usize = 16;

/// The entries, newest first.
#[derive(Default)]
pub(crate) struct SlowLog(VecDeque<SlowCommand>);

/// A command that took at least `--slow-log-threshold`.
#[derive(Clone)]
pub(crate) struct SlowCommand {
    /// Increases with each entry of the node.
    pub(crate) id: u64,
    pub(crate) at: UnixMs,
    pub(super) uptime: UptimeMs,
    pub(crate) elapsed: Duration,
    pub(crate) protocol: Protocol,
    pub(crate) command: &'static str,
    /// How many calls of the command were slow, in a pipeline or a transaction. The other fields
    /// describe the slowest.
    pub(crate) calls: u64,
    /// See [`Sender::batch`](super::Sender::batch).
    pub(super) batch: Option<Now>,
    pub(crate) key: Box<[u8]>,
    /// See [`Subject`](super::Subject). Empty if there is none.
    pub(crate) subject: Box<[u8]>,
    pub(crate) address: SocketAddr,
    pub(crate) client_name: String,
    pub(crate) api_key: Option<Arc<str>>,
}

impl SlowLog {
    /// The number of entries that are kept, as by default in Redis.
    pub(crate) const ENTRIES_MAX: usize = 128;

    /// Adds the `entry` of a command. Those of one `batch` share an entry for each name.
    /// Otherwise, one pipeline that has waited for a failover would displace all others.
    pub(super) fn add(
        &mut self,
        command: &str,
        address: SocketAddr,
        batch: Option<Now>,
        elapsed: Duration,
        entry: impl FnOnce() -> SlowCommand,
    ) {
        let is_same = |other: &&mut SlowCommand| {
            (other.batch, other.address, other.command) == (batch, address, command)
        };
        if batch.is_some()
            && let Some(same) = self.0.iter_mut().take(BATCH_ENTRIES_MAX).find(is_same)
        {
            same.calls += 1;
            if elapsed > same.elapsed {
                *same = SlowCommand {
                    id: same.id,
                    calls: same.calls,
                    ..entry()
                };
            }
            return;
        }
        let entry = entry();
        if self.0.len() == SlowLog::ENTRIES_MAX {
            let worth = |old: &SlowCommand| {
                (entry.uptime.since(old.uptime) < RETENTION_MS).then_some(old.elapsed)
            };
            let older_half = SlowLog::ENTRIES_MAX / 2..SlowLog::ENTRIES_MAX;
            self.0.remove(
                older_half
                    .min_by_key(|index| worth(&self.0[*index]))
                    .unwrap_or_default(),
            );
        }
        self.0.push_front(entry);
    }

    /// Returns the entries, newest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &SlowCommand> {
        self.0.iter()
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowest_command_outlasts_those_that_it_has_delayed_for_an_hour() {
        let mut log = SlowLog::default();
        let mut add = |command, ms, now| {
            let (address, elapsed) = (
                SocketAddr::from(([127, 0, 0, 1], 1)),
                Duration::from_millis(ms),
            );
            let (id, at, key, subject, client_name, api_key) = Default::default();
            let (protocol, uptime) = (Protocol::Redis, UptimeMs(now));
            let entry = SlowCommand {
                id,
                at,
                uptime,
                elapsed,
                protocol,
                command,
                calls: 1,
                batch: None,
                key,
                subject,
                address,
                client_name,
                api_key,
            };
            log.add(command, address, None, elapsed, || entry);
            log.iter().any(|entry| entry.command == "keys")
        };

        add("keys", 500, 0);
        assert!((10..400).all(|ms| add("get", ms, 1)));
        assert!(!add("get", 10, RETENTION_MS));
    }
}
