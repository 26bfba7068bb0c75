//! The settings of [`Control`](super::Control), beside those that it shares with the shards.

use super::owners::{self, Placement};
use super::roster::Member;
use crate::Config;
use crate::timing::SETTLE_MS;

/// The settings of one node's control plane.
#[derive(Clone, Debug, Hash)]
pub struct Settings {
    /// The settings that the shards get too.
    pub config: Config,
    /// This node.
    pub me: Member,
    /// `--join-timeout`: for how long a seed must refuse connections before a cluster is founded
    /// without it.
    pub join_timeout_ms: u64,
    /// After how long a single silent seed or member is given up. Only tests use another time than
    /// [`Config::repair_delay_ms`].
    pub give_up_ms: u64,
    /// Only tests use another time than [`SETTLE_MS`].
    pub settle_ms: u64,
    /// Computes the ring. Only tests use another function.
    pub placement: Placement,
}

impl Settings {
    /// Returns the settings of a real node.
    pub fn new(config: Config, me: Member, join_timeout_ms: u64) -> Settings {
        Settings {
            config,
            me,
            join_timeout_ms,
            give_up_ms: config.repair_delay_ms,
            settle_ms: SETTLE_MS,
            placement: owners::by_ring,
        }
    }
}
