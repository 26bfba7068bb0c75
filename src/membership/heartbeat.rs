//! Heartbeats between members, over TCP. They measure reachability, round-trip times and clock
//! offsets, and spread each member's state. [`Schedule`] chooses which
//! members get one.
//!
//! A heartbeat is a one-way message, which also echoes the last one from its receiver. Heartbeats
//! are aligned to the wall clock, so that a node handles those of all members in one wake-up.
//!
//! Invariant: a slow or unresponsive member never delays the exchange with other members.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::overload::Overload;
use super::{
    Admission, Dependents, Endpoints, HEARTBEAT_PERIOD, Membership, Readiness, Reply, Request,
    SILENT_AFTER, Unreachable, View,
};
use crate::gossip::{LivenessCheck, Status};
use crate::link::{Carries, Message, Pool, SILENCE_TIMEOUT};
use crate::replication::timing::{HEARTBEAT_MS, Multiplier};
use crate::replication::views::Health;
use crate::ring::{Fingerprint, Heartbeat as Schedule};
use crate::runtime::spawn;
use crate::types::{NodeId, UnixMs, UptimeMs};

/// How long a heartbeat or a probe may take. A process that has not run for as long has stalled.
pub(super) const TIMEOUT: Duration = HEARTBEAT_PERIOD.saturating_mul(3);

/// The state of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The sender's node ID.
    pub node_id: NodeId,
    /// The sender's boot ID.
    pub boot_id: u64,
    /// The sender's uptime, in microseconds.
    pub sent_us: u64,
    /// The sender's wall clock.
    pub wall: UnixMs,
    /// The fingerprint of the sender's ring.
    pub ring: Fingerprint,
    /// The sender's progress in joining the cluster.
    pub admission: Admission,
    /// Whether the sender is serving clients.
    pub readiness: Readiness,
    /// The members that the sender cannot reach directly, or recently could not.
    pub unreachable: Vec<Unreachable>,
    /// The sender's Redis endpoints, if any.
    pub endpoints: Option<Arc<Endpoints>>,
    /// The lowest number of a published message that the sender may still send to the receiver.
    pub next_message: u64,
    /// The response to the receiver's last heartbeat.
    pub echo: Option<Echo>,
    /// Whether the receiver should respond at once, instead of with its next heartbeat.
    pub wants_reply: bool,
    /// How far the sender wants the cluster to back off.
    pub vote: Multiplier,
}

/// The response to a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Echo {
    /// Its [`Heartbeat::boot_id`].
    pub boot_id: u64,
    /// Its [`Heartbeat::sent_us`].
    pub sent_us: u64,
    /// How long it has waited for this response, in microseconds.
    pub queued_us: u64,
}

/// The state of the exchange with all members.
#[derive(Default)]
pub(super) struct Exchange {
    /// The echo that each member is owed, and the uptime at which its heartbeat arrived, in
    /// microseconds.
    owed: BTreeMap<NodeId, (Echo, u64)>,
    /// When this node sent the last heartbeat that each member has echoed.
    echoed_us: BTreeMap<NodeId, u64>,
    last_round: Option<UptimeMs>,
    resumed_at: UptimeMs,
    overload: Overload,
}

/// Returns a callback that tells gossip whether this node has recently heard from a member over
/// TCP.
#[must_use]
pub fn liveness_check<M: Message>(links: &Arc<Pool<M>>) -> LivenessCheck {
    let links = Arc::downgrade(links);
    let pool = links.clone();
    LivenessCheck::new(move |address| {
        // A false death changes the ring twice, which an overloaded cluster can least afford.
        // Failover does not wait for it.
        links.upgrade().is_some_and(|links| {
            links.is_linked(address, SILENT_AFTER * links.timeout_multiplier().isqrt())
        })
    })
    .sufficient_while(move || {
        pool.upgrade()
            .is_some_and(|pool| pool.timeout_multiplier() > 1)
    })
}

impl<M: Message> Membership<M> {
    /// Returns how far the cluster has backed off.
    pub(crate) fn multiplier(&self) -> Multiplier {
        self.exchange.lock().overload.median
    }

    /// Returns the time at which this process last resumed from a stall, or zero if it has never
    /// stalled.
    pub(crate) fn resumed_at(&self) -> UptimeMs {
        let now = self.clock.uptime_ms();
        let mut exchange = self.exchange.lock();
        let timeout = TIMEOUT * exchange.overload.median.timeouts();
        if exchange
            .last_round
            .take_if(|last| Duration::from_millis(now.since(*last)) >= timeout)
            .is_some()
        {
            exchange.resumed_at = now;
        }
        exchange.resumed_at
    }

    /// Returns whether this process has run for [`SILENT_AFTER`] without a message from `address`.
    pub(crate) fn is_silent(&self, address: SocketAddr) -> bool {
        Duration::from_millis(self.clock.uptime_ms().since(self.resumed_at())) >= SILENT_AFTER
            && !self.links.has_contact_within(address, SILENT_AFTER)
    }
}

