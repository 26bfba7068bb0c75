//! This node's contact with the others: the view, heartbeats, failure detection and outgoing
//! messages.
//!
//! It knows nothing about elections. Invariant: a peer from which a message is due gets a lease or
//! a probe in every heartbeat until it is gone, so a peer that can be reached does not become
//! silent.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use shoal_types::{Slot, UptimeMs};

use super::message::{Lease, Message, NodeState, Output, Step};
use super::peer::Peer;
use super::table::Table;
use crate::local::{Command, Notice};
use crate::timing::{
    COMPARED_ROWS_PER_MS, FORGET_MS, HEARTBEAT_MS, LEASE_MS, MEMBER_WAIT_MS, Multiplier,
    QUORUM_LEASE_MS, RING_SETTLE_MS, SILENCE_MS,
};
use crate::{Condition, Config, Epoch, Instance, Quorum, Status, Update, View};

#[derive(Clone, Debug, Hash)]
pub(super) struct Cluster {
    pub(super) config: Config,
    /// The time of the current step.
    pub(super) now: UptimeMs,
    pub(super) view: Arc<View>,
    pub(super) quorum: Quorum,
    pub(super) state: NodeState,
    /// See [`Input::Exit`](super::Input::Exit).
    pub(super) is_exiting: bool,
    pub(super) outputs: Vec<Output>,
    /// This node's messages to itself, which are handled before the step ends.
    pub(super) loopback: VecDeque<(Slot, Epoch, Step)>,
    /// Scales the periods, and the leases that this node grants.
    pub(super) multiplier: Multiplier,
    /// The highest multiplier of the leases that it has granted, and when those have ended.
    granted: (Multiplier, UptimeMs),
    peers: BTreeMap<Instance, Peer>,
    /// The node that the last heartbeat polled for the hash of its table.
    polled: Instance,
    is_polling: bool,
    next_comparison: UptimeMs,
    last_heartbeat: Option<UptimeMs>,
    /// When this node last renewed its lease to itself, and when that ends.
    renewed_at: Option<UptimeMs>,
    own_lease_until: UptimeMs,
    /// When the quorum lease began and when it ends, if this node has one. Unless the node is
    /// strict, it never ends.
    quorum_lease: Option<Range<UptimeMs>>,
    next_tick: UptimeMs,
    next_sweep: UptimeMs,
    ring_settles: UptimeMs,
    growth_settles: UptimeMs,
}

impl Cluster {
    pub(super) fn new(config: Config, now: UptimeMs, view: Arc<View>) -> Cluster {
        Cluster {
            config,
            now,
            view,
            quorum: Quorum::new(config.quorum),
            state: NodeState::default(),
            is_exiting: false,
            outputs: Vec::new(),
            loopback: VecDeque::new(),
            multiplier: Multiplier::default(),
            granted: Default::default(),
            peers: BTreeMap::new(),
            polled: config.me,
            is_polling: false,
            next_comparison: UptimeMs::default(),
            last_heartbeat: None,
            renewed_at: None,
            own_lease_until: UptimeMs::NEVER,
            quorum_lease: None,
            next_tick: now,
            next_sweep: now + FORGET_MS,
            ring_settles: now,
            growth_settles: now,
        }
    }

    pub(super) fn me(&self) -> Instance {
        self.config.me
    }

    pub(super) fn set_view(&mut self, view: &Arc<View>) {
        let old = std::mem::replace(&mut self.view, view.clone());
        let now = self.now;

        // Check a death at once, so that a later election need not wait for the silence.
        for node in old
            .nodes()
            .chain(view.nodes())
            .filter(|node| !view.is_running(*node))
        {
            self.expect(node);
        }
        for node in view.running().filter(|node| !old.is_running(*node)) {
            self.peers
                .entry(node)
                .and_modify(|peer| peer.restart_silence(now));
            self.next_comparison = UptimeMs::default();
        }

        if view.fingerprint() != old.fingerprint() {
            self.ring_settles = now + self.multiplier.period_ms(RING_SETTLE_MS);
        }
        if view.nodes().count() > old.nodes().count() {
            self.growth_settles = now + self.multiplier.period_ms(RING_SETTLE_MS);
        }

        self.state.ring = view.fingerprint();
        if self.config.has(Condition::QuorumIsMajority) {
            self.quorum.observe(view.statuses());
        }
    }

