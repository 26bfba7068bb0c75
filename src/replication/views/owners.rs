//! The ring of a roster: the nodes at which each slot should be.
//!
//! Invariant: it is a pure function of the active members.

use std::collections::BTreeMap;

use shoal_ring::Ring;
use shoal_types::Slot;

use super::roster::{Member, Roster};
use super::settings::Settings;
use crate::{Config, Instance};

/// A node copies its slots in this many parts, so that it needs room for only one at a time.
const PARTS_PER_NODE: usize = 16;

/// Returns the owners of each slot among some members, preferred primary first.
pub type Placement = fn(&[Member], &Config) -> Vec<Vec<Instance>>;

/// The nodes at which each slot should be.
#[derive(Clone, Debug, Hash)]
pub struct Owners {
    members: Vec<Member>,
    /// Each distinct list of owners, and its number of slots.
    lists: Vec<(Vec<Instance>, usize)>,
    /// For each slot, its place in `lists`.
    places: Vec<u16>,
    part_slots: usize,
}

impl Owners {
    pub(super) fn new(roster: &Roster, settings: &Settings) -> Owners {
        let members = Vec::from_iter(roster.active().cloned());
        let config = &settings.config;

        let mut lists = Vec::new();
        let mut known = BTreeMap::new();
        let mut places = Vec::new();
        for owners in (settings.placement)(&members, config) {
            let place = *known.entry(owners).or_insert_with_key(|owners| {
                lists.push((owners.clone(), 0));
                lists.len() - 1
            });
            lists[place].1 += 1;
            places.push(place as u16);
        }

        let copies = members.len().min(config.copies.get().into());
        let share = config.slots * copies / members.len().max(1);
        Owners {
            members,
            lists,
            places,
            part_slots: (share / PARTS_PER_NODE).max(1),
        }
    }

    /// Returns the nodes that should hold `slot`, preferred primary first.
    pub fn of(&self, slot: Slot) -> &[Instance] {
        &self.list(slot).0
    }

    /// Returns the number of members in the ring.
    pub fn size(&self) -> usize {
        self.members.len()
    }

    pub(super) fn is_built_from(&self, roster: &Roster) -> bool {
        roster.active().eq(&self.members)
    }

    /// Returns the owners of `slots`, if all have the same.
    pub(super) fn shared_by(&self, slots: &[Slot]) -> Option<&[Instance]> {
        let place = self.places[slots[0].index()];
        let is_shared = slots.iter().all(|slot| self.places[slot.index()] == place);
        is_shared.then(|| self.of(slots[0]))
    }

    /// Divides `slots` by their owners.
    pub(super) fn partition(
        &self,
        slots: &[Slot],
    ) -> impl Iterator<Item = (&[Instance], Vec<Slot>)> + use<'_> {
        let mut parts = BTreeMap::<u16, Vec<Slot>>::new();
        for slot in slots {
            parts
                .entry(self.places[slot.index()])
                .or_default()
                .push(*slot);
        }
        parts.into_values().map(|slots| (self.of(slots[0]), slots))
    }

    /// Returns how many slots have the same owners as `slot`, including itself.
    pub(super) fn count_alike(&self, slot: Slot) -> usize {
        self.list(slot).1
    }

    /// Returns the most slots that move together.
    pub(super) fn part_slots(&self) -> usize {
        self.part_slots
    }

    fn list(&self, slot: Slot) -> &(Vec<Instance>, usize) {
        &self.lists[usize::from(self.places[slot.index()])]
    }
}

/// The [`Placement`] of [`Ring`].
pub(super) fn by_ring(members: &[Member], config: &Config) -> Vec<Vec<Instance>> {
    let by_id = BTreeMap::from_iter(members.iter().map(|member| (&member.id, member)));
    let zones = by_id
        .values()
        .map(|member| (member.id.clone(), &member.zone));
    let ring = Ring::with_zones(&zones.collect(), config.copies);

    let instances = Vec::from_iter(by_id.values().map(|member| member.instance));
    let owners_of = |slot: Slot| -> Vec<Instance> {
        let places = ring.owner_indices(slot).iter();
        places.map(|place| instances[usize::from(*place)]).collect()
    };
    Slot::all().take(config.slots).map(owners_of).collect()
}
