//! A harness for tests and benchmarks that run nodes as real processes, with real sockets and
//! signals.
//!
//! [`cluster`] starts, kills, pauses and monitors nodes, and [`net`] puts each node in a separate
//! network namespace. [`http`] is a strict HTTP client, and [`load`] generates continuous traffic.
//! Helpers panic with a descriptive message instead of returning errors that a test would only
//! unwrap. Tests declare the tools and privileges they require with [`needs`].

#![allow(missing_docs, reason = "most test helpers are self-explanatory")]

pub mod baseline;
pub mod cluster;
pub mod files;
pub mod full;
pub mod http;
pub mod load;
pub mod measurements;
pub mod namespace;
pub mod needs;
pub mod net;
pub mod node;
pub mod ports;
pub mod process;
pub mod proxy;
pub mod resp;
pub mod round_trips;
pub mod workload;