    /// Changes `--quorum`. The caller must renew the quorum lease, because the old one is void.
    pub(super) fn set_quorum(&mut self, quorum: usize) {
        self.quorum.configured = quorum;
        if let Some(lease) = &mut self.quorum_lease {
            *lease = self.now..self.now;
        }
    }

    pub(super) fn set_multiplier(&mut self, multiplier: Multiplier) {
        if multiplier < self.multiplier && self.config.has(Condition::TimeoutsOutlastLeases) {
            let ends_at = self.now + self.multiplier.timeout_ms(SILENCE_MS);
            self.granted = (self.timeout_multiplier(), ends_at.max(self.granted.1));
        }
        self.multiplier = multiplier;
    }

    /// Scales the timeouts, which must outlast every lease that this node has granted.
    pub(super) fn timeout_multiplier(&self) -> Multiplier {
        let (granted, until) = self.granted;
        if self.now < until {
            granted.max(self.multiplier)
        } else {
            self.multiplier
        }
    }

    pub(super) fn timeout_ms(&self, ms: u64) -> u64 {
        self.timeout_multiplier().timeout_ms(ms)
    }

    pub(super) fn has_stable_ring(&self) -> bool {
        self.now >= self.ring_settles
    }

    /// Returns whether nodes have just joined. They count toward a majority, but may not vote yet.
    pub(super) fn is_growing(&self) -> bool {
        self.now < self.growth_settles
    }

    pub(super) fn send(&mut self, to: Instance, slot: Slot, epoch: Epoch, step: Step) {
        if to == self.me() {
            self.loopback.push_back((slot, epoch, step));
        } else if !(self.is_silent(to) && self.config.has(Condition::SilenceIsMutual)) {
            self.outputs
                .push(Output::Send(to, Message::Slot(slot, epoch, step)));
        }
    }

    /// Asks a node for the rows in which it differs from `table`, starting at a block.
    pub(super) fn compare(&mut self, node: Instance, table: &Table, from: usize) {
        self.outputs.push(Output::Send(
            node,
            Message::Compare {
                from,
                hashes: table.block_hashes().into(),
            },
        ));
    }

    pub(super) fn command(&mut self, slot: Slot, command: Command) {
        self.outputs.push(Output::Command(slot, command));
    }

    pub(super) fn publish(&mut self, update: Update) {
        self.outputs.push(Output::Publish(update));
    }

    pub(super) fn peer(&mut self, node: Instance) -> &mut Peer {
        self.peers.entry(node).or_default()
    }

    /// Notes that a message from `node` is due.
    pub(super) fn expect(&mut self, node: Instance) {
        if node != self.me() {
            self.peers.entry(node).or_default().expect(self.now);
        }
    }

    pub(super) fn exclude(&mut self, node: Instance) {
        if node != self.me() {
            let multiplier = self.timeout_multiplier();
            self.peers
                .entry(node)
                .or_default()
                .exclude(self.now, multiplier);
        }
    }

    pub(super) fn is_silent(&self, node: Instance) -> bool {
        self.peers.get(&node).is_some_and(Peer::is_silent)
    }

    pub(super) fn became_silent_after(&self, node: Instance, time: UptimeMs) -> bool {
        self.peers.get(&node).and_then(Peer::silent_since) > Some(time)
    }

    /// Returns whether a silent node should get the chance to remove this one first, because only
    /// this one is leaving. If it sends probes, it has had that chance.
    pub(super) fn yields_to(&self, node: Instance) -> bool {
        let may_not_know = |peer: &Peer| {
            !peer.is_probing(self.now)
                && peer
                    .due_since()
                    .is_some_and(|due| self.now < due + self.timeout_ms(2 * SILENCE_MS))
        };
        self.view.is_leaving(self.me())
            && self.view.status(node) == Some(Status::Alive)
            && self.peers.get(&node).is_some_and(may_not_know)
    }

