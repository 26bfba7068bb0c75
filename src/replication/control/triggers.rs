//! When a node calls an election. No election can cause a stale read, so this is only about
//! progress.
//!
//! Invariant: a slot that may need an election or a transfer is on the agenda. A tick visits no
//! other slot.

use shoal_types::{Slot, UptimeMs, splitmix};

use super::acceptor::{Acceptor, Member};
use super::cluster::Cluster;
use crate::timing::{BACKOFF_MS_MAX, BACKOFF_MS_MIN, DEFERRAL_MS};
use crate::{Condition, Epoch, Instance, Row};

/// Whether a slot needs an election from this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    None,
    /// Not yet, but time alone can change that.
    Later,
    /// The slot serves meanwhile, so it can wait for its turn.
    Planned,
    /// The slot does not serve, so it waits only for other such slots.
    Urgent,
    /// The election will wait for a member that lags, and those waits must not add up.
    Immediate,
}

/// A slot on the agenda.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Item {
    /// This node owes the slot an election that skips no node: one has failed, or there is a
    /// conflict.
    is_owed: bool,
    /// The highest promise that a refusal has named.
    outbid: Epoch,
    backoff_ms: u64,
    not_before: UptimeMs,
    /// The node whose election this node does not interrupt, and until when.
    deferral: Option<(Instance, UptimeMs)>,
    /// The node without whose promise the last election failed. Another attempt would only disturb
    /// its epoch.
    rival: Option<Instance>,
}

impl Item {
    pub(super) fn owe(&mut self, above: Epoch) {
        self.is_owed = true;
        self.outbid = self.outbid.max(above);
    }

    pub(super) fn is_owed(&self) -> bool {
        self.is_owed
    }

    pub(super) fn outbid(&self) -> Epoch {
        self.outbid
    }

    /// Leaves the slot to the election of `node`, which may be this one.
    pub(super) fn defer(&mut self, cluster: &Cluster, node: Instance) {
        self.is_owed = false;
        self.rival = None;
        self.deferral =
            (node != cluster.me()).then_some((node, cluster.now + cluster.timeout_ms(DEFERRAL_MS)));
    }

    pub(super) fn wait_for(&mut self, rival: Instance) {
        self.rival = Some(rival);
    }

    /// Returns whether this node's last promise is for its own election, which a rival has blocked.
    pub(super) fn is_blocked(&self) -> bool {
        self.rival.is_some()
    }

    pub(super) fn end_deferral(&mut self) {
        self.deferral = None;
    }

    /// Delays the next election. Slots that back off together get the same jitter, so they stay in
    /// one batch.
    pub(super) fn back_off(&mut self, cluster: &Cluster) {
        self.backoff_ms = (2 * self.backoff_ms).clamp(BACKOFF_MS_MIN, BACKOFF_MS_MAX);
        let jitter_ms = splitmix::mix(cluster.me().0 ^ cluster.now.0) % self.backoff_ms;
        self.not_before = cluster.now + cluster.timeout_ms(self.backoff_ms + jitter_ms);
    }

    pub(super) fn reset_backoff(&mut self) {
        self.backoff_ms = 0;
    }

    /// Returns whether this node may call an election now.
    pub(super) fn is_due(&self, cluster: &mut Cluster) -> bool {
        if let Some((node, until)) = self.deferral
            && cluster.now < until
            && !cluster.is_silent(node)
        {
            cluster.expect(node);
            return false;
        }
        let is_blocked = self
            .rival
            .is_some_and(|rival| cluster.is_cut_off(rival) || cluster.awaits(rival));
        cluster.may_elect() && !is_blocked && cluster.has_reached(self.not_before)
    }

    /// The table of triggers in the crate's documentation.
    pub(super) fn need(&self, cluster: &mut Cluster, acceptor: &Acceptor, slot: Slot) -> Need {
        let config = cluster.config;
        let Some(member) = acceptor.serving(slot) else {
            let is_stuck = match acceptor.member(slot) {
                Some(_) => config.has(Condition::ElectWhenFenced),
                None => must_adopt(cluster, slot, acceptor.table().row(slot)),
            };
            return if is_stuck || self.is_owed {
                Need::Urgent
            } else {
                Need::None
            };
        };

        if config.has(Condition::ElectOnFailure)
            && member
                .row
                .others(config.me)
                .any(|node| cluster.has_failed(node))
        {
            let has_silent_member = member
                .row
                .others(config.me)
                .any(|node| cluster.is_silent(node));
            if has_silent_member {
                Need::Urgent
            } else {
                Need::Immediate
            }
        } else if self.is_owed || (acceptor.is_resigning() && member.row.isr.len() > 1) {
            Need::Planned
        } else if member.row.primary() != config.me {
            Need::None
        } else if config.has(Condition::ElectToMove) {
            need_to_move(cluster, member, slot)
        } else {
            Need::None
        }
    }
}

/// Returns whether no member of `row` is left, and this node is the slot's first owner.
pub(super) fn must_adopt(cluster: &mut Cluster, slot: Slot, row: Option<&Row>) -> bool {
    let adopts = cluster.config.has(Condition::ElectWhenOrphaned);
    cluster.view.owners(slot).first() == Some(&cluster.me())
        && row.is_none_or(|row| adopts && cluster.remaining(&row.isr).is_empty())
}

fn need_to_move(cluster: &Cluster, member: &Member, slot: Slot) -> Need {
    let isr = &member.row.isr[..];
    let owners = cluster.view.owners(slot);
    if member.ready.iter().any(|node| cluster.is_excluded(*node)) {
        return Need::Later;
    }
    if isr.len() < owners.len() && owners.iter().any(|owner| member.ready.contains(owner)) {
        return if cluster.is_growing() {
            Need::Later
        } else {
            Need::Planned
        };
    }

    let is_complete = |owner| isr.contains(owner) || member.ready.contains(owner);
    let is_draining = isr.iter().any(|node| cluster.view.is_leaving(*node));
    if owners.is_empty()
        || (isr.starts_with(owners) && !is_draining)
        || !owners.iter().all(is_complete)
    {
        return Need::None;
    }

    // A member with another ring would move the slot back.
    let is_agreed = member
        .row
        .others(cluster.me())
        .all(|node| !owners.contains(&node) || cluster.has_same_ring(node));
    if is_agreed && (is_draining || cluster.has_stable_ring()) {
        Need::Planned
    } else {
        Need::Later
    }
}
