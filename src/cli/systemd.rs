//! Sends ready, reloading, stopping and watchdog notifications to systemd. See `sd_notify(3)`.
//!
//! Nothing is sent if `NOTIFY_SOCKET` is not set, for example when the node is not running under
//! systemd.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use sd_notify::NotifyState;
use tokio::time::sleep;

use crate::node::Node;

/// Whether the node has joined. A reload ends with `Ready`, so it is not reported before that.
static HAS_JOINED: AtomicBool = AtomicBool::new(false);

/// Waits for the node to join a cluster, then notifies systemd that the node is ready. If the
/// systemd watchdog is enabled, also sends periodic pings; systemd restarts the process if they
/// stop.
pub(super) async fn notify_loop(node: &Node) -> ! {
    node.lifecycle().joined().await;
    HAS_JOINED.store(true, Relaxed);
    notify(&[NotifyState::Ready]);
    let Some(watchdog_timeout) = sd_notify::watchdog_enabled() else {
        std::future::pending::<!>().await
    };
    loop {
        node.ping_components().await;
        notify(&[NotifyState::Watchdog]);
        sleep(watchdog_timeout / 3).await;
    }
}

pub(super) fn reloading() {
    // systemd requires a timestamp with `Reloading`. In practice, reading the clock never fails.
    if HAS_JOINED.load(Relaxed)
        && let Ok(now) = NotifyState::monotonic_usec_now()
    {
        notify(&[NotifyState::Reloading, now]);
    }
}

pub(super) fn reloaded() {
    if HAS_JOINED.load(Relaxed) {
        notify(&[NotifyState::Ready]);
    }
}

pub(super) fn stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(state: &[NotifyState<'_>]) {
    // Ignore errors: systemd detects a missing notification through its own timeouts.
    let _ = sd_notify::notify(state);
}
