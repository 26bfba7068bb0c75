//! A timed simulation of the replication machines, with all 16384 slots and the real ring.
//!
//! The model checker shows that the protocol is safe. This shows how long clients wait, and that
//! elections end. Packets take 1 ms, and computing takes no time. Start reading at [`scenarios`].
//!
//! `SEED` sets the first seed, and `RUNS` how many run at up to 10 nodes. With `--nocapture`, each
//! test prints the worst [`Report`](monitor::Report) of its seeds as a table row.

mod audit;
mod clients;
mod cluster;
mod coordinator;
mod gossip;
mod harness;
mod monitor;
mod network;
mod node;
mod run;
mod scenarios;
mod store;

use shoal_replication::Instance;

/// The longest wait after one crash or pause.
const FAILOVER_MS_MAX: Ms = 1000;
/// The same if the survivors have no majority or no replica, so that they wait for gossip.
const GOSSIP_FAILOVER_MS_MAX: Ms = 2500;
/// The longest wait in a join, a leave or a rolling restart.
const HANDOVER_MS_MAX: Ms = 100;
/// All elections end within this time of the last fault or transfer.
const SETTLING_MS_MAX: Ms = 5000;
/// How long the transfers of one join or leave take.
const TRANSFERS_MS: Ms = 10_000;

/// A duration, or a time since the start of the simulation.
type Ms = u64;

/// The place of a node ID in sorted order. A node that restarts is a new instance on the same host.
type Host = usize;

/// The low 16 bits are the host, so that routing a packet needs no lookup.
fn instance_on(host: Host, boot_id: u64) -> Instance {
    Instance(boot_id << u16::BITS | host as u64)
}

fn host_of(node: Instance) -> Host {
    usize::from(node.0 as u16)
}
