//! Whole clusters as their users meet them: real processes, real sockets on loopback, real signals.
//!
//! Every wait has a deadline, and a sleep stands only where the scenario is a duration.

mod access;
mod admission;
mod authorities;
mod command_line;
mod conditional;
mod cost;
mod datagrams;
mod doctor;
mod edits;
mod environment;
mod events;
mod failures;
mod fields;
mod files;
mod firewall;
mod formation;
mod interface;
mod keys_and_values;
mod limits;
mod link_abuse;
mod logs;
mod memory;
mod moving;
mod pages;
mod poison;
mod proxy;
mod quorum;
mod readiness;
mod redis;
mod relay;
mod replication;
mod sdk;
mod secret;
mod settings;
mod split;
mod stopping;
mod strangers;
mod tls;
mod traces;

use parking_lot::{Mutex, MutexGuard};
// For the modules of the tests.
use shoal_kit::{cluster, http, namespace, needs, node, process};

/// Held by tests that measure time or start many processes, so that they do not disturb each other.
fn measured() -> MutexGuard<'static, ()> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    ONE_AT_A_TIME.lock()
}
