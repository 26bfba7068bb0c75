//! Node actions: serving an operation, replicating it, requesting a lease, and switching to a new ring.

use crate::rules::{Model, Rule};
use crate::world::{Grant, Kind, LEASE, Late, NODES, Node, Op, Phase, Presence, Set, World, each, has, only};

impl Model {
    /// Executes an operation on the owner, or returns the operation to the coordinator if the owner cannot
    /// serve it.
    pub(crate) fn serve(&self, world: &mut World, op: usize) -> Option<()> {
        let Op { owner, phase, ring, kind, .. } = world.ops[op];
        world.is_running(owner).then_some(())?;
        if !self.has_quorum(world, owner, kind) {
            world.ops[op].phase = Phase::Idle;
            return Some(());
        }
        let rings_match = ring == world.nodes[owner].ring;
        // Another member may hold the key even if the primary does not. The primary therefore queries all
        // members before it commits a put-if-absent.
        if phase == Phase::Sent && kind == Kind::Create && rings_match && world.holds_all_leases(owner) {
            let found = world.query_all(owner, !self.has(Rule::RefusedIsNotGone));
            if found.conclusive {
                world.nodes[owner].store = found.newest;
                commit(world, op);
            } else {
                world.ops[op].phase = Phase::Idle;
            }
            return Some(());
        }
        let may_act = match phase {
            Phase::Sent => rings_match && world.has_read_leases(owner),
            _ => rings_match && self.may_act_in_failover(world, owner),
        };
        if may_act {
            commit(world, op);
        } else {
            world.ops[op].phase = Phase::Idle;
        }
        Some(())
    }

    fn may_act_in_failover(&self, world: &World, owner: usize) -> bool {
        let node = &world.nodes[owner];
        let unreported = each(world.others(owner) & !node.reported);
        let mut missing = unreported.filter(|member| world.reaches(owner, *member));
        // With `--copies 1`, no second owner can tell this owner that its ring is outdated. So the owner
        // needs a valid lease from every reachable member. A lease shows that both nodes use the same ring.
        let is_stale = |member: usize| world.reaches(owner, member) && node.lease[member] == 0;
        let has_stale_lease = world.copies == 1 && each(world.others(owner)).any(is_stale);
        let has_reports =
            !has_stale_lease && missing.next().is_none() || !self.has(Rule::ReportsBeforeFailover);
        let has_conflicting_lease =
            self.has(Rule::NoOldLeasesInFailover) && world.has_conflicting_lease(owner, None);
        world.is_owner(owner) && has_reports && !has_conflicting_lease
    }

    pub(crate) fn replicate(&self, world: &mut World, op: usize, to: usize) -> Option<()> {
        let Op { owner, phase, ring, version, kind, former_leases, .. } = world.ops[op];
        let Phase::Replicating { left, wait, degraded } = phase else { return None };
        world.is_running(owner).then_some(())?;
        let left = left & !only(to);
        let is_owner = has(world.owners(ring), to);
        let mut phase = Phase::Replicating { left, wait, degraded };
        if world.reaches(owner, to) {
            let had = world.nodes[to].store;
            let has_conflicting_lease =
                self.has(Rule::ReportConflictingLease) && world.has_conflicting_lease(to, Some(owner));
            let ring_mismatch = (world.nodes[to].ring != ring || has_conflicting_lease) && is_owner;
            receive(world, to, version);
            if world.nodes[to].ring != ring && self.has(Rule::MarkForeignWrites) {
                world.nodes[to].lagging |= world.owners(world.nodes[to].ring) & !only(to);
            }
            let has_leases = world.has_read_leases(owner) || former_leases > 0;
            let is_doubtful = (had > version || ring_mismatch) && !has_leases;
            // The primary stored the put-if-absent because it found no record. If another owner holds a
            // different record, the key did exist, so the put-if-absent fails.
            let has_conflict = is_owner && had != 0 && had != version;
            if kind == Kind::Create && has_conflict {
                phase = Phase::Failed;
            } else if is_doubtful {
                phase = Phase::Idle;
            }
        } else {
            let refuses = world.nodes[to].presence == Presence::Gone
                || has(world.refusing, to) && !self.has(Rule::RefusedIsNotGone);
            let grant = world.nodes[owner].granted[to];
            let may_serve = !refuses && grant.requested == grant.ring;
            let until = if may_serve && self.has(Rule::WaitForLease) { grant.left } else { 0 };
            phase = Phase::Replicating { left, wait: wait.max(until), degraded: degraded || is_owner };
            if has(world.owners(world.nodes[owner].ring), to) {
                world.nodes[owner].lagging |= only(to);
            }
        }
        world.ops[op].phase = phase;
        Some(())
    }

    /// Runs the rest of a write after the coordinator has stopped waiting for it. The owner applies the write
    /// if necessary, and then replicates it.
    pub(crate) fn apply_late(&self, world: &mut World, op: usize) -> Option<()> {
        let Op { late, version, kind, .. } = world.ops[op];
        let Late { owner, coordinator_ring, mut left } = late?;
        world.is_running(owner).then_some(())?;
        world.ops[op].late = None;
        if let Some(ring) = coordinator_ring {
            let held = world.nodes[owner].store;
            let is_due = if kind == Kind::Put { held < version } else { held == 0 };
            let may_act = ring == world.nodes[owner].ring && world.has_read_leases(owner);
            if !is_due || !may_act || !self.has_quorum(world, owner, kind) {
                return Some(());
            }
            world.nodes[owner].store = version;
            left = replication_targets(world, owner);
        }
        for to in each(left) {
            if world.reaches(owner, to) {
                receive(world, to, version);
                if world.nodes[to].ring != world.nodes[owner].ring && self.has(Rule::MarkForeignWrites) {
                    world.nodes[to].lagging |= world.owners(world.nodes[to].ring) & !only(to);
                }
            } else {
                world.nodes[owner].lagging |= only(to) & world.owners(world.nodes[owner].ring);
            }
        }
        Some(())
    }

