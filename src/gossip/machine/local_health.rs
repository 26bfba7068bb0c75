//! Local health awareness, as in Lifeguard (Dadgar, Phillips and Currey 2018). If a node receives
//! no acks, it checks its own connectivity before it marks any member as suspect.
//!
//! A missed ack means that either the probed member or this node's own network has failed. To tell
//! which, this node checks whether other nodes respond over UDP, and whether the member responds
//! over TCP (the [`LivenessCheck`]).
//!
//! Invariant: a missed ack never makes this node declare a member dead while that member responds
//! over TCP. If all UDP responses have stopped, the member is not even marked as suspect.
//!
//! Reports of a death can be false: a node that is cut off from the network may declare healthy
//! members dead, and gossip these deaths after it reconnects. A member that is reported dead
//! therefore gets a grace period to refute the report.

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

/// After a missed ack, this node tests its own connectivity by asking this many other members to
/// echo a nonce over UDP.
const CHALLENGE_FANOUT: usize = 3;
/// Number of consecutive probes with no response from any node before a UDP outage is reported.
/// Five probes take about one second.
const OUTAGE_AFTER_PROBES: u32 = 5;

/// How long to wait before accepting a report that a member is dead. The delay applies only if the
/// member was healthy and still responds over TCP (the [`LivenessCheck`]). A live member refutes a
/// false report within one or two probe periods.
const DEATH_GRACE_PERIOD: Duration = Duration::from_millis(600);

/// Checks whether the member at an address is alive, using a signal other than gossip.
#[derive(Clone)]
pub struct LivenessCheck {
    is_alive: Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>,
    is_sufficient: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl LivenessCheck {
    /// Creates a check that calls `is_alive`.
    pub fn new(is_alive: impl Fn(SocketAddr) -> bool + Send + Sync + 'static) -> LivenessCheck {
        LivenessCheck {
            is_alive: Arc::new(is_alive),
            is_sufficient: Arc::new(|| false),
        }
    }

    /// Keeps a member that passes the check from becoming a suspect while `condition` holds. Each
    /// suspicion costs CPU time at every member, so those of a starved cluster cause further ones.
    #[must_use]
    pub fn sufficient_while(
        self,
        condition: impl Fn() -> bool + Send + Sync + 'static,
    ) -> LivenessCheck {
        LivenessCheck {
            is_sufficient: Arc::new(condition),
            ..self
        }
    }

    fn is_alive(&self, address: SocketAddr) -> bool {
        (self.is_alive)(address)
    }
}

impl fmt::Debug for LivenessCheck {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("LivenessCheck")
    }
}

/// Tracks whether other nodes are responding to this node over UDP.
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
        LocalHealth {
            liveness,
            last_response_at: None,
            ping: None,
            silent_probes: 0,
        }
    }

    /// Records a response. Returns `true` if the response ends a UDP outage that lasted at least
    /// [`OUTAGE_AFTER_PROBES`] probes.
    pub(super) fn record_response(&mut self, now: Instant) -> bool {
        self.last_response_at = Some(now);
        std::mem::take(&mut self.silent_probes) >= OUTAGE_AFTER_PROBES
    }

    /// Returns whether UDP responses from all nodes have stopped for at least one full probe
    /// period.
    pub(super) fn is_isolated(&self) -> bool {
        self.silent_probes > 0
    }

    /// Returns whether the [`LivenessCheck`] reports that the member at `address` is still
    /// responding over TCP.
    pub(super) fn is_alive(&self, address: SocketAddr) -> bool {
        self.liveness.is_alive(address)
    }

    fn is_silent(&self, ping: &Ping) -> bool {
        self.last_response_at.is_none_or(|at| at <= ping.at)
    }

    /// Ends the current probe. Returns its ping if a missed ack would say little about the target.
    fn finish_probe(&mut self) -> Option<Ping> {
        let ping = self.ping.take()?;
        let is_silent = self.is_silent(&ping);
        self.silent_probes = self.silent_probes.saturating_add(is_silent.into());
        (is_silent || (self.liveness.is_sufficient)()).then_some(ping)
    }
}

