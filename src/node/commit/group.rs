//! Group commit at the primary, for conditional writes and programs.
//!
//! A slot has at most one commit in flight. The operations that arrive meanwhile wait in a queue. They then
//! run in order on one [`Txn`], and only the last record of each key is stored and replicated.
//!
//! Plain writes do not queue. A group therefore stores its records only if none of its keys has changed since
//! it read them, and runs again otherwise (optimistic concurrency control; Kung and Robinson 1981).
//!
//! Invariant: an operation runs at most once, however often its coordinator sends it.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, timeout_at};

use super::confirm::{self, Commit};
use super::queue::{Group, OwnerResult, Scripted, Waiter};
use crate::commands::{Call, Context, Flags, ReplySize, RunScript, Tally, Txn, Write};
use crate::node::local::is_late;
use crate::node::message::{Refusal, RequestContext};
use crate::node::recent::Decision;
use crate::node::replicas::fetch;
use crate::node::request::owner::{OwnerResults, Versioned};
use crate::node::request::throttle::SHORT_TIME;
use crate::node::scripts::atomic::Attempt;
use crate::node::scripts::engine::Start;
use crate::node::scripts::time::Times;
use crate::node::{Node, Operation, Outcome};
use crate::runtime::{MemoryPermit, SMALL_VALUE_BYTES, run_to_completion, spawn};
use crate::store::Held;
use crate::types::{Key, Slot, UnixMs, UptimeMs, Version, is_injected};

/// How often a group runs before it gives up because plain writes keep changing its keys, or because its scripts keep
/// using other ones. The coordinators then retry.
const ATTEMPTS_MAX: usize = 8;
/// The maximum number of operations in a group that has scripts. It keeps a run well below the lease period.
const SCRIPTED_OPERATIONS_MAX: usize = 32;

/// Executes conditional operations as the primary of their keys. Returns the results in request order.
pub(crate) async fn submit(
    node: &Node,
    operations: &[Versioned<'_>],
    context: RequestContext,
    deadline: Instant,
) -> OwnerResults {
    let (mut groups, mut pending) = (Vec::new(), SmallVec::<[_; 1]>::new());
    for &(version, operation) in operations {
        let ((result, receiver), context) = (oneshot::channel(), RequestContext { version, ..context });
        let waiter = Waiter {
            operation: operation.clone(),
            context,
            deadline,
            may_be_forgotten: false,
            was_put_back: false,
            result,
        };
        groups.extend(admit(node, waiter).and_then(|waiter| Group::start(node, waiter)));
        pending.push(Pending { node, slot: operation.key().slot(), receiver });
    }
    let mut results = OwnerResults::with_capacity(operations.len());
    if !groups.is_empty() {
        // Other operations queue behind these groups, so they must finish even if this request is canceled.
        let running = run_to_completion(run(groups));
        let _ = timeout_at(deadline, running).await;
    }
    for operation in &mut pending {
        results.push(operation.result(deadline).await);
    }
    results
}

/// An operation whose result has yet to be received. It leaves its slot's queue on drop.
struct Pending<'a> {
    node: &'a Node,
    slot: Slot,
    receiver: oneshot::Receiver<OwnerResult>,
}

impl Pending<'_> {
    async fn result(&mut self, deadline: Instant) -> OwnerResult {
        // Most results are there already, and need no timer.
        match self.receiver.try_recv() {
            Ok(result) => return result,
            Err(TryRecvError::Closed) => return Err(Refusal::Indeterminate),
            Err(TryRecvError::Empty) => {}
        }
        if let Ok(result) = timeout_at(deadline, &mut self.receiver).await {
            return result.unwrap_or(Err(Refusal::Indeterminate));
        }
        self.node.commit_queues.remove_abandoned(self.node, self.slot);
        self.receiver.try_recv().unwrap_or(Err(Refusal::Unconfirmed))
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if !self.receiver.is_terminated() {
            self.receiver.close();
            self.node.commit_queues.remove_abandoned(self.node, self.slot);
        }
    }
}

