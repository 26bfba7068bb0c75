//! The actions of a node: it serves an operation, sends copies, asks for a lease, and takes up a new ring.

use crate::rules::{Model, Rule};
use crate::world::{Given, Kind, LEASE, Late, NODES, Node, Op, Phase, Presence, Set, World, each, has, only};

impl Model {
    /// An owner does an operation, or hands it back to the coordinator.
    pub(crate) fn serve(&self, world: &mut World, op: usize) -> Option<()> {
        let Op { owner, phase, ring, kind, .. } = world.ops[op];
        world.is_awake(owner).then_some(())?;
        if !self.has_quorum(world, owner, kind) {
            world.ops[op].phase = Phase::Idle;
            return Some(());
        }
        let goes_by_mine = ring == world.nodes[owner].ring;
        // A primary that may lack the record asks everybody for it.
        if phase == Phase::Sent && kind == Kind::Create && goes_by_mine && world.rules_alone(owner) {
            let found = world.ask_all(owner, !self.has(Rule::RefusedIsNotGone));
            if found.conclusive {
                world.nodes[owner].store = found.newest;
                decide(world, op);
            } else {
                world.ops[op].phase = Phase::Idle;
            }
            return Some(());
        }
        let may_act = match phase {
            Phase::Sent => goes_by_mine && world.has_read_leases(owner),
            _ => goes_by_mine && self.may_act_in_failover(world, owner),
        };
        if may_act {
            decide(world, op);
        } else {
            world.ops[op].phase = Phase::Idle;
        }
        Some(())
    }

    fn may_act_in_failover(&self, world: &World, owner: usize) -> bool {
        let node = &world.nodes[owner];
        let unheard_of = each(world.others(owner) & !node.reported);
        let mut missing = unheard_of.filter(|member| world.reaches(owner, *member));
        // With one copy, no other owner could object to a write, so the owner's reports must be as fresh as a lease.
        let is_stale = |member: usize| world.reaches(owner, member) && node.lease[member] == 0;
        let is_alone = world.copies == 1 && each(world.others(owner)).any(is_stale);
        let has_heard = !is_alone && missing.next().is_none() || !self.has(Rule::HearFirst);
        let is_bound = self.has(Rule::OldLeases) && world.is_bound_elsewhere(owner, None);
        world.is_owner(owner) && has_heard && !is_bound
    }

    pub(crate) fn copy(&self, world: &mut World, op: usize, to: usize) -> Option<()> {
        let Op { owner, phase, ring, version, kind, former_leases, .. } = world.ops[op];
        let Phase::Copying { left, wait, degraded } = phase else { return None };
        world.is_awake(owner).then_some(())?;
        let left = left & !only(to);
        let is_owner = has(world.owners(ring), to);
        let mut phase = Phase::Copying { left, wait, degraded };
        if world.reaches(owner, to) {
            let had = world.nodes[to].store;
            let is_bound = self.has(Rule::BoundCopies) && world.is_bound_elsewhere(to, Some(owner));
            let is_elsewhere = (world.nodes[to].ring != ring || is_bound) && is_owner;
            receive(world, to, version);
            if world.nodes[to].ring != ring && self.has(Rule::ForeignCopies) {
                world.nodes[to].lagging |= world.owners(world.nodes[to].ring) & !only(to);
            }
            let has_leases = world.has_read_leases(owner) || former_leases > 0;
            let is_doubtful = (had > version || is_elsewhere) && !has_leases;
            // A create is decided where the key is absent, so its deciding owner has seen no other record.
            let is_beside = is_owner && had != 0 && had != version;
            if kind == Kind::Create && is_beside {
                phase = Phase::Failed;
            } else if is_doubtful {
                phase = Phase::Idle;
            }
        } else {
            let refuses = world.nodes[to].presence == Presence::Gone
                || has(world.refusing, to) && !self.has(Rule::RefusedIsNotGone);
            let given = world.nodes[owner].granted[to];
            let may_answer = !refuses && given.asked == given.ring;
            let until = if may_answer && self.has(Rule::WaitForLease) { given.left } else { 0 };
            phase = Phase::Copying { left, wait: wait.max(until), degraded: degraded || is_owner };
            if has(world.owners(world.nodes[owner].ring), to) {
                world.nodes[owner].lagging |= only(to);
            }
        }
        world.ops[op].phase = phase;
        Some(())
    }

    /// An owner does a write, or sends the rest of its copies, though the coordinator has given it up.
    pub(crate) fn do_late(&self, world: &mut World, op: usize) -> Option<()> {
        let Op { late, version, kind, .. } = world.ops[op];
        let Late { owner, asked_by, mut left } = late?;
        world.is_awake(owner).then_some(())?;
        world.ops[op].late = None;
        if let Some(ring) = asked_by {
            let held = world.nodes[owner].store;
            let is_due = if kind == Kind::Put { held < version } else { held == 0 };
            let may_act = ring == world.nodes[owner].ring && world.has_read_leases(owner);
            if !is_due || !may_act || !self.has_quorum(world, owner, kind) {
                return Some(());
            }
            world.nodes[owner].store = version;
            left = left_of(world, owner);
        }
        for to in each(left) {
            if world.reaches(owner, to) {
                receive(world, to, version);
                if world.nodes[to].ring != world.nodes[owner].ring && self.has(Rule::ForeignCopies) {
                    world.nodes[to].lagging |= world.owners(world.nodes[to].ring) & !only(to);
                }
            } else {
                world.nodes[owner].lagging |= only(to) & world.owners(world.nodes[owner].ring);
            }
        }
        Some(())
    }

