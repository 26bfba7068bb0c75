//! The coordinator of all operations. It may send any attempt, at any time, to any node that takes itself for
//! the primary.

use shoal_replication::streams::{Request, RequestId, Write};

use super::{CLIENT, World};
use crate::data::{Op, Store, slot_of};
use crate::oracle::{Verdict, Violation};
use crate::packet::{Content, Packet};

impl World<'_> {
    pub(super) fn may_submit(&self, op: u8, node: u8) -> bool {
        let is_open = !self.oracle.done.has(op) && (op == 0 || self.oracle.begun.has(op - 1));
        is_open
            && self.topology.awake.has(node)
            && self.node(node).is_primary(slot_of(self.scenario.ops[usize::from(op)].key()))
    }

    pub(super) fn call(&mut self, op: u8, node: u8) -> Verdict {
        self.submit(op, node);
        self.settle(self.network.len() - 1, |_| true)
    }

    pub(super) fn submit(&mut self, op: u8, node: u8) {
        let content = Content::Request(op, self.request(op, node));
        let me = self.node(node).me;
        self.network.push(Packet { from: me, to: me, content });
    }

    pub(super) fn admit(&mut self, op: u8, node: u8) -> Verdict {
        let request = self.request(op, node);
        let is_write = !matches!(self.scenario.ops[usize::from(op)], Op::Scan(_));
        self.with_node(node, |node, io| {
            let permit = node.admit(io, request).filter(|_| is_write);
            io.sent.extend(permit.map(|permit| Packet {
                from: node.me,
                to: node.me,
                content: Content::Script(op, permit),
            }));
        })
    }

    /// Runs an operation on a node's store, without changing it.
    pub(super) fn run(&self, number: u8, node: u8) -> (Op, Write<Store>) {
        let op = self.scenario.ops[usize::from(number)];
        let mut write = self.node(node).store.run(number, op);
        let verdict = self.oracle.check_entry(self.scenario, self.node(node), op.key());
        write.reply.is_stale = matches!(op, Op::Incr(_) | Op::Lock(_)) && verdict == Err(Violation::Stale);
        (op, write)
    }

    fn request(&mut self, number: u8, node: u8) -> Request {
        let op = self.scenario.ops[usize::from(number)];
        self.oracle.begin(number, op);
        let slot = slot_of(op.key());
        let node = self.node(node);
        Request {
            slot,
            epoch: node.routes.row(slot).expect("it is the primary").epoch,
            id: RequestId { coordinator: CLIENT, number: number.into() },
            watermark: (0..).take_while(|op| self.oracle.done.has(*op)).count() as u64,
        }
    }
}
