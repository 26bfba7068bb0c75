//! The Redis Cluster port. Clients receive the ring's primaries as a slot table, so that their
//! requests need no forwarding. While a primary is unresponsive or stopping, another node stands in
//! for it. An outdated table is harmless, because any node can serve any key.
//!
//! A node sends `MOVED` only to tell a client about a master that its table lacks, or to send it
//! away before it stops.
//!
//! Invariant: once a connection has been redirected for a slot, so are all of its later commands
//! for that slot, while another node is its master. The client sends a redirected command again,
//! which must not run after a later one.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Call, Planned, Spec, keyspace, reply};
use crate::commands::{Error, Reply};
use crate::lua::sha1;
use crate::membership::Readiness;
use crate::resp::parser::Command;
use crate::resp::reply::{Output, RespVersion};
use crate::resp::session::{Replies, Session};
use crate::resp::{Port, Shared};
use crate::ring::Ring;
use crate::types::{NodeId, Slot, SlotSet, UptimeMs, splitmix};

/// How long a slot table is used before its inputs are checked again.
const TABLE_TTL_MS: u64 = 50;
/// How long a table must be unchanged before it causes new redirects. Two nodes with different
/// tables could send a client back and forth until it gives up (go-redis allows three redirects).
const SETTLED_MS: u64 = 500;
/// How long a new `SCAN` still covers a slot that this node has given up.
const FORMER_SLOT_MS: u64 = 600_000;
/// Slots without a listed owner are spread over the masters in runs of this length, to keep the
/// table short.
const ORPHAN_RUN_SLOTS: usize = 128;

/// The cached slot table.
#[derive(Default)]
pub(crate) struct Tables {
    last: Mutex<Option<(UptimeMs, Arc<Table>)>>,
    /// The slots that earlier tables assigned to this node, each with the time when the last of
    /// them was replaced.
    former: Mutex<BTreeMap<Slot, UptimeMs>>,
}

/// What decides whether a connection's commands are redirected.
#[derive(Default)]
pub(crate) struct Redirects {
    /// The table when the client connected, or when it last fetched the table on this connection.
    /// `None` on the other ports.
    pub(crate) known: Option<Arc<Table>>,
    /// The slots for which the connection has been redirected.
    slots: SlotSet,
}

/// The slot table advertised to clients, with nodes sorted by ID.
pub(crate) struct Table {
    masters: Vec<Master>,
    /// The slots that this node advertises as its own.
    pub(super) own_slots: SlotSet,
    /// A hash of the table's inputs, so that nodes with the same table report the same version.
    version: u64,
    created_at: UptimeMs,
    /// The encoded replies of each [`Format`] in RESP2 and RESP3. They are large, and many clients
    /// request them at the same moment.
    replies: [[OnceLock<Bytes>; 2]; 3],
}

#[derive(Clone, Copy)]
enum Format {
    Slots,
    Shards,
    Nodes,
}

/// A host and a port.
type Address = (String, u16);

struct Master {
    id: String,
    address: Address,
    /// The first and last slot of each range, in ascending order.
    ranges: Vec<[u16; 2]>,
    is_myself: bool,
}

/// Returns a Redis-style node ID (40 hexadecimal digits), computed by hashing the shoal node ID.
pub(super) fn id(member: &NodeId) -> String {
    sha1(member.as_str().as_bytes())
}

impl Shared {
    pub(in crate::resp) fn table(&self) -> Arc<Table> {
        let (now, mut last) = (self.edge.node.clock.uptime_ms(), self.tables.last.lock());
        if let Some((_, table)) = last
            .as_ref()
            .filter(|(checked_at, _)| now < *checked_at + TABLE_TTL_MS)
        {
            return table.clone();
        }

        let (ring, serving) = (self.edge.node.ring(), self.serving());
        let table = match last.take().map(|(_, table)| table) {
            Some(table) if table.version == version(&ring, &serving) => table,
            old => {
                // Otherwise, the scans of a new cluster would repeat its keys because of the joins
                // that formed it.
                let old = old.filter(|_| !self.edge.node.store().is_empty());
                let given_up = old.iter().flat_map(|old| old.own_slots.iter());
                self.tables
                    .former
                    .lock()
                    .extend(given_up.map(|slot| (slot, now)));
                Arc::new(Table::new(
                    &ring,
                    &serving,
                    self.endpoints.cluster.as_ref(),
                    now,
                ))
            }
        };

        last.insert((now, table)).1.clone()
    }

