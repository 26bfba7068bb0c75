//! The state of a small cluster with one slot and one key, and read-only predicates on that state.
//!
//! Times are stored as remaining ticks, so states that differ only in absolute time are equal. All clocks run
//! at the same rate. Sets of nodes are bitmasks, and a `ring` is the set of members in one node's ring.

/// Maximum number of nodes.
pub(crate) const NODES: usize = 4;
/// Length of a lease, in ticks.
pub(crate) const LEASE: u8 = 2;
/// If none of the responding nodes has heard from a member for this many ticks, `query_all` stops waiting for
/// that member. This is slightly shorter than a lease.
const SILENT_AFTER: u8 = 1;
/// How many ticks a node waits to hear from an unreachable member whether the node has missed any writes.
/// Members include this information in each lease that they grant.
pub(crate) const REPORT_TIMEOUT: u8 = 3;
/// The maximum length of a pause, in ticks.
pub(crate) const PAUSE_MAX: u8 = REPORT_TIMEOUT;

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
    Member,
    /// The node has announced that it is leaving and is handing off its records.
    Leaving,
    Gone,
}

/// A lease that one node granted to another.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub(crate) struct Grant {
    pub(crate) ring: Set,
    /// The ring that the holder used in its latest lease request.
    pub(crate) requested: Set,
    pub(crate) left: u8,
}

#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub(crate) struct Node {
    pub(crate) presence: Presence,
    /// Ticks since the node was paused or killed, or `None` if it is running.
    pub(crate) silent: Option<u8>,
    /// The version that the node holds, or 0 if it has no record.
    pub(crate) store: u8,
    pub(crate) ring: Set,
    /// The members that have left the ring but are still handing off their records.
    pub(crate) departed: Set,
    /// The members that may be missing this node's record. This node must send the record to each of them.
    pub(crate) lagging: Set,
    /// The non-owners that `query_all` can skip, because they have handed off all their records. Cleared on
    /// every tick.
    pub(crate) drained: Set,
    pub(crate) complete: bool,
    /// The members that have told this node whether it missed any of their writes. `out_of_sync` holds those
    /// that answered "possibly".
    pub(crate) reported: Set,
    pub(crate) out_of_sync: Set,
    /// The number of ticks left on the lease that this node holds from each member.
    pub(crate) lease: [u8; NODES],
    /// The lease that this node granted to each member.
    pub(crate) granted: [Grant; NODES],
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Put,
    /// A PUT that succeeds only if the key is absent.
    Create,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// The operation is waiting at the coordinator. Either it has not been sent yet, or an owner could not
    /// serve it.
    Idle,
    /// The operation is in flight to the primary, or is waiting in the primary's socket buffer.
    Sent,
    /// The coordinator has queried all members, and has sent both the operation and the newest record to one
    /// owner.
    FailingOver,
    /// The owner has stored the write and is replicating it to the nodes in `left`. The acknowledgment is
    /// delayed for `wait` more ticks, so that the leases granted to unreachable nodes can expire.
    Replicating {
        left: Set,
        wait: u8,
        degraded: bool,
    },
    Acknowledged,
    /// Rejected because the condition failed.
    Failed,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, PartialOrd, Ord)]
pub(crate) struct Late {
    pub(crate) owner: usize,
    /// The coordinator's ring, or `None` if the write has already been applied. The owner applies the write
    /// only if its own ring is the same.
    pub(crate) coordinator_ring: Option<Set>,
    /// The remaining replication targets. Used only if the owner has already applied the write.
    pub(crate) left: Set,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, PartialOrd, Ord)]
pub(crate) struct Op {
    pub(crate) kind: Kind,
    pub(crate) phase: Phase,
    pub(crate) owner: usize,
    /// The ring under which the operation was committed. Before the commit, this is the coordinator's ring.
    pub(crate) ring: Set,
    /// The version that the coordinator assigned to the write. It is reused on a retry if an earlier attempt
    /// may have been applied.
    pub(crate) version: u8,
    /// The number of ticks left on the leases that the owner held under its previous ring. This is 0 unless
    /// the owner switched rings during this operation.
    pub(crate) former_leases: u8,
    /// Whether any attempt so far may have applied the write on an owner.
    pub(crate) is_tried: bool,
    /// An earlier attempt that the coordinator has stopped waiting for. The owner may still apply or
    /// replicate it at any time.
    pub(crate) late: Option<Late>,
    /// Whether the write was acknowledged while all nodes could reach each other.
    pub(crate) acked_while_connected: bool,
    /// Whether the owner that acknowledged the write had already been removed from another member's ring.
    pub(crate) acked_by_dead_node: bool,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct World {
    pub(crate) nodes: [Node; NODES],
    pub(crate) copies: usize,
    /// The membership that gossip will eventually deliver to all nodes.
    pub(crate) view: Set,
    /// For each node, the set of nodes that it cannot reach. `blocked_for` counts the ticks since the network
    /// fault started.
    pub(crate) blocked: [Set; NODES],
    pub(crate) blocked_for: u8,
    /// The nodes that are running but reject connections with a TCP reset.
    pub(crate) refusing: Set,
    pub(crate) ops: Vec<Op>,
    pub(crate) faults_left: u8,
    pub(crate) changes_left: u8,
}

/// The combined responses from querying all members for their record.
pub(crate) struct Responses {
    pub(crate) responded: Set,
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
            blocked: [0; NODES],
            blocked_for: 0,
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
                node.granted[other] = Grant { ring: all, requested: all, left: LEASE };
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