    /// Returns whether a node has echoed a lease that was sent at `time` or later. An earlier
    /// request without an answer is then probably lost. Until then, it may only be queued, and
    /// repeating it would lengthen the queue.
    pub(super) fn has_echoed(&self, node: Instance, time: UptimeMs) -> bool {
        self.peers
            .get(&node)
            .is_some_and(|peer| peer.has_echoed(time))
    }

    /// Returns whether a node is *gone*: it is silent, and gossip does not say that it runs.
    pub(super) fn is_gone(&self, node: Instance) -> bool {
        self.is_silent(node) && !self.view.is_running(node)
    }

    /// Returns whether a strict node still waits for a member that is gone (rule 11).
    pub(super) fn awaits(&self, node: Instance) -> bool {
        if !self.quorum.is_strict() || !self.is_gone(node) {
            return false;
        }
        // Without a quorum, this node may be the one that is cut off.
        let (Some(lease), Some(peer)) = (&self.quorum_lease, self.peers.get(&node)) else {
            return true;
        };

        // An earlier process of this node may have granted leases too.
        let has_lease = self.now < peer.vouched_until();
        let is_new = self.now < lease.start + self.timeout_ms(MEMBER_WAIT_MS);

        let missed_since = lease.start.max(peer.silent_since().unwrap_or_default());
        let may_return = self.view.status(node) == Some(Status::Dead)
            && self.now < missed_since + self.config.repair_delay_ms;

        (has_lease && self.config.has(Condition::WaitOutlastsLeases))
            || (is_new && self.config.has(Condition::WaitFromStart))
            || (may_return && self.config.has(Condition::WaitForDead))
    }

    /// Returns those of `nodes` that may still serve a row: they are not gone, still send probes,
    /// or are awaited. Starts to check the ones that gossip does not vouch for.
    pub(super) fn remaining(&mut self, nodes: &Arc<[Instance]>) -> Arc<[Instance]> {
        if nodes.iter().all(|node| self.view.is_running(*node)) {
            return nodes.clone();
        }
        for node in nodes.iter() {
            self.expect(*node);
        }
        let is_probing = |node: &Instance| {
            self.peers
                .get(node)
                .is_some_and(|peer| peer.is_probing(self.now))
        };
        nodes
            .iter()
            .copied()
            .filter(|node| !self.is_gone(*node) || is_probing(node) || self.awaits(*node))
            .collect()
    }

    pub(super) fn is_revoking(&self, node: Instance, slot: Slot) -> bool {
        self.peers
            .get(&node)
            .is_some_and(|peer| peer.is_revoking(slot))
    }

    pub(super) fn is_excluded(&self, node: Instance) -> bool {
        self.peers
            .get(&node)
            .is_some_and(|peer| peer.is_excluded(self.now))
    }

    /// Returns whether a node is silent, or has recently lagged.
    pub(super) fn has_failed(&self, node: Instance) -> bool {
        self.peers
            .get(&node)
            .is_some_and(|peer| peer.has_failed(self.now))
    }

    /// Returns all nodes that [have failed](Cluster::has_failed).
    pub(super) fn failed(&self) -> impl Iterator<Item = Instance> {
        let peers = self.peers.iter();
        peers.filter_map(|(node, peer)| peer.has_failed(self.now).then_some(*node))
    }

    /// Returns whether a node that runs according to gossip is silent or still starting. It is
    /// polled, so the answer stays current.
    pub(super) fn is_cut_off(&mut self, node: Instance) -> bool {
        self.expect(node);
        let is_absent = self
            .peers
            .get(&node)
            .is_some_and(|peer| peer.is_silent() || peer.state().is_starting);
        is_absent && self.view.is_running(node) && self.config.has(Condition::ElectConnected)
    }

    pub(super) fn has_same_ring(&self, node: Instance) -> bool {
        self.peers
            .get(&node)
            .is_some_and(|peer| peer.state().ring == self.state.ring)
    }

