//! The state of a small cluster with one slot and one key, and what a node may conclude from it.
//!
//! Does not change the state: the other files do. Times are remaining ticks, so that states that differ only in the time of day
//! are equal. All nodes' clocks run at the same speed. A set of nodes is the bits of a byte. A `ring` is the ring of a node: the
//! members that it counts.

/// Maximum number of nodes.
pub(crate) const NODES: usize = 4;
/// Length of a lease, in ticks.
pub(crate) const LEASE: u8 = 2;
/// Ticks of silence after which a member counts as unheard; a little less than a lease.
const UNHEARD: u8 = 1;
/// Ticks of silence after which a placement no longer waits for a member's report.
pub(crate) const EXCUSED: u8 = 3;
/// The longest pause of a node, in ticks.
pub(crate) const SLEEP: u8 = EXCUSED;

pub(crate) type Set = u8;

pub(crate) fn only(node: usize) -> Set {
    1 << node
}

pub(crate) fn has(set: Set, node: usize) -> bool {
    set & only(node) != 0
}

pub(crate) fn each(set: Set) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |node| has(set, *node))
}

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub(crate) enum Presence {
    #[default]
    Here,
    /// The node has announced that it leaves, and hands over its records.
    Leaving,
    Gone,
}

/// A lease that a node gave to another.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub(crate) struct Given {
    pub(crate) ring: Set,
    /// The ring under which its holder has asked last.
    pub(crate) asked: Set,
    pub(crate) left: u8,
}

#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub(crate) struct Node {
    pub(crate) presence: Presence,
    /// Ticks since the node was paused or killed.
    pub(crate) silent: Option<u8>,
    /// The version that the node holds. 0: none.
    pub(crate) store: u8,
    pub(crate) ring: Set,
    /// Members that have left the ring and still hand over.
    pub(crate) departed: Set,
    /// The members for which the slot is out of sync: they may lack what this node holds.
    pub(crate) lagging: Set,
    /// The members that its failovers leave out until the next tick.
    pub(crate) bystanders: Set,
    pub(crate) complete: bool,
    /// The members that have reported, and those whose report says that this node lacks something.
    pub(crate) reported: Set,
    pub(crate) out_of_sync: Set,
    /// Remaining ticks of the lease from each member.
    pub(crate) lease: [u8; NODES],
    /// The lease that this node gave to each member.
    pub(crate) granted: [Given; NODES],
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Put,
    /// A PUT on condition that the key is absent.
    Create,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// At the coordinator, which has not sent the operation yet or got it back.
    Idle,
    /// On its way to the primary, or waiting in the primary's socket.
    Sent,
    /// Sent in a failover, together with the newest record that the coordinator found.
    FailingOver,
    /// In the owner's store. `left` are the nodes that still need a copy, `wait` the ticks until a lease that is in the way ends.
    Copying {
        left: Set,
        wait: u8,
        degraded: bool,
    },
    Acknowledged,
    /// Refused: the condition does not hold.
    Failed,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, PartialOrd, Ord)]
pub(crate) struct Late {
    pub(crate) owner: usize,
    /// The coordinator's ring, if the owner has not done the write yet.
    pub(crate) asked_by: Option<Set>,
    /// The nodes that still need a copy, if it has.
    pub(crate) left: Set,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, PartialOrd, Ord)]
pub(crate) struct Op {
    pub(crate) kind: Kind,
    pub(crate) phase: Phase,
    pub(crate) owner: usize,
    /// The coordinator's ring; once the operation is decided, the ring that it was decided under.
    pub(crate) ring: Set,
    /// The version that the coordinator gave the write. It stays for as long as an owner may have done the write.
    pub(crate) version: u8,
    /// Remaining ticks of the leases under which the write is being copied, if its owner has changed its ring since.
    pub(crate) former_leases: u8,
    /// Whether an owner may have done the write.
    pub(crate) is_tried: bool,
    /// What an owner does for a coordinator that has given up on it, at any time.
    pub(crate) late: Option<Late>,
    /// Acknowledged while all nodes could call each other.
    pub(crate) in_the_open: bool,
    /// Acknowledged by a node that the others had declared dead.
    pub(crate) by_outsider: bool,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct World {
    pub(crate) nodes: [Node; NODES],
    pub(crate) copies: usize,
    /// The members, as gossip will tell all nodes.
    pub(crate) view: Set,
    /// The nodes that each node cannot call, and for how many ticks.
    pub(crate) cut: [Set; NODES],
    pub(crate) cut_for: u8,
    /// The nodes whose port answers with a reset although they run.
    pub(crate) refusing: Set,
    pub(crate) ops: Vec<Op>,
    pub(crate) faults_left: u8,
    pub(crate) changes_left: u8,
}

/// The answers of all nodes in a failover.
pub(crate) struct Answers {
    pub(crate) answered: Set,
    pub(crate) newest: u8,
    pub(crate) conclusive: bool,
}

impl World {
    pub(crate) fn new(nodes: usize, copies: usize, ops: &[Kind], faults: u8, changes: u8) -> World {
        let all = (1 << nodes) - 1;
        let mut world = World {
            nodes: Default::default(),
            copies,
            view: all,
            cut: [0; NODES],
            cut_for: 0,
            refusing: 0,
            ops: ops.iter().map(|kind| Op::new(*kind)).collect(),
            faults_left: faults,
            changes_left: changes,
        };
        for (me, node) in world.nodes.iter_mut().enumerate() {
            if !has(all, me) {
                node.presence = Presence::Gone;
                continue;
            }
            (node.ring, node.complete, node.reported) = (all, true, all & !only(me));
            for other in each(all & !only(me)) {
                node.lease[other] = LEASE;
                node.granted[other] = Given { ring: all, asked: all, left: LEASE };
            }
        }
        world
    }

