//! Every timeout of the protocol, and the relations between them.
//!
//! Only the leases matter for safety. They assume that monotonic clocks differ in rate by less than
//! 1%.

use serde::{Deserialize, Serialize};

/// The interval between two leases to one node, two polls, two retransmissions, and two ticks of
/// [`Logs`](crate::Logs).
pub const HEARTBEAT_MS: u64 = 200;

/// How long a short lease lasts, from the holder's timestamp that it echoes.
pub const LEASE_MS: u64 = 594;

/// A node is *silent* if a message from it has been due for this long.
pub const SILENCE_MS: u64 = 600;

/// A node *lags* if it is not silent, but leaves a record or the start of a group unanswered for this long.
pub const LAG_MS: u64 = 1000;

/// How many times as long a record on the bulk lane may take. Megabytes take a second on a busy but
/// healthy node.
pub const BULK_LAG_FACTOR: u64 = 5;

/// How long a node keeps another that has lagged out of its groups.
pub const EXCLUSION_MS: u64 = 2000;

/// How long a long lease lasts for each member of the largest view so far, so that renewing it costs
/// the same at any size.
pub const LONG_LEASE_MS_PER_MEMBER: u64 = 300;

/// How long it lasts at least.
pub const LONG_LEASE_MS_MIN: u64 = 3000;

/// How long a voter waits for the answer of a node that a proposer doubts.
pub const PING_MS: u64 = 100;

/// How long a proposer that has a quorum waits for more promises, beside a round trip.
pub const GATHER_MS: u64 = 20;

/// How long a voter waits for the next step of another node's attempt, beside four round trips.
pub const BACKOFF_MS: u64 = 30;

/// How often failed attempts can double that time.
pub const BACKOFF_DOUBLINGS_MAX: u32 = 3;

/// The shortest time between two views, unless a group waits for the second.
pub const VIEW_INTERVAL_MS: u64 = 100;

/// For how long each node that joins the ring delays the next split of a group.
pub const SETTLE_MS: u64 = 200;

/// How many of those delays can add up.
pub const SETTLE_NODES_MAX: u64 = 5;

/// How often an idle node checks whether time alone calls for a view.
pub const REVIEW_MS: u64 = 10_000;

/// The ticks without an answer after which a stream suspects a lost message. The first tick can
/// come at once.
pub const RESEND_TICKS: u32 = 2;

/// The same for a request for a chunk, which is expensive to repeat and may wait for a rate limit.
pub const REFETCH_TICKS: u32 = 5;

/// The longest interval between two repetitions of a learner's request.
pub const REPEAT_TICKS_MAX: u32 = 14;

/// The ticks without an acknowledgment after which a primary drops a learner even if the backlog
/// has room.
pub const LEARNER_TICKS: u32 = 15;

/// The ticks for which a primary keeps the locks of a transaction without hearing of it.
pub const LOCK_TICKS: u32 = (SILENCE_MS / HEARTBEAT_MS) as u32;

/// The default of [`Config::repair_delay_ms`](crate::Config::repair_delay_ms).
pub const REPAIR_DELAY_MS: u64 = 60_000;

/// How long a former member stays in the [`Roster`](crate::views::Roster). Its state is freed after as long again,
/// or later.
pub const FORGET_MS: u64 = 600_000;

/// The power of two by which an overloaded cluster lengthens its timeouts, like Lifeguard's local
/// health multiplier (Dadgar, Phillips and Currey 2018). The default is 1.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Multiplier {
    doublings: u8,
}

impl Multiplier {
    const DOUBLINGS_MAX: u8 = 4;

    /// Rounds `factor` up to a power of two, and limits it to 16.
    pub fn new(factor: usize) -> Multiplier {
        Multiplier {
            doublings: factor
                .min(1 << Self::DOUBLINGS_MAX)
                .next_power_of_two()
                .ilog2() as u8,
        }
    }

    /// The factor for timeouts and leases.
    pub fn timeouts(self) -> u32 {
        1 << self.doublings.min(Self::DOUBLINGS_MAX)
    }

    /// The factor for periodic work. It is half that for timeouts, so that nodes may differ by one
    /// step.
    pub fn periods(self) -> u32 {
        self.timeouts().div_ceil(2)
    }

    /// Scales a timeout.
    pub fn timeout_ms(self, ms: u64) -> u64 {
        ms.saturating_mul(self.timeouts().into())
    }

    /// Scales a period.
    pub fn period_ms(self, ms: u64) -> u64 {
        ms * u64::from(self.periods())
    }
}

const _: () = {
    // A lease echoes a timestamp that is up to one heartbeat old, and must last until the next
    // lease.
    assert!(LEASE_MS > 2 * HEARTBEAT_MS);
    // Safety. A lease has ended by the time that its grantor assumes, even with clock drift.
    assert!(LEASE_MS + SILENCE_MS / 100 <= SILENCE_MS);
    // A node asks all for its long lease at half of its time, and may have to ask again.
    assert!(LONG_LEASE_MS_MIN / 2 > 2 * SILENCE_MS);
    // A crash shows as silence, and a single lost message is sent again, before either counts as
    // lag.
    assert!(SILENCE_MS < LAG_MS && (RESEND_TICKS as u64 + 1) * HEARTBEAT_MS < LAG_MS);
    // A voter outwaits a proposer that gathers promises.
    assert!(GATHER_MS < BACKOFF_MS);
    assert!(
        RESEND_TICKS < REFETCH_TICKS
            && REFETCH_TICKS < REPEAT_TICKS_MAX
            && REPEAT_TICKS_MAX < LEARNER_TICKS
    );
};
