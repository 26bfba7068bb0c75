//! What the tests and benchmarks run nodes with: real processes, real sockets, real signals.
//!
//! [`cluster`] starts, kills, freezes and watches nodes, and [`net`] gives each a network of its own; [`http`] talks to them without
//! forgiving anything, and [`load`] does so all the time. Nothing here returns an error that a test would only unwrap: what cannot go
//! on panics, and says why. A test states the tools and privileges that it requires with [`needs`].

#![allow(missing_docs, reason = "most names say what a test has to know")]

pub mod cluster;
pub mod figures;
pub mod files;
pub mod http;
pub mod load;
pub mod namespace;
pub mod needs;
pub mod net;
pub mod node;
pub mod process;
