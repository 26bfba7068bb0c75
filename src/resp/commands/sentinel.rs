//! Answers for clients of Redis Sentinel: each node says that it is the master itself.
//!
//! Any node serves any key, so a client needs no failover: the first sentinel that answers it has a master that works. Invariant: a
//! node that does not serve yet, or is about to stop, names no master, so that the client asks the next one.

use super::cluster::id;
use super::{Call, Planned, reply};
use crate::model::NodeId;
use crate::node::Readiness;
use crate::resp::Port;
use crate::resp::error::{Error, shown};
use crate::resp::reply::Reply;

pub(super) fn role(call: &mut Call<'_, '_>) -> Planned {
    reply(Reply::Array(match call.session.port {
        Port::Sentinel => {
            let serves = call.readiness() == Readiness::Serving;
            let masters = serves.then(|| Reply::bulk(&call.session.shared.sentinel_name));
            vec![Reply::bulk("sentinel"), Reply::Array(masters.into_iter().collect())]
        }
        Port::Plain | Port::Cluster => {
            vec![Reply::bulk(call.role()), Reply::Integer(0), Reply::Array(Vec::new())]
        }
    }))
}

/// A master of any name is this node, because most clients never compare the name.
pub(super) fn sentinel(call: &mut Call<'_, '_>) -> Planned {
    let (shared, node) = (call.session.shared, &call.session.shared.edge.node);
    let serves = call.readiness() == Readiness::Serving;
    let mut others = node.endpoints();
    others.retain(|(member, endpoints)| member != node.id() && endpoints.sentinel.is_some());
    let master = |name: &str| instance(name, node.id(), &shared.endpoints.plain, "master", others.len());
    reply(match (&*call.word(1), call.len()) {
        ("get-master-addr-by-name", 3) if serves => {
            let (host, port) = &shared.endpoints.plain;
            Reply::Array(vec![Reply::bulk(host), Reply::bulk(port.to_string())])
        }
        ("get-master-addr-by-name", 3) => Reply::NullArray,
        ("masters", 2) => Reply::Array(serves.then(|| master(&shared.sentinel_name)).into_iter().collect()),
        ("master", 3) if serves => master(&shown(call.get(2))),
        ("master", 3) => return Err(Error::new("No such master with that name")),
        ("sentinels", 3) => {
            let sentinels = others.iter().filter_map(|(member, endpoints)| {
                Some(instance(&id(member), member, endpoints.sentinel.as_ref()?, "sentinel", others.len()))
            });
            Reply::Array(sentinels.collect())
        }
        ("slaves" | "replicas", 3) => Reply::Array(Vec::new()),
        ("ckquorum", 3) if serves => Reply::Status("OK every node is a master, so no quorum is needed"),
        ("ckquorum", 3) => return Err(Error::with_code("NOQUORUM", format!("this node is {}", call.role()))),
        ("myid", 2) => Reply::bulk(id(node.id())),
        _ => return Err(call.unknown_subcommand()),
    })
}

/// A master or a sentinel, with the fields that clients read.
fn instance(name: &str, member: &NodeId, (host, port): &(String, u16), role: &str, others: usize) -> Reply {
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
