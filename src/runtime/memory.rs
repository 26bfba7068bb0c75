//! A memory budget for requests and responses in flight. Values in the store are not counted.
//!
//! The budget only accounts for bytes; it does not allocate them. Users reserve memory through an
//! [`Account`]. An account may hold at most as much as it leaves free (dynamic thresholds;
//! Choudhury and Hahne 1998). One account can therefore take half of the budget, a second one half
//! of the rest, and so on. The accounts that are opened through one [`MemoryBudget::for_holder`]
//! may together hold three times as much as they leave free.
//!
//! Invariants:
//! - A value counts against the budget until the last reference to it is dropped.
//! - The waiters of an account are served in arrival order, and never delay those of another
//!   account.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use shoal_telemetry::{Limit, Metrics};
use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

/// Values up to this size do not count against the budget, unless the caller uses `charge` or
/// `try_charge`. They are part of the fixed allowance for each connection.
pub const SMALL_VALUE_BYTES: usize = 16 << 10;
/// Reservations are rounded up to a multiple of this, so that most small increases cost nothing.
const GRANULARITY_BYTES: usize = 1 << 10;
/// The accounts of one holder may take this many times what they leave free, so three quarters at
/// most.
const HOLDER_FACTOR: usize = 3;
/// Maximum time to wait for capacity when the budget is exhausted. Most reservations are released
/// within a few milliseconds, but a slow client can hold one for longer.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A limit on the total size of all reservations. Clones share the state.
#[derive(Clone)]
pub struct MemoryBudget {
    totals: Arc<Totals>,
    /// What the accounts of the same holder have reserved.
    held: Arc<AtomicUsize>,
}

struct Totals {
    bytes_max: AtomicUsize,
    reserved: AtomicUsize,
    /// The number of waiters in all accounts.
    waiting: AtomicUsize,
    released: Notify,
    metrics: Arc<Metrics>,
}

/// One user's share of a [`MemoryBudget`]. Clones share the state.
#[derive(Clone)]
pub struct Account(Arc<Share>);

impl PartialEq for Account {
    fn eq(&self, other: &Account) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

struct Share {
    budget: MemoryBudget,
    rules: AccountRules,
    reserved: AtomicUsize,
    waiting: AtomicUsize,
    /// Held by the first waiter. The lock is fair, so it keeps the others in order.
    queue: Mutex<()>,
}

/// The settings of an [`Account`].
#[derive(Clone)]
pub struct AccountRules {
    /// The most that the account may hold, however much is free.
    pub bytes_max: usize,
    /// What the account may hold even if nothing is free, so that others cannot lock it out.
    pub bytes_min: usize,
    /// The overdraft that the account may use, if any.
    pub overdraft: Option<Overdraft>,
    /// The label under which refusals are counted.
    pub limit: Limit,
}

/// Lets one reservation at a time be of any size, outside the budget. This allows a value larger
/// than the budget to be transferred. It also prevents a deadlock in which several transfers each
/// hold part of an account and wait for more. Clones share the state.
#[derive(Clone)]
pub struct Overdraft(Arc<Semaphore>);

impl Default for Overdraft {
    fn default() -> Overdraft {
        Overdraft(Arc::new(Semaphore::new(1)))
    }
}

/// A memory reservation that is released on drop.
#[derive(Default)]
pub struct MemoryPermit {
    account: Option<Account>,
    bytes: usize,
    overdraft: Option<OwnedSemaphorePermit>,
}

/// The error returned when a reservation times out because the memory budget is exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("node overloaded: {}", match .0 {
    Limit::Requests => "too many operations in flight (--max-requests)",
    _ => "too much data in flight (--max-body-memory)",
})]
pub struct BudgetExhausted(Limit);

impl MemoryBudget {
    /// Creates a budget of `bytes_max` bytes.
    #[must_use]
    pub fn new(bytes_max: usize, metrics: Arc<Metrics>) -> MemoryBudget {
        let (reserved, waiting, released) = Default::default();
        let totals = Arc::new(Totals {
            bytes_max: bytes_max.into(),
            reserved,
            waiting,
            released,
            metrics,
        });
        MemoryBudget {
            totals,
            held: Arc::default(),
        }
    }

    /// Returns the same budget for another holder of several accounts, such as a tenant.
    #[must_use]
    pub fn for_holder(&self) -> MemoryBudget {
        MemoryBudget {
            totals: self.totals.clone(),
            held: Arc::default(),
        }
    }

