//! The settings and bounds of one node. [`Control`](crate::Control), [`Routes`](crate::Routes) and
//! every [`Logs`](crate::Logs) of a node get the same ones.

use std::num::NonZeroU8;

use shoal_types::Slot;

use crate::{Condition, Instance, timing};

/// The settings and bounds of one node.
#[derive(Clone, Copy, Debug, Hash)]
pub struct Config {
    /// This node.
    pub me: Instance,
    /// The size of a full ISR: `--copies`.
    pub copies: NonZeroU8,
    /// `--quorum`, until [`Input::Quorum`](crate::views::Input::Quorum) changes it: fewer nodes found
    /// no cluster.
    pub quorum: usize,
    /// The Unix time, in seconds, at which the node's uptime was 0. It only dates a new cluster.
    pub started_unix_s: u32,
    /// The number of slots, from 1 to [`Slot::COUNT`]. Only tests use fewer.
    pub slots: usize,
    /// The memory of one shard for backlogs and keys pending eviction. Results get as much again.
    /// At either bound, writes wait.
    pub backlog_bytes_max: usize,
    /// How many of a coordinator's oldest requests may use twice that memory. A batch must fit, or
    /// the results of later batches would leave it one request for each round trip.
    pub batch_requests: u64,
    /// How many slots a node learns at a time.
    pub batch_slots: usize,
    /// How long a dead node is expected back. Meanwhile, a learner uses only free memory, and the
    /// slots that only it has do not restart.
    pub repair_delay_ms: u64,
    /// [`timing::LAG_MS`]. The checker raises it in scenarios where a slow message is not to count
    /// as a fault.
    pub lag_ms: u64,
    /// The condition that is switched off.
    #[cfg(feature = "testing")]
    pub without: Option<Condition>,
}

impl Config {
    /// Returns the default settings, with no quorum and 1 MiB of backlog.
    pub fn new(me: Instance, copies: NonZeroU8) -> Config {
        Config {
            me,
            copies,
            quorum: 0,
            started_unix_s: 0,
            slots: Slot::used(),
            backlog_bytes_max: 1 << 20,
            batch_requests: 1,
            batch_slots: 256,
            repair_delay_ms: timing::REPAIR_DELAY_MS,
            lag_ms: timing::LAG_MS,
            #[cfg(feature = "testing")]
            without: None,
        }
    }

    #[cfg(feature = "testing")]
    #[inline]
    pub(crate) fn has(&self, condition: Condition) -> bool {
        self.without != Some(condition)
    }

    #[cfg(not(feature = "testing"))]
    #[inline]
    pub(crate) fn has(&self, _: Condition) -> bool {
        true
    }
}
