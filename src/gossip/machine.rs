//! The gossip state machine, which wraps foca and adds shoal's extensions to SWIM.
//!
//! Foca is the external crate that implements SWIM. The state machine passes datagrams to foca and
//! runs foca's timers.
//!
//! The inputs are datagrams, commands and the current time; the outputs are datagrams, events and
//! the membership view. The state machine performs no I/O, so a test can run a whole cluster
//! without sockets.
//!
//! Invariant: [`Machine::refresh`] updates the view after every input. A member is live in the view
//! if foca lists it as alive or suspect. A member reported dead may also stay live briefly, so that
//! it has time to refute the report.

mod announce;
mod inbound;
mod local_health;
mod view;

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use foca::{AccumulatingRuntime, Foca, OwnedNotification, State, Timer};
use rand::SeedableRng;
use rand::rngs::StdRng;
use shoal_runtime::NodeClock;
use shoal_types::{NodeId, UnixMs, UptimeMs};
use tokio::time::Instant;
use tracing::debug;

pub use self::local_health::LivenessCheck;
use self::local_health::{LocalHealth, UnconfirmedDeaths};
use super::codec::{self, BincodeCodec};
use super::envelope::{Envelope, Rejected};
use super::identity::Identity;
use super::leave_notice::{LeaveNotice, LeaveNotices};
use super::path::Paths;
use super::timers::Timers;
use super::{GossipConfig, GossipEvent};
use crate::Members;

/// How early a timer may fire if the gossip task is already awake. Timers with nearby deadlines
/// then fire together, instead of waking the task separately.
const TIMER_SLACK: Duration = Duration::from_millis(5);
/// How often this node tries to contact seeds and former members while foca is idle, that is, not
/// probing or gossiping. For example, foca is idle when this node has no peers.
const WATCHDOG_PERIOD: Duration = Duration::from_secs(1);
/// Maximum number of seeds to contact in one attempt to join or rejoin the cluster. The same limit
/// applies separately to former members.
const WATCHDOG_TARGETS_MAX: usize = 16;
/// Interval between attempts to reconnect to a dead member, cycling through `Machine::lost`. These
/// attempts are needed because foca stops its own after one hour.
const LOST_PERIOD: Duration = Duration::from_secs(30);
/// Passed to `collect_output` as `step` when foca starts a probe, so that the outgoing ping is
/// recorded.
const PROBE: &str = "probe";
/// If the gossip task wakes up at least this long after its deadline, assume that the process
/// stalled.
pub(super) const STALL_THRESHOLD: Duration = Duration::from_millis(150);

/// The current time on each of the node's clocks.
#[derive(Clone, Copy)]
pub(super) struct ClockReading {
    /// Monotonic time, used for timers.
    pub(super) instant: Instant,
    /// Time since this node started, used to timestamp changes in a member's status.
    pub(super) uptime: UptimeMs,
    /// Wall clock time, used for the timestamp in encrypted datagrams.
    pub(super) wall: UnixMs,
}

impl ClockReading {
    pub(super) fn read(clock: &NodeClock) -> ClockReading {
        ClockReading {
            instant: Instant::now(),
            uptime: clock.now().ms(),
            wall: clock.wall(),
        }
    }
}

pub(super) struct Machine {
    foca: Foca<Identity, BincodeCodec, StdRng, LeaveNotices>,
    runtime: AccumulatingRuntime<Identity>,
    timers: Timers,
    envelope: Envelope,
    /// Payload buffer, reused to avoid allocations.
    payload_buffer: Vec<u8>,
    leave_notices: LeaveNotices,
    paths: Paths,
    health: LocalHealth,
    unconfirmed_deaths: UnconfirmedDeaths,
    members: Members,
    /// Hash of the alive and suspect members at the time the view was last rebuilt.
    view_hash: Option<u64>,
    seeds: Vec<SocketAddr>,
    watchdog_at: Instant,
    /// Addresses of the last [`WATCHDOG_TARGETS_MAX`] members that were declared dead and have not
    /// rejoined. After a long network partition, these addresses may be the only way to reach the
    /// other side.
    lost: VecDeque<SocketAddr>,
    lost_at: Instant,
    /// Whether foca is running its periodic probes and gossip. If `false`, foca is idle.
    is_active: bool,
    /// Whether foca was idle at the watchdog's last run, which therefore sent join requests.
    has_announced: bool,
    id_conflict: Option<SocketAddr>,
    has_left: bool,
    /// Datagrams to send.
    pub(super) outbox: Vec<(SocketAddr, Vec<u8>)>,
    /// Events not yet consumed by the caller.
    pub(super) events: Vec<GossipEvent>,
}

