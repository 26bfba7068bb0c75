//! Group commit for busy keys (DeWitt et al. 1984). A lock passes from one transaction to the next
//! in about five round trips. Transactions that need a key which another of their node is writing
//! therefore wait at the node, and then run in order as one. Those that cannot write stay out,
//! because a group can fail or get stuck where a read must not.
//!
//! Invariant: a transaction that waits here holds no lock, and a group never mixes API keys.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::exec::{Exec, Report};
use crate::node::batch::Finished;
use crate::node::deadline::Deadline;
use crate::node::error::NodeError;
use crate::replication::transaction::Mode;
use crate::replication_driver::Claim;
use crate::runtime::spawn;
use crate::types::{Key, is_injected};

const MEMBERS_MAX: usize = 64;
/// How far the deadlines of a group's members may be apart. All of them time out with the first.
const DEADLINE_SPREAD_MAX: Duration = Duration::from_millis(100);
/// A transaction with more keys runs alone, because round trips are a small part of its cost.
pub(super) const KEYS_MAX: usize = 32;

/// A member gets its commands back if they must run alone.
type Member = (Box<Exec>, oneshot::Sender<Result<Finished, Box<Exec>>>);

/// The keys that a tenant's transactions at this node are writing, each with those that wait for
/// it.
#[derive(Clone, Default)]
pub(in crate::node) struct Groups(Arc<Mutex<BTreeMap<Key, VecDeque<Member>>>>);

/// Marks keys as busy. Dropping it starts the next group of each.
pub(super) struct Busy {
    groups: Groups,
    keys: Vec<Key>,
}

impl Groups {
    /// Marks the keys that `claims` write as busy. If any of their keys is busy already, returns
    /// the busiest instead.
    pub(super) fn enter(&self, claims: &[Claim]) -> Result<Busy, Key> {
        let mut queues = self.0.lock();
        let busy = claims
            .iter()
            .filter_map(|claim| queues.get_key_value(&claim.key));
        if let Some((key, _)) = busy.max_by_key(|(key, queue)| (queue.len(), *key)) {
            return Err(key.clone());
        }

        let mut keys = Vec::new();
        for Claim { key, mode, .. } in claims {
            if *mode == Mode::Exclusive && queues.insert(key.clone(), VecDeque::new()).is_none() {
                keys.push(key.clone());
            }
        }
        Ok(Busy {
            groups: self.clone(),
            keys,
        })
    }

    /// Runs `exec` in a group of the key. Returns it if it must run alone, which it also does if no
    /// group has started by its deadline.
    pub(super) async fn join(&self, key: &Key, exec: Box<Exec>) -> Result<Finished, Box<Exec>> {
        let deadline = deadline_of(&exec);
        let (sender, mut result) = oneshot::channel();
        match self.0.lock().get_mut(key) {
            Some(queue) => queue.push_back((exec, sender)),
            None => return Err(exec),
        }

        let result = match timeout_at(deadline, &mut result).await {
            Ok(result) => result,
            Err(_) => {
                self.dismiss_late(key);
                result.await
            }
        };
        result.unwrap_or_else(|_| {
            let reason = "the transaction was interrupted, and may have been applied".into();
            let error = NodeError::ForwardFailed(reason);
            Ok(Finished::of(Err(error), Report::default()))
        })
    }

    /// Gives the members whose deadlines have passed their commands back.
    fn dismiss_late(&self, key: &Key) {
        let mut queues = self.0.lock();
        let Some(queue) = queues.get_mut(key) else {
            return;
        };
        for (exec, sender) in mem::take(queue) {
            if exec.deadline.is_some_and(Deadline::has_passed) {
                // A member waits until the node stops.
                let _ = sender.send(Err(exec));
            } else {
                queue.push_back((exec, sender));
            }
        }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        for key in self.keys.drain(..) {
            let mut queues = self.groups.0.lock();
            let Some(queue) = queues.get_mut(&key).filter(|queue| !queue.is_empty()) else {
                queues.remove(&key);
                continue;
            };
            let members = queue.drain(..next_group_len(queue)).collect();
            drop(queues);

            let groups = self.groups.clone();
            // The node may be stopping.
            if tokio::runtime::Handle::try_current().is_ok() {
                let keys = vec![key];
                spawn(run(members, Busy { groups, keys }));
            }
        }
    }
}

/// Returns how many members at the front of `queue`, which is not empty, run together.
fn next_group_len(queue: &VecDeque<Member>) -> usize {
    let mut earliest = deadline_of(&queue[0].0);
    let mut latest = earliest;
    let fits = |(exec, _): &&Member| {
        earliest = earliest.min(deadline_of(exec));
        latest = latest.max(deadline_of(exec));
        latest - earliest <= DEADLINE_SPREAD_MAX || is_injected("group-shares-timeout")
    };
    queue.iter().take(MEMBERS_MAX).take_while(fits).count()
}

fn deadline_of(exec: &Exec) -> Instant {
    exec.deadline
        .expect("a waiting transaction should have a deadline")
        .at()
}

async fn run(members: Vec<Member>, _busy: Busy) {
    let (mut execs, senders): (Vec<Exec>, Vec<_>) = members
        .into_iter()
        .map(|(exec, sender)| (*exec, sender))
        .unzip();
    let mut finished = Exec::run_group(&mut execs).await.into_iter();
    for (exec, sender) in execs.into_iter().zip(senders) {
        // A member waits until the node stops.
        let _ = sender.send(finished.next().ok_or_else(|| Box::new(exec)));
    }
}
