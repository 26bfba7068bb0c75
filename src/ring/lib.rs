//! The ring, which maps each slot to an ordered list of owners.
//!
//! A ring is immutable and holds no information about liveness or stored records. Invariant: a ring
//! is a pure function of the members, their zones and the replication factor. Nodes with the same
//! members therefore agree on the owners of every slot, regardless of the order in which they
//! discovered the members.
//!
//! The `matching` module has the algorithm. Changing its result breaks compatibility between
//! releases.

#![forbid(unsafe_code)]

mod heartbeat;
mod matching;

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU8;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use shoal_types::{NodeId, Slot, SlotSet, splitmix};

pub use self::heartbeat::Heartbeat;

const SLOTS: usize = Slot::COUNT as usize;

/// The owners of each slot.
#[derive(Clone, Debug)]
pub struct Ring {
    /// The members, sorted and without duplicates.
    members: Box<[NodeId]>,
    /// The zone of each member; see `number_zones`.
    zones: Box<[u16]>,
    copies: NonZeroU8,
    /// The owners of each slot, as indices into `members`. Each slot has `width` consecutive
    /// entries, primary first.
    owners: Box<[u16]>,
    width: usize,
    fingerprint: Fingerprint,
}

impl Ring {
    /// Builds a ring in which each member is a zone of its own. See [`Ring::with_zones`].
    ///
    /// ```
    /// use shoal_ring::Ring;
    /// use shoal_types::{NodeId, Slot};
    /// use std::num::NonZeroU8;
    ///
    /// let copies = NonZeroU8::new(2).unwrap();
    /// let ring = |names: [&str; 3]| Ring::build(names.map(|name| NodeId::parse(name).unwrap()), copies);
    /// let (here, there) = (ring(["a", "b", "c"]), ring(["c", "a", "b"]));
    /// assert_eq!(here.fingerprint(), there.fingerprint());
    /// let slot = Slot::of(b"greeting");
    /// assert_eq!(here.primary(slot), there.primary(slot));
    /// assert_eq!(here.owners(slot).count(), 2);
    /// ```
    pub fn build(members: impl IntoIterator<Item = NodeId>, copies: NonZeroU8) -> Ring {
        Ring::with_zones(
            &members
                .into_iter()
                .map(|member| (member.clone(), member))
                .collect(),
            copies,
        )
    }

    /// Builds a ring from the zone of each member. It only matters which members share a zone, not
    /// what the zones are called. An empty ring has no owners. Only the first 65535 members are
    /// used, because indices are 16 bits wide.
    ///
    /// This takes several milliseconds for 100 members, so keep it off the request path.
    pub fn with_zones(members: &BTreeMap<NodeId, impl Ord>, copies: NonZeroU8) -> Ring {
        let (members, zones): (Vec<NodeId>, Vec<u16>) = number_zones(members)
            .map(|(member, zone)| (member.clone(), zone))
            .unzip();
        let width = members.len().min(usize::from(copies.get()));
        let mut owners = matching::assign(&members, &zones, width).into_boxed_slice();
        // For tests only: assign each slot to consecutive members. Some members of a small
        // simulated cluster then share no slots, which normally happens only in large clusters.
        if shoal_types::is_injected("few-co-owners") {
            for at in (0..owners.len()).filter(|at| at % width > 0) {
                owners[at] = (owners[at - 1] + 1) % members.len() as u16;
            }
        }
        let fingerprint = Fingerprint::of(&members, &zones, copies);
        Ring {
            members: members.into(),
            zones: zones.into(),
            copies,
            owners,
            width,
            fingerprint,
        }
    }

    /// Returns whether the ring has exactly these members, and groups them into zones in the same
    /// way.
    pub fn is_built_from(&self, members: &BTreeMap<NodeId, impl Ord>) -> bool {
        number_zones(members).eq(self.members.iter().zip(self.zones.iter().copied()))
    }

    /// Returns the number of zones that have a member.
    pub fn zone_count(&self) -> usize {
        self.zones
            .iter()
            .max()
            .map_or(0, |last| usize::from(*last) + 1)
    }

    /// Returns the number of slots whose owners are all in one zone, and that the loss of that zone
    /// would empty.
    pub fn single_zone_slot_count(&self) -> usize {
        let zone = |owner: &u16| self.zones[usize::from(*owner)];
        let is_single =
            |owners: &&[u16]| owners.iter().all(|owner| zone(owner) == zone(&owners[0]));
        self.owners
            .chunks(self.width.max(1))
            .take(Slot::used())
            .filter(is_single)
            .count()
    }

    /// All members, sorted.
    pub fn members(&self) -> &[NodeId] {
        &self.members
    }

    /// Returns the replication factor, which is the number of owners per slot if the ring has
    /// enough members.
    pub fn copies(&self) -> NonZeroU8 {
        self.copies
    }

