//! Decides how far an overloaded cluster backs off.
//!
//! Heartbeats grow with the square of a cluster's size, and each missed timeout causes failovers or
//! suspicions, which delay further heartbeats. A node that finds most members late therefore votes
//! for a [`Multiplier`]. The median of the votes lengthens the timeouts of all nodes, and slows
//! their periodic work.
//!
//! Invariant: a minority of slow nodes cannot delay a failover.

use crate::replication::timing::Multiplier;
use crate::types::UptimeMs;

/// This many late members add 1 to a vote, so a cluster of at most this size never backs off.
const LATE_PER_STEP: usize = 8;

/// A vote is halved once it has been higher than necessary for this long.
const RECOVERY_MS: u64 = 5000;

/// One node's view of the overload.
#[derive(Debug, Default)]
pub(super) struct Overload {
    pub(super) vote: Multiplier,
    pub(super) median: Multiplier,
    halves_at: UptimeMs,
}

impl Overload {
    /// Takes the number of late members and the votes of the other members. One that has not voted
    /// follows this node.
    pub(super) fn update(
        &mut self,
        now: UptimeMs,
        late: usize,
        votes: impl Iterator<Item = Option<Multiplier>>,
    ) {
        let votes = Vec::from_iter(votes);
        let needed = Multiplier::new(if 2 * late > votes.len() {
            1 + late / LATE_PER_STEP
        } else {
            1
        });
        if needed >= self.vote || now >= self.halves_at {
            self.vote = needed.max(Multiplier::new(self.vote.timeouts() as usize / 2));
            self.halves_at = now + RECOVERY_MS;
        }
        let mut votes = Vec::from_iter(
            votes
                .into_iter()
                .chain([None])
                .map(|vote| vote.unwrap_or(self.vote)),
        );
        votes.sort_unstable();
        self.median = votes[(votes.len() - 1) / 2];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vote_rises_at_once_and_falls_in_steps() {
        let mut overload = Overload::default();
        for (seconds, late, vote) in [
            (0, 7, 1),
            (0, 39, 1),
            (1, 40, 8),
            (5, 0, 8),
            (6, 0, 4),
            (7, 0, 4),
            (11, 0, 2),
            (12, 900, 16),
        ] {
            overload.update(
                UptimeMs(seconds * 1000),
                late,
                std::iter::repeat_n(None, 79),
            );
            assert_eq!(overload.vote.timeouts(), vote, "after {seconds} s");
        }
    }

    #[test]
    fn only_a_majority_makes_the_cluster_back_off() {
        for (slow_others, median) in [(0, 1), (9, 1), (10, 4)] {
            let mut overload = Overload::default();
            let votes = (0..19)
                .map(|member| Some(Multiplier::new(if member < slow_others { 4 } else { 1 })));
            overload.update(UptimeMs(0), 19, votes);
            assert_eq!(
                overload.median.timeouts(),
                median,
                "with {slow_others} other slow nodes"
            );
        }
    }
}