/// Returns the waiter if its operation is to run. Otherwise answers it, for example because it is a retry.
fn admit(node: &Node, mut waiter: Waiter) -> Option<Waiter> {
    let (operation, id, recent) = (&waiter.operation, waiter.context.version, &node.local.recent);
    let now = node.clock.uptime_ms();
    let result = match may_commit(node, operation.key().slot(), waiter.context, now) {
        // A commit is final, so reporting it needs no leases, and a former primary can do it too.
        false if operation.is_write() && recent.is_granted(id) => replay(node, operation, id),
        false => Err(Refusal::NotSynced),
        true if !operation.is_write() => return Some(waiter),
        true => match recent.begin(id) {
            Some(Decision::Granted) => replay(node, operation, id),
            // The first attempt is still in progress on this node. The coordinator will retry.
            Some(Decision::Open) => Err(Refusal::NotSynced),
            // The write will never be applied under this ID, so the coordinator can retry with a new one.
            Some(Decision::Refused) => Err(Refusal::Superseded(id)),
            Some(Decision::Indeterminate) => Err(Refusal::Indeterminate),
            Some(Decision::Deferred) | None => {
                // An earlier attempt may have run so long ago that it is forgotten, or before a restart. The
                // version of a `Put` or `Delete` would reveal that, but nothing stops a program from running again.
                let forgotten = recent.may_have_forgotten(id);
                waiter.may_be_forgotten = forgotten.is_some();
                let refusal = match (&waiter.operation, forgotten) {
                    (Operation::Run(_), Some(forgotten)) => Refusal::Superseded(forgotten),
                    (Operation::Run(_), None) if waiter.was_tried_before_start(now) => Refusal::Indeterminate,
                    _ => return Some(waiter),
                };
                waiter.refuse(node, refusal);
                return None;
            }
        },
    };
    // Sending cannot fail: `submit` holds the receiver.
    let _ = waiter.result.send(result);
    None
}

/// Returns the result of an operation that this node has committed under `id`.
fn replay(node: &Node, operation: &Operation, id: Version) -> OwnerResult {
    let Operation::Run(_) = operation else { return Ok(operation.replayed_outcome(id, false)) };
    let replies = node.local.recent.replies(id).ok_or(Refusal::Indeterminate)?;
    Ok(Outcome::Ran { replies, is_written: true, tally: Tally::default() })
}

/// Returns whether this node may commit in the slot. It must be the primary in the coordinator's ring, and
/// hold a lease from every other owner. Leases alone are not enough, because all owners can hold them at once.
fn may_commit(node: &Node, slot: Slot, context: RequestContext, now: UptimeMs) -> bool {
    let placement = node.ownership.placement();
    node.lifecycle.is_admitted()
        && placement.ring.primary(slot) == Some(node.id())
        && context.ring == placement.ring.fingerprint()
        && node.ownership.holds_all_leases(&placement, slot, now)
}

/// Runs groups of different slots, and replicates their commits together. Retries, and the groups that follow,
/// run on tasks of their own.
async fn run(groups: Vec<Group>) {
    let Some(node) = groups.first().map(|group| group.node.clone()) else { return };
    let mut fetched = fetch::missing(&node, groups.iter().flat_map(Group::keys)).await;
    let (mut alone, mut together) = (Vec::new(), Vec::new());
    for mut group in groups {
        group.accept(&mut fetched);
        if group.scripts().next().is_some() {
            spawn(run_scripted(group));
        } else if let Some(commit) = stage(group) {
            if commit.can_join(&together) { &mut together } else { &mut alone }.push(commit);
        }
    }
    if alone.is_empty() {
        return confirm::replicate(&node, together).await;
    }
    let frames = alone.into_iter().map(|commit| vec![commit]).chain([together]);
    Box::pin(join_all(frames.map(|commits| confirm::replicate(&node, commits)))).await;
}