    pub(crate) fn is_running(&self, node: usize) -> bool {
        self.nodes[node].presence != Presence::Gone && self.nodes[node].silent.is_none()
    }

    /// Returns whether a request from `from` to `to` gets a response.
    pub(crate) fn reaches(&self, from: usize, to: usize) -> bool {
        self.is_running(to) && (from == to || !has(self.blocked[from] | self.refusing, to))
    }

    /// Returns how many ticks node `to` has been silent, as seen by node `from`.
    fn silent_for(&self, from: usize, to: usize) -> u8 {
        let silent = self.nodes[to].silent.unwrap_or(0);
        if has(self.blocked[from] | self.refusing, to) { silent.max(self.blocked_for) } else { silent }
    }

    pub(crate) fn has_timed_out(&self, from: usize, to: usize) -> bool {
        !self.reaches(from, to) && self.silent_for(from, to) >= REPORT_TIMEOUT
            || self.nodes[to].presence == Presence::Gone && !has(self.nodes[from].ring, to)
    }

    /// Returns the other members that node `me` knows of, including those that have left its ring but are
    /// still handing off their records.
    pub(crate) fn others(&self, me: usize) -> Set {
        (self.nodes[me].ring | self.nodes[me].departed) & !only(me)
    }

    pub(crate) fn is_owner(&self, me: usize) -> bool {
        self.nodes[me].presence == Presence::Member && has(self.owners(self.nodes[me].ring), me)
    }

    /// Returns whether a member may still be using a lease that node `me` granted under a different ring.
    /// Ignores the lease granted to `coordinator`.
    pub(crate) fn has_conflicting_lease(&self, me: usize, coordinator: Option<usize>) -> bool {
        let node = &self.nodes[me];
        let conflicts = |grant: &Grant| grant.left > 0 && ![grant.ring, grant.requested].contains(&node.ring);
        (0..NODES).any(|other| Some(other) != coordinator && conflicts(&node.granted[other]))
    }

    /// Returns whether the node is an owner that believes it is up to date. For this, every other member must
    /// have reported no missed writes, or timed out.
    pub(crate) fn is_synced(&self, me: usize) -> bool {
        let node = &self.nodes[me];
        self.is_owner(me) && node.complete && node.out_of_sync == 0
    }

    pub(crate) fn has_read_leases(&self, me: usize) -> bool {
        self.is_synced(me) && self.holds_all_leases(me)
    }

    /// Returns `true` if node `me` holds all the leases that it needs to commit a put-if-absent. Unlike
    /// `has_read_leases`, this does not require the node to be up to date.
    pub(crate) fn holds_all_leases(&self, me: usize) -> bool {
        self.all_leases_held_for(me) > 0
    }

    /// Returns how many more ticks `holds_all_leases` will stay `true` if no lease is renewed.
    pub(crate) fn all_leases_held_for(&self, me: usize) -> u8 {
        let node = &self.nodes[me];
        let grantors = if self.copies == 1 { node.ring } else { self.owners(node.ring) } & !only(me);
        let shortest = each(grantors).map(|grantor| node.lease[grantor]).min().unwrap_or(LEASE);
        if self.is_owner(me) && node.complete { shortest } else { 0 }
    }

