//! Every timeout of the protocol, and the relations between them.
//!
//! Only the leases matter for safety. They assume that monotonic clocks differ in rate by less than
//! 1%.

use serde::{Deserialize, Serialize};

/// The interval between two leases to one node, two polls, two retransmissions, and two ticks of
/// [`Logs`](crate::Logs).
pub const HEARTBEAT_MS: u64 = 200;

/// How long a lease lasts, from the holder's timestamp that it echoes.
pub const LEASE_MS: u64 = 594;

/// A node is *silent* if a message from it has been due for this long.
pub const SILENCE_MS: u64 = 600;

/// How long a lease counts toward its holder's quorum lease, from the same timestamp.
pub const QUORUM_LEASE_MS: u64 = 2970;

/// How long a strict node waits for a member after it has last heard it.
pub const MEMBER_WAIT_MS: u64 = 3000;

/// A node *lags* if it is not silent, but leaves a record or a proposer unanswered for this long.
pub const LAG_MS: u64 = 1000;

/// How many times as long a record on the bulk lane may take. Megabytes take a second on a busy but
/// healthy node.
pub const BULK_LAG_FACTOR: u64 = 5;

/// How long a proposer leaves a node that has lagged out of the ISRs that it proposes.
pub const EXCLUSION_MS: u64 = 2000;

/// How long a node leaves a slot to another proposer after `Prepare`, and again after `Commit`,
/// unless that proposer becomes silent.
pub const DEFERRAL_MS: u64 = 1400;

/// The delay before a node calls a second election for a slot. It doubles with each further
/// election, and jitter adds up to as much again.
pub const BACKOFF_MS_MIN: u64 = 10;

/// The limit of that doubling.
pub const BACKOFF_MS_MAX: u64 = 640;

/// How long the ring must be unchanged before a healthy slot follows it.
pub const RING_SETTLE_MS: u64 = 1000;

/// How many rows a node fetches in a millisecond, on average, to compare tables. They differ
/// whenever elections run.
pub const COMPARED_ROWS_PER_MS: u64 = 4;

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

/// How long a dead node stays in the [`View`](crate::View). Its state is freed after as long again,
/// or later.
pub const FORGET_MS: u64 = 600_000;

/// For how much running time a former member stays on the [`Roster`](crate::restart::Roster).
pub const ROSTER_MS: u64 = 3_600_000;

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
    // Safety. When a proposer gives up on a node, its last lease to that node has ended, even with
    // clock drift. If the node was paused, so has its lease to itself.
    assert!(LEASE_MS + SILENCE_MS / 100 <= SILENCE_MS);
    // Safety. When a quorum gives up on a member, its quorum lease has ended.
    assert!(QUORUM_LEASE_MS + MEMBER_WAIT_MS / 100 <= MEMBER_WAIT_MS);
    // A node asks for leases at half that time, and may have to ask again.
    assert!(QUORUM_LEASE_MS / 2 > 2 * SILENCE_MS);
    // A crash shows as silence, and a single lost message is sent again, before either counts as
    // lag.
    assert!(SILENCE_MS < LAG_MS && (RESEND_TICKS as u64 + 1) * HEARTBEAT_MS < LAG_MS);
    // A proposer can give up on a lagging node before another interrupts it, and before the
    // exclusion ends.
    assert!(LAG_MS + HEARTBEAT_MS < DEFERRAL_MS && LAG_MS + HEARTBEAT_MS < EXCLUSION_MS);
    // A proposer that was refused tries again before the nodes that defer to it do.
    assert!(2 * BACKOFF_MS_MAX < DEFERRAL_MS);
    assert!(
        RESEND_TICKS < REFETCH_TICKS
            && REFETCH_TICKS < REPEAT_TICKS_MAX
            && REPEAT_TICKS_MAX < LEARNER_TICKS
    );
};
