//! The invariants: what clients have been told, and what any node that answers a read may therefore
//! return.

use std::fmt;

use shoal_replication::Epoch;
use shoal_types::UptimeMs;

use crate::data::{Entry, INITIAL, KEYS, Op, Reply, Value, slot_of};
use crate::node::Node;
use crate::scenario::Scenario;
use crate::set::Set;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Violation {
    Stale,
    Repeated,
    Invisible,
    RolledBack,
    Lost,
    Diverged,
    Granted,
    Partial,
    Overwritten,
    Applied,
    Forked,
    Stuck,
    Restless,
    Unavailable,
}

impl Violation {
    pub(crate) fn is_liveness(self) -> bool {
        matches!(
            self,
            Violation::Stuck | Violation::Restless | Violation::Unavailable
        )
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Violation::Stale => "a deleted or overwritten value is read",
            Violation::Repeated => "a write is applied twice",
            Violation::Invisible => "an acknowledged write is not visible",
            Violation::RolledBack => "a write that was read is no longer visible",
            Violation::Lost => "a key is lost",
            Violation::Diverged => "a replica differs from its primary",
            Violation::Granted => "a lock or a count is given out twice",
            Violation::Partial => "a part of a transaction is visible",
            Violation::Overwritten => "a transaction overwrites a change that it has not read",
            Violation::Applied => "a transaction that has failed for certain is visible",
            Violation::Forked => "two views are formed of which neither descends from the other",
            Violation::Restless => "views continue for as long as the fault lasts",
            Violation::Unavailable => "no primary serves for as long as the fault lasts",
            Violation::Stuck => "the cluster does not recover",
        })
    }
}

pub(crate) type Verdict = Result<(), Violation>;

#[derive(Clone, Default, Hash)]
pub(crate) struct Oracle {
    pub(crate) begun: Set,
    pub(crate) done: Set,
    /// The transactions that have ended without a reply.
    pub(crate) abandoned: Set,
    /// Those of them whose client was told that nothing has changed.
    pub(crate) refused: Set,
    /// For each operation, those that were done when it began.
    predecessors: [Set; INITIAL as usize],
    replies: [Reply; INITIAL as usize],
    /// For each key, the writes whose values must not be read again.
    superseded: [Set; KEYS],
    /// For each key, the acknowledged writes that have changed it.
    acknowledged: [Set; KEYS],
    /// For each key, the writes that a client may have read; see [`Oracle::observe`].
    observed: [Set; KEYS],
    /// The same for any key. The loss of a slot does not clear it.
    shown: Set,
    /// The keys that an operation has named.
    used: Set,
    /// For each key, the last epoch that has served it after the loss of its
    /// slot.
    restarted_in: [Epoch; KEYS],
    /// Whether a slot was lost before the whole cluster stopped.
    had_lost_slot: bool,
    /// The operations that had begun by the last such loss, which may have taken their writes.
    before_loss: Set,
    /// The slots in which any reply is allowed: until the cluster is filled, or if there can be two.
    pub(crate) split: Set,
}

impl Oracle {
    pub(crate) fn begin(&mut self, number: u8, op: Op) {
        if !self.begun.has(number) {
            self.begun.insert(number);
            self.predecessors[usize::from(number)] = self.done.union(Set::of(INITIAL));
            self.used = self.used.union(op.keys());
        }
    }

    pub(crate) fn finish(&mut self, scenario: &Scenario, number: u8, reply: Reply) -> Verdict {
        if self.done.has(number) {
            return Ok(());
        }
        if reply.is_stale {
            return Err(Violation::Stale);
        }

        let op = scenario.ops[usize::from(number)];
        if reply.has_changed && scenario.only_counts_up(op) && !self.may_lose(scenario) {
            let same = self
                .done
                .iter()
                .filter(|other| !self.before_loss.has(*other) && !self.before_loss.has(number))
                .map(usize::from)
                .filter(|other| scenario.ops[*other] == op);
            if same
                .map(|other| self.replies[other])
                .any(|other| other.has_changed && other.count == reply.count)
            {
                return Err(Violation::Granted);
            }
        }

        for key in op.keys().iter().map(usize::from) {
            if reply.has_changed || reply.count == 0 {
                self.superseded[key] =
                    self.superseded[key].union(self.predecessors[usize::from(number)]);
            }
            if reply.has_changed && !self.before_loss.has(number) {
                self.acknowledged[key].insert(number);
            }
        }

        self.done.insert(number);
        self.replies[usize::from(number)] = reply;
        Ok(())
    }

    /// Checks what a read-only transaction has read. A lost key has no record of its writes.
    pub(crate) fn check_snapshot(
        &self,
        scenario: &Scenario,
        number: u8,
        seen: [Entry; 2],
    ) -> Verdict {
        let keys = scenario.ops[usize::from(number)].keys();
        for other in scenario
            .transfers()
            .filter(|other| scenario.ops[usize::from(*other)].keys() == keys)
        {
            let is_missed = seen.iter().any(|entry| !entry.writes.has(other));
            if is_missed && !self.may_lose(scenario) {
                if seen.iter().any(|entry| entry.writes.has(other)) {
                    return Err(Violation::Partial);
                } else if self.predecessors[usize::from(number)].has(other) {
                    return Err(Violation::Invisible);
                }
            }
        }
        Ok(())
    }

