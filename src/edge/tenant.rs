//! Tenants, which share the node's memory and CPU. The API keys of one name are one tenant. All
//! anonymous clients together are another, and so are the connections that have yet to
//! authenticate.
//!
//! Invariant: a tenant that exhausts its share of a budget leaves some of it to the others. The
//! overdrafts, and the queues at other nodes, know no tenant.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::bodies::{BodyLimiter, NoteGrowth};
use super::cpu::{CpuMeter, CpuShare};
use super::limits::Limits;
use super::principal::Principal;
use super::slow_log::SlowLog;
use crate::node::{BATCH_OPERATIONS_MAX, NodeError, Share};
use crate::pubsub::Accounts;
use crate::runtime::{Account, AccountRules, MemoryBudget, MemoryPermit, Overdraft};
use crate::telemetry::{Counter, Limit, Metrics};

/// The memory that one operation uses while it is in flight, apart from its values.
const OPERATION_BYTES: usize = 2 << 10;

/// The memory that a tenant gets for each use, however much the others hold.
const GUARANTEED_BYTES: usize = 64 << 10;

/// The number of scans of a few keys that a tenant may have in flight.
const SAMPLES_MAX: u32 = 16;

/// All tenants of a node.
pub(crate) struct Tenants {
    /// Connections without a valid credential. Anybody can use up this share, so it is small.
    pub(crate) unauthenticated: Arc<Tenant>,
    /// Admin requests, which must get through while clients overload the node.
    pub(crate) operators: Arc<Tenant>,
    anonymous: Arc<Tenant>,
    /// By the name of the API key. A tenant is kept when its key is revoked, because it may still
    /// hold memory.
    named: RwLock<BTreeMap<String, Arc<Tenant>>>,
    resources: Resources,
}

/// What the tenants share.
struct Resources {
    limits: Limits,
    budget: MemoryBudget,
    /// A request can need both, so requests and responses have one each.
    overdrafts: [Overdraft; 2],
    note_growth: NoteGrowth,
    metrics: Arc<Metrics>,
}

/// One tenant's share of the node. It has an account for each use of memory, so that slow uploads
/// cannot block responses, and neither can block small requests.
pub(crate) struct Tenant {
    /// The name of the API key, if there is one.
    pub(crate) name: Option<Arc<str>>,
    /// The number of commands received.
    pub(crate) requests: Counter,
    /// The number of Redis writes that were acknowledged although a replica lacked them.
    pub(crate) degraded_writes: AtomicU64,
    pub(crate) slow_log: parking_lot::Mutex<SlowLog>,
    /// Requests that are being received or wait to be executed.
    pub(crate) bodies: BodyLimiter,
    /// Values and key listings in responses.
    pub(crate) responses: Account,
    /// Subscriptions, and their unread messages.
    pub(crate) subscribers: Accounts,
    /// Tracked keys, and their unread invalidations. They fill whatever they may take, so they do
    /// not share the account of the subscriptions.
    pub(super) tracked: Account,
    operations: Account,
    /// The most that one batch reserves in `operations`, which is always available to the tenant.
    batch_bytes_max: usize,
    /// A page of a scan takes all permits while it is read, and a sample takes one.
    scanning: Semaphore,
    scan_timeout: Duration,
    /// What its commands may use once they are admitted.
    pub(crate) share: Arc<Share>,
    pub(super) cpu: CpuShare,
}

impl Tenants {
    pub(crate) fn new(limits: &Limits, note_growth: NoteGrowth, metrics: Arc<Metrics>) -> Tenants {
        let budget = MemoryBudget::new(limits.body_memory_bytes, metrics.clone());
        let resources = Resources {
            limits: limits.clone(),
            budget,
            overdrafts: Default::default(),
            note_growth,
            metrics,
        };
        Tenants {
            unauthenticated: resources.tenant("", limits.body_memory_bytes / 32),
            operators: resources.client(""),
            anonymous: resources.client(""),
            named: RwLock::default(),
            resources,
        }
    }

