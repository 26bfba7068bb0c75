//! Local health awareness, as in Lifeguard (Dadgar, Phillips and Currey 2018). If a node receives no acks, it
//! checks its own connectivity before it marks any member as suspect.
//!
//! A missed ack means that either the probed member or this node's own network has failed. To tell which,
//! this node checks whether other nodes respond over UDP, and whether the member responds over TCP (the
//! [`LivenessCheck`]).
//!
//! Invariant: this node never declares a member dead while the member responds over TCP. If no node responds
//! over UDP, such a member does not even become a suspect.
//!
//! Another node may have been cut off and declared healthy members dead. It gossips these false reports when
//! it reconnects. This node therefore accepts a report only after a grace period, which gives the member time
//! to refute it.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use foca::{Message, ProbeNumber, State};
use shoal_types::NodeId;
use tokio::time::Instant;

use super::super::{GossipEvent, Identity, codec};
use super::{ClockReading, Machine};
use crate::{Member, Status};

/// After a missed ack, this node tests its own connectivity by asking this many other members to echo a nonce
/// over UDP.
const CHALLENGE_FANOUT: usize = 3;
/// This node reports a UDP outage after this many consecutive probes (about one second) without a response
/// from any node.
const OUTAGE_AFTER_PROBES: u32 = 5;

/// How long to wait before accepting a report that a member is dead. The delay applies only if the member was
/// healthy and still responds over TCP (the [`LivenessCheck`]). A live member refutes a false report within
/// one or two probe periods.
const DEATH_GRACE_PERIOD: Duration = Duration::from_millis(600);

/// Checks whether the member at an address is alive, using a signal other than gossip.
#[derive(Clone)]
pub struct LivenessCheck(Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>);

impl LivenessCheck {
    /// Creates a check that calls `is_alive`.
    pub fn new(is_alive: impl Fn(SocketAddr) -> bool + Send + Sync + 'static) -> LivenessCheck {
        LivenessCheck(Arc::new(is_alive))
    }

    fn is_alive(&self, address: SocketAddr) -> bool {
        (self.0)(address)
    }
}

impl fmt::Debug for LivenessCheck {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("LivenessCheck")
    }
}

/// Tracks whether this node is receiving responses to its datagrams.
#[derive(Debug)]
pub(super) struct LocalHealth {
    liveness: LivenessCheck,
    last_response_at: Option<Instant>,
    /// The ping that was sent for the current probe.
    ping: Option<Ping>,
    /// Number of consecutive probes during which no response arrived.
    silent_probes: u32,
}

#[derive(Debug)]
struct Ping {
    target: Identity,
    number: ProbeNumber,
    at: Instant,
}

impl LocalHealth {
    pub(super) fn new(liveness: LivenessCheck) -> LocalHealth {
        LocalHealth { liveness, last_response_at: None, ping: None, silent_probes: 0 }
    }

    /// Records a response. Returns `true` if the response ends a UDP outage that lasted at least
    /// [`OUTAGE_AFTER_PROBES`] probes.
    pub(super) fn record_response(&mut self, now: Instant) -> bool {
        self.last_response_at = Some(now);
        std::mem::take(&mut self.silent_probes) >= OUTAGE_AFTER_PROBES
    }

    /// Returns whether the last probe ended without a response from any node.
    pub(super) fn is_isolated(&self) -> bool {
        self.silent_probes > 0
    }

    /// Returns whether the [`LivenessCheck`] reports that the member at `address` is still responding over
    /// TCP.
    pub(super) fn is_alive(&self, address: SocketAddr) -> bool {
        self.liveness.is_alive(address)
    }

    fn is_silent(&self, ping: &Ping) -> bool {
        self.last_response_at.is_none_or(|at| at <= ping.at)
    }

    /// Ends the current probe. Returns the probe's ping if no node has responded since the ping was sent.
    fn finish_probe(&mut self) -> Option<Ping> {
        let ping = self.ping.take().filter(|ping| self.is_silent(ping))?;
        self.silent_probes = self.silent_probes.saturating_add(1);
        Some(ping)
    }
}

