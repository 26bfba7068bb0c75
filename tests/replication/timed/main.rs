//! A timed simulation of the replication machines, with all 16384 slots and the real ring.
//!
//! The model checker shows that the protocol is safe. This shows how long clients wait, and that
//! the views end. Packets take 1 ms, and computing takes no time. Start reading at [`scenarios`].
//!
//! `SEED` sets the first seed, and `RUNS` how many run at up to 10 nodes. With `--nocapture`, each
//! test prints the worst [`Report`](monitor::Report) of its seeds as a table row.

mod audit;
mod clients;
mod cluster;
mod control;
mod coordinator;
mod gossip;
mod harness;
mod hosts;
mod monitor;
mod network;
mod node;
mod run;
mod scenarios;
mod store;

use self::hosts::{Host, Ms, host_of, instance_on};

/// The longest wait after a kill.
const KILL_MS_MAX: Ms = 150;
/// The longest wait after a machine has vanished, or a node has paused.
const FAILOVER_MS_MAX: Ms = 1000;
/// The longest wait for the first view.
const GOSSIP_FAILOVER_MS_MAX: Ms = 2500;
/// The longest wait in a join, a leave or a rolling restart.
const HANDOVER_MS_MAX: Ms = 100;
/// All views end within this time of the last fault or transfer.
const SETTLING_MS_MAX: Ms = 5000;
/// How long the transfers of one join or leave take.
const TRANSFERS_MS: Ms = 10_000;
