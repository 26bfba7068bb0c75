//! Turns the files of format 1, which have no view, into the first view of a cluster.
//!
//! Invariant: all nodes that have the same files compute the same view, and other files make another
//! cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_types::{NodeId, Slot, splitmix};

use super::file::Inheritance;
use super::roster::{Member, Roster, Standing};
use super::view::{ClusterId, Group, Head, View};
use super::vote::Vote;
use crate::format1::{Header, History};
use crate::{Epoch, Instance};

/// What a node has loaded from a file of format 1.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OldFile {
    /// The node that has saved it, at the address and in the zone of the one that has loaded it.
    node: Member,
    /// The nodes that may have served while that one was down.
    roster: BTreeSet<NodeId>,
    /// The epoch of each slot's row, or the default without one.
    rows: Vec<Epoch>,
    /// The epoch of each replica for which all files vouch, once the node has them.
    replicas: Option<BTreeMap<Slot, Epoch>>,
}

/// The files that a starting node has heard of.
pub struct Import {
    own: Arc<OldFile>,
    others: BTreeMap<NodeId, Arc<OldFile>>,
}

impl Import {
    /// Begins with the file that the node `me` has loaded.
    pub fn new(me: &Member, header: Header) -> Import {
        let rows = header.rows.into_iter();
        let own = OldFile {
            node: Member {
                instance: Instance::new(&header.node, 0),
                id: header.node,
                ..me.clone()
            },
            roster: header.roster.into_keys().collect(),
            rows: rows
                .map(|row| row.map(|row| row.epoch).unwrap_or_default())
                .collect(),
            replicas: None,
        };
        Import {
            own: Arc::new(own),
            others: BTreeMap::new(),
        }
    }

    /// Returns what the other nodes need to know of this one's file.
    pub fn own(&self) -> Arc<OldFile> {
        self.own.clone()
    }

    /// Adds the file of another node.
    pub fn add(&mut self, file: Arc<OldFile>) {
        self.others.insert(file.node.id.clone(), file);
    }

    /// Returns the nodes whose files are still needed.
    pub fn missing(&self) -> BTreeSet<&NodeId> {
        let files = self.files();
        let named = files.values().flat_map(|file| &file.roster);
        named.filter(|node| !files.contains_key(node)).collect()
    }

    /// Returns whether a replica descends from the row that each file has for its slot. Otherwise, it
    /// may lack writes of the other side of a partition. No file may be missing.
    pub fn vouches(&self, slot: Slot, history: &History) -> bool {
        self.files().values().all(|file| {
            let row = file.rows.get(slot.index());
            row.is_some_and(|epoch| history.contains(epoch))
        })
    }

    /// Offers the replicas for which the files [vouch](Import::vouches), each with its epoch.
    pub fn offer(&mut self, replicas: BTreeMap<Slot, Epoch>) {
        Arc::make_mut(&mut self.own).replicas = Some(replicas);
    }

    /// Returns the nodes that have a file, but have not offered its replicas yet.
    pub fn undecided(&self) -> BTreeSet<&NodeId> {
        let files = self.files().into_iter();
        let undecided = files.filter(|(_, file)| file.replicas.is_none());
        undecided.map(|(node, _)| node).collect()
    }

    /// Returns whether any node offers a replica of `slot`.
    pub fn has(&self, slot: Slot) -> bool {
        let mut files = self.files().into_values();
        files.any(|file| file.replica(slot).is_some())
    }

    /// Returns what the process `heir` inherits, once all nodes have offered. Each slot is at one replica
    /// of its highest epoch. `slots` is [`Config::slots`](crate::Config::slots).
    pub fn finish(&self, heir: Instance, slots: usize) -> Inheritance {
        let files = self.files();
        let rows = files.values().flat_map(|file| &file.rows);
        let mut highest = rows.max().copied().unwrap_or_default();
        let mut hash = 0;
        let mut by_holder = BTreeMap::<Instance, Vec<Slot>>::new();
        for slot in Slot::all().take(slots) {
            let replicas = files
                .values()
                .map(|file| (file.replica(slot), file.node.instance));
            let (epoch, holder) = replicas.max().expect("this node should have a file");
            let epoch = epoch.unwrap_or_default();
            highest = highest.max(epoch);
            hash = splitmix::mix(hash ^ epoch.to_bits()) ^ holder.0;
            by_holder.entry(holder).or_default().push(slot);
        }

        let members = Vec::from_iter(files.values().map(|file| file.node.clone()));
        let instances = members.iter().map(|member| member.instance.0);
        let hash = instances.fold(hash, |hash, instance| splitmix::mix(hash ^ instance));
        let epoch = highest.next(Instance(hash));

        let groups = by_holder.into_iter().map(|(holder, slots)| Group {
            epoch,
            slots: slots.into(),
            nodes: [holder].into(),
            holders: 1,
            since: None,
        });
        let head = Head {
            cluster: ClusterId {
                founded_unix_s: 0,
                epoch,
            },
            epoch,
            parent: None,
            formed: Some(epoch),
            earlier: Vec::new(),
        };
        let nodes = members.into_iter().map(|member| (member, Standing::Active));
        let roster = Arc::new(Roster::new(epoch, nodes.collect(), 0));
        let view = View::assemble(head, roster, &[], groups.map(Arc::new).collect(), slots);
        let view = Arc::new(view.expect("each slot should have one holder"));

        Inheritance {
            vote: Vote {
                names: vec![heir, self.own.node.instance],
                promise: epoch,
                record: Some(view.clone()),
            },
            installed: Some(view),
            has_writes: true,
        }
    }