    pub(crate) fn ask(&self, world: &mut World, from: usize, to: usize) -> Option<()> {
        (world.reaches(from, to)).then_some(())?;
        let coordinator = &world.nodes[from];
        // A node that is not an owner needs no leases once all members have reported.
        (world.is_owner(from) || !coordinator.complete || self.skips_bystanders).then_some(())?;
        let ring = coordinator.ring;
        if world.nodes[to].granted[from].left > 0 {
            world.nodes[to].granted[from].asked = ring;
        }
        let is_bound = self.has(Rule::OneTable) && world.is_bound_elsewhere(to, Some(from));
        if world.nodes[to].ring != ring || is_bound {
            return Some(());
        }
        world.nodes[to].granted[from] = Given { ring, asked: ring, left: LEASE };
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
    /// Discards all reports and leases, after a pause or a change of the ring.
    pub(crate) fn forget(&mut self) {
        (self.complete, self.reported, self.out_of_sync, self.lease) = (false, 0, 0, [0; NODES]);
    }
}

/// An owner decides an operation by its own store, and writes.
fn decide(world: &mut World, op: usize) {
    let Op { owner, kind, is_tried, .. } = world.ops[op];
    let held = world.nodes[owner].store;
    // It may be this very create, decided by an owner that did not answer. Nobody knows what that owner replaced.
    if kind == Kind::Create && held != 0 {
        world.ops[op].phase = Phase::Failed;
        return;
    }
    if held > world.ops[op].version {
        // A write that may have been done counts as done just before the newer one, which then has to reach all owners. Another one
        // gets a version that is newer still.
        world.ops[op].version = if is_tried { held } else { next_version(world) };
    }
    let phase = Phase::Copying { left: left_of(world, owner), wait: 0, degraded: false };
    world.ops[op] = Op { phase, ring: world.nodes[owner].ring, is_tried: true, ..world.ops[op] };
    world.nodes[owner].store = world.ops[op].version;
}

/// A version that is newer than all others.
pub(crate) fn next_version(world: &World) -> u8 {
    let held = world.nodes.iter().map(|node| node.store).chain(world.ops.iter().map(|op| op.version));
    held.max().unwrap_or(0) + 1
}

/// The nodes that need a copy of what an owner writes.
pub(crate) fn left_of(world: &World, owner: usize) -> Set {
    let node = &world.nodes[owner];
    let also_told = if node.complete { 0 } else { world.others(owner) & !node.reported };
    (world.owners(node.ring) | also_told) & !only(owner)
}

/// Receives a record. A node that does not own the slot passes it on.
pub(crate) fn receive(world: &mut World, to: usize, version: u8) {
    let owners = world.owners(world.nodes[to].ring);
    let node = &mut world.nodes[to];
    node.store = node.store.max(version);
    if !has(owners, to) || node.presence == Presence::Leaving {
        node.lagging |= owners & !only(to);
    }
}

/// A node adds or removes a member of its ring, as gossip told it.
pub(crate) fn learn(world: &mut World, me: usize, of: usize) -> Option<()> {
    (of != me || world.nodes[me].presence == Presence::Leaving).then_some(())?;
    let is_leaving = world.nodes[of].presence == Presence::Leaving;
    let old = world.owners(world.nodes[me].ring);
    let ring = world.nodes[me].ring ^ only(of);
    let new = world.owners(ring);
    let (leases, is_synced) = (world.rules_alone_for(me), world.is_synced(me));
    let node = &mut world.nodes[me];
    node.departed &= !only(of);
    if is_leaving && of != me {
        node.departed |= only(of);
    }
    (node.ring, node.bystanders) = (ring, 0);
    let stays = has(new, me);
    node.lagging = node.lagging & new | if stays { new & !old } else { new } & !only(me);
    node.forget();
    for op in world.ops.iter_mut().filter(|op| op.owner == me) {
        if op.former_leases == 0 && (op.kind == Kind::Create || is_synced) {
            op.former_leases = leases;
        }
    }
    Some(())
}

/// A node finds out that the others may have thought it dead.
pub(crate) fn wake(world: &mut World, me: usize) {
    world.nodes[me].forget();
    let left = left_of(world, me);
    for op in world.ops.iter_mut().filter(|op| op.owner == me) {
        op.former_leases = 0;
        if let (Kind::Create, Phase::Copying { .. }) = (op.kind, op.phase) {
            op.phase = Phase::Copying { left, wait: 0, degraded: false };
        }
    }
}
