//! The protocol rules, events and faults of the model. Each rule can be disabled individually.

use crate::world::{Kind, Op, World};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Rule {
    /// After switching rings, a node grants no new leases until those that it granted under the old ring have
    /// expired.
    SingleRingLeases,
    /// If owner A cannot replicate a write to owner B, A waits for the lease that it granted to B to expire.
    /// Only then does A acknowledge the write.
    WaitForLease,
    /// A node discards its leases when it resumes from a pause or learns that it was declared dead. It also
    /// discards what the other members have told it about writes it missed.
    DiscardLeasesOnResume,
    /// Before an owner applies an `Event::FailOver` write, every reachable member must have told it whether
    /// it missed any writes. After a pause or a ring change, the owner must ask again.
    ReportsBeforeFailover,
    /// After switching rings, an owner waits for the leases that it granted under the old ring to expire.
    /// Until then, it rejects `Event::FailOver` writes.
    NoOldLeasesInFailover,
    /// A member that refuses connections is not treated as dead, because it may still be running.
    RefusedIsNotGone,
    /// An owner with a different ring may have replicated a write to the wrong nodes. A node that receives
    /// such a write therefore syncs it to the owners in its own ring.
    MarkForeignWrites,
    /// Suppose owner A replicates a write to owner B, and node C still holds a lease that B granted under
    /// another ring. C could serve reads that miss the write, so B warns A. A then acknowledges the write
    /// only if A has missed no writes and holds leases from all other owners.
    ReportConflictingLease,
    /// When node A syncs its record to node B, A also lists the other members that may be missing the record.
    /// B then syncs the record to those members.
    HandOffMarks,
    /// A put-if-absent is acknowledged only after every owner has applied it. If an owner is unreachable, the
    /// write stays pending and is replicated again after the next ring change.
    AllOwnersApply,
    /// Once a primary may have applied a put-if-absent, all retries go to that same primary. This rule
    /// extends [`Rule::AllOwnersApply`], and applies only if a quorum is configured.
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
    /// Enables an optimization: when a node queries all members, it skips non-owners that have handed off all
    /// their records. Modeling this enlarges the state space.
    pub(crate) skips_drained: bool,
    pub(crate) disabled_rules: Vec<Rule>,
    /// Events to apply before the search starts, in order to reach longer sequences within the state limit.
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
        // Reads may be stale during a partition, so check only the put-if-absent invariants.
        if self.fault_kinds.contains(&Fault::Partition) {
            let is_superseded = self.quorum > 0 && world.has_superseded_create();
            let superseded = is_superseded.then(|| "a granted create is superseded by another".into());
            return world.double_grant().or(superseded);
        }
        world.violation(!self.has(Rule::RefusedIsNotGone))
    }
}
