//! Rule 11: how many nodes a strict cluster needs.

use crate::Status;

/// The number of nodes that one node requires, and the number that it sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Quorum {
    /// `--quorum`.
    pub configured: usize,
    running: usize,
    /// The size of the cluster. A death does not lower it, and a replacement does not raise it.
    size: usize,
}

impl Quorum {
    /// Returns the quorum of a node that has seen no other.
    pub fn new(configured: usize) -> Quorum {
        Quorum {
            configured,
            running: 1,
            size: 1,
        }
    }

    /// Notes the status of each known node, including this one, after a change.
    pub fn observe(&mut self, statuses: impl Iterator<Item = Status> + Clone) {
        let known = statuses.clone().count();
        self.running = statuses.filter(|status| *status != Status::Dead).count();
        self.size = self.size.clamp(self.running, known);
    }

    /// Returns whether only a quorum elects and serves. Otherwise, every side of a partition does.
    pub fn is_strict(self) -> bool {
        self.configured > 1
    }

    /// Returns the number of nodes that an election needs.
    pub fn required(self) -> usize {
        if self.is_strict() {
            self.configured.max(self.size / 2 + 1)
        } else {
            1
        }
    }

    /// Returns the number of nodes that run, including this one and the leaving ones.
    pub fn running(self) -> usize {
        self.running
    }

    /// Returns whether enough nodes run. If not, the node refuses its clients.
    pub fn is_reached(self) -> bool {
        !self.is_strict() || self.running >= self.required()
    }
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;

    /// Returns what `--quorum 2` requires after each view, given as its running and dead nodes.
    fn required(views: &[(usize, usize)]) -> Vec<usize> {
        let mut quorum = Quorum::new(2);
        let mut required = Vec::new();
        for &(running, dead) in views {
            quorum.observe(repeat_n(Status::Alive, running).chain(repeat_n(Status::Dead, dead)));
            required.push(quorum.required());
        }
        required
    }

    #[test]
    fn quorum_grows_with_the_cluster_and_shrinks_only_when_nodes_are_forgotten() {
        assert_eq!(required(&[(3, 0), (5, 0), (2, 3), (2, 1)]), [2, 3, 3, 2]);
    }

    #[test]
    fn replacement_does_not_raise_the_quorum() {
        assert_eq!(required(&[(3, 0), (2, 1), (3, 1), (2, 2)]), [2; 4]);
    }
}
