//! Group commit for busy keys (DeWitt et al. 1984). A lock passes from one transaction to the next
//! in about five round trips. Transactions that need a key which another of their node is writing
//! therefore wait at the node, and then run in order as one. Those that cannot write stay out,
//! because a group can fail or get stuck where a read must not.
//!
//! Invariant: a transaction that waits here holds no lock, and a group never mixes API keys.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::exec::{Exec, Finished};
use crate::node::{Claim, Mode};
use crate::runtime::spawn;
use crate::types::Key;

const MEMBERS_MAX: usize = 64;
/// A transaction with more keys runs alone, because round trips are a small part of its cost.
pub(super) const KEYS_MAX: usize = 32;

/// A key, and the name of the API key that uses it.
pub(super) type Name = (Key, Option<Arc<str>>);
/// A member gets its commands back if they must run alone.
type Member = (Box<Exec>, oneshot::Sender<Result<Finished, Box<Exec>>>);

/// The keys that this node's transactions are writing, each with those that wait for it.
#[derive(Clone, Default)]
pub(super) struct Groups(Arc<Mutex<BTreeMap<Name, VecDeque<Member>>>>);

/// Marks keys as busy. Dropping it starts the next group of each.
pub(super) struct Busy {
    groups: Groups,
    names: Vec<Name>,
}

impl Groups {
    /// Marks the keys that `claims` write as busy. If any of their keys is busy already, returns
    /// the busiest instead.
    pub(super) fn enter(&self, tenant: Option<&Arc<str>>, claims: &[Claim]) -> Result<Busy, Name> {
        let name = |claim: &Claim| (claim.key.clone(), tenant.cloned());
        let mut queues = self.0.lock();
        let busy = claims
            .iter()
            .filter_map(|claim| queues.get_key_value(&name(claim)));
        if let Some((name, _)) = busy.max_by_key(|(name, queue)| (queue.len(), *name)) {
            return Err(name.clone());
        }
        let written = claims
            .iter()
            .filter(|claim| claim.mode == Mode::Exclusive)
            .map(name);
        let names = written
            .filter(|name| queues.insert(name.clone(), VecDeque::new()).is_none())
            .collect();
        Ok(Busy {
            groups: self.clone(),
            names,
        })
    }

    /// Runs `exec` in a group of the key. Returns it if it must run alone.
    pub(super) async fn join(&self, name: &Name, exec: Box<Exec>) -> Result<Finished, Box<Exec>> {
        let (sender, result) = oneshot::channel();
        match self.0.lock().get_mut(name) {
            Some(queue) => queue.push_back((exec, sender)),
            None => return Err(exec),
        }
        result.await.unwrap_or_else(|_| Ok(Finished::interrupted()))
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        for name in self.names.drain(..) {
            let mut queues = self.groups.0.lock();
            let Some(queue) = queues.get_mut(&name).filter(|queue| !queue.is_empty()) else {
                queues.remove(&name);
                continue;
            };
            let members = queue.drain(..queue.len().min(MEMBERS_MAX)).collect();
            drop(queues);

            let groups = self.groups.clone();
            // The node may be stopping.
            if tokio::runtime::Handle::try_current().is_ok() {
                spawn(async move {
                    run(
                        members,
                        Busy {
                            groups,
                            names: vec![name],
                        },
                    )
                    .await;
                });
            }
        }
    }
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
