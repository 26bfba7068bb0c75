//! Fault schedules. A schedule lists faults with their start and end times, and is either generated
//! from a seed or written by hand.
//!
//! The `anomalies` module defines which anomalies a schedule allows.
//!
//! Invariant: the checker depends only on the schedule, never on the state of the cluster.

mod anomalies;
mod full_cache;
mod load;
mod nemesis;
mod owners;
mod random;
mod zones;

use std::collections::BTreeSet;
use std::fmt;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub(crate) use self::anomalies::{AllowedAnomalies, Anomaly, AnomalyCounts, Verdict, allow_all};
use crate::world::SMALL_NODE_BYTES;

/// Maximum time for the cluster to recover after a fault ends.
pub(crate) const RECOVERY_MS: u64 = 10_000;
/// Maximum time from the end of an outage until the node holds all of its replicas again.
const SYNC_MS: u64 = 5_000;
/// Maximum time for the two ends of a broken link to switch to a relay.
const RELAY_MS: u64 = 1_000;
/// How long a starting node may reject requests in an otherwise healthy cluster. It has to wait
/// until the other nodes have added it to the ring and have stopped serving reads under the old
/// ring.
pub(crate) const ADMISSION_MS: u64 = 1_500;
/// Like [`ADMISSION_MS`], but for a node that restarts at a new address. This takes longer, because
/// the cluster rejects the node ID until all members have declared the old process dead.
const MOVE_ADMISSION_MS: u64 = 4_000;
/// Maximum time for a node to leave gracefully.
pub(crate) const LEAVE_MS: u64 = 5_000;
/// Fraction of crashes after which the node restarts at a different address.
const MOVE_FRACTION: f64 = 0.25;

/// A fault that the simulation can inject. Nodes are identified by index.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fault {
    /// The process is killed. It restarts with no data when the fault ends.
    Crash { node: usize },
    /// The process is killed. It restarts with the same node ID at a different address when the
    /// fault ends.
    Move { node: usize },
    /// The machine loses power without closing its connections. It restarts when the fault ends.
    PowerLoss { node: usize },
    /// The process is paused. It resumes when the fault ends.
    Pause { node: usize },
    /// Drops one kind of traffic between the nodes in `left` and all other nodes.
    Partition {
        left: BTreeSet<usize>,
        drops: Traffic,
    },
    /// Partitions this node from all other nodes.
    Isolate { node: usize },
    /// Drops messages from one node to another. The reverse direction still works.
    OneWayPartition { from: usize, to: usize },
    /// Drops one kind of traffic from one node to another, and also in the reverse direction if
    /// `bidirectional` is set.
    Pair {
        from: usize,
        to: usize,
        drops: Traffic,
        bidirectional: bool,
    },
    /// Drops one kind of traffic between this node and all other nodes, in the given direction.
    Filter {
        node: usize,
        drops: Traffic,
        direction: Direction,
    },
    /// Inbound connections to this node are reset. Its outbound connections work.
    Refuse { node: usize },
    /// Inbound connections to this node are silently dropped. Outbound connections and UDP still
    /// work.
    Unreachable { node: usize },
    /// Every message to or from this node has a latency of `ms` milliseconds.
    Slow { node: usize, ms: u64 },
    /// Every node's datagrams are dropped, duplicated and corrupted with these probabilities.
    Datagrams {
        loss: f64,
        duplication: f64,
        corruption: f64,
    },
    /// The node's wall clock is off by `ms` milliseconds.
    Skew { node: usize, ms: i64 },
    /// A new node joins and stays in the cluster.
    Join { node: usize },
    /// A node leaves gracefully. It restarts with no data when the fault ends.
    Leave { node: usize },
}

/// The kind of traffic that a fault drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    All,
    Tcp,
    Udp,
}

/// The direction of traffic, relative to the affected node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    In,
    Out,
    Both,
}

/// A fault with its start and end times, in milliseconds since the workload started.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Event {
    pub(crate) fault: Fault,
    pub(crate) start_ms: u64,
    pub(crate) end_ms: u64,
}

/// How much of the nodes' memory the workload uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Memory {
    /// The nodes never evict.
    #[default]
    Ample,
    /// The workload fills the cache at the start, and writes little afterwards.
    Full,
    /// The workload fills the cache and keeps writing, so that new entries replace the old ones
    /// every few seconds.
    TurningOver,
}

/// What the clients do in addition to their random reads and writes, in a cache with ample memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Load {
    #[default]
    Light,
    /// They write so many entries that a transfer takes longer than `--request-timeout`.
    SlowTransfers,
    /// They delete 5000 absent keys per second around the faults, and take locks.
    Deletes,
    /// The same, with all deletes and locks in the slot of `key`.
    DeletesInSlotOf { key: usize },
}

