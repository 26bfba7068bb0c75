//! How the simulation names times and nodes.

use shoal_replication::Instance;

/// A duration, or a time since the start of the simulation.
pub(crate) type Ms = u64;

/// The place of a node ID in sorted order. A node that restarts is a new instance on the same host.
pub(crate) type Host = usize;

/// The low 16 bits are the host, so that routing a packet needs no lookup.
pub(crate) fn instance_on(host: Host, boot_id: u64) -> Instance {
    Instance(boot_id << u16::BITS | host as u64)
}

pub(crate) fn host_of(node: Instance) -> Host {
    usize::from(node.0 as u16)
}
