//! The view that the node gets of the members, made from what foca knows of them.

use std::hash::{DefaultHasher, Hash, Hasher};

use foca::State;

use super::{ClockReading, Machine, WATCHDOG_CALLS_MAX};
use crate::gossip::{GossipEvent, Identity};
use shoal_model::{Absence, Change, Member, Seen};

impl Machine {
    /// Brings the view up to date. Returns true if it changed.
    pub(in crate::gossip) fn refresh(&mut self, now: ClockReading) -> bool {
        // A dead member leaves the view after some minutes, or with a leave notice.
        let has_dead = self.members.counts().unhealthy > 0;
        let besides = if has_dead { now.uptime.0 / 1000 + self.leave_notices.count() as u64 } else { 0 };
        let sighting = self.sighting().wrapping_add(besides);
        let is_as_before = self.sighting.replace(sighting) == Some(sighting);
        if self.has_left || is_as_before && self.hearsay.is_empty() {
            return false;
        }
        let seen = self.foca.iter_members().map(|member| Seen {
            node_id: member.id().node_id.clone(),
            address: member.id().address,
            boot: member.id().boot,
            suspect: member.state() == State::Suspect,
            is_leaving: member.id().is_leaving,
        });
        let before = (self.members.counts(), self.members.leaving().clone());
        let leave_notices = &self.leave_notices;
        let mut is_doubtful = self.hearsay.look(&self.health, now.instant);
        let absence = move |member: &Member| {
            if leave_notices.has_left(&member.node_id, member.boot) {
                Absence::Left
            } else if is_doubtful(member) {
                Absence::Doubtful
            } else {
                Absence::Dead
            }
        };
        let changes = self.members.observe(seen, absence, now.uptime);
        for (change, member) in &changes {
            self.lost.retain(|address| *address != member.address);
            if *change == Change::Down {
                self.lost.truncate(WATCHDOG_CALLS_MAX - 1);
                self.lost.push_front(member.address);
            }
        }
        let after = (self.members.counts(), self.members.leaving());
        let changed = !changes.is_empty() || (before.0, &before.1) != after;
        // Writes wait until all members have the same ring, so a change is sent at once and not with the next round of
        // gossip.
        if changes.iter().any(|(change, _)| !matches!(change, Change::Suspected | Change::Recovered)) {
            let result = self.foca.gossip(&mut self.runtime);
            self.settle("news", result, now);
        }
        self.events.extend(changes.into_iter().map(|(change, member)| GossipEvent::Member(change, member)));
        self.watch_for_own_name();
        changed
    }

    /// A hash of what the view shows of the active members. Their order does not matter.
    fn sighting(&self) -> u64 {
        let one = |member: &foca::Member<Identity>| {
            let mut hasher = DefaultHasher::new();
            let Identity { address, boot, is_leaving, .. } = member.id();
            (boot, address, is_leaving, member.state() == State::Suspect).hash(&mut hasher);
            hasher.finish()
        };
        self.foca.iter_members().map(one).fold(0, u64::wrapping_add)
    }

    fn watch_for_own_name(&mut self) {
        let me = &self.foca.identity().node_id;
        let other =
            self.foca.iter_members().find(|member| member.id().node_id == *me && !member.id().is_leaving);
        let taken = other.map(|member| member.id().address);
        if let Some(address) = taken.filter(|_| taken != self.name_taken) {
            self.events.push(GossipEvent::NameTaken(address));
        }
        self.name_taken = taken;
    }
}