impl<M: Carries<Request, Reply>> Membership<M> {
    /// Sends heartbeats until the node stops. Run this on the control thread.
    pub(crate) async fn send_heartbeats(self: Arc<Self>, dependents: impl Dependents) {
        let mut views = self.watch_view();
        loop {
            let view = self.view();
            let since = self.clock.uptime_ms();
            let mut schedule = Schedule::new(&self.id, &view.ring);
            loop {
                self.run_round(&view, since, &mut schedule, &dependents);
                let multiplier = self.multiplier();
                let period_us = multiplier.period_ms(HEARTBEAT_MS) * 1000;
                tokio::select! {
                    biased;
                    _ = views.changed(), if multiplier.periods() == 1 => break,
                    () = sleep(Duration::from_micros(period_us - self.clock.wall_us() % period_us)) => {}
                }
                if views.borrow_and_update().has_changed() {
                    break;
                }
            }
        }
    }

    /// Handles a member's heartbeat.
    pub(super) fn receive_heartbeat(&self, heartbeat: &Heartbeat, dependents: &impl Dependents) {
        let member = &heartbeat.node_id;
        let view = self.view();
        // A report must stay valid until the next one, however far apart they are.
        let current_at =
            self.clock.uptime_ms() + (self.multiplier().period_ms(HEARTBEAT_MS) - HEARTBEAT_MS);
        self.reachability
            .lock()
            .receive(member, &heartbeat.unreachable, current_at);

        self.health.record_vote(member, heartbeat.vote);
        self.health.record_state(
            member,
            heartbeat.ring,
            heartbeat.readiness,
            heartbeat.endpoints.clone(),
        );
        if heartbeat.ring != view.ring.fingerprint() {
            self.health.record_ring_mismatch(member);
        }

        let echo = Echo {
            boot_id: heartbeat.boot_id,
            sent_us: heartbeat.sent_us,
            queued_us: 0,
        };
        self.exchange
            .lock()
            .owed
            .insert(member.clone(), (echo, self.clock.uptime_us()));

        let Some(&address) = view.addresses.get(member) else {
            return;
        };
        // The backoff from before a restart would delay the next connection.
        self.links.reset_backoff(address);
        if let Some(echo) = heartbeat.echo.filter(|echo| echo.boot_id == self.boot_id) {
            self.record_echo(heartbeat, address, echo);
        }
        if self.lifecycle.is_stopping() {
            // This may be the last member that was not stopping.
            self.rebuild_ring();
        }
        if heartbeat.wants_reply {
            self.send_heartbeat(&view, (member, address), false, dependents);
        }
    }

    fn record_echo(&self, heartbeat: &Heartbeat, address: SocketAddr, echo: Echo) {
        let member = &heartbeat.node_id;
        let may_be_relayed = heartbeat
            .unreachable
            .iter()
            .any(|entry| entry.member == self.id.hash64());
        self.links.record_response(address, may_be_relayed);

        let elapsed_us = self.clock.uptime_us().saturating_sub(echo.sent_us);
        let round_trip = Duration::from_micros(elapsed_us.saturating_sub(echo.queued_us));
        if round_trip >= SILENCE_TIMEOUT {
            self.links.record_late_response(address);
        }

        self.exchange
            .lock()
            .echoed_us
            .insert(member.clone(), echo.sent_us);
        let sample = (
            heartbeat.admission,
            (heartbeat.wall, self.clock.wall()),
            round_trip,
        );
        if let Some(offset) = self
            .health
            .record_response(member, sample, self.clock.uptime_ms())
        {
            offset.log(member);
        }
    }

    fn run_round(
        self: &Arc<Self>,
        view: &View,
        since: UptimeMs,
        schedule: &mut Schedule,
        dependents: &impl Dependents,
    ) {
        let since = since.max(self.resumed_at());
        self.exchange.lock().last_round = Some(self.clock.uptime_ms());
        let multiplier = self.measure_overload(view);
        dependents.before_heartbeat(multiplier);

        let overdue_us = (SILENT_AFTER * multiplier.timeouts()).as_micros() as u64;
        let now_us = self.clock.uptime_us();
        let echoed_us = |member: &NodeId| {
            self.exchange
                .lock()
                .echoed_us
                .get(member)
                .copied()
                .filter(|us| us / 1000 >= since.0)
        };
        let troubled = LazyCell::new(|| self.troubled_members(view));
        let skipped = schedule.tick(now_us, |member| {
            echoed_us(member).filter(|_| !troubled.contains(member))
        });

        for (member, address) in view
            .others()
            .filter(|(member, _)| skipped.contains(*member))
        {
            self.record_skipped(member, address);
        }
        self.check_reachability(view, since, view.others().count() - skipped.len());

        for (member, address) in view
            .others()
            .filter(|(member, _)| !skipped.contains(*member))
        {
            let is_overdue = echoed_us(member).is_none_or(|us| now_us >= us + overdue_us);
            self.links.maintain((member, address));
            self.send_heartbeat(
                view,
                (member, address),
                is_overdue || !schedule.is_mutual(member),
                dependents,
            );
        }

        let mut exchange = self.exchange.lock();
        exchange
            .owed
            .retain(|member, _| self.health.is_tracked(member));
        if exchange.echoed_us.len() > view.addresses.len() {
            exchange
                .echoed_us
                .retain(|member, _| view.addresses.contains_key(member));
        }
    }

