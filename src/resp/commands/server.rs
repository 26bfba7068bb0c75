//! Connection and server commands. Clients send most of these during connection setup.

use super::{Call, Class, Planned, Spec, TABLE, reply};
use crate::commands::{Error, KeyPositions, Reply, accepts_arity, excerpt};
use crate::node::Readiness;
use crate::resp::Port;
use crate::resp::reply::RespVersion;
use crate::resp::session::{Client, Replies};
use crate::types::{Database, glob};

/// The Redis version that shoal reports. Clients check it to decide which commands they can use.
pub(super) const REDIS_VERSION: &str = "7.2.4";
/// Maximum length of a client name or library name.
const NAME_BYTES_MAX: usize = 256;
/// Maximum number of `CONFIG GET` patterns. This bounds CPU time, because each pattern is matched against
/// every setting.
const PATTERNS_MAX: usize = 32;

/// `HELLO [version [AUTH username api-key] [SETNAME name]]`
pub(super) fn hello(call: &mut Call<'_, '_>) -> Planned {
    let resp_version = match (call.len(), call.integer(1)) {
        (1, _) => call.session.resp_version,
        (_, Ok(2)) => RespVersion::Resp2,
        (_, Ok(3)) => RespVersion::Resp3,
        (_, Ok(_)) => return Err(Error::from_static("NOPROTO", "unsupported protocol version")),
        (_, Err(_)) => return Err(Error::new("Protocol version is not an integer or out of range")),
    };
    let (mut index, mut new_name) = (2, None);
    while index < call.len() {
        index += match (&*call.keyword(index), call.len() - index) {
            ("auth", 3..) => {
                call.session.authenticate(call.get(index + 1), call.get(index + 2)).map(|()| 3)?
            }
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
    call.session.with_client_info(|client| client.name = new_name.unwrap_or_else(|| client.name.clone()));
    reply(Reply::map([
        ("server", Reply::bulk("redis")),
        ("version", Reply::bulk(REDIS_VERSION)),
        ("proto", Reply::Integer(resp_version as i64)),
        ("id", Reply::Integer(call.session.id as i64)),
        ("mode", Reply::bulk(call.session.port.mode())),
        ("role", Reply::bulk(call.role())),
        ("modules", Reply::Array(Vec::new())),
    ]))
}

/// `AUTH [username] api-key`
pub(super) fn auth(call: &mut Call<'_, '_>) -> Planned {
    let is_auth_disabled = call.session.requester.is_ok() && !call.session.shared.edge.authorizer.has_keys();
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
        _ if call.session.is_listening() => {
            reply(Reply::Array(vec![Reply::bulk("pong"), Reply::bulk(call.get(1))]))
        }
        (_, Readiness::Joining) => Err(Error::from_static("LOADING", "shoal is joining the cluster")),
        (_, Readiness::Stopping) => Err(Error::from_static("LOADING", "shoal is shutting down")),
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
    call.session.with_client_info(|_| ());
    reply(Reply::OK)
}

pub(super) fn time(call: &mut Call<'_, '_>) -> Planned {
    let us = call.session.shared.edge.node.clock.wall_us();
    reply(Reply::Array([us / 1_000_000, us % 1_000_000].map(|part| Reply::bulk(part.to_string())).into()))
}

/// `WAIT replicas timeout`. Replication is synchronous, and this reply follows those of the earlier writes, so there is
/// nothing to wait for.
pub(super) fn wait(call: &mut Call<'_, '_>) -> Planned {
    call.integer(1)?;
    check_timeout(call, 2)?;
    let node = &call.session.shared.edge.node;
    let owners = node.ring().members().len().min(node.config.copies.get().into());
    reply(Reply::count(owners.saturating_sub(1)))
}

/// `WAITAOF local replicas timeout`, with the replies of a Redis that has no append-only file.
pub(super) fn waitaof(call: &mut Call<'_, '_>) -> Planned {
    let local = call.integer(1)?;
    call.integer(2)?;
    check_timeout(call, 3)?;
    if local != 0 {
        return Err(Error::new("WAITAOF cannot be used when numlocal is set but appendonly is disabled."));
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

pub(super) fn client(call: &mut Call<'_, '_>) -> Planned {
    let set = |field: fn(&mut Client) -> &mut String, index| {
        name(call.get(index)).map(|name| call.session.with_client_info(|client| *field(client) = name))
    };
    match (&*call.keyword(1), &*call.keyword(2), call.len()) {
        ("id", _, 2) => return reply(Reply::Integer(call.session.id as i64)),
        ("getname", _, 2) => {
            let name = call.session.with_client_info(|client| client.name.clone());
            return reply(if name.is_empty() { Reply::Null } else { Reply::bulk(name) });
        }
        ("info", _, 2) => return list(call, |id| id == call.session.id),
        ("list", _, 2) | ("list", "type", 4) => {
            return list(call, |_| matches!(&*call.keyword(3), "" | "normal"));
        }
        ("list", "id", 4..) => {
            let ids = (3..call.len()).map(|index| call.integer(index));
            let ids = ids.collect::<Result<std::collections::BTreeSet<_>, _>>()?;
            return list(call, |id| ids.contains(&(id as i64)));
        }
        ("setname", _, 3) => set(|client| &mut client.name, 2)?,
        ("setinfo", "lib-name", 4) => set(|client| &mut client.library, 3)?,
        ("setinfo", "lib-ver", 4) => set(|client| &mut client.library_version, 3)?,
        ("reply", "on", 3) => call.session.replies = Replies::All,
        ("reply", "off", 3) => call.session.replies = Replies::None,
        ("reply", "skip", 3) if call.session.replies == Replies::None => {}
        // Skip the replies to this command and the next one.
        ("reply", "skip", 3) => call.session.replies = Replies::Skip(2),
        // There is no `maxmemory-clients`, from which `NO-EVICT` would exempt the connection.
        ("no-evict", "on" | "off", 3) | ("no-touch", "off", 3) => {}
        ("no-touch", "on", 3) => {
            return Err(Error::unsupported(
                "CLIENT NO-TOUCH is not supported; every read counts as a use, but SCAN and KEYS do not",
            ));
        }
        ("tracking", ..) => {
            return Err(Error::new("CLIENT TRACKING is not supported; disable client-side caching"));
        }
        _ => return Err(call.unknown_subcommand()),
    }
    reply(Reply::OK)
}

fn name(bytes: &[u8]) -> Result<String, Error> {
    if bytes.len() > NAME_BYTES_MAX || !bytes.iter().all(u8::is_ascii_graphic) {
        return Err(Error::new(format!(
            "Client names cannot contain spaces, newlines or special characters, and are limited to {NAME_BYTES_MAX} bytes."
        )));
    }
    Ok(String::from_utf8_lossy(bytes).into())
}

/// Lists this node's client connections. Only a client with operator permission can see connections other
/// than its own.
fn list(call: &Call<'_, '_>, is_wanted: impl Fn(u64) -> bool) -> Planned {
    let (session, edge) = (&call.session, &call.session.shared.edge);
    let (is_operator, now) = (session.is_operator(), edge.node.clock.uptime_ms());
    let open = session.shared.clients.open.lock();
    let visible = open.iter().filter(|(id, _)| (is_operator || **id == session.id) && is_wanted(**id));
    let line = |(id, client): (&u64, &Client)| {
        let Client { address, name, library, library_version, database, .. } = client;
        let (age, resp) = (now.since(client.since) / 1000, client.resp_version as u8);
        format!(
            "id={id} addr={address} name={name} age={age} flags=N db={database} resp={resp} lib-name={library} lib-ver={library_version}\n"
        )
    };
    reply(Reply::Text(visible.map(line).collect()))
}

/// `COMMAND`. Redis Cluster clients use it to find out which arguments are keys.
pub(super) fn command(call: &mut Call<'_, '_>) -> Planned {
    let all = || TABLE.iter().filter(|spec| spec.is_available_on(call.session.port));
    reply(match (&*call.keyword(1), call.len()) {
        (_, 1) | ("info", 2) => Reply::Array(all().map(describe).collect()),
        ("count", 2) => Reply::count(all().count()),
        ("list", 2) => Reply::Array(all().map(|spec| Reply::bulk(spec.name)).collect()),
        ("info", _) => {
            let specs = call.command.from(2).take(4 * TABLE.len()).map(Spec::find);
            Reply::Array(specs.map(|spec| spec.map_or(Reply::Null, describe)).collect())
        }
        ("docs", _) => Reply::Map(Vec::new()),
        ("getkeys", 3..) => {
            Reply::Array(keys(call)?.map(|index| Reply::Bulk(call.value(2 + index))).collect())
        }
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
    let flags = [flag].into_iter().chain(spec.keys.count.map(|_| "movablekeys"));
    let (flags, categories) =
        (Reply::Array(flags.map(Reply::status).collect()), Reply::Array(vec![Reply::status(category)]));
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
    let (spec, length) =
        (Spec::find(call.get(2)).ok_or(Error::new("Invalid command specified"))?, call.len() - 2);
    let keys = match spec.declared_keys() {
        _ if !accepts_arity(spec.arity, length) => {
            return Err(Error::new("Invalid number of arguments specified for command"));
        }
        KeyPositions::NONE => return Err(Error::new("The command has no key arguments")),
        keys => keys,
    };
    Ok(keys.indexes(length, |index| call.get(2 + index)))
}

pub(super) fn config(call: &mut Call<'_, '_>) -> Planned {
    if call.keyword(1) != "get" || call.len() < 3 {
        return Err(Error::unsupported(
            "only CONFIG GET is supported; to change settings, use command-line flags, or edit the configuration file and run `shoal reload`",
        ));
    }
    if call.len() - 2 > PATTERNS_MAX {
        return Err(Error::new(format!("CONFIG GET accepts at most {PATTERNS_MAX} patterns")));
    }
    let shared = call.session.shared;
    let settings = [
        ("appendonly", "no".into()),
        ("databases", Database::COUNT.to_string()),
        ("maxclients", shared.edge.limits.connections.to_string()),
        ("maxmemory", shared.edge.readings().bytes_max.to_string()),
        ("maxmemory-policy", shared.edge.node.eviction_policy().to_string()),
        ("notify-keyspace-events", String::new()),
        ("proto-max-bulk-len", shared.value_bytes_max.to_string()),
        ("save", String::new()),
        ("timeout", "0".into()),
    ];
    let patterns: Vec<String> = (2..call.len()).map(|index| call.keyword(index)).collect();
    let is_wanted =
        |name: &str| patterns.iter().any(|pattern| glob::matches(pattern.as_bytes(), name.as_bytes()));
    let wanted = settings.into_iter().filter(|(name, _)| is_wanted(name));
    reply(Reply::map(wanted.map(|(name, value): (_, String)| (name, Reply::bulk(value)))))
}
