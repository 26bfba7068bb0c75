//! The clusters, operations and faults that are checked.
//!
//! `may_lose` is set only where there are as many faults as replicas, several partitions, or a
//! history or a wait that is too short on purpose. No scenario allows a stale value outside a
//! partition, and no strict one outside a fork.

use shoal_replication::timing::REPAIR_DELAY_MS;
use shoal_replication::{Condition, Config, History, Instance};
use shoal_types::Slot;

use self::Fault::{
    Absence, Amnesia, Crash, Disk, Fork, Link, Memory, Outage, Overload, Partition, Pause,
    Resignation, Rumor, Split, Straggler, Stranding, Suspicion,
};
use crate::action::Action;
use crate::data::Op::{self, Audit, Clear, Del, Flush, Incr, Lock, Scan, Set, Transfer};
use crate::data::{EFFECTS_BYTES, KEYS_PER_SLOT};
use crate::packet::boot_of;
use crate::set;

pub(crate) const NODES_MAX: usize = 5;

#[derive(Clone)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) nodes: u8,
    /// How many of them run at first.
    pub(crate) running: u8,
    /// The last node starts as a separate cluster, behind a partition.
    pub(crate) has_second_cluster: bool,
    pub(crate) copies: u8,
    pub(crate) quorum: usize,
    pub(crate) slots: usize,
    pub(crate) shards: usize,
    pub(crate) history_epochs: usize,
    pub(crate) backlog_bytes_max: usize,
    pub(crate) repair_delay_ms: u64,
    pub(crate) ops: &'static [Op],
    pub(crate) faults: &'static [Fault],
    /// The nodes that a crash can hit.
    pub(crate) mortal: set::Set,
    pub(crate) budget: Budget,
    /// What happens before every schedule.
    pub(crate) prelude: Vec<Action>,
    /// Whether any key may turn into a miss. In a strict cluster, only a whole slot may.
    pub(crate) may_lose: bool,
    /// Whether the cluster must come to rest before the faults end.
    pub(crate) endures: bool,
    pub(crate) is_exhaustive: bool,
    /// In an exhaustive search, the kinds of packets that can be late.
    pub(crate) delayed: &'static [&'static str],
    pub(crate) without: Option<Condition>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Crash,
    Pause,
    Link,
    Partition,
    /// Only the partition with which the scenario begins.
    Split,
    Resignation,
    /// While a node is taken for dead, all nodes that it knows leave. To that node, it is a
    /// partition.
    Stranding,
    /// Any number of cuts that gossip does not notice, and any delay can count as lag.
    Suspicion,
    /// Any number of false deaths in gossip.
    Rumor,
    /// Nodes run out of memory any number of times.
    Memory,
    /// Each node changes its multiplier any number of times.
    Overload,
    /// A node starts while it hears fewer nodes than the quorum, and none has the last row.
    Fork,
    /// Any number of long times without a quorum.
    Outage,
    /// A cluster starts again without some nodes of the roster.
    Absence,
    /// Some nodes run on while the others stop together.
    Straggler,
    /// A file is lost, truncated or copied to another node.
    Disk,
    /// A node without a file runs while others are down, and no stale value is allowed for that.
    Amnesia,
}

/// How often a schedule may do each thing. The elections that the nodes call for a reason are not
/// limited.
#[derive(Clone, Copy, Default, Hash)]
pub(crate) struct Budget {
    pub(crate) faults: u8,
    pub(crate) waits: u8,
    pub(crate) attempts: u8,
    pub(crate) delays: u8,
    pub(crate) elections: u8,
    pub(crate) rings: u8,
    pub(crate) starts: u8,
    pub(crate) leaves: u8,
    pub(crate) evictions: u8,
    pub(crate) shutdowns: u8,
}

