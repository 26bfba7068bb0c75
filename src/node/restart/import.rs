//! Collects the files of format 1 from the starting nodes, for [`Import`].
//!
//! Invariant: a node offers its file until it has given up the import.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::info;

use super::report::{Reason, Report};
use super::{Progress, Restart};
use crate::gossip::Member;
use crate::membership::Admission;
use crate::node::message::{Reply, Request};
use crate::replication::format1::Header;
use crate::replication::views::{Import, Inheritance, OldFile};
use crate::replication_driver::Loaded;
use crate::types::{NodeId, Slot};
use crate::wording;

/// Each answer has an epoch for every slot.
const ASK_PERIOD: Duration = Duration::from_millis(200);
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

impl Restart {
    /// Returns the file that this node imports, or has imported.
    pub(in crate::node) fn old_file(&self) -> Option<Arc<OldFile>> {
        self.old_file.lock().clone()
    }

    /// Waits for the files of the whole roster, and drops the replicas that they do not vouch for.
    /// Returns `None` if a cluster runs without them, or after `--repair-delay`.
    pub(super) async fn import(
        &self,
        header: Header,
        loaded: &mut Loaded,
        report: &mut Report,
    ) -> Option<Inheritance> {
        let mut import = Import::new(&self.replicas.views().settings().me, header);
        self.collect(&mut import, Import::missing).await?;

        let dropped = loaded.retain_vouched(&import);
        import.offer(loaded.epochs());
        self.collect(&mut import, Import::undecided).await?;

        // A replica that lags behind that of another file is no loss.
        let lost = dropped.into_iter().filter(|slot| !import.has(*slot));
        report.discard(lost.count(), Reason::OtherEpoch);
        Some(import.finish(self.replicas.me(), Slot::used()))
    }

    /// Exchanges files with the peers until no node is `awaited`. Returns `None` if it has given up.
    async fn collect(
        &self,
        import: &mut Import,
        awaited: fn(&Import) -> BTreeSet<&NodeId>,
    ) -> Option<()> {
        *self.old_file.lock() = Some(import.own());
        let lifecycle = self.membership.lifecycle();
        let delay = Duration::from_millis(self.replicas.config().repair_delay_ms);
        let mut since = None;
        let mut progress = Progress::new();

        loop {
            let members = self.membership.members();
            let answers = join_all(members.peers().map(|peer| self.ask_for_file(peer))).await;
            let mut is_late = false;
            for (is_admitted, file) in answers.into_iter().flatten() {
                is_late |= is_admitted && file.is_none();
                file.into_iter().for_each(|file| import.add(file));
            }

            if lifecycle.could_bootstrap() {
                since.get_or_insert_with(Instant::now);
            }
            let missing = awaited(import);
            if missing.is_empty() && !is_late {
                return Some(());
            }
            if is_late || since.is_some_and(|since: Instant| since.elapsed() >= delay) {
                *self.old_file.lock() = None;
                return None;
            }

            let nodes = wording::names(missing);
            if progress.is_due() {
                info!(nodes, "waiting for nodes to return");
            }
            lifecycle.set_restoring(Some(format!(
                "waiting for {nodes} to return with their saved replicas, for at most --repair-delay"
            )));
            sleep(ASK_PERIOD).await;
        }
    }

    /// Returns whether a peer was admitted before it was asked, and its file.
    async fn ask_for_file(&self, peer: &Member) -> Option<(bool, Option<Arc<OldFile>>)> {
        let admission = self.membership.health().contact(&peer.node_id).admission;
        let target = (&peer.node_id, peer.address);
        let deadline = Instant::now() + ASK_TIMEOUT * self.membership.multiplier().timeouts();
        match self.links.call(target, &Request::OldFile, deadline).await {
            Ok(Reply::OldFile(file)) => Some((admission == Some(Admission::Admitted), file)),
            _ => None,
        }
    }
}
