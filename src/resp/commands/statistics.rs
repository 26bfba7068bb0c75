//! `SLOWLOG`, `LATENCY`, and the sections of `INFO` that describe commands. All cover this node's
//! clients.
//!
//! Invariant: only a client with the right `operate` sees the slow commands of another API key.

use std::collections::BTreeMap;

use super::info::Section;
use super::{Call, Planned, reply};
use crate::commands::{Error, Reply};
use crate::edge::{Principal, SlowCommand};
use crate::security::Right;
use crate::telemetry::{CommandStats, Commands, Protocol, quantile};

/// The number of entries that `SLOWLOG GET` returns by default.
const DEFAULT_COUNT: usize = 10;

pub(super) fn slowlog(call: &mut Call<'_, '_>) -> Planned {
    let edge = &call.session.shared.edge;
    let own = &call.session.tenant().slow_log;
    let is_operator = call.session.is_operator();
    let principal = &call.session.requester()?.principal;
    let visible = || {
        if is_operator {
            edge.slow_commands()
        } else {
            let own = own.lock();
            own.iter().map(|entry| readable(entry, principal)).collect()
        }
    };
    let newest = |count| Reply::Array(visible().iter().take(count).map(describe).collect());

    reply(match (&*call.keyword(1), call.len()) {
        ("len", 2) => Reply::count(visible().len()),
        ("get", 2) => newest(DEFAULT_COUNT),
        ("get", 3) => match call.integer(2) {
            Ok(count @ -1..) => newest(usize::try_from(count).unwrap_or(usize::MAX)),
            _ => return Err(Error::new("count should be greater than or equal to -1")),
        },
        // Otherwise, a client could hide its commands from the operator.
        ("reset", 2) if !is_operator => {
            return Err(Error::with_code(
                "NOPERM",
                "SLOWLOG RESET requires an API key with the `operate` right",
            ));
        }
        ("reset", 2) => {
            edge.tenants
                .for_each(|tenant| tenant.slow_log.lock().clear());
            Reply::OK
        }
        _ => return Err(call.unknown_subcommand()),
    })
}

/// Returns an entry without the names that `principal` may not read. It can be that of another API
/// key with the same name.
fn readable(entry: &SlowCommand, principal: &Principal) -> SlowCommand {
    let mut entry = entry.clone();
    if principal.check_name(Right::Read, &entry.key).is_err() {
        entry.key = Box::default();
    }
    // The subject of a script is its hash.
    if !entry.command.starts_with("eval")
        && principal.check_name(Right::Read, &entry.subject).is_err()
    {
        entry.subject = Box::default();
    }
    entry
}

fn describe(entry: &SlowCommand) -> Reply {
    let words = entry
        .command
        .split('|')
        .map(|word| Reply::bulk(word.to_ascii_uppercase()));
    let arguments = [&entry.subject, &entry.key].into_iter();
    let arguments = arguments.filter(|text| !text.is_empty()).map(Reply::bulk);
    Reply::Array(vec![
        Reply::Integer(entry.id as i64),
        Reply::Integer((entry.at.0 / 1000) as i64),
        Reply::Integer(entry.elapsed.as_micros() as i64),
        Reply::Array(words.chain(arguments).collect()),
        Reply::bulk(entry.address.to_string()),
        Reply::bulk(&entry.client_name),
    ])
}

/// `LATENCY`, with the replies of a Redis whose latency monitor is off, as it is by default.
pub(super) fn latency(call: &mut Call<'_, '_>) -> Planned {
    match (&*call.keyword(1), call.len()) {
        ("latest", 2) | ("history", 3) => return reply(Reply::Array(Vec::new())),
        ("histogram", _) => {}
        _ => return Err(call.unknown_subcommand()),
    }

    if !sees_all_clients(&call.session.requester()?.principal) {
        let reason = "LATENCY HISTOGRAM requires an API key with the `read` or `metrics` right, and no prefixes";
        return Err(Error::with_code("NOPERM", reason));
    }

    let is_wanted = |stats: &&CommandStats| {
        let name = stats.command.name.as_bytes();
        call.len() == 2
            || call
                .command
                .from(2)
                .take(super::TABLE.len())
                .any(|one| one.eq_ignore_ascii_case(name))
    };
    let wanted = timed(&call.session.shared.edge.node.metrics.commands).filter(is_wanted);
    reply(Reply::map(
        wanted.map(|stats| (stats.command.name, histogram(stats))),
    ))
}

