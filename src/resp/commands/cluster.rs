//! Redis Cluster emulation. Clients receive a slot table that divides the slots evenly among the serving
//! nodes, with one contiguous range per node.
//!
//! The table does not reflect the real ring, which has about ten thousand ranges and would take about a
//! megabyte to send. The mismatch is harmless, because any node can serve any key.
//!
//! A node sends `MOVED` only to make a client fetch a new table. Invariant: the address in a `MOVED` reply is
//! always the node's own. Two nodes with different tables therefore cannot bounce a client between them.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Call, Planned, Spec, keyspace, reply};
use crate::commands::{Error, Reply};
use crate::lua::sha1;
use crate::node::Readiness;
use crate::resp::parser::Command;
use crate::resp::session::Session;
use crate::resp::{Port, Shared};
use crate::types::{NodeId, Slot, UptimeMs, splitmix};

/// How long a slot table is cached before it is rebuilt.
const TABLE_TTL_MS: u64 = 50;
/// Minimum interval between `MOVED` replies to the same client. After a table change, each connection gets
/// one `MOVED`. Without this interval, a client could retry one command on several pooled connections, get a
/// `MOVED` on each, and give up (go-redis allows three redirects).
const MOVED_INTERVAL_MS: u64 = 300;
/// How long a `SCAN` still covers a slot range that this node has given up, and how many of those it keeps.
const FORMER_RANGE_MS: u64 = 600_000;
const FORMER_RANGES_MAX: usize = 64;

/// The cached slot table, and the time of the last `MOVED` reply to each client. A client is identified by
/// its IP address and the name of its Redis library.
#[derive(Default)]
pub(crate) struct Tables {
    last: Mutex<Option<(UptimeMs, Arc<Table>)>>,
    /// The slot ranges that this node had before, each with the time when it ended.
    former: Mutex<VecDeque<(UptimeMs, Range<u16>)>>,
    redirected: Mutex<BTreeMap<(IpAddr, String), UptimeMs>>,
}

/// The slot table advertised to clients, with nodes sorted by ID.
pub(crate) struct Table {
    masters: Vec<Master>,
    /// A hash of the table's contents, so that nodes with the same table report the same version.
    pub(crate) version: u64,
}

struct Master {
    id: String,
    host: String,
    port: u16,
    slots: Range<u16>,
    is_myself: bool,
}

/// Returns a Redis-style node ID (40 hexadecimal digits), computed by hashing the shoal node ID.
pub(super) fn id(member: &NodeId) -> String {
    sha1(member.as_str().as_bytes())
}

impl Shared {
    pub(in crate::resp) fn table(&self) -> Arc<Table> {
        let (now, mut last) = (self.edge.node.clock.uptime_ms(), self.tables.last.lock());
        match &*last {
            Some((built_at, table)) if now < *built_at + TABLE_TTL_MS => table.clone(),
            _ => {
                let table = Arc::new(Table::new(self));
                if let Some((_, old)) =
                    last.replace((now, table.clone())).filter(|(_, old)| old.version != table.version)
                {
                    let mut former = self.tables.former.lock();
                    former.truncate(FORMER_RANGES_MAX - 1);
                    former.push_front((now, old.own_slots()));
                }
                table
            }
        }
    }

    /// Returns the slots that a new `SCAN` covers: this node's range, extended over those that it had recently.
    /// A client that scans the nodes in turn may have scanned the others under an earlier table.
    pub(super) fn scanned_slots(&self) -> Range<u16> {
        let (own, now) = (self.table().own_slots(), self.edge.node.clock.uptime_ms());
        let former = self.tables.former.lock();
        let recent =
            former.iter().filter(|(ended, _)| now < *ended + FORMER_RANGE_MS).map(|(_, slots)| slots.clone());
        let ranges = recent.chain([own]).filter(|slots| !slots.is_empty());
        ranges.reduce(|all, slots| all.start.min(slots.start)..all.end.max(slots.end)).unwrap_or_default()
    }
}

