//! `shoal wait`: blocks until a given number of nodes are serving. Intended for scripts that start
//! a cluster.

use std::time::Duration;

use clap::Args;
use tokio::time::{Instant, sleep};

use super::{Failure, Target, output};
use crate::client::{ClientError, Member, NodeClient};
use crate::config::Span;

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between two lines that say what is still missing. An ordinary start prints none.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
pub(super) struct WaitArgs {
    /// Number of nodes that must be healthy and serving clients
    #[arg(long, value_name = "N", default_value = "1")]
    healthy: usize,
    /// Maximum time to wait: 0s to 1h
    #[arg(long, value_name = "DURATION", default_value = "60s")]
    timeout: Span<0, 3_600_000>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: &WaitArgs) -> Result<(), Failure> {
    let deadline = Instant::now() + args.timeout.duration();
    let mut report_at = Instant::now() + REPORT_INTERVAL;
    loop {
        let failure = match unmet_condition(&args.target.client().await?, args.healthy).await {
            Ok(None) => return Ok(()),
            Ok(Some(reason)) => Failure::Refused(reason),
            Err(error) => match error.into() {
                // Retry if the node is unreachable, because it may not have started yet. All other
                // errors are fatal.
                unreachable @ Failure::Unreachable(_) => unreachable,
                other => return Err(other),
            },
        };
        if Instant::now() >= deadline {
            return Err(failure);
        }
        if let Failure::Refused(reason) | Failure::Unreachable(reason) = &failure
            && Instant::now() >= report_at
        {
            output::stderr_line(&format!("waiting: {}", output::escaped(reason))).await?;
            report_at = Instant::now() + REPORT_INTERVAL;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns a description of the first unmet condition, or `None` if both are met:
///
/// - The node is ready.
/// - At least `wanted` members are serving and agree with the node on the ring.
async fn unmet_condition(
    client: &NodeClient,
    wanted: usize,
) -> Result<Option<String>, ClientError> {
    let reasons = client.why_not_ready().await?;
    if !reasons.is_empty() {
        return Ok(Some(format!("not ready: {}", reasons.join("; "))));
    }
    let cluster = client.cluster().await?;
    let is_serving = |member: &&Member| {
        member.status == "healthy"
            && member.readiness.as_deref() == Some("serving")
            && member.ring.as_ref() == Some(&cluster.ring)
            && member.slots > 0
    };
    let serving = cluster
        .cluster_status
        .nodes
        .iter()
        .filter(is_serving)
        .count();
    Ok(
        (serving < wanted)
            .then(|| format!("{serving} of {wanted} members are healthy and serving")),
    )
}