    pub(crate) fn all(&self) -> Set {
        (0..NODES).filter(|node| self.nodes[*node].ring != 0).map(only).sum()
    }

    pub(crate) fn owners(&self, ring: Set) -> Set {
        each(ring).take(self.copies).map(only).sum()
    }

    pub(crate) fn is_awake(&self, node: usize) -> bool {
        self.nodes[node].presence != Presence::Gone && self.nodes[node].silent.is_none()
    }

    /// Whether `from` gets an answer from `to`.
    pub(crate) fn reaches(&self, from: usize, to: usize) -> bool {
        self.is_awake(to) && (from == to || !has(self.cut[from] | self.refusing, to))
    }

    /// For how many ticks `from` has heard nothing from `to`.
    fn unheard_for(&self, from: usize, to: usize) -> u8 {
        let silent = self.nodes[to].silent.unwrap_or(0);
        if has(self.cut[from] | self.refusing, to) { silent.max(self.cut_for) } else { silent }
    }

    pub(crate) fn is_excused(&self, from: usize, to: usize) -> bool {
        !self.reaches(from, to) && self.unheard_for(from, to) >= EXCUSED
            || self.nodes[to].presence == Presence::Gone && !has(self.nodes[from].ring, to)
    }

    /// The members that a node asks for reports.
    pub(crate) fn others(&self, me: usize) -> Set {
        (self.nodes[me].ring | self.nodes[me].departed) & !only(me)
    }

    pub(crate) fn is_owner(&self, me: usize) -> bool {
        self.nodes[me].presence == Presence::Here && has(self.owners(self.nodes[me].ring), me)
    }

    /// Whether a lease still runs that this node granted under another ring to any node but `coordinator`.
    pub(crate) fn is_bound_elsewhere(&self, me: usize, coordinator: Option<usize>) -> bool {
        let node = &self.nodes[me];
        let binds = |given: &Given| given.left > 0 && ![given.ring, given.asked].contains(&node.ring);
        (0..NODES).any(|other| Some(other) != coordinator && binds(&node.granted[other]))
    }

    /// Whether the node is an owner and in sync: all reports are there, and none says that it lacks something.
    pub(crate) fn is_synced(&self, me: usize) -> bool {
        let node = &self.nodes[me];
        self.is_owner(me) && node.complete && node.out_of_sync == 0
    }

    pub(crate) fn has_read_leases(&self, me: usize) -> bool {
        self.is_synced(me) && self.rules_alone(me)
    }

    /// Whether no other node can decide a create, though this one may still lack a record.
    pub(crate) fn rules_alone(&self, me: usize) -> bool {
        self.rules_alone_for(me) > 0
    }

    /// For how many ticks that holds.
    pub(crate) fn rules_alone_for(&self, me: usize) -> u8 {
        let node = &self.nodes[me];
        let grantors = if self.copies == 1 { node.ring } else { self.owners(node.ring) } & !only(me);
        let shortest = each(grantors).map(|grantor| node.lease[grantor]).min().unwrap_or(LEASE);
        if self.is_owner(me) && node.complete { shortest } else { 0 }
    }

