//! The workload of blocking pops. A producer pushes numbered jobs through any node, and each node has
//! a worker that blocks without a timeout.
//!
//! Invariants: a job is taken once. One may be missing for each pop whose outcome is unknown. A pop
//! fails only when any other request may. No job is left once the cluster has recovered.

use std::collections::BTreeSet;
use std::rc::Rc;

use futures_util::future::{join, join_all};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Duration, sleep};

use super::rmw::to_outcome;
use super::{Workload, now_ms, sleep_until};
use crate::client::{Connection, Failure, redis};
use crate::operation::{Action, Operation, Outcome};

const KEY: usize = 3_200;
const PAUSE_MS: std::ops::Range<u64> = 1..300;
/// How often a worker checks whether its node is up, as a keepalive would.
const KEEPALIVE_MS: u64 = 200;

/// A push or a pop.
struct Request {
    operation: Operation,
    /// The job, unless a pop has not returned one.
    job: Option<String>,
    /// Whether it has changed the list, if that is known.
    is_applied: Option<bool>,
}

impl Workload {
    /// Runs the workload until the cluster has recovered, and checks it.
    pub(super) async fn work_on_jobs(self: Rc<Workload>, random: StdRng) {
        let workers = (0..self.schedule.total_nodes()).map(|node| self.take_jobs(node));
        let produce = async {
            let pushes = self.push_jobs(random).await;
            sleep_until(self.recovered_ms - KEEPALIVE_MS).await;
            let left = redis(self.address(0), &format!("LLEN k{KEY}")).await;
            if !left.as_ref().is_ok_and(|left| left == ":0") {
                self.fail(format!("lost wake-up: the jobs left are {left:?}"));
            }
            pushes
        };
        let (pushes, pops) = join(produce, join_all(workers)).await;
        self.check_jobs(&pushes, &Vec::from_iter(pops.into_iter().flatten()));
    }

    async fn push_jobs(&self, mut random: StdRng) -> Vec<Request> {
        let mut pushes = Vec::new();
        while now_ms() < self.until_ms {
            if let Some(node) = self.random_node(&mut random) {
                let job = format!("job{}", pushes.len());
                let operation = self.begin_unrecorded(KEY, node, Action::Create(job.clone()));
                let reply = redis(self.address(node), &format!("RPUSH k{KEY} {job}")).await;
                pushes.push(self.end_request(operation, Some(job), reply));
            }
            sleep(Duration::from_millis(random.random_range(PAUSE_MS))).await;
        }
        pushes
    }

    async fn take_jobs(&self, node: usize) -> Vec<Request> {
        let mut pops = Vec::new();
        loop {
            let operation = self.begin_unrecorded(KEY, node, Action::Delete);
            let start_ms = now_ms();
            let pop = async {
                let mut connection = Connection::open(self.address(node)).await?;
                let replies = connection.pipeline(&[format!("BLPOP k{KEY} 0")]).await?;
                Ok(replies.concat().pop().unwrap_or_default())
            };
            let until_down = async {
                while self.injected.borrow().was_up(node, start_ms, now_ms()) {
                    sleep(Duration::from_millis(KEEPALIVE_MS)).await;
                }
            };

            let reply = tokio::select! {
                biased;
                () = sleep_until(self.recovered_ms), if start_ms < self.recovered_ms => return pops,
                () = until_down => Err(match now_ms() == start_ms {
                    true => Failure::NotSent,
                    false => Failure::Unknown("node is down".into()),
                }),
                reply = pop => reply,
            };
            if let Some(job) = reply.clone().ok().filter(|job| job.starts_with("job")) {
                pops.push(self.end_request(operation, Some(job), Ok(":1".into())));
            } else {
                pops.push(self.end_request(operation, None, reply));
                sleep(Duration::from_millis(KEEPALIVE_MS)).await;
            }
            if now_ms() >= self.recovered_ms {
                return pops;
            }
        }
    }

    fn end_request(
        &self,
        mut operation: Operation,
        job: Option<String>,
        reply: Result<String, Failure>,
    ) -> Request {
        let (outcome, is_applied) = to_outcome(reply);
        operation.end = Some((self.history.borrow_mut().next_time(now_ms()), outcome));
        Request {
            operation,
            job,
            is_applied,
        }
    }

    fn check_jobs(&self, pushes: &[Request], pops: &[Request]) {
        let schedule = self.injected.borrow();
        let anomalies = schedule.allowed_anomalies(KEY);

        for Request { operation, .. } in pops.iter().filter(|pop| pop.job.is_none()) {
            let allowed = anomalies.failed_request(operation).map(Some);
            let violation = || format!("an unexpected error: {operation}");
            self.record("blocking pop", allowed.ok_or_else(violation));
        }

        let mut last = self.begin_unrecorded(KEY, 0, Action::Get);
        last.end = Some((
            self.history.borrow_mut().next_time(now_ms()),
            Outcome::Missing,
        ));
        let mut unknown = Vec::from_iter(pops.iter().filter(|pop| pop.is_applied.is_none()));
        unknown.sort_by_key(|pop| pop.operation.span().1);
        let mut unknown = unknown.into_iter();
        let pushed = BTreeSet::from_iter(pushes.iter().map(|push| &push.job));
        if let Some(pop) = pops
            .iter()
            .find(|pop| pop.job.is_some() && !pushed.contains(&pop.job))
        {
            self.fail(format!("blocking pop with a wrong job: {:?}", pop.job));
        }

        for push in pushes {
            let (job, pushed) = (push.job.as_deref().unwrap_or_default(), &push.operation);
            let takers = pops.iter().filter(|pop| pop.job == push.job);
            let takers = Vec::from_iter(takers.map(|pop| pop.operation.context()));
            let (allowed, violation) = match (push.is_applied, &takers[..]) {
                (Some(true), []) => {
                    let lost = anomalies.lost_append(pushed.context(), last.context());
                    // The earliest pop that can have taken it.
                    let took_it = |pop: &Request| pop.operation.span().1 >= pushed.start.ms;
                    if lost.is_none() && unknown.any(took_it) {
                        continue;
                    }
                    (lost, "lost")
                }
                (Some(false), [_, ..]) => (None, "taken although its push was refused"),
                (_, &[first, second, ..]) => (
                    (anomalies.lost_append(first, second))
                        .or_else(|| anomalies.lost_append(second, first)),
                    "taken twice",
                ),
                _ => continue,
            };
            let violation = || format!("a wrong result: {job} is {violation}: {pushed}");
            self.record("blocking pop", allowed.map(Some).ok_or_else(violation));
        }
    }
}