    /// Changes the size of the budget. Existing reservations are kept.
    pub fn resize(&self, bytes_max: usize) {
        self.totals.bytes_max.store(bytes_max, SeqCst);
    }

    /// Opens an account.
    #[must_use]
    pub fn account(&self, rules: AccountRules) -> Account {
        let (reserved, waiting, queue) = Default::default();
        Account(Arc::new(Share {
            budget: self.clone(),
            rules,
            reserved,
            waiting,
            queue,
        }))
    }

    /// The size of the budget.
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        self.totals.bytes_max.load(SeqCst)
    }

    /// The size of the largest reservation that needs no overdraft. It is less than an account can
    /// hold, so that one connection cannot lock out the others that share its account.
    #[must_use]
    pub fn permit_bytes_max(&self) -> usize {
        MemoryBudget::permit_bytes_within(self.bytes_max())
    }

    /// Returns [`MemoryBudget::permit_bytes_max`] for a budget of `bytes_max` bytes.
    #[must_use]
    pub fn permit_bytes_within(bytes_max: usize) -> usize {
        (bytes_max / 3) / GRANULARITY_BYTES * GRANULARITY_BYTES
    }
}

impl Account {
    /// Returns the number of bytes currently reserved, not counting the overdraft.
    #[must_use]
    pub fn reserved_bytes(&self) -> usize {
        self.0.reserved.load(SeqCst)
    }

    /// Returns whether any reservation is waiting for memory.
    #[must_use]
    pub fn has_waiters(&self) -> bool {
        self.0.waiting.load(SeqCst) > 0
    }

    /// Reserves `bytes` until the returned permit is dropped, waiting briefly if the budget is
    /// exhausted. A small value gets an empty reservation.
    ///
    /// # Errors
    /// Returns [`BudgetExhausted`] if the wait times out.
    pub async fn reserve(&self, bytes: usize) -> Result<MemoryPermit, BudgetExhausted> {
        let mut permit = MemoryPermit::default();
        self.grow(&mut permit, bytes).await?;
        Ok(permit)
    }

    /// Like `reserve`, but returns `None` instead of waiting.
    #[must_use]
    pub fn try_reserve(&self, bytes: usize) -> Option<MemoryPermit> {
        let mut permit = MemoryPermit::default();
        (bytes <= SMALL_VALUE_BYTES || self.try_charge(&mut permit, bytes)).then_some(permit)
    }

    /// Grows `permit` to at least `bytes`. Does nothing if `bytes` is at most
    /// [`SMALL_VALUE_BYTES`].
    ///
    /// # Errors
    /// Same as [`Account::reserve`].
    pub async fn grow(
        &self,
        permit: &mut MemoryPermit,
        bytes: usize,
    ) -> Result<(), BudgetExhausted> {
        if bytes <= SMALL_VALUE_BYTES {
            Ok(())
        } else {
            self.charge(permit, bytes).await
        }
    }

    /// Like [`Account::grow`], but reserves memory for a small value too.
    ///
    /// # Errors
    /// Same as [`Account::reserve`].
    pub async fn charge(
        &self,
        permit: &mut MemoryPermit,
        bytes: usize,
    ) -> Result<(), BudgetExhausted> {
        if self.try_charge(permit, bytes) {
            return Ok(());
        }
        // Boxed to keep the fast path's future small.
        Box::pin(self.wait(permit, bytes)).await
    }

    /// Like `charge`, but returns `false` instead of waiting. Never overtakes a waiter.
    pub fn try_charge(&self, permit: &mut MemoryPermit, bytes: usize) -> bool {
        permit.is_unbounded()
            || bytes <= permit.bytes
            || !self.has_waiters() && self.try_acquire(permit, bytes)
    }

    /// Moves `permit` to the overdraft, if that is free. Returns whether it was.
    pub fn try_overdraw(&self, permit: &mut MemoryPermit) -> bool {
        let overdraft = self.0.rules.overdraft.as_ref();
        let Some(Ok(overdraft)) = overdraft.map(|own| own.0.clone().try_acquire_owned()) else {
            return false;
        };
        permit.release(0);
        permit.overdraft = Some(overdraft);
        true
    }