impl Budget {
    /// Returns the counter that pays for an action.
    pub(crate) fn account(&mut self, scenario: &Scenario, action: Action) -> Option<&mut u8> {
        let is_cut_free = scenario.faults.contains(&Suspicion) && !scenario.is_exhaustive;
        match action {
            Action::Break(..) | Action::Block(..) | Action::CutOff(_) | Action::Firewall(_)
                if !is_cut_free =>
            {
                Some(&mut self.faults)
            }
            Action::Crash(_)
            | Action::Pause(_)
            | Action::Resign(_)
            | Action::Blackout
            | Action::LoseFile(_)
            | Action::Truncate(_)
            | Action::CopyFile(..) => Some(&mut self.faults),
            Action::Shutdown(_) => Some(&mut self.shutdowns),
            Action::Wait(_) | Action::Run(_) | Action::Stabilize | Action::Outage => {
                Some(&mut self.waits)
            }
            Action::Submit { .. } | Action::Call { .. } => Some(&mut self.attempts),
            Action::Delay { .. } | Action::Admit { .. } => Some(&mut self.delays),
            Action::Elect(_) => Some(&mut self.elections),
            Action::Prefer(_) => Some(&mut self.rings),
            Action::Start(_) => Some(&mut self.starts),
            Action::Leave(_) => Some(&mut self.leaves),
            Action::Evict { .. } | Action::Expire { .. } => Some(&mut self.evictions),
            _ => None,
        }
    }
}

const MIXED: &[Op] = &[Set(0), Incr(1), Del(0), Incr(1), Set(0), Del(0)];
const GUARDED: &[Op] = &[Lock(0), Incr(1), Lock(0), Incr(1), Lock(0), Incr(1)];
const ONE_KEY: &[Op] = &[Set(0), Del(0), Set(0), Set(0), Del(0), Set(0)];
const DELETES: &[Op] = &[Del(0), Set(1), Set(0), Del(1), Del(0), Set(1)];
const SCANS: &[Op] = &[Scan(0), Incr(1), Set(0), Scan(1), Scan(0), Del(1)];
const FLUSHES: &[Op] = &[Set(0), Flush(0), Incr(1), Set(0), Flush(0), Incr(1)];
const CLEARS: &[Op] = &[Clear(0), Set(0), Clear(0), Set(0)];
const TWO_SLOTS: &[Op] = &[Incr(0), Set(2), Incr(0), Del(2), Incr(3), Incr(3)];
const TRANSFERS: &[Op] = &[
    Transfer(0, 2),
    Transfer(2, 0),
    Audit(0, 2),
    Incr(2),
    Transfer(0, 2),
    Audit(2, 0),
];
const AUDITS: &[Op] = &[
    Audit(0, 2),
    Transfer(2, 0),
    Del(0),
    Transfer(0, 2),
    Set(2),
    Transfer(2, 0),
];
const FLUSHED: &[Op] = &[
    Transfer(0, 2),
    Flush(2),
    Transfer(2, 0),
    Flush(0),
    Audit(0, 2),
    Incr(0),
];
const ANY: &[Fault] = &[Crash, Pause, Link];
const CUTS: &[Fault] = &[Partition, Pause, Link, Rumor];
const EVERY: &[Fault] = &[Partition, Suspicion, Rumor, Pause, Crash, Fork];
const STOPS: &[Fault] = &[Crash, Pause];

