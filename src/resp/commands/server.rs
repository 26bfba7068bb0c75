//! Connection and server commands. Clients send most of these during connection setup.

use super::client::name;
use super::{Call, Class, Planned, Spec, TABLE, reply};
use crate::commands::{Error, KeyPositions, Reply, accepts_arity, excerpt};
use crate::edge::SlowLog;
use crate::membership::Readiness;
use crate::resp::Port;
use crate::resp::reply::RespVersion;
use crate::types::{Database, glob};

/// The Redis version that shoal reports. Clients check it to decide which commands they can use.
pub(super) const REDIS_VERSION: &str = "7.2.4";
/// The version in `HELLO`. redis-py refuses client-side caching with an earlier one.
const HELLO_VERSION: &str = "7.4.0";
/// Maximum number of `CONFIG GET` patterns. This bounds CPU time, because each pattern is matched
/// against every setting.
const PATTERNS_MAX: usize = 32;
const NOTIFICATIONS_SETTING: &str = "notify-keyspace-events";

/// `HELLO [version [AUTH username api-key] [SETNAME name]]`
pub(super) fn hello(call: &mut Call<'_, '_>) -> Planned {
    let resp_version = match (call.len(), call.integer(1)) {
        (1, _) => call.session.resp_version,
        (_, Ok(2)) => RespVersion::Resp2,
        (_, Ok(3)) => RespVersion::Resp3,
        (_, Ok(_)) => {
            return Err(Error::from_static(
                "NOPROTO",
                "unsupported protocol version",
            ));
        }
        (_, Err(_)) => {
            return Err(Error::new(
                "Protocol version is not an integer or out of range",
            ));
        }
    };

    let (mut index, mut new_name) = (2, None);
    while index < call.len() {
        index += match (&*call.keyword(index), call.len() - index) {
            ("auth", 3..) => call
                .session
                .authenticate(call.get(index + 1), call.get(index + 2))
                .map(|()| 3)?,
            ("setname", 2..) => {
                new_name = Some(name(call.get(index + 1))?);
                2
            }
            _ => {
                return Err(Error::new(format!(
                    "Syntax error in HELLO option '{}'",
                    excerpt(call.get(index))
                )));
            }
        };
    }

    call.session.requester()?;
    call.session.resp_version = resp_version;
    if let Some(name) = new_name {
        call.session.client.state.lock().name = name;
    }

    reply(Reply::map([
        ("server", Reply::bulk("redis")),
        ("version", Reply::bulk(HELLO_VERSION)),
        ("proto", Reply::Integer(resp_version as i64)),
        ("id", Reply::Integer(call.session.client.id as i64)),
        ("mode", Reply::bulk(call.session.port.mode())),
        ("role", Reply::bulk(call.role())),
        ("modules", Reply::Array(Vec::new())),
    ]))
}

/// `AUTH [username] api-key`
pub(super) fn auth(call: &mut Call<'_, '_>) -> Planned {
    let is_auth_disabled =
        call.session.requester.is_ok() && !call.session.shared.edge.authorizer.has_keys();
    match call.len() {
        // Keep the exact Redis error message, because clients match on it.
        2 if is_auth_disabled => Err(Error::new(
            "AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
        )),
        2 => call.session.authenticate(b"default", call.get(1)),
        3 => call.session.authenticate(call.get(1), call.get(2)),
        _ => Err(Error::SYNTAX),
    }?;
    reply(Reply::OK)
}

pub(super) fn quit(call: &mut Call<'_, '_>) -> Planned {
    call.session.is_closing = true;
    reply(Reply::OK)
}

pub(super) fn reset(call: &mut Call<'_, '_>) -> Planned {
    call.session.reset();
    reply(Reply::status("RESET"))
}