    /// Keeps the table current while no client uses it. A client may have fetched the same table
    /// from another node, and a later `SCAN` must then cover the slots that it listed.
    pub(in crate::resp) async fn track_table(self: Arc<Shared>) {
        loop {
            self.table();
            tokio::time::sleep(Duration::from_millis(2 * TABLE_TTL_MS)).await;
        }
    }

    /// Returns the nodes that serve cluster clients.
    fn serving(&self) -> BTreeMap<NodeId, Address> {
        let (node, mut serving) = (&self.edge.node, BTreeMap::new());
        for (member, endpoints) in node.endpoints() {
            if let Some(address) = &endpoints.cluster {
                serving.insert(member, address.clone());
            }
        }
        // This node can forward requests even if it owns no slots.
        if serving.is_empty()
            && node.lifecycle().readiness() == Readiness::Serving
            && let Some(address) = &self.endpoints.cluster
        {
            serving.insert(node.id().clone(), address.clone());
        }
        serving
    }

    /// Returns the slots that a `SCAN` covers if it began `age_ms` ago: those that this node has
    /// had since then, or shortly before. A client that scans the nodes in turn may have scanned
    /// the others under another table.
    pub(super) fn scanned_slots(&self, age_ms: u64) -> SlotSet {
        let (mut slots, now) = (
            self.table().own_slots.clone(),
            self.edge.node.clock.uptime_ms(),
        );
        let former = self.tables.former.lock();
        let recent = former
            .iter()
            .filter(|(_, until)| now.since(**until) < age_ms + FORMER_SLOT_MS);
        for (slot, _) in recent {
            slots.insert(*slot);
        }
        slots
    }
}

fn version(ring: &Ring, serving: &BTreeMap<NodeId, Address>) -> u64 {
    let hash = serving.iter().fold(
        ring.fingerprint().to_bits(),
        |state, (member, (host, port))| {
            splitmix::hash(state ^ member.hash64() ^ u64::from(*port), host.as_bytes())
        },
    );
    // Keep only 30 bits: the version is reported as the cluster epoch, which some clients parse as
    // a signed 32-bit integer.
    hash >> 34
}

impl Table {
    /// Assigns each slot to its first owner that is in `serving`. `own` is this node's address.
    fn new(
        ring: &Ring,
        serving: &BTreeMap<NodeId, Address>,
        own: Option<&Address>,
        now: UptimeMs,
    ) -> Table {
        let (mut masters, mut indices) = (Vec::new(), BTreeMap::new());
        for (member, address) in serving {
            // Nodes behind the same load balancer appear as one master.
            indices.entry(address).or_insert_with(|| {
                let is_myself = own == Some(address);
                masters.push(Master {
                    id: id(member),
                    address: address.clone(),
                    ranges: Vec::new(),
                    is_myself,
                });
                masters.len() - 1
            });
        }

        let index_of = |member| serving.get(member).map(|address| indices[address]);
        let (by_member, mut own_slots) = (
            Vec::from_iter(ring.members().iter().map(index_of)),
            SlotSet::empty(),
        );

        for slot in Slot::all() {
            let owner = ring
                .owner_indices(slot)
                .iter()
                .find_map(|owner| by_member[usize::from(*owner)]);
            let Some(index) =
                owner.or((slot.index() / ORPHAN_RUN_SLOTS).checked_rem(masters.len()))
            else {
                break;
            };
            masters[index].push(slot.into());
            if masters[index].is_myself {
                own_slots.insert(slot);
            }
        }

        Table {
            masters,
            own_slots,
            version: version(ring, serving),
            created_at: now,
            replies: Default::default(),
        }
    }

    /// Returns the address of the master of `slot`, unless that is this node.
    fn other_master(&self, slot: Slot) -> Option<&Address> {
        if self.own_slots.contains(slot) {
            return None;
        }
        self.masters
            .iter()
            .find(|master| master.has(slot.into()))
            .map(|master| &master.address)
    }

    fn reply(&self, format: Format, resp_version: RespVersion) -> Reply {
        let cached =
            &self.replies[format as usize][usize::from(resp_version == RespVersion::Resp3)];
        Reply::Encoded(
            cached
                .get_or_init(|| Output::encode(&self.describe(format), resp_version))
                .clone(),
        )
    }