fn histogram(stats: &CommandStats) -> Reply {
    let buckets = stats
        .histogram()
        .into_iter()
        .filter(|(seconds, _)| seconds.is_finite());
    let numbers =
        buckets.flat_map(|(seconds, calls)| [(seconds * 1e6).round() as i64, calls as i64]);
    let histogram = Reply::Map(numbers.map(Reply::Integer).collect());
    Reply::map([
        ("calls", Reply::Integer(stats.calls() as i64)),
        ("histogram_usec", histogram),
    ])
}

/// Whether a client may see statistics about the keys and commands of other API keys.
pub(super) fn sees_all_clients(principal: &Principal) -> bool {
    sees_statistics(principal) && principal.prefixes().is_empty()
}

pub(super) fn sees_statistics(principal: &Principal) -> bool {
    [Right::Read, Right::Metrics]
        .into_iter()
        .any(|right| principal.check_any(right).is_ok())
}

/// The Redis commands, including those that scripts have called.
pub(super) fn of_redis(commands: &Commands) -> impl Iterator<Item = &CommandStats> {
    commands
        .iter()
        .filter(|stats| stats.protocol != Protocol::Http)
}

fn timed(commands: &Commands) -> impl Iterator<Item = &CommandStats> {
    commands
        .iter()
        .filter(|stats| stats.protocol == Protocol::Redis && stats.calls() > 0)
}

/// The number of error replies by code.
pub(super) fn errors(commands: &Commands) -> BTreeMap<&'static str, u64> {
    let mut errors = BTreeMap::new();
    for stats in commands
        .iter()
        .filter(|stats| stats.protocol == Protocol::Redis)
    {
        for (code, count) in stats.errors() {
            *errors.entry(code).or_default() += count;
        }
    }
    errors
}

pub(super) fn errorstats(commands: &Commands) -> Section {
    let line = |(code, count)| format!("errorstat_{code}:count={count} ");
    (
        "Errorstats",
        errors(commands).into_iter().map(line).collect(),
    )
}

pub(super) fn commandstats(commands: &Commands) -> Section {
    let mut by_name: BTreeMap<&str, Vec<&CommandStats>> = BTreeMap::new();
    for stats in of_redis(commands) {
        by_name.entry(stats.command.name).or_default().push(stats);
    }
    let line = |(name, all): (&str, Vec<&CommandStats>)| {
        let sum = |read: fn(&CommandStats) -> u64| all.iter().copied().map(read).sum::<u64>();
        let calls = sum(CommandStats::calls);
        let usec = sum(|stats| stats.time().as_micros() as u64);
        let mean = usec as f64 / calls.max(1) as f64;
        let rejected = sum(CommandStats::rejected);
        let failed = sum(|stats| stats.errors().values().sum()).saturating_sub(rejected);
        (calls + rejected > 0).then(|| format!(
            "cmdstat_{name}:calls={calls},usec={usec},usec_per_call={mean:.2},rejected_calls={rejected},failed_calls={failed} "
        ))
    };
    (
        "Commandstats",
        by_name.into_iter().filter_map(line).collect(),
    )
}

pub(super) fn latencystats(commands: &Commands) -> Section {
    let line = |stats: &CommandStats| {
        let histogram = stats.histogram();
        let [p50, p99, p999] =
            [0.5, 0.99, 0.999].map(|fraction| 1e6 * quantile(&histogram, fraction).unwrap_or(0.0));
        format!(
            "latency_percentiles_usec_{}:p50={p50:.3},p99={p99:.3},p99.9={p999:.3} ",
            stats.command.name
        )
    };
    ("Latencystats", timed(commands).map(line).collect())
}