pub(super) fn ping(call: &mut Call<'_, '_>) -> Planned {
    match (call.len(), call.readiness()) {
        (3.., _) => Err(call.wrong_arity()),
        _ if call.session.is_listening() => reply(Reply::Array(vec![
            Reply::bulk("pong"),
            Reply::bulk(call.get(1)),
        ])),
        (_, Readiness::Joining) => Err(Error::from_static(
            "LOADING",
            "shoal is joining the cluster",
        )),
        (_, Readiness::Stopping) => Err(Error::from_static("LOADING", "shoal is shutting down")),
        (_, Readiness::NoQuorum) => Err(Error::from_static(
            "LOADING",
            "shoal has no quorum; see /readyz",
        )),
        (2, Readiness::Serving) => reply(Reply::Bulk(call.value(1))),
        (_, Readiness::Serving) => reply(Reply::status("PONG")),
    }
}

pub(super) fn select(call: &mut Call<'_, '_>) -> Planned {
    let database = u8::try_from(call.integer(1)?).ok().and_then(Database::new);
    let database = database.ok_or(Error::from_static("ERR", "DB index is out of range"))?;
    if call.session.port == Port::Cluster && database != Database::default() {
        return Err(Error::new("SELECT is not allowed in cluster mode"));
    }
    call.session.database = database;
    reply(Reply::OK)
}

pub(super) fn time(call: &mut Call<'_, '_>) -> Planned {
    let us = call.session.shared.edge.node.clock.wall_us();
    reply(Reply::Array(
        [us / 1_000_000, us % 1_000_000]
            .map(|part| Reply::bulk(part.to_string()))
            .into(),
    ))
}

/// `WAIT replicas timeout`. Replication is synchronous, and this reply follows those of the earlier
/// writes, so there is nothing to wait for.
pub(super) fn wait(call: &mut Call<'_, '_>) -> Planned {
    call.integer(1)?;
    check_timeout(call, 2)?;
    if call.session.take_degraded() {
        return reply(Reply::Integer(0));
    }
    let node = &call.session.shared.edge.node;
    let owners = node
        .ring()
        .members()
        .len()
        .min(node.config.copies.get().into());
    reply(Reply::count(owners.saturating_sub(1)))
}

/// `WAITAOF local replicas timeout`, with the replies of a Redis that has no append-only file.
pub(super) fn waitaof(call: &mut Call<'_, '_>) -> Planned {
    let local = call.integer(1)?;
    call.integer(2)?;
    check_timeout(call, 3)?;
    if local != 0 {
        return Err(Error::new(
            "WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
        ));
    }
    reply(Reply::Array(vec![Reply::Integer(0); 2]))
}

fn check_timeout(call: &Call<'_, '_>, index: usize) -> Result<(), Error> {
    match call.integer(index) {
        Ok(0..) => Ok(()),
        Ok(_) => Err(Error::new("timeout is negative")),
        Err(_) => Err(Error::new("timeout is not an integer or out of range")),
    }
}

/// `COMMAND`. Redis Cluster clients use it to find out which arguments are keys.
pub(super) fn command(call: &mut Call<'_, '_>) -> Planned {
    let all = || {
        TABLE
            .iter()
            .filter(|spec| spec.is_available_on(call.session.port))
    };

    reply(match (&*call.keyword(1), call.len()) {
        (_, 1) | ("info", 2) => Reply::Array(all().map(describe).collect()),
        ("count", 2) => Reply::count(all().count()),
        ("list", 2) => Reply::Array(all().map(|spec| Reply::bulk(spec.name)).collect()),
        ("info", _) => {
            let specs = call.command.from(2).take(4 * TABLE.len()).map(Spec::find);
            Reply::Array(
                specs
                    .map(|spec| spec.map_or(Reply::Null, describe))
                    .collect(),
            )
        }
        // After an error, redis-cli uses its own help and hints. After an empty reply, it has none.
        ("docs", _) => {
            return Err(Error::new(
                "COMMAND DOCS is not supported; use COMMAND INFO",
            ));
        }
        ("getkeys", 3..) => Reply::Array(
            keys(call)?
                .map(|index| Reply::Bulk(call.value(2 + index)))
                .collect(),
        ),
        _ => return Err(call.unknown_subcommand()),
    })
}

