//! Requests leases from other members and grants leases to them.
//!
//! [`Leases`] tracks the leases that this node has granted. [`Placement`] tracks the leases that this node
//! holds. [`Heartbeat`] chooses which members to skip on each heartbeat.
//!
//! Lease frames are one-way messages. A frame from A to B carries A's lease request, and also A's response to
//! B's last request. Nodes also use the frames to measure the RTT and to share their state (`SenderState`).
//!
//! Heartbeats are aligned to the wall clock, so that a node can handle the frames from all members in a
//! single wakeup. Between heartbeats, a node sends a request only if a lease renewal is overdue. Such a
//! request asks for an immediate response.
//!
//! Invariants:
//! - A lease never expires later for the holder than for the grantor, because the holder measures the lease
//!   from the time it sent the request.
//! - A slow or unresponsive member never delays the exchange with other members.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::message::{LeaseRequest, LeaseResponse, SenderState};
use super::placement::{HEARTBEAT_PERIOD, Placement, REPORT_TIMEOUT, SILENT_AFTER};
use crate::gossip::{LivenessCheck, Status};
use crate::link::SILENCE_TIMEOUT;
use crate::node::Node;
use crate::node::leases::granted::Leases;
use crate::node::members::health::PendingRequest;
use crate::node::members::probe::check_reachability;
use crate::node::message::{Admission, Links, Request};
use crate::ring::Heartbeat;
use crate::runtime::spawn;
use crate::types::{NodeId, Slot, UptimeMs, is_injected};

impl Node {
    /// Returns a callback that tells gossip whether this node has recently heard from a member over TCP.
    /// Members exchange heartbeats several times a second, so the callback needs no probe of its own.
    #[must_use]
    pub fn liveness_check(links: &Arc<Links>) -> LivenessCheck {
        let links = Arc::downgrade(links);
        LivenessCheck::new(move |address| {
            links.upgrade().is_some_and(|links| links.is_linked(address, SILENT_AFTER))
        })
    }

    /// Sends a lease request to `member`. The same frame carries the response to any pending request from
    /// `member`.
    ///
    /// If `respond_now` is set, the member responds immediately. Otherwise, the member piggybacks the
    /// response on its own next lease request.
    fn request_lease(&self, placement: &Placement, member: &NodeId, respond_now: bool) {
        let Some(address) = placement.addresses.get(member).copied() else { return };
        let pending = self.health.update(member, |peer| peer.pending_request.take());
        let lease_response = pending.map(|pending| self.grant(member, pending));
        // Keep request timestamps strictly increasing.
        let (last_requested_us, now_us) = (&self.health.requested_us, self.clock.uptime_us());
        let later = |last: u64| now_us.max(last + 1);
        let last =
            last_requested_us.fetch_update(Ordering::AcqRel, Ordering::Acquire, |last| Some(later(last)));
        let requested_us = later(last.unwrap_or_default());
        let flushes = self.local.store.flushes().digest();
        let lease_request = LeaseRequest { ring: placement.ring.fingerprint(), requested_us, flushes };
        let request =
            Request::Lease { sender: self.sender_state(member), lease_request, lease_response, respond_now };
        if !self.links.has_relay(address) && self.links.send_one_way((member, address), &request).is_ok() {
            return;
        }
        let (links, member) = (self.links.clone(), member.clone());
        let deadline = Instant::now() + Duration::from_millis(Leases::LEASE_MS);
        // The result of the call is not needed. The member sends its lease response in a separate frame.
        spawn(async move { links.call((&member, address), &request, deadline).await });
    }