    fn describe(&self, format: Format) -> Reply {
        let masters = self.masters.iter();
        match format {
            Format::Slots => {
                let sorted: BTreeMap<_, _> = masters
                    .flat_map(|master| {
                        master
                            .ranges
                            .iter()
                            .map(|range| (range, master.as_range(range)))
                    })
                    .collect();
                Reply::Array(sorted.into_values().collect())
            }
            Format::Shards => Reply::Array(masters.map(Master::as_shard).collect()),
            Format::Nodes => {
                Reply::Text(masters.map(|master| master.as_line(self.version)).collect())
            }
        }
    }
}

/// Returns a `MOVED` error if the command's slot has another master, and the client [has to learn
/// that](needs_redirect).
///
/// Only a command that has arrived alone is the first of its slot to be redirected, because some
/// clients follow no redirect in a pipeline or a transaction.
pub(crate) fn moved(session: &mut Session<'_>, command: &Command, is_alone: bool) -> Option<Error> {
    let known = session.redirects.known.as_ref()?;
    // A redirected command does not run, so the client must see the reply and be able to send the
    // command again.
    if session.requester.is_err() || session.replies != Replies::All {
        return None;
    }
    let may_start = is_alone && session.is_plain();
    if !may_start && session.redirects.slots.is_empty() {
        return None;
    }

    let table = session.shared.table();
    if known.version == table.version && session.redirects.slots.is_empty() {
        return None;
    }

    // Subscribers read their replies asynchronously, and do not follow redirects.
    let spec =
        Spec::find(command.get(0)).filter(|spec| !spec.is_pubsub() && !session.is_listening())?;
    let keys = spec
        .declared_keys()
        .indexes(command.len(), |index| command.get(index));
    let mut slots = keys.map(|index| Slot::of(command.get(index)));
    let slot = slots
        .clone()
        .find(|slot| session.redirects.slots.contains(*slot))
        .or_else(|| slots.next())?;

    let Some(address @ (host, port)) = table.other_master(slot) else {
        session.redirects.slots.remove(slot);
        return None;
    };

    let is_settled = session.shared.edge.node.clock.uptime_ms() >= table.created_at + SETTLED_MS;
    if may_start && is_settled && needs_redirect(session, address) {
        session.redirects.slots.insert(slot);
    }
    session
        .redirects
        .slots
        .contains(slot)
        .then(|| Error::with_code("MOVED", format!("{slot} {host}:{port}")))
}

/// Whether the client should be sent to `master`. Most clients fetch the table only after a
/// redirect or an error.
fn needs_redirect(session: &Session<'_>, master: &Address) -> bool {
    let mut known = session
        .redirects
        .known
        .iter()
        .flat_map(|table| &table.masters);
    if known.any(|known| known.address == *master) {
        // The client may have a reason to avoid that master. phpredis never reconnects to one that
        // has failed.
        session.shared.edge.node.lifecycle().readiness() == Readiness::Stopping
    } else {
        // phpredis 5, which does not name itself, crashes on a redirect to an unknown master.
        !session.client.state.lock().library.is_empty()
    }
}

pub(super) fn cluster(call: &mut Call<'_, '_>) -> Planned {
    if call.session.port != Port::Cluster {
        // Keep the exact Redis error message: clients match on it to detect whether cluster mode is
        // enabled.
        return Err(Error::new("This instance has cluster support disabled"));
    }

    let table = call.session.shared.table();
    let version = table.version;
    let fetch = |session: &mut Session<'_>, format| {
        session.redirects.known = Some(table.clone());
        table.reply(format, session.resp_version)
    };

    let result = match (&*call.keyword(1), call.len()) {
        ("slots", 2) => fetch(call.session, Format::Slots),
        ("shards", 2) => fetch(call.session, Format::Shards),
        ("nodes", 2) => fetch(call.session, Format::Nodes),
        ("info", 2) => {
            let state = if call.readiness() == Readiness::Serving {
                "ok"
            } else {
                "fail"
            };
            let nodes = table.masters.len();
            let slots = if nodes == 0 { 0 } else { Slot::COUNT };
            Reply::Text(format!(
                "cluster_enabled:1\r\ncluster_state:{state}\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{slots}\r\n\
                 cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{nodes}\r\ncluster_size:{nodes}\r\n\
                 cluster_current_epoch:{version}\r\ncluster_my_epoch:{version}\r\n"
            ))
        }
        ("myid", 2) => Reply::bulk(id(call.session.shared.edge.node.id())),
        ("keyslot", 3) => Reply::count(Slot::of(call.get(2)).index()),
        ("countkeysinslot", 3) => {
            let slot = u16::try_from(call.integer(2)?)
                .ok()
                .and_then(Slot::new)
                .ok_or(Error::new("Invalid slot"))?;
            return keyspace::count(
                call,
                table
                    .own_slots
                    .contains(slot)
                    .then_some(slot)
                    .into_iter()
                    .collect(),
            );
        }
        ("links", 2) => Reply::Array(Vec::new()),
        _ => return Err(call.unknown_subcommand()),
    };
    reply(result)
}

