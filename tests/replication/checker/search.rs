//! The two ways to look for a violation: every schedule of a small scenario, and random ones of a
//! large one.

use std::collections::HashSet;
use std::hash::{BuildHasherDefault, Hash, Hasher};
use std::ops::Range;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use shoal_replication::Epoch;
use shoal_types::splitmix;

use crate::action::Action;
use crate::data::slot_of;
use crate::packet::{Content, Packet, node_of};
use crate::scenario::Scenario;
use crate::schedule::Counterexample;
use crate::world::World;

/// Visits every reachable state, depth first, and returns their number.
pub(crate) fn exhaust(scenario: &Scenario) -> Result<usize, Counterexample> {
    let actions: Vec<Action> = Action::groups(scenario)
        .into_iter()
        .flat_map(|(_, actions)| actions)
        .collect();
    let options = |world: &World| -> Vec<Action> {
        let deliveries = (0..world.network.len()).map(|index| Action::Deliver(world.label(index)));
        deliveries
            .chain(actions.iter().copied())
            .filter(|action| world.allows(*action))
            .collect()
    };

    let start = World::new(scenario);
    let mut seen = HashSet::<u64, BuildHasherDefault<Fingerprint>>::default();
    let mut stack = vec![(options(&start), start)];
    let mut path = Vec::new();
    while let Some((untried, world)) = stack.last_mut() {
        let Some(action) = untried.pop() else {
            stack.pop();
            path.pop();
            continue;
        };

        let mut next = world.clone();
        path.push(action);
        if let Err(violation) = next.step(action) {
            return Err(Counterexample {
                actions: path,
                violation,
            });
        }
        if seen.insert(fingerprint(&next)) {
            stack.push((options(&next), next));
        } else {
            path.pop();
        }
    }
    Ok(seen.len())
}

/// Sorts the network and drops its duplicates, so that equal states look equal. The queues between
/// threads keep their order.
pub(crate) fn normalize(network: &mut Vec<Packet>) {
    let key = |packet: &Packet| match packet.content {
        Content::Command(..) => (packet.to, 0),
        Content::Event(..) => (packet.to, 1),
        _ => (packet.to, fingerprint(packet)),
    };
    network.sort_by_cached_key(key);
    network.dedup_by(|one, other| !one.content.is_local() && key(one) == key(other));
}

/// Runs one random schedule for each seed, and returns those that fail.
pub(crate) fn sample(
    scenario: &Scenario,
    seeds: Range<u64>,
) -> impl Iterator<Item = (u64, Counterexample)> {
    let start = World::new(scenario);
    let groups = Action::groups(scenario);
    seeds.filter_map(move |seed| Some((seed, Walk::new(&groups, seed).run(start.clone()).err()?)))
}

/// One random schedule. Each has its own weights, as in Groce et al. 2012, "Swarm Testing".
struct Walk<'a> {
    random: SmallRng,
    groups: &'a [(u32, Vec<Action>)],
    /// The running total of the weights of the groups, of a loss or duplicate, and of a delivery.
    totals: Vec<u32>,
    /// The packets from one node to another that are held back for a while.
    slow_link: [u8; 2],
    /// The nodes that have had an operation, each with the highest epoch at that time.
    used_epochs: Vec<(Epoch, u8)>,
}

impl<'a> Walk<'a> {
    fn new(groups: &'a [(u32, Vec<Action>)], seed: u64) -> Walk<'a> {
        let mut random = SmallRng::seed_from_u64(seed);
        let weights = groups.iter().map(|(weight, _)| *weight).chain([4, 120]);
        let totals = weights.scan(0, |total, weight| {
            *total += weight * [1, 8, 16, 32, 64][random.random_range(0..5)];
            Some(*total)
        });
        Walk {
            totals: totals.collect(),
            random,
            groups,
            slow_link: [0; 2],
            used_epochs: Vec::new(),
        }
    }

    fn run(mut self, mut world: World) -> Result<(), Counterexample> {
        let length = self.random.random_range(30..150);
        let mut actions = Vec::with_capacity(length + 1);
        for step in 0..=length {
            if step % 32 == 0 {
                self.slow_link =
                    [(); 2].map(|()| self.random.random_range(0..world.scenario.nodes));
            }
            let action = match length - step {
                0 => Action::Recover,
                1 if world.scenario.endures => Action::Endure,
                _ => self.choose(&world),
            };
            actions.push(action);
            if let Err(violation) = world.step(action) {
                return Err(Counterexample { actions, violation });
            }
        }
        Ok(())
    }

    fn choose(&mut self, world: &World) -> Action {
        loop {
            let point = self
                .random
                .random_range(0..self.totals[self.totals.len() - 1]);
            let group = self.totals.partition_point(|total| *total <= point);
            let action = match self.groups.get(group) {
                Some((_, actions)) => self
                    .pick(actions.len(), |index| world.allows(actions[index]))
                    .map(|index| actions[index]),
                None if group == self.groups.len() => {
                    let can_be_lost = |index: usize| !world.network[index].content.is_local();
                    let fault = if self.random.random_ratio(1, 3) {
                        Action::Duplicate
                    } else {
                        Action::Lose
                    };
                    self.pick(world.network.len(), can_be_lost)
                        .map(|index| fault(world.label(index)))
                }
                None => {
                    let slow_link = self.slow_link;
                    let is_fast =
                        |packet: &Packet| [packet.from, packet.to].map(node_of) != slow_link;
                    let is_next =
                        |index| world.is_deliverable(index) && is_fast(&world.network[index]);
                    self.pick(world.network.len(), is_next)
                        .map(|index| Action::Deliver(world.label(index)))
                }
            };
            if let Some(action) = action.filter(|action| self.is_timely(world, *action)) {
                return action;
            }
        }
    }

    /// Saves most operations for new epochs and for failovers, or all would be done before anything
    /// goes wrong.
    fn is_timely(&mut self, world: &World, action: Action) -> bool {
        let (Action::Submit { op, node } | Action::Call { op, node }) = action else {
            return true;
        };
        if world.is_running(op) {
            return true;
        }
        let slot = slot_of(world.scenario.ops[usize::from(op)].key());
        let epoch = world
            .awake()
            .map(|node| node.promised(slot))
            .max()
            .unwrap_or_default();
        let has_room = world.oracle.begun.has(op)
            || world.oracle.begun.len() < world.oracle.done.union(world.oracle.abandoned).len() + 2;
        let is_timely = has_room
            && !self.used_epochs.contains(&(epoch, node))
            && world.node(node).routes.is_current(world.now(), slot);
        if is_timely {
            self.used_epochs.push((epoch, node));
        }
        is_timely || self.random.random_ratio(1, 12)
    }

    /// Returns the first suitable index below `count`, going down from a random one.
    fn pick(&mut self, count: usize, suits: impl Fn(usize) -> bool) -> Option<usize> {
        let first = self.random.random_range(0..count.max(1));
        (first..count)
            .chain(0..first)
            .rev()
            .find(|index| suits(*index))
    }
}

fn fingerprint(value: &impl Hash) -> u64 {
    let mut hasher = Fingerprint::default();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A fast 64-bit hash. Hashing states is most of an exhaustive search.
#[derive(Default)]
struct Fingerprint(u64);

impl Hasher for Fingerprint {
    fn finish(&self) -> u64 {
        splitmix::mix(self.0)
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = splitmix::hash(self.0, bytes);
    }

    fn write_u8(&mut self, number: u8) {
        self.write_u64(number.into());
    }

    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = splitmix::mix(self.0.wrapping_add(1)) ^ number;
    }
}