    /// Returns the tenant that pays for the requests of `principal`.
    pub(crate) fn of(&self, principal: &Principal) -> Arc<Tenant> {
        let name = match principal {
            Principal::Anonymous => return self.anonymous.clone(),
            Principal::Trusted => return self.operators.clone(),
            Principal::Client(grant) => &grant.name,
        };
        if let Some(tenant) = self.named.read().get(name) {
            return tenant.clone();
        }
        self.named
            .write()
            .entry(name.clone())
            .or_insert_with(|| self.resources.client(name))
            .clone()
    }

    /// The most memory that one connection can reserve without the overdraft, in bytes.
    pub(crate) fn connection_bytes_max(&self) -> usize {
        self.resources.budget.permit_bytes_max()
    }

    /// The value of `--max-body-memory`.
    pub(crate) fn bytes_max(&self) -> usize {
        self.resources.budget.bytes_max()
    }

    /// Changes the memory budget that the tenants share.
    pub(crate) fn resize(&self, bytes_max: usize) {
        self.resources.budget.resize(bytes_max);
    }

    /// Adds up `bytes` over all tenants.
    pub(super) fn sum(&self, bytes: impl Fn(&Tenant) -> usize) -> usize {
        let mut sum = 0;
        self.for_each(|tenant| sum += bytes(tenant));
        sum
    }

    pub(crate) fn for_each(&self, mut visit: impl FnMut(&Tenant)) {
        let named = self.named.read();
        let all = [&self.unauthenticated, &self.operators, &self.anonymous]
            .into_iter()
            .chain(named.values());
        for tenant in all {
            visit(tenant);
        }
    }
}

impl Resources {
    fn client(&self, name: &str) -> Arc<Tenant> {
        self.tenant(name, self.limits.body_memory_bytes / 4)
    }

    /// Creates a tenant whose connections may use `buffer_bytes_max` for small buffers.
    fn tenant(&self, name: &str, buffer_bytes_max: usize) -> Arc<Tenant> {
        let Resources {
            limits,
            budget,
            overdrafts,
            note_growth,
            metrics,
        } = self;

        let budget = budget.for_holder();
        let account = |bytes_max, overdraft| {
            budget.account(AccountRules {
                bytes_min: GUARANTEED_BYTES,
                bytes_max,
                overdraft,
                limit: Limit::BodyMemory,
            })
        };
        let [requests, responses] = overdrafts
            .clone()
            .map(|overdraft| account(usize::MAX, Some(overdraft)));
        let buffers = account(buffer_bytes_max, None);

        let bytes_max = limits.requests * OPERATION_BYTES;
        let batch_bytes_max = bytes_max
            .min(limits.body_memory_bytes / 8)
            .min(BATCH_OPERATIONS_MAX * OPERATION_BYTES)
            / OPERATION_BYTES
            * OPERATION_BYTES;
        let operations = AccountRules {
            bytes_min: batch_bytes_max,
            bytes_max,
            overdraft: None,
            limit: Limit::Requests,
        };

        Arc::new(Tenant {
            name: (!name.is_empty()).then(|| name.into()),
            requests: metrics.requests_of(name),
            degraded_writes: AtomicU64::default(),
            slow_log: parking_lot::Mutex::default(),
            bodies: BodyLimiter::new(
                limits.body_timeout,
                buffers,
                requests,
                note_growth.clone(),
                metrics.clone(),
            ),
            share: Arc::new(Share::new(name, responses.clone())),
            responses,
            subscribers: Accounts {
                subscriptions: account(usize::MAX, None),
                messages: account(usize::MAX, None),
            },
            tracked: account(limits.body_memory_bytes / 4, None),
            operations: budget.account(operations),
            batch_bytes_max,
            scanning: Semaphore::new(SAMPLES_MAX as usize),
            scan_timeout: limits.body_timeout,
            cpu: CpuShare::new(),
        })
    }
}