    /// Returns whether a node has started and knows a row, or `None` before its first lease.
    pub(super) fn has_rows(&self, node: Instance) -> Option<bool> {
        let state = self
            .peers
            .get(&node)
            .filter(|peer| peer.has_sent_lease())?
            .state();
        Some(!state.is_starting && state.table_hash != 0)
    }

    pub(super) fn all_have_same_table(&self) -> bool {
        let mut others = self
            .view
            .nodes()
            .filter(|node| *node != self.me() && !self.is_gone(*node));
        others.all(|node| {
            self.peers
                .get(&node)
                .is_some_and(|peer| peer.state().table_hash == self.state.table_hash)
        })
    }

    pub(super) fn knows(&self, node: Instance) -> bool {
        self.view.status(node).is_some() || !self.config.has(Condition::KnownAtJoin)
    }

    /// Returns whether this is the first lease from the node that the last heartbeat polled, and
    /// tables may be compared.
    pub(super) fn answers_poll(&mut self, node: Instance) -> bool {
        node == self.polled
            && std::mem::take(&mut self.is_polling)
            && self.now >= self.next_comparison
    }

    /// Delays the next comparison of tables, after this many rows have arrived.
    pub(super) fn count_compared(&mut self, rows: usize) {
        self.next_comparison = self.next_comparison.max(self.now)
            + self.timeout_ms(rows as u64) / COMPARED_ROWS_PER_MS;
    }

    pub(super) fn next_tick(&self) -> UptimeMs {
        self.next_tick
    }

    /// Returns whether `time` has come. If not, there will be a tick by then.
    pub(super) fn has_reached(&mut self, time: UptimeMs) -> bool {
        if time > self.now {
            self.next_tick = self.next_tick.min(time);
        }
        time <= self.now
    }

    pub(super) fn tick_soon(&mut self) {
        self.next_tick = self.now;
    }

    /// Starts a tick, and returns whether a peer has become silent, or its leases lag.
    pub(super) fn check_silence(&mut self) -> bool {
        let multiplier = self.timeout_multiplier();
        let last = self
            .renewed_at
            .filter(|_| self.config.has(Condition::StallIsNoSilence));
        let stalled_ms = last.map_or(0, |last| self.now.since(last + HEARTBEAT_MS));
        let mut has_changed = false;
        self.next_tick = self.now + HEARTBEAT_MS;
        for peer in self.peers.values_mut() {
            has_changed |= peer.check_silence(self.now, stalled_ms, multiplier);
            if peer.check_lag(
                self.now,
                stalled_ms,
                multiplier.timeout_ms(self.config.lag_ms),
            ) {
                peer.exclude(self.now, multiplier);
                has_changed = true;
            }
            self.next_tick = self.next_tick.min(peer.deadline(multiplier));
        }
        has_changed
    }

    pub(super) fn restart_silence(&mut self) {
        for peer in self.peers.values_mut() {
            peer.restart_silence(self.now);
        }
    }

    /// Returns whether this node's lease to itself has ended, so that others may have given up on
    /// it.
    pub(super) fn has_stalled(&self) -> bool {
        self.now >= self.own_lease_until
    }

    pub(super) fn has_quorum_lease(&self) -> bool {
        self.quorum_lease
            .as_ref()
            .is_some_and(|lease| self.now < lease.end)
    }

    /// Returns whether this node reaches enough others to win an election, or to serve after one.
    pub(super) fn may_elect(&self) -> bool {
        !self.is_exiting && (self.has_quorum_lease() || !self.config.has(Condition::ElectConnected))
    }

    /// Returns whether the quorum lease has run out since it was last renewed.
    pub(super) fn has_lost_quorum_lease(&self) -> bool {
        self.quorum_lease.is_some() && !self.has_quorum_lease()
    }