    pub(crate) fn request_lease(&self, world: &mut World, from: usize, to: usize) -> Option<()> {
        (world.reaches(from, to)).then_some(())?;
        let coordinator = &world.nodes[from];
        // A non-owner requests leases only to learn whether it has missed writes, so it stops once all
        // members have answered. With `skips_drained` it continues, because `query_all` can skip a member
        // only while that member's lease is valid.
        (world.is_owner(from) || !coordinator.complete || self.skips_drained).then_some(())?;
        let ring = coordinator.ring;
        if world.nodes[to].granted[from].left > 0 {
            world.nodes[to].granted[from].requested = ring;
        }
        let has_conflicting_lease =
            self.has(Rule::SingleRingLeases) && world.has_conflicting_lease(to, Some(from));
        if world.nodes[to].ring != ring || has_conflicting_lease {
            return Some(());
        }
        world.nodes[to].granted[from] = Grant { ring, requested: ring, left: LEASE };
        let is_out_of_sync = has(world.nodes[to].lagging, from);
        let coordinator = &mut world.nodes[from];
        coordinator.lease[to] = LEASE;
        coordinator.reported |= only(to);
        coordinator.out_of_sync =
            coordinator.out_of_sync & !only(to) | if is_out_of_sync { only(to) } else { 0 };
        Some(())
    }
}

impl Node {
    /// Discards the node's leases, and everything that other members have told it about writes it missed.
    /// Called after a pause or a ring change.
    pub(crate) fn discard_leases(&mut self) {
        (self.complete, self.reported, self.out_of_sync, self.lease) = (false, 0, 0, [0; NODES]);
    }
}

/// Evaluates an operation against the owner's local store and applies it.
fn commit(world: &mut World, op: usize) {
    let Op { owner, kind, is_tried, .. } = world.ops[op];
    let held = world.nodes[owner].store;
    // A put-if-absent fails if any record exists, even a record written by its own earlier attempt. That
    // attempt does not prove that the key was absent: it may have missed an owner that had the key.
    if kind == Kind::Create && held != 0 {
        world.ops[op].phase = Phase::Failed;
        return;
    }
    if held > world.ops[op].version {
        // The owner holds a newer version. A write that was never applied just gets a higher version. But if
        // an earlier attempt may have applied the write, the newer version may have overwritten it. In that
        // case, replicate the newer version instead.
        world.ops[op].version = if is_tried { held } else { next_version(world) };
    }
    let phase = Phase::Replicating { left: replication_targets(world, owner), wait: 0, degraded: false };
    world.ops[op] = Op { phase, ring: world.nodes[owner].ring, is_tried: true, ..world.ops[op] };
    world.nodes[owner].store = world.ops[op].version;
}

/// Returns a version that is newer than all existing versions.
pub(crate) fn next_version(world: &World) -> u8 {
    let held = world.nodes.iter().map(|node| node.store).chain(world.ops.iter().map(|op| op.version));
    held.max().unwrap_or(0) + 1
}

/// Returns the nodes to which `owner` must replicate a write.
pub(crate) fn replication_targets(world: &World, owner: usize) -> Set {
    let node = &world.nodes[owner];
    let unreported = if node.complete { 0 } else { world.others(owner) & !node.reported };
    (world.owners(node.ring) | unreported) & !only(owner)
}

/// Stores a record on node `to`. If `to` is not an owner or is leaving, it must later pass the record on to
/// the owners.
pub(crate) fn receive(world: &mut World, to: usize, version: u8) {
    let owners = world.owners(world.nodes[to].ring);
    let node = &mut world.nodes[to];
    node.store = node.store.max(version);
    if !has(owners, to) || node.presence == Presence::Leaving {
        node.lagging |= owners & !only(to);
    }
}

/// Applies a gossip update: adds member `of` to the ring of node `me`, or removes it from that ring.
pub(crate) fn learn(world: &mut World, me: usize, of: usize) -> Option<()> {
    (of != me || world.nodes[me].presence == Presence::Leaving).then_some(())?;
    let is_leaving = world.nodes[of].presence == Presence::Leaving;
    let old = world.owners(world.nodes[me].ring);
    let ring = world.nodes[me].ring ^ only(of);
    let new = world.owners(ring);
    let (leases, is_synced) = (world.all_leases_held_for(me), world.is_synced(me));
    let node = &mut world.nodes[me];
    node.departed &= !only(of);
    if is_leaving && of != me {
        node.departed |= only(of);
    }
    (node.ring, node.drained) = (ring, 0);
    let stays = has(new, me);
    node.lagging = node.lagging & new | if stays { new & !old } else { new } & !only(me);
    node.discard_leases();
    for op in world.ops.iter_mut().filter(|op| op.owner == me) {
        if op.former_leases == 0 && (op.kind == Kind::Create || is_synced) {
            op.former_leases = leases;
        }
    }
    Some(())
}

/// Called when node `me` may have been declared dead. Discards its leases, and restarts the replication of
/// its pending put-if-absent writes.
pub(crate) fn resume(world: &mut World, me: usize) {
    world.nodes[me].discard_leases();
    let left = replication_targets(world, me);
    for op in world.ops.iter_mut().filter(|op| op.owner == me) {
        op.former_leases = 0;
        if let (Kind::Create, Phase::Replicating { .. }) = (op.kind, op.phase) {
            op.phase = Phase::Replicating { left, wait: 0, degraded: false };
        }
    }
}
