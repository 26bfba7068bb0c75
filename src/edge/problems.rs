//! The errors that clients have got lately, and that an operator has to know about. `shoal doctor`
//! lists them.
//!
//! Invariant: there is one entry for each command and error code, both of which are `'static`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::Serialize;

use crate::types::UptimeMs;

/// How long a problem is reported after it last occurred.
const RETENTION_MS: u64 = 5 * 60_000;
/// The shortest time between two log lines about one problem.
const LOG_INTERVAL_MS: u64 = 60_000;

#[derive(Default)]
pub(crate) struct Problems(BTreeMap<(&'static str, &'static str), Occurrences>);

/// Why an error concerns the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Cause {
    /// shoal lacks the command, or the command exceeds a limit.
    Refused,
    /// The client lacks an API key or a right.
    Denied,
    /// The cluster could not execute a valid command.
    Failed,
    /// The same, at a node that has not joined or lacks the quorum. That state is the problem, and
    /// only for as long as it lasts.
    Unready,
    /// The node has closed the connection.
    Closed,
}

/// One error.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Problem {
    pub(super) cause: Cause,
    pub(super) command: &'static str,
    pub(super) code: &'static str,
    pub(super) message: String,
    pub(super) client: Option<SocketAddr>,
    pub(super) api_key: Option<Arc<str>>,
}

/// A problem that has recurred without a pause of five minutes.
#[derive(Debug, Serialize)]
pub(crate) struct Recent {
    #[serde(flatten)]
    latest: Problem,
    count: u64,
    age_ms: u64,
}

struct Occurrences {
    latest: Problem,
    count: u64,
    latest_at: UptimeMs,
    logged_at: UptimeMs,
}

impl Problems {
    /// Adds a problem, and returns it if a log line is due.
    pub(super) fn add(&mut self, latest: Problem, now: UptimeMs) -> Option<&Problem> {
        let key = (latest.command, latest.code);
        let earlier = self
            .0
            .remove(&key)
            .filter(|earlier| now.since(earlier.latest_at) < RETENTION_MS);
        let count = earlier.as_ref().map_or(1, |earlier| earlier.count + 1);
        let logged_at = earlier
            .map(|earlier| earlier.logged_at)
            .filter(|at| now.since(*at) < LOG_INTERVAL_MS);
        let updated = Occurrences {
            latest,
            count,
            latest_at: now,
            logged_at: logged_at.unwrap_or(now),
        };
        let entry = self.0.entry(key).or_insert(updated);
        logged_at.is_none().then_some(&entry.latest)
    }

    /// Returns the problems of the last five minutes.
    pub(crate) fn recent(&self, now: UptimeMs) -> Vec<Recent> {
        let describe = |all: &Occurrences| Recent {
            latest: all.latest.clone(),
            count: all.count,
            age_ms: now.since(all.latest_at),
        };
        self.0
            .values()
            .map(describe)
            .filter(|recent| recent.age_ms < RETENTION_MS)
            .collect()
    }
}

impl Cause {
    /// The log message.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Cause::Refused => "command refused",
            Cause::Denied => "command denied",
            Cause::Failed | Cause::Unready => "command failed",
            Cause::Closed => "client disconnected",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_is_logged_once_a_minute_and_forgotten_after_five() {
        let (message, client, api_key) = Default::default();
        let problem = Problem {
            cause: Cause::Failed,
            command: "set",
            code: "OOM",
            message,
            client,
            api_key,
        };
        let mut problems = Problems::default();
        let logged = [0, 59_999, 60_000, 60_001]
            .map(|ms| problems.add(problem.clone(), UptimeMs(ms)).is_some());
        assert_eq!(logged, [true, false, true, false]);
        assert_eq!(problems.recent(UptimeMs(360_000))[0].count, 4);
        assert!(problems.recent(UptimeMs(360_001)).is_empty());
        problems.add(problem, UptimeMs(360_001));
        assert_eq!(problems.recent(UptimeMs(360_001))[0].count, 1);
    }
}
