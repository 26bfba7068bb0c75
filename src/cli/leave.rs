//! `shoal leave`: makes a node leave the cluster, and waits until it has handed off its entries.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::sleep;

use super::{Failure, Target, output};
use crate::client::ClientError;

/// How often to poll the handoff progress. A node keeps responding for only one second after its
/// handoff ends, so the interval must be shorter than that. Otherwise, a successful handoff could
/// look unfinished.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn run(target: &Target) -> Result<(), Failure> {
    let client = target.single_node_client()?;
    let node_id = client.leave().await?;

    // The bar is hidden if stderr is not a terminal.
    let bar = ProgressBar::new(0).with_style(
        ProgressStyle::with_template(
            "{prefix} is handing off entries {wide_bar} {pos}/{len} slots",
        )
        .expect("progress bar template should be valid"),
    );
    bar.set_prefix(node_id.clone());

    let mut remaining = 0;
    loop {
        match client.under_replicated_slots().await {
            Ok(slots) => remaining = slots,
            // The node has exited.
            Err(ClientError::Unreachable { .. } | ClientError::Interrupted { .. }) => break,
            Err(error) => return Err(error.into()),
        }
        bar.set_length(bar.length().unwrap_or_default().max(remaining));
        bar.set_position(bar.length().unwrap_or_default() - remaining);
        sleep(POLL_INTERVAL).await;
    }
    bar.finish_and_clear();

    if remaining > 0 {
        let reason = format!(
            "{node_id} stopped before finishing its handoff (slots remaining: {remaining})"
        );
        return Err(Failure::Refused(reason));
    }
    output::line(&format!("{node_id} left the cluster and stopped")).await
}
