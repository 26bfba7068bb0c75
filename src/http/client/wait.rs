//! Reads that wait for a key (`Prefer: wait`), and those that take a lease to fill it (`?fill=`).
//!
//! A lease prevents a stampede, as in memcached (Nishtala et al. 2013). It is a placeholder in the
//! key itself, and its holder stores the value on the condition of the placeholder's version.
//!
//! Invariant: any write, delete or flush of the key voids its lease, so a value that was computed
//! before one is never stored after it.

use std::time::Duration;

use hyper::header::{HeaderMap, HeaderName};
use tokio::time::{Instant, sleep_until};

use super::condition::{ReadConditions, Verdict};
use super::rmw;
use crate::commands::{Call, Program, Reply};
use crate::edge::{Completed, Denial, Edge, Principal, Routing};
use crate::feed::Watcher;
use crate::http::shared::error::{ApiError, excerpt};
use crate::http::shared::record::Requester;
use crate::node::{NodeError, Operation, Outcome};
use crate::runtime::Now;
use crate::security::Right;
use crate::types::{Condition, Entry, Key, NewValue, UnixMs, Version, is_injected};

/// The `Prefer` header (RFC 7240).
const PREFER: HeaderName = HeaderName::from_static("prefer");
/// The longest wait. It is well below the 60 s timeout that is common in proxies.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);
/// The longest lease. If its holder dies, nobody fills the key for that long.
const LEASE_MAX: Duration = Duration::from_secs(300);

/// How a read waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wait {
    timeout: Duration,
    /// The duration of the lease to take on a miss.
    lease: Option<Duration>,
}

/// A read that waits.
pub(super) struct Waiting<'a> {
    pub(super) edge: &'a Edge,
    pub(super) requester: Requester<'a>,
    pub(super) principal: &'a Principal,
    pub(super) read: &'a Operation,
    pub(super) conditions: Option<&'a ReadConditions>,
}

/// What a caller that wants to fill an absent key has found.
enum Claim {
    /// It has the lease with this version.
    Won(Version),
    /// Another caller has the lease, for at most this long.
    Held(Duration),
    /// The key has changed.
    Lost,
}

impl Wait {
    /// Parses `Prefer: wait=SECONDS` and the parameter `fill=SECONDS`. With `fill` alone, a read
    /// waits for as long as a lease like its own would last.
    pub(super) fn parse(
        headers: &HeaderMap,
        query: Option<&str>,
    ) -> Result<Option<Wait>, ApiError> {
        let mut parameters = query.into_iter().flat_map(|query| query.split('&'));
        let lease = parameters.find_map(|parameter| {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            (name == "fill").then_some(value)
        });
        let lease = lease.map(parse_lease).transpose()?;

        let timeout = match (preferred_wait(headers), lease) {
            (Some(text), _) => parse_timeout(text)?,
            (None, Some(lease)) => WAIT_MAX.min(lease + Duration::from_secs(1)),
            (None, None) => return Ok(None),
        };
        Ok(Some(Wait { timeout, lease }))
    }
}

