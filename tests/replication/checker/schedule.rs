//! Schedules as text, and how a long one becomes short.
//!
//! A file names its scenario, and then has one action in each line. After `|` comes what the action
//! has changed for clients: the operations that are done, and the nodes that answer reads, each
//! with its epoch, ISR and the writers of its values. A line that starts with `//` is a comment.
//! The last line is the outcome.

use std::fmt::Write;

use shoal_replication::Condition;

use crate::action::{Action, key_name};
use crate::data::{INITIAL, Value, keys_of};
use crate::oracle::{Verdict, Violation};
use crate::packet::node_of;
use crate::scenario::Scenario;
use crate::set::Set;
use crate::world::World;

pub(crate) struct Counterexample {
    pub(crate) actions: Vec<Action>,
    pub(crate) violation: Violation,
}

impl Counterexample {
    /// Removes actions, or replaces several by one, while the violation stays. Source: Zeller and
    /// Hildebrandt 2002, "Simplifying and Isolating Failure-Inducing Input".
    pub(crate) fn shrink(mut self, scenario: &Scenario) -> Counterexample {
        let start = World::new(scenario);
        let shortcuts = Set::subsets(scenario.nodes)
            .filter(|nodes| nodes.len() > 1)
            .map(Action::Settle)
            .chain([Action::Run(3), Action::Stabilize]);
        let replacements: Vec<_> = [None]
            .into_iter()
            .chain(shortcuts.filter(|_| !scenario.is_exhaustive).map(Some))
            .collect();
        loop {
            let length = self.actions.len();
            for replacement in &replacements {
                for width in [32, 16, 8, 6, 4, 3, 2, 1] {
                    self.replace_runs(&start, width, replacement.as_slice());
                }
            }
            if self.actions.len() == length {
                return self;
            }
        }
    }

    fn replace_runs(&mut self, start: &World, width: usize, replacement: &[Action]) {
        let mut at = 0;
        while at + width <= self.actions.len() && replacement.len() < width {
            let shorter = [
                &self.actions[..at],
                replacement,
                &self.actions[at + width..],
            ]
            .concat();
            match replay(start.clone(), &shorter) {
                Err(found) if found.violation == self.violation => *self = found,
                _ => at += 1,
            }
        }
    }
}

/// Takes those of the actions that are possible.
pub(crate) fn replay(mut world: World, actions: &[Action]) -> Result<(), Counterexample> {
    let mut taken = Vec::new();
    for action in actions.iter().copied() {
        if world.allows(action) {
            taken.push(action);
            if let Err(violation) = world.step(action) {
                return Err(Counterexample {
                    actions: taken,
                    violation,
                });
            }
        }
    }
    Ok(())
}

/// Reads a file, and runs it up to its first violation.
///
/// # Errors
///
/// The first line that is not possible when its turn comes.
pub(crate) fn parse(text: &str) -> Result<(Scenario, Vec<Action>, Verdict), String> {
    let is_step =
        |line: &&str| !(line.is_empty() || line.starts_with("//") || line.starts_with("=>"));
    let mut lines = text
        .lines()
        .filter_map(|line| line.split('|').next())
        .map(str::trim)
        .filter(is_step);

    let header = lines
        .next()
        .and_then(|line| line.strip_prefix("scenario "))
        .ok_or("expected `scenario NAME`")?;
    let (name, without) = header.split_once(" without ").unwrap_or((header, ""));
    let without = Condition::ALL
        .iter()
        .copied()
        .find(|condition| format!("{condition:?}") == without);
    let scenario = Scenario {
        without,
        ..Scenario::named(name)
    };

    let mut world = World::new(&scenario);
    let mut actions = Vec::new();
    let mut verdict = Ok(());
    while let (Some(line), Ok(())) = (lines.next(), verdict) {
        let labels = (0..world.network.len()).map(|index| world.label(index));
        let packets = labels.flat_map(|label| {
            [
                Action::Deliver(label),
                Action::Lose(label),
                Action::Duplicate(label),
            ]
        });
        let others = Action::groups(&scenario)
            .into_iter()
            .flat_map(|(_, actions)| actions);
        let mut possible = packets
            .chain(others)
            .chain([Action::Endure, Action::Recover])
            .filter(|action| world.allows(*action));

        let action = possible
            .find(|action| action.text(&scenario) == line)
            .ok_or(format!("`{line}` is not possible"))?;
        actions.push(action);
        verdict = world.step(action);
    }
    Ok((scenario, actions, verdict))
}

/// Runs a schedule, and returns its text. With `TRACE=1`, it also prints the packets that each
/// action delivers, and the nodes at the end.
pub(crate) fn print(scenario: &Scenario, actions: &[Action]) -> String {
    let is_traced = std::env::var_os("TRACE").is_some();
    let without = scenario
        .without
        .map(|condition| format!(" without {condition:?}"))
        .unwrap_or_default();

    let mut world = World::new(scenario);
    world.is_traced = is_traced;
    let mut shown = describe(&world);
    let mut text = format!("scenario {}{without}\n{:28}| {shown}\n", scenario.name, "");
    let mut outcome = "ok".to_owned();

    for action in actions {
        let line = action.text(scenario);
        if is_traced {
            println!("{line}");
        }
        if let Err(violation) = world.step(*action) {
            outcome = violation.to_string();
        }
        let old = std::mem::replace(&mut shown, describe(&world));
        _ = if shown == old {
            writeln!(text, "{line}")
        } else {
            writeln!(text, "{line:27} | {shown}")
        };
    }

    if is_traced {
        for node in world.awake() {
            println!("{:x?}\n{:x?}\n", node.control, node.shards);
        }
    }
    format!("{text}=> {outcome}\n")
}

fn describe(world: &World) -> String {
    let mut parts = Vec::new();
    for slot in world.scenario.all_slots() {
        for node in world
            .awake()
            .filter(|node| node.routes.is_current(world.now(), slot))
        {
            let row = node.routes.row(slot).expect("it serves");
            let mut part = format!("{}: {:?} ", Set::of(node_of(node.me)), row.epoch);
            for member in row.isr.iter() {
                _ = write!(part, "{}", Set::of(node_of(*member)));
            }
            for key in keys_of(slot).iter() {
                _ = match node.store.entry(key).value {
                    _ if !node.can_read(world.now(), key) => write!(part, " {}=?", key_name(key)),
                    Value::Present {
                        writer: INITIAL, ..
                    } => write!(part, " {}=old", key_name(key)),
                    Value::Present { writer, .. } => write!(part, " {}=#{writer}", key_name(key)),
                    Value::Absent | Value::Lost => Ok(()),
                };
            }
            parts.push(part);
        }
    }

    if parts.is_empty() {
        parts.push("no reads".to_owned());
    }
    if world.oracle.done.len() > 0 {
        parts.push(
            world
                .oracle
                .done
                .iter()
                .fold("done".to_owned(), |text, op| format!("{text} #{op}")),
        );
    }
    parts.join(", ")
}
