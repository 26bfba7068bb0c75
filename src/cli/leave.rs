//! `shoal leave`: has a node leave the cluster, and waits until it has handed over its entries.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::sleep;

use super::{Failure, Target, output};
use crate::client::ClientError;

/// The pause between two questions. A node that has handed over everything still answers for a second.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) async fn run(target: &Target) -> Result<(), Failure> {
    let client = target.only_client()?;
    let node_id = client.leave().await?;
    // Shows nothing where standard error is no terminal.
    let bar = ProgressBar::new(0).with_style(
        ProgressStyle::with_template("{prefix} hands over its entries {wide_bar} {pos}/{len} slots")
            .expect("a valid template"),
    );
    bar.set_prefix(node_id.clone());
    let mut left = 0;
    loop {
        match client.under_replicated_slots().await {
            Ok(slots) => left = slots,
            // The process has ended.
            Err(ClientError::Unreachable { .. } | ClientError::Interrupted { .. }) => break,
            Err(error) => return Err(error.into()),
        }
        bar.set_length(bar.length().unwrap_or_default().max(left));
        bar.set_position(bar.length().unwrap_or_default() - left);
        sleep(PAUSE).await;
    }
    bar.finish_and_clear();
    if left > 0 {
        let reason = format!("{node_id} has stopped before the entries of {left} slots were handed over");
        return Err(Failure::Refused(reason));
    }
    output::line(&format!("{node_id} has left and stopped")).await
}