    /// Queues a member's lease request. The response is piggybacked on the next lease frame that this node
    /// sends to the member.
    pub(crate) fn handle_lease_request(
        &self,
        sender: &SenderState,
        lease_request: LeaseRequest,
        respond_now: bool,
    ) {
        let placement = self.ownership.placement_full();
        // Record a ring mismatch right away. Waiting for the member's next lease response would delay
        // detection by up to one heartbeat.
        if lease_request.ring != placement.ring.fingerprint() {
            self.health.other_ring.send_replace(Some(sender.node_id.clone()));
        }
        let new = PendingRequest { boot_id: sender.boot_id, lease_request, since_us: self.clock.uptime_us() };
        // Requests can arrive out of order, so a newer one from the same process may already be queued.
        let is_newer = |queued: &PendingRequest| {
            queued.boot_id == new.boot_id
                && queued.lease_request.requested_us > new.lease_request.requested_us
        };
        self.health.update(&sender.node_id, |peer| {
            peer.contact.ring = Some(lease_request.ring);
            peer.contact.readiness = Some(sender.readiness);
            peer.endpoints.clone_from(&sender.endpoints);
            if !peer.pending_request.as_ref().is_some_and(is_newer) {
                peer.pending_request = Some(new);
            }
        });
        // The request shows that the member is alive, so reset the reconnect backoff. If the member has just
        // restarted, the backoff that built up while it was down could otherwise delay the next connection.
        if let Some(address) = placement.addresses.get(&sender.node_id) {
            self.links.reset_backoff(*address);
        }
        if respond_now {
            self.request_lease(&placement, &sender.node_id, false);
        }
    }

    /// Updates local state from a lease frame. Advances this node's version clock, and records the members
    /// that the sender cannot reach and the slots in which the sender is out of memory.
    pub(crate) fn observe_sender(&self, sender: &SenderState) {
        self.local.observe(sender.clock, self.clock.wall());
        self.reachability.lock().receive(&sender.node_id, &sender.unreachable, self.clock.uptime_ms());
        self.local.full_replicas.set(&sender.node_id, &sender.full, &self.ownership.placement().ring);
        self.health.is_death_reported.fetch_or(sender.has_dead_member, Ordering::Relaxed);
        self.broker.observe(&sender.node_id, sender.boot_id, sender.next_message);
    }

    fn sender_state(&self, receiver: &NodeId) -> SenderState {
        SenderState {
            node_id: self.id.clone(),
            boot_id: self.boot_id,
            clock: self.local.latest(),
            wall: self.clock.wall(),
            admission: self.lifecycle.admission(),
            readiness: self.lifecycle.readiness(),
            unreachable: self.reachability.lock().report().to_vec(),
            endpoints: self.config.endpoints.clone(),
            full: self.local.store.full_slots(),
            has_dead_member: self.members().has_dead(),
            next_message: self.outboxes.next_for(receiver),
        }
    }

    fn grant(
        &self,
        member: &NodeId,
        PendingRequest { boot_id, lease_request, since_us }: PendingRequest,
    ) -> LeaseResponse {
        let LeaseRequest { ring, requested_us, flushes: theirs } = lease_request;
        let request_id = (boot_id, requested_us);
        let (arrived_at, now) = (UptimeMs(since_us / 1000), self.clock.uptime_ms());
        let (ring, report) = self.ownership.grant(member, request_id, ring, arrived_at, now);
        let (out_of_sync, missed) = report.unzip();
        let queued_us = self.clock.uptime_us().saturating_sub(since_us);
        let ours = self.local.store.flushes();
        let flushes_differ = ours.digest() != theirs && !is_injected("leases-without-flushes");
        let flushes = if flushes_differ { ours.list().to_vec() } else { Vec::new() };
        LeaseResponse {
            boot_id,
            requested_us,
            queued_us,
            ring,
            out_of_sync,
            missed: missed.unwrap_or_default(),
            flushes,
        }
    }

    /// Returns when the lease that `member` gets on the next heartbeat will expire, or zero if it has queued no
    /// request under this node's ring.
    pub(crate) fn queued_lease_expiry(&self, member: &NodeId) -> UptimeMs {
        let queued = self.health.inspect(member, |peer| peer.pending_request);
        let queued = queued.filter(|_| !is_injected("lease-from-grant"));
        let queued = queued.filter(|queued| queued.lease_request.ring == self.ring().fingerprint());
        queued.map(|queued| Leases::expiry_from(UptimeMs(queued.since_us / 1000))).unwrap_or_default()
    }

