//! What a node knows about one other node: the leases between them (rule 4), and whether it answers.
//!
//! A peer is *heard* only if its heartbeat shows that it receives too. Invariant: no lease that this
//! node has granted to the peer lasts beyond [`Peer::granted_until`].

use shoal_types::UptimeMs;

use super::context::Context;
use super::message::{Heartbeat, Kind, NodeState};
use crate::timing::{EXCLUSION_MS, HEARTBEAT_MS, LEASE_MS, PING_MS, SILENCE_MS};
use crate::{Condition, Epoch};

/// The times of leases are on the clock [`Context::now`], and all others on [`Context::running`].
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Peer {
    relation: Relation,
    /// The peer's latest heartbeat, and when it has arrived.
    last: Option<(Heartbeat, UptimeMs)>,
    /// The latest timestamp of this node that it has echoed.
    echoed: Option<UptimeMs>,
    round_trip_ms: Option<u64>,
    heard_at: Option<UptimeMs>,
    /// When this node has sent the first request that is still unanswered.
    asked_at: Option<UptimeMs>,
    /// Since when a heartbeat has been due. One always is from a related peer.
    due_since: Option<UptimeMs>,
    silent_since: Option<UptimeMs>,
    /// Since when a related peer has had no valid lease here.
    lapsed_since: Option<UptimeMs>,
    avoided_until: UptimeMs,
    held_until: UptimeMs,
    /// The timestamp from which its latest grant counts toward this node's long lease.
    vouched_at: Option<UptimeMs>,
    granted_until: UptimeMs,
}

/// Why two nodes exchange a heartbeat in every period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Relation {
    #[default]
    None,
    /// This node wants to join a group of the peer, which does not know that.
    Source,
    /// They are in a group.
    Partner,
}

impl Peer {
    pub(super) fn relation(&self) -> Relation {
        self.relation
    }

    pub(super) fn relate(&mut self, cx: &Context, relation: Relation) {
        self.relation = relation;
        self.due_since = match relation {
            Relation::None => self.asked_at,
            Relation::Source | Relation::Partner => self.due_since.or(Some(cx.running)),
        };
    }

    /// Returns what the peer has last said about itself.
    pub(super) fn state(&self) -> Option<NodeState> {
        self.last.map(|(heartbeat, _)| heartbeat.state)
    }

    /// Returns the last view of this node's cluster that the peer is known to have installed.
    pub(super) fn installed(&self, cx: &Context) -> Epoch {
        let state = self.state().filter(|state| !cx.is_foreign(state.cluster));
        state.map(|state| state.installed).unwrap_or_default()
    }

    pub(super) fn round_trip_ms(&self) -> Option<u64> {
        self.round_trip_ms.filter(|_| !self.is_silent())
    }

    pub(super) fn held_until(&self) -> UptimeMs {
        self.held_until
    }

    pub(super) fn vouched_at(&self) -> Option<UptimeMs> {
        self.vouched_at
    }

    pub(super) fn granted_until(&self) -> UptimeMs {
        self.granted_until
    }

    pub(super) fn has_echoed(&self, time: UptimeMs) -> bool {
        self.echoed >= Some(time)
    }

    pub(super) fn is_silent(&self) -> bool {
        self.silent_since.is_some()
    }

    pub(super) fn silent_since(&self) -> Option<UptimeMs> {
        self.silent_since
    }

    /// Returns whether it has been heard, and has not become silent since.
    pub(super) fn is_responsive(&self) -> bool {
        self.heard_at.is_some() && !self.is_silent()
    }

    /// Returns whether a request to it is unanswered, and not yet given up.
    pub(super) fn is_awaited(&self) -> bool {
        self.asked_at.is_some() && !self.is_silent()
    }

    /// Returns whether it has been heard within the last period.
    pub(super) fn is_just_heard(&self, cx: &Context) -> bool {
        let period_ms = cx.multiplier.period_ms(HEARTBEAT_MS);
        self.heard_at.is_some_and(|at| cx.running < at + period_ms)
    }

    pub(super) fn is_avoided(&self, cx: &Context) -> bool {
        cx.running < self.avoided_until
    }

    /// Keeps the peer out of this node's groups for a while, because it has lagged.
    pub(super) fn avoid(&mut self, cx: &Context) {
        self.avoided_until = cx.running + cx.timeout_ms(EXCLUSION_MS);
    }

    /// Forgets that it has lagged.
    pub(super) fn forget_lag(&mut self) {
        self.lapsed_since = None;
        self.avoided_until = UptimeMs::default();
    }