    /// Asks every member which version of the key it holds. If `refused_is_gone` is set, a member that
    /// refuses the connection is treated as dead.
    pub(crate) fn query_all(&self, me: usize, refused_is_gone: bool) -> Responses {
        let ring = self.nodes[me].ring;
        // Skip a non-owner that has handed off its records, but only while its lease to `me` is valid. After
        // that, the non-owner could switch rings, become an owner and apply new writes.
        let is_bound = |node: &usize| self.nodes[me].lease[*node] > 0 && has(ring, me);
        let skipped: Set = each(self.nodes[me].drained).filter(is_bound).map(only).sum();
        let mut queried = self.others(me) & !skipped | only(me);
        // A member that uses a different ring responds with its member list. Query those members too.
        for other in each(queried).filter(|to| self.reaches(me, *to) && self.nodes[*to].ring != ring) {
            queried |= self.nodes[other].ring & self.others(me);
        }
        let responded: Set = each(queried).filter(|to| self.reaches(me, *to)).map(only).sum();
        let is_settled = |member: usize| {
            let is_gone = self.nodes[member].presence == Presence::Gone
                || refused_is_gone && has(self.refusing, member);
            let is_silent = || each(responded).all(|node| self.silent_for(node, member) >= SILENT_AFTER);
            has(responded, member) || is_gone || is_silent()
        };
        let knows = |member: usize| self.nodes[member].ring == ring && has(responded, member);
        let owners = self.owners(ring);
        let conclusive = each(owners).any(|owner| knows(owner) && self.has_read_leases(owner))
            || each(owners).any(|owner| knows(owner) && self.is_synced(owner))
                && each(owners).all(is_settled)
            || each(queried).all(is_settled);
        let newest = each(responded).map(|node| self.nodes[node].store).max().unwrap_or(0);
        Responses { responded, newest, conclusive }
    }

    /// Queries all members from node `me`, and returns the non-owners that have handed off all their records.
    ///
    /// Returns an empty set if a responding node uses a different ring, or if an unreachable node could hold
    /// a newer record.
    pub(crate) fn drained(&self, me: usize) -> Set {
        let (ring, found) = (self.nodes[me].ring, self.query_all(me, false));
        let is_settled = found.conclusive && each(found.responded).all(|node| self.nodes[node].ring == ring);
        let others = each(found.responded & !self.owners(ring) & !only(me));
        others.filter(|node| is_settled && self.nodes[*node].lagging == 0).map(only).sum()
    }

    /// Returns whether the node has been isolated long enough to declare all the others dead.
    pub(crate) fn is_isolated(&self, node: usize) -> bool {
        self.blocked_for >= REPORT_TIMEOUT && self.blocked[node] == self.all() & !only(node)
    }

    /// Returns `true` if a node holds a newer version than an acknowledged put-if-absent wrote. If the key is
    /// a lock, this means that a second client's write can overwrite the lock holder's.
    ///
    /// Always returns `false` if the model also has unconditional writes.
    pub(crate) fn has_superseded_create(&self) -> bool {
        let mut granted = self.ops.iter().filter(|op| op.phase == Phase::Acknowledged);
        self.ops.iter().all(|op| op.kind == Kind::Create)
            && granted.any(|op| self.nodes.iter().any(|node| node.store > op.version))
    }

    /// Returns a description of the violation if more than one put-if-absent succeeded.
    pub(crate) fn double_grant(&self) -> Option<String> {
        let granted = self.ops.iter().filter(|op| op.phase == Phase::Acknowledged && op.kind == Kind::Create);
        (granted.count() > 1).then(|| "two creates granted".into())
    }

    /// Returns a description of the invariant violated in this state, if any.
    pub(crate) fn violation(&self, refused_is_gone: bool) -> Option<String> {
        let acknowledged = || self.ops.iter().filter(|op| op.phase == Phase::Acknowledged);
        if let Some(violation) = self.double_grant() {
            return Some(violation);
        }
        acknowledged().next()?;
        for reader in each(self.all()).filter(|reader| self.is_running(*reader)) {
            let here = self.nodes[reader].store;
            let by_read_leases = self.has_read_leases(reader).then_some((here, "using read leases"));
            let responses = self.query_all(reader, refused_is_gone);
            let in_failover = responses.conclusive.then_some((responses.newest, "in a failover"));
            for (version, how) in by_read_leases.into_iter().chain(in_failover) {
                if let Some(op) = acknowledged().find(|op| op.version > version && self.must_see(op, reader))
                {
                    return Some(format!(
                        "node {reader} reads version {version} {how}, but version {} was acknowledged",
                        op.version
                    ));
                }
            }
        }
        None
    }

    /// Returns `true` if a read on node `reader` must see the write `op`. In general, this is the case if
    /// `reader` can reach a member that holds the write.
    ///
    /// There are two exceptions:
    ///
    /// - The write may be lost if the only node that holds it is falsely declared dead.
    /// - During a network partition, both sides serve requests. A read may miss the other side's writes.
    fn must_see(&self, op: &Op, reader: usize) -> bool {
        each(self.all()).any(|holder| {
            let is_member = has(self.nodes[reader].ring, holder)
                && (op.acked_while_connected || has(self.nodes[holder].ring, reader));
            self.nodes[holder].store >= op.version
                && self.reaches(reader, holder)
                && (is_member || op.acked_while_connected && op.acked_by_dead_node)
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
            acked_while_connected: false,
            acked_by_dead_node: false,
        }
    }
}