    /// Tries to grow `permit` to `bytes`. A permit of another account moves to this one.
    fn try_acquire(&self, permit: &mut MemoryPermit, bytes: usize) -> bool {
        let (share, totals) = (&*self.0, &*self.0.budget.totals);
        if bytes > share.budget.permit_bytes_max() {
            return false;
        }

        let bytes = bytes.next_multiple_of(GRANULARITY_BYTES);
        let is_own = permit
            .account
            .as_ref()
            .is_some_and(|account| Arc::ptr_eq(&account.0, &self.0));
        let more = if is_own { bytes - permit.bytes } else { bytes };

        let admit = |total: usize| {
            let (held, free) = (
                self.reserved_bytes() + more,
                totals.bytes_max.load(SeqCst).saturating_sub(total + more),
            );
            let has_room =
                held <= free && share.budget.held.load(SeqCst) + more <= HOLDER_FACTOR * free;
            let is_admitted =
                held <= share.rules.bytes_max && (has_room || held <= share.rules.bytes_min);
            is_admitted.then_some(total + more)
        };
        if totals.reserved.try_update(SeqCst, SeqCst, admit).is_err() {
            return false;
        }

        share.reserved.fetch_add(more, SeqCst);
        share.budget.held.fetch_add(more, SeqCst);
        if !is_own {
            permit.release(0);
            permit.account = Some(self.clone());
        }
        permit.bytes = bytes;
        true
    }

    async fn wait(&self, permit: &mut MemoryPermit, bytes: usize) -> Result<(), BudgetExhausted> {
        let (share, totals) = (&*self.0, &*self.0.budget.totals);
        let within_budget = async {
            // A reservation that can never fit must not hold up the queue.
            if bytes > share.budget.permit_bytes_max() {
                return std::future::pending().await;
            }

            let _waiting = [Waiting::new(&share.waiting), Waiting::new(&totals.waiting)];
            let _first = share.queue.lock().await;
            loop {
                // Subscribe before the attempt, so that no release is missed.
                let released = totals.released.notified();
                if self.try_acquire(permit, bytes) {
                    return;
                }
                released.await;
            }
        };

        let overdraft = async {
            share
                .rules
                .overdraft
                .as_ref()?
                .0
                .clone()
                .acquire_owned()
                .await
                .ok()
        };

        let overdraft = tokio::select! {
            biased;
            () = within_budget => return Ok(()),
            Some(overdraft) = overdraft => overdraft,
            () = sleep(WAIT_TIMEOUT) => {
                totals.metrics.refuse(share.rules.limit);
                return Err(BudgetExhausted(share.rules.limit));
            }
        };

        permit.release(0);
        permit.overdraft = Some(overdraft);
        Ok(())
    }
}

/// Counts a waiter until it is dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn new(count: &'a AtomicUsize) -> Waiting<'a> {
        count.fetch_add(1, SeqCst);
        Waiting(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl MemoryPermit {
    /// The number of bytes reserved within the budget.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether this reservation holds an [`Overdraft`].
    #[must_use]
    pub fn is_unbounded(&self) -> bool {
        self.overdraft.is_some()
    }

    /// Merges `other`, which must be of the same account, into this reservation.
    pub fn merge(&mut self, mut other: MemoryPermit) {
        self.bytes += std::mem::take(&mut other.bytes);
        self.account = self.account.take().or(other.account.take());
        self.overdraft = self.overdraft.take().or(other.overdraft.take());
    }

    /// Shrinks the reservation to `bytes`. Keeps the overdraft only if it is still needed.
    #[must_use]
    pub fn shrink_to(mut self, bytes: usize) -> MemoryPermit {
        if bytes <= self.bytes.max(SMALL_VALUE_BYTES) {
            self.overdraft = None;
        }
        self.release(bytes.next_multiple_of(GRANULARITY_BYTES));
        self
    }

    /// Attaches the reservation to the buffer `bytes`. The reservation is released when the last
    /// reference to the buffer is dropped.
    #[must_use]
    pub fn attach_to(self, bytes: Bytes) -> Bytes {
        if self.bytes == 0 && self.overdraft.is_none() {
            return bytes;
        }
        with_reservation(bytes, self)
    }

    /// Releases all but `kept` bytes.
    fn release(&mut self, kept: usize) {
        let Some(Account(share)) = &self.account else {
            return;
        };
        if self.bytes <= kept {
            return;
        }
        let (totals, bytes) = (
            &share.budget.totals,
            std::mem::replace(&mut self.bytes, kept) - kept,
        );
        share.reserved.fetch_sub(bytes, SeqCst);
        share.budget.held.fetch_sub(bytes, SeqCst);
        totals.reserved.fetch_sub(bytes, SeqCst);
        if totals.waiting.load(SeqCst) > 0 {
            totals.released.notify_waiters();
        }
    }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        self.release(0);
    }
}

