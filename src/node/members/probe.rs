//! Drives the [`Reachability`](super::reachability::Reachability) state machine.
//!
//! On each heartbeat, this module feeds the connection statistics to the state machine. The output says which
//! members to ping, which ones to reach through a relay, and which ones to exclude from the ring.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::events::EventPayload;
use super::mtu_check;
use super::reachability::{Action, LinkStats, PROBE_PERIOD, SLOW_AFTER, Tick};
use crate::link::SILENCE_TIMEOUT;
use crate::node::Node;
use crate::node::leases::granted::Leases;
use crate::node::leases::placement::Placement;
use crate::node::message::{Links, Request};
use crate::runtime::{spawn, spawn_critical};
use crate::types::NodeId;

/// Runs one tick of the reachability state machine. `contacted` is the number of members that this node sends
/// the current heartbeat to. A heartbeat does not always go to every member.
pub(crate) fn check_reachability(node: &Node, placement: &Placement, contacted: usize) {
    let (now, members) = (node.clock.uptime_ms(), node.members());
    node.health.retain(|member| {
        placement.addresses.contains_key(member)
            || members.get(member).is_some()
            || node.reachability.lock().has_valid_report(member, now)
    });
    node.health.compare_clocks(now);
    node.links.set_late_members(node.health.count_late(|member| placement.is_member(member)));

    let (resumed_at, is_leaving) = (node.resumed_at(), node.lifecycle.is_leaving());
    let detection_timeout = node.config.detection_timeout;
    let tick =
        Tick { now, resumed_at, contacted, is_leaving, detection_timeout, members: &members, placement };
    let output = node.reachability.lock().tick(&tick, &*node.links);

    for (member, address, action) in output.actions {
        let news = EventPayload::Path { node_id: member.clone(), address, protocol: "tcp" };
        match action {
            Action::Reported { is_slow } => {
                spawn(log_cause(member, address, is_slow, node.links.silent_for(address)));
                node.publish("member_unreachable", news);
            }
            Action::Withdrawn => {
                info!(%member, %address, "member reachable over TCP again");
                node.publish("member_reachable", news);
            }
            Action::Probe { is_continuous } => {
                spawn_critical("probe", probe(node.clone(), member, address, is_continuous));
            }
        }
    }
    node.metrics.unreachable_members.set(output.unreachable_members as i64);
    node.links.set_relays(output.relays.into_iter().collect());
    if **node.health.excluded.borrow() != output.excluded {
        if !output.excluded.is_subset(&node.health.excluded()) && node.log_limiter.should_log("excluded") {
            let members = Vec::from_iter(output.excluded.iter().map(NodeId::as_str)).join(", ");
            warn!(members, log_rate_limited = true, "members excluded from the ring");
        }
        node.health.excluded.send_replace(Arc::new(output.excluded));
    }
}

/// Pings a member directly, bypassing any relay.
///
/// Also opens reversed connections, which carry the member's requests to this node. The member needs them if
/// it cannot connect to this node itself.
async fn probe(node: Node, member: NodeId, address: SocketAddr, is_continuous: bool) {
    let started = Instant::now();
    let ping = async {
        loop {
            let sent_at = Instant::now();
            let deadline = sent_at + Duration::from_millis(Leases::LEASE_MS);
            // Ignore the result. The ping only needs to trigger a response, and the link itself records when
            // a response arrives.
            let _ = node.links.call_directly((&member, address), &Request::Ping, deadline).await;
            if sent_at.elapsed() >= SILENCE_TIMEOUT {
                node.links.record_late_response(address);
            }
            if !is_continuous || started.elapsed() >= PROBE_PERIOD {
                return;
            }
            sleep(SILENCE_TIMEOUT / 2).await;
        }
    };
    tokio::join!(ping, node.links.serve_reversed((&member, address).into(), Arc::new(node.clone())));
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

impl LinkStats for Links {
    fn silence(&self, address: SocketAddr) -> Duration {
        self.silent_for(address)
    }

    fn is_alive(&self, address: SocketAddr, within: Duration) -> bool {
        self.has_contact_within(address, within)
    }

    fn lateness(&self, address: SocketAddr) -> Option<Duration> {
        self.late_streak(address)
    }

    fn scale(&self, silence: Duration) -> Duration {
        self.scale_silence(silence)
    }

    fn reset_silence(&self, address: SocketAddr) {
        self.record_contact(address);
    }

    fn truncate_lateness(&self, address: SocketAddr, age: Duration) {
        self.cap_late_streak(address, age);
    }
}
