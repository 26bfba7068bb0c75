//! Decides which commands of a batch run at the same time. It is a pure function of their keys and
//! [classes](Class), and takes linear time, apart from one sort.
//!
//! A *step* is a run of commands on one key, or any other command. A *wave* is a set of steps that
//! may run in any order. Each step takes the first wave after all that it waits for. If it
//! *overlaps* an earlier step, it may share that wave, and both then run as one program.
//!
//! Invariant: commands on one key take effect in the order sent. `docs/compatibility.md` has the
//! rest of the promise.

use std::collections::HashMap;
use std::iter::Peekable;

use foldhash::fast::RandomState;
use smallvec::SmallVec;

use super::operation::Operation;
use crate::commands::Flags;
use crate::types::{Condition, Key, Slot};

/// What the order of a command depends on.
#[derive(Clone, Copy, Debug)]
pub(super) enum Footprint<'a> {
    /// One operation in one slot.
    One(&'a Operation),
    /// A read of several keys, with one operation for each. It may have to run again by itself, so
    /// it shares its programs only with other reads.
    Read(&'a [Operation]),
    Message,
    /// A transaction across slots that can share its commit with others.
    Transaction,
    /// A command that no other passes.
    Barrier,
}

/// Which commands wait for each other, apart from those that overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// Each step waits for all earlier ones.
    InTurn,
    /// Each step waits for the earlier writes that its class names.
    ByClass,
    /// No step waits. Only equal reads share an operation, because the replies of a program lack
    /// versions and content types.
    ByKey,
}

/// How the next commands of a batch run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// That many commands run in waves. Their messages follow the last one, in order.
    Waves(usize, Places),
    /// That many transactions run in order, with one commit.
    Group(usize),
    /// One command runs by itself.
    Barrier,
}

/// The places of all operations, sorted by wave and slot.
pub(super) type Places = SmallVec<Place, 1>;

/// When one operation runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) wave: usize,
    /// The index of its command, and its own index in that.
    pub(super) command: usize,
    pub(super) part: usize,
    /// Whether it runs in one program with the previous place, after that.
    pub(super) joins_previous: bool,
    /// Whether it is part of a read of several keys, or a read that follows one. These can run
    /// again, so they share no program with a write.
    pub(super) is_repeatable: bool,
}

/// What a write is used for. The usual patterns of locks, queues and invalidation go down this
/// list: take a lock, write the data, enqueue its name, and release the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    Lock,
    Value,
    List,
    Script,
    Delete,
}

/// The earliest waves that the next step may take.
struct Waves<'a> {
    /// For each class, the wave after its last write.
    after_class: [usize; 5],
    keys: HashMap<&'a Key, KeyUse, RandomState>,
    slots: HashMap<Slot, SlotUse, RandomState>,
}

/// The last step on some keys.
#[derive(Clone, Copy, Default)]
struct Last {
    wave: usize,
    /// The first wave for a step that cannot share a program with it.
    after: usize,
    /// The first wave for a step that is [repeatable](Place::is_repeatable).
    for_read: usize,
}

#[derive(Clone, Copy, Default)]
struct KeyUse {
    last: Last,
    /// The class of the last write, other than a change of the TTL.
    class: Option<Class>,
    /// Whether the last step is only a `Get`.
    is_get: bool,
}

#[derive(Clone, Copy, Default)]
struct SlotUse {
    any: Last,
    /// The last step that [may use any key](Operation::has_several_keys) of the slot.
    whole: Last,
}

/// An operation with its place.
struct Placed<'a> {
    place: Place,
    operation: &'a Operation,
}

/// Plans the first of some `commands`, of which there must be one. It looks at no more than one of
/// those that it leaves.
pub(super) fn order<'a>(commands: impl Iterator<Item = Footprint<'a>>, rule: Rule) -> Stage {
    let mut commands = commands.peekable();
    match commands.peek() {
        Some(Footprint::Barrier) => Stage::Barrier,
        Some(Footprint::Transaction) => {
            let members = commands.take_while(|next| matches!(next, Footprint::Transaction));
            Stage::Group(members.count())
        }
        _ => place_all(commands, rule),
    }
}