impl fmt::Debug for MemoryPermit {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "MemoryPermit({} bytes, unbounded: {})",
            self.bytes,
            self.is_unbounded()
        )
    }
}

/// Returns `bytes` as a buffer that keeps `reservation` until its last reference is dropped.
#[must_use]
pub fn with_reservation(bytes: Bytes, reservation: impl Send + 'static) -> Bytes {
    Bytes::from_owner(ReservedBytes { bytes, reservation })
}

struct ReservedBytes<R> {
    bytes: Bytes,
    #[expect(
        dead_code,
        reason = "keeps the memory reserved until the bytes are dropped"
    )]
    reservation: R,
}

impl<R> AsRef<[u8]> for ReservedBytes<R> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use shoal_types::NodeId;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns accounts that share a budget of 16 MiB and, if `has_overdraft` is set, one
    /// overdraft.
    fn accounts<const N: usize>(has_overdraft: bool) -> [Account; N] {
        let budget = MemoryBudget::new(16 * MIB, Metrics::new(&NodeId::parse("test").unwrap()));
        let overdraft = has_overdraft.then(Overdraft::default);
        let rules = AccountRules {
            bytes_min: 64 << 10,
            bytes_max: usize::MAX,
            overdraft,
            limit: Limit::BodyMemory,
        };
        [(); N].map(|()| budget.for_holder().account(rules.clone()))
    }

    fn exhaust(account: &Account) -> Vec<MemoryPermit> {
        std::iter::from_fn(|| account.try_reserve(32 << 10)).collect()
    }

    #[test]
    fn each_account_takes_at_most_half_of_what_is_left() {
        let accounts = accounts::<12>(false);
        let _held = accounts.each_ref().map(exhaust);
        let kib = accounts
            .each_ref()
            .map(|account| account.reserved_bytes() >> 10);
        assert_eq!(
            kib,
            [8192, 4096, 2048, 1024, 512, 256, 128, 64, 64, 64, 64, 64]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn one_reservation_leaves_room_in_its_account() {
        let [account] = accounts(true);
        let mut greedy = account.reserve(5 * MIB).await.unwrap();
        assert!(
            !account.try_charge(&mut greedy, 6 * MIB) && account.try_reserve(2 * MIB).is_some()
        );
        account
            .charge(&mut greedy, 100 * MIB)
            .await
            .expect("the overdraft should be free");
        assert_eq!(account.reserved_bytes(), 0);
        assert!(
            account.reserve(6 * MIB).await.is_err(),
            "the overdraft should be taken"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_are_served_in_order_and_do_not_delay_other_accounts() {
        let [account, other] = accounts(false);
        let mut held = exhaust(&account);
        let [mut large, mut small] = [MIB, 32 << 10].map(|bytes| Box::pin(account.reserve(bytes)));
        assert!((&mut large).now_or_never().is_none() && (&mut small).now_or_never().is_none());
        held.pop();
        assert!((&mut small).now_or_never().is_none() && account.try_reserve(32 << 10).is_none());
        assert!(other.try_reserve(MIB).is_some());
        held.clear();
        assert!(large.await.is_ok() && small.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn value_is_charged_until_its_last_reference_drops() {
        let [account, other] = accounts(false);
        let mut permit = other.reserve(MIB).await.unwrap();
        account.charge(&mut permit, 3 * MIB).await.unwrap();
        let part = permit
            .shrink_to(2 * MIB)
            .attach_to(vec![1; 2 * MIB].into())
            .slice(..1);
        assert_eq!(
            [account.reserved_bytes(), other.reserved_bytes()],
            [2 * MIB, 0]
        );
        drop(part);
        assert_eq!(account.reserved_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn partially_received_values_do_not_deadlock() {
        let [account] = accounts(true);
        let receive = async |_| {
            let mut permit = MemoryPermit::default();
            for mib in 1..=4 {
                account.grow(&mut permit, mib * MIB).await?;
                tokio::task::yield_now().await;
            }
            Ok::<_, BudgetExhausted>(())
        };
        let all = futures_util::future::join_all((0..16).map(receive)).await;
        assert!(all.iter().all(Result::is_ok), "{all:?}");
    }
}
