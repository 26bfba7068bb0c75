//! What [`Control`] does in each period, and with each heartbeat that arrives.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::Control;
use super::context::Context;
use super::message::{Cause, Heartbeat, Kind, NodeState, Output};
use super::peers::Peers;
use crate::local::Notice;
use crate::timing::{FORGET_MS, LONG_LEASE_MS_MIN};
use crate::{Condition, Instance};

impl Control {
    pub(super) fn heartbeat(&mut self) {
        let roster = self
            .installed
            .as_ref()
            .map(|installed| &*installed.view.roster);
        let needs_all = roster.is_none_or(|roster| {
            !roster.is_member(self.cx.me()) || self.long_lease.is_at_risk(&self.cx, roster)
        });
        self.peers.heartbeat(&mut self.cx, needs_all);

        // A transaction of a dead coordinator needs its decision for as long as one of its slots may
        // not have ended it.
        let may_sweep = self.cx.state.strength.has_long_lease && !self.timers.is_any_waiting();
        if !may_sweep && self.cx.has(Condition::SweepNeedsQuorum) {
            self.next_sweep = self.cx.now + FORGET_MS;
        } else if self.cx.now >= self.next_sweep {
            self.next_sweep = self.cx.now + FORGET_MS;
            self.peers.sweep(&mut self.cx, roster);
            let nodes = roster.iter().flat_map(|roster| roster.nodes());
            let known = nodes
                .map(|(node, _)| node.instance)
                .chain(self.peers.known());
            let known = BTreeSet::from_iter(known).into_iter().collect();
            self.cx.outputs.push(Output::Notify(Notice::Known(known)));
        }
    }

    pub(super) fn on_heartbeat(&mut self, from: Instance, heartbeat: Heartbeat) {
        let state = heartbeat.state;
        let look = |peers: &Peers, cx: &Context| {
            let peer = peers.get(from)?;
            Some((peer.is_responsive(), peer.installed(cx)))
        };
        let before = look(&self.peers, &self.cx);
        self.peers.receive(&mut self.cx, from, heartbeat);

        if self.cx.is_foreign(state.cluster) {
            self.meet(&state);
        } else {
            self.proposer.observe(state.promise);
            if state.cluster == self.cx.state.cluster {
                let own = &mut self.cx.state.strength.writes;
                *own = state.strength.writes.max(*own);
            }
            self.catch_up(from, state.installed);
        }
        if heartbeat.kind == Kind::Request && !self.cx.has_ended {
            self.peers.send(&mut self.cx, from, Kind::Reply);
        }

        let after = look(&self.peers, &self.cx);
        let has_returned = before.is_none_or(|(was, _)| !was) && after.is_some_and(|(is, _)| is);
        let is_awaited = self.voter.asked.is_some()
            || (before != after && self.replicas.is_starting())
            || (self.installed.is_some() && !self.cx.state.strength.has_long_lease);
        if has_returned || is_awaited {
            self.wake();
        }
    }

    /// Rule 5. This node starts over if its cluster yields to one that serves.
    fn meet(&mut self, other: &NodeState) {
        let mut own = self.cx.state.strength;
        own.has_long_lease |= self.cx.running < self.long_lease.changed_at() + LONG_LEASE_MS_MIN;
        let yields =
            (own, Reverse(self.cx.state.cluster)) < (other.strength, Reverse(other.cluster));
        if yields && other.strength.has_long_lease && self.cx.has(Condition::OneClusterYields) {
            self.cx.start_over(Cause::OtherCluster);
        }
    }
}