    /// Returns this node's file, and those that its roster names, directly or through theirs.
    fn files(&self) -> BTreeMap<&NodeId, &OldFile> {
        let mut files = BTreeMap::from([(&self.own.node.id, &*self.own)]);
        let mut named = Vec::from_iter(&self.own.roster);
        while let Some(node) = named.pop() {
            if let Some(file) = self.others.get(node)
                && !files.contains_key(node)
            {
                files.insert(node, file);
                named.extend(&file.roster);
            }
        }
        files
    }
}

impl OldFile {
    fn replica(&self, slot: Slot) -> Option<Epoch> {
        self.replicas.as_ref()?.get(&slot).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Row;

    const SLOTS: usize = 3;

    fn id(name: &str) -> NodeId {
        NodeId::parse(name).unwrap()
    }

    /// Returns the import at a node whose replicas have these epochs. 0 stands for none.
    fn import(name: &str, roster: &[&str], epochs: [u32; SLOTS]) -> Import {
        let me = Member {
            instance: Instance(7),
            id: id("new"),
            address: ([127, 0, 0, 1], 1).into(),
            zone: "zone".parse().unwrap(),
            policy: <_>::default(),
        };
        let row = |counter| Row {
            epoch: Epoch::at(counter),
            isr: [Instance(1)].into(),
        };
        let header = Header {
            node: id(name),
            _quorum: 0,
            roster: roster.iter().map(|name| (id(name), 1)).collect(),
            rows: epochs.map(|counter| Some(row(counter))).into(),
        };
        let replicas = Slot::all().zip(epochs).filter(|(_, counter)| *counter > 0);
        let replicas = replicas.map(|(slot, counter)| (slot, Epoch::at(counter)));
        let mut import = Import::new(&me, header);
        import.offer(replicas.collect());
        import
    }

    fn view_of(import: &Import) -> Arc<View> {
        import.finish(Instance(7), SLOTS).installed.unwrap()
    }

    #[test]
    fn import_needs_every_file_that_a_needed_file_names() {
        let mut a = import("a", &["a", "b"], [1, 1, 1]);
        a.add(import("removed", &["a", "removed", "d"], [9, 9, 9]).own());
        assert_eq!(a.missing(), [&id("b")].into());

        a.add(import("b", &["a", "b", "c"], [1, 1, 1]).own());
        assert_eq!(a.missing(), [&id("c")].into());

        a.add(import("c", &["a", "c"], [1, 1, 1]).own());
        assert!(a.missing().is_empty());
        assert_eq!(view_of(&a).roster().members().count(), 3);
    }

    #[test]
    fn all_nodes_give_each_slot_to_the_same_replica_of_its_highest_epoch() {
        let mut a = import("a", &["a", "b"], [5, 2, 0]);
        let mut b = import("b", &["a", "b"], [4, 3, 1]);
        a.add(b.own());
        b.add(a.own());

        let view = view_of(&a);
        assert_eq!(view.cluster(), view_of(&b).cluster());
        assert!(view.epoch() > Epoch::at(5));
        let groups = view.groups().iter();
        let groups = Vec::from_iter(groups.map(|group| (group.holders()[0], group.slots().len())));
        let [a, b] = ["a", "b"].map(|name| Instance::new(&id(name), 0));
        assert_eq!(groups, [(a, 1), (b, 2)]);
    }

    #[test]
    fn replica_needs_the_row_of_every_file_in_its_history() {
        let mut a = import("a", &["a", "b"], [5, 2, 1]);
        a.add(import("b", &["a", "b"], [4, 3, 1]).own());

        let first = Slot::all().next().unwrap();
        assert!(a.vouches(first, &[5, 4].map(Epoch::at).into()));
        assert!(!a.vouches(first, &[5, 3].map(Epoch::at).into()));
    }

    #[test]
    fn other_files_make_another_cluster() {
        let [one, other] = [[5, 2, 1], [5, 1, 1]].map(|epochs| import("a", &["a"], epochs));
        assert_ne!(view_of(&one).cluster(), view_of(&other).cluster());
    }
}