    /// Processes a member's lease response. The lease is accepted only if it was requested under the current
    /// ring.
    pub(crate) fn handle_lease_response(&self, sender: &SenderState, lease_response: LeaseResponse) {
        if !lease_response.flushes.is_empty() {
            self.merge_flushes(&lease_response.flushes);
        }
        let placement = self.ownership.placement_full();
        let Some(address) = placement.addresses.get(&sender.node_id) else { return };
        let was_requested = lease_response.requested_us <= self.health.requested_us.load(Ordering::Acquire);
        if lease_response.boot_id != self.boot_id || !was_requested {
            return;
        }
        let may_be_relayed = sender.unreachable.iter().any(|entry| entry.member == self.id().hash64());
        self.links.record_response(*address, may_be_relayed);
        let round_trip_us = self
            .clock
            .uptime_us()
            .saturating_sub(lease_response.requested_us)
            .saturating_sub(lease_response.queued_us);
        let round_trip = Duration::from_micros(round_trip_us);
        if round_trip >= SILENCE_TIMEOUT {
            self.links.record_late_response(*address);
        }
        let sample = (sender.admission, (sender.wall, self.clock.wall()), round_trip);
        if let Some(offset) = self.health.record_response(&sender.node_id, sample, self.clock.uptime_ms()) {
            offset.log(&sender.node_id);
        }
        if UptimeMs(lease_response.requested_us / 1000) < placement.since {
            return;
        }
        if lease_response.ring != placement.ring.fingerprint() {
            self.health.other_ring.send_replace(Some(sender.node_id.clone()));
            return;
        }
        let Some(out_of_sync) = lease_response.out_of_sync else { return };
        let (report, now) = ((out_of_sync, lease_response.missed), self.clock.uptime_ms());
        if self.ownership.renew(&placement, &sender.node_id, report, lease_response.requested_us, now) {
            self.refresh_placement(&placement);
        }
        if sender.admission == Admission::Admitted {
            self.lifecycle.admit();
        }
    }

    /// Returns the time at which this process last resumed from a stall, or zero if it has never stalled.
    pub(crate) fn resumed_at(&self) -> UptimeMs {
        self.ownership.resumed_at(self.clock.uptime_ms())
    }

    /// Returns `true` if this node can serve the slot locally: it holds the required leases from the other
    /// members, and is not missing any writes in the slot.
    pub(crate) fn can_serve_locally(&self, placement: &Placement, slot: Slot) -> bool {
        self.ownership.can_serve_locally(placement, slot, self.clock.uptime_ms())
    }

    /// Returns `true` if this node holds all the leases required to commit a conditional write in `slot`. The
    /// leases ensure that only one node at a time commits conditional writes in a slot.
    pub(crate) fn holds_all_leases(&self, placement: &Placement, slot: Slot) -> bool {
        self.ownership.holds_all_leases(placement, slot, self.clock.uptime_ms())
    }

    /// Returns `true` if this node is allowed to serve a retried request without the slot's leases; see
    /// `Placement::may_act_in_failover`. Always `false` if this process has stalled since `placement` took
    /// effect.
    pub(crate) fn may_act_in_failover(&self, placement: &Placement) -> bool {
        let now = self.clock.uptime_ms();
        self.ownership.is_current(placement, now)
            && placement.may_act_in_failover(now, |address| self.is_silent(address))
    }

    /// Returns `true` if the member at `address` is silent: no message has arrived from it, directly or
    /// through a relay, for [`SILENT_AFTER`].
    pub(crate) fn is_silent(&self, address: SocketAddr) -> bool {
        self.is_silent_for(address, SILENT_AFTER)
    }

