use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::commands::{Call, Invocation, Program, Rights, Spec};
use crate::types::{Database, NewValue, UnixMs};

/// The rows of the table in `docs/compatibility.md`: commands, and those that they wait for.
const TABLE: [(&str, &str); 6] = [
    ("NX HSETNX", ""),
    ("SET HSET GET MGET EXPIRE", "NX HSETNX"),
    ("RPUSH RPOPLPUSH", "NX HSETNX SET HSET"),
    ("EVAL", "NX HSETNX SET HSET RPUSH RPOPLPUSH DEL"),
    ("DEL", "NX HSETNX SET HSET RPUSH RPOPLPUSH EVAL"),
    (
        "PUBLISH BARRIER",
        "NX HSETNX SET HSET GET MGET EXPIRE RPUSH RPOPLPUSH EVAL DEL PUBLISH BARRIER",
    ),
];
const KEYS: [&str; 6] = ["a", "b", "c", "{t}a", "{t}b", "{t}c"];

/// A command's name and keys. `NX` stands for `SET … NX`.
#[derive(Clone, Debug)]
struct Command {
    name: String,
    keys: Vec<Key>,
    operations: Vec<Operation>,
}

/// The indexes of commands, by wave and by program.
type Plan = Vec<Vec<Vec<usize>>>;

impl Command {
    fn parse(text: &str) -> Command {
        let mut words = text.split_whitespace();
        let name = words.next().unwrap();
        let keys = Vec::from_iter(words.map(|key| Key::parse(key).unwrap()));

        let run = |call| vec![Program::new(call, UnixMs(0)).unwrap().into()];
        let on_key = |arguments: &[&'static str]| {
            let arguments = arguments.iter().map(|argument| (*argument).into());
            run(Call::new(&name.to_lowercase(), keys[0].clone(), arguments))
        };
        let put = |condition| {
            let new = NewValue::string("v".into(), None);
            vec![Operation::Put(keys[0].clone(), new.into(), condition)]
        };

        let operations = match name {
            "GET" | "MGET" => keys.iter().cloned().map(Operation::Get).collect(),
            "SET" => put(Condition::Always),
            "NX" => put(Condition::Absent),
            "DEL" => vec![Operation::Delete(keys[0].clone(), Condition::Always)],
            "HSET" | "HSETNX" => on_key(&["f", "v"]),
            "EXPIRE" | "RPUSH" => on_key(&["1"]),
            "RPOPLPUSH" => {
                let spec = Spec::find("rpoplpush").unwrap();
                let names = keys.iter().map(|key| key.as_bytes().to_vec().into());
                run(Call::parse(spec, Database::default(), names).unwrap())
            }
            "EVAL" => {
                let rights = Rights {
                    may_write: true,
                    ..Rights::default()
                };
                let invocation = Invocation {
                    rights,
                    ..Invocation::default()
                };
                run(Call::script(keys[0].clone(), invocation.into()))
            }
            _ => Vec::new(),
        };
        Command {
            name: name.into(),
            keys,
            operations,
        }
    }

    fn footprint(&self) -> Footprint<'_> {
        match &*self.name {
            "PUBLISH" => Footprint::Message,
            "BARRIER" => Footprint::Barrier,
            "MULTI" => Footprint::Transaction,
            "MGET" => Footprint::Read(&self.operations),
            _ => Footprint::One(&self.operations[0]),
        }
    }

    /// Returns what the command finds, and changes it unless it is a read. A script uses every key
    /// of its slot.
    fn execute(&self, id: usize, state: &mut BTreeMap<Key, usize>) -> Vec<Option<usize>> {
        let all = KEYS.map(|key| Key::parse(key).unwrap());
        let is_used = |key: &Key| match &*self.name {
            "EVAL" => key.slot() == self.keys[0].slot(),
            _ => self.keys.contains(key),
        };
        let access = |key: Key| match &*self.name {
            "GET" | "MGET" => state.get(&key).copied(),
            _ => state.insert(key, id),
        };
        all.into_iter().filter(is_used).map(access).collect()
    }
}

fn plan(commands: &[Command], rule: Rule) -> Plan {
    let mut plan = Plan::new();
    let mut first = 0;
    while first < commands.len() {
        let (count, places) = match order(commands[first..].iter().map(Command::footprint), rule) {
            Stage::Waves(count, places) => (count, places),
            Stage::Group(count) => (count, Places::new()),
            Stage::Barrier => (1, Places::new()),
        };

        for wave in places.chunk_by(|one, next| one.wave == next.wave) {
            let programs = wave.chunk_by(|_, next| next.joins_previous);
            let indexes =
                |program: &[Place]| program.iter().map(|one| first + one.command).collect();
            plan.push(programs.map(indexes).collect());
        }
        let others = (first..first + count).filter(|index| commands[*index].operations.is_empty());
        plan.push(vec![others.collect()]);
        first += count;
    }
    plan.retain(|wave| !wave.concat().is_empty());
    plan
}

