//! Clients at all nodes contend for locks that are never released, all through the load.
//!
//! The checker of the history cannot see a lock change hands: it takes any write with an unknown outcome for a possible one.

use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Duration, sleep};

use super::{LOAD_MS, Load};
use crate::client::{Client, redis};
use crate::operation::{Action, Outcome};

/// The time between two locks.
const PERIOD_MS: u64 = 100;
/// The requests for one lock begin within this time, so that some are in flight together.
const SPREAD_MS: u64 = 20;
/// The number of the first lock's key. No other client uses such keys, and no flush covers them.
const FIRST_KEY: usize = 2000;

/// The key of a lock, and the tokens of the requests that it was granted to.
pub(super) type Lock = (usize, Vec<String>);

impl Load {
    /// Requests each lock once at every node.
    pub(super) async fn contend_for_locks(&self, mut random: StdRng) -> Vec<Lock> {
        let request = async |key: usize, node: usize, at_ms: u64| {
            sleep(Duration::from_millis(at_ms)).await;
            let (token, mut client) = (format!("node{}", node + 1), Client::new(self.access.clone()));
            let outcome = client.perform(self.address(node), key, &Action::Create(token.clone())).await;
            matches!(outcome, Outcome::Stored { .. }).then_some(token)
        };
        let contend = |(key, at_ms): (usize, u64)| {
            let start = |node| request(key, node, at_ms + random.random_range(0..SPREAD_MS));
            let requests = join_all((0..self.schedule.nodes).map(start).collect::<Vec<_>>());
            async move { (key, requests.await.into_iter().flatten().collect()) }
        };
        join_all((FIRST_KEY..).zip((0..LOAD_MS).step_by(PERIOD_MS as usize)).map(contend)).await
    }

    /// No lock is granted twice, and each granted one still has the token of its holder.
    pub(super) async fn check_locks(&self, locks: &[Lock]) {
        for (key, granted) in locks {
            let holder = redis(self.address(0), &format!("GET k{key}")).await.unwrap_or_default();
            match &granted[..] {
                [] => {}
                [only] if *only == holder => {}
                [only] => self.fail(format!("a lock changed hands: k{key}, from {only} to {holder}")),
                _ => self.fail(format!("a lock granted twice: k{key}, to {granted:?}")),
            }
        }
    }
}