    /// Returns the distinct owners of a slot, primary first. A slot has `copies` owners, or fewer
    /// if the ring does not have that many members.
    pub fn owners(&self, slot: Slot) -> impl ExactSizeIterator<Item = &NodeId> + '_ {
        self.owner_indices(slot)
            .iter()
            .map(|member| &self.members[usize::from(*member)])
    }

    /// Returns the slot's primary, or `None` if the ring is empty. The primary is the first owner,
    /// and it orders the slot's writes.
    pub fn primary(&self, slot: Slot) -> Option<&NodeId> {
        self.owners(slot).next()
    }

    /// Returns whether `node` is an owner of `slot`.
    pub fn owns(&self, node: &NodeId, slot: Slot) -> bool {
        self.owners(slot).any(|owner| owner == node)
    }

    /// Returns whether `node` is a member of the ring.
    pub fn has_member(&self, node: &NodeId) -> bool {
        self.members.binary_search(node).is_ok()
    }

    /// Returns the slots that `node` owns.
    pub fn slots_owned(&self, node: &NodeId) -> SlotSet {
        let Ok(member) = self.members.binary_search(node) else {
            return SlotSet::empty();
        };
        Slot::all()
            .filter(|slot| self.owner_indices(*slot).contains(&(member as u16)))
            .collect()
    }

    /// Returns the slots owned by each member.
    pub fn slots_by_member(&self) -> BTreeMap<&NodeId, SlotSet> {
        let mut slots = vec![SlotSet::empty(); self.members.len()];
        for slot in Slot::all() {
            for member in self.owner_indices(slot) {
                slots[usize::from(*member)].insert(slot);
            }
        }
        self.members.iter().zip(slots).collect()
    }

    /// Returns the number of slots for which `node` is the primary.
    pub fn primary_slot_count(&self, node: &NodeId) -> usize {
        let Ok(member) = self.members.binary_search(node) else {
            return 0;
        };
        self.owners
            .iter()
            .step_by(self.width)
            .filter(|primary| usize::from(**primary) == member)
            .count()
    }

    /// Returns the ring's fingerprint. Nodes compare fingerprints to check that they use the same
    /// ring.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Returns the owners of a slot as indices into [`Ring::members`], primary first.
    pub fn owner_indices(&self, slot: Slot) -> &[u16] {
        &self.owners[slot.index() * self.width..][..self.width]
    }
}

/// Numbers the zones from 0, in the order of their first members.
fn number_zones(members: &BTreeMap<NodeId, impl Ord>) -> impl Iterator<Item = (&NodeId, u16)> {
    let mut numbers = BTreeMap::new();
    members
        .iter()
        .take(u16::MAX.into())
        .map(move |(member, zone)| {
            let next = numbers.len() as u16;
            (member, *numbers.entry(zone).or_insert(next))
        })
}

/// The settings that determine how a ring is built from its members. Nodes with different settings
/// can never agree on a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingSettings {
    copies: NonZeroU8,
}

impl RingSettings {
    /// Creates settings with the given replication factor.
    pub const fn new(copies: NonZeroU8) -> RingSettings {
        RingSettings { copies }
    }
}

/// Uses a replication factor of 2, the default for `--copies`.
impl Default for RingSettings {
    fn default() -> RingSettings {
        RingSettings::new(NonZeroU8::MIN.saturating_add(1))
    }
}

/// Formats the settings in human-readable form. This string is also part of the protocol: two nodes
/// compare it when they connect.
impl fmt::Display for RingSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--copies {}", self.copies)
    }
}

/// A 64-bit identifier for a ring: a hash of the sorted members, their zones and the replication
/// factor.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint(u64);

impl Fingerprint {
    fn of(members: &[NodeId], zones: &[u16], copies: NonZeroU8) -> Fingerprint {
        Fingerprint(
            members
                .iter()
                .zip(zones)
                .fold(copies.get().into(), |state, (member, zone)| {
                    splitmix::hash(state ^ u64::from(*zone), member.as_str().as_bytes())
                }),
        )
    }

    /// Returns the fingerprint of a ring without members.
    pub fn empty(copies: NonZeroU8) -> Fingerprint {
        Fingerprint::of(&[], &[], copies)
    }

    /// Returns the raw bits, for seeding other hashes.
    pub fn to_bits(self) -> u64 {
        self.0
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Fingerprint {
    type Err = FingerprintError;

    fn from_str(text: &str) -> Result<Fingerprint, FingerprintError> {
        let bits = u64::from_str_radix(text, 16)
            .map(Fingerprint)
            .map_err(|_| FingerprintError)?;
        if bits.to_string() == text {
            Ok(bits)
        } else {
            Err(FingerprintError)
        }
    }
}

/// Serializes as hex in human-readable formats. Binary formats use the raw integer to save space,
/// because every forwarded request carries a fingerprint.
impl Serialize for Fingerprint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Fingerprint {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Fingerprint, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?
                .parse()
                .map_err(de::Error::custom)
        } else {
            u64::deserialize(deserializer).map(Fingerprint)
        }
    }
}

/// The error returned for an invalid fingerprint string.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid fingerprint: expected 16 lowercase hex digits")]
pub struct FingerprintError;

#[cfg(test)]
mod tests;
