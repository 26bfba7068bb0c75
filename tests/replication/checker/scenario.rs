//! The clusters, operations and faults that are checked.
//!
//! `may_lose` is set only where there are as many faults as replicas, or a wait that is too short on
//! purpose. Even then, only a whole slot may be lost, and the loss must be reported.

use shoal_replication::views::{Member, Settings};
use shoal_replication::{Condition, Config, Instance};
use shoal_types::{EvictionPolicy, Slot};

use self::Fault::{
    Disk, Kill, Link, Memory, Mistake, Outage, Overload, Partition, Pause, Resignation, Rumor,
    Suspicion, Vanish,
};
use crate::action::Action;
use crate::data::Op::{self, Audit, Clear, Del, Flush, Incr, Lock, Scan, Set, Transfer};
use crate::data::{EFFECTS_BYTES, KEYS_PER_SLOT};
use crate::machines::id_of;
use crate::packet::{boot_of, node_of};
use crate::set;

pub(crate) const NODES_MAX: usize = 5;
const JOIN_TIMEOUT_MS: u64 = 400;

#[derive(Clone)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) nodes: u8,
    /// How many of them run at first.
    pub(crate) running: u8,
    /// Whether each node has all others as its seeds. Otherwise, none has any.
    pub(crate) has_seeds: bool,
    pub(crate) copies: u8,
    pub(crate) slots: usize,
    pub(crate) shards: usize,
    /// Whether all slots have the same owners, so that their group splits and merges as they move.
    pub(crate) is_one_group: bool,
    pub(crate) backlog_bytes_max: usize,
    pub(crate) repair_delay_ms: u64,
    pub(crate) give_up_ms: u64,
    pub(crate) files: Files,
    pub(crate) ops: &'static [Op],
    pub(crate) faults: &'static [Fault],
    pub(crate) budget: Budget,
    /// What happens before every schedule.
    pub(crate) prelude: Vec<Action>,
    /// Whether a slot may restart empty.
    pub(crate) may_lose: bool,
    /// Whether the cluster must come to rest, and serve, before the faults end.
    pub(crate) endures: bool,
    /// Whether a heartbeat arrives before any time passes, unless its link is broken.
    pub(crate) has_prompt_heartbeats: bool,
    pub(crate) is_exhaustive: bool,
    /// In an exhaustive search, the kinds of packets that can be late.
    pub(crate) delayed: &'static [&'static str],
    pub(crate) without: Option<Condition>,
}

/// Whether a node that stops saves a file, and what keeps its slots from restarting.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Files {
    None,
    /// Only the repair delay.
    Plain,
    /// Its keys may not be evicted.
    Awaited,
    /// The next process at once begins to load the file.
    Loading,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Kill,
    Vanish,
    Pause,
    /// A broken link, which gossip does not notice.
    Link,
    Partition,
    Resignation,
    /// Any number of cuts that gossip does not notice, and any delay can count as lag.
    Suspicion,
    /// Any number of false deaths in gossip.
    Rumor,
    /// Any number of attempts that take any nodes for dead.
    Mistake,
    /// Nodes run out of memory any number of times.
    Memory,
    /// Each node changes its multiplier any number of times.
    Overload,
    /// Any number of long times without a quorum.
    Outage,
    /// A file is lost or truncated.
    Disk,
}

/// How often a schedule may do each thing. The attempts that nodes begin for a reason are not
/// limited.
#[derive(Clone, Copy, Default, Hash)]
pub(crate) struct Budget {
    pub(crate) faults: u8,
    pub(crate) waits: u8,
    pub(crate) blinks: u8,
    pub(crate) attempts: u8,
    pub(crate) delays: u8,
    pub(crate) proposals: u8,
    pub(crate) rings: u8,
    pub(crate) starts: u8,
    pub(crate) leaves: u8,
    pub(crate) evictions: u8,
    pub(crate) saves: u8,
}