/// Stages a group on a script thread, and replicates its commit.
async fn run_scripted(mut group: Group) {
    let node = group.node.clone();
    let tenant = group.scripts().next().map(|script| script.rights.tenant.clone()).unwrap_or_default();
    if group.scripted.is_none() {
        // A tenant must not spend another one's time on the script threads.
        let is_own = |waiter: &&Waiter| waiter.script_tenant().is_none_or(|other| other == tenant);
        group.truncate(group.waiters.iter().take_while(is_own).count().clamp(1, SCRIPTED_OPERATIONS_MAX));
        let times = node.reserve_times(group.scripts().count());
        group.scripted = Some(Box::new(Scripted { times, keys: Vec::new() }));
    }
    // The operations that fit in the group may have no script.
    if group.scripts().next().is_none() {
        return confirm::replicate(&node, stage(group).into_iter().collect()).await;
    }
    let staged = node.scripts.run(&tenant, group.deadline(), |start| {
        if start == Start::Later
            && let Some(next) = group.leave_slot()
        {
            spawn(run_boxed(next));
        }
        move || {
            if !group.take_slot() {
                return None;
            }
            // Other scripts may have had the slot meanwhile, and the time must not go back.
            if start == Start::Later {
                let times = group.node.reserve_times(group.scripts().count());
                group.scripted.iter_mut().for_each(|scripted| scripted.times = times);
            }
            stage(group)
        }
    });
    confirm::replicate(&node, staged.await.into_iter().flatten().collect()).await;
}

/// Runs one group. The future is boxed, because `run` and the tasks that it spawns refer to each other.
fn run_boxed(group: Group) -> BoxFuture<'static, ()> {
    run(vec![group]).boxed()
}

/// Ends a group and starts the next one.
pub(super) fn finish(group: Group) {
    if let Some(next) = group.next() {
        spawn(run_boxed(next));
    }
}

/// What a group's operations did to a private copy of their keys.
pub(super) struct Evaluated {
    /// For each operation, its result and whether it changed a key.
    pub(super) results: Vec<(OwnerResult, bool)>,
    pub(super) writes: Vec<Write>,
    reads: Vec<(Key, Option<Version>)>,
    /// The records from before the commit, if its writes must be atomic.
    pub(super) before: Option<Vec<(Key, Held)>>,
}

/// Runs a group's operations and stores their writes. Returns the commit to replicate. If there is none, the
/// group is finished or has been handed to another task.
fn stage(mut group: Group) -> Option<Commit> {
    let node = group.node.clone();
    if group.is_suspended() {
        group.refuse(&Refusal::NotSynced);
    }
    for _ in 0..ATTEMPTS_MAX {
        let (now, slot, placement) = (node.clock.now(), group.slot, node.ownership.placement_full());
        let is_refused = |waiter: &mut Waiter| {
            waiter.deadline <= Instant::now() || !may_commit(&node, slot, waiter.context, now.ms())
        };
        group.waiters.extract_if(.., is_refused).for_each(|waiter| waiter.refuse(&node, Refusal::NotSynced));
        let evaluated = evaluate(&mut group, now.ms());
        if group.turn.is_some() {
            group.charge(node.clock.now().since(now));
        }
        let Some(mut evaluated) = evaluated else {
            // Keeping the thread keeps the slot, so no later script overtakes these.
            let Some(mut fetched) = node.scripts.block_on(fetch::missing(&node, group.keys())) else {
                spawn(run_boxed(group));
                return None;
            };
            group.accept(&mut fetched);
            continue;
        };
        // A request of a few bytes can produce a value of several megabytes, so groups take turns for memory.
        let bytes = evaluated.writes.iter().map(Write::new_bytes).sum();
        if bytes > SMALL_VALUE_BYTES && !node.local.commit_memory.try_charge(&mut group.memory, bytes) {
            spawn(run_with_memory(group, bytes));
            return None;
        }
        let is_hidden = evaluated.before.is_some() && placement.ring.owners(slot).len() > 1;
        // The control thread can change the ring while the operations run, and the new ring has no leases yet.
        let is_same_ring = || Arc::ptr_eq(&placement, &node.ownership.placement());
        match node.local.commit(&evaluated.writes, &evaluated.reads, is_hidden, is_same_ring, now.ms()) {
            Ok(()) => {
                record_uses(&group, &evaluated, now.ms());
                // A replica must not report a record as a conflict that this node has seen and counted as deleted.
                if let Some(ignored) = &group.ignored {
                    for write in &mut evaluated.writes {
                        write.base = write.base.max(ignored.get(&write.key).copied());
                    }
                }
                let mut commit = Commit::new(group, evaluated, placement, now.ms());
                if commit.has_writes() {
                    return Some(commit);
                }
                commit.grant();
                commit.finish();
                return None;
            }
            // An expensive program would hold the slot for a multiple of its time limit.
            Err(Refusal::Superseded(_)) if group.turn.is_some() => break,
            Err(Refusal::Superseded(_)) => {}
            // Do not let one operation's refusal fail the others.
            Err(Refusal::OutOfMemory | Refusal::TooLarge(_)) if group.waiters.len() > 1 => group.truncate(1),
            Err(refusal) => group.refuse(&refusal),
        }
    }
    group.refuse(&Refusal::NotSynced);
    finish(group);
    None
}

