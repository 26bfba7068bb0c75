//! `CLIENT`. It covers the connections of this node.
//!
//! Invariant: only a client with the right `operate` sees or closes another connection.

use std::collections::BTreeSet;

use tracing::info;

use super::{Call, Planned, reply, tracking};
use crate::commands::{Error, Reply, excerpt};
use crate::edge::{Client, ClientState};
use crate::resp::session::Replies;

/// Maximum length of a client name or library name.
const NAME_BYTES_MAX: usize = 256;
/// Maximum number of filters of `CLIENT KILL`, each of which is applied to every connection.
const FILTERS_MAX: usize = 16;

type Filter<'a> = Box<dyn Fn(&Client) -> bool + 'a>;

pub(super) fn client(call: &mut Call<'_, '_>) -> Planned {
    let set = |field: fn(&mut ClientState) -> &mut String, index| -> Result<(), Error> {
        let name = name(call.get(index))?;
        *field(&mut call.session.client.state.lock()) = name;
        Ok(())
    };

    match (&*call.keyword(1), &*call.keyword(2), call.len()) {
        ("id", _, 2) => return reply(Reply::Integer(call.session.client.id as i64)),
        ("getname", _, 2) => {
            let name = call.session.client.state.lock().name.clone();
            return reply(if name.is_empty() {
                Reply::Null
            } else {
                Reply::bulk(name)
            });
        }
        ("info", _, 2) => return list(call, |client| client.id == call.session.client.id),
        ("list", _, 2) => return list(call, |_| true),
        ("list", "type", 4) => return list(call, filter(call, "type", 3)?),
        ("list", "id", 4..) => {
            let ids = (3..call.len()).map(|index| call.integer(index));
            let ids = ids.collect::<Result<BTreeSet<_>, _>>()?;
            return list(call, |client| ids.contains(&(client.id as i64)));
        }
        ("kill", _, 3..) => return kill(call),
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
                "CLIENT NO-TOUCH is not supported; every read of a value counts as a use, but SCAN, TYPE and TTL do not",
            ));
        }
        ("tracking", _, 3..) => return tracking::tracking(call),
        ("caching", _, 3..) => return tracking::caching(call),
        ("getredir", _, 2) => return tracking::getredir(call),
        ("trackinginfo", _, 2) => return tracking::info(call),
        ("unblock", ..) => {
            return Err(Error::unsupported(
                "CLIENT UNBLOCK is not supported; use CLIENT KILL, or a timeout",
            ));
        }
        _ => return Err(call.unknown_subcommand()),
    }

    reply(Reply::OK)
}

pub(super) fn name(bytes: &[u8]) -> Result<String, Error> {
    if bytes.len() > NAME_BYTES_MAX || !bytes.iter().all(u8::is_ascii_graphic) {
        return Err(Error::new(format!(
            "Client names cannot contain spaces, newlines or special characters, and are limited to {NAME_BYTES_MAX} bytes."
        )));
    }
    Ok(String::from_utf8_lossy(bytes).into())
}

fn list(call: &Call<'_, '_>, is_wanted: impl Fn(&Client) -> bool) -> Planned {
    let session = &call.session;
    let visible = if session.is_operator() {
        session.shared.edge.redis_clients.all()
    } else {
        vec![session.client.clone()]
    };
    let now = session.shared.edge.node.clock.uptime_ms();
    let wanted = visible.iter().filter(|client| is_wanted(client));
    reply(Reply::Text(
        wanted.map(|client| client.describe(now)).collect(),
    ))
}

/// `CLIENT KILL address`, and `CLIENT KILL filter value …`.
fn kill(call: &Call<'_, '_>) -> Planned {
    let session = &call.session;
    if !session.is_operator() {
        return Err(Error::with_code(
            "NOPERM",
            "CLIENT KILL requires an API key with the `operate` right",
        ));
    }

    let has_only_address = call.len() == 3;
    let filters = if has_only_address {
        vec![filter(call, "addr", 2)?]
    } else {
        filters(call)?
    };

    let mut killed = session.shared.edge.redis_clients.all();
    killed.retain(|client| filters.iter().all(|matches| matches(client)));
    if !killed.is_empty() {
        for client in &killed {
            session.shared.edge.redis_clients.kill(client);
        }
        let key = session.tenant().name.as_deref();
        info!(peer = %session.caller.address, key, connections = killed.len(), "connections killed by client");
    }

    match killed.len() {
        0 if has_only_address => Err(Error::new("No such client")),
        _ if has_only_address => reply(Reply::OK),
        count => reply(Reply::count(count)),
    }
}

fn filters<'a>(call: &Call<'a, '_>) -> Result<Vec<Filter<'a>>, Error> {
    if !call.len().is_multiple_of(2) || call.len() > 2 + 2 * FILTERS_MAX {
        return Err(Error::SYNTAX);
    }
    let mut filters = Vec::new();
    let mut spared = Some(call.session.client.id);
    for index in (2..call.len()).step_by(2) {
        match (&*call.keyword(index), &*call.keyword(index + 1)) {
            ("skipme", "yes") => spared = Some(call.session.client.id),
            ("skipme", "no") => spared = None,
            (name, _) => filters.push(filter(call, name, index + 1)?),
        }
    }
    filters.push(Box::new(move |client| Some(client.id) != spared));
    Ok(filters)
}

/// Parses the filter `name`, whose value is the argument at `index`.
fn filter<'a>(call: &Call<'a, '_>, name: &str, index: usize) -> Result<Filter<'a>, Error> {
    let value = call.get(index);
    let positive = |what: &str| match call.integer(index) {
        Ok(number @ 1..) => Ok(number as u64),
        _ => Err(Error::new(format!("{what} should be greater than 0"))),
    };

    Ok(match (name, &*call.keyword(index)) {
        ("id", _) => {
            let id = positive("client-id")?;
            Box::new(move |client| client.id == id)
        }
        ("maxage", _) => {
            let seconds = positive("maxage")?;
            let now = call.session.shared.edge.node.clock.uptime_ms();
            Box::new(move |client| now.since(client.since) / 1000 >= seconds)
        }
        ("addr", _) => {
            Box::new(move |client| client.caller.address.to_string().as_bytes() == value)
        }
        ("laddr", _) => Box::new(move |client| client.local_address().as_bytes() == value),
        ("user", _) => Box::new(move |client| client.state.lock().user().as_bytes() == value),
        ("type", "normal") => {
            Box::new(|client| client.state.lock().activity.subscriptions.is_none())
        }
        ("type", "pubsub") => {
            Box::new(|client| client.state.lock().activity.subscriptions.is_some())
        }
        ("type", "master" | "replica" | "slave") => Box::new(|_| false),
        ("type", _) => {
            return Err(Error::new(format!(
                "Unknown client type '{}'",
                excerpt(value)
            )));
        }
        _ => return Err(Error::SYNTAX),
    })
}