/// The scenarios for random schedules.
#[rustfmt::skip]
pub(crate) fn random() -> Vec<Scenario> {
    let new = Scenario::new;
    vec![
        //  name                       nodes, copies, operations, faults and their number
        new("one-fault-2",             2, 2, MIXED,     STOPS, 1),
        new("one-fault-3",             3, 2, MIXED,     ANY, 1),
        new("one-fault-4",             4, 2, GUARDED,   ANY, 1),
        new("one-fault-5",             5, 2, MIXED,     ANY, 1),
        new("join-leave",              4, 2, MIXED,     STOPS, 1).changing(3),
        new("join-leave-3",            3, 2, MIXED,     STOPS, 1).changing(2),
        new("join-leave-link",         5, 2, MIXED,     &[Link], 1).changing(4),
        new("leave-link",              3, 2, MIXED,     &[Link], 1).changing(3),
        new("join-suspicion",          3, 2, MIXED,     &[Suspicion], 0).changing(2),
        new("resignation",             4, 2, MIXED,     &[Resignation, Memory], 3).changing(4),
        new("one-copy",                3, 1, MIXED,     &[], 0).changing(2),
        new("one-copy-fault",          3, 1, MIXED,     ANY, 1).lossy(),
        new("three-copies",            4, 3, MIXED,     ANY, 2),
        new("three-copies-5",          5, 3, GUARDED,   ANY, 2),
        new("suspicion-2",             2, 2, MIXED,     &[Suspicion], 0),
        new("suspicion-3",             3, 2, GUARDED,   &[Suspicion], 0),
        new("suspicion-4",             4, 3, MIXED,     &[Suspicion], 0),
        new("suspicion-5",             5, 3, MIXED,     &[Suspicion], 0),
        new("suspicion-fault",         3, 2, MIXED,     &[Suspicion, Crash, Pause], 1).lossy(),
        new("rumors",                  3, 2, GUARDED,   &[Rumor, Crash, Pause], 1),
        new("rumors-2",                2, 2, MIXED,     &[Rumor, Pause], 1),
        new("lasting-link-3",          3, 2, MIXED,     &[Link], 1).enduring(),
        new("lasting-link-4",          4, 2, MIXED,     &[Link], 1).enduring().leaving(),
        new("lasting-join",            4, 2, MIXED,     &[Link], 1).enduring().joining(),
        new("lasting-three-copies",    4, 3, MIXED,     &[Link], 1).enduring(),
        new("two-faults-3",            3, 2, MIXED,     STOPS, 2).lossy(),
        new("two-faults-4",            4, 2, MIXED,     ANY, 2).lossy(),
        new("short-history",           3, 2, MIXED,     ANY, 1).history(2),
        new("short-history-faults",    3, 2, MIXED,     STOPS, 2).history(2),
        new("two-slots",               3, 2, TWO_SLOTS, ANY, 1).two_slots(1),
        new("two-shards",              4, 2, TWO_SLOTS, STOPS, 1).two_slots(2).changing(3),
        new("table-in-pieces",         3, 2, TWO_SLOTS, &[Suspicion, Crash], 1).two_slots(2).lossy(),
        new("backlog-of-two",          4, 3, MIXED,     ANY, 2).backlog(4 * EFFECTS_BYTES),
        new("no-backlog",              3, 2, TWO_SLOTS, ANY, 1).two_slots(1).backlog(1),
        new("eviction",                4, 2, MIXED,     ANY, 1).evicting(),
        new("scan",                    3, 2, SCANS,     ANY, 1).evicting(),
        new("flush",                   3, 2, FLUSHES,   ANY, 1).evicting(),
        new("full-replicas",           3, 2, MIXED,     &[Memory, Crash, Pause], 1).evicting(),
        new("partition-2",             2, 2, ONE_KEY,   &[Partition], 1),
        new("partition-3",             3, 2, ONE_KEY,   &[Partition], 1),
        new("partition-4",             4, 2, ONE_KEY,   &[Partition], 1),
        new("partition-5",             5, 2, ONE_KEY,   &[Partition], 1),
        new("partition-old-member",    5, 2, ONE_KEY,   &[Partition, Pause], 1).after_removal(),
        new("partition-and-pause",     5, 2, ONE_KEY,   &[Split, Pause], 1).without_members(),
        new("partition-one-copy",      3, 1, ONE_KEY,   &[Partition], 1),
        new("partitions-2",            2, 2, DELETES,   &[Partition], 3).lossy(),
        new("partitions-3",            3, 3, DELETES,   &[Partition], 4).lossy(),
        new("partitions-one-copy",     3, 1, DELETES,   &[Partition], 4).lossy(),
        new("partitions-4",            4, 2, MIXED,     &[Partition], 3).lossy(),
        new("partitions-5",            5, 2, DELETES,   &[Partition], 3).lossy(),
        new("partition-flush",         3, 2, FLUSHES,   &[Partition], 2).lossy(),
        new("partition-two-slots",     3, 2, TWO_SLOTS, &[Partition], 1).two_slots(1),
        new("merge-evicts",            3, 2, MIXED,     &[Partition], 2).evicting().lossy(),
        new("merge-short-history",     4, 2, MIXED,     &[Partition], 3).history(3),
        new("outlasts-history",        2, 2, ONE_KEY,   &[Partition], 1).history(2),
        new("two-clusters",            3, 2, ONE_KEY,   &[Partition], 0).two_clusters(),
        new("two-clusters-history",    3, 2, ONE_KEY,   &[Partition], 0).two_clusters().history(2),
        new("two-clusters-flush",      3, 2, CLEARS,    &[Partition], 0).two_clusters(),
        new("partition-scoped-flush",  3, 1, CLEARS,    &[Partition], 1),
        new("minority-fails",          3, 2, &[],       &[Partition, Crash], 1).evicting().split().mortal(0),
        new("firewalled-node-fails",   3, 2, &[],       &[Partition, Crash], 1).firewalled().mortal(0),
        new("quorum",                  3, 2, GUARDED,   &[Partition], 1).quorum(2),
        new("quorum-cuts",             3, 2, MIXED,     CUTS, 4).quorum(2),
        new("quorum-cuts-5",           5, 2, GUARDED,   CUTS, 3).quorum(3),
        new("quorum-one-copy",         3, 1, MIXED,     CUTS, 3).quorum(2),
        new("quorum-three-copies",     4, 3, MIXED,     CUTS, 3).quorum(3),
        new("quorum-crash",            3, 2, MIXED,     ANY, 1).quorum(2),
        new("quorum-of-all",           3, 2, GUARDED,   &[Pause, Link], 1).quorum(3),
        new("quorum-of-two",           2, 2, MIXED,     CUTS, 3).quorum(2),
        new("quorum-too-small",        5, 2, GUARDED,   &[Partition], 2).quorum(2),
        new("quorum-join-leave",       4, 2, MIXED,     &[Pause], 1).changing(3).quorum(2),
        new("quorum-short-history",    3, 2, MIXED,     CUTS, 2).quorum(2).floor(4),
        new("quorum-eviction",         3, 2, MIXED,     CUTS, 2).quorum(2).evicting(),
        new("quorum-short-wait",       3, 1, GUARDED,   CUTS, 4).quorum(2).short_wait(),
        new("quorum-short-wait-5",     5, 2, MIXED,     CUTS, 4).quorum(3).short_wait(),
        new("quorum-restarts",         3, 1, MIXED,     EVERY, 3).quorum(2).short_wait(),
        new("quorum-every-fault",      3, 2, MIXED,     EVERY, 3).quorum(2).short_wait(),
        new("quorum-every-fault-5",    5, 2, GUARDED,   EVERY, 3).quorum(3).short_wait(),
        new("quorum-new-cluster",      3, 2, DELETES,   &[Partition, Crash, Fork], 3).quorum(2).short_wait().floor(2),
        new("quorum-overload",         3, 1, MIXED,     &[Overload, Partition, Pause], 2).quorum(2).short_wait(),
        new("lasting-partition",       3, 2, GUARDED,   &[Partition], 1).enduring().quorum(2),
        new("lasting-quorum",          3, 2, GUARDED,   &[Link], 1).enduring().quorum(2),
        new("lasting-quorum-of-all",   3, 2, GUARDED,   &[Link], 1).enduring().quorum(3),
        new("overload",             3, 2, MIXED,     &[Overload, Crash, Pause, Link], 1),
        new("overload-join-leave",  4, 2, GUARDED,   &[Overload, Crash, Pause], 1).changing(3),
        new("overload-suspicion",   4, 3, MIXED,     &[Overload, Suspicion], 0),
        new("overload-one-copy",    3, 1, MIXED,     &[Overload, Pause, Rumor], 1).lossy(),
        new("overload-two-faults",  4, 2, MIXED,     &[Overload, Crash, Pause], 2).lossy(),
        new("overload-partition",   3, 2, ONE_KEY,   &[Overload, Partition], 1),
        new("transactions",            3, 2, TRANSFERS, ANY, 1).across_slots(2),
        new("transactions-move",       4, 2, AUDITS,    STOPS, 1).across_slots(1).changing(3),
        new("transactions-suspicion",  3, 2, AUDITS,    &[Suspicion], 0).across_slots(2),
        new("transactions-3-copies",   4, 3, TRANSFERS, ANY, 2).across_slots(2),
        new("transactions-flush",      3, 2, FLUSHED,   ANY, 1).across_slots(1).evicting(),
        new("transactions-no-backlog", 3, 2, TRANSFERS, &[Memory, Crash], 1).across_slots(1).backlog(1),
        new("transactions-one-copy",   3, 1, TRANSFERS, ANY, 1).across_slots(2).lossy(),
        new("transactions-two-faults", 3, 2, AUDITS,    STOPS, 2).across_slots(2).lossy(),
        new("transactions-partition",  3, 2, AUDITS,    &[Partition], 1).across_slots(2),
        new("transactions-quorum",     3, 2, TRANSFERS, CUTS, 3).across_slots(2).quorum(2),
        new("transactions-outage",     3, 2, AUDITS,    &[Outage], 0).across_slots(2).quorum(2),
        new("transactions-short-wait", 3, 1, TRANSFERS, CUTS, 2).across_slots(2).quorum(2).short_wait(),
        new("transactions-lasting",    3, 2, TRANSFERS, &[Partition], 1).across_slots(2).enduring().quorum(2),
        new("restart",                 3, 2, MIXED,     &[], 0).restarting().evicting(),
        new("restart-three-copies",    4, 3, GUARDED,   &[], 0).restarting(),
        new("restart-absence",         3, 2, DELETES,   &[Absence, Crash], 1).restarting().lossy(),
        new("restart-absence-2",       2, 2, DELETES,   &[Absence, Disk], 1).restarting().lossy(),
        new("restart-outsider",        3, 2, DELETES,   &[Crash], 1).joining().restarting().lossy(),
        new("restart-partition",       3, 2, DELETES,   &[Absence, Partition], 2).restarting().lossy(),
        new("restart-transactions",    3, 2, TRANSFERS, &[], 0).across_slots(2).restarting(),
        new("restart-lost-home",       3, 1, AUDITS,    &[Disk], 2).across_slots(2).restarting().lossy(),
        new("restart-quorum",          3, 2, GUARDED,   &[], 0).restarting().quorum(2),
        new("restart-quorum-disks",    3, 2, MIXED,     &[Absence, Disk, Crash], 2).restarting().quorum(2).short_wait(),
        new("restart-quorum-cuts",     3, 2, MIXED,     &[Absence, Straggler, Partition], 2).restarting().quorum(2).short_wait(),
        new("restart-quorum-5",        5, 2, GUARDED,   &[Absence, Straggler, Partition], 2).restarting().quorum(3).short_wait(),
        new("restart-quorum-home",     3, 1, TRANSFERS, &[Absence, Disk], 2).across_slots(2).restarting().quorum(2).short_wait(),
    ]
}

