//! The rules of the protocol, each of which a model can leave out, and the events and faults of a cluster.

use crate::world::{Kind, Op, World};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Rule {
    /// A node grants a lease only while no lease runs that it granted under another ring.
    OneTable,
    /// A write waits until the lease of each owner that lacks it has ended.
    WaitForLease,
    /// After a pause, or after it was declared dead, a node discards all reports and leases and asks again.
    Wake,
    /// An owner acts in a failover only if all members that it can reach have reported since it resumed or changed its ring.
    HearFirst,
    /// An owner acts in a failover only if no lease runs that it granted under a former ring.
    OldLeases,
    /// A member that refuses a connection may be alive.
    RefusedIsNotGone,
    /// A node that takes a copy sent under another ring marks the slot as out of sync for the owners of its own ring. The sender
    /// does not know them.
    ForeignCopies,
    /// An owner that takes a copy reports a lease that it granted under another ring and that still runs. A writer without read
    /// leases then does not acknowledge the write, because the holder of that lease may still answer.
    BoundCopies,
    /// A member that receives a sync also takes over the sender's other members that are out of sync.
    MarksTravel,
    /// A create is granted only if every owner took it. Otherwise the deciding owner copies it again, under the next ring.
    AllHold,
    /// With a quorum, a create that a primary may have applied goes to no other primary. A term of [`Rule::AllHold`].
    OnePrimary,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Fault {
    Sleep,
    CutPair,
    Isolate,
    /// As `Isolate`, and the isolated node declares the others dead in turn.
    Partition,
    CutPort,
    Refuse,
    /// Gossip declares a running node dead.
    FalseDeath,
    Kill,
    /// A node leaves. This is not a fault, but is chosen like one.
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
    /// The coordinator has asked all nodes, and sends the operation to an owner that answered.
    FailOver {
        op: usize,
        coordinator: usize,
        owner: usize,
    },
    Serve {
        op: usize,
    },
    /// The coordinator stops waiting for an owner, which may do the write later.
    GiveUp {
        op: usize,
    },
    /// An owner does a write for which nobody waits any more.
    Late {
        op: usize,
    },
    Copy {
        op: usize,
        to: usize,
    },
    /// One node asks another for a lease.
    Ask {
        from: usize,
        to: usize,
    },
    Sync {
        from: usize,
        to: usize,
    },
    Sleep {
        node: usize,
    },
    Wake {
        node: usize,
    },
    CutPair {
        a: usize,
        b: usize,
    },
    Isolate {
        node: usize,
    },
    CutPort {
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
    TakeBack {
        node: usize,
    },
    Leave {
        node: usize,
    },
    Exit {
        node: usize,
    },
    /// A node learns that `of` has joined or left the members.
    Learn {
        node: usize,
        of: usize,
    },
}

/// A protocol, a cluster, and the faults that may happen to it.
#[derive(Clone, Debug)]
pub(crate) struct Model {
    pub(crate) nodes: usize,
    pub(crate) copies: usize,
    /// A primary decides a create only if its ring has this many members. 0: no quorum.
    pub(crate) quorum: u32,
    pub(crate) ops: Vec<Kind>,
    pub(crate) menu: Vec<Fault>,
    pub(crate) faults: u8,
    pub(crate) changes: u8,
    /// Whether failovers leave out the members that were bystanders earlier in the same tick. That takes more states.
    pub(crate) skips_bystanders: bool,
    pub(crate) without: Vec<Rule>,
    /// The search begins after these events, and so reaches longer schedules.
    pub(crate) after: Vec<Event>,
}

impl Model {
    pub(crate) fn first(&self) -> World {
        let mut world = World::new(self.nodes, self.copies, &self.ops, self.faults, self.changes);
        for event in &self.after {
            self.happen(&mut world, *event).expect("the first events are possible");
            self.rest(&mut world);
        }
        world
    }

    pub(crate) fn has(&self, rule: Rule) -> bool {
        !self.without.contains(&rule)
    }

    /// Whether the node may decide an operation of this kind, as far as the quorum goes.
    pub(crate) fn has_quorum(&self, world: &World, node: usize, kind: Kind) -> bool {
        kind == Kind::Put || world.nodes[node].ring.count_ones() >= self.quorum
    }

    /// Whether the operation may only be sent to the primary that it was sent to before.
    pub(crate) fn is_bound_to_primary(&self, op: &Op) -> bool {
        self.quorum > 0 && self.has(Rule::OnePrimary) && op.kind == Kind::Create && op.is_tried
    }

    pub(crate) fn violation(&self, world: &World) -> Option<String> {
        // Plain reads are not promised across a partition, so only the locks are checked there.
        if self.menu.contains(&Fault::Partition) {
            let is_superseded = self.quorum > 0 && world.has_superseded_create();
            let superseded = is_superseded.then(|| "a granted create is superseded by another".into());
            return world.double_grant().or(superseded);
        }
        world.violation(!self.has(Rule::RefusedIsNotGone))
    }
}
