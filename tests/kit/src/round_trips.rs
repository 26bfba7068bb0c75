//! The pipelines whose round trips between nodes are bounded. The simulation and the benchmark
//! count them.

/// The script that `EVALSHA` runs.
pub const SCRIPT: &str = "return(redis.call('incr',KEYS[1]))";
const EVALSHA: &str = "EVALSHA a79a73d4efb6d4d8861290b54f6770d6422c2144 1 counter#";

/// A pipeline of 100 rounds.
pub struct Row {
    pub name: &'static str,
    /// The rounds, which repeat. A round's commands are separated by commas, and `#` is its number.
    rounds: &'static [&'static str],
    pub round_trips_max: u32,
}

pub const ROWS: [Row; 11] = [
    row("`GET`", &["GET a#"], 3),
    row("`SET`", &["SET a# v"], 5),
    row("`EVALSHA`", &[EVALSHA], 10),
    row("`GET` with `EXPIRE`", &["GET a#,EXPIRE a# 600"], 10),
    row("`GETEX`", &["GETEX a# EX 600"], 10),
    row("`LPOP`", &["LPOP list#"], 10),
    row("`DEL` with `HSET`", &["DEL hash#,HSET hash# f v"], 10),
    row("`SET a` with `DEL b`", &["SET a# v,DEL b#"], 10),
    row("mixed commands, 30 of them scripts", &MIXED, 10),
    row("`DEL a b`", &["DEL a# b#"], 30),
    row(
        "`MULTI` on two slots",
        &["MULTI,SET a# v,SET b# v,EXEC"],
        30,
    ),
];

const MIXED: [&str; 10] = [
    "GET a#", EVALSHA, "GET a#", "GET a0", "SET a# v", EVALSHA, "GET a#", "GET a#", EVALSHA,
    "GET a#",
];

impl Row {
    pub fn commands(&self) -> Vec<String> {
        let mut commands = Vec::new();
        for (number, round) in (0..100).zip(self.rounds.iter().cycle()) {
            let round = round.replace('#', &number.to_string());
            commands.extend(round.split(',').map(String::from));
        }
        commands
    }
}

const fn row(name: &'static str, rounds: &'static [&'static str], round_trips_max: u32) -> Row {
    Row {
        name,
        rounds,
        round_trips_max,
    }
}
