//! Measures a run from the outputs of the machines, in every slot, whether or not it has a client.

use std::collections::HashSet;

use shoal_replication::logs::{self, Change};
use shoal_replication::{Epoch, Instance, Routes, Row, Update};
use shoal_types::Slot;

use crate::Ms;
use crate::store::Store;

#[derive(Clone)]
pub(crate) struct Monitor {
    pub(crate) report: Report,
    slots: Vec<Availability>,
    /// The slots whose availability may have changed in this millisecond.
    changed: Vec<Slot>,
    /// A proposer sends `Prepare` to all nodes in a row, so this saves most lookups.
    last_counted: Option<(Slot, Epoch)>,
}

/// The measurements of one scenario.
#[derive(Clone, Default)]
pub(crate) struct Report {
    /// The longest time that a client has waited for a write.
    pub(crate) write_wait: Ms,
    /// The same for a read.
    pub(crate) read_wait: Ms,
    /// The longest time for which any slot could not have completed a write.
    pub(crate) outage: Ms,
    /// The longest time from the last fault or transfer until the last election or change of a row.
    pub(crate) settling: Ms,
    pub(crate) elections: HashSet<(Slot, Epoch)>,
    /// How often a replica has logged the retry of a write that it had already applied.
    pub(crate) replays: usize,
    pub(crate) last_fault: Ms,
    pub(crate) last_transfer: Ms,
    pub(crate) last_election: Ms,
}

#[derive(Clone, Default)]
struct Availability {
    /// The nodes that serve, and their rows.
    servers: Vec<(Instance, Row)>,
    down_since: Option<Ms>,
}

impl Monitor {
    pub(crate) fn new() -> Monitor {
        let slots = vec![Availability::default(); Slot::COUNT.into()];
        Monitor {
            report: Report::default(),
            slots,
            changed: Vec::new(),
            last_counted: None,
        }
    }

    pub(crate) fn on_fault(&mut self, now: Ms) {
        self.report.last_fault = now;
        self.changed = Slot::all().collect();
    }

    pub(crate) fn on_update(&mut self, now: Ms, node: Instance, routes: &Routes, update: &Update) {
        match *update {
            Update::Row(..) => self.report.last_election = now,
            Update::Serving(slot, is_serving) => {
                self.changed.push(slot);
                let servers = &mut self.slots[slot.index()].servers;
                servers.retain(|(server, _)| *server != node);
                if is_serving && let Some(row) = routes.row(slot) {
                    servers.push((node, row.clone()));
                    // A node that is alone sends no `Prepare`.
                    self.count(slot, row.epoch);
                }
            }
            _ => {}
        }
    }

    pub(crate) fn on_shard_output(&mut self, now: Ms, output: &logs::Output<Store>) {
        match output {
            logs::Output::Install(..) => self.report.last_transfer = now,
            logs::Output::Apply(_, record) if matches!(record.change, Change::None) => {
                self.report.replays += 1;
            }
            _ => {}
        }
    }

    /// Ends a millisecond. A slot is available if a whole ISR serves in one epoch, and
    /// its primary `reaches` every member.
    pub(crate) fn measure(&mut self, now: Ms, reaches: impl Fn(Instance, Instance) -> bool) {
        for slot in self.changed.drain(..) {
            let Availability {
                servers,
                down_since,
            } = &mut self.slots[slot.index()];
            let is_available = servers.iter().any(|(_, row)| {
                let members = servers.iter().filter(|(_, other)| other.epoch == row.epoch);
                members
                    .filter(|(member, _)| reaches(row.primary(), *member))
                    .count()
                    == row.isr.len()
            });
            if !is_available {
                down_since.get_or_insert(now);
            } else if let Some(since) = down_since.take() {
                self.report.outage = self.report.outage.max(now - since);
            }
        }
    }

    pub(crate) fn unavailable_slots(&self) -> usize {
        self.slots
            .iter()
            .filter(|slot| slot.down_since.is_some())
            .count()
    }

    fn count(&mut self, slot: Slot, epoch: Epoch) {
        if self.last_counted.replace((slot, epoch)) != Some((slot, epoch)) {
            self.report.elections.insert((slot, epoch));
        }
    }
}