    /// Extends the quorum lease as far as the leases from other nodes allow. Returns whether it has
    /// just begun or ended.
    pub(super) fn renew_quorum_lease(&mut self) -> bool {
        let mut end = UptimeMs::NEVER;
        if self.quorum.is_strict() && self.config.has(Condition::QuorumLease) {
            end = self.latest_held_by(self.quorum.required() - 1, Peer::counts_until);
        }

        // A node that joins raises the quorum before it can grant a lease.
        let old = self.quorum_lease.take();
        let lease = match &old {
            Some(old) => old.start..old.end.max(end),
            None => self.now..end,
        };
        self.quorum_lease = (self.now < lease.end).then_some(lease);
        old.is_some() != self.quorum_lease.is_some()
    }

    /// Returns when the quorum lease ends, or has ended.
    pub(super) fn quorum_lease_end(&self) -> UptimeMs {
        self.quorum_lease
            .as_ref()
            .map_or(UptimeMs::default(), |lease| lease.end)
    }

    pub(super) fn is_heartbeat_due(&mut self) -> bool {
        self.last_heartbeat
            .is_none_or(|last| self.has_reached(last + self.multiplier.period_ms(HEARTBEAT_MS)))
    }

    /// Renews the lease to this node between two heartbeats that are further apart than usual.
    pub(super) fn keep_own_lease(&mut self) {
        if self
            .renewed_at
            .is_some_and(|last| self.has_reached(last + HEARTBEAT_MS))
        {
            self.renew_own_lease();
        }
    }

    /// Renews all leases, including the one to this node, and polls the next node in round-robin
    /// order.
    pub(super) fn heartbeat(&mut self) {
        self.last_heartbeat = Some(self.now);
        self.renew_own_lease();

        let others = self.view.running().filter(|node| *node != self.me());
        let next = others
            .clone()
            .filter(|node| *node > self.polled)
            .chain(others)
            .next();
        self.polled = next.unwrap_or(self.me());
        self.is_polling = true;
        self.expect(self.polled);

        // A leaving node waits for all tables to equal its own. An overloaded one needs the leases
        // of a majority, and a strict one those of a quorum.
        let needs_quorum =
            self.quorum_lease_end() < self.now + self.timeout_ms(QUORUM_LEASE_MS) / 2;
        if self.view.is_leaving(self.me()) || self.multiplier.periods() > 1 || needs_quorum {
            for node in self.view.clone().running() {
                self.expect(node);
            }
        }

        self.send_leases();
        if !self.has_quorum_lease() && self.config.has(Condition::SweepNeedsQuorum) {
            self.next_sweep = self.now + FORGET_MS;
        } else if self.now >= self.next_sweep {
            self.sweep();
        }
    }

    pub(super) fn send_leases(&mut self) {
        for (node, peer) in &mut self.peers {
            if peer.due_since().is_some() && (!peer.is_silent() || self.view.is_running(*node)) {
                let message = if peer.is_silent() && self.config.has(Condition::SilenceIsMutual) {
                    Message::Probe
                } else {
                    // A peer with another table may have removed this node, and would leave the
                    // poll unanswered.
                    let needs_table =
                        *node == self.polled && peer.state().table_hash != self.state.table_hash;
                    let wants_reply =
                        needs_table || !peer.renews_unasked(self.now, self.multiplier);
                    Message::Lease(peer.grant(self.now, self.state, self.multiplier, wants_reply))
                };
                self.outputs.push(Output::Send(*node, message));
            }
        }
    }

    pub(super) fn send_lease(&mut self, to: Instance, wants_reply: bool) {
        let lease = self.peers.entry(to).or_default().grant(
            self.now,
            self.state,
            self.multiplier,
            wants_reply,
        );
        self.outputs.push(Output::Send(to, Message::Lease(lease)));
    }

    /// Accepts a lease whose revocations have taken effect.
    pub(super) fn accept_lease(&mut self, from: Instance, lease: &Lease) {
        let peer = self.peers.entry(from).or_default();
        let old = peer.state();
        peer.accept(self.now, lease);
        let new = peer.state();
        self.outputs
            .push(Output::Publish(Update::Lease(from, peer.held_until())));
        self.announce(from, old, new);
        if lease.wants_reply {
            self.send_lease(from, false);
        }
    }