fn describe(spec: &Spec) -> Reply {
    let (flag, category) = match spec.class {
        _ if spec.name.starts_with("eval") => ("movablekeys", "@scripting"),
        _ if spec.is_pubsub() => ("pubsub", "@pubsub"),
        Class::Read => ("readonly", "@read"),
        Class::Write => ("write", "@write"),
        Class::Server | Class::NoAuth => ("fast", "@connection"),
    };

    let flags = [flag]
        .into_iter()
        .chain(spec.keys.are_movable().then_some("movablekeys"));
    let (flags, categories) = (
        Reply::Array(flags.map(Reply::status).collect()),
        Reply::Array(vec![Reply::status(category)]),
    );
    let [first, last, step] = spec.keys.fixed.map(Reply::Integer);

    Reply::Array(vec![
        Reply::bulk(spec.name),
        Reply::Integer(spec.arity),
        flags,
        first,
        last,
        step,
        categories,
    ])
}

/// Returns the positions of the key arguments in the command passed to `COMMAND GETKEYS`.
fn keys(call: &Call<'_, '_>) -> Result<impl Iterator<Item = usize> + use<>, Error> {
    let (spec, length) = (
        Spec::find(call.get(2)).ok_or(Error::new("Invalid command specified"))?,
        call.len() - 2,
    );
    let keys = match spec.declared_keys() {
        _ if !accepts_arity(spec.arity, length) => {
            return Err(Error::new(
                "Invalid number of arguments specified for command",
            ));
        }
        KeyPositions::NONE => return Err(Error::new("The command has no key arguments")),
        keys => keys,
    };
    Ok(keys.indexes(length, |index| call.get(2 + index)))
}

pub(super) fn config(call: &mut Call<'_, '_>) -> Planned {
    // Spring Session fails to start if it cannot turn notifications on. They always are.
    if call.len() == 4 && call.keyword(1) == "set" && call.keyword(2) == NOTIFICATIONS_SETTING {
        return reply(Reply::OK);
    }
    if call.keyword(1) != "get" || call.len() < 3 {
        return Err(Error::unsupported(
            "only CONFIG GET is supported; change the configuration file, and run `shoal reload`, whose log says if a restart is needed",
        ));
    }
    if call.len() - 2 > PATTERNS_MAX {
        return Err(Error::new(format!(
            "CONFIG GET accepts at most {PATTERNS_MAX} patterns"
        )));
    }

    let shared = call.session.shared;
    let settings = [
        ("appendonly", "no".into()),
        ("databases", Database::COUNT.to_string()),
        ("maxclients", shared.edge.limits.connections.to_string()),
        ("maxmemory", shared.edge.readings().bytes_max.to_string()),
        (
            "maxmemory-policy",
            shared.edge.node.eviction_policy().to_string(),
        ),
        (NOTIFICATIONS_SETTING, "AKE".into()),
        ("proto-max-bulk-len", shared.value_bytes_max.to_string()),
        ("save", String::new()),
        (
            "slowlog-log-slower-than",
            shared.edge.slow_log_threshold().as_micros().to_string(),
        ),
        ("slowlog-max-len", SlowLog::ENTRIES_MAX.to_string()),
        ("timeout", "0".into()),
    ];

    let patterns: Vec<String> = (2..call.len()).map(|index| call.keyword(index)).collect();
    let is_wanted = |name: &str| {
        patterns
            .iter()
            .any(|pattern| glob::matches(pattern.as_bytes(), name.as_bytes()))
    };
    let wanted = settings.into_iter().filter(|(name, _)| is_wanted(name));
    reply(Reply::map(
        wanted.map(|(name, value): (_, String)| (name, Reply::bulk(value))),
    ))
}