/// Returns the number of steps.
pub(super) fn count_steps<'a>(commands: impl Iterator<Item = Option<&'a Operation>>) -> usize {
    let mut previous = None;
    let mut count = 0;
    for operation in commands {
        let key = operation.and_then(only_key);
        count += usize::from(key.is_none() || key != previous);
        previous = key;
    }
    count
}

fn place_all<'a>(mut commands: Peekable<impl Iterator<Item = Footprint<'a>>>, rule: Rule) -> Stage {
    let expected = match rule {
        Rule::InTurn => 0,
        Rule::ByClass | Rule::ByKey => commands.size_hint().0,
    };
    let mut waves = Waves::with_capacity(expected);
    let mut placed = SmallVec::<Placed<'a>, 1>::with_capacity(expected);
    let mut count = 0;

    while let Some(footprint) = commands.next() {
        let first = placed.len();
        match footprint {
            Footprint::One(operation) => {
                placed.push(Placed::new(operation, count, None));
                while rule != Rule::ByKey
                    && let Some(next) = next_on_same_key(&mut commands, operation)
                {
                    count += 1;
                    placed.push(Placed::new(next, count, None));
                }
            }
            Footprint::Read(parts) => {
                let parts = parts.iter().enumerate();
                placed.extend(parts.map(|(index, part)| Placed::new(part, count, Some(index))));
            }
            Footprint::Message => {}
            Footprint::Transaction | Footprint::Barrier => break,
        }
        count += 1;

        // A stage of one step needs no bookkeeping.
        if rule == Rule::InTurn {
            break;
        }
        waves.place(&mut placed[first..], rule);
    }

    Stage::Waves(count, into_programs(&mut placed))
}

fn next_on_same_key<'a>(
    commands: &mut Peekable<impl Iterator<Item = Footprint<'a>>>,
    first: &Operation,
) -> Option<&'a Operation> {
    let Footprint::One(next) = *commands.peek()? else {
        return None;
    };
    if next.key() != first.key() || only_key(first).and(only_key(next)).is_none() {
        return None;
    }
    commands.next();
    Some(next)
}

/// Returns the key of an operation that names no other.
fn only_key(operation: &Operation) -> Option<&Key> {
    let first = operation.key();
    operation.keys().all(|key| key == first).then_some(first)
}

/// Sorts the operations, and marks those that run as one program.
fn into_programs(placed: &mut [Placed<'_>]) -> Places {
    let bucket = |one: &Placed<'_>| (one.place.wave, one.operation.slot());
    placed.sort_unstable_by_key(|one| (bucket(one), one.place.command, one.place.part));

    for bucket in placed.chunk_by_mut(|one, next| bucket(one) == bucket(next)) {
        let is_whole = bucket.iter().any(|one| one.operation.has_several_keys());
        // The reads of a slot are one program too, or they could see half of one, or its old
        // state after its new one.
        let program = |one: &Placed<'_>| {
            let is_repeatable = one.place.is_repeatable;
            let key = (!is_repeatable && !is_whole).then(|| one.operation.key().clone());
            (is_repeatable, key)
        };
        bucket.sort_by_cached_key(program);
        for index in 1..bucket.len() {
            bucket[index].place.joins_previous =
                program(&bucket[index - 1]) == program(&bucket[index]);
        }
    }
    placed.iter().map(|one| one.place).collect()
}

