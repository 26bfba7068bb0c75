//! The order of the waiters of different nodes, at the primary of their key. Without it, the
//! primary's own clients would get every element, because they learn of it first.
//!
//! Invariant: a ticket is only a hint. A wrong or lost one changes who pops, or delays a pop, but
//! never what a pop returns.

use lru::LruCache;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::commands::member_count;
use crate::replication::Instance;
use crate::replication_driver::Probed;
use crate::types::{Entry, Key, Position, Version};

/// The number of keys whose tickets are kept. They take about 1 MiB.
const KEYS_MAX: usize = 4096;

/// What a probe says of the waiters at its node.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Ticket {
    /// When the first of them began to wait, in Unix microseconds of the scripts' clock.
    pub since_us: u64,
    /// A version of the key that they have been refused for too long. The older tickets are then
    /// taken to be abandoned.
    pub overdue: Option<Version>,
}

/// The tickets at one primary, by a hash of their keys.
pub(crate) struct Tickets(LruCache<Position, SmallVec<Held, 2>>);

struct Held {
    node: Instance,
    since_us: u64,
    /// The version in which an element was due to it. The ticket ends with that version.
    granted: Option<Version>,
}

impl Default for Tickets {
    fn default() -> Tickets {
        // A table with a capacity would allocate all of it at once.
        Tickets(LruCache::unbounded())
    }
}

impl Tickets {
    /// Replaces the ticket of `node` for a key that has this `entry`, and describes the entry.
    pub(crate) fn probe(
        &mut self,
        key: &Key,
        entry: Option<&Entry>,
        node: Instance,
        ticket: Ticket,
    ) -> Option<Probed> {
        if self.0.len() > KEYS_MAX {
            self.0.pop_lru();
        }
        let held = self.0.get_or_insert_mut(key.position(), SmallVec::new);

        let version = entry.map(|entry| entry.version);
        let is_overdue = version.is_some() && version == ticket.overdue;
        let is_older = |other: &Held| other.since_us < ticket.since_us;
        held.retain(|other| {
            let is_used = other.granted.is_some() && other.granted != version;
            other.node != node && !is_used && !(is_overdue && is_older(other))
        });

        let older = held.iter().filter(|other| is_older(other)).count();
        let available = entry.map_or(0, member_count).saturating_sub(older);
        held.push(Held {
            node,
            since_us: ticket.since_us,
            granted: version.filter(|_| available > 0),
        });
        entry.map(|entry| Probed {
            kind: entry.kind,
            version: entry.version,
            available,
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::{Kind, packed};

    /// Probes a list of `len` elements for a node whose waiter has waited since its number.
    fn probe(
        tickets: &mut Tickets,
        node: u64,
        (time, len): (u64, usize),
        is_overdue: bool,
    ) -> usize {
        let version = Version::new(time, 0);
        let entry = Entry {
            value: Bytes::from(packed::from_iter(vec![b"job"; len])).into(),
            ..Entry::empty(Kind::List, version)
        };
        let ticket = Ticket {
            since_us: node,
            overdue: is_overdue.then_some(version),
        };
        let key = Key::parse("queue").unwrap();
        let probed = tickets.probe(&key, (len > 0).then_some(&entry), Instance(node), ticket);
        probed.map_or(0, |probed| probed.available)
    }

    #[test]
    fn element_is_due_to_the_oldest_waiter_until_the_key_changes() {
        let mut tickets = Tickets::default();
        probe(&mut tickets, 1, (0, 0), false);

        assert_eq!(probe(&mut tickets, 2, (1, 1), false), 0);
        assert_eq!(probe(&mut tickets, 1, (1, 1), false), 1);
        assert_eq!(probe(&mut tickets, 2, (1, 1), false), 0);
        assert_eq!(probe(&mut tickets, 3, (2, 2), false), 1);
        assert_eq!(probe(&mut tickets, 2, (2, 2), false), 2);
    }

    #[test]
    fn overdue_waiter_removes_the_older_tickets() {
        let mut tickets = Tickets::default();
        probe(&mut tickets, 1, (0, 0), false);

        assert_eq!(probe(&mut tickets, 2, (1, 1), false), 0);
        assert_eq!(probe(&mut tickets, 2, (1, 1), true), 1);
        assert_eq!(probe(&mut tickets, 3, (2, 1), false), 1);
    }
}