    fn measure_overload(&self, view: &View) -> Multiplier {
        let late = self
            .health
            .count_late(self.clock.uptime_ms(), |member| view.is_member(member));
        let votes = view
            .others()
            .map(|(member, _)| self.health.contact(member).vote);

        let overload = &mut self.exchange.lock().overload;
        let before = overload.median.timeouts();
        overload.update(self.clock.uptime_ms(), late, votes);
        self.links
            .set_timeout_multiplier(overload.vote.max(overload.median).timeouts());

        match (before, overload.median.timeouts()) {
            (1, 2..) => warn!(
                late_members = late,
                "cluster overloaded; lengthening timeouts"
            ),
            (2.., 1) => info!("cluster no longer overloaded"),
            _ => {}
        }
        self.metrics
            .timeout_multiplier
            .set(overload.median.timeouts().into());
        overload.median
    }

    /// Returns the members that get a heartbeat even if they share no slot with this node.
    fn troubled_members(&self, view: &View) -> BTreeSet<NodeId> {
        let members = self.members();
        let is_troubled = |(member, address): &(&NodeId, SocketAddr)| {
            members
                .get(member)
                .is_none_or(|member| member.status != Status::Healthy)
                || self.lifecycle.is_stopping()
                || !self.links.is_linked(*address, SILENT_AFTER)
                || self.links.late_streak(*address).is_some()
                || self.health.contact(member).ring != Some(view.ring.fingerprint())
        };
        let mut troubled = self.reachability.lock().disputed(self.clock.uptime_ms());
        troubled.extend(
            view.others()
                .filter(is_troubled)
                .map(|(member, _)| member.clone()),
        );
        troubled
    }

    /// Keeps a member that gets no heartbeat from looking unresponsive.
    fn record_skipped(&self, member: &NodeId, address: SocketAddr) {
        let now = self.clock.uptime_ms();
        self.links.record_contact(address);
        self.reachability.lock().receive(member, &[], now);
        self.health.record_seen(member, now);
    }

    /// If this node exits without a handoff, makes sure that every member knows that it is stopping.
    /// Gossip can miss one, which would take it for dead, and start its slots empty.
    pub(crate) async fn report_stop(&self, dependents: &impl Dependents) {
        let view = Arc::clone(&self.view());
        if !view.ring.members().is_empty() {
            return;
        }
        let deadline = Instant::now() + TIMEOUT * self.links.timeout_multiplier();
        // A call to a dead or excluded member would only delay the exit.
        let mut alive = self.contacts(&self.members());
        alive.retain(|(_, health)| *health == Health::Alive);
        let reachable = view
            .others()
            .filter(|(member, _)| alive.iter().any(|(peer, _)| peer.id == **member));
        let calls = reachable.map(|(member, address)| {
            let request = self.heartbeat_for(&view, member, false, dependents);
            async move { self.links.call((member, address), &request, deadline).await }
        });
        // A member that does not answer has exited already.
        join_all(calls).await;
    }

    fn send_heartbeat(
        &self,
        view: &View,
        (member, address): (&NodeId, SocketAddr),
        wants_reply: bool,
        dependents: &impl Dependents,
    ) {
        let request = self.heartbeat_for(view, member, wants_reply, dependents);
        if self.links.has_relay(address)
            || self
                .links
                .send_one_way((member, address), &request)
                .is_err()
        {
            let deadline = Instant::now() + TIMEOUT * self.links.timeout_multiplier();
            let links = self.links.clone();
            let member = member.clone();
            // The response comes in a heartbeat of its own.
            spawn(async move { links.call((&member, address), &request, deadline).await });
        }
    }

    fn heartbeat_for(
        &self,
        view: &View,
        member: &NodeId,
        wants_reply: bool,
        dependents: &impl Dependents,
    ) -> M {
        self.health.track(member);
        let owed = self.exchange.lock().owed.remove(member);
        let vote = self.exchange.lock().overload.vote;
        let unreachable = self.reachability.lock().report().to_vec();
        let sent_us = self.clock.uptime_us();

        M::embed(Request::Heartbeat(Heartbeat {
            node_id: self.id.clone(),
            boot_id: self.boot_id,
            sent_us,
            wall: self.clock.wall(),
            ring: view.ring.fingerprint(),
            admission: self.lifecycle.admission(),
            readiness: self.lifecycle.readiness(),
            unreachable,
            endpoints: self.config.endpoints.clone(),
            next_message: dependents.next_message(member),
            echo: owed.map(|(echo, since_us)| Echo {
                queued_us: sent_us.saturating_sub(since_us),
                ..echo
            }),
            wants_reply,
            vote,
        }))
    }
}