/// The faults of one simulation run, and the configuration of the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Schedule {
    /// The initial number of nodes.
    pub(crate) nodes: usize,
    /// The number of zones, to which the nodes belong in turn. If it is 0, each node is a zone of
    /// its own.
    pub(crate) zones: usize,
    /// The replication factor (`--copies`).
    pub(crate) copies: u8,
    pub(crate) events: Vec<Event>,
    /// An optional hot key that receives most operations. If set, each pause is delayed until a
    /// write to this key is in transit to the node that will be paused.
    pub(crate) target_key: Option<usize>,
    pub(crate) memory: Memory,
    pub(crate) load: Load,
    /// The node that receives the requests for the hot keys of the full-cache workload. `None`
    /// spreads the reads over all nodes.
    pub(crate) hot_reader: Option<usize>,
    /// Whether the nodes run with a `--drain-timeout` of one second. A leaving node may then exit
    /// before its handoff to an unreachable member completes.
    pub(crate) has_short_drain: bool,
}

impl Fault {
    /// Whether this is a planned change: a join or a graceful leave.
    fn is_planned(&self) -> bool {
        matches!(self, Fault::Join { .. } | Fault::Leave { .. })
    }

    /// Returns the directed links on which the fault drops all traffic, in a cluster of `nodes`
    /// nodes.
    pub(crate) fn blocked_links(&self, nodes: usize) -> Vec<(usize, usize)> {
        match self {
            Fault::OneWayPartition { from, to } => vec![(*from, *to)],
            Fault::Isolate { .. }
            | Fault::Partition {
                drops: Traffic::All,
                ..
            }
            | Fault::Pair {
                drops: Traffic::All,
                ..
            } => self.affected_links(nodes),
            _ => Vec::new(),
        }
    }

    /// Returns the kind of traffic that the fault drops, and the directed links that it affects.
    pub(crate) fn filtered_links(&self, nodes: usize) -> Option<(Traffic, Vec<(usize, usize)>)> {
        match self {
            Fault::Partition { drops, .. }
            | Fault::Pair { drops, .. }
            | Fault::Filter { drops, .. } => Some((*drops, self.affected_links(nodes))),
            _ => None,
        }
    }

    fn affected_links(&self, nodes: usize) -> Vec<(usize, usize)> {
        let across = |left: &dyn Fn(usize) -> bool| {
            let pairs = (0..nodes).flat_map(|a| (0..nodes).map(move |b| (a, b)));
            pairs.filter(|(a, b)| left(*a) != left(*b)).collect()
        };

        match self {
            Fault::Partition { left, .. } => across(&|node| left.contains(&node)),
            Fault::Isolate { node } => across(&|other| other == *node),
            Fault::Pair {
                from,
                to,
                bidirectional: false,
                ..
            } => vec![(*from, *to)],
            Fault::Pair { from, to, .. } => vec![(*from, *to), (*to, *from)],
            Fault::Filter {
                node, direction, ..
            } => {
                let others = (0..nodes).filter(|other| other != node);
                let links = others.flat_map(|other| {
                    [
                        (other, *node, Direction::Out),
                        (*node, other, Direction::In),
                    ]
                });
                links
                    .filter(|(.., skip_for)| direction != skip_for)
                    .map(|(from, to, _)| (from, to))
                    .collect()
            }
            _ => Vec::new(),
        }
    }
}

impl Schedule {
    /// Generates a schedule from `seed`, with faults in the time range `0..end_ms`.
    ///
    /// `seed % 16` determines the kind of schedule. `make simulate` runs the seeds `FIRST`,
    /// `FIRST + STEP` and so on, so these two environment variables can select a kind:
    ///
    /// | `STEP` | `FIRST` | schedules |
    /// | --- | --- | --- |
    /// | 16 | 0, 4, 12 | random faults, concurrent leaves and rolling restarts |
    /// | 16 | 2, 6, 14 | faults aimed at the owners of a hot key |
    /// | 16 | 8, 10 | slow transfers, heavy deletes |
    /// | 4 | 3 | all full-cache schedules |
    /// | 16 | 1, 5, 9, 13 | a short drain timeout, a TCP or UDP partition, a flapping primary, the loss of a quorum |
    /// | 16 | 3, 7, 11, 15 | a full cache with pauses, a crash, a join or a leave, a rolling restart |
    /// | 32 | 14, 23 | instead of the above, the outage of a zone, without and with a full cache |
    /// | 32 | 19 | instead of the above, a full cache with a fault that follows another |
    pub(crate) fn generate(seed: u64, end_ms: u64) -> Schedule {
        let generator: fn(&mut StdRng, u64) -> Schedule = match seed % 16 {
            _ if seed % 32 == 14 => |random, _| zones::outage(random, Memory::Ample),
            _ if seed % 32 == 23 => |random, _| zones::outage(random, Memory::TurningOver),
            _ if seed % 32 == 19 => full_cache::second_fault,
            0 | 4 | 12 => random::generate,
            8 => load::slow_transfers,
            10 => load::heavy_deletes,
            1 => nemesis::leave_with_short_drain,
            5 => nemesis::protocol_partition,
            9 => nemesis::flapping_primary,
            13 => nemesis::loss_of_quorum,
            3 => full_cache::pauses,
            7 => full_cache::crash,
            11 => full_cache::join_or_leave,
            15 => full_cache::rolling_restart,
            _ => nemesis::fault_on_owners,
        };

        generator(&mut StdRng::seed_from_u64(seed), end_ms)
    }