/// Scenarios beyond the guarantees. Each has a counterexample with all conditions on.
#[rustfmt::skip]
pub(crate) fn limits() -> Vec<Scenario> {
    let new = Scenario::new;
    vec![
        new("two-faults-lose",         3, 2, MIXED,     STOPS, 2),
        new("suspicion-and-crash",     3, 2, MIXED,     &[Suspicion, Crash], 1),
        new("two-nodes-two-faults",    2, 2, MIXED,     STOPS, 2).lossy(),
        new("replaced-during-pause",   3, 2, MIXED,     &[Pause, Stranding], 1).changing(2),
        new("scan-in-partition",       3, 2, SCANS,     &[Partition], 1).lossy(),
        Scenario { may_lose: false, ..new("outlasts-the-wait", 3, 1, GUARDED, &[Partition], 1).quorum(2).short_wait() },
        new("start-without-quorum",    3, 2, MIXED,     &[Partition, Crash], 3).quorum(2).lossy(),
        new("outside-the-roster",      2, 2, DELETES,   &[Absence, Disk, Amnesia], 1).restarting().lossy(),
        new("partition-and-crash",     3, 2, MIXED,     &[Partition, Crash], 2).lossy(),
    ]
}

/// The scenarios whose every state is visited.
#[rustfmt::skip]
pub(crate) fn exhaustive() -> Vec<Scenario> {
    const WRITES: &[Op] = &[Set(0), Del(0)];
    const LOCKS: &[Op] = &[Lock(0), Lock(0)];
    let new = Scenario::new;
    let budget = |waits, attempts, elections| Budget { waits, attempts, elections, ..Budget::default() };
    vec![
        new("all-link",            3, 2, LOCKS,      &[Link], 1).searched(budget(1, 2, 0)),
        new("all-three-copies",    3, 3, &[Incr(0)], &[Crash], 2).searched(budget(1, 2, 0)),
        new("all-threads",         2, 2, &[Incr(0)], &[], 0).searched(budget(0, 2, 2)).slow(),
        new("all-eviction",        3, 2, &[Del(0)],  &[Crash], 1).searched(Budget { evictions: 1, ..budget(1, 2, 0) }),
        new("all-suspicion",       3, 2, LOCKS,      &[Suspicion], 1).searched(budget(1, 2, 0)),
        new("all-two-nodes",       2, 2, WRITES,     STOPS, 1).searched(Budget { starts: 1, ..budget(1, 2, 0) }),
        new("all-crash",           3, 2, &[Incr(0)], &[Crash], 1).searched(budget(1, 2, 1)),
        new("all-pause",           3, 2, &[Del(0)],  &[Pause], 1).searched(budget(1, 1, 0)),
        new("all-duel",            3, 2, LOCKS,      &[], 0).searched(budget(0, 2, 2)),
        new("all-handover",        3, 2, WRITES,     &[], 0).searched(budget(0, 2, 1)).moving(),
        new("all-handover-crash",  3, 2, &[Del(0)],  &[Crash], 1).searched(budget(1, 1, 1)).moved(),
        new("all-one-copy",        2, 1, WRITES,     &[], 0).searched(Budget { delays: 1, ..budget(0, 2, 1) }).moving(),
        new("all-two-faults",      3, 2, &[Del(0)],  STOPS, 2).searched(budget(1, 1, 0)).lossy(),
        new("all-merge",           2, 2, WRITES,     &[Partition], 0).searched(budget(0, 2, 2)).split(),
        new("all-quorum",          3, 2, LOCKS,      &[Partition], 0).searched(budget(0, 1, 1)).quorum(2).split(),
    ]
}

