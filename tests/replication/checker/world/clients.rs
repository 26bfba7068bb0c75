//! The coordinator of all operations. It may send any attempt, at any time, to any node that takes
//! itself for the primary.

use std::sync::Arc;

use shoal_replication::Condition;
use shoal_replication::logs::{Request, RequestId, Write};
use shoal_replication::transaction::{self, CommitId, Open, Step, TransactionId};

use super::{CLIENT, World};
use crate::data::{Op, Reply, Store, slot_of};
use crate::oracle::{Verdict, Violation};
use crate::packet::{Content, Packet};
use crate::transaction::{Ask, Attempt, Tell, coordinator, op_of};

impl World<'_> {
    pub(super) fn may_submit(&self, op: u8, node: u8) -> bool {
        let has_ended = self.oracle.done.union(self.oracle.abandoned).has(op);
        let is_open = (!has_ended || self.attempts.contains_key(&op))
            && (op == 0 || self.oracle.begun.has(op - 1));
        is_open
            && self.topology.awake.has(node)
            && match self.attempts.get(&op) {
                Some(attempt) => attempt
                    .due(|slot| self.node(node).is_primary(slot))
                    .is_some(),
                None => self
                    .node(node)
                    .is_primary(slot_of(self.scenario.ops[usize::from(op)].key())),
            }
    }

    /// Returns whether an operation is a transaction that has begun and not ended.
    pub(crate) fn is_running(&self, op: u8) -> bool {
        self.attempts.contains_key(&op) && self.oracle.begun.has(op)
    }

    pub(super) fn step_of(&self, op: u8) -> Option<Step> {
        self.attempts.get(&op).and_then(Attempt::step)
    }

    /// Returns how the coordinator of `op` answers a poll, if that is a transaction and it runs.
    pub(super) fn open(&self, op: u8) -> Option<Open> {
        Attempt::first(op, self.scenario.ops[usize::from(op)]).filter(|_| !self.crashed.has(op))?;
        let (last_number, ids) = match self.attempts.get(&op) {
            Some(attempt) if self.oracle.begun.has(op) => (attempt.id.number, vec![attempt.id]),
            Some(_) => (0, Vec::new()),
            None => (u64::MAX, Vec::new()),
        };
        Some(Open {
            coordinator: coordinator(op),
            last_number,
            ids,
        })
    }

    pub(super) fn answer_poll(&mut self, op: u8, node: u8) {
        let me = self.node(node).me;
        self.network.extend(self.open(op).map(|open| Packet {
            from: me,
            to: me,
            content: Content::Open(Arc::new(open)),
        }));
    }

    /// The client gets an error. Only a transaction that may have committed stays open.
    pub(super) fn give_up(&mut self, op: u8) -> Verdict {
        let attempt = self.attempts.get_mut(&op).expect("it is allowed");
        attempt.has_given_up = true;
        let watermark = attempt.id.number + CommitId::NUMBERS as u64;

        if attempt.step() == Some(Step::End(transaction::Verdict::Aborted)) {
            self.oracle.refused.insert(op);
            self.attempts.remove(&op);
        }
        self.oracle.abandoned.insert(op);
        self.raise_watermark(coordinator(op), watermark)
    }

    /// Returns whether a lock refuses a write within one slot.
    pub(super) fn is_blocked(&self, op: u8, node: u8) -> bool {
        let op = self.scenario.ops[usize::from(op)];
        !matches!(op, Op::Flush(_) | Op::Clear(_) | Op::Scan(_))
            && self.node(node).blocks_write(op.key())
    }

    /// Passes a message to the coordinator of a transaction.
    pub(super) fn tell(&mut self, id: TransactionId, tell: Tell) -> Verdict {
        let op = op_of(id);
        let Some(attempt) = self
            .attempts
            .get_mut(&op)
            .filter(|attempt| attempt.id == id)
        else {
            return Ok(());
        };
        let Some(outcome) = attempt.receive(self.scenario.config(id.coordinator), tell) else {
            return Ok(());
        };

        if attempt.has_given_up {
            self.attempts.remove(&op);
            return Ok(());
        }
        if outcome == transaction::Verdict::Aborted {
            attempt.restart();
            for slot in attempt.keys.map(slot_of) {
                let primaries = self
                    .nodes
                    .iter()
                    .flatten()
                    .filter(|node| node.is_primary(slot));
                let content = || Content::Ask(Ask::Unlock(id, slot));
                self.network.extend(primaries.map(|node| Packet {
                    from: node.me,
                    to: node.me,
                    content: content(),
                }));
            }
            return Ok(());
        }

        let seen = attempt.seen.map(Option::unwrap_or_default);
        self.attempts.remove(&op);
        if outcome != transaction::Verdict::Committed {
            return self.oracle.lose(self.scenario, op);
        }

        let has_changed = self.scenario.transfers().any(|transfer| transfer == op);
        if !has_changed {
            self.oracle.check_snapshot(self.scenario, op, seen)?;
        }
        self.oracle.finish(
            self.scenario,
            op,
            Reply {
                has_changed,
                count: 1,
                ..Reply::default()
            },
        )?;
        self.check_all()
    }

    pub(super) fn call(&mut self, op: u8, node: u8) -> Verdict {
        self.submit(op, node);
        self.settle(self.network.len() - 1, |_| true)
    }

    pub(super) fn submit(&mut self, op: u8, node: u8) {
        let content = self.ask(op, node).map_or_else(
            || Content::Request(op, self.request(op, node)),
            Content::Ask,
        );
        let me = self.node(node).me;
        self.network.push(Packet {
            from: me,
            to: me,
            content,
        });
    }

    pub(super) fn admit(&mut self, op: u8, node: u8) -> Verdict {
        if self.attempts.contains_key(&op) {
            return Ok(());
        }
        let request = self.request(op, node);
        let is_write = !matches!(self.scenario.ops[usize::from(op)], Op::Scan(_));
        self.with_node(node, |node, io| {
            if let Some(permit) = node.admit(io, request)
                && is_write
            {
                io.sent.push_back(Packet {
                    from: node.me,
                    to: node.me,
                    content: Content::Script(op, permit),
                });
            }
        })
    }

    /// Runs an operation on a node's store, without changing it.
    pub(super) fn run(&self, number: u8, node: u8) -> (Op, Write<Store>) {
        let op = self.scenario.ops[usize::from(number)];
        let mut write = self.node(node).store.run(number, op);
        let verdict = self
            .oracle
            .check_entry(self.scenario, self.node(node), op.key());
        write.reply.is_stale =
            matches!(op, Op::Incr(_) | Op::Lock(_)) && verdict == Err(Violation::Stale);
        (op, write)
    }

    /// Returns the next request of a transaction to `node`.
    fn ask(&mut self, op: u8, node: u8) -> Option<Ask> {
        let attempt = self.attempts.get(&op)?;
        let place = attempt.due(|slot| self.node(node).is_primary(slot))?;
        let epoch = self
            .node(node)
            .routes
            .row(slot_of(attempt.keys[place]))?
            .epoch;
        self.oracle.begin(op, self.scenario.ops[usize::from(op)]);
        Some(self.attempts.get_mut(&op)?.ask(place, epoch))
    }

    fn request(&mut self, number: u8, node: u8) -> Request {
        let op = self.scenario.ops[usize::from(number)];
        self.oracle.begin(number, op);

        // Where no result can be lost, the protocol must hold without this condition.
        if self.scenario.may_lose
            && self.scenario.config(CLIENT).without != Some(Condition::RetryAbandons)
        {
            self.network
                .retain(|packet| !matches!(packet.content, Content::Reply(op, _) if op == number));
        }

        let slot = slot_of(op.key());
        let node = self.node(node);
        Request {
            slot,
            epoch: node.routes.row(slot).expect("it is the primary").epoch,
            id: RequestId {
                coordinator: CLIENT,
                number: number.into(),
            },
            watermark: (0..)
                .take_while(|op| self.oracle.done.union(self.oracle.abandoned).has(*op))
                .count() as u64,
        }
    }
}