impl Machine {
    pub(super) fn new(
        config: &GossipConfig,
        envelope: Envelope,
        identity: Identity,
        liveness: LivenessCheck,
        now: ClockReading,
    ) -> Machine {
        let leave_notices = LeaveNotices::new();
        Machine {
            members: Members::new(&identity, now.uptime),
            foca: Foca::with_custom_broadcast(
                identity,
                config.detection.foca_config(),
                StdRng::seed_from_u64(config.seed),
                BincodeCodec::default(),
                leave_notices.clone(),
            ),
            runtime: AccumulatingRuntime::new(),
            timers: Timers::default(),
            envelope,
            payload_buffer: Vec::new(),
            leave_notices,
            paths: Paths::new(config.seed),
            health: LocalHealth::new(liveness),
            unconfirmed_deaths: UnconfirmedDeaths::default(),
            view_hash: None,
            seeds: Vec::new(),
            watchdog_at: now.instant + WATCHDOG_PERIOD,
            lost: VecDeque::new(),
            lost_at: now.instant + LOST_PERIOD,
            is_active: false,
            has_announced: false,
            id_conflict: None,
            has_left: false,
            outbox: Vec::new(),
            events: Vec::new(),
        }
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    /// Returns when [`Machine::run_timers`] should be called next.
    pub(super) fn next_deadline(&self) -> Instant {
        self.timers
            .next_deadline()
            .map_or(self.watchdog_at, |first| first.min(self.watchdog_at))
    }

    /// Processes an incoming datagram.
    ///
    /// # Errors
    /// Returns [`Rejected`] if the envelope is invalid. The protocol state is unchanged in that
    /// case.
    pub(super) fn receive(&mut self, datagram: &[u8], now: ClockReading) -> Result<(), Rejected> {
        let mut payload = std::mem::take(&mut self.payload_buffer);
        let result = self.envelope.decode(datagram, now.wall, &mut payload);
        if result.is_ok() {
            self.handle_payload(&payload, now);
        }
        self.payload_buffer = payload;
        result
    }

    /// Postpones all deadlines by `lateness` after this process stalled. Otherwise probes would
    /// time out because of the stall, and healthy members would become suspects.
    pub(super) fn postpone_deadlines(&mut self, lateness: Duration) {
        self.timers.shift(lateness);
        self.watchdog_at += lateness;
        self.events.push(GossipEvent::Stalled(lateness));
    }

    pub(super) fn run_timers(&mut self, now: ClockReading) {
        while let Some(timer) = self.timers.pop_due(now.instant + TIMER_SLACK) {
            if self.has_left || self.is_refuted(&timer) {
                continue;
            }
            self.run_timer(timer, now);
        }
        if self.watchdog_at <= now.instant {
            self.watchdog_at = now.instant + WATCHDOG_PERIOD;
            self.announce_if_idle(now);
        }
        if self.lost_at <= now.instant && !self.has_left {
            self.lost_at = now.instant + LOST_PERIOD;
            self.lost.rotate_left(1.min(self.lost.len()));
            if let Some(&address) = self.lost.back() {
                self.announce_to(address, now);
            }
        }
    }

    fn run_timer(&mut self, timer: Timer<Identity>, now: ClockReading) {
        let mut step = "timer";
        match &timer {
            Timer::ProbeRandomMember(_) => {
                self.finish_probe(now);
                step = PROBE;
            }
            Timer::SendIndirectProbe { .. } => self.challenge_other_members(now),
            // The suspect still responds over TCP, so it is alive even though it has not refuted
            // the suspicion over UDP. Drop the timer, so that foca does not declare the suspect
            // dead. If the suspect dies later, the next failed probe starts a new timer.
            Timer::ChangeSuspectToDown { member_id, .. }
                if self.health.is_alive(member_id.address)
                    && !shoal_types::is_injected("silent-is-dead") =>
            {
                return self.events.push(GossipEvent::Silent(member_id.address));
            }
            // Pass all other timers to foca unchanged. In particular, if a suspect does not respond
            // over TCP either, its timer fires and foca declares it dead.
            _ => {}
        }

        let result = self.foca.handle_timer(timer, &mut self.runtime);
        self.collect_output(step, result, now);
    }

    pub(super) fn list(&self) -> Vec<u8> {
        let mut members = vec![foca::Member::alive(self.foca.identity().clone())];
        members.extend(self.foca.iter_membership_state().cloned());
        // There may be many dead members. Sort them last, so that they are dropped first if the
        // list has to be truncated.
        members.sort_by_key(|member| member.state() == State::Down);
        codec::encode_list(&members).unwrap_or_default()
    }

    pub(super) fn apply(&mut self, list: &[u8], now: ClockReading) {
        if self.has_left {
            return;
        }
        let mut members = match codec::decode_list(list) {
            Ok(members) => members,
            Err(error) => return debug!(%error, "ignoring invalid member list"),
        };

        let me = self.foca.identity();
        // While this node receives no UDP responses, do not refute a peer's suspicion of it. This
        // node would only fail the next probe, and flap between healthy and suspect.
        if self.health.is_isolated() {
            members.retain(|member| member.id() != me || member.state() != State::Suspect);
        }

        let previous = members
            .iter()
            .map(foca::Member::id)
            .filter(|id| id.address == me.address && id.boot_id != me.boot_id);
        // For each address, peers keep only the identity with the highest epoch (initially the
        // process start time). If the clock was set back, an earlier process at our address may
        // outrank us. In that case, switch to a higher epoch.
        if let Some(epoch) = previous
            .map(|id| id.epoch)
            .max()
            .filter(|epoch| *epoch >= me.epoch)
        {
            let result = self
                .foca
                .change_identity(me.superseding(epoch), &mut self.runtime);
            self.collect_output("supersede previous identity", result, now);
        }

        // Foca deletes a dead member after an hour, but the peer may still list it. To avoid adding
        // it back, ignore dead members that foca does not know.
        let mut known: BTreeSet<SocketAddr> = BTreeSet::from([self.foca.identity().address]);
        known.extend(
            self.foca
                .iter_membership_state()
                .map(|member| member.id().address),
        );
        members
            .retain(|member| member.state() != State::Down || known.contains(&member.id().address));

        let result = self
            .foca
            .apply_many(members.into_iter(), true, &mut self.runtime);
        self.collect_output("member list", result, now);
    }

    /// Removes a dead member from the membership view on all nodes. Returns `false` if `node_id` is
    /// unknown or still alive.
    pub(super) fn forget(&mut self, node_id: &NodeId, now: ClockReading) -> bool {
        let dead = |members: &Members| {
            members
                .get(node_id)
                .filter(|member| member.status == crate::Status::Unhealthy)
                .map(|m| m.boot_id)
        };
        let Some(boot_id) = dead(&self.members) else {
            return false;
        };
        self.send_leave_notice(&LeaveNotice {
            node_id: node_id.clone(),
            boot_id,
        });
        let result = self.foca.gossip(&mut self.runtime);
        self.collect_output("forget", result, now);
        true
    }

    /// Announces that this node is leaving and is about to hand off its data.
    pub(super) fn withdraw(&mut self, now: ClockReading) {
        let me = self.foca.identity();
        let leaving = Identity {
            is_leaving: true,
            ..me.superseding(me.epoch)
        };
        let result = self.foca.change_identity(leaving, &mut self.runtime);
        self.collect_output("withdraw", result, now);
        self.resume_probing(now);
    }

    /// Tells a few randomly chosen members that this node has left. Call it repeatedly to reach
    /// more members.
    pub(super) fn leave(&mut self, now: ClockReading) {
        let me = self.foca.identity().clone();
        let result = if self.has_left {
            self.foca.gossip(&mut self.runtime)
        } else {
            self.send_leave_notice(&LeaveNotice {
                node_id: me.node_id,
                boot_id: me.boot_id,
            });
            self.foca.leave_cluster(&mut self.runtime)
        };
        self.collect_output("leave", result, now);
        self.has_left = true;
    }

    /// Returns `true` if `timer` is the timeout of a suspicion that has ended, for example by being
    /// refuted. The caller must drop such a timer: it would make foca tell a healthy member that it
    /// is down.
    fn is_refuted(&self, timer: &Timer<Identity>) -> bool {
        let Timer::ChangeSuspectToDown {
            member_id,
            incarnation,
            ..
        } = timer
        else {
            return false;
        };
        !self.foca.iter_membership_state().any(|member| {
            member.id() == member_id
                && member.state() == State::Suspect
                && member.incarnation() == *incarnation
        })
    }

    fn send_leave_notice(&mut self, notice: &LeaveNotice) {
        let sent = notice
            .encode()
            .map_err(|error| error.to_string())
            .and_then(|bytes| {
                self.foca
                    .add_broadcast(&bytes)
                    .map_err(|error| error.to_string())
            });
        if let Err(error) = sent {
            debug!(error, "failed to send leave notice");
        }
    }

    fn enqueue(&mut self, to: SocketAddr, payload: &[u8], now: ClockReading) {
        let mut datagram = Vec::with_capacity(payload.len() + super::envelope::OVERHEAD_BYTES);
        self.envelope.encode(payload, now.wall, &mut datagram);
        self.outbox.push((to, datagram));
    }

    /// Collects the datagrams, timers and notifications produced by one call to foca. `step` names
    /// the call.
    fn collect_output(&mut self, step: &str, result: Result<(), foca::Error>, now: ClockReading) {
        if let Err(error) = result {
            debug!(%error, step, "gossip step failed");
        }

        while let Some((to, payload)) = self.runtime.to_send() {
            if step == PROBE {
                self.record_ping(&payload, now);
            }
            self.enqueue(to.address, &payload, now);
        }
        while let Some((after, timer)) = self.runtime.to_schedule() {
            self.timers.submit(now.instant + after, timer);
        }

        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::Active => self.is_active = true,
                OwnedNotification::Idle | OwnedNotification::Defunct => self.is_active = false,
                OwnedNotification::Rejoin(_) => {
                    self.is_active = false;
                    self.watchdog_at = now.instant;
                    self.events.push(GossipEvent::Renewed);
                }
                _ => {}
            }
        }
    }
}