impl Scenario {
    pub(crate) fn named(name: &str) -> Scenario {
        let mut all = random().into_iter().chain(limits()).chain(exhaustive());
        all.find(|scenario| scenario.name == name)
            .unwrap_or_else(|| panic!("no scenario is named `{name}`"))
    }

    pub(crate) fn config(&self, me: Instance) -> Config {
        let config = Config::new(me, self.copies.try_into().expect("at least one copy"));
        Config {
            quorum: self.quorum,
            // A restart takes longer than all elections of a schedule.
            started_unix_s: 100 * u32::from(boot_of(me)),
            repair_delay_ms: self.repair_delay_ms,
            slots: self.slots,
            history_epochs: self.history_epochs,
            backlog_bytes_max: self.backlog_bytes_max,
            batch_slots: self.slots / self.shards,
            // Removing a member for lag is a fault, and packets are late without limit in every
            // scenario.
            lag_ms: if self.faults.contains(&Suspicion)
                || (self.endures && self.faults.contains(&Link))
            {
                config.lag_ms
            } else {
                u64::MAX
            },
            without: self.without,
            ..config
        }
    }

    pub(crate) fn is_strict(&self) -> bool {
        self.quorum > 1
    }

    pub(crate) fn has_restarts(&self) -> bool {
        self.budget.shutdowns > 0
    }