impl Master {
    /// Adds a slot that is higher than all previous ones.
    fn push(&mut self, slot: u16) {
        match self.ranges.last_mut() {
            Some([_, last]) if *last + 1 == slot => *last = slot,
            _ => self.ranges.push([slot; 2]),
        }
    }

    fn has(&self, slot: u16) -> bool {
        let index = self.ranges.partition_point(|[_, last]| *last < slot);
        self.ranges
            .get(index)
            .is_some_and(|[first, _]| *first <= slot)
    }

    fn as_range(&self, range: &[u16; 2]) -> Reply {
        let node = vec![
            Reply::bulk(&self.address.0),
            Reply::Integer(self.address.1.into()),
            Reply::bulk(&self.id),
            Reply::Map(Vec::new()),
        ];
        Reply::Array(integers(range).chain([Reply::Array(node)]).collect())
    }

    fn as_shard(&self) -> Reply {
        let node = Reply::map([
            ("id", Reply::bulk(&self.id)),
            ("port", Reply::Integer(self.address.1.into())),
            ("ip", Reply::bulk(&self.address.0)),
            ("endpoint", Reply::bulk(&self.address.0)),
            ("role", Reply::bulk("master")),
            ("replication-offset", Reply::Integer(0)),
            ("health", Reply::bulk("online")),
        ]);
        let slots = integers(self.ranges.as_flattened()).collect();
        Reply::map([
            ("slots", Reply::Array(slots)),
            ("nodes", Reply::Array(vec![node])),
        ])
    }

    fn as_line(&self, epoch: u64) -> String {
        let Master {
            id,
            address: (host, port),
            ranges,
            is_myself,
        } = self;
        let myself = if *is_myself { "myself," } else { "" };
        let range = |[first, last]: &[u16; 2]| {
            if first == last {
                format!(" {first}")
            } else {
                format!(" {first}-{last}")
            }
        };
        let ranges: String = ranges.iter().map(range).collect();
        format!("{id} {host}:{port}@0 {myself}master - 0 0 {epoch} connected{ranges}\n")
    }
}

fn integers(slots: &[u16]) -> impl Iterator<Item = Reply> {
    slots.iter().map(|slot| Reply::Integer((*slot).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_slot_goes_to_one_master_and_preferably_to_an_owner() {
        let members = ["a", "b", "c", "d", "e"].map(|name| NodeId::parse(name).unwrap());
        let ring = Ring::build(members.clone(), 2.try_into().unwrap());
        // Two members share an address, and two are not serving.
        let addresses = [1, 2, 2].map(|port| (String::new(), port));
        let serving = members.into_iter().zip(addresses.clone()).collect();
        let tables =
            [0, 1].map(|index| Table::new(&ring, &serving, Some(&addresses[index]), UptimeMs(0)));
        assert_eq!(tables[0].masters.len(), 2);

        for slot in Slot::all() {
            let [first, second] = tables
                .each_ref()
                .map(|table| table.own_slots.contains(slot));
            let owner = ring.owners(slot).find_map(|owner| serving.get(owner));
            assert!(
                first != second && owner.is_none_or(|(_, port)| first == (*port == 1)),
                "{slot}"
            );
            assert_eq!(
                tables[0].other_master(slot),
                second.then_some(&addresses[1])
            );
        }

        assert!(
            Table::new(&ring, &BTreeMap::new(), None, UptimeMs(0))
                .masters
                .is_empty()
        );
    }
}