    /// Returns whether this node hears the peer right now, or `None` if it must ask and wait.
    pub(super) fn verdict(&self, cx: &mut Context) -> Option<bool> {
        if self.is_silent() {
            Some(false)
        } else if self.is_just_heard(cx) {
            Some(true)
        } else {
            let deadline = self.asked_at? + cx.timeout_ms(PING_MS);
            cx.has_run_until(deadline).then_some(false)
        }
    }

    /// Returns whether the peer has just become silent, or has just been without a lease for too
    /// long.
    pub(super) fn check(&mut self, cx: &mut Context) -> bool {
        let deadline = self.due_since.map(|due| due + cx.timeout_ms(SILENCE_MS));
        let is_late = !self.is_silent() && deadline.is_some_and(|time| cx.has_run_until(time));
        if is_late {
            self.silent_since = Some(cx.running);
        }

        let has_lapsed = self.relation != Relation::None && cx.now >= self.held_until;
        self.lapsed_since = has_lapsed.then(|| self.lapsed_since.unwrap_or(cx.running));
        let lag_ms = cx.timeout_ms(cx.settings.config.lag_ms);
        let lags = self
            .lapsed_since
            .take_if(|since| cx.running >= *since + lag_ms)
            .is_some();
        if lags {
            self.avoid(cx);
        }
        is_late || lags
    }

    /// Returns the kind of this period's heartbeat. A partner whose own heartbeats renew its lease in
    /// time need not reply. If both nodes send at the same moment, a lease has slightly less than one
    /// period left by then.
    pub(super) fn periodic_kind(&self, cx: &Context) -> Kind {
        let period_ms = cx.multiplier.period_ms(HEARTBEAT_MS);
        let is_sending = self
            .heard_at
            .is_some_and(|at| cx.running < at + period_ms * 3 / 2);
        let is_renewed = is_sending && self.held_until > cx.now + period_ms * 9 / 10;
        if self.relation == Relation::Partner && is_renewed {
            Kind::Notice
        } else {
            Kind::Request
        }
    }

    /// Returns a heartbeat for the peer.
    pub(super) fn grant(&mut self, cx: &Context, kind: Kind) -> Heartbeat {
        if kind == Kind::Request {
            self.asked_at.get_or_insert(cx.running);
            self.due_since.get_or_insert(cx.running);
        }

        if let Some((_, arrived)) = self.last {
            let until = arrived + cx.timeout_ms(SILENCE_MS);
            self.granted_until = self.granted_until.max(until);
        }

        Heartbeat {
            kind,
            sent: cx.now,
            echo: self
                .last
                .map(|(heartbeat, arrived)| (heartbeat.sent, cx.now.since(arrived))),
            multiplier: cx.multiplier,
            state: cx.state,
        }
    }

    pub(super) fn receive(&mut self, cx: &Context, heartbeat: Heartbeat) {
        let order = |heartbeat: &Heartbeat| (heartbeat.sent, heartbeat.state.installed);
        if self
            .last
            .is_none_or(|(last, _)| order(&last) <= order(&heartbeat))
        {
            self.last = Some((heartbeat, cx.now));
        }
        let Some((echo, held_ms)) = heartbeat.echo else {
            return;
        };
        if cx.is_foreign(heartbeat.state.cluster) {
            return;
        }

        if Some(echo) > self.echoed || heartbeat.kind == Kind::Reply {
            self.echoed = self.echoed.max(Some(echo));
            self.round_trip_ms = Some(cx.now.since(echo + held_ms));
            self.heard_at = Some(cx.running);
            self.due_since = (self.relation != Relation::None).then_some(cx.running);
            self.asked_at = None;
            self.silent_since = None;
        }
        self.take_leases(cx);
    }

    /// Counts the leases of the latest heartbeat, as far as this node's view allows.
    pub(super) fn take_leases(&mut self, cx: &Context) {
        let Some((heartbeat, _)) = self.last else {
            return;
        };
        let state = heartbeat.state;
        let Some((echo, _)) = heartbeat.echo.filter(|_| !cx.is_foreign(state.cluster)) else {
            return;
        };

        if state.installed <= cx.state.installed || !cx.has(Condition::LeaseNamesView) {
            let until = echo + heartbeat.multiplier.timeout_ms(LEASE_MS);
            self.held_until = self.held_until.max(until);
            self.lapsed_since.take_if(|_| cx.now < until);
        }

        let named = if cx.has(Condition::LeaseNamesRecord) {
            state.record
        } else {
            state.installed
        };
        if named <= cx.state.installed {
            self.vouched_at = self.vouched_at.max(Some(echo));
        }
    }
}