fn pipelines() -> impl Strategy<Value = Vec<Command>> {
    let names = Vec::from_iter(TABLE.iter().flat_map(|(names, _)| names.split(' ')));
    let key = || prop::sample::select(&KEYS[..]);
    let command = (prop::sample::select(names), key(), key()).prop_map(|(name, key, other)| {
        Command::parse(&match name {
            "PUBLISH" | "BARRIER" => name.into(),
            "MGET" => format!("MGET {key} {other}"),
            "RPOPLPUSH" => "RPOPLPUSH {t}a {t}b".into(),
            _ => format!("{name} {key}"),
        })
    });
    prop::collection::vec(command, 1..24)
}

/// The index of each command's wave, and its place in a program.
fn positions(plan: &Plan) -> BTreeMap<usize, (usize, usize, usize)> {
    let mut positions = BTreeMap::new();
    for (wave, programs) in plan.iter().enumerate() {
        for (program, commands) in programs.iter().enumerate() {
            for (place, command) in commands.iter().enumerate() {
                positions.insert(*command, (wave, program, place));
            }
        }
    }
    positions
}

proptest! {
    /// The programs of a wave run in either order. A refusal can end the waves after any program.
    #[test]
    fn client_gets_the_replies_of_sequential_execution(
        commands in pipelines(),
        rule in prop::sample::select(vec![Rule::InTurn, Rule::ByClass]),
        is_reversed: bool,
        programs_max in 0..30usize,
    ) {
        let mut programs = Vec::new();
        for mut wave in plan(&commands, rule) {
            if is_reversed {
                wave.reverse();
            }
            programs.extend(wave);
        }
        let waves = programs.into_iter().take(programs_max).flatten();

        let run = |order: &mut dyn Iterator<Item = usize>| {
            let mut state = BTreeMap::new();
            let mut replies = BTreeMap::new();
            for index in order {
                replies.entry(index).or_insert_with(|| commands[index].execute(index, &mut state));
            }
            (replies, state)
        };
        let all = 0..commands.len();
        prop_assert_eq!(run(&mut waves.chain(all.clone())), run(&mut all.clone()));
    }

    #[test]
    fn command_follows_those_that_its_row_names(commands in pipelines()) {
        // A read of another key after each command keeps it from joining a step.
        let commands = Vec::from_iter(commands.into_iter().flat_map(|one| [one, Command::parse("GET z")]));
        for rule in [Rule::InTurn, Rule::ByClass] {
            let positions = positions(&plan(&commands, rule));
            for (later, command) in commands.iter().enumerate() {
                let is_row = |(names, _): &&(&str, &str)| names.split(' ').any(|name| name == command.name);
                let (_, waits_for) = TABLE.iter().find(is_row).unwrap();

                for (earlier, other) in commands[..later].iter().enumerate() {
                    let (first, second) = (positions[&earlier], positions[&later]);
                    let is_ordered = first.0 < second.0 || first.0 == second.0 && first.1 == second.1 && first.2 < second.2;
                    let must_wait = rule == Rule::InTurn || other.name == "BARRIER" || waits_for.split(' ').any(|name| name == other.name);
                    prop_assert!(is_ordered || !must_wait, "{earlier} and {later}");
                }
            }
        }
    }
}

#[test]
fn common_loops_take_a_fixed_number_of_waves() {
    for (round, waves) in [
        ("GET a#", 1),
        ("MGET a b#", 1),
        ("MGET a b#, GET a", 1),
        ("EVAL a#", 1),
        ("EVAL a", 1),
        ("MULTI", 1),
        ("GET a#, EXPIRE a#", 1),
        ("DEL a#, HSET a#", 1),
        ("SET a#, DEL b#", 2),
        ("SET a#, RPUSH queue", 2),
        ("SET a#, PUBLISH", 2),
        ("NX a#, GET b#, EXPIRE a#", 2),
        ("RPUSH {#}a, SET {#}b", 2),
        ("SET k#, RPUSH a#, RPUSH b#, EXPIRE a#, EXPIRE b#", 2),
        ("NX lock#, SET a#, RPUSH queue, DEL lock#", 4),
    ] {
        let rounds = (0..20).map(|number| round.replace('#', &number.to_string()));
        let text = Vec::from_iter(rounds).join(",");
        let commands = Vec::from_iter(text.split(',').map(Command::parse));
        assert_eq!(plan(&commands, Rule::ByClass).len(), waves, "{round}");
    }
}

#[test]
fn change_of_a_ttl_is_waited_for_like_the_write_that_it_completes() {
    for text in ["EXPIRE a, RPUSH b", "RPUSH a, NX b, EXPIRE a, DEL b"] {
        let commands = Vec::from_iter(text.split(',').map(Command::parse));
        let last = plan(&commands, Rule::ByClass).pop();
        assert_eq!(last, Some(vec![vec![commands.len() - 1]]), "{text}");
    }
}

#[test]
fn only_equal_reads_of_an_http_batch_share_an_operation() {
    let commands = ["GET a", "GET a", "SET a", "SET a", "GET a"].map(Command::parse);
    let expected = [vec![0, 1], vec![2], vec![3], vec![4]].map(|program| vec![program]);
    assert_eq!(plan(&commands, Rule::ByKey), expected);
}