impl<'a> Waves<'a> {
    fn with_capacity(steps: usize) -> Waves<'a> {
        Waves {
            after_class: [0; 5],
            keys: HashMap::with_capacity_and_hasher(steps, RandomState::default()),
            slots: HashMap::with_capacity_and_hasher(steps, RandomState::default()),
        }
    }

    /// Gives a step the first wave that it may take.
    fn place(&mut self, step: &mut [Placed<'a>], rule: Rule) {
        let operations = || step.iter().map(|one| one.operation);
        let class = operations().rev().find_map(Class::of);
        let is_whole = operations().any(Operation::has_several_keys);
        let is_get = operations().all(|operation| matches!(operation, Operation::Get(_)));
        let is_write = operations().any(Operation::is_write);

        let mut before = Last::default();
        let mut follows_gets = true;
        for operation in operations() {
            let slot = self.slots.get(&operation.slot()).copied();
            let slot = slot.unwrap_or_default();
            let key = self.keys.get(operation.key()).copied().unwrap_or_default();
            let in_slot = if is_whole { slot.any } else { slot.whole };
            before = before.max(key.last).max(in_slot);
            follows_gets &= key.is_get;
        }

        let may_repeat = !is_write && !operations().any(Operation::has_script);
        let is_repeatable = step.iter().any(|one| one.place.is_repeatable)
            || may_repeat && before.for_read < before.wave;
        let mut wave = if is_repeatable {
            before.for_read
        } else if rule != Rule::ByKey || is_get && follows_gets {
            before.wave
        } else {
            before.after
        };
        if rule == Rule::ByClass {
            for other in class.unwrap_or(Class::Value).waits_for() {
                wave = wave.max(self.after_class[*other as usize]);
            }
        }

        let last = Last {
            wave: wave + usize::from(is_repeatable),
            after: wave + 1,
            for_read: wave + usize::from(!is_repeatable),
        };
        for one in step {
            one.place.wave = wave;
            one.place.is_repeatable = is_repeatable;

            let operation = one.operation;
            let slot = self.slots.entry(operation.slot()).or_default();
            slot.any = slot.any.max(last);
            if is_whole {
                slot.whole = last;
            }

            let key = self.keys.entry(operation.key()).or_default();
            *key = KeyUse {
                last,
                class: class.or(key.class),
                is_get,
            };
            if is_write {
                // A change of the TTL completes the write before it, unless it waits for that.
                let earlier = key.class.filter(|class| *class != Class::Lock);
                let class = class.or(earlier).unwrap_or(Class::Value);
                let after = &mut self.after_class[class as usize];
                *after = last.after.max(*after);
            }
        }
    }
}

impl Last {
    fn max(self, other: Last) -> Last {
        Last {
            wave: self.wave.max(other.wave),
            after: self.after.max(other.after),
            for_read: self.for_read.max(other.for_read),
        }
    }
}

impl Class {
    /// Returns the class of an operation's last write, ignoring changes of the TTL.
    fn of(operation: &Operation) -> Option<Class> {
        let program = match operation {
            Operation::Get(_) | Operation::Watch(_) | Operation::Probe(..) => return None,
            Operation::Put(.., Condition::Absent) => return Some(Class::Lock),
            Operation::Put(..) => return Some(Class::Value),
            Operation::Delete(..) => return Some(Class::Delete),
            Operation::Run(program) => program,
        };
        let mut calls = program.calls().iter().rev();
        calls.find_map(|call| match call.flags() {
            _ if call.is_script() => Some(Class::Script),
            flags if !flags.contains(Flags::WRITE) || flags.contains(Flags::TTL) => None,
            flags if flags.contains(Flags::DELETE) => Some(Class::Delete),
            flags if flags.contains(Flags::LOCK) => Some(Class::Lock),
            flags if flags.contains(Flags::LIST) => Some(Class::List),
            _ => Some(Class::Value),
        })
    }

    /// No class waits for itself, so a loop of one command takes one wave.
    fn waits_for(self) -> &'static [Class] {
        use Class::{Delete, List, Lock, Script, Value};
        match self {
            Lock => &[],
            Value => &[Lock],
            List => &[Lock, Value],
            Script => &[Lock, Value, List, Delete],
            Delete => &[Lock, Value, List, Script],
        }
    }
}

impl<'a> Placed<'a> {
    fn new(operation: &'a Operation, command: usize, part: Option<usize>) -> Placed<'a> {
        Placed {
            place: Place {
                wave: 0,
                command,
                part: part.unwrap_or_default(),
                joins_previous: false,
                is_repeatable: part.is_some(),
            },
            operation,
        }
    }
}

#[cfg(test)]
mod tests;