impl Table {
    fn new(shared: &Shared) -> Table {
        let (node, own) = (&shared.edge.node, &shared.endpoints.cluster);
        let mut listed: Vec<(NodeId, (String, u16))> = Vec::new();
        for (member, endpoints) in node.endpoints() {
            // Skip duplicate addresses, so that nodes behind the same load balancer appear as one master.
            let address =
                endpoints.cluster.clone().filter(|new| listed.iter().all(|(_, address)| address != new));
            listed.extend(address.map(|address| (member, address)));
        }
        // If there are no other nodes to list, list this node. It can forward requests even if it owns no
        // slots.
        if listed.is_empty() && node.lifecycle.readiness() == Readiness::Serving {
            listed.extend(own.clone().map(|address| (node.id().clone(), address)));
        }
        let first = |index: usize| (index * usize::from(Slot::COUNT) / listed.len()) as u16;
        let masters = listed.iter().enumerate().map(|(index, (member, address))| Master {
            id: id(member),
            host: address.0.clone(),
            port: address.1,
            slots: first(index)..first(index + 1),
            is_myself: own.as_ref() == Some(address),
        });
        let masters: Vec<Master> = masters.collect();
        let hash =
            |state, master: &Master| splitmix::hash(state ^ u64::from(master.port), master.host.as_bytes());
        // Keep only 30 bits: the version is reported as the cluster epoch, which some clients parse as a
        // signed 32-bit integer.
        Table { version: masters.iter().fold(0, hash) >> 34, masters }
    }

    /// Returns the slots that this node advertises to clients as its own.
    pub(super) fn own_slots(&self) -> Range<u16> {
        self.masters
            .iter()
            .find(|master| master.is_myself)
            .map(|master| master.slots.clone())
            .unwrap_or_default()
    }
}

/// Returns a `MOVED` error if the slot table has changed, to make the client fetch the new table. Without
/// this redirect, most clients would never discover a new node, and some would not detect a failed node. Each
/// connection is redirected at most once per change.
pub(crate) fn moved(session: &mut Session<'_>, command: &Command) -> Option<Error> {
    if session.port != Port::Cluster || session.requester.is_err() || session.transaction.is_open() {
        return None;
    }
    let (shared, version) = (session.shared, session.shared.table().version);
    let spec = Spec::find(command.get(0))
        .filter(|spec| session.table_version != version && spec.keys.fixed[0] > 0)?;
    let (client, now) = (
        (session.caller.address.ip(), session.with_client_info(|client| client.library.clone())),
        shared.edge.node.clock.uptime_ms(),
    );
    let mut redirected = shared.tables.redirected.lock();
    if redirected.get(&client).is_some_and(|at| now < *at + MOVED_INTERVAL_MS) {
        return None;
    }
    redirected.retain(|_, at| now < *at + MOVED_INTERVAL_MS);
    redirected.insert(client, now);
    session.table_version = version;
    let (slot, (host, port)) =
        (Slot::of(command.get(spec.keys.fixed[0] as usize)), shared.endpoints.cluster.as_ref()?);
    Some(Error::with_code("MOVED", format!("{slot} {host}:{port}")))
}

pub(super) fn cluster(call: &mut Call<'_, '_>) -> Planned {
    if call.session.port != Port::Cluster {
        // Keep the exact Redis error message: clients match on it to detect whether cluster mode is enabled.
        return Err(Error::new("This instance has cluster support disabled"));
    }
    let table = call.session.shared.table();
    let (masters, version) = (table.masters.iter(), table.version);
    let result = match (&*call.keyword(1), call.len()) {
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
    reply(result)
}

impl Master {
    fn slot_bounds(&self) -> [Reply; 2] {
        [self.slots.start, self.slots.end - 1].map(|slot| Reply::Integer(slot.into()))
    }

    fn as_range(&self) -> Reply {
        let node = vec![
            Reply::bulk(&self.host),
            Reply::Integer(self.port.into()),
            Reply::bulk(&self.id),
            Reply::Map(Vec::new()),
        ];
        Reply::Array(self.slot_bounds().into_iter().chain([Reply::Array(node)]).collect())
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
        Reply::map([("slots", Reply::Array(self.slot_bounds().into())), ("nodes", Reply::Array(vec![node]))])
    }

    fn as_line(&self, epoch: u64) -> String {
        let Master { id, host, port, slots, is_myself } = self;
        let myself = if *is_myself { "myself," } else { "" };
        format!(
            "{id} {host}:{port}@0 {myself}master - 0 0 {epoch} connected {}-{}\n",
            slots.start,
            slots.end - 1
        )
    }
}
