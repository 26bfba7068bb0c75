//! End-to-end tests of whole clusters, with real processes, loopback sockets and signals.
//!
//! Tests wait for conditions, and sleep only where elapsed time is part of the scenario. Bounds on
//! real time belong to the suite that [`timing`] describes.
//!
//! `TEST_BINARY` selects the binary, and an optimized one has all 16384 slots. A debug build has
//! 512, unless a test calls [`run_with_all_slots`] or `TEST_SLOTS` is set.

mod access;
mod admission;
mod api;
mod availability;
mod ca_rotation;
mod capacity;
mod collections;
mod command_line;
mod commands;
mod conditional;
mod copy;
mod datagrams;
mod defaults;
mod doc_examples;
mod doctor;
mod environment;
mod events;
mod failures;
mod files;
mod firewall;
mod formation;
mod formats;
mod forms;
mod full_cache;
mod handoff;
mod http_conformance;
mod keys_and_values;
mod leaks;
mod limits;
mod link_abuse;
mod logs;
mod losses;
mod malformed_http;
mod memory;
mod mitm;
mod nginx;
mod overload;
mod partition;
mod pipelines;
mod poison;
mod products;
mod pubsub;
mod quorum;
mod readiness;
mod redis;
mod replication;
mod request_cost;
mod restart;
mod rmw;
mod saved_files;
mod scripts;
mod sdk;
mod secret;
mod settings;
mod shared;
mod shutdown;
mod statistics;
mod systemd;
mod timing;
mod tls;
mod traces;
mod transactions;
mod upgrade;
mod waiting;
mod zones;

use parking_lot::{Mutex, MutexGuard};
// Imported here so that test modules can use `crate::` paths.
use shoal_kit::{cluster, http, namespace, needs, node, ports, process, proxy};

/// Waits until no other test that keeps the CPUs busy runs. Several of them together would starve
/// each other's nodes until leases expire. `tests/run` finds the tests that bind this to `_heavy`,
/// and runs them after the others.
fn run_as_heavy() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock()
}

/// Like [`run_as_heavy`], and gives the test's nodes all 16384 slots, whose logs keep a CPU
/// busy.
fn run_with_all_slots() -> MutexGuard<'static, ()> {
    process::use_all_slots();
    run_as_heavy()
}
