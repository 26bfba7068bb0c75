//! The state of a small cluster with one slot and one key, and read-only predicates on that state.
//!
//! Times are stored as remaining ticks, so states that differ only in absolute time are equal. All clocks run
//! at the same rate. Sets of nodes are bitmasks, and a `ring` is the set of members in one node's ring.

/// Maximum number of nodes.
pub(crate) const NODES: usize = 4;
/// Length of a lease, in ticks.
pub(crate) const LEASE: u8 = 2;
/// The number of ticks without contact after which `query_all` no longer needs a response from a member.
/// Slightly shorter than a lease.
const SILENT_AFTER: u8 = 1;
/// The number of ticks without contact after which a node stops waiting for a member's sync report. A sync
/// report comes with each lease, and tells the lease holder whether it may be missing writes.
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
    /// The members that may be missing this node's record, and that this node must therefore sync.
    pub(crate) lagging: Set,
    /// The non-owners that are known to have handed off all their records. Until the next tick, this node
    /// skips them when it queries all members.
    pub(crate) drained: Set,
    pub(crate) complete: bool,
    /// The members that have told this node whether it may be missing their writes (a sync report).
    /// `out_of_sync` holds those that said it may.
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
    /// The coordinator has queried the members. It has sent the operation to one owner, along with the newest
    /// record that it found.
    FailingOver,
    /// The owner has stored the write and is replicating it to the nodes in `left`. If a node is unreachable,
    /// the acknowledgment is delayed until its lease expires, in `wait` ticks.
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
    /// The coordinator's ring, or `None` if the owner has already applied the write.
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
    /// The version assigned by the coordinator. A retry reuses it if an owner may have applied the write.
    pub(crate) version: u8,
    /// If the owner switched rings during this operation, the number of ticks until its leases from the old
    /// ring expire. Otherwise 0.
    pub(crate) former_leases: u8,
    /// Whether an owner may have applied the write.
    pub(crate) is_tried: bool,
    /// An earlier attempt that the coordinator has stopped waiting for. The owner may still apply or
    /// replicate it at any time.
    pub(crate) late: Option<Late>,
    /// Whether the write was acknowledged while all nodes could reach each other.
    pub(crate) acked_while_connected: bool,
    /// Whether the write was acknowledged by a node that the others had declared dead.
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

    /// Returns the number of ticks since `from` last received anything from `to`.
    fn silent_for(&self, from: usize, to: usize) -> u8 {
        let silent = self.nodes[to].silent.unwrap_or(0);
        if has(self.blocked[from] | self.refusing, to) { silent.max(self.blocked_for) } else { silent }
    }

    pub(crate) fn has_timed_out(&self, from: usize, to: usize) -> bool {
        !self.reaches(from, to) && self.silent_for(from, to) >= REPORT_TIMEOUT
            || self.nodes[to].presence == Presence::Gone && !has(self.nodes[from].ring, to)
    }

    /// Returns the members from which a node requests sync reports.
    pub(crate) fn others(&self, me: usize) -> Set {
        (self.nodes[me].ring | self.nodes[me].departed) & !only(me)
    }

    pub(crate) fn is_owner(&self, me: usize) -> bool {
        self.nodes[me].presence == Presence::Member && has(self.owners(self.nodes[me].ring), me)
    }

    /// Returns whether node `me` has granted an unexpired lease under a ring other than its current one.
    /// Ignores the lease granted to `coordinator`.
    pub(crate) fn has_conflicting_lease(&self, me: usize, coordinator: Option<usize>) -> bool {
        let node = &self.nodes[me];
        let conflicts = |grant: &Grant| grant.left > 0 && ![grant.ring, grant.requested].contains(&node.ring);
        (0..NODES).any(|other| Some(other) != coordinator && conflicts(&node.granted[other]))
    }

    /// Returns whether the node is an owner that is not known to be missing writes. Every member must have
    /// sent its sync report or timed out.
    pub(crate) fn is_synced(&self, me: usize) -> bool {
        let node = &self.nodes[me];
        self.is_owner(me) && node.complete && node.out_of_sync == 0
    }

    pub(crate) fn has_read_leases(&self, me: usize) -> bool {
        self.is_synced(me) && self.holds_all_leases(me)
    }

    /// Returns `true` if node `me` holds all the leases that it needs to commit a put-if-absent. Unlike
    /// `has_read_leases`, this does not require the node to be in sync.
    pub(crate) fn holds_all_leases(&self, me: usize) -> bool {
        self.all_leases_held_for(me) > 0
    }

    /// Returns the number of ticks for which `holds_all_leases` remains true.
    pub(crate) fn all_leases_held_for(&self, me: usize) -> u8 {
        let node = &self.nodes[me];
        let grantors = if self.copies == 1 { node.ring } else { self.owners(node.ring) } & !only(me);
        let shortest = each(grantors).map(|grantor| node.lease[grantor]).min().unwrap_or(LEASE);
        if self.is_owner(me) && node.complete { shortest } else { 0 }
    }

    /// Queries all members for their record. If `refused_is_gone` is set, a member that refuses the
    /// connection is treated as dead.
    pub(crate) fn query_all(&self, me: usize, refused_is_gone: bool) -> Responses {
        let ring = self.nodes[me].ring;
        // Skip the non-owners that have handed off their records, but only while `me` holds their leases.
        // After its lease expires, such a node may become an owner in another ring and apply new writes.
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
    /// Returns an empty set if a responder uses a different ring, or if a node that did not respond could
    /// hold a newer record.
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

    /// Returns `true` if a put-if-absent was acknowledged, but some node holds a newer version. If the key is
    /// used as a lock, replicating the newer version would give the lock to a different client. Always
    /// returns `false` if the model includes other kinds of operation.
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
    /// There are two special cases:
    ///
    /// - The write may be lost if the only node that holds it acknowledges it and is then falsely declared
    ///   dead.
    /// - During a network partition both sides serve requests, so a reader need not see the other side's
    ///   writes.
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
