//! Redis Sentinel emulation. Any node can serve any key, so any node can be a client's master.
//!
//! All sentinels name the same master to one client host, because some clients drop their
//! connections whenever the answer changes. Others do not ask again after an error, but wait for
//! `+switch-master`.
//!
//! Invariant: a node that is not serving reports no master, so the client tries the next sentinel.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::cluster::id;
use super::{Call, Planned, reply};
use crate::commands::{Error, Reply, excerpt};
use crate::edge::Caller;
use crate::membership::{Endpoints, Readiness};
use crate::pubsub::{Broker, Message};
use crate::resp::Port;
use crate::resp::session::Session;
use crate::types::{NodeId, splitmix};

/// How often a subscribed connection checks which nodes are serving.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A node that is serving clients.
type Serving = (NodeId, Arc<Endpoints>);

pub(super) fn role(call: &mut Call<'_, '_>) -> Planned {
    reply(Reply::Array(match call.session.port {
        Port::Sentinel => {
            let is_serving = call.readiness() == Readiness::Serving;
            let masters = is_serving.then(|| Reply::bulk(&call.session.shared.sentinel_name));
            vec![
                Reply::bulk("sentinel"),
                Reply::Array(masters.into_iter().collect()),
            ]
        }
        Port::Plain | Port::Cluster => {
            vec![
                Reply::bulk(call.role()),
                Reply::Integer(0),
                Reply::Array(Vec::new()),
            ]
        }
    }))
}

/// Implements `SENTINEL`. Reports a master regardless of the requested name, because most clients
/// never check it.
pub(super) fn sentinel(call: &mut Call<'_, '_>) -> Planned {
    let (shared, node) = (call.session.shared, &call.session.shared.edge.node);
    let is_serving = call.readiness() == Readiness::Serving;
    if call.len() == 3 {
        call.session.master_name = Some(excerpt(call.get(2)).into());
    }

    let serving = node.endpoints();
    let master = master_of(call.session.caller, &serving).filter(|_| is_serving);
    let has_sentinel =
        |(member, endpoints): &&Serving| member != node.id() && endpoints.sentinel.is_some();
    let others = Vec::from_iter(serving.iter().filter(has_sentinel));
    let describe = |name: &str| {
        let (member, endpoints) = master?;
        Some(instance(
            name,
            member,
            &endpoints.plain,
            "master",
            others.len(),
        ))
    };

    reply(match (&*call.keyword(1), call.len()) {
        ("get-master-addr-by-name", 3) => master.map_or(Reply::NullArray, |(_, endpoints)| {
            let (host, port) = &endpoints.plain;
            Reply::Array(vec![Reply::bulk(host), Reply::bulk(port.to_string())])
        }),
        ("masters", 2) => Reply::Array(describe(&shared.sentinel_name).into_iter().collect()),
        ("master", 3) => {
            describe(&excerpt(call.get(2))).ok_or(Error::new("No such master with that name"))?
        }
        ("sentinels", 3) => {
            let sentinels = others.iter().filter_map(|(member, endpoints)| {
                Some(instance(
                    &id(member),
                    member,
                    endpoints.sentinel.as_ref()?,
                    "sentinel",
                    others.len(),
                ))
            });
            Reply::Array(sentinels.collect())
        }
        ("slaves" | "replicas", 3) => Reply::Array(Vec::new()),
        ("ckquorum", 3) if is_serving => {
            Reply::status("OK every node is a master, so no quorum is needed")
        }
        ("ckquorum", 3) => {
            return Err(Error::with_code(
                "NOQUORUM",
                format!("this node is {}", call.role()),
            ));
        }
        ("myid", 2) => Reply::bulk(id(node.id())),
        _ => return Err(call.unknown_subcommand()),
    })
}

/// Publishes `+switch-master` whenever a node stops serving, because the client may have been given
/// any of them.
pub(crate) fn announce_failovers(
    session: &Session<'_>,
    broker: Broker,
) -> impl Future<Output = ()> + use<> {
    let (node, caller) = (session.shared.edge.node.clone(), session.caller.clone());
    let name = session
        .master_name
        .clone()
        .unwrap_or_else(|| session.shared.sentinel_name.clone());

    let mut before = node.endpoints();
    async move {
        loop {
            sleep(CHECK_INTERVAL).await;
            let serving = node.endpoints();
            // This node may be the one that is cut off, and must not attract the clients.
            if serving.len() < node.lifecycle().quorum().required() {
                continue;
            }

            let Some((_, successor)) = master_of(&caller, &serving) else {
                continue;
            };

            for (_, gone) in before.iter().filter(|known| !serving.contains(known)) {
                let ((old_host, old_port), (host, port)) = (&gone.plain, &successor.plain);
                let payload = format!("{name} {old_host} {old_port} {host} {port}").into();
                broker.deliver(&Message {
                    is_sharded: false,
                    channel: "+switch-master".into(),
                    payload,
                });
            }
            before = serving;
        }
    }
}

/// The `Sentinel` section of `INFO`.
pub(super) fn info(call: &Call<'_, '_>) -> String {
    let (shared, status) = (
        call.session.shared,
        if call.readiness() == Readiness::Serving {
            "ok"
        } else {
            "odown"
        },
    );
    let (name, nodes) = (&shared.sentinel_name, shared.edge.node.endpoints());
    let master = master_of(call.session.caller, &nodes);
    let (host, port) = master.map_or(&shared.endpoints.plain, |(_, endpoints)| &endpoints.plain);
    let sentinels = nodes
        .iter()
        .filter(|(_, endpoints)| endpoints.sentinel.is_some())
        .count();
    format!(
        "sentinel_masters:1 sentinel_tilt:0 master0:name={name},status={status},address={host}:{port},slaves=0,sentinels={sentinels}"
    )
}

/// Picks the master of a client's host by rendezvous hashing, so that a change of the members moves
/// few hosts.
fn master_of<'a>(caller: &Caller, serving: &'a [Serving]) -> Option<&'a Serving> {
    let host = caller.address.ip().to_canonical().to_string();
    serving
        .iter()
        .max_by_key(|(member, _)| splitmix::hash(member.hash64(), host.as_bytes()))
}

/// Builds the `SENTINEL` reply that describes one master or sentinel. Includes only the fields that
/// clients use.
fn instance(
    name: &str,
    member: &NodeId,
    (host, port): &(String, u16),
    role: &str,
    others: usize,
) -> Reply {
    let (port, id, others) = (port.to_string(), id(member), others.to_string());
    let fields = [
        ("name", name),
        ("ip", host),
        ("port", &port),
        ("runid", &id),
        ("flags", role),
        ("role-reported", role),
        ("config-epoch", "0"),
        ("num-slaves", "0"),
        ("num-other-sentinels", &others),
        ("quorum", "1"),
    ];
    Reply::map(fields.map(|(name, value)| (name, Reply::bulk(value))))
}
