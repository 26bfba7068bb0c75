//! Builds the node's membership view from foca's state. Foca has a single "down" state, which this
//! module splits into three cases: the member left, it died, or it was reported dead but still
//! responds over TCP.

use std::hash::{DefaultHasher, Hash, Hasher};

use foca::State;

use super::{ClockReading, Machine, WATCHDOG_TARGETS_MAX};
use crate::{Absence, ActiveMember, Change, GossipEvent, Identity, Member};

impl Machine {
    /// Updates the membership view. Returns `true` if it changed.
    pub(crate) fn refresh(&mut self, now: ClockReading) -> bool {
        // Rebuild the view only when `view_hash` changes. The hash covers the live members.
        //
        // A dead member must be removed from the view when its entry expires or its leave notice
        // arrives. So while there are dead members, `extra` changes the hash every second and with
        // each new notice.
        let has_dead = self.members.counts().unhealthy > 0;
        let extra = if has_dead {
            now.uptime.0 / 1000 + self.leave_notices.count() as u64
        } else {
            0
        };
        let view_hash = self.hash_members().wrapping_add(extra);
        let is_unchanged = self.view_hash.replace(view_hash) == Some(view_hash);
        if self.has_left || is_unchanged && self.unconfirmed_deaths.is_empty() {
            return false;
        }

        let seen = self.foca.iter_members().map(|member| ActiveMember {
            node_id: member.id().node_id.clone(),
            address: member.id().address,
            zone: member.id().effective_zone(),
            boot_id: member.id().boot_id,
            suspect: member.state() == State::Suspect,
            is_leaving: member.id().is_leaving,
        });
        let before = (self.members.counts(), self.members.leaving().clone());
        let leave_notices = &self.leave_notices;

        let mut is_unconfirmed = self
            .unconfirmed_deaths
            .start_pass(&self.health, now.instant);
        let absence = move |member: &Member| {
            if leave_notices.has_left(&member.node_id, member.boot_id) {
                Absence::Left
            } else if is_unconfirmed(member) {
                Absence::Unconfirmed
            } else {
                Absence::Dead
            }
        };
        let changes = self.members.observe(seen, absence, now.uptime);

        for (change, member) in &changes {
            self.lost.retain(|address| *address != member.address);
            if *change == Change::Down {
                self.lost.truncate(WATCHDOG_TARGETS_MAX - 1);
                self.lost.push_front(member.address);
            }
        }

        let after = (self.members.counts(), self.members.leaving());
        let changed = !changes.is_empty() || (before.0, &before.1) != after;
        // Gossip the changes now, without waiting for the next round. A membership change alters
        // the hash ring, and writes are delayed until all members agree on the new ring.
        if changes
            .iter()
            .any(|(change, _)| !matches!(change, Change::Suspected | Change::Recovered))
        {
            let result = self.foca.gossip(&mut self.runtime);
            self.collect_output("membership change", result, now);
        }

        self.events.extend(
            changes
                .into_iter()
                .map(|(change, member)| GossipEvent::Member(change, member)),
        );
        self.detect_id_conflict();
        changed
    }

    /// Returns an order-independent hash of foca's active members. It covers only the fields that
    /// affect the view.
    fn hash_members(&self) -> u64 {
        let hash_member = |member: &foca::Member<Identity>| {
            let mut hasher = DefaultHasher::new();
            let Identity {
                address,
                boot_id,
                is_leaving,
                ..
            } = member.id();
            (
                boot_id,
                address,
                is_leaving,
                member.state() == State::Suspect,
            )
                .hash(&mut hasher);
            hasher.finish()
        };
        self.foca
            .iter_members()
            .map(hash_member)
            .fold(0, u64::wrapping_add)
    }

    fn detect_id_conflict(&mut self) {
        let me = &self.foca.identity().node_id;
        let other = self
            .foca
            .iter_members()
            .find(|member| member.id().node_id == *me && !member.id().is_leaving);
        let conflict = other.map(|member| member.id().address);
        if let Some(address) = conflict.filter(|_| conflict != self.id_conflict) {
            self.events.push(GossipEvent::IdConflict(address));
        }
        self.id_conflict = conflict;
    }
}