    pub(super) fn set_state(&mut self, new: NodeState) {
        let old = std::mem::replace(&mut self.state, new);
        self.announce(self.me(), old, new);
        if new.room.is_far_below(old.room) || old.room.is_far_below(new.room) {
            self.send_leases();
        }
    }

    /// No node gives up on this one within the shortest lease. Nor can an election restart its
    /// slots while most other nodes have promised to wait for it, because one of them would report
    /// its rows as remaining.
    fn renew_own_lease(&mut self) {
        self.renewed_at = Some(self.now);
        self.own_lease_until = self.now + LEASE_MS;
        if !self.config.has(Condition::OwnLeaseFromMajority) {
            self.own_lease_until = self.now + self.timeout_ms(LEASE_MS);
        } else if self.multiplier > Multiplier::default() {
            let others = self.view.nodes().count().saturating_sub(1);
            let until = self.latest_held_by(others / 2 + 1, Peer::held_until);
            self.own_lease_until = self.own_lease_until.max(until);
        }
        self.publish(Update::Lease(self.me(), self.own_lease_until));
    }

    /// Returns the latest time until which the leases of `count` other known nodes last, and at
    /// least one.
    fn latest_held_by(&self, count: usize, end_of: fn(&Peer) -> UptimeMs) -> UptimeMs {
        let others = self.view.nodes().filter(|node| *node != self.me());
        let mut ends = Vec::from_iter(others.filter_map(|node| self.peers.get(&node)).map(end_of));
        match ends.len().checked_sub(count.max(1)) {
            Some(place) => *ends.select_nth_unstable(place).1,
            None => UptimeMs::default(),
        }
    }

    /// Tells the request path what has changed at a node.
    fn announce(&mut self, node: Instance, old: NodeState, new: NodeState) {
        if new.room != old.room && node != self.me() {
            self.publish(Update::Room(node, new.room));
        }
        if new.watermark > old.watermark {
            self.outputs
                .push(Output::Notify(Notice::Watermark(node, new.watermark)));
        }
    }

    /// Frees the state of nodes that have been gone for a long time. If one still runs, it has long
    /// since stopped serving the slots that it shared, so it does not need its revocations.
    fn sweep(&mut self) {
        self.next_sweep = self.now + FORGET_MS;
        self.peers.retain(|node, peer| {
            if self.view.status(*node).is_some() || peer.shares_slots() {
                return true;
            }
            peer.expect(self.now);
            let is_forgotten = peer
                .due_since()
                .is_some_and(|since| self.now >= since + FORGET_MS);
            if is_forgotten {
                self.outputs.push(Output::Publish(Update::Forget(*node)));
            }
            !is_forgotten
        });
        self.outputs
            .push(Output::Notify(Notice::Known(self.view.nodes().collect())));
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU8;

    use super::*;

    /// A peer that has removed this node still polls it, which looks like the heartbeats of a
    /// member.
    #[test]
    fn poll_of_a_member_asks_for_a_reply_only_if_its_table_differs() {
        let [me, other] = [1, 2].map(Instance);
        for table_hash in [0, 1] {
            let view = View::new(
                vec![(me, Status::Alive), (other, Status::Alive)],
                Vec::new(),
                0,
            );
            let now = UptimeMs::default();
            let mut cluster = Cluster::new(Config::new(me, NonZeroU8::MIN), now, view.into());
            cluster.renew_quorum_lease();

            let state = NodeState {
                table_hash,
                ..NodeState::default()
            };
            let lease = Peer::default().grant(now, state, Multiplier::default(), false);
            cluster.peer(other).share();
            cluster.accept_lease(
                other,
                &Lease {
                    echo: Some(now),
                    ..lease
                },
            );

            cluster.heartbeat();
            let Some(Output::Send(_, Message::Lease(poll))) = cluster.outputs.pop() else {
                panic!("no poll")
            };
            assert_eq!(poll.wants_reply, table_hash == 1);
        }
    }
}
