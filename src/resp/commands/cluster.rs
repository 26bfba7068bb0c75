//! Answers for clients of Redis Cluster: a table with one even range of slots for each node that serves.
//!
//! The table is not the ring, whose ten thousand ranges would take a megabyte. It need not be, because any node serves any key.
//! Invariant: `MOVED` names the node that sends it, so it cannot lead in a circle while the tables of nodes differ.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use super::scripts::sha1;
use super::{Call, Planned, Spec, keyspace, reply};
use crate::model::{NodeId, Slot, UptimeMs, splitmix};
use crate::node::Readiness;
use crate::resp::error::Error;
use crate::resp::parser::Command;
use crate::resp::reply::Reply;
use crate::resp::session::Session;
use crate::resp::{Port, Shared};

/// How long a table is used before it is made again.
const TABLE_MS: u64 = 50;
/// The least time between two `MOVED` for one client. It repeats the command on another of its connections, and gives up after a few
/// redirections: go-redis after three.
const MOVED_MS: u64 = 300;

/// The last table, and the clients that were lately told of a change, by their addresses and libraries.
#[derive(Default)]
pub(crate) struct Tables {
    last: Mutex<Option<(UptimeMs, Arc<Table>)>>,
    told: Mutex<BTreeMap<(IpAddr, String), UptimeMs>>,
}

/// The nodes that clients are told, in the order of their names.
pub(crate) struct Table {
    masters: Vec<Master>,
    /// Equal at all nodes with this table.
    pub(crate) version: u64,
}

struct Master {
    id: String,
    host: String,
    port: u16,
    slots: Range<u16>,
    is_me: bool,
}

/// The name of a node as Redis has it: 40 hexadecimal digits.
pub(super) fn id(member: &NodeId) -> String {
    sha1(member.as_str().as_bytes())
}

impl Shared {
    pub(in crate::resp) fn table(&self) -> Arc<Table> {
        let (now, mut last) = (self.edge.node.uptime_ms(), self.tables.last.lock());
        match &*last {
            Some((made, table)) if now < *made + TABLE_MS => table.clone(),
            _ => last.insert((now, Arc::new(Table::new(self)))).1.clone(),
        }
    }
}

impl Table {
    fn new(shared: &Shared) -> Table {
        let (node, own) = (&shared.edge.node, &shared.endpoints.cluster);
        let mut listed: Vec<(NodeId, (String, u16))> = Vec::new();
        for (member, endpoints) in node.endpoints() {
            // Nodes behind one load balancer are one master.
            let address =
                endpoints.cluster.clone().filter(|new| listed.iter().all(|(_, address)| address != new));
            listed.extend(address.map(|address| (member, address)));
        }
        // A node that is excluded from the ring still forwards requests.
        if listed.is_empty() && node.readiness() == Readiness::Serving {
            listed.extend(own.clone().map(|address| (node.id().clone(), address)));
        }
        let first = |place: usize| (place * usize::from(Slot::COUNT) / listed.len()) as u16;
        let masters = listed.iter().enumerate().map(|(place, (member, address))| Master {
            id: id(member),
            host: address.0.clone(),
            port: address.1,
            slots: first(place)..first(place + 1),
            is_me: own.as_ref() == Some(address),
        });
        let masters: Vec<Master> = masters.collect();
        let hash =
            |state, master: &Master| splitmix::hash(state ^ u64::from(master.port), master.host.as_bytes());
        // Clients read the version as an epoch, some into 32 bits with a sign.
        Table { version: masters.iter().fold(0, hash) >> 34, masters }
    }

    /// The slots that this node is listed with.
    pub(super) fn own_slots(&self) -> Range<u16> {
        self.masters.iter().find(|master| master.is_me).map(|master| master.slots.clone()).unwrap_or_default()
    }
}