impl Budget {
    /// Returns the counter that pays for an action.
    pub(crate) fn account(&mut self, scenario: &Scenario, action: Action) -> Option<&mut u8> {
        match action {
            Action::Break(..) | Action::Block(..) | Action::CutOff(_) | Action::Firewall(_) => {
                (!scenario.faults.contains(&Suspicion)).then_some(&mut self.faults)
            }
            Action::Kill(_)
            | Action::Vanish(_)
            | Action::Pause(_)
            | Action::Resign(_)
            | Action::LoseFile(_)
            | Action::Truncate(_) => Some(&mut self.faults),
            Action::Save(_) => Some(&mut self.saves),
            Action::Wait(_) | Action::Run(_) | Action::Stabilize | Action::Outage => {
                Some(&mut self.waits)
            }
            Action::Blink => Some(&mut self.blinks),
            Action::Submit { .. } | Action::Call { .. } => Some(&mut self.attempts),
            Action::Delay { .. } | Action::Admit { .. } => Some(&mut self.delays),
            Action::Propose(_) | Action::ProposeWithout(..) => Some(&mut self.proposals),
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
const SCANS: &[Op] = &[Scan(0), Incr(1), Set(0), Scan(1), Scan(0), Del(1)];
const FLUSHES: &[Op] = &[Set(0), Flush(0), Incr(1), Set(0), Clear(0), Incr(1)];
const TWO_SLOTS: &[Op] = &[Incr(0), Set(2), Incr(0), Del(2), Incr(3), Incr(3)];
#[rustfmt::skip]
const TRANSFERS: &[Op] = &[Transfer(0, 2), Transfer(2, 0), Audit(0, 2), Incr(2), Transfer(0, 2), Audit(2, 0)];
#[rustfmt::skip]
const AUDITS: &[Op] = &[Audit(0, 2), Transfer(2, 0), Del(0), Transfer(0, 2), Set(2), Transfer(2, 0)];

const STOPS: &[Fault] = &[Kill, Vanish, Pause];
const FLUSHED: &[Op] = &[
    Transfer(0, 2),
    Flush(2),
    Transfer(2, 0),
    Flush(0),
    Audit(0, 2),
    Incr(0),
];
const ANY: &[Fault] = &[Kill, Vanish, Pause, Link, Partition];
const CUTS: &[Fault] = &[Partition, Pause, Link, Rumor, Mistake];
const EVERY: &[Fault] = &[Kill, Vanish, Pause, Partition, Suspicion, Rumor, Mistake];

/// The scenarios for random schedules.
#[rustfmt::skip]
pub(crate) fn random() -> Vec<Scenario> {
    let new = Scenario::new;
    vec![
        //  name                       nodes, copies, operations, faults and their number
        new("one-fault-2",             2, 2, MIXED,     ANY, 1),
        new("one-fault-3",             3, 2, MIXED,     ANY, 1),
        new("one-fault-4",             4, 2, GUARDED,   ANY, 1),
        new("one-fault-5",             5, 2, MIXED,     ANY, 1),
        new("join-leave-3",            3, 2, MIXED,     STOPS, 1).changing(2),
        new("join-leave-4",            4, 2, MIXED,     ANY, 1).changing(3),
        new("join-leave-cuts",         4, 2, GUARDED,   CUTS, 3).changing(3),
        new("resignation",             4, 2, MIXED,     &[Resignation, Memory], 1).changing(4),
        new("one-copy",                3, 1, MIXED,     &[], 0).changing(2),
        new("one-copy-cuts",           3, 1, GUARDED,   CUTS, 3),
        new("three-copies",            5, 3, MIXED,     ANY, 2),
        new("three-copies-cuts",       4, 3, MIXED,     CUTS, 3),
        new("cuts-2",                  2, 2, GUARDED,   CUTS, 3),
        new("cuts-3",                  3, 2, MIXED,     CUTS, 4),
        new("cuts-5",                  5, 2, GUARDED,   CUTS, 4),
        new("mistakes-3",              3, 2, GUARDED,   &[Mistake], 0),
        new("mistakes-4",              4, 2, MIXED,     &[Mistake], 0),
        new("suspicion-3",             3, 2, GUARDED,   &[Suspicion], 0),
        new("suspicion-4",             4, 3, MIXED,     &[Suspicion], 0),
        new("kills-3",                 3, 2, MIXED,     &[Kill, Mistake], 2).lossy(),
        new("kills-4",                 4, 2, MIXED,     &[Kill, Mistake], 3).lossy(),
        new("kills-of-three-copies",   3, 3, MIXED,     &[Kill], 2),
        new("only-views-3",            3, 2, &[],       &[Kill, Mistake], 2).lossy(),
        new("only-views-4",            4, 2, &[],       &[Kill, Mistake], 2).lossy(),
        new("kill-beside-broken-link", 3, 2, MIXED,     &[Kill], 1).beside_broken_link(),
        new("last-holder-pauses",      5, 2, MIXED,     &[Pause, Mistake], 1).after(Action::Vanish(1)),
        new("short-wait-3",            3, 1, GUARDED,   CUTS, 4).short_wait(),
        new("short-wait-5",            5, 2, MIXED,     CUTS, 4).short_wait(),
        new("every-fault-2",           2, 2, MIXED,     EVERY, 3).short_wait(),
        new("every-fault-3",           3, 2, MIXED,     EVERY, 4).short_wait(),
        new("every-fault-4",           4, 1, GUARDED,   EVERY, 4).short_wait().changing(3),
        new("every-fault-5",           5, 2, GUARDED,   EVERY, 5).short_wait(),
        new("founding-3",              3, 2, GUARDED,   &[Kill, Partition, Pause], 4).after_blackout(),
        new("founding-5",              5, 2, GUARDED,   &[Kill, Vanish, Partition], 4).after_blackout(),
        new("giving-up-2",             2, 2, GUARDED,   &[Partition, Pause], 3).giving_up(),
        new("giving-up-seed",          2, 2, GUARDED,   &[Kill, Partition], 3).giving_up().lossy(),
        new("giving-up-3",             3, 2, MIXED,     &[Vanish, Kill], 3).giving_up().lossy(),
        new("two-clusters",            4, 2, &[],       &[Partition, Kill], 3).without_seeds(),
        new("lasting-link-3",          3, 2, MIXED,     &[Link], 1).enduring(),
        new("lasting-link-4",          4, 3, MIXED,     &[Link], 1).enduring().changing(4),
        new("lasting-fault-3",         3, 2, MIXED,     &[Kill, Vanish, Pause, Partition], 1).enduring(),
        new("lasting-fault-5",         5, 2, GUARDED,   &[Kill, Vanish, Pause], 1).enduring().changing(5),
        new("lasting-leave",           3, 1, MIXED,     &[], 0).enduring().changing(3).after(Action::Vanish(1)),
        new("one-group",               4, 2, TWO_SLOTS, ANY, 1).one_group().changing(3),
        new("one-group-every-fault",   3, 2, TWO_SLOTS, EVERY, 3).one_group().short_wait(),
        new("two-slots",               3, 2, TWO_SLOTS, ANY, 1).two_slots(1),
        new("two-shards",              4, 2, TWO_SLOTS, STOPS, 1).two_slots(2).changing(3),
        new("two-slots-every-fault",   3, 2, TWO_SLOTS, EVERY, 3).two_slots(2).short_wait(),
        new("backlog-of-two",          5, 3, MIXED,     ANY, 2).backlog(4 * EFFECTS_BYTES),
        new("no-backlog",              3, 2, TWO_SLOTS, ANY, 1).two_slots(1).backlog(1),
        new("eviction",                4, 2, MIXED,     ANY, 1).evicting(),
        new("scan",                    3, 2, SCANS,     CUTS, 2).evicting(),
        new("flush",                   3, 2, FLUSHES,   ANY, 1).evicting(),
        new("full-replicas",           3, 2, MIXED,     &[Memory, Kill, Pause, Partition], 1).evicting(),
        new("overload",                3, 2, MIXED,     &[Overload, Kill, Pause, Partition], 1),
        new("overload-cuts",           4, 2, GUARDED,   &[Overload, Suspicion, Mistake], 0).short_wait(),
        new("transactions",            3, 2, TRANSFERS, ANY, 1).across_slots(2),
        new("transactions-move",       4, 2, AUDITS,    STOPS, 1).across_slots(1).changing(3),
        new("transactions-cuts",       3, 2, TRANSFERS, CUTS, 3).across_slots(2),
        new("transactions-suspicion",  3, 2, AUDITS,    &[Suspicion], 0).across_slots(2),
        new("transactions-3-copies",   5, 3, TRANSFERS, ANY, 2).across_slots(2),
        new("transactions-flush",      3, 2, FLUSHED,   ANY, 1).across_slots(1).evicting(),
        new("transactions-no-backlog", 3, 2, TRANSFERS, &[Memory, Kill], 1).across_slots(1).backlog(1),
        new("transactions-outage",     3, 2, AUDITS,    &[Outage], 0).across_slots(2),
        new("transactions-one-copy",   3, 1, TRANSFERS, ANY, 2).across_slots(2).short_wait(),
        new("transactions-lossy",      3, 2, AUDITS,    EVERY, 3).across_slots(2).short_wait(),
        new("files-2",                 2, 2, MIXED,     &[], 0).saving(),
        new("files-3",                 3, 2, GUARDED,   &[Resignation, Memory], 2).saving(),
        new("files-cuts",              3, 2, MIXED,     CUTS, 3).saving(),
        new("files-damaged",           3, 2, TWO_SLOTS, &[Disk], 1).one_group().after_warm_stop(),
        new("files-lost",              3, 2, TWO_SLOTS, &[Disk, Kill], 3).two_slots(2).saving().short_wait(),
        new("files-every-fault",       3, 2, MIXED,     EVERY, 3).saving().short_wait(),
        new("files-of-crashed-heir",   3, 2, &[],       &[Vanish, Mistake], 2).saving().lossy().after(Action::Save(set::Set::of(0))),
        new("files-awaited",           3, 1, MIXED,     &[Resignation, Memory], 3).awaiting(Files::Awaited),
        new("files-loading",           3, 1, MIXED,     &[], 0).awaiting(Files::Loading),
        new("files-transactions",      3, 2, TRANSFERS, &[], 0).across_slots(2).saving(),
        new("files-lost-home",         3, 1, AUDITS,    &[Disk], 2).across_slots(2).saving().short_wait(),
    ]
}

/// Scenarios beyond the guarantees. Each has a counterexample with all conditions on.
#[rustfmt::skip]
pub(crate) fn limits() -> Vec<Scenario> {
    let new = Scenario::new;
    let lossless = |scenario| Scenario { may_lose: false, ..scenario };
    vec![
        new("two-kills-lose",             3, 2, MIXED,   &[Kill], 2),
        lossless(new("outlasts-the-wait", 3, 1, GUARDED, &[Partition], 1).short_wait()),
    ]
}

/// The scenarios whose every state is visited.
#[rustfmt::skip]
pub(crate) fn exhaustive() -> Vec<Scenario> {
    const VOTES: &[&str] = &["Prepare", "Accept"];
    const RECORDS: &[&str] = &["Request", "Append", "Ack", "Start", "Evict"];
    let new = Scenario::new;
    let budget = |blinks, attempts, proposals| Budget { faults: 1, blinks, attempts, proposals, ..Budget::default() };
    vec![
        new("all-duel",         2, 2, &[],                 &[Mistake, Kill], 1).lossy().searched(VOTES, budget(1, 0, 2)),
        new("all-kill",         2, 2, &[Lock(0), Lock(0)], &[Kill], 1).searched(RECORDS, budget(2, 3, 0)),
        new("all-three-copies", 3, 3, &[Incr(0)],          &[Kill], 1).searched(RECORDS, budget(2, 2, 0)),
        new("all-eviction",     2, 2, &[Del(0)],           &[Kill], 1).searched(RECORDS, Budget { evictions: 1, ..budget(2, 2, 0) }),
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
        // Dropping a node for lag is a fault, and packets are late without limit in every scenario.
        let has_lag =
            self.faults.contains(&Suspicion) || (self.endures && self.faults.contains(&Link));
        Config {
            started_unix_s: boot_of(me).into(),
            repair_delay_ms: self.repair_delay_ms,
            slots: self.slots,
            backlog_bytes_max: self.backlog_bytes_max,
            batch_slots: self.slots / self.shards,
            lag_ms: if has_lag { config.lag_ms } else { u64::MAX },
            without: self.without,
            ..config
        }
    }

    pub(crate) fn settings(&self, me: Instance) -> Settings {
        Settings {
            give_up_ms: self.give_up_ms,
            settle_ms: 0,
            placement: if self.is_one_group {
                by_zone::<0>
            } else {
                by_zone::<1>
            },
            ..Settings::new(self.config(me), self.member(me, 0), JOIN_TIMEOUT_MS)
        }
    }

    /// Returns a node that the ring prefers to those with a lower `rank`.
    pub(crate) fn member(&self, instance: Instance, rank: u8) -> Member {
        let zone = format!("{:03}", u8::MAX - rank);
        Member {
            instance,
            id: id_of(node_of(instance)),
            address: ([127, 0, 0, 1], node_of(instance).into()).into(),
            zone: zone.parse().expect("a number is a zone"),
            policy: match self.files {
                Files::Awaited => EvictionPolicy::NoEviction,
                _ => EvictionPolicy::AllKeysLru,
            },
        }
    }

    pub(crate) fn has_files(&self) -> bool {
        self.files != Files::None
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
        let numbered = (0..).zip(self.ops);
        numbered.filter_map(|(number, op)| matches!(op, Transfer(..)).then_some(number))
    }

    pub(crate) fn has_transactions(&self) -> bool {
        self.transfers().next().is_some()
    }

    /// Returns whether `op` is a lock or an increment on a key that nothing else changes.
    pub(crate) fn only_counts_up(&self, op: Op) -> bool {
        let mut others = self.ops.iter().filter(|other| **other != op);
        let is_alone = !others.any(|other| other.keys().has(op.key()));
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
            has_seeds: true,
            copies,
            slots: 1,
            shards: 1,
            is_one_group: false,
            backlog_bytes_max: usize::MAX,
            // A schedule can be longer than the default.
            repair_delay_ms: u64::MAX,
            give_up_ms: u64::MAX,
            files: Files::None,
            ops,
            faults: kinds,
            budget: Budget {
                faults,
                waits: 20,
                blinks: 40,
                attempts: 40,
                delays: 2,
                proposals: 10,
                rings: 4,
                starts: 4,
                ..Budget::default()
            },
            prelude: Vec::new(),
            may_lose: false,
            endures: false,
            has_prompt_heartbeats: false,
            is_exhaustive: false,
            delayed: &[],
            without: None,
        }
    }

    fn searched(mut self, delayed: &'static [&'static str], budget: Budget) -> Scenario {
        self.is_exhaustive = true;
        self.delayed = delayed;
        self.budget = budget;
        self
    }

    fn changing(mut self, running: u8) -> Scenario {
        self.running = running;
        self.budget.leaves = 2;
        self
    }

    /// The nodes save a file when they stop, one after the other or together.
    fn saving(mut self) -> Scenario {
        self.files = Files::Plain;
        self.budget.saves = 3;
        self.budget.leaves = 2;
        self.budget.starts = 9;
        self.budget.waits = 30;
        self
    }

    /// All nodes have stopped together with their files, and stop no more.
    fn after_warm_stop(mut self) -> Scenario {
        self = self.saving();
        (self.budget.saves, self.budget.leaves) = (0, 0);
        let all = self.all();
        self.after(Action::Save(all))
    }

    /// Like `saving`, and no slot may be lost even without any repair delay.
    fn awaiting(mut self, files: Files) -> Scenario {
        self = self.saving().giving_up();
        self.repair_delay_ms = 0;
        self.files = files;
        // Only a node that leaves tells the others of its file.
        if files == Files::Awaited {
            self.budget.saves = 0;
        }
        self
    }

    /// All nodes have been killed, so a schedule founds the next cluster.
    fn after_blackout(mut self) -> Scenario {
        self.prelude = (0..self.nodes).map(Action::Kill).collect();
        self.budget.starts = 10;
        self.budget.waits = 30;
        self.lossy()
    }

    /// Any nodes that reach no cluster found their own.
    fn without_seeds(mut self) -> Scenario {
        self.has_seeds = false;
        self.after_blackout()
    }

    /// A silent member is given up at once. That is safe only if it is dead, or one of two.
    fn giving_up(mut self) -> Scenario {
        self.give_up_ms = 0;
        self
    }

    fn enduring(mut self) -> Scenario {
        self.endures = true;
        self
    }

    fn lossy(mut self) -> Scenario {
        self.may_lose = true;
        self
    }

    /// A group waits for its holders only as long as safety requires.
    fn short_wait(mut self) -> Scenario {
        self.repair_delay_ms = 0;
        self.lossy()
    }

    fn two_slots(mut self, shards: usize) -> Scenario {
        self.slots = 2;
        self.shards = shards;
        self
    }

    fn one_group(mut self) -> Scenario {
        self.is_one_group = true;
        self.two_slots(1)
    }

    /// Begins with a fault that does not count against the budget.
    fn after(mut self, fault: Action) -> Scenario {
        self.prelude.push(fault);
        self
    }

    /// Both ends stay in their group, because the third node hears them. An answer to its ping that
    /// is late would be one more fault.
    fn beside_broken_link(mut self) -> Scenario {
        self.has_prompt_heartbeats = true;
        self.after(Action::Break(0, 1))
    }

    /// A transaction takes at least six requests.
    fn across_slots(mut self, shards: usize) -> Scenario {
        self.budget.attempts = 120;
        self.budget.delays = 8;
        self.two_slots(shards)
    }

    fn backlog(mut self, bytes_max: usize) -> Scenario {
        self.backlog_bytes_max = bytes_max;
        self
    }

    fn evicting(mut self) -> Scenario {
        self.budget.evictions = 3;
        self
    }
}

/// A ring in the order of zones. Each slot begins `STRIDE` nodes after the last.
fn by_zone<const STRIDE: usize>(members: &[Member], config: &Config) -> Vec<Vec<Instance>> {
    let mut ring = members.to_vec();
    ring.sort_by_key(|member| (member.zone.clone(), member.id.clone()));
    let width = ring.len().min(config.copies.get().into());
    let owners = |slot: usize| {
        ring.iter()
            .cycle()
            .skip(STRIDE * slot)
            .take(width)
            .map(|member| member.instance)
            .collect()
    };
    (0..config.slots).map(owners).collect()
}