    /// Returns `true` if this process has been running for `duration` without a message from `address`.
    ///
    /// The timer restarts after a process stall, because a stalled process receives no messages. Without the
    /// restart, every member would appear to be down after a stall. This node would then serve its own,
    /// possibly stale, records without querying the other owners.
    fn is_silent_for(&self, address: SocketAddr, duration: Duration) -> bool {
        let running_for = Duration::from_millis(self.clock.uptime_ms().since(self.resumed_at()));
        (running_for >= duration || is_injected("stall-is-silence"))
            && !self.links.has_contact_within(address, duration)
    }

    /// Returns the members from which this node receives nothing: no responses and no requests. A member that
    /// still sends requests may still be serving clients, so it does not count.
    pub(crate) fn silent_members(&self, placement: &Placement) -> Vec<NodeId> {
        let (reachability, now) = (self.reachability.lock(), self.clock.uptime_ms());
        let silent = placement
            .others()
            .filter(|(member, address)| self.is_silent(*address) && !reachability.is_sending(member, now));
        silent.map(|(member, _)| member.clone()).collect()
    }

    /// Recomputes the slots in which this node may be missing writes, based on what the other members have
    /// reported; see `Placement::refresh`.
    pub(crate) fn refresh_placement(&self, placement: &Placement) {
        let (ring, now) = (placement.ring.fingerprint(), self.clock.uptime_ms());
        let bound = self.ownership.is_bound_to_other_ring(ring, now);
        placement.refresh(!bound, |address| {
            self.is_silent_for(address, REPORT_TIMEOUT)
                || self.is_unresponsive_former_member(placement, address)
        });
    }

    /// Returns `true` if `address` is that of a former member that has answered no lease request for
    /// [`REPORT_TIMEOUT`]. A node that can send but not receive still replies to older requests when they time out.
    /// That ends its silence, but brings no report.
    fn is_unresponsive_former_member(&self, placement: &Placement, address: SocketAddr) -> bool {
        let former = placement.others().find(|(member, at)| *at == address && !placement.is_member(member));
        let seen_at = former.and_then(|(member, _)| self.health.contact(member).seen_at);
        seen_at.filter(|_| !is_injected("late-reply-is-contact")).is_some_and(|at| {
            let silence = Duration::from_millis(self.clock.uptime_ms().since(at.max(self.resumed_at())));
            self.links.scale_silence(silence) >= REPORT_TIMEOUT
        })
    }

    /// Chooses which members get no lease request on this heartbeat. Refreshes their last-contact times, so
    /// that skipping them does not make them look unresponsive.
    fn choose_skipped(&self, heartbeat: &mut Heartbeat, placement: &Placement) -> BTreeSet<NodeId> {
        let now = self.clock.uptime_ms();
        let fails_over = placement.undrained.expire(now);
        let must_contact = LazyCell::new(|| self.members_to_contact(placement, fails_over));
        let granted_us =
            |member: &NodeId| placement.requested_us(member).filter(|_| !must_contact.contains(member));
        let skipped = heartbeat.tick(self.clock.uptime_us(), granted_us);
        for (member, address) in placement.others().filter(|(member, _)| skipped.contains(*member)) {
            self.links.record_contact(address);
            self.reachability.lock().receive(member, &[], now);
            self.health.update(member, |peer| peer.contact.seen_at = Some(now));
        }
        skipped
    }

    /// Returns the members that must be contacted on this heartbeat, even if they share no slot with this
    /// node.
    ///
    /// Returns all members if `fails_over` is set, which means that `UndrainedCache` has entries. That cache
    /// lets a key lookup skip the members that hold no records in the slot. Skipping a member requires a
    /// valid lease from it, so every lease must be renewed.
    fn members_to_contact(&self, placement: &Placement, fails_over: bool) -> BTreeSet<NodeId> {
        let (view, links) = (self.members(), &self.links);
        let needs_contact = |(member, address): &(&NodeId, SocketAddr)| {
            fails_over
                || view.get(member).is_none_or(|member| member.status != Status::Healthy)
                || !links.is_linked(*address, SILENT_AFTER)
                || links.late_streak(*address).is_some()
                || self.health.contact(member).ring != Some(placement.ring.fingerprint())
                || placement.is_behind(member)
        };
        let mut must_contact = self.reachability.lock().disputed(self.clock.uptime_ms());
        must_contact.extend(placement.others().filter(needs_contact).map(|(member, _)| member.clone()));
        self.ownership.inspect(|state| must_contact.extend(state.out_of_sync.members().cloned()));
        must_contact
    }