    /// Notes a transaction whose client gets `AMBIGUOUS`.
    pub(crate) fn lose(&mut self, scenario: &Scenario, number: u8) -> Verdict {
        self.abandoned.insert(number);
        if scenario.may_lose {
            Ok(())
        } else {
            Err(Violation::Lost)
        }
    }

    /// Notes the writes that a node would show to a reader.
    pub(crate) fn observe(&mut self, scenario: &Scenario, now: UptimeMs, node: &Node) {
        for key in 0..scenario.keys() {
            let observed = &mut self.observed[usize::from(key)];
            let writes = observed.union(node.store.entry(key).writes);
            if writes != *observed && node.can_read(now, key) {
                *observed = writes;
                self.shown = self.shown.union(writes);
            }
        }
    }

    /// Notes the slots that a node serves after their loss, and returns whether one is new.
    pub(crate) fn observe_loss(&mut self, scenario: &Scenario, now: UptimeMs, node: &Node) -> bool {
        let mut is_new = false;
        for key in 0..scenario.keys() {
            let epoch = node.store.entry(key).restarted_in;
            let index = usize::from(key);
            if epoch > self.restarted_in[index] && node.routes.is_current(now, slot_of(key)) {
                self.restarted_in[index] = epoch;
                self.acknowledged[index] = Set::default();
                self.observed[index] = Set::default();
                self.before_loss = self.begun;
                is_new = true;
            }
        }
        is_new
    }

    /// No node runs, so the epochs in which slots have restarted no longer order anything.
    pub(crate) fn forget_epochs(&mut self) {
        self.had_lost_slot = self.has_lost_slot();
        self.restarted_in = Default::default();
    }

    /// Checks the answer of a node for every key that it would read.
    pub(crate) fn check(&self, scenario: &Scenario, now: UptimeMs, node: &Node) -> Verdict {
        for key in 0..scenario.keys() {
            // Most entries are right, and finding that out is cheaper than checking the leases.
            if let Err(violation) = self.check_entry(scenario, node, key)
                && node.can_read(now, key)
            {
                return Err(violation);
            }
        }
        Ok(())
    }

    pub(crate) fn check_entry(&self, scenario: &Scenario, node: &Node, key: u8) -> Verdict {
        let entry = node.store.entry(key);
        let may_lose = self.may_lose(scenario);
        let may_lose_key =
            may_lose || (scenario.may_lose && entry.restarted_in != Epoch::default());

        match entry.value {
            _ if entry.has_repeat => Err(Violation::Repeated),
            value if value != entry.expected && !node.is_primary(slot_of(key)) => {
                Err(Violation::Diverged)
            }
            _ if self.split.has(slot_of(key).index() as u8) => Ok(()),
            _ if entry.restarted_in < self.restarted_in[usize::from(key)] => Err(Violation::Stale),
            _ if self.refused.iter().any(|op| entry.writes.has(op)) => Err(Violation::Applied),
            Value::Present { writer, .. } if self.superseded[usize::from(key)].has(writer) => {
                Err(Violation::Stale)
            }
            _ if self.is_partial(scenario, key, entry) => Err(Violation::Partial),
            _ if entry.has_lost_update && !may_lose => Err(Violation::Overwritten),
            Value::Lost if !may_lose_key => Err(Violation::Lost),
            _ if !may_lose
                && entry.writes.union(self.acknowledged[usize::from(key)]) != entry.writes =>
            {
                Err(Violation::Invisible)
            }
            _ if may_lose => Ok(()),
            _ if entry.writes.union(self.observed[usize::from(key)]) != entry.writes => {
                Err(Violation::RolledBack)
            }
            _ => Ok(()),
        }
    }

    /// Returns whether an entry lacks a transaction that a client may have seen in another key.
    /// Where keys can be lost, that is certain only for a value from before the transaction.
    fn is_partial(&self, scenario: &Scenario, key: u8, entry: Entry) -> bool {
        scenario.transfers().any(|number| {
            let is_older = matches!(entry.value, Value::Present { writer, .. } if self.predecessors[usize::from(number)].has(writer));
            scenario.ops[usize::from(number)].keys().has(key)
                && self.shown.has(number)
                && !entry.writes.has(number)
                && (is_older || !scenario.may_lose)
        })
    }

    fn may_lose(&self, scenario: &Scenario) -> bool {
        // A lost home takes the keys of its transactions along.
        scenario.has_transactions() && self.has_lost_slot()
    }

    fn has_lost_slot(&self) -> bool {
        self.had_lost_slot || self.restarted_in != [Epoch::default(); KEYS]
    }
}
