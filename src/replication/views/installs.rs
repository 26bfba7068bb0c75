//! How [`Control`] learns of a formed view, and what it does with it (rule 3).
//!
//! Invariant: the replicas have stopped for a view before any heartbeat names it.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::message::{Cause, Kind, Message, Output, Stage};
use super::owners::Owners;
use super::peer::Relation;
use super::roster::{Departure, Standing};
use super::view::{Diff, Group, View};
use super::{Control, Installed};
use crate::timing::HEARTBEAT_MS;
use crate::{Epoch, Instance};

impl Control {
    /// Installs the view that another node has, or asks for it.
    pub(super) fn catch_up(&mut self, from: Instance, installed: Epoch) {
        if installed <= self.cx.state.installed {
            return;
        }
        let (fetched, fetched_at) = self.fetched;
        if let Some(record) = self
            .voter
            .vote()
            .record
            .clone()
            .filter(|own| own.epoch() == installed)
        {
            self.install(&record);
        } else if installed > fetched
            || self.cx.now >= fetched_at + self.cx.timeout_ms(HEARTBEAT_MS)
        {
            self.fetched = (installed, self.cx.now);
            self.cx.send(from, Message::Fetch(self.cx.state.installed));
        }
    }

    /// A node without a view gets only one that it may adopt.
    pub(super) fn on_fetch(&mut self, from: Instance, installed: Epoch) {
        if let Some(view) = self.view().filter(|view| view.epoch() > installed)
            && (installed > Epoch::default() || view.roster.is_member(from))
        {
            let diff = view.since(installed);
            self.cx.send(from, Message::View(Box::new(diff)));
        }
    }

    pub(super) fn on_view(&mut self, diff: Diff) {
        let is_ours = Some(diff.head.cluster) == self.cx.state.cluster;
        if diff.head.epoch <= self.cx.state.installed {
            return;
        }
        match self.unpack(diff) {
            Some(view) if is_ours && self.is_buried_by(&view) => self.cx.start_over(Cause::Fork),
            Some(view) if self.voter.may_adopt(&self.cx, &view) => _ = self.install(&view),
            None if is_ours => self.cx.start_over(Cause::Fork),
            _ => {}
        }
    }

    /// Returns whether a later view takes this node for dead or gone, although it still serves.
    fn is_buried_by(&self, later: &View) -> bool {
        let me = self.cx.me();
        let is_buried = matches!(
            later.roster.standing(me),
            None | Some(Standing::Former(Departure::Dead | Departure::Gone))
        );
        is_buried
            && self.stage == Stage::Running
            && self.long_lease.is_valid(&self.cx)
            && self.view().is_some_and(|view| view.roster.is_member(me))
    }

    pub(super) fn unpack(&self, diff: Diff) -> Option<View> {
        diff.apply(self.view().map(Arc::as_ref), self.cx.settings.config.slots)
    }

    /// Installs a formed view, and returns the nodes that this one has told so.
    pub(super) fn install(&mut self, view: &View) -> BTreeSet<Instance> {
        let view = Arc::new(view.as_formed());
        self.voter.install(&mut self.cx, &view);
        let affected = self.follow(view);
        self.proposer.install(&self.cx);

        self.peers.update_known(&mut self.cx, self.voter.record());
        for node in &affected {
            self.peers.send(&mut self.cx, *node, Kind::Notice);
        }
        self.wake();
        affected
    }

    /// Stops and moves the replicas for a view, before any heartbeat names it. Returns the nodes of
    /// this node's old and new groups.
    pub(super) fn follow(&mut self, view: Arc<View>) -> BTreeSet<Instance> {
        let cx = &mut self.cx;
        let old = self.installed.take();
        let owners = match &old {
            Some(old) if old.owners.is_built_from(&view.roster) => old.owners.clone(),
            _ => Arc::new(Owners::new(&view.roster, &cx.settings)),
        };
        if let Some(old) = old
            .as_ref()
            .filter(|old| !Arc::ptr_eq(&old.owners, &owners))
        {
            self.transfers.follow_ring(cx, &old.owners, &owners);
        }
        let old_size = old.as_ref().map_or(0, |old| old.owners.size());
        self.timers.grow(cx, owners.size().saturating_sub(old_size));
        cx.outputs
            .push(Output::Install(view.clone(), owners.clone()));
        cx.state.installed = view.epoch();

        let is_new = |group: &&Arc<Group>| {
            old.as_ref()
                .is_none_or(|old| group.epoch > old.view.epoch())
        };
        let changed = Vec::from_iter(view.groups.iter().filter(is_new));
        let names = &self.voter.vote().names;
        let affected = self
            .replicas
            .install(cx, &self.peers, &view, &changed, names);
        self.transfers
            .install(cx, &view, &owners, |slot| self.replicas.holds(slot));
        self.timers.install(cx, &view);

        self.peers.take_leases(cx);
        self.long_lease.renew(cx, &self.peers, &view.roster);
        self.peers
            .relate(cx, Relation::Partner, &self.replicas.partners(cx.me()));
        self.peers
            .relate(cx, Relation::Source, &self.transfers.sources());
        self.installed = Some(Installed { view, owners });
        affected
    }
}