    pub(crate) fn all(&self) -> set::Set {
        (0..self.nodes).collect()
    }

    pub(crate) fn all_slots(&self) -> impl Iterator<Item = Slot> + use<> {
        Slot::all().take(self.slots)
    }

    pub(crate) fn keys(&self) -> u8 {
        self.slots as u8 * KEYS_PER_SLOT
    }

    /// Returns the numbers of the transactions that write.
    pub(crate) fn transfers(&self) -> impl Iterator<Item = u8> {
        (0..)
            .zip(self.ops)
            .filter(|(_, op)| matches!(op, Transfer(..)))
            .map(|(number, _)| number)
    }

    pub(crate) fn has_transactions(&self) -> bool {
        self.transfers().next().is_some()
    }

    /// Returns whether `op` is a lock or an increment on a key that nothing else changes.
    pub(crate) fn only_counts_up(&self, op: Op) -> bool {
        let is_alone = self
            .ops
            .iter()
            .all(|other| *other == op || !other.keys().has(op.key()));
        matches!(op, Lock(_) | Incr(_)) && is_alone && self.budget.evictions == 0
    }

    fn new(
        name: &'static str,
        nodes: u8,
        copies: u8,
        ops: &'static [Op],
        kinds: &'static [Fault],
        faults: u8,
    ) -> Scenario {
        Scenario {
            name,
            nodes,
            running: nodes,
            has_second_cluster: false,
            copies,
            quorum: 0,
            slots: 1,
            shards: 1,
            history_epochs: History::EPOCHS_MAX,
            backlog_bytes_max: usize::MAX,
            repair_delay_ms: REPAIR_DELAY_MS,
            ops,
            faults: kinds,
            mortal: (0..nodes).collect(),
            budget: Budget {
                faults,
                waits: 20,
                attempts: 40,
                delays: 2,
                elections: 8,
                rings: 4,
                starts: 2,
                leaves: 0,
                evictions: 0,
                shutdowns: 0,
            },
            prelude: Vec::new(),
            may_lose: false,
            endures: false,
            is_exhaustive: false,
            delayed: &[],
            without: None,
        }
    }