    /// Returns the total number of nodes, including nodes that join later.
    pub(crate) fn total_nodes(&self) -> usize {
        self.nodes + self.joined()
    }

    /// Whether the schedule has only planned changes.
    pub(crate) fn is_planned(&self) -> bool {
        self.events.iter().all(|event| event.fault.is_planned())
    }

    pub(crate) fn is_full_cache(&self) -> bool {
        self.memory != Memory::Ample
    }

    /// Returns the capacity in bytes of a cluster of `members` small-memory nodes. Each entry
    /// counts once, regardless of its number of replicas.
    pub(crate) fn capacity_bytes(&self, members: usize) -> usize {
        SMALL_NODE_BYTES * members / members.min(self.copies.into())
    }

    /// Returns the cluster's capacity at the point in the run when the fewest nodes are up, or
    /// `None` if the nodes never evict.
    pub(crate) fn smallest_capacity_bytes(&self) -> Option<usize> {
        let down_at = |ms| {
            (0..self.nodes)
                .filter(|node| !self.was_up(*node, ms, ms))
                .count()
        };
        let down = self
            .events
            .iter()
            .map(|event| down_at(event.start_ms))
            .max()
            .unwrap_or(0);
        self.is_full_cache()
            .then(|| self.capacity_bytes((self.nodes - down).max(1)))
    }

    /// Returns `true` if no fault starts or ends in the interval, or in the `SYNC_MS` before it.
    pub(crate) fn is_steady(&self, start_ms: u64, end_ms: u64) -> bool {
        let mut changes = self
            .events
            .iter()
            .flat_map(|event| [event.start_ms, event.end_ms]);
        changes.all(|at_ms| end_ms < at_ms || at_ms + SYNC_MS < start_ms)
    }

    fn add(&mut self, fault: Fault, start_ms: u64, duration_ms: u64) {
        self.events.push(Event {
            fault,
            start_ms,
            end_ms: start_ms + duration_ms,
        });
    }

    /// Adds consecutive faults. `next_fault` returns a fault, its duration, and the delay before
    /// the next fault.
    fn repeat(
        &mut self,
        start_ms: u64,
        until_ms: u64,
        mut next_fault: impl FnMut() -> (Fault, u64, u64),
    ) {
        let mut at_ms = start_ms;
        while at_ms < until_ms {
            let (fault, duration_ms, pause_ms) = next_fault();
            self.add(fault, at_ms, duration_ms);
            at_ms += duration_ms + pause_ms;
        }
    }

    /// Adds a rolling restart that lasts until `end_ms`. The next node shuts down as soon as the
    /// previous one accepts requests again, without waiting for it to receive all of its replicas.
    fn add_rolling_restart(&mut self, random: &mut StdRng, start_ms: u64, end_ms: u64) {
        let (nodes, mut node) = (self.nodes, random.random_range(0..self.nodes));
        self.repeat(start_ms, end_ms - LEAVE_MS, || {
            node = (node + 1) % nodes;
            (
                Fault::Leave { node },
                LEAVE_MS,
                ADMISSION_MS + random.random_range(1..500),
            )
        });
    }

    fn joined(&self) -> usize {
        self.events
            .iter()
            .filter(|event| matches!(event.fault, Fault::Join { .. }))
            .count()
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Schedule {
            nodes,
            copies,
            target_key,
            memory,
            hot_reader,
            has_short_drain,
            ..
        } = self;

        let target_key = target_key
            .map(|key| format!(", target key k{key}"))
            .unwrap_or_default();
        let hot_reader = hot_reader
            .map(|node| format!(", hot set read at node{}", node + 1))
            .unwrap_or_default();
        let short_drain = if *has_short_drain {
            ", short drain"
        } else {
            ""
        };
        let zones = if self.zones == 0 { *nodes } else { self.zones };

        write!(
            out,
            "{nodes} nodes in {zones} zones, {copies} copies, memory {memory:?}"
        )?;
        writeln!(
            out,
            ", load {:?}{hot_reader}{short_drain}{target_key}",
            self.load
        )?;

        for Event {
            fault,
            start_ms,
            end_ms,
        } in &self.events
        {
            let [start, end] = [start_ms, end_ms].map(|ms| *ms as f64 / 1000.0);
            writeln!(out, "  {start:7.3} to {end:7.3} s  {fault:?}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
