//! Rate limiting for log messages that clients and peers can trigger.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Allows one log message per minute for each message kind `K`, so that untrusted input cannot
/// flood the log. Keep the number of kinds small: each kind stays in the map forever.
#[derive(Debug)]
pub struct LogLimiter<K>(Mutex<HashMap<K, Instant>>);

/// Minimum interval between two messages of the same kind.
const INTERVAL: Duration = Duration::from_secs(60);

impl<K> Default for LogLimiter<K> {
    fn default() -> LogLimiter<K> {
        LogLimiter(Mutex::default())
    }
}

impl<K: Eq + Hash> LogLimiter<K> {
    /// Returns `true` if a message of this kind may be logged now. Further messages of the same
    /// kind are then suppressed for one minute.
    pub fn should_log(&self, kind: K) -> bool {
        let mut last_logged = self.0.lock();
        let due = last_logged
            .get(&kind)
            .is_none_or(|at| at.elapsed() >= INTERVAL);
        if due {
            last_logged.insert(kind, Instant::now());
        }
        due
    }
}
