//! The protocol rules, events and faults of the model. Each rule can be disabled individually.

use crate::world::{Kind, Op, World};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Rule {
    /// After switching rings, a node grants no new leases until those that it granted under the old ring have
    /// expired.
    SingleRingLeases,
    /// If a write does not reach an owner, the acknowledgment is delayed until that owner's lease has
    /// expired.
    WaitForLease,
    /// After a node is paused or declared dead, it discards all its sync reports and leases, and requests new
    /// ones.
    DiscardLeasesOnResume,
    /// Before an owner applies a `FailOver` write, every reachable member must have told it whether it may be
    /// missing writes (a sync report). A pause or a ring change invalidates these reports.
    ReportsBeforeFailover,
    /// After switching rings, an owner applies no `FailOver` writes until the leases that it granted under
    /// the old ring have expired.
    NoOldLeasesInFailover,
    /// A member that refuses connections is not treated as dead, because it may still be running.
    RefusedIsNotGone,
    /// A sender with a different ring may replicate a write to the wrong owners. The receiver therefore
    /// assumes that the owners in its own ring are missing the write, and syncs them.
    MarkForeignWrites,
    /// An owner's response to a replicated write says whether a lease that it granted under another ring is
    /// still valid. The holder of such a lease may be serving reads without the write. In that case, the
    /// sender must hold the read leases itself to acknowledge the write.
    ReportConflictingLease,
    /// During a sync, the sender also lists the other members that may be missing its writes. The receiver
    /// then syncs those members too.
    HandOffMarks,
    /// A put-if-absent is acknowledged only after every owner has applied it. If an owner is unreachable, the
    /// write stays pending and is replicated again after the next ring change.
    AllOwnersApply,
    /// If a quorum is configured, a put-if-absent is never retried on another primary once it may have been
    /// applied. This rule is part of [`Rule::AllOwnersApply`].
    OnePrimary,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Fault {
    Pause,
    BreakLink,
    Isolate,
    /// Like `Isolate`, but the isolated node also declares the others dead.
    Partition,
    BlockPort,
    Refuse,
    /// Gossip declares a running node dead.
    FalseDeath,
    Kill,
    /// A node leaves gracefully. This is not a failure, but models enable it like any other fault.
    Leave,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    Tick,
    /// The coordinator sends an operation to the primary.
    Send {
        op: usize,
        coordinator: usize,
    },
    /// After querying all nodes, the coordinator sends the operation to an owner that responded.
    FailOver {
        op: usize,
        coordinator: usize,
        owner: usize,
    },
    Serve {
        op: usize,
    },
    /// The coordinator times out waiting for an owner, which may still apply the write later.
    TimeOut {
        op: usize,
    },
    /// An owner applies a write after the coordinator has timed out.
    Late {
        op: usize,
    },
    Replicate {
        op: usize,
        to: usize,
    },
    /// One node requests a lease from another.
    RequestLease {
        from: usize,
        to: usize,
    },
    Sync {
        from: usize,
        to: usize,
    },
    Pause {
        node: usize,
    },
    Resume {
        node: usize,
    },
    BreakLink {
        a: usize,
        b: usize,
    },
    Isolate {
        node: usize,
    },
    BlockPort {
        node: usize,
    },
    Refuse {
        node: usize,
    },
    Heal,
    Kill {
        node: usize,
    },
    DeclareDead {
        node: usize,
    },
    Rejoin {
        node: usize,
    },
    Leave {
        node: usize,
    },
    Exit {
        node: usize,
    },
    /// A node learns that `of` has joined or left the cluster.
    Learn {
        node: usize,
        of: usize,
    },
}

/// The parameters of a model: the protocol rules, the cluster, and the faults that may occur.
#[derive(Clone, Debug)]
pub(crate) struct Model {
    pub(crate) nodes: usize,
    pub(crate) copies: usize,
    /// The minimum ring size required to commit a put-if-absent. Set to 0 to disable the quorum check.
    pub(crate) quorum: u32,
    pub(crate) ops: Vec<Kind>,
    pub(crate) fault_kinds: Vec<Fault>,
    pub(crate) faults: u8,
    pub(crate) changes: u8,
    /// Whether a query to all members skips the non-owners that have handed off all their records. Modeling
    /// this optimization enlarges the state space.
    pub(crate) skips_drained: bool,
    pub(crate) disabled_rules: Vec<Rule>,
    /// Events to apply before the search starts, so that the search can reach deeper states.
    pub(crate) initial_events: Vec<Event>,
}

impl Model {
    pub(crate) fn initial_state(&self) -> World {
        let mut world = World::new(self.nodes, self.copies, &self.ops, self.faults, self.changes);
        for event in &self.initial_events {
            self.apply(&mut world, *event).expect("initial events should be enabled");
            self.settle(&mut world);
        }
        world
    }

    pub(crate) fn has(&self, rule: Rule) -> bool {
        !self.disabled_rules.contains(&rule)
    }

    /// Returns whether the quorum allows `node` to commit an operation of this kind.
    pub(crate) fn has_quorum(&self, world: &World, node: usize, kind: Kind) -> bool {
        kind == Kind::Put || world.nodes[node].ring.count_ones() >= self.quorum
    }

    /// Returns `true` if the operation must not be retried on a different primary.
    pub(crate) fn is_bound_to_primary(&self, op: &Op) -> bool {
        self.quorum > 0 && self.has(Rule::OnePrimary) && op.kind == Kind::Create && op.is_tried
    }

    pub(crate) fn violation(&self, world: &World) -> Option<String> {
        // Reads have no guarantees during a partition, so check only the invariants for put-if-absent writes.
        if self.fault_kinds.contains(&Fault::Partition) {
            let is_superseded = self.quorum > 0 && world.has_superseded_create();
            let superseded = is_superseded.then(|| "a granted create is superseded by another".into());
            return world.double_grant().or(superseded);
        }
        world.violation(!self.has(Rule::RefusedIsNotGone))
    }
}
