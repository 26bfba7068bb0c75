//! A background writer that simulates production traffic during a scenario: the cluster's memory
//! stays full, and keys expire continuously.

use std::net::SocketAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use serde_json::json;
use shoal_kit::node::batch;

const INTERVAL: Duration = Duration::from_millis(20);
const WRITES_PER_INTERVAL: usize = 20;

/// Writes up to 1000 new keys per second until the writer is dropped. Half of the keys expire after
/// a second. The other half have a long TTL, so they fill the memory and cause evictions.
pub(super) struct Writer {
    _stop: mpsc::Sender<()>,
}

impl Writer {
    pub(super) fn start(node: SocketAddr) -> Writer {
        let (stop, stopped) = mpsc::channel();
        let put = |number: usize| {
            let ttl = [1, 3600][number % 2];
            json!({"op": "put", "key": format!("background-{number}"), "value": "v".repeat(100), "ttl": ttl})
        };
        thread::spawn(move || {
            let mut numbers = 0..;
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // Ignore errors, because some scenarios stop the node that receives these writes.
                let _ = batch(
                    node,
                    &numbers
                        .by_ref()
                        .take(WRITES_PER_INTERVAL)
                        .map(put)
                        .collect::<Vec<_>>(),
                );
            }
        });
        Writer { _stop: stop }
    }
}