async fn run_with_memory(mut group: Group, bytes: usize) {
    group.memory = MemoryPermit::default();
    match timeout_at(group.deadline(), group.node.local.commit_memory.reserve(bytes)).await {
        Ok(Ok(memory)) => group.memory = memory,
        Ok(Err(_)) => group.refuse(&Refusal::Overloaded),
        // The next run refuses the operations that have timed out.
        Err(_) => {}
    }
    run_boxed(group).await;
}

/// Runs the operations in order. If they take too long, or if their writes or replies grow too large, leaves the rest to
/// the next group. Returns `None` if scripts have used further keys, so that the group must start again.
fn evaluate(group: &mut Group, now: UptimeMs) -> Option<Evaluated> {
    loop {
        let mut keys: SmallVec<[&Key; 4]> = group.keys().collect();
        keys.dedup();
        let held = group.node.local.store.snapshot(keys, now);
        let records = held.iter().map(|(key, held)| (key.clone(), held.clone().into_record()));
        let times = group.scripted.as_ref().map(|scripted| scripted.times);
        // Each run must make the same random choices, or a script would use other keys each time.
        let context = group.node.command_context(now);
        let context = Context { seed: times.map_or(context.seed, Times::seed), ..context };
        let (mut txn, mut results) = (Txn::new(records, context), Vec::new());
        let mut scripts = Attempt {
            node: &group.node,
            slot: group.slot,
            now,
            times: times.unwrap_or_default(),
            undeclared: Vec::new(),
            cpu_time: None,
        };
        let started = Instant::now();
        let has_time = |(index, _): &(usize, _)| *index == 0 || started.elapsed() < SHORT_TIME;
        let overflow = group.waiters.iter().enumerate().take_while(has_time).find_map(|(_, waiter)| {
            let result = match is_outdated(waiter, &held, now) {
                true => Err(Refusal::Outdated(group.node.local.latest_version())),
                false => apply(waiter, &mut txn, &mut scripts),
            };
            if let Err(
                refusal @ (Refusal::TooLarge(_)
                | Refusal::NeedsMemory(_)
                | Refusal::NeedsTurn
                | Refusal::Overloaded
                | Refusal::CrossSlot),
            ) = result
            {
                return Some(refusal);
            }
            let is_written = result.is_ok() && txn.changed_keys() > 0;
            results.push((result, is_written));
            None
        });
        // A script that has reached a limit could find more keys in every run.
        if let Some(scripted) = group.scripted.as_mut().filter(|_| !scripts.undeclared.is_empty())
            && !matches!(overflow, Some(Refusal::NeedsTurn | Refusal::Overloaded | Refusal::TooLarge(_)))
        {
            scripted.keys.append(&mut scripts.undeclared);
            return None;
        }
        match overflow {
            Some(refusal) if results.is_empty() => group.waiters.remove(0).refuse(&group.node, refusal),
            Some(_) => group.truncate(results.len()),
            None => {
                if results.len() < group.waiters.len() {
                    group.truncate(results.len());
                }
                let (writes, reads) = txn.finish();
                let is_atomic = writes.len() > 1
                    && group.waiters.iter().any(|waiter| waiter.operation.has_several_keys());
                return Some(Evaluated { results, writes, reads, before: is_atomic.then_some(held) });
            }
        }
    }
}