    fn changing(self, running: u8) -> Scenario {
        Scenario {
            running,
            budget: Budget {
                leaves: 2,
                starts: 3,
                ..self.budget
            },
            ..self
        }
    }

    fn joining(self) -> Scenario {
        Scenario {
            running: self.nodes - 1,
            ..self
        }
    }

    fn leaving(self) -> Scenario {
        Scenario {
            budget: Budget {
                leaves: 1,
                ..self.budget
            },
            ..self
        }
    }

    /// The nodes save a file when they stop, one after the other or together.
    fn restarting(self) -> Scenario {
        Scenario {
            budget: Budget {
                shutdowns: 3,
                leaves: 2,
                starts: 0,
                waits: 30,
                ..self.budget
            },
            ..self
        }
    }

    fn enduring(self) -> Scenario {
        Scenario {
            endures: true,
            ..self
        }
    }

    fn lossy(self) -> Scenario {
        Scenario {
            may_lose: true,
            ..self
        }
    }

    fn history(self, history_epochs: usize) -> Scenario {
        Scenario {
            history_epochs,
            ..self.lossy()
        }
    }

    fn two_slots(self, shards: usize) -> Scenario {
        Scenario {
            slots: 2,
            shards,
            ..self
        }
    }

    /// A transaction takes at least six requests.
    fn across_slots(self, shards: usize) -> Scenario {
        Scenario {
            budget: Budget {
                attempts: 120,
                delays: 8,
                ..self.budget
            },
            ..self.two_slots(shards)
        }
    }

