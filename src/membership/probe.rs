//! Drives the [`Reachability`](super::reachability::Reachability) state machine.
//!
//! On each heartbeat, this module feeds the connection statistics to the state machine. The output
//! says which members to ping, which ones to reach through a relay, and which ones to exclude from
//! the ring.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::events::EventPayload;
use super::reachability::{Action, LinkStats, PROBE_PERIOD, SLOW_AFTER, Tick};
use super::{Membership, Reply, Request, View, heartbeat, mtu_check};
use crate::link::{Carries, Message, Pool, SILENCE_TIMEOUT};
use crate::runtime::{spawn, spawn_critical};
use crate::types::{NodeId, UptimeMs};

impl<M: Carries<Request, Reply>> Membership<M> {
    /// Runs one tick of the reachability state machine, for a heartbeat to `contacted` members.
    /// `ring_since` is when this node switched to the ring, or resumed using it after a stall.
    pub(super) fn check_reachability(
        self: &Arc<Self>,
        view: &View,
        ring_since: UptimeMs,
        contacted: usize,
    ) {
        let (now, members) = (self.clock.uptime_ms(), self.members());
        self.health.retain(|member| {
            view.addresses.contains_key(member)
                || members.get(member).is_some()
                || self.reachability.lock().has_valid_report(member, now)
        });

        let resumed_at = self.resumed_at();
        let is_leaving = self.lifecycle.is_leaving();
        let detection_timeout = self.config.detection_timeout;
        let tick = Tick {
            now,
            resumed_at,
            contacted,
            is_leaving,
            detection_timeout,
            members: &members,
            view,
            ring_since,
        };
        let output = self.reachability.lock().tick(&tick, &*self.links);

        for (member, address, action) in output.actions {
            let news = EventPayload::Path {
                node_id: member.clone(),
                address,
                protocol: "tcp",
            };
            match action {
                Action::Reported { is_slow } => {
                    spawn(log_cause(
                        member,
                        address,
                        is_slow,
                        self.links.silent_for(address),
                    ));
                    self.publish("member_unreachable", news);
                }
                Action::Withdrawn => {
                    info!(%member, %address, "member reachable over TCP again");
                    self.publish("member_reachable", news);
                }
                Action::Probe { is_continuous } => {
                    spawn_critical("probe", self.clone().probe(member, address, is_continuous));
                }
            }
        }

        self.metrics
            .unreachable_members
            .set(output.unreachable_members as i64);
        self.links.set_relays(output.relays.into_iter().collect());

        if **self.health.excluded.borrow() != output.excluded {
            if !output.excluded.is_subset(&self.health.excluded())
                && self.log_limiter.should_log("excluded")
            {
                let members = Vec::from_iter(output.excluded.iter().map(NodeId::as_str)).join(", ");
                warn!(
                    members,
                    log_rate_limited = true,
                    "members excluded from the ring"
                );
            }
            self.health.excluded.send_replace(Arc::new(output.excluded));
        }
    }

    /// Pings a member directly, bypassing any relay.
    async fn probe(self: Arc<Self>, member: NodeId, address: SocketAddr, is_continuous: bool) {
        let started = Instant::now();
        loop {
            let sent_at = Instant::now();
            let deadline = sent_at + heartbeat::TIMEOUT;
            // Ignore the result. The ping only needs to trigger a response, and the link itself
            // records when a response arrives.
            let _ = self
                .links
                .call_directly((&member, address), &M::embed(Request::Ping), deadline)
                .await;
            if sent_at.elapsed() >= SILENCE_TIMEOUT {
                self.links.record_late_response(address);
            }
            if !is_continuous || started.elapsed() >= PROBE_PERIOD {
                return;
            }
            sleep(SILENCE_TIMEOUT / 2).await;
        }
    }
}

/// Logs the likely reason why a member is reported as unreachable.
async fn log_cause(member: NodeId, address: SocketAddr, is_slow: bool, silence: Duration) {
    if mtu_check::is_black_hole(address).await {
        warn!(%member, %address, cause = mtu_check::CAUSE, "full-size TCP packets are dropped");
    } else if is_slow {
        let hint = "check for an overloaded machine or a slow network; the member will be excluded from the ring if most members report it as unreachable";
        let late_for_ms = SLOW_AFTER.as_millis() as u64;
        warn!(%member, %address, late_for_ms, hint, "member is responding too slowly");
    } else {
        let hint = "UDP is working, so check that the firewall allows TCP and that no certificate has expired; meanwhile, requests go through a relay if one is available";
        let silent_for_ms = silence.as_millis() as u64;
        warn!(%member, %address, silent_for_ms, hint, "member unreachable over TCP");
    }
}

impl<M: Message> LinkStats for Pool<M> {
    fn silence(&self, address: SocketAddr) -> Duration {
        self.silent_for(address)
    }

    fn is_alive(&self, address: SocketAddr, within: Duration) -> bool {
        self.has_contact_within(address, within)
    }

    fn lateness(&self, address: SocketAddr) -> Option<Duration> {
        self.late_streak(address)
            .map(|streak| self.scale_silence(streak))
    }

    fn reset_silence(&self, address: SocketAddr) {
        self.record_contact(address);
    }

    fn truncate_lateness(&self, address: SocketAddr, age: Duration) {
        self.cap_late_streak(address, age);
    }
}
