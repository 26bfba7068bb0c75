//! The clients of one counter. Each sends its next request as soon as it has a reply, and checks
//! every reply.

use rand::RngExt;
use rand::seq::IndexedRandom;
use shoal_replication::Epoch;
use shoal_replication::logs::RequestId;

use crate::cluster::Cluster;
use crate::coordinator::Operation;
use crate::store::{Increment, Key};
use crate::{Host, Ms};

/// The clients start within this time, so that their requests are in different phases.
pub(crate) const RAMP_UP_MS: Ms = 10;

/// Two clients that increment a key, and one that reads it.
#[derive(Clone)]
pub(crate) struct Counter {
    pub(crate) key: Key,
    /// The count once every increment so far is applied exactly once.
    pub(crate) issued: u64,
    /// The highest count that an increment has returned.
    acknowledged: u64,
    /// Whether a write was in flight when an election changed the slot's row.
    pub(crate) has_met_election: bool,
    clients: [Client; 3],
}

#[derive(Clone, Copy)]
struct Client {
    host: Host,
    operation: Operation,
    starts: Ms,
    call: Option<Call>,
}

/// A request in flight, and the state when it was sent.
#[derive(Clone, Copy)]
struct Call {
    id: RequestId,
    sent: Ms,
    epoch: Option<Epoch>,
    acknowledged: u64,
}

impl Counter {
    /// Creates clients at some of `hosts`, for a key that has the given count.
    pub(crate) fn new(cluster: &mut Cluster, hosts: &[Host], key: Key, count: u64) -> Counter {
        let write = Operation::Write(Increment::new(key, 1));
        let clients = [write, write, Operation::Read(key)].map(|operation| Client {
            host: *hosts.choose(&mut cluster.rng).expect("a host for clients"),
            operation,
            starts: cluster.world.now + cluster.rng.random_range(0..RAMP_UP_MS),
            call: None,
        });
        Counter {
            key,
            issued: count,
            acknowledged: count,
            has_met_election: false,
            clients,
        }
    }

    pub(crate) fn send(&mut self, cluster: &mut Cluster) {
        let now = cluster.world.now;
        for client in self
            .clients
            .iter_mut()
            .filter(|client| client.call.is_none() && client.starts <= now)
        {
            if let Operation::Write(increment) = client.operation {
                self.issued += increment.amount;
            }
            let id = cluster.submit(client.host, client.operation);
            let epoch = epoch_at(cluster, client.host, self.key);
            client.call = Some(Call {
                id,
                sent: now,
                epoch,
                acknowledged: self.acknowledged,
            });
        }
    }

    pub(crate) fn receive(&mut self, cluster: &mut Cluster) {
        let key = self.key;
        for client in &mut self.clients {
            let Some(call) = client.call else { continue };
            if let Operation::Write(_) = client.operation {
                self.has_met_election |= call.epoch != epoch_at(cluster, client.host, key);
            }

            let Some(outcome) = cluster.world.outcomes.remove(&call.id) else {
                continue;
            };
            client.call = None;
            let count =
                outcome.unwrap_or_else(|refusal| panic!("a request for {key:?} failed: {refusal}"));
            assert!(count <= self.issued, "a write to {key:?} was applied twice");

            let wait = cluster.world.now - call.sent;
            let report = &mut cluster.world.monitor.report;
            if let Operation::Read(_) = client.operation {
                assert!(count >= call.acknowledged, "a read of {key:?} was stale");
                report.read_wait = report.read_wait.max(wait);
            } else {
                assert!(count > call.acknowledged, "a write to {key:?} was lost");
                report.write_wait = report.write_wait.max(wait);
                self.acknowledged = self.acknowledged.max(count);
            }
        }
    }

    /// Sends no further request.
    pub(crate) fn stop(&mut self) {
        for client in &mut self.clients {
            client.starts = Ms::MAX;
        }
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.clients.iter().any(|client| client.call.is_some())
    }

    pub(crate) fn has_write_in_flight(&self) -> bool {
        self.acknowledged < self.issued
    }
}

fn epoch_at(cluster: &Cluster, host: Host, key: Key) -> Option<Epoch> {
    cluster.node(host).routes.row(key.slot).map(|row| row.epoch)
}