impl Waiting<'_> {
    /// Returns the last read, and the version of the lease if the caller has got one. `started`
    /// becomes the end of the last sleep.
    pub(super) async fn run(
        &self,
        wait: Wait,
        started: &mut Now,
    ) -> Result<(Completed, Option<Version>), ApiError> {
        let key = self.read.key();
        if wait.lease.is_some() {
            self.principal.check(Right::Write, key)?;
        }

        let deadline = Instant::now() + wait.timeout;
        // Most reads need no watch, so the first one has none, and is repeated if it must wait.
        let mut watcher: Option<Watcher> = None;
        loop {
            let mut read = self.perform(self.read).await?;
            rmw::convert_to_read(&mut read.done)?;
            let mut ttl = match &read.done.outcome {
                Outcome::Hit(entry) if wait.lease.is_none() && self.is_known(entry) => {
                    entry.ttl_left(read.at.ms())
                }
                Outcome::Miss if wait.lease.is_some() || !self.expects_value() => None,
                _ => return Ok((read, None)),
            };

            let is_over = || Instant::now() >= deadline || self.edge.stopping.is_cancelled();
            let read = read.released();
            if let Some(lease) = wait.lease {
                match self.claim(key, lease).await? {
                    Claim::Won(version) => return Ok((read, Some(version))),
                    Claim::Held(left) => ttl = Some(left),
                    Claim::Lost if watcher.is_none() || !is_over() => ttl = Some(Duration::ZERO),
                    Claim::Lost => {}
                }
            }
            if is_over() && ttl != Some(Duration::ZERO) {
                return Ok((read, None));
            }

            if let Some(watcher) = &watcher {
                // An expiration is reported only when it is swept.
                let expiry = ttl.map(|ttl| Instant::now() + ttl);
                self.sleep(watcher, expiry.map_or(deadline, |at| at.min(deadline)))
                    .await?;
                *started = self.edge.node.clock.now();
            }
            let watcher = watcher.get_or_insert_with(|| self.edge.node.feed.watcher(None));
            watcher.drain().for_each(drop);
            watcher.watch([key]);
        }
    }

    /// Whether the client has this version already.
    fn is_known(&self, entry: &Entry) -> bool {
        self.verdict(entry) == Verdict::NotModified
    }

    /// Whether the client has a version, so that a miss is news to it.
    fn expects_value(&self) -> bool {
        self.conditions
            .is_some_and(ReadConditions::has_known_version)
    }

    fn verdict(&self, entry: &Entry) -> Verdict {
        let evaluate = |conditions: &ReadConditions| conditions.evaluate(entry.version);
        self.conditions.map_or(Verdict::Send, evaluate)
    }

    /// Takes the lease on a key that a read has missed, unless another caller has it. It looks first,
    /// because even a refused write goes to every replica.
    async fn claim(&self, key: &Key, lease: Duration) -> Result<Claim, NodeError> {
        let metadata = Program::new(Call::new("metadata", key.clone(), []), UnixMs::default());
        let metadata = metadata.expect("a call with one key should have one slot");
        let Completed { done, at, .. } = self.perform(&metadata.into()).await?;

        let condition = match &done.outcome {
            Outcome::Ran { replies, .. } => match replies.first() {
                Some(Reply::Metadata(entry)) if !entry.is_placeholder() => return Ok(Claim::Lost),
                Some(Reply::Metadata(entry)) => match entry.ttl_left(at.ms()) {
                    Some(left) if left <= LEASE_MAX => return Ok(Claim::Held(left)),
                    // A command such as `PERSIST` has voided the lease, and left the placeholder.
                    _ => Condition::Versions(vec![entry.version]),
                },
                _ if is_injected("lease-is-unconditional") => Condition::Always,
                _ => Condition::Absent,
            },
            _ => return Ok(Claim::Lost),
        };

        let put = Operation::Put(key.clone(), NewValue::placeholder(lease).into(), condition);
        match self.perform(&put).await {
            Ok(stored) => Ok(stored
                .done
                .outcome
                .version()
                .map_or(Claim::Lost, Claim::Won)),
            Err(NodeError::PreconditionFailed(_)) => Ok(Claim::Lost),
            Err(error) => Err(error),
        }
    }

    async fn perform(&self, operation: &Operation) -> Result<Completed, NodeError> {
        let will_send = |entry: &Entry| self.verdict(entry) == Verdict::Send;
        let tenant = self.requester.tenant;
        self.edge
            .perform(tenant, operation, Routing::Cluster, will_send)
            .await
    }

    async fn sleep(&self, watcher: &Watcher, until: Instant) -> Result<(), Denial> {
        let Requester { caller, tenant, .. } = self.requester;
        let blocked = caller.block();
        tokio::select! {
            biased;
            () = self.edge.authorizer.until_changed(self.principal) => return Err(Denial::UnknownKey),
            () = watcher.fired() => {}
            () = sleep_until(until) => {}
            () = self.edge.stopping.cancelled() => {}
        }
        drop(blocked);
        tenant.turn(&caller.cpu).await;
        Ok(())
    }
}

/// Returns the value of `wait` in the `Prefer` headers.
pub(super) fn preferred_wait(headers: &HeaderMap) -> Option<&str> {
    let values = headers.get_all(PREFER).into_iter();
    let values = values.filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .find_map(|preference| {
            let (name, value) = preference.split(';').next()?.split_once('=')?;
            name.trim()
                .eq_ignore_ascii_case("wait")
                .then(|| value.trim().trim_matches('"'))
        })
}

fn parse_timeout(text: &str) -> Result<Duration, ApiError> {
    let timeout = text.parse().ok().map(Duration::from_secs);
    timeout.filter(|timeout| *timeout <= WAIT_MAX).ok_or_else(|| {
        ApiError::invalid(format!(
            "invalid wait {} in the Prefer header: must be a whole number of seconds from 0 to {}",
            excerpt(text),
            WAIT_MAX.as_secs()
        ))
    })
}

fn parse_lease(text: &str) -> Result<Duration, ApiError> {
    let lease = text
        .parse()
        .ok()
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let range = Duration::from_millis(1)..=LEASE_MAX;
    lease.filter(|lease| range.contains(lease)).ok_or_else(|| {
        ApiError::invalid(format!(
            "invalid fill {}: must be a number of seconds from 0.001 to {}",
            excerpt(text),
            LEASE_MAX.as_secs()
        ))
    })
}