/// Members that were reported dead, but still have time (`DEATH_GRACE_PERIOD`) to refute the
/// report. Maps each node ID to the time of the first report.
#[derive(Debug, Default)]
pub(super) struct UnconfirmedDeaths(BTreeMap<NodeId, Instant>);

impl UnconfirmedDeaths {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a closure that decides whether a member's death is still unconfirmed. Call the
    /// closure once for each member that foca considers dead, to rebuild this map.
    ///
    /// A death is unconfirmed if all of these hold:
    /// - This node's membership view still shows the member as `Healthy`.
    /// - The member responds over TCP.
    /// - The first report of the death is less than `DEATH_GRACE_PERIOD` old.
    pub(super) fn start_pass(
        &mut self,
        health: &LocalHealth,
        now: Instant,
    ) -> impl FnMut(&Member) -> bool {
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
    /// If no node responded over UDP but the probed member responds over TCP, this node's own
    /// network is probably at fault. Foca cannot cancel a probe, so this function fakes an ack to
    /// keep the member from becoming a suspect. See also [`LivenessCheck::sufficient_while`].
    pub(super) fn finish_probe(&mut self, now: ClockReading) {
        let Some(Ping { target, number, .. }) = self.health.finish_probe() else {
            return;
        };
        if !self.health.is_alive(target.address) {
            return;
        }

        if self.health.silent_probes == OUTAGE_AFTER_PROBES {
            self.events.push(GossipEvent::UdpLost);
        }

        let known = self
            .foca
            .iter_members()
            .find(|member| *member.id() == target);
        let Some(src_incarnation) = known.map(foca::Member::incarnation) else {
            return;
        };

        let (dst, message) = (self.foca.identity().clone(), Message::Ack(number));
        let ack = foca::Header {
            src: target,
            src_incarnation,
            dst,
            message,
        };
        if let Ok(ack) = codec::encode_item(&ack) {
            self.pass_to_foca(&ack, now);
        }
    }

    /// If `payload` is an outgoing ping, records it as the current probe.
    ///
    /// If the ping's target is a suspect, also tells the target that it is suspected (the "buddy
    /// system" from the Lifeguard paper). Gossip spreads a suspicion only briefly, so an
    /// unreachable target could miss it. A reminder with every ping lets the target refute the
    /// suspicion once the network recovers.
    pub(super) fn record_ping(&mut self, payload: &[u8], now: ClockReading) {
        let Ok(header) = codec::decode_item::<foca::Header<Identity>>(payload) else {
            return;
        };
        let Message::Ping(number) = header.message else {
            return;
        };

        self.health.ping = Some(Ping {
            target: header.dst.clone(),
            number,
            at: now.instant,
        });

        let is_suspect = |member: &&foca::Member<Identity>| {
            *member.id() == header.dst && member.state() == State::Suspect
        };
        let gossip_header = foca::Header {
            message: Message::Gossip,
            ..header.clone()
        };
        let suspicion = self.foca.iter_members().find(is_suspect);
        if let Some(Ok(payload)) =
            suspicion.map(|suspect| codec::encode_update(&gossip_header, suspect))
        {
            self.enqueue(header.dst.address, &payload, now);
        }
    }

    /// Tests this node's own connectivity after a missed ack, by asking a few other members to echo
    /// a nonce over UDP. Skips the test if any node has responded during the current probe.
    pub(super) fn challenge_other_members(&mut self, now: ClockReading) {
        let Some(ping) = self
            .health
            .ping
            .as_ref()
            .filter(|ping| self.health.is_silent(ping))
        else {
            return;
        };
        let others = self
            .foca
            .iter_members()
            .map(foca::Member::id)
            .filter(|id| **id != ping.target);
        let targets: Vec<_> = others.map(|id| id.address).take(CHALLENGE_FANOUT).collect();
        for address in targets {
            self.challenge(address, None, now);
        }
    }
}