    /// Asks all members for what they hold. With `refused_is_gone`, a member that refuses the connection counts as dead.
    pub(crate) fn ask_all(&self, me: usize, refused_is_gone: bool) -> Answers {
        let ring = self.nodes[me].ring;
        // Without a running lease, a bystander may have acted under another ring since.
        let is_bound = |one: &usize| self.nodes[me].lease[*one] > 0 && has(ring, me);
        let left_out: Set = each(self.nodes[me].bystanders).filter(is_bound).map(only).sum();
        let mut asked = self.others(me) & !left_out | only(me);
        // A member with another ring names its members.
        for other in each(asked).filter(|to| self.reaches(me, *to) && self.nodes[*to].ring != ring) {
            asked |= self.nodes[other].ring & self.others(me);
        }
        let answered: Set = each(asked).filter(|to| self.reaches(me, *to)).map(only).sum();
        let is_settled = |member: usize| {
            let is_gone = self.nodes[member].presence == Presence::Gone
                || refused_is_gone && has(self.refusing, member);
            let unheard = || each(answered).all(|one| self.unheard_for(one, member) >= UNHEARD);
            has(answered, member) || is_gone || unheard()
        };
        let knows = |member: usize| self.nodes[member].ring == ring && has(answered, member);
        let owners = self.owners(ring);
        let conclusive = each(owners).any(|owner| knows(owner) && self.has_read_leases(owner))
            || each(owners).any(|owner| knows(owner) && self.is_synced(owner))
                && each(owners).all(is_settled)
            || each(asked).all(is_settled);
        let newest = each(answered).map(|one| self.nodes[one].store).max().unwrap_or(0);
        Answers { answered, newest, conclusive }
    }

    /// The members that a failover of this node would find to be bystanders: they own nothing, and have handed over everything.
    pub(crate) fn bystanders(&self, me: usize) -> Set {
        let (ring, found) = (self.nodes[me].ring, self.ask_all(me, false));
        let is_settled = found.conclusive && each(found.answered).all(|one| self.nodes[one].ring == ring);
        let others = each(found.answered & !self.owners(ring) & !only(me));
        others.filter(|one| is_settled && self.nodes[*one].lagging == 0).map(only).sum()
    }

    /// Whether the node has been cut off from all others for long enough to declare them dead.
    pub(crate) fn is_alone(&self, node: usize) -> bool {
        self.cut_for >= EXCUSED && self.cut[node] == self.all() & !only(node)
    }

    /// Whether a node holds a newer version than a granted create, where all operations are creates. The lock then changes hands
    /// when that version spreads.
    pub(crate) fn has_superseded_create(&self) -> bool {
        let mut granted = self.ops.iter().filter(|op| op.phase == Phase::Acknowledged);
        self.ops.iter().all(|op| op.kind == Kind::Create)
            && granted.any(|op| self.nodes.iter().any(|node| node.store > op.version))
    }

    /// The violation, if two creates were granted.
    pub(crate) fn double_grant(&self) -> Option<String> {
        let granted = self.ops.iter().filter(|op| op.phase == Phase::Acknowledged && op.kind == Kind::Create);
        (granted.count() > 1).then(|| "two creates granted".into())
    }

    /// The broken promise in this state, if there is one.
    pub(crate) fn violation(&self, refused_is_gone: bool) -> Option<String> {
        let acknowledged = || self.ops.iter().filter(|op| op.phase == Phase::Acknowledged);
        if let Some(violation) = self.double_grant() {
            return Some(violation);
        }
        acknowledged().next()?;
        for reader in each(self.all()).filter(|reader| self.is_awake(*reader)) {
            let here = self.nodes[reader].store;
            let by_read_leases = self.has_read_leases(reader).then_some((here, "by read leases"));
            let answers = self.ask_all(reader, refused_is_gone);
            let in_failover = answers.conclusive.then_some((answers.newest, "in_failover"));
            for (answer, how) in by_read_leases.into_iter().chain(in_failover) {
                if let Some(op) = acknowledged().find(|op| op.version > answer && self.binds(op, reader)) {
                    return Some(format!("{reader} reads {answer} {how}, {} is acknowledged", op.version));
                }
            }
        }
        None
    }

    /// Whether a reader must see a write: the reader can call a node that holds it, and counts that node as a member. If a node
    /// was falsely declared dead and had the only copy, the write is lost; but the node must not acknowledge writes after that.
    /// In a split, both sides serve.
    fn binds(&self, op: &Op, reader: usize) -> bool {
        each(self.all()).any(|holder| {
            let is_member = has(self.nodes[reader].ring, holder)
                && (op.in_the_open || has(self.nodes[holder].ring, reader));
            self.nodes[holder].store >= op.version
                && self.reaches(reader, holder)
                && (is_member || op.in_the_open && op.by_outsider)
        })
    }
}

impl Op {
    fn new(kind: Kind) -> Op {
        Op {
            kind,
            phase: Phase::Idle,
            owner: 0,
            ring: 0,
            version: 0,
            former_leases: 0,
            is_tried: false,
            late: None,
            in_the_open: false,
            by_outsider: false,
        }
    }
}