/// Members that were reported dead by other nodes but are still within the grace period. Maps each node ID to
/// the time of the first report.
#[derive(Debug, Default)]
pub(super) struct UnconfirmedDeaths(BTreeMap<NodeId, Instant>);

impl UnconfirmedDeaths {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Clears the set and returns a closure that refills it. Call the closure once for each member that foca
    /// considers dead.
    ///
    /// The closure returns `true` and adds the member to the set if all of these hold:
    /// - The member is still healthy in the view.
    /// - It responds over TCP.
    /// - Its grace period has not ended.
    pub(super) fn start_pass(&mut self, health: &LocalHealth, now: Instant) -> impl FnMut(&Member) -> bool {
        let reported_at = std::mem::take(&mut self.0);
        move |member| {
            let at = reported_at.get(&member.node_id).copied().unwrap_or(now);
            let is_unconfirmed = member.status == Status::Healthy
                && now < at + DEATH_GRACE_PERIOD
                && health.liveness.is_alive(member.address);
            if is_unconfirmed {
                self.0.insert(member.node_id.clone(), at);
            }
            is_unconfirmed
        }
    }
}

impl Machine {
    /// Ends the current probe.
    ///
    /// If no node responded over UDP but the probed member responds over TCP (the [`LivenessCheck`]), the
    /// fault is probably local. The member must then not become a suspect. Foca cannot cancel a probe, so
    /// this function fakes an ack from the member.
    pub(super) fn finish_probe(&mut self, now: ClockReading) {
        let Some(Ping { target, number, .. }) = self.health.finish_probe() else { return };
        if !self.health.is_alive(target.address) {
            return;
        }
        if self.health.silent_probes == OUTAGE_AFTER_PROBES {
            self.events.push(GossipEvent::UdpLost);
        }
        let known = self.foca.iter_members().find(|member| *member.id() == target);
        let Some(src_incarnation) = known.map(foca::Member::incarnation) else { return };
        let (dst, message) = (self.foca.identity().clone(), Message::Ack(number));
        let ack = foca::Header { src: target, src_incarnation, dst, message };
        if let Ok(ack) = codec::encode_item(&ack) {
            self.pass_to_foca(&ack, now);
        }
    }

    /// If `payload` is an outgoing ping, records it as the current probe.
    ///
    /// If the target is a suspect, also notifies it of the suspicion. The target can then refute the
    /// suspicion as soon as it is reachable again. This is the "buddy system" from the Lifeguard paper.
    /// Regular gossip is not enough, because it spreads a suspicion only for a short time.
    pub(super) fn record_ping(&mut self, payload: &[u8], now: ClockReading) {
        let Ok(header) = codec::decode_item::<foca::Header<Identity>>(payload) else { return };
        let Message::Ping(number) = header.message else { return };
        self.health.ping = Some(Ping { target: header.dst.clone(), number, at: now.instant });
        let is_suspect =
            |member: &&foca::Member<Identity>| *member.id() == header.dst && member.state() == State::Suspect;
        let gossip_header = foca::Header { message: Message::Gossip, ..header.clone() };
        let suspicion = self.foca.iter_members().find(is_suspect);
        if let Some(Ok(payload)) = suspicion.map(|suspect| codec::encode_update(&gossip_header, suspect)) {
            self.enqueue(header.dst.address, &payload, now);
        }
    }

    /// Checks whether this node has lost its own connectivity. If no node has responded since the last ping,
    /// asks a few members other than the ping's target to echo a nonce over UDP. If they do not respond
    /// either, the fault is probably local.
    pub(super) fn challenge_other_members(&mut self, now: ClockReading) {
        let Some(ping) = self.health.ping.as_ref().filter(|ping| self.health.is_silent(ping)) else { return };
        let others = self.foca.iter_members().map(foca::Member::id).filter(|id| **id != ping.target);
        let targets: Vec<_> = others.map(|id| id.address).take(CHALLENGE_FANOUT).collect();
        for address in targets {
            self.challenge(address, None, now);
        }
    }
}