/// The `MOVED` that has a client fetch the table again, once for each connection and change. Without it most clients would never
/// learn of a node that has joined, and some not of a death.
pub(crate) fn moved(session: &mut Session<'_>, command: &Command) -> Option<Error> {
    if session.port != Port::Cluster || session.actor.is_err() || session.transaction.is_open() {
        return None;
    }
    let (shared, version) = (session.shared, session.shared.table().version);
    let spec = Spec::find(command.get(0)).filter(|spec| session.table != version && spec.keys[0] > 0)?;
    let (client, now) = (
        (session.caller.address.ip(), session.describe(|client| client.library.clone())),
        shared.edge.node.uptime_ms(),
    );
    let mut told = shared.tables.told.lock();
    if told.get(&client).is_some_and(|at| now < *at + MOVED_MS) {
        return None;
    }
    told.retain(|_, at| now < *at + MOVED_MS);
    told.insert(client, now);
    session.table = version;
    let (slot, (host, port)) =
        (Slot::of(command.get(spec.keys[0] as usize)), shared.endpoints.cluster.as_ref()?);
    Some(Error::with_code("MOVED", format!("{slot} {host}:{port}")))
}

pub(super) fn cluster(call: &mut Call<'_, '_>) -> Planned {
    if call.session.port != Port::Cluster {
        // Clients that try both kinds match this text.
        return Err(Error::new("This instance has cluster support disabled"));
    }
    let table = call.session.shared.table();
    let (masters, version) = (table.masters.iter(), table.version);
    let answer = match (&*call.word(1), call.len()) {
        ("slots", 2) => Reply::Array(masters.map(Master::as_range).collect()),
        ("shards", 2) => Reply::Array(masters.map(Master::as_shard).collect()),
        ("nodes", 2) => Reply::Text(masters.map(|master| master.as_line(version)).collect()),
        ("info", 2) => {
            let state = if call.readiness() == Readiness::Serving { "ok" } else { "fail" };
            let (nodes, slots) = (masters.len(), masters.map(|master| master.slots.len()).sum::<usize>());
            Reply::Text(format!(
                "cluster_enabled:1\r\ncluster_state:{state}\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{slots}\r\n\
                 cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{nodes}\r\ncluster_size:{nodes}\r\n\
                 cluster_current_epoch:{version}\r\ncluster_my_epoch:{version}\r\n"
            ))
        }
        ("myid", 2) => Reply::bulk(id(call.session.shared.edge.node.id())),
        ("keyslot", 3) => Reply::count(Slot::of(call.get(2)).index()),
        ("countkeysinslot", 3) => {
            let slot =
                u16::try_from(call.integer(2)?).ok().and_then(Slot::new).ok_or(Error::new("Invalid slot"))?;
            return keyspace::count(
                call,
                table.own_slots().contains(&slot.into()).then_some(slot).into_iter().collect(),
            );
        }
        ("links", 2) => Reply::Array(Vec::new()),
        _ => return Err(call.unknown_subcommand()),
    };
    reply(answer)
}

impl Master {
    fn ends(&self) -> [Reply; 2] {
        [self.slots.start, self.slots.end - 1].map(|slot| Reply::Integer(slot.into()))
    }

    fn as_range(&self) -> Reply {
        let node = vec![
            Reply::bulk(&self.host),
            Reply::Integer(self.port.into()),
            Reply::bulk(&self.id),
            Reply::Map(Vec::new()),
        ];
        Reply::Array(self.ends().into_iter().chain([Reply::Array(node)]).collect())
    }

    fn as_shard(&self) -> Reply {
        let node = Reply::map([
            ("id", Reply::bulk(&self.id)),
            ("port", Reply::Integer(self.port.into())),
            ("ip", Reply::bulk(&self.host)),
            ("endpoint", Reply::bulk(&self.host)),
            ("role", Reply::bulk("master")),
            ("replication-offset", Reply::Integer(0)),
            ("health", Reply::bulk("online")),
        ]);
        Reply::map([("slots", Reply::Array(self.ends().into())), ("nodes", Reply::Array(vec![node]))])
    }

    fn as_line(&self, epoch: u64) -> String {
        let Master { id, host, port, slots, is_me } = self;
        let myself = if *is_me { "myself," } else { "" };
        format!(
            "{id} {host}:{port}@0 {myself}master - 0 0 {epoch} connected {}-{}\n",
            slots.start,
            slots.end - 1
        )
    }
}
