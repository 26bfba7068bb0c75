//! The settings and bounds of one node. [`Control`](crate::Control), [`Routes`](crate::Routes) and
//! every [`Logs`](crate::Logs) of a node get the same ones.

use std::num::NonZeroU8;

use shoal_types::Slot;

use crate::{Condition, History, Instance, timing};

/// The settings and bounds of one node.
#[derive(Clone, Copy, Debug, Hash)]
pub struct Config {
    /// This node.
    pub me: Instance,
    /// The size of a full ISR: `--copies`.
    pub copies: NonZeroU8,
    /// `--quorum`, until [`Input::Quorum`](crate::control::Input::Quorum) changes it. From 2
    /// on, the node is strict; see [`Quorum`](crate::Quorum).
    pub quorum: usize,
    /// The Unix time, in seconds, at which the node's uptime was 0. It only numbers epochs.
    pub started_unix_s: u32,
    /// The number of slots, from 1 to [`Slot::COUNT`]. Only tests use fewer.
    pub slots: usize,
    /// The number of epochs in a history, from 2 to [`History::EPOCHS_MAX`]. Only tests use fewer.
    pub history_epochs: usize,
    /// The memory of one shard for backlogs and keys pending eviction. Results get as much again.
    /// At either bound, writes wait.
    pub backlog_bytes_max: usize,
    /// How many of a coordinator's oldest requests may use twice that memory. A batch must fit, or
    /// the results of later batches would leave it one request for each round trip.
    pub batch_requests: u64,
    /// How many slots a node learns at a time, and how many it stops at a time for elections that
    /// can wait.
    pub batch_slots: usize,
    /// How long a dead node is expected back. Meanwhile, a learner uses only free memory, and a
    /// strict node does not restart the dead one's slots.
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
            history_epochs: History::EPOCHS_MAX,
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
