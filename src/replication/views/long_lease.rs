//! The long lease (rule 4): the assurance of most members that they have accepted no later view.
//!
//! Invariant: it ends within [`Roster::long_lease_ms`] after a view is formed that this node has not
//! installed.

use shoal_types::UptimeMs;

use super::context::Context;
use super::peers::Peers;
use super::roster::Roster;
use crate::{Condition, Instance, Update};

#[derive(Clone, Debug, Hash)]
pub(super) struct LongLease {
    until: UptimeMs,
    /// When this node has last gained or lost it, on the clock [`Context::running`].
    changed_at: UptimeMs,
    /// The latest time at which this node's own record was installed.
    vouched_at: Option<UptimeMs>,
}

impl LongLease {
    pub(super) fn new(cx: &Context) -> LongLease {
        LongLease {
            until: UptimeMs::default(),
            changed_at: cx.running,
            vouched_at: None,
        }
    }

    pub(super) fn changed_at(&self) -> UptimeMs {
        self.changed_at
    }

    pub(super) fn is_valid(&self, cx: &Context) -> bool {
        cx.now < self.until
    }

    /// Returns whether so few members have answered that this node should ask all.
    pub(super) fn is_at_risk(&self, cx: &Context, roster: &Roster) -> bool {
        self.until < cx.now + roster.long_lease_ms() / 2
    }

    /// Extends the lease as far as the grants of the members of the installed view allow. Returns
    /// whether it has just begun or ended.
    pub(super) fn renew(&mut self, cx: &mut Context, peers: &Peers, roster: &Roster) -> bool {
        if cx.state.record <= cx.state.installed || !cx.has(Condition::LeaseNamesRecord) {
            self.vouched_at = Some(cx.now);
        }
        let vouched_at = |node: Instance| match peers.get(node) {
            _ if node == cx.me() => self.vouched_at,
            peer => peer?.vouched_at(),
        };

        // More than half of the grants are at least as late as the lower median. One percent is for
        // clock drift.
        let mut grants = Vec::from_iter(roster.members().map(vouched_at));
        if let Some(middle) = grants.len().checked_sub(1).map(|last| last / 2)
            && let Some(time) = *grants.select_nth_unstable(middle).1
        {
            self.until = self.until.max(time + roster.long_lease_ms() / 100 * 99);
        }

        let may_serve = roster.is_member(cx.me()) || !cx.has(Condition::OnlyMembersServe);
        cx.publish(Update::LongLease(match may_serve {
            true if cx.has(Condition::LongLease) => self.until,
            true => UptimeMs::NEVER,
            false => UptimeMs::default(),
        }));

        let is_held = !cx.has_reached(self.until);
        let was_held = std::mem::replace(&mut cx.state.strength.has_long_lease, is_held);
        if is_held != was_held {
            self.changed_at = cx.running;
        }
        is_held != was_held
    }
}