impl Tenant {
    /// Waits until the connection of `meter` may start new work for this tenant.
    pub(crate) async fn turn(&self, meter: &CpuMeter) {
        meter.turn(&self.cpu).await;
    }

    /// Counts `operations` as in flight until the returned permit is dropped. Waits briefly for
    /// capacity.
    ///
    /// Call this after the request body has arrived, so that slow uploads do not count toward
    /// `--max-requests`. Do not call it for endpoints that respond immediately.
    ///
    /// # Errors
    /// Returns [`NodeError::Overloaded`] if the wait times out.
    pub(crate) async fn begin(&self, operations: usize) -> Result<MemoryPermit, NodeError> {
        let (mut permit, bytes) = (MemoryPermit::default(), operations * OPERATION_BYTES);
        self.operations
            .charge(&mut permit, bytes.min(self.batch_bytes_max))
            .await?;
        Ok(permit)
    }

    /// Waits until the tenant's earlier scans have each read a page. Call this before reserving
    /// memory for a page, so that waiting scans hold none.
    ///
    /// # Errors
    /// Returns [`NodeError::Overloaded`] if the wait times out.
    pub(crate) async fn begin_scan(&self) -> Result<SemaphorePermit<'_>, NodeError> {
        self.wait_to_scan(SAMPLES_MAX).await
    }

    /// Like [`Tenant::begin_scan`], for a few keys of a random slot.
    pub(crate) async fn begin_sample(&self) -> Result<SemaphorePermit<'_>, NodeError> {
        self.wait_to_scan(1).await
    }

    async fn wait_to_scan(&self, permits: u32) -> Result<SemaphorePermit<'_>, NodeError> {
        timeout(self.scan_timeout, self.scanning.acquire_many(permits))
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or_else(|| {
                NodeError::Overloaded(
                    "node overloaded: timed out behind other scans (--body-timeout)".into(),
                )
            })
    }

    /// The memory reserved for everything but responses, in bytes.
    pub(super) fn request_bytes(&self) -> usize {
        self.bodies.reserved_bytes() + self.operations.reserved_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    #[tokio::test(start_paused = true)]
    async fn operations_in_flight_are_limited_for_each_tenant() {
        let limits = Limits {
            requests: 10,
            body_memory_bytes: 1 << 20,
            ..Limits::FOR_TESTS
        };
        let metrics = Metrics::new(&NodeId::parse("test").unwrap());
        let Tenants {
            anonymous,
            operators,
            ..
        } = Tenants::new(&limits, Arc::new(drop), metrics.clone());

        let batch = anonymous
            .begin(1000)
            .await
            .expect("a batch over the limit should run alone");
        let error = anonymous.begin(1).await.unwrap_err().to_string();
        assert!(
            error.contains("--max-requests") && metrics.refused(Limit::Requests) == 1,
            "{error}"
        );

        assert!(operators.begin(1).await.is_ok());
        drop(batch);
        assert!(anonymous.begin(1).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn tenant_that_fills_all_of_its_accounts_leaves_a_quarter_free() {
        let limits = Limits {
            requests: 100_000,
            body_memory_bytes: 64 << 20,
            ..Limits::FOR_TESTS
        };
        let Tenants {
            anonymous: greedy,
            operators: other,
            ..
        } = Tenants::new(
            &limits,
            Arc::new(drop),
            Metrics::new(&NodeId::parse("test").unwrap()),
        );

        let exhaust = |account: &Account| {
            Vec::from_iter(std::iter::from_fn(|| account.try_reserve(32 << 10)))
        };
        let _held = [
            &greedy.subscribers.subscriptions,
            &greedy.subscribers.messages,
            &greedy.responses,
            &greedy.bodies.buffers,
            &greedy.operations,
        ]
        .map(exhaust);

        // The tenant also gets what each of its accounts is guaranteed.
        let guaranteed = greedy.batch_bytes_max + 4 * GUARANTEED_BYTES;
        assert!(
            other
                .responses
                .try_reserve(((16 << 20) - guaranteed) / 2)
                .is_some()
        );
    }
}