    fn backlog(self, backlog_bytes_max: usize) -> Scenario {
        Scenario {
            backlog_bytes_max,
            ..self
        }
    }

    fn evicting(self) -> Scenario {
        Scenario {
            budget: Budget {
                evictions: 3,
                ..self.budget
            },
            ..self
        }
    }

    fn two_clusters(self) -> Scenario {
        Scenario {
            has_second_cluster: true,
            ..self
        }
    }

    fn quorum(self, quorum: usize) -> Scenario {
        // A schedule can be longer than the default.
        Scenario {
            quorum,
            repair_delay_ms: u64::MAX,
            ..self
        }
    }

    /// A strict cluster waits for a dead member only as long as safety requires.
    fn short_wait(self) -> Scenario {
        Scenario {
            repair_delay_ms: 0,
            ..self.lossy()
        }
    }

    /// A short history, which costs a strict cluster nothing.
    fn floor(self, history_epochs: usize) -> Scenario {
        Scenario {
            history_epochs,
            ..self
        }
    }

    fn mortal(self, node: u8) -> Scenario {
        Scenario {
            mortal: set::Set::of(node),
            ..self
        }
    }

    fn searched(self, budget: Budget) -> Scenario {
        let delayed = &[
            "Prepare", "Start", "Commit", "Activate", "Append", "Chunk", "Evict", "Request",
        ];
        Scenario {
            is_exhaustive: true,
            delayed,
            budget: Budget {
                faults: self.budget.faults,
                ..budget
            },
            ..self
        }
    }

    fn slow(self) -> Scenario {
        Scenario {
            prelude: (0..self.nodes).map(Action::Slow).collect(),
            ..self
        }
    }

    /// The first node is cut off, and both sides serve.
    fn split(self) -> Scenario {
        Scenario {
            prelude: vec![
                Action::CutOff(set::Set::of(0)),
                Action::Stabilize,
                Action::Stabilize,
            ],
            ..self
        }
    }

    /// Both members are cut off, and the other side has restarted the slot.
    fn without_members(self) -> Scenario {
        Scenario {
            prelude: vec![
                Action::CutOff((0..self.copies).collect()),
                Action::Stabilize,
                Action::Stabilize,
            ],
            ..self
        }
    }

    /// The first node is paused, and the others have replaced it.
    fn after_removal(self) -> Scenario {
        Scenario {
            prelude: vec![Action::Pause(0), Action::Stabilize, Action::Stabilize],
            ..self
        }
    }

    /// The first node can send, but not receive, and both sides serve.
    fn firewalled(self) -> Scenario {
        Scenario {
            prelude: vec![Action::Firewall(0), Action::Stabilize, Action::Stabilize],
            ..self
        }
    }

    /// The last node is a complete learner.
    fn moved(self) -> Scenario {
        let mut scenario = self.moving();
        scenario.prelude.push(Action::Settle(scenario.all()));
        scenario
    }

    /// The last node has just begun to learn the slot.
    fn moving(self) -> Scenario {
        Scenario {
            prelude: vec![Action::Prefer(self.nodes - 1), Action::Gossip(self.all())],
            ..self
        }
    }
}
