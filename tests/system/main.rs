//! End-to-end tests of whole clusters, with real processes, loopback sockets and signals.
//!
//! Every wait has a deadline. Tests sleep only where elapsed time is part of the scenario.
//!
//! Nodes have 512 slots unless a test calls [`run_with_all_slots`]. `TEST_SLOTS=16384` runs every
//! test with all of them.

mod access;
mod admission;
mod api;
mod availability;
mod ca_rotation;
mod collections;
mod command_line;
mod commands;
mod conditional;
mod copy;
mod datagrams;
mod doc_examples;
mod doctor;
mod environment;
mod events;
mod failures;
mod files;
mod firewall;
mod formation;
mod full_cache;
mod handoff;
mod http_conformance;
mod keys_and_values;
mod limits;
mod link_abuse;
mod logs;
mod malformed_http;
mod memory;
mod mitm;
mod nginx;
mod overload;
mod partition;
mod poison;
mod proxy;
mod pubsub;
mod quorum;
mod readiness;
mod redis;
mod replication;
mod request_cost;
mod rmw;
mod scripts;
mod sdk;
mod secret;
mod settings;
mod shutdown;
mod statistics;
mod tls;
mod traces;
mod transactions;
mod upgrade;
mod zones;

use parking_lot::{Mutex, MutexGuard};
// Imported here so that test modules can use `crate::` paths.
use shoal_kit::{cluster, http, namespace, needs, node, ports, process};

/// Serializes tests that are timing-sensitive or start many processes, so that they do not
/// interfere with each other.
fn run_exclusively() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock()
}

/// Like [`run_exclusively`], and gives the test's nodes all 16384 slots, whose elections keep a CPU
/// busy.
fn run_with_all_slots() -> MutexGuard<'static, ()> {
    process::use_all_slots();
    run_exclusively()
}