    /// Stops waiting for a handoff from any former member that has exited or stopped responding.
    fn remove_departed(&self, placement: &Placement) {
        for (member, address) in placement.others().filter(|(member, _)| !placement.is_member(member)) {
            let is_gone = self.has_left(member) || self.is_silent_for(address, DEPARTED_TIMEOUT);
            if is_gone && placement.remove_departed(member) {
                self.refresh_placement(placement);
            }
        }
    }
}

/// A refused lease request is retried after this duration multiplied by the number of nodes. The delay is
/// short because the usual cause, a ring mismatch, resolves quickly. It grows with the cluster so that
/// retries do not overload a large cluster.
const RETRY_PERIOD_PER_NODE: Duration = Duration::from_millis(5);
/// How long a former member can be unresponsive before this node stops waiting for it to hand off records.
const DEPARTED_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the heartbeat loop, which periodically requests leases from the members of the current ring. After a
/// process stall, the loop discards the leases that this node holds and requests new ones.
pub(crate) async fn run(node: Node) {
    let mut rings = node.ownership.watch_ring();
    let (mut heartbeat_at, mut skipped) = (Instant::now(), BTreeSet::new());
    let mut ring = node.ring();
    let mut heartbeat = Heartbeat::new(node.id(), &ring);
    loop {
        let now = Instant::now();
        let mut placement = node.ownership.placement_full();
        if !node.ownership.is_current(&placement, node.clock.uptime_ms()) {
            (placement, heartbeat_at) = (node.ownership.reset_placement(node.clock.uptime_ms()), now);
        }
        if ring.fingerprint() != placement.ring.fingerprint() {
            ring = placement.ring.clone();
            heartbeat = Heartbeat::new(node.id(), &ring);
        }
        let is_heartbeat = now >= heartbeat_at;
        if is_heartbeat {
            heartbeat_at = now + HEARTBEAT_PERIOD
                - Duration::from_millis(node.clock.wall().0 % HEARTBEAT_PERIOD.as_millis() as u64);
            skipped = node.choose_skipped(&mut heartbeat, &placement);
            check_reachability(&node, &placement, placement.others().count() - skipped.len());
            node.remove_departed(&placement);
        }
        let pause = RETRY_PERIOD_PER_NODE * placement.addresses.len() as u32;
        let is_contacted = |member: &NodeId| !skipped.contains(member) && !node.has_left(member);
        for (member, address) in placement.others().filter(|(member, _)| is_contacted(member)) {
            let granted_at_us = placement.requested_us(member).unwrap_or_default();
            let has_responded = node.clock.uptime_us() < granted_at_us + SILENT_AFTER.as_micros() as u64;
            if is_heartbeat {
                node.links.maintain((member, address));
            }
            if is_heartbeat || !has_responded && !node.is_silent(address) {
                node.request_lease(
                    &placement,
                    member,
                    !heartbeat.is_mutual(member) || !has_responded && pause < HEARTBEAT_PERIOD,
                );
            }
        }
        if !placement.is_complete() {
            node.refresh_placement(&placement);
        }
        let wake_at = if placement.is_complete() { heartbeat_at } else { heartbeat_at.min(now + pause) };
        tokio::select! {
            biased;
            // `changed()` cannot fail, because `node` keeps the watch sender alive.
            _ = rings.changed() => heartbeat_at = Instant::now(),
            () = sleep_until(wake_at) => {}
        }
    }
}
