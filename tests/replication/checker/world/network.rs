//! The packets in flight, and what their arrival does.

use super::World;
use crate::action::Label;
use crate::data::{Op, slot_of};
use crate::oracle::{Verdict, Violation};
use crate::packet::{Content, Packet, node_of};

/// More packets than this in one instant are an endless exchange.
const SETTLE_PACKETS_MAX: usize = 10_000;

impl World<'_> {
    pub(crate) fn label(&self, index: usize) -> Label {
        let packet = &self.network[index];
        let label = Label {
            from: node_of(packet.from),
            to: node_of(packet.to),
            name: packet.content.name(),
            skip: 0,
        };
        Label {
            skip: self
                .matches(label)
                .take_while(|other| *other < index)
                .count(),
            ..label
        }
    }

    pub(crate) fn is_deliverable(&self, index: usize) -> bool {
        let Packet { from, to, content } = &self.network[index];
        let is_ahead = |earlier: &Packet| {
            earlier.to == *to && content.follows(&earlier.content, self.scenario.shards)
        };
        self.topology.reaches(node_of(*from), node_of(*to))
            && !(content.is_local() && self.network[..index].iter().any(is_ahead))
    }

    /// Delivers the `wanted` packets from the given place in the network on, including those that
    /// they cause.
    pub(super) fn settle(&mut self, mut index: usize, wanted: impl Fn(&Packet) -> bool) -> Verdict {
        for _ in 0..SETTLE_PACKETS_MAX {
            match self.network.get(index) {
                None => return Ok(()),
                Some(packet) if wanted(packet) && self.is_deliverable(index) => {
                    self.deliver(index)?;
                }
                Some(_) => index += 1,
            }
        }
        Err(Violation::Stuck)
    }

    pub(super) fn deliver(&mut self, index: usize) -> Verdict {
        let Packet { from, to, content } = self.network.remove(index);
        if self.is_traced {
            println!("    {} {:x}>{:x} {content:x?}", self.now().0, from.0, to.0);
        }

        match content {
            Content::Reply(op, reply) => self
                .oracle
                .finish(self.scenario, op, reply)
                .and_then(|()| self.check_all()),
            Content::Tell(id, tell) => self.tell(id, tell),
            Content::Request(op, _) | Content::Script(op, _)
                if self.is_blocked(op, node_of(to)) =>
            {
                Ok(())
            }
            Content::Request(op, request) => match self.run(op, node_of(to)) {
                (Op::Scan(_), seen) => {
                    self.with_node(node_of(to), |node, io| node.scan(io, request, seen.reply))
                }
                (_, write) => {
                    self.with_node(node_of(to), |node, io| _ = node.execute(io, request, write))
                }
            },
            Content::Script(op, permit) => {
                let (op, write) = self.run(op, node_of(to));
                self.with_node(node_of(to), |node, io| {
                    node.write(io, slot_of(op.key()), permit, write);
                })
            }
            content => self.with_node(node_of(to), |node, io| node.receive(io, from, content)),
        }
    }

    /// Keeps an exhaustive search small: a packet of a kind that the scenario
    /// does not delay arrives at once, or is lost if it cannot.
    pub(super) fn take_shortcuts(&mut self, mut index: usize) -> Verdict {
        while let Some(packet) = self.network.get(index) {
            let is_delayed = self.scenario.delayed.contains(&packet.content.name());
            if is_delayed || packet.content.is_local() {
                index += 1;
            } else if self.is_deliverable(index) {
                self.deliver(index)?;
            } else {
                self.network.remove(index);
            }
        }
        Ok(())
    }

    pub(super) fn find(&self, label: Label) -> Option<usize> {
        self.matches(label).nth(label.skip)
    }

    fn matches(&self, label: Label) -> impl Iterator<Item = usize> {
        let is_match = move |packet: &Packet| {
            node_of(packet.from) == label.from
                && node_of(packet.to) == label.to
                && packet.content.name() == label.name
        };
        (0..self.network.len()).filter(move |index| is_match(&self.network[*index]))
    }
}
