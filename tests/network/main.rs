//! Tests for partial failures on a real network. Each node runs in its own network namespace,
//! attached to a shared bridge. A fault can be limited to one node, one direction or one protocol.
//!
//! [`fault`] defines the faults, and [`table`] runs a workload under each of them. [`schedules`]
//! has regression tests for faults that violated a guarantee in the past. The tests require root;
//! run them with `make test SUITE=network`.

mod clocks;
mod cuts;
mod fault;
mod lifelines;
mod limits;
mod memory;
mod overload;
mod quorum;
mod schedules;
mod starved;
mod table;
