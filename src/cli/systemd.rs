//! Tells systemd how the node is: ready, reloading, stopping, alive. See sd_notify(3).
//!
//! Another service manager sets no `NOTIFY_SOCKET`, and then nothing is sent.

use std::convert::Infallible;

use sd_notify::NotifyState;
use tokio::time::sleep;

use crate::node::Node;

/// Tells that the node is ready once it has joined, and that it is alive as often as systemd asks for it. systemd restarts a
/// process that it does not hear in time.
pub(super) async fn follow(node: &Node) -> Infallible {
    node.joined().await;
    tell(&[NotifyState::Ready]);
    let Some(silence_max) = sd_notify::watchdog_enabled() else { return std::future::pending().await };
    loop {
        node.respond().await;
        tell(&[NotifyState::Watchdog]);
        sleep(silence_max / 3).await;
    }
}

pub(super) fn reloading() {
    // systemd takes the message only with the time. The clock can always be read.
    if let Ok(now) = NotifyState::monotonic_usec_now() {
        tell(&[NotifyState::Reloading, now]);
    }
}

pub(super) fn reloaded() {
    tell(&[NotifyState::Ready]);
}

pub(super) fn stopping() {
    tell(&[NotifyState::Stopping]);
}

fn tell(state: &[NotifyState<'_>]) {
    // systemd notices by itself what it is not told.
    let _ = sd_notify::notify(state);
}