/// Returns whether a write was delayed for so long that the store may have forgotten a newer one. The write's
/// old version must not bring back a key that was deleted in the meantime.
fn is_outdated(waiter: &Waiter, held: &[(Key, Held)], now: UptimeMs) -> bool {
    let assigned_at = waiter.context.assigned_at;
    let is_forgotten = |(_, held): &(Key, Held)| matches!(held, Held::Nothing { low_water_mark, .. } if *low_water_mark >= Some(assigned_at.into()));
    is_late(assigned_at, now)
        && waiter.operation.is_write()
        && held.iter().any(is_forgotten)
        && !is_injected("late-write-is-fresh")
}

/// Applies one operation to `txn`. After [`Refusal::TooLarge`], [`Refusal::NeedsMemory`],
/// [`Refusal::NeedsTurn`], [`Refusal::Overloaded`] or [`Refusal::CrossSlot`], `txn` must be discarded. Any other
/// refusal leaves it unchanged.
fn apply(waiter: &Waiter, txn: &mut Txn, scripts: &mut Attempt<'_>) -> OwnerResult {
    let (node, key, id) = (scripts.node, waiter.operation.key(), waiter.context.version);
    let (new, condition) = match &waiter.operation {
        Operation::Run(program) => {
            node.local.store.make_room(program.calls().iter().map(Call::argument_bytes).sum(), scripts.now);
            scripts.cpu_time = None;
            let run_script: RunScript<'_> =
                &mut |txn, script| scripts.run(txn, script, program.turn.is_some());
            let replies = node.throttle.run(program, txn, id, run_script)?;
            // Once a write is committed, its coordinator can no longer refuse it for lack of memory.
            if program.has(Flags::DATA) && program.has(Flags::WRITE) {
                let bytes = ReplySize::of(&replies).memory_bytes();
                if bytes > program.reserved_bytes.max(SMALL_VALUE_BYTES) {
                    return Err(Refusal::NeedsMemory(bytes));
                }
            }
            let tally = std::mem::take(&mut txn.tally);
            return Ok(Outcome::Ran { replies, is_written: txn.changed_keys() > 0, tally });
        }
        Operation::Put(_, new, condition) => (Some(new), condition),
        Operation::Delete(_, condition) => (None, condition),
        Operation::Get(_) => return Err(Refusal::Invalid("a plain read needs no commit".into())),
    };
    condition.check(txn.get(key).map(|entry| entry.version)).map_err(Refusal::PreconditionFailed)?;
    // The write must be stored under exactly its ID, so that another primary can recognize a retry.
    if let Some(held) = txn.version(key).filter(|held| *held >= id) {
        return Err(Refusal::Superseded(held));
    }
    txn.begin(id, UnixMs::default());
    let outcome = match new {
        Some(new) => {
            txn.put(key, new.clone()).map_err(|error| Refusal::TooLarge(error.message.into()))?;
            Outcome::Stored { version: id, degraded: false }
        }
        None => Outcome::Deleted { found: txn.delete(key), degraded: false },
    };
    txn.check_size()?;
    Ok(outcome)
}

/// Marks the keys that a group has only read as recently used.
fn record_uses(group: &Group, evaluated: &Evaluated, now: UptimeMs) {
    let local = &group.node.local;
    for (key, _) in evaluated.reads.iter().filter(|(_, version)| version.is_some()) {
        local.find(key, now);
    }
}
